//! Disk usage of volumes, snapshots, the trash and the cluster itself.
//!
//! Chunkservers count bytes per layer ([`mds::SpaceReport`]), and the rows say who owns each layer.
//! The counts are in memory only; a new leader has them after a few heartbeats. Invariant: every
//! counted byte appears in exactly one total.
//!
//! Most disks hold a part of most layers, so the reports of 1,000 disks on 100,000 volumes have
//! nearly 100 million entries. Nothing here may walk through all of them.

use crate::call::caller::Caller;
use crate::call::convert::count_of;
use crate::call::error::Result;
use crate::call::names;
use crate::core::Core;
use ogee_common::clock::{self, Instant};
use ogee_common::id::{ChunkserverId, CopysetId, LayerId, VolumeId, VolumeSnapshotId};
use ogee_common::name::policy_of_snapshot;
use ogee_mds_machine::Step;
use ogee_mds_machine::access::rows::SharedRow;
use ogee_mds_machine::layers::rows::{ChildRow, LayerRow, ParentRef};
use ogee_mds_machine::snapshots::rows::{LayerSnapshotRow, SnapshotRow};
use ogee_mds_machine::tx::Tx;
use ogee_mds_machine::volumes::is_in_trash;
use ogee_mds_machine::volumes::rows::VolumeRow;
use ogee_mds_machine::volumes::trash::{TrashEntry, has_clones};
use ogee_mds_machine::{layers, snapshots};
use ogee_proto::mds;
use parking_lot::Mutex;
use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

/// Layers looked up between two yields. The leader does nothing else during a batch.
const LAYERS_AT_ONCE: usize = 100;
/// If there are more layers than this, a call returns the result of the leader's last background
/// survey instead of adding up the layers itself.
const LAYERS_PER_CALL_MAX: usize = 5000;
/// Layers in one step of that survey, or of a scan.
const LAYERS_PER_STEP: usize = 1000;
/// The maximum number of space questions in a heartbeat reply. The size of any further items in the
/// trash is estimated from their layers.
const QUESTIONS_MAX: usize = 20_000;
/// The seq that stands for a volume's head in a space question.
const HEAD_SEQ: u64 = u64::MAX - 1;

/// The bytes of a layer in three classes: visible at its newest seq, visible only to snapshots, and
/// no longer visible to anybody but not yet freed.
type LayerBytes = [u64; 3];

/// The last whole report of one chunkserver.
#[derive(Debug)]
struct DiskSpace {
    /// The report without its list of layers, which is stored compactly in `layers`.
    report: mds::SpaceReport,
    data_bytes: u64,
    /// For each layer, the distance from the previous id and its [`LayerBytes`], in postcard. That
    /// takes about 7 bytes instead of 32.
    layers: Box<[u8]>,
    /// When this report first arrived.
    arrived: Instant,
    /// When the previous report arrived. The disk measured this report's values after that time, so
    /// their age is bounded without trusting the disk's wall clock.
    counted_after: Option<Instant>,
}

impl DiskSpace {
    fn layers(&self) -> impl Iterator<Item = (LayerId, LayerBytes)> {
        let mut packed = &self.layers[..];
        let mut layer = 0_u64;
        std::iter::from_fn(move || {
            let ((distance, bytes), rest) = postcard::take_from_bytes(packed).ok()?;
            layer = layer.wrapping_add(distance);
            packed = rest;
            Some((LayerId(layer), bytes))
        })
    }

    /// Estimates the stored size of `logical_bytes`, assuming the compression ratio of the whole
    /// disk.
    fn stored(&self, logical_bytes: u64) -> u64 {
        let saved = u128::from(logical_bytes) * u128::from(self.report.saved_bytes)
            / u128::from(self.data_bytes.max(1));
        logical_bytes.saturating_sub(u64::try_from(saved).unwrap_or(u64::MAX))
    }

    fn is_within(&self, age: Duration) -> bool {
        self.counted_after.is_some_and(|at| at.elapsed() <= age)
    }
}

/// What Ogee has on one disk.
pub(crate) struct DiskContents {
    /// What each layer takes after compression, as estimated from the ratio of the whole disk.
    pub(crate) layers: HashMap<LayerId, LayerBytes>,
    /// With the log and the metadata.
    pub(crate) total_bytes: u64,
}

