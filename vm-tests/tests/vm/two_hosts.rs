//! Two storage hosts die in turn under a guest that verifies what it writes. The third MDS node is
//! their arbiter. Only `make test-all ONLY=two-hosts` runs this.

use anyhow::Result;
use ogee_test_support::wait;
use ogee_testkit::cluster::Cluster;
use ogee_vm_tests::hammer::Hammer;
use ogee_vm_tests::image::Image;
use ogee_vm_tests::qemu::QemuDisk;
use ogee_vm_tests::vm::Vm;

#[test]
#[ignore = "needs QEMU"]
fn trial_twenty_deaths_cost_a_verifying_guest_no_error() -> Result<()> {
    let image = Image::golden()?;
    let mut cluster = Cluster::start("two-hosts", 2, 3)?;
    cluster.ok(&["image", "import", &image.raw.to_string_lossy(), "golden"])?;
    cluster.ok(&["volume", "clone", "golden", "vm1"])?;
    let backend = cluster.serve("vm1")?;
    let mut vm = Vm::boot("two-hosts", &QemuDisk::of(&backend))?;
    let hammer = Hammer::start(&mut vm, "two-hosts")?;
    for host in [1, 2].repeat(10) {
        cluster.kill(&format!("cs-{host}"))?;
        cluster.kill(&format!("mds-{host}"))?;
        hammer.goes_on(&mut vm)?;
        cluster.revive()?;
        wait::for_value("the catch-up", || {
            Ok(cluster.ogee(&["status"])?.stdout.starts_with("OK").then_some(()))
        })?;
    }
    hammer.finish(&mut vm)?;
    vm.power_off()?;
    backend.stop()?;
    cluster.shut_down()
}
