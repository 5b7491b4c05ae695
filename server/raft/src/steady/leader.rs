//! A leader's steady state, without IO: it fills reserved log slots and commits them.
//!
//! ```text
//!  Propose ──> queued ──slot──> filled ──Flushed by a majority──> committed ──Applied──> Reply
//! ```
//! This is a second commit rule beside openraft's. Read `docs/internals/fast-path.md` before you
//! change it. [`crate::steady::proposals`] feeds it events and carries out its actions.

use crate::api::{LeaderHint, LogPos, Proposed, RaftError};
use crate::invariant::{BrokenInvariant, check};
use crate::limits::RAFT_APPLY_ENTRIES_MAX;
use crate::types::{Command, Entry, log_id_at};
use bytes::Bytes;
use ogee_common::id::Term;
use ogee_wal::{EntryKind, LogEntry};
use openraft::EntryPayload;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::{Range, RangeInclusive};

pub(crate) type Outcome = Result<Proposed, RaftError>;

/// A command. `C` identifies the client that waits for it.
pub(crate) struct Proposal<C> {
    pub(crate) command: Bytes,
    pub(crate) expected_term: Option<Term>,
    pub(crate) client: C,
}

pub(crate) enum LeaderEvent<'a, C> {
    Propose(Proposal<C>),
    /// The core has appended these slots as the leader of `term`.
    Reserved {
        term: Term,
        slots: Range<u64>,
    },
    /// The core has refused to reserve slots.
    Refused(RaftError),
    /// Fill all unused slots with blank entries, so that the log becomes as long as openraft's core
    /// assumes it is.
    Close,
    /// Like `Close`, and acknowledgements of all entries so far must reach the core without delay.
    SyncCore,
    /// The entries in this range, from the last `Append` action, include data that bypasses the
    /// log. This event must directly follow that action.
    Bypassed(Range<u64>),
    /// `replica` has flushed the log of the leader of `term` up to `index`.
    Flushed {
        replica: u64,
        term: Term,
        index: u64,
    },
    /// The state machine has applied the log up to `index`. `voters` are the voter sets in force
    /// there, and `replies` are the results of the last batch.
    Applied {
        index: u64,
        voters: &'a [BTreeSet<u64>],
        replies: &'a [Proposed],
    },
    /// openraft's core is about to vote or to truncate its log, which means that this replica no
    /// longer leads.
    StepDown {
        truncate_from: u64,
    },
    Stop,
}

pub(crate) enum LeaderAction<C> {
    /// Ask the core for slots.
    Reserve,
    /// Write these entries to the log. There is at least one.
    Append {
        entries: Vec<LogEntry>,
        ends_reservation: bool,
    },
    /// Apply [`SteadyLeader::committed_entries`].
    Apply,
    Reply(C, Outcome),
}

/// A slot that is filled and not applied yet. Without a proposal it is a blank entry.
struct FilledSlot<C> {
    pos: LogPos,
    proposal: Option<Proposal<C>>,
}

/// What happens to the slots that no proposal needs.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Unused {
    Keep,
    Blank,
}

pub(crate) struct SteadyLeader<C> {
    /// The process that hosts this replica.
    process: u32,
    /// Proposals that wait for a slot.
    queued: VecDeque<Proposal<C>>,
    /// Slots that are reserved and not filled.
    open: Range<u64>,
    /// The slots that have been written to the log but not applied yet, in log order.
    filled: VecDeque<FilledSlot<C>>,
    /// The term of the last reservation, until the core steps down.
    term: Option<Term>,
    /// For each replica, the last index that it has flushed in `term`.
    match_index: BTreeMap<u64, u64>,
    /// The last index that the fast path knows to be committed. The commit index of openraft's core
    /// may be lower or higher.
    commit_index: u64,
    applied: u64,
    /// The voter sets at `applied`.
    voters: Vec<BTreeSet<u64>>,
    /// A range of indexes that includes all unapplied entries whose data bypasses the log. The fast
    /// path leaves it to openraft's core to commit them.
    bypassed: Range<u64>,
    /// The index of the last entry at the time of the last [`LeaderEvent::SyncCore`].
    /// Acknowledgements of entries up to it are passed to openraft's core without delay.
    sync_index: u64,
    is_stopped: bool,
    actions: VecDeque<LeaderAction<C>>,
}

impl<C> SteadyLeader<C> {
    pub(crate) fn new(process: u32) -> Self {
        Self {
            process,
            queued: VecDeque::new(),
            open: 0..0,
            filled: VecDeque::new(),
            term: None,
            match_index: BTreeMap::new(),
            commit_index: 0,
            applied: 0,
            voters: vec![],
            bypassed: 0..0,
            sync_index: 0,
            is_stopped: false,
            actions: VecDeque::new(),
        }
    }

