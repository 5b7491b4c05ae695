//! Runs the contract test of the Proxmox VE plugin, which is in Perl: `proxmox/contract.t`.

use anyhow::{Result, ensure};
use ogee_testkit::cluster::binary;
use ogee_testkit::paths;
use ogee_testkit::process::tied;

#[test]
#[ignore = "needs QEMU, swtpm, Perl and root"]
fn the_plugin_does_what_proxmox_asks_of_a_shared_storage() -> Result<()> {
    let scratch = paths::scratch()?;
    let mut test = tied(concat!(env!("CARGO_MANIFEST_DIR"), "/proxmox/run"));
    let status = test.arg(binary()?).arg(scratch.path()).status()?;
    ensure!(status.success(), "the contract test ended with {status}");
    Ok(())
}
