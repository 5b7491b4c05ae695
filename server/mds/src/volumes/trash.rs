//! The RPC handlers for the trash, and the leader task that purges expired items.
//!
//! A wall clock can be wrong, and a purge cannot be undone. So items expire by the trash clock of
//! [`ogee_mds_machine::volumes::trash`], and dates are only for display.

use super::early_purge::{EarlyPurge, FullDisks};
use super::namespace::Volumes;
use super::taking::Takeovers;
use crate::call::caller::Caller;
use crate::call::error::{CallError, Result};
use crate::call::names;
use crate::core::{Core, RequestId};
use crate::memory::liveness::Liveness;
use crate::memory::ops::VolumeOps;
use crate::placement::space::SpaceUsage;
use ogee_common::clock::{self, Instant};
use ogee_common::id::{VolumeId, VolumeSnapshotId};
use ogee_common::name::is_temporary_snapshot;
use ogee_mds_machine::Step;
use ogee_mds_machine::access::commands::AccessCommand;
use ogee_mds_machine::access::rows::{TenantRow, TrashUsage};
use ogee_mds_machine::access::tenants;
use ogee_mds_machine::command::Command;
use ogee_mds_machine::outcome::CommandOutcome;
use ogee_mds_machine::placement::rows::PoolRow;
use ogee_mds_machine::snapshots::rows::SnapshotRow;
use ogee_mds_machine::tx::Tx;
use ogee_mds_machine::volumes::encryption::has_former_keys;
use ogee_mds_machine::volumes::rows::{
    DeletedSnapshotRow, DeletedVolumeRow, DeletedWhy, Retention, VolumeRow,
};
use ogee_mds_machine::volumes::trash::{TrashCommand, TrashEntry, hours_of};
use ogee_mds_machine::volumes::{TICK_MS_MAX, namespace, trash_clock_ms};
use ogee_proto::mds;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// How often to check the trash for expired items.
const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum items purged per check.
const PURGED_MAX: usize = 64;
/// How often the trash clock advances while the trash holds something.
const TICK_MS: u64 = TICK_MS_MAX / 2;

/// When the trash is checked next, and when its clock ticks.
#[derive(Debug, Default)]
pub(crate) struct TrashTimers {
    next: Mutex<Option<Instant>>,
    /// A value of the trash clock, and when this process first saw it.
    observed: Mutex<Option<(u64, Instant)>>,
    full_disks: FullDisks,
    /// When each tenant's trash usage was last measured. The lock is held during a measurement, so
    /// that results are recorded in order.
    measured: tokio::sync::Mutex<Option<Instant>>,
}

impl TrashTimers {
    /// For how many milliseconds this process has known this value of the trash clock.
    fn observe(&self, now_ms: u64) -> u64 {
        let mut observed = self.observed.lock();
        let known = observed.filter(|(ms, _)| *ms == now_ms);
        let (_, since) = observed.insert(known.unwrap_or((now_ms, clock::now())));
        clock::micros(since.elapsed()) / 1000
    }

    fn is_due(&self) -> bool {
        let next = *self.next.lock();
        next.is_none_or(|at| clock::now() >= at)
    }

    fn rest(&self, pause: Duration) {
        *self.next.lock() = Some(clock::now() + pause);
    }
}

/// The date at which an item will expire, by this host's wall clock. It returns the date that was
/// announced at the deletion for as long as that is about right, so that the date does not change
/// with every listing.
fn expiry_unix_ms(retention: Retention, now_ms: u64) -> u64 {
    let promised = retention.deleted_unix_ms.saturating_add(retention.keep_ms);
    let expected = clock::unix_ms().saturating_add(retention.left_ms(now_ms));
    if promised.abs_diff(expected) <= 2 * TICK_MS_MAX { promised } else { expected }
}

