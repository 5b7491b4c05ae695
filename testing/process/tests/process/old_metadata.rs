//! Metadata that went back in time, or is gone: nothing is deleted or mixed up, guests continue,
//! and one command recovers it.

use anyhow::{Context, Result, ensure};
use ogee_client::{BlockDevice, Cluster as Sdk, OpenMode, Volume};
use ogee_common::checksum::crc32c;
use ogee_common::name::VolumeRef;
use ogee_proto::mds::{CloneVolumeRequest, CreateSnapshotRequest, CreateVolumeRequest};
use ogee_test_support::wait;
use ogee_testkit::cluster::Cluster;
use ogee_testkit::corrupt::data;
use ogee_testkit::load::Load;
use ogee_testkit::process::Process;
use serde_json::Value;
use std::path::{Path, PathBuf};

const SIZE: u64 = 16 << 20;

/// The folder of the only MDS node.
fn metadata(cluster: &Cluster) -> Result<PathBuf> {
    let log = &cluster.daemon("mds-1")?.log;
    Ok(log.parent().context("a folder per daemon")?.join("data"))
}

fn copy(from: &Path, to: &Path) -> Result<()> {
    let done = std::process::Command::new("cp").arg("-a").args([from, to]).status()?;
    ensure!(done.success(), "cp ended with {done}");
    Ok(())
}

/// Chunkservers that have the replicas of the only copyset.
fn hosts(cluster: &Cluster) -> Result<Vec<String>> {
    let list = cluster.json(&["admin", "copysets", "--json"])?;
    let replicas = list[0]["replicas"].as_array().context("replicas")?;
    replicas
        .iter()
        .map(|r| Ok(r["chunkserver"].as_u64().context("a chunkserver")?.to_string()))
        .collect()
}

/// Waits until the chunkservers keep a copy of the metadata as it is now: they ask for it every two
/// seconds.
pub(crate) fn wait_for_copies(cluster: &Cluster) -> Result<()> {
    let backup = cluster.folder().join("metadata");
    let kept = metadata(cluster)?.join("../../cs-1/data/metadata-copy");
    // Behind magic and cluster: lead, tag and version, and so how new it is.
    let version = 24..56;
    wait::for_value("a copy of the metadata on a chunkserver", || {
        // The MDS also changes its metadata by itself, so a copy may skip any one version.
        if backup.exists() {
            std::fs::remove_file(&backup)?;
        }
        cluster.ok(&["admin", "mds", "backup", &backup.display().to_string()])?;
        let newest = std::fs::read(&backup)?;
        let copy = std::fs::read(&kept).unwrap_or_default();
        Ok((copy.get(version.clone()) == newest.get(version.clone())).then_some(()))
    })
}

/// Deletes the only MDS node's data, and starts a new one at its address as the guide says.
pub(crate) fn lose_metadata(cluster: &mut Cluster) -> Result<()> {
    cluster.kill("mds-1")?;
    let folder = metadata(cluster)?;
    std::fs::remove_dir_all(&folder)?;
    let config = folder.with_file_name("mds.toml");
    let text = std::fs::read_to_string(&config)?;
    std::fs::write(&config, text.replace("bootstrap = false", "bootstrap = true"))?;
    ensure!(cluster.revive().is_err(), "an empty MDS must not look well");
    Ok(())
}