/// The pages on some disks.
#[derive(Default)]
pub(crate) struct DataOnDisks {
    pub(crate) logical_bytes: u64,
    /// The bytes that compression has saved.
    pub(crate) saved_bytes: u64,
}

#[derive(Debug, Default)]
struct WholeReports {
    disks: BTreeMap<ChunkserverId, DiskSpace>,
    /// The bytes of each layer, summed over `disks`. Layers whose sums are zero have no entry.
    layers: BTreeMap<LayerId, LayerBytes>,
    /// The answers to the space questions, summed in the same way.
    answers: HashMap<mds::SpaceQuestion, u64>,
}

impl WholeReports {
    fn insert(&mut self, id: ChunkserverId, mut report: mds::SpaceReport) {
        let mut packed = vec![];
        let mut previous = 0;
        let mut data_bytes = 0;
        for space in std::mem::take(&mut report.layers) {
            let bytes = [space.newest_bytes, space.older_bytes, space.unread_bytes];
            self.book(LayerId(space.layer), bytes, u64::wrapping_add);
            data_bytes = bytes.into_iter().fold(data_bytes, u64::saturating_add);
            let entry = (space.layer.wrapping_sub(previous), bytes);
            packed = postcard::to_extend(&entry, packed).expect("numbers always encode");
            previous = space.layer;
        }
        let (arrived, counted_after) = match self.disks.get(&id) {
            Some(old) if old.report.counted_unix_ms == report.counted_unix_ms => {
                (old.arrived, old.counted_after)
            }
            old => (clock::now(), old.map(|old| old.arrived)),
        };
        self.remove(id);
        self.book_answers(&report, u64::wrapping_add);
        let layers = packed[..].into();
        self.disks.insert(id, DiskSpace { report, data_bytes, layers, arrived, counted_after });
    }

    fn remove(&mut self, id: ChunkserverId) {
        let Some(disk) = self.disks.remove(&id) else { return };
        disk.layers().for_each(|(layer, bytes)| self.book(layer, bytes, u64::wrapping_sub));
        self.book_answers(&disk.report, u64::wrapping_sub);
    }

    fn book_answers(&mut self, report: &mds::SpaceReport, op: fn(u64, u64) -> u64) {
        for answer in &report.readers {
            let question = answer.question.unwrap_or_default();
            match op(self.answers.get(&question).copied().unwrap_or(0), answer.bytes) {
                0 => self.answers.remove(&question),
                sum => self.answers.insert(question, sum),
            };
        }
    }

    fn book(&mut self, layer: LayerId, bytes: LayerBytes, op: fn(u64, u64) -> u64) {
        let sum = self.layers.entry(layer).or_default();
        *sum = std::array::from_fn(|kind| op(sum[kind], bytes[kind]));
        if *sum == [0; 3] {
            self.layers.remove(&layer);
        }
    }
}

/// The leader's slow pass over the layers of a large cluster.
#[derive(Debug, Default)]
struct SpaceSurvey {
    running: Option<SpaceAccounts>,
    sums: mds::Space,
    trash: BTreeMap<TrashEntry, u64>,
}

/// The last space report of each chunkserver.
#[derive(Debug, Default)]
pub(crate) struct Spaces {
    whole: Mutex<WholeReports>,
    survey: Mutex<SpaceSurvey>,
    /// The snapshots and heads whose sizes the disks are asked to measure, as found by the last
    /// pass over all layers.
    questions: Mutex<Option<mds::SpaceQuestions>>,
    /// Reports whose last part has yet to come.
    partial: Mutex<BTreeMap<ChunkserverId, mds::SpaceReport>>,
}

impl Spaces {
    /// The questions that the disks must answer, so that the bytes which only the trash needs can
    /// be separated from the bytes that other readers of a layer need.
    pub(crate) fn questions(&self) -> Option<mds::SpaceQuestions> {
        self.questions.lock().clone()
    }

    /// For each copyset, the bytes of its largest replica on these chunkservers.
    pub(crate) fn replica_bytes(
        &self,
        on: impl Fn(ChunkserverId) -> bool,
    ) -> HashMap<CopysetId, u64> {
        let reports = self.whole.lock();
        let mut sizes = HashMap::new();
        for (_, disk) in reports.disks.iter().filter(|(id, _)| on(**id)) {
            for (copyset, bytes) in &disk.report.copyset_bytes {
                let size = sizes.entry(CopysetId(*copyset)).or_insert(0);
                // A new replica would store the cold pages compressed too.
                *size = disk.stored(*bytes).max(*size);
            }
        }
        sizes
    }

