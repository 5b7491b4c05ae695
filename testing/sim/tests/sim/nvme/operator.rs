//! The operator's commands. Each is repeated while faults hinder it, and must succeed in the end.

use super::areas::{AREA_SECTORS, AREAS_MAX, Areas, HOST_SECTORS};
use super::host::{DiskReport, Session, Standing, first_sector};
use super::{Board, POLL, POOLS};
use crate::cluster::{Host, gateway_name};
use crate::operator::{at_last, made, open_with_retries};
use anyhow::{Context, Result, bail, ensure};
use ogee_client::{Cluster, OpenMode, Volume};
use ogee_common::limits::SEGMENT_BYTES;
use ogee_common::rng;
use ogee_history::{Action, Layer, Outcome, Recorded, Target};
use ogee_proto::{MdsErrorKind, mds as m};
use ogee_test_initiator::{Digests, HostConfig};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::sync::Arc;
use tokio::time::sleep;

pub(super) struct Operator {
    cluster: Cluster,
    board: Arc<Board>,
    rng: StdRng,
    volume: m::Volume,
    export: m::NvmeExport,
    has_chap: bool,
}

fn name_of(export: &m::NvmeExport) -> m::NvmeExportName {
    m::NvmeExportName { id: export.id, ..Default::default() }
}

impl Operator {
    /// Creates the volume, and exports it to the hosts.
    pub(super) async fn set_up(board: Arc<Board>) -> Result<Self> {
        let cluster = board.control.connect(0, "operator")?;
        let mut rng = StdRng::seed_from_u64(rng::nonzero_u64());
        let mut operator = Self {
            cluster: cluster.clone(),
            board: board.clone(),
            has_chap: rng.random_bool(0.1),
            rng,
            volume: m::Volume::default(),
            export: m::NvmeExport::default(),
        };
        let request = m::CreateVolumeRequest {
            path: "db".into(),
            size_bytes: SEGMENT_BYTES,
            pool: POOLS[0].into(),
            ..Default::default()
        };
        operator.set_head(cluster.mds().create_volume(request).await?, None)?;
        operator.export_volume().await?;
        Ok(operator)
    }

    fn set_head(&mut self, volume: m::Volume, parent: Option<u64>) -> Result<()> {
        let layer = Layer { volume: volume.id, sectors: AREAS_MAX * AREA_SECTORS, parent };
        self.volume = volume;
        self.board.recorder.layer(self.volume.lineage, layer)
    }

    fn head(&self) -> Target {
        Target::Layer(self.volume.lineage)
    }

    fn path(&self) -> String {
        self.volume.path.clone()
    }

    pub(super) fn areas(&self) -> u32 {
        u32::try_from(self.volume.size_bytes / SEGMENT_BYTES).unwrap_or(AREAS_MAX)
    }

    /// The export as the MDS sees it now.
    pub(super) async fn export(&self) -> Result<m::NvmeExport> {
        Ok(at_last(|| self.cluster.mds().stat_nvme_export(name_of(&self.export))).await?)
    }

    /// The gateway that serves the volume.
    pub(super) async fn owner(&self) -> Result<Option<Host>> {
        let export = self.export().await?;
        let path = export.paths.iter().find(|path| path.owner && export.serving);
        let is_owner = |host: &Host| path.is_some_and(|path| path.gateway == gateway_name(*host));
        Ok(self.board.gateways.iter().copied().find(is_owner))
    }

    /// A machine changes its NQN when it plays another host.
    fn new_host(&self, host: Host, generation: u32) -> m::NewNvmeHost {
        let nqn = format!("nqn.2026-01.org.example:host-{host}-{generation}");
        m::NewNvmeHost { nqn, chap: self.has_chap }
    }

    /// Lets a host connect. It does not wait for the gateways, which must not refuse it
    /// permanently.
    async fn connect(
        &mut self,
        export: &m::NvmeExport,
        host: Host,
        nqn: &str,
        target: Target,
    ) -> Result<()> {
        let request = m::GetNvmeSecretsRequest { export: Some(name_of(export)), host: nqn.into() };
        let secrets = at_last(|| self.cluster.mds().get_nvme_secrets(request.clone())).await?;
        let config = HostConfig {
            digests: Digests { header: self.rng.random(), data: self.rng.random() },
            keep_alive: self.board.keep_alive,
            io_queues: self.rng.random_range(1..=2),
            inline_bytes_max: if self.rng.random_bool(0.3) { 4096 } else { usize::MAX },
            is_round_robin: self.rng.random(),
            chap: secrets.parsed()?,
            ..HostConfig::new(nqn)
        };
        self.board.lock().sessions.push(Session {
            host,
            config,
            subsystem: export.nqn.clone(),
            target,
            standing: Standing::Allowed,
            report: DiskReport::default(),
        });
        Ok(())
    }

