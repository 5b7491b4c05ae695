//! Compares every snapshot and every backup with the timeline of its VM, whoever has created it.
//!
//! The audit finds the copies by listing them, so it also covers those of policies and mirrors. It
//! remembers their contents, because a copy must never change, and because actions such as a
//! rollback need to know what to expect.

use super::content::Content;
use super::operator::{Operator, POLL};
use super::timeline::Observation;
use crate::cluster::wrapping_key;
use crate::operator::at_last;
use anyhow::{Context, Result, ensure};
use futures_util::future::join_all;
use ogee_client::encryption::Keyring;
use ogee_client::{IoError, IoErrorKind, OpenError, OpenMode, Volume};
use ogee_common::clock::{self, Instant};
use ogee_common::name::{VolumeRef, id_text};
use ogee_proto::mds as m;
use ogee_snapclone::{BackupDevice, Index, Scope, Start};
use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;

#[derive(Debug, Clone)]
pub(super) struct KnownSnapshot {
    pub(super) vm: usize,
    pub(super) site: usize,
    pub(super) disk: usize,
    pub(super) listed: m::Snapshot,
    pub(super) content: Rc<Content>,
}

#[derive(Debug, Clone)]
pub(super) struct KnownBackup {
    pub(super) vm: usize,
    pub(super) disk: usize,
    pub(super) index: Index,
    pub(super) content: Rc<Content>,
}

#[derive(Default)]
pub(super) struct Audit {
    /// By site and id, including the snapshots that have since been deleted.
    snapshots: BTreeMap<(usize, u64), KnownSnapshot>,
    pub(super) backups: Vec<KnownBackup>,
    /// For each site, the highest snapshot id that has been seen, and when it was seen.
    newest_ids: BTreeMap<usize, (u64, Instant)>,
}

impl Audit {
    fn note_id(&mut self, site: usize, id: u64) {
        if self.newest_ids.get(&site).is_none_or(|(newest, _)| id > *newest) {
            self.newest_ids.insert(site, (id, clock::now()));
        }
    }

    /// The ids that the recent snapshots of a site probably have, given that ids count up.
    fn recent_ids(&self, site: usize) -> Range<u64> {
        const MARGIN: u64 = 12;
        const IDS_PER_SECOND: u64 = 2;
        let Some((newest, seen)) = self.newest_ids.get(&site) else { return 1..MARGIN };
        let end = newest + MARGIN + IDS_PER_SECOND * seen.elapsed().as_secs();
        newest.saturating_sub(MARGIN).max(1)..end
    }
}

/// The disks and contents of some snapshots.
pub(super) fn observations(snapshots: &[KnownSnapshot]) -> Vec<Observation> {
    snapshots.iter().map(|known| (known.disk, known.content.clone())).collect()
}

impl Operator {
    /// Checks the snapshots and backups that have appeared since the last call.
    pub(super) async fn audit_new_copies(&mut self) -> Result<()> {
        for vm in self.live_vms() {
            for site in 0..self.clients.len() {
                self.snapshots_of(vm, site).await?;
            }
        }
        self.audit_new_backups().await
    }

    /// The present snapshots of a VM at one site. Those that are new are checked.
    pub(super) async fn snapshots_of(
        &mut self,
        vm: usize,
        site: usize,
    ) -> Result<Vec<KnownSnapshot>> {
        let mut present = vec![];
        for (disk, volume) in self.vms[vm].volumes[site].clone().into_iter().enumerate() {
            for listed in self.list_snapshots(site, volume).await? {
                if let Some(known) = self.audit.snapshots.get(&(site, listed.id)) {
                    present.push(KnownSnapshot { listed, ..known.clone() });
                } else if let Some(content) = self.read_snapshot(site, &listed).await? {
                    let known = KnownSnapshot { vm, site, disk, listed, content };
                    self.audit_snapshot(&known)?;
                    present.push(known);
                }
            }
        }
        Ok(present)
    }

