//! The server: accepts connections, assigns each to a thread, and stops without losing a reply.
//!
//! Each thread has its own runtime and device handles, so threads share no SDK sockets or buffers.
//! All exports share the thread's connections to chunkservers. An NBD connection stays on its
//! thread. Invariants: connections beyond `connections_max` are logged and closed at once. A
//! connection counts only after its handshake, so idle handshakes cannot lock out other clients
//! (`admission.rs`). At shutdown the server stops accepting, answers the requests in flight, and
//! ends within `drain_timeout`.

use crate::admission::{Admission, Applicant};
use crate::connection::{WorkerContext, serve};
use crate::execute::OpenExport;
use crate::flow::SPARE_SHARES;
use crate::freeze::{FreezeReceiver, FreezeSender, Freezer, FrozenClient, FrozenServer};
use crate::handshake::ExportInfo;
use crate::limits::{NBD_CHANGED_CONTEXTS_MAX, NBD_CONNECTIONS_DEFAULT, NBD_STRING_BYTES_MAX};
use crate::listen::{ListenError, ListenOn, Listener};
use crate::protection::TlsOffer;
use crate::stats::NbdStats;
use crate::stream::Accepted;
use crate::succession::Succession;
use crate::transmission::TransmissionStart;
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use ogee_client::{AnyDevice, BlockDevice, IoThreads, SnapshotPosition, WriteOrder};
use ogee_network::accept::next_connection;
use ogee_network::net::{ServerTls, is_new_refusal};
use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, mpsc, watch};
use tokio_util::sync::CancellationToken;

/// Exports of one NBD server: each costs a handle per thread, and all are named in one answer to
/// LIST.
const NBD_EXPORTS_MAX: usize = 64;
/// An NBD handshake must be over within this time, so that a silent client does not hold a
/// connection.
const NBD_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(60);
/// Connections of one NBD server: with `NBD_CONNECTION_BYTES_MAX` this bounds its memory.
const NBD_CONNECTIONS_MAX: usize = 1024;
/// Threads of one NBD server.
const NBD_THREADS_MAX: usize = 64;
/// A stopping NBD server waits this long for requests in flight, then leaves them unanswered.
const NBD_STOP_DRAIN: Duration = Duration::from_secs(10);

/// Default thread count, capped at the number of CPUs.
const THREADS_DEFAULT: usize = 4;

/// A device to serve.
#[derive(Debug, Clone)]
pub struct Export<D = AnyDevice> {
    /// The name that clients request.
    pub name: String,
    /// A human-readable description.
    pub description: String,
    /// The device, which also determines whether the export is read-only.
    pub device: D,
    /// Full name and snapshot of each dirty bitmap; at most `NBD_CHANGED_CONTEXTS_MAX`.
    pub changed_since: Vec<(String, SnapshotPosition)>,
}

/// Which clients must use TLS.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TlsMode {
    /// Every client.
    Required,
    /// TCP clients. TLS is optional on UNIX sockets, which file permissions protect.
    RequiredOnTcp,
    /// TLS is optional. This gives no access control, and an active attacker can force a downgrade.
    Allowed,
}

impl TlsMode {
    pub(crate) const fn offer(self, is_tcp: bool) -> TlsOffer {
        match (self, is_tcp) {
            (Self::Required, _) | (Self::RequiredOnTcp, true) => TlsOffer::Demanded,
            (Self::RequiredOnTcp, false) | (Self::Allowed, _) => TlsOffer::Optional,
        }
    }
}

/// A server's TLS settings.
#[derive(Debug, Clone)]
pub struct NbdTls {
    /// The certificates and the client authentication policy.
    pub certificates: Arc<ServerTls>,
    /// Which clients must use TLS.
    pub mode: TlsMode,
}

/// Is notified of the processes that use a server, and may reject them. `pid` is known only on a
/// UNIX socket. The calls come from the threads that serve IO, so they must be quick.
pub trait ClientObserver: std::fmt::Debug + Send + Sync {
    /// Whether this process must be rejected now because another one is using the export.
    fn is_taken(&self, pid: Option<u32>) -> bool;

