//! `ogee cluster moves`: replicas that are being rebuilt.

use crate::connect::{Context, Mds};
use crate::error::CliError;
use crate::output::{Progress, Table, counted};
use indicatif::HumanDuration;
use ogee_common::clock;
use ogee_common::size::ByteLen;
use ogee_host::fail::Doing;
use ogee_proto::mds as m;
use serde::Serialize;
use std::time::Duration;

/// Poll interval. The MDS plans moves once per second.
const LOOK: Duration = Duration::from_millis(500);

#[derive(Debug, Serialize)]
pub(super) struct MoveView {
    copyset: u32,
    from: u32,
    to: u32,
    state: String,
    seconds: u64,
    applied: u64,
    leader_applied: u64,
    bytes: u64,
    copied_bytes: u64,
}

#[derive(Debug, Serialize)]
struct MovesView {
    moves: Vec<MoveView>,
    /// Replicas on chunkservers that are out, which have no move yet.
    waiting: u32,
    /// Those of them that no disk can take.
    stranded: u32,
    bytes_left: u64,
    bytes_per_second: u64,
}

impl From<m::Move> for MoveView {
    fn from(v: m::Move) -> Self {
        let m::Move {
            copyset, from, to, state, applied, leader_applied, bytes, copied_bytes, ..
        } = v;
        let started = Some(v.started_unix_ms).filter(|ms| *ms > 0);
        let seconds = started.map_or(0, |ms| clock::unix_ms().saturating_sub(ms) / 1000);
        Self { copyset, from, to, state, seconds, applied, leader_applied, bytes, copied_bytes }
    }
}

impl From<m::MoveList> for MovesView {
    fn from(list: m::MoveList) -> Self {
        let m::MoveList { moves, waiting, stranded, bytes_left, bytes_per_second } = list;
        let moves = moves.into_iter().map(MoveView::from).collect();
        Self { moves, waiting, stranded, bytes_left, bytes_per_second }
    }
}

pub(super) fn table(moves: &[MoveView]) -> Table {
    let mut table = Table::new(&["COPYSET", "FROM", "TO", "STATE", "SECONDS", "COPIED", "SIZE"]);
    for v in moves {
        table.row([
            v.copyset.to_string(),
            v.from.to_string(),
            v.to.to_string(),
            v.state.clone(),
            v.seconds.to_string(),
            ByteLen(v.copied_bytes).to_string(),
            ByteLen(v.bytes).to_string(),
        ]);
    }
    table
}

/// What is left to copy, and how long that takes at the current rate.
pub(super) fn outlook(bytes: u64, bytes_per_second: u64) -> String {
    let (left, rate) = (ByteLen(bytes), ByteLen(bytes_per_second));
    match bytes.checked_div(bytes_per_second).map(Duration::from_secs) {
        Some(time) => format!("{left} left at {rate}/s, ETA {}", HumanDuration(time)),
        None => format!("{left} left"),
    }
}

impl MovesView {
    fn is_done(&self) -> bool {
        self.moves.is_empty() && self.waiting == 0
    }

    fn text(&self) -> String {
        let (table, moves) = (table(&self.moves), counted(self.moves.len(), "move"));
        let outlook = outlook(self.bytes_left, self.bytes_per_second);
        format!("{table}{moves}, {} waiting; {outlook}", self.waiting)
    }
}

async fn list(mds: &Mds) -> Result<MovesView, CliError> {
    Ok(mds.list_moves().await.doing("list moves")?.into())
}

/// Says so if replicas wait in vain.
pub(super) fn warn_of_stranded(context: &Context, replicas: u32) {
    if replicas > 0 {
        context.out.warn(&format!(
            "no disk can take {}: each needs room in a zone that its copyset does not use; add a \
             disk, or take one back with ogee cluster in",
            counted(replicas as usize, "replica")
        ));
    }
}

pub(super) async fn run(context: &Context, watch: bool) -> Result<(), CliError> {
    let mds = context.mds()?;
    let mut view = list(&mds).await?;
    warn_of_stranded(context, view.stranded);
    if watch {
        let progress = Progress::new("rebuild", view.bytes_left, context.global.json);
        while !view.is_done() {
            tokio::time::sleep(LOOK).await;
            view = list(&mds).await?;
            progress.set_left(view.bytes_left);
        }
        progress.finish();
    }
    context.out.result(&view, MovesView::text)
}
