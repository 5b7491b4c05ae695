//! Chooses the next IO. The same seed gives the same sequence.
//!
//! Invariants: every operation stays within the plan's blocks. A random plan picks blocks
//! uniformly. A sequential plan wraps around. A sweep visits each block once and then ends.

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum IoKind {
    Read,
    Write,
    Flush,
    Discard,
}

impl IoKind {
    pub(crate) const fn as_str(self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::Write => "write",
            Self::Flush => "flush",
            Self::Discard => "discard",
        }
    }
}

/// One IO: blocks `block .. block + count` of the working set.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct BenchOp {
    pub(crate) kind: IoKind,
    pub(crate) block: u64,
    pub(crate) count: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Order {
    Random,
    Sequential,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Mix {
    pub(crate) order: Order,
    /// The operation for IOs that are not reads.
    pub(crate) change: IoKind,
    pub(crate) read_percent: u32,
    /// A job flushes after this many writes; 0 means never.
    pub(crate) flush_every: u32,
}

/// Blocks `first .. first + count`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Blocks {
    pub(crate) first: u64,
    /// At least 1.
    pub(crate) count: u64,
}

/// The IO sequence of one job.
#[derive(Debug, Clone)]
pub(crate) enum IoPlan {
    /// An endless workload.
    Load {
        mix: Mix,
        blocks: Blocks,
        random: SmallRng,
        /// Next block of a sequential load, relative to `blocks.first`.
        cursor: u64,
        /// Writes since the last flush.
        unflushed: u32,
    },
    /// Every block once, several at a time.
    Sweep {
        kind: IoKind,
        next: u64,
        /// One past the last block.
        end: u64,
        /// Blocks per IO.
        stride: u64,
    },
}

impl IoPlan {
    pub(crate) fn load(mix: Mix, blocks: Blocks, seed: u64) -> Self {
        Self::Load { mix, blocks, random: SmallRng::seed_from_u64(seed), cursor: 0, unflushed: 0 }
    }

    pub(crate) fn sweep(kind: IoKind, blocks: Blocks, stride: u64) -> Self {
        Self::Sweep { kind, next: blocks.first, end: blocks.first + blocks.count, stride }
    }

    /// The next IO; `None` at the end of a sweep.
    pub(crate) fn next(&mut self) -> Option<BenchOp> {
        match self {
            Self::Sweep { kind, next, end, stride } => {
                let count = (*end - *next).min(*stride);
                let op = BenchOp { kind: *kind, block: *next, count };
                *next += count;
                (count > 0).then_some(op)
            }
            Self::Load { mix, blocks, random, cursor, unflushed } => {
                if mix.flush_every > 0 && *unflushed >= mix.flush_every {
                    *unflushed = 0;
                    return Some(BenchOp { kind: IoKind::Flush, block: blocks.first, count: 0 });
                }
                let is_read = random.random_ratio(mix.read_percent, 100);
                let kind = if is_read { IoKind::Read } else { mix.change };
                let at = match mix.order {
                    Order::Random => random.random_range(0..blocks.count),
                    Order::Sequential => std::mem::replace(cursor, (*cursor + 1) % blocks.count),
                };
                *unflushed += u32::from(kind == IoKind::Write);
                Some(BenchOp { kind, block: blocks.first + at, count: 1 })
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BLOCKS: Blocks = Blocks { first: 10, count: 7 };

    fn mix(order: Order, read_percent: u32) -> Mix {
        Mix { order, change: IoKind::Write, read_percent, flush_every: 0 }
    }

    fn take(plan: &mut IoPlan, n: usize) -> Vec<BenchOp> {
        std::iter::from_fn(|| plan.next()).take(n).collect()
    }

    #[test]
    fn a_sequential_load_wraps_around() {
        let mut plan = IoPlan::load(mix(Order::Sequential, 0), BLOCKS, 1);
        let at: Vec<u64> = take(&mut plan, 9).iter().map(|op| op.block).collect();
        assert_eq!(at, vec![10, 11, 12, 13, 14, 15, 16, 10, 11]);
    }

    #[test]
    fn random_blocks_are_equally_likely_and_follow_the_seed() {
        let mut plan = IoPlan::load(mix(Order::Random, 0), BLOCKS, 1);
        let ops = take(&mut plan, 7000);
        for block in 10..17 {
            let n = ops.iter().filter(|op| op.block == block).count();
            assert!((850..1150).contains(&n), "block {block}: {n} of 7000");
        }
        assert!(ops.iter().all(|op| (10..17).contains(&op.block)));
        assert_eq!(ops, take(&mut IoPlan::load(mix(Order::Random, 0), BLOCKS, 1), 7000));
        assert_ne!(ops, take(&mut IoPlan::load(mix(Order::Random, 0), BLOCKS, 2), 7000));
    }

    #[test]
    fn the_mix_is_kept() {
        for percent in [0, 70, 100] {
            let ops = take(&mut IoPlan::load(mix(Order::Random, percent), BLOCKS, 3), 10_000);
            let reads = ops.iter().filter(|op| op.kind == IoKind::Read).count();
            let want = percent as usize * 100;
            assert!(
                reads.abs_diff(want) <= if percent == 70 { 200 } else { 0 },
                "{percent}: {reads}"
            );
        }
    }

    #[test]
    fn a_flush_follows_the_configured_number_of_writes() {
        let mix = Mix { flush_every: 2, ..mix(Order::Sequential, 0) };
        let kinds: Vec<IoKind> =
            take(&mut IoPlan::load(mix, BLOCKS, 1), 6).iter().map(|op| op.kind).collect();
        use IoKind::{Flush, Write};
        assert_eq!(kinds, vec![Write, Write, Flush, Write, Write, Flush]);
    }

    #[test]
    fn a_sweep_visits_every_block_once() {
        let mut plan = IoPlan::sweep(IoKind::Read, BLOCKS, 3);
        let ops: Vec<(u64, u64)> =
            std::iter::from_fn(|| plan.next()).map(|op| (op.block, op.count)).collect();
        assert_eq!(ops, vec![(10, 3), (13, 3), (16, 1)]);
    }
}
