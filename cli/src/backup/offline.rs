//! `ogee backup export` and `serve`: they read a backup without a cluster.

use super::find::with_any_cluster;
use super::repo_args::{ReadArgs, repo_failed};
use crate::error::CliError;
use crate::export::{Exported, ImageArgs};
use crate::nbd::NbdTlsArgs;
use crate::output::Progress;
use crate::socket_access::{socket_group, socket_mode};
use crate::{Context, Result};
use clap::Args;
use ogee_cli_support::fail::ErrorContext;
use ogee_client::AnyDevice;
use ogee_common::clock;
use ogee_common::size::ByteLen;
use ogee_host::nbd::standalone::StandaloneServer;
use ogee_image::export::{ExportSource, find_target, shown, write_until};
use ogee_nbd::Export;
use ogee_network::net::Address;
use ogee_os::signals::StopSignals;
use ogee_snapclone::{BackupDevice, Index, RepoError, RepoErrorKind, Repository};
use serde_json::json;
use std::net::SocketAddr;
use std::path::PathBuf;

#[derive(Debug, Clone, Args)]
pub(crate) struct BackupExportArgs {
    /// A backup's id, or a volume or its disk id for its newest backup
    backup: String,
    #[command(flatten)]
    image: ImageArgs,
    #[command(flatten)]
    pub(super) repo: ReadArgs,
}

#[derive(Debug, Clone, Args)]
pub(crate) struct BackupServeArgs {
    /// A backup's id, or a volume or its disk id for its newest backup
    backup: String,
    /// A UNIX socket to serve; at most 107 bytes
    #[arg(long, value_name = "PATH", required_unless_present = "listen")]
    socket: Option<PathBuf>,
    /// Permissions of the UNIX socket, octal
    #[arg(long, value_name = "MODE", value_parser = socket_mode, default_value = "600")]
    socket_mode: u32,
    /// Group of the UNIX socket, a local name or a number
    #[arg(long, value_name = "GROUP", value_parser = socket_group, requires = "socket")]
    socket_group: Option<u32>,
    /// A TCP address to serve, host:port; port 0 picks a free one
    #[arg(long, value_name = "ADDR", value_parser = Address::parse_local)]
    listen: Option<SocketAddr>,
    #[command(flatten)]
    tls: NbdTlsArgs,
    #[command(flatten)]
    pub(super) repo: ReadArgs,
}

pub(super) async fn export(context: &Context, args: &BackupExportArgs) -> Result<()> {
    let action = format!("export backup {} to {}", args.backup, shown(&args.image.target));
    write_image(context, args).await.context(action)
}

async fn open(context: &Context, repo: Repository, index: &Index) -> Result<BackupDevice> {
    let opened = BackupDevice::open(repo, index.clone(), &context.keys()?).await;
    opened.map_err(|error| crate::key::backup_locked(index, error))
}

async fn write_image(context: &Context, args: &BackupExportArgs) -> Result<()> {
    let mut request = args.image.request(None)?;
    request.check().await?;
    let repo = args.repo.open(context).await?;
    let index =
        with_any_cluster(context, async |asker| repo.resolve_to_restore(&args.backup, asker).await)
            .await?;
    let device = open(context, repo.clone(), &index).await?;
    request.snapshot = Some(index.snapshot.clone());
    let mut signals = StopSignals::listen()?;
    let target = find_target(&request, &mut signals).await?;
    let exported = Exported {
        source: index.id.to_string(),
        target: &request.target,
        is_stdout: target.is_stdout(),
        size_bytes: index.size_bytes,
        start: clock::now(),
    };
    let progress = Progress::new("export", index.size_bytes, context.out.json);
    let source = ExportSource { device: AnyDevice::new(device.clone()), since: None };
    let written = write_until(&source, target, &request, &progress, &mut signals).await;
    progress.finish();
    match (written, device.take_failure()) {
        (Ok(written), _) => exported.report(context, written),
        (Err(_), Some(cause)) if cause.kind == RepoErrorKind::Corrupt => {
            Err(record_damage(context, &args.repo, &repo, &index, cause).await)
        }
        (Err(error), cause) => Err(cause.map_or(error, repo_failed)),
    }
}

/// Marks the backup as damaged, tells the cluster if there is one, and returns the user's error.
async fn record_damage(
    context: &Context,
    args: &ReadArgs,
    repo: &Repository,
    index: &Index,
    cause: RepoError,
) -> CliError {
    repo.mark_damaged(&index.key()).await;
    if context.names_cluster()
        && let Ok(mds) = context.mds()
    {
        repo.report_loss(&index.key(), &mds, &args.repo).await;
    }
    repo_failed(cause).followed_by(&index.damage_advice())
}

pub(super) async fn serve(context: &Context, args: BackupServeArgs) -> Result<()> {
    let BackupServeArgs { backup, socket, socket_mode, socket_group, listen, tls, repo: from } =
        args;
    let (repo, index) = from.find_to_read(context, &backup).await?;
    let device = open(context, repo.clone(), &index).await?;
    let description = format!("backup {} of {}", index.id, index.volume);
    let export = Export {
        name: index.id.to_string(),
        description: description.clone(),
        device: AnyDevice::new(device.clone()),
        changed_since: vec![],
    };
    let ready = |uris: Vec<String>| {
        let view = json!({
            "ready": true, "backup": index.id, "disk": index.disk, "volume": index.volume,
            "size_bytes": index.size_bytes, "uris": uris,
        });
        let size = ByteLen(index.size_bytes);
        let text = format!("ready: {description} ({size}, read-only) on {}", uris.join(" and "));
        Ok(context.out.result(&view, |_| text)?)
    };
    ogee_os::panics::abort_on_panic();
    let server = StandaloneServer { socket, socket_mode, socket_group, listen, tls: tls.options() };
    let served = server.run(export, ready).await;
    if let Some(cause) = device.take_failure().filter(|it| it.kind == RepoErrorKind::Corrupt) {
        return Err(record_damage(context, &from, &repo, &index, cause).await);
    }
    served.context(format!("serve {description} over NBD"))
}
