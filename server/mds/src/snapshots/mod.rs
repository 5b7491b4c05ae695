//! Snapshots, clones and rollback. [`quiesce`] makes one snapshot exact, and [`groups`] several at
//! once.

pub(crate) mod calls;
pub(crate) mod for_backups;
pub(crate) mod groups;
pub(crate) mod quiesce;
