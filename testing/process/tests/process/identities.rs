//! Storage hosts that are not who they say: a copy of a running one, a disk restored from an older
//! copy, a folder whose disk is not mounted. Each is refused or rebuilt; what clients read never
//! changes.

use crate::lost_majority::{open, write_error};
use anyhow::{Context, Result, ensure};
use ogee_client::{BlockDevice, Cluster as Sdk, IoErrorKind};
use ogee_proto::mds as m;
use ogee_test_support::wait;
use ogee_testkit::cluster::Cluster;
use ogee_testkit::corrupt::{data, id_of, wait_rebuilt};
use ogee_testkit::load::Load;
use ogee_testkit::process::{Process, tied};
use ogee_torture::replicas;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

const SIZE: u64 = 64 << 20;

/// Starts a chunkserver by hand, as an operator would.
pub(crate) fn start(cluster: &Cluster, config: &Path, options: &[&str]) -> Result<Process> {
    cluster.spawn(
        &[&["daemon", "chunkserver", "--config", &config.to_string_lossy()], options].concat(),
    )
}

/// Waits for a chunkserver to exit with an error, and returns its last line.
pub(crate) fn refusal(chunkserver: Process) -> Result<String> {
    let (status, output) = chunkserver.wait_exit()?;
    ensure!(!status.success(), "it exited without an error: {output}");
    Ok(output.lines().last().context("it printed nothing")?.to_owned())
}

/// Writes `byte` to 64 ranges of `len` bytes of the volume `disk`.
async fn write(cluster: &Cluster, byte: u8, len: usize) -> Result<()> {
    let volume = cluster.attach("disk").await?;
    for range in 0..64 {
        wait::watched("a write", volume.write(range << 18, vec![byte; len].into())).await?;
    }
    Ok(volume.detach().await?)
}

/// Kills the three chunkservers, once the MDS knows their newest state.
fn kill_chunkservers(cluster: &Cluster) -> Result<()> {
    (1..=3).try_for_each(|id| wait_heartbeat(cluster, id))?;
    (1..=3).try_for_each(|number| cluster.kill(&format!("cs-{number}")))
}

pub(crate) fn config_of(cluster: &Cluster, number: u64) -> PathBuf {
    data(cluster, number).with_file_name("chunkserver.toml")
}

fn copy(from: &Path, to: &Path) -> Result<()> {
    if to.exists() {
        std::fs::remove_dir_all(to)?;
    }
    let done = tied("cp").args(["--archive", "--sparse=always"]).arg(from).arg(to).status()?;
    ensure!(done.success(), "cp {} {}", from.display(), to.display());
    Ok(())
}

/// A host that was cloned from that of `cs-1`: the same disk and configuration, but for the
/// address.
fn cloned_host(cluster: &mut Cluster) -> Result<PathBuf> {
    let folder = cluster.folder().join("clone");
    std::fs::create_dir_all(&folder)?;
    // A real clone is of one instant. Ours takes time, and its logs must reach their watermarks.
    let names = ["wal/watermark", "meta/watermark"];
    let watermarks = names.map(|name| std::fs::read(data(cluster, 1).join(name)));
    copy(&data(cluster, 1), &folder.join("data"))?;
    for (name, watermark) in names.iter().zip(watermarks) {
        std::fs::write(folder.join("data").join(name), watermark?)?;
    }
    let mut config: toml::Table = toml::from_str(&std::fs::read_to_string(config_of(cluster, 1))?)?;
    config.insert("listen".to_owned(), cluster.reserve_addr()?.into());
    config.insert("data_dir".to_owned(), folder.join("data").display().to_string().into());
    config.remove("metrics");
    let path = folder.join("chunkserver.toml");
    std::fs::write(&path, toml::to_string(&config)?)?;
    Ok(path)
}

