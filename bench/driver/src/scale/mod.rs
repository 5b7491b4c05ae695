//! `make bench-scale`: how Ogee behaves with more of everything, when something is slow or broken,
//! and on copies.
//!
//! | file | what |
//! | --- | --- |
//! | `shapes.rs` | IOPS and CPU against queue depth, volumes, copysets and chunkservers |
//! | `idle.rs`, `memory.rs` | 1,000 copysets that have nothing to do; memory for each TiB |
//! | `tail.rs`, `rebuild.rs` | writes beside a slow disk, checkpoints and a rebuild |
//! | `copies.rs` | first writes on a clone; the pause of a snapshot |
//! | `stalls.rs` | the pause when a chunkserver dies or hangs |
//! | `experiment.rs` | what all of them share |
//! | `limits.rs`, `part.rs` | what bounds a table; the section of `BENCHMARKS.md` |
//!
//! All names of systems begin with `scale-`, so `--only scale` is all of this, and
//! `--only scale-copysets` one table. Without such a word none of it is measured. Invariant: each
//! turn has a new cluster, whose data is gone with it, so that one turn tells nothing of the one
//! before.

mod copies;
mod experiment;
mod idle;
mod limits;
mod memory;
pub(crate) mod part;
mod rebuild;
mod shapes;
mod stalls;
mod tail;

use crate::bars::Bar;
use crate::bars::Figure::{Iops, Named, P99, P999};
use crate::load::{IDLE, RANDWRITE_D1, RANDWRITE_D32, VERIFIED};
use crate::row::Row;
use crate::system::Group;

/// Begins the names of all systems here.
pub(crate) const PREFIX: &str = "scale-";

pub(crate) fn has(row: &Row) -> bool {
    row.system.starts_with(PREFIX)
}

pub(crate) fn groups() -> Vec<Box<dyn Group>> {
    let mut all = shapes::all();
    all.extend([tail::experiment(), rebuild::experiment(), copies::experiment()]);
    all.extend([stalls::experiment(), idle::experiment(), memory::experiment()]);
    all.into_iter().map(|experiment| Box::new(experiment) as Box<dyn Group>).collect()
}

/// The bars. Where the issue names no aim it is what there would be without the trouble.
pub(crate) fn bars() -> Vec<Bar> {
    let idle = "idle CPU of a chunkserver with 1,000 copysets, % of a core";
    let slow = "random writes while one of three disks takes 100 ms longer for each flush, p99.9";
    let clone = "first random writes on a fresh clone, depth 1, IOPS";
    let snapshot = "longest write while a snapshot is taken, depth 32, s";
    let writes = |what: &str, ours, peer, figure, bar| {
        Bar::new(what, ours, RANDWRITE_D32, figure, (bar, 1.0)).beside(peer)
    };
    let stall = |when: &str, system, goals| {
        let what = format!("longest IO when {when}, s");
        Bar::new(&what, system, VERIFIED, Named(stalls::LONGEST_S), goals)
    };
    vec![
        Bar::new(idle, idle::IDLE_COPYSETS, IDLE, Named(idle::CORE_PERCENT), (5.0, 1.0)),
        writes(slow, tail::SLOW_DISK, tail::PLAIN, P999, 2.0),
        writes("random writes during checkpoints, p99", tail::CHECKPOINTS, tail::PLAIN, P99, 3.0),
        writes("random writes during a rebuild, p99", rebuild::REBUILD, rebuild::PLAIN, P99, 3.0),
        stall("a follower is killed", stalls::FOLLOWER, (0.1, 0.05)),
        stall("a leader is killed", stalls::LEADER, (2.0, 0.3)),
        stall("a leader hangs", stalls::HANG, (4.0, 1.0)),
        Bar::new(clone, copies::CLONE, RANDWRITE_D1, Iops, (0.8, 1.0)).beside(copies::PLAIN),
        Bar::new(snapshot, copies::SNAPSHOT, RANDWRITE_D32, Named(copies::LONGEST_S), (0.2, 0.02)),
    ]
}
