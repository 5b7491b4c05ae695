//! [`Delta`]: what some columns have gained and lost since a replica last saw them. Pure. Byte
//! tables: `docs/internals/formats/chunkserver.md`.
//!
//! A delta identifies pages by their write indexes ([`super::row`]) and holds no data.
//!
//! Invariant: its checksum also covers the request, so that a replica cannot mistake the reply to a
//! different request for its own.

use super::error::{ChunkStoreError, Result};
use super::key::{RowKey, VersionKey, row_of};
use super::positions::{ALL_COLUMNS, Columns, put_pos, take_pos};
use super::record::{FORMAT, FieldReader, put_varint, seal, unseal};
use super::row::Row;
use ogee_common::id::{ChunkIndex, LayerId, VolumeSeq};
use ogee_common::limits::{PAGES_PER_CHUNK, ROWS_PER_CHUNK};
use ogee_raft::api::LogPos;
use std::collections::{BTreeMap, BTreeSet};

/// Which changes a replica lacks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeltaRequest {
    /// The columns; not empty. The sender may stop early.
    pub columns: Columns,
    /// Maps a column to the index of the first entry whose effects the replica lacks. Each value
    /// applies from its column up to the next key.
    pub from_indexes: BTreeMap<u64, u64>,
}

/// The changes of some columns, as of one instant.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Delta {
    /// The log position of the delta: its columns reflect exactly the entries up to this one.
    pub pos: LogPos,
    /// The exclusive end of the columns that the delta covers. They start at the request's first
    /// column.
    pub end: u64,
    /// The number of data blocks in the changed versions, used to estimate the copy's progress.
    pub weight: u64,
    /// For each column that may have lost a version: all versions that it has now.
    pub remaining: BTreeMap<ChunkIndex, BTreeSet<VersionKey>>,
    /// If true, a column that is missing from `remaining` is empty. If false, such a column has
    /// lost no version.
    pub lists_all: bool,
    /// The changed pages of each row. After decoding, a row has only the states and write indexes
    /// of its pages, without checksums or addresses (see [`Row::outline`]).
    pub rows: BTreeMap<RowKey, Row>,
}

/// Identifies a page together with the write that produced its content.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PageId {
    /// The version that holds it.
    pub version: VersionKey,
    /// The page of the chunk.
    pub page: u32,
    /// The index of the entry that wrote it.
    pub write_index: u64,
}

fn put_version(version: VersionKey, out: &mut Vec<u8>) {
    put_varint(version.at.chunk.0.into(), out);
    put_in_column(version, out);
}

fn put_in_column(version: VersionKey, out: &mut Vec<u8>) {
    put_varint(version.at.layer.0, out);
    put_varint(version.seq.0, out);
}

fn take_version(fields: &mut FieldReader<'_>) -> Result<VersionKey> {
    let chunk = ChunkIndex(fields.varint_below(ALL_COLUMNS.end)?);
    take_in_column(fields, chunk)
}

fn take_in_column(fields: &mut FieldReader<'_>, chunk: ChunkIndex) -> Result<VersionKey> {
    Ok(VersionKey::new(LayerId(fields.varint()?), chunk, VolumeSeq(fields.varint()?)))
}

impl PageId {
    /// Its row, and its number in that row.
    pub fn in_row(&self) -> (RowKey, u32) {
        let (row, page) = row_of(self.page);
        (self.version.row(row), page)
    }

    pub(crate) fn put(&self, out: &mut Vec<u8>) {
        put_version(self.version, out);
        put_varint(self.page.into(), out);
        put_varint(self.write_index, out);
    }

    pub(crate) fn take(fields: &mut FieldReader<'_>) -> Result<Self> {
        let version = take_version(fields)?;
        let page = fields.varint_below(PAGES_PER_CHUNK.into())?;
        Ok(Self { version, page, write_index: fields.varint()? })
    }
}

impl DeltaRequest {
    /// The index of the first entry whose effects on a column the replica lacks.
    #[must_use]
    pub fn first_missing(&self, chunk: ChunkIndex) -> u64 {
        self.from_indexes.range(..=u64::from(chunk.0)).next_back().map_or(0, |(_, index)| *index)
    }

    pub(crate) fn put(&self, out: &mut Vec<u8>) {
        let head = [self.columns.start, self.columns.end, self.from_indexes.len() as u64];
        let steps = self.from_indexes.iter().flat_map(|(column, index)| [*column, *index]);
        head.into_iter().chain(steps).for_each(|number| put_varint(number, out));
    }

    pub(crate) fn take(fields: &mut FieldReader<'_>) -> Result<Self> {
        let columns = fields.varint()?..fields.varint_below(ALL_COLUMNS.end + 1)?;
        let from_indexes = fields.list(|fields| Ok((fields.varint()?, fields.varint()?)))?;
        if columns.is_empty() { Err(fields.error()) } else { Ok(Self { columns, from_indexes }) }
    }

    pub(crate) fn as_key(&self) -> Vec<u8> {
        let mut key = vec![];
        self.put(&mut key);
        key
    }
}

impl Delta {
    /// Encodes the answer to `request`.
    #[must_use]
    pub fn encode(&self, request: &DeltaRequest) -> Vec<u8> {
        let mut out = vec![FORMAT, u8::from(self.lists_all)];
        put_pos(self.pos, &mut out);
        for number in [self.end, self.weight, self.remaining.len() as u64] {
            put_varint(number, &mut out);
        }
        for (chunk, versions) in &self.remaining {
            put_varint(chunk.0.into(), &mut out);
            put_varint(versions.len() as u64, &mut out);
            versions.iter().for_each(|version| put_in_column(*version, &mut out));
        }
        put_varint(self.rows.len() as u64, &mut out);
        for (key, row) in &self.rows {
            put_version(key.version, &mut out);
            out.push(key.row);
            row.outline().put(&mut out);
        }
        seal(&request.as_key(), out)
    }

    /// Decodes the answer to `request`. Fails with [`ChunkStoreError::Fetch`] if it is damaged or
    /// does not fit the request.
    pub fn decode(request: &DeltaRequest, message: &[u8]) -> Result<Self> {
        let what = "list of changes";
        let delta = unseal(what, &request.as_key(), message, Self::take).ok();
        delta.filter(|delta| delta.fits(&request.columns)).ok_or(ChunkStoreError::Fetch { what })
    }

    fn take(fields: &mut FieldReader<'_>) -> Result<Self> {
        Ok(Self {
            lists_all: fields.u8()? == 1,
            pos: take_pos(fields)?,
            end: fields.varint()?,
            weight: fields.varint()?,
            remaining: fields.list(|fields| {
                let chunk = ChunkIndex(fields.varint_below(ALL_COLUMNS.end)?);
                Ok((chunk, fields.list(|fields| take_in_column(fields, chunk))?))
            })?,
            rows: fields.list(|fields| {
                let key = take_version(fields)?.row(fields.varint_below(ROWS_PER_CHUNK.into())?);
                Ok((key, Row::take(fields)?.outline()))
            })?,
        })
    }

    fn fits(&self, columns: &Columns) -> bool {
        let changed = self.rows.keys().map(|key| &key.version.at.chunk);
        let is_covered = |chunk: &ChunkIndex| (columns.start..self.end).contains(&chunk.0.into());
        (columns.start + 1..=columns.end).contains(&self.end)
            && changed.chain(self.remaining.keys()).all(is_covered)
    }
}
