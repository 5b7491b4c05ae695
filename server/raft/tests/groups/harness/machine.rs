//! A small durable state machine: a list of commands. What it applied can be looked at while it
//! runs.

use super::bypass::FileBypass;
use bytes::{Bytes, BytesMut};
use futures_util::future::BoxFuture;
use ogee_common::id::Term;
use ogee_raft::{
    Applied, ApplyEntry, EntryKind, FetchHandler, LogPos, RaftSnapshot, RoomCheck, SnapshotSource,
    StateMachine, StateMachineError, WalBypass,
};
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use tokio::sync::watch;

/// Commands in one part of a snapshot.
const PART: usize = 16;

/// What is applied.
#[derive(Debug, Default, Clone)]
pub struct State {
    pub applied: Applied,
    pub commands: Vec<(LogPos, Bytes)>,
}

/// What tests may see and do.
#[derive(Debug, Default)]
pub struct Watched {
    state: Mutex<State>,
    checkpoint: Mutex<State>,
    /// Parts that were served to others.
    pub fetches: AtomicU64,
    /// Calls of apply.
    pub batches: AtomicU64,
    pub installs: AtomicU64,
    /// Extra bytes in a manifest. An install takes over the number.
    pub padding: AtomicUsize,
    /// What the machine finds in every snapshot.
    pub term_ends: Mutex<Vec<LogPos>>,
    /// Makes the next apply fail.
    pub broken: AtomicBool,
    /// Makes fetches wait while it is true.
    pub slow: watch::Sender<bool>,
    /// Makes fetches fail.
    pub withhold: AtomicBool,
    /// Makes apply wait while it is true.
    pub held: watch::Sender<bool>,
    /// Makes snapshots wait while it is true.
    pub snapshot_paused: watch::Sender<bool>,
    /// A snapshot is waiting.
    pub waiting: AtomicBool,
    /// Commands that bypassed the log.
    pub bypassed: AtomicU64,
    /// Commands that were read back to be sent.
    pub read_back: AtomicU64,
    /// How often a follower refused the command `damaged`.
    pub refused: AtomicU64,
    /// How long the bypass takes for each command.
    pub bypass_ms_each: AtomicU64,
    /// Makes bypass writes wait while it is true.
    pub bypass_paused: watch::Sender<bool>,
}

impl Watched {
    /// The index of the last checkpoint.
    pub fn checkpointed(&self) -> Option<u64> {
        self.saved().applied.pos.map(|pos| pos.index)
    }

    pub fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no test panics while it holds the state")
    }

    fn saved(&self) -> MutexGuard<'_, State> {
        self.checkpoint.lock().expect("no test panics while it holds the state")
    }

    pub fn commands(&self) -> Vec<Bytes> {
        self.state().commands.iter().map(|(_, c)| c.clone()).collect()
    }
}

/// The only command that needs room on a [`Disk`].
pub const NEW_DATA: &[u8] = b"new data";

/// The free space of a process. It outlives a restart.
#[derive(Debug, Default)]
pub struct Disk {
    pub is_full: AtomicBool,
    /// Makes it refuse all entries, without reporting a full disk.
    pub refuses_all: AtomicBool,
    /// The indexes of the new data that it has stored while it was full.
    pub reserve_used: Mutex<BTreeSet<u64>>,
}

impl RoomCheck for Disk {
    fn takes_entries(
        &self,
        commands: &mut dyn Iterator<Item = (u64, &Bytes)>,
        _committed: u64,
        is_needed: bool,
    ) -> bool {
        if self.refuses_all.load(Ordering::Relaxed) {
            return false;
        }
        let mut new_data = commands.filter(|(_, it)| *it == NEW_DATA).map(|(index, _)| index);
        if self.is_full() && is_needed {
            self.reserve_used.lock().expect("lock").extend(&mut new_data);
        }
        !self.is_full() || new_data.next().is_none()
    }

    fn is_full(&self) -> bool {
        self.is_full.load(Ordering::Relaxed)
    }

    fn takes_snapshot(&self) -> bool {
        !self.is_full()
    }
}

