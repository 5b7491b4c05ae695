//! The guests and the operator of a lazy world. They take random steps, one at a time, while
//! prefetches, copy-ups, hydration, merges and flattens continue in the background. What must hold:
//! - Every read returns the model's bytes.
//! - Extents never call data a hole, nor a changed range unchanged.
//! - The copy engine turns a copy of any snapshot into one of any other.
//! - In the end a restored clone holds exactly the pages that differ from its parent.

use super::image::{BLOCK, Image, PAGE, SECTOR};
use super::{Board, GUESTS, MDS};
use crate::cluster::address;
use crate::copying::{at_last, copy_with_cuts, create};
use crate::operator::open_with_retries;
use anyhow::{Context, Result, ensure};
use ogee_client::{
    BlockDevice, Cluster, ClusterConfig, Extent, ExtentKind, MdsCallError, OpenMode,
    SnapshotPosition, Volume,
};
use ogee_common::id::LayerId;
use ogee_common::name::id_text;
use ogee_proto::{MdsErrorKind, mds as m};
use ogee_replication::copy::Base;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

const STEPS: usize = 120;
const VOLUMES_MAX: usize = 7;
/// For so long the guests hear nothing of the MDS.
const CUT_OFF_FOR: Duration = Duration::from_secs(4);
const POLL: Duration = Duration::from_millis(100);
const WRITER: OpenMode = OpenMode::ReadWrite { steal: true };

/// An open volume or snapshot, and what it must hold.
#[derive(Clone)]
struct Disk {
    volume: Volume,
    image: Image,
}

impl Disk {
    fn path(&self) -> String {
        id_text(self.volume.attach_info().volume.0)
    }

    fn snapshot_id(&self) -> u64 {
        self.volume.attach_info().disk.snapshot.map_or(0, |id| id.0)
    }

    fn position(&self) -> SnapshotPosition {
        self.volume.positions()[0]
    }

    async fn check(&self, sectors: Range<usize>) -> Result<()> {
        let len = u32::try_from(sectors.len() * SECTOR)?;
        let read = self.volume.read((sectors.start * SECTOR) as u64, len).await?.to_vec();
        let expected = self.image.bytes(sectors.clone());
        let wrong = read.chunks(SECTOR).zip(expected.chunks(SECTOR)).position(|(a, b)| a != b);
        let name = &self.volume.attach_info().name;
        ensure!(read == expected, "{name} is wrong in sectors {sectors:?}, after {wrong:?}");
        Ok(())
    }

    async fn extents(&self, since: &Self) -> Result<Vec<(Range<usize>, Extent)>> {
        let mut all = vec![];
        let mut at = 0;
        while at < self.image.0.len() {
            let offset = (at * SECTOR) as u64;
            let len = self.image.size_bytes() - offset;
            for extent in self.volume.extents(offset, len, Some(since.position())).await? {
                let end = at + usize::try_from(extent.len)? / SECTOR;
                all.push((at..end, extent));
                at = end;
            }
        }
        Ok(all)
    }

    /// Checks what a full and an incremental backup rely on.
    async fn check_extents(&self, since: &Self) -> Result<()> {
        let [name, older] = [self, since].map(|disk| &disk.volume.attach_info().name);
        for (sectors, extent) in self.extents(since).await? {
            let has_data = self.image.differs(&Image::default(), sectors.clone());
            ensure!(extent.kind == ExtentKind::Data || !has_data, "{name} hides {sectors:?}");
            let has_changed = self.image.differs(&since.image, sectors.clone());
            ensure!(extent.changed || !has_changed, "{name} changed {sectors:?} since {older}");
        }
        Ok(())
    }
}

/// A snapshot that was taken right after a lazy restore, and its parent.
struct RestoredClone {
    snapshot: Disk,
    parent: Disk,
}

struct Script {
    cluster: Cluster,
    board: Board,
    rng: StdRng,
    volumes: Vec<Disk>,
    snapshots: Vec<Disk>,
    /// Their space is checked at the end, so they are never deleted or flattened.
    measured: Vec<RestoredClone>,
    /// A partial write copies up its page, whether it differs or not.
    partial_pages: BTreeSet<usize>,
    lazy_layers: Vec<LayerId>,
    names: u64,
    /// The target of the copy engine, and the id of the snapshot that it equals.
    copy: Volume,
    copied: u64,
}

