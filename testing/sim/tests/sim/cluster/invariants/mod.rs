//! What must hold in every world, one file each.
//!
//! | invariant | source | file |
//! | --- | --- | --- |
//! | the history is explained: linearizable sectors, fences, durable acknowledgements over power cuts, exact snapshots, forks | promises in `testing/history/src` | `../history.rs` |
//! | one leader per term and group | Raft, election safety | `one_leader.rs` |
//! | what is applied at an index is the same on all replicas and for ever | Raft, state machine safety | `committed.rs` |
//! | an entry is applied only after a majority has flushed it | Raft, commit rule | `flushed.rs` |
//! | no replica that votes in its group is deleted, unless it is damaged | `docs/internals/invariants.md`, "unknown is not garbage" | `needed.rs` |
//! | replicas are equal at the end | `server/chunkserver/src/store/mod.rs` | compared by the administrator (`testing/torture/src/replicas.rs`) |
//! | a process ends only for a reason; none panics | STYLE | `../hosts.rs` |

pub(crate) mod committed;
pub(crate) mod flushed;
pub(crate) mod needed;
pub(crate) mod one_leader;

use anyhow::Result;
use ogee_common::sim::SimEvent;
use std::sync::atomic::{AtomicU64, Ordering};

/// Reads that followers have served in this process, which runs one world.
pub(crate) static FOLLOWER_READS: AtomicU64 = AtomicU64::new(0);

/// Those that look at every event.
#[derive(Debug, Default)]
pub(crate) struct Invariants {
    leaders: one_leader::OneLeader,
    committed: committed::Committed,
    flushed: flushed::Flushed,
    needed: needed::Needed,
}

impl Invariants {
    /// Looks at an event.
    ///
    /// # Errors
    /// The violation.
    pub(crate) fn record(&mut self, event: SimEvent) -> Result<()> {
        if matches!(event, SimEvent::FollowerRead { .. }) {
            FOLLOWER_READS.fetch_add(1, Ordering::Relaxed);
        }
        self.leaders.record(event)?;
        self.committed.record(event)?;
        self.flushed.record(event)?;
        self.needed.record(event)
    }

    /// The majority of a group is declared lost: the survivor's log is its past now.
    pub(crate) fn salvage(&mut self, group: u64) {
        self.committed.forget(group);
        self.flushed.salvage(group);
    }

    /// Like [`Invariants::salvage`], for a survivor that has every committed entry.
    pub(crate) fn salvage_without_loss(&mut self, group: u64) {
        self.flushed.salvage(group);
    }

    /// The disks of all replicas of a group were exchanged: it has another past now.
    pub(crate) fn forget(&mut self, group: u64) {
        self.leaders.forget(group);
        self.committed.forget(group);
    }
}

/// An event, for the trace.
pub(crate) fn parts(event: &SimEvent) -> [u64; 4] {
    match *event {
        SimEvent::Leads { group, term, replica } => [1, group, term, replica],
        SimEvent::Members { group, index, voters } => [
            2,
            group,
            index,
            voters.iter().flatten().fold(0_u64, |all, v| all.wrapping_mul(31).wrapping_add(*v)),
        ],
        SimEvent::Deleted { group, replica, damaged } => [3, group, replica, damaged.into()],
        SimEvent::Flushed { group, term, index, .. } => [4, group, term, index],
        SimEvent::MembersAppended { group, term, index, .. } => [5, group, term, index],
        SimEvent::Committed { group, term, index, .. } => [6, group, term, index],
        SimEvent::Hold { is_confirmed } => [20, is_confirmed.into(), 0, 0],
        SimEvent::FollowerRead { group } => [7, group, 0, 0],
        SimEvent::Applied { group, index, term, crc, replica } => {
            [group, index, (term << 32) | u64::from(crc), replica]
        }
    }
}
