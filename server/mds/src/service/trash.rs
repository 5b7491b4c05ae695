//! Calls about the trash, and the leader task that empties it.
//!
//! A wall clock can be wrong, and a purge is final. So an item expires only when the monotonic
//! clock agrees: this process has known it for its whole retention, or has seen it overdue for
//! [`OVERDUE_MAX`].

use super::convert::count_of;
use super::space::TrashEntry;
use super::{CallError, Core, RequestId, Result, names};
use crate::machine::command::{Command, CommandOutcome};
use crate::machine::row::{
    DeletedSnapshotRow, DeletedVolumeRow, DeletedWhy, SnapshotRow, VolumeRow,
};
use crate::machine::trash::{TrashCommand, hours_of};
use crate::machine::tx::Tx;
use crate::machine::{Step, namespace};
use ogee_common::clock::{self, Instant};
use ogee_common::id::{VolumeId, VolumeSnapshotId};
use ogee_proto::mds;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::time::Duration;

/// How often to check the trash for expired items.
const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum items purged per check.
const PURGED_MAX: usize = 64;
/// While a disk is full, one item is purged early per this interval. Freeing its space takes time.
const EARLY: Duration = Duration::from_secs(60);
/// How long the wall clock alone must call an item expired. Without this bound, regular restarts
/// would keep an item with a long retention for ever.
const OVERDUE_MAX: Duration = Duration::from_hours(24);

/// When an item was deleted and when it expires, in Unix milliseconds.
type Retention = (u64, u64);

/// When this process first saw an item, and since when the wall clock calls it expired.
#[derive(Debug, Clone, Copy)]
struct Observed {
    first: Instant,
    overdue: Option<Instant>,
}

/// The default retention, and the time of the next check.
#[derive(Debug)]
pub(crate) struct Trash {
    keep: Duration,
    next: Mutex<Option<Instant>>,
    observed: Mutex<HashMap<Retention, Observed>>,
}

impl Trash {
    /// A zero `keep` disables the trash.
    pub(crate) fn new(keep: Duration) -> Self {
        Self { keep, next: Mutex::new(None), observed: Mutex::default() }
    }

    /// Notes the items that are in the trash now, and forgets all others.
    fn observe(&self, items: impl Iterator<Item = Retention>) {
        let now = clock::now();
        let now_unix_ms = clock::unix_ms();
        let mut observed = self.observed.lock();
        let before = std::mem::take(&mut *observed);
        for item @ (_, until) in items {
            let known =
                before.get(&item).copied().unwrap_or(Observed { first: now, overdue: None });
            let overdue = (until <= now_unix_ms).then(|| known.overdue.unwrap_or(now));
            observed.insert(item, Observed { overdue, ..known });
        }
    }

    fn has_expired(&self, item @ (deleted, until): Retention) -> bool {
        let observed = self.observed.lock().get(&item).copied();
        let Some(Observed { first, overdue: Some(overdue) }) = observed else { return false };
        let keep = Duration::from_millis(until.saturating_sub(deleted));
        first.elapsed() >= keep || overdue.elapsed() >= OVERDUE_MAX
    }

    fn is_due(&self) -> bool {
        let next = *self.next.lock();
        next.is_none_or(|at| clock::now() >= at)
    }

    fn rest(&self, pause: Duration) {
        *self.next.lock() = Some(clock::now() + pause);
    }
}

/// All items in the trash, oldest first: deletion time, expiry time and purge command.
fn everything(tx: &Tx<'_>) -> Step<Vec<(u64, u64, TrashCommand)>> {
    let volumes = tx.all::<DeletedVolumeRow>()?.into_iter();
    let volumes = volumes.map(|(volume, row)| {
        (row.deleted_unix_ms, row.until_unix_ms, TrashCommand::PurgeVolume { volume })
    });
    let snapshots = tx.all::<DeletedSnapshotRow>()?.into_iter();
    let snapshots = snapshots.map(|(snapshot, row)| {
        (row.deleted_unix_ms, row.until_unix_ms, TrashCommand::PurgeSnapshot { snapshot })
    });
    let mut all: Vec<_> = volumes.chain(snapshots).collect();
    all.sort_by_key(|(deleted, ..)| *deleted);
    Ok(all)
}

