//! The admins of both sites. They take random steps, while the guest writes and syncs run.
//! Beyond the history, this must hold:
//! - Only a primary takes a writer, and the guest finds it by its disk ids.
//! - Sizes, names, labels and keys follow, and a clone arrives as a clone.
//! - If both sites were written, status says so, and both keep their data until an admin chooses.
//! - If only the promoted site was written, a demotion is enough to fail back.

use super::guest::{Content, Guest, REGION_STRIDE, REGIONS_PER_DISK, Writer};
use super::site::{DATA_KEYS, PEER, POLL, Site, pair, request};
use super::timeline::{Point, Timeline};
use super::{CHUNKSERVERS, Sabotage, WORKERS};
use crate::cluster::Control;
use crate::operator::at_last;
use anyhow::{Context, Result, ensure};
use ogee_client::OpenMode;
use ogee_common::clock;
use ogee_history::Recorder;
use ogee_proto::key::WRAPPED_BYTES;
use ogee_proto::mds::MirrorAction::{Demote, Promote, Rehearse, Resync, Sync};
use ogee_proto::mds::{self as m, MirrorRole, MirrorState};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::time::Duration;
use tokio::time::sleep;

const STEPS: usize = 6;
const WRITER: OpenMode = OpenMode::ReadWrite { steal: true };
/// Bytes per second with which a sync takes about a second.
const THIN_LINK: u64 = 24 << 10;

fn key(fingerprint: u64) -> Option<m::WrappedKey> {
    let wrapped = "ab".repeat(WRAPPED_BYTES);
    Some(m::WrappedKey { name: "main".into(), fingerprint, data_key: DATA_KEYS[1], wrapped })
}

/// The time that the status of a group promises.
fn as_of<'a>(mirrors: impl IntoIterator<Item = &'a m::Mirror>) -> Result<u64> {
    mirrors.into_iter().filter_map(|it| it.as_of_unix_ms).max().context("there is no sync")
}

fn as_of_change([first, second]: &[m::MirrorChange; 2]) -> Result<u64> {
    as_of(first.mirror.iter().chain(&second.mirror))
}

/// Snapshots that a user has taken at the present primary.
struct Saved {
    name: String,
    point: Point,
}

struct Script {
    control: Control,
    rng: StdRng,
    timeline: Timeline,
    sites: [Site; 2],
    primary: usize,
    /// What the VM's definition says.
    disk_ids: [String; 2],
    guest: Option<Guest>,
    saved: Option<Saved>,
    names: u64,
}

/// The whole main of the script's host.
pub(super) async fn run(control: Control, seed: u64) -> Result<()> {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut script = Script {
        timeline: Timeline::new(control.histories.clone())?,
        sites: [Site::connect(&control, 0)?, Site::connect(&control, 1)?],
        control,
        primary: rng.random_range(0..2),
        rng,
        disk_ids: Default::default(),
        guest: None,
        saved: None,
        names: 0,
    };
    pair(&script.control, script.sites.each_ref().map(Site::mds)).await?;
    for site in &script.sites {
        site.limit(THIN_LINK).await?;
    }
    Box::pin(script.create_vm()).await?;
    Box::pin(script.first_copy()).await?;
    for _ in 0..STEPS {
        Box::pin(script.step()).await?;
    }
    script.control.pause_faults(true);
    script.shut_down().await?;
    Box::pin(script.strand_a_worker()).await?;
    Box::pin(script.sync()).await
}

impl Script {
    fn source(&self) -> &Site {
        &self.sites[self.primary]
    }

    fn secondary(&self) -> &Site {
        &self.sites[1 - self.primary]
    }

    fn swap_sites(&mut self) {
        self.primary = 1 - self.primary;
        self.saved = None;
    }

    fn note(&self, step: &'static str) {
        let detail = format!("site {} has layer {}", self.primary, self.timeline.layer());
        self.control.note(step, format_args!("{detail}"));
    }

    fn sabotage(&self, what: Sabotage) {
        what.apply(&self.control);
    }

