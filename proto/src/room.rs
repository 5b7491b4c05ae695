//! Computes how much more data a pool can store, for status, listings, moves and restores.
//!
//! *Raw* bytes are those of the disks. *Usable* bytes are what volumes can store, after replicas
//! and reserves. Both count only disks that are in service, and count a file system once, however
//! many chunkservers share it. A pool that has lost a zone continues with fewer replicas, so the
//! remaining zones still have room as long as they are enough to accept writes.

use crate::mds::{Chunkserver, ChunkserverState, Pool};
use ogee_common::limits::BULK_RESERVE_FACTOR;
use std::collections::BTreeMap;

/// The space of one pool or of a whole cluster, in bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Capacity {
    /// What volumes could store if the disks were empty.
    pub usable_capacity_bytes: u64,
    /// What volumes can still write, provided that it spreads evenly within each zone.
    pub available_bytes: u64,
    /// The size of the disks.
    pub raw_capacity_bytes: u64,
    /// The free space on the disks, including their reserves.
    pub raw_free_bytes: u64,
}

impl Capacity {
    /// The space of all pools together. Disks whose pool does not exist count only as raw space.
    pub fn of_cluster(pools: &[Pool], disks: &[Chunkserver]) -> Self {
        Self::of(pools, &shares(disks.iter()))
    }

    fn of(pools: &[Pool], shares: &[DiskShare<'_>]) -> Self {
        let raw = |bytes: DiskBytes| {
            shares.iter().map(|share| share.of(bytes)).fold(0, u64::saturating_add)
        };
        let usable = |bytes: DiskBytes| {
            pools.iter().map(|pool| pool.replicated(shares, bytes)).fold(0, u64::saturating_add)
        };
        Self {
            usable_capacity_bytes: usable(|d| d.capacity_bytes.saturating_sub(d.reserve_bytes)),
            available_bytes: usable(|disk| free_above(1, disk)),
            raw_capacity_bytes: raw(|disk| disk.capacity_bytes),
            raw_free_bytes: raw(Chunkserver::free_bytes),
        }
    }
}

impl Chunkserver {
    /// Whether new data can go to it: it has reported its space, and is not out, down or failed.
    pub fn is_in_service(&self) -> bool {
        self.out.is_none() && self.free_bytes.is_some() && !self.is_down()
    }

    /// Whether it is known not to serve: it is silent, or its disk hangs or has failed.
    pub fn is_down(&self) -> bool {
        use ChunkserverState::{Down, Failed, Hung};
        matches!(self.state(), Down | Failed | Hung)
    }
}

/// Selects one figure of a disk.
type DiskBytes = fn(&Chunkserver) -> u64;

/// The free bytes of a disk beyond `reserves` times its reserve; 0 if the disk is full.
fn free_above(reserves: u64, disk: &Chunkserver) -> u64 {
    let above = disk.free_bytes().saturating_sub(disk.reserve_bytes.saturating_mul(reserves));
    if disk.full { 0 } else { above }
}

/// A chunkserver in service, which gets an equal part of its file system.
struct DiskShare<'a> {
    disk: &'a Chunkserver,
    /// The number of chunkservers on that file system; at least 1.
    sharers: u64,
}

impl DiskShare<'_> {
    fn of(&self, bytes: DiskBytes) -> u64 {
        bytes(self.disk) / self.sharers
    }
}

fn shares<'a>(disks: impl Iterator<Item = &'a Chunkserver>) -> Vec<DiskShare<'a>> {
    // A chunkserver that is down keeps its part while it has replicas, because they will catch up.
    let disks: Vec<_> = disks.filter(|disk| disk.is_in_service() || disk.copysets > 0).collect();
    let mut sharers = BTreeMap::<u64, u64>::new();
    for disk in disks.iter().filter(|disk| disk.file_system_id != 0) {
        *sharers.entry(disk.file_system_id).or_default() += 1;
    }
    let sharers_of = |disk: &Chunkserver| sharers.get(&disk.file_system_id).copied().unwrap_or(1);
    let in_service = disks.into_iter().filter(|disk| disk.is_in_service());
    in_service.map(|disk| DiskShare { disk, sharers: sharers_of(disk) }).collect()
}

impl Pool {
    /// Its space if no other pool grows. `disks` may include those of other pools.
    pub fn capacity(&self, disks: &[Chunkserver]) -> Capacity {
        Capacity::of(std::slice::from_ref(self), &self.own_shares(disks))
    }

    /// The part of [`Capacity::available_bytes`] that moves and restores may fill.
    pub fn bulk_room_bytes(&self, disks: &[Chunkserver]) -> u64 {
        self.replicated(&self.own_shares(disks), |disk| free_above(BULK_RESERVE_FACTOR, disk))
    }

