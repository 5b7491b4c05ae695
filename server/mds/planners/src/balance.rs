//! Plans leadership transfers so that every chunkserver leads its share of copysets, by capacity.
//! Pure; the MDS leader calls it once a second.
//!
//! Invariants:
//! - Leadership moves only to an *heir*: a replica that the health model considers fit to lead.
//! - After a transfer, the old leader's disk still leads at least as many copysets per byte as the
//!   new leader's, so balancing converges. A leader that is out, slow or badly connected hands over
//!   regardless of the balance.
//! - At most [`HAND_OVERS_MAX`] transfers run at once, because each briefly pauses its copyset.

use ogee_common::id::{ChunkserverId, CopysetId, ReplicaId};
use ogee_mds_machine::placement::rows::ReplicaRow;
use std::collections::HashMap;

/// Maximum number of leadership transfers requested at once, cluster-wide.
pub(crate) const HAND_OVERS_MAX: usize = 2;

#[derive(Debug, Clone)]
pub struct LedCopyset {
    pub copyset: CopysetId,
    pub leader: ChunkserverId,
    /// The replicas that could take over now.
    pub heirs: Vec<ReplicaRow>,
    /// The leader must hand over, even if that makes the balance worse.
    pub must_leave: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HandOver {
    pub copyset: CopysetId,
    pub from: ChunkserverId,
    pub to: ReplicaId,
}

/// Plans the next transfers. `capacities` has the size of each disk in bytes.
pub fn plan(copysets: &[LedCopyset], capacities: &HashMap<ChunkserverId, u64>) -> Vec<HandOver> {
    let mut leads: HashMap<ChunkserverId, usize> = HashMap::new();
    for led in copysets {
        *leads.entry(led.leader).or_default() += 1;
    }
    let mut orders: Vec<HandOver> = vec![];
    while orders.len() < HAND_OVERS_MAX {
        let of = |id: ChunkserverId| leads.get(&id).copied().unwrap_or(0);
        let density = |id, leads: usize| {
            ((leads as u128) << 64)
                / u128::from(capacities.get(&id).map_or(1, |bytes| *bytes).max(1))
        };
        let gain = |led: &LedCopyset, to| match led.must_leave {
            true => Some(u128::MAX),
            false => density(led.leader, of(led.leader) - 1).checked_sub(density(to, of(to) + 1)),
        };
        let busy: Vec<CopysetId> = orders.iter().map(|o| o.copyset).collect();
        let open = copysets.iter().filter(|led| !busy.contains(&led.copyset));
        let choices = open.flat_map(|led| led.heirs.iter().map(move |heir| (led, heir)));
        let best = choices
            .filter_map(|(led, heir)| Some((gain(led, heir.chunkserver)?, led, heir)))
            .max_by_key(|(gain, led, heir)| {
                (*gain, std::cmp::Reverse((of(heir.chunkserver), led.copyset, heir.replica)))
            });
        let Some((_, led, heir)) = best else { break };
        orders.push(HandOver { copyset: led.copyset, from: led.leader, to: heir.replica });
        *leads.entry(led.leader).or_default() -= 1;
        *leads.entry(heir.chunkserver).or_default() += 1;
    }
    orders
}

#[cfg(test)]
mod tests {
    use super::*;
    use ogee_common::id::PoolId;
    use ogee_mds_machine::placement::rows::CopysetRow;
    use proptest::prelude::*;

    fn row(copyset: u32, on: &[u32]) -> CopysetRow {
        let replica = |c: &u32| ReplicaRow {
            replica: ReplicaId(u64::from(copyset) * 100 + u64::from(*c)),
            chunkserver: ChunkserverId(*c),
            created: true,
        };
        CopysetRow { pool: PoolId(1), conf_epoch: 1, replicas: on.iter().map(replica).collect() }
    }

    fn led(copyset: u32, row: &CopysetRow, leader: u32) -> LedCopyset {
        let copyset = CopysetId(copyset);
        let leader = ChunkserverId(leader);
        let heirs = row.replicas.iter().filter(|r| r.chunkserver != leader).copied().collect();
        LedCopyset { copyset, leader, heirs, must_leave: false }
    }

    fn equal(all: impl IntoIterator<Item = u32>) -> HashMap<ChunkserverId, u64> {
        all.into_iter().map(|id| (ChunkserverId(id), 1 << 40)).collect()
    }

    #[test]
    fn a_disk_of_twice_the_size_leads_twice_as_many() {
        let rows: Vec<CopysetRow> = (1..=8).map(|c| row(c, &[1, 2, 3])).collect();
        let now: Vec<_> = (1..)
            .zip(&rows)
            .zip([1, 1, 1, 2, 2, 2, 3, 3])
            .map(|((c, r), l)| led(c, r, l))
            .collect();
        let mut sizes = equal(1..=3);
        assert_eq!(plan(&now, &sizes), []);
        sizes.insert(ChunkserverId(3), 2 << 40);
        let heirs: Vec<u64> = plan(&now, &sizes).iter().map(|o| o.to.0 % 100).collect();
        assert_eq!(heirs, [3, 3]);
    }

    #[test]
    fn an_even_spread_stays_unless_a_leader_must_leave() {
        let r = row(1, &[1, 2, 3]);
        let other = row(2, &[1, 2, 3]);
        let both = |first: LedCopyset| plan(&[first, led(2, &other, 1)], &equal(1..=3));
        assert_eq!(both(led(1, &r, 1)).len(), 1, "one of two goes");
        assert_eq!(both(led(1, &r, 2)), vec![], "one each is even");
        assert_eq!(both(LedCopyset { must_leave: true, ..led(1, &r, 2) })[0].to, ReplicaId(103));
    }

    proptest! {
        /// If every chunkserver hosts every copyset, leader counts converge to within one.
        #[test]
        fn it_becomes_even_and_then_stays(servers in 3u32..6, copysets in 1u32..40, seeds in prop::collection::vec(0u32..100, 40)) {
            let all: Vec<u32> = (1..=servers).collect();
            let rows: Vec<CopysetRow> = (1..=copysets).map(|c| row(c, &all)).collect();
            let mut leaders: Vec<u32> = seeds.iter().take(copysets as usize).map(|s| s % servers + 1).collect();
            for _ in 0..60 {
                let now: Vec<LedCopyset> =
                    (1u32..).zip(&rows).zip(&leaders).map(|((c, r), l)| led(c, r, *l)).collect();
                let orders = plan(&now, &equal(1..=servers));
                prop_assert!(orders.len() <= HAND_OVERS_MAX);
                for order in orders {
                    let at = order.copyset.0 as usize - 1;
                    let heir = rows[at].replicas.iter().find(|r| r.replica == order.to).expect("a replica");
                    prop_assert_eq!(order.from.0, leaders[at]);
                    leaders[at] = heir.chunkserver.0;
                }
            }
            let counts: Vec<usize> = all.iter().map(|s| leaders.iter().filter(|l| *l == s).count()).collect();
            let least = counts.iter().min().expect("some");
            let most = counts.iter().max().expect("some");
            prop_assert!(most - least <= 1, "{:?}", counts);
        }
    }
}
