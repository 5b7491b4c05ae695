//! `ogee nbd serve`: serves volumes and snapshots over NBD, in the foreground.
//!
//! Life: listen, look at every volume, open them all, say `ready`, serve, and on SIGINT or SIGTERM
//! stop, answer what is in flight, detach and end with 0. A second signal ends it at once; nothing
//! acknowledged is lost then either. Invariant: whatever was opened is given back, also when a
//! later step fails.

use crate::claim::Claim;
use crate::connect::Context;
use crate::error::{CliError, ErrorKind};
use crate::file_device::FileDevice;
use crate::logging;
use crate::nbd_map;
use crate::nbd_metrics;
use crate::nbd_tls::{NbdTlsArgs, Schemes};
use crate::open::{close_volume, look_up_incoming, look_up_known, look_up_served, open_same};
use crate::sdk_error::call_failed;
use crate::signals::StopSignals;
use crate::socket_access::socket_mode;
use crate::volume_metrics::OpenVolumes;
use clap::{Args, Subcommand};
use ogee_client::{BlockDevice, Cluster, Moment, OpenMode, Volume};
use ogee_common::id::{LayerId, VolumeId, VolumeSeq};
use ogee_common::limits::{NBD_CHANGED_CONTEXTS_MAX, NBD_CONNECTIONS_DEFAULT};
use ogee_common::name::{VolumePath, VolumeRef};
use ogee_common::size::ByteLen;
use ogee_metrics::MetricsServer;
use ogee_nbd::{Export, ListenError, ListenOn, NbdConfig, NbdListening, NbdTls, ServeError};
use ogee_proto::mds::{ListSnapshotsRequest, Snapshot};
use ogee_proto::unix_socket::SocketError;
use serde::Serialize;
use std::net::SocketAddr;
use std::num::NonZeroU64;
use std::path::{Path, PathBuf};
use std::time::Duration;

const SERVE_EXAMPLES: &str = "\
Examples:
  ogee nbd serve vm1 --socket /run/ogee/nbd.sock
  ogee nbd serve vm1 golden@v1 --listen 127.0.0.1:10809
  ogee nbd serve team/db --listen 10.0.0.5:10809 --tls /etc/ogee/tls

An export has the name it has here: nbd://127.0.0.1:10809/golden@v1. With one volume the empty name is that one too.
Snapshots are read-only, volumes with --read-only. What changed since an earlier snapshot of the volume, as of the start, is in
the metadata context ogee:changed:SNAPSHOT, with dirty bits as in qemu:dirty-bitmap. Without --socket and --listen the sockets come from systemd (LISTEN_FDS).
Without --tls whoever can connect can read and write: then serve on a UNIX socket, on loopback or in a private network.

It prints `ready` and the addresses. SIGTERM and SIGINT end it: requests in flight are answered first.";

/// `ogee nbd`.
#[derive(Debug, Subcommand)]
pub(crate) enum NbdCommand {
    /// Serve volumes and snapshots, in the foreground
    #[command(after_help = SERVE_EXAMPLES)]
    Serve(ServeArgs),
    /// Make a volume or snapshot a block device of this host (/dev/nbdN), and keep it one
    #[command(after_help = nbd_map::MAP_EXAMPLES)]
    Map(nbd_map::MapArgs),
    /// Flush a mapped device and detach it
    #[command(after_help = nbd_map::UNMAP_EXAMPLES)]
    Unmap(nbd_map::UnmapArgs),
    /// What is mapped on this host
    #[command(after_help = "Example:\n  ogee nbd ls --json")]
    Ls(nbd_map::DirArgs),
}

