//! `ogee daemon nbd`: the host's daemon with the exports of its command line, which share a server.
//!
//! It listens, checks every volume, attaches them all, reports `ready` and serves. On SIGINT or
//! SIGTERM it completes the requests in flight and exits with 0. A second signal exits immediately,
//! still without losing acknowledged writes. Invariant: the volumes stay attached while a client or
//! a mapped device waits for the next server. Otherwise they are detached, even if a step fails.

use crate::daemon::attachment::{Attachment, AttachmentEnd};
use crate::daemon::dedicated::{SocketFiles, WantedVolumes};
use crate::daemon::holder::OpenRequest;
use crate::daemon::operations::{Daemon, DaemonMode};
use crate::daemon::running::SocketStats;
use crate::daemon::spec::{Protocol, Spec};
use crate::error::{HostError, Result};
use crate::served::{ServedRecord, VolumeVersion};
use crate::socket_lock::SocketLock;
use crate::volume_metrics::serve_metrics;
use futures_util::future::{LocalBoxFuture, join_all};
use ogee_client::{BlockDevice, Cluster, GuestDisk};
use ogee_common::name::VolumeRef;
use ogee_common::owner::{DiskId, Owner};
use ogee_metrics::MetricsServer;
use ogee_nbd::{Export, ListenOn, NbdConfig, NbdListening, NbdTls, TlsMode};
use ogee_network::net::{ClientProof, ServerTls};
use ogee_os::logging;
use ogee_os::signals::StopSignals;
use serde::Serialize;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::num::NonZeroU64;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// What the daemon needs from the program that runs it.
pub trait NbdLauncher {
    /// Connects to the cluster as this client.
    fn connect(&self, client: Option<NonZeroU64>) -> Result<Cluster>;

    /// Reports that the exports are served. An error stops the daemon.
    fn ready(&self, ready: &NbdReadyView) -> Result<()>;

    /// Tells the supervisor of a mapping that its volume has a new size.
    fn resized(&self, size_bytes: u64);
}

/// Options of `ogee daemon nbd`.
#[derive(Debug, Clone)]
pub struct NbdServeConfig {
    /// What to export.
    pub volumes: Vec<VolumeRef>,
    /// The owner that the volumes are attached for; `None` for a tool.
    pub owner: Option<Owner>,
    /// A folder of disk pins, which record the disks that the names first referred to, even across
    /// reboots.
    pub pin_dir: Option<PathBuf>,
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
    /// Whether a guest will migrate here; see [`GuestDisk`].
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

    fn listen(&self, tls: Option<NbdTls>, files: &SocketFiles) -> Result<NbdListening> {
        let mut server = NbdConfig::new(self.endpoints());
        server.connections_max = self.connections;
        server.threads = self.threads.unwrap_or(server.threads);
        server.tls = tls;
        server.close_on_growth = self.close_on_growth;
        server.observer = Some(files.users.clone());
        let names = self.names();
        Ok(NbdListening::open(&names.iter().map(String::as_str).collect::<Vec<_>>(), server)?)
    }

    /// What the mapped device knows of its volume. The file exists as long as the mapping.
    fn record(&self) -> Option<ServedRecord> {
        self.socket.as_deref().filter(|_| self.mapped).map(ServedRecord::beside)
    }

    fn wanted(&self) -> WantedVolumes<'_> {
        let spec = |name: &VolumeRef| Spec {
            protocol: Protocol::Nbd,
            read_only: self.read_only || name.snapshot.is_some(),
            incoming: self.incoming,
            // An export has no socket of its own, so its name serves as the key in the attachment
            // table.
            ..Spec::named(name, name.to_string().into())
        };
        let specs = self.volumes.iter().map(spec).collect();
        WantedVolumes { specs, steal: self.steal, pin_dir: self.pin_dir.as_deref() }
    }
}

