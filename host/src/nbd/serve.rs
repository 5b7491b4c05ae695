//! `ogee nbd serve`: serves volumes and snapshots over NBD, in the foreground.
//!
//! The daemon listens, checks every volume, opens them all, reports `ready` and serves. On SIGINT
//! or SIGTERM it completes the requests in flight, detaches and exits with 0. A second signal exits
//! immediately, still without losing acknowledged writes. Invariant: every opened volume is
//! detached again, even if a later step fails. The exception is the volume of a mapped device, which
//! stays attached for the next server. A migration's destination would take it otherwise.

use crate::error::{HostError, Result, VolumeStep};
use crate::open::{
    close_volume, look_up_incoming, look_up_known, look_up_served, open_deferred, open_same,
};
use crate::served::{ServedRecord, VolumeVersion};
use crate::socket_lock::SocketLock;
use crate::volume_metrics::{self, serve_metrics};
use futures_util::future::LocalBoxFuture;
use ogee_client::{BlockDevice, Cluster, DeferredVolume, OpenMode, SnapshotPosition, Volume};
use ogee_common::id::{LayerId, VolumeId, VolumeSeq};
use ogee_common::name::{VolumePath, VolumeRef};
use ogee_metrics::{MetricSource, MetricsServer, Page};
use ogee_nbd::limits::NBD_CHANGED_CONTEXTS_MAX;
use ogee_nbd::{
    CommandKind, CommandTotals, Export, ListenOn, NbdConfig, NbdListening, NbdStats, NbdTls, Stage,
    TlsMode,
};
use ogee_os::error::ErrorKind;
use ogee_os::logging;
use ogee_os::signals::StopSignals;
use ogee_proto::mds::{ListSnapshotsRequest, Snapshot};
use ogee_proto::net::{ClientProof, ServerTls};
use serde::Serialize;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::num::NonZeroU64;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

/// What the daemon needs from the program that runs it.
pub trait NbdLauncher {
    /// Connects to the cluster as this client.
    fn connect(&self, client: Option<NonZeroU64>) -> Result<Cluster>;

    /// Reports that the exports are served. An error stops the daemon.
    fn ready(&self, ready: &NbdReadyView) -> Result<()>;

    /// Tells the supervisor of a mapping that its volume has a new size.
    fn resized(&self, size_bytes: u64);
}

/// Options of `ogee nbd serve`.
#[derive(Debug, Clone)]
pub struct NbdServeConfig {
    /// What to export.
    pub volumes: Vec<VolumeRef>,
    /// The id of the single volume, which may have been renamed.
    pub number: Option<u64>,
    /// The client of the single volume is a kernel device, whose caches outlive this server. Refuse
    /// the volume if it has changed since the last server on the socket.
    pub mapped: bool,
    /// A UNIX socket to serve. Without this and `listen`, the sockets come from systemd.
    pub socket: Option<PathBuf>,
    /// Permission bits of the UNIX socket.
    pub socket_mode: Option<u32>,
    /// Group id of the UNIX socket.
    pub socket_group: Option<u32>,
    /// A TCP address to serve.
    pub listen: Option<SocketAddr>,
    /// Whether writes are refused.
    pub read_only: bool,
    /// Whether to take a volume from the client that has it attached.
    pub steal: bool,
    /// Whether a guest will migrate here; see [`DeferredVolume`].
    pub incoming: bool,
    /// See [`NbdConfig::close_on_growth`].
    pub close_on_growth: bool,
    /// Threads that serve; `None` for the default of [`NbdConfig`].
    pub threads: Option<usize>,
    /// Maximum concurrent connections.
    pub connections: usize,
    /// Without this, traffic is unencrypted.
    pub tls: Option<TlsOptions>,
    /// Where to answer `GET /metrics`.
    pub metrics: Option<SocketAddr>,
}

impl NbdServeConfig {
    fn names(&self) -> Vec<String> {
        self.volumes.iter().map(ToString::to_string).collect()
    }

