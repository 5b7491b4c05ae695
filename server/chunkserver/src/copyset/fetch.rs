//! The messages of a Raft snapshot install: the manifest, page requests and their replies. Pure.
//! [`super::install`] sends the requests and [`super::serving`] answers them. Byte tables:
//! `docs/internals/formats/chunkserver.md`.
//!
//! Invariants: every message starts with a format version and ends with a CRC32C over the rest.
//! Decoders never panic and use bounded memory. Every page in a decoded reply matches its checksum.

use crate::store::MergedSeqs;
use crate::store::delta::{DeltaRequest, PageId};
use crate::store::error::{ChunkStoreError, Result};
use crate::store::key::{RowKey, VersionKey};
use crate::store::layers::{LayerInfo, LayerTable};
use crate::store::pages::PageSet;
use crate::store::positions::TermEnds;
use crate::store::record::{
    FORMAT, FieldReader, put_cold_mark, put_varint, seal, take_cold_mark, unseal,
};
use crate::store::row::{PageState, Row, put_pages, take_pages};
use bytes::Bytes;
use ogee_common::checksum::{PAGE, crc32c};
use ogee_common::id::{ChunkIndex, LayerId, VolumeSeq};
use ogee_common::limits::{PAGES_PER_ROW, ROWS_PER_CHUNK};
use ogee_proto::data::ColdMark;

/// Bytes of an encoded [`RowDigest`].
const DIGEST_BYTES: usize = 20 + 1 + 8 + 1 + 4;

/// A request for a part of the sender's state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FetchRequest {
    /// Asks how many data blocks the changed versions have, so that the receiver can estimate the
    /// progress of its copy. See [`decode_weight`].
    Weight(DeltaRequest),
    /// Opens a transfer, and asks for the first [`DeltaPart`] of its delta.
    Delta(DeltaRequest),
    /// The next [`DeltaPart`].
    DeltaPart {
        /// From [`DeltaPart::transfer`].
        transfer: u64,
        /// The number of bytes of the encoded delta that the receiver already has.
        offset: u64,
    },
    /// Data pages of a transfer's delta: [`PagesAnswer`].
    Pages {
        /// From [`DeltaPart::transfer`].
        transfer: u64,
        /// Whether the sender should give way to guests.
        is_paced: bool,
        /// At most 256 pages.
        pages: Vec<PageId>,
    },
    /// Asks for at most 256 pages by their write indexes, from any version that has them. The reply
    /// is a [`PagesAnswer`].
    Copies(Vec<PageId>),
    /// Ends a transfer. The answer is empty.
    Close {
        /// From [`DeltaPart::transfer`].
        transfer: u64,
    },
    /// Asks for one row, so that the requester can repair its bad pages (see [`super::repair`]).
    /// The reply is a [`RowAnswer`].
    Row {
        /// The row.
        key: RowKey,
        /// The pages whose data is wanted.
        pages: PageSet,
    },
    /// Row digests, to compare replicas (see [`super::compare`]).
    Digests {
        /// Exclusive lower bound; `None` starts at the first row.
        after: Option<RowKey>,
        /// Inclusive upper bound; `None` ends at the last row.
        to: Option<RowKey>,
    },
}

/// A compact summary of a row.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RowDigest {
    /// The row.
    pub key: RowKey,
    /// Index of the last entry that changed it.
    pub last_index: u64,
    /// CRC32C over the row's page states and page checksums; `None` if the row needs repair.
    pub crc: Option<u32>,
}

/// Answer to [`FetchRequest::Digests`].
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct DigestsAnswer {
    /// The sender's applied index before it read the rows. The rows reflect all entries up to this
    /// index.
    pub before: u64,
    /// The sender's applied index after it read the rows. The rows reflect no entry above this
    /// index.
    pub after: u64,
    /// False if the range has more rows after the last one returned.
    pub complete: bool,
    /// The non-empty rows, in order.
    pub rows: Vec<RowDigest>,
}

/// A part of an encoded delta. It is empty while the sender still gathers the delta.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeltaPart {
    /// Names the transfer in further requests.
    pub transfer: u64,
    /// No part follows.
    pub is_last: bool,
    /// The bytes from the requested offset on.
    pub bytes: Bytes,
}

