//! A real Ogee cluster for one test, driven through the `ogee` command (see [`binary()`]).
//! `ogee dev up` starts detached daemons in a scratch folder, where all other commands run too.
//! The cluster has TLS, as users have it. Commands and clients act as its admin.
//!
//! Lifecycle: `start` -> commands, `kill`, `pause`, `resume`, `revive` -> `shut_down`, which checks
//! the logs of every process that was started through the cluster. However the test ends, the logs
//! are saved, and the [`Reaper`] kills the daemons and removes the folder.

pub use crate::binary::{binary, require_test_hooks};
use crate::logs::LogCheck;
use crate::paths;
use crate::ports::Port;
use crate::process::{Process, is_alive, send, tied, wait_gone};
use crate::reaper::Reaper;
use crate::vhost::{Readiness, VhostBackend};
use anyhow::{Context, Result, bail, ensure};
use ogee_client::discovery::Discovery;
use ogee_client::encryption::Keyring;
use ogee_client::{ClusterConfig, OpenMode, Volume};
use ogee_common::name::VolumeRef;
use ogee_network::net::{Network, TlsConfig};
use ogee_proto::access::{Authority, store_certificate};
use ogee_test_support::wait;
use rustix::process::Signal;
use serde_json::Value;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

/// The result of an `ogee` command.
#[derive(Debug, Clone)]
pub struct OgeeOutput {
    /// Its exit code; -1 when a signal ended it.
    pub code: i32,
    /// Its standard output.
    pub stdout: String,
    /// Its standard error.
    pub stderr: String,
}

/// One daemon of the cluster, as `ogee dev up` names it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Daemon {
    /// For example `mds-1` or `cs-2`.
    pub name: String,
    /// Its process id.
    pub pid: u32,
    /// The address it listens on.
    pub addr: String,
    /// Its log file.
    pub log: PathBuf,
}

/// A cluster of one test.
#[derive(Debug)]
pub struct Cluster {
    name: String,
    binary: PathBuf,
    folder: PathBuf,
    size: [u32; 2],
    mds: String,
    daemons: Vec<Daemon>,
    logs: LogCheck,
    sockets: u32,
    processes: AtomicU32,
    is_down: bool,
    reaper: Option<Reaper>,
}

impl Cluster {
    /// Starts a cluster and waits until it serves. `name` must be unique among the tests: it names
    /// the log folder.
    pub fn start(name: &str, chunkservers: u32, mds: u32) -> Result<Self> {
        Self::start_with(name, chunkservers, mds, &[])
    }

    /// Like [`Cluster::start`], with extra arguments for the first `ogee dev up`.
    pub fn start_with(name: &str, chunkservers: u32, mds: u32, options: &[&str]) -> Result<Self> {
        Self::start_in(&[], binary()?, name, [chunkservers, mds], options)
    }

    /// Like [`Cluster::start`], but without TLS. Say in a comment why the test needs that.
    pub fn start_plain(name: &str, chunkservers: u32, mds: u32) -> Result<Self> {
        let mut cluster = Self::unstarted(name, chunkservers, mds)?;
        cluster.reserve_ports(false)?;
        cluster.revive()?;
        Ok(cluster)
    }

    /// Starts a cluster of another `program`.
    pub fn start_of(program: &Path, name: &str, chunkservers: u32, mds: u32) -> Result<Self> {
        Self::start_in(&[], program.canonicalize()?, name, [chunkservers, mds], &[])
    }

    /// Like [`Cluster::start`], with extra environment variables for the daemons' first start.
    pub fn start_with_env(
        name: &str,
        chunkservers: u32,
        mds: u32,
        environment: &[(&str, &str)],
    ) -> Result<Self> {
        Self::start_in(environment, binary()?, name, [chunkservers, mds], &[])
    }

    /// Like [`Cluster::start_with`] and one MDS node. First calls `prepare` with the empty data
    /// directory of each chunkserver.
    pub fn start_on_disks(
        name: &str,
        chunkservers: u32,
        options: &[&str],
        mut prepare: impl FnMut(&Path) -> Result<()>,
    ) -> Result<Self> {
        let mut cluster = Self::unstarted(name, chunkservers, 1)?;
        cluster.reserve_ports(true)?;
        for number in 1..=chunkservers {
            let data = cluster.path(&format!("cluster/cs-{number}/data"));
            std::fs::create_dir_all(&data)?;
            prepare(&data)?;
        }
        cluster.up(options, &[])?;
        Ok(cluster)
    }

