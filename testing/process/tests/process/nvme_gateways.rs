//! NVMe gateways as real daemons: signals, upgrades, keys and metrics, under a host with two paths.

use crate::old_metadata::{lose_metadata, wait_for_copies};
use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use ogee_client::BlockDevice;
use ogee_test_initiator::{Disk, HostConfig, PathState, Portal, Timeouts, discover};
use ogee_test_support::wait::{self, watched};
use ogee_testkit::cluster::Cluster;
use ogee_testkit::metrics;
use ogee_testkit::vhost::VhostBackend;
use serde_json::Value;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use tokio::runtime::Runtime;
use tokio::task::JoinHandle;

const HOST: &str = "nqn.2026-01.example:host";
const PAGE: u32 = 4096;
const PAGES: u64 = 8;

fn ogee(cluster: &Cluster, line: &str) -> Result<Value> {
    cluster.json(&line.split(' ').chain(["--json"]).collect::<Vec<_>>())
}

fn wait_until(what: &str, mut holds: impl FnMut() -> Result<bool>) -> Result<()> {
    wait::for_value(what, || Ok(holds()?.then_some(())))
}

/// Returns the owner of `v`.
fn wait_for_owner(cluster: &Cluster) -> Result<String> {
    wait::for_value("an owner", || {
        let export = ogee(cluster, "nvme show v")?;
        Ok(export["owner"].as_str().filter(|_| export["serving"] == true).map(str::to_owned))
    })
}

/// A host that keeps rewriting a few pages, and checks each one first.
struct Writer {
    disk: Disk,
    writes: Arc<AtomicU64>,
    stop: Arc<AtomicBool>,
    task: JoinHandle<Result<()>>,
    runtime: Runtime,
}

impl Writer {
    fn start(export: &Value) -> Result<Self> {
        let portal = |path: &Value| {
            let addr = format!("{}:{}", path["address"].as_str()?, path["port"]);
            addr.parse().ok().map(Portal::tcp)
        };
        let portals = export["paths"].as_array().context("paths")?.iter().filter_map(portal);
        let nqn = export["nqn"].as_str().context("an NQN")?;
        let runtime = Runtime::new()?;
        let connecting = Disk::connect(portals, HostConfig::new(HOST), nqn, Timeouts::default());
        let disk = runtime.block_on(watched("the disk", connecting))?;
        let writes = Arc::<AtomicU64>::default();
        let stop = Arc::<AtomicBool>::default();
        let task = runtime.spawn(rewrite(disk.clone(), writes.clone(), stop.clone()));
        let writer = Self { disk, writes, stop, task, runtime };
        writer.wait_for_all_paths()?;
        Ok(writer)
    }

    fn wait_for_all_paths(&self) -> Result<()> {
        wait_until("all paths", || Ok(!self.disk.paths().contains(&PathState::Connecting)))
    }

    /// Waits until it has checked all pages again.
    fn goes_on(&mut self, after: &str) -> Result<()> {
        let writes = || self.writes.load(Ordering::SeqCst);
        let goal = writes() + 2 * PAGES;
        wait_until(after, || Ok(writes() >= goal || self.task.is_finished()))?;
        if self.task.is_finished() {
            self.runtime.block_on(&mut self.task)?.with_context(|| format!("after {after}"))?;
        }
        ensure!(self.disk.harms().is_empty(), "after {after}: {:?}", self.disk.harms());
        Ok(())
    }

    fn finish(self) -> Result<()> {
        self.stop.store(true, Ordering::SeqCst);
        self.runtime.block_on(watched("the last write", self.task))?
    }
}

async fn rewrite(disk: Disk, writes: Arc<AtomicU64>, stop: Arc<AtomicBool>) -> Result<()> {
    let content = |round: u64| Bytes::from(round.to_le_bytes().repeat(PAGE as usize / 8));
    while !stop.load(Ordering::SeqCst) {
        let count = writes.load(Ordering::SeqCst);
        let round = count / PAGES;
        // In two segments and several copysets.
        let offset = count % PAGES * (208 << 20);
        ensure!(disk.read(offset, PAGE).await?.to_vec() == content(round), "stale at {offset}");
        disk.write(offset, content(round + 1)).await?;
        writes.fetch_add(1, Ordering::SeqCst);
    }
    Ok(())
}

