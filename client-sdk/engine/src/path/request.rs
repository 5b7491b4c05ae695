//! What the client asks of a copyset, and how requests and replies look on the wire.
//!
//! Invariant: the data of a reply is returned only if it matches its checksums.

use crate::attachment::Attachment;
use crate::attachment::read_indexes::ReadIndex;
use crate::attachment::types::AttachInfo;
use crate::block_device::{ReadPiece, SnapshotPosition};
use crate::cluster::routing::LeaderTarget;
use bytes::Bytes;
use ogee_common::checksum::{fragment_crcs, is_undamaged};
use ogee_common::geometry::{ChunkSpan, page_fragments};
use ogee_common::id::{CopysetId, LayerId, Term, VolumeSeq};
use ogee_proto::data::{
    Ancestor, ChunkListHeader, ChunkListReply, CopyUpHeader, CopyUpPages, FollowerReadHeader,
    Frame, LayerHeader, Opcode, OpenLayerHeader, PageMapHeader, PageMapReply, ReadHeader,
    ReadIndexReply, ReadReply, StatusHeader, ThinReply, WriteHeader, ZeroHeader,
};
use smallvec::SmallVec;

#[derive(Debug)]
pub(crate) struct Request {
    pub(crate) copyset: CopysetId,
    pub(crate) span: ChunkSpan,
    pub(crate) action: CopysetAction,
}

#[derive(Debug)]
pub(crate) enum CopysetAction {
    /// Raise the fence.
    Open,
    /// Read the span.
    Read,
    /// Ask how far the leader has applied its log.
    ReadIndex,
    /// Get the chunk's page map, optionally with the pages that may have changed since a position.
    PageMap(Option<SnapshotPosition>),
    /// List the chunks that have changed since a position, starting at the span's chunk.
    ChunkList(Option<SnapshotPosition>),
    /// Read the span and report its missing pages. The oldest `hidden` ancestors do not count.
    ReadThin { hidden: u8 },
    /// Fill pages of a layer with data from its backup. Only the chunk of the span is used.
    CopyUp { layer: LayerId, pages: Box<CopyUpPages>, data: Bytes },
    /// Zero the span. `masks` is set during a lazy restore, so that the zeros also hide the backup.
    Zero { masks: bool },
    /// Write the span. `crcs` has one checksum per page fragment.
    Write { data: Bytes, crcs: Vec<u32> },
}

impl CopysetAction {
    /// A write of `data` at byte `offset` of its chunk.
    pub(crate) fn write(offset: u32, data: Bytes) -> Self {
        let crcs = fragment_crcs(offset, &data).collect();
        Self::Write { data, crcs }
    }
}

#[derive(Debug)]
pub(crate) enum RequestOutcome {
    Done,
    Read(ReadPiece),
    ReadIndex(ReadIndexReply),
    /// The data, and for each page whether it is missing.
    Thin(ReadPiece, Vec<bool>),
    PageMap(Box<PageMapReply>),
    ChunkList(ChunkListReply),
}

impl RequestOutcome {
    /// The data that was read, or `len` zeros if the request was not a read.
    pub(crate) fn into_piece(self, len: u32) -> ReadPiece {
        match self {
            Self::Read(piece) | Self::Thin(piece, _) => piece,
            Self::Done | Self::ReadIndex(_) | Self::PageMap(_) | Self::ChunkList(_) => {
                ReadPiece::Zeros(len)
            }
        }
    }
}

/// The ancestry to send with a read. It is empty for a writer, whose ancestry the copyset knows
/// from OpenLayer.
fn chain(attach: &Attachment) -> Vec<Ancestor> {
    if attach.is_read_only() { attach.chain.clone() } else { Vec::new() }
}

impl Request {
    /// Whether the payload is so large that a refused attempt costs much more than a round trip.
    pub(super) fn has_large_payload(&self) -> bool {
        const LARGE_BYTES: usize = 32 << 10;
        match &self.action {
            CopysetAction::Write { data, .. } | CopysetAction::CopyUp { data, .. } => {
                data.len() >= LARGE_BYTES
            }
            _ => false,
        }
    }

    fn layer_header(&self, attach: &Attachment, term: Term, seq: VolumeSeq) -> LayerHeader {
        let Self { copyset, span: ChunkSpan { chunk, offset, len, .. }, .. } = *self;
        let AttachInfo { layer, epoch, .. } = attach.info;
        LayerHeader { copyset, chunk, layer, seq, epoch, term, offset, len }
    }

    /// Encodes the header of a FollowerRead request for the span. The follower must have applied
    /// its log up to `needed`.
    pub(super) fn encode_for_follower(&self, attach: &Attachment, needed: ReadIndex) -> Bytes {
        let at = self.layer_header(attach, needed.term, attach.admission.seq());
        let read = ReadHeader { at, thin: None, chain: chain(attach) };
        FollowerReadHeader { min_applied: needed.index, read }.encode()
    }

