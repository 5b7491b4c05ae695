//! The limits that several modules of this crate must agree on. A limit with one user is in that
//! user's file.

/// Volumes per `ogee daemon host`. Each has a socket and a thread, and another while in use.
pub(crate) const VHOST_VOLUMES_MAX: usize = 1024;
/// Bytes of one request line on a control socket, excluding the newline. Far more than a 107-byte
/// path and a volume name need.
pub(crate) const VHOST_CONTROL_LINE_BYTES_MAX: usize = 64 << 10;
/// Bytes of one reply line: statistics for `VHOST_VOLUMES_MAX` volumes with five histograms each.
pub(crate) const VHOST_CONTROL_REPLY_BYTES_MAX: usize = 16 << 20;
/// Bytes of the state file in which `ogee daemon host` lists its attached volumes.
pub(crate) const VHOST_STATE_BYTES_MAX: usize = 16 << 20;
// Per volume: two 4,351-byte names, an escaped 107-byte path, an owner, and options.
const _: () = assert!(VHOST_VOLUMES_MAX * 16_384 <= VHOST_STATE_BYTES_MAX);
const _: () = assert!(VHOST_VOLUMES_MAX * 16_384 <= VHOST_CONTROL_REPLY_BYTES_MAX);
