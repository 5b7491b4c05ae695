//! The scenarios of the profile `overload`, and their oracles.
//!
//! A *rate* is the bandwidth of one link or disk. The *capacity* is what guests could get of it: a
//! leader sends each write twice, for example. Both are in bytes per second.

use super::clients::Load;
use super::testbed::Bottleneck::{self, ClientLink, Disks, ServerLinks, ThinFollower, ThreeHosts};
use super::testbed::{DISKS, GUESTS, POLL, SENT_RATIO_MAX, Testbed};
use crate::cluster::{Host, Scenario as _};
use crate::operator::host_of;
use anyhow::{Context, Result};
use ogee_client::{Cluster, Workload};
use ogee_proto::mds as m;

const MIB: u64 = 1 << 20;
/// A request of 1 MiB crosses this link in 250 ms.
const THIN: u64 = 4 * MIB;
/// Here it takes 2 s, which is longer than a client or a follower waits for a silent leader.
const TINY: u64 = MIB / 2;

/// Of the capacity, for a load that can fill it.
const UTILISATION_MIN: f64 = 0.85;
/// Of the best throughput under a lighter load.
const KEPT_UNDER_MORE_LOAD: f64 = 0.9;
/// Of its throughput alone, for a bulk load beside a small one.
const KEPT_BESIDE_SMALL: f64 = 0.8;
/// For each of two equal volumes.
const EVEN_SHARE_MIN: f64 = 0.4;
/// For a guest beside background work, and for that work.
const GUEST_SHARE_MIN: f64 = 0.6;
const BACKGROUND_SHARE_MIN: f64 = 0.05;
/// The longest that a copyset may serve nothing after its leader has begun to hang: 1.5 s of
/// silence, and the search for the new leader. A full link adds the time that its queues take.
const HUNG_MS_MAX: u64 = 2_000;

const WARM_UP_MS: u64 = 1_500;
/// How long a load is offered, before its requests drain.
const OFFER_MS: u64 = 2_500;
/// How long neighbours are watched.
const WINDOW_MS: u64 = 5_000;

type Scenario = fn(&mut Testbed) -> Result<()>;

pub(super) const SCENARIOS: &[(&str, Scenario)] = &[
    ("client-writes", |testbed| more_load(testbed, ClientLink, THIN, THIN, &deeper(WRITE))),
    ("client-reads", |testbed| more_load(testbed, ClientLink, THIN, THIN, &deeper(READ))),
    ("client-writes-tiny", |testbed| more_load(testbed, ClientLink, TINY, TINY, &larger(WRITE))),
    ("client-reads-tiny", |testbed| more_load(testbed, ClientLink, TINY, TINY, &larger(READ))),
    ("many-clients", |testbed| more_load(testbed, ClientLink, THIN, THIN, &more_clients(WRITE))),
    ("server-writes", |testbed| {
        more_load(testbed, ServerLinks, 2 * THIN, THIN, &deeper(WRITE_ONE))
    }),
    ("server-reads", |testbed| {
        more_load(testbed, ServerLinks, THIN, THIN, &more_clients(READ_ONE))
    }),
    ("server-writes-tiny", |testbed| {
        more_load(testbed, ServerLinks, 2 * TINY, TINY, &larger(WRITE_ONE))
    }),
    ("server-many-clients", |testbed| {
        more_load(testbed, ServerLinks, THIN, THIN, &more_clients(WRITE))
    }),
    ("thin-follower", |testbed| {
        more_load(testbed, ThinFollower, THIN, THIN, &[vec![sized(WRITE_ONE, 1024, 8)]])
    }),
    ("slow-disk-writes", |testbed| more_load(testbed, Disks, THIN, THIN, &deeper(WRITE))),
    ("slow-disk-reads", |testbed| more_load(testbed, Disks, THIN / 3, THIN, &deeper(READ))),
    ("link-shrinks", link_shrinks),
    ("neighbour-same-process", |testbed| small_beside_bulk(testbed, ClientLink, GUESTS[0])),
    ("neighbour-other-host", |testbed| small_beside_bulk(testbed, ServerLinks, GUESTS[1])),
    ("neighbour-three-hosts", |testbed| small_beside_bulk(testbed, ThreeHosts, GUESTS[0])),
    ("neighbour-slow-disk", |testbed| small_beside_bulk(testbed, Disks, GUESTS[1])),
    ("even-same-process", |testbed| two_volumes(testbed, ClientLink, GUESTS[0], Workload::Guest)),
    ("even-other-host", |testbed| two_volumes(testbed, ServerLinks, GUESTS[1], Workload::Guest)),
    ("bulk-client", |testbed| two_volumes(testbed, ServerLinks, GUESTS[1], Workload::Bulk)),
    ("rebuild-alone", |testbed| rebuild(testbed, TINY, None)),
    ("rebuild-beside-reads", |testbed| rebuild(testbed, THIN, Some(sized(READ_ONE, 128, 16)))),
    ("rebuild-beside-writes", |testbed| rebuild(testbed, THIN, Some(sized(WRITE_ONE, 128, 8)))),
    ("hung-idle", |testbed| hung_leader(testbed, ClientLink, &[SMALL_ONE])),
    ("hung-writes", |testbed| hung_leader(testbed, ClientLink, &[sized(WRITE_ONE, 256, 64)])),
    ("hung-reads", |testbed| hung_leader(testbed, ClientLink, &[sized(READ_ONE, 256, 64)])),
    ("hung-beside-bulk", |testbed| hung_leader(testbed, ServerLinks, &[SMALL_ONE, WRITE])),
];

