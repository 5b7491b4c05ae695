//! Decides when the MDS drains a failing or flapping disk by itself. Pure (ADR 0042).
//!
//! A drain adds each new replica before it removes the old one, so a wrong decision costs only the
//! copying. Invariants:
//! - A pool drains one such drive at a time. A drain that is stuck does not count.
//! - At least half of the disks of the pool must be healthy, because otherwise the errors probably
//!   have a common cause outside the disks.
//! - Every replica must have a healthy target disk, which does not become nearly full.

use crate::rebuild::ClusterView;
use ogee_common::id::ChunkserverId;
use ogee_mds_machine::chunkservers::rows::DiskRow;
use ogee_mds_machine::placement::rows::OutReason;
use std::collections::{BTreeMap, BTreeSet};

/// Why a disk should be drained, if it should. Flapping must have lasted for `timeout_ms`, and so
/// must a fault while the daemon `runs`. A disk whose daemon is down is not handled here: it is
/// marked out when its heartbeats stop.
pub fn reason_to_drain(
    row: &DiskRow,
    runs: bool,
    timeout_ms: u64,
    now_unix_ms: u64,
) -> Option<OutReason> {
    let is_stuck =
        runs && row.fault.is_some() && now_unix_ms.saturating_sub(row.fault_unix_ms) >= timeout_ms;
    if row.has_too_many_errors() || is_stuck || (row.is_failing() && !row.is_kept) {
        return Some(OutReason::Failing);
    }
    let lasted_ms = row.interruptions.last_unix_ms.saturating_sub(row.interruptions.first_unix_ms);
    (row.is_flapping(now_unix_ms) && lasted_ms >= timeout_ms).then_some(OutReason::Flapping)
}

/// Why a disk is not drained now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DrainObstacle {
    Maintenance,
    MostDisksUnwell,
    OtherDrain(ChunkserverId),
    NoRoom,
}

