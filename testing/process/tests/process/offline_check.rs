//! `ogee admin check-disk` finds planted damage, and its advice repairs it.

use crate::blocks::stored_pages;
use crate::verify::with_one_row;
use anyhow::{Result, ensure};
use ogee_chunkserver::store::key::{TABLE_BITMAP, TABLE_ROW};
use ogee_common::checksum::crc32c;
use ogee_disk::{Batch, Durability, MetaStore, RocksStore, Table};
use ogee_testkit::cluster::Cluster;
use ogee_testkit::corrupt::data;

/// Checks cs-1, and requires this exit code and these texts.
fn check(cluster: &Cluster, options: &[&str], code: i32, texts: &[&str]) -> Result<()> {
    let command = ["admin", "check-disk", "--config", "cluster/cs-1/chunkserver.toml"];
    let done = cluster.ogee(&[&command, options].concat())?;
    let said = done.stdout + &done.stderr;
    println!("{said}");
    ensure!(done.code == code, "exit code {}, not {code}: {said}", done.code);
    ensure!(texts.iter().all(|text| said.contains(text)), "expected {texts:?}: {said}");
    Ok(())
}

fn empty_table(cluster: &Cluster, table: Table) -> Result<()> {
    let mut batch = Batch::new();
    batch.delete_prefix(table, &[]);
    Ok(RocksStore::open(&data(cluster, 1).join("meta"))?.write(batch, Durability::Synced)?)
}

fn refusals_create_nothing(cluster: &Cluster) -> Result<()> {
    let folder = data(cluster, 1);
    for part in ["meta", "wal", "blocks"] {
        std::fs::rename(folder.join(part), cluster.path(part))?;
        check(cluster, &[], 1, &["is damaged", "--new-disk"])?;
        ensure!(!folder.join(part).exists(), "the check has created {part}");
        std::fs::rename(cluster.path(part), folder.join(part))?;
    }
    let mut older = std::fs::read(folder.join("superblock"))?;
    std::fs::remove_dir_all(&folder)?;
    check(cluster, &[], 3, &["mounted"])?;
    // This fails if the check has created the folder.
    std::fs::create_dir(&folder)?;
    check(cluster, &[], 3, &["mounted"])?;
    older[8] = 3;
    let crc = crc32c(&older[..60]);
    older[60..].copy_from_slice(&crc.to_le_bytes());
    std::fs::write(folder.join("superblock"), older)?;
    check(cluster, &["--rebuild-bitmap"], 1, &["has data format 3"])?;
    ensure!(folder.read_dir()?.count() == 1, "the check has created a file");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system test"]
async fn the_offline_check_finds_damage_and_its_advice_repairs_it() -> Result<()> {
    let mut cluster = with_one_row("offline-check").await?;
    cluster.ok(&["volume", "verify", "disk"])?;
    check(&cluster, &[], 4, &["stop its chunkserver"])?;
    cluster.stop("cs-1")?;
    check(&cluster, &["--data", "--json"], 0, &[r#""used_blocks":1,"#])?;

    empty_table(&cluster, TABLE_BITMAP)?;
    check(&cluster, &[], 1, &["1 used but unallocated", "--rebuild-bitmap"])?;
    check(&cluster, &["--rebuild-bitmap"], 0, &["rebuilt"])?;

    stored_pages(&cluster, 1)?[0].flip(100, 1)?;
    check(&cluster, &[], 0, &["not read"])?;
    check(&cluster, &["--data"], 1, &["1 bad page", "ogee disk scrub start --wait"])?;
    cluster.revive()?;
    cluster.ok(&["disk", "scrub", "start", "--wait"])?;
    cluster.stop("cs-1")?;
    check(&cluster, &["--data"], 0, &["in 1 block", "0 bad pages"])?;

    empty_table(&cluster, TABLE_ROW)?;
    let kept = ["1 damaged record", "1 block leaked", "--rescue"];
    check(&cluster, &["--rebuild-bitmap"], 1, &kept)?;
    check(&cluster, &["--rescue"], 1, &["0 blocks leaked", "256 pages to repair"])?;
    cluster.revive()?;
    cluster.ok(&["disk", "scrub", "start", "--wait"])?;
    cluster.stop("cs-1")?;
    check(&cluster, &["--data"], 0, &["in 1 block", "0 bad pages"])?;
    refusals_create_nothing(&cluster)?;
    cluster.shut_down()
}
