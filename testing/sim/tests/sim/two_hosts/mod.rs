//! Two storage machines and an arbiter, with a pool of two replicas. Each seed runs one story.
//!
//! | story | what must hold, beside the history and the invariants of Raft |
//! | --- | --- |
//! | one machine dies, and after its catch-up the other | IO within 15 s, also on new volumes |
//! | the sole copy dies, and the stale one returns | no guest is served |
//! | the same, and the arbiter starts from an older image | the same |
//! | a machine dies again while it catches up | guests continue within 15 s |
//! | the link between the machines breaks | the guests of both continue |
//! | a stale disk is replaced | its successor can continue alone |
//! | a machine dies while replicas move | the pool becomes whole again |
//! | deaths and cuts in any order | the same |
//! | the survivor restarts | guests continue within 15 s |
//! | a machine dies while the pool grows to three replicas | the same |
//!
//! Half of the seeds add two rival writers, which also take snapshots.

mod rivals;
mod testbed;

use self::testbed::{ARBITER, Testbed};
use crate::cluster::Setup;
use anyhow::{Result, ensure};
use ogee_proto::mds as m;
use rand::RngExt;

const FAILOVER_MS: u64 = 15_000;
/// The guests of the losing machine must also find a relay.
const CUT_MS: u64 = 25_000;
/// A current replica would have gone on by then.
const STALE_MS: u64 = 10_000;
/// The MDS can tell an image of this age from the node itself.
const IMAGE_AGE_MS: u64 = 23_000;

type Story = fn(&mut Testbed, usize) -> Result<()>;

/// Each story, and whether it needs two disks on each machine.
const STORIES: [(Story, bool); 11] = [
    (any_order, false),
    (stale_replica_returns, false),
    (cut_between_machines, false),
    (death_during_catch_up, false),
    (stale_disk_is_replaced, true),
    (death_during_moves, true),
    (any_order, false),
    (alternating_deaths, false),
    (survivor_restarts, false),
    (death_during_growth, false),
    (arbiter_forgets, false),
];

/// Runs one seed of the profile.
pub(crate) fn run(mut setup: Setup) -> Result<()> {
    let (story, needs_spares) = STORIES[usize::try_from(setup.seed)? % STORIES.len()];
    let disks = if needs_spares || setup.rng.random_bool(0.2) { 4 } else { 2 };
    let victim = setup.rng.random_range(0..2);
    let mut testbed = Testbed::start(setup, disks)?;
    if testbed.cluster.rng.random_bool(0.5) {
        testbed.add_rivals()?;
    }
    story(&mut testbed, victim)?;
    testbed.finish()
}

fn alternating_deaths(testbed: &mut Testbed, victim: usize) -> Result<()> {
    testbed.break_machine(victim)?;
    testbed.served_within(FAILOVER_MS)?;
    testbed.add_guest(1 - victim)?;
    testbed.served_within(FAILOVER_MS)?;
    testbed.end_faults()?;
    testbed.wait_until_whole()?;
    testbed.break_machine(1 - victim)?;
    testbed.served_within(FAILOVER_MS)
}

fn stale_replica_returns(testbed: &mut Testbed, victim: usize) -> Result<()> {
    testbed.stop_machine(victim)?;
    testbed.served_within(FAILOVER_MS)?;
    testbed.wait_for_problem(m::ProblemKind::OneCopy)?;
    testbed.stop_machine(1 - victim)?;
    testbed.pause(200..300)?;
    let before = testbed.requests();
    testbed.revive(victim)?;
    testbed.pause(STALE_MS..STALE_MS + 1)?;
    ensure!(testbed.requests() == before, "a stale replica has served a guest");
    testbed.wait_for_problem(m::ProblemKind::OnlyCopyDown)
}

fn arbiter_forgets(testbed: &mut Testbed, victim: usize) -> Result<()> {
    let image = testbed.image_of_arbiter()?;
    testbed.pause(IMAGE_AGE_MS..IMAGE_AGE_MS + 1)?;
    testbed.stop_machine(victim)?;
    testbed.served_within(FAILOVER_MS)?;
    testbed.stop_machine(1 - victim)?;
    testbed.pause(200..300)?;
    let before = testbed.requests();
    testbed.restore_arbiter(&image)?;
    testbed.revive(victim)?;
    testbed.pause(FAILOVER_MS..FAILOVER_MS + 1)?;
    ensure!(testbed.requests() == before, "a stale replica has served a guest");
    Ok(())
}

