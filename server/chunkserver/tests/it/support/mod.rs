//! What the store tests share: a replica over a temporary directory that can be killed in several
//! ways, and a world that makes log entries together with an oracle of what every view must read.
#![allow(dead_code, missing_docs, unreachable_pub)] // each test binary uses a part

pub mod neighbour;
pub mod ops;
pub mod page_maps;
pub mod replica;
pub mod world;

use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng};

/// The random choices of one test case.
pub struct Rng(SmallRng);

impl Rng {
    pub fn new(seed: u64) -> Self {
        Self(SmallRng::seed_from_u64(seed))
    }

    /// A number below `n`.
    pub fn below(&mut self, n: u64) -> u64 {
        self.0.random_range(0..n.max(1))
    }

    pub fn below32(&mut self, n: u32) -> u32 {
        u32::try_from(self.below(u64::from(n))).expect("below a 32-bit bound")
    }

    pub fn chance(&mut self, one_in: u64) -> bool {
        self.below(one_in) == 0
    }

    pub fn pick<T: Copy>(&mut self, items: &[T]) -> T {
        items[usize::try_from(self.below(items.len() as u64)).expect("an index")]
    }
}

/// Settings for `cases` random histories. An unoptimised build needs about half a second of CPU for
/// each, so it runs an eighth of them, unless `OGEE_ALL_HISTORIES` is set as in `make test`.
pub fn histories(cases: u32) -> proptest::test_runner::Config {
    let is_short = cfg!(debug_assertions) && std::env::var_os("OGEE_ALL_HISTORIES").is_none();
    let cases = if is_short { cases / 8 } else { cases };
    proptest::test_runner::Config { cases, failure_persistence: None, ..Default::default() }
}

/// Runs a test on one current-thread runtime, as the chunkserver does. The clock is paused: it
/// stands still during disk IO, so a slow disk causes no timeout.
pub fn run<T>(test: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .start_paused(true)
        .build()
        .expect("runtime")
        .block_on(test)
}
