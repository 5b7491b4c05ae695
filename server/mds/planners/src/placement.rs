//! Plans which chunkservers hold the replicas of each copyset in a pool. Pure; the leader calls it.
//!
//! Invariants: a copyset's replicas are in distinct zones. Each zone is used in proportion to its
//! disks, but at most once per copyset. Within a zone, copyset counts per disk differ by at most
//! one, and no disk exceeds its limit. Among equally loaded disks, the planner picks the one that
//! shares the fewest copysets with those already chosen. This widens the scatter (distinct partners
//! per disk), so many disks help to rebuild a lost one. The planner handles any number and size of
//! zones without retries.

use ogee_common::id::ChunkserverId;
use rand::SeedableRng as _;
use rand::rngs::SmallRng;
use rand::seq::SliceRandom as _;
use std::collections::BTreeMap;

/// Default copysets per chunkserver: the fewest that keep placement even, because Raft batches
/// entries per group. With 24, a 4 KiB write at depth 32 costs about 10 % more CPU.
pub(crate) const COPYSETS_PER_CHUNKSERVER_DEFAULT: u32 = 16;

/// Maximum replicas per copyset. Five survive two failures.
pub(crate) const REPLICAS_MAX: u32 = 5;

/// A disk that can hold replicas.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Disk {
    pub id: ChunkserverId,
    /// Its failure domain.
    pub zone: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum PlacementError {
    /// Each replica needs its own zone, but only `zones` have a chunkserver.
    #[error(
        "{replicas} replicas need {replicas} zones with chunkservers, there are {zones}; add chunkservers in other zones{}",
        if *zones == 2 { ", or for two hosts and an arbiter use --replicas 2" } else { "" }
    )]
    TooFewZones { zones: usize, replicas: u32 },
    /// The fullest chunkserver of the plan would exceed its copyset limit.
    #[error(
        "{needed} copysets on one chunkserver, at most {max} are allowed (copysets_per_chunkserver_max of the MDS); ask for fewer"
    )]
    TooManyCopysets { needed: usize, max: u32 },
    #[error("{0} replicas; 1 to {REPLICAS_MAX} are possible")]
    Replicas(u32),
}

pub fn default_copysets(disks: usize, replicas: u32) -> u32 {
    let disks = u32::try_from(disks).unwrap_or(u32::MAX);
    (disks.saturating_mul(COPYSETS_PER_CHUNKSERVER_DEFAULT) / replicas.max(1)).max(1)
}

/// Plans `copysets` copysets with `replicas` replicas each, at most `max` per disk. The first
/// chunkserver of a copyset is its preferred initial leader.
pub fn plan(
    disks: &[Disk],
    replicas: u32,
    copysets: u32,
    max: u32,
    seed: u64,
) -> Result<Vec<Vec<ChunkserverId>>, PlacementError> {
    if replicas == 0 || replicas > REPLICAS_MAX {
        return Err(PlacementError::Replicas(replicas));
    }
    let mut planner = Planner::new(disks, SmallRng::seed_from_u64(seed));
    if planner.zones.len() < replicas as usize {
        return Err(PlacementError::TooFewZones { zones: planner.zones.len(), replicas });
    }
    let sizes: Vec<usize> = planner.zones.iter().map(Vec::len).collect();
    let mut quotas = zone_quotas(&sizes, replicas as usize, copysets as usize);
    let plan =
        (0..copysets).map(|_| planner.next_copyset(replicas as usize, &mut quotas)).collect();
    let needed = planner.load.iter().copied().max().unwrap_or(0);
    if needed > max as usize {
        return Err(PlacementError::TooManyCopysets { needed, max });
    }
    Ok(plan)
}

