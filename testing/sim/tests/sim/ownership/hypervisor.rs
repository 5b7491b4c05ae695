//! A hypervisor with room for one guest. Its process plays the host's daemon, and may be killed at
//! any moment. The [`Guest`] outlives it, like QEMU and the daemon's state file.

use crate::cluster::Host;
use crate::cluster::address;
use anyhow::{Result, ensure};
use ogee_client::{
    AttachOptions, BlockDevice, Cluster, ClusterConfig, IoError, OpenError, OpenMode, Volume,
};
use ogee_common::owner::DiskId;
use ogee_common::rng;
use ogee_proto::mds as m;
use std::num::NonZeroU64;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

const PAUSE: Duration = Duration::from_millis(200);

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) enum Stage {
    #[default]
    Absent,
    Attaching(OpenMode),
    Attached,
    /// The destination of a migration, before and after the MDS has recorded it.
    Announced,
    Expected,
    Refused(String),
    /// It had the volume, and got this error.
    Fenced(String),
    Leaving,
}

/// A guest rewrites one sector with random numbers, and reads each back.
#[derive(Debug, Clone, Default)]
pub(super) struct Guest {
    pub(super) stage: Stage,
    pub(super) options: AttachOptions,
    pub(super) is_paused: bool,
    /// What it has written last.
    pub(super) cache: Option<u64>,
    /// The next daemon submits this write again.
    pub(super) in_flight: Option<u64>,
    pub(super) writes: usize,
}

#[derive(Debug, Clone, Default)]
pub(super) struct SharedGuest(Arc<Mutex<Guest>>);

impl SharedGuest {
    pub(super) fn lock(&self) -> MutexGuard<'_, Guest> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

struct HostDaemon {
    cluster: Cluster,
    disk: DiskId,
    guest: SharedGuest,
    volume: Option<Volume>,
}

/// The whole main of the daemon. Fails if its guest reads what it has not written.
pub(super) async fn run(host: Host, disk: DiskId, guest: SharedGuest) -> Result<()> {
    let cluster = Cluster::connect_lazy(ClusterConfig {
        mds: vec![address(super::MDS)],
        description: format!("host {host}"),
        client: NonZeroU64::new(host.into()),
        ..ClusterConfig::default()
    })?;
    let mut daemon = HostDaemon { cluster, disk, guest, volume: None };
    loop {
        let before = daemon.guest.lock().clone();
        let next = daemon.step(&before).await?;
        if let Some(next) = next.filter(|_| daemon.guest.lock().stage == before.stage) {
            daemon.guest.lock().stage = next;
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// The text of a refusal, unless it is worth another attempt.
fn final_refusal(error: &OpenError) -> Option<String> {
    match error {
        OpenError::Attach { source, .. } => (!source.kind.passes()).then(|| source.to_string()),
        other => Some(other.to_string()),
    }
}

impl HostDaemon {
    /// Does what the guest's stage asks for, and returns the next stage if it has come.
    async fn step(&mut self, guest: &Guest) -> Result<Option<Stage>> {
        let holder = guest.options.holder.map_or(0, Into::into);
        let holder = m::HolderRequest { volume: self.disk.volume.0, holder };
        Ok(match (&guest.stage, self.volume.clone()) {
            (Stage::Absent | Stage::Refused(_) | Stage::Fenced(_), _) => None,
            (Stage::Attaching(mode), _) => match self.open(*mode, guest).await {
                Ok(()) => Some(Stage::Attached),
                Err(error) => final_refusal(&error).map(Stage::Refused),
            },
            (Stage::Attached, None) => {
                let failed = self.open(OpenMode::Resume, guest).await.err();
                failed.as_ref().and_then(final_refusal).map(Stage::Fenced)
            }
            (Stage::Attached, Some(volume)) => {
                self.rewrite(&volume, guest).await?.err().map(|e| Stage::Fenced(e.to_string()))
            }
            (Stage::Announced | Stage::Expected, None) => {
                let failed = self.open(OpenMode::ReadOnly, guest).await.err();
                failed.as_ref().and_then(final_refusal).map(Stage::Refused)
            }
            (Stage::Announced, Some(reader)) => {
                match reader.begin_migration(&guest.options).await {
                    Ok(_) => Some(Stage::Expected),
                    Err(error) => final_refusal(&error).map(Stage::Refused),
                }
            }
            (Stage::Expected, Some(_)) => {
                let reply = self.cluster.mds().check_migration(holder).await;
                let is_due = reply.is_ok_and(|r| r.state() != m::MigrationState::SourceAttached);
                is_due.then_some(Stage::Attaching(OpenMode::TakeOver))
            }
            (Stage::Leaving, _) => {
                self.volume = None;
                self.cluster.mds().release_volume(holder).await.ok().map(|_| Stage::Absent)
            }
        })
    }

    async fn open(&mut self, mode: OpenMode, guest: &Guest) -> Result<(), OpenError> {
        let name = self.disk.selector();
        let volume =
            Volume::open_disk(&self.cluster, self.disk, &name, mode, &guest.options).await?;
        if mode != OpenMode::ReadOnly {
            self.guest.lock().options.boot = Some(volume.attach_info().boot);
        }
        self.volume = Some(volume);
        Ok(())
    }

    async fn rewrite(&self, volume: &Volume, guest: &Guest) -> Result<Result<(), IoError>> {
        let sector = |number: u64| number.to_le_bytes().repeat(64);
        if let Some(number) = guest.in_flight {
            return Ok(volume.write(0, sector(number).into()).await.map(|()| {
                let mut guest = self.guest.lock();
                guest.cache = guest.in_flight.take();
                guest.writes += 1;
            }));
        }
        if guest.is_paused {
            return Ok(Ok(()));
        }
        let found = match volume.read(0, 512).await {
            Ok(data) => data.to_vec(),
            Err(error) => return Ok(Err(error)),
        };
        let mut guest = self.guest.lock();
        if !guest.is_paused {
            ensure!(guest.cache.is_none_or(|last| sector(last) == found), "a wrong block");
            guest.in_flight = Some(rng::nonzero_u64());
        }
        Ok(Ok(()))
    }
}
