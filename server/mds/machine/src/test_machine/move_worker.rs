//! [`MoveWorker`]: the commands of a pool move's worker, without its data.

use super::{TestMachine, create_pool, open, register, registration};
use crate::command::Command;
use crate::layers::rows::TaskTodoRow;
use crate::outcome::CommandOutcome;
use crate::placement::rows::CopysetRow;
use crate::placement::topology::Registration;
use crate::pool_moves;
use crate::pool_moves::commands::PoolMoveCommand;
use crate::pool_moves::steps::Advance;
use crate::pool_moves::switch::Finish;
use crate::refusal::CommandRefusal;
use crate::service_tasks::ServiceTaskHolder;
use crate::service_tasks::commands::ServiceTaskCommand;
use crate::snapshots::rows::Consistency;
use crate::volumes::namespace::VolumeSelector;
use crate::volumes::rows::VolumeRow;
use ogee_common::id::{AttachEpoch, ChunkserverId, VolumeId, VolumeSnapshotId};
use ogee_common::name::id_text;
use ogee_proto::mds::PoolMoveStep;

impl TestMachine {
    /// Adds a pool `q` on the chunkservers 4 to 6.
    pub fn add_second_pool(&mut self, copysets: u32) {
        for n in 4..=6 {
            self.run(register(Registration { pool: "q".into(), ..registration(n) }))
                .expect("a disk");
        }
        let hosts: Vec<_> = (4..=6).map(ChunkserverId).collect();
        self.run(create_pool("q", vec![hosts; copysets as usize])).expect("a pool");
    }

    /// Reports all layer tasks as done.
    pub fn finish_tasks(&mut self) {
        let todo = self.read(|tx| Ok(tx.all::<TaskTodoRow>()?));
        let done = todo.into_iter().map(|((copyset, task), _)| (task, copyset)).collect();
        self.run(Command::TasksDone { done }).expect("done");
    }

    pub fn ready_snapshot(&mut self, path: &str, name: Option<&str>) -> VolumeSnapshotId {
        let snapshot = self.snapshot(path, name, Consistency::Quiesced).expect("a snapshot").id;
        self.run(Command::ConfirmSnapshot { snapshot }).expect("confirmed");
        self.finish_tasks();
        snapshot
    }
}

pub struct MoveWorker {
    pub holder: ServiceTaskHolder,
    volume: VolumeId,
    epoch: AttachEpoch,
}

impl MoveWorker {
    /// Starts a move unless it runs, and takes its task.
    pub fn start(b: &mut TestMachine, path: &str, pool: &str) -> Self {
        let (volume, _) = b.row(path);
        let start = PoolMoveCommand::Start { volume, pool: pool.into(), throttle: 0 };
        let started = b.run(Command::PoolMove(start));
        let Ok(CommandOutcome::ServiceTask(started)) = started else { panic!("{started:?}") };
        let (task, row) = *started;
        let owner = row.fence + 1;
        let take = ServiceTaskCommand::Take { task, owner, fence: row.fence };
        b.run(Command::ServiceTask(take)).expect("taken");
        Self {
            holder: ServiceTaskHolder { task, owner, fence: owner },
            volume,
            epoch: AttachEpoch(0),
        }
    }

    pub fn report(&self, b: &mut TestMachine, copied: u64, catch_up: Option<VolumeSnapshotId>) {
        let &Self { holder, epoch, .. } = self;
        let copied = Some(VolumeSnapshotId(copied));
        let report = Advance { holder, epoch, copied, catch_up, mark_filled: false };
        b.run(Command::PoolMove(PoolMoveCommand::Advance(report))).expect("advanced");
    }

    /// Asks for the marks that a switch requires. The copysets have yet to record them.
    pub fn mark_filled(&self, b: &mut TestMachine) {
        let &Self { holder, epoch, .. } = self;
        let report = Advance { holder, epoch, copied: None, catch_up: None, mark_filled: true };
        b.run(Command::PoolMove(PoolMoveCommand::Advance(report))).expect("advanced");
    }

    /// Sends a report, and repeats it with a new attach of the target until it has one.
    pub fn advance(
        &mut self,
        b: &mut TestMachine,
        copied: u64,
        catch_up: Option<VolumeSnapshotId>,
    ) -> PoolMoveStep {
        loop {
            let &mut Self { holder, epoch, .. } = self;
            self.report(b, copied, catch_up);
            let step = b.read(|tx| pool_moves::progress::next(tx, holder, epoch));
            if step.is_attached {
                return step;
            }
            let ends = Self::target(b, &step).attached.map(|attached| attached.epoch);
            let target = VolumeSelector::Number(VolumeId(step.target));
            b.run(open(target, holder.owner, ends)).expect("attached");
            self.epoch = Self::target(b, &step).epoch;
        }
    }

    pub fn target(b: &TestMachine, step: &PoolMoveStep) -> VolumeRow {
        b.read(|tx| Ok(tx.expect(&VolumeId(step.target))?))
    }

    /// Places the target's first segment.
    pub fn place(&self, b: &mut TestMachine, step: &PoolMoveStep) {
        let VolumeRow { layer, pool, .. } = Self::target(b, step);
        let all = b.read(|tx| Ok(tx.all::<CopysetRow>()?));
        let (copyset, _) = all.iter().find(|(_, row)| row.pool == pool).expect("a copyset");
        b.allocate_as(VolumeId(step.target), self.epoch, layer, 0, copyset.0).expect("placed");
    }

    /// Does all steps but the last.
    pub fn copy_snapshots(&mut self, b: &mut TestMachine) -> PoolMoveStep {
        let catch_up = Some(b.ready_snapshot(&id_text(self.volume.0), None));
        let mut step = self.advance(b, 0, catch_up);
        while step.snapshot != 0 {
            self.place(b, &step);
            step = self.advance(b, step.snapshot, catch_up);
        }
        step
    }

    /// Does all steps but the last, and everything else that the switch waits for.
    pub fn reach_head(&mut self, b: &mut TestMachine) -> PoolMoveStep {
        let step = self.copy_snapshots(b);
        self.mark_filled(b);
        b.finish_tasks();
        step
    }

    /// Does a whole move.
    pub fn complete(b: &mut TestMachine, path: &str, pool: &str) {
        let mut worker = Self::start(b, path, pool);
        let step = worker.reach_head(b);
        worker.finish(b, &step).expect("the switch");
        b.finish_tasks();
    }

    pub fn finish(&self, b: &mut TestMachine, step: &PoolMoveStep) -> Result<(), CommandRefusal> {
        let &Self { holder, volume, epoch } = self;
        b.run(Command::BeginHold { volume, token: 1 })?;
        let base = VolumeSnapshotId(step.base);
        let finish = Finish { holder, token: 1, epoch, base, copied_bytes: 0 };
        b.run(Command::PoolMove(PoolMoveCommand::Finish(finish))).map(drop)
    }

    pub fn cancel(&self, b: &mut TestMachine) {
        let cancel = ServiceTaskCommand::Cancel { task: self.holder.task };
        b.run(Command::ServiceTask(cancel)).expect("cancelled");
    }
}
