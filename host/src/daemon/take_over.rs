//! Takes over from the daemon that serves a socket, without making the guest reconnect (ADR 0015).
//!
//! This daemon first opens the volume without attaching it for writing, and starts its threads. It
//! then takes the sockets, the lock and the front end, and attaches last. If it fails before the
//! running daemon has stopped, that daemon keeps serving.

use super::Launcher;
use super::attachment::StartReason;
use super::dedicated::{SocketFiles, state_path};
use super::running::{DiskServer, ServedVolume, ServerThread, identity};
use super::single::LockedSocket;
use super::spec::Spec;
use super::state::SavedState;
use super::tenure::Tenure;
use crate::error::{HostError, OrFailure, Result, VolumeStep};
use crate::open::read_disk;
use crate::socket_lock::SocketLock;
use ogee_client::GuestDisk;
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
    // The guest keeps its volume, even if that has been renamed.
    let path = state_path(&spec.socket);
    let saved = SavedState::read(&path)?.volumes.pop();
    let saved = saved.filter(|saved| saved.spec.disk.volume.0 == upgrade.volume());
    let mut saved = saved.ok_or(HostError::UpgradeWithoutState { path })?;
    saved.spec = Spec { disk: saved.spec.disk, ..spec.clone() };
    let spec = &saved.spec;
    let tenure = saved.tenure.as_ref();
    let open = async {
        let name = spec.name()?;
        match tenure {
            Some(tenure) => tenure.standby(&cluster, spec, &name).await,
            None => Ok(spec.with_serial(read_disk(&cluster, spec.disk, &name).await?).into()),
        }
    };
    let disk = or_stopped(signals, open).await?;
    let name = disk.first_attach().attach_info().name.clone();
    let TakenServer { server, stop, socket_lock } =
        take(spec, upgrade, disk.clone(), identity(&disk, tenure), signals).await?;
    // A destination goes on following its migration once it is served.
    if !tenure.is_some_and(Tenure::awaits_guest) {
        // Guest IO stalls from here until the MDS answers, however long that takes.
        let resumed = tokio::select! {
            resumed = disk.resume() => resumed,
            () = signals.wait() => return Err(HostError::AttachStopped { name }),
        };
        resumed.map_err(|e| HostError::open(VolumeStep::AttachForGuest, &name, e))?;
    }
    saved.name = name.to_string();
    let server = DiskServer::VhostUser(ServerThread::spawn(server, stop, &saved.name)?);
    let files = SocketFiles::open(&spec.socket, socket_lock, None)?;
    let begin = StartReason::TakenOver(Box::new(ServedVolume { disk, server }));
    Ok(LockedSocket { files, cluster, saved, begin })
}

/// A server that was taken over but is not running yet.
struct TakenServer {
    server: VhostBlkServer,
    stop: StopHandle,
    socket_lock: SocketLock,
}

/// Performs the hand-over. A signal aborts it, or, if that is too late, stops the server as soon as
/// it runs.
async fn take(
    spec: &Spec,
    upgrade: Upgrade,
    device: GuestDisk,
    identity: Identity,
    signals: &mut StopSignals,
) -> Result<TakenServer> {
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
        socket_lock.ok_or(HostError::LockNotHandedOver)?,
        client,
    );
    Ok(TakenServer { server, stop, socket_lock })
}

/// Runs a blocking step of the hand-over off the runtime.
async fn blocking<T: Send + 'static>(
    step: impl FnOnce() -> Result<T, HandOverError> + Send + 'static,
) -> Result<T> {
    tokio::task::spawn_blocking(step).await.or_failure("take over")?.map_err(HostError::HandOver)
}
