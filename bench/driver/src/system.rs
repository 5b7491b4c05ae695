//! The systems under test: how each is brought up, loaded and brought down.
//!
//! | file | systems |
//! | --- | --- |
//! | `raw.rs` | the disk through a file, with fio |
//! | `ogee.rs` | an Ogee cluster, through the SDK, through a vhost-user socket and through an NBD connection |
//! | `baseline.rs` | two Ogee clusters: of this build and of an earlier one |
//! | `ceph.rs` | Ceph RBD, with and without its client's cache |
//! | `vhost.rs` | qemu-storage-daemon over a file; null devices of both |
//! | `nbd.rs` | NBD servers over a file: ours and qemu-nbd |
//! | `server.rs`, `test_cluster.rs` | what they share: a server behind a socket; a cluster |
//! | `scale` | Ogee clusters of many shapes |
//!
//! Invariants: of several groups only one is up at a time; data of a group stays from one start to
//! the next; everything is gone when the group is dropped, or when this process dies.

use crate::generator::Settings;
use crate::load::Load;
use crate::row::Run;
use anyhow::Result;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Point {
    pub(crate) system: &'static str,
    pub(crate) load: Load,
}

impl Point {
    /// The name in the output, which `--only` matches.
    pub(crate) fn name(&self) -> String {
        format!("{}/{}", self.system, self.load.name)
    }
}

/// Systems that are brought up together.
pub(crate) trait Group {
    /// What it is, in a few words.
    fn what(&self) -> &'static str;

    /// What can be measured while it is up, in order.
    fn points(&self) -> Vec<Point>;

    /// The runs of a repetition (from 1), in order. A point may be among them more than once.
    fn turn(&self, _repetition: u32) -> Vec<Point> {
        self.points()
    }

    /// `false` if its runs must follow each other directly. Disturbed ones are still marked.
    fn repeats_disturbed_runs(&self) -> bool {
        true
    }

    /// Whether reads are meant to come from a cache, which must then be filled before each.
    fn caches_reads(&self) -> bool {
        false
    }

    /// The maximum number of repetitions. Slow experiments with steady results lower it.
    fn turns(&self) -> u32 {
        u32::MAX
    }

    /// Brings it up, the first time with new data, and waits until it serves and is quiet.
    fn start(&mut self, settings: &Settings) -> Result<()>;

    /// Runs one load.
    ///
    /// # Errors
    /// The load could not be run. IO that failed is counted in the run.
    fn run(&mut self, settings: &Settings, point: &Point, seed: u64) -> Result<Run>;

    /// Brings it down; its data stays.
    fn stop(&mut self) -> Result<()>;
}

/// The points of one system under each of these loads.
pub(crate) fn points(system: &'static str, loads: &[Load]) -> Vec<Point> {
    loads.iter().map(|load| Point { system, load: *load }).collect()
}