/// Answer to [`FetchRequest::Pages`] and [`FetchRequest::Copies`].
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct PagesAnswer {
    /// Whether the sender has recently served guests. Set only for an install.
    pub has_guests: bool,
    /// Microseconds that the sender spent serving the request. Set only for an install.
    pub service_micros: u64,
    /// For each requested page its CRC32C and its 4 KiB; `None` if the sender's copy is bad.
    pub pages: Vec<Option<(u32, Bytes)>>,
}

/// Answer to [`FetchRequest::Row`].
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RowAnswer {
    /// The row holds the effects of exactly the entries up to this index.
    pub applied: u64,
    /// The seqs of the versions of this chunk that the sender has, up to the requested version and
    /// without the base version.
    pub seqs: Vec<VolumeSeq>,
    /// The sender's row, which is empty if the sender has no such row. A page whose data is not
    /// included in the answer is shown as damaged.
    pub row: Row,
    /// The pages that were sent, in order.
    pub data: Bytes,
}

/// What a Raft snapshot carries.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Manifest {
    /// The layers at the snapshot's position.
    pub layers: LayerTable,
    /// The last entry of each recent Raft term, up to the snapshot's position.
    pub terms: TermEnds,
    /// Which pages counted as cold, and so may be compressed, at the snapshot's position.
    pub cold: ColdMark,
}

