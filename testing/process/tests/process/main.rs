//! Real processes killed with kill -9 and stopped, without guests. One at a time: they share two
//! cores with what they test.

mod byte_flips;
mod cancelled;
mod clear_errors;
mod clone_cost;
mod crash;
mod failed_disk;
mod flatten;
mod full_cluster;
mod group_snapshots;
mod identities;
mod lost_disk;
mod mds_killed;
mod merge;
mod meta_flipped;
mod nbd_clients;
mod nbd_map;
mod old_metadata;
mod operator;
mod qos;
mod readers;
mod rollback_fence;
mod rot;
mod short_log;
mod space;
mod stall;
mod taking;
mod upgrade;
mod verify;
mod vhost_killed;
mod vhost_many;
mod vhost_reconnect;