/// Whether a call was carried out. The MDS may refuse it for the sake of clones or a backup.
fn unless_in_use<T>(called: Result<T, MdsCallError>) -> Result<bool> {
    match called {
        Err(e) if e.kind == MdsErrorKind::InUse => Ok(false),
        other => Ok(other.map(|_| true)?),
    }
}

/// The whole main of the guests' host.
pub(super) async fn run(board: Board, seed: u64) -> Result<()> {
    let cluster = Cluster::connect_lazy(ClusterConfig {
        mds: vec![address(MDS)],
        backups: Some(Arc::new(board.clone())),
        ..ClusterConfig::default()
    })?;
    let mds = cluster.mds().clone();
    let mut script = Script {
        copy: create(&cluster, "copy", 2 << 20).await?,
        copied: 0,
        cluster,
        board,
        rng: StdRng::seed_from_u64(seed),
        volumes: vec![],
        snapshots: vec![],
        measured: vec![],
        partial_pages: BTreeSet::new(),
        lazy_layers: vec![],
        names: 0,
    };
    script.restore(None).await?;
    let template = script.snapshot(0).await?;
    script.restore(Some(template)).await?;
    script.board.control.pause_faults(false);
    let rebuild_at = script.rng.random_range(0..STEPS);
    for step in 0..STEPS {
        if step == rebuild_at {
            let chunkserver = mds.list_copysets().await?.copysets[0].replicas[0].chunkserver;
            let out = mds.set_out(m::SetOutRequest { chunkserver, out: true }).await;
            script.note(format!("take chunkserver {chunkserver} out: {:?}", out.map(drop)));
        }
        Box::pin(script.step()).await?;
    }
    Box::pin(script.finish()).await
}

impl Script {
    fn note(&self, step: String) {
        self.board.control.log(step);
    }

    fn new_name(&mut self) -> String {
        self.names += 1;
        format!("n{}", self.names)
    }

    async fn open(&self, name: &str, mode: OpenMode, image: Image) -> Result<Disk> {
        Ok(Disk { volume: open_with_retries(&self.cluster, name, mode).await?, image })
    }

    async fn step(&mut self) -> Result<()> {
        let v = self.rng.random_range(0..self.volumes.len());
        let snapshot = self.snapshots.choose(&mut self.rng).context("the template")?.clone();
        let has_room = self.volumes.len() < VOLUMES_MAX;
        match self.rng.random_range(0..40) {
            0..=2 if has_room => self.restore(Some(snapshot)).await?,
            3 if has_room => self.clone_of(snapshot).await?,
            4..=7 => drop(self.snapshot(v).await?),
            8..=10 => self.delete_snapshot(&snapshot).await?,
            11..=12 => self.roll_back(snapshot).await?,
            13..=14 => self.flatten(v).await?,
            15..=16 => self.hydrate().await?,
            17 => {
                let Disk { volume, image } = self.volumes[v].clone();
                volume.detach().await?;
                self.volumes[v] = self.open(&self.volumes[v].path(), WRITER, image).await?;
            }
            18..=19 => self.check_all_of(&snapshot).await?,
            20..=21 => self.check_all_of(&self.volumes[v]).await?,
            22..=23 => self.copy(snapshot).await?,
            _ => self.use_volume().await?,
        }
        Ok(())
    }

