//! Shortens long layer chains. Each rollback and clone adds a layer, up to a depth of
//! [`ogee_common::limits::ANCESTRY_DEPTH_MAX`]. Well before that limit the MDS flattens a layer of
//! the chain, even one that only snapshots keep alive.
//!
//! Invariant: a leader crash loses no work, because the next leader scans all layers again.

use crate::call::error::Result;
use crate::core::Core;
use ogee_common::id::LayerId;
use ogee_mds_machine::command::Command;
use ogee_mds_machine::layers::flatten;
use ogee_mds_machine::layers::rows::LayerRow;
use parking_lot::Mutex;
use std::sync::Arc;

/// Layers scanned per call. With 100,000 snapshots a full pass takes a few minutes.
const LAYERS_PER_ROUND: usize = 512;

/// The last layer that the scan has seen.
#[derive(Default)]
pub(crate) struct ChainScan(Mutex<Option<LayerId>>);

/// Keeps layer chains short.
pub(crate) struct LayerChains {
    pub(crate) core: Arc<Core>,
    pub(crate) memory: ChainScan,
}

impl LayerChains {
    /// Scans the next layers and flattens those that are due. After an error, the next pass
    /// retries.
    pub(crate) async fn shorten_long_chains(&self) -> Result<()> {
        let after = *self.memory.0.lock();
        let page = self
            .core
            .read(|tx| Ok(tx.scan::<LayerRow>(&(), after.as_ref(), LAYERS_PER_ROUND)?))?;
        *self.memory.0.lock() = page.get(LAYERS_PER_ROUND - 1).map(|(id, _)| *id);
        let mut result = Ok(());
        for (layer, _) in page {
            // Continue after an error, so that one layer that cannot be flattened does not block
            // the others.
            result = result.and(self.flatten_if_due(layer).await);
        }
        result
    }

    async fn flatten_if_due(&self, layer: LayerId) -> Result<()> {
        if self.core.read(|tx| Ok(tx.has::<LayerRow>(&layer)? && flatten::is_due(tx, layer)?))? {
            self.core.propose(Command::FlattenLayer { layer }).await?;
            tracing::info!(target: "controlpath", %layer, "a long chain of layers is shortened: this one is flattened");
        }
        Ok(())
    }
}
