//! Cuts long chains of layers: each rollback and each clone puts a layer on another one, and a
//! layer may stand on [`ogee_common::limits::ANCESTRY_DEPTH_MAX`] at most. Long before that the
//! cluster flattens one of them by itself, also if only snapshots keep it.
//!
//! Invariant: a leader that dies half-way leaves nothing undone: the next one looks at all layers
//! again.

use super::Core;
use super::status::CallError;
use crate::machine::command::Command;
use crate::machine::flatten;
use crate::machine::row::LayerRow;
use ogee_common::id::LayerId;
use std::sync::{Mutex, PoisonError};

/// Layers that are looked at in one turn. With 100,000 snapshots a round takes some minutes.
const LAYERS_PER_TURN: usize = 512;

/// How far the look at all layers is.
#[derive(Debug, Default)]
pub(crate) struct Chains(Mutex<Option<LayerId>>);

impl Core {
    /// Looks at the next layers and has those flattened at which a long chain is to be cut.
    ///
    /// # Errors
    /// Those of the commands; what is left is found in the next round.
    pub(crate) async fn cut_long_chains(&self) -> Result<(), CallError> {
        if self.level()? == 0 {
            return Ok(());
        }
        let after = *self.chains.0.lock().unwrap_or_else(PoisonError::into_inner);
        let (last, due) = self.read(|tx| {
            let page = tx.scan::<LayerRow>(&(), after.as_ref(), LAYERS_PER_TURN)?;
            let mut due = vec![];
            for (id, _) in &page {
                if flatten::is_due(tx, *id)? {
                    due.push(*id);
                }
            }
            let is_full = page.len() == LAYERS_PER_TURN;
            Ok((page.last().map(|(id, _)| *id).filter(|_| is_full), due))
        })?;
        *self.chains.0.lock().unwrap_or_else(PoisonError::into_inner) = last;
        for layer in due {
            self.propose(None, Command::FlattenLayer { layer }).await?;
            tracing::info!(target: "controlpath", %layer, "a long chain of layers is cut: this one is flattened");
        }
        Ok(())
    }
}
