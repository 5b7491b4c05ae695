//! Storage hosts that are not who they say: a copy of a running one, a disk restored from an older
//! copy, a folder whose disk is not mounted. Each is refused or rebuilt; what clients read never
//! changes.

use anyhow::{Context, Result, ensure};
use ogee_client::{Cluster as Sdk, ClusterConfig, OpenMode, Volume};
use ogee_common::name::VolumeRef;
use ogee_vm_tests::cluster::{Cluster, binary};
use ogee_vm_tests::deadline::wait_for;
use ogee_vm_tests::flips::{data, wait_whole};
use ogee_vm_tests::load::Load;
use ogee_vm_tests::process::{kill_now, tied, wait_exit};
use ogee_vm_tests::torture::replicas;
use std::collections::BTreeSet;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::time::Duration;

const SIZE: u64 = 64 << 20;
const LIMIT: Duration = Duration::from_secs(60);

/// A chunkserver that the test starts by hand, as an operator would.
struct ByHand {
    child: Child,
    log: PathBuf,
}

impl ByHand {
    fn start(config: &Path, words: &[&str]) -> Result<Self> {
        let log = config.with_extension("by-hand");
        let mut command = tied(binary()?);
        command.arg("chunkserver").arg("--config").arg(config).args(words);
        let child = command
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(File::create(&log)?)
            .spawn()?;
        Ok(Self { child, log })
    }

    fn said(&self) -> Result<String> {
        Ok(std::fs::read_to_string(&self.log)?)
    }

    /// Waits until it says `text`.
    fn says(&self, text: &str) -> Result<()> {
        wait_for(&format!("a chunkserver to say {text:?}"), LIMIT, || {
            Ok(self.said()?.contains(text).then_some(()))
        })
    }

    /// Its last line, after it has ended by itself with an error.
    fn refusal(&mut self) -> Result<String> {
        let status = wait_exit(&mut self.child, "the refused chunkserver", LIMIT)
            .with_context(|| self.said().unwrap_or_default())?;
        ensure!(!status.success(), "it ended as if all were well: {}", self.said()?);
        Ok(self.said()?.lines().last().context("not a word")?.to_owned())
    }
}

impl Drop for ByHand {
    fn drop(&mut self) {
        kill_now(&mut self.child);
    }
}