/// All items in the trash, oldest first.
fn everything(tx: &Tx<'_>) -> Step<Vec<(Retention, TrashEntry)>> {
    let volumes = tx.all::<DeletedVolumeRow>()?.into_iter();
    let volumes = volumes.map(|(volume, row)| (row.retention, TrashEntry::Volume(volume)));
    let snapshots = tx.all::<DeletedSnapshotRow>()?.into_iter();
    let snapshots =
        snapshots.map(|(snapshot, row)| (row.retention, TrashEntry::Snapshot(snapshot)));
    let mut all: Vec<_> = volumes.chain(snapshots).collect();
    all.sort_by_key(|(retention, _)| retention.order);
    Ok(all)
}

/// The tenant of an item, and the replica count of its pool.
fn tenant_and_replicas(tx: &Tx<'_>, entry: TrashEntry) -> Step<Option<(String, u64)>> {
    let Some((_, volume)) = entry.find(tx)? else { return Ok(None) };
    let row: VolumeRow = tx.expect(&volume)?;
    let replicas = tx.get::<PoolRow>(&row.pool)?.map_or(1, |pool| pool.replicas.max(1));
    Ok(tenants::of(tx, &row)?.map(|tenant| (tenant, replicas.into())))
}

/// Keeps deleted volumes and snapshots for a while.
pub(crate) struct Trash {
    pub(crate) core: Arc<Core>,
    pub(crate) live: Arc<Liveness>,
    pub(crate) ops: Arc<VolumeOps>,
    pub(crate) usage: Arc<SpaceUsage>,
    pub(crate) takeovers: Arc<Takeovers>,
    pub(crate) volumes: Arc<Volumes>,
    /// The default retention. Zero disables the trash for volumes without their own retention.
    pub(crate) trash_keep: Duration,
    pub(crate) memory: TrashTimers,
}

impl Trash {
    /// How long the trash would keep this volume or one of its snapshots; `None` if not at all.
    pub(crate) fn trash_keeps_ms(&self, path: &str) -> Result<Option<u64>> {
        let hours = match self.core.volume_even_if_deleted(path) {
            Ok(volume) => self.core.read(|tx| hours_of(tx, volume))?,
            // The path is a folder, or this is a retry. The command handles both.
            Err(CallError::Refused(_)) => None,
            Err(error) => return Err(error),
        };
        let keep = hours.map_or(self.trash_keep, |hours| Duration::from_hours(hours.into()));
        let keep = u64::try_from(keep.as_millis()).unwrap_or(u64::MAX);
        Ok((keep > 0).then_some(keep))
    }

    pub(crate) async fn set_trash_time(&self, r: mds::SetTrashTimeRequest) -> Result<mds::Volume> {
        names::require(r.hours != Some(0), "hours", "at least 1; to delete at once, give --now")?;
        let command = TrashCommand::SetTime { path: names::path("path", &r.path)?, hours: r.hours };
        self.volumes.described(self.core.change_volume(None, Command::Trash(command)).await?)
    }

    pub(crate) async fn rekey_volume(
        &self,
        id: RequestId,
        r: mds::RekeyVolumeRequest,
    ) -> Result<mds::Volume> {
        self.core.lead().await?;
        let keep_ms = self.trash_keeps_ms(&ogee_common::name::id_text(r.volume))?;
        self.rekey(id, r, keep_ms).await
    }

    pub(crate) async fn rekey_volume_permanently(
        &self,
        id: RequestId,
        r: mds::RekeyVolumeRequest,
    ) -> Result<mds::Volume> {
        self.rekey(id, r, None).await
    }

    async fn rekey(
        &self,
        id: RequestId,
        r: mds::RekeyVolumeRequest,
        keep_ms: Option<u64>,
    ) -> Result<mds::Volume> {
        let key = names::wrapped_key(r.key.unwrap_or_default())?;
        let command = Command::Rekey { volume: VolumeId(r.volume), key, keep_ms };
        self.volumes.described(self.core.change_volume(id, command).await?)
    }