/// Waits for a heartbeat sent from now on: from it the metadata service knows what this disk has
/// promised.
fn wait_heartbeat(cluster: &Cluster, id: u32) -> Result<()> {
    let since = ogee_common::clock::now();
    wait::for_value("a heartbeat", || {
        let asked = since.elapsed().as_millis();
        let list = cluster.json(&["disk", "ls", "--json"])?;
        let server =
            list.as_array().context("a list")?.iter().find(|c| c["id"] == id).context("known")?;
        let silent = server["silent_ms"].as_u64().context("silent_ms")?;
        Ok((u128::from(silent) < asked).then_some(()))
    })
}

async fn replicas_on(sdk: &Sdk, chunkserver: u32) -> Result<BTreeSet<u64>> {
    let copysets = sdk.mds().list_copysets().await?.copysets;
    let all = copysets.into_iter().flat_map(|c| c.replicas);
    Ok(all.filter(|r| r.chunkserver == chunkserver).map(|r| r.replica).collect())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system test"]
async fn a_cloned_host_and_an_unmounted_disk_are_refused() -> Result<()> {
    let mut cluster = Cluster::start("clones", 3, 1)?;
    cluster.ok(&["volume", "create", "disk", "--size", "64M"])?;
    let sdk = cluster.connect().await?;
    let volume = cluster.attach("disk").await?;
    let load = Load::new(SIZE, 4, 41);
    let running = load.start(&volume, 0);
    load.goes_on(&running, 300).await?;

    cluster.kill("cs-1")?;
    let clone = cloned_host(&mut cluster)?;
    cluster.revive()?;
    let line = refusal(start(&cluster, &clone, &[])?)?;
    ensure!(
        line.contains("runs already at") && line.contains("set data_dir to an empty folder"),
        "{line}"
    );
    load.goes_on(&running, 200).await?;

    // The same while nobody can say who lives: it must not take part, and ends when the MDS is
    // back.
    cluster.kill("mds-1")?;
    let early = start(&cluster, &clone, &[])?;
    early.wait_output("waiting for the MDS")?;
    load.goes_on(&running, 200).await?;
    ensure!(!early.output()?.contains("chunkserver serves"), "{}", early.output()?);
    cluster.revive()?;
    let line = refusal(early)?;
    ensure!(line.contains("runs already at"), "{line}");

    // A disk that is not mounted.
    cluster.kill("cs-3")?;
    let mounted = data(&cluster, 3);
    let away = data(&cluster, 3).with_extension("away");
    std::fs::rename(&mounted, &away)?;
    std::fs::create_dir(&mounted)?;
    let line = refusal(start(&cluster, &config_of(&cluster, 3), &[])?)?;
    let advice =
        format!("ogee daemon chunkserver --config {} --new-disk", config_of(&cluster, 3).display());
    ensure!(line.contains("Is its disk mounted?") && line.contains(&advice), "{line}");
    ensure!(std::fs::read_dir(&mounted)?.next().is_none(), "the folder was touched");
    ensure!(cluster.revive().is_err(), "it starts without its disk");
    std::fs::remove_dir(&mounted)?;
    std::fs::rename(&away, &mounted)?;
    cluster.revive()?;

    load.goes_on(&running, 200).await?;
    running.finish().await?;
    load.verify(&volume).await?;
    replicas::compare(&sdk).await?;
    let servers = cluster.json(&["disk", "ls", "--json"])?;
    ensure!(
        servers.as_array().is_some_and(|all| all.len() == 3),
        "somebody else was let in: {servers}"
    );
    volume.detach().await?;
    cluster.shut_down()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system test"]
async fn a_disk_restored_from_an_older_copy_is_rebuilt() -> Result<()> {
    let mut cluster = Cluster::start("old-copy", 3, 1)?;
    cluster.ok(&["volume", "create", "disk", "--size", "64M"])?;
    let sdk = cluster.connect().await?;
    let volume = cluster.attach("disk").await?;
    let load = Load::new(SIZE, 4, 42);
    let running = load.start(&volume, 0);
    load.goes_on(&running, 300).await?;
    let disk = data(&cluster, 2);
    let old = cluster.folder().join("old");
    cluster.kill("cs-2")?;
    copy(&disk, &old)?;
    cluster.revive()?;
    load.goes_on(&running, 500).await?;
    let id = u32::try_from(ogee_testkit::corrupt::id_of(&cluster, 2)?)?;
    let before = replicas_on(&sdk, id).await?;

    wait_heartbeat(&cluster, id)?;
    cluster.kill("cs-2")?;
    copy(&old, &disk)?;
    cluster.revive()?;
    load.goes_on(&running, 200).await?;
    wait_rebuilt(&cluster)?;
    let after = replicas_on(&sdk, id).await?;
    ensure!(
        after.is_disjoint(&before) && after.len() == before.len(),
        "old replicas are back: {before:?}, {after:?}"
    );
    load.goes_on(&running, 200).await?;
    running.finish().await?;
    load.verify(&volume).await?;
    replicas::compare(&sdk).await?;
    volume.detach().await?;
    cluster.shut_down()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system test"]
async fn if_all_disks_are_older_copies_the_operator_can_accept_them() -> Result<()> {
    let mut cluster = Cluster::start("all-old", 3, 1)?;
    cluster.ok(&["volume", "create", "disk", "--size", "16M"])?;
    write(&cluster, 1, 64 << 10).await?;
    let old = cluster.checksum("disk")?;
    let copy_of = |cluster: &Cluster, n: u64| cluster.folder().join(format!("old-{n}"));
    kill_chunkservers(&cluster)?;
    (1..=3).try_for_each(|n| copy(&data(&cluster, n), &copy_of(&cluster, n)))?;
    cluster.revive()?;
    write(&cluster, 2, 64 << 10).await?;
    ensure!(cluster.checksum("disk")? != old, "nothing was written");
    kill_chunkservers(&cluster)?;
    (1..=3).try_for_each(|n| copy(&copy_of(&cluster, n), &data(&cluster, n)))?;

    // Nobody can tell what was lost, so they do nothing and say what an operator may do.
    let plain = (1..=3)
        .map(|n| start(&cluster, &config_of(&cluster, n), &[]))
        .collect::<Result<Vec<_>>>()?;
    for server in &plain {
        server.wait_output("--accept-older-copy")?;
        server.wait_output("chunkserver serves")?;
    }
    drop(plain);
    let mut accepted = vec![];
    for n in 1..=3 {
        let server = start(&cluster, &config_of(&cluster, n), &["--accept-older-copy"])?;
        server.wait_output("chunkserver serves")?;
        accepted.push(server);
    }
    wait_rebuilt(&cluster)?;
    ensure!(cluster.checksum("disk")? == old, "it is not what the copies held");
    drop(accepted);
    cluster.revive()?;
    ensure!(cluster.checksum("disk")? == old, "it is not what the copies held");
    cluster.shut_down()
}

/// Two of three hosts were restored, and the third comes back with what they have lost.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system test"]
async fn a_disk_that_is_newer_than_the_accepted_copies_is_rebuilt_from_them() -> Result<()> {
    let mut cluster = Cluster::start("newer-third", 3, 1)?;
    cluster.ok(&["volume", "create", "disk", "--size", "16M"])?;
    write(&cluster, 1, 2048).await?;
    let copy_of = |cluster: &Cluster, n: u64| cluster.folder().join(format!("old-{n}"));
    kill_chunkservers(&cluster)?;
    (1..=2).try_for_each(|n| copy(&data(&cluster, n), &copy_of(&cluster, n)))?;
    cluster.revive()?;
    // Elections make the terms that the MDS knows higher than those of the copies.
    for _ in 0..2 {
        kill_chunkservers(&cluster)?;
        cluster.revive()?;
        write(&cluster, 2, 2048).await?;
    }
    let sdk = cluster.connect().await?;
    let guest = open(&sdk, "disk").await?;
    guest.write(0, vec![2; 2048].into()).await?;
    kill_chunkservers(&cluster)?;
    (1..=2).try_for_each(|n| copy(&copy_of(&cluster, n), &data(&cluster, n)))?;
    let mut accepted = vec![];
    for n in 1..=2 {
        let server = start(&cluster, &config_of(&cluster, n), &["--accept-older-copy"])?;
        server.wait_output("chunkserver serves")?;
        accepted.push(server);
    }
    ensure!(
        write_error(&guest, 0).await == Some(IoErrorKind::Fenced),
        "its disk went back in time"
    );
    let guest = open(&sdk, "disk").await?;
    ensure!(write_error(&guest, 0).await.is_none(), "a client that knows the higher terms");
    guest.detach().await?;
    write(&cluster, 3, 2048).await?;
    let now = cluster.checksum("disk")?;

    let third = start(&cluster, &config_of(&cluster, 3), &[])?;
    third.wait_output("chunkserver serves")?;
    wait_rebuilt(&cluster)?;
    drop((accepted, third));
    cluster.revive()?;
    wait_rebuilt(&cluster)?;
    // Without each of them in turn, so that the third one leads as well.
    for n in 1..=3 {
        cluster.kill(&format!("cs-{n}"))?;
        ensure!(
            cluster.checksum("disk")? == now,
            "without chunkserver {n} the content is another one"
        );
        cluster.revive()?;
        wait_rebuilt(&cluster)?;
    }
    cluster.shut_down()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system test"]
async fn the_partner_of_an_accepted_sole_replica_is_rebuilt_from_it() -> Result<()> {
    let mut cluster = Cluster::start_with("once-sole", 2, 1, &["--copysets", "1"])?;
    let sdk = cluster.connect().await?;
    let old = cluster.path("old");
    cluster.ok(&["volume", "create", "disk", "--size", "16M"])?;
    write(&cluster, 1, 2048).await?;
    cluster.kill("cs-2")?;
    write(&cluster, 2, 2048).await?;
    cluster.kill("cs-1")?;
    copy(&data(&cluster, 1), &old)?;
    cluster.revive()?;
    wait_rebuilt(&cluster)?;
    write(&cluster, 3, 4096).await?;
    let partner = u32::try_from(id_of(&cluster, 2)?)?;
    let diverged = replicas_on(&sdk, partner).await?;
    (1..=2).try_for_each(|id| wait_heartbeat(&cluster, id))?;
    ["cs-1", "cs-2"].into_iter().try_for_each(|name| cluster.kill(name))?;
    wait::for_value("both disks to count as down", || {
        Ok(cluster.ogee(&["status"])?.stdout.contains("0 of 2 up").then_some(()))
    })?;

    copy(&old, &data(&cluster, 1))?;
    let accepted = start(&cluster, &config_of(&cluster, 1), &["--accept-older-copy"])?;
    accepted.wait_output("chunkserver serves")?;
    write(&cluster, 4, 2048).await?;
    let now = cluster.checksum("disk")?;
    let returned = start(&cluster, &config_of(&cluster, 2), &[])?;
    returned.wait_output("chunkserver serves")?;
    wait_rebuilt(&cluster)?;
    ensure!(replicas_on(&sdk, partner).await?.is_disjoint(&diverged), "it kept its replica");
    drop(accepted);
    ensure!(cluster.checksum("disk")? == now, "the partner has another content");
    drop(returned);
    cluster.shut_down()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system test"]
async fn older_copies_give_errors_for_what_they_lack_of_a_restore() -> Result<()> {
    let mut cluster = Cluster::start("old-restore", 3, 1)?;
    let run = |cluster: &Cluster, line: &str| cluster.ok(&line.split(' ').collect::<Vec<_>>());
    let repo = "--repo main --repo-config s.toml";
    let url = format!("file://{}", cluster.path("repo").display());
    let config = format!("mds = {:?}\n[[repository]]\nname = 'main'\nurl = {url:?}", cluster.mds());
    std::fs::write(cluster.path("s.toml"), config)?;
    std::fs::create_dir(cluster.path("repo"))?;
    run(&cluster, "volume create disk --size 2M")?;
    let disk = cluster.attach("disk").await?;
    disk.write(0, vec![1; 8192].into()).await?;
    disk.detach().await?;
    for line in [
        "backup init",
        "backup create disk",
        "backup restore disk early",
        "backup restore disk lazy --lazy",
    ] {
        run(&cluster, &format!("{line} {repo}"))?;
    }
    let on_parent = ["thin", "flat", "gone"];
    lazy_clones(&cluster, "lazy", &on_parent).await?;
    let copy_of = |cluster: &Cluster, n: u64| cluster.folder().join(format!("old-{n}"));
    kill_chunkservers(&cluster)?;
    (1..=3).try_for_each(|n| copy(&data(&cluster, n), &copy_of(&cluster, n)))?;
    cluster.revive()?;
    let hydrator = cluster.spawn(&["daemon", "snapclone", "--config", "s.toml"])?;
    for task in 1..=1 + on_parent.len() {
        run(&cluster, &format!("task watch {task}"))?;
    }
    drop(hydrator);
    run(&cluster, "volume clone gone heir")?;
    run(&cluster, "volume flatten flat --wait")?;
    run(&cluster, "volume flatten heir --wait")?;
    let request = m::DeleteVolumeRequest { path: "gone".into() };
    cluster.connect().await?.mds().delete_volume(request).await?;
    run(&cluster, &format!("backup restore disk full {repo}"))?;
    run(&cluster, "volume clone lazy clone")?;
    kill_chunkservers(&cluster)?;
    let mut accepted = vec![];
    for n in 1..=3 {
        copy(&copy_of(&cluster, n), &data(&cluster, n))?;
        let server = start(&cluster, &config_of(&cluster, n), &["--accept-older-copy"])?;
        server.wait_output("chunkserver serves")?;
        accepted.push(server);
    }
    wait_rebuilt(&cluster)?;
    assert_eq!(cluster.checksum("early")?, cluster.checksum("disk")?, "its holes are no loss");
    for name in ["lazy", "full", "clone", "thin", "flat", "heir"] {
        let volume = cluster.attach(name).await?;
        let read = wait::watched("a read", volume.read(0, 4096)).await;
        assert_eq!(read.err().map(|error| error.kind), Some(IoErrorKind::Corrupt), "{name}");
        volume.write(0, vec![2; 4096].into()).await?;
        assert_eq!(volume.read(0, 4096).await?.to_vec(), [2; 4096]);
        volume.detach().await?;
    }
    assert_eq!(cluster.ogee(&["volume", "verify", "lazy"])?.code, 1);
    drop(accepted);
    cluster.shut_down()
}

/// Makes lazy volumes on the backup of `lazy`. Their parent has other data, which must never show.
async fn lazy_clones(cluster: &Cluster, lazy: &str, paths: &[&str]) -> Result<()> {
    cluster.ok(&["volume", "create", "parent", "--size", "2M"])?;
    let parent = cluster.attach("parent").await?;
    parent.write(0, vec![9; 8192].into()).await?;
    parent.detach().await?;
    let sdk = cluster.connect().await?;
    let request = m::CreateSnapshotRequest { path: "parent".into(), name: "s".into() };
    let parent_snapshot = sdk.mds().create_snapshot(request).await?.id;
    let m::Volume { backup, size_bytes, .. } =
        sdk.mds().stat_volume(m::StatVolumeRequest { path: lazy.into() }).await?;
    for &path in paths {
        let volume =
            Some(m::CreateVolumeRequest { path: path.into(), size_bytes, ..Default::default() });
        let request =
            m::CreateLazyVolumeRequest { volume, backup: backup.clone(), parent_snapshot };
        sdk.mds().create_lazy_volume(request).await?;
        cluster.ok(&["volume", "hydrate", path])?;
    }
    Ok(())
}
