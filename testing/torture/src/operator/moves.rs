//! Moves between the two pools, with other commands on the same volume in the middle of them.
//!
//! Invariants: a move changes no id, no page and no usage, and disturbs no client. It ends in the
//! pool that its task reports.

use super::borders::POOLS;
use super::model::Model;
use super::steps::{as_owner, expected};
use super::{Operator, POLL};
use anyhow::{Result, bail, ensure};
use ogee_proto::mds as m;
use ogee_test_support::wait::Watchdog;
use ogee_testkit::process::Process;
use rand::RngExt;

impl Model {
    fn arrive(&mut self, number: u64, pool: &'static str) {
        let Some(disk) = self.volumes.get_mut(&number) else { return };
        let trash = self.deleted_snapshots.iter_mut().filter(|(of, ..)| *of == number);
        let snapshots = disk.snapshots.values_mut().chain(trash.map(|(.., content)| content));
        snapshots.chain([&mut disk.now]).for_each(|content| content.pool = pool);
    }
}

impl Operator {
    /// Moves a volume, or a new clone of it.
    pub(super) async fn move_volume(&mut self) -> Result<()> {
        let source = self.volume();
        let Some(number) = self.model.named(&source) else { return Ok(()) };
        let content = self.model.volumes[&number].now.clone();
        let pool = POOLS[usize::from(content.pool == POOLS[0])];
        let clone = self.name();
        let path = if self.rng.random_bool(0.25) && self.model.named(&clone).is_none() {
            let text = format!("volume clone {source} {clone} --pool {pool} --no-wait");
            let effect = |model: &mut Model| model.add(&clone, content.clone());
            self.command("volume clone --pool", &text, expected(true), effect).await?;
            clone
        } else {
            let text = format!("volume move {source} --pool {pool} --no-wait{}", as_owner(&source));
            self.command("volume move", &text, expected(true), |_| ()).await?;
            source
        };
        let Some(number) = self.model.named(&path) else { return Ok(()) };
        let before = self.sdk.mds().stat_volume(m::StatVolumeRequest { path }).await?;
        let has_arrived = match before.move_task {
            0 => before.pool_name == pool,
            task => self.disturb_move(number, task).await?,
        };
        if has_arrived {
            self.model.arrive(number, pool);
        }
        let path = self.model.volumes[&number].path.clone();
        let after = self.sdk.mds().stat_volume(m::StatVolumeRequest { path }).await?;
        ensure!(after.id == before.id && after.move_task == 0, "after its move: {after:?}");
        Ok(())
    }

    fn start_mover(&self) -> Result<Process> {
        self.cluster.spawn(&["daemon", "snapclone", "--config", super::backups::CONFIG])
    }

    /// Returns whether the move has ended in the new pool.
    async fn disturb_move(&mut self, number: u64, id: u64) -> Result<bool> {
        let task = m::ServiceTaskRequest { id };
        let mut worker = self.start_mover()?;
        self.moving = Some(number);
        for _ in 0..self.rng.random_range(0..6) {
            match self.rng.random_range(0..25) {
                0 => {
                    self.history.push("kill -9 the worker of the move".to_owned());
                    drop(worker);
                    self.restart_source_worker()?;
                    worker = self.start_mover()?;
                }
                1 => {
                    self.history.push("cancel the move".to_owned());
                    self.sdk.mds().cancel_service_task(task).await?;
                }
                _ => self.step_in_any_pool().await?,
            }
        }
        self.moving = None;
        let watchdog = Watchdog::new("the end of a move");
        loop {
            let now = self.sdk.mds().stat_service_task(task).await?;
            match now.state() {
                m::TaskState::Done => return Ok(true),
                m::TaskState::Cancelled => return Ok(false),
                state if !state.is_open() || watchdog.check().is_err() => bail!("{now:?}"),
                _ => tokio::time::sleep(POLL).await,
            }
        }
    }
}
