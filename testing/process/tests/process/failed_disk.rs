//! One disk operation fails under a verified load: a flush or write of the log, or a write of a
//! block file. Only that chunkserver exits, and logs why. No IO fails, and the MDS notices. After
//! a restart, the chunkserver has the same data as the others.

use anyhow::{Context, Result, ensure};
use ogee_disk::fault_file::FAULTS_VARIABLE;
use ogee_test_support::wait;
use ogee_testkit::cluster::Cluster;
use ogee_testkit::corrupt::{id_of, log_of};
use ogee_testkit::load::Load;
use ogee_testkit::process::is_alive;
use ogee_torture::replicas;

const SIZE: u64 = 64 << 20;
const VICTIM: u64 = 2;
/// What fails (`server/disk/src/fault_file.rs`), and what the process must say of it before it
/// ends.
const FAULTS: [(&str, &str); 4] = [
    ("sync segment- 20 1 errno:5", "Input/output error"),
    ("write segment- 20 1 torn:512", "segment-"),
    ("write segment- 20 1 errno:5", "Input/output error"),
    ("write blocks/ 20 1 errno:5", "Input/output error"),
];

/// What the MDS says of a chunkserver.
fn state_of(cluster: &Cluster, id: u64) -> Result<String> {
    let list = cluster.json(&["disk", "ls", "--json"])?;
    let own =
        list.as_array().context("a list")?.iter().find(|c| c["id"] == id).context("listed")?;
    Ok(own["state"].as_str().context("a state")?.to_owned())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system test"]
async fn a_failed_operation_takes_out_its_disk_only() -> Result<()> {
    let mut cluster = Cluster::start("failed-disk", 4, 1)?;
    cluster.ok(&["volume", "create", "disk", "--size", "64M"])?;
    let sdk = cluster.connect().await?;
    let volume = cluster.attach("disk").await?;
    let load = Load::new(SIZE, 4, 37);
    let running = load.start(&volume, 0);
    load.goes_on(&running, 300).await?;
    let name = format!("cs-{VICTIM}");
    let id = id_of(&cluster, VICTIM)?;
    ogee_testkit::cluster::require_test_hooks(cluster.program())?;
    let plan = cluster.folder().join("faults");
    for (fault, says) in FAULTS {
        // It is started again as one whose disk can be made to fail; until the file is there, it
        // does not.
        cluster.kill(&name)?;
        cluster.revive_with(&[(FAULTS_VARIABLE, &plan.display().to_string())])?;
        wait::for_value("the MDS to see it up", || {
            Ok((state_of(&cluster, id)? == "up").then_some(()))
        })?;
        let pid = cluster.daemon(&name)?.pid;
        let before = log_of(&cluster, VICTIM)?.len();
        std::fs::write(plan.with_extension("new"), format!("{fault}\n"))?;
        std::fs::rename(plan.with_extension("new"), &plan)?;
        wait::for_value(&format!("the end of the chunkserver after {fault:?}"), || {
            Ok((!is_alive(pid)).then_some(()))
        })?;
        std::fs::remove_file(&plan)?;
        load.goes_on(&running, 300).await?;
        let log = log_of(&cluster, VICTIM)?;
        ensure!(
            log[before..].contains(says),
            "after {fault:?} {says:?} is not in what it says: {}",
            &log[before..]
        );
        wait::for_value("the MDS to see it fail", || {
            Ok((state_of(&cluster, id)? != "up").then_some(()))
        })?;
        cluster.revive()?;
        wait::for_value("the MDS to see it up", || {
            Ok((state_of(&cluster, id)? == "up").then_some(()))
        })?;
        load.goes_on(&running, 300).await?;
    }
    running.finish().await?;
    load.verify(&volume).await?;
    let compared = replicas::compare(&sdk).await?;
    eprintln!("equal at the end: {compared:?}");
    volume.detach().await?;
    cluster.shut_down()
}
