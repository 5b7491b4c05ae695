//! Group snapshots of a real cluster share one consistency point. Writers count in two volumes,
//! each volume with a client of its own; a number goes to the second volume when the first has
//! acknowledged it. So a group snapshot that has a number in the second volume has it in the first,
//! and the first is ahead by one at most. The same while the MDS cannot reach one of the clients,
//! which continues writing: then the copysets seal it off, each at another moment.

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use ogee_client::{BlockDevice, Cluster as Sdk, ClusterConfig, OpenMode, Volume};
use ogee_common::limits::CHUNK_BYTES;
use ogee_common::name::VolumeRef;
use ogee_test_support::wait;
use ogee_testkit::cluster::Cluster;
use ogee_testkit::proxy::Proxy;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// Consecutive numbers of a writer go to different chunks, and so to different copysets.
const CHUNKS: u64 = 8;
const SIZE: u64 = CHUNKS * CHUNK_BYTES as u64;
const WRITERS: u64 = 2;
const SLOT_BYTES: u64 = 4096;
const QUIESCED_ROUNDS: u32 = 25;
const BYPASSED_ROUNDS: u32 = 3;

async fn connect(cluster: &Cluster, addr: String) -> Result<Sdk> {
    let config = ClusterConfig {
        mds: vec![addr],
        is_behind_proxy: true,
        description: "group snapshot".to_owned(),
        ..cluster.client_config()?
    };
    Sdk::connect(config).await.context("connect")
}

async fn open(sdk: &Sdk, name: &str, mode: OpenMode) -> Result<Volume> {
    Volume::open(sdk, &VolumeRef::parse(name)?, mode).await.with_context(|| format!("open {name}"))
}

fn offset(writer: u64, number: u64) -> u64 {
    number % CHUNKS * u64::from(CHUNK_BYTES) + writer * SLOT_BYTES
}

/// Counts until it is stopped: in the first volume, then in the second.
async fn count(
    writer: u64,
    volumes: [Volume; 2],
    counted: Arc<AtomicU64>,
    stop: Arc<AtomicBool>,
) -> Result<()> {
    let mut number = 0u64;
    while !stop.load(Ordering::Relaxed) {
        number += 1;
        for volume in &volumes {
            let mut data = vec![0; 512];
            data[..8].copy_from_slice(&number.to_le_bytes());
            volume.write(offset(writer, number), Bytes::from(data)).await?;
        }
        counted.fetch_add(1, Ordering::Relaxed);
    }
    Ok(())
}

/// The last number of a writer in a snapshot, which has every number before it.
async fn last(volume: &Volume, writer: u64) -> Result<u64> {
    let mut numbers = vec![];
    for slot in 0..CHUNKS {
        let data = volume.read(offset(writer, slot), 512).await?.to_vec();
        numbers.push(u64::from_le_bytes(data[..8].try_into()?));
    }
    let last = numbers.iter().copied().max().unwrap_or(0);
    for (slot, found) in (0..CHUNKS).zip(&numbers) {
        // The highest number up to the last one that goes to this slot; none yet at the start.
        let expected = (last + 1).saturating_sub(CHUNKS).max(1)..=last;
        let expected = expected.rev().find(|n| n % CHUNKS == slot).unwrap_or(0);
        ensure!(
            *found == expected,
            "writer {writer}, slot {slot}: {found} instead of {expected} with last {last}: {numbers:?}"
        );
    }
    Ok(last)
}

/// Checks a group snapshot, and says the last numbers in it.
async fn check(sdk: &Sdk, name: &str) -> Result<Vec<(u64, u64)>> {
    let data = open(sdk, &format!("db/data@{name}"), OpenMode::ReadOnly).await?;
    let log = open(sdk, &format!("db/log@{name}"), OpenMode::ReadOnly).await?;
    let mut seen = vec![];
    for writer in 0..WRITERS {
        let data = last(&data, writer).await?;
        let log = last(&log, writer).await?;
        // Writer 0 counts in `data` first, writer 1 in `log`.
        let (first, second) = if writer == 0 { (data, log) } else { (log, data) };
        ensure!(
            first == second || first == second + 1,
            "{name}: writer {writer} was at {first} in its first volume and at {second} in its second"
        );
        seen.push((first, second));
    }
    Ok(seen)
}

fn consistencies(answer: &serde_json::Value) -> Vec<&str> {
    let list = answer["snapshots"].as_array().map_or(&[][..], Vec::as_slice);
    list.iter().filter_map(|s| s["consistency"].as_str()).collect()
}

fn more(counted: &AtomicU64, numbers: u64) -> Result<()> {
    let target = counted.load(Ordering::Relaxed) + numbers;
    wait::for_count("the writers to make progress", target, || Ok(counted.load(Ordering::Relaxed)))
}

