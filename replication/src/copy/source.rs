//! The reading side of a copy: turns plans into batches.
//!
//! Invariant: all IO runs in spawned tasks. The receiver may stop polling for minutes, and an IO
//! future that nobody polls would keep its locks and time out.

use super::batch::{Batch, Run};
use super::error::CopyError;
use super::plan::{Action, Base, BatchPlan, Planner, Precision, Step};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt, TryStreamExt};
use ogee_client::{AbortOnDrop, BlockDevice, IoError, IoErrorKind, ReadPiece, Volume};
use std::ops::Range;
use tokio::sync::mpsc;

/// Batches that are read before the receiver asks for them.
const BATCHES_AHEAD: usize = 8;
/// Requests in flight for the scattered pages of one batch.
pub(super) const REQUESTS_PER_BATCH: usize = 32;

type Task<T> = AbortOnDrop<Result<T, IoError>>;

/// Returns the batches that turn `base` into `source`. They cover the bytes from `from` to the end
/// of the source without gaps, so an unchanged volume yields one empty batch. The stream ends after
/// its first error.
///
/// It starts to read at once, on the current runtime, and stops when it is dropped.
pub fn changes(
    source: &Volume,
    base: &Base,
    from: u64,
) -> BoxStream<'static, Result<Batch, CopyError>> {
    let (queue, reads) = mpsc::channel(BATCHES_AHEAD);
    let planning = start_reads(source.clone(), base.trusted(source), from, queue);
    let state = (AbortOnDrop(tokio::spawn(planning)), reads, from);
    Box::pin(stream::try_unfold(state, |(planning, mut reads, offset)| async move {
        let Some(read) = reads.recv().await else {
            return join(planning, offset).await.map(|()| None);
        };
        let batch = join(read, offset).await?;
        let end = batch.range.end;
        Ok(Some((batch, (planning, reads, end))))
    }))
}

/// The bytes of data that a copy would read from `source`. It reads only metadata.
pub fn measure<'a>(source: &'a Volume, base: &'a Base) -> BoxFuture<'a, Result<u64, CopyError>> {
    Box::pin(async move {
        let base = base.trusted(source);
        let planner = Planner::new(source, base.snapshot(), 0, Precision::Written);
        let mut planner = planner.await.map_err(CopyError::Read)?;
        let mut bytes = 0;
        while let Some(plans) = planner.next().await.map_err(CopyError::Read)? {
            bytes += plans.iter().map(|plan| plan.data_bytes).sum::<u64>();
        }
        Ok(bytes)
    })
}

/// Whether `volume` differs from the snapshot `base` in size or content. Also true if a salvage may
/// have changed `base`. It stops at the first difference, and costs one request for each copyset if
/// nothing was written. For a live volume, it sees all writes that had ended before the call.
pub fn differs<'a>(volume: &'a Volume, base: &'a Volume) -> BoxFuture<'a, Result<bool, CopyError>> {
    Box::pin(async move {
        let trusted = Base::Snapshot(base.clone()).trusted(volume);
        if trusted.snapshot().is_none() || volume.info().size_bytes != base.info().size_bytes {
            return Ok(true);
        }
        let planner = Planner::new(volume, Some(base), 0, Precision::Content);
        let mut planner = planner.await.map_err(CopyError::Read)?;
        while let Some(plans) = planner.next().await.map_err(CopyError::Read)? {
            for plan in plans {
                let batch = read_batch(volume.clone(), trusted.clone(), plan).await;
                if !batch.map_err(CopyError::Read)?.runs.is_empty() {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    })
}

async fn join<T>(mut task: Task<T>, offset: u64) -> Result<T, CopyError> {
    (&mut task.0).await.map_err(|_| CopyError::Incomplete { offset })?.map_err(CopyError::Read)
}

async fn start_reads(
    source: Volume,
    base: Base,
    from: u64,
    queue: mpsc::Sender<Task<Batch>>,
) -> Result<(), IoError> {
    let mut planner = Planner::new(&source, base.snapshot(), from, Precision::Written).await?;
    while let Some(plans) = planner.next().await? {
        for plan in plans {
            let Ok(place) = queue.reserve().await else { return Ok(()) };
            place.send(AbortOnDrop(tokio::spawn(read_batch(source.clone(), base.clone(), plan))));
        }
    }
    Ok(())
}

async fn read_batch(source: Volume, base: Base, plan: BatchPlan) -> Result<Batch, IoError> {
    let BatchPlan { range, data_bytes, steps } = plan;
    let reads = stream::iter(steps).map(|step| read_step(&source, base.snapshot(), step));
    let mut runs: Vec<Run> = reads.buffered(REQUESTS_PER_BATCH).try_concat().await?;
    if base.snapshot().is_none() {
        runs.retain(|run| run.data.is_some());
    }
    Ok(Batch { range, is_full_copy: matches!(base, Base::Unknown), data_bytes, runs })
}

async fn read_step(
    source: &Volume,
    base: Option<&Volume>,
    Step { range, action }: Step,
) -> Result<Vec<Run>, IoError> {
    let old = match (action, base) {
        (Action::Zero, _) => return Ok(vec![Run { range, data: None }]),
        (Action::Compare, Some(base)) => read_if_intact(base, &range).await?,
        _ => None,
    };
    Ok(Run::differences(range.start, &read(source, &range).await?, old.as_deref()))
}

pub(super) async fn read(volume: &Volume, range: &Range<u64>) -> Result<Bytes, IoError> {
    let len = u32::try_from(range.end - range.start).expect("a batch is bounded");
    let data = volume.read(range.start, len).await?;
    Ok(match &data.pieces[..] {
        [ReadPiece::Data(bytes)] => bytes.clone(),
        _ => data.to_vec().into(),
    })
}

/// Reads content that is about to be replaced, up to the end of the volume. Returns `None` if it is
/// corrupt, because corruption must not stop the copy that would repair it.
pub(super) async fn read_if_intact(
    volume: &Volume,
    range: &Range<u64>,
) -> Result<Option<Bytes>, IoError> {
    let range = range.start..range.end.min(volume.info().size_bytes);
    if range.is_empty() {
        return Ok(None);
    }
    unless_corrupt(read(volume, &range).await)
}

fn unless_corrupt(read: Result<Bytes, IoError>) -> Result<Option<Bytes>, IoError> {
    match read {
        Err(error) if error.kind == IoErrorKind::Corrupt => Ok(None),
        read => read.map(Some),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn corruption_is_the_only_error_that_a_copy_overlooks_in_old_content() {
        let failed = |kind| Err(IoError { kind, verb: "read", offset: 0, len: 512, source: None });
        assert_eq!(unless_corrupt(Ok("old".into())).unwrap(), Some("old".into()));
        assert_eq!(unless_corrupt(failed(IoErrorKind::Corrupt)).unwrap(), None);
        let error = unless_corrupt(failed(IoErrorKind::TimedOut)).unwrap_err();
        assert_eq!(error.kind, IoErrorKind::TimedOut);
    }
}
