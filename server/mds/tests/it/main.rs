//! The MDS, alone and as a group. All tests run on virtual time.

mod backups;
mod group_snapshots;
mod harness;
mod identities;
mod kinds;
mod members;
mod nodes;
mod outdated;
mod quiesce;
mod rebuild;
mod rivals;
mod service;
mod service_tasks;
mod taking;
mod virtual_time;
