//! Tests of whole groups: virtual time, real logs, processes that die and hang. One binary, because
//! linking costs more than running.

mod failover;
mod fast_path;
mod follower_reads;
mod frames;
mod full_disks;
mod harness;
mod hung_disk;
mod many_groups;
mod reads;
mod recovery;
mod replication;
mod slow;
mod two_voters;
mod wal_bypass;
