//! Single bytes flip on the disk of one chunkserver after the other: in the data of a running and
//! of a stopped one, in the log, its identity and the superblock of a killed one. What clients read
//! never changes, every flip in live bytes is reported, and in the end all replicas are equal
//! again.

use crate::blocks::{StoredPage, pages_after_restart, stored_pages};
use anyhow::{Context, Result, bail, ensure};
use ogee_client::{BlockDevice as _, Cluster as Sdk, OpenMode, Volume};
use ogee_common::name::VolumeRef;
use ogee_test_support::wait;
use ogee_testkit::cluster::Cluster;
use ogee_testkit::corrupt::{data, files, flip, id_of, log_of, scrub, wait_rebuilt};
use ogee_testkit::load::Load;
use ogee_torture::replicas;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use std::path::{Path, PathBuf};

const SIZE: u64 = 64 << 20;
const PAGE: usize = 4096;
const CHUNK: u64 = 16 << 20;
const SEED: u64 = 4;
/// Pages that each round corrupts.
const PAGES_FLIPPED: usize = 110;

/// Flips one byte in each of some of these pages.
fn flip_pages(mut pages: Vec<StoredPage>, rng: &mut StdRng) -> Result<usize> {
    ensure!(pages.len() > 4 * PAGES_FLIPPED, "only {} pages hold something", pages.len());
    pages.shuffle(rng);
    for page in &pages[..PAGES_FLIPPED] {
        page.flip(rng.random_range(0..PAGE as u64), 1 << rng.random_range(0..8))?;
    }
    Ok(PAGES_FLIPPED)
}

/// Verifies one volume on all chunkservers and gives pages read, bad, repaired.
fn verify_volume(cluster: &Cluster, volume: &str) -> Result<[u64; 3]> {
    let views = cluster.json(&["volume", "verify", volume, "--json"])?;
    let views = views.as_array().context("a list")?;
    ensure!(
        views.iter().all(|v| v["state"] == "done"
            && v["skipped_copysets"] == 0
            && v["different_records"] == 0),
        "not done: {views:?}"
    );
    let sum = |key: &str| {
        views
            .iter()
            .map(|v| v[key].as_u64().with_context(|| format!("no {key} in {v}")))
            .sum::<Result<u64>>()
    };
    Ok([sum("pages")?, sum("bad_pages")?, sum("repaired_pages")?])
}

/// The flip must keep the chunkserver from starting, with `says` in its log. Undoes the flip.
fn refused_while_flipped(
    cluster: &mut Cluster,
    number: u64,
    flipped: (&Path, u64),
    says: &str,
) -> Result<()> {
    let (path, at) = flipped;
    flip(path, at, 0x40)?;
    let before = log_of(cluster, number)?.len();
    let started = cluster.revive();
    ensure!(started.is_err(), "it starts with a flipped byte at {at} of {}", path.display());
    let log = log_of(cluster, number)?;
    ensure!(
        log[before..].contains(says),
        "{says:?} is not in what it says of {}: {}",
        path.display(),
        &log[before..]
    );
    flip(path, at, 0x40)
}

/// Where the last batch with records begins in a log that fell idle, and its segment: the one in
/// front of the mark. See docs/internals/formats/wal.md.
fn last_batch(segments: &[PathBuf]) -> Result<(&Path, u64)> {
    let mut batches = vec![];
    for path in segments {
        let bytes = std::fs::read(path)?;
        let number = |page: &[u8], at: usize| page[at..at + 8].try_into().map(u64::from_le_bytes);
        for (i, page) in bytes
            .chunks_exact(PAGE)
            .enumerate()
            .filter(|(_, page)| page[..4] == bytes[..4] && page[..4] != [0; 4])
        {
            // Of an earlier life of the file, if it names another segment.
            if number(page, 16)? == number(&bytes, 16)? {
                batches.push((number(page, 24)?, i as u64, page[32..36] == [0; 4], path));
            }
        }
    }
    batches.sort_unstable();
    let [.., (_, page, _, path), (_, _, true, _)] = &batches[..] else {
        bail!("the log does not end with a mark: {:?}", batches.last())
    };
    Ok((path, page * PAGE as u64))
}

/// Kills a chunkserver whose log has marked its end, and returns the log's segments.
fn kill_when_idle(cluster: &mut Cluster, number: u64) -> Result<Vec<PathBuf>> {
    let wal = data(cluster, number).join("wal");
    let marked = || {
        let mut segments = vec![];
        files(&wal, &mut segments)?;
        segments.retain(|path| path.to_string_lossy().contains("segment-"));
        Ok(last_batch(&segments).is_ok().then_some(segments))
    };
    // An election may append to the log just before the kill.
    wait::for_value("a kill while the log is idle", || {
        cluster.revive()?;
        wait::for_value("the log to mark its end", marked)?;
        cluster.kill(&format!("cs-{number}"))?;
        marked()
    })
}

