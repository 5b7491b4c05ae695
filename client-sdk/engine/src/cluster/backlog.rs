//! Timeouts for bulk work, whose IOs may queue behind each other for minutes on a slow link.
//!
//! A bulk IO times out only when the client's backlog has stopped making progress. An IO that
//! completes quickly does not count as progress, because it was not in the queue and so cannot
//! explain why another IO is late. Bytes moving through a long network queue do count, because a
//! single request may take longer than the timeout.

use crate::block_device::IoErrorKind;
use crate::failure::Result;
use ogee_common::clock::{self, Instant};
use ogee_network::net::Network;
use parking_lot::Mutex;
use std::pin::Pin;
use std::time::Duration;

/// An IO that took at least this long is assumed to have waited in a queue, so its completion shows
/// that the queue is moving.
const BACKLOG_AFTER: Duration = Duration::from_secs(2);

/// When a client's slow IO last made progress.
#[derive(Debug, Default)]
pub(crate) struct Backlog {
    moved: Mutex<Option<Instant>>,
    network: Network,
}

impl Backlog {
    pub(crate) fn new(network: Network) -> Self {
        Self { network, ..Self::default() }
    }

    pub(crate) fn note_progress(&self) {
        *self.moved.lock() = Some(clock::now());
    }

    /// Runs `io`. Fails with `TimedOut` once it has waited for `limit` without any progress.
    pub(crate) async fn until_stalled<T>(
        &self,
        limit: Duration,
        mut io: Pin<&mut impl Future<Output = Result<T>>>,
    ) -> Result<T> {
        let began = clock::now();
        let mut deadline = began + limit;
        loop {
            if let Ok(result) = tokio::time::timeout_at(deadline, io.as_mut()).await {
                if result.is_ok() && began.elapsed() >= BACKLOG_AFTER {
                    self.note_progress();
                }
                return result;
            }
            let moved = self.network.long_queue_moved().max(*self.moved.lock());
            let extended = moved.map(|moved| moved + limit);
            deadline = extended.filter(|later| *later > deadline).ok_or(IoErrorKind::TimedOut)?;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::future::join_all;
    use std::pin::pin;

    /// Runs an IO of `seconds` under a limit of 60. Returns after how many it failed.
    async fn io(backlog: &Backlog, seconds: u64) -> Option<u64> {
        let began = clock::now();
        let io = pin!(async {
            tokio::time::sleep(Duration::from_secs(seconds)).await;
            Ok(())
        });
        let done = backlog.until_stalled(Duration::from_secs(60), io).await;
        done.is_err().then(|| began.elapsed().as_secs())
    }

    #[tokio::test(start_paused = true)]
    async fn a_queue_that_moves_extends_the_timeout_and_quick_neighbours_do_not() {
        let backlog = Backlog::default();
        let queue = [50, 100, 150, 1000].map(|seconds| io(&backlog, seconds));
        assert_eq!(join_all(queue).await, [None, None, None, Some(210)]);
        let neighbour = async {
            for _ in 0..100 {
                io(&backlog, 1).await;
            }
        };
        assert_eq!(tokio::join!(io(&backlog, 1000), neighbour).0, Some(60));
    }
}
