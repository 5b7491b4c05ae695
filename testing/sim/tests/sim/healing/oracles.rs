//! The two oracles, which judge a world after its faults have stopped.
//!
//! **Progress:** under the guest's load the copyset becomes whole in bounded time. Whole means
//! three voters that have caught up, each with a good copy of every page on its disk. A model this
//! small may get there by repeated copies, and a real volume would not. So the log must also take
//! over after at most four installs in a row.
//!
//! **No harm:** every page of the volume and its snapshots is readable and right, unless faults
//! alone have destroyed it. The injector makes sure that they have not.

use super::clients::{self, Command, Unreadable};
use super::disk::Held;
use super::model::{HOT_PAGES, Page};
use super::scale_model::{SURVEY_MS, ScaleModel};
use super::{NO_HARM, PROGRESS};
use crate::cluster::{Host, Scenario};
use anyhow::{Result, bail, ensure};
use ogee_chunkserver::store::check::check;

/// The time for all copies, and again for a scrub. A copy of everything takes 3 to 8 s beside the
/// load, and a world needs at most three.
const WHOLE_WITHIN_MS: u64 = 40_000;
/// Writes that the guest must complete after the faults, to show that the copyset serves.
const WRITES_MIN: usize = 30;
/// The time for the guest's last requests.
const DRAIN_MS: u64 = 2_000;

/// Why the copyset is not whole.
struct Flaw {
    what: String,
    page: Option<Page>,
    /// Ogee may not know of it before a scrub.
    is_silent: bool,
}

impl Flaw {
    const fn plain(what: String) -> Self {
        Self { what, page: None, is_silent: false }
    }
}

/// Fails with what the oracles have found.
pub(super) fn judge(world: &mut ScaleModel) -> Result<()> {
    let writes = world.board.lock().writes + WRITES_MIN;
    let stuck = wait_until_whole(world, writes)?;
    // Harm may be why healing is stuck, so it is looked for in any case.
    let harm = read_everything(world)?;
    let found: Vec<String> = harm.into_iter().chain(stuck).collect();
    ensure!(found.is_empty(), "{}", found.join("\n"));
    // Now that the guest is silent, the disks must have its last writes too.
    if let Some(stuck) = wait_until_whole(world, 0)? {
        bail!(stuck);
    }
    for host in world.hosts_where(|_| true) {
        world.cluster.hosts.kill(host)?;
        let disk = &world.disks[&host];
        // The kill has checked all other disks.
        if !disk.hit_chunks.is_empty() && disk.survey.unreadable_chunks.is_empty() {
            let report = check(&*disk.meta, None, |_, _| ())?;
            let endangered = report.doubly_used_blocks + report.unallocated_blocks;
            ensure!(endangered == 0, "{NO_HARM}: host {host} may overwrite data: {report:?}");
        }
    }
    Ok(())
}

/// Returns the violation, if there is one.
fn wait_until_whole(world: &mut ScaleModel, writes: usize) -> Result<Option<String>> {
    let began = world.now();
    let mut scrubbed = None;
    loop {
        world.pass(SURVEY_MS)?;
        if let Some(wasted) = &world.group.wasted_install {
            return Ok(Some(format!("{PROGRESS}: {wasted}")));
        }
        let Some(flaw) = flaw(world, writes) else { return Ok(None) };
        // The scrub comes last, or it would repair what a move is about to lose.
        if flaw.is_silent && scrubbed.is_none() {
            scrubbed = Some(world.now());
            world.command(Command::Scrub)?;
        }
        if world.now() > scrubbed.unwrap_or(began) + WHOLE_WITHIN_MS {
            let scrub = scrubbed.map(|at| format!(" and a scrub at {at}")).unwrap_or_default();
            let story = flaw.page.map(|page| world.story_of(page)).unwrap_or_default();
            let ms = world.now() - began;
            return Ok(Some(format!("{PROGRESS}: after {ms} ms{scrub}, {}{story}", flaw.what)));
        }
    }
}

fn flaw(world: &ScaleModel, writes: usize) -> Option<Flaw> {
    let voters = world.voters();
    let holders = world.hosts_where(|disk| disk.survey.replica.is_some());
    if voters.len() != 3
        || world.group.voters.len() != 3
        || holders != voters
        || world.out.is_some_and(|out| voters.contains(&out))
    {
        let what =
            format!("hosts {holders:?} have replicas, {voters:?} vote, {:?} is out", world.out);
        return Some(Flaw::plain(what));
    }
    for host in &voters {
        let replica = world.disks[host].survey.replica;
        if !world.cluster.hosts.is_up(*host)
            || !replica.is_some_and(|r| world.group.has_caught_up(r))
        {
            return Some(Flaw::plain(format!("host {host} has not caught up")));
        }
    }
    if world.board.lock().writes < writes {
        return Some(Flaw::plain("the guest cannot write".to_owned()));
    }
    voters.into_iter().find_map(|host| flaw_on_disk(world, host))
}

fn flaw_on_disk(world: &ScaleModel, host: Host) -> Option<Flaw> {
    let board = world.board.lock();
    let model = &board.model;
    let survey = &world.disks[&host].survey;
    for (number, view) in model.views.iter().enumerate() {
        for page in Page::all().filter(|page| !view.may_fail(*page)) {
            let allowed = model.allowed(view, page);
            let held = survey.holds(view.seq, page);
            let is_changing = number == 0 && page.number < HOT_PAGES && !board.stops;
            let is_right = held.content().is_some_and(|c| is_changing || allowed.contains(&c));
            // That is for the other oracle.
            let is_gone = || !board.stops && allowed.iter().all(|c| world.is_gone(page, *c));
            if !is_right && !is_gone() {
                let name = &view.name;
                let what =
                    format!("host {host} has {held:?} for {page:?} of {name}, not {allowed:?}");
                let is_silent =
                    matches!(held, Held::BadSector | Held::Corrupt | Held::UnreadableRow);
                return Some(Flaw { what, page: Some(page), is_silent });
            }
            if survey.unreadable_chunks.contains(&page.chunk()) && page.number >= HOT_PAGES {
                let what = format!("host {host} cannot read its index of chunk {}", page.chunk());
                return Some(Flaw { what, page: None, is_silent: true });
            }
        }
    }
    None
}

/// Ends the load, and reads all views. Returns the violation, if there is one.
fn read_everything(world: &mut ScaleModel) -> Result<Option<String>> {
    world.board.lock().stops = true;
    world.cluster.hosts.net.set_bandwidth(usize::MAX);
    world.disks.values().for_each(|disk| disk.device.set_bandwidth(0));
    world.within(DRAIN_MS, |world| !world.cluster.hosts.is_up(world.guest))?;
    world.cluster.hosts.kill(world.guest)?;
    let reader = world.start(clients::reader)?;
    world.wait_for_exit(reader, "reading everything")?;
    let Some(Unreadable { view, page, why }) = world.board.lock().unreadable.take() else {
        return Ok(None);
    };
    let allowed = world.board.lock().model.allowed(&view, page).to_vec();
    let holders: Vec<Host> = allowed.iter().flat_map(|c| world.holders(page, *c)).collect();
    let truth = match holders[..] {
        [] => "no checkpoint has a good copy".to_owned(),
        _ => format!("hosts {holders:?} have a good copy"),
    };
    let story = world.story_of(page);
    Ok(Some(format!(
        "{NO_HARM}: {page:?} of {} is unreadable, and {truth} ({why}){story}",
        view.name
    )))
}