    fn new_name(&mut self) -> String {
        self.names += 1;
        format!("n{}", self.names)
    }

    async fn pause(&mut self, millis_max: u64) {
        sleep(Duration::from_millis(self.rng.random_range(0..millis_max))).await;
    }

    /// The first disk is a clone of a snapshot, and the second one of a live, encrypted volume.
    async fn create_vm(&mut self) -> Result<()> {
        let mds = self.source().mds().clone();
        let create = |path: &str, key| m::CreateVolumeRequest {
            path: path.into(),
            size_bytes: 3 * REGION_STRIDE,
            create_parents: true,
            key,
            ..Default::default()
        };
        mds.create_volume(create("template", None)).await?;
        mds.create_volume(create("vm/seed", key(1))).await?;
        let writer = self.writer(&["template", "vm/seed"].map(String::from)).await?;
        writer.fill().await?;
        writer.disks.detach().await?;
        mds.create_snapshot(m::CreateSnapshotRequest {
            path: "template".into(),
            name: "v1".into(),
        })
        .await?;
        for (disk, (path, snapshot)) in
            [("template", "v1"), ("vm/seed", "")].into_iter().enumerate()
        {
            let clone = m::CloneVolumeRequest {
                path: path.into(),
                source_snapshot: snapshot.into(),
                new_path: format!("vm/disk{disk}"),
                create_parents: true,
                ..Default::default()
            };
            let made = mds.clone_volume(clone).await?;
            self.disk_ids[disk] = format!("disk:{:016x}-{}", made.cluster, made.id);
        }
        // Both parents may travel: one is shared, and the other was in the selected folder.
        let share =
            m::ShareSnapshotRequest { path: "template".into(), name: "v1".into(), shared: true };
        mds.share_snapshot(share).await?;
        mds.delete_volume(m::DeleteVolumeRequest { path: "vm/seed".into() }).await?;
        Ok(())
    }

    async fn first_copy(&mut self) -> Result<()> {
        let mds = self.source().mds().clone();
        let together = self.rng.random_bool(0.5);
        let flatten_clones = self.rng.random_bool(0.3);
        if !together {
            let id = "0b5c7a52-5f0e-4d3c-9a55-0d6f1c1e7a10".into();
            let vm = m::Owner { kind: m::OwnerKind::Vm.into(), id, name: "vm".into() };
            for path in self.disk_ids.clone() {
                let to = Some(vm.clone());
                mds.hand_over_volume(m::HandOverVolumeRequest { path, to, only_if_free: true })
                    .await?;
            }
        }
        self.boot().await?;
        self.save().await?;
        mds.create_policy(m::PolicySpec {
            name: "dr".into(),
            filter: Some(m::VolumeFilter { folders: vec!["vm".into()], ..Default::default() }),
            together,
            mirror: Some(m::MirrorSpec { peer: PEER.into(), interval_seconds: 10, flatten_clones }),
            ..Default::default()
        })
        .await?;
        self.control.pause_faults(false);
        self.note("first copy");
        if self.rng.random_bool(0.3) {
            self.pause(4_000).await;
            self.sabotage(Sabotage::Cut);
        }
        let has_sync = |all: &[m::Mirror]| all.iter().any(|it| it.as_of_unix_ms.is_some());
        self.secondary().until("the first sync", has_sync).await?;
        for path in self.secondary().ids().await? {
            let is_clone = self.secondary().stat(&path).await?.parent_volume != 0;
            ensure!(is_clone != flatten_clones, "{path} has arrived as a clone: {is_clone}");
        }
        self.look().await
    }

    async fn writer(&self, names: &[String; 2]) -> Result<Writer> {
        let disks = self.source().open(names, WRITER).await?;
        Ok(Writer { disks, recorder: self.timeline.recorder.clone(), layer: self.timeline.layer() })
    }

    async fn boot(&mut self) -> Result<()> {
        if self.guest.is_none() {
            let writer = self.writer(&self.disk_ids).await?;
            self.timeline.read(writer.layer, &writer.disks).await?;
            self.guest = Some(writer.boot(self.rng.random()).await?);
        }
        Ok(())
    }

