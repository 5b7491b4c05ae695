//! The limits that several modules of this crate must agree on. A limit with one user is in that
//! user's file.

use ogee_proto::limits::FRAME_BODY_BYTES_MAX;
use ogee_wal::limits::WAL_ENTRY_BYTES_MAX;
use std::time::Duration;

/// The maximum size of one Raft command. It fits a write of `REQUEST_BYTES_MAX` with its header,
/// and an MDS batch of 4 MiB.
pub const RAFT_COMMAND_BYTES_MAX: usize = 4 << 20;
/// Entry payload bytes of one AppendEntries frame; 512 KiB of the frame remain for headers.
pub(crate) const RAFT_APPEND_BYTES_MAX: usize = FRAME_BODY_BYTES_MAX as usize - (512 << 10);
/// The most bytes of commands that one group may have waiting to be applied. Further proposals are
/// refused as overloaded.
pub(crate) const RAFT_PROPOSAL_BYTES_MAX: usize = 64 << 20;
/// The most entries that are passed to a state machine in one call.
pub(crate) const RAFT_APPLY_ENTRIES_MAX: usize = 256;
/// How long another replica may take to serve a fetch for a repair or a comparison, not counting
/// transmission time. A fetch for an install has no timeout, and fails when the leader changes.
pub const RAFT_FETCH_TIMEOUT: Duration = Duration::from_secs(5);
/// Longest pause between two attempts to make a Raft connection.
pub const RAFT_RECONNECT_MAX: Duration = Duration::from_millis(500);
/// Payload bytes that one read of the log returns at most (and at least one entry).
pub(crate) const WAL_READ_BYTES_MAX: usize = 4 << 20;
const _: () = assert!(RAFT_COMMAND_BYTES_MAX <= RAFT_APPEND_BYTES_MAX);
const _: () = assert!(RAFT_COMMAND_BYTES_MAX <= RAFT_PROPOSAL_BYTES_MAX);
const _: () = assert!(RAFT_COMMAND_BYTES_MAX <= WAL_ENTRY_BYTES_MAX);
