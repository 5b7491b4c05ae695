//! Calls about the trash, and the duty of emptying it.

use super::space::TrashEntry;
use super::status::CallError;
use super::{Core, names, volumes};
use crate::machine::command::{Command, DecodeError, Outcome};
use crate::machine::row::{
    DeletedSnapshotRow, DeletedVolumeRow, DeletedWhy, SnapshotRow, VolumeRow,
};
use crate::machine::trash::{TrashCommand, hours_of};
use crate::machine::{Step, namespace};
use ogee_common::clock::{self, Instant};
use ogee_common::id::{VolumeId, VolumeSnapshotId};
use ogee_proto::mds;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

type Id = Option<[u8; 16]>;

/// Pause between two looks at the trash.
const LOOK: Duration = Duration::from_secs(10);
/// What goes at once.
const PURGED_MAX: usize = 64;
/// On a full disk one of them goes early, and the next one after this: space comes back only some
/// time later.
const EARLY: Duration = Duration::from_secs(60);

/// How long what was deleted can be brought back, and when that is looked after next.
#[derive(Debug)]
pub(crate) struct Trash {
    keep: Duration,
    next: Mutex<Option<Instant>>,
}

impl Trash {
    /// Zero: there is no trash.
    pub(crate) const fn new(keep: Duration) -> Self {
        Self { keep, next: Mutex::new(None) }
    }

    fn is_due(&self) -> bool {
        let next = *self.next.lock().unwrap_or_else(PoisonError::into_inner);
        next.is_none_or(|at| clock::now() >= at)
    }

    fn rest(&self, pause: Duration) {
        *self.next.lock().unwrap_or_else(PoisonError::into_inner) = Some(clock::now() + pause);
    }
}

/// Something in the trash, with when it was deleted and when it goes.
fn everything(tx: &crate::machine::tx::Tx<'_>) -> Step<Vec<(u64, u64, TrashCommand)>> {
    let volumes = tx.scan::<DeletedVolumeRow>(&(), None, usize::MAX)?.into_iter();
    let volumes = volumes.map(|(volume, row)| {
        (row.deleted_unix_ms, row.until_unix_ms, TrashCommand::PurgeVolume { volume })
    });
    let snapshots = tx.scan::<DeletedSnapshotRow>(&(), None, usize::MAX)?.into_iter();
    let snapshots = snapshots.map(|(snapshot, row)| {
        (row.deleted_unix_ms, row.until_unix_ms, TrashCommand::PurgeSnapshot { snapshot })
    });
    let mut all: Vec<_> = volumes.chain(snapshots).collect();
    all.sort_by_key(|(deleted, ..)| *deleted);
    Ok(all)
}

impl Core {
    /// When this volume, or a snapshot of it, goes for good if it is deleted now; `None`: at once.
    pub(super) fn trash_until(&self, path: &str) -> Result<Option<u64>, CallError> {
        let hours = match self.volume_at(path) {
            Ok(volume) => self.read(|tx| hours_of(tx, volume))?,
            // A folder, or a repeated call: the command finds out which.
            Err(CallError::Refused(_)) => None,
            Err(error) => return Err(error),
        };
        let keep = hours.map_or(self.trash.keep, |hours| Duration::from_hours(hours.into()));
        let keep = u64::try_from(keep.as_millis()).unwrap_or(u64::MAX);
        Ok((keep > 0).then(|| clock::unix_ms().saturating_add(keep)))
    }

    pub(crate) async fn set_trash_time(
        &self,
        r: mds::SetTrashTimeRequest,
    ) -> Result<mds::Volume, CallError> {
        if r.hours == Some(0) {
            return Err(CallError::Argument {
                what: "hours",
                wanted: "at least 1; to delete at once, give --now",
            });
        }
        let command = TrashCommand::SetTime { path: names::path("path", &r.path)?, hours: r.hours };
        self.lead().await?;
        self.described(volumes::volume(self.propose(None, Command::Trash(command)).await?)?)
    }

    /// Refuses while nodes of older builds may be there, which know no trash: nobody loses for good
    /// what was to be kept.
    fn check_trash(&self) -> Result<(), CallError> {
        if self.level()? == 0 { Err(CallError::NoTrashYet) } else { Ok(()) }
    }

    /// Without a trash it is deleted at once.
    pub(crate) async fn discard_volume(
        &self,
        id: Id,
        r: mds::DiscardVolumeRequest,
    ) -> Result<mds::Discarded, CallError> {
        let (path, owner, takes) = (names::path("path", &r.path)?, names::owner(&r.owner)?, r.take);
        self.lead().await?;
        let Some(until_unix_ms) = self.trash_until(&path)? else {
            let request = mds::DeleteVolumeRequest { path, owner };
            let done = if takes {
                self.take_and_delete_volume(id, request).await
            } else {
                self.delete_volume(id, request).await
            };
            return done.map(|_| mds::Discarded::default());
        };
        self.check_trash()?;
        let command = TrashCommand::DiscardVolume { path, owner, takes, until_unix_ms };
        match self.propose(id, Command::Trash(command)).await? {
            Outcome::Volume(info) => {
                if info.attached_by.is_some() {
                    self.hub.ended(info.id, info.epoch);
                }
                // A repeated call did not find the volume, and so not its time.
                let row = self.read(|tx| Ok(tx.get::<DeletedVolumeRow>(&info.id)?))?;
                Ok(mds::Discarded { until_unix_ms: row.map_or(0, |row| row.until_unix_ms) })
            }
            // A folder.
            _ => Ok(mds::Discarded::default()),
        }
    }

