//! Lazy restore with real processes: an image is backed up, its cluster destroyed, and a volume of
//! a new cluster depends on the backup at once.
//!
//! One test for a folder and one for an S3 server (moto's), because a cluster takes seconds to
//! start; their steps are functions. The volume is read and written by the SDK in this process, as
//! a guest's daemon would, and compared with a model.

use crate::support::{self, Cli, http, noise, sha256};
use ogee_client::{BlockDevice, Cluster as Client, ClusterConfig, ExtentKind, OpenMode, Volume};
use ogee_common::limits::BACKUP_BLOCK_BYTES_MIN;
use ogee_common::name::VolumeRef;
use ogee_proto::mds as m;
use ogee_snapclone::Repositories;
use ogee_snapclone::service::SnapcloneConfig;
use ogee_test_support::wait;
use ogee_testkit::cluster::Cluster;
use ogee_testkit::paths;
use ogee_testkit::ports::Port;
use ogee_testkit::process::Process;
use ogee_testkit::process::tied;
use ogee_testkit::reaper::Reaper;
use rustix::process::Signal;
use serde_json::Value;
use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::Output;
use std::sync::Arc;
use std::time::Duration;

/// How long the repository is away: long enough for a request to S3 to time out.
const OUTAGE: Duration = Duration::from_secs(30);
/// Bytes of the image: more than one chunk, and no multiple of one.
const IMAGE: usize = (40 << 20) + 8192;

/// A backup repository that outlives clusters: a folder, or a bucket of moto's S3 server.
pub(crate) struct Repository {
    /// The S3 server and its port.
    s3: Option<(Process, Port)>,
    scratch: Reaper,
}

impl Repository {
    fn in_folder() -> Self {
        Self { s3: None, scratch: paths::scratch().expect("a folder") }
    }

    pub(crate) fn in_bucket() -> Self {
        let cache =
            std::env::var_os("HOME").map(|home| PathBuf::from(home).join(".cache/ogee-moto"));
        let venv = std::env::var_os("OGEE_MOTO").map(PathBuf::from).or(cache).expect("a home");
        let program = venv.join("bin/moto_server");
        assert!(program.exists(), "{} is missing: make moto", program.display());
        let scratch = paths::scratch().expect("a folder");
        let port = Port::reserve().expect("a port");
        let mut command = tied(program);
        command.args(["-H", "127.0.0.1", "-p", &port.addr.port().to_string()]);
        let moto = Process::spawn(&mut command, &scratch.path().join("log")).expect("moto starts");
        moto.wait_output("Running on").expect("moto listens");
        assert_eq!(http(port.addr, "PUT", "/bucket", &[], b"").status, 200);
        let keys = "[default]\naws_access_key_id = key\naws_secret_access_key = secret\n";
        std::fs::write(scratch.path().join("credentials"), keys).expect("written");
        std::fs::set_permissions(scratch.path().join("credentials"), Permissions::from_mode(0o600))
            .expect("chmod");
        Self { s3: Some((moto, port)), scratch }
    }

    /// The address of the S3 server.
    pub(crate) fn endpoint(&self) -> String {
        format!("http://{}", self.s3.as_ref().expect("a bucket").1.addr)
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.scratch.path().join(name)
    }

    fn url(&self) -> String {
        match self.s3 {
            Some(_) => "s3://bucket/lazy".to_owned(),
            None => format!("file://{}", self.path("repo").display()),
        }
    }

    /// Starts a cluster whose `snapclone.toml` calls this repository `main`.
    fn start_cluster(&self, name: &str) -> Cluster {
        let cluster = Cluster::start(&format!("cli-{name}"), 3, 1).expect("a cluster");
        let service = cluster.join("service backups").expect("joined");
        let mut config = format!("mds = {:?}\ntasks = 4\ntls.dir = {service:?}\n", cluster.mds());
        config += &format!("[[repository]]\nname = 'main'\nurl = {:?}\n", self.url());
        if let Some((_, port)) = &self.s3 {
            config += &format!("endpoint = 'http://{}'\n", port.addr);
            config += &format!("credentials = {:?}\n", self.path("credentials"));
        }
        std::fs::write(cluster.path("snapclone.toml"), config).expect("written");
        cluster
    }

