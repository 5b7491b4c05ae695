//! `ogee backup ls`, `show`, `verify`, `rm` and `gc`.

use super::repo_args::{RepoArgs, repo_failed};
use crate::output::{Progress, counted, date, elapsed_seconds, table};
use crate::{Context, Result, task};
use clap::Args;
use ogee_cli_support::duration;
use ogee_cli_support::fail::{self, ErrorContext};
use ogee_client::MdsClient;
use ogee_common::clock;
use ogee_common::size::ByteLen;
use ogee_proto::Work;
use ogee_proto::mds::{GcTask, RemoveTask, VerifyTask};
use ogee_snapclone::service::BackupView;
use ogee_snapclone::{BackupDependents, BackupId, Repository, collect};
use std::time::Duration;

/// A run sends a heartbeat every 30 s. After an hour without one it counts as dead.
const ABANDON_AFTER_SECONDS: u64 = 3600;

/// Arguments that name one backup.
#[derive(Debug, Clone, Args)]
pub(crate) struct OneArgs {
    /// A prefix of the backup id, or VOLUME or VOLUME@SNAPSHOT for its newest backup
    pub backup: String,
    #[command(flatten)]
    pub repo: RepoArgs,
}

#[derive(Debug, Clone, Args)]
pub(crate) struct RmArgs {
    #[command(flatten)]
    one: OneArgs,
    /// Run in the background as a snapclone task; --repo names a repository in its configuration
    #[arg(long)]
    detach: bool,
    /// Skip the check for lazily restored volumes that depend on the backup; they lose all data
    /// that is not hydrated yet
    #[arg(long, conflicts_with = "detach")]
    force: bool,
}

#[derive(Debug, Clone, Args)]
pub(crate) struct VerifyArgs {
    #[command(flatten)]
    one: OneArgs,
    /// Run in the background as a snapclone task; --repo names a repository in its configuration
    #[arg(long)]
    detach: bool,
    /// Check every Nth block only
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..), value_name = "N")]
    sample: u64,
}

#[derive(Debug, Clone, Args)]
pub(crate) struct GcArgs {
    /// Abandon unfinished backups without a heartbeat for this long; one that is still running then
    /// fails safely
    #[arg(long, default_value_t = ABANDON_AFTER_SECONDS, value_name = "DURATION")]
    #[arg(value_parser = duration::SECONDS.parser::<u64>(0..=u32::MAX))]
    abandon_after: u64,
    /// Run in the background as a snapclone task; --repo names a repository in its configuration
    #[arg(long)]
    detach: bool,
    #[command(flatten)]
    repo: RepoArgs,
}

/// Warns about damaged indexes and lists the rest.
pub(crate) async fn ls(context: &Context, repo: &RepoArgs) -> Result<()> {
    let repo = repo.open(context).await?;
    let mut backups = Vec::new();
    for found in repo.backups().await.map_err(repo_failed)? {
        match found {
            Ok(index) => backups.push(BackupView::from(index)),
            Err(e) => context.out.warn(&repo_failed(e).chain()),
        }
    }
    context.out.result(&backups, |list| {
        table(list)
            .column("BACKUP", |b| &b.backup)
            .column("VOLUME", |b| &b.volume)
            .column("SNAPSHOT", |b| &b.snapshot)
            .column("MADE", |b| date(b.made_unix_ms))
            .column("SIZE", |b| ByteLen(b.size_bytes))
            .column("DATA", |b| ByteLen(b.data_bytes))
            .column("STORED", |b| ByteLen(b.stored_bytes))
            .counted("backup")
    })
}

pub(crate) async fn show(context: &Context, args: &OneArgs) -> Result<()> {
    let view = BackupView::from(args.repo.find(context, &args.backup).await?.1);
    context.out.result(&view, |v| {
        format!(
            "backup      {}\nvolume      {} ({} of cluster {})\nsnapshot    {}, {}\nmade        {}, generation {}\n\
             size        {}\ndata        {}, in blocks of {}\nadded       {}, {} as stored\nroot        {}",
            v.backup, v.volume, v.volume_id, v.cluster, v.snapshot, date(v.snapshot_unix_ms), date(v.made_unix_ms),
            v.generation, ByteLen(v.size_bytes), ByteLen(v.data_bytes), ByteLen(u64::from(v.block_bytes)),
            ByteLen(v.new_bytes), ByteLen(v.stored_bytes), v.root,
        )
    })
}

