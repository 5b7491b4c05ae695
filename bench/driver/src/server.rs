//! [`Server`]: one process behind one socket, without a cluster. `vhost.rs` and `nbd.rs` have the
//! programs.

use crate::generator::{Settings, Subject};
use crate::load::Load;
use crate::row::{NBD_SERVER, Run};
use crate::system::{Group, Point, points};
use crate::usage::Process;
use anyhow::{Context, Result};
use ogee_testkit::vhost::VhostBackend;
use std::path::{Path, PathBuf};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Protocol {
    Vhost,
    Nbd,
}

impl Protocol {
    /// The target of `ogee bench` for a socket. On a vhost-user socket each job has a queue.
    pub(crate) fn target(self, socket: &Path, load: &Load) -> Vec<String> {
        let socket = socket.display().to_string();
        let jobs = load.jobs.to_string();
        match self {
            Self::Vhost => vec!["--vhost-socket".into(), socket, "--num-queues".into(), jobs],
            Self::Nbd => vec!["--nbd-socket".into(), socket],
        }
    }
}

/// A program and what is measured of it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Program {
    pub(crate) what: &'static str,
    pub(crate) system: &'static str,
    pub(crate) protocol: Protocol,
    pub(crate) loads: &'static [Load],
    /// See [`Subject::replicas`].
    pub(crate) replicas: u32,
    /// Prepares its data and starts it, given the name of its log and its socket.
    pub(crate) start: fn(&Settings, &str, &Path) -> Result<VhostBackend>,
}

#[derive(Debug)]
pub(crate) struct Server {
    program: Program,
    running: Option<VhostBackend>,
}

impl Server {
    pub(crate) const fn new(program: Program) -> Self {
        Self { program, running: None }
    }

    fn socket(&self, settings: &Settings) -> PathBuf {
        settings.folder.join(format!("{}.sock", self.program.system))
    }

    fn processes(&self) -> Vec<Process> {
        let Program { system, protocol, .. } = self.program;
        let name = if protocol == Protocol::Nbd { NBD_SERVER } else { system };
        self.running.iter().map(|one| Process { name: name.to_owned(), pid: one.pid() }).collect()
    }
}

impl Group for Server {
    fn what(&self) -> &'static str {
        self.program.what
    }

    fn points(&self) -> Vec<Point> {
        points(self.program.system, self.program.loads)
    }

    fn start(&mut self, settings: &Settings) -> Result<()> {
        let log = format!("bench-{}", self.program.system);
        self.running = Some((self.program.start)(settings, &log, &self.socket(settings))?);
        settings.raise(&self.processes())
    }

    fn run(&mut self, settings: &Settings, point: &Point, seed: u64) -> Result<Run> {
        let target = self.program.protocol.target(&self.socket(settings), &point.load);
        let subject = Subject { processes: &self.processes(), replicas: self.program.replicas };
        settings.ogee_bench(&point.load, seed, &target, &subject)
    }

    fn stop(&mut self) -> Result<()> {
        let is_nbd = self.program.protocol == Protocol::Nbd;
        let context = if is_nbd { "stop the server" } else { "stop the device" };
        self.running.take().map_or(Ok(()), VhostBackend::stop).context(context)
    }
}
