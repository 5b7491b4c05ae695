//! Tells the history checker what a copy of the VM must be.
//!
//! A planned failover continues the same layer of the history, so a lost write is a violation. A
//! rollback or a forced promotion forks a new one. What a secondary shows is a snapshot that was
//! taken no earlier than its status claims.

use super::guest::{Content, Disks, SECTORS};
use crate::cluster::Histories;
use anyhow::{Context, Result, ensure};
use ogee_history::{Action, Event, HistoryOp, Layer, Outcome, Recorder, Run, Target, Value};

/// Status syncs its times to milliseconds, on both sites.
const ROUNDING_MS: u64 = 2;

/// The time in which one layer was the primary's.
struct Era {
    layer: u64,
    initial: Content,
    ended_ms: Option<u64>,
}

/// A snapshot in the history.
#[derive(Clone)]
pub(super) struct Point {
    op: u64,
    pub(super) content: Content,
}

pub(super) struct Timeline {
    pub(super) recorder: Recorder,
    histories: Histories,
    eras: Vec<Era>,
}

fn outcome_of(content: &Content) -> Outcome {
    Outcome::Ok(content.iter().map(|&value| Run { count: 1, value }).collect())
}

impl Timeline {
    pub(super) fn new(histories: Histories) -> Result<Self> {
        let recorder = histories.recorder();
        recorder.layer(1, Layer { volume: 1, sectors: SECTORS, parent: None })?;
        Ok(Self {
            recorder,
            histories,
            eras: vec![Era { layer: 1, initial: vec![], ended_ms: None }],
        })
    }

    /// The primary's layer.
    pub(super) fn layer(&self) -> u64 {
        self.eras.len() as u64
    }

    /// From now on, the primary continues from `point`.
    pub(super) fn fork(&mut self, point: Point) -> Result<()> {
        for era in &mut self.eras {
            era.ended_ms.get_or_insert_with(ogee_common::clock::unix_ms);
        }
        let layer = self.layer() + 1;
        self.eras.push(Era { layer, initial: point.content, ended_ms: None });
        self.recorder.layer(layer, Layer { volume: 1, sectors: SECTORS, parent: Some(point.op) })
    }

    /// Reads disks that must have all writes of `layer`.
    pub(super) async fn read(&self, layer: u64, disks: &Disks) -> Result<Content> {
        let op = self.recorder.invoke(Action::Read, Target::Layer(layer), 0, (0, SECTORS))?;
        let content = disks.content().await?;
        self.recorder.complete(op, outcome_of(&content))?;
        Ok(content)
    }

    /// Records that the primary had this content at one instant since `as_of_ms`.
    pub(super) fn copy(&self, content: Content, as_of_ms: u64) -> Result<Point> {
        let has_written =
            |era: &Era| matches!(content[0], Value::Write { layer, .. } if layer == era.layer);
        let era = self.eras.iter().rfind(|era| has_written(era) || era.initial == content);
        let era = era.with_context(|| format!("a copy begins with {:?}", content[0]))?;
        let as_of_ms = as_of_ms.saturating_sub(ROUNDING_MS);
        ensure!(
            era.ended_ms.is_none_or(|ended| as_of_ms <= ended),
            "a copy as of {as_of_ms} shows layer {}, which had ended by then",
            era.layer
        );
        self.snapshot_of(era.layer, content, as_of_ms)
    }

    /// Records that `layer` had this content at one instant since `as_of_ms`.
    pub(super) fn snapshot_of(&self, layer: u64, content: Content, as_of_ms: u64) -> Result<Point> {
        let op = self.histories.backdate(|id| {
            Event::Invoke(HistoryOp {
                id,
                client: 0,
                action: Action::Snapshot,
                target: Target::Layer(layer),
                epoch: 0,
                first: 0,
                count: 0,
                invoked: as_of_ms * 1_000_000,
                completed: None,
                found: vec![],
            })
        });
        self.recorder.complete(op, Outcome::Ok(vec![]))?;
        let read = self.recorder.invoke(Action::Read, Target::Snapshot(op), 0, (0, SECTORS))?;
        self.recorder.complete(read, outcome_of(&content))?;
        Ok(Point { op, content })
    }
}
