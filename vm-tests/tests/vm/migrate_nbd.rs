//! A verifying guest migrates between two hosts over NBD, in the order of calls of Proxmox VE 9.
//! Every move meets a fault. `OGEE_MIGRATIONS` is the number of moves; by default one per fault.

use crate::migrate::{SLOW, cluster_with_guest};
use anyhow::{Context, Result};
use ogee_test_support::wait;
use ogee_testkit::cluster::Cluster;
use ogee_testkit::nbd::HostDaemon;
use ogee_vm_tests::hammer::{Flood, Hammer};
use ogee_vm_tests::migrate::{Migration, UNLIMITED, wait_running};
use ogee_vm_tests::qemu::QemuDisk;
use ogee_vm_tests::vm::Vm;
use serde_json::json;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    /// A first attempt is cancelled half-way, and nobody removes its export.
    Cancelled,
    /// A first attempt is given up after all memory has arrived.
    GivenUpLate,
    SourceKilled,
    SourceRestarted,
    /// The guest resumes while the destination's daemon is dead.
    DestinationKilled,
    /// Both daemons die about when the first write takes the volume.
    BothKilledOnArrival,
}
use Fault::*;

const FAULTS: [Fault; 6] =
    [Cancelled, GivenUpLate, SourceKilled, SourceRestarted, DestinationKilled, BothKilledOnArrival];

struct Hosts {
    cluster: Cluster,
    source: HostDaemon,
    destination: HostDaemon,
    qemus: u32,
}

fn resume(vm: &mut Vm) -> Result<()> {
    let mut qmp = vm.qmp()?;
    wait::for_value("a paused guest", || {
        Ok(["paused", "postmigrate"].contains(&&*qmp.status()?).then_some(()))
    })?;
    qmp.execute("cont", &json!({})).map(drop)
}

impl Hosts {
    fn start_destination(&mut self) -> Result<Vm> {
        self.destination.nbd(&self.cluster, "attach vm1 --incoming --owner 100")?;
        self.qemus += 1;
        let disk = QemuDisk::Nbd(self.destination.socket("vm1"));
        Vm::start_with(&format!("migrate-nbd-{}", self.qemus), &disk, &["-incoming", "defer", "-S"])
    }

    fn give_up(&mut self, vm: &mut Vm, fault: Fault) -> Result<()> {
        let stream = self.cluster.path("stream");
        let mut there = self.start_destination()?;
        if fault == Cancelled {
            let mut migration = Migration::begin(vm, &mut there, &stream, SLOW)?;
            migration.wait_active()?;
            migration.cancel()?;
            migration.wait_end("cancelled")?;
            there.kill();
            return Ok(());
        }
        Migration::begin(vm, &mut there, &stream, UNLIMITED)?.wait_end("completed")?;
        wait::for_value("all memory", || Ok((there.qmp()?.status()? == "paused").then_some(())))?;
        resume(vm)?;
        there.quit()?;
        self.destination.nbd(&self.cluster, "detach vm1")
    }

    fn migrate(&mut self, mut vm: Vm, hammer: &Hammer, fault: Fault) -> Result<Vm> {
        if matches!(fault, Cancelled | GivenUpLate) {
            self.give_up(&mut vm, fault)?;
            hammer.goes_on(&mut vm).context("on the source")?;
        }
        let mut there = self.start_destination()?;
        let Self { cluster, source, destination, .. } = self;
        let mut migration =
            Migration::begin(&mut vm, &mut there, &cluster.path("stream"), UNLIMITED)?;
        match fault {
            SourceKilled => source.kill(),
            SourceRestarted => source.stop()?,
            DestinationKilled => destination.kill(),
            _ => {}
        }
        if matches!(fault, SourceKilled | SourceRestarted) {
            source.revive(cluster)?;
        }
        migration.wait_end("completed")?;
        drop(migration);
        resume(&mut there)?;
        if fault == BothKilledOnArrival {
            source.kill();
            destination.kill();
            source.revive(cluster)?;
        }
        if matches!(fault, DestinationKilled | BothKilledOnArrival) {
            destination.revive(cluster)?;
        }
        wait_running(&mut there)?;
        vm.quit()?;
        source.nbd(cluster, "detach vm1")?;
        hammer.goes_on(&mut there)?;
        std::mem::swap(source, destination);
        Ok(there)
    }
}

#[test]
#[ignore = "needs QEMU"]
fn a_verifying_guest_migrates_through_cancels_and_killed_daemons_and_its_disk_grows() -> Result<()>
{
    let moves = std::env::var("OGEE_MIGRATIONS").map_or(Ok(FAULTS.len()), |n| n.parse())?;
    let cluster = cluster_with_guest("migrate-nbd")?;
    cluster.logs().expect("volume is not served");
    let source = HostDaemon::start(&cluster, "migrate-nbd-a")?;
    let destination = HostDaemon::start(&cluster, "migrate-nbd-b")?;
    source.nbd(&cluster, "attach vm1 --owner 100")?;
    let mut vm = Vm::boot("migrate-nbd-0", &QemuDisk::Nbd(source.socket("vm1")))?;
    let hammer = Hammer::start(&mut vm, "migrate-nbd")?;
    let flood = Flood::start(&mut vm, 3)?;
    let mut hosts = Hosts { cluster, source, destination, qemus: 0 };
    for (turn, fault) in FAULTS.into_iter().cycle().take(moves).enumerate() {
        vm =
            hosts.migrate(vm, &hammer, fault).with_context(|| format!("move {turn}: {fault:?}"))?;
    }

    let Hosts { cluster, mut source, mut destination, .. } = hosts;
    cluster.ok(&["volume", "resize", "vm1", "--size", "1G"])?;
    source.wait_for(&cluster, "size_bytes", 1 << 30)?;
    hammer.goes_on(&mut vm)?;
    vm.qmp()?.execute("block_resize", &json!({ "node-name": "disk", "size": 1 << 30 }))?;
    vm.wait_until("grep -qx 2097152 /sys/block/vda/size")?;
    vm.run_ok("dd if=/dev/urandom of=/dev/vda bs=1M seek=1023 count=1 conv=fsync")?;
    flood.finish(&mut vm)?;
    hammer.finish(&mut vm)?;
    vm.power_off()?;
    source.stop()?;
    destination.stop()?;
    cluster.shut_down()
}