impl Core {
    /// When this volume or one of its snapshots would expire if deleted now; `None` if immediately.
    pub(super) fn trash_until(&self, path: &str) -> Result<Option<u64>> {
        let hours = match self.volume_at(path) {
            Ok(volume) => self.read(|tx| hours_of(tx, volume))?,
            // The path is a folder, or this is a retry. The command handles both.
            Err(CallError::Refused(_)) => None,
            Err(error) => return Err(error),
        };
        let keep = hours.map_or(self.trash.keep, |hours| Duration::from_hours(hours.into()));
        let keep = u64::try_from(keep.as_millis()).unwrap_or(u64::MAX);
        Ok((keep > 0).then(|| clock::unix_ms().saturating_add(keep)))
    }

    pub(crate) async fn set_trash_time(&self, r: mds::SetTrashTimeRequest) -> Result<mds::Volume> {
        names::require(r.hours != Some(0), "hours", "at least 1; to delete at once, give --now")?;
        let command = TrashCommand::SetTime { path: names::path("path", &r.path)?, hours: r.hours };
        self.described(self.change_volume(None, Command::Trash(command)).await?)
    }

    /// Moves a volume to the trash, or deletes it if the trash is disabled.
    pub(crate) async fn trash_volume(
        &self,
        id: RequestId,
        r: mds::TrashVolumeRequest,
    ) -> Result<mds::Trashed> {
        let path = names::path("path", &r.path)?;
        let owner = names::owner(&r.owner)?;
        let takes = r.take;
        self.lead().await?;
        let Some(until_unix_ms) = self.trash_until(&path)? else {
            let request = mds::DeleteVolumeRequest { path, owner };
            let done = if takes {
                self.take_and_delete_volume(id, request).await
            } else {
                self.delete_volume(id, request).await
            };
            return done.map(|_| mds::Trashed::default());
        };
        let command = TrashCommand::TrashVolume { path, owner, takes, until_unix_ms };
        match self.propose_once(id, Command::Trash(command)).await? {
            CommandOutcome::Volume(info) => {
                if info.attached_by.is_some() {
                    self.clients.ended(info.id, info.epoch);
                }
                // Read the stored expiry: a retry cannot look up the volume's retention by path.
                let row = self.row::<DeletedVolumeRow>(&info.id)?;
                Ok(mds::Trashed { until_unix_ms: row.map_or(0, |row| row.until_unix_ms) })
            }
            // A folder.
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
        let name = names::snapshot(&r.name)?;
        self.lead().await?;
        let Some(until_unix_ms) = self.trash_until(&path)? else {
            return self.delete_snapshot(id, r).await.map(|_| mds::Trashed::default());
        };
        let _op_guard = self.ops.wait(self.volume_at(&path)?).await;
        let command = TrashCommand::TrashSnapshot { path, name, until_unix_ms };
        self.propose_once(id, Command::Trash(command)).await?;
        Ok(mds::Trashed { until_unix_ms })
    }

    pub(crate) async fn list_trash(&self) -> Result<mds::TrashList> {
        self.lead().await?;
        let held = self.held_by_trash().await?;
        let held_by = |entry| held.as_ref().map(|held| held.get(&entry).copied().unwrap_or(0));
        let items = self.read(|tx| {
            let mut items = vec![];
            for (volume, deleted) in tx.all::<DeletedVolumeRow>()? {
                let row: VolumeRow = tx.expect(&volume)?;
                items.push(mds::TrashItem {
                    volume: volume.0,
                    held_bytes: held_by(TrashEntry::Volume(volume)),
                    path: deleted.path,
                    size_bytes: row.size_bytes,
                    deleted_unix_ms: deleted.deleted_unix_ms,
                    until_unix_ms: deleted.until_unix_ms,
                    ..mds::TrashItem::default()
                });
            }
            for (snapshot, deleted) in tx.all::<DeletedSnapshotRow>()? {
                let row: SnapshotRow = tx.expect(&snapshot)?;
                let of: VolumeRow = tx.expect(&row.volume)?;
                items.push(mds::TrashItem {
                    snapshot: snapshot.0,
                    held_bytes: held_by(TrashEntry::Snapshot(snapshot)),
                    path: namespace::path_of(tx, &of)?,
                    name: deleted.name,
                    size_bytes: row.size_bytes,
                    deleted_unix_ms: deleted.deleted_unix_ms,
                    until_unix_ms: deleted.until_unix_ms,
                    rolled_back_to: match deleted.why {
                        DeletedWhy::RolledBack { to } => to,
                        DeletedWhy::Deleted => String::new(),
                    },
                    ..mds::TrashItem::default()
                });
            }
            Ok(items)
        })?;
        Ok(mds::TrashList { items })
    }

    /// Recovers a volume or snapshot. Returns its path and, for a snapshot, its name.
    pub(crate) async fn recover_trash(
        &self,
        id: RequestId,
        r: mds::RecoverTrashRequest,
    ) -> Result<mds::RecoverTrashReply> {
        self.lead().await?;
        let command = if r.volume != 0 {
            let path =
                if r.name.is_empty() { String::new() } else { names::path("new path", &r.name)? };
            TrashCommand::RecoverVolume { volume: VolumeId(r.volume), path }
        } else {
            let name = if r.name.is_empty() { String::new() } else { names::snapshot(&r.name)? };
            let snapshot = VolumeSnapshotId(names::id("snapshot", r.snapshot)?);
            TrashCommand::RecoverSnapshot { snapshot, name }
        };
        let (path, name) = match self.propose_once(id, Command::Trash(command)).await? {
            CommandOutcome::Volume(info) => (info.path, String::new()),
            CommandOutcome::Snapshot(info) => (info.volume_path, info.name),
            _ => return Err(CallError::OTHER_OUTCOME),
        };
        Ok(mds::RecoverTrashReply { path, name })
    }

    /// Purges one item, or the whole trash if the request has no id.
    pub(crate) async fn purge_trash(
        &self,
        r: mds::PurgeTrashRequest,
    ) -> Result<mds::PurgeTrashReply> {
        self.lead().await?;
        let everything_goes = (r.volume, r.snapshot) == (0, 0);
        let mut left: Vec<TrashCommand> = match (r.volume, r.snapshot) {
            (0, 0) => self.read(everything)?.into_iter().map(|(.., purge)| purge).collect(),
            (0, snapshot) => {
                vec![TrashCommand::PurgeSnapshot { snapshot: VolumeSnapshotId(snapshot) }]
            }
            (volume, _) => vec![TrashCommand::PurgeVolume { volume: VolumeId(volume) }],
        };
        let mut purged = 0;
        // A parent can only be purged after its clones, so repeat until there is no progress.
        loop {
            let mut stays = vec![];
            let before = purged;
            for command in left {
                match self.propose(Command::Trash(command.clone())).await {
                    Ok(_) => purged += 1,
                    Err(CallError::Refused(_)) if everything_goes => stays.push(command),
                    Err(error) => return Err(error),
                }
            }
            left = stays;
            if left.is_empty() || purged == before {
                return Ok(mds::PurgeTrashReply { purged, kept: count_of(left.len()) });
            }
        }
    }

    /// Purges expired items, or the oldest one early if a disk is full. Failed purges are retried
    /// later.
    pub(crate) async fn empty_trash(&self) -> Result<()> {
        if !self.trash.is_due() {
            return Ok(());
        }
        self.trash.rest(POLL_INTERVAL);
        let all = self.read(everything)?;
        self.trash.observe(all.iter().map(|&(deleted, until, _)| (deleted, until)));
        let (due, early): (Vec<_>, Vec<_>) = all
            .into_iter()
            .partition(|&(deleted, until, _)| self.trash.has_expired((deleted, until)));
        let is_early = due.is_empty() && !self.live.full().is_empty();
        let (wanted, most) = if is_early { (early, 1) } else { (due, PURGED_MAX) };
        let mut purged = 0;
        // An item that a clone still needs must not block the others.
        for (.., purge) in wanted {
            if purged == most {
                break;
            }
            match self.propose(Command::Trash(purge.clone())).await {
                Ok(_) => purged += 1,
                Err(error) => {
                    tracing::debug!(target: "controlpath", ?purge, %error, "it stays in the trash for now")
                }
            }
        }
        if is_early && purged > 0 {
            self.trash.rest(EARLY);
        }
        Ok(())
    }
}
