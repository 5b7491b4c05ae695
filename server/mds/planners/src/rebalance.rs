//! Plans replica moves so that every disk of a pool holds its share, by capacity, and so that a
//! nearly full disk gets room. Pure; the leader calls it once a second if no rebuild can start.
//!
//! Invariants:
//! - A move starts only while every disk of the pool has been up for a while, and every replica of
//!   the copyset is healthy. The old replica stays until the new one has joined.
//! - No move makes the reverse move worthwhile ([`DiskShare::should_give`]).
//! - At most [`REBALANCE_MOVES_MAX`] run at once, because guests need the disks more.

use crate::rebuild::{ClusterView, MoveAction};
use crate::room::{DiskRoom, NEARLY_FULL_PERCENT};
use ogee_common::id::{ChunkserverId, CopysetId, PoolId, ReplicaId};
use ogee_mds_machine::placement::rows::{CopysetRow, ReplicaRow};
use std::cmp::Ordering;
use std::collections::{BTreeMap, HashMap, HashSet};

/// Maximum concurrent rebalancing moves, cluster-wide.
const REBALANCE_MOVES_MAX: usize = 2;
/// Maximum moves in a preview.
const PREVIEW_MAX: usize = 10_000;
/// The hysteresis between the rules for giving and for taking a replica, in percent of a disk's
/// capacity. It keeps a replica from being moved back.
const MARGIN_PERCENT: u64 = 5;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Transfer {
    pub copyset: CopysetId,
    pub replica: ReplicaId,
    pub from: ChunkserverId,
    pub to: ChunkserverId,
    /// Estimated bytes to copy.
    pub bytes: u64,
}

/// A disk that may give or take replicas.
#[derive(Debug, Clone, Copy)]
struct DiskShare {
    id: ChunkserverId,
    pool: PoolId,
    room: DiskRoom,
    /// Replicas that it will have when all moves have ended.
    replicas: u64,
}

impl DiskShare {
    /// Compares replicas per byte of capacity: `own` replicas on this disk with `others` on the
    /// other disk.
    fn cmp(&self, own: u64, other: &Self, others: u64) -> Ordering {
        let a = self.room.capacity_bytes;
        let b = other.room.capacity_bytes;
        (u128::from(own) * u128::from(b)).cmp(&(u128::from(others) * u128::from(a)))
    }

    /// Whether moving a replica of this size to `target` improves things.
    ///
    /// If the target would be 80 % full or more, data never moves to a fuller disk, not even a
    /// slightly fuller one. Otherwise a series of small steps could bring back what a nearly full
    /// disk gave away. Equally full disks may exchange replicas, because they may share a file
    /// system.
    fn should_give(&self, bytes: u64, target: &Self) -> bool {
        let own = self.room.without(bytes);
        let other = target.room.with(bytes);
        if !target.room.can_take(bytes) {
            return false;
        }
        let has_gap = other.used_percent() + MARGIN_PERCENT <= own.used_percent();
        let relieves = self.room.is_nearly_full() && bytes > 0 && has_gap;
        let evens = target.cmp(target.replicas + 1, self, self.replicas.saturating_sub(1)).is_le();
        let crowds = other.used_percent() + MARGIN_PERCENT >= NEARLY_FULL_PERCENT
            && other.used_percent() > own.used_percent();
        relieves || evens && !crowds
    }
}

impl ClusterView {
    /// The next rebalancing move, if one should start now.
    pub fn rebalance(&self) -> Option<MoveAction> {
        if self.rebalance_paused || self.moves.len() >= REBALANCE_MOVES_MAX {
            return None;
        }
        let Transfer { copyset, replica, to, .. } = self.next_transfer()?;
        let (_, row) = self.copysets.iter().find(|(id, _)| *id == copyset)?;
        Some(MoveAction::Start { copyset, conf_epoch: row.conf_epoch, removed: Some(replica), to })
    }