/// Arguments of `ogee nbd serve`.
#[derive(Debug, Clone, Args)]
pub(crate) struct ServeArgs {
    /// What to export
    #[arg(required_unless_present = "file", value_name = "VOLUME[@SNAPSHOT]", value_parser = VolumeRef::parse)]
    volumes: Vec<VolumeRef>,
    /// Export this file of this host in place of volumes, for measurements: a write is durable only
    /// after a flush; needs no cluster
    #[arg(long, value_name = "PATH", hide = true, conflicts_with_all = ["volumes", "read_only", "steal", "io_timeout"])]
    file: Option<PathBuf>,
    /// The one volume that is named is the one with this number, whatever it is called now: for
    /// clients that go on with it
    #[arg(long, value_name = "N", hide = true, conflicts_with = "file")]
    number: Option<u64>,
    /// A UNIX socket to serve; at most 107 bytes
    #[arg(long, value_name = "PATH")]
    socket: Option<PathBuf>,
    /// Permissions of the UNIX socket, octal; by default as the umask has it
    #[arg(long, value_name = "MODE", value_parser = socket_mode, requires = "socket")]
    socket_mode: Option<u32>,
    /// A TCP address to serve, ip:port; port 0 picks a free one
    #[arg(long, value_name = "ADDR")]
    listen: Option<SocketAddr>,
    /// Refuse writes
    #[arg(long)]
    read_only: bool,
    /// Take the volumes from the clients that have them attached
    #[arg(long, conflicts_with = "read_only")]
    steal: bool,
    /// Fail an IO that takes longer, in seconds; by default the client waits for ever
    #[arg(long, value_name = "SECONDS")]
    io_timeout: Option<u64>,
    /// Threads, each with its own connections to the cluster; by default as many as CPUs, at most 4
    #[arg(long, value_name = "N")]
    threads: Option<usize>,
    /// Connections at the same time; more are refused
    #[arg(long, value_name = "N", default_value_t = NBD_CONNECTIONS_DEFAULT)]
    connections: usize,
    #[command(flatten)]
    tls: NbdTlsArgs,
    /// Answer GET /metrics here, for Prometheus; by default nowhere
    #[arg(long, value_name = "ADDR")]
    metrics: Option<SocketAddr>,
}

impl ServeArgs {
    /// What is exported, for people.
    fn subject(&self) -> String {
        let volumes =
            || self.volumes.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
        self.file.as_ref().map_or_else(volumes, |path| path.display().to_string())
    }

    fn places(&self) -> Vec<ListenOn> {
        let unix = self.socket.clone().map(|path| ListenOn::Unix { path, mode: self.socket_mode });
        let places: Vec<_> = unix.into_iter().chain(self.listen.map(ListenOn::Tcp)).collect();
        if places.is_empty() { vec![ListenOn::Inherited] } else { places }
    }

    /// The claim on the UNIX socket: whoever serves the same there after we were killed attaches as
    /// the same client, at once.
    fn claim(&self) -> Result<Option<Claim>, CliError> {
        let names: Vec<String> = self.volumes.iter().map(ToString::to_string).collect();
        self.socket.as_ref().map(|socket| Claim::take(socket, &names.join(" "))).transpose()
    }

    fn mode(&self, volume: &VolumeRef) -> OpenMode {
        if self.read_only || volume.snapshot.is_some() {
            OpenMode::ReadOnly
        } else {
            OpenMode::ReadWrite { steal: false }
        }
    }
}

#[derive(Debug, Serialize)]
struct ReadyExport {
    name: String,
    /// The volume's number, which it has for good.
    #[serde(skip_serializing_if = "Option::is_none")]
    volume_id: Option<u64>,
    size_bytes: u64,
    read_only: bool,
    /// Where clients find it, one for each place.
    uris: Vec<String>,
    /// Contexts for what changed since snapshots.
    contexts: Vec<String>,
}

#[derive(Debug, Serialize)]
struct Ready {
    ready: bool,
    socket: Option<PathBuf>,
    /// TCP addresses with their ports.
    listen: Vec<SocketAddr>,
    exports: Vec<ReadyExport>,
    /// Where `/metrics` is.
    #[serde(skip_serializing_if = "Option::is_none")]
    metrics: Option<SocketAddr>,
}

