//! A rollback brings back a boot disk that the guest has destroyed, and takes away what was written
//! after the snapshot.

use anyhow::{Result, ensure};
use ogee_test_support::wait;
use ogee_testkit::cluster::Cluster;
use ogee_vm_tests::image::{BOOT_MIB, Image};
use ogee_vm_tests::qemu::QemuDisk;
use ogee_vm_tests::vm::Vm;

#[test]
#[ignore = "needs QEMU"]
fn a_wiped_boot_disk_boots_again_after_a_rollback() -> Result<()> {
    let image = Image::golden()?;
    let mut cluster = Cluster::start("rollback", 3, 1)?;
    cluster.ok(&["image", "import", &image.raw.to_string_lossy(), "golden"])?;
    cluster.ok(&["volume", "clone", "golden", "vm1"])?;
    let backend = cluster.serve("vm1")?;
    let mut vm = Vm::boot("rollback-1", &QemuDisk::of(&backend))?;
    vm.run_ok("echo retained >/mnt/before && sync")?;

    // The snapshot is taken of the live volume: exact, with everything the guest has synced.
    cluster.ok(&["snapshot", "create", "vm1@good"])?;
    let good = cluster.checksum("vm1@good")?;
    vm.run_ok("echo late >/mnt/after && sync")?;
    vm.run_ok(&format!("dd if=/dev/zero of=/dev/vda bs=1M count={BOOT_MIB} conv=fsync 2>&1"))?;
    vm.type_keys("reboot -f\n")?;
    vm.expect("No bootable device")?;
    vm.quit()?;
    backend.stop()?;
    ensure!(
        cluster.checksum("vm1@good")? == good,
        "the snapshot changed when its volume was damaged"
    );
    ensure!(cluster.checksum("vm1")? != good, "the damage did not reach the volume");

    cluster.ok(&["snapshot", "rollback", "vm1@good"])?;
    ensure!(cluster.checksum("vm1")? == good, "the volume is not the snapshot after the rollback");

    let backend = cluster.serve("vm1")?;
    let mut vm = Vm::boot("rollback-2", &QemuDisk::of(&backend))?;
    assert_eq!(vm.run_ok("cat /mnt/before")?, "retained");
    ensure!(
        vm.run("test -e /mnt/after")?.code == 1,
        "a file written after the snapshot is still there"
    );
    assert_eq!(vm.disk_errors()?, "");
    vm.power_off()?;
    backend.stop()?;
    ensure!(
        cluster.checksum("vm1@good")? == good,
        "the snapshot changed when the volume was used after the rollback"
    );
    cluster.shut_down()
}

/// Only its daemon was stopped for the rollback: the guest remembers what is not on the disk any
/// more.
#[test]
#[ignore = "needs QEMU"]
fn a_guest_that_waited_over_a_rollback_must_boot_again() -> Result<()> {
    let image = Image::golden()?;
    let mut cluster = Cluster::start("rollback-waits", 3, 1)?;
    cluster.logs().expect("boot it again");
    cluster.ok(&["image", "import", &image.raw.to_string_lossy(), "vm1"])?;
    let socket = cluster.folder().join("vm1.sock");
    let backend = cluster.serve_on("vm1", &socket)?;
    let mut vm = Vm::boot("rollback-waits", &QemuDisk::of(&backend))?;
    vm.run_ok("echo retained >/mnt/before && sync")?;
    cluster.ok(&["snapshot", "create", "vm1@good"])?;
    vm.run_ok("echo late >/mnt/after && sync")?;
    backend.stop()?;
    ensure!(
        cluster.refused(&["snapshot", "rollback", "vm1@good"])?.contains("attached by"),
        "no hold"
    );
    cluster.ok(&["snapshot", "rollback", "vm1@good", "--steal"])?;
    let good = cluster.checksum("vm1")?;

    let backend = cluster.serve_on("vm1", &socket)?;
    vm.type_keys("echo stale >/mnt/after; sync; echo written\n")?;
    wait::for_value("the guest to be refused", || {
        Ok(backend.output().contains("boot it again").then_some(()))
    })?;
    ensure!(cluster.checksum("vm1")? == good, "a guest wrote what it remembered over the snapshot");
    vm.kill();
    let mut vm = Vm::boot("rollback-waits-2", &QemuDisk::of(&backend))?;
    assert_eq!(vm.run_ok("cat /mnt/before")?, "retained");
    ensure!(
        vm.run("test -e /mnt/after")?.code == 1,
        "a file written after the snapshot is still there"
    );
    vm.power_off()?;
    backend.stop()?;
    cluster.shut_down()
}
