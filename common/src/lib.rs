//! Basics shared by every Ogee crate: ids, units, limits, geometry, checksums, time and randomness.
//!
//! Invariants: each kind of id has its own type. Limits that crates share are in [`limits`]. Their
//! relations are asserted at compile time. Time and randomness come only from [`clock`] and
//! [`rng`], so that a simulation can replace them. IO, async tasks, configuration and anything that
//! only one crate needs belong elsewhere.

pub mod backoff;
pub mod checksum;
pub mod clock;
pub mod failpoint;
pub mod file_lock;
pub mod geometry;
pub mod id;
pub mod limits;
pub mod name;
pub mod nvme;
pub mod owner;
pub mod qos;
pub mod rng;
pub mod sim;
pub mod size;
pub mod table;

/// Whether this build has the cargo feature `test-hooks`: the simulation, injected bugs, failpoints
/// and disk faults. The program that users run lacks it.
pub const TEST_HOOKS: bool = cfg!(feature = "test-hooks");
