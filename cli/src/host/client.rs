//! The requests of `ogee volume attach`, `detach` and `attached` to this host's daemon.
//! They use only the control socket: the daemon resolves names, so they need no certificate.
//!
//! Paths are sent as absolute paths, because the daemon has its own working directory.

use super::ControlArgs;
use crate::attach::{AttachArgs, AttachedArgs, DetachArgs};
use crate::error::CliError;
use crate::output::{date, joined, or_dash, table};
use crate::{Context, Result};
use ogee_cli_support::fail::{self, ErrorContext, OnFile};
use ogee_common::name::VolumeRef;
use ogee_common::owner::{DiskId, Owner, OwnerKind};
use ogee_common::size::ByteLen;
use ogee_host::control_client::{ask, resolve};
use ogee_host::daemon::protocol::{
    Attach, Detach, DiskStats, Listed, NvmeExportStatus, Reply, Request, RequestStats, Which,
};
use ogee_host::daemon::spec::{Protocol, Spec};
use ogee_host::nbd::serve::socket_uri;
use serde::Serialize;
use std::path::{Path, PathBuf};

#[derive(Debug, Serialize)]
struct AttachView {
    attached: bool,
    disk: DiskId,
    volume: String,
    socket: PathBuf,
    read_only: bool,
    /// Only for vhost-user.
    #[serde(skip_serializing_if = "Option::is_none")]
    queues: Option<u16>,
    /// Only for NBD.
    #[serde(skip_serializing_if = "Option::is_none")]
    uri: Option<String>,
}

#[derive(Debug, Serialize)]
struct DetachView<'a> {
    detached: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    volume: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    socket: Option<&'a Path>,
}

/// Asks the daemon which disk has this name, and builds the settings for attaching it. By default,
/// the disk's socket is in the folder of the control socket.
pub(super) async fn spec_of(
    daemon: &ControlArgs,
    name: &VolumeRef,
    socket: Option<&Path>,
    protocol: Protocol,
) -> Result<Spec> {
    let disk = resolve(&daemon.control, name).await.context(format!("attach {name}"))?;
    let default = protocol.socket(daemon.control.parent().unwrap_or(Path::new("/")), disk);
    Ok(Spec { disk, protocol, ..Spec::named(name, absolute(socket.unwrap_or(&default))?) })
}

pub(crate) async fn attach(context: &Context, args: AttachArgs) -> Result<()> {
    let AttachArgs { volume, nbd, control, socket: options, .. } = args;
    let protocol = crate::libvirt::protocol(nbd);
    let spec = Spec {
        read_only: options.read_only || volume.snapshot.is_some(),
        incoming: options.incoming,
        queues: options.queues,
        serial: options.serial,
        shared: options.shared,
        until_detached: options.until_detached,
        socket_mode: options.socket_mode,
        socket_group: options.socket_group,
        ..spec_of(&control, &volume, options.socket.as_deref(), protocol).await?
    };
    let view = AttachView {
        attached: true,
        disk: spec.disk,
        volume: volume.to_string(),
        socket: spec.socket.clone(),
        read_only: spec.read_only,
        queues: (!nbd).then_some(spec.queues),
        uri: nbd.then(|| socket_uri(&spec.socket)),
    };
    let owner = options.owner.map(|name| {
        let id = options.owner_id.map_or_else(|| name.clone(), |id| id.to_ascii_lowercase());
        Owner { kind: OwnerKind::Vm, id, name }
    });
    let attach = Attach { steal: options.steal, ..Attach::new(spec, owner) };
    order(&control, Request::Attach(attach)).await.context(format!("attach {volume}"))?;
    let place = view.uri.clone().unwrap_or_else(|| view.socket.display().to_string());
    context.out.result(&view, |_| format!("attached: {volume} on {place}"))
}

