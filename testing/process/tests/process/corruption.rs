//! Silent corruption under load: bytes of block files are flipped behind the back of the
//! chunkservers, each page on one replica only. Nobody ever reads wrong data or an error, and what
//! is read is repaired in place.

use crate::blocks::{StoredPage, stored_pages};
use anyhow::{Context, Result, ensure};
use ogee_client::{BlockDevice, Volume};
use ogee_test_support::wait;
use ogee_testkit::cluster::Cluster;
use ogee_testkit::corrupt::{block_file, flip};
use ogee_testkit::load::{Load, sector_of};

const SIZE: u64 = 64 << 20;
const PAGE: usize = 4096;

/// Whether all threads of a process have obeyed SIGSTOP, so that none is in the middle of a write.
fn is_paused(pid: u32) -> Result<bool> {
    let mut threads = std::fs::read_dir(format!("/proc/{pid}/task"))?.flatten();
    Ok(threads.all(|thread| {
        std::fs::read_to_string(thread.path().join("stat")).is_ok_and(|stat| stat.contains(") T "))
    }))
}

/// Flips a bit in every third page of the volume on chunkserver `number`, and in their older
/// copies. A block's content tells which page it holds. Returns how many blocks it has changed.
fn corruption(cluster: &Cluster, number: u64) -> Result<usize> {
    // Otherwise a block could go to another page between the read and the flip.
    let daemon = cluster.daemon(&format!("cs-{number}"))?;
    cluster.pause(&daemon.name)?;
    wait::for_value("the pause", || Ok(is_paused(daemon.pid)?.then_some(())))?;
    let path = block_file(cluster, number);
    let mut count = 0;
    for (block, bytes) in (0..).zip(std::fs::read(&path)?.chunks_exact(PAGE)) {
        let page = bytes.chunks_exact(512).find_map(sector_of).map(|sector| sector / 8);
        if page.is_some_and(|page| page % 3 == number - 1) {
            flip(&path, block * PAGE as u64 + block * 7 % PAGE as u64, 0x20)?;
            count += 1;
        }
    }
    cluster.resume(&daemon.name)?;
    Ok(count)
}

/// A metric of each chunkserver.
fn metric(cluster: &Cluster, name: &str) -> Result<Vec<u64>> {
    (1..=3).map(|number| cluster.disk_metric(number, name)).collect()
}

/// Waits until all replicas have applied the same entries and repaired what they know to be bad.
fn wait_settled(cluster: &Cluster) -> Result<()> {
    wait::for_value("all replicas catch up and repair", || {
        let applied = metric(cluster, "ogee_raft_applied_entries_total")?;
        let queued = metric(cluster, "ogee_store_rows_awaiting_repair")?;
        Ok((applied == [applied[0]; 3] && queued == [0; 3]).then_some(()))
    })
}