    /// The program of this cluster.
    #[must_use]
    pub fn program(&self) -> &Path {
        &self.binary
    }

    /// A folder without daemons, for a test that runs the first `ogee dev up` itself. After that,
    /// [`Cluster::revive`] finds the daemons.
    pub fn unstarted(name: &str, chunkservers: u32, mds: u32) -> Result<Self> {
        let binary = binary()?;
        Self::new(paths::scratch_folder()?, binary, name, [chunkservers, mds])
    }

    fn new(folder: PathBuf, binary: PathBuf, name: &str, size: [u32; 2]) -> Result<Self> {
        let reaper = Some(Reaper::of_daemons(&folder, &binary)?);
        Ok(Self {
            name: name.to_owned(),
            binary,
            folder,
            size,
            mds: String::new(),
            daemons: Vec::new(),
            logs: LogCheck::default(),
            sockets: 0,
            processes: AtomicU32::new(0),
            is_down: false,
            reaper,
        })
    }

    /// Writes the addresses of the daemons. Left to itself, `ogee dev up` might choose the port of
    /// a daemon that another test has just killed.
    fn reserve_ports(&mut self, tls: bool) -> Result<()> {
        let [chunkservers, mds] = self.size;
        let mut record = format!("tls = {tls}\n");
        for (key, count) in [
            ("mds", mds),
            ("mds_metrics", mds),
            ("chunkservers", chunkservers),
            ("chunkserver_metrics", chunkservers),
        ] {
            let addrs: Result<Vec<_>> = (0..count).map(|_| self.reserve_addr()).collect();
            record += &format!("{key} = {:?}\n", addrs?);
        }
        std::fs::create_dir(self.data())?;
        Ok(std::fs::write(self.path("cluster/dev.toml"), record)?)
    }

    /// A free address that stays reserved for this cluster.
    pub fn reserve_addr(&mut self) -> Result<String> {
        Ok(Port::reserve()?.addr.to_string())
    }

    fn start_in(
        environment: &[(&str, &str)],
        binary: PathBuf,
        name: &str,
        [chunkservers, mds]: [u32; 2],
        options: &[&str],
    ) -> Result<Self> {
        let mut cluster = Self::new(paths::scratch_folder()?, binary, name, [chunkservers, mds])?;
        cluster.reserve_ports(true)?;
        cluster.up(options, environment)?;
        let expected = usize::try_from(chunkservers + mds).context("size of the cluster")?;
        ensure!(
            cluster.daemons.len() == expected,
            "{expected} daemons expected, found {:?}",
            cluster.daemons
        );
        Ok(cluster)
    }

    /// Addresses of the MDS nodes.
    #[must_use]
    pub fn mds(&self) -> Vec<String> {
        self.mds.split(',').map(str::to_owned).collect()
    }

    /// Starts the daemons that are dead (`ogee dev up` again) and waits until the cluster serves.
    pub fn revive(&mut self) -> Result<()> {
        self.revive_with(&[])
    }

    /// Adds the daemons `nvme-1`, `nvme-2`, ... to a cluster that has none.
    pub fn start_nvme_gateways(&mut self, count: u32) -> Result<()> {
        let addrs: Result<Vec<_>> = (0..count).map(|_| self.reserve_addr()).collect();
        let file = self.path("cluster/dev.toml");
        let record = std::fs::read_to_string(&file)?;
        std::fs::write(file, format!("{record}nvme_gateways = {:?}\n", addrs?))?;
        self.revive()
    }

    /// Restarts all chunkservers with a reserve of this percentage of their free space. At 50 they
    /// are low on space, at 200 full.
    pub fn reserve_space(&mut self, percent: u64) -> Result<()> {
        let disk = rustix::fs::statvfs(self.folder())?;
        let reserve = format!("reserve_bytes = {}", disk.f_bavail * disk.f_frsize / 100 * percent);
        for daemon in self.daemons().iter().filter(|daemon| daemon.name.starts_with("cs-")) {
            let file = self.folder().join(format!("cluster/{}/chunkserver.toml", daemon.name));
            let old = std::fs::read_to_string(&file)?;
            let kept: Vec<_> = old.lines().filter(|l| !l.starts_with("reserve_bytes")).collect();
            std::fs::write(&file, format!("{reserve}\n{}\n", kept.join("\n")))?;
            self.kill(&daemon.name)?;
        }
        self.revive()
    }

