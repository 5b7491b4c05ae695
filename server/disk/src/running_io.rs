//! [`RunningIo`]: how long the oldest unfinished operation has run, without a clock in the IO path.
//!
//! Time is counted in the ticks of one observer, so that a process that was suspended for an hour
//! does not blame its disk.

use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;

/// Counts one operation as running until it is dropped.
#[derive(Debug, Clone, Default)]
pub struct IoGuard(Arc<()>);

#[derive(Debug, Default)]
struct Generations {
    ticks: u32,
    /// The guard that all operations since the last tick have cloned.
    current: IoGuard,
    /// The guards of earlier ticks that still had running operations at the last tick, oldest
    /// first. Each is stored with the tick at which it stopped being `current`.
    earlier: VecDeque<(u32, IoGuard)>,
}

/// The unfinished operations of one kind.
#[derive(Debug, Default)]
pub struct RunningIo(Mutex<Generations>);

impl RunningIo {
    /// Call this before the operation, and drop the guard when it ends.
    #[must_use]
    pub fn begin(&self) -> IoGuard {
        self.0.lock().current.clone()
    }

    /// Advances time by one tick, and returns for how many whole ticks the oldest operation has
    /// run.
    pub fn tick(&self) -> u32 {
        let Generations { ticks, current, earlier } = &mut *self.0.lock();
        *ticks = ticks.wrapping_add(1);
        earlier.push_back((*ticks, std::mem::take(current)));
        earlier.retain(|(_, guard)| Arc::strong_count(&guard.0) > 1);
        earlier.front().map_or(0, |(at, _)| ticks.wrapping_sub(*at))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_stuck_operation_shows_among_others_that_end() {
        let io = RunningIo::default();
        let stuck = io.begin();
        for age in 0..3 {
            let _quick = io.begin();
            assert_eq!(io.tick(), age);
        }
        let _later = io.begin();
        drop(stuck);
        assert_eq!([io.tick(), io.tick()], [0, 1]);
    }
}
