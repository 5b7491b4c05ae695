//! `ogee backup profile`. A boot profile lists a backup's pages in the order in which a boot reads
//! them. It is stored with the backup and guides hydration.

use super::list::OneArgs;
use super::repo_args::{RepoArgs, repo_failed};
use crate::{Context, Result};
use clap::Subcommand;
use ogee_cli_support::fail::OrError;
use ogee_common::size::ByteLen;
use ogee_snapclone::{Asker, BackupId, BootProfile};
use std::path::PathBuf;

#[derive(Debug, Clone, Subcommand)]
pub(crate) enum ProfileCommand {
    /// Store a recorded profile with a backup, replacing any existing one
    #[command(
        after_help = "Example:\n  ogee daemon vhost-blk vm1 --socket /run/vm1.sock --record-profile vm1.profile\n  \
        ogee backup profile record golden --from vm1.profile --repo file:///srv/backup"
    )]
    Record {
        /// A prefix of the backup id, or VOLUME or VOLUME@SNAPSHOT for its newest backup
        backup: String,
        /// A file written by `ogee daemon vhost-blk --record-profile`
        #[arg(long, value_name = "FILE")]
        from: PathBuf,
        #[command(flatten)]
        repo: RepoArgs,
    },
    /// Show how much data a backup's profile covers
    #[command(after_help = "Example:\n  ogee backup profile show golden --repo file:///srv/backup")]
    Show(OneArgs),
}

pub(crate) async fn run(context: &Context, command: ProfileCommand) -> Result<()> {
    match command {
        ProfileCommand::Record { backup, from, repo } => {
            let name = from.display().to_string();
            let read = std::fs::read(&from).or_usage(format!("read {name}"))?;
            let profile = BootProfile::parse(&name, &read).map_err(repo_failed)?;
            let repo = repo.open(context).await?;
            let mds = context.names_cluster().then(|| context.mds()).transpose()?;
            let asker = Asker { mds: mds.as_deref(), tenant: None };
            let index = repo.resolve(&backup, &asker).await.map_err(repo_failed)?;
            repo.set_profile(index.id, &profile).await.map_err(repo_failed)?;
            print_profile(context, index.id, Some(&profile))
        }
        ProfileCommand::Show(args) => {
            let (repo, index) = args.repo.find(context, &args.backup).await?;
            let profile = repo.profile(index.id).await.map_err(repo_failed)?;
            print_profile(context, index.id, profile.as_ref())
        }
    }
}

fn print_profile(context: &Context, backup: BackupId, profile: Option<&BootProfile>) -> Result<()> {
    let (bytes, runs) = profile.map_or((0, 0), |p| (p.bytes(), p.runs()));
    let view = serde_json::json!({"backup": backup, "profile": profile.is_some(), "bytes": bytes, "runs": runs});
    context.out.result(&view, |_| match profile {
        Some(_) => format!("backup {backup} has a boot profile: {} in {runs} runs", ByteLen(bytes)),
        None => format!("backup {backup} has no boot profile"),
    })
}
