//! A real Ogee cluster for one test, driven only through the `ogee` command. `ogee dev up` starts
//! detached daemons in a scratch folder; other commands get the addresses through `OGEE_MDS`.
//!
//! The binary is `OGEE_BIN`, or else `ogee` in the test's build folder. If it is missing, tests
//! fail instead of being skipped. Lifecycle: `start` -> commands, `kill`, `pause`, `resume`,
//! `revive` -> `shut_down`. However the test ends, the [`Reaper`] kills the daemons and removes the
//! folder. The daemons' logs are copied to the log folder first.

use crate::logs::LogCheck;
use crate::paths;
use crate::process::{is_alive, send, tied};
use crate::reaper::Reaper;
use crate::vhost::{Readiness, VhostBackend};
use crate::wait;
use anyhow::{Context, Result, bail, ensure};
use ogee_client::{ClusterConfig, OpenMode, Volume};
use ogee_common::name::VolumeRef;
use rustix::process::Signal;
use serde_json::Value;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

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
    /// Its log file.
    pub log: PathBuf,
}

/// A cluster of one test.
#[derive(Debug)]
pub struct Cluster {
    name: String,
    binary: PathBuf,
    folder: PathBuf,
    size: [String; 2],
    mds: String,
    daemons: Vec<Daemon>,
    logs: LogCheck,
    sockets: u32,
    over: bool,
    reaper: Option<Reaper>,
}

/// The `ogee` binary under test. It must be built before the tests run.
pub fn binary() -> Result<PathBuf> {
    let path = match std::env::var_os("OGEE_BIN") {
        Some(path) => PathBuf::from(path),
        None => {
            // Programs are in the build folder itself, tests in its folder `deps`.
            let mut folder = std::env::current_exe().context("find the running program")?;
            folder.pop();
            if folder.ends_with("deps") {
                folder.pop();
            }
            folder.join("ogee")
        }
    };
    std::fs::canonicalize(&path)
        .with_context(|| format!("no ogee binary at {}: build it first (cargo build --release -p ogee-cli) or set OGEE_BIN", path.display()))
}

/// Replaces a binary by rename, so that running processes keep the old file.
fn replace_program(from: &Path, to: &Path) -> Result<()> {
    let new = to.with_extension("new");
    // Renaming a hard link onto another link to the same file leaves both names. A copy to the
    // leftover name would overwrite the original.
    if new.exists() {
        std::fs::remove_file(&new).with_context(|| format!("remove {}", new.display()))?;
    }
    if std::fs::hard_link(from, &new).is_err() {
        std::fs::copy(from, &new).with_context(|| format!("copy {}", from.display()))?;
    }
    std::fs::rename(&new, to).with_context(|| format!("replace {}", to.display()))
}

impl Cluster {
    /// Starts a cluster and waits until it serves. `name` must be unique among the tests: it names
    /// the log folder.
    pub fn start(name: &str, chunkservers: u32, mds: u32) -> Result<Self> {
        Self::start_with(name, chunkservers, mds, &[])
    }

    /// Like [`Cluster::start`], with extra arguments for the first `ogee dev up`.
    pub fn start_with(name: &str, chunkservers: u32, mds: u32, options: &[&str]) -> Result<Self> {
        Self::start_in(paths::scratch_folder()?, binary()?, name, [chunkservers, mds], options)
    }

    /// Starts a cluster from a private copy of `program`, which [`Cluster::install`] can replace.
    pub fn start_of(program: &Path, name: &str, chunkservers: u32, mds: u32) -> Result<Self> {
        let folder = paths::scratch_folder()?;
        let binary = folder.join("ogee");
        replace_program(program, &binary)?;
        Self::start_in(folder, binary, name, [chunkservers, mds], &[])
    }

    /// Replaces the binary, as a package upgrade does. New commands and daemons use the new build.
    /// The cluster must have been started with [`Cluster::start_of`].
    pub fn install(&self, program: &Path) -> Result<()> {
        ensure!(self.binary.starts_with(&self.folder), "this cluster does not own its program");
        replace_program(program, &self.binary)
    }

    /// The program of this cluster.
    #[must_use]
    pub fn program(&self) -> &Path {
        &self.binary
    }

