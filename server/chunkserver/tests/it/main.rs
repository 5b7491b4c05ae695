//! The chunk store and its replicas, without a network.

mod bounds;
mod compare;
mod copy_up;
mod damage;
mod formats;
mod install;
mod many_layers;
mod merge;
mod model;
mod readers;
mod reclaim;
mod repair;
mod support;
mod unverified;
mod wal_bypass;