    /// Like [`Cluster::revive`], but a chunkserver with an empty folder starts as a new one.
    pub fn revive_on_new_disks(&mut self) -> Result<()> {
        self.up(&["--new-disks"], &[])
    }

    /// Like [`Cluster::revive`], with extra environment variables for the daemons it starts.
    pub fn revive_with(&mut self, environment: &[(&str, &str)]) -> Result<()> {
        self.up(&[], environment)
    }

    fn up(&mut self, options: &[&str], environment: &[(&str, &str)]) -> Result<()> {
        let data = self.data();
        let [chunkservers, mds] = self.size.map(|count| count.to_string());
        let arguments = [
            "dev",
            "up",
            "--dir",
            &data,
            "--chunkservers",
            &chunkservers,
            "--mds-nodes",
            &mds,
            "--json",
        ];
        let mut command = self.command(&arguments);
        if !options.contains(&"--timeout") {
            command.arg(format!("--timeout={}", wait::WATCHDOG.as_secs()));
        }
        let output = command
            .args(options)
            .envs(environment.iter().copied())
            .output()
            .context("run ogee dev up")?;
        let up = if output.status.success() {
            serde_json::from_slice::<Value>(&output.stdout).context("ogee dev up answered no JSON")
        } else {
            Err(anyhow::anyhow!(
                "ogee dev up ended with {}: {}",
                output.status,
                String::from_utf8_lossy(&output.stderr)
            ))
        };
        // Some daemons may have started before a failure.
        let state = match &up {
            Ok(state) => Ok(state.clone()),
            Err(_) => self.json(&["dev", "status", "--dir", &data, "--json"]),
        };
        if let Ok(state) = state {
            self.daemons = parse_daemons(&state)?;
            self.daemons.iter().for_each(|daemon| self.logs.watch(&daemon.log));
            let addresses =
                state["mds"].as_array().context("no \"mds\" in the answer of dev up")?;
            self.mds = addresses.iter().filter_map(Value::as_str).collect::<Vec<_>>().join(",");
        }
        up.map(drop)
    }

    /// Runs `ogee`. A non-zero exit code is not an error here; see [`Cluster::ok`].
    pub fn ogee(&self, arguments: &[&str]) -> Result<OgeeOutput> {
        let output =
            self.command(arguments).output().with_context(|| format!("run ogee {arguments:?}"))?;
        Ok(OgeeOutput {
            code: output.status.code().unwrap_or(-1),
            stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
            stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
        })
    }

    /// Runs `ogee`, requires success, and returns its stdout.
    pub fn ok(&self, arguments: &[&str]) -> Result<String> {
        let done = self.ogee(arguments)?;
        ensure!(
            done.code == 0,
            "ogee {} ended with {}: {}{}",
            arguments.join(" "),
            done.code,
            done.stderr,
            done.stdout
        );
        Ok(done.stdout)
    }

    /// Runs `ogee` with `--json`, requires success, and parses its output.
    pub fn json(&self, arguments: &[&str]) -> Result<Value> {
        let flag: &[&str] = if arguments.contains(&"--json") { &[] } else { &["--json"] };
        let answer = self.ok(&[arguments, flag].concat())?;
        serde_json::from_str(&answer)
            .with_context(|| format!("ogee {} answered {answer:?}", arguments.join(" ")))
    }

    /// Runs `ogee`, requires it to fail with exactly one line on stderr, and returns that line.
    pub fn refused(&self, arguments: &[&str]) -> Result<String> {
        let done = self.ogee(arguments)?;
        let lines: Vec<&str> = done.stderr.lines().collect();
        ensure!(done.code > 0, "ogee {arguments:?} should fail with an exit code: {done:?}");
        ensure!(
            lines.len() == 1 && !done.stderr.contains("panicked"),
            "ogee {arguments:?} should say one line: {done:?}"
        );
        Ok(lines.concat())
    }

    /// The hex SHA-256 of a volume or snapshot, from `ogee volume verify --sha256`.
    pub fn checksum(&self, volume: &str) -> Result<String> {
        let answer = self.json(&["volume", "verify", "--sha256", volume, "--json"])?;
        Ok(answer["sha256"]
            .as_str()
            .with_context(|| format!("no \"sha256\" in {answer}"))?
            .to_owned())
    }

    /// Serves `volume` on a new socket.
    pub fn serve(&mut self, volume: &str) -> Result<VhostBackend> {
        let socket = self.folder.join(format!("{}.sock", self.sockets + 1));
        self.serve_on(volume, &socket)
    }

