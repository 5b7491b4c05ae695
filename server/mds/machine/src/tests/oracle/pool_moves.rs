//! The oracle's worker for moves. It writes only what differs from the base that the machine names.

use super::{COPYSETS, Content, World, Writer};
use crate::outcome::CommandOutcome;
use crate::pool_moves;
use crate::pool_moves::rows::PoolMoveRow;
use crate::snapshots::rows::SnapshotRow;
use crate::test_machine::MoveWorker;
use crate::volumes::namespace;
use crate::volumes::rows::VolumeRow;
use ogee_common::id::{PoolId, VolumeId, VolumeSnapshotId};
use ogee_proto::mds::PoolMoveStep;

/// The copyset with this number, from 1, in a pool.
pub(super) const fn in_pool(pool: PoolId, copyset: u32) -> u32 {
    (pool.0 - 1) * COPYSETS + copyset
}

impl World {
    /// A new worker does some steps of a move, and then dies. No step means a cancellation.
    pub(super) fn move_on(&mut self, path: &str, steps: u32) {
        let Some((id, row)) = self.find(path) else { return };
        let pool = if row.pool.0 == 1 { "q" } else { "p" };
        let mut worker = MoveWorker::start(&mut self.bench, path, pool);
        if steps == 0 {
            return worker.cancel(&mut self.bench);
        }
        let mut step = worker.advance(&mut self.bench, 0, None);
        for left in (0..steps).rev() {
            self.check();
            let needs_snapshot = self.bench.read(|tx| {
                let row: PoolMoveRow = tx.expect(&id)?;
                Ok(step.newest == 0 && !pool_moves::progress::is_based_on_head(tx, id, &row)?)
            });
            let catch_up = if needs_snapshot { self.snapshot(path, None, true) } else { None };
            let may_copy = step.waits_for.is_empty();
            if may_copy {
                self.copy(id, &step);
            } else {
                self.do_tasks(1, u32::MAX);
            }
            if left == 0 {
                return;
            }
            if may_copy && step.snapshot == 0 {
                worker.mark_filled(&mut self.bench);
                while self.do_tasks(1, u32::MAX) {}
                worker.finish(&mut self.bench, &step).expect("the switch");
                return self.switched(id, row.pool);
            }
            let copied = if may_copy { step.snapshot } else { 0 };
            step = worker.advance(&mut self.bench, copied, catch_up);
        }
    }

    fn writer_of(&self, volume: VolumeId) -> (Writer, PoolId) {
        let row: VolumeRow = self.bench.read(|tx| Ok(tx.expect(&volume)?));
        let seq = self.bench.read(|tx| namespace::head_seq(tx, &row)).0;
        (Writer { volume, epoch: row.epoch, layer: row.layer, seq, layout: [].into() }, row.pool)
    }

    fn copy(&mut self, volume: VolumeId, step: &PoolMoveStep) {
        let content_of = |id| self.snapshots[&VolumeSnapshotId(id)].content.clone();
        let (writer, pool) = self.writer_of(VolumeId(step.target));
        let base = match step.base {
            0 if step.is_prefilled => self.content(writer.layer, writer.seq),
            0 => Content::new(),
            id => content_of(id),
        };
        let source = match step.snapshot {
            0 => self.live[&volume].clone(),
            // The oracle does not know the snapshots that moves have created or left behind.
            id if step.template_volume != 0 => {
                let row: SnapshotRow = self.bench.read(|tx| Ok(tx.expect(&VolumeSnapshotId(id))?));
                self.content(row.layer, row.seq.0)
            }
            id => content_of(id),
        };
        for (segment, value) in source.into_iter().filter(|(at, new)| base.get(at) != Some(new)) {
            let wanted = in_pool(pool, value % COPYSETS + 1);
            let placed =
                self.bench.allocate_as(writer.volume, writer.epoch, writer.layer, segment, wanted);
            let Ok(CommandOutcome::Segment { copysets, sealing: None }) = placed else {
                panic!("{placed:?}");
            };
            let replica = self.replicas.entry((copysets[0].0, writer.layer)).or_default();
            replica.write(&writer, segment, value).expect("the worker's write");
        }
    }

    fn switched(&mut self, volume: VolumeId, from: PoolId) {
        let (writer, pool) = self.writer_of(volume);
        assert_ne!(pool, from);
        self.writers.entry(volume).and_modify(|old| *old = writer);
        for (id, SnapshotRow { layer, seq, hidden, volume: of, .. }) in self.rows() {
            let Some(known) = self.snapshots.get_mut(&id) else { continue };
            assert!(hidden || (known.layer != layer) == (of == volume), "snapshot {id}");
            known.layer = layer;
            known.seq = seq.0;
        }
    }
}
