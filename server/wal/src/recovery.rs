//! Finds and verifies the segments and rebuilds the state. Blocks, and runs before the writer
//! starts.
//!
//! Only one write is in flight at a time, so all acknowledged records precede the first invalid
//! batch. Recovery never guesses. Its rules:
//! - Segment numbers are consecutive, and so are batch sequences across all segments.
//! - A segment with a successor must be intact up to the sequence at which the successor starts.
//!   Anything after that was torn by an earlier, already recovered crash.
//! - In the last segment, the first invalid batch starts the torn tail. An intact batch of this
//!   segment after it proves damage, and recovery fails.
//! - An end marker (an empty batch that is not first in its segment) ends the replay and is not
//!   counted. It was not flushed, so a power cut may lose it after a successor was started. The
//!   successor's head reuses its sequence.
//! - The log must reach its watermark: the last acknowledged batch, in a segment of the right size.
//!   Otherwise a segment was truncated, deleted or partly lost, which no crash does.
//! - A new log creates its watermark, then its identity, then its segments. If one of these exists,
//!   all earlier ones must exist too.
//! - Each group's live entries must be contiguous.
//!
//! Recovered records count as durable, but a killed process may not have flushed them, so recovery
//! flushes the last segment. Old segments are never appended to, so torn bytes are never
//! reinterpreted.

use super::core::{Segment, WalCore};
use super::error::{Result, WalError, WalErrorKind};
use super::format::{BATCH_HEADER, BATCH_MAGIC, BatchFault, decode_batch, u32_at};
use super::group::Location;
use super::segments::{IDENTITY_NAME, TEMP_NAME, WalIdentity, segment_name, segment_number};
use ogee_disk::{ALIGN, DataDir, LogFile, Watermark, WatermarkValue};
use std::sync::Arc;

/// The watermark of a log without batches.
const EMPTY: WatermarkValue = [0; 3];

/// What recovery found, besides the state in the [`WalCore`].
pub(super) struct RecoveredWal {
    pub(super) core: WalCore,
    pub(super) watermark: Watermark,
    /// Number of the next segment to be written.
    pub(super) next_number: u64,
    /// The file of segment `next_number`, if it already exists but holds no valid batch.
    pub(super) empty: Option<Arc<LogFile>>,
}

struct FoundSegment {
    number: u64,
    file: Arc<LogFile>,
    /// Sequence of the first batch; `None` if that batch is invalid.
    head: Option<u64>,
}

fn corrupt(op: &'static str, segment: u64, offset: u64) -> WalError {
    WalError::at(WalErrorKind::Corrupt, op, segment, offset)
}

fn unsupported(op: &'static str, segment: u64, offset: u64) -> WalError {
    WalError::at(WalErrorKind::Unsupported, op, segment, offset)
}

fn disk(e: ogee_disk::DiskError) -> WalError {
    WalError::disk("open log", e)
}

/// Opens or creates the log in `sub` of the data directory.
pub(super) fn recover(
    dir: &DataDir,
    sub: &str,
    new_core: impl Fn(u64) -> WalCore,
) -> Result<RecoveredWal> {
    dir.create_dir(sub).map_err(disk)?;
    let path = |name: &str| format!("{sub}/{name}");
    dir.unlink(&path(TEMP_NAME)).map_err(disk)?;
    let names = dir.list(sub).map_err(disk)?;
    let mut numbers: Vec<u64> = names.iter().filter_map(|n| segment_number(n)).collect();
    numbers.sort_unstable();
    let identity = WalIdentity::read(dir, &path(IDENTITY_NAME))?;
    let (identity, durable) = match (identity, Watermark::read(&dir.path(sub)).map_err(disk)?) {
        (Some(identity), Some(durable)) => (identity, durable),
        (Some(_), None) => return Err(WalError::new(WalErrorKind::Corrupt, "find the watermark")),
        (None, None | Some(EMPTY)) if numbers.is_empty() => {
            Watermark::create(&dir.path(sub), EMPTY).map_err(disk)?;
            (WalIdentity::create(dir, &path(IDENTITY_NAME))?, EMPTY)
        }
        (None, _) => return Err(WalError::new(WalErrorKind::Corrupt, "open log without identity")),
    };
    let mut found = vec![];
    for number in numbers {
        let file = Arc::new(LogFile::open(dir, &path(&segment_name(number))).map_err(disk)?);
        let head = head_of(&file, identity.log, number)?;
        found.push(FoundSegment { number, file, head });
    }
    check_order(&found)?;
    let mut core = new_core(identity.log);
    let used = found.iter().take_while(|f| f.head.is_some()).count();
    let empties = found.split_off(used);
    for (i, segment) in found.iter().enumerate() {
        let next_head = found.get(i + 1).and_then(|f| f.head);
        replay(&mut core, identity.log, segment, next_head)?;
    }
    let end = found.last().map_or(EMPTY, |last| [core.sequence, last.number, last.file.bytes()]);
    check_end(end, durable)?;
    for spare in empties.iter().skip(1).rev() {
        dir.unlink(&path(&segment_name(spare.number))).map_err(disk)?;
    }
    let next_number = found.last().map_or(1, |f| f.number + 1);
    if let Some(last) = found.last() {
        // A killed process may have left unflushed batches, which now count as durable.
        last.file.flush().map_err(disk)?;
    }
    for FoundSegment { number, file, .. } in found {
        core.segments.push_back(Segment { number, file, live: 0, excess: 0 });
    }
    core.recovered().map_err(|group| {
        tracing::error!(target: "controlpath", group, "log has a hole");
        corrupt("recover group", 0, 0)
    })?;
    let empty = empties.into_iter().next().map(|f| f.file);
    let watermark = Watermark::create(&dir.path(sub), end).map_err(disk)?;
    Ok(RecoveredWal { core, watermark, next_number, empty })
}

