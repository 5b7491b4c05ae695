//! The limits that several modules of this crate must agree on. A limit with one user is in that
//! user's file.

use ogee_common::limits::{COPYSETS_PER_CHUNKSERVER_LIMIT, WAL_SEGMENT_BYTES};
use std::time::Duration;

/// The maximum payload of one log entry, in bytes. It fits the largest command of a copyset (1 MiB
/// plus its header) and that of the MDS.
pub const WAL_ENTRY_BYTES_MAX: usize = 4 << 20;
/// The most Raft groups per log. Every segment starts with their states, which take 80 bytes each.
/// The assertion below allows for 104.
pub(crate) const WAL_GROUPS_MAX: usize = 4096;
/// After being idle for this long, the log writes an end marker: an empty batch that lets recovery
/// tell corruption of the last real batch from a write torn by a crash.
pub(crate) const WAL_MARK_AFTER: Duration = Duration::from_millis(200);
const _: () = assert!(COPYSETS_PER_CHUNKSERVER_LIMIT as usize <= WAL_GROUPS_MAX);
const _: () =
    assert!(WAL_SEGMENT_BYTES >= 2 * (WAL_ENTRY_BYTES_MAX + WAL_GROUPS_MAX * 104 + 8192) as u64);