    fn endpoints(&self) -> Vec<ListenOn> {
        let unix = self.socket.clone().map(|path| ListenOn::Unix {
            path,
            mode: self.socket_mode,
            group: self.socket_group,
        });
        let endpoints: Vec<_> = unix.into_iter().chain(self.listen.map(ListenOn::Tcp)).collect();
        if endpoints.is_empty() { vec![ListenOn::Inherited] } else { endpoints }
    }

    /// Locks the UNIX socket. If this process is killed, a successor with the same socket and
    /// volumes attaches immediately as the same client.
    fn lock_socket(&self) -> Result<Option<SocketLock>> {
        self.socket
            .as_ref()
            .map(|socket| SocketLock::take(socket, &self.names().join(" ")))
            .transpose()
    }

    /// What the mapped device knows of its volume. The file exists as long as the mapping.
    fn record(&self) -> Option<ServedRecord> {
        self.socket.as_deref().filter(|_| self.mapped).map(ServedRecord::beside)
    }

    fn mode(&self, volume: &VolumeRef) -> OpenMode {
        if self.read_only || volume.snapshot.is_some() {
            OpenMode::ReadOnly
        } else {
            OpenMode::ReadWrite { steal: false }
        }
    }
}

/// An export that is served.
#[derive(Debug, Serialize)]
pub struct ReadyExport {
    /// Its name.
    pub name: String,
    /// The volume's permanent id.
    #[serde(skip_serializing_if = "Option::is_none")]
    volume_id: Option<u64>,
    /// Its size.
    pub size_bytes: u64,
    /// Whether writes are refused.
    pub read_only: bool,
    /// One URI per listener.
    pub uris: Vec<String>,
    /// NBD metadata contexts for the changes since each snapshot.
    contexts: Vec<String>,
}

/// What the daemon serves, and where. The supervisor of a mapping reads this as JSON.
#[derive(Debug, Serialize)]
pub struct NbdReadyView {
    ready: bool,
    socket: Option<PathBuf>,
    /// TCP addresses with their ports.
    listen: Vec<SocketAddr>,
    /// The exports, in the order of the configuration.
    pub exports: Vec<ReadyExport>,
    /// Where `/metrics` is.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub metrics: Option<SocketAddr>,
}

/// The URI of an export (NBD's doc/uri.md). Names need no quoting in a path; a socket's path may.
fn uris(name: &str, schemes: Schemes, socket: Option<&Path>, listen: &[SocketAddr]) -> Vec<String> {
    let unix = socket.map(|path| {
        let plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-._~/".contains(&byte);
        let bytes = std::os::unix::ffi::OsStrExt::as_bytes(path.as_os_str()).iter();
        let quoted = |byte: &u8| {
            if plain(*byte) { char::from(*byte).to_string() } else { format!("%{byte:02X}") }
        };
        format!("{}:///{name}?socket={}", schemes.unix, bytes.map(quoted).collect::<String>())
    });
    let tcp = listen.iter().map(|addr| format!("{}://{addr}/{name}", schemes.tcp));
    unix.into_iter().chain(tcp).collect()
}

/// The URI of the only export on a UNIX socket without TLS.
pub fn socket_uri(socket: &Path) -> String {
    uris("", schemes(None), Some(socket), &[]).concat()
}

/// Serves until a signal, and detaches the volumes.
pub fn run<'a>(
    launcher: &'a dyn NbdLauncher,
    config: &'a NbdServeConfig,
) -> LocalBoxFuture<'a, Result<()>> {
    Box::pin(serve(launcher, config))
}

