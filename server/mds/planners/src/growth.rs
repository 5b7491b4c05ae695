//! Plans new copysets for a pool that has gained disks, or whose operator wants more. Pure; the
//! leader calls it once a second if no move can start.
//!
//! Invariants: a pool gains copysets only when no replica is left to move. Rebalancing counts
//! replicas and not bytes, so new empty replicas on a new disk would keep existing data from moving
//! there. Unless the operator has set the number of copysets, half of each disk's copyset limit is
//! kept free for rebuilds.

use crate::placement::default_copysets;
use crate::rebuild::ClusterView;
use ogee_common::id::{ChunkserverId, PoolId};
use ogee_common::limits::REPLICAS_DEFAULT;
use ogee_mds_machine::placement::pools::PoolCommand;
use ogee_mds_machine::placement::rows::PoolRow;
use std::collections::HashMap;

/// Maximum new copysets per call.
const NEW_COPYSETS_MAX: u32 = 64;

/// How many copysets each pair of disks shares.
#[derive(Default)]
struct SharedCopysets(HashMap<(ChunkserverId, ChunkserverId), u32>);

impl SharedCopysets {
    fn add(&mut self, hosts: &[ChunkserverId]) {
        for pair in hosts.iter().flat_map(|a| hosts.iter().map(|b| (*a, *b))) {
            *self.0.entry(pair).or_default() += 1;
        }
    }

    fn between(&self, disk: ChunkserverId, others: &[ChunkserverId]) -> u32 {
        others.iter().filter_map(|other| self.0.get(&(disk, *other))).sum()
    }
}

/// Whether a pool's disks can hold more replicas of each copyset.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RoomForReplicas {
    Enough,
    /// The new replicas need `bytes` in all.
    Lacking {
        bytes: u64,
    },
    /// The answer depends on reports that this MDS leader has not received yet.
    Unknown,
}

impl ClusterView {
    /// Checks whether a pool has room for `replicas` replicas of each copyset, by simulating their
    /// placement: the largest first, each on the emptiest disk of a zone that its copyset does not
    /// use yet. If a copyset's size is unknown, it is estimated from the average replica on its
    /// disks.
    pub fn room_for_replicas(&self, pool: PoolId, replicas: usize) -> RoomForReplicas {
        let own = || self.chunkservers.values().filter(|c| c.pool == Some(pool) && !c.out);
        let mut disks: Vec<_> =
            own().filter(|c| c.up).filter_map(|c| Some((&c.zone, c.room?))).collect();
        let mut is_known = disks.len() == own().count();
        let counts = self.replicas_per_disk();
        let share = |id: ChunkserverId| {
            Some(self.chunkservers.get(&id)?.room?.data_bytes / counts[&id].max(1))
        };
        let mut growing = vec![];
        for (id, row) in &self.copysets {
            if row.pool == pool && row.replicas.len() < replicas {
                let counted = self.replica_bytes.get(id).copied();
                is_known &= counted.is_some();
                let guess = row.replicas.iter().filter_map(|r| share(r.chunkserver)).max();
                let Some(size) = counted.or(guess) else { return RoomForReplicas::Unknown };
                growing.push((size, &row.replicas));
            }
        }
        growing.sort_by_key(|(size, _)| std::cmp::Reverse(*size));
        let bytes = growing.iter().map(|(size, have)| size * (replicas - have.len()) as u64).sum();
        let refusal =
            if is_known { RoomForReplicas::Lacking { bytes } } else { RoomForReplicas::Unknown };
        for (size, members) in growing.into_iter().filter(|(size, _)| *size > 0) {
            let hosts = members.iter().filter_map(|r| self.chunkservers.get(&r.chunkserver));
            let mut zones: Vec<_> = hosts.map(|c| &c.zone).collect();
            for _ in members.len()..replicas {
                let fit = disks
                    .iter_mut()
                    .filter(|(zone, room)| !zones.contains(zone) && room.can_take(size));
                let Some((zone, room)) = fit.max_by_key(|(_, room)| room.free_bytes) else {
                    return refusal;
                };
                *room = room.with(size);
                zones.push(*zone);
            }
        }
        RoomForReplicas::Enough
    }

    /// The command that adds copysets to a pool, if one should gain some now.
    pub fn growth(&self) -> Option<PoolCommand> {
        if !self.moves.is_empty() {
            return None;
        }
        let grow = self.pools.iter().find_map(|(&pool, row)| {
            let copysets = Some(self.new_copysets(pool, row)).filter(|new| !new.is_empty())?;
            Some(PoolCommand::Grow { pool, present: row.copysets, copysets })
        });
        grow.filter(|_| self.next_transfer().is_none())
    }

