//! A daemon whose log has lost acknowledged records refuses to start, and its advice is safe.

use anyhow::{Result, ensure};
use ogee_client::BlockDevice;
use ogee_testkit::cluster::Cluster;
use ogee_testkit::corrupt::{data, files};
use std::fs::File;

/// Kills a daemon, truncates its only log segment, and returns what it says at its next start.
fn start_truncated(cluster: &mut Cluster, name: &str) -> Result<String> {
    cluster.kill(name)?;
    let log = cluster.daemon(name)?.log.clone();
    let mut paths = vec![];
    files(&log.with_file_name("data/wal"), &mut paths)?;
    paths.retain(|path| path.to_string_lossy().contains("segment-"));
    File::options().write(true).open(&paths[0])?.set_len(8192)?;
    start_refused(cluster, name)
}

fn start_refused(cluster: &mut Cluster, name: &str) -> Result<String> {
    let log = cluster.daemon(name)?.log.clone();
    ensure!(cluster.revive().is_err(), "{name} starts without its whole log");
    let said = std::fs::read_to_string(log)?;
    Ok(said.lines().last().unwrap_or_default().to_owned())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system test"]
async fn a_truncated_newest_log_segment_is_refused() -> Result<()> {
    let mut cluster = Cluster::start_with("short-log", 3, 1, &["--copysets", "1"])?;
    cluster.ok(&["volume", "create", "disk", "--size", "16M"])?;
    let volume = cluster.attach("disk").await?;
    volume.write(0, vec![1; 4096].into()).await?;
    cluster.ok(&["verify", "volume", "disk"])?;
    cluster.kill("cs-3")?;
    volume.write(0, vec![2; 4096].into()).await?;

    let said = start_truncated(&mut cluster, "cs-1")?;
    ensure!(said.contains("truncated log") && said.contains("--new-disk"), "{said}");
    std::fs::rename(data(&cluster, 1), cluster.folder().join("damaged"))?;
    cluster.revive_on_new_disks()?;
    ensure!(volume.read(0, 4096).await?.to_vec() == [2; 4096], "an acknowledged write is lost");

    let said = start_truncated(&mut cluster, "mds-1")?;
    ensure!(said.contains("truncated log") && said.contains("ogee mds recover"), "{said}");
    cluster.shut_down()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system test"]
async fn a_log_that_is_gone_altogether_is_not_made_anew() -> Result<()> {
    let mut cluster = Cluster::start_with("no-log", 3, 1, &["--copysets", "1"])?;
    cluster.ok(&["volume", "create", "disk", "--size", "16M"])?;
    cluster.attach("disk").await?.write(0, vec![1; 4096].into()).await?;
    cluster.ok(&["verify", "volume", "disk"])?;
    for name in ["cs-1", "mds-1"] {
        let wal = cluster.daemon(name)?.log.with_file_name("data/wal");
        let away = cluster.folder().join("away");
        cluster.kill(name)?;
        std::fs::rename(&wal, &away)?;
        let said = start_refused(&mut cluster, name)?;
        ensure!(said.contains("find the log"), "{said}");
        ensure!(!wal.exists(), "{name} would start next time");
        std::fs::rename(&away, &wal)?;
        cluster.revive()?;
    }
    cluster.shut_down()
}