    /// Takes a part of a report. A report that lacks a part is ignored; the next one follows soon.
    pub(crate) fn note(&self, id: ChunkserverId, part: &mds::SpaceReport) {
        let continues = |so_far: &mds::SpaceReport| {
            so_far.counted_unix_ms == part.counted_unix_ms
                && so_far.layers.len() as u64 == part.layers_before
        };
        let earlier = self.partial.lock().remove(&id).filter(continues);
        let report = match earlier {
            Some(mut so_far) => {
                so_far.layers.extend_from_slice(&part.layers);
                so_far
            }
            None if part.layers_before == 0 => part.clone(),
            None => return,
        };
        if part.layers_after == 0 {
            self.whole.lock().insert(id, report);
        } else {
            self.partial.lock().insert(id, report);
        }
    }

    /// What all replicas of a layer took at the last counts.
    pub(crate) fn layer_bytes(&self, layer: LayerId) -> LayerBytes {
        self.whole.lock().layers.get(&layer).copied().unwrap_or_default()
    }

    /// Bytes of all chunks on a chunkserver, if it has counted them.
    pub(crate) fn data_bytes(&self, id: ChunkserverId) -> Option<u64> {
        Some(self.whole.lock().disks.get(&id)?.data_bytes)
    }

    /// The size of a replica, if it was counted within `age`.
    pub(crate) fn recent_replica_bytes(
        &self,
        id: ChunkserverId,
        copyset: CopysetId,
        age: Duration,
    ) -> Option<u64> {
        let whole = self.whole.lock();
        let disk = whole.disks.get(&id).filter(|disk| disk.is_within(age))?;
        disk.report.copyset_bytes.get(&copyset.0).copied()
    }

    pub(crate) fn data_on(&self, disks: impl Iterator<Item = ChunkserverId>) -> DataOnDisks {
        let whole = self.whole.lock();
        let mut sum = DataOnDisks::default();
        for disk in disks.filter_map(|id| whole.disks.get(&id)) {
            sum.logical_bytes += disk.data_bytes;
            sum.saved_bytes += disk.report.saved_bytes;
        }
        sum
    }

    /// The replicas on some disks that still have cold pages to go through. `pass` is the last pass
    /// that was requested. A replica is included until it has been counted after that pass, because
    /// a short pass may begin and end between two counts.
    pub(crate) fn compressing(
        &self,
        disks: impl Iterator<Item = ChunkserverId>,
        pass: Option<u64>,
    ) -> u32 {
        let whole = self.whole.lock();
        let mut replicas = 0;
        for DiskSpace { report, .. } in disks.filter_map(|id| whole.disks.get(&id)) {
            let finished = report.finished_passes.iter();
            let behind = finished.filter(|(last, _)| pass.is_some_and(|pass| pass != **last));
            replicas += report.compressing + behind.map(|(_, count)| count).sum::<u32>();
        }
        replicas
    }

    /// What a disk holds, if it was counted since `moment`.
    pub(crate) fn contents_since(
        &self,
        id: ChunkserverId,
        moment: Instant,
    ) -> Option<DiskContents> {
        let whole = self.whole.lock();
        let disk = whole.disks.get(&id).filter(|disk| disk.counted_after >= Some(moment))?;
        let stored_bytes = disk.data_bytes.saturating_sub(disk.report.saved_bytes);
        let total_bytes = stored_bytes + disk.report.log_bytes + disk.report.metadata_bytes;
        let layers = disk.layers().map(|(id, bytes)| (id, bytes.map(|it| disk.stored(it))));
        Some(DiskContents { layers: layers.collect(), total_bytes })
    }

    fn needs_survey(&self) -> bool {
        self.whole.lock().layers.len() > LAYERS_PER_CALL_MAX
    }

    /// Sums the space that belongs to no layer on the `known` chunkservers, and discards the
    /// reports of all other chunkservers.
    fn of(&self, known: &HashMap<ChunkserverId, String>) -> mds::Space {
        let mut whole = self.whole.lock();
        let gone: Vec<_> =
            whole.disks.keys().copied().filter(|id| !known.contains_key(id)).collect();
        gone.into_iter().for_each(|id| whole.remove(id));
        let reports = || whole.disks.values().map(|disk| &disk.report);
        mds::Space {
            saved_bytes: reports().map(|r| r.saved_bytes).sum(),
            log_bytes: reports().map(|r| r.log_bytes).sum(),
            metadata_bytes: reports().map(|r| r.metadata_bytes).sum(),
            counted_unix_ms: reports().map(|r| r.counted_unix_ms).min().unwrap_or(0),
            counted: count_of(whole.disks.len()),
            chunkservers: count_of(known.len()),
            ..mds::Space::default()
        }
    }
}