    /// Moves a volume to the trash, or deletes it if the trash is disabled.
    pub(crate) async fn trash_volume(
        &self,
        id: RequestId,
        r: mds::TrashVolumeRequest,
    ) -> Result<mds::Trashed> {
        let path = names::path("path", &r.path)?;
        let takes = r.take;
        self.core.lead().await?;
        let Some(keep_ms) = self.trash_keeps_ms(&path)? else {
            let request = mds::DeleteVolumeRequest { path };
            if takes {
                return self.volumes.take_and_delete_volume(id, request).await;
            }
            return self.volumes.delete_volume(id, request).await.map(|_| mds::Trashed::default());
        };
        let command = TrashCommand::TrashVolume { path: path.clone(), takes, keep_ms };
        let outcome = self.core.propose_once(id, Command::Trash(command)).await;
        match outcome.map_err(|error| self.takeovers.blame_client(&path, error))? {
            CommandOutcome::Volume(info) => {
                let unfenced = takes && !self.takeovers.dismiss_client(&info).await?;
                // Read the stored expiry: a retry cannot look up the volume's retention by path.
                let row = self.core.row::<DeletedVolumeRow>(&info.id)?;
                let now_ms = self.core.read(ogee_mds_machine::volumes::trash_clock_ms)?;
                let until_unix_ms = row.map_or(0, |row| expiry_unix_ms(row.retention, now_ms));
                Ok(mds::Trashed { until_unix_ms, unfenced })
            }
            // The path named an empty folder, which is deleted at once and has no trash entry.
            _ => Ok(mds::Trashed::default()),
        }
    }

    /// Moves a snapshot to the trash, or deletes it if the trash is disabled.
    pub(crate) async fn trash_snapshot(
        &self,
        id: RequestId,
        r: mds::DeleteSnapshotRequest,
    ) -> Result<mds::Trashed> {
        let path = names::path("path", &r.path)?;
        let name = names::existing_snapshot(&r.name)?;
        self.core.lead().await?;
        let keep_ms = self.trash_keeps_ms(&path)?.filter(|_| !is_temporary_snapshot(&name));
        let Some(keep_ms) = keep_ms else {
            return self.delete_snapshot(id, r).await.map(|_| mds::Trashed::default());
        };
        let _op_guard = self.ops.wait(self.core.volume_even_if_deleted(&path)?).await;
        let command = TrashCommand::TrashSnapshot { path, name, keep_ms };
        self.core.propose_once(id, Command::Trash(command)).await?;
        Ok(mds::Trashed {
            until_unix_ms: clock::unix_ms().saturating_add(keep_ms),
            unfenced: false,
        })
    }

    pub(crate) async fn list_trash(&self) -> Result<mds::TrashList> {
        self.core.lead().await?;
        let held = self.usage.held_by_trash().await?;
        let held_by = |entry| held.as_ref().map(|held| held.get(&entry).copied().unwrap_or(0));
        let caller = Caller::current();
        let mut items = self.core.read(|tx| {
            let now_ms = trash_clock_ms(tx)?;
            let mut items = vec![];
            for (volume, deleted) in tx.all::<DeletedVolumeRow>()? {
                let row: VolumeRow = tx.expect(&volume)?;
                let item = mds::TrashItem {
                    volume: volume.0,
                    held_bytes: held_by(TrashEntry::Volume(volume)),
                    path: deleted.path,
                    tenant: tenants::of(tx, &row)?.unwrap_or_default(),
                    size_bytes: row.size_bytes,
                    deleted_unix_ms: deleted.retention.deleted_unix_ms,
                    until_unix_ms: expiry_unix_ms(deleted.retention, now_ms),
                    ..mds::TrashItem::default()
                };
                items.extend(caller.sees(tx, volume)?.then_some((deleted.retention.order, item)));
            }
            for (snapshot, deleted) in tx.all::<DeletedSnapshotRow>()? {
                let row: SnapshotRow = tx.expect(&snapshot)?;
                let of: VolumeRow = tx.expect(&row.volume)?;
                let item = mds::TrashItem {
                    snapshot: snapshot.0,
                    held_bytes: held_by(TrashEntry::Snapshot(snapshot)),
                    path: namespace::selector_of(tx, row.volume, &of)?,
                    name: deleted.name,
                    tenant: tenants::of(tx, &of)?.unwrap_or_default(),
                    size_bytes: row.size_bytes,
                    deleted_unix_ms: deleted.retention.deleted_unix_ms,
                    until_unix_ms: expiry_unix_ms(deleted.retention, now_ms),
                    rolled_back_to: match deleted.why {
                        DeletedWhy::RolledBack { to } => to,
                        DeletedWhy::Deleted => String::new(),
                    },
                    ..mds::TrashItem::default()
                };
                items.extend(
                    caller.sees(tx, row.volume)?.then_some((deleted.retention.order, item)),
                );
            }
            Ok(items)
        })?;
        items.sort_by_key(|(order, _)| *order);
        Ok(mds::TrashList { items: items.into_iter().map(|(_, item)| item).collect() })
    }

