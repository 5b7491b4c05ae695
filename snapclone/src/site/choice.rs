//! Chooses the volumes to restore, their names, and a backup for each.
//!
//! Invariants: a volume is treated as deleted only if it is missing from a site record that is
//! newer than all its backups. No volume is restored from a backup other than its newest without a
//! [`SiteNote`].

use super::note::SiteNote;
use super::settings::VolumeSettings;
use super::survey::{BackupState, Survey};
use crate::error::Result;
use crate::index::{BackupId, BackupReason, Index};
use crate::layout::BackupKey;
use futures_util::{StreamExt, TryStreamExt, stream};
use ogee_common::limits::NAME_BYTES_MAX;
use ogee_common::name::is_staging;
use ogee_common::owner::{Owner, OwnerKind};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Indexes that are read at once.
const READS_PARALLEL: usize = 32;

/// A volume that will be restored.
#[derive(Debug, Clone)]
pub(super) struct Chosen {
    pub path: String,
    pub settings: VolumeSettings,
    pub backup: Arc<Index>,
    /// When it had this path and these settings.
    pub seen_unix_ms: u64,
    /// The volume's newest backup, even if that is damaged.
    newest: BackupId,
    newest_is_good: bool,
    /// The site record knows of a still newer backup, which is no longer in the repository.
    newer_is_gone: bool,
}

impl Chosen {
    fn vm(&self) -> Option<&Owner> {
        self.settings.owner.as_ref().filter(|owner| owner.kind == OwnerKind::Vm)
    }

    /// Whether this volume should give up a newer backup in order to be restored to the same
    /// consistency point as `other`.
    fn follows(&self, other: &Self) -> bool {
        let by_policy = |volume: &Self| matches!(volume.backup.reason, BackupReason::Policy(_));
        self.vm().zip(other.vm()).is_some_and(|(own, other)| own.is(other))
            || (by_policy(other) && !by_policy(self))
    }
}

/// The decisions about a cluster's volumes. The keys are their ids in that cluster.
#[derive(Debug, Default)]
pub(super) struct Choice {
    pub volumes: BTreeMap<u64, Chosen>,
    /// The volumes that were not deleted but cannot be restored, with the reasons.
    pub missing: BTreeMap<u64, SiteNote>,
    /// Deleted volumes that still have backups.
    pub deleted: usize,
    pub notes: Vec<SiteNote>,
}

enum Fate {
    Restored(Box<Chosen>),
    Missing(SiteNote),
    Deleted,
}

impl Choice {
    /// Gives each volume its newest backup whose group is complete.
    pub(super) async fn make(survey: &Survey) -> Result<Self> {
        let ids: BTreeSet<u64> =
            survey.backups.keys().chain(survey.recorded.keys()).copied().collect();
        let fates = stream::iter(&ids).map(|id| fate(survey, *id)).buffered(READS_PARALLEL);
        let fates: Vec<Fate> = fates.try_collect().await?;
        let mut choice = Self::default();
        for (id, fate) in ids.into_iter().zip(fates) {
            match fate {
                Fate::Restored(chosen) => drop(choice.volumes.insert(id, *chosen)),
                Fate::Missing(note) => drop(choice.missing.insert(id, note)),
                Fate::Deleted => choice.deleted += usize::from(!survey.of(id).is_empty()),
            }
        }
        let complete = stream::iter(choice.volumes.keys()).map(|id| choice.complete(survey, *id));
        let complete: Vec<_> = complete.buffered(READS_PARALLEL).try_collect().await?;
        for (volume, backup) in choice.volumes.values_mut().zip(complete) {
            volume.backup = backup.unwrap_or_else(|| volume.backup.clone());
        }
        choice.make_names_unique();
        Ok(choice)
    }

