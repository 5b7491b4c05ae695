//! `ogee backup ls`, `show` and `verify`.

use super::find::with_any_cluster;
use super::repo_args::{ReadArgs, repo_failed};
use crate::output::{Progress, counted, date, elapsed_seconds, table};
use crate::{Context, Result, task};
use clap::Args;
use ogee_cli_support::fail;
use ogee_common::clock;
use ogee_common::size::ByteLen;
use ogee_proto::Work;
use ogee_proto::mds::VerifyTask;
use ogee_snapclone::service::BackupView;
use ogee_snapclone::{Asker, RepoError, Repository, Start};
use std::collections::BTreeSet;

/// Backups in the table of `backup ls`, unless the user asks for more.
const TABLE_ROWS: usize = 100;
/// Backups that `backup ls` reads at once.
const PAGE_ROWS: usize = 500;

/// Arguments that name one backup.
#[derive(Debug, Clone, Args)]
pub(crate) struct OneArgs {
    /// A backup's id or its first digits; or for the newest, a volume's name or disk id, with an
    /// optional @SNAPSHOT
    pub backup: String,
    #[command(flatten)]
    pub repo: ReadArgs,
}

#[derive(Debug, Clone, Args)]
pub(crate) struct VerifyArgs {
    #[command(flatten)]
    pub(super) one: OneArgs,
    /// Run in the background as a snapclone task; --repo must be a name (ogee repo ls)
    #[arg(long = "background", conflicts_with = "as_of")]
    detach: bool,
    /// Check every Nth block only
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..), value_name = "N")]
    sample: u64,
}

#[derive(Debug, Clone, Args)]
pub(crate) struct LsArgs {
    /// Only backups of the volume with this disk id, or of volumes that have or had this name
    volume: Option<String>,
    /// Only this many of the newest [default: 100; with --json, all]
    #[arg(long, value_name = "N")]
    limit: Option<std::num::NonZeroUsize>,
    /// List all backups, which takes one request to the repository for each
    #[arg(long, conflicts_with = "limit")]
    all: bool,
    #[command(flatten)]
    pub(super) repo: ReadArgs,
}

/// Lists the newest backups, oldest first.
pub(crate) async fn ls(context: &Context, args: &LsArgs) -> Result<()> {
    // JSON output is not truncated by default, because a script could mistake a partial list for
    // the whole.
    let default = if args.all || context.out.json { usize::MAX } else { TABLE_ROWS };
    let limit = args.limit.map_or(default, usize::from);
    let repo = args.repo.open(context).await?;
    let (backups, has_older) = with_any_cluster(context, async |asker| {
        newest(&repo, args.volume.as_deref(), limit, asker).await
    })
    .await?;
    context.out.result(&backups, |list| listing(list, has_older))
}

fn listing(list: &[BackupView], has_older: bool) -> String {
    let rows = table(list)
        .column("BACKUP", |b| &b.backup)
        .column("VOLUME", |b| &b.volume)
        .column("DISK", |b| &b.disk)
        .column("TAKEN", |b| date(b.snapshot_unix_ms))
        .column("SIZE", |b| ByteLen(b.size_bytes))
        .column("DATA", |b| ByteLen(b.data_bytes))
        .column("STORED", |b| ByteLen(b.stored_bytes))
        .column("STATE", |b| format!("{}{}", state(b), if b.only_parent { ", parent" } else { "" }))
        .column("SNAPSHOT", |b| &b.snapshot)
        .counted("backup");
    let older = if has_older { "; for older ones, name a volume or use --all" } else { "" };
    let parents = match list.iter().any(|backup| backup.only_parent) {
        true => "\na parent is a snapshot that was backed up only because its clones were",
        false => "",
    };
    let keys: BTreeSet<_> = list.iter().filter_map(needed_key).collect();
    let keys: String = keys.iter().flat_map(|key| ["\nsome need key ", key]).collect();
    format!("{rows}{older}{parents}{keys}")
}

