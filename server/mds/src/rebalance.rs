//! Plans replica moves so that each disk holds a share of its pool proportional to its capacity.
//! This fills new disks and relieves full ones. Pure; the leader calls it once a second if
//! [`ClusterScene::plan`] found nothing to rebuild.
//!
//! Invariants:
//! - A move starts only if every disk of the pool has been up for a while and every replica of the
//!   copyset is healthy. The old replica stays until the new one has joined.
//! - After a move the source is still at least as full as the target. So rebalancing converges and
//!   never oscillates.
//! - At most [`REBALANCE_MOVES_MAX`] moves run at once: they are not urgent and compete with
//!   guests.

use crate::machine::row::{CopysetRow, ReplicaRow};
use crate::rebuild::{ClusterScene, MoveAction};
use ogee_common::id::{ChunkserverId, CopysetId, PoolId, ReplicaId};
use std::cmp::Ordering;
use std::collections::{BTreeMap, HashMap, HashSet};

/// Maximum concurrent rebalancing moves, cluster-wide.
const REBALANCE_MOVES_MAX: usize = 2;
/// Maximum moves in a preview.
const PREVIEW_MAX: usize = 10_000;

/// The space usage of a disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct DiskRoom {
    /// Never 0.
    pub(crate) capacity_bytes: u64,
    /// Bytes that can still be allocated.
    pub(crate) free_bytes: u64,
    /// Bytes of all replicas on it.
    pub(crate) data_bytes: u64,
}

/// A planned rebalancing move.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Transfer {
    pub(crate) copyset: CopysetId,
    pub(crate) replica: ReplicaId,
    pub(crate) from: ChunkserverId,
    pub(crate) to: ChunkserverId,
    /// Estimated bytes to copy.
    pub(crate) bytes: u64,
}

/// A disk that may give or take replicas.
#[derive(Debug, Clone, Copy)]
struct DiskLoad {
    id: ChunkserverId,
    pool: PoolId,
    room: DiskRoom,
    /// Replicas that it will have when all moves have ended.
    replicas: u64,
    /// How many of those are still being copied here. The space that they need still shows as free.
    incoming: u64,
}

impl DiskLoad {
    /// Compares how full this disk is with `own` replicas and the other one with `others`.
    fn cmp(&self, own: u64, other: &Self, others: u64) -> Ordering {
        let (a, b) = (self.room.capacity_bytes, other.room.capacity_bytes);
        (u128::from(own) * u128::from(b)).cmp(&(u128::from(others) * u128::from(a)))
    }

    /// Estimated size of one replica. Chunks are spread evenly over copysets.
    fn replica_bytes(&self) -> u64 {
        self.room.data_bytes / self.replicas.max(1)
    }

    /// Whether one more replica of this size leaves 2 % of the disk free.
    fn has_room_for(&self, bytes: u64) -> bool {
        let taken = bytes.saturating_mul(self.incoming + 1);
        self.room.free_bytes.saturating_sub(taken) > self.room.capacity_bytes / 50
    }
}

impl ClusterScene {
    /// The next rebalancing move, if one should start now.
    pub(crate) fn rebalance(&self) -> Option<MoveAction> {
        if self.rebalance_paused || self.moves.len() >= REBALANCE_MOVES_MAX || self.waiting() > 0 {
            return None;
        }
        let Transfer { copyset, replica, to, .. } = self.next_transfer()?;
        let (_, row) = self.copysets.iter().find(|(id, _)| *id == copyset)?;
        Some(MoveAction::Start { copyset, conf_epoch: row.conf_epoch, removed: replica, to })
    }

    /// All moves that rebalancing would make if nothing else changed.
    pub(crate) fn rebalance_preview(&self) -> Vec<Transfer> {
        let mut then = self.clone();
        let mut transfers = vec![];
        while transfers.len() < PREVIEW_MAX
            && let Some(transfer) = then.next_transfer()
        {
            then.carry_out(&transfer);
            transfers.push(transfer);
        }
        transfers
    }