fn cut_between_machines(testbed: &mut Testbed, victim: usize) -> Result<()> {
    testbed.cut(victim, 1 - victim);
    testbed.served_within(CUT_MS)?;
    testbed.pause(500..2_000)
}

fn death_during_catch_up(testbed: &mut Testbed, victim: usize) -> Result<()> {
    testbed.stop_machine(victim)?;
    testbed.served_within(FAILOVER_MS)?;
    testbed.pause(0..3_000)?;
    testbed.end_faults()?;
    testbed.pass_until_members_change()?;
    if testbed.cluster.rng.random_bool(0.5) {
        testbed.stop_machine(victim)?;
        return testbed.served_within(FAILOVER_MS);
    }
    // The victim may continue only if the MDS has heard of its return.
    testbed.stop_machine(1 - victim)?;
    testbed.pause(6_000..STALE_MS)
}

fn stale_disk_is_replaced(testbed: &mut Testbed, victim: usize) -> Result<()> {
    let disk = testbed.disks_of(victim)[0];
    testbed.cluster.hosts.kill(disk)?;
    testbed.served_within(FAILOVER_MS)?;
    testbed.take_out(disk)?;
    testbed.wait_until_whole()?;
    testbed.stop_machine(1 - victim)?;
    testbed.served_within(FAILOVER_MS)
}

fn death_during_moves(testbed: &mut Testbed, victim: usize) -> Result<()> {
    if testbed.cluster.rng.random_bool(0.3) {
        testbed.set_replicas(1)?;
        testbed.pause(500..2_500)?;
        testbed.set_replicas(2)?;
    } else {
        let machine = testbed.cluster.rng.random_range(0..2);
        testbed.take_out(testbed.disks_of(machine)[0])?;
    }
    for _ in 0..testbed.cluster.rng.random_range(1..=3) {
        testbed.pass_until_members_change()?;
    }
    testbed.break_machine(victim)?;
    testbed.pause(5_000..STALE_MS)
}

fn survivor_restarts(testbed: &mut Testbed, victim: usize) -> Result<()> {
    testbed.stop_machine(victim)?;
    testbed.pass_until_members_change()?;
    testbed.stop_machine(1 - victim)?;
    testbed.pause(0..1_000)?;
    testbed.revive(1 - victim)?;
    testbed.served_within(FAILOVER_MS)
}

fn death_during_growth(testbed: &mut Testbed, victim: usize) -> Result<()> {
    testbed.give_the_arbiter_a_disk()?;
    testbed.set_replicas(3)?;
    if testbed.cluster.rng.random_bool(0.5) {
        testbed.stop_machine(victim)?;
        return testbed.served_within(FAILOVER_MS);
    }
    // This may hit the change of voters, which needs both old ones.
    for _ in 0..testbed.cluster.rng.random_range(1..=3) {
        testbed.pass_until_members_change()?;
    }
    testbed.break_machine(victim)?;
    testbed.pause(5_000..STALE_MS)
}

fn any_order(testbed: &mut Testbed, victim: usize) -> Result<()> {
    testbed.break_machine(victim)?;
    for _ in 0..4 {
        if testbed.cluster.rng.random_bool(0.5) {
            testbed.pass_until_members_change()?;
        } else {
            testbed.pause(500..6_000)?;
        }
        if testbed.cluster.rng.random_bool(0.6) {
            testbed.end_faults()?;
        }
        let machine = testbed.cluster.rng.random_range(0..2);
        match testbed.cluster.rng.random_range(0..7) {
            0 => testbed.stop_machine(ARBITER)?,
            1 => testbed.cut(machine, ARBITER),
            2 => testbed.cut(machine, 1 - machine),
            3 => {}
            _ => testbed.break_machine(machine)?,
        }
    }
    testbed.pause(3_000..7_000)
}