    /// Runs a command that accesses the repository directly, by its URL.
    fn run(&self, cluster: &Cluster, args: &[&str]) -> Output {
        let mut command = cluster.command(args);
        command.args(["--repo", &self.url()]);
        if let Some((_, port)) = &self.s3 {
            command.arg(format!("--endpoint=http://{}", port.addr));
            command.env("AWS_ACCESS_KEY_ID", "key").env("AWS_SECRET_ACCESS_KEY", "secret");
        }
        command.output().expect("ogee runs")
    }

    fn set_reachable(&self, is_reachable: bool) {
        if let Some((moto, _)) = &self.s3 {
            moto.signal(if is_reachable { Signal::CONT } else { Signal::STOP }).expect("sent");
        } else {
            let [from, to] = if is_reachable { ["away", "repo"] } else { ["repo", "away"] };
            std::fs::rename(self.path(from), self.path(to)).expect("renamed");
        }
    }
}

fn restore_lazily(cluster: &Cluster, volume: &str) -> Value {
    let lazily = ["--lazy", "--no-hydrate", "--repo", "main", "--repo-config", "snapclone.toml"];
    cluster.answer(&[&["backup", "restore", "golden", volume][..], &lazily].concat())
}

/// Queues a hydrate task and returns its id.
fn hydrate(cluster: &Cluster, volume: &str, options: &[&str]) -> String {
    cluster.answer(&[&["volume", "hydrate", volume], options].concat())["task"].to_string()
}

/// A client with access to the repository, as a guest's daemon has.
fn connect(cluster: &Cluster) -> Client {
    let configs = SnapcloneConfig::load_repositories(&cluster.path("snapclone.toml"))
        .expect("a configuration");
    let mds = cluster.mds();
    let all = Repositories::new(configs.into_iter().map(|r| (r.name, r.location)));
    Client::connect_lazy(ClusterConfig {
        mds,
        network: cluster.discovery().network().expect("certificates"),
        backups: Some(Arc::new(all)),
        ..ClusterConfig::default()
    })
    .expect("a client")
}

/// Random bytes, with a hole in the middle and a single page of zeros.
fn image() -> Vec<u8> {
    let mut all = noise(IMAGE, 7);
    all[9 << 20..21 << 20].fill(0);
    all[3 * 4096..4 * 4096].fill(0);
    all
}

async fn open(client: &Client, name: &str, mode: OpenMode) -> Volume {
    let name = VolumeRef::parse(name).expect("a name");
    Volume::open(client, &name, mode).await.expect("opens")
}

async fn whole(volume: &Volume) -> Vec<u8> {
    let size = usize::try_from(volume.info().size_bytes).expect("small");
    let mut all = Vec::with_capacity(size);
    while all.len() < size {
        let len = u32::try_from((size - all.len()).min(1 << 20)).expect("small");
        let read = wait::watched("a read", volume.read(all.len() as u64, len)).await;
        all.extend(read.expect("read").to_vec());
    }
    all
}

/// A volume that is written, and what it must hold.
struct Written {
    volume: Volume,
    model: Vec<u8>,
}

impl Written {
    async fn write(&mut self, offset: usize, byte: u8, len: usize) {
        self.model[offset..offset + len].fill(byte);
        self.volume.write(offset as u64, vec![byte; len].into()).await.expect("written");
    }

    async fn zero(&mut self, offset: usize, len: usize) {
        self.model[offset..offset + len].fill(0);
        self.volume.discard(offset as u64, len as u64).await.expect("discarded");
    }

    async fn is_right(&self, when: &str) {
        assert!(whole(&self.volume).await == self.model, "the volume differs: {when}");
    }
}

