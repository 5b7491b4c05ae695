//! The whole store against an oracle: random writes, zeros, snapshots, clones, merges and
//! deletions, with crashes at any point and replay from the last checkpoint. Some checkpoints are
//! finished only after further entries were applied, or never. Other tasks clean and
//! checkpoint beside the entries.

use crate::support;
use ogee_proto::data::Command;
use proptest::prelude::*;
use support::replica::{Replica, spawn_maintenance, varied};
use support::world::World;
use support::{Rng, run};

/// One history: events, checkpoints, kills, power cuts, sometimes in the middle of a replay.
async fn history(seed: u64, events: u32, mut world: World) {
    let mut rng = Rng::new(seed);
    let mut replica = Replica::new(varied(&mut rng)).await;
    let mut found = vec![];
    for _ in 0..events {
        world.event(&mut rng);
        // The leader proposes what it found now, later or twice.
        if rng.chance(4) {
            found.extend(hidden(&replica).await);
        }
        while !found.is_empty() && rng.chance(3) {
            let at = usize::try_from(rng.below(found.len() as u64)).expect("small");
            let entry = if rng.chance(5) { found[at].clone() } else { found.remove(at) };
            world.reclaim(&entry);
        }
        if world.compresses && !replica.has_begun() && rng.chance(4) {
            replica.clean().await;
        }
        if replica.has_begun() && rng.chance(4) {
            replica.finish_checkpoint(&world.log).await;
        }
        let has_maintenance = !replica.has_begun() && rng.chance(5);
        let maintenance = has_maintenance.then(|| spawn_maintenance(replica.store(), &mut rng));
        replica.catch_up(&world.log, world.log.len()).await;
        if let Some(maintenance) = maintenance {
            maintenance.await.expect("maintenance");
        }
        match rng.below(18) {
            0 | 1 if !replica.has_begun() => replica.checkpoint().await,
            2 => replica.check(&world).await,
            16 | 17 if !replica.has_begun() => replica.begin_checkpoint(),
            3 | 4 => {
                crash(&mut replica, &mut rng).await;
                // The replay may itself be cut short, with or without a checkpoint in it.
                while rng.chance(3) {
                    let from = replica.next_index();
                    let room = (world.log.len() - from) as u64;
                    let upto = from + usize::try_from(rng.below(room + 1)).expect("small");
                    replica.catch_up(&world.log, upto).await;
                    if rng.chance(3) {
                        replica.checkpoint().await;
                    }
                    crash(&mut replica, &mut rng).await;
                }
                replica.catch_up(&world.log, world.log.len()).await;
                replica.check(&world).await;
            }
            _ => {}
        }
    }
    replica.check(&world).await;
    loop {
        found.extend(hidden(&replica).await);
        if found.is_empty() {
            break;
        }
        found.drain(..).for_each(|entry| world.reclaim(&entry));
        replica.catch_up(&world.log, world.log.len()).await;
    }
    replica.check_space(&world).await;
    replica.check(&world).await;
    replica.finish_checkpoint(&world.log).await;
    replica.check_no_leaks().await;
    replica.crash(&mut rng).await;
    assert_eq!(replica.next_index(), world.log.len(), "a checkpoint holds everything");
    replica.check(&world).await;
}

/// The entries that would reclaim the replica's unreachable pages.
pub(crate) async fn hidden(replica: &Replica) -> Vec<Command> {
    let store = replica.store();
    let mut found = vec![];
    for at in store.take_unswept().await {
        found.extend(store.hidden(at).await.expect("rows"));
    }
    found
}

async fn crash(replica: &mut Replica, rng: &mut Rng) {
    let before = replica.store().applied();
    // The blocks of an abandoned checkpoint stay allocated until the process ends.
    if !replica.has_begun() && rng.chance(4) {
        replica.reopen().await;
    } else {
        replica.crash(rng).await;
    }
    assert!(replica.store().applied().pos <= before.pos, "a crash does not move forward");
}

proptest! {
    #![proptest_config(support::histories(96))]
    #[test]
    fn agrees_with_the_oracle(seed in any::<u64>(), events in 1u32..80) {
        run(history(seed, events, World::default()));
    }

    #[test]
    fn compressed_pages_agree_with_the_oracle(seed in any::<u64>(), events in 1u32..120) {
        let world = if seed % 4 == 0 { World::lazy() } else { World::default() };
        run(history(seed, events, world.compressed()));
    }

    /// Clients that fill missing pages from a backup, and copy up what they write in part: the
    /// timing of copy-ups changes no read.
    #[test]
    fn layers_on_a_backup_agree_with_the_oracle(seed in any::<u64>(), events in 1u32..80) {
        run(history(seed, events, World::lazy()));
    }
}
