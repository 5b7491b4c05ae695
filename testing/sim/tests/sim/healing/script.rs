//! What a seed does to a healing world: one story, with a few more faults at random places. Pure.
//!
//! All faults of a script aim at the same few pages, so that they meet. Leaving out a [`FaultKind`]
//! removes its steps and changes no others.

use super::model::{Change, HOT_PAGES, Page, ROW_PAGES, ROWS};
use crate::cluster::Host;
use clap::ValueEnum;
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;

/// `OGEE_SIM_WITHOUT` names the kinds to leave out.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum FaultKind {
    Bandwidth,
    LargeWrites,
    EqualChecksums,
    SectorWrites,
    Absences,
    BadSectors,
    Corruption,
    LostPages,
    GarbledIndex,
    UnreadableIndex,
    FullDisks,
    Snapshots,
    Moves,
    DeadDisks,
    Losses,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Absence {
    Killed,
    PowerCut,
    CutOff,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Damage {
    /// One bit flips, and reads succeed.
    Garbled,
    Unreadable,
}

/// A record of the index that a page depends on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Record {
    Row,
    /// The row itself, if it has no patch.
    Patch,
    Version,
    Bitmap,
}

#[derive(Debug, Clone, Copy)]
pub(super) enum Step {
    /// Milliseconds.
    Pass(u64),
    /// Waits for so many writes of the guest, unless it is stalled.
    AwaitWrites(usize),
    Leave(Host, Absence),
    Return(Host),
    DamagePage(Host, Page, Damage),
    /// Every copy decays. Reads of the page may fail, but all else must heal.
    LosePage(Page),
    DamageIndex(Host, Page, Record, Damage),
    /// Other files take all free space.
    Fill(Host),
    Read(Page),
    Write(Page, Change),
    Snapshot,
    DeleteSnapshot,
    /// Adds a disk, marks this one out, and waits until the copy is about to begin.
    MoveFrom(Host),
    /// The disk is gone for ever.
    Destroy(Host),
    /// All disks but this one are gone, and the operator declares them lost.
    LoseAllBut(Host),
}

impl Step {
    pub(super) const fn kind(self) -> Option<(FaultKind, &'static str)> {
        Some(match self {
            Self::Leave(..) => (FaultKind::Absences, "absence"),
            Self::DamagePage(.., Damage::Garbled) => (FaultKind::Corruption, "corruption"),
            Self::DamagePage(..) => (FaultKind::BadSectors, "bad sector"),
            Self::LosePage(_) => (FaultKind::LostPages, "lost page"),
            Self::DamageIndex(.., Damage::Garbled) => (FaultKind::GarbledIndex, "garbled index"),
            Self::DamageIndex(..) => (FaultKind::UnreadableIndex, "unreadable index"),
            Self::Fill(_) => (FaultKind::FullDisks, "full disk"),
            Self::Write(_, Change::WriteSector) => (FaultKind::SectorWrites, "sector write"),
            Self::Snapshot => (FaultKind::Snapshots, "snapshot"),
            Self::MoveFrom(_) => (FaultKind::Moves, "move"),
            Self::Destroy(_) => (FaultKind::DeadDisks, "dead disk"),
            Self::LoseAllBut(_) => (FaultKind::Losses, "declared loss"),
            _ => return None,
        })
    }
}

struct Author<'a> {
    rng: &'a mut StdRng,
    members: [Host; 3],
    /// The disk that a move adds.
    spare: Host,
    /// Three pages of one row that the load does not write.
    targets: [Page; 3],
}

/// Draws a script. The first of the `members` leads.
pub(super) fn draw(rng: &mut StdRng, mut members: [Host; 3], spare: Host) -> Vec<Step> {
    let fixed = usize::from(rng.random_bool(0.7));
    members[fixed..].shuffle(rng);
    let row = rng.random_range(0..ROWS.len());
    let mut cold: Vec<u32> = (HOT_PAGES..ROW_PAGES).collect();
    cold.shuffle(rng);
    let targets = [0, 1, 2].map(|n| Page { row, number: cold[n] });
    let mut author = Author { rng, members, spare, targets };
    let mut steps = author.story();
    if author.rng.random_bool(0.25) {
        steps.splice(..0, [Step::Snapshot, Step::Pass(300)]);
    }
    for _ in 0..author.rng.random_range(0..=4) {
        // Most stories end in the middle of a copy.
        let at = author.rng.random_range(0..=steps.len() * 3 / 2).min(steps.len());
        steps.splice(at..at, author.extra());
    }
    steps
}