    /// Recovers a volume or snapshot. Returns its path and, for a snapshot, its name.
    pub(crate) async fn recover_trash(
        &self,
        id: RequestId,
        r: mds::RecoverTrashRequest,
    ) -> Result<mds::RecoverTrashReply> {
        self.core.lead().await?;
        let command = if r.volume != 0 {
            let path =
                if r.name.is_empty() { String::new() } else { names::path("new path", &r.name)? };
            // Refuse a staging name, because a restore permanently deletes a volume with that name,
            // even if a tenant started the restore.
            let wanted = "names that end in .restoring are for restores, and policies skip them";
            names::require(!ogee_common::name::is_staging(&path), "new path", wanted)?;
            TrashCommand::RecoverVolume { volume: VolumeId(r.volume), path }
        } else {
            let name = if r.name.is_empty() { String::new() } else { names::snapshot(&r.name)? };
            let snapshot = VolumeSnapshotId(names::id("snapshot", r.snapshot)?);
            TrashCommand::RecoverSnapshot { snapshot, name }
        };
        let (path, name) = match self.core.propose_once(id, Command::Trash(command)).await? {
            CommandOutcome::Volume(info) => (info.path, String::new()),
            CommandOutcome::Snapshot(info) => (info.volume_path, info.name),
            _ => return Err(CallError::OTHER_OUTCOME),
        };
        Ok(mds::RecoverTrashReply { path, name })
    }

    pub(crate) async fn purge_trash(&self, r: mds::PurgeTrashRequest) -> Result<mds::Empty> {
        self.core.lead().await?;
        let command = if r.volume != 0 {
            TrashCommand::PurgeVolume { volume: VolumeId(r.volume) }
        } else {
            let snapshot = VolumeSnapshotId(names::id("snapshot", r.snapshot)?);
            TrashCommand::PurgeSnapshot { snapshot }
        };
        self.core.propose(Command::Trash(command)).await?;
        Ok(mds::Empty {})
    }

