//! Deterministic simulation of whole clusters: the real daemons and clients run in one thread, on a
//! simulated network, clock and disk, and a seed determines everything that happens.
//!
//! There is one simulated cluster, in `cluster/`. A *profile* describes the cluster that it needs,
//! adds actors, and runs a script. The default profile, `mixed`, draws its features from the
//! seed. The others are presets that aim faults at one mechanism.
//!
//! | file | contents |
//! | --- | --- |
//! | `runs.rs`, `profiles.rs` | the command line, the tests, and the injected bugs |
//! | `mixed/` | all features together, with an oracle for the full contents of every copy |
//! | `workload.rs`, `operator.rs` | actors that several presets share |
//! | `races.rs`, `race_clients.rs` | `faults`: random faults, and races with old leaders and slow writes |
//! | `disasters.rs` | disks that come back outdated, empty or twice; replicas that move |
//! | `partial.rs` | half-broken links and full disks, and whether status tells the truth |
//! | `healing/` | damage during repairs |
//! | `ownership/` | a VM that migrates, is saved and is started twice |
//! | `lazy/` | lazy restores as clones |
//! | `copying/` | copies between any two snapshots, and their cost |
//! | `pool_moves/` | faults during the last second of a move between pools |
//! | `nvme/` | late writes, failovers and removals behind NVMe/TCP gateways |
//! | `two_hosts/` | two replicas and an arbiter |
//! | `mirror/` | failovers and split brains between two sites |
//! | `overload/` | more load than links and disks can carry |
//!
//! The program has its own `main` because each seed needs a fresh process. Otherwise counters that
//! exist once per process, such as those of tokio, would carry over from one seed to the next.

mod cluster;
mod copying;
mod disasters;
mod healing;
mod lazy;
mod mirror;
mod mixed;
mod nvme;
mod operator;
mod overload;
mod ownership;
mod partial;
mod pool_moves;
mod profiles;
mod race_clients;
mod races;
mod runs;
mod two_hosts;
mod workload;

/// As in the daemons.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> anyhow::Result<()> {
    runs::main()
}