/// Takes group snapshots until one is of the `wanted` kind. The MDS treats a slow client like an
/// unreachable one, so other kinds may come first. All go to `names`, and all must be consistent.
fn take(cluster: &Cluster, wanted: [&str; 2], names: &mut Vec<String>) -> Result<()> {
    wait::for_value(&format!("a group snapshot that is {wanted:?}"), || {
        let name = format!("s{}", names.len());
        let [data, log] = ["data", "log"].map(|volume| format!("db/{volume}@{name}"));
        let done = cluster.ogee(&["snapshot", "create", &data, &log, "--json"])?;
        if done.code != 0 {
            let is_slow = ["do not answer", "try again"].iter().any(|s| done.stderr.contains(s));
            ensure!(is_slow, "{done:?}");
            return Ok(None);
        }
        names.push(name);
        let answer: serde_json::Value = serde_json::from_str(&done.stdout)?;
        ensure!(answer["group"].as_u64() > Some(0), "{answer}");
        Ok((consistencies(&answer) == wanted).then_some(()))
    })
}

fn refusals(cluster: &Cluster) -> Result<()> {
    let cases = [
        (["db/data@x", "db/data@y"], "\"db/data\" is named twice"),
        (["db/data@x", "db/nothing@x"], "there is no volume \"db/nothing\""),
        (["db/data@x", "db/log@s0"], "\"db/log\" has a snapshot \"s0\" already"),
    ];
    for (members, text) in cases {
        let said = cluster.refused(&["snapshot", "create", members[0], members[1]])?;
        ensure!(said.contains(text), "{said}");
    }
    let listed = cluster.ok(&["snapshot", "ls", "db/data"])?;
    ensure!(!listed.contains(" x ") && listed.contains("GROUP"), "{listed}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system test"]
async fn a_group_snapshot_has_one_consistency_point_under_load() -> Result<()> {
    let cluster = Cluster::start("group-snapshots", 3, 1)?;
    let mds = cluster.mds().first().context("an address of the MDS")?.clone();
    for name in ["db/data", "db/log"] {
        cluster.ok(&["volume", "create", name, "--size", &SIZE.to_string()])?;
    }
    let proxies = [Proxy::start(mds.clone()).await?, Proxy::start(mds.clone()).await?];
    let of_data = connect(&cluster, proxies[0].addr.clone()).await?;
    let of_log = connect(&cluster, proxies[1].addr.clone()).await?;
    let data = open(&of_data, "db/data", OpenMode::ReadWrite { steal: false }).await?;
    let log = open(&of_log, "db/log", OpenMode::ReadWrite { steal: false }).await?;
    let counted = Arc::new(AtomicU64::new(0));
    let stop = Arc::new(AtomicBool::new(false));
    let orders = [[data.clone(), log.clone()], [log.clone(), data.clone()]];
    let writers: Vec<_> = (0..)
        .zip(orders)
        .map(|(n, v)| tokio::spawn(count(n, v, counted.clone(), stop.clone())))
        .collect();
    more(&counted, 4 * CHUNKS)?;
    let mut names = vec![];
    for _ in 0..QUIESCED_ROUNDS {
        take(&cluster, ["quiesced"; 2], &mut names)?;
        more(&counted, 20)?;
    }
    refusals(&cluster)?;
    for round in 0..BYPASSED_ROUNDS {
        let at = (round % 2) as usize;
        let mut wanted = ["quiesced"; 2];
        wanted[at] = "bypassed";
        proxies[at].set_paused(true);
        take(&cluster, wanted, &mut names)?;
        more(&counted, 20)?;
        proxies[at].set_paused(false);
    }
    proxies.iter().for_each(|proxy| proxy.set_paused(true));
    let said = cluster.refused(&["snapshot", "create", "db/data@two", "db/log@two"])?;
    ensure!(said.contains("the clients of \"db/data\", \"db/log\" do not answer"), "{said}");
    proxies.iter().for_each(|proxy| proxy.set_paused(false));
    more(&counted, 20)?;
    stop.store(true, Ordering::Relaxed);
    for writer in writers {
        writer.await??;
    }
    let reader = connect(&cluster, mds).await?;
    let mut between = 0;
    for name in &names {
        let seen = check(&reader, name).await?;
        between += seen.iter().filter(|(first, second)| first != second).count();
    }
    eprintln!(
        "{} group snapshots of {} numbers, {between} of {} between the two volumes",
        names.len(),
        counted.load(Ordering::Relaxed),
        names.len() * 2
    );
    data.detach().await?;
    log.detach().await?;
    cluster.shut_down()
}