/// How many copysets each zone takes part in: in proportion to its disks, at most `copysets` each,
/// `replicas * copysets` in all.
fn zone_quotas(sizes: &[usize], replicas: usize, copysets: usize) -> Vec<usize> {
    let mut slots = replicas * copysets;
    let mut disks: usize = sizes.iter().sum();
    let mut quotas: Vec<Option<usize>> = vec![None; sizes.len()];
    // If a zone's share would exceed one replica per copyset, it gets exactly one in every copyset,
    // and the other zones share the rest.
    while let Some(z) =
        (0..sizes.len()).find(|z| quotas[*z].is_none() && slots * sizes[*z] > copysets * disks)
    {
        quotas[z] = Some(copysets);
        slots -= copysets;
        disks -= sizes[z];
    }
    let mut open: Vec<usize> = (0..sizes.len()).filter(|z| quotas[*z].is_none()).collect();
    let mut left = slots;
    for z in &open {
        let share = slots * sizes[*z] / disks;
        quotas[*z] = Some(share);
        left -= share;
    }
    // Largest remainder first; a zone with remainder 0 is never reached, so no quota exceeds
    // `copysets`.
    open.sort_by_key(|z| std::cmp::Reverse(slots * sizes[*z] % disks));
    for z in open.iter().take(left) {
        quotas[*z] = quotas[*z].map(|q| q + 1);
    }
    quotas.into_iter().map(|q| q.unwrap_or(0)).collect()
}

struct Planner<'a> {
    disks: &'a [Disk],
    /// Positions of the disks of each zone.
    zones: Vec<Vec<usize>>,
    load: Vec<usize>,
    /// Copysets shared by two disks, `shared[a * disks + b]`.
    shared: Vec<u32>,
    random: SmallRng,
}

impl<'a> Planner<'a> {
    fn new(disks: &'a [Disk], random: SmallRng) -> Self {
        let mut zones: BTreeMap<&str, Vec<usize>> = BTreeMap::new();
        for (position, disk) in disks.iter().enumerate() {
            zones.entry(&disk.zone).or_default().push(position);
        }
        let zones = zones.into_values().collect();
        let n = disks.len();
        Self { disks, zones, load: vec![0; n], shared: vec![0; n * n], random }
    }

    fn next_copyset(&mut self, replicas: usize, quotas: &mut [usize]) -> Vec<ChunkserverId> {
        let mut order: Vec<usize> = (0..quotas.len()).collect();
        order.shuffle(&mut self.random);
        // Take the zones with the largest remaining quota, so that no quota exceeds the number of
        // copysets left to plan.
        order.sort_by_key(|z| std::cmp::Reverse(quotas[*z]));
        order.truncate(replicas);
        order.shuffle(&mut self.random);
        let mut chosen: Vec<usize> = Vec::with_capacity(replicas);
        for zone in order {
            quotas[zone] -= 1;
            let disk = self.pick(zone, &chosen);
            chosen.push(disk);
        }
        for a in &chosen {
            self.load[*a] += 1;
            for b in &chosen {
                self.shared[a * self.disks.len() + b] += 1;
            }
        }
        chosen.iter().map(|d| self.disks[*d].id).collect()
    }

