//! `ogee daemon vhost-blk` is killed or upgraded under a guest that verifies what it writes.

use anyhow::{Context, Result, ensure};
use ogee_test_support::wait::Watchdog;
use ogee_testkit::cluster::Cluster;
use ogee_vm_tests::hammer::{Flood, Hammer};
use ogee_vm_tests::image::Image;
use ogee_vm_tests::qemu::QemuDisk;
use ogee_vm_tests::vm::Vm;

const RESTARTS: u64 = 5;

#[test]
#[ignore = "needs QEMU"]
fn a_verifying_guest_sees_no_error_across_kills_of_the_daemon() -> Result<()> {
    let image = Image::golden()?;
    let mut cluster = Cluster::start("vhost-killed-guest", 3, 1)?;
    cluster.ok(&["image", "import", &image.raw.to_string_lossy(), "golden"])?;
    cluster.ok(&["volume", "clone", "golden", "vm1"])?;
    let socket = cluster.folder().join("vm1.sock");
    let mut backend = cluster.serve_on("vm1", &socket)?;
    let mut vm = Vm::boot("vhost-killed", &QemuDisk::of(&backend))?;
    let hammer = Hammer::start(&mut vm, "vhost-killed")?;
    let flood = Flood::start(&mut vm, 3)?;
    let mut kills = 0;
    let mut has_resubmitted = false;
    let mut watchdog = Watchdog::new("a kill with requests in flight");
    while kills < RESTARTS || !has_resubmitted {
        watchdog.check_progress(kills.min(RESTARTS))?;
        // The guest computes most of the time. A limit makes its requests wait in the daemon.
        cluster.ok(&["volume", "set", "vm1", "--iops", "1"])?;
        vm.wait_for_io_in_flight()?;
        backend.kill();
        kills += 1;
        cluster.ok(&["volume", "set", "vm1", "--iops", "none"])?;
        backend = cluster.serve_on("vm1", &socket)?;
        hammer.goes_on(&mut vm).with_context(|| format!("after kill {kills}"))?;
        has_resubmitted |= backend.output().contains("requests in flight submitted again");
    }
    flood.finish(&mut vm)?;
    hammer.finish(&mut vm)?;
    vm.power_off()?;
    backend.stop()?;
    cluster.shut_down()
}

#[test]
#[ignore = "needs QEMU"]
fn a_verifying_guest_sees_no_error_across_upgrades() -> Result<()> {
    let image = Image::golden()?;
    let mut cluster = Cluster::start("vhost-upgraded-guest", 3, 1)?;
    cluster.ok(&["image", "import", &image.raw.to_string_lossy(), "golden"])?;
    cluster.ok(&["volume", "clone", "golden", "vm1"])?;
    let socket = cluster.folder().join("vm1.sock");
    let mut backend = cluster.serve_on("vm1", &socket)?;
    let mut vm = Vm::boot("vhost-upgraded", &QemuDisk::of(&backend))?;
    let hammer = Hammer::start(&mut vm, "vhost-upgraded")?;
    for upgrade in 0..RESTARTS {
        let next = cluster
            .serve_with("vm1", &socket, &["--upgrade"])
            .with_context(|| format!("upgrade {upgrade}"))?;
        std::mem::replace(&mut backend, next).handed_over()?;
        hammer.goes_on(&mut vm)?;
        ensure!(!backend.output().contains("front end disconnected"), "QEMU has reconnected");
    }
    hammer.finish(&mut vm)?;
    // QEMU stops the rings on the connection that was handed over.
    vm.power_off()?;
    backend.stop()?;
    cluster.shut_down()
}
