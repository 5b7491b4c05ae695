//! The SDK against scripted chunkservers and a scripted MDS, in one process.
//!
//! The tests run with production timeouts on tokio's paused clock and an in-memory network. Time
//! passes only when every task waits, so durations are exact, and a sleep proves that nothing was
//! left to do. Only `threads.rs` uses real sockets, real time and the control thread.

mod abandoned;
mod anchor;
mod chunkserver;
mod control_plane;
mod extents;
mod full_pool;
mod incoming;
mod io_errors;
mod lazy;
mod limits;
mod mds;
mod nearby;
mod neighbours;
mod oracle;
mod order;
mod pool_moves;
mod quiesce;
mod routing;
mod sharing;
mod slow_links;
mod threads;
mod timeouts;

use bytes::Bytes;
use chunkserver::Chunkservers;
use mds::FakeMds;
use ogee_client::{BlockDevice, Cluster, ClusterConfig, OpenMode, Volume};
use ogee_common::name::VolumeRef;
use ogee_common::{clock, sim};
use ogee_network::net;
use ogee_test_network::{new_address, use_memory_network};
use ogee_test_support::wait::{until_async, watched};
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

/// Makes this thread use an in-memory network, and run the SDK's control tasks itself.
fn simulate() {
    sim::set_ns(0);
    use_memory_network();
}

/// Listens on an unused address.
async fn listen() -> net::Listener {
    let addr = if sim::running() { new_address() } else { ([127, 0, 0, 1], 0).into() };
    net::listen(addr).await.expect("listen")
}

/// Three chunkservers, one MDS node, and a client.
struct Fixture {
    data: Arc<Chunkservers>,
    mds: Arc<FakeMds>,
    cluster: Cluster,
}

impl Fixture {
    async fn new() -> Self {
        Self::with(|_| ()).await
    }

    async fn with(change: impl FnOnce(&mut ClusterConfig)) -> Self {
        simulate();
        Self::start(change).await
    }

    async fn on_real_sockets() -> Self {
        assert!(!sim::running());
        Self::start(|_| ()).await
    }

    async fn start(change: impl FnOnce(&mut ClusterConfig)) -> Self {
        let data = Chunkservers::start(3).await;
        let mds = FakeMds::start(data.clone(), 1).await;
        let mut config = mds.config();
        change(&mut config);
        let cluster = Cluster::connect(config).await.expect("the MDS answers");
        Self { data, mds, cluster }
    }

    async fn open(&self) -> Volume {
        self.open_as("vol", OpenMode::ReadWrite { steal: false }).await
    }

    async fn open_as(&self, name: &str, mode: OpenMode) -> Volume {
        let name = VolumeRef::parse(name).expect("a valid name");
        Volume::open(&self.cluster, &name, mode).await.expect("the volume opens")
    }

    /// Opens the volume and waits until the MDS has its event stream.
    async fn open_watched(&self) -> Volume {
        let before = self.mds.inner().subscriptions;
        let volume = self.open().await;
        until_async("the event stream", || self.mds.inner().subscriptions > before).await;
        volume
    }
}

/// A pattern that differs in every 512 bytes.
fn pattern(tag: u8, len: usize) -> Bytes {
    let ramp: Vec<u8> = (0..251).cycle().take(251 + 512).collect();
    let sector = |n: usize| &ramp[(usize::from(tag) * 31 + n) % 251..][..512];
    let sectors: Vec<_> = (0..len.div_ceil(512)).map(sector).collect();
    Bytes::from(sectors.concat()).slice(..len)
}

async fn read(volume: &Volume, offset: u64, len: u32) -> Vec<u8> {
    let data = within(volume.read(offset, len)).await.expect("the read succeeds");
    assert_eq!(data.len(), len as usize);
    data.to_vec()
}

async fn write(volume: &Volume, offset: u64, data: Bytes) {
    within(volume.write(offset, data)).await.expect("the write succeeds");
}

/// Awaits a call under the watchdog.
fn within<T>(call: impl Future<Output = T>) -> impl Future<Output = T> {
    watched("a call of the SDK", call)
}

/// Returns once no task can continue without a timer.
async fn run_until_idle() {
    tokio::time::sleep(Duration::from_millis(1)).await;
}

/// The virtual time that `work` takes.
fn time_of(work: impl Future<Output = ()>) -> impl Future<Output = Duration> {
    let work = Box::pin(work);
    async {
        let began = clock::now();
        work.await;
        began.elapsed()
    }
}
