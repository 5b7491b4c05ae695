//! Ogee: one MDS and three chunkservers as `ogee dev up` starts them, with the defaults that users
//! get.
//!
//! One volume, loaded through the SDK (`ogee`), through `ogee vhost-blk` (`ogee-vhost`) and through
//! `ogee nbd serve` (`ogee-nbd`). It may be attached only once, so each of these daemons runs only
//! while its own loads do.

use crate::bed::{Bed, REPLICAS};
use crate::generator::{Settings, Subject};
use crate::load::{DISK_LOADS, NBD_LARGE, NBD_SMALL};
use crate::quiet::wait_quiet;
use crate::row::{NBD_SERVER, Run, VHOST_SERVER};
use crate::server::Protocol;
use crate::system::{Group, Point, points};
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
    /// Whose loads it is for.
    system: &'static str,
    process: Process,
    daemon: VhostBackend,
    socket: PathBuf,
}

#[derive(Debug, Default)]
pub(crate) struct Ogee {
    front_end: Option<FrontEnd>,
    bed: Bed,
    up: bool,
}

impl Ogee {
    fn processes(&self) -> Result<Vec<Process>> {
        let mut all = self.bed.processes()?;
        all.extend(self.front_end.iter().map(|front_end| front_end.process.clone()));
        Ok(all)
    }

    /// Starts the daemon of this system; gives its socket.
    fn serve(&mut self, settings: &Settings, system: &'static str) -> Result<PathBuf> {
        let cluster = self.bed.cluster_mut()?;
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
        // What the loads of another front end left to do in the background is not this one's.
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
        // What is compared runs one after the other, and the reads come before the writes.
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
        if let Some(cluster) = &mut self.bed.cluster {
            cluster.revive()?;
        } else {
            self.bed.cluster = Some(Cluster::start("bench", 3, 1)?);
            self.bed.fill(&[VOLUME.to_owned()], settings.size, settings.size)?;
            self.bed.grow_logs(VOLUME)?;
        }
        self.up = true;
        self.bed.settle(settings)
    }

    fn run(&mut self, settings: &Settings, point: &Point, seed: u64) -> Result<Run> {
        if self.front_end.as_ref().is_some_and(|front_end| front_end.system != point.system) {
            self.end_front_end()?;
        }
        if point.system == OGEE {
            return self.bed.bench(settings, &point.load, seed, &[VOLUME.to_owned()]);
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
        if std::mem::take(&mut self.up) { self.bed.down() } else { Ok(()) }
    }
}

impl Drop for Ogee {
    fn drop(&mut self) {
        // The daemon of the volume first.
        drop(self.front_end.take());
        if let Err(error) = self.bed.end() {
            eprintln!("{error:#}");
        }
    }
}
