//! Hand-written little-endian codecs for [`ogee_proto::data::RaftHeader::message`]. Messages carry
//! the CRC32C of their payload. Each file has its byte table; golden bytes are in `tests.rs`.
//!
//! Invariants: a decoder never panics and never allocates by an unchecked length. It accepts only
//! what a real peer could send: terms and indexes below 2^60, contiguous entries in term order, and
//! no position beyond the vote's term. openraft asserts some of this and would crash the replica.

mod append;
mod heartbeat;
mod messages;
mod read_lease;
mod reader;

pub(crate) use append::*;
pub(crate) use heartbeat::*;
pub(crate) use messages::*;
pub(crate) use read_lease::*;
pub(crate) use reader::{CodecError, decode_stored_membership, encode_stored_membership};

#[cfg(test)]
mod tests;