impl Ready {
    fn text(&self) -> String {
        let line = |export: &ReadyExport| {
            let (name, size) = (&export.name, ByteLen(export.size_bytes));
            let mode = if export.read_only { ", read-only" } else { "" };
            format!("ready: {name} ({size}{mode}) on {}", export.uris.join(" and "))
        };
        let metrics = self.metrics.map(|addr| format!("metrics: http://{addr}/metrics"));
        self.exports.iter().map(line).chain(metrics).collect::<Vec<_>>().join("\n")
    }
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

/// Carries out `ogee nbd`.
///
/// # Errors
/// A volume cannot be opened or not be given back, or a socket not served; a device not attached or
/// detached.
pub(crate) async fn run(context: &Context, command: NbdCommand) -> Result<(), CliError> {
    let args = match command {
        NbdCommand::Serve(args) => args,
        NbdCommand::Map(args) => return nbd_map::map(context, args).await,
        NbdCommand::Unmap(args) => return nbd_map::unmap(context, &args).await,
        NbdCommand::Ls(args) => return nbd_map::ls(context, &args),
    };
    let doing = format!("serve {} over NBD", args.subject());
    serve(context, &args).await.map_err(|e| e.within(doing))
}

async fn serve(context: &Context, args: &ServeArgs) -> Result<(), CliError> {
    let mut signals = StopSignals::listen()?;
    let tls = args.tls.load()?;
    if let Some(path) = &args.file {
        let export = file_export(path)?;
        let place = Place::open(args, &[&export.name], tls)?;
        return serve_open(context, args, vec![export], place, &mut signals).await;
    }
    let mut claim = args.claim()?;
    let mut volumes = vec![];
    let opened = open_all(context, args, (tls, claim.as_mut()), &mut volumes).await;
    let was_opened = opened.is_ok();
    let served = match opened {
        Ok((place, exports)) => serve_open(context, args, exports, place, &mut signals).await,
        Err(error) => Err(error),
    };
    let closed = tokio::select! {
        closed = close_all(&volumes) => closed,
        () = signals.wait() => Err(CliError::new(ErrorKind::Failure, "second signal: the volumes stay attached")),
    };
    match claim {
        Some(claim) if !was_opened => claim.not_attached(),
        Some(claim) if closed.is_ok() => claim.given_back(),
        _ => {}
    }
    served?;
    closed
}

/// Where clients and scrapers find the server. It is had before any volume is.
struct Place {
    listening: NbdListening,
    metrics: Option<MetricsServer>,
    /// Those whose figures `/metrics` has.
    volumes: OpenVolumes,
}

impl Place {
    fn open(args: &ServeArgs, names: &[&str], tls: Option<NbdTls>) -> Result<Self, CliError> {
        let mut config = NbdConfig::new(args.places());
        config.connections_max = args.connections;
        config.threads = args.threads.unwrap_or(config.threads);
        config.tls = tls;
        let listening = NbdListening::open(names, config).map_err(serve_failed)?;
        let volumes = OpenVolumes::default();
        let metrics = args
            .metrics
            .map(|addr| nbd_metrics::serve(addr, listening.stats(), volumes.clone()))
            .transpose()?;
        Ok(Self { listening, metrics, volumes })
    }
}

/// A volume that was looked at and is not attached yet.
struct Looked<'a> {
    name: &'a VolumeRef,
    volume_id: VolumeId,
    /// Whether somebody has it attached and loses it when it is opened.
    takes: bool,
    snapshots: Vec<Snapshot>,
}

/// Opens the sockets, looks at every volume, and attaches them as the last step of all: a client
/// that loses a volume by `--steal` must not lose it to a command that then fails. `volumes` has
/// what was attached, also after an error.
async fn open_all(
    context: &Context,
    args: &ServeArgs,
    (tls, claim): (Option<NbdTls>, Option<&mut Claim>),
    volumes: &mut Vec<Volume>,
) -> Result<(Place, Vec<Export<Volume>>), CliError> {
    let names: Vec<String> = args.volumes.iter().map(ToString::to_string).collect();
    let place = Place::open(args, &names.iter().map(String::as_str).collect::<Vec<_>>(), tls)?;
    let client = claim.as_ref().and_then(|claim| NonZeroU64::new(claim.client()));
    let cluster = context.cluster_as(client, args.io_timeout.map(Duration::from_secs))?;
    let before = claim.as_ref().and_then(|claim| claim.served_before());
    let mut looked = vec![];
    for name in &args.volumes {
        looked.push(look(&cluster, args, name, before).await?);
    }
    if let (Some(claim), [only]) = (claim, &looked[..]) {
        claim.identify_nameless(only.volume_id)?;
    }
    let mut opened = attach_all(&cluster, args, &looked, volumes).await?;
    opened.sort_by_key(|(index, _)| *index);
    place.volumes.are(opened.iter().map(|(_, volume)| volume.clone()).collect());
    let export = |(index, volume): (usize, Volume)| Export {
        name: names[index].clone(),
        description: format!("Ogee {} {}", names[index], volume.info().serial),
        changed_since: changed_since(&volume, &looked[index].snapshots),
        device: volume,
    };
    Ok((place, opened.into_iter().map(export).collect()))
}

