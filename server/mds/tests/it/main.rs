//! The MDS, alone and as a group.

mod backups;
mod cluster;
mod group_snapshots;
mod identities;
mod kinds;
mod members;
mod nodes;
mod outdated;
mod quiesce;
mod rebuild;
mod service;
mod service_tasks;
mod taking;
