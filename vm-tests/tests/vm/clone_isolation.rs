//! Two guests that run at the same time from clones of one image do not see each other's writes,
//! and the image stays as it was. Their file systems also outlast a full pool.

use anyhow::{Result, ensure};
use ogee_test_support::wait;
use ogee_testkit::cluster::Cluster;
use ogee_testkit::vhost::VhostBackend;
use ogee_vm_tests::image::{Image, sha256};
use ogee_vm_tests::qemu::QemuDisk;
use ogee_vm_tests::vm::Vm;

#[test]
#[ignore = "needs QEMU"]
fn two_clones_and_their_image_are_independent() -> Result<()> {
    let image = Image::golden()?;
    let mut cluster = Cluster::start("clone-isolation", 3, 1)?;
    cluster.ok(&["image", "import", &image.raw.to_string_lossy(), "golden"])?;
    let original = image.sha256()?;
    ensure!(cluster.checksum("golden")? == original, "the imported volume is not the image");
    cluster.ok(&["snapshot", "create", "golden@released"])?;
    for clone in ["red", "blue"] {
        cluster.ok(&["volume", "clone", "golden@released", clone])?;
        ensure!(cluster.checksum(clone)? == original, "the fresh clone {clone} is not the image");
    }

    let red_backend = cluster.serve("red")?;
    let blue_backend = cluster.serve("blue")?;
    let mut red = Vm::start("clone-isolation-red", &QemuDisk::of(&red_backend))?;
    let mut blue = Vm::start("clone-isolation-blue", &QemuDisk::of(&blue_backend))?;
    red.wait_ready()?;
    blue.wait_ready()?;
    outlast_a_full_pool(&mut cluster, &mut red, &red_backend)?;

    // The same offsets on both disks: a raw sector range in the boot partition's free end, and the
    // same file name.
    for (vm, word) in [(&mut red, "red"), (&mut blue, "blue")] {
        vm.run_ok(&format!("yes {word} | head -c 65536 | dd of=/dev/vda bs=64k seek=320 iflag=fullblock conv=fsync,notrunc 2>&1"))?;
        vm.run_ok(&format!(
            "echo {word} >/mnt/colour && sync && echo 3 >/proc/sys/vm/drop_caches"
        ))?;
    }
    for (vm, word) in [(&mut red, "red"), (&mut blue, "blue")] {
        let written = vm.run_ok(&format!("yes {word} | head -c 65536 | sha256sum"))?;
        ensure!(
            vm.run_ok("dd if=/dev/vda bs=64k skip=320 count=1 2>/dev/null | sha256sum")? == written,
            "{word} does not read its own words"
        );
        assert_eq!(vm.run_ok("cat /mnt/colour")?, word);
        assert_eq!(vm.disk_errors()?, "");
    }
    red.power_off()?;
    blue.power_off()?;
    red_backend.stop()?;
    blue_backend.stop()?;

    ensure!(cluster.checksum("golden")? == original, "the image's volume changed");
    ensure!(cluster.checksum("golden@released")? == original, "the image's snapshot changed");
    ensure!(
        cluster.checksum("red")? != cluster.checksum("blue")?,
        "the clones have the same contents"
    );
    let exported = cluster.folder().join("exported.raw");
    cluster.ok(&[
        "image",
        "export",
        "golden@released",
        &exported.to_string_lossy(),
        "--format",
        "raw",
    ])?;
    ensure!(sha256(&exported)? == original, "the exported image is not the image");
    cluster.shut_down()
}

/// On a clone even ext4's journal needs new space, and an error there would abort it.
fn outlast_a_full_pool(cluster: &mut Cluster, vm: &mut Vm, backend: &VhostBackend) -> Result<()> {
    vm.run_ok("head -c 500000 /dev/urandom >/original")?;
    cluster.reserve_space(200)?;
    vm.spawn("cp /original /mnt/copy; sync; touch /synced")?;
    wait::for_value("a write to wait for space", || {
        let errors = vm.disk_errors()?;
        ensure!(errors.is_empty(), "{errors}");
        Ok(backend.output().contains("writes wait for space").then_some(()))
    })?;
    vm.run_ok("dd if=/dev/vda of=/dev/null bs=64k count=16 iflag=direct 2>&1")?;
    vm.run_ok("test ! -e /synced")?;
    cluster.reserve_space(0)?;
    vm.wait_until("test -e /synced")?;
    vm.run_ok("echo 3 >/proc/sys/vm/drop_caches && cmp /original /mnt/copy").map(drop)
}