/// Breaks the machine unless it is forgotten.
struct BreakOnDrop<'a>(&'a AtomicBool);

impl Drop for BreakOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// The state machine; its checkpoint is one file.
pub struct Machine {
    pub watched: Arc<Watched>,
    pub file: PathBuf,
    pub disk: Arc<Disk>,
    /// Where large commands are written.
    pub bypass: Option<Arc<FileBypass>>,
}

#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct Broken(&'static str);

fn failed(why: &'static str) -> StateMachineError {
    StateMachineError { verb: "use test machine", source: Box::new(Broken(why)) }
}

fn put(out: &mut BytesMut, bytes: &[u8]) {
    out.extend_from_slice(&u32::try_from(bytes.len()).expect("short").to_le_bytes());
    out.extend_from_slice(bytes);
}

fn take<'a>(from: &mut &'a [u8]) -> &'a [u8] {
    let (len, rest) = from.split_at(4);
    let len = u32::from_le_bytes(len.try_into().expect("four bytes")) as usize;
    let (now, rest) = rest.split_at(len);
    *from = rest;
    now
}

fn put_pos(out: &mut BytesMut, pos: Option<LogPos>) {
    let (term, index) = pos.map_or((u64::MAX, 0), |p| (p.term.0, p.index));
    put(out, &[term.to_le_bytes(), index.to_le_bytes()].concat());
}

fn take_pos(from: &mut &[u8]) -> Option<LogPos> {
    let bytes = take(from);
    let word = |at: usize| u64::from_le_bytes(bytes[at..at + 8].try_into().expect("eight bytes"));
    (word(0) != u64::MAX).then(|| LogPos { term: Term(word(0)), index: word(8) })
}

fn put_commands(out: &mut BytesMut, commands: &[(LogPos, Bytes)]) {
    for (pos, command) in commands {
        put_pos(out, Some(*pos));
        put(out, command);
    }
}

fn take_commands(mut from: &[u8]) -> Vec<(LogPos, Bytes)> {
    let mut out = Vec::new();
    while !from.is_empty() {
        let pos = take_pos(&mut from).expect("a command has a position");
        out.push((pos, Bytes::copy_from_slice(take(&mut from))));
    }
    out
}

impl Machine {
    fn save(&self, state: &State) {
        let mut out = BytesMut::new();
        put_pos(&mut out, state.applied.pos);
        put(&mut out, &state.applied.membership);
        put_commands(&mut out, &state.commands);
        let fresh = self.file.with_extension("new");
        std::fs::write(&fresh, &out).expect("write checkpoint");
        #[allow(clippy::disallowed_methods)]
        std::fs::rename(&fresh, &self.file).expect("rename checkpoint");
        *self.watched.saved() = state.clone();
    }
}

impl StateMachine for Machine {
    fn room_check(&self) -> Option<Arc<dyn RoomCheck>> {
        Some(self.disk.clone())
    }

    fn wal_bypass(&self) -> Option<Arc<dyn WalBypass>> {
        self.bypass.clone().map(|bypass| bypass as Arc<dyn WalBypass>)
    }

    fn term_ends(&self, _: &RaftSnapshot) -> Vec<LogPos> {
        self.watched.term_ends.lock().expect("no test panics while it holds them").clone()
    }

    async fn load(&mut self) -> Result<Applied, StateMachineError> {
        // A real one waits for its disk.
        tokio::task::yield_now().await;
        if let Ok(bytes) = std::fs::read(&self.file) {
            let mut from = &bytes[..];
            let applied = Applied {
                pos: take_pos(&mut from),
                membership: Bytes::copy_from_slice(take(&mut from)),
            };
            let state = State { applied, commands: take_commands(from) };
            *self.watched.saved() = state.clone();
            *self.watched.state() = state;
        }
        Ok(self.watched.state().applied.clone())
    }