/// What keeps a part of a layer alive, from the weakest claim to the strongest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum SpaceOwner {
    Trash(TrashEntry),
    Snapshots,
    Volume,
}

/// Attributes bytes to volumes, snapshots and the trash.
#[derive(Debug, Default)]
struct SpaceAccounts {
    /// Where a pass over all layers continues.
    next: LayerId,
    /// Cached ancestry of each volume; `None` if the volume is in the trash.
    chains: HashMap<VolumeId, Option<Vec<ParentRef>>>,
    sums: mds::Space,
    /// `sums.trash_bytes` by item. Bytes shared by several snapshots are charged to the newest.
    trash: BTreeMap<TrashEntry, u64>,
    questions: Vec<mds::SpaceQuestion>,
}

impl SpaceAccounts {
    fn chain(&mut self, tx: &Tx<'_>, volume: VolumeId) -> Step<Option<&[ParentRef]>> {
        if let Entry::Vacant(entry) = self.chains.entry(volume) {
            let row = if is_in_trash(tx, volume)? { None } else { tx.get::<VolumeRow>(&volume)? };
            let chain = row.map(|row| layers::ancestry(tx, &tx.expect(&row.layer)?));
            entry.insert(chain.transpose()?);
        }
        Ok(self.chains.get(&volume).and_then(|chain| chain.as_deref()))
    }

    /// What keeps this snapshot's data alive.
    fn need(&mut self, tx: &Tx<'_>, id: VolumeSnapshotId) -> Step<SpaceOwner> {
        let row: SnapshotRow = tx.expect(&id)?;
        let chain = self.chain(tx, row.volume)?;
        let gone = chain.is_none();
        let depends_on_it = chain.is_some_and(|chain| chain.contains(&row.as_parent()));
        let goes_with_volume =
            gone && policy_of_snapshot(&row.name).is_some() && !tx.has::<SharedRow>(&id)?;
        Ok(match () {
            () if depends_on_it => SpaceOwner::Volume,
            () if !(row.hidden || goes_with_volume) || has_clones(tx, &row)? => {
                SpaceOwner::Snapshots
            }
            () if snapshots::is_in_trash(tx, id)? => SpaceOwner::Trash(TrashEntry::Snapshot(id)),
            () if gone => SpaceOwner::Trash(TrashEntry::Volume(row.volume)),
            // The snapshot is kept only by its child layers. If those are clones, they are all in
            // the trash, so charge the first of them.
            () => match tx.scan::<ChildRow>(&(row.layer, row.seq), None, 1)?.pop() {
                Some(((.., child), _)) if row.rollbacks == 0 => {
                    SpaceOwner::Trash(TrashEntry::Volume(tx.expect::<LayerRow>(&child)?.volume))
                }
                _ => SpaceOwner::Snapshots,
            },
        })
    }

    /// Adds a layer's usage. The trash is charged what only it reads, once the disks have counted
    /// that. The rest goes to the strongest claim.
    fn add(&mut self, tx: &Tx<'_>, spaces: &Spaces, layer: LayerId, bytes: LayerBytes) -> Step<()> {
        let [mut newest_bytes, mut older_bytes, unread_bytes] = bytes;
        let row = tx.get::<LayerRow>(&layer)?;
        self.charge(None, unread_bytes);
        let Some(row) = row.filter(|row| !row.dropping) else {
            self.charge(None, newest_bytes + older_bytes);
            return Ok(());
        };
        let mut readers = vec![];
        for ((_, seq), LayerSnapshotRow(snapshot)) in tx.under::<LayerSnapshotRow>(&layer)? {
            readers.push((seq.0, self.need(tx, snapshot)?));
        }
        if row.head {
            let trash = SpaceOwner::Trash(TrashEntry::Volume(row.volume));
            readers.push((
                HEAD_SEQ,
                self.chain(tx, row.volume)?.map_or(trash, |_| SpaceOwner::Volume),
            ));
        }
        let mut first = 0;
        for (n, &(seq, owner)) in readers.iter().enumerate() {
            if !matches!(owner, SpaceOwner::Trash(_)) {
                first = seq + 1;
            } else if readers.len() > 1 {
                let (next, left) = match readers.get(n + 1) {
                    Some((next, _)) => (*next, &mut older_bytes),
                    None => (u64::MAX, &mut newest_bytes),
                };
                let question = mds::SpaceQuestion { layer: layer.0, first, seq, next };
                self.questions.push(question);
                let held = spaces.whole.lock().answers.get(&question).map_or(0, |n| *n).min(*left);
                *left -= held;
                self.charge(Some(owner), held);
            }
        }
        let last = readers.pop().map(|(_, owner)| owner);
        let strongest = readers.into_iter().map(|(_, owner)| owner).max();
        let is_shared = matches!(last, Some(SpaceOwner::Trash(_))) && first > 0;
        self.charge(if is_shared { strongest } else { last }, newest_bytes);
        self.charge(strongest, older_bytes);
        Ok(())
    }