impl ClusterView {
    /// `None` if the disk may be marked out now, together with the other chunkservers of its drive.
    /// `unhealthy` has all disks that fail or flap.
    pub fn drain_obstacle(
        &self,
        id: ChunkserverId,
        unhealthy: &BTreeSet<ChunkserverId>,
    ) -> Option<DrainObstacle> {
        let own = self.chunkservers.get(&id)?;
        if own.in_maintenance {
            return Some(DrainObstacle::Maintenance);
        }
        let pool = || self.chunkservers.iter().filter(|(_, disk)| disk.pool == own.pool);
        let mut replicas = self.replicas_per_disk();
        let drive = self.drives.of(id);
        let is_well =
            |id: ChunkserverId| self.drives.of(id).iter().all(|it| !unhealthy.contains(it));
        let well = pool().filter(|(id, disk)| disk.up && !disk.out && is_well(**id));
        let mut rooms: BTreeMap<_, _> = well.map(|(id, disk)| (*id, disk.room)).collect();
        // Count the disks that are already drained as failing too. Otherwise a common cause could
        // drain one disk after another.
        let in_use = pool().filter(|(id, disk)| !disk.out || self.failing.contains(*id)).count();
        if 2 * rooms.len() < in_use && in_use > drive.len() {
            return Some(DrainObstacle::MostDisksUnwell);
        }
        // Detect another drain by its running moves, so that a drain that is stuck does not hold up
        // this one.
        for (copyset, row) in self.copysets.iter().filter(|(_, row)| Some(row.pool) == own.pool) {
            let removed = self.moves.get(copyset).and_then(|moving| moving.removed);
            if let Some(leaving) = self.to_replace(row).find(|r| Some(r.replica) == removed)
                && !drive.contains(&leaving.chunkserver)
            {
                return Some(DrainObstacle::OtherDrain(leaving.chunkserver));
            }
        }
        for (copyset, row) in &self.copysets {
            let on_drive = row.replicas.iter().find(|r| drive.contains(&r.chunkserver));
            let Some(leaving) = on_drive.filter(|_| Some(row.pool) == own.pool) else { continue };
            let bytes = self.replica_bytes.get(copyset).copied().unwrap_or(0);
            let after = rooms.iter().filter_map(|(to, room)| Some((*to, (*room)?.with(bytes))));
            let fitting = after.filter(|(to, room)| {
                self.may_hold(*to, row, Some(leaving))
                    && replicas.get(to).is_none_or(|count| *count < self.copysets_max.into())
                    && !room.is_nearly_full()
            });
            let Some((to, room)) = fitting.max_by_key(|(_, room)| room.free_bytes) else {
                return Some(DrainObstacle::NoRoom);
            };
            rooms.insert(to, Some(room));
            *replicas.entry(to).or_default() += 1;
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rebuild::CandidateDisk;
    use crate::room::DiskRoom;
    use ogee_common::id::{CopysetId, PoolId, ReplicaId};
    use ogee_mds_machine::chunkservers::rows::EventCount;
    use ogee_mds_machine::placement::rows::{CopysetRow, MoveRow, MoveState, ReplicaRow};

    /// Disks 1 to 3 hold two copysets of 30 bytes. Disk 4 is empty, in the zone of disk 1.
    fn view() -> ClusterView {
        let mut view = ClusterView { copysets_max: 16, ..ClusterView::default() };
        for n in 1..=4 {
            let disk = CandidateDisk {
                zone: (n % 3).to_string(),
                pool: Some(PoolId(1)),
                up: true,
                steady: true,
                out: false,
                in_maintenance: false,
                room: Some(DiskRoom { capacity_bytes: 100, free_bytes: 100, data_bytes: 0 }),
            };
            view.chunkservers.insert(ChunkserverId(n), disk);
        }
        for id in 1..=2 {
            let on = |n| ReplicaRow {
                replica: ReplicaId(u64::from(10 * id + n)),
                chunkserver: ChunkserverId(n),
                created: true,
            };
            let replicas = (1..=3).map(on).collect();
            let row = CopysetRow { pool: PoolId(1), conf_epoch: 1, replicas };
            view.copysets.push((CopysetId(id), row));
            view.replica_bytes.insert(CopysetId(id), 30);
        }
        view
    }

    /// For the first of the unhealthy disks.
    fn obstacle(view: &ClusterView, unhealthy: &[u32]) -> Option<DrainObstacle> {
        let all = unhealthy.iter().copied().map(ChunkserverId).collect();
        view.drain_obstacle(ChunkserverId(unhealthy[0]), &all)
    }

    #[test]
    fn a_disk_is_drained_only_if_all_its_replicas_fit_on_good_disks() {
        let mut view = view();
        assert_eq!(obstacle(&view, &[1]), None);
        assert_eq!(obstacle(&view, &[2]), Some(DrainObstacle::NoRoom), "the wrong zone");
        assert_eq!(obstacle(&view, &[1, 4]), Some(DrainObstacle::NoRoom));
        assert_eq!(obstacle(&view, &[1, 2, 3]), Some(DrainObstacle::MostDisksUnwell));
        view.replica_bytes.insert(CopysetId(2), 60);
        assert_eq!(obstacle(&view, &[1]), Some(DrainObstacle::NoRoom), "each alone would fit");
    }

    #[test]
    fn another_partition_of_a_failing_drive_is_no_place_for_its_replicas() {
        let mut view = view();
        assert_eq!(obstacle(&view, &[1]), None);
        view.drives =
            crate::drives::SharedDrives::new([1, 4].map(|n| (ChunkserverId(n), Some("a"))));
        assert_eq!(obstacle(&view, &[1]), Some(DrainObstacle::NoRoom));
        assert_eq!(obstacle(&view, &[4]), Some(DrainObstacle::NoRoom), "those of 1 must move too");
        let spare = view.chunkservers[&ChunkserverId(4)].clone();
        view.chunkservers.insert(ChunkserverId(5), spare);
        assert_eq!(obstacle(&view, &[4]), None);
    }

    #[test]
    fn a_drain_waits_for_maintenance_and_for_another_that_makes_progress() {
        let mut view = view();
        view.chunkservers.get_mut(&ChunkserverId(2)).unwrap().out = true;
        assert_eq!(obstacle(&view, &[1]), None);
        let removed = Some(ReplicaId(12));
        let moving = MoveRow { removed, added: None, state: MoveState::Adding, started_unix_ms: 0 };
        view.moves.insert(CopysetId(1), moving);
        assert_eq!(obstacle(&view, &[1]), Some(DrainObstacle::OtherDrain(ChunkserverId(2))));
        view.chunkservers.get_mut(&ChunkserverId(1)).unwrap().in_maintenance = true;
        assert_eq!(obstacle(&view, &[1]), Some(DrainObstacle::Maintenance));
    }

    #[test]
    fn drains_stop_when_half_of_the_disks_have_failed_one_after_the_other() {
        let mut view = view();
        let drained = CandidateDisk { out: true, ..view.chunkservers[&ChunkserverId(4)].clone() };
        view.chunkservers.extend((5..=7).map(|n| (ChunkserverId(n), drained.clone())));
        assert_eq!(obstacle(&view, &[1]), None, "an operator has retired them");
        view.failing.extend((5..=7).map(ChunkserverId));
        assert_eq!(obstacle(&view, &[1]), Some(DrainObstacle::MostDisksUnwell));
    }

    #[test]
    fn a_hang_and_flapping_must_last() {
        let hung = DiskRow { fault: Some(Default::default()), ..DiskRow::default() };
        assert_eq!(reason_to_drain(&hung, true, 100, 99), None);
        assert_eq!(reason_to_drain(&hung, true, 100, 100), Some(OutReason::Failing));
        assert_eq!(reason_to_drain(&hung, false, 100, 100), None);
        for (last_unix_ms, reason) in [(99, None), (100, Some(OutReason::Flapping))] {
            let interruptions = EventCount { count: 9, first_unix_ms: 0, last_unix_ms };
            let row = DiskRow { interruptions, ..DiskRow::default() };
            assert_eq!(reason_to_drain(&row, true, 100, 500), reason);
        }
    }
}