    async fn list_snapshots(&self, site: usize, volume: u64) -> Result<Vec<m::Snapshot>> {
        let mds = self.mds(site);
        let request = m::ListSnapshotsRequest { path: id_text(volume) };
        let mut all = at_last(|| mds.list_snapshots(request.clone())).await?.snapshots;
        all.retain(|snapshot| snapshot.ready);
        Ok(all)
    }

    /// Returns `None` if the snapshot has been deleted since it was listed, as retention may do.
    async fn read_snapshot(
        &self,
        site: usize,
        listed: &m::Snapshot,
    ) -> Result<Option<Rc<Content>>> {
        let name = VolumeRef::parse(&format!("{}@{}", id_text(listed.volume), id_text(listed.id)))?;
        let read = loop {
            match Volume::open(&self.clients[site], &name, OpenMode::ReadOnly).await {
                Ok(volume) => break Content::read(&volume).await,
                Err(OpenError::Attach { source, .. }) if source.kind.passes() => {
                    tokio::time::sleep(POLL).await;
                }
                Err(error) => break Err(error.into()),
            }
        };
        if read.is_err()
            && self.list_snapshots(site, listed.volume).await?.iter().all(|it| it.id != listed.id)
        {
            return Ok(None);
        }
        self.control.histories.count(0, 1);
        Ok(Some(Rc::new(read.with_context(|| describe(site, listed))?)))
    }

    fn audit_snapshot(&mut self, new: &KnownSnapshot) -> Result<()> {
        let mut group = vec![new.clone()];
        let is_sibling = |other: &&KnownSnapshot| {
            new.listed.group != 0
                && (other.vm, other.site, other.listed.group)
                    == (new.vm, new.site, new.listed.group)
        };
        group.extend(self.audit.snapshots.values().filter(is_sibling).cloned());
        self.audit.note_id(new.site, new.listed.id);
        self.audit.snapshots.insert((new.site, new.listed.id), new.clone());
        let timeline = self.vms[new.vm].guest.timeline.borrow();
        let checked = timeline.require_state(&observations(&group), 0);
        checked.with_context(|| describe(new.site, &new.listed))
    }

    /// Reads all snapshots of a VM again, and fails if one of them has changed.
    pub(super) async fn audit_again(&mut self, vm: usize) -> Result<()> {
        for site in 0..self.clients.len() {
            for known in self.snapshots_of(vm, site).await? {
                if let Some(content) = self.read_snapshot(site, &known.listed).await? {
                    let changed = || format!("{} has changed", describe(site, &known.listed));
                    content.require(&known.content).with_context(changed)?;
                }
            }
        }
        Ok(())
    }

    /// Checks the recent snapshots of a volume that no listing shows, such as those that a mirror
    /// keeps as the base for a failback. They can only be found by trying their ids.
    pub(super) async fn audit_hidden_snapshots(
        &mut self,
        vm: usize,
        site: usize,
        volume: u64,
    ) -> Result<()> {
        let disk = self.vms[vm].volumes[site].iter().position(|id| *id == volume);
        let disk = disk.context("the volume belongs to another VM")?;
        let ids = self.audit.recent_ids(site);
        let unlisted = ids.filter(|id| !self.audit.snapshots.contains_key(&(site, *id)));
        let client = &self.clients[site];
        let probe = |id| async move {
            let name = VolumeRef::parse(&format!("{}@{}", id_text(volume), id_text(id))).ok()?;
            let snapshot = Volume::open(client, &name, OpenMode::ReadOnly).await.ok()?;
            Some((id, Content::read(&snapshot).await))
        };
        for (id, read) in join_all(unlisted.map(probe)).await.into_iter().flatten() {
            self.audit.note_id(site, id);
            let is_released = |error: &anyhow::Error| {
                error.downcast_ref::<IoError>().is_some_and(|it| it.kind == IoErrorKind::Gone)
            };
            if !read.as_ref().is_err_and(is_released) {
                self.control.count("(hidden snapshot)");
                let timeline = self.vms[vm].guest.timeline.borrow();
                let checked = timeline.require_state(&[(disk, Rc::new(read?))], 0);
                checked.with_context(|| format!("hidden snapshot {id} at site {site}"))?;
            }
        }
        Ok(())
    }