    async fn shut_down(&mut self) -> Result<()> {
        let Some(guest) = self.guest.take() else { return Ok(()) };
        guest.shut_down().await
    }

    async fn step(&mut self) -> Result<()> {
        if self.rng.random_bool(0.8) {
            self.boot().await?;
        }
        if self.rng.random_bool(0.7) {
            Box::pin(self.disturb_a_sync()).await?;
        }
        match self.rng.random_range(0..14) {
            0 => Box::pin(self.sync()).await,
            1..=3 => Box::pin(self.alter()).await,
            4..=6 if self.saved.is_some() => Box::pin(self.roll_back()).await,
            4..=6 => Box::pin(self.save()).await,
            7 => Box::pin(self.rehearse()).await,
            8 => Box::pin(self.call_off_a_failover()).await,
            9..=10 => Box::pin(self.planned_failover()).await,
            _ => Box::pin(self.forced_failover()).await,
        }
    }

    /// Asks for a sync, and mostly returns while that is half copied.
    async fn disturb_a_sync(&mut self) -> Result<()> {
        self.note("sync");
        if let Some(guest) = &self.guest {
            guest.writer.fill().await?;
        }
        at_last(|| self.secondary().mds().change_mirrors(request(Sync, false))).await?;
        for _ in 0..10 {
            if self.secondary().mirrors().await?.iter().any(|it| it.total_bytes > 0) {
                break;
            }
            sleep(POLL).await;
        }
        self.pause(1_000).await;
        match self.rng.random_range(0..20) {
            site @ 0..=1 => self.sabotage(Sabotage::Kill(site)),
            2..=7 => self.sabotage(Sabotage::Cut),
            8 => {
                let bandwidth = THIN_LINK * self.rng.random_range(0..3);
                self.secondary().limit(bandwidth).await?;
            }
            _ => {}
        }
        self.pause(100).await;
        self.look().await
    }

    /// The other worker must take over. That takes long, so few worlds try it.
    async fn strand_a_worker(&mut self) -> Result<()> {
        let unreachable = match self.rng.random_range(0..12) {
            0..=1 => WORKERS[0][0],
            2 if self.primary == 0 => CHUNKSERVERS[1],
            _ => return Ok(()),
        };
        self.sabotage(Sabotage::Strand(unreachable));
        self.boot().await?;
        self.shut_down().await
    }

    /// Reads the secondary, with no sync ending in between.
    async fn read_secondary(&self) -> Result<(Content, u64)> {
        let site = self.secondary();
        let ids = site.ids().await?;
        ensure!(site.open(&ids, WRITER).await.is_err(), "a secondary takes a writer");
        loop {
            let before = site.mirrors().await?;
            let read = async { site.open(&ids, OpenMode::ReadOnly).await?.content().await }.await;
            let after = site.mirrors().await?;
            if (0..2).all(|disk| before[disk].snapshot == after[disk].snapshot) {
                return Ok((read?, as_of(&after)?));
            }
        }
    }

    async fn look(&self) -> Result<()> {
        let (content, as_of) = self.read_secondary().await?;
        self.timeline.copy(content, as_of).map(drop)
    }

    /// Afterwards the secondary has everything from before.
    async fn sync(&mut self) -> Result<()> {
        self.note("sync");
        let asked = clock::unix_ms();
        let site = self.rng.random_range(0..2);
        self.sites[site].change(request(Sync, false)).await?;
        let (content, as_of) = self.read_secondary().await?;
        self.timeline.copy(content, as_of.max(asked))?;
        let traits = |it: m::Volume| (it.path, it.size_bytes, it.labels, it.key);
        for (disk, copy) in self.secondary().ids().await?.into_iter().enumerate() {
            let original = traits(self.source().stat(&self.disk_ids[disk]).await?);
            let copy = traits(self.secondary().stat(&copy).await?);
            ensure!(original == copy, "{original:?} has arrived as {copy:?}");
        }
        Ok(())
    }