fn restore_from(repository: &Repository, name: &str) {
    let cluster = repository.start_cluster(&format!("{name}-source"));
    std::fs::write(cluster.path("disk.raw"), image()).expect("written");
    cluster.answer(&["image", "import", "disk.raw", "golden", "--format", "raw"]);
    for args in [&["backup", "init"][..], &["backup", "create", "golden"]] {
        let done = repository.run(&cluster, args);
        assert!(done.status.success(), "{done:?}");
    }
    cluster.shut_down().expect("a clean shutdown");
    let mut cluster = repository.start_cluster(name);
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .expect("a runtime");
    runtime.block_on(Box::pin(use_and_hydrate(&mut cluster, repository)));
    cluster.shut_down().expect("a clean shutdown");
}

async fn use_and_hydrate(cluster: &mut Cluster, repository: &Repository) {
    let made = restore_lazily(cluster, "vm/a");
    assert_eq!((made["task"].as_u64(), made["size_bytes"].as_u64()), (Some(0), Some(IMAGE as u64)));
    let info = cluster.answer(&["volume", "show", "vm/a"]);
    assert_eq!(
        (&info["backup"], &info["backup_repository"]),
        (&made["backup"], &Value::from("main"))
    );
    without_access(cluster);
    not_removed(cluster, repository, made["backup"].as_str().expect("an identity"));
    let client = connect(cluster);
    let mut a = Written {
        volume: open(&client, "vm/a", OpenMode::ReadWrite { steal: false }).await,
        model: image(),
    };
    neighbours_are_filled(&a.volume).await;
    writes_to_missing_pages(&mut a).await;
    let (snapshot, mut c) = copies(cluster, &client, &mut a).await;
    let reader = open(&client, "vm/a@s", OpenMode::ReadOnly).await;
    outage(cluster, repository, &mut a).await;
    hydrated(cluster, &mut a, &mut c).await;
    a.is_right("hydrated").await;
    c.is_right("hydrated").await;
    complete(cluster, repository, (a, c), (&reader, &snapshot)).await;
}

/// A client without access to the repository gets one line, and the volume is left as it was.
fn without_access(cluster: &Cluster) {
    let error = cluster.refused(&["volume", "verify", "--sha256", "vm/a"]).expect("refused");
    assert!(error.contains("--repo-config") && error.contains("\"main\""), "{error}");
    std::fs::write(
        cluster.path("other.toml"),
        "[[repository]]\nname = \"other\"\nurl = \"file:///nowhere\"\n",
    )
    .expect("written");
    let error = cluster
        .refused(&["volume", "verify", "--sha256", "vm/a", "--repo-config", "other.toml"])
        .expect("refused");
    assert!(error.contains("\"main\""), "{error}");
    cluster
        .refused(&[
            "backup",
            "restore",
            "golden",
            "vm/b",
            "--lazy",
            "--repo",
            "main",
            "--repo-config",
            "other.toml",
        ])
        .expect("refused");
    cluster
        .refused(&[
            "backup",
            "restore",
            "golden",
            "vm/a",
            "--lazy",
            "--repo",
            "main",
            "--repo-config",
            "snapclone.toml",
        ])
        .expect("refused");
}

/// The backup is not removed under the volume, by hand either.
fn not_removed(cluster: &Cluster, repository: &Repository, backup: &str) {
    let rm = ["backup", "rm", backup];
    let error = support::one_line(&repository.run(cluster, &rm), &rm, 4);
    assert!(error.contains("vm/a") && error.contains("hydrate"), "{error}");
}

/// A read of part of a block fills the whole block, and the next one too.
async fn neighbours_are_filled(volume: &Volume) {
    volume.read(28 << 20, 4096).await.expect("read");
    wait::for_value_async("the next block to be filled", async || {
        let bytes = volume.space(|_, _| ()).await.expect("counted").data_bytes;
        (bytes >= 2 * u64::from(BACKUP_BLOCK_BYTES_MIN)).then_some(())
    })
    .await;
}

