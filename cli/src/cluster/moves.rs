//! `ogee cluster moves`: replicas that are being rebuilt.

use crate::Result;
use crate::connect::{Context, Mds};
use crate::output::{Progress, counted, or_dash, table};
use indicatif::HumanDuration;
use ogee_cli_support::fail::ErrorContext;
use ogee_common::clock;
use ogee_common::size::ByteLen;
use ogee_proto::mds as m;
use serde::Serialize;
use std::time::Duration;

/// Poll interval. The MDS plans moves once per second.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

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
    /// Replicas to replace, add or remove, which have no move yet.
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

pub(super) fn listing(moves: &[MoveView]) -> String {
    table(moves)
        .column("COPYSET", |v| v.copyset)
        .column("FROM", |v| or_dash((v.from != 0).then_some(v.from)))
        .column("TO", |v| or_dash((v.to != 0).then_some(v.to)))
        .column("STATE", |v| &v.state)
        .column("SECONDS", |v| v.seconds)
        .column("COPIED", |v| ByteLen(v.copied_bytes))
        .column("SIZE", |v| ByteLen(v.bytes))
        .to_string()
}

/// What is left to copy, and how long that takes at the current rate.
pub(super) fn outlook(bytes: u64, bytes_per_second: u64) -> String {
    let left = ByteLen(bytes);
    let rate = ByteLen(bytes_per_second);
    match bytes.checked_div(bytes_per_second).map(Duration::from_secs) {
        Some(time) => format!("{left} left at {rate}/s, ETA {}", HumanDuration(time)),
        None => format!("{left} left"),
    }
}

impl MovesView {
    fn text(&self) -> String {
        let table = listing(&self.moves);
        let moves = counted(self.moves.len(), "move");
        let outlook = outlook(self.bytes_left, self.bytes_per_second);
        format!("{table}{moves}, {} waiting; {outlook}", self.waiting)
    }
}

async fn list(mds: &Mds) -> Result<MovesView> {
    let m::MoveList { moves, waiting, stranded, bytes_left, bytes_per_second } =
        mds.list_moves().await.context("list moves")?;
    let moves = moves.into_iter().map(MoveView::from).collect();
    Ok(MovesView { moves, waiting, stranded, bytes_left, bytes_per_second })
}

/// Says so if replicas wait in vain.
pub(super) fn warn_of_stranded(context: &Context, replicas: u32) {
    if replicas > 0 {
        context.out.warn(&format!(
            "no disk can take {}: each needs room in a zone that its copyset does not use; add a \
             disk, or return one to service with ogee cluster in",
            counted(replicas, "replica")
        ));
    }
}

pub(super) async fn run(context: &Context, watch: bool) -> Result<()> {
    let mds = context.mds()?;
    let mut view = list(&mds).await?;
    warn_of_stranded(context, view.stranded);
    if watch {
        let progress = Progress::new("rebuild", view.bytes_left, context.global.json);
        while !view.moves.is_empty() || view.waiting > 0 {
            tokio::time::sleep(POLL_INTERVAL).await;
            view = list(&mds).await?;
            progress.set_left(view.bytes_left);
        }
        progress.finish();
    }
    context.out.result(&view, MovesView::text)
}