/// A guest that copies a file.
const WRITE: Load = Load {
    host: GUESTS[0],
    workload: Workload::Guest,
    is_write: true,
    bytes: 1 << 20,
    depth: 15,
    copysets: 3,
    pause_ms: 0,
};
const READ: Load = Load { is_write: false, ..WRITE };
/// These use one copyset, and so one leader.
const WRITE_ONE: Load = Load { copysets: 1, ..WRITE };
const READ_ONE: Load = Load { copysets: 1, ..READ };
/// A database that commits. Its pause saves CPU time.
const SMALL_ONE: Load = Load { pause_ms: 20, ..sized(WRITE_ONE, 4, 1) };

const fn sized(load: Load, kib: u32, depth: u32) -> Load {
    Load { bytes: kib << 10, depth, ..load }
}

fn deeper(load: Load) -> [Vec<Load>; 2] {
    [vec![sized(load, 256, 6)], vec![sized(load, 1024, 33)]]
}

fn larger(load: Load) -> [Vec<Load>; 3] {
    [(32, 6), (16, 129), (1024, 6)].map(|(kib, depth)| vec![sized(load, kib, depth)])
}

fn more_clients(load: Load) -> [Vec<Load>; 2] {
    [vec![sized(load, 128, 18)], GUESTS.map(|host| Load { host, depth: 6, ..load }).into()]
}

/// Each run offers more than the one before, and already the first could fill the bottleneck.
fn more_load(
    testbed: &mut Testbed,
    bottleneck: Bottleneck,
    rate: u64,
    capacity: u64,
    runs: &[Vec<Load>],
) -> Result<()> {
    testbed.boot(bottleneck, 3)?;
    let mut best = 0.0_f64;
    for loads in runs {
        testbed.begin(bottleneck, rate, loads)?;
        let offered = testbed.window(OFFER_MS)?;
        let is_drained = testbed.drain(capacity)?;
        let done = testbed.completions();
        let window = if is_drained { done.span() } else { offered.start..testbed.now() };
        let useful: f64 = (0..loads.len()).map(|load| done.rate(load, &window)).sum();
        let utilisation = useful / capacity as f64;
        testbed.at_least(
            "utilisation",
            utilisation,
            UTILISATION_MIN.max(KEPT_UNDER_MORE_LOAD * best),
        );
        best = best.max(utilisation);
        testbed.judge_traffic()?;
        testbed.judge_stability();
    }
    Ok(())
}