    /// Replicas on each disk when all moves have ended.
    pub(crate) fn replicas_per_disk(&self) -> BTreeMap<ChunkserverId, u64> {
        let mut counts: BTreeMap<ChunkserverId, u64> =
            self.chunkservers.keys().map(|id| (*id, 0)).collect();
        for (copyset, row) in &self.copysets {
            let moving = self.moves.get(copyset);
            for replica in &row.replicas {
                let place = match moving {
                    Some(moving) if moving.removed == replica.replica => moving.added.chunkserver,
                    _ => replica.chunkserver,
                };
                *counts.entry(place).or_default() += 1;
            }
        }
        counts
    }

    fn carry_out(&mut self, transfer: &Transfer) {
        let rows = self.copysets.iter_mut().filter(|(id, _)| *id == transfer.copyset);
        for replica in
            rows.flat_map(|(_, row)| &mut row.replicas).filter(|r| r.replica == transfer.replica)
        {
            replica.chunkserver = transfer.to;
        }
        for (id, freed, taken) in
            [(transfer.from, transfer.bytes, 0), (transfer.to, 0, transfer.bytes)]
        {
            if let Some(room) = self.chunkservers.get_mut(&id).and_then(|c| c.room.as_mut()) {
                room.free_bytes = (room.free_bytes + freed).saturating_sub(taken);
                room.data_bytes = (room.data_bytes + taken).saturating_sub(freed);
            }
        }
    }

    /// The disks of those pools whose chunkservers are all healthy.
    fn balanced_disks(&self) -> Vec<DiskLoad> {
        let counts = self.replicas_per_disk();
        let staying = || self.chunkservers.values().filter(|c| !c.out);
        let unclear: HashSet<Option<PoolId>> = staying()
            .filter(|c| !c.steady || !c.understands || c.room.is_none())
            .map(|c| c.pool)
            .collect();
        let known = self.chunkservers.iter().filter(|(_, c)| !c.out && !unclear.contains(&c.pool));
        let load = |(id, c): (&ChunkserverId, &crate::rebuild::CandidateDisk)| {
            let replicas = counts.get(id).copied().unwrap_or(0);
            let incoming =
                self.moves.values().filter(|m| m.added.chunkserver == *id).count() as u64;
            Some(DiskLoad { id: *id, pool: c.pool?, room: c.room?, replicas, incoming })
        };
        known.filter_map(load).collect()
    }

    fn next_transfer(&self) -> Option<Transfer> {
        let mut disks = self.balanced_disks();
        disks.sort_by(|a, b| a.cmp(a.replicas, b, b.replicas).then(a.id.cmp(&b.id)));
        let mut hosted: HashMap<ChunkserverId, Vec<(CopysetId, &CopysetRow, &ReplicaRow)>> =
            HashMap::new();
        for (id, row) in self.copysets.iter().filter(|(id, row)| self.may_move(*id, row)) {
            row.replicas
                .iter()
                .for_each(|r| hosted.entry(r.chunkserver).or_default().push((*id, row, r)));
        }
        // Move from the fullest disk to the emptiest one that can take a replica.
        for giver in disks.iter().rev() {
            let bytes = giver.replica_bytes();
            for taker in disks.iter().filter(|taker| taker.pool == giver.pool) {
                let after = taker.cmp(taker.replicas + 1, giver, giver.replicas.saturating_sub(1));
                let holds_most = taker.replicas >= u64::from(self.copysets_max);
                if after == Ordering::Greater || holds_most || !taker.has_room_for(bytes) {
                    continue;
                }
                let own = hosted.get(&giver.id).into_iter().flatten();
                let fits = own.filter(|(_, row, replica)| self.may_hold(taker.id, row, replica));
                // Prefer followers: moving the leader briefly pauses the copyset.
                let first =
                    fits.min_by_key(|(id, ..)| (self.leaders.get(id) == Some(&giver.id), *id));
                if let Some((copyset, _, replica)) = first {
                    return Some(Transfer {
                        copyset: *copyset,
                        replica: replica.replica,
                        from: giver.id,
                        to: taker.id,
                        bytes,
                    });
                }
            }
        }
        None
    }

