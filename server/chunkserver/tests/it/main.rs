//! The chunk store and its replicas, without a network.

mod bounds;
mod compare;
mod damage;
mod formats;
mod install;
mod merge;
mod model;
mod paste;
mod place;
mod readers;
mod reclaim;
mod repair;
mod support;
mod unverified;
