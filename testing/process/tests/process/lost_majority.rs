//! `ogee admin declare-lost`: copysets continue from a survivor, or give errors without one.

use crate::identities::{config_of, refusal, start};
use anyhow::{Result, ensure};
use ogee_client::{BlockDevice, Cluster as Sdk, ClusterConfig, IoErrorKind, OpenMode, Volume};
use ogee_common::name::VolumeRef;
use ogee_test_support::wait;
use ogee_testkit::cluster::Cluster;
use ogee_testkit::corrupt::{data, id_of, wait_rebuilt};
use ogee_testkit::proxy::Proxy;

const CHUNK: u64 = 16 << 20;
const CHUNKS: u64 = 4;

pub(crate) async fn open(sdk: &Sdk, name: &str) -> Result<Volume> {
    Ok(Volume::open(sdk, &VolumeRef::parse(name)?, OpenMode::ReadWrite { steal: true }).await?)
}

pub(crate) async fn write_error(volume: &Volume, offset: u64) -> Option<IoErrorKind> {
    let written = wait::watched("a write", volume.write(offset, vec![9; 4096].into())).await;
    written.err().map(|error| error.kind)
}

/// Writes the first page of each chunk.
async fn fill(volume: &Volume, byte: u8) -> Result<()> {
    for chunk in 0..CHUNKS {
        wait::watched("a write", volume.write(chunk * CHUNK, vec![byte; 4096].into())).await?;
    }
    Ok(())
}

async fn create(cluster: &Cluster, sdk: &Sdk, name: &str, byte: u8) -> Result<Volume> {
    cluster.ok(&["volume", "create", name, "--size", "64M"])?;
    let volume = open(sdk, name).await?;
    fill(&volume, byte).await?;
    Ok(volume)
}

/// The first byte of each chunk.
async fn contents(volume: &Volume) -> Vec<Result<u8, IoErrorKind>> {
    let mut bytes = vec![];
    for chunk in 0..CHUNKS {
        let read = wait::watched("a read", volume.read(chunk * CHUNK, 4096)).await;
        bytes.push(read.map(|data| data.to_vec()[0]).map_err(|error| error.kind));
    }
    bytes
}

