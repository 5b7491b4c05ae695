//! `make bench-scale`: how Ogee scales, how faults affect latency, and what clones and snapshots
//! cost.
//!
//! | file | what |
//! | --- | --- |
//! | `shapes.rs` | IOPS and CPU against queue depth, volumes, copysets and chunkservers |
//! | `idle.rs`, `memory.rs` | 1,000 copysets that have nothing to do; memory for each TiB |
//! | `tail.rs`, `rebuild.rs` | writes beside a slow disk, checkpoints and a rebuild |
//! | `clones.rs` | first writes on a clone; the pause of a snapshot |
//! | `stalls.rs` | the pause when a chunkserver dies or hangs |
//! | `experiment.rs` | what all of them share |
//! | `limits.rs`, `part.rs` | what bounds a table; the section of `BENCHMARKS.md` |
//!
//! All system names begin with `scale-`. So `--only scale` selects everything here, and
//! `--only scale-copysets` one table. Invariant: each repetition gets a new cluster, so repetitions
//! are independent.

mod clones;
mod experiment;
mod idle;
mod limits;
mod memory;
pub(crate) mod part;
mod rebuild;
mod shapes;
mod stalls;
mod tail;

use crate::load::{IDLE, RANDWRITE_D1, RANDWRITE_D32, VERIFIED};
use crate::row::Row;
use crate::system::Group;
use crate::targets::Figure::{Iops, Named, P99, P999};
use crate::targets::Target;

/// Begins the names of all systems here.
pub(crate) const PREFIX: &str = "scale-";

pub(crate) fn has(row: &Row) -> bool {
    row.system.starts_with(PREFIX)
}

pub(crate) fn groups() -> Vec<Box<dyn Group>> {
    let mut all = shapes::all();
    all.extend([tail::experiment(), rebuild::experiment(), clones::experiment()]);
    all.extend([stalls::experiment(), idle::experiment(), memory::experiment()]);
    all.into_iter().map(|experiment| Box::new(experiment) as Box<dyn Group>).collect()
}

/// The targets. A relative stretch goal of 1 means that the disturbance costs nothing.
pub(crate) fn targets() -> Vec<Target> {
    let idle = "idle CPU of a chunkserver with 1,000 copysets, % of a core";
    let slow = "random writes while one of three disks takes 100 ms longer for each flush, p99.9";
    let clone = "first random writes on a fresh clone, depth 1, IOPS";
    let snapshot = "longest write while a snapshot is taken, depth 32, s";
    let writes = |what: &str, ours, peer, figure, target| {
        Target::new(what, ours, RANDWRITE_D32, figure, (target, 1.0)).beside(peer)
    };
    let stall = |when: &str, system, goals| {
        let what = format!("longest IO when {when}, s");
        Target::new(&what, system, VERIFIED, Named(stalls::LONGEST_S), goals)
    };
    vec![
        Target::new(idle, idle::IDLE_COPYSETS, IDLE, Named(idle::CORE_PERCENT), (5.0, 1.0)),
        writes(slow, tail::SLOW_DISK, tail::PLAIN, P999, 2.0),
        writes("random writes during checkpoints, p99", tail::CHECKPOINTS, tail::PLAIN, P99, 3.0),
        writes("random writes during a rebuild, p99", rebuild::REBUILD, rebuild::PLAIN, P99, 3.0),
        stall("a follower is killed", stalls::FOLLOWER, (0.1, 0.05)),
        stall("a leader is killed", stalls::LEADER, (2.0, 0.3)),
        stall("a leader hangs", stalls::HANG, (4.0, 1.0)),
        Target::new(clone, clones::CLONE, RANDWRITE_D1, Iops, (0.8, 1.0)).beside(clones::PLAIN),
        Target::new(
            snapshot,
            clones::SNAPSHOT,
            RANDWRITE_D32,
            Named(clones::LONGEST_S),
            (0.2, 0.02),
        ),
    ]
}