async fn verify_all(load: &Load, volume: &Volume, what: &str) -> Result<()> {
    load.verify(volume).await.with_context(|| format!("read everything {what}"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system test"]
async fn corruption_is_never_read_and_is_repaired_from_the_other_replicas() -> Result<()> {
    let mut cluster = Cluster::start("corruption", 3, 1)?;
    cluster.ok(&["volume", "create", "disk", "--size", "64M"])?;
    let volume = cluster.attach("disk").await?;
    cluster.logs().begin_faults()?;
    let load = Load::new(SIZE, 4, 23);
    let running = load.start(&volume, 0);
    load.goes_on(&running, 3000).await?;
    // Reads, whole and partial writes meet the corruption while it spreads.
    for number in 1..=3 {
        let count = corruption(&cluster, number)?;
        ensure!(count > 100, "cs-{number} has only {count} pages to lose");
        load.goes_on(&running, 1000).await?;
    }
    running.finish().await?;
    verify_all(&load, &volume, "after all three decayed").await?;
    verify_all(&load, &volume, "once more").await?;
    let repaired = metric(&cluster, "ogee_store_repaired_pages_total")?;
    ensure!(repaired.iter().sum::<u64>() > 100, "the corruption has missed the data: {repaired:?}");
    // Those that led have repaired what was read of them; whoever takes over has only one other to
    // ask.
    for number in 1..=3 {
        let victim = format!("cs-{number}");
        wait_settled(&cluster)?;
        cluster.kill(&victim)?;
        verify_all(&load, &volume, &format!("without {victim}")).await?;
        cluster.revive()?;
        let running = load.start(&volume, number);
        load.goes_on(&running, 200).await?;
        running.finish().await?;
    }
    verify_all(&load, &volume, "at the end").await?;
    cluster.ok(&["volume", "verify", "disk"])?;
    // That has repaired what no read had met. No corruption may be left on any replica.
    let views = cluster.json(&["volume", "verify", "disk"])?;
    ensure!((0..3).all(|n| views[n]["bad_pages"] == 0), "{views}");
    ogee_torture::replicas::compare(&cluster.connect().await?).await?;
    volume.flush().await?;
    volume.detach().await?;
    cluster.shut_down()
}

/// Flips a bit outside the page's first sector.
fn corrupt_page(page: &StoredPage) -> Result<()> {
    page.flip(2000, 1)
}

/// A cluster with one copyset, whose replicas all have four pages of ones in a checkpoint.
async fn with_four_pages(name: &str) -> Result<(Cluster, Volume)> {
    let mut cluster = Cluster::start_with(name, 3, 1, &["--copysets", "1"])?;
    cluster.ok(&["volume", "create", "disk", "--size", "16M"])?;
    let volume = cluster.attach("disk").await?;
    volume.write(0, vec![1; 4 * PAGE].into()).await?;
    wait_settled(&cluster)?;
    (1..=3).try_for_each(|number| cluster.stop(&format!("cs-{number}")))?;
    cluster.revive()?;
    Ok((cluster, volume))
}

async fn write_sector(volume: &Volume, page: u64) -> Result<()> {
    Ok(volume.write(page * PAGE as u64, vec![2; 512].into()).await?)
}

async fn check_page(volume: &Volume, page: u64) -> Result<()> {
    let read = volume.read(page * PAGE as u64, u32::try_from(PAGE)?);
    let found = wait::watched(&format!("the read of page {page}"), read).await?.to_vec();
    ensure!(found[..512] == [2; 512] && found[512..] == [1; PAGE - 512], "page {page} is wrong");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system test"]
async fn partial_writes_around_a_restart_do_not_hide_corruption() -> Result<()> {
    let (mut cluster, volume) = with_four_pages("corruption-restart").await?;
    // Page 0: the write is replayed. Page 1: it is made while the replica is down.
    write_sector(&volume, 0).await?;
    cluster.kill("cs-1")?;
    let pages = stored_pages(&cluster, 1)?;
    corrupt_page(&pages[0])?;
    corrupt_page(&pages[1])?;
    write_sector(&volume, 1).await?;
    cluster.revive()?;
    // Page 2: corruption and write come after it has caught up.
    wait_settled(&cluster)?;
    cluster.kill("cs-2")?;
    corrupt_page(&pages[2])?;
    write_sector(&volume, 2).await?;
    // Only cs-1 and cs-3 have the whole log, and cs-3 stays away. So cs-1 must lead.
    write_sector(&volume, 3).await?;
    cluster.kill("cs-3")?;
    let second =
        cluster.spawn(&["daemon", "chunkserver", "--config", "cluster/cs-2/chunkserver.toml"])?;
    for page in 0..4 {
        check_page(&volume, page).await?;
    }
    drop(second);
    cluster.shut_down()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system test"]
async fn after_a_crash_of_all_replicas_corruption_is_repaired_while_its_page_is_written()
-> Result<()> {
    let (mut cluster, volume) = with_four_pages("corruption-all-crash").await?;
    for page in 1..=3 {
        write_sector(&volume, page).await?;
    }
    wait_settled(&cluster)?;
    cluster.kill_all()?;
    // Whichever replica leads has one corrupt page.
    for page in 1..=3 {
        corrupt_page(&stored_pages(&cluster, page as u64)?[page])?;
    }
    let writers = [1, 2, 3].map(|page| {
        let volume = volume.clone();
        tokio::spawn(async move { while write_sector(&volume, page).await.is_ok() {} })
    });
    cluster.revive()?;
    for page in 1..=3 {
        check_page(&volume, page).await?;
    }
    ensure!(!writers.iter().any(|writer| writer.is_finished()), "a write failed");
    writers.iter().for_each(|writer| writer.abort());
    cluster.ok(&["volume", "verify", "disk"])?;
    cluster.shut_down()
}

/// The volumes and snapshots of which status says that their second page is lost.
fn with_lost_page(cluster: &Cluster) -> Result<Vec<String>> {
    let status = cluster.json(&["status"])?;
    let problems = status["problems"].as_array().context("problems")?;
    let lost = problems.iter().filter(|problem| problem["kind"] == "pages-lost");
    lost.map(|problem| {
        let hit = &problem["unreadable"][0];
        ensure!(hit["bytes"] == PAGE && hit["ranges"][0]["offset"] == PAGE, "{problem}");
        Ok(hit["name"].as_str().context("a name")?.to_owned())
    })
    .collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system test"]
async fn a_page_that_is_lost_everywhere_shows_for_all_who_read_it() -> Result<()> {
    let (mut cluster, volume) = with_four_pages("corruption-lost").await?;
    let wait_for = |cluster: &Cluster, names: &[&str]| {
        let what = format!("status names {names:?}");
        wait::for_value(&what, || Ok((with_lost_page(cluster)? == names).then_some(())))
    };
    cluster.ok(&["snapshot", "create", "disk@s"])?;
    cluster.ok(&["volume", "clone", "disk@s", "clone"])?;
    cluster.ok(&["volume", "clone", "disk@s", "flat"])?;
    for number in 1..=3 {
        cluster.stop(&format!("cs-{number}"))?;
        corrupt_page(&stored_pages(&cluster, number)?[1])?;
    }
    cluster.revive()?;
    ensure!(volume.read(PAGE as u64, 512).await.is_err());
    let all = ["disk", "clone", "flat", "disk@s"];
    wait_for(&cluster, &all)?;
    ensure!(cluster.metrics("mds-1")?.contains(r#"{kind="pages-lost"} 4"#));
    wait::for_value("the event", || {
        Ok(cluster.ok(&["events"])?.contains("4 KiB of disk, bytes 4096-8191").then_some(()))
    })?;
    ["mds-1", "cs-1", "cs-2", "cs-3"].iter().try_for_each(|daemon| cluster.stop(daemon))?;
    cluster.revive()?;
    ensure!(with_lost_page(&cluster)? == all, "a restart has hidden the loss");

    cluster.ok(&["volume", "flatten", "flat"])?;
    for volume in [volume, cluster.attach("clone").await?] {
        volume.write(PAGE as u64, vec![3; PAGE].into()).await?;
        volume.detach().await?;
    }
    wait_for(&cluster, &["flat", "disk@s"])?;
    cluster.ok(&["volume", "rm", "flat", "--now"])?;
    cluster.ok(&["volume", "rm", "clone", "--now"])?;
    cluster.ok(&["snapshot", "rm", "disk@s"])?;
    wait_for(&cluster, &[])?;
    cluster.shut_down()
}