    /// Measures and records each tenant's trash usage, at most once per `POLL_INTERVAL`.
    pub(crate) async fn measure_if_due(&self) -> Result<()> {
        let mut last = self.memory.measured.lock().await;
        if last.is_some_and(|at| at.elapsed() < POLL_INTERVAL) {
            return Ok(());
        }
        *last = Some(clock::now());
        let all = self.core.read(everything)?;
        let is_asking = self.usage.spaces.questions().is_some_and(|it| !it.list.is_empty());
        // This call also updates the list of snapshots that the disks measure, so it runs even for
        // an empty trash while that list is not empty.
        let held =
            if is_asking || !all.is_empty() { self.usage.held_by_trash().await? } else { None };
        let mut measured: BTreeMap<String, TrashUsage> = BTreeMap::new();
        for (_, entry) in all {
            if let Some((tenant, replicas)) = self.core.read(|tx| tenant_and_replicas(tx, entry))? {
                let usage = measured.entry(tenant).or_default();
                usage.items += 1;
                usage.bytes +=
                    held.as_ref().and_then(|held| held.get(&entry)).unwrap_or(&0) / replicas;
            }
            tokio::task::consume_budget().await;
        }
        let mut changed = BTreeMap::new();
        for (tenant, row) in self.core.rows::<TenantRow>()? {
            let mut usage = measured.remove(&tenant).unwrap_or_default();
            // A new leader has no usage reports yet, so keep the recorded value.
            if held.is_none() && usage.items > 0 {
                usage.bytes = row.trash.bytes;
            }
            changed.extend((usage != row.trash).then_some((tenant, usage)));
        }
        if !changed.is_empty() {
            self.core.propose(Command::Access(AccessCommand::NoteTrash(changed))).await?;
        }
        Ok(())
    }

    /// Advances the trash clock if a tick is due, and returns its value from before the tick.
    async fn tick_trash_clock(&self) -> Result<u64> {
        let from_ms = self.core.read(ogee_mds_machine::volumes::trash_clock_ms)?;
        let by_ms = self.memory.observe(from_ms);
        if by_ms >= TICK_MS {
            self.core.propose(Command::Trash(TrashCommand::Tick { from_ms, by_ms })).await?;
            self.memory.observe(self.core.read(ogee_mds_machine::volumes::trash_clock_ms)?);
        }
        Ok(from_ms)
    }

    /// Purges expired items, or else those that relieve a full disk.
    pub(crate) async fn empty_trash(&self) -> Result<()> {
        if !self.memory.is_due() {
            return Ok(());
        }
        self.memory.rest(POLL_INTERVAL);
        self.memory.full_disks.observe(&self.live);
        let all = self.core.read(everything)?;
        if all.is_empty() {
            if self.core.read(has_former_keys)? {
                self.tick_trash_clock().await?;
            }
            return Ok(());
        }
        let now_ms = self.tick_trash_clock().await?;
        let (due, early): (Vec<_>, Vec<_>) =
            all.into_iter().partition(|(retention, _)| retention.has_expired(now_ms));
        if due.is_empty() {
            let purge = EarlyPurge {
                core: &self.core,
                live: &self.live,
                spaces: &self.usage.spaces,
                disks: &self.memory.full_disks,
                default_keep_ms: u64::try_from(self.trash_keep.as_millis()).unwrap_or(u64::MAX),
                trash: early.into_iter().map(|(_, entry)| entry).collect(),
            };
            return purge.run().await;
        }
        // Continue after an error, so that one item that cannot be purged does not block the
        // others.
        let mut result = Ok(());
        for (retention, entry) in due.into_iter().take(PURGED_MAX) {
            let items = [(retention.order, entry)].into();
            let evict = Command::Trash(TrashCommand::Evict { items, full_disk: None });
            if let Err(error) = self.core.propose(evict).await {
                self.core.lead().await?;
                result = Err(error);
            }
        }
        result
    }

    pub(crate) async fn delete_snapshot(
        &self,
        id: RequestId,
        r: mds::DeleteSnapshotRequest,
    ) -> Result<mds::Empty> {
        let path = names::path("path", &r.path)?;
        let name = names::existing_snapshot(&r.name)?;
        self.core.lead().await?;
        // Recognise a retry before looking up the volume, because the first attempt may have
        // removed the last row of a deleted volume.
        if self.core.answered(id)?.is_some() {
            return Ok(mds::Empty {});
        }
        let _op_guard = self.ops.wait(self.core.volume_even_if_deleted(&path)?).await;
        self.core.propose_once(id, Command::DeleteSnapshot { path, name }).await?;
        Ok(mds::Empty {})
    }
}
