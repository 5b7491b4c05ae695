//! Moves between pools, with real processes and TLS. `cutover.rs` tests the guest's side.

use anyhow::{Context, Result, ensure};
use ogee_client::{BlockDevice, Volume};
use ogee_testkit::cluster::Cluster;
use ogee_testkit::second_pool::SecondPool;
use rustix::process::Signal;

fn ok(cluster: &Cluster, command: &str) -> Result<String> {
    cluster.ok(&Vec::from_iter(command.split(' ')))
}

fn pool_of(cluster: &Cluster, volume: &str) -> Result<String> {
    let info = cluster.json(&["volume", "show", volume, "--json"])?;
    Ok(info["pool"].as_str().context("a pool")?.to_owned())
}

async fn write(volume: &Volume, page: u64) -> Result<()> {
    Ok(volume.write(page * 4096, vec![0x5a; 4096].into()).await?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "starts a cluster"]
async fn a_pool_can_be_emptied_of_an_encrypted_template_its_rollbacks_and_its_clones() -> Result<()>
{
    let mut cluster = Cluster::start("moves-family", 1, 1)?;
    let _pool = SecondPool::start(&mut cluster, "old", 1)?;
    ok(&cluster, "key create main")?;
    ok(&cluster, "volume create v --size 1M --pool old --encrypt main")?;
    let steps = [
        "snapshot create v@a",
        "volume resize v 2M",
        "snapshot create v@b",
        "snapshot rollback v@a",
        "volume clone v c",
    ];
    for (page, command) in (0..).zip(steps) {
        let volume = cluster.attach("v").await?;
        write(&volume, page).await?;
        volume.detach().await?;
        ok(&cluster, command)?;
    }
    let sums = || -> Result<Vec<_>> {
        ["v@b", "v@a", "v", "c"].iter().map(|it| cluster.checksum(it)).collect()
    };
    let before = sums()?;
    ensure!(ok(&cluster, "volume move c --pool default --dry-run")?.contains(" with v;"));
    ensure!(
        cluster.refused(&["volume", "clone", "v@b", "d", "--pool", "nosuch"])?.contains("no pool")
    );
    ensure!(!ok(&cluster, "volume move v --pool default --dry-run")?.contains("about 0 B"));
    for (source, is_same) in [("v@b", true), ("v@b", true), ("v@a", false)] {
        let made =
            ok(&cluster, &format!("volume clone {source} d --pool default --label a=b --exist-ok"));
        ensure!(made.is_ok() == is_same, "{source}: {made:?}");
    }
    ensure!(pool_of(&cluster, "d")? == "default" && cluster.checksum("d")? == before[0]);

    ok(&cluster, "volume move v --pool default")?;
    ensure!(pool_of(&cluster, "c")? == "old" && sums()? == before);
    ok(&cluster, "volume move c --pool default")?;
    ok(&cluster, "pool rm old")?;
    ensure!(sums()? == before);
    cluster.shut_down()
}

/// The bytes that a volume does not share with a parent.
fn own_bytes(cluster: &Cluster, volume: &str) -> Result<u64> {
    let info = cluster.json(&["volume", "show", volume, "--json"])?;
    info["own_bytes"].as_u64().with_context(|| format!("no own bytes in {info}"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "starts a cluster"]
async fn clones_stay_thin_when_their_family_or_their_whole_pool_moves() -> Result<()> {
    let mut cluster = Cluster::start("moves-thin", 1, 1)?;
    let _pool = SecondPool::start(&mut cluster, "old", 1)?;
    ok(&cluster, "volume create golden --size 32M --pool old")?;
    let golden = cluster.attach("golden").await?;
    golden.write(0, vec![0x11; 4 << 20].into()).await?;
    golden.detach().await?;
    ok(&cluster, "snapshot create golden@v1")?;
    // Two clones of a snapshot, two of the live volume, and a clone of a clone.
    let sources = ["golden@v1", "golden@v1", "golden", "golden", "c0"];
    let clones = ["c0", "c1", "c2", "c3", "c4"];
    for (page, (source, clone)) in (0..).zip(sources.into_iter().zip(clones)) {
        ok(&cluster, &format!("volume clone {source} {clone}"))?;
        let volume = cluster.attach(clone).await?;
        write(&volume, page).await?;
        volume.discard((100 + page) * 4096, 4096).await?;
        volume.detach().await?;
    }
    let sums = || clones.iter().map(|it| cluster.checksum(it)).collect::<Result<Vec<_>>>();
    let before = sums()?;
    let require_thin_in = |pool: &str| -> Result<()> {
        ensure!(sums()? == before);
        for clone in clones {
            ensure!(pool_of(&cluster, clone)? == pool);
            let bytes = own_bytes(&cluster, clone)?;
            ensure!(bytes <= 2 * 4096, "{clone} has {bytes} bytes of its own in {pool}");
        }
        Ok(())
    };

    // This is the state after an interruption: only the template has moved.
    ok(&cluster, "volume move golden --pool default")?;
    let plan = ok(&cluster, "volume move golden --pool default --with-clones --dry-run")?;
    ensure!(plan.contains("5 volumes"), "{plan}");
    ok(&cluster, "volume move golden --pool default --with-clones")?;
    require_thin_in("default")?;
    ensure!(cluster.json(&["volume", "show", "c1", "--json"])?["parent"] == "golden@v1");

    ok(&cluster, "volume rm golden --now --with-snapshots")?;
    let drained = ok(&cluster, "pool drain default --into old")?;
    ensure!(drained.contains("moved 5 volumes"), "{drained}");
    require_thin_in("old")?;
    ok(&cluster, "pool rm default")?;
    ensure!(sums()? == before);
    cluster.shut_down()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "starts a cluster"]
async fn a_worker_that_hangs_under_its_hold_puts_no_later_write_into_a_snapshot() -> Result<()> {
    let mut cluster = Cluster::start("moves-hang", 1, 1)?;
    let SecondPool { disks: _disks, worker } = SecondPool::start(&mut cluster, "fast", 1)?;
    drop(worker);
    ok(&cluster, "volume create v --size 1M")?;
    let volume = cluster.attach("v").await?;
    write(&volume, 0).await?;
    // A cancellation needs no worker.
    ok(&cluster, "volume move v --pool fast --no-wait")?;
    ensure!(ok(&cluster, "volume move v --cancel")?.contains("cancelled"));

    let paused = cluster.path("paused");
    let failpoint = format!("move-held=1*return(pause:{})", paused.display());
    let arguments = ["daemon", "snapclone", "--config", "worker.toml"];
    let worker = cluster.spawn_with(&arguments, &[("FAILPOINTS", &failpoint)])?;
    ok(&cluster, "volume move v --pool fast --no-wait")?;
    worker.wait_until("the hold", || paused.exists())?;
    ok(&cluster, "snapshot create v@s")?;
    write(&volume, 1).await?;
    let sums = || -> Result<_> { Ok([cluster.checksum("v@s")?, cluster.checksum("v")?]) };
    let before = sums()?;
    std::fs::remove_file(&paused)?;
    ok(&cluster, "volume move v --pool fast")?;
    ensure!(pool_of(&cluster, "v")? == "fast" && sums()? == before);
    volume.detach().await?;
    cluster.shut_down()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "starts a cluster"]
async fn a_move_whose_copy_differs_fails_and_leaves_the_volume_as_it_was() -> Result<()> {
    let mut cluster = Cluster::start("moves-differ", 1, 1)?;
    let SecondPool { disks: _disks, worker } = SecondPool::start(&mut cluster, "fast", 1)?;
    drop(worker);
    let [triggers, gate] = ["triggers", "gate"].map(|folder| cluster.path(folder));
    std::fs::create_dir(&triggers)?;
    let failpoints = format!(
        "copy-loses-batch=return(trigger:{});move-held=return(pause:{}/paused)",
        triggers.display(),
        gate.display()
    );
    let arguments = ["daemon", "snapclone", "--config", "worker.toml"];
    let start_worker = || cluster.spawn_with(&arguments, &[("FAILPOINTS", &failpoints)]);
    let worker = start_worker()?;
    let lose_next_batch = || std::fs::write(triggers.join("next"), "");
    let start = |throttle: &str| -> Result<String> {
        let line = ["volume", "move", "v", "--pool", "fast", "--no-wait", "--bandwidth", throttle];
        Ok(cluster.json(&line)?["task"].to_string())
    };
    let fails = |task: String, name: &str, page: u64| -> Result<()> {
        let said = format!("{:#}", cluster.ok(&["task", "watch", &task]).expect_err("it differs"));
        let offset = page * 4096;
        let expected =
            format!("of {name} differs from the original in 4 KiB, first at byte {offset};");
        ensure!(said.contains(&expected) && pool_of(&cluster, "v")? == "default", "{said}");
        Ok(())
    };
    ok(&cluster, "volume create v --size 32M")?;
    let volume = cluster.attach("v").await?;
    write(&volume, 5000).await?;
    lose_next_batch()?;
    // The copy of one page uses up the throttle, so the comparison has to wait for a new worker.
    let task = start("1B")?;
    worker.wait_until("the comparison", || {
        ok(&cluster, "task ls").is_ok_and(|said| said.contains("waits for the comparison"))
    })?;
    worker.signal(Signal::TERM)?;
    worker.wait_exit()?;
    let worker = start_worker()?;
    fails(task, "v", 5000)?;

    // A snapshot that is taken during the move is compared only where something has changed. In the
    // second pass, the copy keeps a page that the guest has discarded.
    ok(&cluster, "snapshot create v@first")?;
    for (name, page) in [("written", 7), ("discarded", 5000)] {
        std::fs::create_dir(&gate)?;
        let task = start("0")?;
        worker.wait_until("the hold", || gate.join("paused").exists())?;
        match name {
            "written" => write(&volume, page).await?,
            _ => volume.discard(page * 4096, 4096).await?,
        }
        ok(&cluster, &format!("snapshot create v@{name}"))?;
        lose_next_batch()?;
        std::fs::remove_dir_all(&gate)?;
        fails(task, &format!("v@{name}"), page)?;
    }

    let sums = || -> Result<Vec<_>> {
        ["v@first", "v@written", "v"].iter().map(|it| cluster.checksum(it)).collect()
    };
    let before = sums()?;
    ok(&cluster, "volume move v --pool fast")?;
    ensure!(pool_of(&cluster, "v")? == "fast" && sums()? == before);
    volume.detach().await?;
    cluster.shut_down()
}