async fn serve(launcher: &dyn NbdLauncher, config: &NbdServeConfig) -> Result<()> {
    let mut signals = StopSignals::listen()?;
    let tls = config.tls.as_ref().map(TlsOptions::load).transpose()?;
    let mut socket_lock = config.lock_socket()?;
    let mut volumes = vec![];
    let opened = open_all(launcher, config, tls, socket_lock.as_mut(), &mut volumes).await;
    let was_opened = opened.is_ok();
    let served = match opened {
        Ok((listeners, exports)) => {
            serve_open(launcher, config, exports, listeners, &mut signals).await
        }
        Err(error) => Err(error),
    };
    if was_opened && config.record().is_some_and(|record| !matches!(record.read(), Ok(None))) {
        return served;
    }
    let closed = tokio::select! {
        closed = close_all(&volumes) => closed,
        () = signals.wait() => Err(HostError::SecondSignal { effect: "the volumes stay attached" }),
    };
    match socket_lock {
        // An unanswered attach may have been granted. The next server must know it as its own.
        Some(_) if !was_opened && config.number.is_some() => {}
        Some(socket_lock) if !was_opened => socket_lock.not_attached(),
        Some(socket_lock) if closed.is_ok() => socket_lock.released(),
        _ => {}
    }
    served?;
    closed
}

/// The NBD and metrics listeners. They are opened before any volume is attached.
struct NbdListeners {
    listening: NbdListening,
    metrics: Option<MetricsServer>,
    figures: Arc<ExportMetrics>,
}

impl NbdListeners {
    fn open(config: &NbdServeConfig, names: &[&str], tls: Option<NbdTls>) -> Result<Self> {
        let mut server = NbdConfig::new(config.endpoints());
        server.connections_max = config.connections;
        server.threads = config.threads.unwrap_or(server.threads);
        server.tls = tls;
        server.close_on_growth = config.close_on_growth;
        let listening = NbdListening::open(names, server)?;
        let figures =
            Arc::new(ExportMetrics { stats: listening.stats(), volumes: OnceLock::new() });
        let metrics =
            config.metrics.map(|addr| serve_metrics(addr, figures.clone())).transpose()?;
        Ok(Self { listening, metrics, figures })
    }
}

/// A volume that has been checked but not yet attached.
struct CheckedVolume<'a> {
    name: &'a VolumeRef,
    volume_id: VolumeId,
    version: VolumeVersion,
    /// Whether opening the volume takes it from another client.
    takes: bool,
    snapshots: Vec<Snapshot>,
}

/// Opens the sockets, checks every volume, and attaches last: `--steal` must not take a volume from
/// a client and then fail. `volumes` collects the attached volumes, even on error.
async fn open_all(
    launcher: &dyn NbdLauncher,
    config: &NbdServeConfig,
    tls: Option<NbdTls>,
    socket_lock: Option<&mut SocketLock>,
    volumes: &mut Vec<DeferredVolume>,
) -> Result<(NbdListeners, Vec<Export<DeferredVolume>>)> {
    let names = config.names();
    let listeners =
        NbdListeners::open(config, &names.iter().map(String::as_str).collect::<Vec<_>>(), tls)?;
    let client = socket_lock.as_ref().and_then(|socket_lock| NonZeroU64::new(socket_lock.client()));
    let cluster = launcher.connect(client)?;
    let before = socket_lock.as_ref().and_then(|socket_lock| socket_lock.served_before());
    let mut looked = vec![];
    for name in &config.volumes {
        looked.push(look(&cluster, config, name, before).await?);
    }
    if let (Some(socket_lock), [only]) = (socket_lock, &looked[..]) {
        socket_lock.identify_nameless(only.volume_id)?;
    }
    let record = config.record();
    let last = record.as_ref().map_or(Ok(None), ServedRecord::read)?;
    let mut opened = match (last, &looked[..]) {
        _ if config.incoming => {
            for checked in &looked {
                let stats = listeners.listening.stats();
                volumes.push(expect(&cluster, config, checked, last, stats).await?);
            }
            volumes.iter().cloned().enumerate().collect()
        }
        (Some(last), [only]) => {
            vec![(0, reattach(&cluster, config, only, last, volumes).await?.into())]
        }
        _ => attach_all(&cluster, config, &looked, volumes).await?,
    };
    if let (Some(record), [only]) = (record, &volumes[..])
        && !config.incoming
    {
        record.write(VolumeVersion::attached(&only.current()))?;
    }
    opened.sort_by_key(|(index, _)| *index);
    listeners
        .figures
        .volumes
        .get_or_init(|| opened.iter().map(|(_, volume)| volume.clone()).collect());
    let export = |(index, volume): (usize, DeferredVolume)| Export {
        name: names[index].clone(),
        description: format!("Ogee {} {}", names[index], volume.info().serial),
        changed_since: changed_since(&volume.current(), &looked[index].snapshots),
        device: volume,
    };
    Ok((listeners, opened.into_iter().map(export).collect()))
}

