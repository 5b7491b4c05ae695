//! Carries out a script, but leaves out each step that would itself lose data.
//!
//! So whatever is unreadable at the end, Ogee has lost. The rules:
//! - A content that was damaged anywhere keeps a good copy in the checkpoint of a voter. That voter
//!   is not on its way out, and its index of the chunk was never damaged.
//! - All other contents are on a majority. So the index of a chunk is damaged on one disk only, and
//!   a dead disk counts as damage to all chunks until the others have all that it had.
//!
//! Only a lost page and a declared loss break these rules, and they tell the model what they cost.

use super::clients::{Command, Request};
use super::disk::COPYSET;
use super::model::{Change, Content, Page};
use super::scale_model::ScaleModel;
use super::script::{Absence, Damage, Record, Step};
use super::{DISK_BYTES, NO_HARM};
use crate::cluster::{Host, Scenario};
use anyhow::{Context, Result, ensure};
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IteratorRandom;
use std::collections::BTreeSet;

/// A script waits no longer for a move to begin, or for writes.
const TIMEOUT_MS: u64 = 4_000;

/// A disk that is gone, which the operator has yet to say.
#[derive(Clone, Copy)]
struct DeadDisk {
    host: Host,
    /// It had no later entry.
    flushed: u64,
}

pub(super) struct Injector<'a> {
    pub(super) world: &'a mut ScaleModel,
    rng: StdRng,
    /// Page and stamp of each copy that was damaged.
    hits: Vec<(Page, u32)>,
    dead: Option<DeadDisk>,
    has_lost_majority: bool,
    /// Processes that may have a damaged record in memory, and so never read it.
    unaware: BTreeSet<Host>,
}

impl<'a> Injector<'a> {
    pub(super) const fn new(world: &'a mut ScaleModel, rng: StdRng) -> Self {
        Self {
            world,
            rng,
            hits: vec![],
            dead: None,
            has_lost_majority: false,
            unaware: BTreeSet::new(),
        }
    }

    /// Returns false if the step was left out.
    pub(super) fn take(&mut self, step: Step) -> Result<bool> {
        self.world.survey_changed();
        match step {
            Step::Leave(host, _)
            | Step::DamagePage(host, ..)
            | Step::DamageIndex(host, ..)
            | Step::Fill(host)
            | Step::MoveFrom(host)
                if !self.world.disks.contains_key(&host) =>
            {
                return Ok(false);
            }
            Step::Pass(ms) => self.world.pass(ms)?,
            Step::AwaitWrites(count) => self.await_writes(count)?,
            Step::Leave(host, how) => return self.leave(host, how),
            Step::Return(host) => return self.bring_back(host),
            Step::DamagePage(host, page, damage) => return self.damage_page(host, page, damage),
            Step::LosePage(page) => return self.lose_page(page),
            Step::DamageIndex(host, page, record, damage) => {
                return self.damage_index(host, page, record, damage);
            }
            Step::Fill(host) => self.world.disks[&host].device.leave_free(0),
            Step::Read(page) => {
                self.world.board.lock().requests[page.row].push_back(Request::Read(page));
            }
            Step::Write(page, change) => return Ok(self.write(page, change)),
            Step::Snapshot => self.world.board.lock().snapshots_wanted += 1,
            Step::DeleteSnapshot => return self.delete_snapshot(),
            Step::MoveFrom(host) => return self.move_from(host),
            Step::Destroy(host) => return self.destroy(host),
            Step::LoseAllBut(host) => return self.lose_all_but(host),
        }
        Ok(true)
    }

    /// Ends all faults, and does what the guide asks of an operator about a dead disk.
    pub(super) fn stop(mut self) -> Result<()> {
        for host in self.world.hosts_where(|_| true) {
            self.world.disks[&host].device.leave_free(DISK_BYTES);
            if self.unaware.contains(&host) {
                self.world.cluster.hosts.kill(host)?;
                self.world.cluster.hosts.start(host)?;
            }
            self.bring_back(host)?;
        }
        self.world.group.begin_calm();
        let Some(DeadDisk { host, .. }) = self.dead else { return Ok(()) };
        self.world.add_disk(DISK_BYTES)?;
        // During a move, a declared loss may rightly take the copyset back in time.
        let declares = self.rng.random_bool(0.25) && self.world.out.is_none();
        self.world.command(if declares {
            Command::DeclareLost(vec![host])
        } else {
            Command::Out(host)
        })
    }

