//! Startup, main loop and shutdown of a chunkserver process.
//!
//! Startup order: lock the directory, read the superblock, listen, open the log and metadata,
//! request the disk's identity from the MDS ([`super::disk::identity`]), open every replica, send
//! heartbeats. Shutdown order: stop listening, checkpoint every replica, shut the groups down. A
//! crash at any point needs only a normal restart.

use super::checkpoints::maintenance::{Maintenance, checkpoint, log_free_bytes_min};
use super::clients::data_server::DataServer;
use super::clients::tickets::Withdrawals;
use super::config::ChunkserverConfig;
use super::disk::identity::{Identity as DiskIdentity, Registration, StartOptions};
use super::disk::monitor::DiskMonitor;
use super::disk::older_copy::HighWaterMark;
use super::disk::superblock::Superblock;
use super::disk::used::DiskPlacement;
use super::disk::{ballast_keeping, block_keeping, damage, deleting};
use super::error::{Cause, DaemonError, DaemonErrorKind as Kind, DaemonErrorReason};
use super::heartbeat::control::Control;
use super::heartbeat::load::LoadMeter;
use super::heartbeat::metadata_witness::MetadataWitness;
use super::layers::copying::Copying;
use super::layers::reclaiming;
use super::mds_channel::MdsChannel;
use super::metrics::{self, Metrics};
use super::replicas::copysets::Copysets;
use super::replicas::peers::{PeerAddresses, load_peers};
use super::replicas::repair_worker;
use super::replicas::scrub::{Depth, Scrub};
use crate::store::error::{blocking, with_causes};
use crate::store::{ChunkStore, ChunkStoreError, ChunkStoreErrorKind, StoreTuning, index};
use futures_util::future::BoxFuture;
use ogee_common::id::CopysetId;
use ogee_common::limits::{WAL_CACHE_BYTES, WAL_QUEUE_BYTES_MAX};
use ogee_common::{limits, sim};
use ogee_disk::{Ballast, DataDir, MetaStore};
use ogee_network::accept::next_connection;
use ogee_network::link::serve;
use ogee_network::net::{self, Address, Network, Plane};
use ogee_network::service_manager::notify_ready;
use ogee_proto::data::{Role, use_frame_arena};
use ogee_raft::{
    AddressBook as _, Identity, RaftProcess, RaftTuning, Wal, WalError, WalErrorKind, WalOptions,
};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinSet;

/// Size of a chunkserver's arena for large frames, which must hold what the log caches and queues.
/// Each huge page of the arena is returned to the kernel once it has been unused for two seconds.
const FRAME_ARENA_BYTES: usize = WAL_CACHE_BYTES + WAL_QUEUE_BYTES_MAX;
/// Lower limit of the headroom: the bytes of free data blocks that a chunkserver keeps for
/// overwrites. Within its limits, the headroom is half of the space reserve.
const HEADROOM_BYTES_MIN: u64 = 8 << 20;

/// How often to check that the data directory still exists.
const DIRECTORY_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Runs a chunkserver until `shutdown` completes. Needs a dedicated current-thread runtime. The
/// future is boxed so that it is compiled once here, not in every caller.
pub fn run<'a>(
    config: ChunkserverConfig,
    shutdown: impl Future<Output = ()> + Send + 'a,
) -> BoxFuture<'a, Result<(), DaemonError>> {
    run_process(config, StartOptions::default(), Box::pin(shutdown))
}

/// Like [`run`], with command-line options for this start.
pub fn run_with<'a>(
    config: ChunkserverConfig,
    options: StartOptions,
    shutdown: impl Future<Output = ()> + Send + 'a,
) -> BoxFuture<'a, Result<(), DaemonError>> {
    run_process(config, options, Box::pin(shutdown))
}

fn run_process(
    config: ChunkserverConfig,
    options: StartOptions,
    mut shutdown: BoxFuture<'_, ()>,
) -> BoxFuture<'_, Result<(), DaemonError>> {
    Box::pin(async move {
        let monitor = OnceLock::new();
        let started = tokio::select! {
            started = Process::start(&config, options, &monitor) => started,
            // Startup may wait long for the MDS. Cancelling it is as safe as a crash.
            () = &mut shutdown => return Ok(()),
        };
        let outcome = match started {
            Ok(process) => process.serve(&config.listen, shutdown).await,
            Err(error) => Err(error.with_advice()),
        };
        if let Some(monitor) = monitor.get() {
            monitor.finish(outcome.as_ref().err()).await;
        }
        outcome
    })
}

