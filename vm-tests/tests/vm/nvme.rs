//! Runs the quick cases of `vm-tests/nvme` on one kernel. `make test-all ONLY=nvme` runs all, on
//! three.

use anyhow::{Result, ensure};
use ogee_testkit::cluster::binary;
use ogee_testkit::paths;
use ogee_testkit::process::tied;

#[test]
#[ignore = "needs QEMU, nftables and root"]
fn linux_loses_neither_data_nor_a_disk_over_nvme() -> Result<()> {
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/nvme/run.py");
    let logs = paths::logs()?.join("nvme");
    if logs.exists() {
        std::fs::remove_dir_all(&logs)?;
    }
    let status = tied("python3")
        .args(["-B", script, "--quick", "--kernel", "trixie"])
        .env("OGEE_BIN", binary()?)
        .env("OGEE_LOGS", &logs)
        .status()?;
    ensure!(status.success(), "{script} ended with {status}; its logs: {}", logs.display());
    Ok(())
}
