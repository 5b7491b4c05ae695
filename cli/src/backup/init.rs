//! `ogee backup init`: creates a repository.
//!
//! Invariant: only this command and `ogee repo add` create one. Otherwise a backup to an unmounted
//! disk would create a repository under the mount point and report success.

use super::repo_args::{RepoArgs, repo_failed};
use crate::{Context, Result, task};
use clap::Args;
use ogee_common::limits::{BACKUP_BLOCK_BYTES_MAX, BACKUP_BLOCK_BYTES_MIN};
use ogee_common::size::parse_bytes;
use ogee_proto::Work;
use ogee_proto::mds::InitTask;

#[derive(Debug, Clone, Args)]
pub(crate) struct InitArgs {
    /// Run in the background as a snapclone task; --repo must be a name (ogee repo ls)
    #[arg(long = "background")]
    detach: bool,
    /// 256K, 512K or 1M (the default). Smaller blocks compress about 4 % worse, but make backups of
    /// scattered changes smaller
    #[arg(long, value_name = "BYTES", value_parser = block_size)]
    block_size: Option<u32>,
    #[command(flatten)]
    pub(super) repo: RepoArgs,
}

/// Fails if a repository already exists or the storage is unsuitable.
pub(crate) async fn run(context: &Context, args: &InitArgs) -> Result<()> {
    if args.detach {
        let work = Work::Init(InitTask { block_bytes: args.block_size });
        return task::leave(context, &work, args.repo.name(context)?).await;
    }
    let repo =
        args.repo.location(context).await?.create(args.block_size).await.map_err(repo_failed)?;
    let view = serde_json::json!({"repository": args.repo.repo, "id": repo.id()});
    context.out.result(&view, |_| format!("made repository {}", args.repo.repo))
}

pub(crate) fn block_size(text: &str) -> Result<u32, &'static str> {
    let bytes = parse_bytes(text).ok().and_then(|bytes| u32::try_from(bytes).ok());
    let sizes = BACKUP_BLOCK_BYTES_MIN..=BACKUP_BLOCK_BYTES_MAX;
    bytes.filter(|n| n.is_power_of_two() && sizes.contains(n)).ok_or("give 256K, 512K or 1M")
}