    fn start_in(
        folder: PathBuf,
        binary: PathBuf,
        name: &str,
        [chunkservers, mds]: [u32; 2],
        options: &[&str],
    ) -> Result<Self> {
        let reaper = Some(Reaper::of_daemons(&folder, &binary)?);
        let mut cluster = Self {
            name: name.to_owned(),
            binary,
            folder,
            size: [chunkservers.to_string(), mds.to_string()],
            mds: String::new(),
            daemons: Vec::new(),
            logs: LogCheck::default(),
            sockets: 0,
            over: false,
            reaper,
        };
        cluster.up(options, &[])?;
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
        let [chunkservers, mds] = self.size.clone();
        let arguments =
            ["dev", "up", "--dir", &data, "--chunkservers", &chunkservers, "--mds", &mds, "--json"];
        let output = self
            .command()
            .args(arguments)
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
        // The reaper must also learn of daemons that started before a failure.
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
            if let Some(reaper) = &self.reaper {
                reaper.register(self.daemons.iter().map(|daemon| daemon.pid))?;
            }
        }
        up.map(drop)
    }

    /// Runs `ogee`. A non-zero exit code is not an error here; see [`Cluster::ok`].
    pub fn ogee(&self, arguments: &[&str]) -> Result<OgeeOutput> {
        let output = self
            .command()
            .args(arguments)
            .output()
            .with_context(|| format!("run ogee {arguments:?}"))?;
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

    /// Runs `ogee` and parses its output. The arguments must include `--json`.
    pub fn json(&self, arguments: &[&str]) -> Result<Value> {
        let answer = self.ok(arguments)?;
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

    /// The hex SHA-256 of a volume or snapshot, from `ogee checksum`.
    pub fn checksum(&self, volume: &str) -> Result<String> {
        let answer = self.json(&["checksum", volume, "--json"])?;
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

    /// As [`Cluster::serve_on`], with more arguments for `ogee vhost-blk`.
    pub fn serve_with(
        &mut self,
        volume: &str,
        socket: &Path,
        options: &[&str],
    ) -> Result<VhostBackend> {
        self.sockets += 1;
        let log = format!("{}-vhost-{}", self.name, self.sockets);
        self.logs.watch(paths::logs()?.join(format!("{log}.log")));
        VhostBackend::start(&log, &self.binary, socket, Readiness::ReadyLine, |command| {
            command
                .env("OGEE_MDS", &self.mds)
                .args(["vhost-blk", volume, "--socket"])
                .arg(socket)
                .args(options);
        })
    }

    /// Kills a daemon with SIGKILL and waits until it is gone.
    pub fn kill(&self, daemon: &str) -> Result<()> {
        self.logs.begin_faults()?;
        let pid = self.daemon(daemon)?.pid;
        send(pid, Signal::KILL)?;
        wait::for_value(&format!("death of {daemon}"), || Ok((!is_alive(pid)).then_some(())))
    }

    /// Sends SIGTERM to a daemon, as a service manager does, and waits for it to exit.
    pub fn stop(&self, daemon: &str) -> Result<()> {
        self.logs.begin_faults()?;
        let pid = self.daemon(daemon)?.pid;
        send(pid, Signal::TERM)?;
        wait::for_value(&format!("end of {daemon}"), || Ok((!is_alive(pid)).then_some(())))
    }

    /// Kills every daemon with SIGKILL, all before waiting for any.
    pub fn kill_all(&self) -> Result<()> {
        self.logs.begin_faults()?;
        for daemon in &self.daemons {
            send(daemon.pid, Signal::KILL).with_context(|| format!("kill {}", daemon.name))?;
        }
        for daemon in &self.daemons {
            wait::for_value(&format!("death of {}", daemon.name), || {
                Ok((!is_alive(daemon.pid)).then_some(()))
            })?;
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

    /// Attaches a volume for writing through a new client, and takes it from any other.
    pub async fn attach(&self, volume: &str) -> Result<Volume> {
        let config = ClusterConfig {
            mds: self.mds(),
            description: self.name.clone(),
            ..ClusterConfig::default()
        };
        let client = ogee_client::Cluster::connect(config).await?;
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

    /// Checks the logs, ends the cluster with `ogee dev down` and checks that no daemon survives.
    pub fn shut_down(mut self) -> Result<()> {
        self.logs.check()?;
        self.ok(&["dev", "down", "--dir", &self.data()])?;
        if let Some(left) = self.daemons.iter().find(|daemon| is_alive(daemon.pid)) {
            bail!("{} (process {}) is alive after dev down", left.name, left.pid);
        }
        self.over = true;
        Ok(())
    }

    /// `ogee` with the cluster's addresses; it dies with the test.
    fn command(&self) -> Command {
        let mut command = tied(&self.binary);
        command.stdin(Stdio::null()).env("OGEE_MDS", &self.mds);
        command
    }

    fn data(&self) -> String {
        self.folder.join("cluster").to_string_lossy().into_owned()
    }

    /// Copies the daemons' logs to the log folder; the scratch folder is about to be removed.
    fn save_logs(&self) -> Result<PathBuf> {
        let logs = paths::logs()?.join(&self.name);
        std::fs::create_dir_all(&logs)?;
        for daemon in &self.daemons {
            std::fs::copy(&daemon.log, logs.join(format!("{}.log", daemon.name)))
                .with_context(|| format!("copy {}", daemon.log.display()))?;
        }
        Ok(logs)
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        match self.save_logs() {
            Ok(logs) if !self.over => eprintln!(
                "---- cluster {} was not shut down; its logs: {}",
                self.name,
                logs.display()
            ),
            Ok(_) => {}
            Err(error) => eprintln!("---- logs of cluster {} are lost: {error:#}", self.name),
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
            Ok(Daemon { name: text("name")?.to_owned(), pid, log: text("log")?.into() })
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn the_answer_of_dev_up_is_read_and_a_wrong_one_is_named() {
        let state =
            json!({"mds": ["127.0.0.1:1"], "daemons": [{"name": "cs-1", "pid": 7, "log": "/l"}]});
        let daemons = parse_daemons(&state).unwrap();
        assert_eq!(daemons, [Daemon { name: "cs-1".into(), pid: 7, log: "/l".into() }]);
        assert!(
            parse_daemons(&json!({"daemons": [{"name": "cs-1", "log": "/l"}]}))
                .unwrap_err()
                .to_string()
                .contains("pid")
        );
        assert!(parse_daemons(&json!({})).unwrap_err().to_string().contains("daemons"));
    }
}