    async fn alter(&mut self) -> Result<()> {
        let name = self.new_name();
        let path = self.disk_ids[self.rng.random_range(0..2)].clone();
        let m::Volume { id, size_bytes, key: old_key, .. } = self.source().stat(&path).await?;
        let mds = self.source().mds().clone();
        match self.rng.random_range(0..6) {
            0 => {
                self.note("rename");
                let new_path = format!("vm/{name}");
                let request = m::RenameVolumeRequest { path, new_path, create_parents: true };
                at_last(|| mds.rename_volume(request.clone())).await?;
            }
            1 => {
                self.note("label");
                let set = [("release".to_owned(), name)].into();
                let request = m::SetLabelsRequest { path, set, ..Default::default() };
                at_last(|| mds.set_labels(request.clone())).await?;
            }
            2 => {
                self.note("flatten");
                let request = m::FlattenVolumeRequest { path, cancel: false };
                at_last(|| mds.flatten_volume(request.clone())).await?;
            }
            3 if old_key.is_some() => {
                self.note("rekey");
                let request = m::RekeyVolumeRequest { volume: id, key: key(self.names + 1) };
                at_last(|| mds.rekey_volume(request.clone())).await?;
            }
            _ => {
                self.note("grow");
                let largest = u64::from(REGIONS_PER_DISK) * REGION_STRIDE;
                let size_bytes = largest.min(size_bytes + REGION_STRIDE);
                let request = m::ExtendVolumeRequest { path, size_bytes };
                at_last(|| mds.extend_volume(request.clone())).await?;
            }
        }
        Ok(())
    }

    async fn save(&mut self) -> Result<()> {
        self.note("snapshot");
        let name = self.new_name();
        let asked = clock::unix_ms();
        let member = |path| m::CreateSnapshotRequest { path, name: name.clone() };
        let group =
            m::CreateSnapshotGroupRequest { members: self.disk_ids.clone().map(member).into() };
        let site = self.source();
        let made = at_last(|| site.mds().create_snapshot_group(group.clone())).await?.snapshots;
        let names = [0, 1].map(|disk| format!("{}@{name}", made[disk].volume_path));
        let content = site.open(&names, OpenMode::ReadOnly).await?.content().await?;
        self.saved = Some(Saved { name, point: self.timeline.copy(content, asked)? });
        Ok(())
    }

    async fn roll_back(&mut self) -> Result<()> {
        self.note("rollback");
        self.shut_down().await?;
        let Saved { name, point } = self.saved.as_ref().context("a snapshot")?;
        let member =
            |path| m::RollbackVolumeRequest { path, snapshot: name.clone(), detach: false };
        let group = m::RollbackVolumesRequest { members: self.disk_ids.clone().map(member).into() };
        at_last(|| self.source().mds().rollback_volumes(group.clone())).await?;
        self.timeline.fork(point.clone())
    }

    /// Nothing that it writes may ever show in the VM.
    async fn rehearse(&mut self) -> Result<()> {
        self.note("rehearsal");
        let request = m::ChangeMirrorsRequest { name: self.new_name(), ..request(Rehearse, false) };
        let changes = self.secondary().change(request).await?;
        let as_of = as_of_change(&changes)?;
        let disks = self.secondary().open(&changes.map(|it| it.made), WRITER).await?;
        self.timeline.copy(disks.content().await?, as_of)?;
        let outsider = Writer { disks, recorder: Recorder::in_memory(2), layer: u64::MAX };
        outsider.fill().await?;
        outsider.disks.detach().await
    }

    /// The secondary may already count the VM as handed over.
    async fn call_off_a_failover(&mut self) -> Result<()> {
        self.note("demotion undone");
        self.shut_down().await?;
        self.source().change(request(Demote, false)).await?;
        self.pause(4_000).await;
        self.source().change(request(Promote, true)).await?;
        self.boot().await?;
        self.pause(1_000).await;
        self.look().await
    }