/// Parts of pages, whole pages, zeroings; of data, of zeros, and over the end of both.
async fn writes_to_missing_pages(a: &mut Written) {
    a.write(512, 1, 512).await;
    a.write(3 * 4096 + 1024, 2, 1024).await;
    a.write(9 * (1 << 20) - 512, 3, 4096).await;
    a.write(10 << 20, 4, 4096).await;
    a.write((16 << 20) - 1024, 5, 2048).await;
    a.zero(5 * 4096 + 512, 2 * 4096).await;
    a.zero(24 << 20, 1 << 20).await;
    a.write(IMAGE - 1536, 6, 1024).await;
    let parts = [
        (0, 8192),
        (9 * (1 << 20) - 4096, 8192),
        ((16 << 20) - 4096, 8192),
        (24 << 20, 4096),
        (IMAGE - 4096, 4096),
    ];
    for (offset, len) in parts {
        let read = a
            .volume
            .read(offset as u64, u32::try_from(len).expect("small"))
            .await
            .expect("read")
            .to_vec();
        assert!(read == a.model[offset..offset + len], "{len} bytes at {offset}");
    }
    let extents = a.volume.extents(32 << 20, 4 << 20, None).await.expect("extents");
    assert!(
        extents.iter().all(|e| e.kind == ExtentKind::Data),
        "what the backup holds is data: {extents:?}"
    );
    let extents = a.volume.extents(12 << 20, 1 << 20, None).await.expect("extents");
    assert!(extents.iter().all(|e| e.kind == ExtentKind::Hole), "{extents:?}");
}

/// A snapshot, and a clone that is written.
async fn copies(cluster: &Cluster, client: &Client, a: &mut Written) -> (Vec<u8>, Written) {
    cluster.answer(&["snapshot", "create", "vm/a@s"]);
    let taken = a.model.clone();
    cluster.answer(&["volume", "clone", "vm/a@s", "vm/c"]);
    let error = cluster.refused(&["volume", "flatten", "vm/c"]).expect("refused");
    assert!(error.contains("hydrate"), "{error}");
    // After the snapshot: it sees what the backup has there, and so does the clone.
    a.write((6 << 20) + 512, 7, 512).await;
    a.write(7 << 20, 8, 8192).await;
    let c = open(client, "vm/c", OpenMode::ReadWrite { steal: false }).await;
    let mut c = Written { volume: c, model: taken.clone() };
    c.write((6 << 20) + 1024, 9, 512).await;
    c.zero((30 << 20) + 512, 8192).await;
    let s = open(client, "vm/a@s", OpenMode::ReadOnly).await;
    let read = s.read(6 << 20, 4096).await.expect("read").to_vec();
    assert!(read == taken[6 << 20..(6 << 20) + 4096], "the snapshot");
    (taken, c)
}

/// The repository goes away: IO that needs it waits, other IO does not, and everything continues
/// when it is back.
async fn outage(cluster: &Cluster, repository: &Repository, a: &mut Written) {
    cluster.logs().begin_faults().expect("no complaint so far");
    repository.set_reachable(false);
    let volume = a.volume.clone();
    let model = a.model.clone();
    let waiting = tokio::spawn(async move {
        let read =
            volume.read(36 << 20, 1 << 20).await.expect("no error, whatever happens").to_vec();
        assert!(read == model[36 << 20..37 << 20]);
    });
    a.write(35 << 20, 11, 4096).await;
    tokio::time::sleep(OUTAGE).await;
    assert!(!waiting.is_finished(), "a read ended without its data");
    repository.set_reachable(true);
    wait::watched("the read after the outage", waiting).await.expect("read");
}

