//! Scrubs this disk's replicas, both leaders and followers. Every scrub compares page records with
//! the other replicas ([`crate::copyset::compare`]). A replica that two others outvote fails, and
//! the MDS rebuilds it.
//! - A light scrub runs daily and reads no data.
//! - A deep scrub also verifies every page and repairs bad ones. It runs weekly or on an MDS order.
//! - A volume scrub is a deep scrub of only the layers in an MDS order.
//!
//! ```text
//!  idle ── interval over, or order ──> running ── last row ──> idle (finished)
//!                                         └── order to cancel ──> idle
//! ```
//! Invariants: a scrub proceeds by copyset and row, and saves its position in the metadata store to
//! resume after a restart. It never exceeds the configured read rate. If a replica is not ready in
//! time, the scrub skips and counts it. It also counts the rows that it could not compare.
//! Scheduling uses the wall clock, so a clock jump only makes a scrub start early or late.

use super::copysets::{Copysets, HostedReplica};
use crate::daemon::config::ChunkserverConfig;
use crate::limits::LONG_STEP;
use crate::store::error::blocking;
use crate::store::key::ALL_LAYERS;
use crate::store::throttle::Throttle;
use crate::store::{ChunkStoreError, RowKey, VersionKey};
use ogee_common::clock::{self, Instant};
use ogee_common::id::{ChunkIndex, CopysetId, LayerId, VolumeSeq};
use ogee_common::limits::{PAGE_BYTES, ROWS_PER_CHUNK};
use ogee_disk::{Batch, Durability, MetaStore, Table};
use ogee_jobs::JobStep;
use ogee_proto::mds;
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;

/// Bytes charged to the throttle for comparing a row.
const ROW_COST_BYTES: usize = 1280;
/// Key: [`Depth::key`]. Value: format version, then [`ScrubProgress`] as postcard. Read only at
/// startup; if the record is unreadable, the progress is lost, and the next scrub waits for a full
/// interval or for an order from the MDS.
const TABLE_SCRUB: Table = Table::new(35, "scrub");
const FORMAT: u8 = 4;
/// Rate limit of the light scrub: about 6,000 rows per second, which describe 6 GiB of data.
const COMPARE_BYTES_PER_SECOND: u64 = 8 << 20;
/// The number of rows that one step of a scrub processes.
const ROWS_AT_ONCE: usize = 64;
/// Poll interval while idle or waiting for a replica.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long to wait for a replica that is not ready.
const REPLICA_WAIT_MAX: Duration = Duration::from_secs(60);
/// How long to retry rows that could not be compared with every replica.
const COMPARE_TIMEOUT: Duration = Duration::from_secs(15);
/// How often a scrub saves its position, so that it can resume after a restart.
const KEEP: Duration = Duration::from_secs(2);

/// A stored row position: (layer, chunk, seq, row).
type ScrubPosition = (u64, u32, u64, u8);

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct ScrubProgress {
    order: u64,
    running: bool,
    started_unix_ms: u64,
    finished_unix_ms: u64,
    /// The copyset that is being read.
    copyset: u32,
    /// The last finished row of that copyset.
    after: Option<ScrubPosition>,
    done_rows: u64,
    total_rows: u64,
    pages: u64,
    bad: u64,
    repaired: u64,
    skipped: u64,
    compared: u64,
    different: u64,
    uncompared: u64,
    /// The layers of a volume scrub, ascending.
    layers: Vec<u64>,
    findings: Findings,
}

/// The results that are kept when the next scrub starts.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Findings {
    /// The number of rows that differed between replicas in the last scrub that found any.
    /// `found_unix_ms` is when it found the last of them.
    different: u64,
    found_unix_ms: u64,
    /// The start of the last scrub that has compared the whole disk.
    complete_unix_ms: u64,
}

impl ScrubProgress {
    fn begin(&mut self, order: u64, layers: Vec<u64>, now_unix_ms: u64) {
        *self = Self {
            order,
            running: true,
            started_unix_ms: now_unix_ms,
            finished_unix_ms: self.finished_unix_ms,
            layers,
            findings: self.findings,
            ..Self::default()
        };
    }

    fn cancel(&mut self, order: u64, depth: Depth) {
        self.order = order;
        self.running = false;
        if depth == Depth::Volume {
            // The cancelled verification's start order may never have arrived here. Clear the end
            // time, because whoever is waiting for the result would otherwise see the end of an
            // earlier verification and ask again.
            self.finished_unix_ms = 0;
        }
    }

