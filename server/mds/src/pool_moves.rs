//! Calls about moves between pools, from users and from workers. See
//! [`ogee_mds_machine::pool_moves`].
//!
//! Invariant: the state machine checks all preconditions of a move's commands except one, which
//! this module enforces: the last step begins only when a metadata recovery would find the new
//! layers.

use crate::call::error::{CallError, Result};
use crate::call::names;
use crate::core::{Core, RequestId};
use crate::holds::Holds;
use crate::memory::ops::{VolumeOpGuard, VolumeOps};
use crate::placement::pool_room::PoolRoom;
use crate::recovery::copies::MetadataCopies;
use crate::snapshots::calls::detached;
use crate::snapshots::quiesce::Quiescer;
use crate::tasks::service_tasks::{ServiceTasks, holder};
use ogee_common::clock::{self, Instant};
use ogee_common::id::{AttachEpoch, VolumeId, VolumeSnapshotId};
use ogee_mds_machine::cluster::version;
use ogee_mds_machine::command::Command;
use ogee_mds_machine::outcome::CommandOutcome;
use ogee_mds_machine::placement::rows::PoolRow;
use ogee_mds_machine::pool_moves;
use ogee_mds_machine::pool_moves::commands::PoolMoveCommand;
use ogee_mds_machine::pool_moves::rows::PoolMoveRow;
use ogee_mds_machine::pool_moves::steps::Advance;
use ogee_mds_machine::pool_moves::switch::Finish;
use ogee_mds_machine::service_tasks::ServiceTaskHolder;
use ogee_mds_machine::tx::Tx;
use ogee_mds_machine::volumes::rows::VolumeRow;
use ogee_proto::mds;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

/// How long a call waits for seals and fences before it tells the worker what it is waiting for.
const STEP_WAIT: Duration = Duration::from_secs(2);
/// How long a call waits for a chunkserver to store a copy of the metadata. It checks every
/// `COPY_POLL`.
const COPY_WAIT: Duration = Duration::from_secs(4);
const COPY_POLL: Duration = Duration::from_millis(50);
/// The longest that a move delays snapshots, clones and rollbacks of its volume at a time.
const TURN_MAX: Duration = Duration::from_secs(4);

/// A volume's operation lock, which a move may keep between its calls.
pub(crate) struct MoveTurn {
    op_guard: VolumeOpGuard,
    until: Instant,
}

pub(crate) struct PoolMoves {
    pub(crate) core: Arc<Core>,
    pub(crate) ops: Arc<VolumeOps>,
    pub(crate) pool_room: Arc<PoolRoom>,
    pub(crate) quiescer: Arc<Quiescer>,
    pub(crate) holds: Arc<Holds>,
    pub(crate) service_tasks: Arc<ServiceTasks>,
    pub(crate) copies: Arc<MetadataCopies>,
    pub(crate) turns: Mutex<HashMap<VolumeId, MoveTurn>>,
}

impl PoolMoves {
    pub(crate) async fn plan_pool_move(
        &self,
        r: mds::PoolMoveRequest,
    ) -> Result<mds::PoolMovePlan> {
        let path = names::path("path", &r.path)?;
        let pool = names::name("pool", &r.pool)?;
        self.core.lead().await?;
        let volume = self.core.volume_at(&path)?;
        let mut plan = self.pool_room.plan(volume, &pool)?;
        if r.list_descendants {
            let found = self.core.read(|tx| pool_moves::templates::descendants(tx, volume))?;
            plan.descendants = found.into_iter().map(|id| id.0).collect();
        }
        Ok(plan)
    }

    pub(crate) async fn start_pool_move(
        &self,
        id: RequestId,
        r: mds::PoolMoveRequest,
    ) -> Result<mds::ServiceTask> {
        let throttle = r.throttle;
        self.core.lead().await?;
        let outcome = match self.core.answered(id)? {
            Some(outcome) => outcome,
            None => {
                let plan = self.plan_pool_move(r).await?;
                let volume = VolumeId(plan.volume);
                let pool = plan.to_pool;
                if pool != plan.from_pool && self.core.row::<PoolMoveRow>(&volume)?.is_none() {
                    // The shared bytes are only an estimate, because a clone may have overwritten
                    // them.
                    let own_bytes = plan.copy_bytes - plan.shared_bytes;
                    self.pool_room.require(&pool, own_bytes.max(plan.shared_bytes))?;
                }
                let start = PoolMoveCommand::Start { volume, pool, throttle };
                self.core.propose_once(id, Command::PoolMove(start)).await?
            }
        };
        let CommandOutcome::ServiceTask(task) = outcome else {
            return Err(CallError::OTHER_OUTCOME);
        };
        self.service_tasks.shown(*task)
    }

    /// The volume that this worker moves, and the name of its new pool.
    async fn held(&self, holder: ServiceTaskHolder) -> Result<(VolumeId, String)> {
        self.core.lead().await?;
        self.core.read(|tx| {
            let (volume, row) = pool_moves::held(tx, holder)?;
            let pool = tx.expect::<VolumeRow>(&row.target)?.pool;
            Ok((volume, tx.expect::<PoolRow>(&pool)?.name))
        })
    }

    async fn turn(&self, volume: VolumeId) -> MoveTurn {
        let kept = self.turns.lock().remove(&volume).filter(|turn| clock::now() < turn.until);
        match kept {
            Some(turn) => turn,
            None => {
                let op_guard = self.ops.wait(volume).await;
                MoveTurn { op_guard, until: clock::now() + TURN_MAX }
            }
        }
    }

