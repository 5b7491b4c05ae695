//! Rate limits, sector sizes and serials reach the attached clients of a real cluster. The rates
//! themselves are tested on virtual time, in `client-sdk/engine/src/qos`.

use crate::vhost_many::HostDaemon;
use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use ogee_client::{BlockDevice, OpenMode, Volume};
use ogee_common::name::VolumeRef;
use ogee_common::qos::{LimitKind, RateLimit, VolumeLimits};
use ogee_test_support::wait;
use ogee_testkit::cluster::Cluster;
use ogee_testkit::nbd::{NbdServer, client};
use ogee_testkit::vhost::VhostBackend;
use serde_json::{Value, json};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use ogee_test_driver::{Guest, Ring, VERSION_1, WRITE, config, connect};

const IN: u32 = 0;
const OUT: u32 = 1;
const GET_ID: u32 = 8;
/// Writes in flight of each writer.
const DEPTH: u64 = 8;
const WRITERS: u64 = 2;
const PAGE: u64 = 4096;

fn iops(rate: u64) -> VolumeLimits {
    VolumeLimits::NONE.with(LimitKind::WriteIops, RateLimit { rate, ..RateLimit::NONE })
}

async fn open(cluster: &Cluster, volume: &str, mode: OpenMode) -> Result<Volume> {
    let sdk = cluster.connect().await?;
    Volume::open(&sdk, &VolumeRef::parse(volume)?, mode)
        .await
        .with_context(|| format!("open {volume}"))
}

/// One lane of a writer: writes 1, 2, 3, ... to its page.
async fn count(
    volume: Volume,
    lane: u64,
    acknowledged: Arc<AtomicU64>,
    stop: Arc<AtomicBool>,
) -> Result<()> {
    let mut number = 0_u64;
    while !stop.load(Ordering::Relaxed) {
        number += 1;
        let page: Vec<u8> = number.to_le_bytes().repeat(512);
        volume.write(lane * PAGE, Bytes::from(page)).await?;
        acknowledged.store(number, Ordering::SeqCst);
    }
    Ok(())
}

struct Writers {
    volume: Volume,
    lanes: Vec<Arc<AtomicU64>>,
    stop: Arc<AtomicBool>,
    tasks: Vec<tokio::task::JoinHandle<Result<()>>>,
}

impl Writers {
    fn start(volume: &Volume) -> Self {
        let mut lanes = vec![];
        let mut tasks = vec![];
        let stop = Arc::new(AtomicBool::new(false));
        for writer in 0..WRITERS {
            let handle = volume.for_thread();
            for lane in writer * DEPTH..(writer + 1) * DEPTH {
                let acknowledged = Arc::new(AtomicU64::new(0));
                tasks.push(tokio::spawn(count(
                    handle.clone(),
                    lane,
                    acknowledged.clone(),
                    stop.clone(),
                )));
                lanes.push(acknowledged);
            }
        }
        Self { volume: volume.clone(), lanes, stop, tasks }
    }

    fn acknowledged(&self) -> Vec<u64> {
        self.lanes.iter().map(|lane| lane.load(Ordering::SeqCst)).collect()
    }

    fn writes(&self) -> u64 {
        self.volume.stats().write.ops
    }

    fn more(&self, writes: u64) -> Result<()> {
        let target = self.writes() + writes;
        wait::for_count("more writes", target, || Ok(self.writes()))
    }

    /// Waits until the client has these limits, and they have delayed a write.
    fn wait_throttled(&self, limits: VolumeLimits) {
        wait::until("the new limits", || self.volume.limits() == limits);
        let before = self.volume.stats().throttled;
        wait::until("a delayed write", || self.volume.stats().throttled > before);
    }

    async fn end(self) -> Result<()> {
        self.stop.store(true, Ordering::Relaxed);
        for task in self.tasks {
            wait::watched("a writer to stop", task).await??;
        }
        Ok(())
    }
}

