//! Moves a volume to another pool. A move is a task of snapclone.

use crate::error::Context;
use crate::{Client, Result, Selector, VolumeInfo};
use ogee_proto::mds as m;
use serde::Serialize;

/// What a move would do. Bytes are estimates from the disks' last counts, without replicas.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, utoipa::ToSchema)]
#[non_exhaustive]
pub struct MovePlan {
    /// The volume.
    pub volume_id: u64,
    /// Where it is.
    pub from_pool: String,
    /// The number of copies there.
    pub from_replicas: u32,
    /// Where it would go.
    pub to_pool: String,
    /// The number of copies there.
    pub to_replicas: u32,
    /// Its snapshots, which move too.
    pub snapshots: u32,
    /// What it will take in the new pool.
    pub copy_bytes: u64,
    /// What that pool can take.
    pub room_bytes: u64,
    /// What it is a clone of, or empty.
    pub parent: String,
    /// `parent` for display: a deleted parent appears under its last name instead of its id.
    pub parent_name: String,
    /// Whether it will share the data of `parent` with other clones in the new pool.
    pub stays_clone: bool,
    /// The part of `copy_bytes` that is data of `parent`, at most.
    pub shared_bytes: u64,
    /// Its clones. They stay in the old pool, and so does the data that they read.
    pub clones: u32,
}

#[ogee_sdk_macros::calls("pools")]
impl Client {
    /// Reports what moving a volume to `pool` would do, without changing anything. It succeeds even
    /// if the pool lacks space.
    #[call(get = "/v1/volumes/{volume}/move-plan")]
    pub async fn plan_move(&self, volume: impl Into<Selector>, pool: &str) -> Result<MovePlan> {
        let path = volume.into().volume()?;
        let action = format!("move {path} to pool {pool}");
        let request = m::PoolMoveRequest { path, pool: pool.to_owned(), ..Default::default() };
        let plan = self.mds()?.plan_pool_move(request).await.context(action)?;
        Ok(MovePlan {
            volume_id: plan.volume,
            from_pool: plan.from_pool,
            from_replicas: plan.from_replicas,
            to_pool: plan.to_pool,
            to_replicas: plan.to_replicas,
            snapshots: plan.snapshots,
            copy_bytes: plan.copy_bytes,
            room_bytes: plan.room_bytes,
            parent: plan.parent,
            parent_name: plan.parent_name,
            stays_clone: plan.stays_clone,
            shared_bytes: plan.shared_bytes,
            clones: plan.clones,
        })
    }

    /// Starts moving a volume and its snapshots to `pool` while IO continues. Their ids do not
    /// change. Returns the id of the task, even if that move was already running. `throttle` limits
    /// the copy in bytes per second; 0 is no limit. See [`Client::task_progress`] and
    /// [`Client::cancel_task`].
    ///
    /// # Errors
    /// [`crate::ErrorKind::AlreadyExists`] if it is in that pool; [`crate::ErrorKind::NoSpace`];
    /// [`crate::ErrorKind::InUse`] while it moves elsewhere; [`crate::ErrorKind::Limit`].
    #[call]
    pub async fn start_move(
        &self,
        volume: impl Into<Selector>,
        pool: &str,
        #[call(default)] throttle: u64,
    ) -> Result<u64> {
        let path = volume.into().volume()?;
        let action = format!("move {path} to pool {pool}");
        let request =
            m::PoolMoveRequest { path, pool: pool.to_owned(), throttle, ..Default::default() };
        Ok(self.mds()?.start_pool_move(request).await.context(action)?.id)
    }

    /// Waits until the volume of a move is in its new pool. The move continues if you cancel this.
    ///
    /// # Errors
    /// [`crate::ErrorKind::TaskFailed`]: the volume stays in its old pool.
    /// [`crate::ErrorKind::Unavailable`] also if no snapclone runs for a minute; the task then
    /// stays queued.
    #[call]
    pub async fn wait_for_move(&self, task: u64) -> Result<VolumeInfo> {
        let done = self.wait_for_task(task, m::TaskKind::Move).await?;
        self.volume(Selector::volume_id(done.sources.first().copied().unwrap_or(0))).await
    }
}
