//! Parses handshake option payloads and encodes export information, for `handshake.rs`.
//!
//! Invariants: no IO and no panics; a parser consumes the whole payload or fails.

use crate::handshake::{ExportInfo, Framing};
use crate::limits::NBD_PAYLOAD_BYTES_MAX;
use crate::wire::{Fields, info, transmission_flag as flag};
use bytes::BufMut;
use ogee_common::limits::PAGE_BYTES;

/// The data of INFO and GO.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct InfoRequest<'a> {
    pub(crate) name: &'a str,
    wants: Vec<u16>,
}

impl<'a> InfoRequest<'a> {
    /// Returns `None` if the lengths do not add up or the name is not a valid NBD string.
    pub(crate) fn parse(data: &'a [u8]) -> Option<Self> {
        let mut fields = Fields(data);
        let name = fields.string()?;
        let count = fields.u16()?;
        let wants = (0..count).map(|_| fields.u16()).collect::<Option<Vec<u16>>>()?;
        fields.is_empty().then_some(Self { name, wants })
    }
}

/// Encodes an export's INFO replies: size and flags always, the rest on request.
pub(crate) fn export_infos(
    export: &ExportInfo,
    framing: Framing,
    wanted: &InfoRequest<'_>,
) -> Vec<Vec<u8>> {
    let mut size = Vec::with_capacity(12);
    size.put_u16(info::EXPORT);
    size.put_u64(export.size_bytes);
    size.put_u16(transmission_flags(export, framing));
    let mut all = vec![size];
    for (kind, text) in [(info::NAME, &export.name), (info::DESCRIPTION, &export.description)] {
        if wanted.wants.contains(&kind) {
            all.push([&kind.to_be_bytes(), text.as_bytes()].concat());
        }
    }
    if wanted.wants.contains(&info::BLOCK_SIZE) {
        let mut payload = Vec::with_capacity(14);
        payload.put_u16(info::BLOCK_SIZE);
        payload.put_u32(export.sector_bytes);
        payload.put_u32(PAGE_BYTES);
        payload.put_u32(NBD_PAYLOAD_BYTES_MAX);
        all.push(payload);
    }
    all
}

/// An export's capabilities. An answered write is durable and visible to all connections, so FUA,
/// FLUSH and CAN_MULTI_CONN need no extra work.
pub(crate) fn transmission_flags(export: &ExportInfo, framing: Framing) -> u16 {
    let mut flags = flag::HAS_FLAGS
        | flag::SEND_FLUSH
        | flag::SEND_FUA
        | flag::CAN_MULTI_CONN
        | flag::SEND_CACHE;
    if framing != Framing::Simple {
        flags |= flag::SEND_DF;
    }
    if export.read_only {
        flags | flag::READ_ONLY
    } else {
        flags | flag::SEND_TRIM | flag::SEND_WRITE_ZEROES | flag::SEND_FAST_ZERO
    }
}

/// Export name and queries of LIST_META_CONTEXT and SET_META_CONTEXT.
pub(crate) fn parse_context_queries(data: &[u8]) -> Option<(&str, Vec<&str>)> {
    let mut fields = Fields(data);
    let name = fields.string()?;
    let count = fields.u32()?;
    let mut queries = vec![];
    for _ in 0..count {
        // The payload bounds this loop: every query consumes at least four bytes.
        queries.push(fields.string()?);
    }
    fields.is_empty().then_some((name, queries))
}
