//! Takes over from the daemon that serves a socket, without making the guest reconnect (ADR 0015).
//!
//! This daemon first opens the volume without attaching it for writing, and starts its threads. It
//! then takes the sockets, the lock and the front end, and attaches last. If it fails before the
//! running daemon has stopped, that daemon keeps serving.

use super::Launcher;
use super::attachment::StartReason;
use super::running::{Disk, DiskServer, ServedVolume, ServerThread};
use super::single::LockedSocket;
use super::spec::Spec;
use crate::error::{HostError, OrFailure, Result, VolumeStep};
use crate::open::{look_up_incoming, look_up_known, open_same};
use crate::socket_lock::SocketLock;
use ogee_client::{BlockDevice, OpenError, OpenMode, StandbyVolume};
use ogee_common::id::{LayerId, VolumeId};
use ogee_common::name::{VolumePath, VolumeRef};
use ogee_os::signals::StopSignals;
use ogee_vhost_blk::{
    HandOverError, Identity, StopHandle, TakenOver, Upgrade, VhostBlkConfig, VhostBlkServer,
};
use std::num::NonZeroU64;

/// The string that both daemons must agree on. They compare it verbatim.
pub(super) fn subject(spec: &Spec) -> String {
    let mode = if spec.read_only { "read-only" } else { "read-write" };
    let incoming = if spec.incoming { " incoming" } else { "" };
    let serial = spec.serial.as_ref().map_or(String::new(), |serial| format!(" serial {serial}"));
    format!("{} {mode}{incoming}{serial}", spec.volume)
}

/// Asks the daemon on the socket for a hand-over. Returns `None` if there is no daemon.
pub(super) async fn ask(spec: &Spec, signals: &mut StopSignals) -> Result<Option<Upgrade>> {
    let config = spec.config();
    let terms = subject(spec);
    let begin = move || Upgrade::begin(&config, &terms);
    or_stopped(signals, blocking(begin)).await
}

/// Cancels `work` on a signal. Only for steps that take nothing from the running daemon.
async fn or_stopped<T>(
    signals: &mut StopSignals,
    work: impl Future<Output = Result<T>>,
) -> Result<T> {
    tokio::select! {
        done = work => done,
        () = signals.wait() => Err(HostError::HandOver(HandOverError::Stopped)),
    }
}

/// Takes over and starts the server.
pub(super) async fn run(
    launcher: &dyn Launcher,
    spec: &Spec,
    upgrade: Upgrade,
    signals: &mut StopSignals,
) -> Result<LockedSocket> {
    let cluster = launcher.connect(NonZeroU64::new(upgrade.client()))?;
    let name = spec.name()?;
    let volume_id = VolumeId(upgrade.volume());
    let serial = spec.serial.as_deref();
    // The guest keeps its volume, even if that has been renamed.
    let found = or_stopped(signals, look_up_known(&cluster, &name, volume_id)).await?;
    let path = VolumePath::parse(&found.path).unwrap_or(name.path);
    let name = &VolumeRef { path, snapshot: name.snapshot };
    let (socket_lock, running) = if spec.incoming {
        let volume = or_stopped(signals, look_up_incoming(&cluster, name, serial)).await?;
        check_volume(name, volume.id(), &upgrade)?;
        let taken = take(spec, upgrade, volume.clone(), volume.layer(), signals).await?;
        taken.run(Disk::Incoming(volume), name)?
    } else if spec.read_only {
        let open = open_same(&cluster, name, OpenMode::ReadOnly, volume_id);
        let volume = spec.with_serial(or_stopped(signals, open).await?);
        let taken =
            take(spec, upgrade, volume.clone(), volume.attach_info().layer, signals).await?;
        taken.run(Disk::Attached(volume), name)?
    } else {
        let prepare = async {
            StandbyVolume::prepare(&cluster, name, serial).await.map_err(|e| not_attached(name, e))
        };
        let standby = or_stopped(signals, prepare).await?;
        check_volume(name, standby.id(), &upgrade)?;
        let taken = take(spec, upgrade, standby.clone(), standby.layer(), signals).await?;
        // Guest IO stalls from here until the MDS answers, however long that takes.
        let volume = tokio::select! {
            attached = standby.attach() => attached.map_err(|e| not_attached(name, e))?,
            () = signals.wait() => {
                return Err(HostError::AttachStopped { name: name.clone() });
            }
        };
        taken.run(Disk::Attached(volume), name)?
    };
    let begin = StartReason::TakenOver(Box::new(running));
    Ok(LockedSocket { socket_lock, cluster, volume_id, begin })
}

/// A server that was taken over but is not running yet.
struct TakenServer {
    server: VhostBlkServer,
    stop: StopHandle,
    socket_lock: SocketLock,
}

impl TakenServer {
    fn run(self, disk: Disk, name: &VolumeRef) -> Result<(SocketLock, ServedVolume)> {
        let server =
            DiskServer::VhostUser(ServerThread::spawn(self.server, self.stop, &name.to_string())?);
        Ok((self.socket_lock, ServedVolume { disk, server }))
    }
}

/// Checks that the name still refers to the running daemon's volume. It may have moved since the
/// lookup.
fn check_volume(name: &VolumeRef, found: VolumeId, upgrade: &Upgrade) -> Result<()> {
    if found.0 == upgrade.volume() {
        return Ok(());
    }
    Err(HostError::UpgradeOfOtherVolume {
        name: name.clone(),
        found,
        served: VolumeId(upgrade.volume()),
    })
}

/// Performs the hand-over. A signal aborts it, or, if that is too late, stops the server as soon as
/// it runs.
async fn take<D: BlockDevice>(
    spec: &Spec,
    upgrade: Upgrade,
    device: D,
    layer: LayerId,
    signals: &mut StopSignals,
) -> Result<TakenServer> {
    let attaches = SocketLock::attaches_beside(&spec.socket);
    let identity = Identity { layer: layer.0, attaches };
    let change_marker = spec.served_record(None).map(|record| record.marker);
    let config = VhostBlkConfig { identity, change_marker, ..spec.config() };
    let client = upgrade.client();
    let stop = StopHandle::new().map_err(HostError::VhostServer)?;
    let stops = stop.clone();
    let take = move || upgrade.prepare(device, config, stops)?.take();
    let mut taking = std::pin::pin!(blocking(take));
    let taken = tokio::select! {
        taken = &mut taking => taken,
        () = signals.wait() => {
            stop.stop();
            taking.await
        }
    };
    let TakenOver { server, socket_lock } = taken?;
    let socket_lock = SocketLock::handed_over(
        &spec.socket,
        &spec.volume,
        socket_lock.ok_or(HostError::LockNotHandedOver)?,
        client,
    )?;
    Ok(TakenServer { server, stop, socket_lock })
}

fn not_attached(name: &VolumeRef, error: OpenError) -> HostError {
    let step = match error {
        OpenError::Attach { .. } => VolumeStep::AttachForGuest,
        _ => VolumeStep::Attach,
    };
    HostError::open(step, name, error)
}

/// Runs a blocking step of the hand-over off the runtime.
async fn blocking<T: Send + 'static>(
    step: impl FnOnce() -> Result<T, HandOverError> + Send + 'static,
) -> Result<T> {
    tokio::task::spawn_blocking(step).await.or_failure("take over")?.map_err(HostError::HandOver)
}