struct Process {
    path: std::path::PathBuf,
    /// Where it listens.
    addr: SocketAddr,
    listener: net::Listener,
    network: Network,
    server: Arc<DataServer>,
    control: Arc<Control>,
    maintenance: Maintenance,
    wal: Wal,
    ballast: Option<Ballast>,
    metrics: Metrics,
    metrics_addr: Option<SocketAddr>,
}

impl Process {
    /// Starts the chunkserver. Sets `monitor` before touching the disk, so that a failure or hang
    /// during startup can be reported.
    async fn start(
        config: &ChunkserverConfig,
        options: StartOptions,
        monitor: &OnceLock<Arc<DiskMonitor>>,
    ) -> Result<Self, DaemonError> {
        // Allocate the arena before log recovery frees its large buffers. Otherwise the allocator
        // would reuse that memory and have to zero the whole arena.
        use_frame_arena(|| ogee_disk::huge_pages(FRAME_ARENA_BYTES));
        let path = config.data_dir.clone();
        let addr = config.listen.wait_until_local().await;
        let metrics_addr = Address::local_if_any(config.metrics.as_ref()).await;
        let network = Network::new(config.tls.as_ref())
            .and_then(|network| network.serve_as(&config.listen, addr).map(|()| network))
            .map_err(|e| Kind::Certificate.error("read certificates for", &path, e))?
            .with_probes(tokio::runtime::Handle::current());
        // Replace a host name with the resolved address, because the MDS needs the chunkserver's IP
        // address.
        let config = &ChunkserverConfig { listen: addr.into(), ..config.clone() };
        let mds = Arc::new(MdsChannel::new(config.mds.clone(), network.clone()));
        let started = DiskMonitor::start(&path, addr, &mds)
            .map_err(|e| Kind::Disk.error("start the monitor of", &path, e))?;
        let monitor = monitor.get_or_init(|| started);
        let OpenDisk { dir, superblock, listener, registration, witness, meta, wal, ballast } =
            open_and_listen(config, addr, options, mds.clone(), monitor).await?;
        let own = superblock.id.0;
        let cluster = superblock.cluster;
        let addresses = Arc::new(PeerAddresses::default());
        addresses.restore(load_peers(&*meta));
        let high_water_mark = HighWaterMark::load(meta.clone(), wal.clone())
            .map_err(|e| Kind::DataDir.error("read the high-water mark from", &path, e))?;
        let identity = Arc::new(
            DiskIdentity::establish(registration, high_water_mark, addresses.addr(own)).await?,
        );
        DiskPlacement::save(&dir, config);
        let in_raft =
            Identity { process: own, role: Role::Chunkserver, cluster, network: network.clone() };
        let raft = RaftProcess::new(in_raft, wal.clone(), addresses.clone(), RaftTuning::default());
        witness.keep_catalog_in(meta.clone());
        let store = tokio::select! {
            store = open_chunk_store(config, &dir, meta.clone(), &wal) => store?,
            never = identity.send_keepalives() => match never {},
        };
        let copysets =
            Arc::new(Copysets::new(raft.clone(), store.clone(), meta.clone(), path.clone()));
        tokio::select! {
            opened = open_replicas(&copysets, &store, &dir, &path) => opened?,
            never = identity.send_keepalives() => match never {},
        }
        let scrub_of = |depth| Scrub::of_config(depth, config, copysets.clone(), meta.clone());
        let [scrub, compare, verify] = [Depth::Deep, Depth::Light, Depth::Volume].map(scrub_of);
        let server = Arc::new(DataServer {
            own,
            cluster,
            process: raft.clone(),
            copysets: copysets.clone(),
            peers: addresses.clone(),
            sessions: Arc::default(),
            withdrawals: Withdrawals::load(dir.clone(), network.clone()),
        });
        let control = Arc::new(Control {
            own,
            identity,
            capacity_bytes: config.capacity_bytes,
            monitor: monitor.clone(),
            dir,
            mds,
            copysets,
            store,
            addresses,
            witness,
            scrub,
            compare,
            verify,
            copying: Arc::new(Copying::of_config(config)),
            load: LoadMeter::new(wal.clone()),
            wake: Arc::default(),
            reporting: false.into(),
            has_metrics: false.into(),
            space: Arc::default(),
            bad_rows: Arc::default(),
            tombstones: Arc::default(),
            withdrawals: server.withdrawals.clone(),
            sessions: server.sessions.clone(),
            moves: Arc::default(),
            tasks: Default::default(),
        });
        // Measure the free space before serving, because even the first reply to a Raft leader must
        // say whether this disk is full.
        control.refresh_space();
        control.bad_rows.refresh(&control.copysets).await;
        let metrics = Metrics {
            control: control.clone(),
            wal: wal.clone(),
            meta: meta.clone(),
            sessions: server.sessions.clone(),
        };
        let maintenance = Maintenance { control: control.clone(), meta, wal: wal.clone(), raft };
        tracing::info!(chunkserver = %superblock.id, listen = %config.listen, zone = config.zone, "chunkserver serves");
        Ok(Self {
            path,
            addr,
            listener,
            network,
            server,
            control,
            maintenance,
            wal,
            ballast,
            metrics,
            metrics_addr,
        })
    }

