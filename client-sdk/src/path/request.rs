//! What the client asks of a copyset, and how requests and replies look on the wire.
//!
//! Invariant: the data of a reply is returned only if it matches its checksums.

use crate::attachment::Attachment;
use crate::block_device::{ReadPiece, SnapshotPosition};
use crate::cluster::routing::LeaderTarget;
use bytes::Bytes;
use ogee_common::checksum::fragment_crcs;
use ogee_common::geometry::{ChunkSpan, page_fragments};
use ogee_common::id::{CopysetId, LayerId, VolumeSeq};
use ogee_proto::data::{
    Ancestor, CopyUpHeader, CopyUpPages, Frame, LayerHeader, Opcode, OpenLayerHeader,
    PageMapHeader, PageMapReply, ReadHeader, ReadReply, ThinReply, WriteHeader, ZeroHeader,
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
    /// Get the chunk's page map, optionally with the pages that may have changed since a position.
    PageMap(Option<SnapshotPosition>),
    /// Read the span and report its missing pages.
    ReadThin,
    /// Fill pages of a layer with data from its backup. Only the chunk of the span is used.
    CopyUp { layer: LayerId, pages: Box<CopyUpPages>, data: Bytes },
    /// Zero the span. `masks` is set if a backup may lie below.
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
    /// The data, and for each page whether it is missing.
    Thin(ReadPiece, Vec<bool>),
    PageMap(Box<PageMapReply>),
}

impl RequestOutcome {
    /// The data that was read, or `len` zeros if the request was not a read.
    pub(crate) fn into_piece(self, len: u32) -> ReadPiece {
        match self {
            Self::Read(piece) | Self::Thin(piece, _) => piece,
            Self::Done | Self::PageMap(_) => ReadPiece::Zeros(len),
        }
    }
}

impl Request {
    /// Whether sending it in vain would cost much more than a round trip.
    pub(super) fn has_large_payload(&self) -> bool {
        const LARGE_BYTES: usize = 32 << 10;
        match &self.action {
            CopysetAction::Write { data, .. } | CopysetAction::CopyUp { data, .. } => {
                data.len() >= LARGE_BYTES
            }
            _ => false,
        }
    }

    /// The opcode, head and payload of one attempt.
    pub(super) fn encode(
        &self,
        attach: &Attachment,
        target: &LeaderTarget,
        seq: VolumeSeq,
    ) -> (Opcode, Bytes, SmallVec<[Bytes; 2]>) {
        let Request { copyset, span: ChunkSpan { chunk, offset, len, .. }, .. } = *self;
        let layer = attach.info.layer;
        let epoch = attach.info.epoch;
        let term = target.term;
        let at = LayerHeader { copyset, chunk, layer, seq, epoch, term, offset, len };
        let none = SmallVec::new();
        let chain = || if attach.is_read_only() { attach.chain.clone() } else { Vec::new() };
        match &self.action {
            CopysetAction::Read | CopysetAction::ReadThin => {
                let reports_missing = matches!(self.action, CopysetAction::ReadThin);
                (Opcode::Read, ReadHeader { at, reports_missing, chain: chain() }.encode(), none)
            }
            CopysetAction::CopyUp { layer, pages, data } => {
                let header =
                    CopyUpHeader { copyset, layer: *layer, chunk, pages: (**pages).clone() };
                (Opcode::CopyUp, header.encode(), smallvec::smallvec![data.clone()])
            }
            CopysetAction::PageMap(since) => {
                let since =
                    since.map(|position| Ancestor { layer: position.layer, seq: position.seq });
                (Opcode::PageMap, PageMapHeader { at, since, chain: chain() }.encode(), none)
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
        CopysetAction::ReadThin => {
            let ThinReply { read, missing } = ThinReply::decode(frame.op_header()).ok()?;
            let pages = page_fragments(request.span.offset, request.span.len as usize).count();
            let piece = read_data(request, frame, &read.crcs).filter(|_| missing.len() == pages)?;
            Some(RequestOutcome::Thin(piece, missing))
        }
        CopysetAction::PageMap(_) => PageMapReply::decode(frame.op_header())
            .ok()
            .map(|map| RequestOutcome::PageMap(Box::new(map))),
        _ => Some(RequestOutcome::Done),
    }
}

fn read_data(request: &Request, frame: &Frame, crcs: &[u32]) -> Option<ReadPiece> {
    let data = frame.payload();
    if crcs.is_empty() && data.is_empty() {
        return Some(ReadPiece::Zeros(request.span.len));
    }
    let matches = data.len() == request.span.len as usize
        && fragment_crcs(request.span.offset, &data).eq(crcs.iter().copied());
    matches.then_some(ReadPiece::Data(data))
}
