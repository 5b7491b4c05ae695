//! The profiles by name. Each describes a cluster, adds actors, and runs a script on it.

use crate::cluster::Setup;
use crate::{copying, disasters, healing, lazy, mirror, mixed, nvme, overload, ownership};
use crate::{partial, pool_moves, races, two_hosts};
use anyhow::Result;

/// The profile that runs unless another one is named.
pub(crate) const DEFAULT: &str = "mixed";

type Run = fn(Setup) -> Result<()>;

const PROFILES: [(&str, Run); 18] = [
    ("mixed", mixed::run),
    ("mirrors-and-moves", mixed::run_mirrors_and_moves),
    ("restarts", mixed::run_restarts),
    ("compression", mixed::run_compression),
    ("faults", races::run),
    ("disasters", |setup| disasters::run(setup, None)),
    ("failover", disasters::run_failover),
    ("partial", partial::run),
    ("healing", healing::run),
    ("ownership", ownership::run),
    ("lazy", lazy::run),
    ("mirror", mirror::run),
    ("two-hosts", two_hosts::run),
    ("pool-moves", pool_moves::run),
    ("nvme", nvme::run),
    ("nvme-successor", nvme::run_failing_successor),
    ("copying", copying::run),
    ("overload", |setup| overload::run(setup, None)),
];

/// The names of all profiles, including those of single disasters and overload scenarios.
pub(crate) fn names() -> impl Iterator<Item = &'static str> {
    let profiles = PROFILES.into_iter().map(|(name, _)| name);
    profiles.chain(disasters::names()).chain(overload::names())
}

/// Runs the profile with one of the [`names`] to its end, and fails with the first violation.
pub(crate) fn run(name: &str, setup: Setup) -> Result<()> {
    if let Some((_, run)) = PROFILES.iter().find(|(known, _)| *known == name) {
        run(setup)
    } else if disasters::names().any(|known| known == name) {
        disasters::run(setup, Some(name))
    } else {
        overload::run(setup, Some(name))
    }
}
