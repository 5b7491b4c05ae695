//! A guest boots from a clone of an imported image, through its own boot loader, and what it wrote
//! survives its own reboot, the death of every daemon under it, and in the end the death of
//! everything.

use anyhow::{Result, ensure};
use ogee_testkit::cluster::Cluster;
use ogee_vm_tests::hammer::Hammer;
use ogee_vm_tests::image::{DATA_MARKER, Image};
use ogee_vm_tests::qemu::{CPUS, QemuDisk};
use ogee_vm_tests::vm::Vm;

#[test]
#[ignore = "needs QEMU"]
fn guest_writes_survive_reboots_and_the_death_of_every_daemon() -> Result<()> {
    let image = Image::golden()?;
    let mut cluster = Cluster::start("boot-and-survive", 3, 1)?;
    cluster.ok(&["image", "import", &image.qcow2.to_string_lossy(), "golden"])?;
    cluster.ok(&["snapshot", "create", "golden@released"])?;
    cluster.ok(&["volume", "clone", "golden@released", "vm1"])?;

    let backend = cluster.serve("vm1")?;
    let mut vm = Vm::boot("boot-and-survive-1", &QemuDisk::of(&backend))?;
    assert!(vm.console().contains("SYSLINUX") && vm.console().contains(DATA_MARKER));
    let first = write_file(&mut vm, "first")?;
    vm.reboot()?;
    ensure!(
        sum(&mut vm, "first")? == first,
        "the file written before the guest's reboot is not the same after it"
    );

    each_queue_reads(&mut vm, "first", &first)?;

    // Every daemon dies under a load that never ends by itself. Another write begins in the outage.
    let hammer = Hammer::start(&mut vm, "boot-and-survive")?;
    let flight =
        vm.run_ok("dd if=/dev/urandom bs=64k count=4 2>/dev/null | tee /tmp/data | sha256sum")?;
    cluster.kill_all()?;
    vm.spawn("dd if=/tmp/data of=/mnt/flight bs=64k oflag=direct conv=fsync; echo $? >/tmp/code")?;
    vm.wait_for_io_in_flight()?;
    ensure!(vm.run("test -e /tmp/code")?.code == 1, "a write ended without a cluster");
    cluster.revive()?;
    vm.wait_until("test -s /tmp/code")?;
    assert_eq!(vm.run_ok("cat /tmp/code")?, "0", "the write that waited has failed");
    hammer.goes_on(&mut vm)?;
    hammer.finish(&mut vm)?;
    vm.run_ok("echo 3 >/proc/sys/vm/drop_caches")?;
    ensure!(sum(&mut vm, "first")? == first, "an old file changed when the daemons died");
    ensure!(sum(&mut vm, "flight")? == flight, "the write that waited stored wrong data");
    let second = write_file(&mut vm, "second")?;
    assert_eq!(vm.disk_errors()?, "");
    vm.power_off()?;

    // Now everything dies, vhost-blk too.
    let contents = cluster.checksum("vm1")?;
    backend.kill();
    cluster.kill_all()?;
    cluster.revive()?;
    ensure!(cluster.checksum("vm1")? == contents, "the volume changed when everything was killed");
    let backend = cluster.serve("vm1")?;
    let mut vm = Vm::boot("boot-and-survive-2", &QemuDisk::of(&backend))?;
    for (name, expected) in [("first", &first), ("flight", &flight), ("second", &second)] {
        ensure!(sum(&mut vm, name)? == *expected, "{name} changed when everything was killed");
    }
    assert_eq!(vm.disk_errors()?, "");
    vm.power_off()?;
    backend.stop()?;
    cluster.shut_down()
}

/// Each CPU has its own queue, so a read on each CPU uses them all.
fn each_queue_reads(vm: &mut Vm, name: &str, expected: &str) -> Result<()> {
    for cpu in 0..CPUS {
        assert_eq!(vm.run_ok(&format!("cat /sys/block/vda/mq/{cpu}/cpu_list"))?, cpu.to_string());
        let read = format!("taskset {:x} dd if=/mnt/{name} bs=1M iflag=direct", 1 << cpu);
        assert_eq!(vm.run_ok(&format!("{read} 2>/dev/null | sha256sum"))?, expected);
    }
    Ok(())
}

/// Writes 2 MiB of random bytes, durably, and gives their checksum.
fn write_file(vm: &mut Vm, name: &str) -> Result<String> {
    vm.run_ok(&format!(
        "dd if=/dev/urandom of=/mnt/{name} bs=64k count=32 conv=fsync 2>&1 && sync"
    ))?;
    sum(vm, name)
}

fn sum(vm: &mut Vm, name: &str) -> Result<String> {
    vm.run_ok(&format!("sha256sum </mnt/{name}"))
}