/// Hydrators die at each step, a chunkserver is killed, and somebody writes all the time.
async fn hydrated(cluster: &mut Cluster, a: &mut Written, c: &mut Written) {
    let task = hydrate(cluster, "vm/a", &["--bandwidth", "8MiB"]);
    let second = hydrate(cluster, "vm/a", &[]);
    for step in ["hydrate-proved", "hydrate-pass", "hydrate-completed"] {
        cluster.crash_snapclone_at(step);
        let offset = 26 << 20;
        a.write(offset + 512, 12, 1024).await;
        c.write(offset, 13, 4096).await;
        if step == "hydrate-proved" {
            cluster.kill("cs-1").expect("killed");
            a.write(offset + (1 << 20) + 512, 14, 512).await;
            cluster.revive().expect("restarted");
        }
    }
    let _last = cluster.snapclone();
    for task in [task, second] {
        let done = cluster.ended(&task);
        assert_eq!(done["state"], "done", "{done}");
    }
}

/// After hydration, no client needs the repository.
async fn complete(
    cluster: &Cluster,
    repository: &Repository,
    (a, c): (Written, Written),
    (reader, snapshot): (&Volume, &[u8]),
) {
    assert_eq!(cluster.answer(&["volume", "show", "vm/a"])["backup"], "");
    repository.set_reachable(false);
    // That includes clients that opened the volume earlier, and ranges that were never written.
    a.is_right("without the repository").await;
    c.is_right("without the repository").await;
    assert!(whole(reader).await == snapshot, "the snapshot without the repository");
    for written in [&a, &c] {
        written.volume.detach().await.expect("detached");
    }
    for (name, content) in [("vm/a", &a.model[..]), ("vm/c", &c.model), ("vm/a@s", snapshot)] {
        assert_eq!(
            cluster.answer(&["volume", "verify", "--sha256", name])["sha256"],
            sha256(content),
            "{name}"
        );
    }
    cluster.answer(&["volume", "flatten", "vm/c", "--wait"]);
    assert_eq!(
        cluster.answer(&["volume", "verify", "--sha256", "vm/c"])["sha256"],
        sha256(&c.model),
        "flattened"
    );
}

#[test]
#[ignore = "system test"]
fn a_volume_is_backed_by_a_backup_in_a_folder() {
    restore_from(&Repository::in_folder(), "lazy-folder");
}

#[test]
#[ignore = "system test"]
fn a_volume_is_backed_by_a_backup_in_a_bucket() {
    restore_from(&Repository::in_bucket(), "lazy-bucket");
}

#[test]
#[ignore = "system test"]
fn hydrations_outwait_a_dead_replica_and_let_other_tasks_run() {
    let repository = Repository::in_folder();
    let mut cluster = repository.start_cluster("lazy-degraded");
    let image = noise(1 << 20, 7);
    std::fs::write(cluster.path("disk.raw"), &image).expect("written");
    cluster.answer(&["image", "import", "disk.raw", "golden", "--format", "raw"]);
    for args in [&["backup", "init"][..], &["backup", "create", "golden"]] {
        let done = repository.run(&cluster, args);
        assert!(done.status.success(), "{done:?}");
    }
    cluster.kill("cs-1").expect("killed");
    // As many as the service runs at once.
    let tasks = ["a", "b", "c", "d"].map(|volume| {
        restore_lazily(&cluster, volume);
        hydrate(&cluster, volume, &[])
    });
    let service = cluster.snapclone();
    let backup = cluster.answer(&["backup", "create", "golden", "--repo", "main", "--background"]);
    assert_eq!(cluster.ended(&backup["task"].to_string())["state"], "done");
    assert_ne!(cluster.answer(&["volume", "show", "a"])["backup"], "");
    cluster.revive().expect("restarted");
    for task in tasks {
        let done = cluster.ended(&task);
        assert_eq!(done["state"], "done", "{done}");
    }
    assert_eq!(cluster.answer(&["volume", "verify", "--sha256", "a"])["sha256"], sha256(&image));
    drop(service);
    cluster.shut_down().expect("a clean shutdown");
}