/// Opens the volume of a guest that migrates here. The record of a mapping names its source.
async fn expect(
    cluster: &Cluster,
    config: &NbdServeConfig,
    checked: &CheckedVolume<'_>,
    last: Option<VolumeVersion>,
    stats: NbdStats,
) -> Result<DeferredVolume> {
    let CheckedVolume { name, volume_id, version, .. } = *checked;
    if name.snapshot.is_some() {
        return Err(HostError::IncomingSnapshotExport { name: name.clone() });
    }
    let source = match last {
        Some(last) => last.epoch,
        None => DeferredVolume::find_source(cluster, volume_id)
            .await
            .map_err(|e| HostError::mds(VolumeStep::Open, name, e))?,
    };
    if let (Some(record), None) = (config.record(), last) {
        record.write(VolumeVersion { epoch: source, ..version })?;
    }
    let has_client = move || stats.now().connections_open > 0;
    match open_deferred(cluster, name, volume_id, source, has_client).await {
        Err(error) if error.kind() == ErrorKind::Conflict && last.is_some() => {
            Err(outdated_device(config, name))
        }
        opened => opened,
    }
}

fn outdated_device(config: &NbdServeConfig, name: &VolumeRef) -> HostError {
    if let Some(record) = config.record() {
        // Only `ogee nbd ls` reads the marker, and the next server tries again.
        let _ = std::fs::write(record.marker, "");
    }
    HostError::OutdatedDevice { name: name.clone() }
}

/// Attaches the volume of a mapped device, unless it has changed since it was `last` served.
async fn reattach(
    cluster: &Cluster,
    config: &NbdServeConfig,
    checked: &CheckedVolume<'_>,
    last: VolumeVersion,
    volumes: &mut Vec<DeferredVolume>,
) -> Result<Volume> {
    let CheckedVolume { name, volume_id, version, .. } = *checked;
    let changed = || outdated_device(config, name);
    let mode = match config.mode(name) {
        OpenMode::ReadOnly => OpenMode::ReadOnly,
        _ if version.layer != last.layer => return Err(changed()),
        // The last server may have died before it recorded its attach.
        _ if last.is_outdated_by(version) => OpenMode::Resume,
        _ => OpenMode::ReadWrite { steal: false },
    };
    let volume = match open_same(cluster, name, mode, volume_id).await {
        Err(error) if error.kind() == ErrorKind::Conflict => return Err(changed()),
        opened => opened?,
    };
    volumes.push(volume.clone().into());
    if volume.attach_info().layer == last.layer { Ok(volume) } else { Err(changed()) }
}