/// The newest `limit` backups, oldest first, and whether there are older ones. Reads them in
/// pages, because all indexes together can be large.
async fn newest(
    repo: &Repository,
    volume: Option<&str>,
    limit: usize,
    asker: &Asker<'_>,
) -> std::result::Result<(Vec<BackupView>, bool), RepoError> {
    let mut backups = Vec::new();
    let mut next = Some(Start::Newest);
    while let Some(start) = next.filter(|_| backups.len() < limit) {
        let page = repo.list(volume, start, PAGE_ROWS.min(limit - backups.len()), asker).await?;
        backups.extend(page.backups.into_iter().map(BackupView::from));
        next = page.next.map(Start::After);
    }
    backups.reverse();
    Ok((backups, next.is_some()))
}

fn needed_key(backup: &BackupView) -> Option<String> {
    Some(format!("{} ({})", backup.key.as_ref()?, backup.key_fingerprint.as_ref()?))
}

const fn state(backup: &BackupView) -> &'static str {
    match (backup.damaged, backup.frozen) {
        (true, _) => "damaged",
        (false, true) => "ok, frozen",
        (false, false) => "ok",
    }
}

pub(crate) async fn show(context: &Context, args: &OneArgs) -> Result<()> {
    let (repo, index) = args.repo.find_to_read(context, &args.backup).await?;
    let view = BackupView::from(repo.listed(index).await.map_err(repo_failed)?);
    context.out.result(&view, |v| {
        let reason = match v.policy {
            Some(policy) => format!("by policy {policy}"),
            None if v.only_parent => "as the parent of clones".to_owned(),
            None => "on request".to_owned(),
        };
        let block = ByteLen(u64::from(v.block_bytes));
        let mut lines = vec![
            format!("backup      {}", v.backup),
            format!("state       {}", state(v)),
            format!("volume      {}, disk {}", v.volume, v.disk),
            format!("snapshot    {}, {}", v.snapshot, date(v.snapshot_unix_ms)),
            format!("made        {}, {reason}", date(v.made_unix_ms)),
            format!("size        {}", ByteLen(v.size_bytes)),
            format!("data        {}, in blocks of {block}", ByteLen(v.data_bytes)),
            format!("added       {}, {} as stored", ByteLen(v.new_bytes), ByteLen(v.stored_bytes)),
            format!("root        {}", v.root),
        ];
        lines.extend(needed_key(v).map(|key| format!("needs key   {key}")));
        lines.extend(v.owner.iter().map(|owner| format!("owner       {owner}")));
        lines.extend(v.labels.iter().map(|(key, value)| format!("label       {key}={value}")));
        lines.extend(v.parent.iter().map(|parent| format!("clone of    backup {parent}")));
        lines.extend(v.consistency_point.iter().map(|point| format!("group       {point}")));
        lines.join("\n")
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
    let (repo, index) = args.one.repo.find_to_read(context, &args.one.backup).await?;
    let progress = Progress::new("verify", index.size_bytes, context.out.json);
    let start = clock::now();
    let report =
        ogee_snapclone::verify(&repo, &index, args.sample, |bytes| progress.advance(bytes)).await;
    progress.finish();
    let report = report.map_err(repo_failed)?;
    if report.damaged > 0 {
        if let Ok(mds) = context.mds() {
            repo.report_loss(&index.key(), &mds, &args.one.repo.repo).await;
        }
        let objects = counted(report.damaged, "object");
        let text = format!("backup {} is damaged: {objects} missing or damaged", index.id);
        let error = match report.damage.into_iter().next() {
            Some(first) => repo_failed(first).within(text),
            None => fail::failure(text),
        };
        return Err(error.with_advice("create a new one: ogee backup create VOLUME --full"));
    }
    let result = serde_json::json!({
        "backup": index.id, "damaged": 0, "blocks": report.blocks, "bytes": report.bytes, "seconds": elapsed_seconds(start),
    });
    let whole = if args.sample == 1 { "is whole" } else { "shows no damage" };
    let read = ByteLen(report.bytes);
    context.out.result(&result, |_| format!("backup {} {whole}: {read} read", index.id))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_listing_marks_the_backups_that_were_made_only_for_clones() {
        let backups =
            [true, false].map(|only_parent| BackupView { only_parent, ..Default::default() });
        let text = listing(&backups, false);
        let marked = text.lines().skip(1).take(2).map(|row| row.contains("ok, parent"));
        assert!(marked.eq([true, false]), "{text}");
        assert!(!listing(&backups[1..], false).contains("parent"));
    }
}