    fn note_differences(&mut self, count: u64, now_unix_ms: u64) {
        if count > 0 {
            self.different += count;
            self.findings.different = self.different;
            self.findings.found_unix_ms = now_unix_ms.max(self.started_unix_ms);
        }
    }

    fn finish(&mut self, now_unix_ms: u64) {
        self.running = false;
        self.finished_unix_ms = now_unix_ms;
        if self.layers.is_empty() && self.skipped + self.uncompared == 0 {
            self.findings.different = self.different;
            self.findings.complete_unix_ms = self.started_unix_ms;
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Depth {
    /// Compares the index records with the other replicas, and reads no data.
    Light,
    /// Compares the index records, and also reads and verifies every page.
    Deep,
    /// Like `Deep`, but only for the layers of one volume.
    Volume,
}

impl Depth {
    const fn key(self) -> &'static [u8] {
        match self {
            Self::Light => b"light",
            Self::Deep => b"deep",
            Self::Volume => b"volume",
        }
    }
}

enum ScrubStep {
    Done,
    Wait,
    End,
}

/// A scrub of one disk.
pub(crate) struct Scrub {
    depth: Depth,
    copysets: Arc<Copysets>,
    meta: Arc<dyn MetaStore>,
    throttle: Throttle,
    /// The time between the starts of two scrubs. With zero, a scrub runs only when the MDS orders
    /// it.
    interval: Duration,
    progress: Mutex<ScrubProgress>,
    wake: Notify,
}

impl Scrub {
    /// Creates a scrub with the configured rate and interval, and restores its saved progress.
    pub(crate) fn of_config(
        depth: Depth,
        config: &ChunkserverConfig,
        copysets: Arc<Copysets>,
        meta: Arc<dyn MetaStore>,
    ) -> Arc<Self> {
        let (hours, bytes_per_second) = match depth {
            Depth::Light => (config.compare_interval_hours, COMPARE_BYTES_PER_SECOND),
            Depth::Deep => {
                (config.scrub_interval_hours, u64::from(config.scrub_mib_per_second) << 20)
            }
            Depth::Volume => (0, u64::from(config.scrub_mib_per_second) << 20),
        };
        let interval = Duration::from_secs(u64::from(hours) * 3600);
        let kept = meta.get(TABLE_SCRUB, depth.key()).ok().flatten();
        let known = kept.and_then(|bytes| decode(&bytes));
        // A new disk is empty, so its first scrub is due after one interval.
        let progress = known.unwrap_or_else(|| ScrubProgress {
            started_unix_ms: clock::unix_ms(),
            ..ScrubProgress::default()
        });
        let throttle = Throttle::new(bytes_per_second);
        let progress = Mutex::new(progress);
        Arc::new(Self { depth, copysets, meta, throttle, interval, progress, wake: Notify::new() })
    }

    /// Locks the progress if it still belongs to `order`, and returns `None` if a newer order has
    /// restarted or cancelled the scrub. This keeps a step of the old scrub from moving the
    /// position of the new one.
    fn progress_of(&self, order: u64) -> Option<MutexGuard<'_, ScrubProgress>> {
        Some(self.progress.lock()).filter(|p| p.order == order)
    }

    pub(crate) fn report(&self) -> mds::ScrubReport {
        let p = self.progress.lock();
        mds::ScrubReport {
            order: p.order,
            running: p.running,
            started_unix_ms: p.started_unix_ms,
            finished_unix_ms: p.finished_unix_ms,
            done_rows: p.done_rows,
            total_rows: p.total_rows,
            pages: p.pages,
            bad: p.bad,
            repaired: p.repaired,
            skipped: p.skipped,
            compared: p.compared,
            different: p.different,
            uncompared: p.uncompared,
        }
    }

    /// Carries out an MDS order. Ignores repeats.
    pub(crate) fn apply_order(&self, order: &mds::ScrubOrder) {
        let known = self.progress.lock().order;
        if order.id <= known {
            return;
        }
        if order.cancel {
            let mut p = self.progress.lock();
            p.cancel(order.id, self.depth);
            tracing::info!(target: "scrub", done_rows = p.done_rows, "scrub cancelled");
        } else {
            self.begin(order.id, order.layers.clone());
        }
        self.wake.notify_one();
    }

    fn begin(&self, order: u64, mut layers: Vec<u64>) {
        layers.sort_unstable();
        layers.dedup();
        self.progress.lock().begin(order, layers, clock::unix_ms());
        tracing::info!(target: "scrub", depth = ?self.depth, order, "scrub begins");
    }

    /// Counts the rows of a scrub that has just begun.
    async fn count_rows(&self, order: u64) {
        let spans: Vec<_> =
            match self.progress_of(order).filter(|p| p.copyset == 0 && p.total_rows == 0) {
                None => return,
                Some(p) if self.depth == Depth::Volume => {
                    p.layers.iter().map(|id| LayerId(*id)..=LayerId(*id)).collect()
                }
                Some(_) => vec![ALL_LAYERS],
            };
        let mut rows = 0;
        for hosted in self.copysets.all() {
            for layers in &spans {
                rows += hosted.store.row_count(layers.clone()).await;
            }
        }
        if let Some(mut p) = self.progress_of(order) {
            p.total_rows = rows;
        }
    }

    fn is_due(&self) -> bool {
        let started_unix_ms = self.progress.lock().started_unix_ms;
        let since = Duration::from_millis(clock::unix_ms().saturating_sub(started_unix_ms));
        !self.interval.is_zero() && since >= self.interval
    }

    /// Saves the progress on a blocking thread, because RocksDB may stall writes while it compacts.
    async fn keep(&self) {
        let mut value = vec![FORMAT];
        value.extend(postcard::to_stdvec(&*self.progress.lock()).expect("numbers always encode"));
        let mut batch = Batch::new();
        batch.put(TABLE_SCRUB, self.depth.key(), &value);
        let meta = Arc::clone(&self.meta);
        if let Err(error) = blocking(move || Ok(meta.write(batch, Durability::Deferred)?)).await {
            tracing::warn!(
                error = &error as &dyn std::error::Error,
                "save the progress of the scrub"
            );
            // The error may mean that a RocksDB compaction has found corruption that no read has
            // hit yet.
            self.copysets.store.note(&error);
        }
    }

    /// Runs until dropped.
    pub(crate) async fn run(self: Arc<Self>) {
        let mut kept = clock::now();
        let mut waiting: Option<Instant> = None;
        let mut kept_order = self.progress.lock().order;
        loop {
            let ordered = self.progress.lock().order;
            if std::mem::replace(&mut kept_order, ordered) != ordered {
                self.keep().await;
            }
            if !self.progress.lock().running {
                if self.is_due() {
                    let order = self.progress.lock().order;
                    self.begin(order, vec![]);
                } else {
                    tokio::select! {
                        () = tokio::time::sleep(POLL_INTERVAL) => {}
                        () = self.wake.notified() => {}
                    }
                    continue;
                }
            }
            let order = self.progress.lock().order;
            self.count_rows(order).await;
            match self.step(order).await {
                _ if self.progress_of(order).is_none() => waiting = None,
                ScrubStep::Done => waiting = None,
                ScrubStep::Wait
                    if waiting.get_or_insert_with(clock::now).elapsed() < REPLICA_WAIT_MAX =>
                {
                    tokio::time::sleep(POLL_INTERVAL).await
                }
                ScrubStep::Wait => {
                    waiting = None;
                    self.skip();
                }
                ScrubStep::End => {
                    self.finish();
                    self.keep().await;
                }
            }
            if kept.elapsed() >= KEEP {
                self.keep().await;
                kept = clock::now();
            }
        }
    }

    /// The replica to scrub next, and its last finished row.
    fn current(&self) -> Option<(HostedReplica, Option<RowKey>)> {
        let (copyset, after) = {
            let p = self.progress.lock();
            (p.copyset, p.after)
        };
        let hosted = self.copysets.all().into_iter().find(|h| h.copyset.0 >= copyset)?;
        let same = hosted.copyset.0 == copyset;
        Some((hosted, after.filter(|_| same).map(row_at)))
    }

    /// Returns an exclusive lower bound and the next rows to scrub, which follow it without gaps.
    /// For a volume scrub, the rows all belong to one layer.
    fn rows_after(
        &self,
        hosted: &HostedReplica,
        after: Option<RowKey>,
    ) -> (Option<RowKey>, Vec<RowKey>) {
        if self.depth != Depth::Volume {
            return (after, hosted.store.rows_after(after, ROWS_AT_ONCE));
        }
        let layers = self.progress.lock().layers.clone();
        let last_row = u8::try_from(ROWS_PER_CHUNK - 1).expect("a chunk has few rows");
        for layer in layers {
            let front =
                layer.checked_sub(1).map(|before| row_at((before, u32::MAX, u64::MAX, last_row)));
            let behind = after.max(front);
            let mut rows = hosted.store.rows_after(behind, ROWS_AT_ONCE);
            rows.retain(|row| row.version.at.layer.0 == layer);
            if !rows.is_empty() {
                return (behind, rows);
            }
        }
        (after, vec![])
    }

    fn skip(&self) {
        if let Some((hosted, _)) = self.current() {
            tracing::warn!(target: "scrub", copyset = %hosted.copyset, "the scrub skips a replica that is not ready");
            let mut p = self.progress.lock();
            p.skipped += 1;
            p.copyset = next(hosted.copyset);
            p.after = None;
        }
    }

    fn job_step(&self, hosted: &HostedReplica) -> JobStep {
        let job = match self.depth {
            Depth::Light => "compare",
            Depth::Deep => "scrub",
            Depth::Volume => "verify",
        };
        self.copysets.step(job, hosted.copyset).may_take(LONG_STEP)
    }

    /// Scrubs a few rows of one replica.
    async fn step(&self, order: u64) -> ScrubStep {
        let Some((hosted, after)) = self.current() else { return ScrubStep::End };
        if hosted.has_failed() {
            let Some(mut p) = self.progress_of(order) else { return ScrubStep::Done };
            p.skipped += 1;
            p.copyset = next(hosted.copyset);
            p.after = None;
            return ScrubStep::Done;
        }
        if !hosted.group.has_caught_up().await {
            return ScrubStep::Wait;
        }
        let (after, rows) = self.rows_after(&hosted, after);
        if rows.is_empty() {
            let Some(mut p) = self.progress_of(order) else { return ScrubStep::Done };
            p.copyset = next(hosted.copyset);
            p.after = None;
            return if p.copyset == u32::MAX { ScrubStep::End } else { ScrubStep::Done };
        }
        let step = self.job_step(&hosted);
        match step.end(self.compare(order, &hosted, after, rows.last().copied()).await) {
            Ok(true) => {}
            Ok(false) => return ScrubStep::Done,
            Err(error) => {
                let error = &error as &dyn std::error::Error;
                tracing::error!(target: "scrub", copyset = %hosted.copyset, error, "compare replicas");
                return ScrubStep::Wait;
            }
        }
        if self.depth == Depth::Light {
            self.throttle.pass(rows.len() * ROW_COST_BYTES).await;
            let Some(mut p) = self.progress_of(order) else { return ScrubStep::Done };
            p.copyset = hosted.copyset.0;
            p.after = rows.last().copied().map(position_of);
            p.done_rows += rows.len() as u64;
            return ScrubStep::Done;
        }
        for row in rows {
            if self.progress_of(order).is_none() {
                return ScrubStep::Done;
            }
            let batch = self.throttle.work(&hosted.store.process().guests);
            let step = self.job_step(&hosted);
            let done = match step.end(hosted.store.scrub_row(row, &hosted.group.others()).await) {
                Ok(Some(done)) => done,
                Ok(None) => return ScrubStep::Wait,
                Err(error) => {
                    tracing::error!(target: "scrub", copyset = %hosted.copyset, error = &error as &dyn std::error::Error, "scrub a replica");
                    return ScrubStep::Wait;
                }
            };
            drop(batch);
            {
                let Some(mut p) = self.progress_of(order) else { return ScrubStep::Done };
                p.copyset = hosted.copyset.0;
                p.after = Some(position_of(row));
                p.done_rows += 1;
                p.pages += u64::from(done.pages);
                p.bad += u64::from(done.bad);
                p.repaired += u64::from(done.repaired);
            }
            self.throttle.pass((done.pages * PAGE_BYTES) as usize).await;
        }
        ScrubStep::Done
    }

    /// Compares a range of rows with the other replicas. If this replica is outvoted, fails it and
    /// returns `false`.
    async fn compare(
        &self,
        order: u64,
        hosted: &HostedReplica,
        after: Option<RowKey>,
        to: Option<RowKey>,
    ) -> Result<bool, ChunkStoreError> {
        let began = clock::now();
        let found = loop {
            let found = hosted.store.compare(after, to, &hosted.group.others()).await?;
            // Once a scrub has left rows uncompared, stop retrying. With a dead peer, the timeouts
            // would add up to days.
            let is_complete = self.progress_of(order).is_some_and(|p| p.uncompared == 0);
            if found.uncompared.is_empty() || !found.different.is_empty() || !is_complete {
                break found;
            }
            if began.elapsed() >= COMPARE_TIMEOUT {
                tracing::warn!(
                    target: "scrub",
                    copyset = %hosted.copyset,
                    why = found.peer_error.as_deref().unwrap_or("a replica lags or needs repair"),
                    "some records cannot be compared with all replicas"
                );
                break found;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        };
        for row in &found.different {
            let version = row.version;
            tracing::error!(
                target: "scrub",
                finding = "difference",
                copyset = %hosted.copyset,
                layer = version.at.layer.0,
                chunk = version.at.chunk.0,
                seq = version.seq.0,
                row = row.row,
                outvoted = found.outvoted.contains(row),
                "the replicas' records of some pages differ"
            );
        }
        if let Some(mut p) = self.progress_of(order) {
            p.compared += found.compared_pairs;
            p.note_differences(found.different.len() as u64, clock::unix_ms());
            p.uncompared += found.uncompared.len() as u64;
        }
        let is_outvoted = !found.outvoted.is_empty();
        if is_outvoted {
            hosted.store.give_up_outvoted();
        }
        Ok(!is_outvoted)
    }

    fn finish(&self) {
        let mut p = self.progress.lock();
        if !p.running {
            return;
        }
        p.finish(clock::unix_ms());
        tracing::info!(target: "scrub", depth = ?self.depth, pages = p.pages, bad = p.bad, repaired = p.repaired, different = p.different, uncompared = p.uncompared, skipped = p.skipped, "scrub finished");
    }
}

/// The number of rows to report as differing between replicas: the highest count among these
/// scrubs. A scrub's count is ignored once a later scrub has compared the whole disk.
pub(crate) fn different_records(scrubs: [&Scrub; 3]) -> u64 {
    standing(&scrubs.map(|scrub| scrub.progress.lock().findings))
}

fn standing(all: &[Findings]) -> u64 {
    let since = all.iter().map(|findings| findings.complete_unix_ms).max().unwrap_or(0);
    let standing = all.iter().filter(|findings| findings.found_unix_ms >= since);
    standing.map(|findings| findings.different).max().unwrap_or(0)
}

fn next(copyset: CopysetId) -> u32 {
    copyset.0.saturating_add(1)
}

fn position_of(row: RowKey) -> ScrubPosition {
    (row.version.at.layer.0, row.version.at.chunk.0, row.version.seq.0, row.row)
}

fn row_at((layer, chunk, seq, row): ScrubPosition) -> RowKey {
    VersionKey::new(LayerId(layer), ChunkIndex(chunk), VolumeSeq(seq)).row(row)
}

fn decode(bytes: &[u8]) -> Option<ScrubProgress> {
    let (format, body) = bytes.split_first()?;
    (*format == FORMAT).then(|| postcard::from_bytes(body).ok()).flatten()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_survives_and_garbage_is_none() {
        let progress = ScrubProgress {
            order: 7,
            running: true,
            copyset: 3,
            after: Some((1, 2, 3, 4)),
            done_rows: 9,
            ..ScrubProgress::default()
        };
        let mut bytes = vec![FORMAT];
        bytes.extend(postcard::to_stdvec(&progress).expect("encodes"));
        assert_eq!(decode(&bytes), Some(progress.clone()));
        assert_eq!(decode(&bytes[..bytes.len() - 1]), None);
        bytes[0] = 9;
        assert_eq!((decode(&bytes), decode(&[])), (None, None));
        let row = row_at(progress.after.expect("a row"));
        assert_eq!(position_of(row), (1, 2, 3, 4));
    }

    #[test]
    fn a_verification_that_is_cancelled_before_it_begins_has_not_finished() {
        for (depth, finished_unix_ms) in [(Depth::Volume, 0), (Depth::Deep, 11)] {
            let mut progress = ScrubProgress::default();
            progress.begin(1, vec![], 10);
            progress.finish(11);
            progress.cancel(3, depth);
            assert_eq!((progress.order, progress.finished_unix_ms), (3, finished_unix_ms));
        }
    }

    #[test]
    fn a_difference_stands_until_the_whole_disk_was_compared_again() {
        let [mut deep, mut light] = [(); 2].map(|()| ScrubProgress::default());
        deep.begin(1, vec![], 10);
        deep.note_differences(3, 11);
        deep.finish(12);
        deep.begin(2, vec![], 20);
        assert_eq!(standing(&[deep.findings]), 3, "the next scrub has only begun");
        deep.uncompared = 1;
        deep.finish(21);
        deep.begin(3, vec![7], 30);
        deep.finish(31);
        assert_eq!(standing(&[deep.findings]), 3, "neither has compared everything");
        light.begin(0, vec![], 40);
        light.finish(41);
        light.begin(0, vec![], 50);
        assert_eq!(standing(&[deep.findings, light.findings]), 0, "and it does not come back");
    }
}