/// An export that is served.
#[derive(Debug, Serialize)]
pub struct ReadyExport {
    /// Its name.
    pub name: String,
    /// The volume's permanent id.
    volume_id: u64,
    disk: DiskId,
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
pub(super) fn uris(
    name: &str,
    schemes: Schemes,
    socket: Option<&Path>,
    listen: &[SocketAddr],
) -> Vec<String> {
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

/// Serves until a signal.
pub fn run<'a>(
    launcher: &'a dyn NbdLauncher,
    config: &'a NbdServeConfig,
) -> LocalBoxFuture<'a, Result<()>> {
    Box::pin(serve(launcher, config))
}

async fn serve(launcher: &dyn NbdLauncher, config: &NbdServeConfig) -> Result<()> {
    let mut signals = StopSignals::listen()?;
    let tls = config.tls.as_ref().map(TlsOptions::load).transpose()?;
    let files = match &config.socket {
        Some(socket) => SocketFiles::open(socket, SocketLock::take(socket)?, config.record())?,
        None => SocketFiles::default(),
    };
    // The attach comes last: `--steal` must not take a volume from a client and then fail.
    let prepare = async {
        let listening = config.listen(tls, &files)?;
        let cluster = launcher.connect(files.client())?;
        let chosen = files.choose(&cluster, &config.wanted()).await?;
        let (daemon, attachments) = files.daemon(DaemonMode::Exports, cluster, chosen)?;
        let metrics = config.metrics.map(|addr| serve_metrics(addr, daemon.clone())).transpose()?;
        let open = BTreeMap::new();
        let exports = Exports { config, files: &files, daemon, attachments, open, metrics };
        Ok::<_, HostError>((listening, exports))
    };
    let (listening, mut exports) = prepare.await.inspect_err(|_| files.not_started())?;
    let had_device = files.users.are_expected(None);
    let stats = listening.stats();
    let served = match exports.attach_all().await {
        Ok(()) => exports.serve(launcher, listening, &mut signals).await,
        Err(error) => Err(exports.with_advice(error)),
    };
    // Forget the record if no device ever connected. An interrupted `ogee volume map` leaves no
    // device, so no `unmap` would ever release the volume.
    if let Some(record) = config.record().filter(|_| !had_device && stats.now().connections == 0) {
        record.forget()?;
    }
    let closed = tokio::select! {
        closed = exports.close_all() => closed,
        () = signals.wait() => Err(HostError::SecondSignal { effect: "the volumes stay attached" }),
    };
    served.and(closed)
}

struct Exports<'a> {
    config: &'a NbdServeConfig,
    files: &'a SocketFiles,
    daemon: Arc<Daemon>,
    attachments: Vec<Arc<Attachment>>,
    /// By position in `attachments`.
    open: BTreeMap<usize, Export<GuestDisk>>,
    metrics: Option<MetricsServer>,
}

