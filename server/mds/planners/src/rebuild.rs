//! Plans the moves that give each copyset as many good replicas as its pool wants. They replace
//! failed replicas and those on chunkservers that are out, add missing ones and remove surplus
//! ones, one at a time. Pure; the leader calls it once a second.
//!
//! A failed replica (damaged or missing on a working disk) is rebuilt in place, as a new replica on
//! the same chunkserver. The most degraded copysets come first and go to the least loaded targets.
//! A move is cancelled if its target goes away or fills up. Invariants:
//! - Any other replica moves only if its chunkserver is out, or if it shares a zone with another
//!   replica. The target is up, neither out nor in maintenance, in the same pool, below its copyset
//!   limit, and in a zone that no other replica of the copyset uses. It must have room for the
//!   replica, because all replicas on a full disk fall behind.
//! - A failing disk is a target only if no other disk can take the replica.
//! - A move starts only while a majority of the copyset's voters is up and healthy. After a
//!   failover, only the stale member is replaced.
//! - A replica that works is removed only if all others work too.
//! - At most [`MOVES_MAX`] moves run at once, [`MOVES_PER_TARGET_MAX`] per target, so that rebuilds
//!   do not starve guest IO. Moves that only remove a replica are counted separately.

use crate::room::DiskRoom;
use ogee_common::id::{ChunkserverId, CopysetId, PoolId, ReplicaId};
use ogee_mds_machine::placement::rows::{CopysetRow, MoveRow, MoveState, PoolRow, ReplicaRow};
use std::collections::{BTreeMap, HashMap, HashSet};

/// Maximum concurrent moves, cluster-wide.
const MOVES_MAX: usize = 16;
/// Maximum concurrent moves to one chunkserver.
const MOVES_PER_TARGET_MAX: usize = 2;

/// A chunkserver as a rebuild sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CandidateDisk {
    /// Its failure domain.
    pub zone: String,
    /// The pool it registered for, if that exists.
    pub pool: Option<PoolId>,
    /// It reported recently, with a healthy disk.
    pub up: bool,
    /// It has been up long enough to count as stable.
    pub steady: bool,
    pub out: bool,
    /// The chunkserver's host may stop at any moment, and is expected to come back.
    pub in_maintenance: bool,
    /// Unknown until its first heartbeat.
    pub room: Option<DiskRoom>,
}

/// The cluster state that the planners work on.
#[derive(Debug, Clone, Default)]
pub struct ClusterView {
    pub chunkservers: BTreeMap<ChunkserverId, CandidateDisk>,
    pub drives: crate::drives::SharedDrives,
    pub pools: BTreeMap<PoolId, PoolRow>,
    pub copysets: Vec<(CopysetId, CopysetRow)>,
    pub moves: HashMap<CopysetId, MoveRow>,
    /// Replicas that failed on chunkservers that are up.
    pub failed: HashSet<ReplicaId>,
    /// Members that have lost their vote in a failover. They catch up by themselves.
    pub stale: HashSet<ReplicaId>,
    /// Disks that are failing or hung, or that the MDS has marked out for that reason.
    pub failing: HashSet<ChunkserverId>,
    /// The chunkservers that hold a fallback of a salvaged copyset, which a new replica there would
    /// replace.
    pub fallbacks: HashSet<(CopysetId, ChunkserverId)>,
    /// Copysets that one chunkserver may hold.
    pub copysets_max: u32,
    /// Who leads each copyset, as far as known.
    pub leaders: HashMap<CopysetId, ChunkserverId>,
    /// Rebalancing is paused; rebuilds continue.
    pub rebalance_paused: bool,
    /// The size of one replica, for each copyset that has been measured.
    pub replica_bytes: HashMap<CopysetId, u64>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MoveAction {
    /// Begin to add a replica on `to`, in the place of `removed` if there is one.
    Start { copyset: CopysetId, conf_epoch: u64, removed: Option<ReplicaId>, to: ChunkserverId },
    /// Begin to remove a replica. If a removal is already running, remove this replica instead.
    Remove { copyset: CopysetId, conf_epoch: u64, removed: ReplicaId },
    /// Cancel the move that was adding this replica.
    Cancel { copyset: CopysetId, added: ReplicaId },
}

/// The replicas that a disk holds, and those that are being moved to it.
#[derive(Debug, Clone, Copy, Default)]
struct TargetLoad {
    /// Includes the replicas that are being moved to the disk.
    replicas: usize,
    moves: usize,
    incoming_bytes: u64,
}

impl TargetLoad {
    fn add(&mut self, bytes: u64) {
        self.replicas += 1;
        self.moves += 1;
        self.incoming_bytes += bytes;
    }
}

impl ClusterView {
    fn is_up(&self, id: ChunkserverId) -> bool {
        self.chunkservers.get(&id).is_some_and(|c| c.up)
    }

