//! Lost and drained chunkservers: every copyset gets back its three replicas, under verified load
//! and without an error.

use anyhow::{Context, Result, ensure};
use ogee_test_support::wait;
use ogee_testkit::cluster::Cluster;
use ogee_testkit::corrupt::{self, data, id_of};
use ogee_testkit::load::Load;
use ogee_testkit::process::is_alive;
use serde_json::Value;
use std::collections::BTreeSet;

const SIZE: u64 = 64 << 20;
const WORKERS: usize = 4;

fn hosts(cluster: &Cluster) -> Result<Vec<BTreeSet<u64>>> {
    let list = cluster.json(&["admin", "copysets", "--json"])?;
    let of = |c: &Value| {
        let replicas = c["replicas"].as_array().context("replicas")?;
        replicas.iter().map(|r| r["chunkserver"].as_u64().context("a chunkserver")).collect()
    };
    list.as_array().context("a list")?.iter().map(of).collect()
}

/// How many copysets each chunkserver leads.
fn leads(cluster: &Cluster) -> Result<Vec<u64>> {
    let list = cluster.json(&["disk", "ls", "--json"])?;
    list.as_array()
        .context("a list")?
        .iter()
        .map(|c| c["leaders"].as_u64().context("a number"))
        .collect()
}

/// Waits until chunkserver `gone` has no replica, and every copyset has three elsewhere.
fn wait_rebuilt(cluster: &Cluster, gone: u64) -> Result<()> {
    wait::for_count("the replicas to move", hosts(cluster)?.len() as u64, || {
        Ok(hosts(cluster)?.iter().filter(|on| !on.contains(&gone)).count() as u64)
    })?;
    corrupt::wait_rebuilt(cluster)?;
    // The balancer may have begun a move, which adds a fourth replica for a while.
    wait::for_value("three replicas of each copyset", || {
        Ok(hosts(cluster)?.iter().all(|on| on.len() == 3).then_some(()))
    })
}

/// Waits until every disk has its share of replicas.
fn wait_balanced(cluster: &Cluster) -> Result<()> {
    wait::for_value("the balance of replicas", || {
        let balance = cluster.json(&["cluster", "rebalance", "--json"])?;
        let shares: Option<Vec<u64>> = balance["disks"]
            .as_array()
            .context("disks")?
            .iter()
            .map(|d| d["replicas"].as_u64())
            .collect();
        let shares = shares.context("replicas")?;
        let least = shares.iter().min().context("some")?;
        let most = shares.iter().max().context("some")?;
        Ok((balance["running"] == 0 && most - least <= 1).then_some(()))
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system test"]
async fn a_lost_disk_is_rebuilt_and_a_good_one_drained() -> Result<()> {
    let mut cluster = Cluster::start("rebuild", 4, 1)?;
    cluster.logs().begin_faults()?;
    cluster.ok(&["volume", "create", "rebuild", "--size", "64M"])?;
    // Logs without their beginnings: the new replicas have to be copied, not replayed.
    cluster.ok(&["volume", "create", "bulk", "--size", "256M"])?;
    cluster.ok(&["volume", "bench", "bulk", "--prefill", "--runtime", "1"])?;
    let volume = cluster.attach("rebuild").await?;
    let load = Load::new(SIZE, WORKERS, 11);
    let running = load.start(&volume, 0);
    load.goes_on(&running, 500).await?;

    // The disk goes under the running process, which has to notice.
    let lost = id_of(&cluster, 2)?;
    let pid = cluster.daemon("cs-2")?.pid;
    // Deleting the folder would race with the files that the process creates.
    std::fs::rename(data(&cluster, 2), cluster.path("lost"))?;
    wait::for_value("the end of a chunkserver without a disk", || {
        Ok((!is_alive(pid)).then_some(()))
    })?;
    load.goes_on(&running, 200).await?;
    cluster.ok(&["disk", "drain", &lost.to_string()])?;
    wait_rebuilt(&cluster, lost)?;
    load.goes_on(&running, 200).await?;

    // A new disk in its place is a new chunkserver. The old one can be forgotten.
    cluster.revive_on_new_disks()?;
    let fresh = id_of(&cluster, 2)?;
    ensure!(fresh != lost, "an empty disk took the identity of the lost one");
    cluster.ok(&["disk", "rm", "--forget", &lost.to_string()])?;
    // A good one is drained onto it, and keeps nothing.
    let drained = id_of(&cluster, 3)?;
    cluster.refused(&["disk", "rm", "--forget", &drained.to_string()])?;
    cluster.ok(&["disk", "drain", &drained.to_string()])?;
    wait_rebuilt(&cluster, drained)?;
    wait::for_value("the drained chunkserver to delete its data", || {
        Ok((cluster.stored_bytes(3)? == 0).then_some(()))
    })?;
    ensure!(cluster.stored_bytes(2)? > 0, "no data is where it should have gone");
    load.goes_on(&running, 200).await?;

    // And back again: a disk that had a replica of a copyset gets another one of it.
    cluster.ok(&["disk", "undrain", &drained.to_string()])?;
    cluster.ok(&["disk", "drain", &fresh.to_string()])?;
    wait_rebuilt(&cluster, fresh)?;
    load.goes_on(&running, 200).await?;

    // An empty disk gets its share without being asked for.
    cluster.ok(&["disk", "undrain", &fresh.to_string()])?;
    wait_balanced(&cluster)?;
    ensure!(
        hosts(&cluster)?.iter().any(|on| on.contains(&fresh)),
        "nothing moved to an empty disk"
    );
    load.goes_on(&running, 200).await?;

    // Leadership spreads evenly too, without an IO error.
    wait::for_value("leads to be even", || {
        let leads = leads(&cluster)?;
        let least = leads.iter().min().context("some")?;
        let most = leads.iter().max().context("some")?;
        Ok((most - least <= 1).then_some(()))
    })?;
    load.goes_on(&running, 200).await?;

    // The new replicas are as good as the old ones: the only other one of many chunks is killed.
    let first = id_of(&cluster, 1)?.to_string();
    let may_stop = || Ok(cluster.ok(&["cluster", "ok-to-stop", &first]).is_ok().then_some(()));
    wait::for_value("one to be allowed to stop", may_stop)?;
    cluster.kill("cs-1")?;
    load.goes_on(&running, 200).await?;
    running.finish().await?;
    load.verify(&volume).await?;
    volume.detach().await?;
    cluster.revive()?;
    cluster.shut_down()
}
