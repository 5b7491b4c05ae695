//! `ogee daemon nbd` for one test, and the clients that talk to it.
//!
//! A client that hangs is killed by the watchdog. If a client fails, the error includes its output.

use crate::cluster::Cluster;
use crate::console::Console;
use crate::process::{run, tied};
use crate::vhost::{Readiness, VhostBackend};
use anyhow::{Context, Result};
use ogee_test_support::wait;
use serde_json::Value;
use std::ffi::OsStr;
use std::path::PathBuf;

/// A running server.
#[derive(Debug)]
pub struct NbdServer {
    process: VhostBackend,
    ready: Value,
}

impl NbdServer {
    /// Serves volumes of `cluster` on a UNIX socket and a free TCP port.
    pub fn start(cluster: &Cluster, name: &str, arguments: &[&str]) -> Result<Self> {
        let socket = cluster.folder().join(format!("{name}.nbd"));
        let process = VhostBackend::start(
            name,
            &crate::cluster::binary()?,
            &socket,
            Readiness::ReadyLine,
            |command| {
                command.envs(cluster.environment()).args(["daemon", "nbd", "--json", "--listen"]);
                command.args(["127.0.0.1:0", "--socket"]).arg(&socket).args(arguments);
            },
        )?;
        cluster.logs().watch(crate::paths::logs()?.join(format!("{name}.log")));
        let ready = first_line(process.output())?;
        Ok(Self { process, ready })
    }

    /// The URI of an export on the UNIX socket.
    pub fn unix(&self, export: &str) -> Result<String> {
        self.uri(export, 0)
    }

    /// The URI of an export on TCP.
    pub fn tcp(&self, export: &str) -> Result<String> {
        self.uri(export, 1)
    }

    fn uri(&self, export: &str, index: usize) -> Result<String> {
        let exports = self.ready["exports"].as_array().context("exports")?;
        let found = exports.iter().find(|found| found["name"] == export);
        let uri = found.and_then(|found| found["uris"][index].as_str());
        Ok(uri.with_context(|| format!("no URI {index} of {export} in {}", self.ready))?.to_owned())
    }

    /// Fetches `/metrics`. The server must have been started with `--metrics-listen`.
    pub fn metrics(&self) -> Result<String> {
        let addr = self.ready["metrics"]
            .as_str()
            .context("the server was started without --metrics-listen")?;
        crate::metrics::scrape(addr)
    }

    /// The server's output.
    #[must_use]
    pub fn output(&self) -> &Console {
        self.process.output()
    }

    /// Its process id.
    #[must_use]
    pub fn pid(&self) -> u32 {
        self.process.pid()
    }

    /// Kills it with SIGKILL.
    pub fn kill(self) {
        self.process.kill();
    }

    /// Sends SIGTERM and waits for the server to exit with code 0.
    pub fn stop(self) -> Result<()> {
        self.process.stop()
    }
}

/// The daemon of one host, with its own folder, for `ogee volume attach --nbd`.
#[derive(Debug)]
pub struct HostDaemon {
    name: String,
    folder: PathBuf,
    process: Option<VhostBackend>,
    starts: u32,
}

impl HostDaemon {
    /// Starts it. `name` must be unique among the tests: it names the logs.
    pub fn start(cluster: &Cluster, name: &str) -> Result<Self> {
        let folder = cluster.path(name);
        std::fs::create_dir(&folder)?;
        let mut daemon = Self { name: name.to_owned(), folder, process: None, starts: 0 };
        daemon.revive(cluster).map(|()| daemon)
    }

    /// Starts it again after [`HostDaemon::kill`] or [`HostDaemon::stop`].
    pub fn revive(&mut self, cluster: &Cluster) -> Result<()> {
        self.starts += 1;
        let log = format!("{}-{}", self.name, self.starts);
        let state = format!("--state={}/state", self.folder.display());
        let words = ["daemon", "host", &self.control(), &state];
        self.process = Some(cluster.start_server(&log, &self.folder.join("control"), &words)?);
        Ok(())
    }

    /// Kills it with SIGKILL.
    pub fn kill(&mut self) {
        self.process.take().into_iter().for_each(VhostBackend::kill);
    }

    /// Sends SIGTERM and waits for it to exit with code 0.
    pub fn stop(&mut self) -> Result<()> {
        self.process.take().context("it runs")?.stop()
    }

    /// The option that selects it.
    pub fn control(&self) -> String {
        format!("--control={}/control", self.folder.display())
    }

    /// The socket on which [`HostDaemon::nbd`] attaches a volume.
    pub fn socket(&self, volume: &str) -> PathBuf {
        self.folder.join(format!("{volume}.nbd"))
    }

    /// Runs `ogee volume attach --nbd` or `detach --local` for this daemon,
    /// which must succeed.
    pub fn nbd(&self, cluster: &Cluster, words: &str) -> Result<()> {
        let control = self.control();
        let volume = words.strip_prefix("attach ").and_then(|rest| rest.split(' ').next());
        let socket = volume.map(|volume| format!("--socket={}", self.socket(volume).display()));
        let mut words: Vec<_> = ["volume"].into_iter().chain(words.split(' ')).collect();
        words.push(if volume.is_some() { "--nbd" } else { "--local" });
        words.extend(socket.as_deref().into_iter().chain([&*control]));
        cluster.ok(&words).map(drop)
    }

    /// The line of its first volume in `ogee volume attached --json`.
    pub fn listed(&self, cluster: &Cluster) -> Result<Value> {
        Ok(cluster.json(&["volume", "attached", "--json", &self.control()])?[0].clone())
    }

    /// Waits until a field of that line has this value.
    pub fn wait_for(&self, cluster: &Cluster, field: &str, value: impl Into<Value>) -> Result<()> {
        let value = value.into();
        wait::for_value(&format!("{field} to be {value}"), || {
            Ok((self.listed(cluster)?[field] == value).then_some(()))
        })
    }
}

/// The JSON document that a server prints first.
fn first_line(output: &Console) -> Result<Value> {
    let line = wait::for_value("the line that says ready", || {
        Ok(output.text().split_once('\n').map(|(line, _)| line.to_owned()))
    })?;
    serde_json::from_str(&line).with_context(|| format!("the server said {line:?}"))
}

/// Runs a client to completion and returns its stdout. `.ci/install-deps.sh` installs the clients.
pub fn client<S: AsRef<OsStr> + std::fmt::Debug>(program: &str, arguments: &[S]) -> Result<String> {
    let mut command = tied(program);
    // Debian's python3 has the module nbd; another one earlier in the path may not.
    let path = std::env::var("PATH").unwrap_or_default();
    command.args(arguments).env("PATH", format!("/usr/bin:/usr/sbin:{path}"));
    run(command, &format!("{program} {arguments:?}"))
}

/// A script of this crate.
#[must_use]
pub fn script(name: &str) -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("scripts").join(name)
}
