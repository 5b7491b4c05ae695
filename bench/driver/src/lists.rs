//! `--lists`: the latency of control plane calls in a cluster with many volumes and snapshots.
//!
//! The public API fills a cluster of three MDS nodes and three chunkservers. Then one client makes
//! calls of each kind, one at a time, so this does not measure throughput. Invariants:
//! - Every timed call succeeds.
//! - Every volume has an allocated segment, so that deletions create real tasks.
//! - One MDS node is down during the fill. It then needs a Raft snapshot, and calls during that
//!   transfer get their own row.

use anyhow::{Context, Result, ensure};
use ogee_client::{Cluster as Client, ClusterConfig, MdsClient, OpenMode, Volume};
use ogee_common::clock;
use ogee_common::name::VolumeRef;
use ogee_proto::mds as m;
use ogee_testkit::cluster::{Cluster, binary};
use ogee_testkit::process::{kill_now, tied};
use ogee_testkit::wait;
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::process::Stdio;
use std::time::Duration;
use tokio::runtime::Runtime;
use tokio::task::JoinSet;

/// Snapshots per volume.
pub(crate) const SNAPSHOTS_EACH: u32 = 10;
/// Volumes per folder.
const FOLDER_VOLUMES: u32 = 100;
/// Every second volume is a clone of a snapshot of this one.
const GOLDEN: &str = "golden";
/// A volume with the maximum number of snapshots.
const CROWDED: &str = "crowded";
const CROWDED_SNAPSHOTS: u32 = 4096;
/// Calls in flight while the cluster is filled.
const WORKERS: u32 = 64;
/// Timed calls of each kind.
const CALLS: u32 = 200;
const SIZE_BYTES: u64 = 20 << 30;

#[derive(Debug, Clone)]
pub(crate) struct Timed {
    pub(crate) what: String,
    /// How long each took, in the order of the calls.
    pub(crate) took: Vec<Duration>,
    /// The target applies only to single calls, not to commands that make several.
    pub(crate) is_one_call: bool,
}

/// Fills a cluster with `volumes` volumes and times calls.
pub(crate) fn measure(volumes: u32) -> Result<Vec<Timed>> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let mut cluster = Cluster::start("bench-lists", 3, 3)?;
    let client = runtime.block_on(connect(&cluster))?;
    let leader = client.mds().addrs().first().context("no MDS address")?.clone();
    let away =
        (1..).zip(cluster.mds()).find(|(_, addr)| *addr != leader).context("one MDS node")?.0;
    cluster.kill(&format!("mds-{away}"))?;
    let start = clock::now();
    runtime.block_on(fill(client.mds(), volumes))?;
    let snapshots = volumes * SNAPSHOTS_EACH;
    let took = start.elapsed().as_secs_f64();
    println!("{volumes} volumes and {snapshots} snapshots recorded in {took:.0} s");
    let mut all = vec![catching_up(&mut cluster, &runtime, client.mds(), &format!("mds-{away}"))?];
    all.extend(runtime.block_on(changes(&client, volumes))?);
    all.extend(runtime.block_on(queries(client.mds(), volumes))?);
    all.extend(rest(&cluster, volumes)?);
    drop(client);
    cluster.shut_down()?;
    Ok(all)
}

pub(crate) async fn connect(cluster: &Cluster) -> Result<Client> {
    Ok(Client::connect(ClusterConfig { mds: cluster.mds(), ..ClusterConfig::default() }).await?)
}

/// The volume for call `n`: the calls are spread over all volumes.
fn spread(volumes: u32, n: u32) -> String {
    path(n * (volumes / CALLS).max(1))
}

fn path(volume: u32) -> String {
    format!("tenant-{:03}/vm-{:02}", volume / FOLDER_VOLUMES, volume % FOLDER_VOLUMES)
}

async fn snapshot(mds: &MdsClient, path: &str, name: &str) -> Result<()> {
    let request = m::CreateSnapshotRequest { path: path.to_owned(), name: name.to_owned() };
    let made = mds.create_snapshot(request).await?;
    ensure!(made.ready, "{path}@{name} is not ready");
    Ok(())
}