/// Makes `path` a lazy clone of a snapshot, on the backup of the lazy volume `like`.
async fn lazy_clone(client: &Client, like: &str, parent_snapshot: u64, path: &str) {
    let like = client.mds().stat_volume(m::StatVolumeRequest { path: like.into() }).await;
    let m::Volume { backup, size_bytes, .. } = like.expect("a lazy volume");
    let volume =
        Some(m::CreateVolumeRequest { path: path.into(), size_bytes, ..Default::default() });
    let request = m::CreateLazyVolumeRequest { volume, backup, parent_snapshot };
    client.mds().create_lazy_volume(request).await.expect("created");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "system test"]
async fn lazy_clones_of_a_lazy_template_fetch_and_hold_only_what_differs() {
    const BLOCK: usize = BACKUP_BLOCK_BYTES_MIN as usize;
    const SECOND_CHUNK: usize = 16 << 20;
    let repository = Repository::in_folder();
    let cluster = repository.start_cluster("lazy-clones");
    let mut template = noise(SECOND_CHUNK + BLOCK, 7);
    template[4 * BLOCK..SECOND_CHUNK].fill(0);
    // A page is changed, one is zeroed, one fills a hole, and a chunk has lost all its data.
    let mut vm = template.clone();
    vm[4096..8192].fill(1);
    vm[BLOCK..BLOCK + 4096].fill(0);
    vm[9 * BLOCK..9 * BLOCK + 4096].fill(2);
    vm[SECOND_CHUNK..].fill(0);
    let direct = ["--repo", "main", "--repo-config", "snapclone.toml"];
    let run = |args: &[&str]| cluster.answer(&[args, &direct].concat());
    run(&["backup", "init", "--block-size", "256K"]);
    for (old, new, content) in [("old-template", "template", &template), ("old-vm", "vm", &vm)] {
        std::fs::write(cluster.path("disk.raw"), content).expect("written");
        cluster.answer(&["image", "import", "disk.raw", old, "--format", "raw"]);
        run(&["backup", "create", old]);
        run(&["backup", "restore", old, new, "--lazy", "--no-hydrate"]);
    }
    let client = connect(&cluster);
    let request = m::CreateSnapshotRequest { path: "template".into(), name: "v1".into() };
    let parent = client.mds().create_snapshot(request).await.expect("taken").id;
    let clones = ["a", "b", "c", "d", "e", "f", "late"];
    for path in clones {
        lazy_clone(&client, "vm", parent, path).await;
    }
    let writer = OpenMode::ReadWrite { steal: false };
    let guest = open(&client, "a", writer).await;
    assert!(whole(&guest).await == vm, "while the template is lazy");

    // The template has no task, and there are more clones than the service has slots.
    let tasks: Vec<_> = clones[..6].iter().map(|path| hydrate(&cluster, path, &[])).collect();
    let service = cluster.snapclone();
    let fetched = |task: &String| {
        let done = cluster.ended(task);
        done["result"]["read_bytes"].as_u64().unwrap_or_else(|| panic!("{done}")) / BLOCK as u64
    };
    let blocks: u64 = tasks.iter().map(fetched).sum();
    assert_eq!(blocks, 5 + 6 * 3, "the template once, and the changed blocks of each clone");
    assert!(whole(&guest).await == vm, "after the completion");

    // On a host with an empty cache, an inherited block needs no more than the backup's leaf.
    let late = open(&connect(&cluster), "late", writer).await;
    late.read(20 * BLOCK as u64, 4096).await.expect("a hole");
    repository.set_reachable(false);
    let read = wait::watched("an inherited page", late.read(2 * BLOCK as u64, 4096)).await;
    assert!(read.expect("read").to_vec() == vm[2 * BLOCK..][..4096]);
    repository.set_reachable(true);
    assert!(whole(&late).await == vm, "on a complete template");
    fetched(&hydrate(&cluster, "late", &[]));
    for path in clones {
        let clone = open(&client, path, OpenMode::ReadOnly).await;
        assert!(whole(&clone).await == vm, "{path}");
        assert_eq!(clone.space(|_, _| ()).await.expect("counted").own_bytes, 2 * 4096, "{path}");
    }
    drop(service);
    cluster.shut_down().expect("a clean shutdown");
}
