//! Orders scrubs and volume verifications, and reports their progress. A verification scrubs a
//! volume's layer and its ancestors on the chunkservers that hold them.
//!
//! An order to scrub is stored in a row. An order to verify is kept only in the leader's memory,
//! because its caller waits and sends it again after a leader change. Invariant: order ids increase
//! regardless of MDS clocks, so a chunkserver runs each order once and never after a newer one. An
//! id is the current time or the highest known id plus one, whichever is greater.

use crate::call::error::Result;
use crate::call::names;
use crate::core::Core;
use crate::memory::liveness::Liveness;
use ogee_common::clock;
use ogee_common::id::ChunkserverId;
use ogee_mds_machine::Step;
use ogee_mds_machine::chunkservers::rows::{ChunkserverRow, ScrubOrderRow};
use ogee_mds_machine::command::Command;
use ogee_mds_machine::placement::rows::CopysetRow;
use ogee_mds_machine::refusal::CommandRefusal;
use ogee_mds_machine::tx::Tx;
use ogee_mds_machine::{attach, layers};
use ogee_proto::mds;
use std::collections::BTreeSet;
use std::sync::Arc;

/// Orders and lists scrubs.
pub(crate) struct Scrubs {
    pub(crate) core: Arc<Core>,
    pub(crate) live: Arc<Liveness>,
}

impl Scrubs {
    pub(crate) async fn order_scrub(
        &self,
        r: mds::OrderScrubRequest,
    ) -> Result<mds::OrderScrubReply> {
        self.core.lead().await?;
        let rows = self.core.rows::<ChunkserverRow>()?;
        let mut wanted: BTreeSet<u32> = r.chunkservers.iter().copied().collect();
        for id in &wanted {
            let id = ChunkserverId(names::id("chunkserver", *id)?);
            if rows.iter().all(|(known, _)| *known != id) {
                return Err(CommandRefusal::NoSuchChunkserver(id).into());
            }
        }
        if !r.pool.is_empty() && rows.iter().all(|(_, row)| row.pool != r.pool) {
            return Err(CommandRefusal::NoSuchPool { name: r.pool }.into());
        }
        let mut layers = vec![];
        if !r.volume.is_empty() {
            let is_alone = wanted.is_empty() && r.pool.is_empty();
            names::require(is_alone, "chunkservers", "none, nor a pool, beside a volume")?;
            (layers, wanted) = self.scope_of(&r.volume, &r.snapshot)?;
            if wanted.is_empty() {
                // The volume was never written.
                return Ok(mds::OrderScrubReply::default());
            }
        }
        let known = |id: ChunkserverId| {
            let obeyed = self.live.vitals(id).0.map_or(0, |v| v.scrub.order.max(v.verify.order));
            obeyed.max(self.live.verify_order(id).map_or(0, |order| order.id))
        };
        let order = next_order(rows.iter().map(|(id, _)| known(*id)), clock::unix_ms());
        let named = |id: &ChunkserverId| wanted.is_empty() || wanted.contains(&id.0);
        let meant =
            rows.iter().filter(|(id, row)| named(id) && (r.pool.is_empty() || row.pool == r.pool));
        let ids: Vec<ChunkserverId> = meant.map(|(id, _)| *id).collect();
        let chunkservers: Vec<u32> = ids.iter().map(|id| id.0).collect();
        if layers.is_empty() {
            let order = ScrubOrderRow { id: order, cancel: r.cancel };
            self.core.propose(Command::OrderScrub { chunkservers: ids, order }).await?;
        } else {
            let order = mds::ScrubOrder { id: order, cancel: r.cancel, layers };
            if !self.live.order_verification(&ids, &order) {
                return Ok(mds::OrderScrubReply { busy: true, ..Default::default() });
            }
        }
        tracing::info!(target: "controlpath", order, cancel = r.cancel, volume = r.volume, ?chunkservers, "scrub ordered");
        Ok(mds::OrderScrubReply { order, chunkservers, busy: false })
    }

    /// The layers that a volume or snapshot reads, and the chunkservers that have replicas of it.
    fn scope_of(&self, volume: &str, snapshot: &str) -> Result<(Vec<u64>, BTreeSet<u32>)> {
        let path = names::path("volume", volume)?;
        let snapshot = names::optional_snapshot(snapshot)?;
        self.core.read(|tx| {
            let grant = attach::commands::read_only(tx, &path, snapshot.as_deref())?;
            let ancestors = grant.ancestry.iter().map(|(layer, _)| layer.0);
            let layers = std::iter::once(grant.layer.0).chain(ancestors).collect();
            let mut chunkservers = BTreeSet::new();
            for copyset in layers::copysets(tx, grant.layer, &tx.expect(&grant.layer)?)? {
                let row: CopysetRow = tx.expect(&copyset)?;
                chunkservers.extend(row.replicas.iter().map(|r| r.chunkserver.0));
            }
            Ok((layers, chunkservers))
        })
    }

    pub(crate) async fn list_scrubs(&self) -> Result<mds::ScrubList> {
        self.core.lead().await?;
        let rows = self.core.rows::<ChunkserverRow>()?;
        let mut scrubs = vec![];
        for (id, _) in rows {
            let last_order = self.core.row::<ScrubOrderRow>(&id)?.map_or(0, |order| order.id);
            scrubs.push(self.live.scrubbing(id, last_order));
        }
        Ok(mds::ScrubList { scrubs })
    }
}

/// The order to scrub that a chunkserver with this report has not obeyed yet.
pub(crate) fn open_order(
    tx: &Tx<'_>,
    id: ChunkserverId,
    report: mds::ScrubReport,
) -> Step<Option<mds::ScrubOrder>> {
    let open = tx.get::<ScrubOrderRow>(&id)?.filter(|order| order.id > report.order);
    Ok(open.map(|ScrubOrderRow { id, cancel }| mds::ScrubOrder { id, cancel, layers: vec![] }))
}

/// An order id higher than all known ones.
fn next_order(known: impl Iterator<Item = u64>, now_unix_ms: u64) -> u64 {
    known.map(|order| order.saturating_add(1)).max().unwrap_or(0).max(now_unix_ms)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn orders_grow_whatever_the_clock_does() {
        assert_eq!(next_order([0, 0].into_iter(), 1_000), 1_000, "nobody knows one");
        assert_eq!(next_order([900, 0].into_iter(), 1_000), 1_000);
        assert_eq!(
            next_order([5_000, 900].into_iter(), 1_000),
            5_001,
            "the clock was ahead when the last one was given"
        );
        assert_eq!(next_order([1_000].into_iter(), 1_000), 1_001, "two in one millisecond");
        assert_eq!(next_order(std::iter::empty(), 7), 7);
    }
}
