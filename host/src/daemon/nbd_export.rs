//! Serves one of the daemon's volumes over NBD.

use super::operations::DaemonContext;
use super::running::with_socket;
use super::spec::Spec;
use super::users::SocketUsers;
use crate::error::{HostError, OrFailure, Result};
use ogee_client::{BlockDevice, GuestDisk, IoThreads, SnapshotPosition, Volume};
use ogee_common::id::{LayerId, VolumeSeq};
use ogee_common::name::VolumeRef;
use ogee_nbd::limits::NBD_CHANGED_CONTEXTS_MAX;
use ogee_nbd::{
    Export, Freezer, FrozenServer, ListenOn, NbdConfig, NbdListening, NbdStats, ServeError,
};
use ogee_proto::mds::Snapshot;
use std::sync::Arc;
use tokio::sync::{OnceCell, oneshot};
use tokio::task::JoinHandle;
use tracing::Instrument;

/// The IO threads that all NBD exports share. They start with the first export and never exit.
static THREADS: OnceCell<IoThreads> = OnceCell::const_new();

/// Builds an export. Its name is empty, so that a client still finds it after the volume is
/// renamed.
pub(super) fn export(device: &GuestDisk, snapshots: &[Snapshot]) -> Export<GuestDisk> {
    let volume = device.first_attach();
    with_contexts(device.clone(), &volume.attach_info().name, changed_since(volume, snapshots))
}

/// Like [`export`], with these `qemu:dirty-bitmap:` contexts.
pub(super) fn with_contexts<D: BlockDevice>(
    device: D,
    volume: &VolumeRef,
    changed_since: Vec<(String, SnapshotPosition)>,
) -> Export<D> {
    let description = format!("Ogee {volume} {}", device.info().serial);
    Export { name: String::new(), description, changed_since, device }
}

/// The snapshots that the export can be compared with, newest first, with their context names.
fn changed_since(volume: &Volume, snapshots: &[Snapshot]) -> Vec<(String, SnapshotPosition)> {
    let mut list: Vec<&Snapshot> = snapshots.iter().collect();
    list.sort_by_key(|snapshot| std::cmp::Reverse((snapshot.layer, snapshot.seq)));
    let served = volume.attach_info().native.snapshot.map(|id| id.0);
    let others = list.into_iter().filter(|s| s.ready && Some(s.id) != served);
    let position_of =
        |s: &Snapshot| SnapshotPosition { layer: LayerId(s.layer), seq: VolumeSeq(s.seq) };
    let positions = others.map(|s| (format!("qemu:dirty-bitmap:{}", s.name), position_of(s)));
    positions.filter(|(_, at)| volume.can_compare(*at)).take(NBD_CHANGED_CONTEXTS_MAX).collect()
}

/// An export's socket before the attach. Clients that connect wait.
pub(super) struct NbdSocket {
    listening: NbdListening,
    threads: &'static IoThreads,
}

impl NbdSocket {
    pub(super) async fn open(
        context: &DaemonContext,
        spec: &Spec,
        users: Arc<SocketUsers>,
        inherited: Option<FrozenServer>,
    ) -> Result<Self> {
        let mut config =
            NbdConfig { close_on_growth: true, observer: Some(users), ..NbdConfig::new(vec![]) };
        config.ignore_no_hole = spec.ignore_no_hole;
        let threads = THREADS.get_or_try_init(|| async { IoThreads::start("nbd", config.threads) });
        let threads = threads.await.or_failure("start the threads for NBD")?;
        let open = move |spec: Spec| {
            let Spec { socket: path, socket_mode: mode, socket_group: group, .. } = spec;
            config.listen.push(ListenOn::Unix { path, mode, group });
            match inherited {
                Some(frozen) => {
                    NbdListening::inherit(config, frozen).or_failure("inherit the socket")
                }
                None => NbdListening::open(&[""], config).map_err(HostError::from),
            }
        };
        Ok(Self { listening: with_socket(context, spec, open).await?, threads })
    }

    pub(super) fn serve(self, export: Export<impl BlockDevice>, volume: &VolumeRef) -> NbdExport {
        let freezer = self.listening.freezer();
        let stats = self.listening.stats();
        let (stop, stopped) = oneshot::channel();
        let serving = async move {
            let stopped = async { stopped.await.unwrap_or(()) };
            self.listening.serve(vec![export])?.run_on(self.threads, stopped).await
        };
        let span = tracing::info_span!(target: "controlpath", "nbd", %volume);
        NbdExport { stats, freezer, stop, task: tokio::spawn(serving.instrument(span)) }
    }
}

/// The running server of an export.
pub(super) struct NbdExport {
    pub(super) stats: NbdStats,
    pub(super) freezer: Freezer,
    stop: oneshot::Sender<()>,
    task: JoinHandle<Result<(), ServeError>>,
}

impl NbdExport {
    /// Waits for the server to exit by itself. Cancellation-safe.
    pub(super) async fn ended(&mut self) {
        self.stop.closed().await;
    }

    /// Removes the socket and drains the requests, up to the drain timeout.
    pub(super) async fn end(self) -> Result<()> {
        drop(self.stop);
        self.task.await.or_failure("run the NBD server")?.map_err(HostError::from)
    }
}