    /// Serves `volume` on a socket that a dead daemon may have left.
    pub fn serve_on(&mut self, volume: &str, socket: &Path) -> Result<VhostBackend> {
        self.serve_with(volume, socket, &[])
    }

    /// As [`Cluster::serve_on`], with more arguments for `ogee daemon vhost-blk`.
    pub fn serve_with(
        &mut self,
        volume: &str,
        socket: &Path,
        options: &[&str],
    ) -> Result<VhostBackend> {
        self.sockets += 1;
        let log = format!("{}-vhost-{}", self.name, self.sockets);
        let socket_text = socket.to_string_lossy();
        let arguments =
            [&["daemon", "vhost-blk", volume, "--socket", &socket_text], options].concat();
        self.start_server(&log, socket, &arguments)
    }

    /// Starts an `ogee` command that serves `socket`, and waits until it says that it is ready.
    /// `name` must be unique among the tests: it names the log.
    pub fn start_server(
        &self,
        name: &str,
        socket: &Path,
        arguments: &[&str],
    ) -> Result<VhostBackend> {
        self.logs.watch(paths::logs()?.join(format!("{name}.log")));
        VhostBackend::start(name, &self.binary, socket, Readiness::ReadyLine, |command| {
            command.envs(self.environment()).args(arguments);
            command.env(
                "OGEE_TEST_HAND_OVER_SECONDS",
                ogee_test_support::wait::WATCHDOG.as_secs().to_string(),
            );
        })
    }

    /// Starts `ogee` in the background.
    pub fn spawn(&self, arguments: &[&str]) -> Result<Process> {
        self.spawn_with(arguments, &[])
    }

    /// Like [`Cluster::spawn`], with extra environment variables.
    pub fn spawn_with(&self, arguments: &[&str], environment: &[(&str, &str)]) -> Result<Process> {
        let number = self.processes.fetch_add(1, Ordering::Relaxed);
        let kind = arguments.first().context("no command")?;
        let log = self.log_folder()?.join(format!("spawned-{number}-{kind}.log"));
        self.logs.watch(&log);
        Process::spawn(self.command(arguments).envs(environment.iter().copied()), &log)
    }

    /// Waits until an MDS node leads, and returns the name of its daemon.
    pub fn mds_leader(&self) -> Result<String> {
        wait::for_value("a leader of the MDS", || {
            // The command fails while there is no leader.
            let status = self.json(&["status"]).unwrap_or_default();
            let mut nodes = status["mds"].as_array().into_iter().flatten();
            Ok(nodes.find(|node| node["leader"] == true).map(|node| format!("mds-{}", node["id"])))
        })
    }

    /// The page of metrics of a daemon.
    pub fn metrics(&self, daemon: &str) -> Result<String> {
        let file = if daemon.starts_with("mds") { "mds.toml" } else { "chunkserver.toml" };
        let config = std::fs::read_to_string(self.daemon(daemon)?.log.with_file_name(file))?;
        let config: toml::Table = config.parse()?;
        crate::metrics::scrape(config["metrics"].as_str().context("the address of the metrics")?)
    }

    /// One metric of a chunkserver, by its number in `ogee dev up`.
    pub fn disk_metric(&self, number: u64, name: &str) -> Result<u64> {
        let page = self.metrics(&format!("cs-{number}"))?;
        crate::metrics::value(&page, name).with_context(|| format!("cs-{number} has no {name}"))
    }

    /// The bytes of a chunkserver's data blocks that are not free.
    pub fn stored_bytes(&self, number: u64) -> Result<u64> {
        let page = self.metrics(&format!("cs-{number}"))?;
        let value = |name| crate::metrics::value(&page, name).context(name);
        Ok(value("ogee_store_used_block_bytes")? + value("ogee_store_released_block_bytes")?)
    }

    /// Kills a daemon with SIGKILL and waits until it is gone.
    pub fn kill(&self, daemon: &str) -> Result<()> {
        self.logs.begin_faults()?;
        let pid = self.daemon(daemon)?.pid;
        send(pid, Signal::KILL)?;
        wait_gone(pid, daemon)
    }

    /// Sends SIGTERM to a daemon, as a service manager does, and waits for it to exit.
    pub fn stop(&self, daemon: &str) -> Result<()> {
        self.logs.begin_faults()?;
        let pid = self.daemon(daemon)?.pid;
        send(pid, Signal::TERM)?;
        wait_gone(pid, daemon)
    }

