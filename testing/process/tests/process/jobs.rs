//! Background jobs: a panic in one stops its daemon, and one that keeps failing shows in status.

use anyhow::{Result, ensure};
use ogee_test_support::wait;
use ogee_testkit::cluster::Cluster;
use ogee_testkit::corrupt::data;
use std::os::unix::process::ExitStatusExt as _;

const SIGABRT: i32 = 6;

#[test]
#[ignore = "system test"]
fn a_panic_in_a_job_aborts_its_daemon() -> Result<()> {
    let mut cluster = Cluster::start_with("panics", 3, 1, &["--copysets", "1"])?;
    cluster.logs().begin_faults()?;
    cluster.logs().expect(" panicked at ");
    let aborts = |command: &str, config: &str, job: &str| {
        let failpoint = format!("job-{job}=panic");
        let daemon = cluster
            .spawn_with(&["daemon", command, "--config", config], &[("FAILPOINTS", &failpoint)])?;
        let (status, log) = daemon.wait_exit()?;
        ensure!(status.signal() == Some(SIGABRT) && log.contains("panicked"), "{status}: {log}");
        Ok(())
    };
    let repository = r#"repository = [{ name = "main", url = "file:///nowhere" }]"#;
    std::fs::write(
        cluster.path("snapclone.toml"),
        format!("mds = {:?}\n{repository}", cluster.mds()),
    )?;
    aborts("snapclone", "snapclone.toml", "repository-main")?;
    cluster.stop("cs-1")?;
    aborts("chunkserver", "cluster/cs-1/chunkserver.toml", "checkpoints")?;
    cluster.stop("mds-1")?;
    aborts("mds", "cluster/mds-1/mds.toml", "moves")?;
    cluster.revive()?;
    cluster.shut_down()
}

#[test]
#[ignore = "system test"]
fn a_job_that_keeps_failing_shows_in_status_and_metrics() -> Result<()> {
    let cluster = Cluster::start_with("failing-job", 3, 1, &["--copysets", "1"])?;
    cluster.logs().begin_faults()?;
    let copy = data(&cluster, 1).join("metadata-copy");
    wait::until("a folder is in the way of the copy", || {
        let _ = std::fs::remove_file(&copy);
        std::fs::create_dir(&copy).is_ok()
    });
    cluster.ok(&["volume", "create", "news", "--size", "1M"])?;
    wait::for_value("the metric of the alert", || {
        Ok(cluster.metrics("mds-1")?.contains(r#"{kind="job-failing"} 1"#).then_some(()))
    })?;
    let status = cluster.ok(&["status"])?;
    ensure!(status.contains("AT RISK: background job metadata-copy of chunkserver"), "{status}");
    ensure!(cluster.metrics("cs-1")?.contains(r#"ogee_job_failing{name="metadata-copy"} 1"#));
    cluster.shut_down()
}