    async fn planned_failover(&mut self) -> Result<()> {
        self.note("planned failover");
        if self.rng.random_bool(0.7) {
            self.shut_down().await?;
        }
        self.source().change(request(Demote, self.guest.is_some())).await?;
        let writer = self.writer(&self.disk_ids).await;
        ensure!(writer.is_err(), "a demoted volume takes a writer");
        self.secondary().change(request(Promote, false)).await?;
        if let Some(guest) = self.guest.take() {
            guest.until_fenced().await?;
        }
        self.swap_sites();
        self.read_site(self.primary, self.timeline.layer()).await?;
        if self.rng.random_bool(0.7) {
            self.boot().await?;
        }
        self.until_following().await?;
        self.look().await
    }

    /// Reads a site that must have all writes of `layer`.
    async fn read_site(&self, site: usize, layer: u64) -> Result<Content> {
        let site = &self.sites[site];
        self.timeline.read(layer, &site.open(&site.ids().await?, OpenMode::ReadOnly).await?).await
    }

    async fn until_following(&self) -> Result<()> {
        let follows = |all: &[m::Mirror]| all.iter().all(|it| it.role() == MirrorRole::Secondary);
        self.secondary().until("the demoted site to follow", follows).await
    }

    /// The old primary lives on, and its guest may too.
    async fn forced_failover(&mut self) -> Result<()> {
        self.note("forced failover");
        let is_idle = self.rng.random_bool(0.25);
        if is_idle {
            self.shut_down().await?;
            self.sync().await?;
        }
        if self.rng.random_bool(0.7) {
            self.sabotage(Sabotage::Part);
        }
        let as_of = as_of_change(&self.secondary().change(request(Promote, true)).await?)?;
        let old_layer = self.timeline.layer();
        let old_guest = self.guest.take();
        self.swap_sites();
        let promoted = self.source().open(&self.disk_ids, OpenMode::ReadOnly).await?;
        let point = self.timeline.copy(promoted.content().await?, as_of)?;
        self.timeline.fork(point.clone())?;
        self.boot().await?;
        self.pause(1_000).await;
        self.sabotage(Sabotage::Rejoin);
        if let Some(guest) = old_guest {
            guest.shut_down().await?;
        }
        if is_idle {
            self.note("failback without a choice");
            self.secondary().change(request(Demote, false)).await?;
            self.until_following().await?;
            return self.sync().await;
        }
        if self.read_site(1 - self.primary, old_layer).await? == point.content {
            let disks = self.secondary().open(&self.disk_ids, WRITER).await?;
            let late = Writer { disks, recorder: self.timeline.recorder.clone(), layer: old_layer };
            late.fill().await?;
            late.disks.detach().await?;
        }
        Box::pin(self.end_split_brain(old_layer)).await
    }

    /// The site that counts as the secondary has written `losing_layer`.
    async fn end_split_brain(&mut self, mut losing_layer: u64) -> Result<()> {
        self.note("split brain");
        let is_split =
            |all: &[m::Mirror]| all.iter().any(|it| it.state() == MirrorState::SplitBrain);
        for site in &self.sites {
            site.until("status to report the split brain", is_split).await?;
        }
        if self.rng.random_bool(0.3) {
            self.note("the old primary wins");
            self.shut_down().await?;
            self.swap_sites();
            let content = self.read_site(self.primary, losing_layer).await?;
            let point = self.timeline.snapshot_of(losing_layer, content, clock::unix_ms())?;
            losing_layer = self.timeline.layer();
            self.timeline.fork(point)?;
        }
        self.secondary().change(request(Demote, false)).await?;
        // Time to overwrite it, if anything would.
        self.pause(4_000).await;
        self.read_site(1 - self.primary, losing_layer).await?;
        let changes = self.secondary().change(request(Resync, false)).await?;
        self.until_following().await?;
        self.sync().await?;
        let ids = self.secondary().ids().await?;
        let names = [
            self.secondary().kept_by(&changes[0], &ids[0]).await?,
            self.secondary().kept_by(&changes[1], &ids[1]).await?,
        ];
        let kept = self.secondary().open(&names, OpenMode::ReadOnly).await?;
        self.timeline.read(losing_layer, &kept).await.map(drop)
    }
}
