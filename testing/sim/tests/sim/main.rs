//! Deterministic simulation of a whole cluster: MDS, chunkservers, clients and an administrator in
//! one thread, on a simulated network, clock and disk, repeatable by seed.
//!
//! | file | what |
//! | --- | --- |
//! | `world.rs` | what a seed asks for, from start to judgement |
//! | `hosts.rs` | processes on paused clocks, killing and power |
//! | `net.rs` | connections, delays, holds, cuts |
//! | `links.rs` | bandwidth and queues |
//! | `entropy.rs` | random bytes and time of day |
//! | `faults.rs` | what goes wrong by chance |
//! | `races.rs`, `race_clients.rs` | what goes wrong by plan |
//! | `disasters.rs`, `operator.rs` | disks that come back old, empty or twice; replicas that move |
//! | `partial.rs` | half-broken links and full disks; whether status tells the truth |
//! | `healing/` | damage that meets repairs; whether healing harms, and whether it ends |
//! | `ownership/` | a VM that migrates, is saved and is started twice; who gets its volume |
//! | `lazy/` | lazy restores as clones; what they read, and what they hold in the end |
//! | `copying/` | copies between any two snapshots; what they write, and what they cost |
//! | `pool_moves/` | a volume moves between pools under its guest; faults in holds and switches |
//! | `nvme/` | hosts behind NVMe/TCP gateways; late writes, failovers, removals |
//! | `two_hosts/` | two replicas and an arbiter; who goes on, and how soon |
//! | `mirror/` | two sites; what a standby shows, failovers and split brains |
//! | `overload/` | more load than links and disks carry; throughput, fairness and stability |
//! | `invariants/` | what must hold |
//! | `runs.rs` | many seeds, each in a process of its own; injected bugs; what CI runs |
//!
//! It has a `main` of its own because each seed gets a fresh process (this program again): counters
//! that a process has once, tokio's among them, would else carry over from one seed to the next.

mod copying;
mod disasters;
mod entropy;
mod faults;
mod healing;
mod hosts;
mod invariants;
mod lazy;
mod links;
mod mirror;
mod net;
mod nvme;
mod operator;
mod overload;
mod ownership;
mod partial;
mod pool_moves;
mod race_clients;
mod races;
mod runs;
mod two_hosts;
mod world;

/// As in the daemons.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> anyhow::Result<()> {
    runs::main()
}