fn recover(cluster: &Cluster, volumes: u64) -> Result<Value> {
    let done = cluster.json(&["admin", "mds", "recover", "--json"])?;
    ensure!(
        done["volumes"] == volumes && done["unknown"].as_array().is_some_and(Vec::is_empty),
        "{done}"
    );
    Ok(done)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system test"]
async fn yesterdays_metadata_deletes_nothing_and_is_recovered_under_load() -> Result<()> {
    let mut cluster = Cluster::start_with("old-metadata", 6, 1, &["--copysets", "1"])?;
    cluster.ok(&["volume", "create", "guest", "--size", "16M"])?;
    let sdk = cluster.connect().await?;
    let volume = cluster.attach("guest").await?;
    let load = Load::new(SIZE, 2, 5);
    let running = load.start(&volume, 0);
    load.goes_on(&running, 100).await?;

    let folder = metadata(&cluster)?;
    let old = cluster.folder().join("yesterday");
    cluster.kill("mds-1")?;
    copy(&folder, &old)?;
    cluster.revive()?;
    // Every replica moves elsewhere, and volumes are made that the copy does not know.
    for host in hosts(&cluster)? {
        cluster.ok(&["disk", "drain", &host])?;
        wait::for_value("a drained chunkserver", || {
            Ok((!hosts(&cluster)?.contains(&host)).then_some(()))
        })?;
    }
    cluster.ok(&["volume", "create", "secret", "--size", "16M"])?;
    write(&sdk, "secret", 0, 7).await?;
    cluster.ok(&["snapshot", "create", "secret@s"])?;
    let secret = cluster.checksum("secret@s")?;
    let placed = hosts(&cluster)?;
    wait_for_copies(&cluster)?;

    cluster.kill("mds-1")?;
    std::fs::remove_dir_all(&folder)?;
    copy(&old, &folder)?;
    ensure!(cluster.revive().is_err(), "a cluster with metadata from the past must not look well");
    let refused = cluster.refused(&["volume", "create", "new", "--size", "16M"])?;
    ensure!(refused.contains("ogee admin mds recover"), "{refused}");
    load.goes_on(&running, 100).await?;

    recover(&cluster, 2)?;
    ensure!(hosts(&cluster)? == placed, "the replicas are elsewhere");
    ensure!(cluster.checksum("secret@s")? == secret, "the snapshot has changed");
    load.goes_on(&running, 100).await?;
    cluster.ok(&["volume", "create", "new", "--size", "16M"])?;
    let new = cluster.attach("new").await?.read(0, 1 << 20).await?.to_vec();
    ensure!(new == vec![0; 1 << 20], "a new volume shows the data of another");
    running.finish().await?;
    load.verify(&volume).await?;
    volume.detach().await?;
    cluster.shut_down()
}

/// Volumes of [`tenants`], and clones of them.
const PAIRS: u32 = 100;

/// Makes volumes, each with a snapshot, a clone of it, and writes after both. Gives all their
/// names.
async fn tenants(sdk: &Sdk) -> Result<Vec<VolumeRef>> {
    let mut names = vec![];
    for n in 0..PAIRS {
        let path = format!("tenant-{}/vm-{n}", n % 10);
        let new_path = format!("clone-{n}");
        let request = CreateVolumeRequest {
            path: path.clone(),
            size_bytes: 1 << 20,
            create_parents: true,
            ..Default::default()
        };
        sdk.mds().create_volume(request).await?;
        write(sdk, &path, 0, n).await?;
        sdk.mds()
            .create_snapshot(CreateSnapshotRequest { path: path.clone(), name: "first".into() })
            .await?;
        write(sdk, &path, 32 << 10, n + 1).await?;
        let clone = CloneVolumeRequest {
            path: path.clone(),
            source_snapshot: "first".into(),
            new_path: new_path.clone(),
            ..Default::default()
        };
        sdk.mds().clone_volume(clone).await?;
        write(sdk, &new_path, 48 << 10, n + 2).await?;
        for name in [format!("{path}@first"), path, new_path] {
            names.push(VolumeRef::parse(&name)?);
        }
    }
    Ok(names)
}

async fn write(sdk: &Sdk, path: &str, offset: u64, fill: u32) -> Result<()> {
    let volume =
        Volume::open(sdk, &VolumeRef::parse(path)?, OpenMode::ReadWrite { steal: false }).await?;
    let data: Vec<u8> = fill.to_le_bytes().into_iter().cycle().take(64 << 10).collect();
    volume.write(offset, data.into()).await?;
    Ok(volume.detach().await?)
}

async fn contents(sdk: &Sdk, names: &[VolumeRef]) -> Result<Vec<u32>> {
    let mut sums = vec![];
    for name in names {
        let volume = Volume::open(sdk, name, OpenMode::ReadOnly).await?;
        sums.push(crc32c(&volume.read(0, 1 << 20).await?.to_vec()));
        volume.detach().await?;
    }
    Ok(sums)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system test"]
async fn all_metadata_is_lost_and_comes_back_from_the_chunkservers() -> Result<()> {
    let mut cluster = Cluster::start("lost-metadata", 3, 1)?;
    cluster.ok(&["volume", "create", "guest", "--size", "16M"])?;
    let sdk = cluster.connect().await?;
    let volume = cluster.attach("guest").await?;
    let load = Load::new(SIZE, 2, 6);
    let running = load.start(&volume, 0);
    load.goes_on(&running, 100).await?;
    let names = tenants(&sdk).await?;
    let before = contents(&sdk, &names).await?;
    wait_for_copies(&cluster)?;

    lose_metadata(&mut cluster)?;
    load.goes_on(&running, 100).await?;

    // Every copy is lost too: one is damaged, the others are deleted.
    let kept = |n: u64| data(&cluster, n).join("metadata-copy");
    let mut damaged = std::fs::read(kept(1))?;
    let middle = damaged.len() / 2;
    damaged[middle] ^= 1;
    std::fs::write(kept(1), damaged)?;
    (2..=3).try_for_each(|n| std::fs::remove_file(kept(n)))?;

    recover(&cluster, 1 + u64::from(2 * PAIRS))?;
    ensure!(contents(&sdk, &names).await? == before, "contents have changed");
    cluster.revive()?;
    // The guest's client quiesces for an exact snapshot, as before.
    wait::for_value("an exact snapshot of the guest", || {
        let done = cluster.json(&["snapshot", "create", "guest@after", "--json"])?;
        cluster.ok(&["snapshot", "rm", "guest@after", "--now"])?;
        Ok((done["consistency"] == "quiesced").then_some(()))
    })?;
    running.finish().await?;
    load.verify(&volume).await?;
    volume.detach().await?;
    cluster.shut_down()
}

fn lose_every_copy(cluster: &mut Cluster) -> Result<()> {
    for n in 1..=3 {
        cluster.kill(&format!("cs-{n}"))?;
        std::fs::write(data(cluster, n).join("metadata-copy"), "")?;
        let open = || Ok(ogee_disk::open_meta(&data(cluster, n).join("meta")).ok());
        let store = wait::for_value("the last thread of the chunkserver to end", open)?;
        store.replace_all(&[ogee_disk::meta::Table::new(42, "catalog")], vec![])?;
    }
    lose_metadata(cluster)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system test"]
async fn an_old_copy_finds_the_snapshots_around_a_recovery_and_drops_a_removed_pool() -> Result<()>
{
    let mut cluster = Cluster::start_with("old-copies", 3, 1, &["--copysets", "1"])?;
    let [empty, old] = ["empty", "old"].map(|name| cluster.path(name).display().to_string());
    let write = async |cluster: &Cluster, byte: u8| -> Result<String> {
        let disk = cluster.attach("disk").await?;
        disk.write(0, vec![byte; 4096].into()).await?;
        disk.detach().await?;
        cluster.checksum("disk")
    };
    wait_for_copies(&cluster)?;
    cluster.ok(&["admin", "mds", "backup", &empty])?;
    cluster.ok(&["volume", "create", "disk", "--size", "1M"])?;
    let before = write(&cluster, 1).await?;
    cluster.ok(&["admin", "mds", "backup", &old])?;
    cluster.ok(&["snapshot", "create", "disk@before"])?;
    wait_for_copies(&cluster)?;
    lose_metadata(&mut cluster)?;
    cluster.ok(&["admin", "mds", "recover"])?;
    cluster.revive()?;
    let after = write(&cluster, 2).await?;
    cluster.ok(&["snapshot", "create", "disk@after"])?;
    write(&cluster, 3).await?;
    crate::flatten::no_tasks(&cluster)?;

    lose_every_copy(&mut cluster)?;
    cluster.ok(&["admin", "mds", "recover", "--from", &old])?;
    cluster.revive()?;
    let listed = cluster.ok(&["snapshot", "ls", "disk"])?;
    let mut found = vec![];
    for name in listed.split([' ', '\n', '@']).filter(|word| word.starts_with("recovered-")) {
        found.push(cluster.checksum(&format!("disk@{name}"))?);
    }
    assert_eq!(found, [before, after], "{listed}");

    // A recovery cannot know that the last client has detached.
    cluster.ok(&["volume", "rm", "disk", "--force", "--now", "--with-snapshots"])?;
    crate::flatten::no_tasks(&cluster)?;
    cluster.ok(&["pool", "rm", "default"])?;
    for n in 1..=3 {
        wait::for_value("the replica to go", || {
            let log = std::fs::read_to_string(&cluster.daemon(&format!("cs-{n}"))?.log)?;
            Ok(log.contains("replica deleted copyset").then_some(()))
        })?;
    }
    lose_every_copy(&mut cluster)?;
    let said = cluster.ok(&["admin", "mds", "recover", "--from", &empty])?;
    ensure!(said.contains("pool default: it was removed"), "{said}");
    cluster.revive()?;
    cluster.ok(&["volume", "create", "disk", "--size", "1M"])?;
    write(&cluster, 4).await?;
    cluster.shut_down()
}

/// The disks have lost both, and the chunkservers are restarted too.
#[test]
#[ignore = "system test"]
fn without_copy_and_catalog_a_recovery_changes_nothing_and_asks_for_a_backup() -> Result<()> {
    let mut cluster = Cluster::start("no-catalog", 3, 1)?;
    cluster.ok(&["volume", "create", "disk", "--size", "16M"])?;
    wait_for_copies(&cluster)?;
    lose_every_copy(&mut cluster)?;
    let refused = cluster.refused(&["admin", "mds", "recover"])?;
    ensure!(
        refused.contains("nothing was changed") && refused.contains("--from FILE"),
        "{refused}"
    );
    cluster.ok(&[
        "admin",
        "mds",
        "recover",
        "--from",
        &cluster.folder().join("metadata").to_string_lossy(),
    ])?;
    cluster.revive()?;
    cluster.checksum("disk")?;
    cluster.shut_down()
}

/// Nothing is written after the lost snapshot, so only the client knows the newest seq.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system test"]
async fn a_snapshot_that_left_no_trace_hides_no_later_write() -> Result<()> {
    let mut cluster = Cluster::start_with("traceless", 3, 1, &["--copysets", "1"])?;
    cluster.ok(&["volume", "create", "guest", "--size", "16M"])?;
    let sdk = cluster.connect().await?;
    let volume = cluster.attach("guest").await?;
    volume.write(0, vec![1; 8192].into()).await?;
    wait_for_copies(&cluster)?;
    (1..=3).try_for_each(|n| cluster.kill(&format!("cs-{n}")))?;
    cluster.ok(&["snapshot", "create", "guest@lost"])?;
    lose_metadata(&mut cluster)?;
    recover(&cluster, 1)?;
    cluster.revive()?;
    volume.write(0, vec![2; 4096].into()).await?;
    cluster.ok(&["snapshot", "create", "guest@new"])?;
    volume.write(0, vec![3; 8192].into()).await?;
    let new = Volume::open(&sdk, &VolumeRef::parse("guest@new")?, OpenMode::ReadOnly).await?;
    let found = new.read(0, 8192).await?.to_vec();
    ensure!(found == [[2; 4096], [1; 4096]].concat(), "the snapshot lacks an acknowledged write");
    volume.detach().await?;
    cluster.shut_down()
}

/// Starts one MDS node by hand, because `dev up` would start all.
fn start_node(cluster: &Cluster, node: u32) -> Result<Process> {
    cluster.spawn(&["daemon", "mds", "--config", &format!("cluster/mds-{node}/mds.toml")])
}

/// It knows more than the other two, so Raft would let it lead, and with it the time before the
/// recovery.
#[test]
#[ignore = "system test"]
fn an_mds_node_that_was_down_during_the_recovery_does_not_undo_it() -> Result<()> {
    let cluster = Cluster::start("absent-node", 3, 3)?;
    cluster.ok(&["volume", "create", "before", "--size", "16M"])?;
    let data = |node: u32| -> Result<PathBuf> {
        Ok(cluster
            .daemon(&format!("mds-{node}"))?
            .log
            .parent()
            .context("a folder per daemon")?
            .join("data"))
    };
    let start = |nodes: &[u32]| {
        nodes.iter().map(|node| start_node(&cluster, *node)).collect::<Result<Vec<_>>>()
    };
    for node in 1..=3 {
        cluster.kill(&format!("mds-{node}"))?;
    }
    for node in [1, 2] {
        copy(&data(node)?, &data(node)?.with_extension("old"))?;
    }
    // Each round has an election, so the log of the newest node ends in a later term than the
    // copies will have.
    for round in 0..5 {
        let nodes = start(&[1, 2, 3])?;
        let volume = format!("after-{round}");
        cluster.mds_leader()?;
        cluster.ok(&["volume", "create", &volume, "--size", "16M"])?;
        if round == 4 {
            wait_for_copies(&cluster)?;
        }
        drop(nodes);
    }
    for node in [1, 2] {
        std::fs::remove_dir_all(data(node)?)?;
        std::fs::rename(data(node)?.with_extension("old"), data(node)?)?;
    }
    let mut running = start(&[1, 2])?;
    wait::for_value("the metadata to be known as old", || {
        let status = cluster.json(&["status", "--json"]).unwrap_or_default();
        Ok(status["outdated_by"].as_u64().filter(|by| *by > 0))
    })?;
    recover(&cluster, 6)?;
    // While the voters change, the second would elect the third.
    let nodes = cluster.json(&["admin", "mds", "ls", "--json"])?;
    let mut roles: Vec<&str> =
        nodes.as_array().into_iter().flatten().filter_map(|n| n["role"].as_str()).collect();
    roles.sort_unstable();
    ensure!(roles == ["leader", "learner", "removed"], "{nodes}");

    let (_, said) = start_node(&cluster, 3)?.wait_exit()?;
    ensure!(said.contains("delete ") || said.contains("move "), "{said}");
    // As it says: without its folder it is a new node.
    std::fs::remove_dir_all(data(3)?)?;
    let config = data(3)?.with_file_name("mds.toml");
    let text = std::fs::read_to_string(&config)?.replace("bootstrap = false", "bootstrap = true");
    std::fs::write(&config, text)?;
    running.push(start_node(&cluster, 3)?);
    wait::for_value("three voters again", || {
        let nodes = cluster.json(&["admin", "mds", "ls", "--json"]).unwrap_or_default();
        let votes = |n: &&Value| n["up"] == true && (n["role"] == "voter" || n["role"] == "leader");
        Ok((nodes.as_array().into_iter().flatten().filter(votes).count() == 3).then_some(()))
    })?;
    let volumes = cluster.json(&["volume", "ls", "--json"])?;
    ensure!(volumes.as_array().is_some_and(|all| all.len() == 6), "{volumes}");
    ensure!(cluster.json(&["status", "--json"])?["outdated_by"] == 0);
    drop(running);
    cluster.shut_down()
}

#[test]
#[ignore = "system test"]
fn a_recovery_that_no_chunkserver_answers_fails() -> Result<()> {
    let cluster = Cluster::start_with("nobody-answers", 3, 1, &["--copysets", "1"])?;
    ensure!(cluster.ok(&["admin", "mds", "recover"])?.contains("up to date"));
    std::fs::write(cluster.path("damaged.copy"), "not a copy")?;
    for file in ["missing.copy", "damaged.copy"] {
        ensure!(cluster.refused(&["admin", "mds", "recover", "--from", file])?.contains(file));
    }
    cluster.ok(&["admin", "mds", "backup", "good.copy"])?;
    let said = cluster.ok(&["admin", "mds", "recover", "--from", "good.copy"])?;
    ensure!(said.contains("good.copy was not used"), "{said}");
    for daemon in ["cs-1", "cs-2", "cs-3"] {
        cluster.kill(daemon)?;
    }
    cluster.stop("mds-1")?;
    let config = metadata(&cluster)?.with_file_name("mds.toml");
    let mds = cluster.spawn(&["daemon", "mds", "--config", &config.to_string_lossy()])?;
    mds.wait_output("the MDS node serves")?;
    let refused = cluster.refused(&["admin", "mds", "recover"])?;
    ensure!(refused.contains("too few chunkservers report"), "{refused}");
    drop(mds);
    cluster.shut_down()
}
