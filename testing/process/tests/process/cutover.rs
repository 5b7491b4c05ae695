//! Clients and hosts follow a volume into another pool, with real processes and TLS.

use anyhow::{Result, ensure};
use ogee_testkit::cluster::Cluster;
use ogee_testkit::load::Load;
use ogee_testkit::nbd::{HostDaemon, client};
use ogee_testkit::second_pool::SecondPool;

fn move_to(cluster: &Cluster, pool: &str) -> Result<()> {
    cluster.ok(&["volume", "move", "v", "--pool", pool]).map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system test"]
async fn a_move_ends_under_writers_that_never_rest() -> Result<()> {
    let mut cluster = Cluster::start("cutover-busy", 1, 1)?;
    cluster.ok(&["volume", "create", "v", "--size", "20M"])?;
    let _pool = SecondPool::start(&mut cluster, "fast", 1)?;
    let volume = cluster.attach("v").await?;
    let load = Load::new(20 << 20, 4, 1);
    let running = load.start(&volume, 0);
    for pool in ["fast", "default"] {
        load.goes_on(&running, 200).await?;
        move_to(&cluster, pool)?;
    }
    running.finish().await?;
    load.verify(&volume).await?;
    volume.detach().await?;
    cluster.shut_down()
}

#[test]
#[ignore = "system test"]
fn a_hosts_daemon_resumes_its_volume_after_a_move() -> Result<()> {
    let mut cluster = Cluster::start("cutover-host", 1, 1)?;
    cluster.ok(&["volume", "create", "v", "--size", "1M"])?;
    let pool = SecondPool::start(&mut cluster, "fast", 1)?;
    let mut host = HostDaemon::start(&cluster, "host")?;
    host.nbd(&cluster, "attach v --owner 100")?;
    let url = format!("nbd+unix:///?socket={}", host.socket("v").display());
    let io = |command| client("qemu-io", &["-f", "raw", "-c", command, &url]);
    io("write -P 1 0 4k")?;
    move_to(&cluster, "fast")?;
    io("write -P 1 4k 4k")?;
    host.kill();
    host.revive(&cluster)?;
    io("write -P 1 8k 4k")?;
    // The volume stays attached for its guest, and a silent client is never bypassed.
    host.stop()?;
    let moving = cluster.spawn(&["volume", "move", "v", "--pool", "default"])?;
    pool.worker.wait_output("client does not answer")?;
    host.revive(&cluster)?;
    let (status, output) = moving.wait_exit()?;
    ensure!(status.success(), "{output}");
    io("read -P 1 0 12k")?;
    host.stop()?;
    cluster.shut_down()
}

#[test]
#[ignore = "system test"]
fn a_rollback_outdates_a_saved_guest_but_a_move_does_not() -> Result<()> {
    let mut cluster = Cluster::start("cutover-saved", 1, 1)?;
    cluster.ok(&["volume", "create", "v", "--size", "1M"])?;
    cluster.ok(&["snapshot", "create", "v@s"])?;
    let _pool = SecondPool::start(&mut cluster, "fast", 1)?;
    let socket = cluster.path("v.sock");
    let marker = cluster.path("v.sock.changed");
    let daemon = cluster.serve_on("v", &socket)?;
    move_to(&cluster, "fast")?;
    daemon.stop()?;
    move_to(&cluster, "default")?;
    cluster.serve_on("v", &socket)?.stop()?;
    ensure!(!marker.exists(), "a move counts as a change");
    cluster.ok(&["snapshot", "rollback", "v@s"])?;
    cluster.serve_on("v", &socket)?.stop()?;
    ensure!(marker.exists(), "a rollback does not count as a change");
    cluster.shut_down()
}
