//! Two storage machines and an arbiter, with a pool of two replicas. Each seed runs one story.
//!
//! | story | what must hold, beside the history and the invariants of Raft |
//! | --- | --- |
//! | one machine dies, and after its catch-up the other | IO within 15 s, also on new volumes |
//! | the sole copy dies, and the stale one returns | no guest is served |
//! | the same, and the arbiter starts from an older image | the same |
//! | a machine dies again while it catches up | guests go on within 15 s |
//! | the link between the machines breaks | the guests of both go on |
//! | a stale disk is replaced | its successor can go on alone |
//! | a machine dies while replicas move | the pool becomes whole again |
//! | deaths and cuts in any order | the same |
//! | the survivor restarts | guests go on within 15 s |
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
    let mut bed = Testbed::start(setup, disks)?;
    if bed.cluster.rng.random_bool(0.5) {
        bed.add_rivals()?;
    }
    story(&mut bed, victim)?;
    bed.finish()
}

fn alternating_deaths(bed: &mut Testbed, victim: usize) -> Result<()> {
    bed.break_machine(victim)?;
    bed.served_within(FAILOVER_MS)?;
    bed.add_guest(1 - victim)?;
    bed.served_within(FAILOVER_MS)?;
    bed.end_faults()?;
    bed.wait_until_whole()?;
    bed.break_machine(1 - victim)?;
    bed.served_within(FAILOVER_MS)
}

fn stale_replica_returns(bed: &mut Testbed, victim: usize) -> Result<()> {
    bed.stop_machine(victim)?;
    bed.served_within(FAILOVER_MS)?;
    bed.wait_for_problem(m::ProblemKind::OneCopy)?;
    bed.stop_machine(1 - victim)?;
    bed.pause(200..300)?;
    let before = bed.requests();
    bed.revive(victim)?;
    bed.pause(STALE_MS..STALE_MS + 1)?;
    ensure!(bed.requests() == before, "a stale replica has served a guest");
    bed.wait_for_problem(m::ProblemKind::OnlyCopyDown)
}

fn arbiter_forgets(bed: &mut Testbed, victim: usize) -> Result<()> {
    let image = bed.image_of_arbiter()?;
    bed.pause(IMAGE_AGE_MS..IMAGE_AGE_MS + 1)?;
    bed.stop_machine(victim)?;
    bed.served_within(FAILOVER_MS)?;
    bed.stop_machine(1 - victim)?;
    bed.pause(200..300)?;
    let before = bed.requests();
    bed.restore_arbiter(&image)?;
    bed.revive(victim)?;
    bed.pause(FAILOVER_MS..FAILOVER_MS + 1)?;
    ensure!(bed.requests() == before, "a stale replica has served a guest");
    Ok(())
}

fn cut_between_machines(bed: &mut Testbed, victim: usize) -> Result<()> {
    bed.cut(victim, 1 - victim);
    bed.served_within(CUT_MS)?;
    bed.pause(500..2_000)
}

fn death_during_catch_up(bed: &mut Testbed, victim: usize) -> Result<()> {
    bed.stop_machine(victim)?;
    bed.served_within(FAILOVER_MS)?;
    bed.pause(0..3_000)?;
    bed.end_faults()?;
    bed.pass_until_members_change()?;
    if bed.cluster.rng.random_bool(0.5) {
        bed.stop_machine(victim)?;
        return bed.served_within(FAILOVER_MS);
    }
    // The victim may go on only if the MDS has heard of its return.
    bed.stop_machine(1 - victim)?;
    bed.pause(6_000..STALE_MS)
}

fn stale_disk_is_replaced(bed: &mut Testbed, victim: usize) -> Result<()> {
    let disk = bed.disks_of(victim)[0];
    bed.cluster.hosts.kill(disk)?;
    bed.served_within(FAILOVER_MS)?;
    bed.take_out(disk)?;
    bed.wait_until_whole()?;
    bed.stop_machine(1 - victim)?;
    bed.served_within(FAILOVER_MS)
}

fn death_during_moves(bed: &mut Testbed, victim: usize) -> Result<()> {
    if bed.cluster.rng.random_bool(0.3) {
        bed.set_replicas(1)?;
        bed.pause(500..2_500)?;
        bed.set_replicas(2)?;
    } else {
        let machine = bed.cluster.rng.random_range(0..2);
        bed.take_out(bed.disks_of(machine)[0])?;
    }
    for _ in 0..bed.cluster.rng.random_range(1..=3) {
        bed.pass_until_members_change()?;
    }
    bed.break_machine(victim)?;
    bed.pause(5_000..STALE_MS)
}

fn survivor_restarts(bed: &mut Testbed, victim: usize) -> Result<()> {
    bed.stop_machine(victim)?;
    bed.pass_until_members_change()?;
    bed.stop_machine(1 - victim)?;
    bed.pause(0..1_000)?;
    bed.revive(1 - victim)?;
    bed.served_within(FAILOVER_MS)
}

fn death_during_growth(bed: &mut Testbed, victim: usize) -> Result<()> {
    bed.give_the_arbiter_a_disk()?;
    bed.set_replicas(3)?;
    if bed.cluster.rng.random_bool(0.5) {
        bed.stop_machine(victim)?;
        return bed.served_within(FAILOVER_MS);
    }
    // This may hit the change of voters, which needs both old ones.
    for _ in 0..bed.cluster.rng.random_range(1..=3) {
        bed.pass_until_members_change()?;
    }
    bed.break_machine(victim)?;
    bed.pause(5_000..STALE_MS)
}

fn any_order(bed: &mut Testbed, victim: usize) -> Result<()> {
    bed.break_machine(victim)?;
    for _ in 0..4 {
        if bed.cluster.rng.random_bool(0.5) {
            bed.pass_until_members_change()?;
        } else {
            bed.pause(500..6_000)?;
        }
        if bed.cluster.rng.random_bool(0.6) {
            bed.end_faults()?;
        }
        let machine = bed.cluster.rng.random_range(0..2);
        match bed.cluster.rng.random_range(0..7) {
            0 => bed.stop_machine(ARBITER)?,
            1 => bed.cut(machine, ARBITER),
            2 => bed.cut(machine, 1 - machine),
            3 => {}
            _ => bed.break_machine(machine)?,
        }
    }
    bed.pause(3_000..7_000)
}
