//! Replicas that move, and how they are spread over the disks.

use futures_util::future::BoxFuture;
use ogee_client::{MdsCallError, MdsClient};
use ogee_common::clock;
use ogee_proto::mds as m;
use serde::Serialize;
use utoipa::ToSchema;

#[derive(Debug, Serialize, ToSchema)]
pub struct MoveView {
    pub copyset: u32,
    pub from: u32,
    pub to: u32,
    #[schema(value_type = String)]
    pub state: m::MoveState,
    pub seconds: u64,
    pub applied: u64,
    pub leader_applied: u64,
    pub bytes: u64,
    pub copied_bytes: u64,
}

#[derive(Debug, Serialize, ToSchema)]
pub struct MovesView {
    pub moves: Vec<MoveView>,
    /// Replicas to replace, add or remove, which have no move yet.
    pub waiting: u32,
    /// The number of waiting replicas that no disk can take.
    pub stranded: u32,
    pub bytes_left: u64,
    pub bytes_per_second: u64,
}

impl From<m::Move> for MoveView {
    fn from(v: m::Move) -> Self {
        let m::Move { copyset, from, to, applied, leader_applied, bytes, copied_bytes, .. } = v;
        let state = v.state();
        let started = Some(v.started_unix_ms).filter(|ms| *ms > 0);
        let seconds = started.map_or(0, |ms| clock::unix_ms().saturating_sub(ms) / 1000);
        Self { copyset, from, to, state, seconds, applied, leader_applied, bytes, copied_bytes }
    }
}

impl MovesView {
    pub fn ask(mds: &MdsClient) -> BoxFuture<'_, Result<Self, MdsCallError>> {
        Box::pin(async move {
            let m::MoveList { moves, waiting, stranded, bytes_left, bytes_per_second } =
                mds.list_moves().await?;
            let moves = moves.into_iter().map(MoveView::from).collect();
            Ok(Self { moves, waiting, stranded, bytes_left, bytes_per_second })
        })
    }
}

/// The warning for an operator if `replicas` replicas must move but no disk can take them. `None`
/// if there are none.
pub fn stranded_warning(replicas: u32) -> Option<String> {
    let plural = if replicas == 1 { "" } else { "s" };
    (replicas > 0).then(|| {
        format!(
            "no disk can take {replicas} replica{plural}: each needs room in a zone that its copyset \
             does not use; add a disk with ogee disk add, or return one to service with ogee disk undrain"
        )
    })
}

#[derive(Debug, Serialize, ToSchema)]
pub struct DiskShareView {
    pub chunkserver: u32,
    /// Replica count after the running moves finish.
    pub replicas: u64,
    /// Replica count once the cluster is balanced.
    pub replicas_then: u64,
    pub capacity_bytes: u64,
    pub free_bytes: u64,
}

#[derive(Debug, Serialize, ToSchema)]
pub struct RebalanceView {
    pub paused: bool,
    pub disks: Vec<DiskShareView>,
    /// Moves not started yet.
    pub moves: u32,
    /// Estimated bytes that those moves will copy.
    pub bytes: u64,
    /// Running moves of any kind.
    pub running: u32,
    /// Replicas of lost or drained disks whose move has not started. They move before any
    /// rebalancing.
    pub waiting: u32,
    /// A disk is down or has just started, so its pool has no plan yet.
    pub waits: bool,
    /// The bytes that running and planned moves have yet to copy.
    pub bytes_left: u64,
    pub bytes_per_second: u64,
    pub limit_bytes_per_second: u64,
    pub plan: Vec<MoveView>,
}

impl RebalanceView {
    pub fn ask(mds: &MdsClient) -> BoxFuture<'_, Result<Self, MdsCallError>> {
        Box::pin(async move {
            let running = mds.list_moves().await?;
            let r = mds.show_rebalance().await?;
            let disk = |m::DiskShare {
                            chunkserver,
                            replicas,
                            replicas_then,
                            capacity_bytes,
                            free_bytes,
                        }| {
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
        })
    }
}