    /// The backups that are in the repository now. A seed without backups has no repository.
    async fn list_backups(&self) -> Result<Vec<Index>> {
        if !self.mix.has(super::Feature::Backups) {
            return Ok(vec![]);
        }
        let repository = self.control.repository().open().await?;
        let mut indexes = vec![];
        for entry in repository.entries(&Scope::All, Start::Newest, 1000).await? {
            indexes.extend(repository.index(entry.key.id).await?);
        }
        Ok(indexes)
    }

    async fn read_backup(&self, index: &Index) -> Result<Content> {
        let repository = self.control.repository().open().await?;
        let keys = Keyring::default().with(wrapping_key());
        let device = BackupDevice::open(repository, index.clone(), &keys).await?;
        self.control.histories.count(0, 1);
        Content::read(&device).await.with_context(|| format!("read backup {}", index.id))
    }

    async fn audit_new_backups(&mut self) -> Result<()> {
        for index in self.list_backups().await? {
            if self.audit.backups.iter().any(|known| known.index.id == index.id) {
                continue;
            }
            // The parent of a clone is backed up too, and has no path if it was deleted.
            let Some((vm, disk)) = self.disk_at(&index.volume) else { continue };
            let content = Rc::new(self.read_backup(&index).await?);
            let is_sibling = |other: &&KnownBackup| {
                index.group.is_some() && other.vm == vm && other.index.group == index.group
            };
            let siblings = self.audit.backups.iter().filter(is_sibling);
            let mut group = Vec::from_iter(siblings.map(|it| (it.disk, it.content.clone())));
            group.push((disk, content.clone()));
            let checked = self.vms[vm].guest.timeline.borrow().require_state(&group, 0);
            checked.with_context(|| format!("backup {} of {}", index.id, index.volume))?;
            self.audit.backups.push(KnownBackup { vm, disk, index, content });
        }
        Ok(())
    }

    /// The VM and the disk that a volume's path belongs to. A rename only appends to the path.
    fn disk_at(&self, path: &str) -> Option<(usize, usize)> {
        self.vms.iter().enumerate().find_map(|(number, vm)| {
            let disk = (0..vm.disks().len()).find(|disk| path.starts_with(&vm.path_of(*disk)))?;
            Some((number, disk))
        })
    }

    /// Fails unless each disk of a VM has a backup with all writes from before `since_ms`.
    pub(super) async fn require_backup(&mut self, vm: usize, since_ms: u64) -> Result<()> {
        self.audit_new_backups().await?;
        let timeline = self.vms[vm].guest.timeline.borrow();
        for disk in 0..self.vms[vm].disks().len() {
            let is_recent = |known: &KnownBackup| {
                (known.vm, known.disk) == (vm, disk)
                    && timeline.require_state(&[(disk, known.content.clone())], since_ms).is_ok()
            };
            ensure!(self.audit.backups.iter().any(is_recent), "disk {disk} has no recent backup");
        }
        Ok(())
    }

    /// Reads all backups again. Only those that a policy has made may have disappeared.
    pub(super) async fn audit_backups_again(&mut self) -> Result<()> {
        self.audit_new_backups().await?;
        let present = self.list_backups().await?;
        for KnownBackup { index, content, .. } in &self.audit.backups {
            if present.iter().any(|other| other.id == index.id) {
                let checked = self.read_backup(index).await?.require(content);
                checked.with_context(|| format!("backup {} has changed", index.id))?;
            } else {
                ensure!(index.retention.is_some(), "backup {} has disappeared", index.id);
            }
        }
        Ok(())
    }
}

fn describe(site: usize, snapshot: &m::Snapshot) -> String {
    format!("snapshot {}, {}@{}, at site {site}", snapshot.id, snapshot.volume_path, snapshot.name)
}
