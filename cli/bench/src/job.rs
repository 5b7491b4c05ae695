//! The load loop. A job has a target, a plan, and one slot per IO in flight.
//!
//! A slot is a future that issues IOs one at a time. All slots of a thread run concurrently on its
//! runtime. Invariants:
//! - The loop does not allocate per IO.
//! - It reads the clock twice per IO, directly around the call to the target.
//! - When the window ends, it starts no new IO and waits for those in flight.
//! - With verification, no two IOs of a volume access the same block at once.

use super::ledger::LedgerEntry;
use super::live::LiveCounters;
use super::plan::{BenchOp, Blocks, IoKind, IoPlan};
use super::tally::{Tally, Window};
use super::target::{IoBuffer, IoResult, Target};
use super::verifier::Verifier;
use ogee_common::clock::now;
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};
use std::cell::{Cell, RefCell};
use std::sync::Arc;
use std::time::Duration;

/// Pause after a failed IO, so that a slot does not spin on a dead device.
const ERROR_PAUSE: Duration = Duration::from_millis(10);

/// A slot yields to the other slots of its thread after this many IOs.
const YIELD_INTERVAL: u64 = 64;

/// The location of the working set.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Region {
    /// Start, in bytes.
    pub(crate) offset: u64,
    pub(crate) block_bytes: usize,
    pub(crate) blocks: u64,
}

impl Region {
    fn offset_of(&self, block: u64) -> u64 {
        self.offset + block * self.block_bytes as u64
    }

    fn len_of(&self, op: &BenchOp) -> u32 {
        u32::try_from(op.count * self.block_bytes as u64).expect("an IO is bounded by IO_BYTES_MAX")
    }

    pub(crate) const fn all(&self) -> Blocks {
        Blocks { first: 0, count: self.blocks }
    }
}

/// A device, with what all of its jobs share.
#[derive(Debug, Clone)]
pub(crate) struct BenchDevice<S> {
    pub(crate) source: S,
    pub(crate) region: Region,
    /// Set with `--verify`.
    pub(crate) verifier: Option<Arc<Verifier>>,
}

/// A job before its target is open.
#[derive(Debug)]
pub(crate) struct JobSpec<S> {
    pub(crate) device: BenchDevice<S>,
    pub(crate) plan: IoPlan,
    /// The job ends after this many IOs, unless its plan or its window ends first.
    pub(crate) ios_max: u64,
    /// IOs in flight.
    pub(crate) depth: usize,
    /// Maximum blocks per IO.
    pub(crate) stride: u64,
    /// Seeds the contents of unverified writes.
    pub(crate) seed: u64,
}

pub(crate) struct Job<T> {
    pub(crate) target: T,
    pub(crate) tally: RefCell<Tally>,
    plan: RefCell<IoPlan>,
    region: Region,
    verifier: Option<Arc<Verifier>>,
    live: Arc<LiveCounters>,
    window: Window,
    ios_left: Cell<u64>,
    over: Cell<bool>,
}

impl<T: Target> Job<T> {
    pub(crate) fn new<S>(
        spec: JobSpec<S>,
        target: T,
        live: Arc<LiveCounters>,
        window: Window,
    ) -> Self {
        let BenchDevice { region, verifier, .. } = spec.device;
        let tally = RefCell::new(Tally::new());
        let ios_left = Cell::new(spec.ios_max);
        let plan = RefCell::new(spec.plan);
        Self {
            target,
            tally,
            plan,
            region,
            verifier,
            live,
            window,
            ios_left,
            over: Cell::new(false),
        }
    }

