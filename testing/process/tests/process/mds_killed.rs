//! The leader of three MDS nodes dies: running IO does not notice, nothing that was acknowledged is
//! lost, and the rest of the group continues with everything that needs an MDS.

use anyhow::{Result, ensure};
use ogee_testkit::cluster::Cluster;
use ogee_testkit::load::Load;

const SIZE: u64 = 32 << 20;

const NODES: [&str; 3] = ["mds-1", "mds-2", "mds-3"];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system test"]
async fn io_does_not_notice_the_death_of_the_mds_leader() -> Result<()> {
    let mut cluster = Cluster::start("mds-killed", 3, 3)?;
    cluster.ok(&["volume", "create", "disk", "--size", "32M"])?;
    let volume = cluster.attach("disk").await?;
    let load = Load::new(SIZE, 4, 11);
    let running = load.start(&volume, 0);
    // Every chunk has been written, so placement and fences are known.
    load.goes_on(&running, 1000).await?;
    for round in 0..2 {
        cluster.ok(&["snapshot", "create", &format!("disk@before-{round}")])?;
        load.goes_on(&running, 200).await?;
        let victim = cluster.mds_leader()?;
        cluster.kill(&victim)?;
        load.goes_on(&running, 500).await?;
        // The rest of the group serves, and remembers.
        cluster.ok(&[
            "volume",
            "create",
            &format!("made-without-{victim}-{round}"),
            "--size",
            "1G",
        ])?;
        cluster.ok(&["snapshot", "create", &format!("disk@after-{round}")])?;
        cluster.revive()?;
    }
    // The client needs the MDS until it has resumed its writes after the last snapshot.
    load.goes_on(&running, 200).await?;
    // IO does not need the MDS: it continues while no node of the group can answer anything.
    for node in NODES {
        cluster.pause(node)?;
    }
    load.goes_on(&running, 500).await?;
    for node in NODES {
        cluster.resume(node)?;
    }
    running.finish().await?;
    load.verify(&volume).await?;
    volume.detach().await?;
    let snapshots = cluster.json(&["snapshot", "ls", "disk", "--json"])?.to_string();
    for round in 0..2 {
        for name in ["before", "after"] {
            ensure!(
                snapshots.contains(&format!("{name}-{round}")),
                "snapshot {name}-{round} is lost: {snapshots}"
            );
        }
    }
    cluster.shut_down()
}
