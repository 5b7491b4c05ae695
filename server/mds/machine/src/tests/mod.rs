//! Tests of the state machine: by rule (`rules`, `groups`, `backups`, `moves`, `options`,
//! `service_tasks`, `policies`), against an oracle of what volumes hold (`oracle`), of replay and
//! snapshots (`replay`), of formats (`golden`). Recovery and salvage are tested together with
//! their planners.

mod backups;
mod clone_cycles;
mod copying;
mod encryption;
mod failed_reads;
mod golden;
mod groups;
mod holds;
mod host_groups;
mod life_cycle;
mod mirrors;
mod moves;
mod nodes;
mod notify;
mod nvme;
mod options;
mod oracle;
mod origins;
mod peers;
mod policies;
mod pool_moves;
mod pools;
mod relations;
mod replacement;
mod replay;
mod rules;
mod service_tasks;
mod taking;
mod trash;
mod version;
mod vms;
