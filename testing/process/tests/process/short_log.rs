//! A daemon that has lost a part of its folder refuses to start, and its advice is safe.

use anyhow::{Result, ensure};
use ogee_client::BlockDevice;
use ogee_test_support::wait;
use ogee_testkit::cluster::Cluster;
use ogee_testkit::corrupt::{block_file, data, files, id_of, log_of, scrub};
use ogee_testkit::process::is_alive;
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
    ensure!(cluster.revive().is_err(), "{name} starts without its whole folder");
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
    cluster.ok(&["volume", "verify", "disk"])?;
    cluster.kill("cs-3")?;
    volume.write(0, vec![2; 4096].into()).await?;

    let said = start_truncated(&mut cluster, "cs-1")?;
    ensure!(said.contains("truncated log") && said.contains("--new-disk"), "{said}");
    std::fs::rename(data(&cluster, 1), cluster.folder().join("damaged"))?;
    cluster.revive_on_new_disks()?;
    ensure!(volume.read(0, 4096).await?.to_vec() == [2; 4096], "an acknowledged write is lost");

    let said = start_truncated(&mut cluster, "mds-1")?;
    ensure!(said.contains("truncated log") && said.contains("ogee admin mds recover"), "{said}");
    cluster.shut_down()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system test"]
async fn a_lost_part_of_a_folder_is_not_made_anew() -> Result<()> {
    let mut cluster = Cluster::start_with("no-log", 3, 1, &["--copysets", "1"])?;
    cluster.ok(&["volume", "create", "disk", "--size", "16M"])?;
    cluster.attach("disk").await?.write(0, vec![1; 4096].into()).await?;
    cluster.ok(&["volume", "verify", "disk"])?;
    for (name, identity, advice) in
        [("cs-1", "superblock", "--new-disk"), ("mds-1", "identity", "ogee admin mds rm")]
    {
        let folder = cluster.daemon(name)?.log.with_file_name("data");
        let away = cluster.folder().to_owned();
        // A checkpoint, so that the data is no longer in the log alone.
        cluster.stop(name)?;
        for parts in [&["meta"][..], &["wal"], &["meta", "wal"], &[identity]] {
            for part in parts {
                std::fs::rename(folder.join(part), away.join(part))?;
            }
            let said = start_refused(&mut cluster, name)?;
            ensure!(said.contains("is damaged") && said.contains(advice), "{parts:?}: {said}");
            for part in parts {
                ensure!(!folder.join(part).exists(), "{name} would start next time");
                std::fs::rename(away.join(part), folder.join(part))?;
            }
        }
        cluster.revive()?;
    }

    let file = block_file(&cluster, 1);
    let is_advice = |said: &str| said.contains("blocks/0000") && said.contains("--new-disk");
    let pid = cluster.daemon("cs-1")?.pid;
    std::fs::rename(&file, cluster.path("blocks"))?;
    wait::until("the end of the chunkserver without its block file", || !is_alive(pid));
    ensure!(log_of(&cluster, 1)?.contains("blocks/0000 is missing"), "it does not say why");
    let said = start_refused(&mut cluster, "cs-1")?;
    ensure!(is_advice(&said) && !file.exists(), "{said}");
    File::create(&file)?.set_len(4096)?;
    let said = start_refused(&mut cluster, "cs-1")?;
    ensure!(is_advice(&said) && file.metadata()?.len() == 4096, "{said}");
    std::fs::rename(cluster.path("blocks"), &file)?;
    cluster.revive()?;
    ensure!(scrub(&cluster, id_of(&cluster, 1)?)? == [1, 0, 0], "the page is back");
    cluster.shut_down()
}