    /// Handles an event. Afterwards the caller must take and carry out all queued actions. If an
    /// invariant is violated, this stops the leader as `Stop` would, and returns the error.
    pub(crate) fn step(&mut self, event: LeaderEvent<'_, C>) -> Result<(), BrokenInvariant> {
        self.handle(event).and_then(|()| self.check_state()).inspect_err(|_| self.stop())
    }

    pub(crate) fn next_action(&mut self) -> Option<LeaderAction<C>> {
        self.actions.pop_front()
    }

    fn handle(&mut self, event: LeaderEvent<'_, C>) -> Result<(), BrokenInvariant> {
        match event {
            LeaderEvent::Propose(proposal) if self.is_stopped => {
                self.reply(Some(proposal), Err(RaftError::Stopped))
            }
            LeaderEvent::Propose(proposal) => {
                self.queued.push_back(proposal);
                self.fill(Unused::Keep);
                if !self.queued.is_empty() {
                    self.actions.push_back(LeaderAction::Reserve);
                }
            }
            LeaderEvent::Reserved { term, slots } => self.reserved(term, slots)?,
            LeaderEvent::Refused(error) => self.refuse_queued(error),
            LeaderEvent::Close => self.fill(Unused::Blank),
            LeaderEvent::SyncCore => {
                self.fill(Unused::Blank);
                self.sync_index = self.last_filled();
            }
            LeaderEvent::Bypassed(batch) => {
                let is_pending = self.bypassed.end > self.applied + 1;
                let start = if is_pending { self.bypassed.start } else { batch.start };
                self.bypassed = start..batch.end;
                // The fast path does not commit entries whose data bypasses the log, and openraft's
                // core commits them only once the whole reservation is flushed. So fill the
                // remaining slots with blank entries now.
                self.fill(Unused::Blank);
            }
            LeaderEvent::Flushed { replica, term, index } if self.term == Some(term) => {
                check(
                    self.open.is_empty() || index < self.open.start,
                    "nobody holds an open slot",
                )?;
                let known = self.match_index.entry(replica).or_default();
                *known = index.max(*known);
                self.commit();
            }
            LeaderEvent::Flushed { .. } => {}
            LeaderEvent::Applied { index, voters, replies } => {
                self.applied(index, voters, replies)?
            }
            LeaderEvent::StepDown { truncate_from } => {
                check(self.open.is_empty(), "all slots are filled before a vote or truncation")?;
                self.term = None;
                self.match_index.clear();
                self.bypassed = 0..0;
                self.sync_index = 0;
                self.abandon_from(truncate_from);
            }
            LeaderEvent::Stop => self.stop(),
        }
        Ok(())
    }

    fn check_state(&self) -> Result<(), BrokenInvariant> {
        check(self.applied <= self.commit_index, "only committed entries are applied")?;
        check(self.open.is_empty() || self.queued.is_empty(), "no proposal waits beside a slot")?;
        check(
            self.term.is_none()
                || self.commit_index < self.bypassed.start
                || self.commit_index == self.applied
                || self.bypassed.end <= self.applied + 1,
            "only the core commits a write that bypasses the log",
        )
    }

    fn reserved(&mut self, term: Term, slots: Range<u64>) -> Result<(), BrokenInvariant> {
        check(self.open.is_empty(), "one reservation is open at a time")?;
        check(slots.start > self.last_filled(), "a slot is reserved once")?;
        check(self.term.is_none_or(|known| known == term), "the core votes before a new term")?;
        self.term = Some(term);
        // Keep unused slots open only if the fast path can commit them. Otherwise the core commits
        // them, and it must not have to wait for later proposals.
        let may_wait = self.is_own_up_to(slots.start - 1) && !self.is_stopped;
        self.open = slots;
        self.fill(if may_wait { Unused::Keep } else { Unused::Blank });
        Ok(())
    }

    /// Gives the open slots to the queued proposals, in order.
    fn fill(&mut self, unused: Unused) {
        let Some(term) = self.term else { return };
        let mut entries = vec![];
        while !self.open.is_empty() && (unused == Unused::Blank || !self.queued.is_empty()) {
            let proposal = self.queued.pop_front();
            if proposal.as_ref().and_then(|p| p.expected_term).is_some_and(|t| t != term) {
                let hint = LeaderHint { process: self.process, term };
                self.reply(proposal, Err(RaftError::NotLeader(hint)));
                continue;
            }
            let index = self.open.start;
            self.open.start += 1;
            let (kind, payload) = match &proposal {
                Some(proposal) => (EntryKind::Command, proposal.command.clone()),
                None => (EntryKind::Blank, Bytes::new()),
            };
            entries.push(LogEntry { index, term: term.0, kind, payload });
            self.filled.push_back(FilledSlot { pos: LogPos { term, index }, proposal });
        }
        if !entries.is_empty() {
            let ends_reservation = self.open.is_empty();
            self.actions.push_back(LeaderAction::Append { entries, ends_reservation });
        }
    }