/// A client has learnt that its link is fast, and then most of the bandwidth goes.
fn link_shrinks(testbed: &mut Testbed) -> Result<()> {
    let rate = THIN / 2;
    testbed.boot(ClientLink, 3)?;
    testbed.begin(ClientLink, 16 * rate, &[WRITE])?;
    testbed.pass(1_000)?;
    testbed.limit(ClientLink, rate);
    let offered = testbed.window(OFFER_MS)?;
    testbed.drain(rate)?;
    let useful = testbed.completions().rate(0, &(offered.start..testbed.now()));
    testbed.at_least("utilisation", useful / rate as f64, UTILISATION_MIN);
    testbed.judge_traffic()?;
    testbed.judge_stability();
    Ok(())
}

/// A small write may wait for the links' queues and for a few large requests, but not for all that
/// its neighbour has in flight.
fn small_beside_bulk(testbed: &mut Testbed, bottleneck: Bottleneck, host: Host) -> Result<()> {
    let rate = 2 * THIN;
    testbed.boot(bottleneck, 3)?;
    testbed.begin(bottleneck, rate, &[WRITE])?;
    testbed.pass(WARM_UP_MS)?;
    let window = testbed.window(WINDOW_MS)?;
    let alone = testbed.completions().rate(0, &window);
    // If a client shares its link with a leader, the capacity depends on the mix of copysets.
    let capacity = if bottleneck == ThreeHosts { rate * 2 / 3 } else { rate };
    testbed.at_least("utilisation", alone / capacity as f64, UTILISATION_MIN);
    testbed.judge_stability();

    testbed.begin(bottleneck, rate, &[WRITE, Load { host, depth: 3, copysets: 3, ..SMALL_ONE }])?;
    testbed.pass(WARM_UP_MS)?;
    let window = testbed.window(WINDOW_MS)?;
    let is_drained = testbed.drain(capacity)?;
    let done = testbed.completions();
    let small = done.of(1).filter(|write| write.ended_ms >= window.start);
    let waits: Vec<f64> = small.map(|write| (write.ended_ms - write.began_ms) as f64).collect();
    let mean = waits.iter().sum::<f64>() / waits.len() as f64;
    let longest = if is_drained { waits.into_iter().fold(0.0, f64::max) } else { f64::INFINITY };
    let large_ms = (1000 * MIB / capacity) as f64;
    // To the leader, to a follower, and back.
    let queues_ms = (4 * testbed.queue_ms) as f64;
    testbed.at_most("mean ms", mean, queues_ms + 0.75 * large_ms);
    testbed.at_most("longest ms", longest, queues_ms + 4.0 * large_ms);
    testbed.at_least("the neighbour keeps", done.rate(0, &window) / alone, KEPT_BESIDE_SMALL);
    testbed.judge_stability();
    Ok(())
}

/// A guest beside a volume on `host` that has five times as much in flight.
fn two_volumes(
    testbed: &mut Testbed,
    bottleneck: Bottleneck,
    host: Host,
    workload: Workload,
) -> Result<()> {
    let rate = 2 * THIN;
    testbed.boot(bottleneck, 3)?;
    testbed.begin(bottleneck, rate, &[sized(WRITE, 256, 12), Load { host, workload, ..WRITE }])?;
    testbed.pass(WARM_UP_MS)?;
    let window = testbed.window(2 * WINDOW_MS)?;
    let [modest, greedy] = [0, 1].map(|load| testbed.completions().rate(load, &window));
    let [modest_min, greedy_min] = match workload {
        Workload::Guest => [EVEN_SHARE_MIN; 2],
        Workload::Bulk => [GUEST_SHARE_MIN, BACKGROUND_SHARE_MIN],
    };
    testbed.at_least("utilisation", (modest + greedy) / rate as f64, UTILISATION_MIN);
    testbed.at_least("first share", modest / (modest + greedy), modest_min);
    testbed.at_least("second share", greedy / (modest + greedy), greedy_min);
    testbed.judge_stability();
    Ok(())
}