    /// Kills every daemon with SIGKILL, all before waiting for any.
    pub fn kill_all(&self) -> Result<()> {
        self.logs.begin_faults()?;
        for daemon in &self.daemons {
            send(daemon.pid, Signal::KILL).with_context(|| format!("kill {}", daemon.name))?;
        }
        for daemon in &self.daemons {
            wait_gone(daemon.pid, &daemon.name)?;
        }
        Ok(())
    }

    /// Pauses a daemon (SIGSTOP). It keeps its connections but does not respond.
    pub fn pause(&self, daemon: &str) -> Result<()> {
        self.logs.begin_faults()?;
        send(self.daemon(daemon)?.pid, Signal::STOP)
    }

    /// Resumes a paused daemon (SIGCONT).
    pub fn resume(&self, daemon: &str) -> Result<()> {
        send(self.daemon(daemon)?.pid, Signal::CONT)
    }

    /// The check of its logs. Killing, stopping or pausing a daemon counts as an injected fault.
    #[must_use]
    pub fn logs(&self) -> &LogCheck {
        &self.logs
    }

    /// Connects a new client of the SDK.
    pub async fn connect(&self) -> Result<ogee_client::Cluster> {
        Ok(ogee_client::Cluster::connect(self.client_config()?).await?)
    }

    /// The addresses and the certificate for a client of the SDK.
    pub fn client_config(&self) -> Result<ClusterConfig> {
        Ok(ClusterConfig {
            mds: self.mds(),
            network: self.discovery().network()?,
            description: self.name.clone(),
            keys: Keyring::new(self.path("cluster/keys"), None),
            ..ClusterConfig::default()
        })
    }

    /// Finds this cluster, and its admin's certificate if it has TLS.
    pub fn discovery(&self) -> Discovery {
        Discovery { dev_dir: Some(self.data().into()), ..Discovery::default() }
    }

    /// The variables with which a program finds this cluster, as its admin.
    pub fn environment(&self) -> impl Iterator<Item = (&str, std::ffi::OsString)> {
        let keys = ("OGEE_KEY_DIR", self.path("cluster/keys").into());
        [("OGEE_MDS", self.mds.clone().into()), keys].into_iter().chain(self.tls_variable())
    }

    fn tls_variable(&self) -> Option<(&str, std::ffi::OsString)> {
        let tls = self.path("cluster/tls/admin");
        tls.exists().then(|| ("OGEE_TLS_DIR", tls.into()))
    }

    /// Gives the certificate in a folder a life of `life`, of which `age` has passed.
    pub fn redate(&self, dir: &Path, age: Duration, life: Duration) -> Result<()> {
        let own = Network::new(Some(&TlsConfig { dir: dir.to_owned() }))?.certificate();
        let mut own = (*own.context("TLS")?).clone();
        own.life.issued_unix_s = ogee_common::clock::unix_ms() / 1000 - age.as_secs();
        own.life.expires_unix_s = own.life.issued_unix_s + life.as_secs();
        let authority = Authority::load(&self.path("cluster/tls/storage"))?;
        Ok(store_certificate(dir, &authority.sign(&own)?)?)
    }

    /// Lets somebody join, given the words after `ogee access invite`. Returns its TLS folder.
    pub fn join(&self, who: &str) -> Result<PathBuf> {
        let words: Vec<_> = who.split(' ').collect();
        let invited = self.json(&[&["access", "invite"], &words[..]].concat())?;
        self.ok(&[
            "access",
            "join",
            invited["token"].as_str().context("a token")?,
            "--out",
            words[1],
        ])?;
        Ok(self.path(words[1]))
    }

    /// Attaches a volume for writing through a new client, and takes it from any other.
    pub async fn attach(&self, volume: &str) -> Result<Volume> {
        let client = self.connect().await?;
        Ok(Volume::open(&client, &VolumeRef::parse(volume)?, OpenMode::ReadWrite { steal: true })
            .await?)
    }

    /// The daemon of that name.
    pub fn daemon(&self, name: &str) -> Result<&Daemon> {
        self.daemons
            .iter()
            .find(|daemon| daemon.name == name)
            .with_context(|| format!("no daemon {name} in {:?}", self.daemons))
    }

    /// All daemons, as last reported by `ogee dev up`.
    #[must_use]
    pub fn daemons(&self) -> &[Daemon] {
        &self.daemons
    }

    /// A scratch folder that is removed with the cluster.
    #[must_use]
    pub fn folder(&self) -> &Path {
        &self.folder
    }

