//! The writing side of a copy. It validates the ranges of its batches instead of trusting them.
//!
//! Invariants: all bytes below a reported offset are durable. A copy succeeds only if its batches
//! have covered the whole range, each byte once. Writing a batch again changes nothing.

use super::batch::{Batch, Run, require};
use super::error::CopyError;
use super::plan::{chunks_of, start_of};
use super::source::{REQUESTS_PER_BATCH, read_if_intact};
use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream, FuturesOrdered};
use futures_util::{StreamExt, TryStreamExt};
use ogee_client::{BlockDevice, IoError, IoFuture, Volume};
use ogee_common::failpoint;
use ogee_common::limits::{CHUNK_BYTES, SEGMENT_BYTES};
use std::ops::Range;

/// Batches that are written at once: two chunks, so that more than one copyset is busy.
const BATCHES_PARALLEL: usize = 32;

/// How far a copy has come.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Progress {
    /// The target durably equals the source below this byte. The copy can resume here.
    pub offset: u64,
    /// The sum of [`Batch::data_bytes`] below `offset`, since this call began.
    pub data_bytes: u64,
}

/// Writes `batches` to `target`. They must tile `range`, which ends at the source's size; the
/// stream is not polled after that. Beyond the range, the target becomes zeros. Calls `on_progress`
/// after each batch. If the stream fails, the batches before its error are still written.
pub fn apply<'a, E: From<CopyError> + Send + 'a>(
    target: &'a Volume,
    range: Range<u64>,
    mut batches: BoxStream<'a, Result<Batch, E>>,
    on_progress: &'a (dyn Fn(Progress) + Sync),
) -> BoxFuture<'a, Result<Progress, E>> {
    Box::pin(async move {
        let size_bytes = target.info().size_bytes;
        if range.end > size_bytes {
            return Err(CopyError::Mismatch("it is too small").into());
        }
        if range.start > range.end {
            return Err(CopyError::Mismatch("it resumes beyond the end").into());
        }
        // Zero the target beyond the end of the source first. Done last, this step could be skipped
        // after a crash, because a saved offset at the end of the range means that the copy is
        // complete.
        zero(target, range.end..size_bytes).await.map_err(CopyError::Write)?;
        let mut done = Progress { offset: range.start, data_bytes: 0 };
        let mut rest = range;
        let mut writes: FuturesOrdered<IoFuture<'_, Progress>> = FuturesOrdered::new();
        let mut failure = None;
        loop {
            let wants_more = failure.is_none() && !rest.is_empty();
            tokio::select! {
                biased;
                Some(written) = writes.next() => {
                    let Progress { offset, data_bytes } = written.map_err(CopyError::Write)?;
                    done = Progress { offset, data_bytes: done.data_bytes + data_bytes };
                    on_progress(done);
                }
                next = batches.next(), if wants_more && writes.len() < BATCHES_PARALLEL => {
                    match accept(next, &mut rest) {
                        Ok(batch) => writes.push_back(write_batch(target, batch)),
                        Err(error) => failure = Some(error),
                    }
                }
                else => return failure.map_or(Ok(done), Err),
            }
        }
    })
}

/// Takes the next batch's range off the start of `rest`.
fn accept<E: From<CopyError>>(
    next: Option<Result<Batch, E>>,
    rest: &mut Range<u64>,
) -> Result<Batch, E> {
    let batch = next.ok_or(CopyError::Incomplete { offset: rest.start })??;
    require(batch.range.start == rest.start, "a batch out of order")?;
    require(batch.range.end <= rest.end, "a batch beyond the end")?;
    rest.start = batch.range.end;
    Ok(batch)
}

fn write_batch(target: &Volume, batch: Batch) -> IoFuture<'_, Progress> {
    Box::pin(async move {
        let Batch { range, is_full_copy, data_bytes, mut runs } = batch;
        if is_full_copy {
            runs = differing_runs(target, range.clone(), runs).await?;
        }
        if !runs.is_empty() && failpoint::is_triggered("copy-loses-batch") {
            runs.clear();
        }
        let write = |Run { range, data }| match data {
            Some(data) => target.write(range.start, data),
            None => zero(target, range),
        };
        stream::iter(runs).map(Ok).try_for_each_concurrent(REQUESTS_PER_BATCH, write).await?;
        Ok(Progress { offset: range.end, data_bytes })
    })
}

/// Returns what a full copy must write: zeros between the data, and the data that differs in the
/// target. Equal pages are not rewritten, so they stay shared with the target's snapshots and
/// parent.
async fn differing_runs(
    target: &Volume,
    mut rest: Range<u64>,
    runs: Vec<Run>,
) -> Result<Vec<Run>, IoError> {
    let mut zeros = vec![];
    let mut comparisons = vec![];
    for Run { range, data } in runs {
        let Some(data) = data else { continue };
        zeros.push(Run { range: rest.start..range.start, data: None });
        rest.start = range.end;
        comparisons.push(async move {
            let old = read_if_intact(target, &range).await?;
            Ok::<_, IoError>(Run::differences(range.start, &data, old.as_deref()))
        });
    }
    zeros.push(Run { range: rest, data: None });
    let mut runs = stream::iter(comparisons).buffered(REQUESTS_PER_BATCH).try_concat().await?;
    runs.append(&mut zeros);
    Ok(runs)
}

/// Zeroes a range, which may be empty. In a long one, it skips the chunks without data.
fn zero(target: &Volume, range: Range<u64>) -> IoFuture<'_, ()> {
    Box::pin(async move {
        match range.end - range.start {
            0 => return Ok(()),
            len @ ..=SEGMENT_BYTES => return target.write_zeroes(range.start, len).await,
            _ => {}
        }
        let zero_chunk = |chunk| {
            let start = range.start.max(start_of(chunk));
            let end = range.end.min(start_of(chunk) + u64::from(CHUNK_BYTES));
            target.write_zeroes(start, end - start)
        };
        let chunks = target.changed_chunks(chunks_of(&range), None).await?;
        stream::iter(chunks).map(Ok).try_for_each_concurrent(REQUESTS_PER_BATCH, zero_chunk).await
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gap_a_repetition_an_excess_and_an_early_end_are_refused() {
        let batch = |range| Ok(Batch { range, is_full_copy: false, data_bytes: 0, runs: vec![] });
        let mut rest = 512..4096;
        for range in [Some(1024..4096), Some(0..4096), Some(512..8192), None] {
            assert!(accept::<CopyError>(range.map(batch), &mut rest).is_err());
        }
        accept(Some(batch(512..1024)), &mut rest).expect("the next one");
        assert_eq!(rest, 1024..4096);
    }
}