    fn charge(&mut self, need: Option<SpaceOwner>, bytes: u64) {
        let sum = match need {
            Some(SpaceOwner::Volume) => &mut self.sums.volume_bytes,
            Some(SpaceOwner::Snapshots) => &mut self.sums.snapshot_bytes,
            Some(SpaceOwner::Trash(entry)) => {
                *self.trash.entry(entry).or_default() += bytes;
                &mut self.sums.trash_bytes
            }
            None => &mut self.sums.unread_bytes,
        };
        *sum += bytes;
    }
}

/// Attributes the bytes in [`Spaces`] to their owners.
pub(crate) struct SpaceUsage {
    pub(crate) core: Arc<Core>,
    pub(crate) spaces: Arc<Spaces>,
}

impl SpaceUsage {
    pub(crate) async fn get_space(&self, r: mds::GetSpaceRequest) -> Result<mds::Space> {
        self.core.lead().await?;
        match r.path.as_str() {
            "" => Ok(self.accounts().await?.sums),
            path => self.space_of(self.core.volume_at(&names::path("path", path)?)?).await,
        }
    }

    /// Bytes on all disks that only the trash needs; `None` until a disk has reported.
    pub(crate) async fn held_by_trash(&self) -> Result<Option<BTreeMap<TrashEntry, u64>>> {
        let accounts = self.accounts().await?;
        Ok((accounts.sums.counted > 0).then_some(accounts.trash))
    }

    /// Sums one page of layers by volume.
    pub(crate) async fn list_volume_space(
        &self,
        r: mds::UsagePageRequest,
    ) -> Result<mds::VolumeSpacePage> {
        self.core.lead().await?;
        let mds::Space { counted, chunkservers, .. } = self.open_accounts()?.sums;
        let page: Vec<_> = {
            let whole = self.spaces.whole.lock();
            let rest = whole.layers.range(LayerId(r.after.saturating_add(1))..);
            rest.take(LAYERS_PER_STEP).map(|(id, sum)| (*id, *sum)).collect()
        };
        let next_after = page.get(LAYERS_PER_STEP - 1).map(|(layer, _)| layer.0);
        let caller = Caller::current();
        self.core.read(|tx| {
            let mut stored_bytes = HashMap::new();
            for (layer, [newest_bytes, older_bytes, _]) in page {
                if let Some(row) = tx.get::<LayerRow>(&layer)?.filter(|row| !row.dropping)
                    && caller.sees(tx, row.volume)?
                {
                    *stored_bytes.entry(row.volume.0).or_default() += newest_bytes + older_bytes;
                }
            }
            Ok(mds::VolumeSpacePage { stored_bytes, next_after, counted, chunkservers })
        })
    }

    fn open_accounts(&self) -> Result<SpaceAccounts> {
        let sums = self.spaces.of(&self.core.shared.addresses()?.all);
        Ok(SpaceAccounts { sums, ..SpaceAccounts::default() })
    }

