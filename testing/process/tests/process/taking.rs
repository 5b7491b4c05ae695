//! Taking a volume from another client is a part of the command that succeeds: a refused command
//! takes nothing.
//!
//! A table of every command that takes volumes × every reason to refuse it, against one cluster. A
//! client writes all the while and must not notice: no write fails, and its attach is the same at
//! the end. `the_commands_that_take_volumes_are_known` in `cli/src/args/tests.rs` says which
//! commands there are.

use crate::vhost_many::HostDaemon;
use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use ogee_client::{BlockDevice, Cluster as Sdk, ClusterConfig, OpenMode, Volume};
use ogee_common::name::VolumeRef;
use ogee_test_support::wait;
use ogee_testkit::cluster::Cluster;
use std::net::TcpListener;
use std::os::unix::net::UnixListener;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// Writes after each command by which the client shows that it continues.
const GOES_ON: u64 = 3;

/// A client that writes until it is told to stop, or until a write fails.
struct Writer {
    volume: Volume,
    written: Arc<AtomicU64>,
    stop: Arc<AtomicBool>,
    task: tokio::task::JoinHandle<Result<()>>,
}

impl Writer {
    async fn start(cluster: &Cluster, name: &str) -> Result<Self> {
        let config =
            ClusterConfig { description: "the guest".to_owned(), ..cluster.client_config()? };
        let sdk = Sdk::connect(config).await?;
        let volume =
            Volume::open(&sdk, &VolumeRef::parse(name)?, OpenMode::ReadWrite { steal: false })
                .await?;
        let written = Arc::<AtomicU64>::default();
        let stop = Arc::<AtomicBool>::default();
        let device = volume.clone();
        let count = written.clone();
        let end = stop.clone();
        let task = tokio::spawn(async move {
            // The connection to the cluster lives as long as the client.
            let _sdk = sdk;
            while !end.load(Ordering::SeqCst) {
                let n = count.load(Ordering::SeqCst);
                device
                    .write(n % 1024 * 4096, Bytes::from(n.to_le_bytes().repeat(512)))
                    .await
                    .context("a write")?;
                count.fetch_add(1, Ordering::SeqCst);
            }
            Ok(())
        });
        Ok(Self { volume, written, stop, task })
    }

    /// Waits for more writes.
    fn goes_on(&self) -> Result<()> {
        let before = self.written.load(Ordering::SeqCst);
        wait::for_value("the client to write on", || {
            ensure!(!self.task.is_finished(), "a write of the client failed");
            Ok((self.written.load(Ordering::SeqCst) >= before + GOES_ON).then_some(()))
        })
    }

    async fn stop(self) -> Result<()> {
        self.stop.store(true, Ordering::SeqCst);
        self.task.await?
    }
}

/// A command that must be refused, and a word of its explanation.
type Refused<'a> = (&'a [&'a str], &'a str);