/// Verifies a message's checksum and reads it. A failure is a fetch error, not local damage.
fn open<T>(
    what: &'static str,
    message: &[u8],
    take: impl FnOnce(&mut FieldReader<'_>) -> Result<T>,
) -> Result<T> {
    unseal(what, &[], message, take).map_err(|_| ChunkStoreError::Fetch { what })
}

fn put_version(version: &VersionKey, out: &mut Vec<u8>) {
    out.extend_from_slice(&version.at.layer.0.to_le_bytes());
    out.extend_from_slice(&version.at.chunk.0.to_le_bytes());
    out.extend_from_slice(&version.seq.0.to_le_bytes());
}

fn take_version(f: &mut FieldReader<'_>) -> Result<VersionKey> {
    Ok(VersionKey::new(LayerId(f.u64()?), ChunkIndex(f.u32()?), VolumeSeq(f.u64()?)))
}

fn put_row_key(key: &RowKey, out: &mut Vec<u8>) {
    put_version(&key.version, out);
    out.push(key.row);
}

fn take_row_key(f: &mut FieldReader<'_>) -> Result<RowKey> {
    let version = take_version(f)?;
    let row = f.u8()?;
    if u32::from(row) < ROWS_PER_CHUNK { Ok(version.row(row)) } else { Err(f.error()) }
}

fn take_bound(f: &mut FieldReader<'_>) -> Result<Option<RowKey>> {
    let is_some = f.u8()? == 1;
    let key = take_row_key(f)?;
    Ok(is_some.then_some(key))
}

fn put_page_ids(pages: &[PageId], out: &mut Vec<u8>) {
    put_varint(pages.len() as u64, out);
    pages.iter().for_each(|page| page.put(out));
}

fn take_page_ids(f: &mut FieldReader<'_>) -> Result<Vec<PageId>> {
    let pages: Vec<_> = f.list(PageId::take)?;
    if pages.len() <= PAGES_PER_ROW as usize { Ok(pages) } else { Err(f.error()) }
}

fn put_count(n: usize, out: &mut Vec<u8>) {
    out.extend_from_slice(
        &u32::try_from(n).expect("messages are bounded by their size").to_le_bytes(),
    );
}

impl FetchRequest {
    /// Encodes the request.
    pub fn encode(&self) -> Bytes {
        let mut out = vec![FORMAT];
        match self {
            Self::Weight(request) => {
                out.push(1);
                request.put(&mut out);
            }
            Self::Delta(request) => {
                out.push(2);
                request.put(&mut out);
            }
            Self::Row { key, pages } => {
                out.push(3);
                put_row_key(key, &mut out);
                put_pages(*pages, &mut out);
            }
            Self::DeltaPart { transfer, offset } => {
                out.push(5);
                put_varint(*transfer, &mut out);
                put_varint(*offset, &mut out);
            }
            Self::Pages { transfer, is_paced, pages } => {
                out.extend_from_slice(&[6, u8::from(*is_paced)]);
                put_varint(*transfer, &mut out);
                put_page_ids(pages, &mut out);
            }
            Self::Copies(pages) => {
                out.push(8);
                put_page_ids(pages, &mut out);
            }
            Self::Close { transfer } => {
                out.push(7);
                put_varint(*transfer, &mut out);
            }
            Self::Digests { after, to } => {
                out.push(4);
                let none = VersionKey::new(LayerId(0), ChunkIndex(0), VolumeSeq(0)).row(0);
                for bound in [after, to] {
                    out.push(u8::from(bound.is_some()));
                    put_row_key(&bound.unwrap_or(none), &mut out);
                }
            }
        }
        seal(&[], out).into()
    }

    /// Decodes a request.
    pub fn decode(message: &[u8]) -> Result<Self> {
        open("fetch request", message, |f| match f.u8()? {
            1 => DeltaRequest::take(f).map(Self::Weight),
            2 => DeltaRequest::take(f).map(Self::Delta),
            3 => Ok(Self::Row { key: take_row_key(f)?, pages: take_pages(f)? }),
            4 => Ok(Self::Digests { after: take_bound(f)?, to: take_bound(f)? }),
            5 => Ok(Self::DeltaPart { transfer: f.varint()?, offset: f.varint()? }),
            6 => Ok(Self::Pages {
                is_paced: f.u8()? == 1,
                transfer: f.varint()?,
                pages: take_page_ids(f)?,
            }),
            7 => Ok(Self::Close { transfer: f.varint()? }),
            8 => take_page_ids(f).map(Self::Copies),
            _ => Err(f.error()),
        })
    }
}

/// Encodes the answer to [`FetchRequest::Weight`].
#[must_use]
pub fn encode_weight(weight: u64) -> Bytes {
    let mut out = vec![FORMAT];
    put_varint(weight, &mut out);
    seal(&[], out).into()
}

/// Decodes the answer to [`FetchRequest::Weight`].
pub fn decode_weight(message: &[u8]) -> Result<u64> {
    open("size of a copy", message, |f| f.varint())
}

impl DeltaPart {
    /// Encodes the answer.
    pub fn encode(&self) -> Bytes {
        let mut out = vec![FORMAT, u8::from(self.is_last)];
        put_varint(self.transfer, &mut out);
        out.extend_from_slice(&self.bytes);
        seal(&[], out).into()
    }

    /// Decodes an answer.
    pub fn decode(message: &Bytes) -> Result<Self> {
        open("list of changes", message, |f| {
            let is_last = f.u8()? == 1;
            let transfer = f.varint()?;
            Ok(Self { transfer, is_last, bytes: message.slice_ref(f.take(f.rest().len())?) })
        })
    }
}

impl PagesAnswer {
    /// Encodes the answer.
    pub fn encode(&self) -> Bytes {
        let mut out = Vec::with_capacity(32 + self.pages.len() * (5 + PAGE));
        out.push(FORMAT);
        out.push(u8::from(self.has_guests));
        put_varint(self.service_micros, &mut out);
        put_varint(self.pages.len() as u64, &mut out);
        for page in &self.pages {
            out.push(u8::from(page.is_some()));
            if let Some((crc, bytes)) = page {
                out.extend_from_slice(&crc.to_le_bytes());
                out.extend_from_slice(bytes);
            }
        }
        seal(&[], out).into()
    }

    /// Decodes an answer and verifies every page in it.
    pub fn decode(message: &Bytes) -> Result<Self> {
        let page = |f: &mut FieldReader<'_>| {
            if f.u8()? == 0 {
                return Ok(None);
            }
            let crc = f.u32()?;
            let bytes = message.slice_ref(f.take(PAGE)?);
            if crc32c(&bytes) == crc { Ok(Some((crc, bytes))) } else { Err(f.error()) }
        };
        open("pages", message, |f| {
            Ok(Self { has_guests: f.u8()? == 1, service_micros: f.varint()?, pages: f.list(page)? })
        })
    }
}

impl RowAnswer {
    /// An upper bound on the index of the last entry that changed the row. For a missing row this
    /// is the applied index, because any entry may have removed it.
    pub fn last_index(&self) -> u64 {
        if self.row.held().is_empty() { self.applied } else { self.row.last_index }
    }