    fn own_shares<'a>(&self, disks: &'a [Chunkserver]) -> Vec<DiskShare<'a>> {
        shares(disks.iter().filter(|disk| disk.pool == self.name))
    }

    /// How much data fits into these bytes of its disks, with each replica in another zone.
    fn replicated(&self, shares: &[DiskShare<'_>], bytes: DiskBytes) -> u64 {
        let mut zones = BTreeMap::<&str, u64>::new();
        for share in shares.iter().filter(|share| share.disk.pool == self.name) {
            *zones.entry(&share.disk.zone).or_default() += share.of(bytes);
        }
        let mut zones = Vec::from_iter(zones.into_values());
        zones.sort_unstable_by(|a, b| b.cmp(a));
        let replicas = zones.len().min(self.replicas as usize);
        // Writes need a majority, except that one of two replicas can continue alone.
        if self.replicas > 2 && 2 * replicas <= self.replicas as usize {
            return 0;
        }
        // A zone can hold at most one replica of each byte. So for every k, the zones other than
        // the k largest must have room for all but k replicas.
        let without =
            |largest: usize| zones[largest..].iter().sum::<u64>() / (replicas - largest) as u64;
        (0..replicas).map(without).min().unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mds::OutReason;

    fn pool(replicas: u32) -> Pool {
        Pool { replicas, ..Default::default() }
    }

    fn zones(free: &[u64]) -> Vec<Chunkserver> {
        let disk = |(zone, free_bytes): (usize, &u64)| Chunkserver {
            zone: zone.to_string(),
            capacity_bytes: 1000,
            free_bytes: Some(*free_bytes),
            reserve_bytes: 10,
            ..Default::default()
        };
        free.iter().enumerate().map(disk).collect()
    }

    fn available(replicas: u32, disks: &[Chunkserver]) -> u64 {
        pool(replicas).capacity(disks).available_bytes
    }

    #[test]
    fn a_large_zone_does_not_make_up_for_small_ones() {
        assert_eq!(available(3, &zones(&[20, 900, 900])), 10);
        assert_eq!(available(2, &zones(&[20, 900, 30])), 30);
        assert_eq!(available(3, &zones(&[40; 4])), 40);
        assert_eq!(available(1, &[]), 0);
    }

    #[test]
    fn disks_that_are_not_in_service_have_no_space() {
        for state in [ChunkserverState::Down, ChunkserverState::Failed, ChunkserverState::Hung] {
            let mut disks = zones(&[310; 4]);
            assert_eq!(available(3, &disks), 400);
            disks[0].set_state(state);
            let expected = Capacity {
                usable_capacity_bytes: 990,
                available_bytes: 300,
                raw_capacity_bytes: 3000,
                raw_free_bytes: 930,
            };
            assert_eq!(pool(3).capacity(&disks), expected);
            disks[1].set_out(OutReason::Lost);
            assert_eq!(available(3, &disks), 300, "two replicas accept writes");
            disks[2].set_state(state);
            assert_eq!(available(3, &disks), 0, "one does not");
        }
    }

    #[test]
    fn a_shared_file_system_counts_once() {
        let mut disks = zones(&[610; 4]);
        disks.iter_mut().for_each(|disk| disk.file_system_id = 7);
        disks[3].pool = "scratch".into();
        let pools = [pool(3), Pool { name: "scratch".into(), ..pool(1) }];
        let alone = pools.each_ref().map(|pool| pool.capacity(&disks).available_bytes);
        assert_eq!(alone, [200, 600]);
        let all = Capacity::of_cluster(&pools, &disks);
        assert_eq!((all.available_bytes, all.raw_capacity_bytes), (150 + 150, 1000));
    }

    #[test]
    fn a_dead_chunkserver_keeps_its_part_of_a_file_system_until_it_has_no_replicas() {
        let mut disks = zones(&[610; 3]);
        for disk in &mut disks {
            (disk.file_system_id, disk.copysets) = (7, 16);
        }
        assert_eq!(available(3, &disks), 200);
        disks[0].set_state(ChunkserverState::Down);
        assert_eq!(available(3, &disks), 200);
        disks[0].copysets = 0;
        assert_eq!(available(2, &disks), 300);
    }

    #[test]
    fn bulk_work_heeds_the_reserve_that_each_disk_has() {
        let mut disks = zones(&[200; 3]);
        assert_eq!(pool(3).bulk_room_bytes(&disks), 160);
        disks[0].reserve_bytes = u64::MAX;
        assert_eq!(pool(3).bulk_room_bytes(&disks), 0);
    }

    #[test]
    fn one_of_two_hosts_has_room_while_the_other_is_out() {
        let mut disks = zones(&[100, 200]);
        disks[0].set_out(OutReason::Silent);
        assert_eq!((available(2, &disks), pool(2).bulk_room_bytes(&disks)), (190, 160));
    }
}
