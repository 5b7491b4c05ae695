//! Plans leadership transfers so that every chunkserver leads its share of copysets, by capacity.
//! Pure; the MDS leader calls it once a second.
//!
//! Invariants:
//! - Leadership moves only if all replicas have been up for a while, no move is in progress, and
//!   the target has nearly caught up.
//! - Afterwards the source still leads at least as many per byte as the target, so balancing
//!   converges. A chunkserver that is out or slow hands over every copyset that it leads.
//! - At most [`HAND_OVERS_MAX`] transfers run at once, because each briefly pauses its copyset.

use crate::machine::row::CopysetRow;
use ogee_common::id::{ChunkserverId, CopysetId, ReplicaId};
use std::collections::{HashMap, HashSet};

/// Maximum number of leadership transfers requested at once, cluster-wide.
pub(crate) const HAND_OVERS_MAX: usize = 2;
/// A replica at most this many entries behind may become leader: it catches up quickly.
pub(crate) const BEHIND_MAX: u64 = 1024;

#[derive(Debug, Clone)]
pub(crate) struct LedCopyset<'a> {
    pub(crate) copyset: CopysetId,
    pub(crate) row: &'a CopysetRow,
    pub(crate) leader: ChunkserverId,
    /// Applied index of each replica, by chunkserver.
    pub(crate) applied: HashMap<ChunkserverId, u64>,
    /// The leader must stay: a move is in progress, or a transfer was requested recently.
    pub(crate) fixed: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct HandOver {
    pub(crate) copyset: CopysetId,
    pub(crate) from: ChunkserverId,
    pub(crate) to: ReplicaId,
}

