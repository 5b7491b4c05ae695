//! Serves one of the daemon's volumes over NBD, and tracks the processes that use it.
//!
//! QEMU reconnects only at its guest's next IO. So after a restart or a growth, a running VM may
//! have no connection for hours. Invariant: a process uses the export until it closes its last
//! connection itself, or exits. The state file keeps that list for the next daemon.

use super::operations::DaemonContext;
use super::running::with_socket;
use super::spec::Spec;
use crate::error::{HostError, OrFailure, Result};
use ogee_client::DeferredVolume;
use ogee_nbd::{
    ClientObserver, Export, ListenOn, NbdConfig, NbdListening, NbdStats, NbdThreads, ServeError,
};
use ogee_os::process;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, OnceCell, oneshot};
use tokio::task::JoinHandle;
use tracing::Instrument;

/// All exports share these. They start with the first one and never end.
static THREADS: OnceCell<NbdThreads> = OnceCell::const_new();

const SETTLE_INTERVAL: Duration = Duration::from_millis(20);
const SETTLE_POLLS_MAX: u32 = 250;

#[derive(Debug, Default)]
struct ClientProcess {
    /// From [`process::mark`]; `None` if we cannot see the process.
    mark: Option<String>,
    connections: usize,
}

impl ClientProcess {
    fn is_there(&self) -> bool {
        self.connections > 0 || self.mark.as_deref().is_some_and(process::runs)
    }
}

/// The processes that use one export, by pid.
#[derive(Debug, Default)]
pub(super) struct NbdClients {
    processes: Mutex<BTreeMap<Option<u32>, ClientProcess>>,
    pub(super) changed: Notify,
}

impl NbdClients {
    /// From the [`NbdClients::marks`] of the last daemon.
    pub(super) fn new(marks: Vec<String>) -> Self {
        let entry = |mark: String| {
            (process::pid_of(&mark), ClientProcess { mark: Some(mark), connections: 0 })
        };
        Self { processes: Mutex::new(marks.into_iter().map(entry).collect()), ..Self::default() }
    }

    pub(super) fn marks(&self) -> Vec<String> {
        self.processes.lock().values().filter_map(|client| client.mark.clone()).collect()
    }

    /// Gives the connections of exited processes a few seconds to end. One that stays was passed on
    /// to another process.
    pub(super) async fn settle(&self) {
        let is_closing = |client: &ClientProcess| {
            client.connections > 0 && !client.mark.as_deref().is_some_and(process::runs)
        };
        for _ in 0..SETTLE_POLLS_MAX {
            if !self.processes.lock().values().any(is_closing) {
                return;
            }
            tokio::time::sleep(SETTLE_INTERVAL).await;
        }
    }

    pub(super) fn any(&self) -> bool {
        self.processes.lock().values().any(ClientProcess::is_there)
    }
}

impl ClientObserver for NbdClients {
    fn connected(&self, pid: Option<u32>) {
        let mut processes = self.processes.lock();
        processes.retain(|_, client| client.is_there());
        let client = processes.entry(pid).or_default();
        client.connections += 1;
        let mark = pid.and_then(process::mark);
        if client.mark != mark {
            client.mark = mark;
            self.changed.notify_one();
        }
    }

    fn disconnected(&self, pid: Option<u32>, may_return: bool) {
        let mut processes = self.processes.lock();
        let Some(client) = processes.get_mut(&pid) else { return };
        client.connections -= 1;
        if client.connections == 0 && !may_return {
            processes.remove(&pid);
            self.changed.notify_one();
        }
    }
}

/// An export's socket before the attach. Clients that connect wait.
pub(super) struct NbdSocket {
    listening: NbdListening,
    threads: &'static NbdThreads,
}

impl NbdSocket {
    pub(super) async fn open(
        context: &DaemonContext,
        spec: &Spec,
        clients: Arc<NbdClients>,
    ) -> Result<Self> {
        let mut config =
            NbdConfig { close_on_growth: true, observer: Some(clients), ..NbdConfig::new(vec![]) };
        let threads = THREADS.get_or_try_init(|| async { NbdThreads::start(config.threads) });
        let threads = threads.await.or_failure("start the threads for NBD")?;
        let open = move |spec: Spec| {
            let Spec { socket: path, socket_mode: mode, socket_group: group, .. } = spec;
            config.listen.push(ListenOn::Unix { path, mode, group });
            NbdListening::open(&[""], config).map_err(HostError::from)
        };
        Ok(Self { listening: with_socket(context, spec, open).await?, threads })
    }

    /// The export has the empty name, so that a client finds it again after a rename.
    pub(super) fn serve(self, device: DeferredVolume) -> NbdExport {
        let volume = device.current().attach_info().name.to_string();
        let description = format!("Ogee {volume}");
        let export = Export { name: String::new(), description, device, changed_since: vec![] };
        let stats = self.listening.stats();
        let (stop, stopped) = oneshot::channel();
        let serving = async move {
            let stopped = async { stopped.await.unwrap_or(()) };
            self.listening.serve(vec![export])?.run_on(self.threads, stopped).await
        };
        let span = tracing::info_span!(target: "controlpath", "nbd", %volume);
        NbdExport { stats, stop, task: tokio::spawn(serving.instrument(span)) }
    }
}

/// The running server of an export.
pub(super) struct NbdExport {
    pub(super) stats: NbdStats,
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_connection_counts_even_if_its_process_has_exited() {
        let mut child = std::process::Command::new("sleep").arg("600").spawn().unwrap();
        let pid = Some(child.id());
        let clients = NbdClients::default();
        clients.connected(pid);
        let after_restart = NbdClients::new(clients.marks());
        assert!(after_restart.any());
        child.kill().unwrap();
        child.wait().unwrap();
        assert!(clients.any() && !after_restart.any());
        clients.disconnected(pid, true);
        assert!(!clients.any());
    }
}