    /// Without a trash it is deleted at once.
    pub(crate) async fn discard_snapshot(
        &self,
        id: Id,
        r: mds::DeleteSnapshotRequest,
    ) -> Result<mds::Discarded, CallError> {
        let (path, name) = (names::path("path", &r.path)?, names::snapshot(&r.name)?);
        self.lead().await?;
        let Some(until_unix_ms) = self.trash_until(&path)? else {
            return self.delete_snapshot(id, r).await.map(|_| mds::Discarded::default());
        };
        self.check_trash()?;
        let _turn = self.ops.wait(self.volume_at(&path)?).await;
        self.propose(
            id,
            Command::Trash(TrashCommand::DiscardSnapshot { path, name, until_unix_ms }),
        )
        .await?;
        Ok(mds::Discarded { until_unix_ms })
    }

    pub(crate) async fn list_trash(&self) -> Result<mds::TrashList, CallError> {
        self.lead().await?;
        let held = self.held_by_trash().await?;
        let held_by = |entry| held.as_ref().map(|held| held.get(&entry).copied().unwrap_or(0));
        let items = self.read(|tx| {
            let mut items = vec![];
            for (volume, deleted) in tx.scan::<DeletedVolumeRow>(&(), None, usize::MAX)? {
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
            for (snapshot, deleted) in tx.scan::<DeletedSnapshotRow>(&(), None, usize::MAX)? {
                let row: SnapshotRow = tx.expect(&snapshot)?;
                let of: VolumeRow = tx.expect(&row.volume)?;
                items.push(mds::TrashItem {
                    snapshot: snapshot.0,
                    held_bytes: held_by(TrashEntry::Snapshot(snapshot)),
                    path: namespace::path_of(tx, of.directory, &of.name)?,
                    name: deleted.name,
                    size_bytes: row.size_bytes,
                    deleted_unix_ms: deleted.deleted_unix_ms,
                    until_unix_ms: deleted.until_unix_ms,
                    rolled_back_to: if let DeletedWhy::RolledBack { to } = deleted.why {
                        to
                    } else {
                        String::new()
                    },
                    ..mds::TrashItem::default()
                });
            }
            Ok(items)
        })?;
        Ok(mds::TrashList { items })
    }

    /// Gives something a name again; its path, with the snapshot's name if it is one.
    pub(crate) async fn recover_trash(
        &self,
        id: Id,
        r: mds::RecoverTrashRequest,
    ) -> Result<mds::RecoverTrashReply, CallError> {
        self.lead().await?;
        let command = if r.volume != 0 {
            let path =
                if r.name.is_empty() { String::new() } else { names::path("new path", &r.name)? };
            TrashCommand::RecoverVolume { volume: VolumeId(r.volume), path }
        } else {
            let name = if r.name.is_empty() { String::new() } else { names::snapshot(&r.name)? };
            TrashCommand::RecoverSnapshot {
                snapshot: VolumeSnapshotId(names::id("snapshot", r.snapshot)?),
                name,
            }
        };
        match self.propose(id, Command::Trash(command)).await? {
            Outcome::Volume(info) => {
                Ok(mds::RecoverTrashReply { path: info.path, name: String::new() })
            }
            Outcome::Snapshot(info) => {
                Ok(mds::RecoverTrashReply { path: info.volume_path, name: info.name })
            }
            _ => Err(CallError::Answer(DecodeError::Trailing)),
        }
    }

    /// Deletes something for good; without a number everything that is in the trash.
    pub(crate) async fn purge_trash(
        &self,
        r: mds::PurgeTrashRequest,
    ) -> Result<mds::PurgeTrashReply, CallError> {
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
        // What something else in the trash stands on goes after that, however long the chain is.
        loop {
            let (mut stays, before) = (vec![], purged);
            for command in left {
                match self.propose(None, Command::Trash(command.clone())).await {
                    Ok(_) => purged += 1,
                    Err(CallError::Refused(_)) if everything_goes => stays.push(command),
                    Err(error) => return Err(error),
                }
            }
            left = stays;
            if left.is_empty() || purged == before {
                return Ok(mds::PurgeTrashReply {
                    purged,
                    kept: u32::try_from(left.len()).unwrap_or(u32::MAX),
                });
            }
        }
    }

    /// Deletes for good what has been in the trash for long enough, and earlier when a disk is
    /// full.
    ///
    /// # Errors
    /// Those of the rows; a refusal leaves something for later.
    pub(crate) async fn empty_trash(&self) -> Result<(), CallError> {
        if !self.trash.is_due() {
            return Ok(());
        }
        self.trash.rest(LOOK);
        let (all, now) = (self.read(everything)?, clock::unix_ms());
        let (due, early): (Vec<_>, Vec<_>) =
            all.into_iter().partition(|(_, until, _)| *until <= now);
        let is_early = due.is_empty() && !self.live.full().is_empty();
        let (wanted, most) = if is_early { (early, 1) } else { (due, PURGED_MAX) };
        let mut purged = 0;
        // One that a clone still needs holds up none of the others.
        for (.., purge) in wanted {
            if purged == most {
                break;
            }
            match self.propose(None, Command::Trash(purge.clone())).await {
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
