//! `ogee cluster rebalance`: the distribution of replicas over disks, and the pending moves.

use super::RebalanceArgs;
use super::moves::{self, MoveView};
use crate::Result;
use crate::connect::{Context, Mds};
use crate::output::{Progress, counted, table};
use ogee_cli_support::fail::ErrorContext;
use ogee_common::size::ByteLen;
use ogee_proto::mds as m;
use serde::Serialize;
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Serialize)]
struct DiskShareView {
    chunkserver: u32,
    /// Replica count after the running moves finish.
    replicas: u64,
    /// Replica count once the cluster is balanced.
    replicas_then: u64,
    capacity_bytes: u64,
    free_bytes: u64,
}

#[derive(Debug, Serialize)]
struct RebalanceView {
    paused: bool,
    disks: Vec<DiskShareView>,
    /// Moves not started yet.
    moves: u32,
    /// Estimated bytes that those moves will copy.
    bytes: u64,
    /// Running moves of any kind.
    running: u32,
    /// Lost or drained replicas without a move. They come first.
    waiting: u32,
    /// A disk is down or has just started, so its pool has no plan yet.
    waits: bool,
    /// Of running and planned moves.
    bytes_left: u64,
    bytes_per_second: u64,
    limit_bytes_per_second: u64,
    plan: Vec<MoveView>,
}

impl RebalanceView {
    async fn ask(mds: &Mds) -> Result<Self> {
        let action = "show the balance of replicas";
        let running = mds.list_moves().await.context(action)?;
        let r = mds.show_rebalance().await.context(action)?;
        let disk =
            |m::DiskShare { chunkserver, replicas, replicas_then, capacity_bytes, free_bytes }| {
                DiskShareView { chunkserver, replicas, replicas_then, capacity_bytes, free_bytes }
            };
        let disks = r.disks.into_iter().map(disk).collect();
        Ok(Self {
            paused: r.paused,
            disks,
            moves: r.moves,
            bytes: r.bytes,
            running: r.running,
            waiting: running.waiting,
            waits: r.waits,
            bytes_left: r.bytes + running.bytes_left,
            bytes_per_second: running.bytes_per_second,
            limit_bytes_per_second: r.limit_bytes_per_second,
            plan: r.plan.into_iter().map(MoveView::from).collect(),
        })
    }

    fn text(&self) -> String {
        let table = table(&self.disks)
            .column("CHUNKSERVER", |d| d.chunkserver)
            .column("REPLICAS", |d| d.replicas)
            .column("BALANCED", |d| d.replicas_then)
            .column("CAPACITY", |d| ByteLen(d.capacity_bytes))
            .column("FREE", |d| ByteLen(d.free_bytes));
        format!("{table}{}", self.summary())
    }

    fn summary(&self) -> String {
        let mut parts = vec![];
        if self.moves + self.running > 0 {
            let planned = counted(self.moves, "move");
            parts.push(format!("{planned} planned, {} running", self.running));
            parts.push(moves::outlook(self.bytes_left, self.bytes_per_second));
        }
        if self.waiting > 0 {
            let replicas = counted(self.waiting, "replica");
            parts.push(format!("{replicas} to rebuild first: ogee cluster moves"));
        }
        if self.waits {
            parts.push("waiting until every disk has been up for a while: ogee status".to_owned());
        }
        if parts.is_empty() {
            parts.push("balanced".to_owned());
        }
        if self.limit_bytes_per_second > 0 {
            parts.push(format!("limit {}/s", ByteLen(self.limit_bytes_per_second)));
        }
        if self.paused {
            parts.push("paused: ogee cluster rebalance --resume".to_owned());
        }
        parts.join("; ")
    }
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
    let mut view = RebalanceView::ask(&mds).await?;
    let progress = Progress::new("balance", view.bytes_left, context.global.json || !args.watch);
    while args.watch
        && (view.running + view.waiting > 0 || !view.paused && (view.waits || view.moves > 0))
    {
        tokio::time::sleep(POLL_INTERVAL).await;
        view = RebalanceView::ask(&mds).await?;
        progress.set_left(view.bytes_left);
    }
    progress.finish();
    context.out.result(&view, |view| match args.plan {
        true => format!("{}\n{}", moves::listing(&view.plan), view.text()),
        false => view.text(),
    })
}
