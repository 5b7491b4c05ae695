//! The messages of a Raft snapshot install: the manifest, page requests and their replies. Pure.
//! [`super::install`] sends the requests and [`super::serving`] answers them. Byte tables:
//! `docs/internals/formats/chunkserver.md`.
//!
//! Invariants: every message starts with a format version and ends with a CRC32C over the rest.
//! Decoders never panic and use bounded memory. Every page in a decoded reply matches its checksum.

use crate::store::ChunkKey;
use crate::store::MergedSeqs;
use crate::store::error::{ChunkStoreError, Result};
use crate::store::key::{RowKey, VersionKey};
use crate::store::layers::{LayerInfo, LayerTable};
use crate::store::record::{FORMAT, FieldReader, seal, unseal};
use crate::store::row::{PageState, Row};
use bytes::Bytes;
use ogee_common::checksum::{PAGE, crc32c};
use ogee_common::id::{ChunkIndex, LayerId, VolumeSeq};
use ogee_common::limits::ROWS_PER_CHUNK;
use std::collections::BTreeMap;

/// Bytes of an encoded [`RowDigest`].
const DIGEST_BYTES: usize = 20 + 1 + 8 + 1 + 4;

/// In a [`RowsAnswer`]: the version does not exist any more.
const FLAG_GONE: u8 = 1;

/// A request for a part of the sender's state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FetchRequest {
    /// Which versions exist, in order of chunk, layer and seq.
    List {
        /// Where to begin, such as a [`column_start`] or a [`ListAnswer::next`].
        from: VersionKey,
        /// Last chunk.
        to: ChunkIndex,
    },
    /// Rows of a version from `from_row` on that were changed by an entry at or above `from_index`,
    /// with their pages.
    Rows {
        /// The version.
        version: VersionKey,
        /// Lowest index that counts as changed; 0 for every row.
        from_index: u64,
        /// First row.
        from_row: u8,
    },
    /// One row of a version with its pages, to repair a page of ours (see [`super::repair`]).
    Row {
        /// The version.
        version: VersionKey,
        /// The row.
        row: u8,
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
    /// Index of the last entry that changed it, or a higher one.
    pub last_index: u64,
    /// CRC32C over the data and zero bitmaps and the page checksums; `None` if a page has none.
    pub crc: Option<u32>,
}

/// Answer to [`FetchRequest::Digests`].
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct DigestsAnswer {
    /// Applied index before reading the rows. They include all entries up to it.
    pub before: u64,
    /// Applied index after reading the rows. They include no later entry.
    pub after: u64,
    /// False if the range has more rows after the last one returned.
    pub complete: bool,
    /// The non-empty rows, in order.
    pub rows: Vec<RowDigest>,
}

/// All versions of all layers that share a chunk index. A column is fetched as a unit.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Column {
    /// Version and the index of its last change, sorted.
    pub versions: Vec<(VersionKey, u64)>,
}

/// Answer to [`FetchRequest::List`].
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ListAnswer {
    /// Index applied by the sender.
    pub applied: u64,
    /// The sender's own install may have given it data up to this index.
    pub install_high: u64,
    /// First version that did not fit. It may belong to the last column.
    pub next: Option<VersionKey>,
    /// Columns with at least one version.
    pub columns: BTreeMap<ChunkIndex, Column>,
}

/// A row with its pages.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FetchedRow {
    /// Number of the row.
    pub row: u8,
    /// States and checksums. A page's block is its place in `data`.
    pub meta: Row,
    /// Data pages that are not damaged, in order.
    pub data: Bytes,
}

impl FetchedRow {
    /// The bytes of a page of the row, if the sender has them.
    #[must_use]
    pub fn page(&self, page: u32) -> Option<&[u8]> {
        let sent = self.meta.mapped();
        sent.contains(page).then(|| &self.data[sent.rank(page) * PAGE..][..PAGE])
    }
}

/// Answer to [`FetchRequest::Rows`] and [`FetchRequest::Row`].
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RowsAnswer {
    /// The sender's applied index, taken after reading for `Rows` and before reading for `Row`.
    pub applied: u64,
    /// The version does not exist any more.
    pub gone: bool,
    /// First row that did not fit; 16 when all did.
    pub next_row: u8,
    /// The rows.
    pub rows: Vec<FetchedRow>,
}

/// The position in a listing before all versions of a chunk.
#[must_use]
pub const fn column_start(chunk: ChunkIndex) -> VersionKey {
    VersionKey::new(LayerId(0), chunk, VolumeSeq(0))
}

/// The sort key of a listing.
pub(crate) const fn list_order(key: &VersionKey) -> (ChunkIndex, VersionKey) {
    (key.at.chunk, *key)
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
            Self::List { from, to } => {
                out.push(1);
                put_version(from, &mut out);
                out.extend_from_slice(&to.0.to_le_bytes());
            }
            Self::Rows { version, from_index, from_row } => {
                out.extend_from_slice(&[2, *from_row]);
                put_version(version, &mut out);
                out.extend_from_slice(&from_index.to_le_bytes());
            }
            Self::Row { version, row } => {
                out.extend_from_slice(&[3, *row]);
                put_version(version, &mut out);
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
            1 => Ok(Self::List { from: take_version(f)?, to: ChunkIndex(f.u32()?) }),
            2 => {
                let from_row = f.u8()?;
                let version = take_version(f)?;
                let from_index = f.u64()?;
                Ok(Self::Rows { version, from_index, from_row })
            }
            3 => Ok(Self::Row { row: f.u8()?, version: take_version(f)? }),
            4 => Ok(Self::Digests { after: take_bound(f)?, to: take_bound(f)? }),
            _ => Err(f.error()),
        })
    }
}

