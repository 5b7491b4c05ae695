//! The tables of the metadata store that say which replicas this disk has, and in what condition.

use ogee_disk::Table;

/// Replicas of this process: key copyset id (4 bytes, big endian), value format version (1 byte)
/// and replica id (8 bytes, little endian).
pub(crate) const TABLE_REPLICA: Table = Table::new(32, "replica");
/// Replicas being deleted, in the format of [`TABLE_REPLICA`]. A restart finishes the deletion.
pub(crate) const TABLE_DROPPING: Table = Table::new(34, "dropping");
/// Copysets that are being salvaged: key as in [`TABLE_REPLICA`], value empty or [`ALONE`].
pub(crate) const TABLE_SALVAGING: Table = Table::new(43, "salvaging");
/// The value in `TABLE_SALVAGING` for a surviving replica that still has to make itself the only
/// member of its Raft group.
pub(crate) const ALONE: &[u8] = &[1];
/// Replicas that must not be opened, because the disk is an older copy or was declared lost. The
/// rows have the format of [`TABLE_REPLICA`].
pub(crate) const TABLE_QUARANTINED: Table = Table::new(40, "quarantined");
