//! Writers on both machines that take one volume from each other, and take snapshots of it.
//!
//! Any request may fail. The history shows whether a fenced writer or a stale replica got through.

use crate::operator::{OperatorArgs, connect, open_with_retries};
use anyhow::Result;
use ogee_client::{Cluster, OpenMode, Volume};
use ogee_history::{Action, Layer, Outcome, Recorded, Recorder, Target};
use ogee_proto::mds as m;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::time::sleep;

pub(super) const VOLUME: &str = "contested";
pub(super) const SECTORS: u32 = 2048;
const HOT_SECTORS: u32 = 32;

/// The whole main of a rival. Only one of them `declares` the volume in the history.
pub(super) async fn run(args: OperatorArgs, declares: bool, stop: Arc<AtomicBool>) -> Result<()> {
    let cluster = connect(args.mds, "rival")?;
    let recorder = Recorder::to_file(args.number, &args.file)?;
    let mut rng = StdRng::seed_from_u64(args.seed);
    for round in 0_u32.. {
        let mode = OpenMode::ReadWrite { steal: true };
        let device = open_with_retries(&cluster, VOLUME, mode).await?;
        let layer = device.attach_info().layer.0;
        let epoch = device.attach_info().epoch.0;
        if declares && round == 0 {
            let volume = device.attach_info().volume.0;
            recorder.layer(layer, Layer { volume, sectors: SECTORS, parent: None })?;
        }
        let target = Target::Layer(layer);
        let disk = Recorded { device, recorder: recorder.clone(), target, epoch };
        write_until_fenced(&disk, &mut rng, &stop).await?;
        let name = format!("s-{}-{round}", args.number);
        take_and_read_snapshot(&cluster, &recorder, layer, name).await?;
        if stop.load(Ordering::Relaxed) {
            break;
        }
        sleep(Duration::from_millis(rng.random_range(500..4_000))).await;
    }
    Ok(())
}

async fn write_until_fenced(
    disk: &Recorded<Volume>,
    rng: &mut StdRng,
    stop: &AtomicBool,
) -> Result<()> {
    while disk.read(0, HOT_SECTORS).await?.is_ok() && !stop.load(Ordering::Relaxed) {
        sleep(Duration::from_millis(rng.random_range(1..300))).await;
        if disk.write(rng.random_range(0..=HOT_SECTORS - 8), 8).await?.is_err() {
            break;
        }
        sleep(Duration::from_millis(rng.random_range(1..300))).await;
    }
    Ok(())
}

async fn take_and_read_snapshot(
    cluster: &Cluster,
    recorder: &Recorder,
    layer: u64,
    name: String,
) -> Result<()> {
    let operation = recorder.invoke(Action::Snapshot, Target::Layer(layer), 0, (0, 0))?;
    let full_name = format!("{VOLUME}@{name}");
    let request = m::CreateSnapshotRequest { path: VOLUME.to_owned(), name: name.clone() };
    if cluster.mds().create_snapshot(request).await.is_ok() {
        while !is_ready(cluster, &name).await {
            sleep(Duration::from_millis(300)).await;
        }
        recorder.complete(operation, Outcome::Ok(vec![]))?;
        let device = open_with_retries(cluster, &full_name, OpenMode::ReadOnly).await?;
        let target = Target::Snapshot(operation);
        let disk = Recorded { device, recorder: recorder.clone(), target, epoch: 0 };
        disk.read(0, HOT_SECTORS).await??;
    }
    Ok(())
}

async fn is_ready(cluster: &Cluster, name: &str) -> bool {
    let request = m::ListSnapshotsRequest { path: VOLUME.to_owned() };
    let list = cluster.mds().list_snapshots(request).await;
    list.is_ok_and(|list| list.snapshots.iter().any(|it| it.name == name && it.ready))
}
