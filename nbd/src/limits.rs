//! The limits that several modules of this crate must agree on. A limit with one user is in that
//! user's file.

use ogee_common::limits::IO_BYTES_MAX;

/// Bytes of an NBD string: export names, contexts, messages (proto.md, "Conventions").
pub(crate) const NBD_STRING_BYTES_MAX: usize = 4096;
/// Bytes of one option of an NBD handshake: a name and more queries than there are contexts. A
/// longer one ends the connection.
pub(crate) const NBD_OPTION_BYTES_MAX: u32 = 64 << 10;
/// Data bytes of one NBD request or reply: 32 MiB, the minimum in proto.md, "Size constraints".
pub(crate) const NBD_PAYLOAD_BYTES_MAX: u32 = 32 << 20;
/// Requests of one NBD connection that are not answered; more stay in the socket. Above the
/// kernel's 128 tags, so that no request of a well-behaved client waits in the socket.
pub const NBD_CONNECTION_REQUESTS_MAX: usize = 256;
/// Payload bytes of one NBD connection in requests and unsent replies before further requests stay
/// in the socket.
pub(crate) const NBD_CONNECTION_BYTES_MAX: usize = 64 << 20;
/// Minimum size of a read from an NBD socket. A payload may need a larger one.
pub(crate) const NBD_READ_BYTES: usize = 64 << 10;
/// Default connection limit of one NBD server.
pub const NBD_CONNECTIONS_DEFAULT: usize = 64;
/// Changed-block contexts per NBD export, so that a set of contexts fits in a 64-bit mask.
pub const NBD_CHANGED_CONTEXTS_MAX: usize = 63;
const _: () = assert!(NBD_PAYLOAD_BYTES_MAX <= IO_BYTES_MAX);
const _: () = assert!(NBD_CONNECTION_BYTES_MAX >= 2 * NBD_PAYLOAD_BYTES_MAX as usize);
const _: () = assert!(NBD_OPTION_BYTES_MAX as usize >= 4 * NBD_STRING_BYTES_MAX);