/// A snapshot under limits: the quiesce is acknowledged while writes wait, and the snapshot has
/// what was acknowledged before.
async fn snapshot_of(cluster: &Cluster, writers: &Writers, name: &str) -> Result<String> {
    let before = writers.acknowledged();
    let made = cluster.json(&["snapshot", "create", name, "--json"])?;
    let consistency = made["consistency"].as_str().context("consistency")?.to_owned();
    if made["ready"] != true {
        let volume = name.split_once('@').context("a snapshot's name")?.0;
        wait::for_value("the snapshot to be sealed", || {
            Ok((!cluster.ok(&["snapshot", "ls", volume])?.contains("sealing")).then_some(()))
        })?;
    }
    let after = writers.acknowledged();
    let snapshot = open(cluster, name, OpenMode::ReadOnly).await?;
    for (lane, (before, after)) in (0..).zip(before.iter().zip(after)) {
        let page = snapshot.read(lane * PAGE, 4096).await?.to_vec();
        let found = u64::from_le_bytes(page[..8].try_into()?);
        ensure!(page == found.to_le_bytes().repeat(512), "lane {lane}: a torn write");
        ensure!(
            (*before..=after + 1).contains(&found),
            "lane {lane}: {found} in the snapshot, {before} before, {after} after"
        );
    }
    Ok(consistency)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system test"]
async fn an_attached_client_follows_changes_of_its_limits() -> Result<()> {
    let cluster = Cluster::start("qos-live", 3, 1)?;
    cluster.ok(&["volume", "create", "disk", "--size", "1G"])?;
    let volume = open(&cluster, "disk", OpenMode::ReadWrite { steal: false }).await?;
    let writers = Writers::start(&volume);
    writers.more(100)?;
    ensure!(volume.stats().throttled == 0, "nothing is limited yet");
    let set = |limits: &[&str]| {
        cluster.json(&[&["volume", "set", "disk", "--json"][..], limits].concat())
    };
    let shown = set(&["--write-iops", "10"])?;
    ensure!(shown["limits"] == json!({"write_iops": {"rate": 10}}), "{shown}");
    writers.wait_throttled(iops(10));
    // The MDS bypasses a client that is slow for any reason. Those snapshots are checked too.
    let watchdog = wait::Watchdog::new("a throttled client to quiesce");
    let mut number = 0;
    while snapshot_of(&cluster, &writers, &format!("disk@s{number}")).await? != "quiesced" {
        watchdog.check()?;
        number += 1;
    }
    set(&["--write-iops", "10000", "--write-mib", "1:2:1"])?;
    let bytes = RateLimit { rate: 1 << 20, burst: 2 << 20, burst_seconds: 1 };
    let both = iops(10_000).with(LimitKind::WriteBytes, bytes);
    wait::until("both limits", || volume.limits() == both);
    set(&["--write-iops", "1", "--write-mib", "none"])?;
    writers.wait_throttled(iops(1));
    let info = cluster.json(&["volume", "show", "disk", "--json"])?;
    ensure!(info["limits"] == json!({"write_iops": {"rate": 1}}), "{info}");
    set(&["--write-iops", "none"])?;
    wait::until("no limits", || volume.limits() == VolumeLimits::NONE);
    // Each lane first finishes the write that it began under the limit.
    let lanes = writers.acknowledged();
    wait::until("every lane to continue", || {
        writers.acknowledged().iter().zip(&lanes).all(|(now, before)| now > before)
    });
    let throttled = volume.stats().throttled;
    writers.more(100)?;
    ensure!(volume.stats().throttled == throttled, "a write was delayed without a limit");
    writers.end().await?;
    volume.detach().await?;
    ensure!(
        cluster.json(&["volume", "show", "disk", "--json"])?["limits"] == json!({}),
        "nothing is left of them"
    );
    ensure!(cluster.refused(&["volume", "set", "disk"])?.contains("--iops"), "nothing to set");
    ensure!(
        cluster.refused(&["volume", "set", "disk", "--iops", "0"])?.contains("none"),
        "zero would stop it"
    );
    ensure!(
        cluster.ogee(&["volume", "set", "nobody", "--iops", "5"])?.code == 3,
        "there is no such volume"
    );
    cluster.shut_down()
}

fn serve(cluster: &Cluster, volume: &str, socket: &Path, more: &[&str]) -> Result<VhostBackend> {
    let name = socket.file_stem().and_then(|name| name.to_str()).context("a name")?;
    let arguments = ["daemon", "vhost-blk", volume, "--socket", socket.to_str().context("UTF-8")?];
    cluster.start_server(&format!("qos-{name}"), socket, &[&arguments, more].concat())
}

/// The daemon that serves a guest obeys limits from its start on, and lets go of them without a
/// restart.
#[test]
#[ignore = "system test"]
fn a_served_volume_is_limited() -> Result<()> {
    let cluster = Cluster::start("qos-served", 3, 1)?;
    cluster.ok(&["volume", "create", "disk", "--size", "64M", "--iops", "4"])?;
    let mut host = HostDaemon::new(&cluster, "qos-served-daemon");
    let backend = host.start()?;
    host.json(&["volume", "attach", "disk", "--queues", "1"])?;
    let guest = Guest::new();
    let mut front = connect(&host.socket("disk"), &guest, VERSION_1);
    let mut ring = Ring::start(&mut front, &guest, 0, VERSION_1);
    let throttled = || {
        host.json(&["volume", "attached", "--stats"])?[0]["throttled"].as_u64().context("throttled")
    };
    let mut is_batch_delayed = || -> Result<bool> {
        let before = throttled()?;
        let write = |page: u64| ring.submit(OUT, page * 16, &[(ring.data(), 4096, 0)], false).0;
        let statuses: Vec<u64> = (0..DEPTH).map(write).collect();
        ring.kick();
        for _ in &statuses {
            ring.wait_used();
        }
        ensure!(statuses.iter().all(|status| guest.get::<u8>(*status) == 0), "a write failed");
        Ok(throttled()? > before)
    };
    ensure!(is_batch_delayed()?, "the limit is ignored");
    cluster.ok(&["volume", "set", "disk", "--iops", "none"])?;
    wait::for_value("the limit to be lifted", || Ok((!is_batch_delayed()?).then_some(())))?;
    drop(front);
    backend.stop()?;
    cluster.shut_down()
}

/// Bytes of the page at `sector` as a guest reads them, and the status.
fn read(ring: &mut Ring<'_>, guest: &Guest, sector: u64) -> (u8, Vec<u8>) {
    let data = ring.data();
    let (status, _) = ring.call(IN, sector, &[(data, 4096, WRITE)], false);
    (status, guest.bytes(data, 4096))
}

#[test]
#[ignore = "system test"]
fn sectors_serials_and_shared_read_only_disks() -> Result<()> {
    let cluster = Cluster::start("qos-sectors", 3, 1)?;
    let made = cluster.json(&[
        "volume",
        "create",
        "disk",
        "--size",
        "64M",
        "--sector-size",
        "4096",
        "--json",
    ])?;
    ensure!(made["sector_bytes"] == 4096, "{made}");
    let sockets: Vec<_> = ["writer", "reader-1", "reader-2"]
        .map(|n| cluster.folder().join(format!("{n}.sock")))
        .to_vec();
    let writer = serve(&cluster, "disk", &sockets[0], &["--serial", "SN-0123456789ABCDEF"])?;
    let guest = Guest::new();
    let mut front = connect(&sockets[0], &guest, VERSION_1);
    ensure!(
        config(&mut front, 20, 8)? == [0, 16, 0, 0, 0, 0, 1, 0],
        "4,096 bytes, physical blocks as large"
    );
    let mut ring = Ring::start(&mut front, &guest, 0, VERSION_1);
    let data = ring.data();
    guest.put_bytes(data, &[7; 4096]);
    ensure!(ring.call(OUT, 8, &[(data, 4096, 0)], false).0 == 0, "an aligned write");
    ensure!(ring.call(OUT, 1, &[(data, 4096, 0)], false).0 == 1, "a write inside of sectors");
    ensure!(ring.call(OUT, 8, &[(data, 512, 0)], false).0 == 1, "a part of a sector");
    ensure!(ring.call(GET_ID, 0, &[(data, 20, WRITE)], false).0 == 0, "the serial");
    ensure!(guest.bytes(data, 20) == b"SN-0123456789ABCDEF\0", "{:?}", guest.bytes(data, 20));
    cluster.ok(&["snapshot", "create", "disk@s"])?;
    guest.put_bytes(data, &[8; 4096]);
    ensure!(ring.call(OUT, 8, &[(data, 4096, 0)], false).0 == 0, "a write after the snapshot");
    // Two more guests read, one the snapshot and one the live volume, while the first one writes.
    let served = [("disk@s", &sockets[1]), ("disk", &sockets[2])];
    let readers = served.map(|(what, socket)| serve(&cluster, what, socket, &["--read-only"]));
    let guests = [Guest::new(), Guest::new()];
    for ((reader, socket), (guest, expected)) in
        readers.iter().zip(&sockets[1..]).zip(guests.iter().zip([7, 8]))
    {
        ensure!(reader.is_ok(), "{reader:?}");
        let mut front = connect(socket, guest, VERSION_1);
        ensure!(
            config(&mut front, 20, 4)? == 4096_u32.to_le_bytes(),
            "readers have its sectors too"
        );
        let mut ring = Ring::start(&mut front, guest, 0, VERSION_1);
        ensure!(read(&mut ring, guest, 8) == (0, vec![expected; 4096]), "what {socket:?} shows");
        ensure!(
            ring.call(OUT, 8, &[(ring.data(), 4096, 0)], false).0 == 1,
            "a write to {socket:?}"
        );
        ensure!(ring.call(GET_ID, 0, &[(ring.data(), 20, WRITE)], false).0 == 0, "the serial");
        ensure!(guest.bytes(ring.data(), 20).iter().all(u8::is_ascii_hexdigit), "its own serial");
    }
    ensure!(read(&mut ring, &guest, 8) == (0, vec![8; 4096]), "the writer continues");
    drop(front);
    for backend in readers.into_iter().chain([Ok(writer)]) {
        backend?.stop()?;
    }
    nbd_reports_the_sector_size(&cluster)?;
    cluster.shut_down()
}

/// A clone has the sectors of its source, and NBD clients are told.
fn nbd_reports_the_sector_size(cluster: &Cluster) -> Result<()> {
    let clone = cluster.json(&["volume", "clone", "disk@s", "clone", "--json"])?;
    ensure!(clone["sector_bytes"] == 4096, "{clone}");
    cluster.ok(&["volume", "create", "small", "--size", "64M"])?;
    let server = NbdServer::start(cluster, "qos", &["clone", "small"])?;
    for (export, sector) in [("clone", 4096), ("small", 512)] {
        let info: Value =
            serde_json::from_str(&client("nbdinfo", &["--json", &server.unix(export)?])?)?;
        ensure!(info["exports"][0]["block_size_minimum"] == sector, "{info}");
    }
    server.stop()
}