    fn await_writes(&mut self, count: usize) -> Result<()> {
        let writes = self.world.board.lock().writes + count;
        self.world.within(TIMEOUT_MS, |world| world.board.lock().writes >= writes).map(drop)
    }

    fn leave(&mut self, host: Host, how: Absence) -> Result<bool> {
        if !self.world.away.insert(host) {
            return Ok(false);
        }
        let hosts = &mut self.world.cluster.hosts;
        match how {
            Absence::Killed => hosts.kill(host)?,
            Absence::PowerCut => hosts.power_off(host, &mut |n| self.rng.random_range(0..=n))?,
            Absence::CutOff => {
                hosts.net.isolate(host, true);
                // Else all that it misses would wait for it on the links.
                self.world.disks.keys().for_each(|other| hosts.net.cut(host, *other));
            }
        }
        self.unaware.retain(|host| hosts.is_up(*host));
        self.world.survey_after_fault(host);
        Ok(true)
    }

    fn bring_back(&mut self, host: Host) -> Result<bool> {
        if !self.world.away.remove(&host) {
            return Ok(false);
        }
        let hosts = &mut self.world.cluster.hosts;
        hosts.net.isolate(host, false);
        for other in self.world.away.iter().filter(|other| hosts.is_up(**other)) {
            hosts.net.isolate(*other, true);
        }
        hosts.start(host).map(|()| true)
    }

    /// Whether all that is needed of a write has a safe copy on another disk than `victim`.
    fn is_safe_without(&self, victim: Host, page: Page, stamp: u32) -> bool {
        let world = &*self.world;
        let is_safe = |host: &Host| {
            *host != victim
                && Some(*host) != world.out
                && world.voters().contains(host)
                && !world.disks[host].hit_chunks.contains(&page.chunk())
        };
        let model = &world.board.lock().model;
        let mut needed = model.needed(page).filter(|content| content.stamp == stamp);
        needed.all(|content| world.holders(page, content).iter().any(is_safe))
    }

    fn is_index_hit(&self, chunk: u32) -> bool {
        self.world.disks.values().any(|disk| disk.hit_chunks.contains(&chunk))
    }

    /// The content of a page in the head, if there is no doubt about it.
    fn settled(&self, page: Page) -> Option<Content> {
        let model = &self.world.board.lock().model;
        let &[content] = model.allowed(model.head(), page) else { return None };
        Some(content)
    }

    fn damage_page(&mut self, host: Host, page: Page, damage: Damage) -> Result<bool> {
        let needed: BTreeSet<Content> = self.world.board.lock().model.needed(page).collect();
        let mut has_hit = false;
        for content in needed {
            if self.is_safe_without(host, page, content.stamp) {
                has_hit |= self.damage_copy(host, page, content, damage)?;
            }
        }
        Ok(has_hit)
    }

    fn damage_copy(
        &mut self,
        host: Host,
        page: Page,
        content: Content,
        damage: Damage,
    ) -> Result<bool> {
        let disk = &self.world.disks[&host];
        let Some(block) = disk.survey.block_of(page, content) else { return Ok(false) };
        disk.damage_block(block, damage)?;
        self.hits.push((page, content.stamp));
        self.world.cluster.hosts.machine(host)?.has_damaged_data = true;
        self.world.survey_after_fault(host);
        Ok(true)
    }

    fn lose_page(&mut self, page: Page) -> Result<bool> {
        let Some(content) = self.settled(page) else { return Ok(false) };
        self.world.board.lock().model.give_up(page, content);
        for host in self.world.holders(page, content) {
            self.damage_copy(host, page, content, Damage::Garbled)?;
        }
        Ok(true)
    }

