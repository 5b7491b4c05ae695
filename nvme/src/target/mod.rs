//! The NVMe/TCP target. It serves any [`ogee_client::BlockDevice`], and knows nothing of the MDS.
//!
//! `docs/internals/nvme-target.md` has the design, and a map of these modules.

mod admin_queue;
mod authentication;
mod connection;
mod directory;
mod error;
mod io_queue;
mod namespace;
mod resources;
mod subsystem;
mod transport;

pub use resources::TargetStats;
pub use subsystem::{AllowedHost, SizeCheck, SubsystemConfig};

use connection::SharedTarget;
use futures_util::future::BoxFuture;
use ogee_client::{AnyDevice, IoThreads};
use ogee_common::nvme::Nqn;
use ogee_network::accept::next_connection;
use ogee_network::net::{self, HandshakeSource, Listener};
use parking_lot::Mutex;
use resources::Resources;
use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use subsystem::SharedSubsystem;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::runtime::Handle;
use tokio::task::JoinSet;
use transport::ByteStream;

/// The limits of a [`Target`].
#[derive(Debug, Clone)]
pub struct TargetConfig {
    /// The maximum number of IO queues per controller, at least 1. Each queue is a connection.
    pub io_queues: u16,
    /// The maximum number of open sockets. At least 5/8 of them are reserved for hosts that have
    /// been admitted to a subsystem.
    pub connections_max: usize,
}

/// An NVMe/TCP target: a set of subsystems and their discovery controller. Clones share all state.
#[derive(Clone)]
pub struct Target(Arc<SharedTarget>);

impl Target {
    /// A target without subsystems. It refuses discovery until [`Target::enable_discovery`].
    pub fn new(TargetConfig { io_queues, connections_max }: TargetConfig) -> Self {
        let resources = Resources::new(connections_max);
        let directory = Mutex::default();
        Self(Arc::new(SharedTarget { io_queues, resources, directory, changes: Arc::default() }))
    }

    /// Adds a subsystem, or replaces the one of that name. Hosts can connect at once, but find it
    /// inaccessible until [`Subsystem::begin_holding`].
    #[must_use]
    pub fn add(&self, config: SubsystemConfig, size_check: Option<SizeCheck>) -> Subsystem {
        let shared = Arc::new(SharedSubsystem::new(config, size_check, self.0.changes.clone()));
        self.0.directory.lock().insert(&shared);
        Subsystem { target: self.0.clone(), shared }
    }

    /// Lets hosts connect to the discovery controller. Call it once all subsystems are added.
    ///
    /// Hosts treat a discovery log as complete, so a partial log is dangerous. For example,
    /// nvme-stas 2.4.1 disconnects a mounted disk that the log omits, whereas it retries a refused
    /// connection.
    pub fn enable_discovery(&self) {
        self.0.directory.lock().is_complete = true;
    }

    /// Accepts connections for ever, and serves them on `threads` or else on this runtime. Dropping
    /// the future closes them all.
    pub fn serve<'a>(
        &'a self,
        listener: &'a Listener,
        threads: Option<&'a IoThreads>,
    ) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let own = [Handle::current()];
            let runtimes = threads.map_or(&own[..], IoThreads::runtimes);
            let mut connections = JoinSet::new();
            // Assign threads round-robin. A host connects its IO queues one after the other, so
            // this spreads them over the threads.
            for runtime in runtimes.iter().cycle() {
                let connection = next_connection("NVMe", || self.accept(listener, runtime)).await;
                connections.spawn_on(connection, runtime);
                while connections.try_join_next().is_some() {}
            }
        })
    }

    async fn accept(
        &self,
        listener: &Listener,
        runtime: &Handle,
    ) -> io::Result<impl Future<Output = ()> + use<>> {
        let socket = self.0.resources.sockets.clone().acquire_owned().await;
        let accepted = net::accept(listener).await?;
        let peer = accepted.addr().ip();
        let _entered = runtime.enter();
        let connection = self.connection(accepted.into_plain()?, peer);
        Ok(async move {
            connection.await;
            drop(socket);
        })
    }

    /// Serves one connection from `peer` until it closes. Keep polling the future, or drop it.
    pub fn connection(
        &self,
        stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
        peer: IpAddr,
    ) -> BoxFuture<'static, ()> {
        self.boxed_connection(Box::new(stream), peer)
    }

    /// The body of [`Self::connection`]. It is not generic, so that the IO path is compiled once in
    /// this crate rather than in every caller.
    fn boxed_connection(
        &self,
        stream: Box<dyn ByteStream>,
        peer: IpAddr,
    ) -> BoxFuture<'static, ()> {
        let target = self.0.clone();
        let handshake = target.resources.handshakes.begin(HandshakeSource::Address(peer));
        Box::pin(async move { connection::serve(&target, stream, peer, handshake).await })
    }

    /// Waits for subsystems whose [`Subsystem::hosts`] or [`Subsystem::is_serving`] may have
    /// changed since the last call. For one caller at a time. Cancellation-safe.
    pub async fn changed(&self) -> BTreeSet<Nqn> {
        loop {
            let changed = std::mem::take(&mut *self.0.changes.subsystems.lock());
            if !changed.is_empty() {
                return changed;
            }
            self.0.changes.arrived.notified().await;
        }
    }

    /// The counters as of now.
    pub fn stats(&self) -> TargetStats {
        *self.0.resources.stats.lock()
    }
}

/// A subsystem of a [`Target`]. Dropping this removes it, and ends its controllers.
pub struct Subsystem {
    target: Arc<SharedTarget>,
    shared: Arc<SharedSubsystem>,
}

impl Subsystem {
    /// Updates the allowed hosts, the paths, the id range for new controllers and the size, which
    /// can only grow. The other fields must not change. A host that was removed, or whose secrets
    /// have changed, is disconnected.
    pub fn update(&self, config: SubsystemConfig) {
        self.target.directory.lock().update(&self.shared, config);
    }

    /// Ends any ownership period, and serves `device` from now on. Connected hosts get an ANA
    /// event. The ownership period ends by itself when an IO finds the device fenced, closed or
    /// gone.
    pub fn begin_holding(&self, device: AnyDevice) {
        self.shared.state.lock().set_holder(Some(Arc::new(device)));
    }

    /// Makes the subsystem inaccessible, and ends all controllers that may have used the device.
    pub fn end_holding(&self) {
        self.shared.state.lock().set_holder(None);
    }

    /// Whether an ownership period has begun and not ended.
    pub fn is_serving(&self) -> bool {
        self.shared.state.lock().holder.is_some()
    }

    /// The hosts that have an IO queue, in order.
    pub fn hosts(&self) -> Vec<Nqn> {
        self.shared.state.lock().connected_hosts().into_iter().collect()
    }

    /// Waits until the controllers that ended before this call have dropped their commands. The
    /// wait does not depend on hosts or on the device. Writes that were dropped can still be
    /// applied until the device has been flushed.
    pub fn drained(&self) -> BoxFuture<'static, ()> {
        self.shared.state.lock().drained()
    }
}

impl Drop for Subsystem {
    fn drop(&mut self) {
        self.target.directory.lock().remove(&self.shared);
    }
}