    async fn serve(
        self,
        listen: &Address,
        shutdown: impl Future<Output = ()>,
    ) -> Result<(), DaemonError> {
        let control = &self.control;
        let path = &self.path;
        let Control { dir, store, copysets, copying, .. } = &**control;
        let jobs = &copysets.jobs;
        let mut tasks = JoinSet::new();
        tasks.spawn(metrics::serve(self.metrics, self.metrics_addr, self.addr));
        tasks.spawn(control.bad_rows.clone().run(copysets.clone(), control.wake.clone()));
        tasks.spawn(reclaiming::run(copysets.clone(), copying.clone()));
        tasks.spawn(control.space.clone().run(
            dir.clone(),
            store.clone(),
            copysets.clone(),
            copying.clone(),
        ));
        tasks.spawn(control.tombstones.clone().run(copysets.clone()));
        tasks.spawn(control.load.clone().run());
        tasks.spawn(control.clone().run());
        tasks.spawn(block_keeping::run(store.clone(), jobs.clone()));
        if let Some(ballast) = self.ballast {
            tasks.spawn(ballast_keeping::run(
                ballast,
                store.clone(),
                self.wal.clone(),
                jobs.clone(),
            ));
        }
        tasks.spawn(deleting::run(store.clone(), jobs.clone()));
        tasks.spawn(self.maintenance.run());
        tasks.spawn(control.scrub.clone().run());
        tasks.spawn(control.compare.clone().run());
        tasks.spawn(control.verify.clone().run());
        tasks.spawn(repair_worker::run(copysets.clone()));
        tasks.spawn(ogee_jobs::renew_certificate(jobs.clone(), self.network.clone()));
        tasks.spawn(accept_all(self.listener, self.network, self.server));
        let outcome = tokio::select! {
            () = shutdown => Ok(()),
            () = directory_gone(dir) => {
                Err(Kind::Disk.error("continue in", path, DaemonErrorReason::DirectoryGone))
            }
            why = listen.moved_from(self.addr) => Err(Kind::Listen.error("continue in", path, why)),
            why = control.identity.lost() => Err(why),
            why = damage::found(store.damage()) => Err(damage::mark_damaged(dir, path, &why)),
            why = damage::found(store.failure()) => {
                Err(Kind::Disk.error("keep using the disk of", path, &*why))
            }
            why = log_end(self.wal.ended()) => Err(Kind::Disk.error("write log in", path, why)),
            why = control.monitor.watch(store, &self.wal, || copysets.stopped()) => {
                Err(Kind::Disk.error("write to", path, why))
            }
        };
        let outcome = outcome.map_err(DaemonError::with_advice);
        // Report the outcome first, because the shutdown may hang on the disk.
        control.monitor.end(outcome.as_ref().err());
        store.stop_waiting();
        tasks.shutdown().await;
        for hosted in copysets.all() {
            if outcome.is_ok() {
                checkpoint(&hosted).await;
            }
            hosted.group.shutdown().await;
        }
        if let Err(error) = self.wal.close().await {
            tracing::error!(error = &error as &dyn std::error::Error, "close the log");
        }
        outcome
    }
}

