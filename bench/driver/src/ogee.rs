//! Ogee: one MDS and three chunkservers as `ogee dev up` starts them, with the defaults that users
//! get.
//!
//! One volume, loaded through the SDK (`ogee`), through `ogee vhost-blk` (`ogee-vhost`) and through
//! `ogee nbd serve` (`ogee-nbd`). It may be attached only once, so each of these daemons runs only
//! while its own loads do.

use crate::generator::{Settings, Subject};
use crate::load::{DISK_LOADS, NBD_LARGE, NBD_SMALL};
use crate::quiet::wait_quiet;
use crate::row::{NBD_SERVER, Run, VHOST_SERVER};
use crate::server::Protocol;
use crate::system::{Group, Point, points};
use crate::test_cluster::{REPLICAS, TestCluster};
use crate::usage::Process;
use anyhow::Result;
use ogee_testkit::cluster::Cluster;
use ogee_testkit::vhost::{Readiness, VhostBackend};
use std::path::PathBuf;
use std::process::Command;

/// Through the SDK.
pub(crate) const OGEE: &str = "ogee";
/// Through a vhost-user socket.
pub(crate) const OGEE_VHOST: &str = "ogee-vhost";
/// Through an NBD connection.
pub(crate) const OGEE_NBD: &str = "ogee-nbd";
const VOLUME: &str = "bench";

/// A daemon that serves the volume.
#[derive(Debug)]
struct FrontEnd {
    /// The system whose loads it serves.
    system: &'static str,
    process: Process,
    daemon: VhostBackend,
    socket: PathBuf,
}

#[derive(Debug, Default)]
pub(crate) struct Ogee {
    front_end: Option<FrontEnd>,
    cluster: TestCluster,
    up: bool,
}

impl Ogee {
    fn processes(&self) -> Result<Vec<Process>> {
        let mut all = self.cluster.processes()?;
        all.extend(self.front_end.iter().map(|front_end| front_end.process.clone()));
        Ok(all)
    }

    /// Starts the front end of this system and returns its socket.
    fn serve(&mut self, settings: &Settings, system: &'static str) -> Result<PathBuf> {
        let cluster = self.cluster.running_mut()?;
        let (name, daemon, socket) = if system == OGEE_NBD {
            let socket = cluster.folder().join("bench.nbd");
            let mds = cluster.mds().join(",");
            let configure = |command: &mut Command| {
                command
                    .env("OGEE_MDS", mds)
                    .args(["nbd", "serve", VOLUME, "--socket"])
                    .arg(&socket);
            };
            let program = &settings.ogee;
            let ready = Readiness::ReadyLine;
            let daemon = VhostBackend::start("bench-nbd", program, &socket, ready, configure)?;
            (NBD_SERVER, daemon, socket)
        } else {
            let daemon = cluster.serve(VOLUME)?;
            let socket = daemon.socket().to_owned();
            (VHOST_SERVER, daemon, socket)
        };
        let process = Process { name: name.to_owned(), pid: daemon.pid() };
        settings.raise(std::slice::from_ref(&process))?;
        self.front_end = Some(FrontEnd { system, process, daemon, socket: socket.clone() });
        // Background work from the previous front end's loads must not count for this one.
        wait_quiet(&self.processes()?);
        Ok(socket)
    }

    fn end_front_end(&mut self) -> Result<()> {
        self.front_end.take().map_or(Ok(()), |front_end| front_end.daemon.stop())
    }
}

impl Group for Ogee {
    fn what(&self) -> &'static str {
        "Ogee: 1 MDS, 3 chunkservers"
    }

    fn points(&self) -> Vec<Point> {
        let mut all = [points(OGEE, &DISK_LOADS), points(OGEE_VHOST, &DISK_LOADS)].concat();
        // Compared points run back to back, and reads run before writes.
        for (large, small) in NBD_LARGE.into_iter().zip(NBD_SMALL) {
            let compared = [(OGEE_VHOST, large), (OGEE_NBD, large), (OGEE_NBD, small)];
            all.extend(compared.map(|(system, load)| Point { system, load }));
        }
        all
    }

    fn caches_reads(&self) -> bool {
        true
    }

    fn start(&mut self, settings: &Settings) -> Result<()> {
        if let Some(cluster) = &mut self.cluster.running {
            cluster.revive()?;
        } else {
            self.cluster.running = Some(Cluster::start("bench", 3, 1)?);
            self.cluster.fill(&[VOLUME.to_owned()], settings.size, settings.size)?;
            self.cluster.grow_logs(VOLUME)?;
        }
        self.up = true;
        self.cluster.settle(settings)
    }

    fn run(&mut self, settings: &Settings, point: &Point, seed: u64) -> Result<Run> {
        if self.front_end.as_ref().is_some_and(|front_end| front_end.system != point.system) {
            self.end_front_end()?;
        }
        if point.system == OGEE {
            return self.cluster.bench(settings, &point.load, seed, &[VOLUME.to_owned()]);
        }
        let socket = match &self.front_end {
            Some(front_end) => front_end.socket.clone(),
            None => self.serve(settings, point.system)?,
        };
        let protocol = if point.system == OGEE_NBD { Protocol::Nbd } else { Protocol::Vhost };
        let subject = Subject { processes: &self.processes()?, replicas: REPLICAS };
        settings.ogee_bench(&point.load, seed, &protocol.target(&socket, &point.load), &subject)
    }

    fn stop(&mut self) -> Result<()> {
        self.end_front_end()?;
        if std::mem::take(&mut self.up) { self.cluster.down() } else { Ok(()) }
    }
}

impl Drop for Ogee {
    fn drop(&mut self) {
        // The front end must stop before the cluster.
        drop(self.front_end.take());
        if let Err(error) = self.cluster.end() {
            eprintln!("{error:#}");
        }
    }
}
