//! Runs `vm-tests/csi/contract.py`, which shares its nodes and gRPC client with
//! `make test-all ONLY=csi`.

use anyhow::{Result, ensure};
use ogee_testkit::cluster::binary;
use ogee_testkit::process::tied;

#[test]
#[ignore = "needs User-Mode Linux, Python's gRPC and root"]
fn the_csi_plugin_keeps_its_contract_on_two_nodes() -> Result<()> {
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/csi/contract.py");
    let status = tied(script).arg(binary()?).arg("--quick").status()?;
    ensure!(status.success(), "{script} ended with {status}");
    Ok(())
}