    fn is_out(&self, id: ChunkserverId) -> bool {
        self.chunkservers.get(&id).is_some_and(|c| c.out)
    }

    fn is_in_maintenance(&self, id: ChunkserverId) -> bool {
        self.chunkservers.get(&id).is_some_and(|c| c.in_maintenance)
    }

    /// The replicas that must be replaced: failed ones, and those on chunkservers that are out. If
    /// all replicas are healthy, it returns those that share a zone with an earlier replica, as
    /// happens when a disk changes its zone.
    pub(crate) fn to_replace<'a>(
        &'a self,
        row: &'a CopysetRow,
    ) -> impl Iterator<Item = &'a ReplicaRow> {
        let zone_of = |r: &ReplicaRow| self.chunkservers.get(&r.chunkserver).map(|c| &c.zone);
        let is_well = |r: &ReplicaRow| self.works(r) && !self.is_out(r.chunkserver);
        let is_misplaced = move |r: &ReplicaRow| {
            let mut earlier = row.replicas.iter().take_while(|other| *other != r);
            earlier.any(|other| zone_of(other) == zone_of(r))
                && !self.rebalance_paused
                && row.replicas.iter().all(is_well)
        };
        row.replicas.iter().filter(move |r| {
            self.is_out(r.chunkserver) || self.failed.contains(&r.replica) || is_misplaced(r)
        })
    }

    /// The number of replicas that the copyset's pool wants.
    pub fn wanted(&self, row: &CopysetRow) -> usize {
        self.pools.get(&row.pool).map_or(row.replicas.len(), |pool| pool.replicas as usize)
    }

    /// The number of new replicas that the copyset needs.
    pub fn missing(&self, row: &CopysetRow) -> usize {
        (self.wanted(row) + self.to_replace(row).count()).saturating_sub(row.replicas.len())
    }

    fn surplus(&self, row: &CopysetRow) -> usize {
        row.replicas.len().saturating_sub(self.wanted(row))
    }

    fn works(&self, replica: &ReplicaRow) -> bool {
        self.is_up(replica.chunkserver)
            && !self.failed.contains(&replica.replica)
            && !self.is_stale(replica)
    }

    fn is_stale(&self, replica: &ReplicaRow) -> bool {
        self.stale.contains(&replica.replica)
    }

    /// Whether a replica is stale after a failover, but is up again and need not be replaced.
    fn can_catch_up(&self, replica: &ReplicaRow) -> bool {
        self.is_stale(replica)
            && self.is_up(replica.chunkserver)
            && !self.is_out(replica.chunkserver)
            && !self.failed.contains(&replica.replica)
    }

    /// Whether most of a copyset's voters work.
    fn has_majority(&self, row: &CopysetRow) -> bool {
        2 * self.working(row) > row.replicas.iter().filter(|r| !self.is_stale(r)).count()
    }

    /// Number of healthy replicas on chunkservers that are up.
    pub fn working(&self, row: &CopysetRow) -> usize {
        row.replicas.iter().filter(|r| self.works(r)).count()
    }

    /// Whether a copyset has a replica that is missing, down, damaged, or being rebuilt in place.
    pub fn lacks_replicas(&self) -> bool {
        self.copysets.iter().any(|(id, row)| {
            let target = self.moves.get(id).and_then(MoveRow::target);
            self.working(row) < self.wanted(row)
                || row.replicas.iter().any(|r| Some(r.chunkserver) == target)
        })
    }

    /// Number of replicas to replace, add or remove, in copysets without a move.
    pub fn waiting(&self) -> usize {
        let without = self.copysets.iter().filter(|(id, _)| !self.moves.contains_key(id));
        without.map(|(_, row)| self.missing(row) + self.surplus(row)).sum()
    }

    /// How many of the waiting replicas have no disk to go to.
    pub fn stranded(&self) -> usize {
        let mut loads = self.disk_loads();
        // Ignore the running moves, so that replicas which only wait for a free move slot are not
        // counted.
        loads.values_mut().for_each(|load| (load.moves, load.incoming_bytes) = (0, 0));
        let without = self
            .copysets
            .iter()
            .filter(|(id, row)| !self.moves.contains_key(id) && self.surplus(row) == 0);
        let gaps = without.flat_map(|(id, row)| self.gaps(row).map(move |lost| (*id, row, lost)));
        gaps.filter(|(id, row, lost)| self.target(*id, row, *lost, &loads).is_none()).count()
    }

    /// One item for each new replica that the copyset needs: the replica that it replaces, if any.
    /// The most urgent come first.
    fn gaps<'a>(&'a self, row: &'a CopysetRow) -> impl Iterator<Item = Option<&'a ReplicaRow>> {
        let (drained, lost): (Vec<_>, Vec<_>) = self.to_replace(row).partition(|r| self.works(r));
        let absent = std::iter::repeat_n(None, self.wanted(row).saturating_sub(row.replicas.len()));
        lost.into_iter().map(Some).chain(absent).chain(drained.into_iter().map(Some))
    }

    /// The size of a replica, or 0 until it has been measured, so that a wrong estimate never holds
    /// up a rebuild.
    fn counted_bytes(&self, id: CopysetId) -> u64 {
        self.replica_bytes.get(&id).copied().unwrap_or(0)
    }

    fn disk_loads(&self) -> HashMap<ChunkserverId, TargetLoad> {
        let mut loads: HashMap<ChunkserverId, TargetLoad> = HashMap::new();
        for replica in self.copysets.iter().flat_map(|(_, row)| &row.replicas) {
            loads.entry(replica.chunkserver).or_default().replicas += 1;
        }
        for (copyset, moving) in &self.moves {
            if let Some(target) = moving.target() {
                loads.entry(target).or_default().add(self.counted_bytes(*copyset));
            }
        }
        loads
    }

    /// The moves to start or cancel now.
    pub fn plan(&self) -> Vec<MoveAction> {
        let mut actions = self.removals();
        let mut loads = self.disk_loads();
        for (copyset, row) in &self.copysets {
            let Some(moving) = self.moves.get(copyset) else { continue };
            let Some(added) = moving.added else { continue };
            let target = added.chunkserver;
            let room = self.chunkservers.get(&target).and_then(|c| c.room);
            // Cancel a move whose target is full or in maintenance, unless it is a rebuild in
            // place, which has nowhere else to go.
            let is_unfit = (room.is_some_and(|room| room.free_bytes == 0)
                || self.is_in_maintenance(target))
                && row.replicas.iter().all(|r| r.chunkserver != target);
            let is_unwanted = match moving.removed {
                None => row.replicas.len() >= self.wanted(row),
                // The replica to be replaced has come back. Catching up is faster than a full copy,
                // and the move would delay it.
                Some(removed) => row.replicas.iter().any(|r| {
                    r.replica == removed && r.chunkserver != target && self.can_catch_up(r)
                }),
            };
            if moving.state == MoveState::Adding
                && (!self.is_up(target) || self.is_out(target) || is_unfit || is_unwanted)
            {
                actions.push(MoveAction::Cancel { copyset: *copyset, added: added.replica });
            }
        }
        let mut wanting: Vec<&(CopysetId, CopysetRow)> =
            self.copysets.iter().filter(|(id, row)| self.wants(*id, row)).collect();
        wanting.sort_by_key(|(id, row)| {
            (self.working(row), std::cmp::Reverse(self.missing(row)), *id)
        });
        let mut moves = self.moves.values().filter(|moving| moving.added.is_some()).count();
        for &(copyset, ref row) in wanting {
            if moves >= MOVES_MAX {
                break;
            }
            let place = |lost| Some((lost, self.target(copyset, row, lost, &loads)?));
            let stale = row.replicas.iter().find(|r| self.is_stale(r));
            let mut gaps = self.gaps(row).filter(|lost| stale.is_none() || *lost == stale);
            let Some((lost, to)) = gaps.find_map(place) else { continue };
            loads.entry(to).or_default().add(self.counted_bytes(copyset));
            let conf_epoch = row.conf_epoch;
            let removed = lost.map(|r| r.replica);
            actions.push(MoveAction::Start { copyset, conf_epoch, removed, to });
            moves += 1;
        }
        actions
    }

    /// The removals to start now, and the running removals that should remove a different replica
    /// because that one has stopped working. Removals copy nothing, so they do not count against
    /// the limit on rebuilds.
    fn removals(&self) -> Vec<MoveAction> {
        let mut actions = vec![];
        let mut counts = self.replicas_per_disk();
        let running = self.moves.values().filter(|moving| moving.added.is_none()).count();
        for &(copyset, ref row) in &self.copysets {
            let is_due = match self.moves.get(&copyset) {
                None => self.surplus(row) > 0 && running + actions.len() < MOVES_MAX,
                Some(moving) => {
                    let is_named = |r: &ReplicaRow| Some(r.replica) == moving.removed;
                    moving.added.is_none()
                        && self.working(row) < row.replicas.len()
                        && row.replicas.iter().any(|r| is_named(r) && self.works(r))
                }
            };
            if !is_due || !self.has_majority(row) {
                continue;
            }
            let worst = row.replicas.iter().max_by_key(|r| {
                let on = r.chunkserver;
                let crowding = self.crowding(on, counts.get(&on).copied().unwrap_or(0));
                (
                    !self.works(r),
                    self.failing.contains(&on),
                    self.is_out(on) || self.is_in_maintenance(on),
                    crowding,
                    self.leaders.get(&copyset) != Some(&on),
                )
            });
            let Some(worst) = worst else { continue };
            counts.entry(worst.chunkserver).and_modify(|n| *n = n.saturating_sub(1));
            let conf_epoch = row.conf_epoch;
            actions.push(MoveAction::Remove { copyset, conf_epoch, removed: worst.replica });
        }
        actions
    }

    /// A sort key for a disk that holds `replicas` replicas: fewest per byte first, and nearly full
    /// disks last.
    pub(crate) fn crowding(&self, id: ChunkserverId, replicas: u64) -> (bool, u128) {
        let room = self.chunkservers.get(&id).and_then(|c| c.room);
        let capacity = u128::from(room.map_or(1, |room| room.capacity_bytes));
        (room.is_some_and(|room| room.is_nearly_full()), (u128::from(replicas) << 64) / capacity)
    }

    fn wants(&self, id: CopysetId, row: &CopysetRow) -> bool {
        !self.moves.contains_key(&id)
            && self.missing(row) > 0
            && self.surplus(row) == 0
            && self.has_majority(row)
    }

    fn target(
        &self,
        copyset: CopysetId,
        row: &CopysetRow,
        lost: Option<&ReplicaRow>,
        loads: &HashMap<ChunkserverId, TargetLoad>,
    ) -> Option<ChunkserverId> {
        let load = |id: ChunkserverId| loads.get(&id).copied().unwrap_or_default();
        let room = |id: ChunkserverId| self.chunkservers.get(&id).and_then(|c| c.room);
        if let Some(&ReplicaRow { replica, chunkserver: own, .. }) = lost
            && self.failed.contains(&replica)
            && self.is_up(own)
            && !self.is_out(own)
        {
            return (load(own).moves < MOVES_PER_TARGET_MAX).then_some(own);
        }
        let fits = |id: &ChunkserverId| {
            let bytes = load(*id).incoming_bytes + self.counted_bytes(copyset);
            self.may_hold(*id, row, lost)
                && load(*id).replicas < self.copysets_max as usize
                && room(*id).is_none_or(|room| room.can_take(bytes))
        };
        let (failing, good): (Vec<_>, Vec<_>) = self
            .chunkservers
            .keys()
            .copied()
            .filter(fits)
            .partition(|id| self.failing.contains(id));
        // Wait for a healthy disk that is busy with other moves, rather than use a failing one.
        let candidates = if good.is_empty() { failing } else { good };
        let candidates = candidates.into_iter().filter(|id| load(*id).moves < MOVES_PER_TARGET_MAX);
        candidates.min_by_key(|id| {
            (
                self.fallbacks.contains(&(copyset, *id)),
                self.crowding(*id, load(*id).replicas as u64 + 1),
                *id,
            )
        })
    }

    /// Whether a chunkserver could hold a new replica of a copyset, which replaces `lost` if that
    /// is given.
    pub(crate) fn may_hold(
        &self,
        id: ChunkserverId,
        row: &CopysetRow,
        lost: Option<&ReplicaRow>,
    ) -> bool {
        let Some(new) = self.chunkservers.get(&id) else { return false };
        let zone_of = |r: &ReplicaRow| self.chunkservers.get(&r.chunkserver).map(|c| &c.zone);
        let mut staying = row.replicas.iter().filter(|r| Some(*r) != lost);
        new.up
            && !new.out
            && !new.in_maintenance
            && new.pool == Some(row.pool)
            && row.replicas.iter().all(|r| r.chunkserver != id)
            && staying.all(|r| zone_of(r) != Some(&new.zone))
    }

    /// Whether the MDS may mark a silent chunkserver out on its own. Most of its pool must be up.
    /// Otherwise the network or the MDS is probably at fault, and mass moves would make it worse.
    pub fn may_give_up(&self, id: ChunkserverId) -> bool {
        let Some(own) = self.chunkservers.get(&id) else { return false };
        let same: Vec<&CandidateDisk> = self
            .chunkservers
            .values()
            .filter(|c| c.pool == own.pool && !c.out && (c.up || !c.in_maintenance))
            .collect();
        !own.in_maintenance && 2 * same.iter().filter(|c| c.up).count() > same.len()
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use ogee_common::limits::COPYSETS_PER_CHUNKSERVER_MAX;
    use proptest::prelude::*;
    use std::collections::BTreeSet;

    const POOL: PoolId = PoolId(1);

    fn candidate(zone: usize) -> CandidateDisk {
        CandidateDisk {
            zone: format!("z{zone}"),
            pool: Some(POOL),
            up: true,
            steady: true,
            out: false,
            in_maintenance: false,
            room: None,
        }
    }

    fn replica(copyset: u32, chunkserver: u32) -> ReplicaRow {
        let replica = ReplicaId(u64::from(copyset) * 100 + u64::from(chunkserver));
        ReplicaRow { replica, chunkserver: ChunkserverId(chunkserver), created: true }
    }

    fn copyset(id: u32, on: &[u32]) -> (CopysetId, CopysetRow) {
        let replicas = on.iter().map(|c| replica(id, *c)).collect();
        (CopysetId(id), CopysetRow { pool: POOL, conf_epoch: 1, replicas })
    }

    pub(crate) fn moving(copyset: u32, from: u32, to: u32) -> MoveRow {
        let removed = replica(copyset, from).replica;
        let added = replica(copyset, to);
        MoveRow {
            removed: Some(removed),
            added: Some(added),
            state: MoveState::Adding,
            started_unix_ms: 0,
        }
    }

    pub(crate) fn view(zones: &[usize], copysets: &[&[u32]]) -> ClusterView {
        let chunkservers =
            (1u32..).zip(zones).map(|(id, z)| (ChunkserverId(id), candidate(*z))).collect();
        let copysets = (1u32..).zip(copysets).map(|(id, on)| copyset(id, on)).collect();
        ClusterView {
            chunkservers,
            copysets,
            copysets_max: COPYSETS_PER_CHUNKSERVER_MAX,
            ..ClusterView::default()
        }
    }

    pub(crate) fn want(view: &mut ClusterView, replicas: u32, copysets_wanted: u32) {
        let copysets = u32::try_from(view.copysets.len()).expect("few");
        view.pools.insert(POOL, PoolRow { name: "p".into(), replicas, copysets, copysets_wanted });
    }

    fn change(view: &mut ClusterView, id: u32, change: impl FnOnce(&mut CandidateDisk)) {
        change(view.chunkservers.get_mut(&ChunkserverId(id)).expect("known"));
    }

    #[test]
    fn a_lost_disk_is_rebuilt_in_a_free_zone() {
        let mut s = view(&[0, 1, 2, 1], &[&[1, 2, 3]]);
        assert_eq!(s.plan(), vec![]);
        change(&mut s, 2, |c| c.up = false);
        assert_eq!(s.plan(), vec![], "silence alone moves nothing");
        change(&mut s, 2, |c| c.out = true);
        let copyset = CopysetId(1);
        let removed = Some(ReplicaId(102));
        let to = ChunkserverId(4);
        assert_eq!(s.plan(), vec![MoveAction::Start { copyset, conf_epoch: 1, removed, to }]);
        change(&mut s, 3, |c| c.up = false);
        assert_eq!(s.plan(), vec![], "no majority");
        change(&mut s, 3, |c| c.up = true);
        change(&mut s, 4, |c| c.zone = "z0".to_owned());
        assert_eq!(s.plan(), vec![], "two replicas in one zone");
    }

    #[test]
    fn a_failed_replica_is_rebuilt_in_its_place_while_the_others_are_a_majority() {
        let mut s = view(&[0, 1, 2], &[&[1, 2, 3]]);
        s.failed.insert(ReplicaId(102));
        let copyset = CopysetId(1);
        let removed = Some(ReplicaId(102));
        let to = ChunkserverId(2);
        assert_eq!(s.plan(), vec![MoveAction::Start { copyset, conf_epoch: 1, removed, to }]);
        assert_eq!(s.waiting(), 1);
        s.failed.insert(ReplicaId(103));
        assert_eq!(s.plan(), vec![], "two of three have failed: nobody can say what is right");
        s.failed.remove(&ReplicaId(103));
        change(&mut s, 1, |c| c.up = false);
        assert_eq!(s.plan(), vec![], "no majority");
        change(&mut s, 1, |c| c.up = true);
        change(&mut s, 2, |c| c.out = true);
        assert_eq!(s.plan(), vec![], "its place is given up and there is no other");
    }

    #[test]
    fn after_a_failover_only_the_stale_member_is_replaced_and_only_if_it_is_out() {
        let mut s = view(&[0, 1, 0, 1], &[&[1, 2]]);
        s.stale.insert(ReplicaId(102));
        change(&mut s, 1, |c| c.out = true);
        assert_eq!(s.plan(), []);
        change(&mut s, 2, |c| c.out = true);
        assert!(matches!(s.plan()[..], [MoveAction::Start { removed: Some(ReplicaId(102)), .. }]));
        want(&mut s, 1, 0);
        assert!(matches!(s.plan()[..], [MoveAction::Remove { removed: ReplicaId(102), .. }]));
        s.failed.insert(ReplicaId(101));
        assert_eq!(s.plan(), [], "a stale replica is no majority");
    }

    #[test]
    fn a_stale_disk_that_starts_after_its_neighbour_is_not_copied() {
        let mut s = view(&[0, 1, 0, 1], &[&[1, 2]]);
        s.stale.insert(ReplicaId(102));
        change(&mut s, 2, |c| c.out = true);
        let row = moving(1, 2, 4);
        let added = row.added.expect("a new replica").replica;
        s.moves.insert(CopysetId(1), row);
        assert_eq!(s.plan(), []);
        change(&mut s, 2, |c| c.out = false);
        assert_eq!(s.plan(), [MoveAction::Cancel { copyset: CopysetId(1), added }]);
    }

    #[test]
    fn a_move_onto_a_dead_target_is_given_up() {
        let mut s = view(&[0, 1, 2, 1], &[&[1, 2, 3]]);
        change(&mut s, 2, |c| c.out = true);
        let row = moving(1, 2, 4);
        let added = row.added.expect("a new replica");
        s.moves.insert(CopysetId(1), row.clone());
        assert_eq!(s.plan(), vec![]);
        change(&mut s, 4, |c| c.up = false);
        assert_eq!(
            s.plan(),
            vec![MoveAction::Cancel { copyset: CopysetId(1), added: added.replica }]
        );
        s.moves.insert(CopysetId(1), MoveRow { state: MoveState::Cancelling, ..row });
        assert_eq!(s.plan(), vec![]);
    }

    #[test]
    fn replicas_that_have_come_to_share_a_zone_move_apart() {
        let start = |removed, to| MoveAction::Start {
            copyset: CopysetId(1),
            conf_epoch: 1,
            removed: Some(ReplicaId(removed)),
            to: ChunkserverId(to),
        };
        let mut s = view(&[0, 0, 1, 1], &[&[1, 2, 3]]);
        assert_eq!((s.plan(), s.stranded()), (vec![], 1), "there are only two zones");
        change(&mut s, 4, |c| c.zone = "z2".into());
        assert_eq!(s.plan(), [start(102, 4)]);
        assert_eq!(ClusterView { rebalance_paused: true, ..s.clone() }.plan(), []);
        change(&mut s, 1, |c| c.up = false);
        assert_eq!(s.plan(), [], "the one that works must stay");
        change(&mut s, 1, |c| c.out = true);
        assert_eq!((s.plan(), s.waiting()), (vec![start(101, 4)], 1));
    }

    #[test]
    fn a_disk_in_maintenance_gets_no_replica_and_holds_up_no_other_rebuild() {
        let mut s = view(&[0, 1, 2, 1], &[&[1, 2, 3]]);
        change(&mut s, 4, |c| (c.in_maintenance, c.up) = (true, false));
        change(&mut s, 2, |c| c.up = false);
        assert!(s.may_give_up(ChunkserverId(2)) && !s.may_give_up(ChunkserverId(4)));
        change(&mut s, 2, |c| c.out = true);
        change(&mut s, 4, |c| c.up = true);
        assert_eq!(s.plan(), []);
        s.moves.insert(CopysetId(1), moving(1, 2, 4));
        assert!(matches!(s.plan()[..], [MoveAction::Cancel { .. }]));
    }

    #[test]
    fn a_failing_disk_is_the_last_to_get_a_replica_and_the_first_to_lose_one() {
        let targets = |s: &ClusterView| {
            Vec::from_iter(s.plan().into_iter().map(|action| match action {
                MoveAction::Start { to, .. } => to.0,
                other => panic!("{other:?}"),
            }))
        };
        let mut s = view(&[0, 1, 2, 1, 1], &[&[1, 2, 3], &[1, 2, 3], &[1, 2, 3]]);
        s.failing.insert(ChunkserverId(4));
        change(&mut s, 2, |c| c.out = true);
        assert_eq!(targets(&s), [5, 5], "the third waits");
        change(&mut s, 5, |c| c.up = false);
        assert_eq!(targets(&s), [4, 4]);

        let mut s = view(&[0, 1, 2], &[&[1, 2, 3]]);
        s.failing.insert(ChunkserverId(2));
        want(&mut s, 2, 0);
        assert!(matches!(s.plan()[..], [MoveAction::Remove { removed: ReplicaId(102), .. }]));
    }

    #[test]
    fn a_drain_never_fills_a_disk() {
        let mut s = view(&[0, 1, 2, 1], &[&[1, 2, 3], &[1, 2, 3]]);
        s.replica_bytes = HashMap::from([(CopysetId(1), 300), (CopysetId(2), 300)]);
        change(&mut s, 2, |c| c.out = true);
        let with_free = |s: &mut ClusterView, free_bytes| {
            let room = DiskRoom { capacity_bytes: 1000, free_bytes, data_bytes: 0 };
            change(s, 4, |c| c.room = Some(room));
            (s.plan().len(), s.stranded())
        };
        assert_eq!(with_free(&mut s, 700), (2, 0));
        assert_eq!(with_free(&mut s, 500), (1, 0), "the first takes the room of the second");
        assert_eq!(with_free(&mut s, 310), (0, 2), "a reserve stays free");
        s.moves.insert(CopysetId(1), moving(1, 2, 4));
        with_free(&mut s, 0);
        assert!(matches!(s.plan()[..], [MoveAction::Cancel { .. }]), "guests have filled it");
    }

    #[test]
    fn copysets_with_the_fewest_replicas_are_rebuilt_first() {
        // Disk 2 is only drained. Disk 4 is dead, and there are not enough turns for all.
        let mut s = view(&[0, 1, 2, 1, 1], &[&[1, 2, 3], &[1, 2, 3], &[1, 4, 3], &[1, 4, 3]]);
        change(&mut s, 2, |c| c.out = true);
        change(&mut s, 4, |c| (c.out, c.up) = (true, false));
        let copyset = |action: &MoveAction| match action {
            MoveAction::Start { copyset, .. }
            | MoveAction::Remove { copyset, .. }
            | MoveAction::Cancel { copyset, .. } => copyset.0,
        };
        assert_eq!(s.plan().iter().map(copyset).collect::<Vec<_>>(), [3, 4]);
    }

    #[test]
    fn a_copyset_gains_as_many_of_its_missing_replicas_as_can_be_placed() {
        let copyset = CopysetId(1);
        let mut s = view(&[0, 0, 1], &[&[1]]);
        want(&mut s, 3, 0);
        let to = ChunkserverId(3);
        assert_eq!(s.plan(), [MoveAction::Start { copyset, conf_epoch: 1, removed: None, to }]);
        s.moves.insert(copyset, MoveRow { removed: None, ..moving(1, 1, 3) });
        assert_eq!(s.plan(), []);
        want(&mut s, 1, 0);
        assert_eq!(s.plan(), [MoveAction::Cancel { copyset, added: ReplicaId(103) }]);
        let mut s = view(&[0, 0, 1], &[&[1, 3]]);
        want(&mut s, 3, 0);
        assert_eq!((s.plan(), s.waiting(), s.stranded()), (vec![], 1, 1));
    }

    #[test]
    fn a_copyset_loses_its_worst_replica() {
        let remove = |copyset, removed| MoveAction::Remove {
            copyset: CopysetId(copyset),
            conf_epoch: 1,
            removed: ReplicaId(removed),
        };
        let mut s = view(&[0, 1, 2], &[&[1, 2, 3], &[1, 2, 3]]);
        want(&mut s, 2, 0);
        assert_eq!(s.plan(), [remove(1, 103), remove(2, 202)], "disks stay even");
        s.moves.insert(CopysetId(1), MoveRow { added: None, ..moving(1, 3, 0) });
        change(&mut s, 1, |c| c.out = true);
        assert_eq!(s.plan(), [remove(2, 201)]);
        change(&mut s, 2, |c| c.up = false);
        assert_eq!(s.plan(), [remove(1, 102), remove(2, 202)], "the running removal too");
        change(&mut s, 3, |c| c.up = false);
        assert_eq!(s.plan(), [], "no majority");
    }

    #[test]
    fn one_silent_disk_is_given_up_and_half_of_them_are_not() {
        let mut s = view(&[0, 1, 2, 3], &[]);
        change(&mut s, 1, |c| c.up = false);
        assert!(s.may_give_up(ChunkserverId(1)));
        change(&mut s, 2, |c| c.up = false);
        assert!(!s.may_give_up(ChunkserverId(1)));
        change(&mut s, 2, |c| c.out = true);
        assert!(s.may_give_up(ChunkserverId(1)), "who is given up already does not count");
    }

    proptest! {
        /// Repeated planning moves every replica off a chunkserver that is out, if there is room.
        #[test]
        fn every_copyset_is_whole_in_the_end(
            per_zone in 1usize..4, zones in 4usize..7, copysets in 1u32..30, out in 1u32..4, seed: u64,
        ) {
            let places: Vec<usize> = (0..zones * per_zone).map(|i| i % zones).collect();
            let mut s = view(&places, &[]);
            let disks: Vec<_> = s.chunkservers.iter()
                .map(|(id, c)| crate::placement::Disk { id: *id, zone: c.zone.clone() }).collect();
            let Ok(plan) = crate::placement::plan(&disks, 3, copysets, COPYSETS_PER_CHUNKSERVER_MAX, seed) else { return Ok(()) };
            s.copysets = (1u32..).zip(&plan)
                .map(|(id, on)| copyset(id, &on.iter().map(|c| c.0).collect::<Vec<_>>())).collect();
            change(&mut s, out, |c| { c.out = true; c.up = false; });
            let mut next = 1_000_000u64;
            for _ in 0..400 {
                let actions = s.plan();
                let mut onto: HashMap<ChunkserverId, usize> = HashMap::new();
                for action in actions {
                    let MoveAction::Start { copyset, removed, to, .. } = action else { panic!("nothing went away") };
                    prop_assert!(s.chunkservers[&to].up && !s.chunkservers[&to].out);
                    let count = onto.entry(to).or_default();
                    *count += 1;
                    prop_assert!(*count <= MOVES_PER_TARGET_MAX);
                    let (_, row) = s.copysets.iter_mut().find(|(id, _)| *id == copyset).expect("known");
                    let place = row.replicas.iter_mut().find(|r| Some(r.replica) == removed).expect("a replica");
                    next += 1;
                    *place = ReplicaRow { replica: ReplicaId(next), chunkserver: to, created: true };
                    let zones: BTreeSet<&str> = row.replicas.iter().map(|r| &s.chunkservers[&r.chunkserver].zone[..]).collect();
                    prop_assert_eq!(zones.len(), 3);
                }
            }
            let full = s.chunkservers.values().filter(|c| !c.out).count() * COPYSETS_PER_CHUNKSERVER_MAX as usize;
            if (copysets as usize) * 3 * 2 < full {
                prop_assert!(s.copysets.iter().all(|(_, row)| s.missing(row) == 0));
            }
        }
    }
}