    async fn export_to(&mut self, hosts: &[Host], target: Target) -> Result<m::NvmeExport> {
        let request = m::CreateNvmeExportRequest {
            path: self.path(),
            snapshot: if let Target::Snapshot(op) = target { format!("s{op}") } else { "".into() },
            hosts: hosts.iter().map(|host| self.new_host(*host, 0)).collect(),
            shared: hosts.len() > 1,
            gateways: vec![],
            exist_ok: true,
        };
        let export = at_last(|| self.cluster.mds().create_nvme_export(request.clone())).await?;
        for (host, new) in hosts.iter().zip(&request.hosts) {
            self.connect(&export, *host, &new.nqn, target).await?;
        }
        Ok(export)
    }

    async fn export_volume(&mut self) -> Result<()> {
        self.export = self.export_to(&self.board.hosts.clone(), self.head()).await?;
        Ok(())
    }

    /// From now on, the IO of these hosts on the volume may fail or hang. Returns their NQNs.
    fn dismiss(&self, hosts: &[Host]) -> Vec<String> {
        let mut nqns = vec![];
        for session in &mut self.board.lock().sessions {
            if session.is_writer() && hosts.contains(&session.host) {
                session.standing = Standing::Dismissed;
                nqns.push(session.config.nqn.clone());
            }
        }
        nqns
    }

    async fn open(&self, mode: OpenMode, epoch: u64) -> Result<Recorded<Areas<Volume>>> {
        let device = Areas(open_with_retries(&self.cluster, &self.volume.path, mode).await?);
        Ok(Recorded { device, recorder: self.board.recorder.clone(), target: self.head(), epoch })
    }

    /// Reads the whole volume, past the gateways.
    pub(super) async fn read_all(&self) -> Result<()> {
        let reader = self.open(OpenMode::ReadOnly, 0).await?;
        for area in 0..self.areas() {
            reader.read(area * AREA_SECTORS, AREA_SECTORS).await??;
        }
        Ok(())
    }

    /// Reads the sectors of dismissed hosts with a new epoch of the history. The checker then
    /// refuses any write of theirs that lands later. A read-only open itself fences nobody.
    async fn record_fence(&self, hosts: &[Host], mode: OpenMode) -> Result<Volume> {
        let reader = self.open(mode, self.board.next_epoch()).await?;
        for area in (0..self.areas()).rev() {
            for host in hosts {
                reader.read(first_sector(*host, area), HOST_SECTORS).await??;
            }
        }
        // The next host would soon overwrite a late write, or fence it.
        sleep(6 * POLL).await;
        Ok(reader.device.0)
    }

    /// Runs a random command.
    pub(super) async fn command(&mut self) -> Result<()> {
        match self.rng.random_range(0..16) {
            0..=3 => self.grow().await,
            4..=7 => self.replace_host().await,
            8 => {
                self.unexport().await?;
                self.export_volume().await
            }
            9..=10 => self.roll_back().await,
            11 => self.steal().await,
            12..=13 => {
                let op = self.snapshot().await?;
                self.export_to(&[self.board.hosts[0]], Target::Snapshot(op)).await.map(drop)
            }
            14 => self.rename().await,
            _ => self.move_to_other_pool().await,
        }?;
        self.board.note("(command done)", ());
        Ok(())
    }

    /// Adds a segment. Each host moves its IO there when it sees the new size.
    pub(super) async fn grow(&mut self) -> Result<()> {
        self.board.note("grow", self.areas() + 1);
        self.board.lock().area = self.areas();
        let size_bytes = self.volume.size_bytes + SEGMENT_BYTES;
        let request = m::ExtendVolumeRequest { path: self.path(), size_bytes };
        self.volume = at_last(|| self.cluster.mds().extend_volume(request.clone())).await?;
        Ok(())
    }

