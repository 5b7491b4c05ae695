//! `make bench-scale`: how Ogee behaves with more of everything, when something is slow or broken,
//! and on copies.
//!
//! | file | what |
//! | --- | --- |
//! | `bed.rs` | a cluster for one turn |
//! | `shapes.rs` | IOPS and CPU against queue depth, volumes, copysets and chunkservers |
//! | `idle.rs`, `memory.rs` | 1,000 copysets that have nothing to do; memory for each TiB |
//! | `tail.rs`, `rebuild.rs` | writes beside a slow disk, checkpoints and a rebuild |
//! | `copies.rs` | first writes on a clone; the pause of a snapshot |
//! | `stalls.rs` | the pause when a chunkserver dies or hangs |
//! | `limits.rs`, `part.rs` | what bounds a table; the section of `BENCHMARKS.md` |
//!
//! All names of systems begin with `scale-`, so `--only scale` is all of this, and
//! `--only scale-copysets` one table. Without such a word none of it is measured. Invariant: each
//! turn has a new cluster, whose data is gone with it, so that one turn tells nothing of the one
//! before.

mod bed;
mod copies;
mod idle;
mod limits;
mod memory;
pub(crate) mod part;
mod rebuild;
mod shapes;
mod stalls;
mod tail;

use crate::bars::{Bar, Better, Figure};
use crate::load::{IDLE, RANDWRITE_D1, RANDWRITE_D32, VERIFIED};
use crate::row::Row;
use crate::system::Group;

/// Begins the names of all systems here.
pub(crate) const PREFIX: &str = "scale-";

/// Whether a row belongs here.
#[must_use]
pub(crate) fn has(row: &Row) -> bool {
    row.system.starts_with(PREFIX)
}

/// Everything that is brought up here.
#[must_use]
pub(crate) fn groups() -> Vec<Box<dyn Group>> {
    let mut all: Vec<Box<dyn Group>> =
        shapes::all().into_iter().map(|shape| Box::new(shape) as Box<dyn Group>).collect();
    all.push(Box::new(tail::Tail::default()));
    all.push(Box::new(rebuild::Rebuild::default()));
    all.push(Box::new(copies::Copies::default()));
    all.push(Box::new(stalls::Stalls::default()));
    all.push(Box::new(idle::Idle::default()));
    all.push(Box::new(memory::Memory::default()));
    all
}

/// The bars. Where the issue names no aim it is what there would be without the trouble.
#[must_use]
pub(crate) fn bars() -> Vec<Bar> {
    let bar = |what: &str, ours, theirs, figure, (better, bar, aim)| Bar {
        what: what.to_owned(),
        ours,
        theirs,
        figure,
        better,
        bar,
        aim,
    };
    let less = |what, system, load, figure, (goal, aim)| {
        bar(what, (system, load), None, Figure::Named(figure), (Better::Less, goal, aim))
    };
    let beside = |what, (ours, peer), figure, goal| {
        let load = RANDWRITE_D32.name;
        bar(what, (ours, load), Some((peer, load)), figure, (Better::Less, goal, 1.0))
    };
    let (clone, plain) = ((copies::CLONE, RANDWRITE_D1.name), (copies::PLAIN, RANDWRITE_D1.name));
    vec![
        less(
            "idle CPU of a chunkserver with 1,000 copysets, % of a core",
            idle::IDLE_COPYSETS,
            IDLE.name,
            idle::CORE_PERCENT,
            (5.0, 1.0),
        ),
        beside(
            "random writes while one of three disks takes 100 ms longer for each flush, p99.9",
            (tail::SLOW_DISK, tail::PLAIN),
            Figure::P999,
            2.0,
        ),
        beside(
            "random writes during checkpoints, p99",
            (tail::CHECKPOINTS, tail::PLAIN),
            Figure::P99,
            3.0,
        ),
        beside(
            "random writes during a rebuild, p99",
            (rebuild::REBUILD, rebuild::PLAIN),
            Figure::P99,
            3.0,
        ),
        less(
            "longest IO when a follower is killed, s",
            stalls::FOLLOWER,
            VERIFIED.name,
            stalls::LONGEST_S,
            (0.1, 0.05),
        ),
        less(
            "longest IO when a leader is killed, s",
            stalls::LEADER,
            VERIFIED.name,
            stalls::LONGEST_S,
            (2.0, 0.3),
        ),
        less(
            "longest IO when a leader hangs, s",
            stalls::HANG,
            VERIFIED.name,
            stalls::LONGEST_S,
            (4.0, 1.0),
        ),
        bar(
            "first random writes on a fresh clone, depth 1, IOPS",
            clone,
            Some(plain),
            Figure::Iops,
            (Better::More, 0.8, 1.0),
        ),
        less(
            "longest write while a snapshot is taken, depth 32, s",
            copies::SNAPSHOT,
            RANDWRITE_D32.name,
            copies::LONGEST_S,
            (0.2, 0.02),
        ),
    ]
}
