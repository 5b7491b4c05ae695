//! Chunkservers die under a guest that verifies what it writes. It sees no error and loses nothing.
//! Each of the three is killed in turn.

use anyhow::Result;
use ogee_testkit::cluster::Cluster;
use ogee_vm_tests::hammer::Hammer;
use ogee_vm_tests::image::Image;
use ogee_vm_tests::qemu::QemuDisk;
use ogee_vm_tests::vm::Vm;

#[test]
#[ignore = "needs QEMU"]
fn killed_chunkservers_cost_a_verifying_guest_no_error() -> Result<()> {
    let image = Image::golden()?;
    let mut cluster = Cluster::start("chunkserver-killed", 3, 1)?;
    cluster.ok(&["image", "import", &image.raw.to_string_lossy(), "golden"])?;
    cluster.ok(&["volume", "clone", "golden", "vm1"])?;
    let backend = cluster.serve("vm1")?;
    let mut vm = Vm::boot("chunkserver-killed", &QemuDisk::of(&backend))?;
    let hammer = Hammer::start(&mut vm, "chunkserver-killed")?;
    for victim in ["cs-1", "cs-2", "cs-3"] {
        cluster.kill(victim)?;
        hammer.goes_on(&mut vm)?;
        cluster.revive()?;
        hammer.goes_on(&mut vm)?;
    }
    hammer.finish(&mut vm)?;
    vm.power_off()?;
    backend.stop()?;
    cluster.shut_down()
}
