//! A host's daemon and its guest. Any IO error is a violation, unless the guest was robbed.

use super::{Board, FIRST_SECTOR, Holder, SECTORS};
use crate::cluster::Host;
use anyhow::{Result, ensure};
use ogee_client::{AttachOptions, OpenError, OpenMode, Volume};
use ogee_common::{clock, rng};
use ogee_history::{Recorded, Target};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};

pub(super) async fn run(board: Arc<Board>, host: Host) -> Result<()> {
    let cluster = board.control.connect(0, "guest")?;
    let recorder = board.control.histories.recorder();
    loop {
        sleep(Duration::from_millis(20)).await;
        let Some(holder) = board.lock().holder.filter(|it| it.host == host) else { continue };
        let options = AttachOptions {
            holder: NonZeroU64::new(holder.id),
            last_epoch: holder.epoch,
            ..Default::default()
        };
        let is_new = holder.epoch.0 == 0;
        let mode = if is_new { OpenMode::ReadWrite { steal: true } } else { OpenMode::Resume };
        let name = holder.disk.selector();
        let device = match Volume::open_disk(&cluster, holder.disk, &name, mode, &options).await {
            Err(OpenError::Attach { source, .. }) if source.kind.passes() => continue,
            Err(_) if !has_volume(&board, holder) => continue,
            opened => opened?,
        };
        let info = device.attach_info().clone();
        if let Some(own) = board.lock().holder.as_mut().filter(|it| it.id == holder.id) {
            own.epoch = info.epoch;
        }
        let target = Target::Layer(info.lineage);
        let disk = Recorded { device, recorder: recorder.clone(), target, epoch: info.epoch.0 };
        let lane = |reads| lane(&board, holder, disk.for_thread(), reads);
        // The last lane continues while writes are held.
        tokio::try_join!(lane(0.3), lane(0.3), lane(1.0))?;
        drop(disk.device.detach().await);
    }
}

fn has_volume(board: &Board, holder: Holder) -> bool {
    board.lock().holder.is_some_and(|it| it.id == holder.id)
}

/// One IO after the other, until the guest is stopped or fenced. `reads` is their share.
async fn lane(board: &Board, holder: Holder, disk: Recorded<Volume>, reads: f64) -> Result<()> {
    let mut rng = StdRng::seed_from_u64(rng::nonzero_u64());
    while board.lock().holder.is_some() {
        let count = rng.random_range(1..=20);
        let first = FIRST_SECTOR + rng.random_range(0..=SECTORS - count);
        let began = clock::now();
        let done = match (rng.random_bool(reads), rng.random_range(0..10)) {
            (true, _) => disk.read(FIRST_SECTOR + first % 4 * SECTORS / 4, SECTORS / 4).await?,
            (_, 0) => disk.discard(first, count).await?,
            (_, 1) => {
                let abandoned = timeout(Duration::from_millis(1), disk.write(first, count));
                abandoned.await.unwrap_or(Ok(Ok(())))?
            }
            _ => disk.write(first, count).await?,
        };
        if done.is_err() || disk.device.is_fenced() {
            ensure!(!has_volume(board, holder), "the guest has lost its disk: {done:?}");
            break;
        }
        if has_volume(board, holder) {
            let mut state = board.lock();
            state.ios += 1;
            state.longest_io = state.longest_io.max(began.elapsed());
        }
        let pause_ms_max = if board.lock().is_broken { 400 } else { 80 };
        sleep(Duration::from_millis(rng.random_range(0..pause_ms_max))).await;
    }
    Ok(())
}