    /// The bytes of a page of the row, if they were sent.
    #[must_use]
    pub fn page(&self, page: u32) -> Option<&[u8]> {
        let sent = self.row.mapped();
        sent.contains(page).then(|| &self.data[sent.rank(page) * PAGE..][..PAGE])
    }

    /// Encodes the answer.
    pub fn encode(&self) -> Bytes {
        let mut out = vec![FORMAT];
        out.extend_from_slice(&self.applied.to_le_bytes());
        put_varint(self.seqs.len() as u64, &mut out);
        self.seqs.iter().for_each(|seq| put_varint(seq.0, &mut out));
        self.row.put(&mut out);
        out.extend_from_slice(&self.data);
        seal(&[], out).into()
    }

    /// Decodes an answer and verifies every page in it.
    pub fn decode(message: &Bytes) -> Result<Self> {
        open("row", message, |f| {
            let applied = f.u64()?;
            let seqs = f.list(|f| f.varint().map(VolumeSeq))?;
            let row = Row::take(f)?;
            let data = message.slice_ref(f.take(row.mapped().len() * PAGE)?);
            let is_good = |(page, bytes): (u32, &[u8])| match row.page(page) {
                PageState::Data { crc, .. } => crc == crc32c(bytes),
                _ => false,
            };
            let is_whole = row.mapped().iter().zip(data.chunks_exact(PAGE)).all(is_good);
            if is_whole { Ok(Self { applied, seqs, row, data }) } else { Err(f.error()) }
        })
    }
}

impl DigestsAnswer {
    /// Encodes the answer.
    pub fn encode(&self) -> Bytes {
        let mut out = vec![FORMAT, u8::from(self.complete)];
        out.extend_from_slice(&self.before.to_le_bytes());
        out.extend_from_slice(&self.after.to_le_bytes());
        put_count(self.rows.len(), &mut out);
        for row in &self.rows {
            put_row_key(&row.key, &mut out);
            out.extend_from_slice(&row.last_index.to_le_bytes());
            out.push(u8::from(row.crc.is_some()));
            out.extend_from_slice(&row.crc.unwrap_or(0).to_le_bytes());
        }
        seal(&[], out).into()
    }

    /// Decodes an answer.
    pub fn decode(message: &[u8]) -> Result<Self> {
        open("digests of rows", message, |f| {
            let complete = f.u8()? == 1;
            let before = f.u64()?;
            let after = f.u64()?;
            let mut rows: Vec<RowDigest> = vec![];
            for _ in 0..f.count(DIGEST_BYTES)? {
                let key = take_row_key(f)?;
                let last_index = f.u64()?;
                let has = f.u8()? == 1;
                let crc = f.u32()?;
                if rows.last().is_some_and(|last| last.key >= key) {
                    return Err(f.error());
                }
                rows.push(RowDigest { key, last_index, crc: has.then_some(crc) });
            }
            Ok(Self { before, after, complete, rows })
        })
    }
}

impl Manifest {
    /// Encodes a manifest.
    #[must_use]
    pub fn encode(layers: &LayerTable, terms: &TermEnds, cold: ColdMark) -> Bytes {
        let mut out = vec![FORMAT];
        put_count(layers.iter().count(), &mut out);
        for (layer, info) in layers.iter() {
            out.extend_from_slice(&layer.0.to_le_bytes());
            info.put(&mut out);
            put_count(info.merged.spans().len(), &mut out);
            info.merged.put(&mut out);
        }
        terms.put(&mut out);
        if cold != ColdMark::default() {
            put_cold_mark(cold, &mut out);
        }
        seal(&[], out).into()
    }

    /// Decodes a manifest.
    pub fn decode(manifest: &[u8]) -> Result<Self> {
        open("manifest", manifest, |f| {
            let mut layers = LayerTable::default();
            for _ in 0..f.count(31)? {
                let layer = LayerId(f.u64()?);
                let mut info = LayerInfo::take(f)?;
                let spans = f.count(MergedSeqs::SPAN_BYTES)?;
                info.merged = MergedSeqs::take(f, spans)?;
                layers.restore(layer, info);
            }
            Ok(Self { layers, terms: TermEnds::take(f)?, cold: take_cold_mark(f)? })
        })
    }
}