    /// Called when a process was rejected because another one is using the export.
    fn turned_away(&self, pid: Option<u32>);

    /// Called when a connection has completed its handshake. Return false to reject it because
    /// another process came first.
    fn connected(&self, pid: Option<u32>) -> bool;

    /// Called when an accepted connection has ended. `may_return` is true if the server closed it,
    /// so that the client may reconnect.
    fn disconnected(&self, pid: Option<u32>, may_return: bool);
}

/// The server's configuration.
#[derive(Debug, Clone)]
pub struct NbdConfig {
    /// Listen addresses; at least one.
    pub listen: Vec<ListenOn>,
    /// Threads, 1 to 64; each has its own connections to chunkservers.
    pub threads: usize,
    /// Maximum concurrent connections, 1 to 1,024.
    pub connections_max: usize,
    /// Time allowed for a handshake.
    pub handshake_timeout: Duration,
    /// How long shutdown waits for requests in flight.
    pub drain_timeout: Duration,
    /// TLS settings; `None` means plaintext only.
    pub tls: Option<NbdTls>,
    /// Whether to close the connections to an export that has grown, because NBD reports the size
    /// only in the handshake. If false, a client may still use the new space if it learns the size
    /// in another way.
    pub close_on_growth: bool,
    /// Whether WRITE_ZEROES makes a hole even with the flag NO_HOLE. A copy of a whole disk needs
    /// this, because QEMU sets the flag for every hole of a disk that has no `discard='unmap'`.
    pub ignore_no_hole: bool,
    /// Notified of each client's connection and disconnection.
    pub observer: Option<Arc<dyn ClientObserver>>,
}

impl NbdConfig {
    /// The default configuration for these listen addresses.
    pub fn new(listen: Vec<ListenOn>) -> Self {
        let cpus = std::thread::available_parallelism().map_or(1, usize::from);
        Self {
            listen,
            threads: cpus.min(THREADS_DEFAULT),
            connections_max: NBD_CONNECTIONS_DEFAULT,
            handshake_timeout: NBD_HANDSHAKE_TIMEOUT,
            drain_timeout: NBD_STOP_DRAIN,
            tls: None,
            close_on_growth: false,
            ignore_no_hole: false,
            observer: None,
        }
    }
}

