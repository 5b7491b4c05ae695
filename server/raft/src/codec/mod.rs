//! Hand-written little-endian codecs for [`ogee_proto::data::RaftHead::message`]. Messages carry
//! the CRC32C of their payload. Each file has its byte table; golden bytes are in `tests.rs`.
//!
//! Invariants: a decoder never panics and never allocates by an unchecked length. It accepts only
//! what a real peer could send: terms and indexes below 2^60, contiguous entries in term order, and
//! no position beyond the vote's term. openraft asserts some of this and would crash the replica.

mod append;
mod beat;
mod messages;
mod reader;

pub(crate) use append::{
    AppendFrame, decode_append, decode_append_reply, encode_append, encode_append_reply,
};
pub(crate) use beat::{
    BEATS_MAX, Beat, decode_beats, decode_beats_reply, encode_beats, encode_beats_reply,
};
pub(crate) use messages::{
    SnapshotHead, decode_fetch_reply, decode_transfer, decode_transfer_reply, decode_vote,
    decode_vote_only, decode_vote_reply, encode_fetch_reply, encode_transfer,
    encode_transfer_reply, encode_vote, encode_vote_only, encode_vote_reply,
};
pub(crate) use reader::{CodecError, decode_stored_membership, encode_stored_membership};

#[cfg(test)]
mod tests;