    /// Issues IOs one at a time until the job ends.
    pub(crate) async fn slot(&self, mut buffer: T::Buffer) {
        let mut entries: Vec<LedgerEntry> = Vec::new();
        for count in 1u64.. {
            if self.over.get() || self.live.is_stopped() {
                return;
            }
            if count.is_multiple_of(YIELD_INTERVAL) {
                // A target that is always ready must not starve the other slots.
                tokio::task::yield_now().await;
            }
            let Some(left) = self.ios_left.get().checked_sub(1) else { return };
            self.ios_left.set(left);
            let Some(op) = self.plan.borrow_mut().next() else { return };
            let done = match &self.verifier {
                None => self.io(op, &mut buffer).await,
                Some(verifier) => self.verified(verifier, op, &mut buffer, &mut entries).await,
            };
            if let Err(error) = done {
                self.over.set(self.over.get() || error.is_final);
                self.live.error();
                self.tally.borrow_mut().failed(&error);
                tokio::time::sleep(ERROR_PAUSE).await;
            }
        }
    }

    /// One IO, timed.
    async fn io(&self, op: BenchOp, buffer: &mut T::Buffer) -> IoResult {
        let offset = if op.kind == IoKind::Flush { 0 } else { self.region.offset_of(op.block) };
        let len = self.region.len_of(&op);
        let start = now();
        let done = self.target.io(op.kind, offset, len, buffer).await;
        let end = now();
        if end >= self.window.to {
            self.over.set(true);
        }
        if done.is_ok() {
            self.tally.borrow_mut().of(op.kind).record(start, end, &self.window);
            self.live.done(len.into());
        }
        done
    }

    /// Runs one IO with exclusive access to its blocks, and verifies any data read.
    async fn verified(
        &self,
        verifier: &Verifier,
        op: BenchOp,
        buffer: &mut T::Buffer,
        entries: &mut Vec<LedgerEntry>,
    ) -> IoResult {
        if op.kind == IoKind::Flush {
            return self.io(op, buffer).await;
        }
        let Some(op) = self.lock_blocks(verifier, op, entries).await else { return Ok(()) };
        let size = self.region.block_bytes;
        let offset_of = |i: usize| self.region.offset_of(op.block) + (i * size) as u64;
        if op.kind == IoKind::Write {
            let blocks = buffer.fill().chunks_exact_mut(size);
            for (i, (block, entry)) in blocks.zip(&*entries).enumerate() {
                verifier.fill(block, offset_of(i), entry.next());
            }
        }
        let done = self.io(op, buffer).await;
        for entry in entries.iter_mut().filter(|_| op.kind == IoKind::Write) {
            let generation = entry.next();
            *entry =
                if done.is_ok() { entry.written(generation) } else { entry.uncertain(generation) };
        }
        if op.kind == IoKind::Read && done.is_ok() {
            let blocks = buffer.contents().chunks_exact(size);
            for (i, (block, entry)) in blocks.zip(&*entries).enumerate() {
                verifier.check(block, offset_of(i), *entry);
            }
        }
        for (block, entry) in (op.block..).zip(entries.iter()) {
            verifier.ledger.unlock(index(block), *entry);
        }
        done
    }

    /// Locks the operation's blocks, or the next free ones if another IO holds them.
    async fn lock_blocks(
        &self,
        verifier: &Verifier,
        op: BenchOp,
        entries: &mut Vec<LedgerEntry>,
    ) -> Option<BenchOp> {
        let last = self.region.blocks.saturating_sub(op.count);
        let mut block = op.block;
        loop {
            entries.clear();
            entries.extend(
                (block..block + op.count).map_while(|at| verifier.ledger.try_lock(index(at))),
            );
            if entries.len() as u64 == op.count {
                return Some(BenchOp { block, ..op });
            }
            for (at, entry) in (block..).zip(entries.iter()) {
                verifier.ledger.unlock(index(at), *entry);
            }
            block = if block >= last { 0 } else { block + 1 };
            if block == op.block {
                // More IOs in flight than blocks: wait for one of them.
                tokio::task::yield_now().await;
                if self.over.get() || self.live.is_stopped() || now() >= self.window.to {
                    return None;
                }
            }
        }
    }
}

fn index(block: u64) -> usize {
    usize::try_from(block).expect("a ledger has an entry for every block")
}

/// Fills a buffer with random data for unverified writes, so that lower layers cannot compress it.
pub(crate) fn noise(buffer: &mut impl IoBuffer, seed: u64) {
    SmallRng::seed_from_u64(seed).fill_bytes(buffer.fill());
}
