//! Exact snapshots: hold the attached client, commit, release the client, confirm. Runs on the
//! leader, under the volume's operation lock.
//!
//! ```text
//!              not attached ───────────────────────────> CreateSnapshot(Detached): ready
//!   expected ─┤ attached, stream ── Hold ── ack ────────> CreateSnapshot(Held) ── State ──┬─> ConfirmSnapshot: ready
//!              │                        │                                               └─> SealSnapshot, if the hold broke
//!              └ no stream ─────────────┴─ no ack ──────> CreateSnapshot(Bypassed) ── State: sealing
//! ```
//!
//! Invariants:
//! - The leader confirms a snapshot only if the hold was unbroken, and had not timed out at the
//!   client, when the commit was applied. Otherwise it seals the copysets.
//! - The client is always released. If the commit fails, it gets the old seq.
//! - If the leader dies between commit and confirmation, the next one seals (`duties`).
//! - If the volume changed concurrently, the whole operation starts over.
//! - A retry gets the snapshot of the first attempt. It seals that snapshot if it is unconfirmed,
//!   because a later hold must not confirm an earlier commit.

use super::ops::VolumeOpGuard;
use super::{CallError, Core, RequestId, Result};
use crate::machine::attach;
use crate::machine::command::{Command, CommandOutcome, ExpectedHead, SnapshotInfo};
use crate::machine::row::Hold;
use crate::refusal::CommandRefusal;
use ogee_common::clock::{self, Instant};
use ogee_common::id::{AttachEpoch, VolumeId};
use ogee_common::limits::{HOLD_RELEASE_AFTER, HOLD_TIMEOUT};
use std::time::Duration;

/// Maximum attempts if the volume changes concurrently.
pub(super) const ATTEMPTS: usize = 4;
/// Subtracted from [`HOLD_RELEASE_AFTER`] to allow for clock drift.
const RELEASE_MARGIN: Duration = Duration::from_millis(500);

const _: () =
    assert!(HOLD_TIMEOUT.as_millis() + RELEASE_MARGIN.as_millis() < HOLD_RELEASE_AFTER.as_millis());

/// A client that holds its writes.
#[derive(Debug, Clone, Copy)]
pub(super) struct Held {
    pub(super) token: u64,
    since: Instant,
}

impl Held {
    /// The client cannot time out of the hold before this instant.
    pub(super) fn lasts_until(self) -> Instant {
        self.since + (HOLD_RELEASE_AFTER - RELEASE_MARGIN)
    }
}

pub(crate) fn snapshot(outcome: CommandOutcome) -> Result<SnapshotInfo> {
    match outcome {
        CommandOutcome::Snapshot(info) => Ok(*info),
        _ => Err(CallError::OTHER_OUTCOME),
    }
}

impl Core {
    /// Snapshots the locked volume's head. Without a name the snapshot is hidden.
    pub(super) async fn snapshot_head(
        &self,
        id: RequestId,
        turn: &VolumeOpGuard,
        name: Option<&str>,
    ) -> Result<SnapshotInfo> {
        let volume = turn.volume();
        let mut attempts = ATTEMPTS;
        loop {
            self.lead().await?;
            self.drop_leftovers(std::slice::from_ref(turn)).await?;
            let expected = self.read(|tx| {
                attach::expected(tx, &tx.get(&volume)?.ok_or(CommandRefusal::VolumeGone)?)
            })?;
            attempts -= 1;
            match self.snapshot_once(id, turn, name, expected).await {
                Err(CallError::Refused(r))
                    if attempts > 0 && matches!(*r, CommandRefusal::Moved { .. }) => {}
                other => return other,
            }
        }
    }

    async fn snapshot_once(
        &self,
        id: RequestId,
        turn: &VolumeOpGuard,
        name: Option<&str>,
        expected: ExpectedHead,
    ) -> Result<SnapshotInfo> {
        let volume = turn.volume();
        let held = match expected.attached {
            Some(epoch) => self.hold_client(volume, epoch).await,
            None => None,
        };
        let hold = match (expected.attached, held) {
            (None, _) => Hold::Detached,
            (Some(_), Some(_)) => Hold::Held,
            (Some(_), None) => Hold::Bypassed,
        };
        let name = name.map(str::to_owned);
        // Asked during the hold: if an earlier attempt commits after this, the hold covers it.
        let earlier = self.answered(id);
        let command = Command::CreateSnapshot { volume, name, expected, hold };
        let committed = self.propose_once(id, command).await;
        let unbroken = held.is_some_and(|h| self.hub.is_held(volume, h.token));
        self.hub.release(volume, || self.current(volume));
        let info = snapshot(committed?)?;
        if earlier?.is_some() {
            return snapshot(self.propose(Command::SealSnapshot { snapshot: info.id }).await?);
        }
        if !info.confirming {
            return Ok(info);
        }
        let in_time = held.is_some_and(|h| clock::now() < h.lasts_until());
        let settle = if unbroken && in_time {
            Command::ConfirmSnapshot { snapshot: info.id }
        } else {
            tracing::warn!(target: "controlpath", %volume, snapshot = %info.id, "the hold broke; sealing instead");
            Command::SealSnapshot { snapshot: info.id }
        };
        snapshot(self.propose(settle).await?)
    }

    /// Asks the client to hold and waits for its acknowledgement. Returns `None` if the client is
    /// unreachable or times out.
    pub(super) async fn hold_client(&self, volume: VolumeId, epoch: AttachEpoch) -> Option<Held> {
        if !self.hub.is_alive(volume, epoch) {
            return None;
        }
        let deadline = clock::now() + HOLD_TIMEOUT;
        tokio::time::timeout_at(deadline, self.hub.stream_open(volume, epoch)).await.ok()?;
        let since = clock::now();
        let (token, acknowledged) = self.hub.hold(volume, epoch)?;
        match tokio::time::timeout_at(deadline, acknowledged).await {
            Ok(Ok(())) => Some(Held { token, since }),
            _ => {
                tracing::info!(target: "controlpath", %volume, "the client did not hold in time; bypassing it");
                None
            }
        }
    }
}
