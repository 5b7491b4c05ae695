//! `ogee daemon vhost-blk VOLUME`: its arguments and what it prints. The daemon is [`single`].

use crate::socket_access::{socket_group, socket_mode};
use crate::{Context, Result};
use clap::Args;
use ogee_cli_support::duration;
use ogee_cli_support::fail::{ErrorContext, OnFile};
use ogee_client::Cluster;
use ogee_common::name::VolumeRef;
use ogee_common::size::ByteLen;
use ogee_host::HostError;
use ogee_host::daemon::Launcher;
use ogee_host::daemon::protocol::Listed;
use ogee_host::daemon::single::{self, SingleConfig};
use ogee_host::daemon::spec::{Spec, serial};
use ogee_network::net::Address;
use ogee_os::process::shell_words;
use ogee_snapclone::BootProfile;
use ogee_vhost_blk::{
    LIBVIRT_MEMORY_BACKING, LibvirtDisk, QUEUE_SIZE_DEFAULT, QemuOptions, QemuReconnect, qemu_args,
};
use serde::Serialize;
use std::net::SocketAddr;
use std::num::NonZeroU64;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Guest memory in the printed QEMU arguments. The user must keep it equal to `-m`.
const EXAMPLE_MEMORY_MIB: u32 = 1024;

#[derive(Debug, Clone, Args)]
pub(crate) struct VhostBlkArgs {
    /// The volume, or with --read-only also a snapshot
    #[arg(value_name = "VOLUME[@SNAPSHOT]", value_parser = VolumeRef::parse)]
    volume: VolumeRef,
    /// The UNIX socket to serve; at most 107 bytes
    #[arg(long, value_name = "PATH")]
    socket: PathBuf,
    /// Permissions of the socket, octal; by default set by the umask
    #[arg(long, value_name = "MODE", value_parser = socket_mode)]
    socket_mode: Option<u32>,
    /// Group of the socket, a local name or a number: the one that QEMU runs in
    #[arg(long, value_name = "GROUP", value_parser = socket_group)]
    socket_group: Option<u32>,
    /// Number of queues offered, ideally one per guest CPU
    #[arg(long, value_name = "N", default_value_t = ogee_vhost_blk::NUM_QUEUES_DEFAULT)]
    queues: u16,
    /// Refuse writes; any number of daemons can serve a volume or snapshot read-only
    #[arg(long)]
    read_only: bool,
    /// The disk serial shown to the guest, at most 20 characters; by default from the disk id
    #[arg(long, value_name = "TEXT", value_parser = serial)]
    serial: Option<String>,
    /// Take the volume from the client that has it attached
    #[arg(long, conflicts_with = "read_only")]
    steal: bool,
    /// For the destination of a live migration: take the volume from the source when the guest
    /// resumes here
    #[arg(long, conflicts_with_all = ["read_only", "steal"])]
    incoming: bool,
    /// Take over from the daemon on this socket without disconnecting the guest; if there is none,
    /// start normally
    #[arg(long)]
    upgrade: bool,
    /// Record each volume's disk id in this folder, so that the name still finds the same volume
    /// after a rename; for systemd units
    #[arg(long, value_name = "DIR")]
    pin_dir: Option<PathBuf>,
    /// Fail an IO after this long (30s, 5m); by default the guest waits forever
    #[arg(long, value_name = "DURATION")]
    #[arg(value_parser = duration::timeout_seconds)]
    io_timeout: Option<u64>,
    /// On exit, write the order of first page reads to this file, for ogee backup profile record
    #[arg(long, value_name = "FILE", conflicts_with_all = ["incoming", "upgrade"])]
    record_profile: Option<PathBuf>,
    /// Serve the volume's Prometheus metrics (GET /metrics) on this address; off by default
    #[arg(long = "metrics-listen", value_name = "ADDR", value_parser = Address::parse_local)]
    metrics: Option<SocketAddr>,
}

