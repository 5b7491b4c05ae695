//! System tests without guests: real daemons are killed, paused and given damaged disks.
//!
//! They assert outcomes only. Benchmarks measure how long anything takes.

mod access;
mod blocks;
mod byte_flips;
mod cancelled;
mod catch_up;
mod clear_errors;
mod clone_cost;
mod crash;
mod failed_disk;
mod flatten;
mod full_cluster;
mod group_snapshots;
mod guest_disks;
mod identities;
mod index_damage;
mod jobs;
mod life_cycle;
mod lost_disk;
mod lost_majority;
mod mds_killed;
mod merge;
mod meta_flipped;
mod nbd_clients;
mod nbd_map;
mod nbd_migration;
mod offline_check;
mod old_metadata;
mod operator;
mod pools;
mod qos;
mod readers;
mod rollback_fence;
mod rot;
mod sdk;
mod short_log;
mod space;
mod stall;
mod taking;
mod tombstones;
mod upgrade;
mod verify;
mod vhost_killed;
mod vhost_many;
mod vhost_reconnect;