    /// Adds the next `count` layers. Returns whether more may follow.
    fn add_layers(&self, accounts: &mut SpaceAccounts, count: usize) -> Result<bool> {
        let page: Vec<_> = {
            let whole = self.spaces.whole.lock();
            whole.layers.range(accounts.next..).take(count).map(|(id, sum)| (*id, *sum)).collect()
        };
        for (layer, bytes) in &page {
            self.core.read(|tx| accounts.add(tx, &self.spaces, *layer, *bytes))?;
            accounts.next = LayerId(layer.0.saturating_add(1));
        }
        // Keep the previous leader's questions until this leader has received reports.
        if page.len() < count && accounts.sums.counted > 0 {
            let list = accounts.questions.drain(..).take(QUESTIONS_MAX).collect();
            *self.spaces.questions.lock() = Some(mds::SpaceQuestions { list });
        }
        Ok(page.len() == count)
    }

    async fn accounts(&self) -> Result<SpaceAccounts> {
        if self.spaces.needs_survey() {
            let SpaceSurvey { sums, trash, .. } = &*self.spaces.survey.lock();
            return Ok(SpaceAccounts { sums: *sums, trash: trash.clone(), ..Default::default() });
        }
        let mut accounts = self.open_accounts()?;
        while self.add_layers(&mut accounts, LAYERS_AT_ONCE)? {
            tokio::task::yield_now().await;
        }
        Ok(accounts)
    }

    /// Takes one step of the survey, if the cluster needs one. Call it once a second.
    pub(crate) fn survey_space(&self) -> Result<()> {
        let mut survey = self.spaces.survey.lock();
        if !self.spaces.needs_survey() {
            *survey = SpaceSurvey::default();
            return Ok(());
        }
        let mut accounts = survey.running.take().map_or_else(|| self.open_accounts(), Ok)?;
        accounts.chains.clear();
        if self.add_layers(&mut accounts, LAYERS_PER_STEP)? {
            survey.running = Some(accounts);
        } else {
            survey.sums = accounts.sums;
            survey.trash = accounts.trash;
        }
        Ok(())
    }

    async fn space_of(&self, volume: VolumeId) -> Result<mds::Space> {
        let mut accounts = self.open_accounts()?;
        let mut after = None;
        loop {
            let page = self
                .core
                .read(|tx| Ok(tx.scan::<LayerRow>(&(), after.as_ref(), LAYERS_PER_STEP)?))?;
            for (layer, _) in page.iter().filter(|(_, row)| row.volume == volume) {
                let bytes = self.spaces.whole.lock().layers.get(layer).copied();
                self.core
                    .read(|tx| accounts.add(tx, &self.spaces, *layer, bytes.unwrap_or_default()))?;
            }
            let Some((last, _)) = page.get(LAYERS_PER_STEP - 1) else {
                return Ok(mds::Space {
                    log_bytes: 0,
                    metadata_bytes: 0,
                    saved_bytes: 0,
                    ..accounts.sums
                });
            };
            after = Some(*last);
            tokio::task::yield_now().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_counts_only_when_all_its_parts_have_come() {
        let spaces = Spaces::default();
        let note = |count: u64, layer: u64| {
            let part = mds::SpaceReport {
                counted_unix_ms: count,
                layers: vec![mds::LayerSpace { layer, newest_bytes: count, ..Default::default() }],
                layers_before: layer,
                layers_after: 2 - layer,
                ..Default::default()
            };
            spaces.note(ChunkserverId(1), &part);
            spaces.data_bytes(ChunkserverId(1))
        };
        assert_eq!([note(1, 0), note(1, 1), note(1, 2)], [None, None, Some(3)]);
        assert_eq!([note(2, 0), note(2, 2)], [Some(3); 2], "a part is lost");
        assert_eq!([note(3, 0), note(4, 1), note(4, 2)], [Some(3); 3], "parts of two counts");
    }

    #[test]
    fn a_requested_pass_runs_until_the_disks_have_been_counted_after_it() {
        let spaces = Spaces::default();
        let after_report = |compressing, finished: &[(u64, u32)], pass| {
            let finished_passes = finished.iter().copied().collect();
            let report = mds::SpaceReport { compressing, finished_passes, ..Default::default() };
            spaces.note(ChunkserverId(1), &report);
            spaces.compressing([ChunkserverId(1)].into_iter(), pass)
        };
        assert_eq!(after_report(0, &[(0, 4)], Some(7)), 4, "the count is older than the request");
        assert_eq!(after_report(1, &[(0, 1), (7, 2)], Some(7)), 2);
        assert_eq!(after_report(0, &[(7, 4)], Some(7)), 0);
        assert_eq!(after_report(1, &[(0, 3)], None), 1, "compression was turned off");
    }
}