/// Fails if the recovered log ends before its watermark. Both values consist of a batch's sequence,
/// and the number and size of its segment. After a power cut, the watermark's sequence may be
/// stale, but its segment number and size are current.
fn check_end(found: WatermarkValue, watermark: WatermarkValue) -> Result<()> {
    let [found_sequence, found_segment, found_bytes] = found;
    let [sequence, segment, bytes] = watermark;
    if found_segment == segment && found_bytes < bytes {
        return Err(corrupt("read truncated log", segment, found_bytes));
    }
    if found_sequence < sequence {
        return Err(corrupt("find the last acknowledged batches", segment, 0));
    }
    Ok(())
}

/// Checks that the segments are numbered consecutively, and that only the last ones lack a valid
/// first batch. That is normal there, because a crash may have left them unused or torn their first
/// write.
fn check_order(found: &[FoundSegment]) -> Result<()> {
    for pair in found.windows(2) {
        if pair[1].number != pair[0].number + 1 {
            return Err(corrupt("find segment", pair[0].number + 1, 0));
        }
        if pair[0].head.is_none() && pair[1].head.is_some() {
            return Err(corrupt("read head of segment", pair[0].number, 0));
        }
    }
    Ok(())
}

/// The file size rounded down to whole pages, as direct reads require.
fn whole_bytes(file: &LogFile) -> usize {
    usize::try_from(file.bytes()).unwrap_or(usize::MAX) / ALIGN * ALIGN
}

fn head_of(file: &LogFile, log: u64, number: u64) -> Result<Option<u64>> {
    if whole_bytes(file) == 0 {
        return Ok(None);
    }
    let first = file.read(0, ALIGN).map_err(disk)?;
    let body = u32_at(&first, 32);
    let bytes =
        (u64::from(body) + BATCH_HEADER as u64).next_multiple_of(ALIGN as u64).min(file.bytes());
    let bytes = usize::try_from(bytes).unwrap_or(ALIGN).min(whole_bytes(file));
    let whole = file.read(0, bytes).map_err(disk)?;
    match decode_batch(&whole, log, number) {
        Ok(batch) => Ok(Some(batch.sequence)),
        Err(BatchFault::Unsupported) => Err(unsupported("read segment", number, 0)),
        Err(BatchFault::Invalid) => {
            // A torn first batch means that nothing in this segment was acknowledged. An intact
            // later batch would prove damage instead.
            let all = file.read(0, whole_bytes(file)).map_err(disk)?;
            refuse_later_batches(&all, ALIGN, log, number, 0)?;
            Ok(None)
        }
    }
}

/// Replays one segment up to the batch its successor continues from, or up to its torn tail.
fn replay(
    core: &mut WalCore,
    log: u64,
    segment: &FoundSegment,
    next_head: Option<u64>,
) -> Result<()> {
    let number = segment.number;
    let bytes = segment.file.read(0, whole_bytes(&segment.file)).map_err(disk)?;
    let mut at = 0usize;
    if core.sequence == 0 {
        core.sequence = segment.head.unwrap_or(1).saturating_sub(1);
    }
    loop {
        if next_head == Some(core.sequence + 1) {
            return Ok(());
        }
        let batch = match decode_batch(&bytes[at.min(bytes.len())..], log, number) {
            Ok(batch) if batch.sequence == core.sequence + 1 => batch,
            Err(BatchFault::Unsupported) => {
                return Err(unsupported("read batch", number, at as u64));
            }
            // An invalid batch here is corruption, not a torn write: the next segment continues
            // from a later batch, so this one had been acknowledged.
            _ if next_head.is_some() => return Err(corrupt("read batch", number, at as u64)),
            _ => return refuse_later_batches(&bytes, at + ALIGN, log, number, core.sequence),
        };
        if batch.records.is_empty() && at > 0 {
            if next_head.is_some() {
                return Err(corrupt("read end marker before a segment's end", number, at as u64));
            }
            return refuse_later_batches(&bytes, at + batch.bytes, log, number, core.sequence);
        }
        for found in &batch.records {
            let location = Location { segment: number, offset: (at + found.at) as u64 };
            core.replay(found.group, found.record, found.payload, location);
        }
        core.sequence = batch.sequence;
        at += batch.bytes;
    }
}

/// Fails if an intact batch of this segment, newer than `sequence`, starts at or after `from`.
fn refuse_later_batches(
    bytes: &[u8],
    from: usize,
    log: u64,
    number: u64,
    sequence: u64,
) -> Result<()> {
    let magic = BATCH_MAGIC.to_le_bytes();
    for at in (from..bytes.len()).step_by(ALIGN) {
        let rest = &bytes[at..];
        if rest.starts_with(&magic)
            && decode_batch(rest, log, number).is_ok_and(|b| b.sequence > sequence)
        {
            return Err(corrupt("read batch before a whole one", number, at as u64));
        }
    }
    Ok(())
}
