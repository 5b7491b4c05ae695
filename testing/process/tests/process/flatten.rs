//! A clone is flattened under a verified load while chunkservers are killed. The clone and its
//! snapshots keep their content, also after the parent and its chunks are deleted.

use anyhow::{Context, Result, ensure};
use ogee_client::{BlockDevice, Cluster as Sdk, OpenMode, Volume};
use ogee_common::name::VolumeRef;
use ogee_test_support::wait;
use ogee_testkit::cluster::Cluster;
use ogee_testkit::load::Load;
use ogee_torture::replicas;
use serde_json::Value;
use std::path::PathBuf;

const SIZE: u64 = 64 << 20;

/// Pauses flattens after each row and merges after each chunk, so that a fault meets them half way.
pub(super) struct SingleStep {
    /// Exists while a chunkserver pauses.
    file: PathBuf,
}

impl SingleStep {
    /// Restarts the daemons with the failpoint.
    pub(super) fn enable(cluster: &mut Cluster) -> Result<Self> {
        ogee_testkit::cluster::require_test_hooks(cluster.program())?;
        std::fs::create_dir(cluster.path("steps"))?;
        let steps = Self { file: cluster.path("steps/paused") };
        cluster.kill_all()?;
        steps.revive(cluster)?;
        Ok(steps)
    }

    pub(super) fn revive(&self, cluster: &mut Cluster) -> Result<()> {
        let failpoint = format!("pages-copied=return(pause:{})", self.file.display());
        cluster.revive_with(&[("FAILPOINTS", &failpoint)])
    }

    /// Lets each chunkserver take a step, and waits until one has done so.
    pub(super) fn step(&self) -> Result<()> {
        if self.file.exists() {
            std::fs::remove_file(&self.file)?;
        }
        wait::for_value("a step", || Ok(self.file.exists().then_some(())))
    }

    pub(super) fn disable(self, cluster: &Cluster) -> Result<()> {
        Ok(std::fs::rename(cluster.path("steps"), cluster.path("steps.off"))?)
    }
}

pub(super) async fn open(sdk: &Sdk, name: &str) -> Result<Volume> {
    Ok(Volume::open(sdk, &VolumeRef::parse(name)?, OpenMode::ReadWrite { steal: true }).await?)
}

fn progress(cluster: &Cluster) -> Result<(u64, u64)> {
    let info = cluster.json(&["volume", "show", "clone", "--json"])?;
    let number = |key: &str| info[key].as_u64().with_context(|| format!("no {key} in {info}"));
    Ok((number("flatten_done")?, number("flatten_total")?))
}

pub(super) fn no_tasks(cluster: &Cluster) -> Result<()> {
    wait::for_value("the end of all layer tasks", || {
        let status: Value = cluster.json(&["status", "--json"])?;
        Ok((status["tasks"].as_u64().context("tasks")? == 0).then_some(()))
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system test"]
async fn a_flattened_clone_outlives_its_parent() -> Result<()> {
    let mut cluster = Cluster::start("flatten", 3, 1)?;
    let steps = SingleStep::enable(&mut cluster)?;
    cluster.ok(&["volume", "create", "golden", "--size", "128M"])?;
    let sdk = cluster.connect().await?;
    let golden = open(&sdk, "golden").await?;
    let load = Load::new(SIZE, 4, 31);
    // The load never overwrites these rows, so there is something to copy however long it runs.
    for row in 0..64 {
        golden.write(SIZE + (row << 20), vec![1; 4096].into()).await?;
    }
    let running = load.start(&golden, 0);
    load.goes_on(&running, 3000).await?;
    running.finish().await?;
    golden.detach().await?;
    cluster.ok(&["snapshot", "create", "golden@s"])?;
    cluster.ok(&["volume", "clone", "golden@s", "clone"])?;
    let before_all = cluster.checksum("clone")?;

    let clone = open(&sdk, "clone").await?;
    // A snapshot that has nothing of its own, and then one that has something.
    cluster.ok(&["snapshot", "create", "clone@empty"])?;
    let running = load.start(&clone, 1);
    load.goes_on(&running, 100).await?;
    cluster.ok(&["snapshot", "create", "clone@early"])?;
    let early = cluster.checksum("clone@early")?;

    let started = cluster.json(&["volume", "flatten", "clone", "--json"])?;
    ensure!(
        started["flatten_total"].as_u64().is_some_and(|total| total > 0),
        "it did not start: {started}"
    );
    load.goes_on(&running, 50).await?;
    steps.step()?;
    cluster.ok(&["volume", "flatten", "clone", "--cancel"])?;
    ensure!(progress(&cluster)? == (0, 0), "it is cancelled");
    ensure!(cluster.json(&["volume", "show", "clone"])?["parent"] == "golden@s");
    cluster.ok(&["volume", "flatten", "clone"])?;
    for victim in ["cs-2", "cs-1"] {
        steps.step()?;
        let (done, total) = progress(&cluster)?;
        ensure!(done < total, "it was over before {victim} died: {done} of {total}");
        cluster.kill(victim)?;
        load.goes_on(&running, 50).await?;
        steps.revive(&mut cluster)?;
        load.goes_on(&running, 50).await?;
    }
    cluster.ok(&["snapshot", "create", "clone@middle"])?;
    let middle = cluster.checksum("clone@middle")?;
    steps.disable(&cluster)?;
    let flat = cluster.json(&["volume", "flatten", "clone", "--wait", "--json"])?;
    ensure!(
        flat["depth"] == 0 && flat["parent"] == "" && flat["flatten_total"] == 0,
        "it is not flat: {flat}"
    );
    load.goes_on(&running, 100).await?;

    cluster.ok(&["snapshot", "rm", "golden@s", "--now"])?;
    cluster.ok(&["volume", "rm", "golden", "--now"])?;
    no_tasks(&cluster)?;
    // Still with the ancestry of its attach.
    load.goes_on(&running, 100).await?;
    running.finish().await?;
    load.verify(&clone).await?;
    clone.detach().await?;
    let clone = open(&sdk, "clone").await?;
    load.verify(&clone).await?;
    for (name, sum) in
        [("clone@empty", &before_all), ("clone@early", &early), ("clone@middle", &middle)]
    {
        ensure!(cluster.checksum(name)? == *sum, "{name} changed");
    }
    let compared = replicas::compare(&sdk).await?;
    eprintln!("equal: {compared:?}");
    clone.detach().await?;
    for name in ["clone@empty", "clone@early", "clone@middle"] {
        cluster.ok(&["snapshot", "rm", name, "--now"])?;
    }
    cluster.ok(&["volume", "rm", "clone", "--now"])?;
    no_tasks(&cluster)?;
    cluster.shut_down()
}
