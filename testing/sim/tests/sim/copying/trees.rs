//! Grows a tree of snapshots by rollbacks, clones, flattens and deletions. One target jumps from
//! any snapshot to any other, by copies that are cut and resume. What must hold:
//! - After a copy the target equals the source, and has zeros beyond the source's end.
//! - A copy carries exactly the pages with data that differ.
//! - `differs` agrees with the model, also for a live volume.

use super::{PAGE, POLL, WRITER, at_last, copy_with_cuts, create, reader, snapshot};
use crate::operator::open_with_retries;
use anyhow::{Context, Result, ensure};
use ogee_client::{BlockDevice, Cluster, Volume};
use ogee_proto::{MdsErrorKind, mds as m};
use ogee_replication::copy::{Base, differs};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use std::collections::BTreeMap;

pub(super) const STEPS: usize = 150;
const CHUNK: u64 = 16 << 20;
/// The first ends within a page.
const SIZES: [u64; 3] = [3 * CHUNK + 1536, 2 << 30, 100 << 30];
/// The first page of each region that is ever written. Most lie across a border.
const REGIONS: [u64; 6] = [0, 4094, 12_286, (1 << 18) - 2, 70 << 18, (100 << 18) - 4];
const REGION_PAGES: u64 = 4;

/// An open volume or snapshot, and its pages with data.
#[derive(Clone)]
struct Disk {
    volume: Volume,
    pages: BTreeMap<u64, Vec<u8>>,
}

impl Disk {
    fn name(&self) -> String {
        self.volume.attach_info().name.to_string()
    }

    fn path(&self) -> String {
        self.volume.attach_info().name.path.to_string()
    }

    fn snapshot(&self) -> String {
        self.volume.attach_info().name.snapshot.clone().unwrap_or_default()
    }

    fn size(&self) -> u64 {
        self.volume.info().size_bytes
    }

    fn page(&self, page: u64) -> Vec<u8> {
        let mut content = self.pages.get(&page).cloned().unwrap_or_default();
        content.resize(4096, 0);
        content
    }

    fn page_bytes(&self, page: u64) -> u64 {
        PAGE.min(self.size() - page * PAGE)
    }
}

struct Script {
    cluster: Cluster,
    rng: StdRng,
    volumes: Vec<Disk>,
    snapshots: Vec<Disk>,
    target: Volume,
    /// The snapshot that the target equals.
    copied: Option<Disk>,
}

pub(super) async fn run(cluster: Cluster, seed: u64) -> Result<()> {
    let first = Disk { volume: create(&cluster, "first", SIZES[0]).await?, pages: BTreeMap::new() };
    let mut script = Script {
        target: create(&cluster, "target", SIZES[2]).await?,
        cluster,
        rng: StdRng::seed_from_u64(seed),
        volumes: vec![first],
        snapshots: vec![],
        copied: None,
    };
    script.write(0).await?;
    script.snapshot(0, "template").await?;
    script.copy(script.snapshots[0].clone()).await?;
    for step in 0..STEPS {
        Box::pin(script.step(format!("n{step}"))).await.with_context(|| format!("step {step}"))?;
    }
    Ok(())
}

impl Script {
    async fn step(&mut self, new_name: String) -> Result<()> {
        let v = self.rng.random_range(0..self.volumes.len());
        let some = self.snapshots.choose(&mut self.rng).context("the copied one")?.clone();
        let mds = self.cluster.mds().clone();
        match self.rng.random_range(0..24) {
            0..=3 => self.snapshot(v, &new_name).await?,
            4..=5 => self.roll_back(some).await?,
            6 if self.volumes.len() < 3 => {
                let request = m::CloneVolumeRequest {
                    path: some.path(),
                    source_snapshot: some.snapshot(),
                    new_path: new_name.clone(),
                    ..Default::default()
                };
                at_last(|| mds.clone_volume(request.clone())).await?;
                let volume = open_with_retries(&self.cluster, &new_name, WRITER).await?;
                self.volumes.push(Disk { volume, ..some });
            }
            7..=8 => {
                let request =
                    m::FlattenVolumeRequest { path: self.volumes[v].path(), cancel: false };
                if let Err(error) = mds.flatten_volume(request).await {
                    ensure!(error.kind == MdsErrorKind::InUse, "flatten: {error}");
                }
            }
            9..=10 if self.copied.as_ref().map(Disk::name) != Some(some.name()) => {
                let request = m::DeleteSnapshotRequest { path: some.path(), name: some.snapshot() };
                mds.delete_snapshot(request).await?;
                self.snapshots.retain(|other| other.name() != some.name());
            }
            11..=12 => self.grow(v).await?,
            13..=16 => self.copy(some).await?,
            17..=18 => self.compare(&some).await?,
            _ => self.write(v).await?,
        }
        tokio::time::sleep(self.rng.random_range(Default::default()..POLL)).await;
        Ok(())
    }

