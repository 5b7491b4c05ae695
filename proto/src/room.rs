//! How much more data a pool takes, before replication. Listings, moves and restores all ask here.
//!
//! A pool that has lost a zone goes on with fewer replicas, so the zones that are left have room.

use crate::mds::{Chunkserver, Pool};
use ogee_common::limits::BULK_RESERVE_FACTOR;
use std::collections::BTreeMap;

impl Pool {
    /// What fits into the free space of its disks. `disks` may include those of other pools.
    pub fn available_bytes(&self, disks: &[Chunkserver]) -> u64 {
        self.bytes_above(0, disks)
    }

    /// The part of [`Self::available_bytes`] that moves and restores may fill.
    pub fn bulk_room_bytes(&self, disks: &[Chunkserver]) -> u64 {
        self.bytes_above(BULK_RESERVE_FACTOR, disks)
    }

    /// What fits if each disk keeps so many times its reserve.
    fn bytes_above(&self, reserves: u64, disks: &[Chunkserver]) -> u64 {
        let mut zones = BTreeMap::<&str, u64>::new();
        for disk in disks.iter().filter(|disk| disk.pool == self.name && disk.out.is_none()) {
            if let Some(free_bytes) = disk.free_bytes {
                let kept_bytes = disk.reserve_bytes.saturating_mul(reserves);
                *zones.entry(&disk.zone).or_default() += free_bytes.saturating_sub(kept_bytes);
            }
        }
        let mut zones = Vec::from_iter(zones.into_values());
        zones.sort_unstable_by(|a, b| b.cmp(a));
        let replicas = zones.len().min(self.replicas as usize);
        // The largest zones take one replica each, so the others must take the rest.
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

    #[test]
    fn a_large_zone_does_not_make_up_for_small_ones() {
        assert_eq!(pool(3).available_bytes(&zones(&[10, 900, 900])), 10);
        assert_eq!(pool(2).available_bytes(&zones(&[10, 900, 20])), 30);
        assert_eq!(pool(3).available_bytes(&zones(&[30; 4])), 40);
        assert_eq!(pool(1).available_bytes(&[]), 0);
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
        assert_eq!((pool(2).available_bytes(&disks), pool(2).bulk_room_bytes(&disks)), (200, 160));
    }
}
