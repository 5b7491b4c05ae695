//! Exact snapshots: quiesce the attached client, commit, release the client, confirm. Runs on the
//! leader, under the volume's operation lock.
//!
//! ```text
//!              not attached ───────────────────────────> CreateSnapshot(Detached): ready
//!   expected ─┤ attached, stream ── Quiesce ── ack ─> CreateSnapshot(Quiesced) ── State ──┬─> ConfirmSnapshot: ready
//!              │                        │                                               └─> SealSnapshot, if the quiesce broke
//!              └ no stream ─────────────┴─ no ack ──────> CreateSnapshot(Bypassed) ── State: sealing
//! ```
//!
//! Invariants:
//! - The leader confirms a snapshot only if the quiesce was unbroken, and had not timed out at the
//!   client, when the commit was applied. Otherwise it seals the copysets.
//! - The client is always released. If the commit fails, it gets the old seq.
//! - If the leader dies between commit and confirmation, the next one seals (`leader_tasks`).
//! - If the volume changed concurrently, the whole operation starts over.
//! - A retry gets the snapshot of the first attempt. It seals that snapshot if it is unconfirmed,
//!   because a later quiesce must not confirm an earlier commit.

use crate::call::convert::changed_snapshot;
use crate::call::error::{CallError, Result};
use crate::core::{Core, RequestId};
use crate::memory::client_registry::ClientRegistry;
use crate::memory::ops::VolumeOpGuard;
use ogee_common::clock::{self, Instant};
use ogee_common::id::{AttachEpoch, VolumeId};
use ogee_common::limits::{QUIESCE_RELEASE_AFTER, QUIESCE_TIMEOUT};
use ogee_mds_machine::attach::ExpectedHead;
use ogee_mds_machine::command::Command;
use ogee_mds_machine::layers::rows::LayerRow;
use ogee_mds_machine::outcome::SnapshotInfo;
use ogee_mds_machine::refusal::CommandRefusal;
use ogee_mds_machine::snapshots::rows::{Consistency, SnapshotRow, UnsettledRow};
use ogee_mds_machine::volumes::rows::VolumeRow;
use ogee_mds_machine::{attach, snapshots};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// Maximum attempts if the volume changes concurrently.
pub(crate) const ATTEMPTS: usize = 4;
/// Subtracted from [`QUIESCE_RELEASE_AFTER`] to allow for clock drift.
const RELEASE_MARGIN: Duration = Duration::from_millis(500);

const _: () = assert!(
    QUIESCE_TIMEOUT.as_millis() + RELEASE_MARGIN.as_millis() < QUIESCE_RELEASE_AFTER.as_millis()
);

/// A client that is quiesced.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Quiesced {
    pub(crate) token: u64,
    since: Instant,
}

impl Quiesced {
    /// The client cannot time out of the quiesce before this instant.
    pub(crate) fn lasts_until(self) -> Instant {
        self.since + (QUIESCE_RELEASE_AFTER - RELEASE_MARGIN)
    }
}

/// Holds back a client's writes while its volume gets a snapshot.
pub(crate) struct Quiescer {
    pub(crate) core: Arc<Core>,
    pub(crate) clients: Arc<ClientRegistry>,
}

impl Quiescer {
    /// Snapshots the locked volume's head. Without a name the snapshot is hidden.
    pub(crate) async fn snapshot_head(
        &self,
        id: RequestId,
        op_guard: &VolumeOpGuard,
        name: Option<&str>,
    ) -> Result<SnapshotInfo> {
        let volume = op_guard.volume();
        let mut attempts = ATTEMPTS;
        loop {
            self.core.lead().await?;
            self.drop_leftovers(std::slice::from_ref(op_guard)).await?;
            let expected = self.core.read(|tx| {
                attach::expected(tx, &tx.get(&volume)?.ok_or(CommandRefusal::VolumeGone)?)
            })?;
            attempts -= 1;
            match self.snapshot_once(id, op_guard, name, expected).await {
                Err(CallError::Refused(r))
                    if attempts > 0 && matches!(*r, CommandRefusal::Moved { .. }) => {}
                other => return other,
            }
        }
    }