#[derive(Debug, Serialize)]
struct SingleReadyView<'a> {
    ready: bool,
    socket: &'a Path,
    volume: String,
    size_bytes: u64,
    read_only: bool,
    qemu_args: Vec<String>,
    /// None if XML cannot hold the socket's path.
    libvirt_xml: Option<String>,
    /// Where `/metrics` is.
    #[serde(skip_serializing_if = "Option::is_none")]
    metrics: Option<SocketAddr>,
}

impl SingleReadyView<'_> {
    fn text(&self) -> String {
        let args = shell_words(&self.qemu_args);
        let metrics = self
            .metrics
            .map_or(String::new(), |addr| format!("\n\nmetrics: http://{addr}/metrics"));
        let volume = &self.volume;
        let size = ByteLen(self.size_bytes);
        let socket = self.socket.display();
        let memory: String = LIBVIRT_MEMORY_BACKING.lines().map(str::trim).collect();
        let xml = self.libvirt_xml.as_ref().map_or(String::new(), |xml| {
            format!(
                "\n\nlibvirt (the domain also needs {memory}; see ogee volume libvirt-xml):\n{}",
                xml.trim_end()
            )
        });
        format!(
            "ready: {volume} ({size}) on {socket}\n\nQEMU (memory size as with -m {EXAMPLE_MEMORY_MIB}; \
             QEMU before 9.2: reconnect=1 instead of reconnect-ms=200):\n  {args}{xml}{metrics}"
        )
    }
}

pub(crate) async fn run(context: &Context, args: &VhostBlkArgs) -> Result<()> {
    let spec = Spec {
        read_only: args.read_only,
        incoming: args.incoming,
        queues: args.queues,
        serial: args.serial.clone(),
        socket_mode: args.socket_mode,
        socket_group: args.socket_group,
        ..Spec::named(&args.volume, args.socket.clone())
    };
    let action = format!("serve {} on {}", spec.volume, args.socket.display());
    let launch = SingleLauncher { context, args };
    let VhostBlkArgs { steal, upgrade, metrics, .. } = *args;
    let records_reads = args.record_profile.is_some();
    let config = SingleConfig {
        spec,
        pin_dir: args.pin_dir.clone(),
        steal,
        upgrade,
        metrics,
        records_reads,
    };
    ogee_os::panics::abort_on_panic();
    let served = single::run(&launch, &config).await.context(action)?;
    let Some((path, volume)) = args.record_profile.as_ref().zip(served) else { return Ok(()) };
    std::fs::write(path, BootProfile::new(&volume.recorded()).json()).on_file("write", path)
}

struct SingleLauncher<'a> {
    context: &'a Context,
    args: &'a VhostBlkArgs,
}

impl Launcher for SingleLauncher<'_> {
    fn connect(&self, client: Option<NonZeroU64>) -> Result<Cluster, HostError> {
        Ok(self.context.cluster_as(client, self.args.io_timeout.map(Duration::from_secs))?)
    }

    fn ready(
        &self,
        mut volumes: Vec<Listed>,
        metrics: Option<SocketAddr>,
    ) -> Result<(), HostError> {
        let Some(Listed { volume, socket, size_bytes, read_only, queues, .. }) = volumes.pop()
        else {
            return Ok(());
        };
        // QEMU may have a different working directory.
        let socket = std::path::absolute(&socket).unwrap_or(socket);
        let options = QemuOptions {
            memory_mib: EXAMPLE_MEMORY_MIB,
            num_queues: queues,
            queue_size: QUEUE_SIZE_DEFAULT,
            reconnect: QemuReconnect::Milliseconds,
        };
        let ready = SingleReadyView {
            ready: true,
            socket: &socket,
            volume,
            size_bytes,
            read_only,
            qemu_args: qemu_args(&socket, &options),
            libvirt_xml: LibvirtDisk::new(&socket, queues).ok().map(|disk| disk.xml()),
            metrics,
        };
        Ok(self.context.out.result(&ready, SingleReadyView::text)?)
    }
}