    /// Advances the commit index over the entries that a majority has flushed. It stops at the
    /// first entry that only openraft's core may commit (see `is_own_up_to`).
    fn commit(&mut self) {
        let before = self.commit_index;
        while self.is_own_up_to(self.commit_index + 1) && self.has_majority(self.commit_index + 1) {
            self.commit_index += 1;
        }
        if self.commit_index > before {
            self.actions.push_back(LeaderAction::Apply);
        }
    }

    /// Whether the fast path may commit all entries after `applied` and up to `index`. They must
    /// all be slots that this leader filled in its current term, with their data in the log. None
    /// of them is then a membership change, so `voters` is still in force at `index`.
    fn is_own_up_to(&self, index: u64) -> bool {
        let Some(between) = index.checked_sub(self.applied + 1) else { return true };
        let slot = usize::try_from(between).ok().and_then(|at| self.filled.get(at));
        slot.is_some_and(|slot| slot.pos.index == index && Some(slot.pos.term) == self.term)
            && (index < self.bypassed.start || self.bypassed.end <= self.applied + 1)
    }

    /// Whether a majority of each set of voters has flushed `index`.
    fn has_majority(&self, index: u64) -> bool {
        let has_it = |voter: &&u64| self.match_index.get(voter).is_some_and(|last| *last >= index);
        let agrees = |set: &BTreeSet<u64>| set.iter().filter(has_it).count() > set.len() / 2;
        !self.voters.is_empty() && self.voters.iter().all(agrees)
    }

    fn applied(
        &mut self,
        index: u64,
        voters: &[BTreeSet<u64>],
        replies: &[Proposed],
    ) -> Result<(), BrokenInvariant> {
        check(index >= self.applied, "the applied index never falls")?;
        let mut replies = replies.iter().peekable();
        while let Some(FilledSlot { pos, proposal }) =
            self.filled.pop_front_if(|slot| slot.pos.index <= index)
        {
            while replies.next_if(|done| done.pos.index < pos.index).is_some() {}
            // The state machine has produced no reply if it skipped this entry by installing a Raft
            // snapshot.
            let done = replies.next_if(|done| done.pos.index == pos.index);
            let is_replaced = done.is_some_and(|done| done.pos != pos);
            self.reply(proposal, done.filter(|_| !is_replaced).cloned().ok_or(RaftError::Unknown));
            check(!is_replaced, "the core truncates an entry before it applies another there")?;
        }
        if self.voters != voters {
            self.voters = voters.to_vec();
        }
        self.applied = index;
        self.commit_index = self.commit_index.max(index);
        self.commit();
        Ok(())
    }

    fn stop(&mut self) {
        self.is_stopped = true;
        self.refuse_queued(RaftError::Stopped);
        self.fill(Unused::Blank);
        self.abandon_from(0);
    }

    fn refuse_queued(&mut self, error: RaftError) {
        self.actions
            .extend(self.queued.drain(..).map(|p| LeaderAction::Reply(p.client, Err(error))));
    }

    /// Gives up on the entries from `index` on. Another leader may still commit them.
    fn abandon_from(&mut self, index: u64) {
        while let Some(slot) = self.filled.pop_back_if(|slot| slot.pos.index >= index) {
            self.reply(slot.proposal, Err(RaftError::Unknown));
        }
    }

    fn reply(&mut self, proposal: Option<Proposal<C>>, outcome: Outcome) {
        self.actions.extend(proposal.map(|p| LeaderAction::Reply(p.client, outcome)));
    }

    fn last_filled(&self) -> u64 {
        self.filled.back().map_or(0, |slot| slot.pos.index)
    }

    /// The next entries to apply; `None` once the replica has stopped.
    pub(crate) fn committed_entries(&self) -> Option<Vec<Entry>> {
        let committed = self.filled.iter().take_while(|slot| slot.pos.index <= self.commit_index);
        let entries = committed.take(RAFT_APPLY_ENTRIES_MAX).map(|slot| Entry {
            log_id: log_id_at(slot.pos),
            payload: match &slot.proposal {
                Some(proposal) => EntryPayload::Normal(Command::from(proposal.command.clone())),
                None => EntryPayload::Blank,
            },
        });
        (!self.is_stopped).then(|| entries.collect())
    }

    /// Whether the fast path can commit `indexes` of `term` without openraft's core. If so, a
    /// follower's acknowledgement of them may be passed to the core late.
    pub(crate) fn commits_alone(&self, term: Term, indexes: &RangeInclusive<u64>) -> bool {
        self.term == Some(term)
            && self.is_own_up_to(*indexes.end())
            && *indexes.start() > self.sync_index
    }

    pub(crate) fn commit_index(&self) -> u64 {
        self.commit_index
    }

    pub(crate) fn applied_index(&self) -> u64 {
        self.applied
    }

    pub(crate) fn open_slots(&self) -> Range<u64> {
        self.open.clone()
    }

    /// The number of proposals that wait for a slot.
    pub(crate) fn queued(&self) -> usize {
        self.queued.len()
    }
}

#[cfg(test)]
mod tests;