async fn clone_of(mds: &MdsClient, path: &str, snapshot: &str, new_path: &str) -> Result<()> {
    let request = m::CloneVolumeRequest {
        path: path.to_owned(),
        source_snapshot: snapshot.to_owned(),
        new_path: new_path.to_owned(),
        create_parents: true,
        ..Default::default()
    };
    let made = mds.clone_volume(request).await?;
    ensure!(made.size_bytes == SIZE_BYTES, "the clone has another size");
    Ok(())
}

async fn create(mds: &MdsClient, path: &str) -> Result<()> {
    let request = m::CreateVolumeRequest {
        path: path.to_owned(),
        size_bytes: SIZE_BYTES,
        create_parents: true,
        ..m::CreateVolumeRequest::default()
    };
    mds.create_volume(request).await?;
    Ok(())
}

/// Allocates the first segment of a volume, as its first write would.
async fn allocate_segment(mds: &MdsClient, path: &str) -> Result<()> {
    let request = m::AttachVolumeRequest {
        path: path.to_owned(),
        client: 1,
        description: "bench".to_owned(),
        ..m::AttachVolumeRequest::default()
    };
    let grant = mds.attach_volume(request).await?;
    let volume = grant.volume.context("the attach reply has no volume")?.id;
    let epoch = grant.epoch;
    let layer = grant.layer;
    mds.allocate_segment(m::AllocateSegmentRequest { volume, epoch, layer, index: 0 }).await?;
    mds.detach_volume(m::DetachVolumeRequest { volume, epoch, unclean: false }).await?;
    Ok(())
}

/// Creates the image from which half of the volumes are cloned.
pub(crate) async fn prepare(mds: &MdsClient) -> Result<()> {
    create(mds, GOLDEN).await?;
    allocate_segment(mds, GOLDEN).await?;
    snapshot(mds, GOLDEN, "v1").await
}

async fn fill(mds: &MdsClient, volumes: u32) -> Result<()> {
    prepare(mds).await?;
    let mut workers = JoinSet::new();
    for worker in 0..WORKERS {
        let mds = mds.clone();
        workers.spawn(async move {
            for volume in (worker..volumes).step_by(WORKERS as usize) {
                record(&mds, volume).await.with_context(|| path(volume))?;
            }
            anyhow::Ok(())
        });
    }
    let crowd = mds.clone();
    workers.spawn(async move {
        create(&crowd, CROWDED).await?;
        allocate_segment(&crowd, CROWDED).await?;
        for n in 0..CROWDED_SNAPSHOTS {
            snapshot(&crowd, CROWDED, &format!("hourly-{n}")).await?;
        }
        Ok(())
    });
    while let Some(ended) = workers.join_next().await {
        ended??;
    }
    Ok(())
}

/// Creates a volume and its snapshots.
pub(crate) async fn record(mds: &MdsClient, volume: u32) -> Result<()> {
    let path = path(volume);
    if volume.is_multiple_of(2) {
        create(mds, &path).await?;
    } else {
        clone_of(mds, GOLDEN, "v1", &path).await?;
    }
    allocate_segment(mds, &path).await?;
    for n in 0..SNAPSHOTS_EACH {
        snapshot(mds, &path, &format!("daily-{n}")).await?;
    }
    Ok(())
}

async fn time(what: &str, calls: u32, call: impl AsyncFn(u32) -> Result<()>) -> Result<Timed> {
    let mut took = Vec::with_capacity(calls as usize);
    for n in 0..calls {
        let start = clock::now();
        call(n).await.with_context(|| format!("{what}, call {n}"))?;
        took.push(start.elapsed());
    }
    Ok(print_summary(what, took))
}

fn print_summary(what: &str, took: Vec<Duration>) -> Timed {
    let longest = took.iter().max().map_or(0.0, |t| t.as_secs_f64() * 1e3);
    println!("{what}: {} calls, the longest took {longest:.1} ms", took.len());
    Timed { what: what.to_owned(), took, is_one_call: true }
}