    fn damage_index(
        &mut self,
        host: Host,
        page: Page,
        record: Record,
        damage: Damage,
    ) -> Result<bool> {
        let world = &*self.world;
        let misses_dead_disk = self.dead.is_some_and(|dead| {
            world.voters().iter().any(|voter| world.disks[voter].survey.checkpoint <= dead.flushed)
        });
        let mut hits = self.hits.iter().filter(|(hit, _)| hit.chunk() == page.chunk());
        if self.has_lost_majority
            || misses_dead_disk
            || world.out.is_some() && (self.dead.is_some() || !world.away.is_empty())
            || self.is_index_hit(page.chunk())
            || !hits.all(|(hit, stamp)| self.is_safe_without(host, *hit, *stamp))
        {
            return Ok(false);
        }
        let disk = self.world.disks.get_mut(&host).context("no such disk")?;
        // After a volume snapshot, the first page of the row lies in several versions.
        let copies = disk.survey.copies(page).chain(disk.survey.copies(Page { number: 0, ..page }));
        let Some((_, row, block)) = copies.choose(&mut self.rng) else { return Ok(false) };
        disk.damage_record(row, block, record, damage);
        self.unaware.insert(host);
        self.unaware.retain(|host| self.world.cluster.hosts.is_up(*host));
        let machine = self.world.cluster.hosts.machine(host)?;
        machine.has_damaged_index = true;
        machine.may_refuse = true;
        self.world.survey_after_fault(host);
        Ok(true)
    }

    fn write(&mut self, page: Page, change: Change) -> bool {
        // A sector write needs a good copy of the page in whichever majority commits it.
        let faults = self.hits.iter().filter(|(hit, _)| *hit == page).count()
            + usize::from(self.is_index_hit(page.chunk()))
            + usize::from(self.dead.is_some() || self.world.out.is_some());
        let is_risky = change == Change::WriteSector && (faults > 1 || self.has_lost_majority);
        if is_risky || self.settled(page).is_none() {
            return false;
        }
        let mut board = self.world.board.lock();
        let content = board.model.begin(page, change);
        board.requests[page.row].push_back(Request::Write(page, change, content));
        true
    }

    fn delete_snapshot(&mut self) -> Result<bool> {
        let views = self.world.board.lock().model.views.len();
        let Some(number) = (1..views).choose(&mut self.rng) else { return Ok(false) };
        let view = self.world.board.lock().model.views.remove(number);
        let (_, name) = view.name.split_once('@').context("no snapshot")?;
        self.world.command(Command::DeleteSnapshot(name.to_owned())).map(|()| true)
    }

    fn move_from(&mut self, host: Host) -> Result<bool> {
        if self.world.out.is_some() {
            return Ok(false);
        }
        self.world.out = Some(host);
        let new = self.world.add_disk(DISK_BYTES)?;
        self.world.command(Command::Out(host))?;
        self.world.within(TIMEOUT_MS, |world| world.disks[&new].survey.replica.is_some())?;
        Ok(true)
    }

    fn destroy(&mut self, host: Host) -> Result<bool> {
        let hit = self.world.hosts_where(|disk| !disk.hit_chunks.is_empty());
        if self.dead.is_some()
            || self.has_lost_majority
            || !hit.is_empty()
            || !self.hits.iter().all(|(page, stamp)| self.is_safe_without(host, *page, *stamp))
        {
            return Ok(false);
        }
        self.dead = Some(DeadDisk { host, flushed: self.world.group.flushed });
        self.world.destroy(host).map(|()| true)
    }

    fn lose_all_but(&mut self, survivor: Host) -> Result<bool> {
        let Some(replica) = self.world.disks[&survivor].survey.replica else { return Ok(false) };
        if self.world.out.is_some() || !self.world.group.voters.contains(&replica) {
            return Ok(false);
        }
        let mut lost = self.world.hosts_where(|_| true);
        lost.retain(|host| *host != survivor);
        self.has_lost_majority = true;
        self.world.cluster.hosts.kill(self.world.guest)?;
        lost.iter().try_for_each(|host| self.world.destroy(*host))?;
        self.bring_back(survivor)?;
        self.world.command(Command::DeclareLost(lost))?;
        let is_lost = self.world.board.lock().is_copyset_lost;
        ensure!(!is_lost, "{NO_HARM}: the MDS gave up the replica of host {survivor}");
        self.world.cluster.invariants[0].salvage(COPYSET.0.into());
        self.go_back_to(survivor);
        for _ in 0..2 {
            self.world.add_disk(DISK_BYTES)?;
        }
        self.world.start_guest(self.rng.random())?;
        self.await_writes(1).map(|()| true)
    }

    fn go_back_to(&mut self, survivor: Host) {
        self.world.survey_changed();
        let disk = &self.world.disks[&survivor];
        let mut board = self.world.board.lock();
        board.requests = Default::default();
        board.model.go_back(|seq, page| {
            let held = disk.survey.holds(seq, page).content();
            held.filter(|_| !disk.hit_chunks.contains(&page.chunk()))
        });
        self.hits.clear();
    }
}
