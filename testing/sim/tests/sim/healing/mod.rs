//! The profile `healing`: damage meets catch-ups, moves and declared losses.
//!
//! It is a scale model: one MDS node, one copyset, 1.6 MiB of data, and links so slow that a copy
//! takes longer than the log reaches back. `docs/internals/testing.md` says how to use it.
//!
//! | file | what |
//! | --- | --- |
//! | `script.rs`, `injector.rs` | the faults of a seed; which of them are fair |
//! | `model.rs`, `clients.rs` | what was written; the guest and the operator |
//! | `disk.rs`, `group.rs`, `scale_model.rs` | ground truth: what disks hold, and what replicas applied |
//! | `oracles.rs` | "No harm" and "Progress" |

mod clients;
mod disk;
mod group;
mod injector;
mod model;
mod oracles;
mod scale_model;
mod script;

use crate::cluster::{Host, Scenario, Setup};
use anyhow::{Context, Result, bail, ensure};
use clients::{Board, Command, WrongBytes};
use injector::Injector;
use model::Model;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use scale_model::ScaleModel;
use script::{FaultKind, Step};

/// Each violation begins with the name of its oracle.
pub(crate) const NO_HARM: &str = "No harm";
pub(crate) const PROGRESS: &str = "Progress";

const MDS: Host = 1;
const LINK_BYTES_PER_SECOND: usize = 1 << 20;
/// A small write costs a disk three times its size: two pages of log, and a data block.
const DISK_BYTES_PER_SECOND: u64 = 3 << 20;
const DISK_BYTES: u64 = 64 << 20;
/// Room for one slab and nearly another. Such a disk runs out of blocks before it counts as full.
const TIGHT_BYTES: u64 = 8 << 20;
const SET_UP_MS: u64 = 20_000;

/// Runs one seed of the profile. A violation comes with the story of its page and the state of all
/// replicas.
pub(crate) fn run(mut setup: Setup) -> Result<()> {
    let left_out: Vec<FaultKind> = crate::runs::names_in("OGEE_SIM_WITHOUT")?;
    let has = |kind| !left_out.contains(&kind);
    let mut rng = StdRng::seed_from_u64(setup.rng.random());
    let model = Model::new(rng.random_bool(0.5) && has(FaultKind::EqualChecksums));
    let board = Board::new(model, has(FaultKind::LargeWrites));
    let mut world = ScaleModel::new(setup, board)?;
    if let Err(error) = play(&mut world, rng, &has) {
        let story = error.downcast_ref().map(|wrong: &WrongBytes| world.story_of(wrong.page));
        bail!("{error:#}{}{}", story.unwrap_or_default(), world.describe()?);
    }
    let board = world.board.lock();
    world.cluster.control.histories.count(board.writes, board.model.views.len() - 1);
    Ok(())
}

fn play(world: &mut ScaleModel, mut rng: StdRng, has: &dyn Fn(FaultKind) -> bool) -> Result<()> {
    let control = world.cluster.control.clone();
    let mut members = [0; 3];
    let has_little_room = rng.random_bool(0.3) && has(FaultKind::FullDisks);
    for member in &mut members {
        let is_tight = rng.random_bool(0.6) && has_little_room;
        *member = world.add_disk(if is_tight { TIGHT_BYTES } else { DISK_BYTES })?;
        if is_tight {
            control.note("tight disk", member);
        }
    }
    fill(world, rng.random()).context("set up")?;
    if has(FaultKind::Bandwidth) {
        world.cluster.hosts.net.set_bandwidth(LINK_BYTES_PER_SECOND);
        world.disk_bytes_per_second = DISK_BYTES_PER_SECOND;
        world.disks.values().for_each(|disk| disk.device.set_bandwidth(DISK_BYTES_PER_SECOND));
    }
    members.sort_by_key(|host| world.disks[host].survey.replica != Some(world.group.leader));
    control.log(format_args!("host {} leads", members[0]));
    let steps = script::draw(&mut rng, members, world.next_disk);
    let mut injector = Injector::new(world, rng);
    for step in steps.into_iter().filter(|step| step.kind().is_none_or(|(kind, _)| has(kind))) {
        if !matches!(step, Step::Pass(_) | Step::AwaitWrites(_)) {
            control.log(format_args!("{step:?}"));
        }
        if !injector.take(step)? {
            control.log("that step was left out");
        } else if let Some((_, name)) = step.kind() {
            control.count(name);
        }
    }
    control.log("faults stop");
    injector.stop()?;
    oracles::judge(world)
}

/// Makes the volume, and waits until every checkpoint has all its pages.
fn fill(world: &mut ScaleModel, seed: u64) -> Result<()> {
    world.create_pools()?;
    world.command(Command::CreateVolume)?;
    world.start_guest(seed)?;
    ensure!(world.within(SET_UP_MS, |world| world.board.lock().is_filled)?, "no writes");
    let filled = world.group.committed();
    let is_stored =
        |world: &mut ScaleModel| world.disks.values().all(|d| d.survey.checkpoint >= filled);
    ensure!(world.within(SET_UP_MS, is_stored)?, "no checkpoints");
    Ok(())
}
