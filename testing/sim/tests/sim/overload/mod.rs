//! The profile `overload`: clients ask for more than links and disks can carry.
//!
//! Requests, logs and timeouts have their real sizes. Only the links are thin, so a run moves few
//! bytes. `docs/internals/testing.md` says how to use it.
//!
//! | file | what |
//! | --- | --- |
//! | `scenarios.rs` | the loads and their oracles |
//! | `testbed.rs` | the cluster; the oracles that every run has |
//! | `clients.rs` | guests, which check each byte that they read; the observer of the status |

mod clients;
mod scenarios;
mod testbed;

use crate::cluster::Setup;
use anyhow::{Context, Result};
use scenarios::SCENARIOS;
use testbed::Testbed;

/// How long the queue of a full link takes to drain. Seeds take these in turn.
const QUEUE_MS: [u64; 3] = [5, 20, 50];

/// The names of all scenarios.
pub(crate) fn names() -> impl Iterator<Item = &'static str> {
    SCENARIOS.iter().map(|(name, _)| *name)
}

/// Runs one scenario and prints its figures. Without a name, seeds take the scenarios in turn.
///
/// # Errors
/// Wrong data, or all bounds that the figures have missed.
pub(crate) fn run(setup: Setup, name: Option<&str>) -> Result<()> {
    let seed = usize::try_from(setup.seed)?;
    let (index, round) = match name {
        Some(name) => (names().position(|known| known == name).context("no such scenario")?, seed),
        None => (seed % SCENARIOS.len(), seed / SCENARIOS.len()),
    };
    let (name, scenario) = SCENARIOS[index];
    let queue_ms = QUEUE_MS[round % QUEUE_MS.len()];
    println!("{name}, with queues of {queue_ms} ms");
    // As in `ogee daemon host`. Each simulated process is another client, so it has its own
    // connections.
    ogee_client::share_connections_on_this_thread();
    let mut testbed = Testbed::new(setup, queue_ms)?;
    scenario(&mut testbed)?;
    testbed.finish()
}