fn wait_tasks(cluster: &Cluster) -> Result<()> {
    wait::for_value("the layer tasks", || {
        Ok((cluster.json(&["status", "--json"])?["tasks"] == 0).then_some(()))
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system test"]
async fn a_survivor_that_lags_goes_on_and_the_lost_disks_stay_out() -> Result<()> {
    let mut cluster = Cluster::start_with("survivor", 3, 1, &["--copysets", "2"])?;
    let lost = [id_of(&cluster, 2)?.to_string(), id_of(&cluster, 3)?.to_string()];
    let declare = ["admin", "declare-lost", &lost[0], &lost[1], "--yes", "--json", "--dry-run"];
    let sdk = cluster.connect().await?;
    create(&cluster, &sdk, "golden", 1).await?.detach().await?;
    cluster.ok(&["snapshot", "create", "golden@s"])?;
    cluster.ok(&["volume", "clone", "golden@s", "clone"])?;
    let proxy = Proxy::start(cluster.mds().remove(0)).await?;
    let mds = vec![proxy.addr.clone()];
    let config = ClusterConfig { mds, is_behind_proxy: true, ..cluster.client_config()? };
    let cut_off = create(&cluster, &Sdk::connect(config).await?, "disk", 2).await?;
    ogee_torture::replicas::compare(&sdk).await?;
    ensure!(cluster.refused(&declare[..4])?.contains("is running"));
    proxy.set_paused(true);

    // The survivor misses a fence, writes, a flatten and the deletion of its source.
    cluster.stop("cs-1")?;
    let guest = open(&sdk, "disk").await?;
    fill(&guest, 3).await?;
    let repo = format!("file://{}", cluster.path("repo").display());
    cluster.ok(&["backup", "init", "--repo", &repo])?;
    let backup = ["backup", "create", "disk", "--repo", &repo, "--json"];
    cluster.ok(&backup)?;
    cluster.ok(&["volume", "flatten", "clone", "--wait"])?;
    cluster.ok(&["snapshot", "rm", "golden@s", "--now"])?;
    cluster.ok(&["volume", "rm", "golden", "--now"])?;
    wait_tasks(&cluster)?;
    cluster.kill("cs-2")?;
    cluster.kill("cs-3")?;
    ensure!(cluster.refused(&declare[..4])?.contains("may have the best replica"));

    let kills = cluster.path("kills");
    std::fs::create_dir(&kills)?;
    let failpoints = format!("salvage=return(kill:{})", kills.display());
    let config = config_of(&cluster, 1).display().to_string();
    let run = || {
        cluster.spawn_with(
            &["daemon", "chunkserver", "--config", &config],
            &[("FAILPOINTS", &failpoints)],
        )
    };
    std::fs::write(kills.join("renamed"), "")?;
    let survivor = run()?;
    let plan = wait::for_value("the survivor", || Ok(cluster.json(&declare).ok()))?;
    ensure!(plan["volumes"][1]["attached_by"] == "survivor", "{plan}");
    ensure!(cluster.refused(&declare[..4])?.contains("add --yes"));
    ensure!(cluster.json(&declare[..6])?["volumes"] == plan["volumes"]);
    survivor.wait_exit()?;
    for step in ["restarted", "fenced"] {
        std::fs::write(kills.join(step), "")?;
        run()?.wait_exit()?;
        ensure!(!kills.join(step).exists(), "it ended before the step {step}");
    }
    let survivor = run()?;
    let again = cluster.ok(&declare[..5])?;
    ensure!(again.contains("2 volumes") && again.contains("2 copysets with a survivor"), "{again}");

    assert_eq!(write_error(&cut_off, 0).await, Some(IoErrorKind::Fenced));
    assert_eq!(write_error(&guest, 0).await, Some(IoErrorKind::Fenced));
    assert_eq!(contents(&open(&sdk, "clone").await?).await, [Ok(1); 4]);
    let guest = open(&sdk, "disk").await?;
    assert_eq!(contents(&guest).await, [Ok(2); 4]);
    let made = cluster.json(&backup)?;
    ensure!(made["kept_bytes"] == 0, "it built on writes that are lost: {made}");
    create(&cluster, &sdk, "new", 5).await?.detach().await?;

    // Both lost disks come back while nobody can tell them.
    cluster.pause("mds-1")?;
    let back = [2, 3].map(|n| start(&cluster, &config_of(&cluster, n), &[]));
    let back = back.into_iter().collect::<Result<Vec<_>>>()?;
    for disk in &back {
        disk.wait_output("chunkserver serves")?;
    }
    fill(&guest, 4).await?;
    cluster.resume("mds-1")?;
    for (disk, n) in back.into_iter().zip([2, 3]) {
        let (status, said) = disk.wait_exit()?;
        ensure!(said.contains("was declared lost"), "{said}");
        ensure!(status.code() == Some(2), "systemd would restart it: {status}");
        cluster.ok(&["disk", "rm", "--forget", &id_of(&cluster, n)?.to_string()])?;
        ensure!(refusal(start(&cluster, &config_of(&cluster, n), &[])?)?.contains("--new-disk"));
        std::fs::remove_dir_all(data(&cluster, n))?;
    }
    drop(survivor);
    cluster.revive_on_new_disks()?;
    wait_rebuilt(&cluster)?;
    cluster.kill("cs-1")?;
    assert_eq!(contents(&guest).await, [Ok(4); 4]);
    cluster.shut_down()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system test"]
async fn ranges_without_a_survivor_give_errors_and_the_rest_works() -> Result<()> {
    let cluster = Cluster::start_with("no-survivor", 3, 1, &["--copysets", "3"])?;
    cluster.ok(&["pool", "set", "default", "--replicas", "1"])?;
    wait_rebuilt(&cluster)?;
    let sdk = cluster.connect().await?;
    let guest = create(&cluster, &sdk, "disk", 1).await?;
    let id = u64::from(sdk.mds().list_copysets().await?.copysets[0].replicas[0].chunkserver);
    for n in 1..=3 {
        if id_of(&cluster, n)? == id {
            cluster.kill(&format!("cs-{n}"))?;
        }
    }
    let said = cluster.ok(&["admin", "declare-lost", &id.to_string(), "--yes"])?;
    ensure!(said.contains("1 volume") && said.contains("without a survivor"), "{said}");
    ensure!(said.contains("ogee disk replace") && said.contains("ogee disk rm --forget"), "{said}");

    let left = contents(&guest).await;
    ensure!(left.contains(&Ok(1)) && left.contains(&Err(IoErrorKind::Lost)), "{left:?}");
    cluster.ok(&["snapshot", "create", "disk@s"])?;
    cluster.ok(&["volume", "clone", "disk@s", "clone"])?;
    cluster.ok(&["volume", "flatten", "clone", "--wait"])?;
    assert_eq!(contents(&cluster.attach("clone").await?).await, left);
    for (chunk, read) in (0..).zip(left) {
        assert_eq!(write_error(&guest, chunk * CHUNK).await, read.err());
    }
    guest.flush().await?;
    guest.detach().await?;
    let image = cluster.path("disk.raw").display().to_string();
    let repo = format!("file://{}", cluster.path("repo").display());
    cluster.ok(&["backup", "init", "--repo", &repo])?;
    for copy in [
        &["image", "export", "disk@s", &image][..],
        &["backup", "create", "disk@s", "--repo", &repo],
    ] {
        let refusal = cluster.refused(copy)?;
        ensure!(refusal.contains("are lost"), "{refusal}");
    }
    let refusal = cluster.refused(&["volume", "verify", "disk"])?;
    ensure!(refusal.contains("are lost"), "{refusal}");
    create(&cluster, &sdk, "new", 2).await?.detach().await?;
    cluster.ok(&["backup", "create", "new", "--repo", &repo])?;
    cluster.ok(&["backup", "restore", "new", "disk", "--replace", "--repo", &repo])?;
    let restored = cluster.attach("disk").await?;
    assert_eq!(contents(&restored).await, [Ok(2); 4]);
    restored.detach().await?;
    cluster.ok(&["snapshot", "rm", "disk@s", "--now"])?;
    cluster.ok(&["volume", "rm", "disk", "--now"])?;
    wait_tasks(&cluster)?;
    cluster.shut_down()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system test"]
async fn a_guest_goes_on_after_one_of_two_replicas_is_lost() -> Result<()> {
    let cluster = Cluster::start_with("one-of-two", 3, 1, &["--copysets", "3"])?;
    cluster.ok(&["pool", "set", "default", "--replicas", "2"])?;
    wait_rebuilt(&cluster)?;
    let guest = create(&cluster, &cluster.connect().await?, "disk", 1).await?;
    let id = id_of(&cluster, 1)?.to_string();
    cluster.kill("cs-1")?;
    ensure!(cluster.ok(&["admin", "declare-lost", &id])?.contains("no data is lost"));
    assert_eq!(contents(&guest).await, [Ok(1); 4]);
    fill(&guest, 2).await?;
    cluster.shut_down()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system test"]
async fn a_stale_replica_serves_only_after_the_sole_one_is_declared_lost() -> Result<()> {
    let cluster = Cluster::start_with("stale", 2, 1, &["--copysets", "2"])?;
    let sdk = cluster.connect().await?;
    let sole = id_of(&cluster, 2)?.to_string();
    let guest = create(&cluster, &sdk, "disk", 1).await?;
    wait_rebuilt(&cluster)?;
    cluster.kill("cs-1")?;
    fill(&guest, 2).await?;
    // The guests of the dead host start again on the other.
    let guest = open(&sdk, "disk").await?;
    assert_eq!(contents(&guest).await, [Ok(2); 4]);

    cluster.kill("cs-2")?;
    let stale = start(&cluster, &config_of(&cluster, 1), &[])?;
    stale.wait_output("chunkserver serves")?;
    let declare = ["admin", "declare-lost", &sole, "--yes"];
    let said = wait::for_value("the survivor", || Ok(cluster.ok(&declare).ok()))?;
    ensure!(said.contains("1 volume"), "it must admit the loss: {said}");
    assert_eq!(write_error(&guest, 0).await, Some(IoErrorKind::Fenced));
    assert_eq!(contents(&open(&sdk, "disk").await?).await, [Ok(1); 4]);
    drop(stale);
    cluster.shut_down()
}