/// Attaches the volumes; each comes with its place in `looked`. At most one is taken from a running
/// client, and that one last: if a second attach failed, the first client would have lost its disk
/// for nothing.
async fn attach_all(
    cluster: &Cluster,
    args: &ServeArgs,
    looked: &[Looked<'_>],
    volumes: &mut Vec<Volume>,
) -> Result<Vec<(usize, Volume)>, CliError> {
    let one_is_attached = looked.iter().filter(|one| one.takes).count() == 1;
    let (mut opened, mut in_use) = (vec![], vec![]);
    let mut free_first: Vec<_> = looked.iter().enumerate().collect();
    free_first.sort_by_key(|(_, one)| one.takes);
    for (index, Looked { name, volume_id, takes, .. }) in free_first {
        if args.steal && *takes && one_is_attached {
            in_use.push(index);
            continue;
        }
        // This gets the volumes of a dead client too.
        match open_same(cluster, name, args.mode(name), *volume_id).await {
            Ok(volume) => {
                volumes.push(volume.clone());
                opened.push((index, volume));
            }
            Err(error) if args.steal && error.kind() == ErrorKind::Conflict => in_use.push(index),
            Err(error) => return Err(error),
        }
    }
    if let [first, second, ..] = in_use[..] {
        let (first, second) = (looked[first].name, looked[second].name);
        let text = format!(
            "running clients have {first} and {second}, and --steal takes only one volume; stop \
             those clients first (ogee volume info {first})"
        );
        return Err(CliError::new(ErrorKind::Conflict, text));
    }
    if let Some(index) = in_use.pop() {
        let Looked { name, volume_id, .. } = looked[index];
        let volume =
            open_same(cluster, name, OpenMode::ReadWrite { steal: true }, volume_id).await?;
        volumes.push(volume.clone());
        opened.push((index, volume));
    }
    Ok(opened)
}

/// Looks at a volume: whether it is there and this process could serve it. Nothing is attached.
async fn look<'a>(
    cluster: &Cluster,
    args: &ServeArgs,
    name: &'a VolumeRef,
    before: Option<VolumeId>,
) -> Result<Looked<'a>, CliError> {
    let found = match args.number {
        Some(number) => look_up_known(cluster, name, VolumeId(number)).await?,
        None => look_up_served(cluster, name, before).await?,
    };
    let (path, writes) = (found.path.clone(), args.mode(name) != OpenMode::ReadOnly);
    if writes && let Ok(path) = VolumePath::parse(&path) {
        // Also that its backup can be read, if it stands on one.
        look_up_incoming(cluster, &VolumeRef { path, snapshot: None }, None).await?;
    }
    let list = cluster.mds().list_snapshots(ListSnapshotsRequest { path: path.clone() }).await;
    let snapshots =
        list.map_err(|e| call_failed(&format!("list snapshots of {path}"), &e))?.snapshots;
    if let Some(wanted) = &name.snapshot
        && !snapshots.iter().any(|snapshot| snapshot.name == *wanted)
    {
        return Err(CliError::new(
            ErrorKind::NotFound,
            format!("open {name}: there is no such snapshot"),
        ));
    }
    Ok(Looked { name, volume_id: VolumeId(found.id), takes: found.attached && writes, snapshots })
}

/// Gives back all, whatever happens to each; the first error counts.
async fn close_all(volumes: &[Volume]) -> Result<(), CliError> {
    let mut result = Ok(());
    for volume in volumes {
        result = result.and(close_volume(volume).await);
    }
    result
}

/// The snapshots of a volume that what is served can be told from, the newest first, each with its
/// context's name.
fn changed_since(volume: &Volume, snapshots: &[Snapshot]) -> Vec<(String, Moment)> {
    let mut list: Vec<&Snapshot> = snapshots.iter().collect();
    list.sort_by_key(|snapshot| std::cmp::Reverse((snapshot.layer, snapshot.seq)));
    let served = volume.attach_info().name.snapshot.as_deref();
    let moments =
        list.into_iter().filter(|s| s.ready && Some(s.name.as_str()) != served).map(|snapshot| {
            let moment = Moment { layer: LayerId(snapshot.layer), seq: VolumeSeq(snapshot.seq) };
            (format!("ogee:changed:{}", snapshot.name), moment)
        });
    moments
        .filter(|(_, moment)| volume.can_compare(*moment))
        .take(NBD_CHANGED_CONTEXTS_MAX)
        .collect()
}

