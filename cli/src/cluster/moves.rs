//! `ogee cluster moves`: replicas that are being rebuilt, or that catch up.

use crate::Result;
use crate::connect::{Context, Mds};
use crate::output::{Progress, counted, or_dash, table};
use indicatif::HumanDuration;
use ogee_cli_support::fail::ErrorContext;
use ogee_cli_support::work::Poller;
use ogee_common::size::ByteLen;
use ogee_reports::moves::{MoveView, MovesView, stranded_warning};
use std::time::Duration;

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

fn text(view: &MovesView) -> String {
    let table = listing(&view.moves);
    let moves = counted(view.moves.len(), "move");
    let outlook = outlook(view.bytes_left, view.bytes_per_second);
    format!("{table}{moves}, {} waiting; {outlook}", view.waiting)
}

async fn list(mds: &Mds) -> Result<MovesView> {
    MovesView::ask(mds).await.context("list moves")
}

pub(super) fn warn_of_stranded(context: &Context, replicas: u32) {
    if let Some(warning) = stranded_warning(replicas) {
        context.out.warn(&warning);
    }
}

pub(super) async fn run(context: &Context, watch: bool) -> Result<()> {
    let mds = context.mds()?;
    let mut view = list(&mds).await?;
    warn_of_stranded(context, view.stranded);
    if watch {
        let progress = Progress::new("rebuild", view.bytes_left, context.global.json);
        let mut poller = Poller::default();
        while !view.moves.is_empty() || view.waiting > 0 {
            view = poller.again(|| list(&mds)).await?;
            progress.set_left(view.bytes_left);
        }
        progress.finish();
    }
    context.out.result(&view, text)
}