/// Attaches the volumes and returns each with its index in `looked`. Steals at most one volume from
/// a running client, and does so last: if a later attach failed, that client would have lost its
/// disk for nothing.
async fn attach_all(
    cluster: &Cluster,
    config: &NbdServeConfig,
    looked: &[CheckedVolume<'_>],
    volumes: &mut Vec<DeferredVolume>,
) -> Result<Vec<(usize, DeferredVolume)>> {
    let one_is_attached = looked.iter().filter(|one| one.takes).count() == 1;
    let mut opened = vec![];
    let mut in_use = vec![];
    let mut free_first: Vec<_> = looked.iter().enumerate().collect();
    free_first.sort_by_key(|(_, one)| one.takes);
    for (index, CheckedVolume { name, volume_id, takes, .. }) in free_first {
        if config.steal && *takes && one_is_attached {
            in_use.push(index);
            continue;
        }
        // This also succeeds for a volume attached by a dead client.
        match open_same(cluster, name, config.mode(name), *volume_id).await {
            Ok(volume) => {
                volumes.push(volume.clone().into());
                opened.push((index, volume.into()));
            }
            Err(error) if config.steal && error.kind() == ErrorKind::Conflict => in_use.push(index),
            Err(error) => return Err(error),
        }
    }
    if let [first, second, ..] = in_use[..] {
        return Err(HostError::StealsSeveral {
            first: looked[first].name.clone(),
            second: looked[second].name.clone(),
        });
    }
    if let Some(index) = in_use.pop() {
        let CheckedVolume { name, volume_id, .. } = looked[index];
        let volume =
            open_same(cluster, name, OpenMode::ReadWrite { steal: true }, volume_id).await?;
        volumes.push(volume.clone().into());
        opened.push((index, volume.into()));
    }
    Ok(opened)
}

/// Checks that a volume exists and that this process can serve it, without attaching.
async fn look<'a>(
    cluster: &Cluster,
    config: &NbdServeConfig,
    name: &'a VolumeRef,
    before: Option<VolumeId>,
) -> Result<CheckedVolume<'a>> {
    let found = match config.number {
        Some(number) => look_up_known(cluster, name, VolumeId(number)).await?,
        None => look_up_served(cluster, name, before).await?,
    };
    let path = found.path.clone();
    let writes = config.mode(name) != OpenMode::ReadOnly;
    if writes && let Ok(path) = VolumePath::parse(&path) {
        // For a lazily restored volume, also check that its backup is readable.
        look_up_incoming(cluster, &VolumeRef { path, snapshot: None }, None).await?;
    }
    let list = cluster.mds().list_snapshots(ListSnapshotsRequest { path: path.clone() }).await;
    let snapshots =
        list.map_err(|e| HostError::ListSnapshots { path, error: Box::new(e) })?.snapshots;
    if let Some(wanted) = &name.snapshot
        && !snapshots.iter().any(|snapshot| {
            snapshot.name == *wanted || ogee_common::name::id_text(snapshot.id) == *wanted
        })
    {
        return Err(HostError::NoSuchSnapshot { name: name.clone() });
    }
    let volume_id = VolumeId(found.id);
    let takes = found.attached && writes;
    Ok(CheckedVolume { name, volume_id, version: VolumeVersion::found(&found), takes, snapshots })
}

/// Closes all volumes, even after a failure, and returns the first error.
async fn close_all(volumes: &[DeferredVolume]) -> Result<()> {
    let mut result = Ok(());
    for volume in volumes {
        if let Some(volume) = volume.stop_waiting().await {
            result = result.and(close_volume(&volume).await);
        }
    }
    result
}

/// The snapshots that the export can be compared with, newest first, with their context names.
fn changed_since(volume: &Volume, snapshots: &[Snapshot]) -> Vec<(String, SnapshotPosition)> {
    let mut list: Vec<&Snapshot> = snapshots.iter().collect();
    list.sort_by_key(|snapshot| std::cmp::Reverse((snapshot.layer, snapshot.seq)));
    let served = volume.attach_info().name.snapshot.as_deref();
    let others = list.into_iter().filter(|s| s.ready && Some(s.name.as_str()) != served);
    let position_of =
        |s: &Snapshot| SnapshotPosition { layer: LayerId(s.layer), seq: VolumeSeq(s.seq) };
    let positions = others.map(|s| (format!("ogee:changed:{}", s.name), position_of(s)));
    positions.filter(|(_, at)| volume.can_compare(*at)).take(NBD_CHANGED_CONTEXTS_MAX).collect()
}

