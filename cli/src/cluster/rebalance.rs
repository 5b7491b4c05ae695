//! `ogee cluster rebalance`: the distribution of replicas over disks, and the pending moves.

use super::RebalanceArgs;
use super::moves;
use crate::Result;
use crate::connect::Context;
use crate::output::{Progress, counted, table};
use ogee_cli_support::fail::ErrorContext;
use ogee_cli_support::work::Poller;
use ogee_common::size::ByteLen;
use ogee_proto::mds as m;
use ogee_reports::moves::RebalanceView;

fn text(view: &RebalanceView) -> String {
    let table = table(&view.disks)
        .column("CHUNKSERVER", |d| d.chunkserver)
        .column("REPLICAS", |d| d.replicas)
        .column("BALANCED", |d| d.replicas_then)
        .column("CAPACITY", |d| ByteLen(d.capacity_bytes))
        .column("FREE", |d| {
            crate::output::or_dash((d.capacity_bytes > 0).then_some(ByteLen(d.free_bytes)))
        });
    format!("{table}{}", summary(view))
}

fn summary(view: &RebalanceView) -> String {
    let mut parts = vec![];
    if view.moves + view.running > 0 {
        let planned = counted(view.moves, "move");
        parts.push(format!("{planned} planned, {} running", view.running));
        parts.push(moves::outlook(view.bytes_left, view.bytes_per_second));
    }
    if view.waiting > 0 {
        let replicas = counted(view.waiting, "replica");
        parts.push(format!("{replicas} to rebuild first: ogee cluster moves"));
    }
    if view.waits {
        parts.push("waiting until every disk has been up for a while: ogee status".to_owned());
    }
    if parts.is_empty() {
        parts.push("balanced".to_owned());
    }
    if view.limit_bytes_per_second > 0 {
        parts.push(format!("limit {}/s", ByteLen(view.limit_bytes_per_second)));
    }
    if view.paused {
        parts.push("paused: ogee cluster rebalance --resume".to_owned());
    }
    parts.join("; ")
}

pub(super) async fn run(context: &Context, args: RebalanceArgs) -> Result<()> {
    let mds = context.mds()?;
    if let Some(bytes_per_second) = args.limit {
        let limited = mds.limit_rebalance(m::LimitRebalanceRequest { bytes_per_second }).await;
        limited.context("limit the moves of replicas")?;
    }
    if args.pause || args.resume {
        let request = m::PauseRebalanceRequest { paused: args.pause };
        mds.pause_rebalance(request).await.context("change the balance of replicas")?;
    }
    let mut view = RebalanceView::ask(&mds).await.context("show the balance of replicas")?;
    let progress = Progress::new("balance", view.bytes_left, context.global.json || !args.watch);
    let mut poller = Poller::default();
    while args.watch
        && (view.running + view.waiting > 0 || !view.paused && (view.waits || view.moves > 0))
    {
        let ask =
            || async { RebalanceView::ask(&mds).await.context("show the balance of replicas") };
        view = poller.again(ask).await?;
        progress.set_left(view.bytes_left);
    }
    progress.finish();
    context.out.result(&view, |view| match args.plan {
        true => format!("{}\n{}", moves::listing(&view.plan), text(view)),
        false => text(view),
    })
}