    /// Records the log index in a leader's successful reply to a change.
    pub(super) fn record_index(&self, attach: &Attachment, term: Term, reply: &Frame) {
        // If the reply has no index, use the maximum, so that no follower qualifies to serve the
        // range.
        let index = reply.op_header().try_into().map_or(u64::MAX, u64::from_le_bytes);
        let at = ReadIndex { term, index };
        match self.action {
            CopysetAction::Open => attach.read_indexes.opened(self.copyset, at),
            CopysetAction::Write { .. } | CopysetAction::Zero { .. } => {
                attach.read_indexes.written(self.copyset, &self.span, at);
            }
            _ => {}
        }
    }

    /// The opcode, head and payload of one attempt.
    pub(super) fn encode(
        &self,
        attach: &Attachment,
        target: &LeaderTarget,
        seq: VolumeSeq,
    ) -> (Opcode, Bytes, SmallVec<[Bytes; 2]>) {
        let at = self.layer_header(attach, target.term, seq);
        let LayerHeader { copyset, chunk, layer, epoch, term, .. } = at;
        let none = SmallVec::new();
        let read = |thin| ReadHeader { at, thin, chain: chain(attach) }.encode();
        let compare = |since: Option<SnapshotPosition>| {
            let since = since.map(|SnapshotPosition { layer, seq }| Ancestor { layer, seq });
            PageMapHeader { at, since, chain: chain(attach) }
        };
        match &self.action {
            CopysetAction::Read => (Opcode::Read, read(None), none),
            CopysetAction::ReadThin { hidden } => (Opcode::Read, read(Some(*hidden)), none),
            CopysetAction::ReadIndex => {
                (Opcode::ReadIndex, StatusHeader { copyset }.encode(), none)
            }
            CopysetAction::CopyUp { layer, pages, data } => {
                let header =
                    CopyUpHeader { copyset, layer: *layer, chunk, pages: (**pages).clone() };
                (Opcode::CopyUp, header.encode(), smallvec::smallvec![data.clone()])
            }
            CopysetAction::PageMap(since) => (Opcode::PageMap, compare(*since).encode(), none),
            CopysetAction::ChunkList(since) => {
                (Opcode::ChunkList, ChunkListHeader(compare(*since)).encode(), none)
            }
            CopysetAction::Zero { masks } => {
                (Opcode::Zero, ZeroHeader { at, masks: *masks }.encode(), none)
            }
            CopysetAction::Write { data, crcs } => {
                let header = WriteHeader { at, crcs: crcs.clone() };
                (Opcode::Write, header.encode(), smallvec::smallvec![data.clone()])
            }
            CopysetAction::Open => {
                let chain = attach.chain.clone();
                let header = OpenLayerHeader { copyset, layer, epoch, seq, term, chain };
                (Opcode::OpenLayer, header.encode(), none)
            }
        }
    }
}

/// Decodes a successful reply. Returns `None` if it is malformed or fails its checksums.
pub(super) fn verified(request: &Request, frame: &Frame) -> Option<RequestOutcome> {
    match request.action {
        CopysetAction::Read => {
            read_data(request, frame, &ReadReply::decode(frame.op_header()).ok()?.crcs)
                .map(RequestOutcome::Read)
        }
        CopysetAction::ReadThin { .. } => {
            let ThinReply { read, missing } = ThinReply::decode(frame.op_header()).ok()?;
            let pages = page_fragments(request.span.offset, request.span.len as usize).count();
            let piece = read_data(request, frame, &read.crcs).filter(|_| missing.len() == pages)?;
            Some(RequestOutcome::Thin(piece, missing))
        }
        CopysetAction::PageMap(_) => PageMapReply::decode(frame.op_header())
            .ok()
            .map(|map| RequestOutcome::PageMap(Box::new(map))),
        CopysetAction::ChunkList(_) => ChunkListReply::decode(frame.op_header())
            .ok()
            .filter(|list| list.0.first().is_none_or(|first| *first >= request.span.chunk))
            .map(RequestOutcome::ChunkList),
        CopysetAction::ReadIndex => {
            ReadIndexReply::decode(frame.op_header()).ok().map(RequestOutcome::ReadIndex)
        }
        _ => Some(RequestOutcome::Done),
    }
}

pub(super) fn read_data(request: &Request, frame: &Frame, crcs: &[u32]) -> Option<ReadPiece> {
    let data = frame.payload();
    if crcs.is_empty() && data.is_empty() {
        return Some(ReadPiece::Zeros(request.span.len));
    }
    let matches = data.len() == request.span.len as usize
        && is_undamaged(request.span.offset, &data, crcs.iter().copied());
    matches.then_some(ReadPiece::Data(data))
}