/// Serves until a signal.
async fn serve_open(
    launcher: &dyn NbdLauncher,
    config: &NbdServeConfig,
    exports: Vec<Export<DeferredVolume>>,
    listeners: NbdListeners,
    signals: &mut StopSignals,
) -> Result<()> {
    let NbdListeners { listening, metrics, figures } = listeners;
    let server = listening.serve(exports.clone())?;
    let at = metrics.as_ref().map(MetricsServer::addr);
    launcher.ready(&ready_view(config, &exports, &server.tcp_addrs(), at, &figures.volumes()))?;
    let sizes = exports[0].device.resized();
    drop(exports);
    // Switch to daemon logging only now, so that a startup error is a single line.
    logging::start_for_daemon();
    warn_of_open_addresses(config.tls.as_ref(), &server.tcp_addrs());
    let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
    let running = server.run(async {
        // A dropped sender also stops the server.
        let _ = stopped.await;
    });
    let mut running = std::pin::pin!(running);
    tokio::select! {
        ended = &mut running => return ended.map_err(HostError::from),
        never = report_sizes(launcher, sizes), if config.mapped => match never {},
        () = signals.wait() => {}
    }
    let _ = stop.send(());
    tokio::select! {
        ended = &mut running => ended.map_err(HostError::from),
        () = signals.wait() => {
            Err(HostError::SecondSignal { effect: "requests in flight are left unanswered" })
        }
    }
}

async fn report_sizes(
    launcher: &dyn NbdLauncher,
    mut sizes: tokio::sync::watch::Receiver<u64>,
) -> Infallible {
    while sizes.changed().await.is_ok() {
        launcher.resized(*sizes.borrow_and_update());
    }
    std::future::pending().await
}

fn ready_view(
    config: &NbdServeConfig,
    exports: &[Export<DeferredVolume>],
    listen: &[SocketAddr],
    metrics: Option<SocketAddr>,
    volumes: &[Volume],
) -> NbdReadyView {
    // Clients may have a different working directory.
    let absolute = |path: &PathBuf| std::path::absolute(path).unwrap_or_else(|_| path.clone());
    let socket = config.socket.as_ref().map(absolute);
    let export = |(index, export): (usize, &Export<DeferredVolume>)| {
        let name = export.name.clone();
        let info = export.device.info();
        let uris = uris(&name, schemes(config.tls.as_ref()), socket.as_deref(), listen);
        let contexts = export.changed_since.iter().map(|(name, _)| name.clone()).collect();
        let volume_id = volumes.get(index).map(|volume| volume.attach_info().volume.0);
        let size_bytes = info.size_bytes;
        let read_only = info.read_only;
        ReadyExport { name, volume_id, size_bytes, read_only, uris, contexts }
    };
    let exports = exports.iter().enumerate().map(export).collect();
    NbdReadyView { ready: true, socket: socket.clone(), listen: listen.to_vec(), exports, metrics }
}

/// The metrics of `ogee nbd serve`: connections, requests and volume statistics.
///
/// Invariant: a scrape only reads counters and never touches the IO path. The NBD counters have no
/// export or client labels.
#[derive(Debug)]
struct ExportMetrics {
    stats: NbdStats,
    /// Set after the metrics address is bound. Binding comes first, so that a daemon never steals a
    /// volume and then exits because the address is in use.
    volumes: OnceLock<Vec<DeferredVolume>>,
}

impl ExportMetrics {
    fn volumes(&self) -> Vec<Volume> {
        self.volumes.get().into_iter().flatten().map(DeferredVolume::current).collect()
    }
}