/// Times volume snapshots while a restarted node receives a Raft snapshot.
fn catching_up(
    cluster: &mut Cluster,
    runtime: &Runtime,
    mds: &MdsClient,
    node: &str,
) -> Result<Timed> {
    let log = cluster.daemon(node)?.log.clone();
    std::thread::scope(|scope| {
        // The dev cluster's daemons outlive the command that starts them.
        let revived = scope.spawn(|| cluster.revive());
        let watchdog = wait::Watchdog::new(&format!("{node} to get the state"));
        let mut took = vec![];
        while !std::fs::read_to_string(&log)?.contains("raft snapshot installed") {
            watchdog.check()?;
            let start = clock::now();
            runtime.block_on(snapshot(mds, GOLDEN, &format!("meanwhile-{}", took.len())))?;
            took.push(start.elapsed());
        }
        revived.join().map_err(|_| anyhow::anyhow!("the thread that starts {node} panicked"))??;
        Ok(print_summary("snapshot, while an MDS node catches up", took))
    })
}

/// Times the calls that change metadata.
async fn changes(client: &Client, volumes: u32) -> Result<Vec<Timed>> {
    let mds = client.mds();
    let some = |n| spread(volumes, n);
    let now = async |n| snapshot(mds, &some(n), "now").await;
    let mut all = vec![time("snapshot", CALLS, now).await?];
    let mode = OpenMode::ReadWrite { steal: false };
    let attached = Volume::open(client, &VolumeRef::parse(GOLDEN)?, mode).await?;
    let quiesced = async |n| snapshot(mds, GOLDEN, &format!("quiesced-{n}")).await;
    all.push(time("snapshot, the volume attached", CALLS, quiesced).await?);
    attached.detach().await?;
    let copy = |n: u32| format!("copies/of-snapshot-{n}");
    let of_snapshot = async |n| clone_of(mds, &some(n), "daily-3", &copy(n)).await;
    all.push(time("clone of a snapshot", CALLS, of_snapshot).await?);
    let live = |n: u32| format!("copies/of-volume-{n}");
    let of_volume = async |n| clone_of(mds, &some(n), "", &live(n)).await;
    all.push(time("clone of a volume", CALLS, of_volume).await?);
    let remove = async |n| {
        let request = m::DeleteVolumeRequest { path: live(n) };
        Ok(mds.delete_volume(request).await?)
    };
    all.push(time("deletion of a clone", CALLS, remove).await?);
    let forget = async |n| {
        let request = m::DeleteSnapshotRequest { path: some(n), name: "daily-5".to_owned() };
        Ok(mds.delete_snapshot(request).await?)
    };
    all.push(time("deletion of a snapshot", CALLS, forget).await?);
    Ok(all)
}

async fn list_snapshots(mds: &MdsClient, path: &str, least: u32) -> Result<()> {
    let list = mds.list_snapshots(m::ListSnapshotsRequest { path: path.to_owned() }).await?;
    let count = list.snapshots.len();
    ensure!(count >= least as usize, "{path} has only {count} snapshots");
    Ok(())
}

/// Times the read-only calls.
async fn queries(mds: &MdsClient, volumes: u32) -> Result<Vec<Timed>> {
    let some = |n| spread(volumes, n);
    let info = |n: u32| async move {
        let found = mds.stat_volume(m::StatVolumeRequest { path: some(n) }).await?;
        let count = found.snapshots;
        ensure!(count >= SNAPSHOTS_EACH - 1, "{} has only {count} snapshots", found.path);
        Ok(())
    };
    let mut all = vec![time("info of a volume", CALLS, info).await?];
    let folder = |n: u32| async move {
        let directory = format!("tenant-{:03}", n % (volumes / FOLDER_VOLUMES).max(1));
        let request = m::ListVolumesRequest { directory, ..m::ListVolumesRequest::default() };
        let count = mds.list_volumes(request).await?.volumes.len();
        ensure!(count == FOLDER_VOLUMES.min(volumes) as usize, "a folder of {count} volumes");
        Ok(())
    };
    all.push(time("list of a folder with 100 volumes", CALLS, folder).await?);
    all.extend(whole_list(mds, volumes).await?);
    let few = async |n| list_snapshots(mds, &some(n), SNAPSHOTS_EACH - 1).await;
    all.push(time("snapshots of a volume that has 10", CALLS, few).await?);
    let crowded = format!("snapshots of a volume that has {CROWDED_SNAPSHOTS}");
    let many = async |_| list_snapshots(mds, CROWDED, CROWDED_SNAPSHOTS).await;
    all.push(time(&crowded, CALLS / 4, many).await?);
    Ok(all)
}