/// Flips under a running chunkserver, found by verifying the volume they belong to; another volume
/// on the same disks has nothing to do with it.
async fn found_by_verifying(cluster: &mut Cluster, sdk: &Sdk, rng: &mut StdRng) -> Result<()> {
    let nothing = cluster.ok(&["volume", "verify", "other"])?;
    ensure!(nothing.contains("nothing was ever written"), "{nothing}");
    let other =
        Volume::open(sdk, &VolumeRef::parse("other")?, OpenMode::ReadWrite { steal: false })
            .await?;
    for chunk in 0..4 {
        other.write(chunk * CHUNK, vec![7; PAGE].into()).await?;
    }
    other.detach().await?;
    // Followers apply the last write a moment later.
    replicas::compare(sdk).await?;
    let written = verify_volume(cluster, "other")?;
    ensure!(written == [4 * 3, 0, 0], "three replicas of four pages: {written:?}");
    let before = verify_volume(cluster, "disk")?;
    ensure!(before[1] == 0, "{before:?}");
    cluster.ok(&["snapshot", "create", "disk@s"])?;
    cluster.ok(&["volume", "clone", "disk@s", "child"])?;
    replicas::compare(sdk).await?;
    let flipped = flip_pages(pages_after_restart(cluster, 1)?, rng)? as u64;
    // A page of the other volume may be among them.
    let [_, bad, repaired] = verify_volume(cluster, "child")?;
    ensure!(
        bad == repaired && bad + 4 >= flipped && bad <= flipped,
        "{flipped} flips: {bad} found from a clone, {repaired} repaired"
    );
    let [_, rest, repaired] = verify_volume(cluster, "other")?;
    ensure!(
        rest == repaired && bad + rest == flipped,
        "{flipped} flips: {bad} in one volume, {rest} in the other"
    );
    let again = verify_volume(cluster, "disk")?;
    ensure!(again[1] == 0, "something is bad still: {again:?}");
    cluster.refused(&["volume", "verify", "nobody"])?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system test"]
async fn flipped_bytes_are_never_read_are_reported_and_repaired() -> Result<()> {
    let mut rng = StdRng::seed_from_u64(SEED);
    // With a fourth disk, the MDS would drain one that has so many bad pages.
    // test_unhealthy_disk.py has that case.
    let mut cluster = Cluster::start("flips", 3, 1)?;
    cluster.logs().expect("match its checksum");
    cluster.logs().expect("pages repaired");
    cluster.ok(&["volume", "create", "disk", "--size", "64M"])?;
    cluster.ok(&["volume", "create", "other", "--size", "64M"])?;
    let sdk = cluster.connect().await?;
    let volume = cluster.attach("disk").await?;
    let load = Load::new(SIZE, 4, 29);
    let running = load.start(&volume, 0);
    load.goes_on(&running, 3000).await?;
    running.finish().await?;

    // A follower may be many entries behind, and would replace flipped pages.
    replicas::compare(&sdk).await?;
    // Pages under a running chunkserver. Nobody reads: the scrub alone has to find every one
    // of them.
    let first = id_of(&cluster, 1)?;
    let flipped = flip_pages(pages_after_restart(&mut cluster, 1)?, &mut rng)? as u64;
    let [pages, bad, repaired] = scrub(&cluster, first)?;
    ensure!(
        (bad, repaired) == (flipped, flipped),
        "{flipped} flips in {pages} pages: {bad} found, {repaired} repaired"
    );
    ensure!(
        log_of(&cluster, 1)?.matches("finding=\"page\"").count() as u64 >= flipped,
        "not every finding has its line"
    );
    let again = scrub(&cluster, first)?;
    ensure!(again[1] == 0, "something is bad still: {again:?}");
    load.verify(&volume).await?;

    found_by_verifying(&mut cluster, &sdk, &mut rng).await?;
    load.verify(&volume).await?;

    // Pages of one that was stopped, and so has checkpointed: no replay writes over the flips.
    // Then the load continues.
    let second = id_of(&cluster, 2)?;
    cluster.stop("cs-2")?;
    let flipped = flip_pages(stored_pages(&cluster, 2)?, &mut rng)?;
    cluster.revive()?;
    let running = load.start(&volume, 1);
    load.goes_on(&running, 100).await?;
    running.finish().await?;
    let [_, bad, repaired] = scrub(&cluster, second)?;
    ensure!(bad == repaired && bad > 0, "{bad} bad, {repaired} repaired");
    // The rest was overwritten or met by a read before the scrub came to it.
    eprintln!("of {flipped} flips before a restart the scrub found {bad}");
    load.verify(&volume).await?;
    let compared = replicas::compare(&sdk).await?;
    eprintln!("equal: {compared:?}");

    // What the whole disk depends on: it does not start, and says why.
    let third = id_of(&cluster, 3)?;
    let segments = kill_when_idle(&mut cluster, 3)?;
    let root = data(&cluster, 3);
    refused_while_flipped(
        &mut cluster,
        3,
        (&root.join("superblock"), rng.random_range(0..64)),
        "superblock is damaged",
    )?;
    refused_while_flipped(
        &mut cluster,
        3,
        (&root.join("wal/identity"), rng.random_range(0..24)),
        "log",
    )?;
    let segment = segments.first().context("a segment")?;
    refused_while_flipped(&mut cluster, 3, (segment, 8 + rng.random_range(0..16)), "Corrupt")?;
    // The last thing it had acknowledged: without the mark behind it this would be the torn tail of
    // a crash.
    let (path, at) = last_batch(&segments)?;
    for within in [0, 30, 40, 50, 60] {
        refused_while_flipped(&mut cluster, 3, (path, at + within), "Corrupt")?;
    }
    load.verify(&volume).await?;
    // It cannot be repaired in place: the disk comes back empty, as a new one, and the others
    // rebuild what it had.
    flip(segment, 20, 0x01)?;
    ensure!(cluster.revive().is_err(), "it starts with a damaged log");
    std::fs::remove_dir_all(&root)?;
    cluster.ok(&["disk", "drain", &third.to_string()])?;
    cluster.revive_on_new_disks()?;
    wait_rebuilt(&cluster)?;
    load.verify(&volume).await?;
    let compared = replicas::compare(&sdk).await?;
    eprintln!("equal at the end: {compared:?}");
    volume.detach().await?;
    cluster.shut_down()
}
