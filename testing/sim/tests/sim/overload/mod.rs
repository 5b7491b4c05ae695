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

use crate::hosts::Hosts;
use crate::net::Net;
use crate::world::RunSummary;
use anyhow::{Context, Result};
use ogee_common::sim;
use rand::RngExt;
use rand::rngs::StdRng;
use scenarios::SCENARIOS;
use std::path::Path;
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
pub(crate) fn run(
    root: &Path,
    name: Option<&str>,
    seed: u64,
    mut rng: StdRng,
) -> Result<RunSummary> {
    let seed = usize::try_from(seed)?;
    let (index, round) = match name {
        Some(name) => (names().position(|known| known == name).context("no such scenario")?, seed),
        None => (seed % SCENARIOS.len(), seed / SCENARIOS.len()),
    };
    let (name, scenario) = SCENARIOS[index];
    let queue_ms = QUEUE_MS[round % QUEUE_MS.len()];
    println!("{name}, with queues of {queue_ms} ms");
    let hosts = Hosts::new(Net::new(rng.random()), root.to_owned());
    sim::set_ns(hosts.now);
    sim::use_real_sizes();
    // As in `ogee host`. Each simulated process is another client, so it has its own connections.
    ogee_client::share_connections_on_this_thread();
    let mut testbed = Testbed::new(hosts, root, queue_ms);
    scenario(&mut testbed)?;
    testbed.finish()
}
