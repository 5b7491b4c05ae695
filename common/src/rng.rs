//! Random numbers for ids, jitter and NVMe secrets.

use rand::RngExt;
use std::cell::Cell;
use std::time::Duration;

/// 64 random bits, never 0. Suitable for ids, even in the child of a `fork`.
///
/// rand 0.9 does not reseed after a fork (see the documentation of its `ThreadRng`). Children would
/// draw the same client id and request numbers, and the MDS would take them for one client.
#[must_use]
pub fn nonzero_u64() -> u64 {
    thread_local! {
        static SEEDED_IN: Cell<u32> = Cell::new(std::process::id());
    }
    let mut rng = rand::rng();
    let process = std::process::id();
    if SEEDED_IN.replace(process) != process {
        rng.reseed().expect("the kernel has seeded this generator before");
    }
    rng.random_range(1..=u64::MAX)
}

/// Fills `bytes` from the kernel's generator, for keys and challenges.
pub fn fill_secret(bytes: &mut [u8]) {
    use rand::TryRng;
    rand::rngs::SysRng.try_fill_bytes(bytes).expect("the kernel gives random numbers");
}

/// A pause between half of `base` and `base`, so that many clients do not retry in step.
#[must_use]
pub fn jitter(base: Duration) -> Duration {
    base.mul_f64(rand::rng().random_range(0.5..=1.0))
}

/// A number from 0 to 1, 1 excluded.
#[must_use]
pub fn share() -> f64 {
    rand::rng().random()
}

/// Shuffles in place.
pub fn shuffle<T>(items: &mut [T]) {
    use rand::seq::SliceRandom;
    items.shuffle(&mut rand::rng());
}
