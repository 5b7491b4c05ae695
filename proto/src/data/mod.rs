//! The data protocol: frames between clients and chunkservers, among chunkservers, and among MDS
//! nodes (Raft only).
//!
//! A frame is `frame header (32 B) | operation header | payload`. The frame header carries lengths
//! and checksums, the operation header the fields of the operation, the payload raw data. Byte
//! tables: `docs/internals/protocol.md`; golden files: `proto/tests/golden`.

mod arena;
mod buffers;
mod codec;
mod command;
mod copy_up;
mod follower_read;
mod frame;
mod headers;
mod page_map;
mod reader;
mod reply;

pub use buffers::{Buffer, release_idle_frames, use_frame_arena};
pub use codec::DecodeError;
pub use command::{
    ColdMark, Command, DropVersionHeader, FlattenHeader, MarkLostHeader, MergeHeader, NOBODY_READS,
    ReclaimHeader, ReclaimPages, SEALED_PERMANENTLY, SealHeader,
};
pub use copy_up::{CopyUpHeader, CopyUpPages};
pub use follower_read::{FollowerReadHeader, FollowerReadReply, ReadIndexReply, read_timeout};
pub use frame::ReplyFields;
pub use frame::{
    Frame, FrameHeader, HEADER_BYTES, MAGIC, Opcode, OutFrame, PROTOCOL_MAX, PROTOCOL_MIN,
    ServiceTime, VERSION,
};
pub use headers::{
    Ancestor, HelloHeader, HelloReply, KeepAliveHeader, LIVE_READ_SEQ, LayerHeader,
    OpenLayerHeader, RaftHeader, ReadHeader, Role, StatusHeader, WriteHeader, ZeroHeader,
};
pub use page_map::{ChunkListHeader, ChunkListReply, ChunkPages, PageMapHeader, PageMapReply};
pub use reader::FrameReader;
pub use reply::{ReadReply, Redirect, Status, StatusReply, ThinReply};
