//! The features that a seed includes, and the cluster that they need.

use super::content::Layout;
use super::hypervisors::TAKEOVER_SECONDS;
use crate::cluster::{ClusterSpec, DEFAULT_POOL, Host, PoolSpec, SiteSpec};
use crate::runs::names_in;
use anyhow::Result;
use clap::ValueEnum;
use ogee_common::limits::{BACKUP_BLOCK_BYTES_MIN, CHUNK_BYTES};
use ogee_disk::SimulatedDevice;
use rand::RngExt;
use rand::rngs::StdRng;
use std::collections::BTreeSet;
use std::sync::Arc;

pub(super) const POOLS: [&str; 2] = [DEFAULT_POOL, "other"];

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub(super) enum Feature {
    /// Snapshots, rollbacks and resizes, which every seed has.
    Volumes,
    Clones,
    Trash,
    /// All VMs belong to a tenant.
    Tenant,
    Encryption,
    /// A second pool at each site.
    PoolMoves,
    /// A second site.
    Mirrors,
    Backups,
    /// Two gateways at each site, through which some guests attach their disks.
    Nvme,
    /// Corrupt pages, replaced disks, declared losses, and changes of the replica count.
    Hardware,
    /// The cluster's random faults.
    Faults,
    /// Slow disks and hanging processes, which widen the windows of races.
    Delays,
    /// A further VM, which three hypervisors restart automatically.
    Restarts,
    /// All pools compress their pages after a second.
    Compression,
    /// The disks of the default pool can fill up, and can have unreadable sectors.
    FullDisks,
}

/// Each feature, and the share of the seeds that have it.
const SHARES: [(Feature, f64); 15] = [
    (Feature::Volumes, 1.0),
    (Feature::Clones, 0.4),
    (Feature::Trash, 0.4),
    (Feature::Tenant, 0.4),
    (Feature::Encryption, 0.25),
    (Feature::PoolMoves, 0.65),
    (Feature::Mirrors, 0.55),
    (Feature::Backups, 0.4),
    (Feature::Nvme, 0.2),
    (Feature::Hardware, 0.25),
    (Feature::Faults, 0.5),
    (Feature::Delays, 0.5),
    (Feature::Restarts, 0.2),
    (Feature::Compression, 0.4),
    (Feature::FullDisks, 0.15),
];

/// The size of a disk with [`Feature::FullDisks`]. Guests use a small part of it.
const DEVICE_BYTES: u64 = 1 << 30;

/// What one seed tests.
#[derive(Debug, Clone)]
pub(super) struct Mix {
    features: BTreeSet<Feature>,
    pub(super) layout: Layout,
    /// Whether a move starts before nearly every action. The last second of a move is its most
    /// delicate part, so some seeds should have many of them.
    pub(super) keeps_moving: bool,
    /// Whether secondaries ask for a sync every second, and not only at their policy's interval.
    pub(super) syncs_often: bool,
    /// The share of the MDS's operations that stall between two steps, with [`Feature::Delays`].
    pub(super) stall_share: f64,
}

impl Mix {
    /// `OGEE_SIM_WITH` and `OGEE_SIM_WITHOUT` override the seed's choice of the features that they
    /// name, which focuses a search. Fails if one of them has an unknown name.
    pub(super) fn draw(rng: &mut StdRng) -> Result<Self> {
        let chosen = SHARES.into_iter().filter(|(_, share)| rng.random_bool(*share));
        let features = chosen.map(|(feature, _)| feature).collect();
        let stride = if rng.random_bool(0.3) { CHUNK_BYTES } else { BACKUP_BLOCK_BYTES_MIN };
        let sector_bytes = if rng.random_bool(0.15) { 4096 } else { 512 };
        let mut mix = Self {
            features,
            layout: Layout { stride_bytes: stride.into(), sector_bytes },
            keeps_moving: rng.random_bool(0.2),
            syncs_often: rng.random_bool(0.5),
            stall_share: [0.0, 0.1, 0.25, 0.4][rng.random_range(0..4)],
        };
        mix.adjust(&names_in("OGEE_SIM_WITH")?, &names_in("OGEE_SIM_WITHOUT")?);
        Ok(mix)
    }

    pub(super) fn adjust(&mut self, with: &[Feature], without: &[Feature]) {
        self.features.extend(with);
        self.features.retain(|feature| !without.contains(feature));
    }

    pub(super) fn has(&self, feature: Feature) -> bool {
        self.features.contains(&feature)
    }

    pub(super) fn sites(&self) -> usize {
        1 + usize::from(self.has(Feature::Mirrors))
    }

    pub(super) fn cluster(&self, rng: &mut StdRng) -> ClusterSpec {
        ClusterSpec {
            sites: [0, 100].into_iter().take(self.sites()).map(|at| self.site(at, rng)).collect(),
            has_local_reads: true,
            has_clock_drift: true,
            ..ClusterSpec::default()
        }
    }

    /// A site whose host numbers begin after `base`. Small sites are the most common, because the
    /// cost of a seed is proportional to its number of processes.
    fn site(&self, base: Host, rng: &mut StdRng) -> SiteSpec {
        let hosts = |first: Host, count: usize| Vec::from_iter((base + first..).take(count));
        let pools = POOLS.into_iter().zip([11, 15]).map(|(name, first)| {
            let is_for_hardware = self.has(Feature::Hardware) && name == DEFAULT_POOL;
            let choices: &[usize] = if is_for_hardware { &[2, 3, 3] } else { &[1, 1, 1, 1, 2, 3] };
            let replicas = choices[rng.random_range(0..choices.len())];
            let mut pool =
                PoolSpec::replicated_on(name, rng.random_range(1..=2), &hosts(first, replicas));
            if self.has(Feature::FullDisks) && name == DEFAULT_POOL {
                for disk in &mut pool.disks {
                    disk.device = Some(Arc::new(SimulatedDevice::new(DEVICE_BYTES)));
                    disk.capacity_bytes = None;
                }
            }
            pool
        });
        let pools = pools.take(1 + usize::from(self.has(Feature::PoolMoves))).collect();
        SiteSpec {
            workers: hosts(21, if rng.random_bool(0.2) { 2 } else { 1 }),
            gateways: hosts(25, if self.has(Feature::Nvme) { 2 } else { 0 }),
            takeover_seconds: if self.has(Feature::Restarts) { TAKEOVER_SECONDS } else { 60 },
            trash_hours: if self.has(Feature::Trash) { 24 } else { 0 },
            ..SiteSpec::new(&hosts(1, if rng.random_bool(0.2) { 3 } else { 1 }), pools)
        }
    }
}