/// A follower's replica moves to a new disk, while a guest may fill the leader's link.
fn rebuild(testbed: &mut Testbed, rate: u64, guest: Option<Load>) -> Result<()> {
    const DATA: Load = sized(READ_ONE, 1024, 6);
    const MOVER: Host = 41;
    /// For the orders of the MDS and the changes of membership.
    const OVERHEAD_MS: u64 = 5_000;
    let bytes = u64::from(DATA.bytes * DATA.depth);
    testbed.boot(ServerLinks, 1)?;
    testbed.add_disk(DISKS[3])?;
    testbed.prepare(&[DATA])?;
    testbed.begin(ServerLinks, rate, guest.as_slice())?;
    let began = testbed.window(WARM_UP_MS)?.end;
    let leaving = testbed.members[1];
    testbed.spawn(MOVER, Workload::Guest, move |cluster, _| empty_disk(cluster, leaving))?;
    let share_min = if guest.is_some() { BACKGROUND_SHARE_MIN } else { UTILISATION_MIN };
    let ms_max = (1000 * bytes / rate) as f64 / share_min + OVERHEAD_MS as f64;
    let received = |testbed: &Testbed| testbed.cluster.hosts.net.sent(&DISKS, &DISKS[3..]);
    // The time in which the data flows.
    let mut copying = began..began;
    while testbed.cluster.hosts.is_up(MOVER) && (testbed.now() - began) as f64 <= ms_max {
        let now = testbed.window(10)?.end;
        if received(testbed) < bytes / 100 {
            copying.start = now;
        }
        if received(testbed) < bytes {
            copying.end = now;
        }
    }
    testbed.at_most("rebuilt after ms", (testbed.now() - began) as f64, ms_max);
    if let Some(load) = guest {
        // The new replica is a third follower.
        let capacity = if load.is_write { rate / 3 } else { rate };
        let share = testbed.completions().rate(0, &copying) / capacity as f64;
        testbed.at_least("the guest's share", share, GUEST_SHARE_MIN);
    } else {
        let carried = rate * (copying.end - copying.start) / 1000;
        testbed.at_least("utilisation", bytes as f64 / carried as f64, UTILISATION_MIN);
    }
    if guest.is_none_or(|load| !load.is_write) {
        // The new disk has three peers, where the others had six directions between them.
        let data = received(testbed).saturating_sub(testbed.idle_bytes() / 2);
        testbed.at_most("bytes per byte", data as f64 / bytes as f64, SENT_RATIO_MAX);
    }
    testbed.judge_stability();
    Ok(())
}

/// Takes a chunkserver out, and waits until it has no replica.
async fn empty_disk(cluster: Cluster, host: Host) -> Result<()> {
    loop {
        let disks = cluster.mds().list_chunkservers().await?.chunkservers;
        let disk = disks.iter().find(|disk| host_of(&disk.addr) == Some(host));
        let disk = disk.context("an unknown chunkserver")?;
        if disk.copysets == 0 {
            return Ok(());
        }
        if disk.out.is_none() {
            cluster.mds().set_out(m::SetOutRequest { chunkserver: disk.id, out: true }).await?;
        }
        tokio::time::sleep(POLL).await;
    }
}

/// The first load's leader stops. Its kernel still takes bytes until the socket is full.
fn hung_leader(testbed: &mut Testbed, bottleneck: Bottleneck, loads: &[Load]) -> Result<()> {
    testbed.boot(bottleneck, 3)?;
    testbed.begin(bottleneck, THIN, loads)?;
    testbed.pass(OFFER_MS)?;
    testbed.cluster.hosts.machine(testbed.members[0])?.frozen = true;
    let hung = testbed.window(WINDOW_MS)?;
    testbed.cluster.hosts.machine(testbed.members[0])?.frozen = false;
    let mut times = vec![hung.start];
    times.extend(
        testbed.completions().of(0).map(|done| done.ended_ms).filter(|at| hung.contains(at)),
    );
    times.push(hung.end);
    let stall = times.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap_or(0);
    let is_full = loads.iter().any(|load| load.depth > 1);
    // A few round trips, and a large request that is ahead.
    let queues_ms = if is_full { 8 * testbed.queue_ms + 1000 * MIB / THIN } else { 0 };
    testbed.at_most("longest stall ms", stall as f64, (HUNG_MS_MAX + queues_ms) as f64);
    println!();
    Ok(())
}