    /// Keeps the volume's operation lock for the worker's next call, and releases it at
    /// `turn.until`.
    fn keep(self: &Arc<Self>, turn: MoveTurn) {
        let until = turn.until;
        self.turns.lock().insert(turn.op_guard.volume(), turn);
        let this = Arc::downgrade(self);
        tokio::spawn(async move {
            tokio::time::sleep_until(until).await;
            if let Some(this) = this.upgrade() {
                this.turns.lock().retain(|_, turn| turn.until > until);
            }
        });
    }

    pub(crate) async fn advance_pool_move(
        self: &Arc<Self>,
        r: mds::AdvancePoolMoveRequest,
    ) -> Result<mds::PoolMoveStep> {
        let holder = holder(r.holder)?;
        let epoch = AttachEpoch(r.epoch);
        let began = clock::now();
        let (volume, _) = self.held(holder).await?;
        if r.epoch != 0 {
            let this = self.clone();
            detached(async move {
                let turn = this.turn(volume).await;
                let copied = (r.copied != 0).then_some(VolumeSnapshotId(r.copied));
                let mark_filled = r.mark_filled;
                let report = Advance { holder, epoch, copied, catch_up: None, mark_filled };
                this.advance(&turn.op_guard, report, r.catch_up).await?;
                if r.delay_snapshots {
                    this.keep(turn);
                }
                Ok(())
            })
            .await?;
        }
        let ready = |tx: &Tx<'_>| {
            let step = pool_moves::progress::next(tx, holder, epoch)?;
            let needs_no_task = !step.is_attached || (step.snapshot == 0 && step.newest != 0);
            Ok((needs_no_task || step.waits_for.is_empty()).then_some(step))
        };
        let waited = self.core.wait_for_tasks("the move's next step", STEP_WAIT, ready).await;
        let read_step = || self.core.read(|tx| pool_moves::progress::next(tx, holder, epoch));
        let mut step = match waited {
            Err(CallError::TimedOut { .. }) => read_step()?,
            step => step?,
        };
        // Check at every step, so that a recent copy of the metadata usually exists by the time the
        // last step needs it.
        while !self.is_recoverable(holder)? && step.snapshot == 0 && step.waits_for.is_empty() {
            if began.elapsed() < COPY_WAIT {
                tokio::time::sleep(COPY_POLL).await;
                step = read_step()?;
            } else {
                step.waits_for = "a chunkserver to store a copy of the metadata".to_owned();
            }
        }
        Ok(step)
    }

    /// Whether a chunkserver's copy of the metadata contains the target's head layer. The switch
    /// deletes the old layers, so if the MDS were then recovered from an older copy, the whole
    /// volume would be lost.
    fn is_recoverable(&self, holder: ServiceTaskHolder) -> Result<bool> {
        let (head, now) = self.core.read(|tx| {
            let (_, row) = pool_moves::held(tx, holder)?;
            Ok((tx.expect::<VolumeRow>(&row.target)?.layer, version::current(tx)?))
        })?;
        Ok(self.copies.memory.have_layer(head, now))
    }

    async fn advance(
        &self,
        op_guard: &VolumeOpGuard,
        report: Advance,
        catch_up: bool,
    ) -> Result<()> {
        let propose =
            |report| self.core.propose(Command::PoolMove(PoolMoveCommand::Advance(report)));
        propose(report).await?;
        let needs_snapshot = self.core.read(|tx| {
            let (volume, row) = pool_moves::held(tx, report.holder)?;
            Ok(pool_moves::progress::next(tx, report.holder, report.epoch)?.is_attached
                && pool_moves::progress::is_only_head_left(tx, volume, &row)?
                && (catch_up || !pool_moves::progress::is_based_on_head(tx, volume, &row)?))
        })?;
        if needs_snapshot {
            let hidden = self.quiescer.snapshot_head(None, op_guard, None).await?;
            propose(Advance { catch_up: Some(hidden.id), ..report }).await?;
        }
        Ok(())
    }

    pub(crate) async fn pace_pool_move(&self, r: mds::PacePoolMoveRequest) -> Result<mds::Empty> {
        let (volume, pool) = self.held(holder(r.holder)?).await?;
        self.pool_room.require(&pool, r.left_bytes)?;
        self.holds.slow(volume, r.guest_rate);
        Ok(mds::Empty {})
    }

    pub(crate) async fn hold_pool_move(
        self: &Arc<Self>,
        r: mds::HoldPoolMoveRequest,
    ) -> Result<mds::PoolMoveHold> {
        let (volume, pool) = self.held(holder(r.holder)?).await?;
        self.pool_room.require_fit_target(volume)?;
        let turn = self.turn(volume).await;
        let token = self.holds.hold(volume, &pool, Duration::from_millis(r.millis.into())).await?;
        self.keep(turn);
        Ok(mds::PoolMoveHold { token })
    }

    pub(crate) async fn finish_pool_move(
        self: &Arc<Self>,
        r: mds::FinishPoolMoveRequest,
    ) -> Result<mds::Empty> {
        let holder = holder(r.holder)?;
        let (volume, _) = self.held(holder).await?;
        let command = Command::PoolMove(PoolMoveCommand::Finish(Finish {
            holder,
            token: r.token,
            epoch: AttachEpoch(r.epoch),
            base: VolumeSnapshotId(r.base),
            copied_bytes: r.copied_bytes,
        }));
        let this = self.clone();
        detached(async move {
            let turn = this.turn(volume).await;
            this.holds.switch(&turn.op_guard, r.token, command).await?;
            this.holds.slow(volume, 0);
            this.service_tasks.leases.forget(holder.task);
            Ok(mds::Empty {})
        })
        .await
    }
}