pub(crate) async fn detach(context: &Context, args: DetachArgs) -> Result<()> {
    let (what, of) = match (&args.volume, &args.socket) {
        (Some(volume), _) => (volume.to_string(), Which::Volume(volume.to_string())),
        (None, Some(socket)) => (socket.display().to_string(), Which::Socket(absolute(socket)?)),
        (None, None) => return Err(fail::usage("specify a volume or --socket")),
    };
    let request = Request::Detach(Detach { of, force: args.force, owner: None });
    order(&args.control, request).await.context(format!("detach {what}"))?;
    let volume = args.volume.as_ref().map(ToString::to_string);
    let detached = DetachView { detached: true, volume, socket: args.socket.as_deref() };
    context.out.result(&detached, |_| format!("detached: {what}"))
}

pub(crate) async fn list(context: &Context, args: &AttachedArgs) -> Result<()> {
    let control = &args.control.control;
    if args.exports {
        let exports = nvme_exports(control).await.context("list NVMe exports")?;
        return context.out.result(&exports, |exports| nvme_table(exports));
    }
    let volumes = served(control).await.context("list volumes")?;
    // Ignore a failure, because a daemon that has not been upgraded yet may not know the request
    // for NVMe exports.
    let exports = match context.out.json {
        true => vec![],
        false => nvme_exports(control).await.unwrap_or_default(),
    };
    context.out.result(&volumes, |volumes| match (&volumes[..], &exports[..]) {
        (_, []) => list_table(volumes),
        ([], _) => nvme_table(&exports),
        _ => format!("{}\n\n{}", list_table(volumes), nvme_table(&exports)),
    })
}

async fn nvme_exports(control: &Path) -> Result<Vec<NvmeExportStatus>> {
    match ask(control, Request::ListNvme).await? {
        Reply::ListNvme(exports) => Ok(exports),
        _ => Err(not_asked_for()),
    }
}

pub(crate) async fn served(control: &Path) -> Result<Vec<Listed>> {
    match ask(control, Request::List).await? {
        Reply::List(volumes) => Ok(volumes),
        _ => Err(not_asked_for()),
    }
}

pub(crate) async fn stats(context: &Context, args: &ControlArgs) -> Result<()> {
    match ask(&args.control, Request::Stats).await.context("get statistics")? {
        Reply::Stats(volumes) => context.out.result(&volumes, |volumes| stats_table(volumes)),
        _ => Err(not_asked_for()),
    }
}

pub(super) fn absolute(path: &Path) -> Result<PathBuf> {
    std::path::absolute(path).on_file("find", path)
}

/// Sends a request that is answered with `Done`.
async fn order(daemon: &ControlArgs, request: Request) -> Result<()> {
    match ask(&daemon.control, request).await? {
        Reply::Done => Ok(()),
        _ => Err(not_asked_for()),
    }
}

fn not_asked_for() -> CliError {
    fail::failure("unexpected reply from the daemon")
}

fn list_table(volumes: &[Listed]) -> String {
    table(volumes)
        .column("VOLUME", |it| &it.volume)
        .column("SIZE", |it| or_dash((it.size_bytes > 0).then_some(ByteLen(it.size_bytes))))
        .column("MODE", |it| if it.read_only { "ro" } else { "rw" })
        .column("STATE", |it| it.state.word())
        .column("GUEST", |it| {
            let names = joined(it.owners.iter().map(|owner| &owner.name), ",");
            or_dash((!names.is_empty()).then_some(names))
        })
        .column("CONNECTED", |it| if it.connected { "yes" } else { "no" })
        .column("QUEUES", |it| or_dash((it.protocol == Protocol::VhostUser).then_some(it.queues)))
        .column("PROTOCOL", |it| it.protocol.word())
        .column("SINCE", |it| date(it.since_unix_ms))
        .column("SOCKET", |it| it.socket.display())
        .column("REASON", |it| it.reason.as_deref().unwrap_or_default())
        .to_string()
}