/// Plans the next transfers. `steady` has the capacities of the chunkservers that have been up for
/// a while. Those in `out` should lead nothing.
pub(crate) fn plan(
    copysets: &[LedCopyset<'_>],
    steady: &HashMap<ChunkserverId, u64>,
    out: &HashSet<ChunkserverId>,
) -> Vec<HandOver> {
    let mut leads: HashMap<ChunkserverId, usize> = HashMap::new();
    for led in copysets {
        *leads.entry(led.leader).or_default() += 1;
    }
    let mut orders: Vec<HandOver> = vec![];
    while orders.len() < HAND_OVERS_MAX {
        let of = |id: ChunkserverId| leads.get(&id).copied().unwrap_or(0);
        let density = |id, leads: usize| {
            ((leads as u128) << 64) / u128::from(steady.get(&id).map_or(1, |bytes| *bytes).max(1))
        };
        // Transfers away from a chunkserver that is out come first.
        let gain = |from, to| match out.contains(&from) {
            true => Some(u128::MAX),
            false => density(from, of(from) - 1).checked_sub(density(to, of(to) + 1)),
        };
        let busy: Vec<CopysetId> = orders.iter().map(|o| o.copyset).collect();
        let open = copysets.iter().filter(|led| !busy.contains(&led.copyset));
        let choices = open.flat_map(|led| heirs(led, steady, out).map(move |heir| (led, heir)));
        let best = choices
            .filter_map(|(led, heir)| Some((gain(led.leader, heir.0)?, led, heir)))
            .max_by_key(|(gain, led, heir)| {
                (*gain, std::cmp::Reverse((of(heir.0), led.copyset, heir.1)))
            });
        let Some((_, led, (chunkserver, to))) = best else { break };
        orders.push(HandOver { copyset: led.copyset, from: led.leader, to });
        *leads.entry(led.leader).or_default() -= 1;
        *leads.entry(chunkserver).or_default() += 1;
    }
    orders
}

/// The replicas that could take over as leader.
fn heirs<'a>(
    led: &'a LedCopyset<'a>,
    steady: &'a HashMap<ChunkserverId, u64>,
    out: &'a HashSet<ChunkserverId>,
) -> impl Iterator<Item = (ChunkserverId, ReplicaId)> + 'a {
    let applied = |id| led.applied.get(&id).copied().unwrap_or(0);
    let whole = !led.fixed && led.row.replicas.iter().all(|r| steady.contains_key(&r.chunkserver));
    let heirs = led.row.replicas.iter().filter(move |r| {
        whole
            && r.chunkserver != led.leader
            && !out.contains(&r.chunkserver)
            && applied(r.chunkserver).saturating_add(BEHIND_MAX) >= applied(led.leader)
    });
    heirs.map(|r| (r.chunkserver, r.replica))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::row::ReplicaRow;
    use ogee_common::id::PoolId;
    use proptest::prelude::*;

    fn row(copyset: u32, on: &[u32]) -> CopysetRow {
        let replica = |c: &u32| ReplicaRow {
            replica: ReplicaId(u64::from(copyset) * 100 + u64::from(*c)),
            chunkserver: ChunkserverId(*c),
            created: true,
        };
        CopysetRow { pool: PoolId(1), conf_epoch: 1, replicas: on.iter().map(replica).collect() }
    }

    fn led(copyset: u32, row: &CopysetRow, leader: u32) -> LedCopyset<'_> {
        let copyset = CopysetId(copyset);
        let leader = ChunkserverId(leader);
        LedCopyset { copyset, row, leader, applied: HashMap::new(), fixed: false }
    }

    fn ids(ids: impl IntoIterator<Item = u32>) -> HashSet<ChunkserverId> {
        ids.into_iter().map(ChunkserverId).collect()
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
        assert_eq!(plan(&now, &sizes, &ids([])), []);
        sizes.insert(ChunkserverId(3), 2 << 40);
        let heirs: Vec<u64> = plan(&now, &sizes, &ids([])).iter().map(|o| o.to.0 % 100).collect();
        assert_eq!(heirs, [3, 3]);
    }

    #[test]
    fn only_what_is_whole_steady_and_caught_up_changes_hands() {
        let r = row(1, &[1, 2, 3]);
        let other = row(2, &[1, 2, 3]);
        let both =
            |first: LedCopyset<'_>| plan(&[first, led(2, &other, 1)], &equal(1..=3), &ids([]));
        assert_eq!(both(led(1, &r, 1)).len(), 1, "one of two goes");
        assert_eq!(both(led(1, &r, 2)), vec![], "one each is even");
        let behind =
            LedCopyset { applied: HashMap::from([(ChunkserverId(1), 5000)]), ..led(1, &r, 1) };
        assert!(
            both(behind).iter().all(|o| o.copyset == CopysetId(2)),
            "nobody else has applied that much"
        );
        let fixed = LedCopyset { fixed: true, ..led(1, &r, 1) };
        assert!(both(fixed).iter().all(|o| o.copyset == CopysetId(2)));
        let pair = [led(1, &r, 1), led(2, &other, 1)];
        assert_eq!(plan(&pair, &equal(1..=2), &ids([])), vec![], "a replica is not steady");
        let drained = plan(&pair[..1], &equal(1..=3), &ids([1]));
        assert_eq!(drained.len(), 1, "who is out leads nothing");
        assert!(
            plan(&[led(1, &r, 2)], &equal(1..=3), &ids([1, 3])).is_empty(),
            "and is given nothing"
        );
    }

    proptest! {
        /// If every chunkserver hosts every copyset, leader counts converge to within one.
        #[test]
        fn it_becomes_even_and_then_stays(servers in 3u32..6, copysets in 1u32..40, seeds in prop::collection::vec(0u32..100, 40)) {
            let all: Vec<u32> = (1..=servers).collect();
            let rows: Vec<CopysetRow> = (1..=copysets).map(|c| row(c, &all)).collect();
            let mut leaders: Vec<u32> = seeds.iter().take(copysets as usize).map(|s| s % servers + 1).collect();
            for _ in 0..60 {
                let now: Vec<LedCopyset<'_>> =
                    (1u32..).zip(&rows).zip(&leaders).map(|((c, r), l)| led(c, r, *l)).collect();
                let orders = plan(&now, &equal(1..=servers), &ids([]));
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
