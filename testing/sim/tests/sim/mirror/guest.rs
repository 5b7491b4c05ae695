//! A VM with two disks, which the history sees as one device. So a snapshot of that device is exact
//! only if both disks show the same instant.
//!
//! The guest uses a few small regions, each in a chunk of its own. A region beyond the end of its
//! disk reads as zeros.

use anyhow::Result;
use ogee_client::{BlockDevice, IoError, Volume};
use ogee_common::limits::CHUNK_BYTES;
use ogee_history::{Action, Outcome, Recorder, SECTOR_BYTES, Target, Value, decode, fill};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::task::JoinHandle;

const REGION_SECTORS: u32 = 12;
pub(super) const REGIONS_PER_DISK: u32 = 5;
pub(super) const REGION_STRIDE: u64 = CHUNK_BYTES as u64;
pub(super) const SECTORS: u32 = 2 * REGIONS_PER_DISK * REGION_SECTORS;

/// All sectors of the device.
pub(super) type Content = Vec<Value>;

#[derive(Clone)]
pub(super) struct Disks(pub(super) [Volume; 2]);

impl Disks {
    /// The disk and the offset of a sector, unless that disk is too small.
    fn locate(&self, sector: u32) -> Option<(&Volume, u64)> {
        let region = sector / REGION_SECTORS;
        let disk = &self.0[(region / REGIONS_PER_DISK) as usize];
        let offset = u64::from(region % REGIONS_PER_DISK) * REGION_STRIDE
            + u64::from(sector % REGION_SECTORS) * SECTOR_BYTES as u64;
        (offset < disk.info().size_bytes).then_some((disk, offset))
    }

    pub(super) async fn content(&self) -> Result<Content> {
        let len = REGION_SECTORS as usize * SECTOR_BYTES;
        let mut bytes = vec![];
        for first in (0..SECTORS).step_by(REGION_SECTORS as usize) {
            bytes.extend(match self.locate(first) {
                Some((disk, offset)) => disk.read(offset, len.try_into()?).await?.to_vec(),
                None => vec![0; len],
            });
        }
        Ok((0..).zip(bytes.chunks(SECTOR_BYTES)).map(|(at, sector)| decode(at, sector)).collect())
    }

    pub(super) async fn detach(&self) -> Result<()> {
        for disk in &self.0 {
            disk.detach().await?;
        }
        Ok(())
    }
}

/// Writes one layer of the history.
#[derive(Clone)]
pub(super) struct Writer {
    pub(super) disks: Disks,
    pub(super) recorder: Recorder,
    pub(super) layer: u64,
}

impl Writer {
    async fn change(&self, action: Action, sectors: Range<u32>) -> Result<()> {
        let Some((disk, offset)) = self.disks.locate(sectors.start) else { return Ok(()) };
        let range = (sectors.start, sectors.end - sectors.start);
        let op = self.recorder.invoke(action, Target::Layer(self.layer), 0, range)?;
        let mut data = vec![0; sectors.len() * SECTOR_BYTES];
        for (at, sector) in sectors.zip(data.chunks_mut(SECTOR_BYTES)) {
            fill(self.layer, op, at.into(), sector);
        }
        match action {
            Action::Zero => disk.discard(offset, data.len() as u64).await?,
            _ => disk.write(offset, data.into()).await?,
        }
        self.recorder.complete(op, Outcome::Ok(vec![]))
    }

    /// Writes every region, sector 0 first. That sector tells whose layer a copy shows.
    pub(super) async fn fill(&self) -> Result<()> {
        for first in (0..SECTORS).step_by(REGION_SECTORS as usize) {
            self.change(Action::Write, first..first + REGION_SECTORS - 2).await?;
        }
        Ok(())
    }

    /// Bursts of writes and discards, so that a snapshot often falls between two of them.
    async fn work(self, mut rng: StdRng, stops: Arc<AtomicBool>) -> Result<()> {
        while !stops.load(Ordering::Relaxed) {
            let first = rng.random_range(1..SECTORS);
            let end = rng.random_range(first + 1..=(first + 1).next_multiple_of(REGION_SECTORS));
            let action = if rng.random_bool(0.2) { Action::Zero } else { Action::Write };
            self.change(action, first..end).await?;
            if rng.random_bool(0.3) {
                tokio::time::sleep(Duration::from_millis(rng.random_range(0..600))).await;
            }
        }
        Ok(())
    }

    pub(super) async fn boot(self, seed: u64) -> Result<Guest> {
        self.change(Action::Write, 0..1).await?;
        let stops = Arc::<AtomicBool>::default();
        let task = tokio::spawn(self.clone().work(StdRng::seed_from_u64(seed), stops.clone()));
        Ok(Guest { writer: self, stops, task })
    }
}

/// A running VM.
pub(super) struct Guest {
    pub(super) writer: Writer,
    stops: Arc<AtomicBool>,
    task: JoinHandle<Result<()>>,
}

impl Guest {
    /// Fails if the guest has seen an error.
    pub(super) async fn shut_down(self) -> Result<()> {
        self.stops.store(true, Ordering::Relaxed);
        self.task.await??;
        self.writer.disks.detach().await
    }

    /// Waits until it notices that its disks were taken.
    pub(super) async fn until_fenced(self) -> Result<()> {
        self.task.await?.or_else(|error| error.downcast::<IoError>().map(drop))
    }
}