    fn new_copysets(&self, pool: PoolId, row: &PoolRow) -> Vec<Vec<ChunkserverId>> {
        let disks = || self.chunkservers.iter().filter(|(_, c)| c.pool == Some(pool) && !c.out);
        // Copysets are never removed, so lowering the pool's replica count must not add any.
        let usual = default_copysets(disks().count(), row.replicas.max(REPLICAS_DEFAULT));
        let (wanted, limit) = match row.copysets_wanted {
            0 => (usual, self.copysets_max / 2),
            wanted => (wanted, self.copysets_max),
        };
        let mut plan = vec![];
        if wanted <= row.copysets || disks().any(|(_, c)| !c.steady) {
            return plan;
        }
        let mut counts = self.replicas_per_disk();
        let mut shared = SharedCopysets::default();
        for (_, copyset) in &self.copysets {
            shared.add(&copyset.replicas.iter().map(|r| r.chunkserver).collect::<Vec<_>>());
        }
        for _ in 0..(wanted - row.copysets).min(NEW_COPYSETS_MAX) {
            let mut hosts: Vec<ChunkserverId> = vec![];
            for _ in 0..row.replicas {
                let fit = disks().filter(|(id, disk)| {
                    disk.up
                        && counts[*id] < u64::from(limit)
                        && disk.room.is_some_and(|room| room.can_take(0))
                        && hosts.iter().all(|host| self.chunkservers[host].zone != disk.zone)
                });
                let best = fit.map(|(id, _)| *id).min_by_key(|id| {
                    (
                        self.failing.contains(id),
                        self.crowding(*id, counts[id] + 1),
                        shared.between(*id, &hosts),
                    )
                });
                let Some(best) = best else { return plan };
                *counts.entry(best).or_default() += 1;
                hosts.push(best);
            }
            shared.add(&hosts);
            plan.push(hosts);
        }
        plan
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rebuild::tests::{view, want};
    use crate::room::DiskRoom;

    /// The new replicas on each disk of a pool with three replicas.
    fn gains(zones: &[usize], copysets: &[&[u32]], copysets_wanted: u32) -> Vec<usize> {
        let mut s = view(zones, copysets);
        want(&mut s, 3, copysets_wanted);
        let room = DiskRoom { capacity_bytes: 1 << 40, free_bytes: 1 << 39, data_bytes: 0 };
        s.chunkservers.values_mut().for_each(|disk| disk.room = Some(room));
        let Some(PoolCommand::Grow { copysets, .. }) = s.growth() else { return vec![] };
        s.chunkservers.keys().map(|id| copysets.iter().filter(|c| c.contains(id)).count()).collect()
    }

    #[test]
    fn a_pool_gains_copysets_after_its_data_has_spread() {
        let zones = [0, 1, 2, 0, 1, 2];
        assert!(gains(&zones, &[&[1, 2, 3], &[1, 2, 3]], 0).is_empty());
        assert_eq!(gains(&zones, &[&[1, 2, 3], &[4, 5, 6]], 0), [15; 6]);
    }

    #[test]
    fn the_operators_number_holds() {
        let zones = [0, 1, 2, 0, 1, 2];
        assert!(gains(&zones, &[&[1, 2, 3]], 1).is_empty());
        assert_eq!(gains(&zones, &[&[1, 2, 3]], 2), [0, 0, 0, 1, 1, 1]);
    }

    #[test]
    fn the_disks_of_small_zones_keep_room_for_rebuilds() {
        assert_eq!(gains(&[0, 1, 2, 2, 2, 2, 2], &[], 0), [25, 25, 5, 5, 5, 5, 5]);
    }

    #[test]
    fn more_replicas_need_known_room_in_the_other_zones() {
        let mut s = view(&[0, 1, 2], &[&[1], &[1]]);
        let pool = s.copysets[0].1.pool;
        assert_eq!(s.room_for_replicas(pool, 2), RoomForReplicas::Unknown);
        for (disk, free_bytes) in s.chunkservers.values_mut().zip([800, 800, 150]) {
            disk.room = Some(DiskRoom { capacity_bytes: 1000, free_bytes, data_bytes: 200 });
        }
        assert_eq!(s.room_for_replicas(pool, 2), RoomForReplicas::Enough);
        assert_eq!(s.room_for_replicas(pool, 3), RoomForReplicas::Unknown);
        s.replica_bytes = s.copysets.iter().map(|(id, _)| (*id, 100)).collect();
        assert_eq!(s.room_for_replicas(pool, 3), RoomForReplicas::Lacking { bytes: 400 });
    }
}