fn nvme_table(exports: &[NvmeExportStatus]) -> String {
    table(exports)
        .column("NVME EXPORT", |it| &it.volume)
        .column("SIZE", |it| ByteLen(it.size_bytes))
        .column("STATE", |it| it.state.word())
        .column("HOSTS", |it| it.hosts.len())
        .column("REASON", |it| it.reason.as_deref().unwrap_or_default())
        .to_string()
}

fn stats_table(volumes: &[DiskStats]) -> String {
    let kinds = volumes.iter().flat_map(|it| it.kinds.iter().map(move |of| (it, of)));
    table(&kinds.filter(|(_, of)| of.ios > 0).collect::<Vec<_>>())
        .column("VOLUME", |(it, _)| &it.volume)
        .column("KIND", |(_, of)| &of.kind)
        .column("IOS", |(_, of)| of.ios)
        .column("ERRORS", |(_, of)| of.errors)
        .column("BYTES", |(_, of)| of.bytes)
        .column("P50", |(_, of)| percentile(of, 50))
        .column("P99", |(_, of)| percentile(of, 99))
        .column("SOCKET", |(it, _)| it.socket.display())
        .to_string()
}

/// Estimates a latency percentile from the histogram buckets.
fn percentile(of: &RequestStats, percent: u64) -> String {
    let total: u64 = of.latency_us_log2.iter().sum();
    let wanted = u128::from(total) * u128::from(percent);
    let mut below = 0_u128;
    for (bucket, count) in of.latency_us_log2.iter().enumerate() {
        below += u128::from(*count);
        let is_last = bucket + 1 == of.latency_us_log2.len();
        if total > 0 && below * 100 >= wanted {
            // A daemon of another version may send more than 64 buckets.
            let bits = u32::try_from(bucket + 1).unwrap_or(u32::MAX);
            let end = 1_u64.checked_shl(bits).unwrap_or(u64::MAX);
            return if is_last { format!(">={} us", end / 2) } else { format!("<{end} us") };
        }
    }
    "-".to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn kind(latency: &[u64]) -> RequestStats {
        RequestStats {
            kind: "read".to_owned(),
            ios: 1,
            errors: 0,
            bytes: 512,
            latency_us_log2: latency.to_vec(),
        }
    }

    #[test]
    fn percentiles_are_ends_of_buckets() {
        assert_eq!(percentile(&kind(&[]), 50), "-");
        assert_eq!(percentile(&kind(&[0, 0]), 50), "-");
        let figures = kind(&[0, 50, 49, 1]);
        assert_eq!(percentile(&figures, 50), "<4 us");
        assert_eq!(percentile(&figures, 99), "<8 us");
        assert_eq!(percentile(&figures, 100), ">=8 us");
        assert_eq!(
            percentile(&kind(&[0; 70].map(|n: u64| n + 1)), 100),
            format!(">={} us", u64::MAX / 2)
        );
    }

    #[test]
    fn tables_show_what_waits_and_why() {
        let listed = Listed {
            volume_id: 1,
            disk: "00000000000000ab-1".parse().expect("a disk id"),
            owners: vec![],
            boot: None,
            protocol: Protocol::VhostUser,
            volume: "vm1".to_owned(),
            socket: "/s".into(),
            read_only: true,
            state: ogee_host::daemon::protocol::Phase::Waiting,
            connected: false,
            queues: 8,
            size_bytes: 0,
            since_unix_ms: 0,
            reason: Some("open vm1: because".to_owned()),
        };
        let table = list_table(&[listed]);
        assert!(
            table.contains("waiting")
                && table.contains("open vm1: because")
                && table.contains("  ro  "),
            "{table}"
        );
        let figures = DiskStats {
            volume: "vm1".to_owned(),
            socket: "/s".into(),
            connections: 1,
            resubmitted: 0,
            in_flight: 0,
            throttled: 0,
            kinds: vec![
                kind(&[0, 1]),
                RequestStats { kind: "flush".to_owned(), ios: 0, ..kind(&[]) },
            ],
        };
        let table = stats_table(&[figures]);
        assert!(table.contains("read") && !table.contains("flush"), "{table}");
    }
}