    /// A volume's newest good backup for whose consistency point all other volumes of the group
    /// have a good backup too.
    async fn complete(&self, survey: &Survey, id: u64) -> Result<Option<Arc<Index>>> {
        'backups: for entry in survey.of(id) {
            let BackupState::Good(backup) = survey.state(&entry.key).await? else { continue };
            for member in self.members(&backup) {
                if survey.good(member, |key| key.point == entry.key.point).await?.is_none() {
                    continue 'backups;
                }
            }
            return Ok(Some(backup));
        }
        Ok(None)
    }

    /// The volumes of a backup's group that will be restored.
    fn members(&self, backup: &Index) -> Vec<u64> {
        let all = backup.group.iter().flat_map(|group| &group.members).map(|disk| disk.volume.0);
        all.filter(|id| self.volumes.contains_key(id)).collect()
    }

    /// Chooses older backups where needed, so that the volumes of a group are restored to one
    /// consistency point. Volumes that are already `restored` keep their backups, and determine the
    /// point for the others.
    pub(super) async fn align(
        &mut self,
        survey: &Survey,
        restored: &BTreeMap<u64, BackupId>,
    ) -> Result<()> {
        for (id, backup) in restored {
            if let Some(backup) = survey.good(*id, |key| key.id == *backup).await? {
                self.volumes.entry(*id).and_modify(|volume| volume.backup = backup);
            }
        }
        let mut order: Vec<u64> = self.volumes.keys().copied().collect();
        order.sort_by_key(|id| Reverse((restored.contains_key(id), self.volumes[id].backup.key())));
        let mut settled: BTreeSet<u64> = restored.keys().copied().collect();
        for id in order {
            let leader = self.volumes[&id].clone();
            let point = leader.backup.key().point;
            for member in self.members(&leader.backup) {
                let volume = self.volumes.get_mut(&member).expect("members come back");
                if (member == id || restored.contains_key(&id) || volume.follows(&leader))
                    && let Some(backup) = survey.good(member, |key| key.point == point).await?
                    && settled.insert(member)
                {
                    volume.backup = backup;
                }
            }
        }
        self.note_backups();
        self.note_split_vms();
        Ok(())
    }

    fn note_backups(&mut self) {
        for Chosen { path, backup, newest, newest_is_good, newer_is_gone, .. } in
            self.volumes.values()
        {
            let path = path.clone();
            let unix_ms = backup.snapshot_unix_ms;
            self.notes.push(match (backup.id == *newest, newest_is_good) {
                _ if *newer_is_gone => SiteNote::NewestGone { path, unix_ms },
                (true, true) if backup.reason != BackupReason::Parent => continue,
                (true, true) => SiteNote::AsItsClonesSawIt { path, unix_ms },
                (true, false) => SiteNote::MarkedDamaged { path, backup: backup.id },
                (false, true) => SiteNote::NotTheNewest { path, unix_ms, newest: *newest },
                (false, false) => SiteNote::NewestDamaged { path, unix_ms, newest: *newest },
            });
        }
    }

    fn note_split_vms(&mut self) {
        let mut first_points = BTreeMap::new();
        let mut split = BTreeSet::new();
        for volume in self.volumes.values() {
            let Some(vm) = volume.vm() else { continue };
            let point = volume.backup.key().point;
            if first_points.insert(&vm.id, point).is_some_and(|other| other != point || point == 0)
            {
                split.insert(vm.name.clone());
            }
        }
        self.notes.extend(split.into_iter().map(|vm| SiteNote::SplitVm { vm }));
    }

    /// Renames volumes whose paths collide. If a folder needs the path, the folder gets it;
    /// otherwise the volume that had it last does. The other volumes get their disk id as a suffix.
    /// They are still restored, because the repository does not show whether they were renamed or
    /// deleted.
    fn make_names_unique(&mut self) {
        let folders = self.volumes.values().flat_map(|volume| folders_of(&volume.path));
        let mut taken: BTreeSet<String> = folders.map(str::to_owned).collect();
        let mut volumes: Vec<_> = self.volumes.values_mut().rev().collect();
        volumes.sort_by_key(|volume| Reverse(volume.seen_unix_ms));
        for volume in volumes.into_iter().filter(|volume| !taken.insert(volume.path.clone())) {
            let was = volume.path.clone();
            let suffix = format!("-{}", volume.backup.disk);
            let room = was.rfind('/').map_or(0, |slash| slash + 1) + NAME_BYTES_MAX - suffix.len();
            volume.path = format!("{}{suffix}", was.get(..room).unwrap_or(&was));
            self.notes.push(SiteNote::NameReused { was, path: volume.path.clone() });
        }
    }
}

/// The folders above a path: for `a/b/c`, these are `a` and `a/b`.
pub(super) fn folders_of(path: &str) -> impl Iterator<Item = &str> {
    path.match_indices('/').map(|(slash, _)| &path[..slash])
}

/// Decides whether one volume is restored and from which backup, without regard to the volumes that
/// were backed up with it. Its name comes from the site record or its backup, whichever is newer.
async fn fate(survey: &Survey, id: u64) -> Result<Fate> {
    let recorded = survey.recorded.get(&id).filter(|volume| !volume.settings.is_deleted);
    let recorded_unix_ms = survey.record.taken_unix_ms;
    let mut newest = None;
    for entry in survey.of(id) {
        let unix_ms = entry.credible_unix_ms();
        if recorded.is_none() && newest.is_none() && unix_ms < recorded_unix_ms {
            break;
        }
        let index = match survey.state(&entry.key).await? {
            BackupState::Good(index) | BackupState::Marked(index) => index,
            BackupState::Removed => continue,
            BackupState::Damaged => {
                newest.get_or_insert(entry.key);
                continue;
            }
        };
        let (path, settings, seen_unix_ms) = match recorded.filter(|_| unix_ms < recorded_unix_ms) {
            Some(volume) => (volume.path.clone(), volume.settings.clone(), recorded_unix_ms),
            None => (index.volume.clone(), index.settings.clone(), unix_ms),
        };
        if settings.is_deleted || is_staging(&path) {
            return Ok(Fate::Deleted);
        }
        let BackupKey { id: newest, snapshot_unix_ms, .. } = newest.unwrap_or(entry.key);
        let newer_is_gone =
            recorded.is_some_and(|volume| volume.backup_unix_ms > Some(snapshot_unix_ms));
        let good = survey.good(id, |_| true).await?;
        let newest_is_good = good.as_ref().is_some_and(|good| good.id == newest);
        let backup = good.unwrap_or(index);
        let chosen =
            Chosen { path, settings, backup, seen_unix_ms, newest, newest_is_good, newer_is_gone };
        return Ok(Fate::Restored(Box::new(chosen)));
    }
    Ok(match (recorded.map(|volume| volume.path.clone()), newest) {
        (None, None) => Fate::Deleted,
        (Some(path), None) if recorded.is_some_and(|volume| volume.backup_unix_ms.is_some()) => {
            Fate::Missing(SiteNote::AllGone { path })
        }
        (Some(path), None) => Fate::Missing(SiteNote::NoBackup { path }),
        (path, Some(key)) => Fate::Missing(SiteNote::AllDamaged {
            path: path.unwrap_or_else(|| key.disk.to_string()),
        }),
    })
}