    async fn write(&mut self, v: usize) -> Result<()> {
        let disk = &mut self.volumes[v];
        for _ in 0..self.rng.random_range(1..8) {
            let region = REGIONS.choose(&mut self.rng).context("a region")?;
            let page = region + self.rng.random_range(0..REGION_PAGES);
            if page * PAGE >= disk.size() {
                continue;
            }
            if self.rng.random_bool(0.05) {
                let start = page * PAGE / CHUNK * CHUNK;
                let end = disk.size().min(start + CHUNK);
                disk.pages.retain(|page, _| !(start..end).contains(&(page * PAGE)));
                disk.volume.discard(start, end - start).await?;
                continue;
            }
            let len = disk.page_bytes(page);
            disk.pages.remove(&page);
            if self.rng.random_bool(0.2) {
                disk.volume.discard(page * PAGE, len).await?;
                continue;
            }
            let tag: u64 = if self.rng.random_bool(0.9) { self.rng.random() } else { 0 };
            let content = tag.to_le_bytes().repeat(usize::try_from(len / 8)?);
            if tag != 0 {
                disk.pages.insert(page, content.clone());
            }
            disk.volume.write(page * PAGE, content.into()).await?;
        }
        Ok(())
    }

    async fn snapshot(&mut self, v: usize, name: &str) -> Result<()> {
        let volume = snapshot(&self.cluster, &self.volumes[v].path(), name).await?;
        self.snapshots.push(Disk { volume, pages: self.volumes[v].pages.clone() });
        Ok(())
    }

    async fn grow(&mut self, v: usize) -> Result<()> {
        let disk = &self.volumes[v];
        let Some(size_bytes) = SIZES.into_iter().find(|size| *size > disk.size()) else {
            return Ok(());
        };
        self.cluster
            .mds()
            .extend_volume(m::ExtendVolumeRequest { path: disk.path(), size_bytes })
            .await?;
        disk.volume.resized().wait_for(|size| *size == size_bytes).await?;
        Ok(())
    }

    async fn roll_back(&mut self, to: Disk) -> Result<()> {
        let disk = self.volumes.iter_mut().find(|disk| disk.path() == to.path());
        let disk = disk.context("its volume")?;
        disk.volume.detach().await?;
        let request =
            m::RollbackVolumeRequest { path: to.path(), snapshot: to.snapshot(), detach: false };
        at_last(|| self.cluster.mds().rollback_volume(request.clone())).await?;
        *disk = Disk { volume: open_with_retries(&self.cluster, &to.path(), WRITER).await?, ..to };
        Ok(())
    }

    /// A new reader, or the first one, which knows of no later flatten.
    async fn any_reader(&mut self, snapshot: &Disk) -> Result<Volume> {
        if self.rng.random() {
            return Ok(snapshot.volume.clone());
        }
        reader(&self.cluster, &snapshot.name()).await
    }

    async fn compare(&mut self, snapshot: &Disk) -> Result<()> {
        let base = self.any_reader(snapshot).await?;
        for disk in &self.volumes {
            let found = differs(&reader(&self.cluster, &disk.path()).await?, &base).await?;
            let expected = disk.pages != snapshot.pages || disk.size() != snapshot.size();
            ensure!(found == expected, "{} differs from {}: {found}", disk.name(), snapshot.name());
        }
        Ok(())
    }

    async fn copy(&mut self, source: Disk) -> Result<()> {
        let what =
            format!("the copy of {} on {:?}", source.name(), self.copied.as_ref().map(Disk::name));
        let (base, known) = match self.copied.take() {
            None => (Base::Empty, BTreeMap::new()),
            Some(_) if self.rng.random_bool(0.1) => (Base::Unknown, BTreeMap::new()),
            Some(base) => (Base::Snapshot(self.any_reader(&base).await?), base.pages),
        };
        let reader = self.any_reader(&source).await?;
        let batches = self.rng.random_range(1..4);
        let carried = copy_with_cuts(&reader, &base, &self.target, batches).await?;
        for first in REGIONS {
            let read = self.target.read(first * PAGE, u32::try_from(REGION_PAGES * PAGE)?).await?;
            let pages: Vec<_> =
                (first..first + REGION_PAGES).map(|page| source.page(page)).collect();
            ensure!(read.to_vec() == pages.concat(), "{what} is wrong near page {first}");
        }
        let new = source.pages.iter().filter(|(page, data)| known.get(page) != Some(data));
        let new: u64 = new.map(|(page, _)| source.page_bytes(*page)).sum();
        // The page in which a smaller base ends cannot be compared.
        let is_cut = matches!(&base, Base::Snapshot(base) if base.info().size_bytes == SIZES[0]);
        let excess = if is_cut && source.size() > SIZES[0] { PAGE } else { 0 };
        ensure!(
            (new..=new + excess).contains(&carried),
            "{what} carried {carried} bytes for {new}"
        );
        self.copied = Some(source);
        Ok(())
    }
}
