//! The limits that several modules of this crate must agree on. A limit with one user is in that
//! user's file.

use ogee_common::limits::{INFLIGHT_BYTES_MAX, INFLIGHT_REQUESTS_MAX, REQUEST_BYTES_MAX};

/// The maximum size of a frame's body (operation header and payload) in bytes. It leaves room for a
/// batch of several Raft entries, each with the payload of a largest request.
pub const FRAME_BODY_BYTES_MAX: u32 = 8 << 20;
/// Requests of one connection whose replies a chunkserver has not sent; more stay in the socket.
/// Many volumes share a connection, so those that wait for a stalled copyset must not fill it. This
/// is room for 512 full virtqueues of the default size.
pub const CONNECTION_REQUESTS_MAX: usize = 64 * INFLIGHT_REQUESTS_MAX;
/// Bytes of one connection's replies that a chunkserver is reading or has not sent; further reads
/// wait. This is what one SDK handle may have in flight.
pub const CONNECTION_REPLY_BYTES_MAX: usize = INFLIGHT_BYTES_MAX;
const _: () = assert!(FRAME_BODY_BYTES_MAX >= 4 * REQUEST_BYTES_MAX);
const _: () = assert!(FRAME_BODY_BYTES_MAX as usize <= CONNECTION_REPLY_BYTES_MAX);