    /// The moves that rebalancing would make if nothing else changed, up to `PREVIEW_MAX`.
    pub fn rebalance_preview(&self) -> Vec<Transfer> {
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
    pub fn replicas_per_disk(&self) -> BTreeMap<ChunkserverId, u64> {
        let mut counts: BTreeMap<ChunkserverId, u64> =
            self.chunkservers.keys().map(|id| (*id, 0)).collect();
        for (copyset, row) in &self.copysets {
            let after = self.moves.get(copyset).map(|moving| moving.members_after(row));
            for replica in after.as_ref().unwrap_or(&row.replicas) {
                *counts.entry(replica.chunkserver).or_default() += 1;
            }
        }
        counts
    }

    /// Returns a function that gives the size of one replica of a copyset. A copyset that has not
    /// been measured yet is assumed to be of average size.
    pub fn sizes(&self) -> impl Fn(CopysetId) -> u64 {
        let data: u64 =
            self.chunkservers.values().filter_map(|c| c.room).map(|r| r.data_bytes).sum();
        let replicas: usize = self.copysets.iter().map(|(_, row)| row.replicas.len()).sum();
        let average = data / replicas.max(1) as u64;
        move |id| self.replica_bytes.get(&id).copied().unwrap_or(average)
    }

    /// Whether rebalancing of some pool is on hold, because one of its disks is down or has just
    /// started.
    pub fn rebalance_waits(&self) -> bool {
        self.balanced_disks().len()
            < self.chunkservers.values().filter(|c| !c.out && c.pool.is_some()).count()
    }

    fn carry_out(&mut self, transfer: &Transfer) {
        let &Transfer { copyset, replica, from, to, bytes } = transfer;
        let rows = self.copysets.iter_mut().filter(|(id, _)| *id == copyset);
        for moved in rows.flat_map(|(_, row)| &mut row.replicas).filter(|r| r.replica == replica) {
            moved.chunkserver = to;
        }
        for (id, freed, taken) in [(from, bytes, 0), (to, 0, bytes)] {
            if let Some(room) = self.chunkservers.get_mut(&id).and_then(|c| c.room.as_mut()) {
                *room = room.without(freed).with(taken);
            }
        }
    }

    /// The disks of those pools whose chunkservers are all healthy.
    fn balanced_disks(&self) -> Vec<DiskShare> {
        let counts = self.replicas_per_disk();
        let staying = || self.chunkservers.values().filter(|c| !c.out);
        let unclear: HashSet<Option<PoolId>> =
            staying().filter(|c| !c.steady || c.room.is_none()).map(|c| c.pool).collect();
        let known = self.chunkservers.iter().filter(|(_, c)| !c.out && !unclear.contains(&c.pool));
        let sizes = self.sizes();
        let moving: Vec<_> =
            self.copysets.iter().filter(|(id, _)| self.moves.contains_key(id)).collect();
        let load = |(id, c): (&ChunkserverId, &crate::rebuild::CandidateDisk)| {
            let replicas = counts.get(id).copied().unwrap_or(0);
            // Count the running moves as done.
            let mut room = c.room?;
            for (copyset, row) in &moving {
                let step = &self.moves[copyset];
                let bytes = sizes(*copyset);
                if step.target() == Some(*id) {
                    room = room.with(bytes);
                }
                if row
                    .replicas
                    .iter()
                    .any(|r| Some(r.replica) == step.removed && r.chunkserver == *id)
                {
                    room = room.without(bytes);
                }
            }
            Some(DiskShare { id: *id, pool: c.pool?, room, replicas })
        };
        known.filter_map(load).collect()
    }

    pub(crate) fn next_transfer(&self) -> Option<Transfer> {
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
        let sizes = self.sizes();
        // Skip the disks that are receiving a replica. They look fuller than they are, because the
        // part that has already been copied is counted twice.
        let receives = |id| self.moves.values().any(|moving| moving.target() == Some(id));
        for source in disks.iter().rev().filter(|disk| !receives(disk.id)) {
            // The disks are sorted, so stop at the first one that is not emptier. A balanced pool
            // then does not need a check of every pair.
            let emptier = disks.iter().take_while(|target| {
                source.room.is_nearly_full()
                    || target
                        .cmp(target.replicas, source, source.replicas.saturating_sub(1))
                        .is_lt()
            });
            for target in emptier.filter(|target| target.pool == source.pool) {
                // Skip the target early if even a replica of one byte should not move there.
                let holds_most = target.replicas >= u64::from(self.copysets_max);
                if holds_most || self.failing.contains(&target.id) || !source.should_give(1, target)
                {
                    continue;
                }
                let own = hosted.get(&source.id).into_iter().flatten();
                let fits = own.filter(|(id, row, replica)| {
                    source.should_give(sizes(*id), target)
                        && self.may_hold(target.id, row, Some(replica))
                });
                // Prefer followers: moving the leader briefly pauses the copyset.
                let first =
                    fits.min_by_key(|(id, ..)| (self.leaders.get(id) == Some(&source.id), *id));
                if let Some(&(copyset, _, &ReplicaRow { replica, .. })) = first {
                    let from = source.id;
                    let to = target.id;
                    let bytes = sizes(copyset);
                    return Some(Transfer { copyset, replica, from, to, bytes });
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
    use crate::rebuild::CandidateDisk;
    use ogee_common::limits::COPYSETS_PER_CHUNKSERVER_MAX;
    use ogee_mds_machine::placement::rows::{MoveRow, MoveState};
    use proptest::prelude::*;
    use std::collections::BTreeSet;

    const POOL: PoolId = PoolId(1);
    const TIB: u64 = 1 << 40;

    /// Builds a view from disks as `(zone, TiB)` and copysets as lists of disks.
    fn view(disks: &[(usize, u64)], copysets: &[Vec<u32>]) -> ClusterView {
        let disk = |(zone, tib): &(usize, u64)| CandidateDisk {
            zone: format!("z{zone}"),
            pool: Some(POOL),
            up: true,
            steady: true,
            out: false,
            in_maintenance: false,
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
        ClusterView {
            chunkservers: (1u32..).zip(disks).map(|(id, d)| (ChunkserverId(id), disk(d))).collect(),
            copysets: (1u32..).zip(copysets).map(copyset).collect(),
            copysets_max: COPYSETS_PER_CHUNKSERVER_MAX,
            ..ClusterView::default()
        }
    }

    fn counts(view: &ClusterView) -> Vec<u64> {
        view.replicas_per_disk().into_values().collect()
    }

    #[test]
    fn nothing_is_balanced_onto_a_failing_disk() {
        let mut s = view(&[(0, 1), (1, 1), (2, 1), (3, 1)], &vec![vec![1, 2, 3]; 8]);
        assert!(s.rebalance().is_some());
        s.failing.insert(ChunkserverId(4));
        assert_eq!(s.rebalance(), None);
    }

    fn after(mut view: ClusterView) -> Vec<u64> {
        for transfer in view.rebalance_preview() {
            view.carry_out(&transfer);
        }
        counts(&view)
    }

    #[test]
    fn a_new_host_gets_its_share_and_a_larger_disk_gets_more() {
        let old = vec![vec![1, 2, 3]; 8];
        let grown = view(&[(0, 1), (1, 1), (2, 1), (3, 1)], &old);
        assert_eq!(grown.rebalance_preview().len(), 6, "no more moves than needed");
        assert_eq!(after(grown), [6, 6, 6, 6]);
        assert_eq!(after(view(&[(0, 1), (1, 1), (2, 1), (3, 3)], &old)), [6, 5, 5, 8]);
        assert_eq!(
            after(view(&[(0, 1), (1, 1), (2, 1), (0, 1)], &old)),
            [4, 8, 8, 4],
            "only zone 0 has another disk"
        );
    }

    #[test]
    fn nothing_moves_while_anybody_is_in_trouble_or_an_operator_has_paused_it() {
        let grown = view(&[(0, 1), (1, 1), (2, 1), (3, 1)], &vec![vec![1, 2, 3]; 8]);
        assert!(grown.rebalance().is_some());
        let with = |change: &dyn Fn(&mut ClusterView)| {
            let mut view = grown.clone();
            change(&mut view);
            view.rebalance()
        };
        let first = |s: &mut ClusterView, change: fn(&mut CandidateDisk)| {
            change(s.chunkservers.get_mut(&ChunkserverId(1)).expect("known"))
        };
        assert_eq!(with(&|s| s.rebalance_paused = true), None);
        assert_eq!(with(&|s| first(s, |c| c.steady = false)), None, "one was silent a moment ago");
        assert_eq!(with(&|s| first(s, |c| c.out = true)), None, "what is lost is rebuilt first");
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
    fn a_replica_with_nowhere_to_go_does_not_hold_up_the_others() {
        let copysets = [vec![vec![1, 2, 3]; 8], vec![vec![1, 2, 5]]].concat();
        let mut grown = view(&[(0, 1), (1, 1), (2, 1), (0, 1), (2, 1)], &copysets);
        grown.chunkservers.get_mut(&ChunkserverId(5)).expect("known").out = true;
        grown.copysets_max = 8;
        assert_eq!((grown.plan(), grown.stranded()), (vec![], 1));
        assert!(grown.rebalance().is_some());
    }

    #[test]
    fn a_replica_on_its_way_takes_room_already() {
        let mut grown = view(&[(0, 1), (1, 1), (2, 1), (3, 1)], &vec![vec![1, 2, 3]; 8]);
        // Room for one replica and a half.
        let room =
            DiskRoom { capacity_bytes: TIB, free_bytes: TIB / 5 + TIB / 32 * 3 / 2, data_bytes: 0 };
        grown.chunkservers.get_mut(&ChunkserverId(4)).expect("known").room = Some(room);
        assert!(grown.rebalance().is_some());
        let added =
            ReplicaRow { replica: ReplicaId(9999), chunkserver: ChunkserverId(4), created: true };
        let row = MoveRow {
            removed: Some(ReplicaId(101)),
            added: Some(added),
            state: MoveState::Adding,
            started_unix_ms: 0,
        };
        grown.moves.insert(CopysetId(1), row);
        assert_eq!(grown.rebalance(), None);
        assert!(!grown.lacks_replicas(), "the operator's limit holds");
        grown.moves.get_mut(&CopysetId(1)).expect("moving").added =
            Some(ReplicaRow { chunkserver: ChunkserverId(1), ..added });
        assert!(grown.lacks_replicas(), "but not for a rebuild in place");
    }

    #[test]
    fn a_nearly_full_disk_gives_replicas_away_and_does_not_get_them_back() {
        let spread = [vec![1, 2, 3], vec![1, 2, 4], vec![1, 3, 4], vec![2, 3, 4]];
        let mut even = view(&[(0, 1), (1, 1), (2, 1), (3, 1)], &[&spread[..]; 2].concat());
        assert_eq!(even.rebalance_preview(), []);
        // Other files have filled it to 92 %, and each replica takes 4 %.
        let room = DiskRoom { capacity_bytes: TIB, free_bytes: TIB / 12, data_bytes: TIB / 4 };
        even.chunkservers.get_mut(&ChunkserverId(1)).expect("known").room = Some(room);
        assert_eq!(after(even), [4, 7, 7, 6]);
    }

    #[test]
    fn replicas_that_do_not_lead_go_first() {
        let mut grown = view(&[(0, 1), (1, 1), (2, 1), (3, 1)], &vec![vec![1, 2, 3]; 3]);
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
            let mut s = view(&disks, &on);
            for (disk, byte) in s.chunkservers.values_mut().zip(seed.to_le_bytes()) {
                let room = disk.room.as_mut().expect("known");
                room.free_bytes = room.capacity_bytes / 512 * u64::from(byte);
            }
            let size = |id: CopysetId| (id, (seed.rotate_left(id.0) % 64) << 30);
            s.replica_bytes = s.copysets.iter().map(|(id, _)| size(*id)).collect();
            let moves = s.rebalance_preview();
            prop_assert!(moves.len() <= 6 * copysets, "{} moves of {} replicas", moves.len(), 3 * copysets);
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