    /// Writes or zeroes some sectors, and may read them with their neighbours.
    async fn use_volume(&mut self) -> Result<()> {
        let v = self.rng.random_range(0..self.volumes.len());
        let sectors = self.volumes[v].image.some_sectors(&mut self.rng);
        let zeroes = self.rng.random_bool(0.3);
        self.note(format!("change {sectors:?} of {}, zeros: {zeroes}", self.volumes[v].path()));
        self.partial_pages.extend([sectors.start / PAGE, (sectors.end - 1) / PAGE]);
        let disk = &mut self.volumes[v];
        disk.image.0[sectors.clone()].fill_with(|| if zeroes { 0 } else { self.rng.random() });
        let offset = (sectors.start * SECTOR) as u64;
        if zeroes {
            disk.volume.write_zeroes(offset, (sectors.len() * SECTOR) as u64).await?;
        } else {
            disk.volume.write(offset, disk.image.bytes(sectors.clone())).await?;
        }
        if self.rng.random_bool(0.4) {
            let end = disk.image.0.len().min(sectors.end + 2 * PAGE);
            disk.check(sectors.start.saturating_sub(2 * PAGE)..end).await?;
            self.board.control.histories.count(1, 0);
        }
        sleep(self.rng.random_range(Duration::ZERO..2 * POLL)).await;
        Ok(())
    }

    async fn check_all_of(&self, disk: &Disk) -> Result<()> {
        for since in self.snapshots.iter().filter(|s| disk.volume.can_compare(s.position())) {
            disk.check_extents(since).await?;
        }
        self.board.control.histories.count(1, 0);
        disk.check(0..disk.image.0.len()).await
    }

    async fn copy(&mut self, source: Disk) -> Result<()> {
        self.note(format!("copy snapshot {} on {}", source.snapshot_id(), self.copied));
        let base = self.snapshots.iter().find(|disk| disk.snapshot_id() == self.copied);
        let base = base.map_or(Base::Unknown, |disk| Base::Snapshot(disk.volume.clone()));
        copy_with_cuts(&source.volume, &base, &self.copy, 32).await?;
        self.copied = source.snapshot_id();
        let sectors = 0..source.image.0.len();
        Disk { volume: self.copy.clone(), ..source }.check(sectors).await
    }

    async fn restore(&mut self, parent: Option<Disk>) -> Result<()> {
        let path = self.new_name();
        let base = parent.as_ref().map(|parent| parent.image.clone()).unwrap_or_default();
        let mut image = base.changed(&mut self.rng);
        self.board.lock().backups.insert(self.names, image.clone());
        let backup = m::BackupParent {
            repository: "main".into(),
            backup: self.names,
            root: vec![0; 32].into(),
            leaves: vec![0; 32].into(),
            size_bytes: image.size_bytes(),
            block_bytes: u32::try_from(BLOCK * SECTOR)?,
            ..Default::default()
        };
        // The volume has grown since.
        image.0.resize(image.0.len() + self.rng.random_range(0..PAGE), 0);
        let size_bytes = image.size_bytes();
        let volume =
            m::CreateVolumeRequest { path: path.clone(), size_bytes, ..Default::default() };
        let parent_snapshot = parent.as_ref().map_or(0, Disk::snapshot_id);
        let request = m::CreateLazyVolumeRequest {
            volume: Some(volume),
            backup: Some(backup),
            parent_snapshot,
        };
        at_last(|| self.cluster.mds().create_lazy_volume(request.clone())).await?;
        let disk = self.open(&path, WRITER, image).await?;
        self.note(format!("restored {path} ({}) on snapshot {parent_snapshot}", disk.path()));
        self.lazy_layers.push(disk.position().layer);
        self.volumes.push(disk);
        if let Some(parent) = parent.filter(|_| self.lazy_layers.len().is_multiple_of(2)) {
            let snapshot = self.snapshot(self.volumes.len() - 1).await?;
            self.measured.push(RestoredClone { snapshot, parent });
        }
        Ok(())
    }

    /// Its reader stays open, and is never told that a layer is complete.
    async fn snapshot(&mut self, v: usize) -> Result<Disk> {
        let request =
            m::CreateSnapshotRequest { path: self.volumes[v].path(), name: self.new_name() };
        at_last(|| self.cluster.mds().create_snapshot(request.clone())).await?;
        let name = format!("{}@{}", request.path, request.name);
        let snapshot = self.open(&name, OpenMode::ReadOnly, self.volumes[v].image.clone()).await?;
        self.note(format!("took snapshot {}: {name}", snapshot.snapshot_id()));
        self.snapshots.push(snapshot.clone());
        Ok(snapshot)
    }