    /// A path in [`Cluster::folder`].
    #[must_use]
    pub fn path(&self, name: &str) -> PathBuf {
        self.folder.join(name)
    }

    /// Checks the logs, ends the cluster with `ogee dev down` and checks that no daemon survives.
    pub fn shut_down(mut self) -> Result<()> {
        self.down().map(drop)
    }

    /// Like [`Cluster::shut_down`], but keeps the folder. Returns the answer of `ogee dev down`.
    pub fn down(&mut self) -> Result<Value> {
        self.logs.check()?;
        let answer = self.json(&["dev", "down"])?;
        if let Some(left) = self.daemons.iter().find(|daemon| is_alive(daemon.pid)) {
            bail!("{} (process {}) is alive after dev down", left.name, left.pid);
        }
        self.save_logs()?;
        self.is_down = true;
        Ok(answer)
    }

    /// An `ogee` command for this cluster. It runs in the cluster's folder and dies with the test.
    #[must_use]
    pub fn command(&self, arguments: &[&str]) -> Command {
        self.command_of(&self.binary, arguments)
    }

    /// Like [`Cluster::command`], for another program that looks for a cluster as `ogee` does.
    pub fn command_of(&self, program: impl AsRef<Path>, arguments: &[&str]) -> Command {
        let mut command = tied(program.as_ref());
        command.args(arguments).stdin(Stdio::null()).current_dir(&self.folder);
        command.env("OGEE_DIR", self.data());
        for variable in [
            "OGEE_MDS",
            "OGEE_REPO",
            "OGEE_REPO_CONFIG",
            "OGEE_TLS_DIR",
            "OGEE_KEY_DIR",
            "OGEE_KEY_COMMAND",
        ] {
            command.env_remove(variable);
        }
        // For commands that get their addresses from `--mds` or from a file.
        command.envs(self.tls_variable());
        command
    }

    fn data(&self) -> String {
        self.folder.join("cluster").to_string_lossy().into_owned()
    }

    fn log_folder(&self) -> Result<PathBuf> {
        let logs = paths::logs()?.join(&self.name);
        std::fs::create_dir_all(&logs)?;
        Ok(logs)
    }

    /// Copies the daemons' logs to the log folder; the scratch folder is about to be removed.
    fn save_logs(&self) -> Result<PathBuf> {
        let logs = self.log_folder()?;
        for daemon in &self.daemons {
            std::fs::copy(&daemon.log, logs.join(format!("{}.log", daemon.name)))
                .with_context(|| format!("copy {}", daemon.log.display()))?;
        }
        Ok(logs)
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if !self.is_down {
            eprint!("{}", self.logs.tails());
            match self.save_logs() {
                Ok(logs) => eprintln!(
                    "---- cluster {} was not shut down; its logs: {}",
                    self.name,
                    logs.display()
                ),
                Err(error) => eprintln!("---- logs of cluster {} are lost: {error:#}", self.name),
            }
        }
        drop(self.reaper.take());
    }
}

/// The daemons in the answer of `ogee dev up` or `dev status`.
fn parse_daemons(state: &Value) -> Result<Vec<Daemon>> {
    let list = state["daemons"].as_array().with_context(|| format!("no \"daemons\" in {state}"))?;
    list.iter()
        .map(|entry| {
            let text =
                |key: &str| entry[key].as_str().with_context(|| format!("no {key:?} in {entry}"));
            let pid = entry["pid"]
                .as_u64()
                .and_then(|pid| u32::try_from(pid).ok())
                .with_context(|| format!("no \"pid\" in {entry}"))?;
            Ok(Daemon {
                name: text("name")?.to_owned(),
                pid,
                addr: text("addr")?.to_owned(),
                log: text("log")?.into(),
            })
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn the_answer_of_dev_up_is_read_and_a_wrong_one_is_named() {
        let state = json!({"daemons": [{"name": "cs-1", "pid": 7, "addr": "a:1", "log": "/l"}]});
        let daemons = parse_daemons(&state).unwrap();
        assert_eq!(
            daemons,
            [Daemon { name: "cs-1".into(), pid: 7, addr: "a:1".into(), log: "/l".into() }]
        );
        assert!(
            parse_daemons(&json!({"daemons": [{"name": "cs-1", "log": "/l"}]}))
                .unwrap_err()
                .to_string()
                .contains("pid")
        );
        assert!(parse_daemons(&json!({})).unwrap_err().to_string().contains("daemons"));
    }
}