#[test]
#[ignore = "system test"]
fn a_host_keeps_its_disk_when_owners_stop_and_die_and_without_the_mds() -> Result<()> {
    let mut c = Cluster::start("nvme-failover", 3, 1)?;
    c.start_nvme_gateways(2)?;
    ogee(&c, "volume create v --size 3G")?;
    let mut writer = Writer::start(&ogee(&c, &format!("nvme create v --nqn {HOST}"))?)?;
    ogee(&c, "snapshot create v@s")?;
    ogee(&c, "volume resize v 4G")?;
    wait_until("the growth", || Ok(writer.disk.info().size_bytes == 4 << 30))?;
    writer.goes_on("a snapshot and a growth")?;

    c.stop(&wait_for_owner(&c)?)?;
    writer.goes_on("a stop")?;
    c.revive()?;
    writer.wait_for_all_paths()?;
    let killed = wait_for_owner(&c)?;
    c.kill(&killed)?;
    writer.goes_on("a kill")?;

    c.kill("mds-1")?;
    (0..2).for_each(|path| writer.disk.reset_path(path));
    writer.goes_on("a reconnect without the MDS")?;
    let unwritten = watched("a read without the MDS", writer.disk.read(3 << 30, PAGE));
    ensure!(writer.runtime.block_on(unwritten)?.to_vec() == [0; PAGE as usize]);
    writer.finish()?;
    c.kill(if killed == "nvme-1" { "nvme-2" } else { "nvme-1" })?;
    c.shut_down()
}

struct Gateway {
    name: &'static str,
    /// All but those about NVMe and keys.
    common: String,
    /// Those about NVMe.
    nvme: String,
    metrics: String,
    starts: u32,
}

impl Gateway {
    fn new(c: &mut Cluster, name: &'static str) -> Result<Self> {
        let metrics = c.reserve_addr()?;
        let control = c.path(name).display().to_string();
        let common =
            format!("daemon host --upgrade --control {control} --metrics-listen {metrics}");
        let nvme = format!("--nvme-listen {} --nvme-name {name}", c.reserve_addr()?);
        Ok(Self { name, common, nvme, metrics, starts: 0 })
    }

    fn start(&mut self, c: &Cluster, keys: &str) -> Result<VhostBackend> {
        self.starts += 1;
        let line = format!("{} {} --key-dir {}", self.common, self.nvme, c.path(keys).display());
        let log = format!("nvme-upgrade-{}-{}", self.name, self.starts);
        c.start_server(&log, &c.path(self.name), &Vec::from_iter(line.split(' ')))
    }

    fn refuses_upgrade(&self, c: &Cluster, options: &str, why: &str) -> Result<()> {
        let line = format!("{} {options}", self.common);
        let (status, said) = c.spawn(&Vec::from_iter(line.split(' ')))?.wait_exit()?;
        ensure!(!status.success() && said.contains(why), "{options}: {said}");
        Ok(())
    }

    fn wait_for_state(&self, c: &Cluster, state: &str) -> Result<Value> {
        wait::for_value(state, || {
            let exports = ogee(c, &format!("volume attached --exports --control {}", self.name))?;
            Ok(Some(exports[0].clone()).filter(|export| export["state"] == state))
        })
    }
}

