//! The copy engine against a model (`docs/internals/copying.md`).
//!
//! `trees.rs` copies between any two snapshots of sparse volumes, while the chunkservers suffer the
//! usual faults. Seed 0 runs `costs.rs` instead, without faults. Lazy sources are in `lazy/`.

mod costs;
mod trees;

use crate::faults::Faults;
use crate::hosts::{Hosts, address};
use crate::links::Links;
use crate::net::{Host, Net};
use crate::operator::open_with_retries;
use crate::races::RaceKind;
use crate::world::{Plan, RunSummary, chunkserver_config, mds_config};
use anyhow::{Result, ensure};
use futures_util::{StreamExt, TryStreamExt};
use ogee_client::{BlockDevice, Cluster, ClusterConfig, MdsCallError, OpenMode, Volume, Workload};
use ogee_common::sim;
use ogee_proto::{MdsErrorKind, mds as m};
use ogee_replication::copy::{Base, Batch, CopyError, Progress, apply, changes};
use rand::RngExt;
use rand::rngs::StdRng;
use std::future::pending;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use tokio::time::sleep;

const MDS: Host = 1;
const DISKS: [Host; 3] = [11, 12, 13];
/// Takes the faults that would kill a client.
const BYSTANDER: Host = 21;
const CLIENT: Host = 31;
/// In each period, faults come only at the end. Otherwise no flatten would ever finish.
const PERIOD_MS: u64 = 6_000;
const FAULTS_MS: u64 = 1_500;
const TIMEOUT_MS: u64 = 600_000;
const POLL: Duration = Duration::from_millis(100);
const WRITER: OpenMode = OpenMode::ReadWrite { steal: true };
const PAGE: u64 = 4096;

/// Runs one world to its end. Fails with a violation.
pub(crate) fn run(
    root: &Path,
    faults: &mut Faults,
    seed: u64,
    mut rng: StdRng,
) -> Result<RunSummary> {
    let mut hosts = Hosts::new(Net::new(rng.random()), root.to_owned());
    sim::set_ns(hosts.now);
    if seed == 0 {
        sim::use_real_sizes();
        hosts.net.set_links(Links::new(0));
    }
    let config = mds_config(root, &[MDS], MDS, 0);
    let run = async |config| Ok(ogee_mds::run(config, pending()).await?);
    hosts.add(MDS, 1.0, Box::new(move |_| Box::pin(run(config.clone()))))?;
    for host in DISKS {
        let config = chunkserver_config(root, &[MDS], host);
        let run = async |config| Ok(ogee_chunkserver::run(config, pending()).await?);
        hosts.add(host, 1.0, Box::new(move |_| Box::pin(run(config.clone()))))?;
    }
    hosts.add(BYSTANDER, 1.0, Box::new(|_| Box::pin(pending())))?;
    let net = hosts.net.clone();
    hosts.add(CLIENT, 1.0, Box::new(move |_| Box::pin(client(net.clone(), seed))))?;
    let victims = Plan {
        mds: vec![],
        chunkservers: DISKS.into(),
        clients: vec![BYSTANDER],
        admin: CLIENT,
        race_kind: RaceKind::Plain,
        actors: None,
        operator_and_guest: None,
        copysets: 2,
    };
    let mut steps = 0;
    while hosts.is_up(CLIENT) {
        steps += 1;
        ensure!(steps < TIMEOUT_MS, "the script does not end");
        if seed != 0 && steps % PERIOD_MS >= PERIOD_MS - FAULTS_MS {
            faults.step(&mut hosts, &victims, &mut rng)?;
        } else if faults.is_open() {
            faults.heal(&mut hosts, &victims)?;
        }
        hosts.step()?;
        drop(sim::take_events());
    }
    let faults = std::mem::take(&mut faults.counts);
    Ok(RunSummary {
        trace: hosts.net.trace(),
        operations: trees::STEPS,
        snapshots: 0,
        steps,
        faults,
    })
}

async fn client(net: Net, seed: u64) -> Result<()> {
    let config = ClusterConfig { mds: vec![address(MDS)], ..ClusterConfig::default() };
    let workload = if seed == 0 { Workload::Bulk } else { Workload::Guest };
    let cluster = Cluster::connect_lazy(ClusterConfig { workload, ..config })?;
    while cluster.mds().list_chunkservers().await?.chunkservers.len() < DISKS.len() {
        sleep(POLL).await;
    }
    let pool = m::CreatePoolRequest { name: "default".into(), replicas: 3, copysets: 2 };
    cluster.mds().create_pool(pool).await?;
    match seed {
        0 => Box::pin(costs::run(&cluster, &net)).await,
        _ => Box::pin(trees::run(cluster, seed)).await,
    }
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