/// Why the server failed to start or to stop cleanly.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    /// There are no exports, or too many.
    #[error("invalid number of exports {count}: expected 1 to {NBD_EXPORTS_MAX}")]
    ExportCount {
        /// The configured count.
        count: usize,
    },
    /// Two exports have the same name.
    #[error("{name} is exported twice")]
    ExportTwice {
        /// The name.
        name: String,
    },
    /// An export name is longer than NBD allows.
    #[error("the name of an export has {len} bytes, NBD allows {NBD_STRING_BYTES_MAX}")]
    ExportName {
        /// Its length in bytes.
        len: usize,
    },
    /// Too many contexts, or a name that is too long, outside the namespace, or duplicated.
    #[error(
        "the contexts of {export} cannot be served: at most {NBD_CHANGED_CONTEXTS_MAX}, each name once and in the namespace qemu"
    )]
    Contexts {
        /// The export.
        export: String,
    },
    /// A number of threads outside 1 to 64.
    #[error("invalid number of threads {threads}: expected 1 to {NBD_THREADS_MAX}")]
    Threads {
        /// The configured count.
        threads: usize,
    },
    /// A number of connections outside 1 to 1,024.
    #[error("invalid number of connections {connections}: expected 1 to {NBD_CONNECTIONS_MAX}")]
    Connections {
        /// The configured count.
        connections: usize,
    },
    /// There is no listen address, or listening failed.
    #[error(transparent)]
    Listen(#[from] ListenError),
    /// A thread could not be started.
    #[error("start thread")]
    Thread(#[source] io::Error),
    /// Requests were still in flight after the drain timeout.
    #[error("{connections} connections had requests in flight {} s after the stop; they are left unanswered", limit.as_secs())]
    NotDrained {
        /// Number of connections still open.
        connections: usize,
        /// The drain timeout.
        limit: Duration,
    },
}

/// A server that listens but has no devices yet; clients that connect wait. A daemon creates this
/// before it takes a volume from another client, so that bad addresses, export names or settings
/// fail first.
#[derive(Debug)]
pub struct NbdListening {
    config: NbdConfig,
    listeners: Vec<Listener>,
    stats: NbdStats,
    inherited: Vec<FrozenClient>,
    freezer: Freezer,
    freezes: FreezeReceiver<FrozenServer>,
}

impl NbdListening {
    /// Validates the configuration and export names, then listens. Needs a tokio runtime.
    pub fn open(exports: &[&str], config: NbdConfig) -> Result<Self, ServeError> {
        if !(1..=NBD_EXPORTS_MAX).contains(&exports.len()) {
            return Err(ServeError::ExportCount { count: exports.len() });
        }
        let mut names = BTreeSet::new();
        for name in exports {
            if name.len() > NBD_STRING_BYTES_MAX {
                return Err(ServeError::ExportName { len: name.len() });
            }
            if !names.insert(name) {
                return Err(ServeError::ExportTwice { name: (*name).to_owned() });
            }
        }
        if !(1..=NBD_THREADS_MAX).contains(&config.threads) {
            return Err(ServeError::Threads { threads: config.threads });
        }
        if !(1..=NBD_CONNECTIONS_MAX).contains(&config.connections_max) {
            return Err(ServeError::Connections { connections: config.connections_max });
        }
        let mut listeners = vec![];
        for at in &config.listen {
            listeners.extend(Listener::open(at)?);
        }
        if listeners.is_empty() {
            return Err(ListenError::NothingInherited.into());
        }
        Ok(Self::new(config, listeners, vec![]))
    }

    /// Takes over the sockets and the clients of a frozen server, which must never thaw. That
    /// server must have had this configuration and the same exports.
    pub fn inherit(config: NbdConfig, frozen: FrozenServer) -> io::Result<Self> {
        let sockets = config.listen.iter().zip(frozen.listeners);
        let listeners =
            sockets.map(|(at, socket)| Listener::adopt(at, socket)).collect::<io::Result<_>>()?;
        Ok(Self::new(config, listeners, frozen.clients))
    }

    fn new(config: NbdConfig, listeners: Vec<Listener>, inherited: Vec<FrozenClient>) -> Self {
        let stats = NbdStats::new(config.threads);
        let (freezer, freezes) = mpsc::channel(1);
        Self { config, listeners, stats, inherited, freezer: Freezer(freezer), freezes }
    }

    /// Returns a handle that can freeze the running server.
    pub fn freezer(&self) -> Freezer {
        self.freezer.clone()
    }

    /// The counters that the server will update.
    pub fn stats(&self) -> NbdStats {
        self.stats.clone()
    }

    /// Adds the exports, which must have the names passed to `open`, and checks their contexts.
    pub fn serve(self, exports: Vec<Export<impl BlockDevice>>) -> Result<NbdServer, ServeError> {
        let Self { config, listeners, stats, inherited, freezes, .. } = self;
        let hide_type = |Export { name, description, device, changed_since }| Export {
            name,
            description,
            device: AnyDevice::new(device),
            changed_since,
        };
        let exports: Vec<Export> = exports.into_iter().map(hide_type).collect();
        if let Some(export) = exports.iter().find(|export| !has_sound_contexts(export)) {
            return Err(ServeError::Contexts { export: export.name.clone() });
        }
        Ok(NbdServer { exports, config, listeners, stats, inherited, freezes })
    }
}

/// A listening server with its exports.
#[derive(Debug)]
pub struct NbdServer {
    exports: Vec<Export>,
    config: NbdConfig,
    listeners: Vec<Listener>,
    stats: NbdStats,
    inherited: Vec<FrozenClient>,
    freezes: FreezeReceiver<FrozenServer>,
}

impl NbdServer {
    /// Validates the configuration and listens. Clients can connect now, and wait until
    /// [`NbdServer::run`] serves them. Needs a tokio runtime.
    pub fn bind(
        exports: Vec<Export<impl BlockDevice>>,
        config: NbdConfig,
    ) -> Result<Self, ServeError> {
        let names: Vec<&str> = exports.iter().map(|export| &export.name[..]).collect();
        NbdListening::open(&names, config)?.serve(exports)
    }

    /// The server's counters, readable while it runs and afterwards.
    pub fn stats(&self) -> NbdStats {
        self.stats.clone()
    }

    /// The TCP addresses it listens on, with their ports.
    pub fn tcp_addrs(&self) -> Vec<SocketAddr> {
        self.listeners.iter().filter_map(Listener::tcp_addr).collect()
    }

    /// Serves until `stop` ends, then drains.
    ///
    /// # Errors
    /// [`ServeError::Thread`], and [`ServeError::NotDrained`] after a stop.
    pub async fn run(self, stop: impl Future<Output = ()> + Send) -> Result<(), ServeError> {
        let threads = IoThreads::start("nbd", self.config.threads).map_err(ServeError::Thread)?;
        self.run_on(&threads, stop).await
    }

    /// Like [`NbdServer::run`], on the first [`NbdConfig::threads`] of these threads.
    pub async fn run_on(
        self,
        threads: &IoThreads,
        stop: impl Future<Output = ()> + Send,
    ) -> Result<(), ServeError> {
        self.serve_until(threads, Box::pin(stop)).await
    }

    fn serve_until<'a>(
        mut self,
        threads: &'a IoThreads,
        stop: BoxFuture<'a, ()>,
    ) -> BoxFuture<'a, Result<(), ServeError>> {
        Box::pin(async move {
            let cancel = CancellationToken::new();
            let cancels = cancel.clone().drop_guard();
            let (stopping, stopped) = watch::channel(false);
            let orders: Vec<_> = self.exports.iter().map(|_| Default::default()).collect();
            let spare_shares = Arc::new(Semaphore::new(SPARE_SHARES));
            let mut workers = vec![];
            for (number, runtime) in threads.runtimes().iter().enumerate().take(self.config.threads)
            {
                let context = self.thread(number, &orders, &spare_shares, &stopped);
                let worker = ServerWorker::start(runtime.clone(), context, cancel.clone());
                workers.push(worker.await.map_err(ServeError::Thread)?);
            }
            let slots = Arc::new(Semaphore::new(self.config.connections_max));
            self.accept_until(stop, threads, &workers, &slots).await;
            // From here on, the kernel refuses new clients.
            drop(self.listeners);
            stopping.send_replace(true);
            let all = u32::try_from(self.config.connections_max).expect("it was bounded");
            let limit = self.config.drain_timeout;
            let drained = tokio::time::timeout(limit, slots.acquire_many(all)).await;
            let connections = self.config.connections_max - slots.available_permits();
            // Cancel the remaining connections and wait until they have ended, because no request
            // may run after we return.
            drop(cancels);
            let _taken = if drained.is_ok() { None } else { Some(slots.acquire_many(all).await) };
            slots.close();
            drained.map(drop).map_err(|_| ServeError::NotDrained { connections, limit })
        })
    }

    /// Resumes the inherited clients, and accepts on every listener until `stop`. While the server
    /// is frozen, a stop waits for the thaw.
    async fn accept_until(
        &mut self,
        mut stop: BoxFuture<'_, ()>,
        threads: &IoThreads,
        workers: &[ServerWorker],
        slots: &Arc<Semaphore>,
    ) {
        let admission = Admission::new(slots.clone(), self.stats.clone());
        let take = |client, peer: String, source, resumed| {
            let Some(applicant) = admission.applicant(source) else {
                if is_new_refusal("NBD".to_owned()) {
                    tracing::warn!(target: "controlpath", peer, "NBD client refused: all connections are in use");
                }
                return None;
            };
            Some(
                workers[threads.next_turn() % workers.len()].take(client, peer, resumed, applicant),
            )
        };
        let mut clients: Vec<FreezeSender<FrozenClient>> = vec![];
        for FrozenClient { socket, agreed, generation, input, output } in self.inherited.drain(..) {
            let start = TransmissionStart {
                agreed,
                input: input[..].into(),
                output,
                generation: Some(generation),
            };
            clients.extend(take(
                Accepted::Unix(socket.into()),
                "unix".to_owned(),
                None,
                Some(start),
            ));
        }
        let accept = |listener| async move {
            (listener, next_connection("NBD", || Listener::accept(listener)).await)
        };
        let mut accepting: FuturesUnordered<_> = self.listeners.iter().map(accept).collect();
        loop {
            let (listener, (client, peer, source)) = tokio::select! {
                () = &mut stop => return,
                Some(freeze) = self.freezes.recv() => {
                    freeze.obey(&self.listeners, &clients).await;
                    continue;
                }
                Some(next) = accepting.next() => next,
            };
            clients.retain(|client| !client.is_closed());
            clients.extend(take(client, peer, Some(source), None));
            accepting.push(accept(listener));
        }
    }

    fn thread(
        &self,
        number: usize,
        orders: &[(Arc<WriteOrder>, Arc<Succession>)],
        spare_shares: &Arc<Semaphore>,
        stop: &watch::Receiver<bool>,
    ) -> WorkerContext {
        let open = |(export, (order, succession)): (&Export, &(_, _))| OpenExport {
            device: export.device.clone(),
            sector_bytes: export.device.info().sector_bytes,
            ignore_no_hole: self.config.ignore_no_hole,
            order: Arc::clone(order),
            succession: Arc::clone(succession),
            changed_since: export.changed_since.iter().map(|(_, position)| *position).collect(),
        };
        let info = |export: &Export| {
            let device = export.device.info();
            ExportInfo {
                name: export.name.clone(),
                description: export.description.clone(),
                size_bytes: device.size_bytes,
                read_only: device.read_only,
                contexts: export.changed_since.iter().map(|(name, _)| name.clone()).collect(),
                sector_bytes: device.sector_bytes,
            }
        };
        WorkerContext {
            exports: self.exports.iter().zip(orders).map(open).collect(),
            infos: self.exports.iter().map(info).collect(),
            handshake_timeout: self.config.handshake_timeout,
            tls: self.config.tls.clone(),
            close_on_growth: self.config.close_on_growth,
            observer: self.config.observer.clone(),
            counters: self.stats.thread(number),
            spare_shares: spare_shares.clone(),
            stop: stop.clone(),
        }
    }
}

