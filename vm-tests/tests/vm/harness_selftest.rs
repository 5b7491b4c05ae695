//! The harness and the golden image, checked without any of our daemons: the disk is a raw file, or
//! that file behind `qemu-storage-daemon`. When these pass and another test fails, the daemon under
//! test is to blame.

use anyhow::{Context, Result, ensure};
use ogee_testkit::paths;
use ogee_testkit::process::is_alive;
use ogee_testkit::vhost::VhostBackend;
use ogee_vm_tests::hammer::Hammer;
use ogee_vm_tests::image::{BOOT_MIB, DATA_MARKER, Image};
use ogee_vm_tests::qemu::QemuDisk;
use ogee_vm_tests::vm::Vm;
use std::os::unix::fs::FileExt;
use std::path::Path;

#[test]
#[ignore = "needs QEMU"]
fn a_guest_runs_commands_reboots_and_powers_off_on_a_vhost_user_disk() -> Result<()> {
    let scratch = paths::scratch()?;
    let file = scratch.path().join("disk.raw");
    let socket = scratch.path().join("disk.sock");
    Image::golden()?.copy_raw(&file)?;
    let backend =
        VhostBackend::storage_daemon("selftest-qsd", &file, &socket, ogee_vm_tests::qemu::CPUS)?;
    let mut vm = Vm::boot("selftest-vhost", &QemuDisk::of(&backend))?;
    assert!(vm.console().contains(DATA_MARKER));
    assert!(vm.console().contains("SYSLINUX"), "the guest did not come through the boot loader");
    assert_eq!(vm.qmp()?.status()?, "running");

    // Exit codes, both output streams, quotes, and output that does not end its line.
    assert_eq!(vm.run("exit_code() { return 7; }; exit_code")?.code, 7);
    assert_eq!(vm.run_ok("printf 'a b'; echo \" c\" >&2")?, "a b c");
    vm.put_file("/tmp/script", "#!/bin/sh\necho \"it's $((6 * 7))\"\n")?;
    assert_eq!(vm.run_ok("sh /tmp/script")?, "it's 42");
    assert!(vm.run_ok("false").is_err());

    // A reboot that syncs first keeps the file, and it is on the disk, not in a cache.
    vm.run_ok("dd if=/dev/urandom of=/mnt/kept bs=64k count=32 2>&1 && sync")?;
    let sum = vm.run_ok("sha256sum </mnt/kept")?;
    vm.reboot()?;
    assert_eq!(vm.run_ok("sha256sum </mnt/kept")?, sum);
    assert_eq!(vm.disk_errors()?, "");
    vm.power_off()?;
    backend.stop()
}

#[test]
#[ignore = "needs QEMU"]
fn a_guest_waits_for_its_back_end_and_goes_on() -> Result<()> {
    let scratch = paths::scratch()?;
    let file = scratch.path().join("disk.raw");
    let socket = scratch.path().join("disk.sock");
    Image::golden()?.copy_raw(&file)?;
    let backend = VhostBackend::storage_daemon(
        "selftest-reconnect-1",
        &file,
        &socket,
        ogee_vm_tests::qemu::CPUS,
    )?;
    let mut vm = Vm::boot("selftest-reconnect", &QemuDisk::of(&backend))?;
    // This back end does not track requests in flight, so it must die while there are none.
    vm.run_ok("umount /mnt && sync")?;
    backend.kill();
    vm.spawn("mount -t ext4 /dev/vda2 /mnt && touch /tmp/mounted")?;
    vm.wait_for_io_in_flight()?;
    // The new back end finds the old one's socket file.
    let backend = VhostBackend::storage_daemon(
        "selftest-reconnect-2",
        &file,
        &socket,
        ogee_vm_tests::qemu::CPUS,
    )?;
    vm.wait_until("test -e /tmp/mounted")?;
    let hammer = Hammer::start(&mut vm, "selftest")?;
    hammer.stop(&mut vm)?;
    hammer.verify(&mut vm)?;
    assert_eq!(vm.disk_errors()?, "");

    // One wrong byte under the guest must not go unnoticed.
    corrupt(&file, b" of selftest\n")?;
    let error = hammer.finish(&mut vm).expect_err("a corrupt disk was verified").to_string();
    ensure!(error.contains("does not hold what the guest wrote"), "{error}");
    vm.power_off()?;
    backend.stop()
}

#[test]
#[ignore = "needs QEMU"]
fn the_image_boots_from_a_plain_file_and_not_after_its_boot_area_is_wiped() -> Result<()> {
    let scratch = paths::scratch()?;
    let file = scratch.path().join("disk.raw");
    let image = Image::golden()?;
    image.copy_raw(&file)?;
    let before = image.sha256()?;
    let mut vm = Vm::boot("selftest-raw", &QemuDisk::Raw(file))?;
    vm.run_ok(&format!("dd if=/dev/zero of=/dev/vda bs=1M count={BOOT_MIB} conv=fsync 2>&1"))?;
    vm.type_keys("reboot -f\n")?;
    vm.expect("No bootable device")?;
    let pid = vm.pid();
    drop(vm);
    ensure!(!is_alive(pid), "QEMU outlived the guest that was dropped");
    assert_eq!(image.sha256()?, before, "the golden image was written to");
    Ok(())
}

/// Changes one byte of `file` at the last occurrence of `text`.
fn corrupt(file: &Path, text: &[u8]) -> Result<()> {
    let contents = std::fs::read(file)?;
    let at = contents
        .windows(text.len())
        .rposition(|window| window == text)
        .context("the text is not in the file")?;
    std::fs::File::options().write(true).open(file)?.write_all_at(b"!", u64::try_from(at)?)?;
    Ok(())
}