impl ListAnswer {
    /// Encodes the answer.
    pub fn encode(&self) -> Bytes {
        let mut out = vec![FORMAT, u8::from(self.next.is_some())];
        out.extend_from_slice(&self.applied.to_le_bytes());
        out.extend_from_slice(&self.install_high.to_le_bytes());
        put_version(&self.next.unwrap_or(column_start(ChunkIndex(0))), &mut out);
        put_count(self.columns.len(), &mut out);
        for (chunk, column) in &self.columns {
            out.extend_from_slice(&chunk.0.to_le_bytes());
            put_count(column.versions.len(), &mut out);
            for (version, last_index) in &column.versions {
                out.extend_from_slice(&version.at.layer.0.to_le_bytes());
                out.extend_from_slice(&version.seq.0.to_le_bytes());
                out.extend_from_slice(&last_index.to_le_bytes());
            }
        }
        seal(&[], out).into()
    }

    /// Decodes an answer.
    pub fn decode(message: &[u8]) -> Result<Self> {
        open("list of versions", message, Self::take)
    }

    fn take(f: &mut FieldReader<'_>) -> Result<Self> {
        let has_next = f.u8()? == 1;
        let applied = f.u64()?;
        let install_high = f.u64()?;
        let next = take_version(f)?;
        let mut columns = BTreeMap::new();
        for _ in 0..f.count(8)? {
            let chunk = ChunkIndex(f.u32()?);
            let count = f.count(24)?;
            let version = |f: &mut FieldReader<'_>| {
                let key = VersionKey::new(LayerId(f.u64()?), chunk, VolumeSeq(f.u64()?));
                Ok((key, f.u64()?))
            };
            let versions = (0..count).map(|_| version(f)).collect::<Result<Vec<_>>>()?;
            if versions.is_empty() || !versions.windows(2).all(|w| w[0].0 < w[1].0) {
                return Err(f.error());
            }
            columns.insert(chunk, Column { versions });
        }
        Ok(Self { applied, install_high, next: has_next.then_some(next), columns })
    }
}

impl RowsAnswer {
    /// Encodes the answer.
    pub fn encode(&self) -> Bytes {
        let rows = u8::try_from(self.rows.len()).expect("a version has 16 rows");
        let flags = if self.gone { FLAG_GONE } else { 0 };
        let mut out = vec![FORMAT, flags, self.next_row, rows];
        out.extend_from_slice(&self.applied.to_le_bytes());
        for row in &self.rows {
            out.push(row.row);
            row.meta.put(&mut out);
            out.extend_from_slice(&row.data);
        }
        seal(&[], out).into()
    }

    /// Decodes an answer and verifies every page in it.
    pub fn decode(message: &Bytes) -> Result<Self> {
        open("rows of a version", message, |f| Self::take(f, message))
    }

    fn take(f: &mut FieldReader<'_>, message: &Bytes) -> Result<Self> {
        let [flags, next_row, count] = f.array::<3>()?;
        let applied = f.u64()?;
        let mut rows: Vec<FetchedRow> = vec![];
        for _ in 0..count {
            let row = f.u8()?;
            let meta = Row::take(f)?;
            let pages = meta.mapped();
            let data = message.slice_ref(f.take(pages.len() * PAGE)?);
            let is_good = |(page, bytes): (u32, &[u8])| match meta.page(page) {
                PageState::Data { crc, .. } => crc == crc32c(bytes),
                _ => false,
            };
            let good = pages.iter().zip(data.chunks_exact(PAGE)).all(is_good);
            if !good
                || u32::from(row) >= ROWS_PER_CHUNK
                || rows.last().is_some_and(|last| last.row >= row)
            {
                return Err(f.error());
            }
            rows.push(FetchedRow { row, meta, data });
        }
        if u32::from(next_row) > ROWS_PER_CHUNK || flags & !FLAG_GONE != 0 {
            return Err(f.error());
        }
        Ok(Self { applied, gone: flags & FLAG_GONE != 0, next_row, rows })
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

/// Encodes the layers of a Raft snapshot.
#[must_use]
pub fn encode_manifest(layers: &LayerTable) -> Bytes {
    let mut out = vec![FORMAT];
    put_count(layers.iter().count(), &mut out);
    for (layer, info) in layers.iter() {
        out.extend_from_slice(&layer.0.to_le_bytes());
        info.put(&mut out);
        put_count(info.merged.spans().len(), &mut out);
        info.merged.put(&mut out);
    }
    seal(&[], out).into()
}

/// Decodes the layers of a Raft snapshot.
pub fn decode_manifest(manifest: &[u8]) -> Result<LayerTable> {
    open("manifest", manifest, |f| {
        let mut layers = LayerTable::default();
        for _ in 0..f.count(31)? {
            let layer = LayerId(f.u64()?);
            let mut info = LayerInfo::take(f)?;
            let spans = f.count(MergedSeqs::SPAN_BYTES)?;
            info.merged = MergedSeqs::take(f, spans)?;
            layers.restore(layer, info);
        }
        Ok(layers)
    })
}

/// Groups a column's versions by layer, so that the receiver can compare them with the sender's.
pub(crate) fn by_layer(
    versions: impl Iterator<Item = VersionKey>,
) -> BTreeMap<ChunkKey, Vec<VolumeSeq>> {
    let mut out: BTreeMap<ChunkKey, Vec<VolumeSeq>> = BTreeMap::new();
    for key in versions {
        out.entry(key.at).or_default().push(key.seq);
    }
    out
}