/// nvme-stas 2.4.1 disconnects every disk that a discovery log omits, even if it is mounted.
#[test]
#[ignore = "system test"]
fn a_gateway_refuses_discovery_until_it_knows_its_exports() -> Result<()> {
    let mut c = Cluster::start("nvme-discovery", 3, 1)?;
    let mut gateway = Gateway::new(&mut c, "gw")?;
    let portal = Portal::tcp(gateway.nvme.split(' ').nth(1).context("an address")?.parse()?);
    let runtime = Runtime::new()?;
    let count = || {
        let log = runtime.block_on(watched("discovery", discover(&portal, &HostConfig::new(HOST))));
        log.map(|entries| entries.len()).ok()
    };
    let process = gateway.start(&c, "keys")?;
    wait_until("an empty list, which is the truth so far", || Ok(count() == Some(0)))?;
    ogee(&c, "volume create v --size 8M")?;
    ogee(&c, &format!("nvme create v --nqn {HOST}"))?;
    wait_until("the export", || Ok(count() == Some(1)))?;

    c.kill("mds-1")?;
    drop(process);
    let process = gateway.start(&c, "keys")?;
    let without_mds = count();
    ensure!(without_mds.is_none(), "discovery listed {without_mds:?} exports without the MDS");
    c.revive()?;
    ensure!(wait::for_value("discovery", || Ok(count()))? == 1, "the first answer is complete");

    // Without its owner, the export is in doubt after a recovery, and the MDS does not send it.
    wait_for_copies(&c)?;
    drop(process);
    lose_metadata(&mut c)?;
    ogee(&c, "admin mds recover")?;
    c.revive()?;
    let process = gateway.start(&c, "keys")?;
    wait_until("the gateway", || Ok(ogee(&c, "nvme gateway ls")?[0]["up"] == true))?;
    ogee(&c, "volume create later --size 8M")?;
    // This waits for the gateway, which has therefore received its list.
    ogee(&c, &format!("nvme create later --nqn {HOST}"))?;
    let in_doubt = count();
    ensure!(in_doubt.is_none(), "discovery listed {in_doubt:?} of 2 exports");
    ogee(&c, &format!("nvme allow v --nqn {HOST}"))?;
    wait_until("both exports", || Ok(count() == Some(2)))?;
    drop(process);
    c.shut_down()
}

#[test]
#[ignore = "system test"]
fn an_upgrade_keeps_the_only_path_and_a_passive_reports_a_missing_key() -> Result<()> {
    let mut c = Cluster::start("nvme-upgrade", 3, 1)?;
    c.logs().expect("the upgrade failed");
    c.logs().expect("cannot serve an export");
    // The host may come before the new daemon has its exports. It must try again, and lose no IO.
    c.logs().expect("does not serve that subsystem");
    let mut a = Gateway::new(&mut c, "a")?;
    let mut b = Gateway::new(&mut c, "b")?;
    let old = a.start(&c, "vault")?;
    ogee(&c, "key create k --key-dir vault")?;
    ogee(&c, "volume create v --size 2G --encrypt k --key-dir vault")?;
    wait_until("a gateway", || Ok(ogee(&c, "nvme gateway ls")?[0]["up"] == true))?;
    let mut writer = Writer::start(&ogee(&c, &format!("nvme create v --nqn {HOST}"))?)?;

    a.refuses_upgrade(&c, "--key-dir vault", "the only path")?;
    a.refuses_upgrade(&c, &a.nvme, "is encrypted")?;
    let new = a.start(&c, "vault")?;
    old.handed_over()?;
    writer.goes_on("an upgrade")?;

    let passive = b.start(&c, "copy")?;
    let failing = b.wait_for_state(&c, "failing")?;
    ensure!(failing["reason"].to_string().contains("is encrypted"), "{failing}");
    std::os::unix::fs::symlink("vault", c.path("copy"))?;
    b.wait_for_state(&c, "passive")?;

    ogee(&c, "volume rename v w")?;
    wait_until("the new name", || Ok(a.wait_for_state(&c, "serving")?["volume"] == "w"))?;
    writer.goes_on("a rename")?;
    let page = metrics::scrape(&a.metrics)?;
    for name in [
        r#"ogee_nvme_exports{state="serving"}"#,
        "ogee_nvme_takeovers_total",
        "ogee_nvme_connections_total",
        r#"ogee_volume_ios_total{volume="w",domain="",kind="write"}"#,
    ] {
        ensure!(metrics::value(&page, name) > Some(0), "{name}:\n{page}");
    }
    ensure!(ogee(&c, "volume attached --stats --control a")?[0]["volume"] == "w");
    writer.finish()?;
    passive.stop()?;
    new.stop()?;
    c.shut_down()
}
