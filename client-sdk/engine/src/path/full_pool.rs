//! Lets a guest's requests wait while the pool has no space for them.
//!
//! Invariants:
//! - A waiting request does not count against the handle's limits, so other IO passes it. It keeps
//!   its write permit and its place in the write order, like any request that is retried.
//! - Only a request that was refused waits. The client cannot know which writes need space.
//! - The requests that wait for one copyset are retried one at a time, one per
//!   `SPACE_PROBE_INTERVAL`, so the load on a full pool does not grow with their number. When one
//!   gets a result other than `NoSpace`, all are retried.

use crate::attachment::admission::UnsettledAttempts;
use crate::attachment::space_queues::{SpaceNeed, SpaceQueue};
use crate::block_device::IoErrorKind;
use crate::cluster::config::Workload;
use crate::congestion::WindowPermit;
use crate::failure::{IoFailure, Result};
use crate::limits::SPACE_PROBE_INTERVAL;
use crate::path::attempt::DataPath;
use crate::path::request::Request;
use std::sync::Arc;

/// A write stopped waiting for space because a pool move's write hold began, and must be restarted
/// after the hold. Otherwise the hold could never drain, and a volume in use could not move out of
/// a full pool.
#[derive(Debug, thiserror::Error)]
#[error("the write has given way to a pool move")]
pub(crate) struct GaveWay;

/// One request's wait for space.
pub(crate) struct SpaceWait<'a> {
    path: DataPath<'a>,
    need: SpaceNeed,
    /// Set while this request is retried on behalf of the others in the queue.
    probes_for: Option<Arc<SpaceQueue>>,
}

impl<'a> SpaceWait<'a> {
    pub(crate) fn new(path: DataPath<'a>, need: SpaceNeed) -> Self {
        Self { path, need, probes_for: None }
    }

    /// Whether `result` should be returned to the caller. If not, call [`Self::wait`] and try
    /// again.
    pub(crate) fn is_final<T>(&mut self, result: &Result<T>) -> bool {
        let must_wait = self.path.session.workload == Workload::Guest
            && result.as_ref().is_err_and(|failure| failure.kind == IoErrorKind::NoSpace);
        if let Some(queue) = self.probes_for.take()
            && !must_wait
        {
            queue.released.notify_waiters();
        }
        !must_wait
    }

    /// Waits until the request should be sent again. Fails with [`GaveWay`] if a write hold begins.
    pub(crate) async fn wait(&mut self) -> Result<()> {
        let at = self.path.at;
        if at.space_queues.is_warning_due() {
            tracing::warn!(target: "datapath", volume = %at.info.name,
                "the pool is full: writes wait for space (see: ogee status)");
        }
        let queue = at.space_queues.of(self.need);
        let turn = async {
            let _turn = queue.turn.lock().await;
            // Wait longer on a slow link, because each retry carries its whole payload.
            let leader = match self.need {
                SpaceNeed::Copyset(copyset) => at.cluster.routes.target(copyset),
                _ => None,
            };
            let slack = leader.map(|to| at.cluster.config.network.slack(&to.addr.to_string()));
            tokio::time::sleep(SPACE_PROBE_INTERVAL + slack.unwrap_or_default()).await;
        };
        tokio::select! {
            biased;
            () = queue.released.notified() => {}
            () = turn => self.probes_for = Some(queue.clone()),
            () = at.admission.held() => {
                return Err(IoFailure::caused(IoErrorKind::NoSpace, GaveWay));
            }
        }
        Ok(())
    }
}

impl DataPath<'_> {
    /// Runs a request that changes a copyset, and has a payload of `bytes`. Its `room` in the
    /// congestion window is released before it waits for space.
    pub(crate) async fn change(
        &self,
        request: &mut Request,
        bytes: u32,
        room: WindowPermit,
        mut account: Option<&mut UnsettledAttempts<'_>>,
    ) -> Result<()> {
        let mut space = SpaceWait::new(*self, SpaceNeed::Copyset(request.copyset));
        let mut room = Some(room);
        loop {
            let in_flight = self.session.admit(bytes).await;
            let result = self.run(request, account.as_deref_mut()).await.map(drop);
            drop(in_flight);
            if let Some(room) = room.take().filter(|_| result.is_ok()) {
                room.succeeded();
            }
            if space.is_final(&result) {
                return result;
            }
            Box::pin(space.wait()).await?;
        }
    }
}
