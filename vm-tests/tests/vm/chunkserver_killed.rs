//! Chunkservers die under a guest that verifies everything it writes: no error reaches it, nothing
//! is lost, and the pause is short. Each of the three is killed in turn, so whichever leads the
//! guest's copysets is among them.

use anyhow::{Result, ensure};
use ogee_testkit::cluster::Cluster;
use ogee_vm_tests::hammer::Hammer;
use ogee_vm_tests::image::Image;
use ogee_vm_tests::qemu::QemuDisk;
use ogee_vm_tests::vm::Vm;
use std::time::Duration;

/// Longest round of the guest (write, flush, read back) with a chunkserver killed. 2 s are promised
/// on a quiet machine (`make stalls`); beyond this nobody took over, however slow the machine and
/// the guest's own work under translation.
const STALL_MAX: Duration = Duration::from_secs(10);

#[test]
fn killed_chunkservers_cost_a_verifying_guest_no_error_and_a_short_pause() -> Result<()> {
    let image = Image::golden()?;
    let mut cluster = Cluster::start("chunkserver-killed", 3, 1)?;
    cluster.ok(&["image", "import", &image.raw.to_string_lossy(), "golden"])?;
    cluster.ok(&["clone", "golden", "vm1"])?;
    let backend = cluster.serve("vm1")?;
    let mut vm = Vm::boot("chunkserver-killed", &QemuDisk::of(&backend))?;
    let hammer = Hammer::start(&mut vm, "chunkserver-killed")?;
    let mut longest = vec![("nobody", hammer.longest_round(&mut vm)?)];
    for victim in ["cs-1", "cs-2", "cs-3"] {
        cluster.kill(victim)?;
        hammer.goes_on(&mut vm)?;
        longest.push((victim, hammer.longest_round(&mut vm)?));
        cluster.revive()?;
        hammer.goes_on(&mut vm)?;
    }
    let worst = hammer.finish(&mut vm)?;
    eprintln!("longest round of the guest up to and with the death of: {longest:?}");
    vm.power_off()?;
    backend.stop()?;
    cluster.shut_down()?;
    ensure!(
        worst <= STALL_MAX,
        "the longest pause of the guest was {worst:?}, {STALL_MAX:?} are allowed; {longest:?}"
    );
    Ok(())
}