pub(crate) async fn verify(context: &Context, args: &VerifyArgs) -> Result<()> {
    if args.detach {
        let work = Work::Verify(VerifyTask {
            backup: args.one.backup.clone(),
            sample: args.sample,
            tenant: None,
        });
        return task::leave(context, &work, args.one.repo.name(context)?).await;
    }
    let (repo, index) = args.one.repo.find(context, &args.one.backup).await?;
    let progress = Progress::new("verify", index.size_bytes, context.out.json);
    let start = clock::now();
    let report =
        ogee_snapclone::verify(&repo, &index, args.sample, |bytes| progress.advance(bytes)).await;
    progress.finish();
    let report = report.map_err(repo_failed)?;
    if report.damaged > 0 {
        let objects = counted(report.damaged, "object");
        let text = format!("backup {} is damaged: {objects} missing or damaged", index.id);
        let error = match report.damage.into_iter().next() {
            Some(first) => repo_failed(first).within(text),
            None => fail::failure(text),
        };
        return Err(error.with_advice("make a new one: ogee backup create VOLUME --full"));
    }
    let result = serde_json::json!({
        "backup": index.id, "damaged": 0, "blocks": report.blocks, "bytes": report.bytes, "seconds": elapsed_seconds(start),
    });
    let whole = if args.sample == 1 { "is whole" } else { "shows no damage" };
    let read = ByteLen(report.bytes);
    context.out.result(&result, |_| format!("backup {} {whole}: {read} read", index.id))
}

/// Runs `backup rm`. A damaged backup must be named by its full id. Asks the cluster whether a
/// volume depends on the backup. If no cluster is configured, as on a host that only holds the
/// repository, relies on the pins in the repository and warns.
pub(crate) async fn rm(context: &Context, args: &RmArgs) -> Result<()> {
    let RmArgs { one: args, detach, force } = args;
    if *detach {
        let work = Work::Remove(RemoveTask { backup: args.backup.clone() });
        return task::leave(context, &work, args.repo.name(context)?).await;
    }
    let repo = args.repo.open(context).await?;
    let is_whole_id = args.backup.len() == 16 && args.backup.bytes().all(|b| b.is_ascii_hexdigit());
    let id = match u64::from_str_radix(&args.backup, 16) {
        Ok(id) if is_whole_id => BackupId(id),
        _ => repo.find(&args.backup).await.map_err(repo_failed)?.backup_id(),
    };
    // Set up the connection first, so that bad settings fail before the removal starts.
    let cluster = if *force || !context.names_cluster() { None } else { Some(context.mds()?) };
    let removal = repo.begin_removal(id).await.map_err(repo_failed)?;
    if !*force && let Err(refused) = refuse_needed(&repo, cluster.as_deref(), id).await {
        if let Err(e) = removal.take_back().await {
            let action = "cancel the removal; ogee backup gc cancels it after an hour";
            context.out.warn(&repo_failed(e).within(action).chain());
        }
        return Err(refused);
    }
    removal.carry_out().await.map_err(repo_failed)?;
    if cluster.is_none() && !*force {
        context.out.warn(
            "no cluster is named, so none was asked whether a volume depends on the backup (--mds)",
        );
    }
    context.out.result(&serde_json::json!({"removed": id.to_string()}), |_| format!("removed {id}"))
}

/// Fails if a volume depends on the backup, or if the MDS cannot be asked.
async fn refuse_needed(repo: &Repository, mds: Option<&MdsClient>, id: BackupId) -> Result<()> {
    let own = match mds {
        Some(mds) => BackupDependents::ask(mds).await,
        None => Ok(BackupDependents::default()),
    };
    let own = own.context("ask whether a volume depends on the backup");
    let advice = "nothing was removed; to skip the check: ogee backup rm --force";
    let own = own.map_err(|e| e.with_advice(advice))?;
    let why = repo.why_needed(id, &own).await.map_err(repo_failed)?;
    why.map_or(Ok(()), |why| Err(fail::conflict(why)))
}

pub(crate) async fn gc(context: &Context, args: &GcArgs) -> Result<()> {
    if args.detach {
        let work = Work::Gc(GcTask { abandon_after_seconds: args.abandon_after });
        return task::leave(context, &work, args.repo.name(context)?).await;
    }
    let repo = args.repo.open(context).await?;
    let done = collect(&repo, Duration::from_secs(args.abandon_after)).await;
    let report = done.map_err(|e| repo_failed(e).within("collect garbage"))?;
    let result = serde_json::json!({
        "blocks_deleted": report.blocks, "blocks_kept": report.kept_blocks, "backups_deleted": report.backups,
        "runs_given_up": report.runs_given_up, "removals_given_up": report.removals_given_up, "temporary_deleted": report.temporary,
    });
    let blocks = counted(report.blocks, "block");
    let kept = report.kept_blocks;
    let runs = counted(report.runs_given_up, "interrupted backup");
    let text = format!("{blocks} deleted, {kept} kept; {runs} abandoned");
    context.out.result(&result, |_| text)
}
