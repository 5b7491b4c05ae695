//! `ogee cluster rebalance`: the distribution of replicas over disks, and the pending moves.

use super::RebalanceArgs;
use crate::connect::Context;
use crate::error::CliError;
use crate::output::{Table, counted};
use crate::sdk_error::call_failed;
use ogee_common::size::ByteLen;
use ogee_proto::mds as m;
use serde::Serialize;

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
}

impl From<m::Rebalance> for RebalanceView {
    fn from(r: m::Rebalance) -> Self {
        let disk = |d: m::DiskShare| DiskShareView {
            chunkserver: d.chunkserver,
            replicas: d.replicas,
            replicas_then: d.replicas_then,
            capacity_bytes: d.capacity_bytes,
            free_bytes: d.free_bytes,
        };
        let disks = r.disks.into_iter().map(disk).collect();
        Self { paused: r.paused, disks, moves: r.moves, bytes: r.bytes, running: r.running }
    }
}

impl RebalanceView {
    fn text(&self) -> String {
        let mut table = Table::new(&["CHUNKSERVER", "REPLICAS", "BALANCED", "CAPACITY", "FREE"]);
        for d in &self.disks {
            table.row([
                d.chunkserver.to_string(),
                d.replicas.to_string(),
                d.replicas_then.to_string(),
                ByteLen(d.capacity_bytes).to_string(),
                ByteLen(d.free_bytes).to_string(),
            ]);
        }
        format!("{table}{}", self.summary())
    }

    fn summary(&self) -> String {
        let left = format!(
            "{} to go, about {}",
            counted(self.moves as usize, "move"),
            ByteLen(self.bytes)
        );
        match (self.moves, self.paused, self.running) {
            (0, false, 0) => "balanced".to_owned(),
            (0, true, _) => "balanced; paused: ogee cluster rebalance --resume".to_owned(),
            (0, false, running) => {
                format!("{} running (ogee cluster moves)", counted(running as usize, "move"))
            }
            (_, true, _) => format!("{left}; paused: ogee cluster rebalance --resume"),
            (_, false, running) => {
                format!("{left}, {running} running (ogee cluster moves --watch)")
            }
        }
    }
}

pub(super) async fn run(context: &Context, args: RebalanceArgs) -> Result<(), CliError> {
    let mds = context.mds()?;
    if args.pause || args.resume {
        let request = m::PauseRebalanceRequest { paused: args.pause };
        mds.pause_rebalance(request)
            .await
            .map_err(|e| call_failed("change the balance of replicas", &e))?;
    }
    let view =
        mds.show_rebalance().await.map_err(|e| call_failed("show the balance of replicas", &e))?;
    context.out.result(&RebalanceView::from(view), RebalanceView::text)
}