/// Opens the chunk store, and reserves the data blocks that the log's entries refer to.
async fn open_chunk_store(
    config: &ChunkserverConfig,
    dir: &DataDir,
    meta: Arc<dyn MetaStore>,
    wal: &Wal,
) -> Result<Arc<ChunkStore>, DaemonError> {
    let path = &config.data_dir;
    let failed = |error: ChunkStoreError| match error.kind() {
        ChunkStoreErrorKind::MetaCorrupt => damage::mark_damaged(dir, path, &with_causes(&error)),
        _ => Kind::DataDir.error("open the data blocks of", path, error),
    };
    let mut references = BTreeMap::new();
    for group in wal.groups() {
        let Ok(copyset) = u32::try_from(group).map(CopysetId) else { continue };
        let checkpoint = index::checkpoint_index(&*meta, copyset).map_err(failed)?;
        match wal.references_after(group, checkpoint).await {
            Ok(found) => drop(references.insert(copyset, found)),
            // The log is corrupt for this replica only, and has marked it as damaged. Continue with
            // the other replicas.
            Err(error) if error.kind() == WalErrorKind::Corrupt => {}
            Err(error) => return Err(Kind::Disk.error("read log in", path, error)),
        }
    }
    let tuning = store_tuning(config, dir);
    let dir = dir.clone();
    blocking(move || ChunkStore::open(dir, meta, tuning, &references)).await.map_err(failed)
}

/// Opens every replica. Marks the disk as damaged if the metadata store is corrupt.
async fn open_replicas(
    copysets: &Arc<Copysets>,
    store: &ChunkStore,
    dir: &DataDir,
    path: &std::path::Path,
) -> Result<(), DaemonError> {
    copysets.open_all().await.map_err(|error| {
        let found = store.damage().borrow().clone();
        found.map_or(error, |why| damage::mark_damaged(dir, path, &why))
    })
}

fn store_tuning(config: &ChunkserverConfig, dir: &DataDir) -> StoreTuning {
    let mib = usize::try_from(config.metadata_cache_mib).expect("32 bits fit");
    let disk_bytes = dir.usage().map_or(u64::MAX, |u| u.total_bytes);
    let space_reserve_bytes =
        config.reserve_bytes.unwrap_or_else(|| limits::space_reserve_bytes(disk_bytes));
    StoreTuning {
        row_cache_bytes: mib << 20,
        headroom_bytes: (space_reserve_bytes / 2)
            .max(HEADROOM_BYTES_MIN)
            .min(StoreTuning::default().headroom_bytes),
        space_reserve_bytes,
        install_bytes_per_second: u64::from(config.rebuild_mib_per_second) << 20,
        bypass_bytes_min: match config.large_write_kib {
            0 => StoreTuning::default().bypass_bytes_min,
            kib => Some(kib.saturating_mul(1024)),
        },
        ..StoreTuning::default()
    }
}

struct OpenDisk {
    dir: DataDir,
    superblock: Superblock,
    listener: net::Listener,
    registration: Registration,
    witness: Arc<MetadataWitness>,
    meta: Arc<dyn MetaStore>,
    wal: Wal,
    /// `None` in a simulation, because the real file system's free space is not deterministic.
    ballast: Option<Ballast>,
}

