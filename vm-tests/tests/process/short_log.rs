//! A daemon whose log has lost acknowledged records refuses to start, and its advice is safe.

use anyhow::{Result, ensure};
use ogee_client::BlockDevice;
use ogee_vm_tests::cluster::Cluster;
use ogee_vm_tests::flips::{data, files};
use std::fs::File;

/// Kills a daemon, truncates its only log segment, and returns what it says at its next start.
fn start_truncated(cluster: &mut Cluster, name: &str) -> Result<String> {
    cluster.kill(name)?;
    let log = cluster.daemon(name)?.log.clone();
    let mut paths = vec![];
    files(&log.with_file_name("data/wal"), &mut paths)?;
    paths.retain(|path| path.to_string_lossy().contains("segment-"));
    File::options().write(true).open(&paths[0])?.set_len(8192)?;
    ensure!(cluster.revive().is_err(), "{name} starts with a truncated log");
    let said = std::fs::read_to_string(log)?;
    Ok(said.lines().last().unwrap_or_default().to_owned())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_truncated_newest_log_segment_is_refused() -> Result<()> {
    let mut cluster = Cluster::start_with("short-log", 3, 1, &["--copysets", "1"])?;
    cluster.ok(&["volume", "create", "disk", "--size", "16M"])?;
    let volume = cluster.attach("disk").await?;
    volume.write(0, vec![1; 4096].into()).await?;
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