impl Author<'_> {
    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.rng.random_range(0..choices.len())]
    }

    fn moment(&mut self) -> Step {
        Step::Pass(self.rng.random_range(20..1_200))
    }

    /// Mostly long enough for the others to trim their logs.
    fn long_while(&mut self) -> Step {
        Step::AwaitWrites(self.rng.random_range(70..160))
    }

    fn leave(&mut self, host: Host) -> Step {
        Step::Leave(host, self.pick(&[Absence::Killed, Absence::PowerCut, Absence::CutOff]))
    }

    fn damage(&mut self, host: Host, page: Page) -> Step {
        Step::DamagePage(host, page, self.pick(&[Damage::Garbled, Damage::Unreadable]))
    }

    fn damage_or_destroy(&mut self, host: Host, page: Page) -> Step {
        if self.rng.random_bool(0.4) { Step::Destroy(host) } else { self.damage(host, page) }
    }

    /// Hits the index so many rows behind the targets.
    fn damage_index(&mut self, host: Host, rows: usize) -> Step {
        use Record::{Bitmap, Patch, Row, Version};
        let page = Page { row: (self.targets[0].row + rows) % ROWS.len(), ..self.targets[0] };
        let record = self.pick(&[Row, Row, Row, Patch, Version, Version, Bitmap]);
        Step::DamageIndex(host, page, record, self.pick(&[Damage::Garbled, Damage::Unreadable]))
    }

    fn story(&mut self) -> Vec<Step> {
        use Step::{Destroy, Fill, LoseAllBut, MoveFrom, Read, Return, Snapshot, Write};
        let [a, b, c] = self.members;
        let [p, q, r] = self.targets;
        let away = vec![self.leave(c), Write(q, Change::Write), self.long_while()];
        let back = vec![Return(c), self.moment()];
        let parts = match self.rng.random_range(0..14) {
            // The last good copy is on the replica that must catch up.
            0..=2 => [away, vec![self.damage(a, p), self.damage_or_destroy(b, p)], back],
            // That replica has only an old copy, which must repair nobody.
            3 => [away, vec![self.damage(a, q), self.leave(b), Return(c), Read(q)], back],
            // No replica has the whole row.
            4 | 5 => {
                let damage = vec![self.damage(a, p), self.damage(b, q)];
                [damage, vec![self.damage_or_destroy(c, r)], vec![Read(p), self.moment()]]
            }
            // No replica has the whole index.
            6 => [(a, 0), (b, 2), (c, 4)].map(|(host, rows)| vec![self.damage_index(host, rows)]),
            // The sender's index is damaged, or that of the last two replicas.
            7 if self.rng.random() => [away, vec![self.damage_index(a, 0)], back],
            7 => {
                let dead = vec![Destroy(b), self.long_while()];
                [dead, vec![self.damage_index(a, 0)], vec![self.damage_index(c, 2)]]
            }
            // The last good copy is on a replica that leaves, or whose index is damaged elsewhere.
            8..=10 => {
                let threats = [MoveFrom(c), MoveFrom(c), self.damage_index(c, 2)];
                let damage = vec![self.damage(a, p), self.damage(b, p)];
                [damage, vec![self.pick(&threats)], vec![self.moment()]]
            }
            // The survivor is current, stale, or catching up.
            11 | 12 => match self.rng.random_range(0..4) {
                0 => [vec![], vec![], vec![LoseAllBut(c)]],
                1 => [away, back, vec![LoseAllBut(c)]],
                _ => [away, vec![], vec![LoseAllBut(c)]],
            },
            // The data grows while a replica is away, and then does not fit.
            _ => {
                let growth = vec![Snapshot, self.long_while(), Snapshot];
                [growth, away, vec![Fill(c), Return(c), self.long_while()]]
            }
        };
        parts.concat()
    }

    fn extra(&mut self) -> Vec<Step> {
        let [a, b, c] = self.members;
        let [p, q, _] = self.targets;
        let host = self.pick(&[a, a, b, b, c, c, self.spare]);
        let cold = self.pick(&[p, p, q]);
        let hot = Page { number: self.rng.random_range(0..HOT_PAGES), ..p };
        match self.rng.random_range(0..20) {
            0..=3 => vec![self.leave(host), self.moment(), Step::Return(host)],
            4..=6 => vec![self.damage(host, cold)],
            7 => vec![self.damage(host, hot)],
            8 => vec![self.damage(host, cold), Step::Write(cold, Change::WriteSector)],
            9 => vec![Step::Write(cold, self.pick(&[Change::Write, Change::Discard]))],
            10 => vec![Step::Read(cold)],
            11 => vec![self.damage_index(host, 0)],
            12 => vec![self.damage_index(host, 2), self.leave(host), Step::Return(host)],
            13 | 14 => vec![Step::Fill(host), self.moment()],
            15 => vec![Step::Snapshot, self.moment()],
            16 | 17 => vec![Step::DeleteSnapshot],
            18 => vec![Step::MoveFrom(host), self.moment()],
            _ => vec![Step::LosePage(self.targets[2])],
        }
    }
}