fn config_of(cluster: &Cluster, number: u64) -> PathBuf {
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
fn cloned_host(cluster: &Cluster) -> Result<PathBuf> {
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
    let free = std::net::TcpListener::bind("127.0.0.1:0")?.local_addr()?;
    config.insert("listen".to_owned(), free.to_string().into());
    config.insert("data_dir".to_owned(), folder.join("data").display().to_string().into());
    config.remove("metrics");
    let path = folder.join("chunkserver.toml");
    std::fs::write(&path, toml::to_string(&config)?)?;
    Ok(path)
}

/// Waits for a heartbeat sent from now on: from it the metadata service knows what this disk has
/// promised.
fn wait_heard(cluster: &Cluster, id: u32) -> Result<()> {
    let since = ogee_common::clock::now();
    wait_for("a heartbeat", LIMIT, || {
        let asked = since.elapsed().as_millis();
        let list = cluster.json(&["cluster", "chunkservers", "--json"])?;
        let server =
            list.as_array().context("a list")?.iter().find(|c| c["id"] == id).context("known")?;
        let silent = server["silent_ms"].as_u64().context("silent_ms")?;
        Ok((u128::from(silent) < asked).then_some(()))
    })
}

async fn connect(cluster: &Cluster) -> Result<Sdk> {
    let config = ClusterConfig {
        mds: cluster.mds(),
        description: "identity test".to_owned(),
        ..ClusterConfig::default()
    };
    Ok(Sdk::connect(config).await?)
}

async fn replicas_on(sdk: &Sdk, chunkserver: u32) -> Result<BTreeSet<u64>> {
    let copysets = sdk.mds().list_copysets().await?.copysets;
    let all = copysets.into_iter().flat_map(|c| c.replicas);
    Ok(all.filter(|r| r.chunkserver == chunkserver).map(|r| r.replica).collect())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cloned_host_and_an_unmounted_disk_are_refused() -> Result<()> {
    let mut cluster = Cluster::start("clones", 3, 1)?;
    cluster.ok(&["volume", "create", "disk", "--size", "64M"])?;
    let sdk = connect(&cluster).await?;
    let volume =
        Volume::open(&sdk, &VolumeRef::parse("disk")?, OpenMode::ReadWrite { steal: false })
            .await?;
    let load = Load::new(SIZE, 4, 41);
    let running = load.start(&volume, 0);
    load.goes_on(&running, 300).await?;

    cluster.kill("cs-1")?;
    let clone = cloned_host(&cluster)?;
    cluster.revive()?;
    let line = ByHand::start(&clone, &[])?.refusal()?;
    ensure!(
        line.contains("runs already at") && line.contains("set data_dir to an empty folder"),
        "{line}"
    );
    load.goes_on(&running, 200).await?;

    // The same while nobody can say who lives: it must not take part, and ends when the MDS is
    // back.
    cluster.kill("mds-1")?;
    let mut early = ByHand::start(&clone, &[])?;
    early.says("waiting for the MDS")?;
    load.goes_on(&running, 200).await?;
    ensure!(!early.said()?.contains("chunkserver serves"), "{}", early.said()?);
    cluster.revive()?;
    let line = early.refusal()?;
    ensure!(line.contains("runs already at"), "{line}");

    // A disk that is not mounted.
    cluster.kill("cs-3")?;
    let (mounted, away) = (data(&cluster, 3), data(&cluster, 3).with_extension("away"));
    std::fs::rename(&mounted, &away)?;
    std::fs::create_dir(&mounted)?;
    let line = ByHand::start(&config_of(&cluster, 3), &[])?.refusal()?;
    let advice =
        format!("ogee chunkserver --config {} --new-disk", config_of(&cluster, 3).display());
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
    let servers = cluster.json(&["cluster", "chunkservers", "--json"])?;
    ensure!(
        servers.as_array().is_some_and(|all| all.len() == 3),
        "somebody else was let in: {servers}"
    );
    volume.detach().await?;
    cluster.shut_down()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_disk_restored_from_an_older_copy_is_rebuilt() -> Result<()> {
    let mut cluster = Cluster::start("old-copy", 3, 1)?;
    cluster.ok(&["volume", "create", "disk", "--size", "64M"])?;
    let sdk = connect(&cluster).await?;
    let volume =
        Volume::open(&sdk, &VolumeRef::parse("disk")?, OpenMode::ReadWrite { steal: false })
            .await?;
    let load = Load::new(SIZE, 4, 42);
    let running = load.start(&volume, 0);
    load.goes_on(&running, 300).await?;
    let (disk, old) = (data(&cluster, 2), cluster.folder().join("old"));
    cluster.kill("cs-2")?;
    copy(&disk, &old)?;
    cluster.revive()?;
    load.goes_on(&running, 500).await?;
    let id = u32::try_from(ogee_vm_tests::flips::id_of(&cluster, 2)?)?;
    let before = replicas_on(&sdk, id).await?;

    wait_heard(&cluster, id)?;
    cluster.kill("cs-2")?;
    copy(&old, &disk)?;
    cluster.revive()?;
    load.goes_on(&running, 200).await?;
    wait_whole(&cluster)?;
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

#[test]
fn when_all_disks_are_older_copies_one_word_brings_them_back() -> Result<()> {
    let mut cluster = Cluster::start("all-old", 3, 1)?;
    cluster.ok(&["volume", "create", "disk", "--size", "16M"])?;
    let write =
        ["bench", "disk", "--rw", "randwrite", "--bs", "64k", "--iodepth", "4", "--runtime", "1"];
    cluster.ok(&write)?;
    let old = cluster.checksum("disk")?;
    let kill = |cluster: &Cluster| (1..=3).try_for_each(|n| cluster.kill(&format!("cs-{n}")));
    let copy_of = |cluster: &Cluster, n: u64| cluster.folder().join(format!("old-{n}"));
    kill(&cluster)?;
    (1..=3).try_for_each(|n| copy(&data(&cluster, n), &copy_of(&cluster, n)))?;
    cluster.revive()?;
    cluster.ok(&write)?;
    ensure!(cluster.checksum("disk")? != old, "nothing was written");
    kill(&cluster)?;
    (1..=3).try_for_each(|n| copy(&copy_of(&cluster, n), &data(&cluster, n)))?;

    // Nobody can tell what was lost, so they do nothing and say what an operator may do.
    let plain =
        (1..=3).map(|n| ByHand::start(&config_of(&cluster, n), &[])).collect::<Result<Vec<_>>>()?;
    for server in &plain {
        server.says("--accept-older-copy")?;
        server.says("chunkserver serves")?;
    }
    drop(plain);
    let mut accepted = vec![];
    for n in 1..=3 {
        let server = ByHand::start(&config_of(&cluster, n), &["--accept-older-copy"])?;
        server.says("chunkserver serves")?;
        accepted.push(server);
    }
    wait_whole(&cluster)?;
    ensure!(cluster.checksum("disk")? == old, "it is not what the copies held");
    drop(accepted);
    cluster.revive()?;
    ensure!(cluster.checksum("disk")? == old, "it is not what the copies held");
    cluster.shut_down()
}

/// Two of three hosts were restored, and the third comes back with what they have lost.
#[test]
fn a_disk_that_knows_more_than_the_accepted_copies_takes_over_their_content() -> Result<()> {
    let mut cluster = Cluster::start("newer-third", 3, 1)?;
    cluster.ok(&["volume", "create", "disk", "--size", "16M"])?;
    let write =
        ["bench", "disk", "--rw", "randwrite", "--bs", "2k", "--iodepth", "4", "--runtime", "1"];
    cluster.ok(&write)?;
    let copy_of = |cluster: &Cluster, n: u64| cluster.folder().join(format!("old-{n}"));
    let kill = |cluster: &Cluster| (1..=3).try_for_each(|n| cluster.kill(&format!("cs-{n}")));
    kill(&cluster)?;
    (1..=2).try_for_each(|n| copy(&data(&cluster, n), &copy_of(&cluster, n)))?;
    cluster.revive()?;
    // Elections make the terms that the MDS knows higher than those of the copies.
    for _ in 0..3 {
        kill(&cluster)?;
        cluster.revive()?;
        cluster.ok(&write)?;
    }
    kill(&cluster)?;
    (1..=2).try_for_each(|n| copy(&copy_of(&cluster, n), &data(&cluster, n)))?;
    let mut accepted = vec![];
    for n in 1..=2 {
        let server = ByHand::start(&config_of(&cluster, n), &["--accept-older-copy"])?;
        server.says("chunkserver serves")?;
        accepted.push(server);
    }
    cluster.ok(&write)?;
    let now = cluster.checksum("disk")?;

    let third = ByHand::start(&config_of(&cluster, 3), &[])?;
    third.says("chunkserver serves")?;
    wait_whole(&cluster)?;
    drop((accepted, third));
    cluster.revive()?;
    wait_whole(&cluster)?;
    // Without each of them in turn, so that the third one leads as well.
    for n in 1..=3 {
        cluster.kill(&format!("cs-{n}"))?;
        ensure!(
            cluster.checksum("disk")? == now,
            "without chunkserver {n} the content is another one"
        );
        cluster.revive()?;
        wait_whole(&cluster)?;
    }
    cluster.shut_down()
}