    fn pick(&mut self, zone: usize, chosen: &[usize]) -> usize {
        let mut candidates = self.zones[zone].clone();
        candidates.shuffle(&mut self.random);
        let shared =
            |d: usize| chosen.iter().map(|c| self.shared[d * self.disks.len() + c]).sum::<u32>();
        let best = candidates.into_iter().min_by_key(|d| (self.load[*d], shared(*d)));
        best.expect("a zone has at least one disk")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeSet;

    fn disks(zones: &[usize]) -> Vec<Disk> {
        let zone_of = zones.iter().enumerate().flat_map(|(z, n)| std::iter::repeat_n(z, *n));
        zone_of
            .zip(1u32..)
            .map(|(z, id)| Disk { id: ChunkserverId(id), zone: format!("z{z}") })
            .collect()
    }

    fn loads(disks: &[Disk], plan: &[Vec<ChunkserverId>]) -> Vec<usize> {
        disks.iter().map(|d| plan.iter().filter(|c| c.contains(&d.id)).count()).collect()
    }

    fn spread(loads: &[usize]) -> usize {
        loads.iter().max().expect("disks") - loads.iter().min().expect("disks")
    }

    proptest! {
        #[test]
        fn replicas_lie_in_distinct_zones_and_zones_are_even_inside(
            zones in prop::collection::vec(1usize..8, 1..9),
            replicas in 1u32..=5,
            copysets in 1u32..80,
            seed: u64,
        ) {
            let disks = disks(&zones);
            let plan = match plan(&disks, replicas, copysets, 50, seed) {
                Ok(plan) => plan,
                Err(PlacementError::TooFewZones { zones: n, .. }) => {
                    prop_assert!(n < replicas as usize);
                    return Ok(());
                }
                Err(PlacementError::TooManyCopysets { needed, .. }) => {
                    prop_assert!(needed > 50 && copysets > 50);
                    return Ok(());
                }
                Err(other) => return Err(TestCaseError::fail(other.to_string())),
            };
            prop_assert_eq!(plan.len(), copysets as usize);
            let zone_of = |id: ChunkserverId| &disks[id.0 as usize - 1].zone;
            for copyset in &plan {
                let distinct: BTreeSet<_> = copyset.iter().map(|id| zone_of(*id)).collect();
                prop_assert_eq!(distinct.len(), replicas as usize);
            }
            let loads = loads(&disks, &plan);
            for z in 0..zones.len() {
                let zone = format!("z{z}");
                let inside: Vec<usize> =
                    disks.iter().zip(&loads).filter(|(d, _)| d.zone == zone).map(|(_, l)| *l).collect();
                prop_assert!(spread(&inside) <= 1, "zone {} of {:?}: {:?}", z, zones, inside);
            }
        }

        #[test]
        fn equal_zones_give_even_disks(
            zones in 3usize..8, per_zone in 1usize..8, copysets in 1u32..60, seed: u64,
        ) {
            let disks = disks(&vec![per_zone; zones]);
            if let Ok(plan) = plan(&disks, 3, copysets, 50, seed) {
                prop_assert!(spread(&loads(&disks, &plan)) <= 1);
            }
        }

        #[test]
        fn quotas_add_up_and_fit(
            sizes in prop::collection::vec(1usize..50, 3..10), replicas in 1usize..=3, copysets in 1usize..500,
        ) {
            let quotas = zone_quotas(&sizes, replicas, copysets);
            prop_assert_eq!(quotas.iter().sum::<usize>(), replicas * copysets);
            prop_assert!(quotas.iter().all(|q| *q <= copysets));
        }

        #[test]
        fn scatter_is_wide(zones in 3usize..6, per_zone in 3usize..8, seed: u64) {
            let disks = disks(&vec![per_zone; zones]);
            let copysets = default_copysets(disks.len(), 3);
            let plan = plan(&disks, 3, copysets, 50, seed).expect("a plan");
            for disk in &disks {
                let partners: BTreeSet<_> =
                    plan.iter().filter(|c| c.contains(&disk.id)).flatten().filter(|id| **id != disk.id).collect();
                let possible = (disks.len() - per_zone).min(2 * COPYSETS_PER_CHUNKSERVER_DEFAULT as usize);
                // Drawing 2 * 16 partners at random from 28 yields about 19 distinct ones.
                prop_assert!(partners.len() * 10 >= possible * 6, "{} of {possible} partners", partners.len());
            }
        }
    }

    #[test]
    fn a_dominant_zone_is_used_once_per_copyset() {
        let disks = disks(&[10, 1, 1]);
        let plan = plan(&disks, 3, 30, 30, 1).expect("a plan");
        assert_eq!(loads(&disks, &plan)[10..], [30, 30]);
    }

    #[test]
    fn impossible_wishes_are_refused() {
        assert_eq!(
            plan(&disks(&[5, 5]), 3, 1, 50, 1),
            Err(PlacementError::TooFewZones { zones: 2, replicas: 3 })
        );
        assert_eq!(
            plan(&disks(&[1, 1, 1]), 3, 51, 50, 1),
            Err(PlacementError::TooManyCopysets { needed: 51, max: 50 })
        );
        assert_eq!(plan(&disks(&[1, 1, 1]), 3, 51, 51, 1).map(|plan| plan.len()), Ok(51));
        assert_eq!(plan(&disks(&[1]), 0, 1, 50, 1), Err(PlacementError::Replicas(0)));
        assert_eq!(plan(&disks(&[1]), 6, 1, 50, 1), Err(PlacementError::Replicas(6)));
    }

    #[test]
    fn the_default_number_follows_the_disks() {
        assert_eq!(default_copysets(3, 3), 16);
        assert_eq!(default_copysets(1, 1), 16);
        assert_eq!(default_copysets(0, 3), 1);
    }
}
