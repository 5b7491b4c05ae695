//! The test kit: runs real Ogee daemons, loads them, and waits for outcomes.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`cluster`] | a running Ogee cluster from the real binary: commands, kill, stop, restart |
//! | [`corrupt`] | corrupts single bytes on a chunkserver's disk |
//! | [`http`] | an HTTP client |
//! | [`ports`] | TCP ports that no other test takes |
//! | [`process`] | child processes that cannot outlive the test |
//! | [`proxy`] | a pausable proxy in front of one server |
//! | [`load`] | verified load through the SDK |
//! | [`logs`] | finds warnings and errors that a test did not expect |
//! | [`metrics`] | reads a daemon's metrics |
//! | [`nbd`] | a running `ogee daemon nbd`, and NBD clients |
//! | [`second_pool`] | another pool, and a worker for moves |
//! | [`sites`] | two clusters that mirror volumes |
//! | [`vhost`] | a process that serves a disk on a vhost-user socket |
//!
//! This is test support, so it uses blocking IO, threads and `anyhow`. Crate-wide invariants:
//! - No process outlives the test process, however that ends. The kernel kills children, and
//!   [`reaper`] kills detached daemons.
//! - Every wait runs under the watchdog of [`ogee_test_support::wait`]. Its error says what it
//!   waited for.
//! - Runs share no fixed port or path, except the image cache, which has a lock.

mod binary;
pub mod cluster;
pub mod console;
pub mod corrupt;
pub mod http;
pub mod load;
pub mod logs;
pub mod metrics;
pub mod nbd;
pub mod paths;
pub mod ports;
pub mod process;
pub mod proxy;
pub mod reaper;
pub mod second_pool;
pub mod sites;
pub mod vhost;

/// The number in the environment variable `name`, or `default` if it is not set.
pub fn number_from_env(name: &str, default: u64) -> anyhow::Result<u64> {
    let Ok(text) = std::env::var(name) else { return Ok(default) };
    text.parse().map_err(|_| anyhow::anyhow!("invalid number {text:?} in {name}"))
}
