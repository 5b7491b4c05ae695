//! Tracks the log positions of data that a Raft snapshot install has fetched ahead of the replica's
//! applied position. Does no IO.
//!
//! A *column* is all versions of all layers with one chunk index. Except for the deletion of
//! layers, no log entry changes the data of more than one column. So an install can bring each
//! column to a log position of its own.
//!
//! Invariant: a column holds the effects of exactly the entries up to its position.

use super::error::Result;
use super::record::{FieldReader, put_varint};
use ogee_common::id::{ChunkIndex, Term};
use ogee_raft::api::LogPos;
use std::collections::BTreeMap;
use std::ops::Range;

/// A range of chunk indexes. The type is `u64` because the exclusive end can be 2^32.
pub type Columns = Range<u64>;
/// Every chunk index.
pub const ALL_COLUMNS: Columns = 0..1 << 32;
/// The number of terms that `TermEnds` remembers. A replica that has missed more terms cannot tell
/// which of its log entries were committed.
const TERMS_KEPT: usize = 64;

pub(crate) fn put_pos(pos: LogPos, out: &mut Vec<u8>) {
    put_varint(pos.term.0, out);
    put_varint(pos.index, out);
}

pub(crate) fn take_pos(fields: &mut FieldReader<'_>) -> Result<LogPos> {
    Ok(LogPos { term: Term(fields.varint()?), index: fields.varint()? })
}

/// The positions of the columns that an install has fetched.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ColumnPositions {
    /// Maps the first column of each range to the position of that range, which extends up to the
    /// next key.
    steps: BTreeMap<u64, Option<LogPos>>,
    highest: Option<LogPos>,
}

impl ColumnPositions {
    fn at(&self, column: u64) -> Option<LogPos> {
        *self.steps.range(..=column).next_back()?.1
    }

    /// The position of a column; `None` if it was not fetched.
    #[must_use]
    pub fn of(&self, chunk: ChunkIndex) -> Option<LogPos> {
        self.at(chunk.0.into())
    }

    /// The newest position of any column.
    pub const fn highest(&self) -> Option<LogPos> {
        self.highest
    }

    /// Splits `columns`, which must not be empty, into ranges that each have a single position.
    /// Yields the first column and the position of each range.
    pub fn runs(&self, columns: &Columns) -> impl Iterator<Item = (u64, Option<LogPos>)> {
        let later = self.steps.range(columns.start + 1..columns.end);
        let first = (columns.start, self.at(columns.start));
        std::iter::once(first).chain(later.map(|(start, pos)| (*start, *pos)))
    }

    /// Records that these columns have reached at least `pos`.
    pub fn raise(&mut self, columns: &Columns, pos: LogPos) {
        for bound in [columns.start, columns.end] {
            self.steps.insert(bound, self.at(bound));
        }
        for (_, known) in self.steps.range_mut(columns.clone()) {
            *known = (*known).max(Some(pos));
        }
        let mut before = None;
        self.steps.retain(|_, pos| std::mem::replace(&mut before, *pos) != *pos);
        self.highest = self.highest.max(Some(pos));
    }

    pub(crate) fn put(&self, out: &mut Vec<u8>) {
        put_varint(self.steps.len() as u64, out);
        for (start, pos) in &self.steps {
            put_varint(*start, out);
            out.push(u8::from(pos.is_some()));
            pos.iter().for_each(|pos| put_pos(*pos, out));
        }
    }

    pub(crate) fn take(fields: &mut FieldReader<'_>) -> Result<Self> {
        let steps: BTreeMap<_, _> = fields.list(|fields| {
            let start = fields.varint()?;
            Ok((start, if fields.u8()? == 1 { Some(take_pos(fields)?) } else { None }))
        })?;
        Ok(Self { highest: steps.values().copied().max().flatten(), steps })
    }
}

/// The last applied entry of each recent term, oldest first. The list survives log truncation, so
/// it can tell a lagging replica which of its own entries were committed.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TermEnds(Vec<LogPos>);

impl TermEnds {
    /// Records an applied entry.
    pub fn note(&mut self, pos: LogPos) {
        self.0.pop_if(|last| last.term == pos.term);
        if self.0.len() >= TERMS_KEPT {
            self.0.remove(0);
        }
        self.0.push(pos);
    }

    /// The entries, oldest first.
    pub fn as_slice(&self) -> &[LogPos] {
        &self.0
    }

    /// Whether the committed log certainly has no entry at `pos` (that term and index), and never
    /// will.
    #[must_use]
    pub fn excludes(&self, pos: LogPos) -> bool {
        let (Some(first), Some(last)) = (self.0.first(), self.0.last()) else { return false };
        (first.term..last.term).contains(&pos.term)
            && !self.0.iter().any(|end| end.term == pos.term && end.index >= pos.index)
    }

    pub(crate) fn put(&self, out: &mut Vec<u8>) {
        put_varint(self.0.len() as u64, out);
        self.0.iter().for_each(|pos| put_pos(*pos, out));
    }

    pub(crate) fn take(fields: &mut FieldReader<'_>) -> Result<Self> {
        fields.list(take_pos).map(Self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn pos(term: u64, index: u64) -> LogPos {
        LogPos { term: Term(term), index }
    }

    proptest! {
        #[test]
        fn positions_agree_with_an_array(
            steps in prop::collection::vec((0u32..12, 1u32..8, 0u64..5), 0..10),
        ) {
            let mut positions = ColumnPositions::default();
            let mut plain = [None; 20];
            for (start, len, index) in steps {
                positions.raise(&(start.into()..(start + len).into()), pos(1, index));
                for known in &mut plain[start as usize..][..len as usize] {
                    *known = (*known).max(Some(pos(1, index)));
                }
            }
            prop_assert!((0..20).map(|chunk| positions.of(ChunkIndex(chunk))).eq(plain));
            prop_assert_eq!(positions.runs(&(0..20)).count(), plain.chunk_by(|a, b| a == b).count());
            prop_assert_eq!(positions.highest(), plain.into_iter().max().flatten());
        }
    }

    #[test]
    fn a_history_excludes_only_what_its_ended_terms_lack() {
        let mut ends = TermEnds::default();
        [pos(2, 4), pos(2, 5), pos(4, 6), pos(6, 9)].into_iter().for_each(|pos| ends.note(pos));
        assert!([pos(2, 6), pos(3, 6), pos(4, 7)].iter().all(|pos| ends.excludes(*pos)));
        assert!(![pos(1, 3), pos(2, 5), pos(6, 99), pos(7, 9)].iter().any(|p| ends.excludes(*p)));
    }
}
