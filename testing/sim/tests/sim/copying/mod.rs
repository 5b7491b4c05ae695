//! The copy engine against a model (`docs/internals/copying.md`).
//!
//! `trees.rs` copies between any two snapshots of sparse volumes, while the chunkservers suffer the
//! usual faults. Seed 0 runs `costs.rs` instead, without faults. Lazy sources are in `lazy/`.

mod costs;
mod trees;

use crate::cluster::{ClusterSpec, Control, DEFAULT_POOL, FaultSchedule, FaultTargets, Host};
use crate::cluster::{PoolSpec, Scenario, Setup, SimCluster, SiteSpec};
use crate::operator::open_with_retries;
use anyhow::{Result, ensure};
use futures_util::{StreamExt, TryStreamExt};
use ogee_client::{BlockDevice, Cluster, ClusterConfig, MdsCallError, OpenMode, Volume, Workload};
use ogee_proto::{MdsErrorKind, mds as m};
use ogee_replication::copy::{Base, Batch, CopyError, Progress, apply, changes};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use tokio::time::sleep;

const MDS: Host = 1;
const DISKS: [Host; 3] = [11, 12, 13];
const CLIENT: Host = 31;
const FAULTS: FaultSchedule = FaultSchedule::Bursts { period_ms: 6_000, burst_ms: 1_500 };
const TIMEOUT_MS: u64 = 600_000;
const POLL: Duration = Duration::from_millis(100);
const WRITER: OpenMode = OpenMode::ReadWrite { steal: true };
const PAGE: u64 = 4096;

/// Runs one seed of the profile.
pub(crate) fn run(setup: Setup) -> Result<()> {
    let seed = setup.seed;
    let measures_costs = seed == 0;
    let spec = ClusterSpec {
        sites: vec![SiteSpec::new(&[MDS], vec![PoolSpec::replicated_on(DEFAULT_POOL, 2, &DISKS)])],
        has_real_sizes: measures_costs,
        link_queue_ms: measures_costs.then_some(0),
        ..ClusterSpec::default()
    };
    let mut cluster = SimCluster::boot(setup, &spec)?;
    if !measures_costs {
        cluster.faults.schedule = FAULTS;
        cluster.faults.targets =
            FaultTargets { spares_mds: true, operators: vec![CLIENT], ..Default::default() };
    }
    cluster.spawn_once(CLIENT, client(cluster.control.clone(), seed))?;
    cluster.join("the end of the script", TIMEOUT_MS, &[CLIENT])
}

async fn client(control: Control, seed: u64) -> Result<()> {
    let workload = if seed == 0 { Workload::Bulk } else { Workload::Guest };
    let config = ClusterConfig { workload, ..control.client_config(0, "copier") };
    let cluster = Cluster::connect_lazy(config)?;
    if seed == 0 {
        return Box::pin(costs::run(&cluster, &control.net)).await;
    }
    Box::pin(trees::run(cluster, seed)).await?;
    control.histories.count(trees::STEPS, 0);
    Ok(())
}

/// Repeats a call while faults hinder it.
pub(crate) async fn at_last<T, F: Future<Output = Result<T, MdsCallError>>>(
    call: impl Fn() -> F,
) -> Result<()> {
    loop {
        match call().await.map(drop) {
            Err(e) if e.kind.passes() || e.kind == MdsErrorKind::NoSpace => sleep(POLL).await,
            Err(e) if e.kind != MdsErrorKind::AlreadyExists => return Err(e.into()),
            _ => return Ok(()),
        }
    }
}

pub(crate) async fn create(cluster: &Cluster, path: &str, size_bytes: u64) -> Result<Volume> {
    let request = m::CreateVolumeRequest { path: path.into(), size_bytes, ..Default::default() };
    at_last(|| cluster.mds().create_volume(request.clone())).await?;
    open_with_retries(cluster, path, WRITER).await
}

async fn reader(cluster: &Cluster, name: &str) -> Result<Volume> {
    open_with_retries(cluster, name, OpenMode::ReadOnly).await
}

async fn snapshot(cluster: &Cluster, path: &str, name: &str) -> Result<Volume> {
    let request = m::CreateSnapshotRequest { path: path.into(), name: name.into() };
    at_last(|| cluster.mds().create_snapshot(request.clone())).await?;
    reader(cluster, &format!("{path}@{name}")).await
}

/// Copies through the encoded form. The connection breaks after every `batches`, and the copy
/// resumes. Returns the bytes of data that the batches carried.
pub(crate) async fn copy_with_cuts(
    source: &Volume,
    base: &Base,
    target: &Volume,
    batches: usize,
) -> Result<u64> {
    let offset = AtomicU64::new(0);
    let carried = &AtomicU64::new(0);
    loop {
        let from = offset.load(Relaxed);
        let sent = changes(source, base, from).take(batches).and_then(|batch| async move {
            carried.fetch_add(batch.carried_bytes(), Relaxed);
            Batch::decode(batch.encode().await).await
        });
        let note = |progress: Progress| offset.store(progress.offset, Relaxed);
        match apply(target, from..source.info().size_bytes, sent.boxed(), &note).await {
            Err(CopyError::Incomplete { .. }) => {
                ensure!(offset.load(Relaxed) > from, "it is stuck")
            }
            done => return Ok(done.map(|_| carried.load(Relaxed))?),
        }
    }
}
