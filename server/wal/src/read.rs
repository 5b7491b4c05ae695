//! Reads entries from the cache, or else from the segment files on the blocking pool. File reads
//! serve lagging followers and the replay after a restart. Neighbouring entries share one read.
//!
//! Invariants:
//! - The result is a contiguous, point-in-time view.
//! - A record from a file must match in group, term, index and both checksums, or it is corrupt.
//! - A read holds its segment's file, which prevents the segment from being reused.

use super::core::WalCore;
use super::error::{Result, WalError, WalErrorKind};
use super::format::{EntryKind, entry_payload, record_bytes};
use super::group::Location;
use super::{LogEntry, WalShared};
use bytes::Bytes;
use ogee_disk::{ALIGN, LogFile};
use std::ops::Range;
use std::sync::Arc;

/// Maximum size of one file read, unless a single entry is larger.
const SPAN_BYTES_MAX: u64 = 4 << 20;
/// The largest gap between records that one read spans. A second read costs about as much.
const SPAN_GAP_MAX: u64 = 64 << 10;

/// An entry that must be read from its segment.
struct StoredEntry {
    /// Position in the result.
    at: usize,
    file: Arc<LogFile>,
    location: Location,
    bytes: u64,
}

/// Result entries, some still without payload, and where those payloads are.
struct WalReadPlan {
    entries: Vec<LogEntry>,
    stored: Vec<StoredEntry>,
}

fn plan(core: &WalCore, group: u64, range: &Range<u64>, max_bytes: usize) -> WalReadPlan {
    let mut out = WalReadPlan { entries: vec![], stored: vec![] };
    let Some(log) = core.groups.get(&group) else { return out };
    let (Some(base), Some(next)) = (log.base, log.next()) else { return out };
    let mut bytes = 0usize;
    for index in range.start.max(base)..range.end.min(next) {
        let Some(slot) = log.slot(index) else { break };
        bytes = bytes.saturating_add(slot.len);
        if bytes > max_bytes && !out.entries.is_empty() {
            break;
        }
        let mut kind = slot.kind;
        let payload = match (&slot.cached, slot.location) {
            (Some(cached), _) => {
                if kind == EntryKind::Reference {
                    kind = EntryKind::Command;
                }
                cached.clone()
            }
            (None, Some(location)) if slot.stored > 0 => {
                let segment = core.segments.iter().find(|s| s.number == location.segment);
                let segment = segment.expect("a segment stays while an entry in it is live");
                let at = out.entries.len();
                let file = Arc::clone(&segment.file);
                let bytes = record_bytes(slot.stored) as u64;
                out.stored.push(StoredEntry { at, file, location, bytes });
                Bytes::new()
            }
            (None, _) => Bytes::new(),
        };
        out.entries.push(LogEntry { index, term: slot.term, kind, payload });
    }
    out
}

impl WalShared {
    /// The live entries of `range`, at least one (if there is one) and then up to `max_bytes` of
    /// payload.
    pub(super) async fn read(
        &self,
        group: u64,
        range: Range<u64>,
        max_bytes: usize,
    ) -> Result<Vec<LogEntry>> {
        let WalReadPlan { entries, stored } = plan(&self.lock(), group, &range, max_bytes);
        if stored.is_empty() {
            return Ok(entries);
        }
        let task = ogee_common::sim::spawn_blocking(move || fill(group, entries, &stored));
        let read = task.await.map_err(|_| WalError::new(WalErrorKind::Closed, "read log"))?;
        if let Err(error) = &read
            && error.kind() == WalErrorKind::Corrupt
        {
            tracing::error!(target: "controlpath", group, error = error as &dyn std::error::Error, "the log of a replica is damaged");
            if let Some(log) = self.lock().groups.get_mut(&group) {
                log.damaged = true;
            }
        }
        read
    }
}

fn fill(group: u64, mut entries: Vec<LogEntry>, stored: &[StoredEntry]) -> Result<Vec<LogEntry>> {
    let mut rest = stored;
    while let Some(first) = rest.first() {
        let (span, behind) = rest.split_at(span_len(rest));
        rest = behind;
        let align = ALIGN as u64;
        let start = first.location.offset / align * align;
        let last = span.last().unwrap_or(first);
        let end =
            (last.location.offset + last.bytes).next_multiple_of(align).min(first.file.bytes());
        let len = usize::try_from(end - start).unwrap_or(usize::MAX);
        let bytes = first.file.read(start, len).map_err(|e| WalError::disk("read log entry", e))?;
        for s in span {
            let entry = &mut entries[s.at];
            let Location { segment, offset } = s.location;
            let at = usize::try_from(offset - start).unwrap_or(usize::MAX);
            let payload = entry_payload(&bytes, at, group, entry.kind, entry.point());
            let corrupt = || WalError::at(WalErrorKind::Corrupt, "read log entry", segment, offset);
            entry.payload = Bytes::copy_from_slice(payload.ok_or_else(corrupt)?);
        }
    }
    Ok(entries)
}

/// How many entries from the start of `stored` lie close enough together to be fetched with a
/// single file read.
fn span_len(stored: &[StoredEntry]) -> usize {
    let Some(first) = stored.first() else { return 0 };
    let mut end = first.location.offset + first.bytes;
    for (i, s) in stored.iter().enumerate().skip(1) {
        let near = s.location.segment == first.location.segment
            && s.location.offset >= end
            && s.location.offset - end <= SPAN_GAP_MAX
            && s.location.offset + s.bytes - first.location.offset <= SPAN_BYTES_MAX;
        if !near {
            return i;
        }
        end = s.location.offset + s.bytes;
    }
    stored.len()
}