fn check(cluster: &Cluster, writer: &Writer, table: &[Refused<'_>]) -> Result<()> {
    for (arguments, why) in table {
        let said = cluster.refused(arguments)?;
        ensure!(
            said.contains(why),
            "ogee {}: refused for another reason: {said}",
            arguments.join(" ")
        );
        writer.goes_on().with_context(|| format!("after ogee {}: {said}", arguments.join(" ")))?;
    }
    Ok(())
}

/// Paths and addresses at which nothing can be served.
struct Taken {
    /// Somebody listens there.
    address: String,
    socket: String,
    /// There is a file that is no socket.
    file: String,
    /// There is no such folder.
    nowhere: String,
    /// A path that can be had.
    free: String,
    _listeners: (TcpListener, UnixListener),
}

impl Taken {
    fn new(cluster: &Cluster) -> Result<Self> {
        let path = |name: &str| {
            cluster.folder().join(name).to_str().map(str::to_owned).context("a plain path")
        };
        let socket = path("taken.sock")?;
        let file = path("file")?;
        let listeners = (TcpListener::bind("127.0.0.1:0")?, UnixListener::bind(&socket)?);
        std::fs::write(&file, "data")?;
        let address = listeners.0.local_addr()?.to_string();
        Ok(Self {
            address,
            socket,
            file,
            nowhere: path("nowhere/s")?,
            free: path("free.sock")?,
            _listeners: listeners,
        })
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system test"]
async fn a_refused_command_takes_no_volume_from_its_client() -> Result<()> {
    let cluster = Cluster::start("taking", 3, 1)?;
    cluster.logs().expect("volume is not served");
    cluster.ok(&["volume", "create", "guest", "--size", "64M"])?;
    cluster.ok(&["volume", "create", "other", "--size", "64M"])?;
    cluster.ok(&["snapshot", "create", "guest@s"])?;
    let writer = Writer::start(&cluster, "guest").await?;
    writer.goes_on()?;
    let taken = Taken::new(&cluster)?;
    let Taken { address, socket, file, nowhere, free, .. } = &taken;

    let repository = format!("file://{}", cluster.folder().join("repository").display());
    cluster.ok(&["backup", "init", "--repo", &repository])?;
    cluster.ok(&["backup", "create", "guest@s", "--repo", &repository])?;

    check(
        &cluster,
        &writer,
        &[
            (
                &["backup", "restore", "guest@s", "guest", "--repo", &repository, "--replace"],
                "attached by the guest",
            ),
            (&["volume", "rm", "guest"], "attached by"),
            (&["volume", "detach", "guest"], "it is connected"),
            (&["snapshot", "rollback", "guest@none", "--steal"], "no snapshot"),
            (&["snapshot", "rollback", "guest@s"], "attached by"),
            (&["nvme", "create", "guest", "--exist-ok"], "attached by"),
            (&["nvme", "rm", "guest", "--force"], "not exported"),
            (&["nvme", "rm", "guest@s", "--force"], "not exported"),
        ],
    )?;
    check(
        &cluster,
        &writer,
        &[
            (
                &["daemon", "vhost-blk", "guest", "--steal", "--socket", socket],
                "another process serves",
            ),
            (&["daemon", "vhost-blk", "guest", "--steal", "--socket", file], "not a socket"),
            (
                &["daemon", "vhost-blk", "guest", "--steal", "--socket", nowhere],
                "no such directory",
            ),
            (
                &["daemon", "vhost-blk", "guest", "--steal", "--socket", free, "--queues", "65"],
                "number of queues 65",
            ),
            (
                &[
                    "daemon",
                    "vhost-blk",
                    "guest",
                    "--steal",
                    "--socket",
                    free,
                    "--metrics-listen",
                    address,
                ],
                "metrics",
            ),
            (&["daemon", "vhost-blk", "guest", "--socket", free], "attached by"),
            (&["daemon", "vhost-blk", "guest@s", "--steal", "--socket", free], "snapshot"),
        ],
    )?;
    check(
        &cluster,
        &writer,
        &[
            (&["daemon", "nbd", "guest", "nobody", "--steal", "--socket", free], "no volume"),
            (&["daemon", "nbd", "guest", "other@none", "--steal", "--socket", free], "no snapshot"),
            (&["daemon", "nbd", "guest", "guest", "--steal", "--socket", free], "twice"),
            (&["daemon", "nbd", "guest", "--steal", "--socket", socket], "another process serves"),
            (&["daemon", "nbd", "guest", "--steal", "--socket", file], "not a socket"),
            (&["daemon", "nbd", "guest", "--steal", "--socket", nowhere], "no such directory"),
            (&["daemon", "nbd", "guest", "--steal", "--listen", address], "in use"),
            (
                &[
                    "daemon",
                    "nbd",
                    "guest",
                    "--steal",
                    "--socket",
                    free,
                    "--metrics-listen",
                    address,
                ],
                "metrics",
            ),
            (&["daemon", "nbd", "guest", "--steal", "--socket", free, "--threads", "0"], "threads"),
            (
                &["daemon", "nbd", "guest", "--steal", "--socket", free, "--max-connections", "0"],
                "connections",
            ),
            (
                &["daemon", "nbd", "guest", "--steal", "--socket", free, "--server-tls", nowhere],
                "nowhere",
            ),
            (&["daemon", "nbd", "guest", "--steal"], "LISTEN_FDS"),
            (&["daemon", "nbd", "other", "guest", "--socket", free], "attached by"),
            // Without the kernel's module this is refused earlier.
            (&["volume", "map", "guest", "--steal", "--socket-dir", file], ""),
        ],
    )?;
    attach_to_a_daemon(&cluster, &writer, &taken)?;
    steal_two(&cluster, &writer, free).await?;

    let info = cluster.json(&["volume", "show", "guest", "--json"])?;
    ensure!(info["attached_by"] == "the guest" && !writer.volume.is_fenced(), "{info}");
    let other = cluster.json(&["volume", "show", "other", "--json"])?;
    ensure!(other["attached"] == false, "what was attached on the way was given back: {other}");

    // The control: a command that succeeds does take the volume, and the writer notices.
    cluster.ok(&["snapshot", "rm", "guest@s"])?;
    writer.goes_on()?;
    cluster.ok(&["volume", "rm", "guest", "--force"])?;
    wait::for_value("the client to lose its volume", || {
        Ok(writer.task.is_finished().then_some(()))
    })?;
    ensure!(writer.stop().await.is_err(), "its writes fail");
    cluster.shut_down()
}

/// Two volumes cannot be taken in one step, so neither is.
async fn steal_two(cluster: &Cluster, writer: &Writer, socket: &str) -> Result<()> {
    cluster.ok(&["volume", "create", "second", "--size", "64M"])?;
    let second = Writer::start(cluster, "second").await?;
    second.goes_on()?;
    let words = ["daemon", "nbd", "guest", "other", "second", "--steal", "--socket", socket];
    check(cluster, writer, &[(&words, "takes only one volume")])?;
    second.goes_on()?;
    second.stop().await
}

/// The same by `ogee volume attach`, which asks a daemon with many volumes.
fn attach_to_a_daemon(cluster: &Cluster, writer: &Writer, taken: &Taken) -> Result<()> {
    let mut host = HostDaemon::new(cluster, "taking-daemon");
    let daemon = host.start()?;
    host.json(&["volume", "attach", "other", "--queues", "1"])?;
    let others = host.socket("other");
    let others = others.to_str().context("a plain path")?;
    let attach = |options: &[&str], why: &str| -> Result<()> {
        let words = [&["volume", "attach", "guest", "--steal"], options].concat();
        check(cluster, writer, &[(&host.arguments(&words), why)])
    };
    for (socket, why) in [
        (&*taken.socket, "another process serves"),
        (&taken.file, "not a socket"),
        (&taken.nowhere, "no such directory"),
        (others, "attached already"),
    ] {
        let mut words =
            host.arguments(&["volume", "attach", "guest", "--steal", "--socket", socket]);
        check(cluster, writer, &[(&words, why)])?;
        words.push("--nbd");
        check(cluster, writer, &[(&words, why)])?;
    }
    attach(&["--queues", "65"], "number of queues 65")?;
    attach(&["--serial", "a serial that is much too long"], "serial")?;
    // The daemon cannot write its state file, and may try that again in the background.
    cluster.logs().expect("failed to write the state file");
    let saved = host.state.with_extension("saved");
    std::fs::rename(&host.state, &saved)?;
    std::fs::create_dir(&host.state)?;
    attach(&[], "many.state")?;
    check(
        cluster,
        writer,
        &[(&host.arguments(&["volume", "detach", "--local", "other", "--force"]), "many.state")],
    )?;
    ensure!(
        host.json(&["volume", "attached"])?[0]["state"] == "serving",
        "a refused detach changes nothing"
    );
    std::fs::remove_dir(&host.state)?;
    std::fs::rename(&saved, &host.state)?;
    check(cluster, writer, &[(&host.arguments(&["volume", "attach", "guest"]), "attached by")])?;
    check(
        cluster,
        writer,
        &[(
            &host.arguments(&["volume", "detach", "--local", "guest", "--force"]),
            "not attached here",
        )],
    )?;
    host.json(&["volume", "detach", "--local", "other"])?;
    daemon.stop()
}