/// Opens the data directory and its stores, binds the address and prepares the identity
/// registration. Also registers a new disk.
async fn open_and_listen(
    config: &ChunkserverConfig,
    addr: SocketAddr,
    options: StartOptions,
    mds: Arc<MdsChannel>,
    monitor: &DiskMonitor,
) -> Result<OpenDisk, DaemonError> {
    let path = config.data_dir.clone();
    let listen = || async {
        let listener = net::listen(addr).await.map_err(|e| format!("{addr}: {e}"));
        listener.map_err(|why| Kind::Listen.error("listen for the chunkserver of", &path, why))
    };
    let fresh = Superblock::fresh();
    let is_vacant = DataDir::is_vacant(&path);
    let mut listener = None;
    if is_vacant {
        // Do not touch the folder before the MDS agrees, because it may be the mount point of a
        // missing disk.
        listener = Some(listen().await?);
        Registration::new(config, options.clone(), &fresh, mds.clone()).ask_for_new().await?;
    }
    let fail = |verb, error| Kind::DataDir.error(verb, &path, error);
    let dir = DataDir::open(&path).map_err(|e| fail("open data directory", e))?;
    mds.keep_in(dir.clone());
    let mut superblock = Superblock::load_or_create(&dir, &path, fresh)?;
    let ballast = (!sim::running()).then(|| Ballast::open(dir.clone())).transpose();
    let ballast = ballast.map_err(|e| fail("make room in", e))?;
    let listener = match listener {
        Some(listener) => listener,
        None => listen().await?,
    };
    let mut registration = Registration::new(config, options, &superblock, mds);
    let witness =
        MetadataWitness::open(dir.clone()).map_err(|e| fail("read the metadata version in", e))?;
    registration.measure(&dir, witness.seen());
    let is_new = superblock.id.0 == 0;
    if is_new {
        let is_fresh = superblock == fresh;
        let registered = registration.register_new(superblock).await;
        if is_fresh && registered.is_err() {
            Superblock::take_back(&dir);
        }
        superblock = registered?;
    } else {
        require_stores(&dir).map_err(|e| Kind::DataDir.error("use data directory", &path, e))?;
    }
    monitor.opened(superblock.id.0, registration.incarnation(), dir.data_counters().clone());
    // Report readiness to systemd now, because opening the replicas may take long and this host's
    // guests can use other chunkservers meanwhile.
    notify_ready();
    let (meta, wal) = open_stores(&dir, &path).await?;
    if is_new {
        superblock.store(&dir, &path)?;
    }
    Ok(OpenDisk { dir, superblock, listener, registration, witness, meta, wal, ballast })
}

/// Fails if the metadata store or the log is missing.
pub(crate) fn require_stores(dir: &DataDir) -> Result<(), Cause> {
    ogee_disk::require_meta(&dir.path("meta"))?;
    Ok(Wal::require(dir, "wal")?)
}

/// Waits until the data directory or a part of it is deleted, or its disk is removed.
async fn directory_gone(dir: &DataDir) {
    while Superblock::is_in_place(dir) && require_stores(dir).is_ok() {
        tokio::time::sleep(DIRECTORY_POLL_INTERVAL).await;
    }
}

/// Waits until the log stops and returns the cause.
async fn log_end(mut ended: watch::Receiver<Option<WalError>>) -> Cause {
    let why = ended.wait_for(Option::is_some).await.ok().and_then(|why| why.clone());
    why.map_or_else(|| DaemonErrorReason::LogPoisoned.into(), Into::into)
}

async fn accept_all(listener: net::Listener, network: Network, server: Arc<DataServer>) {
    let mut connections = JoinSet::new();
    loop {
        while connections.try_join_next().is_some() {}
        let accepted = next_connection("chunkserver", || async {
            let accepted = net::accept(&listener).await;
            server.copysets.jobs.begin_on("connections", "its port".into()).end(accepted)
        });
        connections.spawn(serve_one(accepted.await, network.clone(), server.clone()));
    }
}

async fn serve_one(accepted: net::Accepted, network: Network, server: Arc<DataServer>) {
    let peer = accepted.addr();
    let mut stream = match network.admit(accepted).await {
        Ok(stream) => stream,
        Err(error) => return net::log_refusal(peer, &error),
    };
    let is_peer = |to: &str| server.peers.all().iter().any(|(_, addr)| addr.to_string() == to);
    let caller = stream.peer();
    let served = match stream.plane().await {
        Ok(Some(Plane::Relay)) => network.serve_relay(stream, is_peer).await,
        _ => serve(stream, server.own, |hello| server.accept(hello, caller)).await,
    };
    if let Err(error) = served {
        tracing::debug!(target: "datapath", %peer, %error, "connection ended");
    }
}

/// Opens the metadata store and the log of the data directory at `path`.
async fn open_stores(dir: &DataDir, path: &Path) -> Result<(Arc<dyn MetaStore>, Wal), DaemonError> {
    let meta_error = |e: Cause| Kind::DataDir.error("open metadata of", path, e);
    let log_error = |e: WalError| Kind::DataDir.error("open write-ahead log of", path, e);
    let meta = damage::open_meta(dir).map_err(meta_error)?;
    let options = WalOptions { free_bytes_min: log_free_bytes_min(), ..WalOptions::default() };
    let wal = Wal::open(dir, "wal", options).await.map_err(log_error)?;
    Ok((meta, wal))
}