/// All volumes, page by page, as `ogee volume ls --recursive` asks for them.
async fn whole_list(mds: &MdsClient, volumes: u32) -> Result<[Timed; 2]> {
    let mut pages = vec![];
    let mut lists = vec![];
    for _ in 0..CALLS / 20 {
        let begun = clock::now();
        let mut start_after = String::new();
        let mut found = 0;
        loop {
            let start = clock::now();
            let request = m::ListVolumesRequest {
                recursive: true,
                start_after,
                ..m::ListVolumesRequest::default()
            };
            let page = mds.list_volumes(request).await?;
            pages.push(start.elapsed());
            found += page.volumes.iter().filter(|entry| !entry.directory).count();
            match page.volumes.last() {
                Some(last) if page.more => start_after = last.path.clone(),
                _ => break,
            }
        }
        ensure!(found >= volumes as usize, "the list has only {found} volumes");
        lists.push(begun.elapsed());
    }
    let whole = Timed { is_one_call: false, ..print_summary("list of all volumes, whole", lists) };
    Ok([print_summary("list of all volumes, a page", pages), whole])
}

/// Times lists over HTTP, with a new connection for each.
fn rest(cluster: &Cluster, volumes: u32) -> Result<Vec<Timed>> {
    let addr = TcpListener::bind("127.0.0.1:0")?.local_addr()?;
    let config = cluster.folder().join("snapclone.toml");
    let repo = cluster.folder().join("repo");
    let text = format!(
        "mds = {:?}\n[api]\nlisten = \"{addr}\"\n[[repository]]\nname = \"main\"\nurl = \"file://{}\"\n",
        cluster.mds(),
        repo.display()
    );
    std::fs::write(&config, text)?;
    let mut snapclone = tied(binary()?);
    snapclone.args(["snapclone", "--config"]).arg(&config);
    snapclone.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    let mut snapclone = snapclone.spawn().context("start snapclone")?;
    let timed = wait::for_value("snapclone listens", || Ok(TcpStream::connect(addr).ok()))
        .and_then(|_| {
            let of = |what: &str, calls: u32, path: &dyn Fn(u32) -> String| -> Result<Timed> {
                let call = |n| {
                    let target = format!("/v1/volumes/{}/snapshots", path(n).replace('/', "%2F"));
                    let start = clock::now();
                    get(addr, &target)?;
                    Ok(start.elapsed())
                };
                Ok(print_summary(what, (0..calls).map(call).collect::<Result<_>>()?))
            };
            let some = |n| spread(volumes, n);
            let crowded =
                format!("REST: a page of the snapshots of a volume that has {CROWDED_SNAPSHOTS}");
            Ok(vec![
                of("REST: snapshots of a volume that has 10", CALLS, &some)?,
                of(&crowded, CALLS / 4, &|_| CROWDED.to_owned())?,
            ])
        });
    kill_now(&mut snapclone);
    timed
}

fn get(addr: SocketAddr, target: &str) -> Result<()> {
    let agent = ureq::Agent::config_builder().proxy(None).build().new_agent();
    let response = agent.get(format!("http://{addr}{target}")).call();
    let body = response.with_context(|| format!("GET {target}"))?.body_mut().read_to_string()?;
    ensure!(body.contains("\"name\""), "GET {target} returned no list: {body}");
    Ok(())
}
