//! The data protocol: frames between clients and chunkservers, among chunkservers, and among MDS
//! nodes (Raft only).
//!
//! A frame is `header (32 B) | head | payload`. The header carries lengths and checksums, the head
//! the fields of the operation, the payload raw data. Byte tables: `docs/internals/protocol.md`;
//! golden files: `proto/tests/golden`.

mod arena;
mod buffers;
mod codec;
mod command;
mod frame;
mod heads;
mod page_map;
mod paste;
mod reader;
mod reply;

pub use buffers::{release_idle_frames, use_frame_arena};
pub use codec::DecodeError;
pub use command::{
    Command, DropVersionHead, FlattenHead, MergeHead, NOBODY_READS, ReclaimHead, ReclaimPages,
    SEALED_FOR_GOOD, SealHead,
};
pub use frame::{
    Frame, HEADER_BYTES, Header, MAGIC, MERGE_SINCE, Opcode, OutFrame, PAGE_MAP_SINCE, PASTE_SINCE,
    PROTOCOL_MAX, PROTOCOL_MIN, RECLAIM_SINCE, ServiceTime, VERSION,
};
pub use heads::{
    Ancestor, HelloHead, HelloReply, LIVE_READ_SEQ, LayerHead, OpenLayerHead, RaftHead, ReadHead,
    Role, StatusHead, WriteHead, ZeroHead,
};
pub use page_map::{ChunkPages, PageMapHead, PageMapReply};
pub use paste::{PasteHead, PastePages};
pub use reader::FrameReader;
pub use reply::{ReadReply, Redirect, Status, StatusReply, ThinReply};
