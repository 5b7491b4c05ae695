//! The chunk store and its replicas, without a network.

mod bad_pages;
mod blocks;
mod bounds;
mod catch_up;
mod cleaner;
mod compare;
mod compression;
mod copy_up;
mod damage;
mod formats;
mod install;
mod large;
mod lost_rows;
mod many_layers;
mod merge;
mod model;
mod offline_check;
mod readers;
mod reclaim;
mod repair;
mod support;
mod wal_bypass;