fn has_sound_contexts(export: &Export) -> bool {
    let names: BTreeSet<&str> =
        export.changed_since.iter().map(|(name, _)| name.as_str()).collect();
    let is_sound = |name: &&str| name.len() <= NBD_STRING_BYTES_MAX && name.starts_with("qemu:");
    export.changed_since.len() <= NBD_CHANGED_CONTEXTS_MAX
        && names.len() == export.changed_since.len()
        && names.iter().all(is_sound)
}

/// One server's state on one IO thread.
#[derive(Debug)]
struct ServerWorker {
    runtime: Handle,
    shared: Arc<WorkerContext>,
    cancel: CancellationToken,
}

impl ServerWorker {
    async fn start(
        runtime: Handle,
        mut shared: WorkerContext,
        cancel: CancellationToken,
    ) -> io::Result<Self> {
        let prepared = runtime.spawn(async move {
            for export in &mut shared.exports {
                export.device = export.device.for_thread();
            }
            Arc::new(shared)
        });
        Ok(Self { runtime, shared: prepared.await?, cancel })
    }

    /// Serves a client on this thread.
    fn take(
        &self,
        client: Accepted,
        peer: String,
        resumed: Option<TransmissionStart>,
        applicant: Applicant,
    ) -> FreezeSender<FrozenClient> {
        let (freezer, freezes) = mpsc::channel(1);
        let shared = self.shared.clone();
        // Give each connection its own token, so that threads do not contend for the parent's lock.
        let cancel = self.cancel.child_token();
        self.runtime.spawn(async move {
            match client.register() {
                Ok(stream) => {
                    cancel
                        .run_until_cancelled(Box::pin(serve(
                            stream, &shared, &peer, resumed, freezes, applicant,
                        )))
                        .await;
                }
                Err(error) => {
                    tracing::warn!(target: "controlpath", peer, %error, "set up connection")
                }
            }
        });
        freezer
    }
}