    async fn replace_host(&mut self) -> Result<()> {
        let host = self.board.hosts[self.rng.random_range(0..self.board.hosts.len())];
        self.board.note("disallow", host);
        let export = self.export.clone();
        let change =
            m::ChangeNvmeExportRequest { export: Some(name_of(&export)), ..Default::default() };
        let request =
            m::ChangeNvmeExportRequest { disallow: self.dismiss(&[host]), ..change.clone() };
        at_last(|| self.cluster.mds().change_nvme_export(request.clone())).await?;
        self.board.note("(disallowed)", host);
        self.record_fence(&[host], OpenMode::ReadOnly).await?;
        let generation = self.rng.random();
        let new = self.new_host(host, generation);
        let request = m::ChangeNvmeExportRequest { allow: vec![new.clone()], ..change };
        at_last(|| self.cluster.mds().change_nvme_export(request.clone())).await?;
        self.connect(&export, host, &new.nqn, self.head()).await
    }

    async fn unexport(&self) -> Result<()> {
        self.board.note("unexport", ());
        self.dismiss(&self.board.hosts);
        let export = Some(name_of(&self.export));
        let request = m::DeleteNvmeExportRequest { export, force: true };
        match at_last(|| self.cluster.mds().delete_nvme_export(request.clone())).await {
            Err(error) if error.kind != MdsErrorKind::NotFound => return Err(error.into()),
            _ => self.board.note("(unexported)", ()),
        }
        self.record_fence(&self.board.hosts, OpenMode::ReadOnly).await.map(drop)
    }

    async fn steal(&mut self) -> Result<()> {
        self.board.note("steal", ());
        self.dismiss(&self.board.hosts);
        let mode = OpenMode::ReadWrite { steal: true };
        let intruder = self.record_fence(&self.board.hosts, mode).await?;
        while intruder.detach().await.is_err() {
            sleep(POLL).await;
        }
        self.export_volume().await
    }

    /// Returns its operation in the history. Its name is `sOPERATION`.
    async fn snapshot(&self) -> Result<u64> {
        self.board.note("snapshot", ());
        let op = self.board.recorder.invoke(Action::Snapshot, self.head(), 0, (0, 0))?;
        let request = m::CreateSnapshotRequest { path: self.path(), name: format!("s{op}") };
        made(at_last(|| self.cluster.mds().create_snapshot(request.clone())).await)?;
        let name = format!("{}@s{op}", self.path());
        open_with_retries(&self.cluster, &name, OpenMode::ReadOnly).await?;
        self.board.recorder.complete(op, Outcome::Ok(vec![]))?;
        Ok(op)
    }

    /// The hosts come back under the same NQNs, while their old disks still try to reconnect.
    async fn roll_back(&mut self) -> Result<()> {
        let op = self.snapshot().await?;
        let is_forced: bool = self.rng.random();
        let mds = self.cluster.mds();
        let mut request = m::RollbackVolumeRequest {
            path: self.path(),
            snapshot: format!("s{op}"),
            detach: false,
        };
        let refused = at_last(|| mds.rollback_volume(request.clone())).await;
        ensure!(refused.is_err(), "an exported volume was rolled back without force");
        if !is_forced {
            self.unexport().await?;
        }
        self.board.note("roll back", is_forced);
        self.dismiss(&self.board.hosts);
        request.detach = is_forced;
        let volume = at_last(|| mds.rollback_volume(request.clone())).await?;
        self.set_head(volume, Some(op))?;
        self.export_volume().await
    }

    async fn rename(&mut self) -> Result<()> {
        self.board.note("rename", ());
        let new_path = format!("{}-new", self.path());
        let request = m::RenameVolumeRequest { path: self.path(), new_path, create_parents: false };
        match at_last(|| self.cluster.mds().rename_volume(request.clone())).await {
            Err(error) if error.kind != MdsErrorKind::NotFound => return Err(error.into()),
            _ => self.volume.path = request.new_path,
        }
        Ok(())
    }

    async fn move_to_other_pool(&mut self) -> Result<()> {
        let pool = POOLS[usize::from(self.volume.pool_name == POOLS[0])];
        self.board.note("pool move", pool);
        let mds = self.cluster.mds();
        let request =
            m::PoolMoveRequest { path: self.path(), pool: pool.into(), ..Default::default() };
        let task =
            at_last(|| mds.start_pool_move(request.clone())).await.context("start a move")?;
        let task = m::ServiceTaskRequest { id: task.id };
        loop {
            let now = at_last(|| mds.stat_service_task(task)).await?;
            match now.state() {
                m::TaskState::Done => break,
                m::TaskState::Failed => bail!("the move has failed: {}", now.result),
                _ => sleep(4 * POLL).await,
            }
        }
        self.volume.pool_name = pool.into();
        Ok(())
    }
}