    fn may_move(&self, id: CopysetId, row: &CopysetRow) -> bool {
        !self.moves.contains_key(&id)
            && self.working(row) == row.replicas.len()
            && self.to_replace(row).next().is_none()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::row::{MoveRow, MoveState};
    use crate::rebuild::CandidateDisk;
    use ogee_common::limits::COPYSETS_PER_CHUNKSERVER_MAX;
    use proptest::prelude::*;
    use std::collections::BTreeSet;

    const POOL: PoolId = PoolId(1);
    const TIB: u64 = 1 << 40;

    /// Builds a scene from disks as `(zone, TiB)` and copysets as lists of disks.
    fn scene(disks: &[(usize, u64)], copysets: &[Vec<u32>]) -> ClusterScene {
        let disk = |(zone, tib): &(usize, u64)| CandidateDisk {
            zone: format!("z{zone}"),
            pool: Some(POOL),
            up: true,
            steady: true,
            out: false,
            understands: true,
            room: Some(DiskRoom {
                capacity_bytes: tib * TIB,
                free_bytes: tib * TIB / 2,
                data_bytes: tib * TIB / 4,
            }),
        };
        let replica = |copyset: u32, on: &u32| ReplicaRow {
            replica: ReplicaId(u64::from(copyset) * 100 + u64::from(*on)),
            chunkserver: ChunkserverId(*on),
            created: true,
        };
        let copyset = |(id, on): (u32, &Vec<u32>)| {
            let replicas = on.iter().map(|on| replica(id, on)).collect();
            (CopysetId(id), CopysetRow { pool: POOL, conf_epoch: 1, replicas })
        };
        ClusterScene {
            chunkservers: (1u32..).zip(disks).map(|(id, d)| (ChunkserverId(id), disk(d))).collect(),
            copysets: (1u32..).zip(copysets).map(copyset).collect(),
            copysets_max: COPYSETS_PER_CHUNKSERVER_MAX,
            ..ClusterScene::default()
        }
    }

    fn counts(scene: &ClusterScene) -> Vec<u64> {
        scene.replicas_per_disk().into_values().collect()
    }

    fn after(mut scene: ClusterScene) -> Vec<u64> {
        for transfer in scene.rebalance_preview() {
            scene.carry_out(&transfer);
        }
        counts(&scene)
    }

    #[test]
    fn a_new_host_gets_its_share_and_a_larger_disk_gets_more() {
        let old = vec![vec![1, 2, 3]; 8];
        let grown = scene(&[(0, 1), (1, 1), (2, 1), (3, 1)], &old);
        assert_eq!(grown.rebalance_preview().len(), 6, "no more moves than needed");
        assert_eq!(after(grown), [6, 6, 6, 6]);
        assert_eq!(after(scene(&[(0, 1), (1, 1), (2, 1), (3, 3)], &old)), [6, 5, 5, 8]);
        assert_eq!(
            after(scene(&[(0, 1), (1, 1), (2, 1), (0, 1)], &old)),
            [4, 8, 8, 4],
            "only zone 0 has another disk"
        );
    }

    #[test]
    fn nothing_moves_while_anybody_is_in_trouble_or_an_operator_has_paused_it() {
        let grown = scene(&[(0, 1), (1, 1), (2, 1), (3, 1)], &vec![vec![1, 2, 3]; 8]);
        assert!(grown.rebalance().is_some());
        let with = |change: &dyn Fn(&mut ClusterScene)| {
            let mut scene = grown.clone();
            change(&mut scene);
            scene.rebalance()
        };
        let first = |s: &mut ClusterScene, change: fn(&mut CandidateDisk)| {
            change(s.chunkservers.get_mut(&ChunkserverId(1)).expect("known"))
        };
        assert_eq!(with(&|s| s.rebalance_paused = true), None);
        assert_eq!(with(&|s| first(s, |c| c.steady = false)), None, "one was silent a moment ago");
        assert_eq!(with(&|s| first(s, |c| c.out = true)), None, "what is lost is rebuilt first");
        assert_eq!(with(&|s| first(s, |c| c.understands = false)), None, "an older build");
        assert_eq!(
            with(
                &|s| s.failed = s.copysets.iter().map(|(_, row)| row.replicas[0].replica).collect()
            ),
            None
        );
        let full = DiskRoom { capacity_bytes: TIB, free_bytes: TIB / 50, data_bytes: 0 };
        let last = ChunkserverId(4);
        assert_eq!(
            with(&|s| s.chunkservers.get_mut(&last).expect("known").room = Some(full)),
            None,
            "no room there"
        );
    }

    #[test]
    fn a_replica_on_its_way_takes_room_already() {
        let mut grown = scene(&[(0, 1), (1, 1), (2, 1), (3, 1)], &vec![vec![1, 2, 3]; 8]);
        // Room for one replica and a half.
        let room = DiskRoom {
            capacity_bytes: TIB,
            free_bytes: TIB / 50 + TIB / 32 * 3 / 2,
            data_bytes: 0,
        };
        grown.chunkservers.get_mut(&ChunkserverId(4)).expect("known").room = Some(room);
        assert!(grown.rebalance().is_some());
        let added =
            ReplicaRow { replica: ReplicaId(9999), chunkserver: ChunkserverId(4), created: true };
        let row = MoveRow {
            removed: ReplicaId(101),
            added,
            state: MoveState::Adding,
            started_unix_ms: 0,
        };
        grown.moves.insert(CopysetId(1), row);
        assert_eq!(grown.rebalance(), None);
    }

    #[test]
    fn replicas_that_do_not_lead_go_first() {
        let mut grown = scene(&[(0, 1), (1, 1), (2, 1), (3, 1)], &vec![vec![1, 2, 3]; 3]);
        grown.leaders =
            (1..=3).zip([3, 3, 1]).map(|(id, on)| (CopysetId(id), ChunkserverId(on))).collect();
        let first = grown.next_transfer().expect("uneven");
        assert_eq!((first.copyset, first.from), (CopysetId(3), ChunkserverId(3)));
    }

    proptest! {
        /// Rebalancing converges and keeps replicas in distinct zones.
        #[test]
        fn moves_come_to_an_end_and_keep_zones_apart(
            disks in prop::collection::vec((0usize..5, 1u64..5), 3..12), copysets in 1usize..40, seed: u64,
        ) {
            let candidates: Vec<_> = (1u32..).zip(&disks)
                .map(|(id, (zone, _))| crate::placement::Disk { id: ChunkserverId(id), zone: format!("z{zone}") }).collect();
            let count = u32::try_from(copysets).expect("few");
            // The pool was created with only the first few disks.
            let first = candidates.len().div_ceil(2).max(3);
            let Ok(plan) = crate::placement::plan(&candidates[..first], 3, count, COPYSETS_PER_CHUNKSERVER_MAX, seed)
                else { return Ok(()) };
            let on: Vec<Vec<u32>> = plan.iter().map(|on| on.iter().map(|c| c.0).collect()).collect();
            let mut s = scene(&disks, &on);
            let moves = s.rebalance_preview();
            prop_assert!(moves.len() <= 3 * copysets, "{} moves of {} replicas", moves.len(), 3 * copysets);
            for transfer in &moves {
                s.carry_out(transfer);
                for (_, row) in &s.copysets {
                    let zones: BTreeSet<&str> = row.replicas.iter().map(|r| &s.chunkservers[&r.chunkserver].zone[..]).collect();
                    prop_assert_eq!(zones.len(), 3);
                }
            }
            prop_assert_eq!(s.next_transfer(), None);
        }
    }
}