impl Exports<'_> {
    /// Attaches all volumes. Steals at most one volume from a running client, and does so last: if
    /// a later attach failed, that client would have lost its disk for nothing.
    async fn attach_all(&mut self) -> Result<()> {
        let mut free = vec![];
        let mut in_use = vec![];
        for (index, one) in self.attachments.iter().enumerate() {
            let takes = one.find(&self.daemon.context).await?.attached && !one.spec.read_only;
            if takes { &mut in_use } else { &mut free }.push(index);
        }
        if in_use.len() > 1 {
            // Try them all without stealing first, because their clients may be dead.
            free.append(&mut in_use);
        }
        for index in free {
            match self.attach(index, false).await {
                Err(HostError::AttachedElsewhere { .. }) if self.config.steal => in_use.push(index),
                attached => attached?,
            }
        }
        match in_use[..] {
            [] => Ok(()),
            [only] => self.attach(only, self.config.steal).await,
            [first, second, ..] => Err(HostError::StealsSeveral {
                first: self.attachments[first].name(),
                second: self.attachments[second].name(),
            }),
        }
    }

    async fn attach(&mut self, index: usize, steal: bool) -> Result<()> {
        let attachment = &self.attachments[index];
        let record = self.config.record();
        let device = record.as_ref().map_or(Ok(None), ServedRecord::read)?;
        let request =
            OpenRequest { steal, owner: self.config.owner.clone(), boot: None, migrations: 0 };
        // The server of an existing device may only resume its holder, never attach anew.
        let request = device.is_none().then_some(&request);
        let export = attachment.export(&self.daemon.context, request).await?;
        let now = VolumeVersion::attached(export.device.first_attach().attach_info());
        self.open.insert(index, Export { name: attachment.spec.volume.clone(), ..export });
        if device.is_some_and(|known| known.lineage != now.lineage) {
            return Err(HostError::ChangedSinceServed { name: attachment.name() });
        }
        let Some(record) = record else { return Ok(()) };
        // We have the volume, so a marker from an earlier server no longer applies.
        record.remove_marker()?;
        record.write(now)
    }

    fn with_advice(&self, error: HostError) -> HostError {
        match (error, self.config.record()) {
            (HostError::ChangedSinceServed { .. }, Some(record)) => {
                // Ignore a failure: only `ogee volume mapped` reads the marker, and the next server
                // tries again.
                let _ = std::fs::write(record.marker, "");
                HostError::OutdatedDevice { name: self.config.volumes[0].clone() }
            }
            (error @ HostError::ChangedSinceServed { .. }, None) => {
                self.files.clients_end_first(error)
            }
            (HostError::AttachedElsewhere { name, error }, Some(_)) => {
                HostError::MapAttachedElsewhere { name, error }
            }
            (error, _) => error,
        }
    }

    fn disks(&self) -> impl Iterator<Item = (&Attachment, &GuestDisk)> {
        self.open.iter().map(|(index, export)| (&*self.attachments[*index], &export.device))
    }

    /// Serves until a signal.
    async fn serve(
        &self,
        launcher: &dyn NbdLauncher,
        listening: NbdListening,
        signals: &mut StopSignals,
    ) -> Result<()> {
        let config = self.config;
        let stats = SocketStats::Nbd(listening.stats());
        let exports: Vec<_> = self.open.values().cloned().collect();
        let server = listening.serve(exports.clone())?;
        self.disks().for_each(|(attachment, disk)| attachment.is_served(disk, stats.clone()));
        let metrics = self.metrics.as_ref().map(MetricsServer::addr);
        let sizes = exports[0].device.resized();
        launcher.ready(&ready_view(config, &exports, &server.tcp_addrs(), metrics))?;
        // Print the log only from now on, so that a startup error is a single line.
        logging::start_for_daemon();
        warn_of_open_addresses(config.tls.as_ref(), &server.tcp_addrs());
        let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
        let two_signals = async {
            signals.wait().await;
            self.files.users.settle(None).await;
            drop(stop);
            signals.wait().await;
        };
        let context = &self.daemon.context;
        let notes = self.disks().map(|(one, disk)| one.note_changes(context, disk, &stats));
        tokio::select! {
            ended = server.run(async { stopped.await.unwrap_or(()) }) => Ok(ended?),
            never = join_all(notes) => match never[0] {},
            never = report_sizes(launcher, sizes), if config.mapped => match never {},
            never = mark_when_fenced(&exports[0].device, config.record()) => match never {},
            () = two_signals => {
                Err(HostError::SecondSignal { effect: "requests in flight are left unanswered" })
            }
        }
    }

    /// Closes all volumes, even after a failure, and returns the first error.
    async fn close_all(&self) -> Result<()> {
        let context = &self.daemon.context;
        let holds = self.files.users.are_expected(None);
        let mut result = Ok(());
        for (attachment, disk) in self.disks() {
            match attachment.close(context, disk, holds).await {
                AttachmentEnd::Failed(refusal) => result = result.and(Err(refusal.into())),
                AttachmentEnd::Released => attachment.forget_holder(context).await,
                AttachmentEnd::Held => {}
            }
        }
        self.daemon.stop_saving();
        if self.open.len() < self.attachments.len() {
            self.files.not_started();
        } else if !holds && result.is_ok() {
            self.files.remove();
        }
        result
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

/// Sets the change marker of a mapping once its disk is fenced, so that `ogee volume mapped` can
/// show that. The server keeps running, because IO would otherwise wait instead of failing.
async fn mark_when_fenced(disk: &GuestDisk, record: Option<ServedRecord>) -> Infallible {
    if let Some(record) = record {
        if let Some(volume) = disk.decided().await {
            volume.ended().await;
        }
        if disk.is_fenced()
            && let Err(error) = std::fs::write(&record.marker, "")
        {
            tracing::warn!(target: "controlpath", %error, "cannot mark the mapping as fenced");
        }
    }
    std::future::pending().await
}

fn ready_view(
    config: &NbdServeConfig,
    exports: &[Export<GuestDisk>],
    listen: &[SocketAddr],
    metrics: Option<SocketAddr>,
) -> NbdReadyView {
    // Clients may have a different working directory.
    let absolute = |path: &PathBuf| std::path::absolute(path).unwrap_or_else(|_| path.clone());
    let socket = config.socket.as_ref().map(absolute);
    let export = |export: &Export<GuestDisk>| {
        let name = export.name.clone();
        let info = export.device.info();
        let uris = uris(&name, schemes(config.tls.as_ref()), socket.as_deref(), listen);
        let contexts = export.changed_since.iter().map(|(name, _)| name.clone()).collect();
        let disk = export.device.first_attach().attach_info().disk;
        let volume_id = export.device.first_attach().attach_info().volume.0;
        let size_bytes = info.size_bytes;
        let read_only = info.read_only;
        ReadyExport { name, volume_id, disk, size_bytes, read_only, uris, contexts }
    };
    let exports = exports.iter().map(export).collect();
    NbdReadyView { ready: true, socket: socket.clone(), listen: listen.to_vec(), exports, metrics }
}

/// TLS options of `ogee daemon nbd`.
///
/// These are server certificates (`ogee access tls server`), separate from the client certificates
/// for the cluster (`--tls-dir`). With them, every client must by default use TLS and present a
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
pub(super) struct Schemes {
    /// On the UNIX socket.
    unix: &'static str,
    /// On TCP.
    tcp: &'static str,
}

impl TlsOptions {
    /// Loads and validates the certificates.
    pub(super) fn load(&self) -> Result<NbdTls> {
        let proof = if self.anonymous { ClientProof::Nothing } else { ClientProof::Certificate };
        let certificates = ServerTls::load(&self.dir, proof).map_err(HostError::NbdTls)?;
        Ok(NbdTls { certificates: Arc::new(certificates), mode: self.mode })
    }
}

/// The URI schemes that clients must use.
pub(super) fn schemes(tls: Option<&TlsOptions>) -> Schemes {
    match tls.map(|tls| tls.mode) {
        Some(TlsMode::Required) => Schemes { unix: "nbds+unix", tcp: "nbds" },
        Some(TlsMode::RequiredOnTcp) => Schemes { unix: "nbd+unix", tcp: "nbds" },
        Some(TlsMode::Allowed) | None => Schemes { unix: "nbd+unix", tcp: "nbd" },
    }
}

/// Logs a warning for each address that gives other hosts unauthenticated access.
pub(super) fn warn_of_open_addresses(tls: Option<&TlsOptions>, listen: &[SocketAddr]) {
    let what = match tls {
        None => "TLS is off",
        Some(TlsOptions { mode: TlsMode::Allowed, .. }) => "TLS is not required",
        Some(TlsOptions { anonymous: true, .. }) => "no client certificate is required",
        Some(_) => return,
    };
    for addr in listen.iter().filter(|addr| !addr.ip().to_canonical().is_loopback()) {
        tracing::warn!(target: "controlpath", %addr, "anyone who reaches this address can use the exports: {what}");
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
