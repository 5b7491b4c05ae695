//! `ogee backup init`: creates a repository.
//!
//! Invariant: no other command, service or API creates one. Otherwise a backup to an unmounted disk
//! would create a repository under the mount point and report success.

use super::place::{RepoArgs, repo_failed};
use crate::connect::Context;
use crate::error::CliError;
use crate::task;
use clap::Args;
use ogee_snapclone::service::{InitTask, Work};

/// Arguments of `backup init`.
#[derive(Debug, Clone, Args)]
pub(crate) struct InitArgs {
    /// Run in the background as a snapclone task; --repo names a repository in its configuration
    #[arg(long)]
    detach: bool,
    #[command(flatten)]
    repo: RepoArgs,
}

/// Runs `backup init`. Fails if a repository already exists or the storage is unsuitable.
pub(crate) async fn run(context: &Context, args: &InitArgs) -> Result<(), CliError> {
    if args.detach {
        return task::leave(context, &Work::Init(InitTask {}), args.repo.name()?).await;
    }
    let repo = args.repo.place().create().await.map_err(repo_failed)?;
    let view = serde_json::json!({"repository": args.repo.shown(), "id": repo.id()});
    context.out.result(&view, |_| format!("made repository {}", args.repo.shown()))
}