    async fn snapshot_once(
        &self,
        id: RequestId,
        op_guard: &VolumeOpGuard,
        name: Option<&str>,
        expected: ExpectedHead,
    ) -> Result<SnapshotInfo> {
        let volume = op_guard.volume();
        let quiesced = match expected.attached {
            Some(epoch) => self.quiesce_client(volume, epoch).await,
            None => None,
        };
        let consistency = match (expected.attached, quiesced) {
            (None, _) => Consistency::Detached,
            (Some(_), Some(_)) => Consistency::Quiesced,
            (Some(_), None) => Consistency::Bypassed,
        };
        let name = name.map(str::to_owned);
        // Check for an earlier attempt of this request only now, while the client is quiesced. If
        // such an attempt commits after the check, this quiesce covers its snapshot too.
        let earlier = self.core.answered(id);
        let command = Command::CreateSnapshot { volume, name, expected, consistency };
        let committed = self.core.propose_once(id, command).await;
        let unbroken = quiesced.is_some_and(|h| self.clients.is_quiesced(volume, h.token));
        self.clients.release(volume, || self.core.current(volume));
        let info = changed_snapshot(committed?)?;
        if earlier?.is_some() {
            return changed_snapshot(
                self.core.propose(Command::SealSnapshot { snapshot: info.id }).await?,
            );
        }
        if !info.confirming {
            return Ok(info);
        }
        let in_time = quiesced.is_some_and(|h| clock::now() < h.lasts_until());
        let settle = if unbroken && in_time {
            Command::ConfirmSnapshot { snapshot: info.id }
        } else {
            tracing::warn!(target: "controlpath", %volume, snapshot = %info.id, "the quiesce broke; sealing instead");
            Command::SealSnapshot { snapshot: info.id }
        };
        changed_snapshot(self.core.propose(settle).await?)
    }

    /// Asks the client to quiesce and waits for its acknowledgement. Returns `None` if the client
    /// is unreachable or times out.
    pub(crate) async fn quiesce_client(
        &self,
        volume: VolumeId,
        epoch: AttachEpoch,
    ) -> Option<Quiesced> {
        if !self.clients.is_alive(volume, epoch) {
            return None;
        }
        let deadline = clock::now() + QUIESCE_TIMEOUT;
        tokio::time::timeout_at(deadline, self.clients.stream_open(volume, epoch)).await.ok()?;
        let since = clock::now();
        let (token, acknowledged) = self.clients.quiesce(volume, epoch)?;
        match tokio::time::timeout_at(deadline, acknowledged).await {
            Ok(Ok(())) => Some(Quiesced { token, since }),
            _ => {
                tracing::info!(target: "controlpath", %volume, "the client did not quiesce in time; bypassing it");
                None
            }
        }
    }

    /// Drops the unconfirmed snapshot groups of the locked volumes. These groups are abandoned,
    /// because an operation that was still working on one would hold the locks.
    pub(crate) async fn drop_leftovers(&self, turns: &[VolumeOpGuard]) -> Result<()> {
        let volumes: Vec<VolumeId> = turns.iter().map(VolumeOpGuard::volume).collect();
        let left = self.core.read(|tx| {
            let mut left = BTreeSet::new();
            let mut may_be = false;
            for volume in &volumes {
                // Use the head layer's count of unconfirmed snapshots as a quick test. It misses
                // those of former heads, but the leader's background job drops their groups.
                if let Some(row) = tx.get::<VolumeRow>(volume)? {
                    may_be |= tx.expect::<LayerRow>(&row.layer)?.confirming > 0;
                }
            }
            if !may_be {
                return Ok(left);
            }
            for (id, UnsettledRow) in tx.all::<UnsettledRow>()? {
                let of_ours =
                    tx.get::<SnapshotRow>(&id)?.is_some_and(|row| volumes.contains(&row.volume));
                left.extend(if of_ours { snapshots::group_in_progress(tx, id)? } else { None });
            }
            Ok(left)
        })?;
        for group in left {
            self.core.propose(Command::DropGroup { group }).await?;
        }
        Ok(())
    }
}