impl MetricSource for ExportMetrics {
    fn fill(&self, page: &mut Page<'_>) -> std::fmt::Result {
        let now = self.stats.now();
        page.counter("nbd_connections", "Accepted connections", now.connections)?;
        let open = "Open connections";
        page.gauge("nbd_connections_open", open, now.connections_open)?;
        let refused = "Connections refused at the connection limit";
        page.counter("nbd_connections_refused", refused, now.connections_refused)?;
        page.counter("nbd_tls_connections", "Connections that started TLS", now.tls_connections)?;
        let failed = Stage::ALL.iter().map(|stage| (stage.name(), now.failed(*stage)));
        let ended = "Connections that ended in an error";
        page.counters("nbd_connections_failed", ended, "stage", failed)?;
        let of = |value: fn(&CommandTotals) -> u64| {
            CommandKind::ALL.iter().map(move |kind| (kind.name(), value(&now.of(*kind))))
        };
        let requests = "Completed requests, including failed ones";
        page.counters("nbd_requests", requests, "command", of(|c| c.requests))?;
        let errors = "Requests answered with an error";
        page.counters("nbd_request_errors", errors, "command", of(|c| c.errors))?;
        let bytes = "Bytes covered by successful requests";
        page.counters("nbd_request_bytes", bytes, "command", of(|c| c.bytes))?;
        let time = "Total time from accepting requests until their replies were ready";
        page.counters("nbd_request_microseconds", time, "command", of(|c| c.microseconds))?;
        page.gauge("nbd_requests_in_flight", "Requests in flight", now.in_flight)?;
        volume_metrics::fill(&self.volumes(), page)
    }
}

/// TLS options of `ogee nbd serve`.
///
/// These are server certificates (`ogee tls server`), separate from the client certificates for the
/// cluster (`--tls-dir`). With them, every client must by default use TLS and present a
/// certificate. Without them traffic is unencrypted, and the log warns if other hosts can connect.
#[derive(Debug, Clone)]
pub struct TlsOptions {
    /// The folder with ca.pem, cert.pem and key.pem.
    pub dir: PathBuf,
    /// Which clients must use TLS.
    pub mode: TlsMode,
    /// Whether clients without a certificate are accepted.
    pub anonymous: bool,
}

/// URI schemes of an export.
#[derive(Debug, Clone, Copy)]
struct Schemes {
    /// On the UNIX socket.
    unix: &'static str,
    /// On TCP.
    tcp: &'static str,
}

impl TlsOptions {
    /// Loads and validates the certificates.
    fn load(&self) -> Result<NbdTls> {
        let proof = if self.anonymous { ClientProof::Nothing } else { ClientProof::Certificate };
        let certificates = ServerTls::load(&self.dir, proof).map_err(HostError::NbdTls)?;
        Ok(NbdTls { certificates: Arc::new(certificates), mode: self.mode })
    }
}

/// The URI schemes that clients must use.
fn schemes(tls: Option<&TlsOptions>) -> Schemes {
    match tls.map(|tls| tls.mode) {
        Some(TlsMode::Required) => Schemes { unix: "nbds+unix", tcp: "nbds" },
        Some(TlsMode::RequiredOnTcp) => Schemes { unix: "nbd+unix", tcp: "nbds" },
        Some(TlsMode::Allowed) | None => Schemes { unix: "nbd+unix", tcp: "nbd" },
    }
}

/// Logs a warning for each address that gives other hosts unauthenticated access.
fn warn_of_open_addresses(tls: Option<&TlsOptions>, listen: &[SocketAddr]) {
    let what = match tls {
        None => "TLS is off",
        Some(TlsOptions { mode: TlsMode::Allowed, .. }) => "TLS is not required",
        Some(TlsOptions { anonymous: true, .. }) => "no client certificate is required",
        Some(_) => return,
    };
    for addr in listen.iter().filter(|addr| !addr.ip().to_canonical().is_loopback()) {
        tracing::warn!(target: "controlpath", %addr, "anyone who reaches this address can read and write: {what}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn uris_are_what_clients_take() {
        let listen = ["127.0.0.1:10809".parse().unwrap(), "[::1]:1".parse().unwrap()];
        let clear = Schemes { unix: "nbd+unix", tcp: "nbd" };
        assert_eq!(
            uris("team/db@v1", clear, Some(Path::new("/run/o&gee/s")), &listen),
            [
                "nbd+unix:///team/db@v1?socket=/run/o%26gee/s",
                "nbd://127.0.0.1:10809/team/db@v1",
                "nbd://[::1]:1/team/db@v1"
            ]
        );
    }
}