fn file_export(path: &Path) -> Result<Export<FileDevice>, CliError> {
    let device = FileDevice::open(path).map_err(|e| CliError::file("open", path, e))?;
    Ok(Export {
        name: "file".to_owned(),
        description: "A file, for measurements".to_owned(),
        device,
        changed_since: vec![],
    })
}

/// Serves until a signal.
async fn serve_open<D: BlockDevice>(
    context: &Context,
    args: &ServeArgs,
    exports: Vec<Export<D>>,
    place: Place,
    signals: &mut StopSignals,
) -> Result<(), CliError> {
    let Place { listening, metrics, volumes } = place;
    let server = listening.serve(exports.clone()).map_err(serve_failed)?;
    let at = metrics.as_ref().map(MetricsServer::addr);
    say_ready(context, args, &exports, (&server.tcp_addrs(), at, volumes.get()))?;
    drop(exports);
    // From here on a person reads the log; before, an error is one line.
    logging::start_for_daemon();
    args.tls.warn_of_open_addresses(&server.tcp_addrs());
    let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
    let running = server.run(async {
        // An error: nobody waits for the server any more.
        let _ = stopped.await;
    });
    let mut running = std::pin::pin!(running);
    tokio::select! {
        ended = &mut running => return ended.map_err(serve_failed),
        () = signals.wait() => {}
    }
    let _ = stop.send(());
    tokio::select! {
        ended = &mut running => ended.map_err(serve_failed),
        () = signals.wait() => {
            Err(CliError::new(ErrorKind::Failure, "second signal: requests in flight are left unanswered"))
        }
    }
}

fn say_ready<D: BlockDevice>(
    context: &Context,
    args: &ServeArgs,
    exports: &[Export<D>],
    (listen, metrics, volumes): (&[SocketAddr], Option<SocketAddr>, &[Volume]),
) -> Result<(), CliError> {
    // A client finds the socket from its own working directory.
    let socket =
        args.socket.as_ref().map(|path| std::path::absolute(path).unwrap_or_else(|_| path.clone()));
    let export = |(index, export): (usize, &Export<D>)| {
        let (name, info) = (export.name.clone(), export.device.info());
        let uris = uris(&name, args.tls.schemes(), socket.as_deref(), listen);
        let contexts = export.changed_since.iter().map(|(name, _)| name.clone()).collect();
        let volume_id = volumes.get(index).map(|volume| volume.attach_info().volume.0);
        ReadyExport {
            name,
            volume_id,
            size_bytes: info.size_bytes,
            read_only: info.read_only,
            uris,
            contexts,
        }
    };
    let exports = exports.iter().enumerate().map(export).collect();
    let ready =
        Ready { ready: true, socket: socket.clone(), listen: listen.to_vec(), exports, metrics };
    context.out.result(&ready, Ready::text)
}

fn serve_failed(error: ServeError) -> CliError {
    let kind = match &error {
        ServeError::ExportCount { .. }
        | ServeError::ExportTwice { .. }
        | ServeError::ExportName { .. }
        | ServeError::Threads { .. }
        | ServeError::Connections { .. }
        | ServeError::Listen(
            ListenError::NothingInherited
            | ListenError::NotAListener { .. }
            | ListenError::Socket(SocketError::PathTooLong { .. } | SocketError::NotASocket { .. }),
        ) => ErrorKind::Usage,
        ServeError::Listen(ListenError::Socket(SocketError::NoDirectory { .. })) => {
            ErrorKind::NotFound
        }
        ServeError::Listen(ListenError::Socket(SocketError::InUse { .. })) => ErrorKind::Conflict,
        ServeError::Listen(ListenError::Tcp { source, .. })
            if source.kind() == std::io::ErrorKind::AddrInUse =>
        {
            ErrorKind::Conflict
        }
        ServeError::Contexts { .. }
        | ServeError::Listen(_)
        | ServeError::Thread(_)
        | ServeError::NotDrained { .. } => ErrorKind::Failure,
    };
    let advice = "give --socket PATH or --listen ADDR, or start from a systemd socket unit";
    let is_nowhere = matches!(error, ServeError::Listen(ListenError::NothingInherited));
    let error = CliError::caused(kind, "NBD server", error);
    if is_nowhere { CliError::new(kind, format!("{}; {advice}", error.chain())) } else { error }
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
