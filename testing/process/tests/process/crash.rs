//! Every acknowledged write survives kill -9 of all processes at any moment.
//!
//! Each round runs a verified load, kills every daemon at a random moment (every third round also
//! the client, in the middle of its requests), starts the cluster again and compares every sector.
//! `OGEE_CRASH_ROUNDS` (default 15) and `OGEE_SEED` set the rounds and the random choices.

use anyhow::{Context, Result};
use ogee_testkit::cluster::Cluster;
use ogee_testkit::load::Load;
use ogee_testkit::number_from_env;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Four chunks, so that several copysets take part, and small enough to be compared whole each
/// round.
const SIZE: u64 = 64 << 20;
const WORKERS: usize = 8;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system test"]
async fn acknowledged_writes_survive_the_death_of_every_process() -> Result<()> {
    let rounds = number_from_env("OGEE_CRASH_ROUNDS", 15)?;
    let seed = number_from_env("OGEE_SEED", 1)?;
    eprintln!("seed {seed}, {rounds} rounds");
    let mut rng = StdRng::seed_from_u64(seed);
    let mut cluster = Cluster::start("crash", 3, 1)?;
    cluster.ok(&["volume", "create", "crash", "--size", "64M"])?;
    let load = Load::new(SIZE, WORKERS, seed).with_large_writes();
    let mut volume = cluster.attach("crash").await?;
    for round in 0..rounds {
        let running = load.start(&volume, round);
        load.goes_on(&running, 50).await?;
        tokio::time::sleep(Duration::from_millis(rng.random_range(0..600))).await;
        cluster.kill_all()?;
        let client_dies = round % 3 == 2;
        if client_dies {
            running.abort().await?;
            drop(volume);
            cluster.revive()?;
            volume = cluster.attach("crash").await?;
        } else {
            cluster.revive()?;
            running.finish().await?;
        }
        load.verify(&volume).await.with_context(|| format!("round {round} of seed {seed}"))?;
    }
    eprintln!("{} operations verified", load.operations.load(Ordering::Relaxed));
    volume.detach().await?;
    cluster.shut_down()
}