    async fn clone_of(&mut self, parent: Disk) -> Result<()> {
        let request = m::CloneVolumeRequest {
            path: parent.path(),
            source_snapshot: id_text(parent.snapshot_id()),
            new_path: self.new_name(),
            ..Default::default()
        };
        self.note(format!("clone snapshot {} as {}", parent.snapshot_id(), request.new_path));
        at_last(|| self.cluster.mds().clone_volume(request.clone())).await?;
        let disk = self.open(&request.new_path, WRITER, parent.image).await?;
        self.volumes.push(disk);
        Ok(())
    }

    async fn delete_snapshot(&mut self, snapshot: &Disk) -> Result<()> {
        let id = snapshot.snapshot_id();
        let request = m::DeleteSnapshotRequest { path: snapshot.path(), name: id_text(id) };
        if self.measured.iter().all(|clone| clone.snapshot.snapshot_id() != id)
            && unless_in_use(self.cluster.mds().delete_snapshot(request).await)?
        {
            self.note(format!("deleted snapshot {id}"));
            self.snapshots.retain(|other| other.snapshot_id() != id);
        }
        Ok(())
    }

    async fn roll_back(&mut self, to: Disk) -> Result<()> {
        let path = to.path();
        self.note(format!("roll {path} back to snapshot {}", to.snapshot_id()));
        let v = self.volumes.iter().position(|disk| disk.path() == path).context("its volume")?;
        self.volumes[v].volume.detach().await?;
        let snapshot = id_text(to.snapshot_id());
        let request = m::RollbackVolumeRequest { path: path.clone(), snapshot, detach: false };
        at_last(|| self.cluster.mds().rollback_volume(request.clone())).await?;
        self.volumes[v] = self.open(&path, WRITER, to.image).await?;
        Ok(())
    }

    async fn flatten(&self, v: usize) -> Result<()> {
        let path = self.volumes[v].path();
        let request = m::FlattenVolumeRequest { path: path.clone(), cancel: false };
        if self.measured.iter().all(|clone| clone.snapshot.path() != path)
            && unless_in_use(self.cluster.mds().flatten_volume(request).await)?
        {
            self.note(format!("flatten {path}"));
        }
        Ok(())
    }

    /// Has a layer hydrated. The guests may continue without hearing of its completion.
    async fn hydrate(&mut self) -> Result<()> {
        self.board.lock().to_hydrate.extend(self.lazy_layers.choose(&mut self.rng));
        if self.rng.random_bool(0.3) {
            self.note("cut off from the MDS".to_owned());
            let net = self.board.control.net.clone();
            net.hold(MDS, GUESTS);
            // An IO may need the MDS, so the link must return while the script waits for it.
            let cut = tokio::spawn(async move {
                sleep(CUT_OFF_FOR).await;
                net.release(MDS, GUESTS);
            });
            while !cut.is_finished() {
                self.use_volume().await?;
            }
        }
        Ok(())
    }

    async fn finish(&mut self) -> Result<()> {
        self.board.control.pause_faults(true);
        self.board.lock().to_hydrate.extend(self.lazy_layers.iter().rev());
        while !self.board.lock().to_hydrate.is_empty() {
            self.use_volume().await?;
            sleep(5 * POLL).await;
        }
        for disk in self.volumes.iter().chain(&self.snapshots) {
            self.check_all_of(disk).await?;
            self.check_all_of(&self.reopen(disk).await?).await?;
        }
        for RestoredClone { snapshot, parent } in &self.measured {
            for (sectors, extent) in self.reopen(snapshot).await?.extents(parent).await? {
                for start in sectors.step_by(PAGE) {
                    let page = start / PAGE;
                    let differs = snapshot.image.differs(&parent.image, start..start + PAGE);
                    let is_exact = extent.changed == differs || self.partial_pages.contains(&page);
                    ensure!(is_exact, "{} holds page {page} in vain", snapshot.path());
                }
            }
        }
        ogee_torture::replicas::compare(&self.cluster).await.map(drop)
    }

    async fn reopen(&self, disk: &Disk) -> Result<Disk> {
        let name = disk.volume.attach_info().name.to_string();
        self.open(&name, OpenMode::ReadOnly, disk.image.clone()).await
    }
}
