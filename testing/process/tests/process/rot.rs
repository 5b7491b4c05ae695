//! Silent corruption under load: bytes of data files are flipped behind the back of the
//! chunkservers, each page on one replica only. Nobody ever reads wrong data or an error, and what
//! is read is repaired in place.

use anyhow::{Context, Result, ensure};
use ogee_client::{BlockDevice, Volume};
use ogee_testkit::cluster::Cluster;
use ogee_testkit::corrupt::{data, files, flip};
use ogee_testkit::load::Load;
use ogee_testkit::metrics;
use ogee_testkit::wait;
use std::fs::{File, OpenOptions};
use std::os::unix::fs::FileExt;

const SIZE: u64 = 64 << 20;
const PAGE: usize = 4096;
const CHUNK: u64 = 16 << 20;

/// Pages of a data file that `share` of the three chunkservers is to lose, and that hold something.
fn pages_of(file: &File, share: u64) -> Result<Vec<(u64, [u8; PAGE])>> {
    let mut pages = vec![];
    for page in (share..CHUNK / PAGE as u64).step_by(3) {
        let mut bytes = [0; PAGE];
        file.read_exact_at(&mut bytes, page * PAGE as u64)?;
        if bytes.iter().any(|b| *b != 0) {
            pages.push((page, bytes));
        }
    }
    Ok(pages)
}

/// Flips a bit in every third page of every data file of chunkserver `number`. Returns how many.
fn rot(cluster: &Cluster, number: u64) -> Result<usize> {
    let mut paths = vec![];
    files(&data(cluster, number).join("chunks"), &mut paths)?;
    let mut count = 0;
    for path in paths {
        let file = OpenOptions::new().read(true).write(true).open(&path)?;
        for (page, bytes) in pages_of(&file, number - 1)? {
            let at = page * 7 % PAGE as u64;
            file.write_all_at(&[bytes[usize::try_from(at)?] ^ 0x20], page * PAGE as u64 + at)?;
            count += 1;
        }
    }
    Ok(count)
}

/// A metric of each chunkserver.
fn metric(cluster: &Cluster, name: &str) -> Result<Vec<u64>> {
    let of = |number| {
        let page = cluster.metrics(&format!("cs-{number}"))?;
        metrics::value(&page, name).with_context(|| format!("cs-{number} has no metric {name}"))
    };
    (1..=3).map(of).collect()
}

/// Waits until all replicas have applied the same entries and repaired what they know to be bad.
fn wait_settled(cluster: &Cluster) -> Result<()> {
    wait::for_value("all replicas catch up and repair", || {
        let applied = metric(cluster, "ogee_raft_applied_entries_total")?;
        let replaying = metric(cluster, "ogee_raft_groups_replaying")?;
        let queued = metric(cluster, "ogee_store_rows_awaiting_repair")?;
        Ok((applied == [applied[0]; 3] && replaying == [0; 3] && queued == [0; 3]).then_some(()))
    })
}

async fn verify_all(load: &Load, volume: &Volume, what: &str) -> Result<()> {
    load.verify(volume).await.with_context(|| format!("read everything {what}"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system test"]
async fn rot_is_never_read_and_is_repaired_from_the_other_replicas() -> Result<()> {
    let mut cluster = Cluster::start("rot", 3, 1)?;
    cluster.ok(&["volume", "create", "disk", "--size", "64M"])?;
    let volume = cluster.attach("disk").await?;
    cluster.logs().begin_faults()?;
    let load = Load::new(SIZE, 4, 23);
    let running = load.start(&volume, 0);
    load.goes_on(&running, 3000).await?;
    // Reads, whole and partial writes meet the rot while it spreads.
    for number in 1..=3 {
        let count = rot(&cluster, number)?;
        ensure!(count > 100, "cs-{number} has only {count} pages to lose");
        load.goes_on(&running, 1000).await?;
    }
    running.finish().await?;
    verify_all(&load, &volume, "after all three rotted").await?;
    verify_all(&load, &volume, "once more").await?;
    // Those that led have repaired what was read of them; whoever takes over has only one other to
    // ask.
    for number in 1..=3 {
        let victim = format!("cs-{number}");
        // A page that is rotten on one replica and unverified on the second needs the third.
        wait_settled(&cluster)?;
        cluster.kill(&victim)?;
        verify_all(&load, &volume, &format!("without {victim}")).await?;
        cluster.revive()?;
        let running = load.start(&volume, number);
        load.goes_on(&running, 200).await?;
        running.finish().await?;
    }
    verify_all(&load, &volume, "at the end").await?;
    cluster.ok(&["verify", "volume", "disk"])?;
    // That has repaired what no read had met. No rot may be left on any replica.
    let views = cluster.json(&["verify", "volume", "disk"])?;
    ensure!((0..3).all(|n| views[n]["bad_pages"] == 0), "{views}");
    ogee_torture::replicas::compare(&cluster.connect().await?).await?;
    volume.flush().await?;
    volume.detach().await?;
    cluster.shut_down()
}

/// Flips a bit in a page of the only data file of a chunkserver, outside the page's first sector.
fn rot_page(cluster: &Cluster, number: u64, page: u64) -> Result<()> {
    let mut paths = vec![];
    files(&data(cluster, number).join("chunks"), &mut paths)?;
    ensure!(paths.len() == 1, "one data file: {paths:?}");
    flip(&paths[0], page * PAGE as u64 + 2000, 1)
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
async fn partial_writes_around_a_restart_do_not_hide_rot() -> Result<()> {
    let (mut cluster, volume) = with_four_pages("rot-restart").await?;
    // Page 0: the write is replayed. Page 1: it is made while the replica is down.
    write_sector(&volume, 0).await?;
    cluster.kill("cs-1")?;
    rot_page(&cluster, 1, 0)?;
    rot_page(&cluster, 1, 1)?;
    write_sector(&volume, 1).await?;
    cluster.revive()?;
    // Page 2: rot and write come after it has caught up.
    wait_settled(&cluster)?;
    // cs-2 must die before this write. A replay would leave its copy of the page unverified, and
    // the read would rightly wait for cs-3.
    cluster.kill("cs-2")?;
    rot_page(&cluster, 1, 2)?;
    write_sector(&volume, 2).await?;
    // Only cs-1 and cs-3 have the whole log, and cs-3 stays away. So cs-1 must lead.
    write_sector(&volume, 3).await?;
    cluster.kill("cs-3")?;
    let second = cluster.spawn(&["chunkserver", "--config", "cluster/cs-2/chunkserver.toml"])?;
    for page in 0..4 {
        check_page(&volume, page).await?;
    }
    drop(second);
    cluster.shut_down()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system test"]
async fn after_a_crash_of_all_replicas_rot_is_outvoted_while_its_page_is_written() -> Result<()> {
    let (mut cluster, volume) = with_four_pages("rot-all-crash").await?;
    for page in 1..=3 {
        write_sector(&volume, page).await?;
    }
    wait_settled(&cluster)?;
    cluster.kill_all()?;
    // Whichever replica leads has one rotten page.
    (1..=3).try_for_each(|number| rot_page(&cluster, number, number))?;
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
    cluster.ok(&["verify", "volume", "disk"])?;
    cluster.shut_down()
}
