//! Runs the scenarios of `testing/operations`, and checks the logs of their daemons.

use anyhow::{Context, Result, ensure};
use ogee_testkit::cluster::binary;
use ogee_testkit::logs::LogCheck;
use ogee_testkit::paths;
use ogee_testkit::process::tied;
use std::path::Path;
use std::process::Stdio;

fn scenario(name: &str) -> Result<()> {
    scenario_under("python3", name, &[])
}

/// The scenario has its own watchdog, which can say where it hangs. It may cause `warnings`
/// before its faults begin.
fn scenario_under(python: &str, name: &str, warnings: &[&'static str]) -> Result<()> {
    let scratch = paths::scratch()?;
    let logs = paths::logs()?.join(format!("operations-{name}"));
    if logs.exists() {
        std::fs::remove_dir_all(&logs)?;
    }
    let status = tied(python)
        .arg("-B")
        .arg(format!("{}/../operations/{name}.py", env!("CARGO_MANIFEST_DIR")))
        .env("OGEE_BIN", binary()?)
        .env("OGEE_TEST_DIR", scratch.path())
        .env("OGEE_LOGS", &logs)
        .stdin(Stdio::null())
        .status()
        .context("run python3")?;
    ensure!(status.success(), "{name}.py ended with {status}; its logs: {}", logs.display());
    let check = LogCheck::default();
    check.expect("OGEE_DISK_FAULTS");
    for warning in warnings {
        check.expect(warning);
    }
    watch_all(&check, &logs.join("before-faults"))?;
    check.begin_faults()?;
    watch_all(&check, &logs.join("complete"))?;
    check.check()
}

fn watch_all(check: &LogCheck, folder: &Path) -> Result<()> {
    for file in std::fs::read_dir(folder).with_context(|| format!("list {}", folder.display()))? {
        check.watch(file?.path());
    }
    Ok(())
}

#[test]
#[ignore = "needs root, qemu-io and zstd"]
fn the_fixtures_of_every_release_open() -> Result<()> {
    scenario("fixtures")
}

#[test]
#[ignore = "needs root"]
fn a_sick_disk_is_named_with_its_cause_and_drained() -> Result<()> {
    scenario("sick_disk")
}

#[test]
#[ignore = "needs root"]
fn a_cluster_follows_its_host_names() -> Result<()> {
    scenario("names")
}

#[test]
#[ignore = "needs root and nftables"]
fn a_reinstalled_host_does_its_cluster_no_harm() -> Result<()> {
    scenario("reinstall")
}

#[test]
#[ignore = "needs root"]
fn hosts_are_serviced_regrouped_and_renumbered_without_editing_a_file() -> Result<()> {
    scenario("hosts")
}

#[test]
#[ignore = "needs root and libnbd"]
fn two_hosts_fail_over_after_one_of_them_and_the_arbiter_were_replaced() -> Result<()> {
    // Only the system's Python has libnbd.
    scenario_under("/usr/bin/python3", "two_hosts", &[])
}

#[test]
#[ignore = "needs root"]
fn a_cluster_comes_back_after_most_hosts_are_lost() -> Result<()> {
    scenario("lost_hosts")
}

#[test]
#[ignore = "needs root, MinIO and QEMU"]
fn a_site_comes_back_from_minio_after_ransomware() -> Result<()> {
    scenario("lost_site")
}

#[test]
#[ignore = "needs root and fio"]
fn a_first_year_of_maintenance_loses_no_write() -> Result<()> {
    scenario("first_year")
}

#[test]
#[ignore = "needs root"]
fn full_disks_give_replicas_to_new_hosts() -> Result<()> {
    scenario("full_disk")
}

#[test]
#[ignore = "needs root, nftables and qemu-io"]
fn guests_go_on_over_half_broken_links() -> Result<()> {
    scenario("links")
}

#[test]
#[ignore = "needs root, nftables, fio and qemu-io"]
fn a_lossy_link_is_named_and_avoided() -> Result<()> {
    scenario("lossy")
}

#[test]
#[ignore = "needs root, loop devices and qemu-io"]
fn guests_go_on_while_a_disk_hangs() -> Result<()> {
    scenario("hung_disk")
}

#[test]
#[ignore = "needs root, fio and Prometheus"]
fn alerts_fire_after_their_faults_and_at_no_other_time() -> Result<()> {
    scenario("alerts")
}

#[test]
#[ignore = "needs root, fio, Chromium and Playwright"]
fn the_console_works_in_a_browser() -> Result<()> {
    // It revokes a peer that still runs.
    scenario_under("python3", "console", &["it asks for a pairing that this cluster does not have"])
}

#[test]
#[ignore = "needs root and fio"]
fn why_names_each_fault() -> Result<()> {
    scenario("why")
}