    async fn apply(&mut self, entries: Vec<ApplyEntry>) -> Result<Vec<Bytes>, StateMachineError> {
        if self.watched.broken.load(Ordering::Relaxed) {
            return Err(failed("told to break"));
        }
        let mut held = self.watched.held.subscribe();
        // An error cannot be: the sender lives in `watched`.
        let _ = held.wait_for(|held| !*held).await;
        self.watched.batches.fetch_add(1, Ordering::Relaxed);
        let mut state = self.watched.state();
        let mut replies = Vec::with_capacity(entries.len());
        for mut entry in entries {
            if let EntryKind::Reference(reference) = &entry.kind {
                let bypass = self.bypass.as_ref().expect("a reference needs the bypass");
                entry.kind =
                    EntryKind::Command(bypass.find(reference).expect("not applied, so not gone"));
            }
            let next = state.applied.pos.map_or(0, |p| p.index + 1);
            assert_eq!(entry.pos.index, next, "an entry is missing or comes twice");
            state.applied.pos = Some(entry.pos);
            replies.push(match entry.kind {
                EntryKind::Blank => Bytes::new(),
                EntryKind::Membership(m) => {
                    state.applied.membership = m;
                    Bytes::new()
                }
                EntryKind::Reference(_) => unreachable!("found above"),
                EntryKind::Command(command) => {
                    state.commands.push((entry.pos, command));
                    Bytes::copy_from_slice(&(state.commands.len() as u64).to_le_bytes())
                }
            });
        }
        Ok(replies)
    }

    async fn checkpoint(&mut self) -> Result<Applied, StateMachineError> {
        let state = self.watched.state().clone();
        self.save(&state);
        Ok(state.applied)
    }

    async fn snapshot(&mut self) -> Result<RaftSnapshot, StateMachineError> {
        // As a checkpoint that is given up half way.
        let given_up = BreakOnDrop(&self.watched.broken);
        let mut snapshot_paused = self.watched.snapshot_paused.subscribe();
        self.watched.waiting.store(*snapshot_paused.borrow(), Ordering::Relaxed);
        let _ = snapshot_paused.wait_for(|wait| !*wait).await;
        std::mem::forget(given_up);
        let state = self.watched.saved().clone();
        let parts = state.commands.chunks(PART).count() as u64;
        let padding = vec![7; self.watched.padding.load(Ordering::Relaxed)];
        let manifest = [&parts.to_le_bytes()[..], &padding[..]].concat().into();
        Ok(RaftSnapshot { applied: state.applied, manifest })
    }

    async fn install(
        &mut self,
        snapshot: RaftSnapshot,
        source: &(impl SnapshotSource + 'static),
    ) -> Result<(), StateMachineError> {
        let (parts, padding) =
            snapshot.manifest.split_first_chunk::<8>().ok_or_else(|| failed("bad manifest"))?;
        let parts = u64::from_le_bytes(*parts);
        self.watched.padding.store(padding.len(), Ordering::Relaxed);
        let mut commands = Vec::new();
        for part in 0..parts {
            commands.extend(take_commands(
                &source.fetch(Bytes::copy_from_slice(&part.to_le_bytes())).await?,
            ));
        }
        let state = State { applied: snapshot.applied, commands };
        self.save(&state);
        *self.watched.state() = state;
        self.watched.installs.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }
}

/// Serves parts of the last checkpoint.
pub struct Parts(pub Arc<Watched>);

impl FetchHandler for Parts {
    fn fetch(&self, request: Bytes) -> BoxFuture<'_, Result<Bytes, StateMachineError>> {
        Box::pin(async move {
            if self.0.withhold.load(Ordering::Relaxed) {
                return Err(failed("told to withhold"));
            }
            let part =
                u64::from_le_bytes(request[..].try_into().map_err(|_| failed("bad request"))?);
            let part = usize::try_from(part).map_err(|_| failed("bad part"))?;
            self.0.fetches.fetch_add(1, Ordering::Relaxed);
            let mut slow = self.0.slow.subscribe();
            let _ = slow.wait_for(|slow| !*slow).await;
            let mut out = BytesMut::new();
            put_commands(
                &mut out,
                self.0.saved().commands.chunks(PART).nth(part).ok_or_else(|| failed("no part"))?,
            );
            Ok(out.freeze())
        })
    }
}
