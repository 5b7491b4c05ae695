//! `ogee admin mds backup` and `ogee admin mds recover`.

use crate::Result;
use crate::connect::{Context, Mds};
use crate::error::CliError;
use crate::output::{Progress, counted, date, joined};
use bytes::Bytes;
use clap::Args;
use ogee_cli_support::fail::{self, ErrorContext, OnFile, OrError};
use ogee_cli_support::work::Poller;
use ogee_common::clock;
use ogee_common::size::ByteLen;
use ogee_image::export::{PartialFile, Replace};
use ogee_proto::MdsErrorKind;
use ogee_proto::mds as m;
use ogee_proto::metadata_copy::MetadataCopy;
use serde::Serialize;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// How long a recovery waits for the chunkservers' reports. They poll twice per second, so a live
/// one reports well within this time.
const REPORT_TIMEOUT: Duration = Duration::from_secs(60);
/// How long to wait for enough chunkserver heartbeats to tell whether the metadata is outdated.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(15);
const NO_COPY: &str = "nothing was changed: no chunkserver has a copy of the metadata, so no volume would be recovered. Name a copy that \
    `ogee admin mds backup` wrote: ogee admin mds recover --from FILE";
const VOLUMES_NAMED_MAX: usize = 10;
/// Bytes per request when uploading a copy.
const PIECE_BYTES: usize = 1 << 20;

#[derive(Debug, Clone, Default, Args)]
pub(crate) struct RecoverArgs {
    /// Only show what would be recovered
    #[arg(long)]
    dry_run: bool,
    /// A copy that `ogee admin mds backup` wrote; it is used if no chunkserver has a newer one
    #[arg(long, value_name = "FILE")]
    from: Option<PathBuf>,
    /// Continue without these lost chunkservers; anything that only they know is not recovered
    #[arg(long, value_delimiter = ',', value_name = "ID")]
    without: Vec<u32>,
    /// Continue even if no copy of the metadata exists; no volume is recovered
    #[arg(long)]
    without_copy: bool,
    /// Continue even if new data that only lost replicas had will read as zeros
    #[arg(long)]
    accept_zeros: bool,
    /// Continue, and let every GiB that lost replicas may have had give IO errors permanently. That
    /// includes the unwritten GiBs of the volumes in their pool
    #[arg(long, conflicts_with = "accept_zeros")]
    accept_errors: bool,
}

impl RecoverArgs {
    /// The same command line, with `--without` set to these chunkservers.
    fn command_without(&self, silent: &[u32]) -> String {
        let dry_run = if self.dry_run { " --dry-run" } else { "" };
        let from = self.from.as_ref().map(|file| format!(" --from '{}'", file.display()));
        let from = from.unwrap_or_default();
        let without_copy = if self.without_copy { " --without-copy" } else { "" };
        let zeros = if self.accept_zeros { " --accept-zeros" } else { "" };
        let errors = if self.accept_errors { " --accept-errors" } else { "" };
        let silent = joined(silent, ",");
        format!(
            "ogee admin mds recover{dry_run}{from}{without_copy}{zeros}{errors} --without {silent}"
        )
    }

    /// Refuses a plan that loses more than the operator has accepted.
    fn check(&self, planned: &m::RecoveryResult, has_copy: bool) -> Result<()> {
        // Refuse even if no data was reported: freshly started chunkservers may not list it yet.
        if !has_copy && !self.without_copy && planned.volumes == 0 {
            return Err(fail::conflict(NO_COPY));
        }
        let named = planned.unknown.iter().filter_map(|l| l.strip_suffix(ogee_mds::MAY_READ_ZEROS));
        let named: Vec<_> = named.take(VOLUMES_NAMED_MAX).collect();
        if named.is_empty() || self.accept_zeros {
            return Ok(());
        }
        Err(fail::conflict(format!(
            "nothing was changed: most replicas of a copyset have not reported or cannot reach \
             each other, so new data may read as zeros in {} (--dry-run lists all); start and \
             connect their chunkservers, or if they are lost, add --accept-zeros to keep using \
             these volumes; with --accept-errors instead, reads and writes may fail permanently in \
             every GiB that seems unwritten",
            named.join(", ")
        )))
    }
}

#[derive(Debug, Serialize)]
struct BackupView {
    file: String,
    bytes: u64,
    taken_unix_ms: u64,
}

pub(super) async fn backup(context: &Context, file: &Path) -> Result<()> {
    let action = "copy the metadata";
    let mds = context.mds()?;
    let request = m::CopyMetadataRequest { copy: ogee_common::rng::nonzero_u64(), page: 0 };
    let first = mds.copy_metadata(request).await.context(action)?;
    let mut pages = vec![first.page];
    for page in 1..first.pages {
        let request = m::CopyMetadataRequest { copy: first.copy, page };
        pages.push(mds.copy_metadata(request).await.context(action)?.page);
    }
    let cluster = first.cluster[..].try_into().unwrap_or_default();
    let version = first.version.unwrap_or_default();
    let taken_unix_ms = first.taken_unix_ms;
    let copy = MetadataCopy { cluster, version, taken_unix_ms, pages };
    may_replace(file, &copy)?;
    let bytes = copy.encode();
    let partial = PartialFile::create(file, Replace::Yes)?;
    partial.handle()?.write_all(&bytes).on_file("write", file)?;
    partial.commit()?;
    let view =
        BackupView { file: file.display().to_string(), bytes: bytes.len() as u64, taken_unix_ms };
    context.out.result(&view, |v| {
        format!("{}: the metadata of {}, {}", v.file, date(v.taken_unix_ms), ByteLen(v.bytes))
    })
}

/// Only an older copy of the same cluster may be overwritten.
fn may_replace(file: &Path, copy: &MetadataCopy) -> Result<()> {
    let old = match std::fs::read(file) {
        Ok(old) => old,
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => return Ok(()),
        Err(e) => return Err(CliError::file("read", file, e)),
    };
    let refuse =
        |why| Err(fail::conflict(format!("{} {why}; choose another name", file.display())));
    match MetadataCopy::decode_header(&old) {
        Err(_) => refuse("exists and is not a metadata copy"),
        Ok(old) if old.cluster != copy.cluster => refuse("is a copy of another cluster's metadata"),
        Ok(old)
            if (old.version.lead, old.version.revision)
                > (copy.version.lead, copy.version.revision) =>
        {
            refuse("is a newer copy")
        }
        Ok(_) => Ok(()),
    }
}

#[derive(Debug, Serialize)]
struct RecoveryView {
    dry_run: bool,
    /// Timestamp of the copy that the recovery is based on; 0 if there was none.
    copy_unix_ms: u64,
    volumes: u32,
    snapshots: u32,
    copysets: u32,
    chunkservers: u32,
    changes: Vec<String>,
    unknown: Vec<String>,
}

impl RecoveryView {
    fn text(&self) -> String {
        let copy = match self.copy_unix_ms {
            0 => "no copy of the metadata was found; names of volumes are lost".to_owned(),
            taken => format!("from the copy of {}", date(taken)),
        };
        let verb = if self.dry_run { "would recover" } else { "recovered" };
        let mut text = format!(
            "{verb} {} with {}, {} and {}, {copy}",
            counted(self.volumes, "volume"),
            counted(self.snapshots, "snapshot"),
            counted(self.copysets, "copyset"),
            counted(self.chunkservers, "chunkserver"),
        );
        for (title, lines) in
            [("changed since that copy:", &self.changes), ("not recovered:", &self.unknown)]
        {
            if !lines.is_empty() {
                text.push_str(&format!("\n{title}\n  {}", lines.join("\n  ")));
            }
        }
        text
    }
}

/// Rebuilds the metadata from its newest copy and the chunkservers' reports.
pub(super) async fn recover(context: &Context, args: RecoverArgs) -> Result<()> {
    let mds = context.mds()?;
    let action = "recover the metadata";
    // Check the file first. Otherwise "up to date" would seem to confirm a missing or damaged copy.
    let copy = args.from.as_deref().map(|file| read_copy(file).map(|bytes| (file, bytes)));
    let copy = copy.transpose()?;
    let state = begin(&mds).await.context(action)?;
    if !state.outdated {
        let unused = copy.map(|(file, _)| format!(", so {} was not used", file.display()));
        let unused = unused.unwrap_or_default();
        let text = format!("the metadata is up to date: there is nothing to recover{unused}");
        return context.out.result(&serde_json::json!({"outdated": false}), |_| text);
    }
    if let Some((file, bytes)) = &copy {
        offer(&mds, state.recovery, file, bytes).await?;
    }
    let state = gather(context, &mds, state.recovery, &args).await?;
    let finish = |dry_run| {
        mds.finish_recovery(m::FinishRecoveryRequest {
            recovery: state.recovery,
            dry_run,
            accept_errors: args.accept_errors,
        })
    };
    if !args.dry_run {
        // Do a dry run first: after a real recovery, a copy found later cannot be used.
        args.check(&finish(true).await.context(action)?, state.copy_unix_ms != 0)?;
    }
    let done = finish(args.dry_run).await.context(action)?;
    let view = RecoveryView {
        dry_run: args.dry_run,
        copy_unix_ms: state.copy_unix_ms,
        volumes: done.volumes,
        snapshots: done.snapshots,
        copysets: done.copysets,
        chunkservers: done.chunkservers,
        changes: done.changes,
        unknown: done.unknown,
    };
    context.out.result(&view, RecoveryView::text)
}

/// Waits until the chunkservers have shown whether the metadata is outdated. An MDS cannot know
/// that by itself, even if it is empty.
async fn begin(mds: &Mds) -> Result<m::RecoveryState> {
    let began = clock::now();
    let mut poller = Poller::default();
    loop {
        let state = mds.gather_recovery(m::GatherRecoveryRequest { recovery: 0 }).await;
        let state = state.context("ask the MDS")?;
        if state.outdated || state.confirmed {
            return Ok(state);
        }
        if began.elapsed() > HEARTBEAT_TIMEOUT {
            return Err(fail::unavailable(
                "nothing was changed: too few chunkservers report to tell whether it is up to \
                 date; start them, check that their configurations name this MDS, and try again",
            ));
        }
        poller.pause().await;
    }
}

/// Reads a file that `ogee admin mds backup` wrote, and checks that it is intact.
fn read_copy(file: &Path) -> Result<Bytes> {
    let bytes = Bytes::from(std::fs::read(file).on_file("read", file)?);
    MetadataCopy::decode(&bytes).or_usage(format!("use {}", file.display()))?;
    Ok(bytes)
}

async fn offer(mds: &Mds, recovery: u64, file: &Path, bytes: &Bytes) -> Result<()> {
    let action = || format!("use {}", file.display());
    for offset in (0..bytes.len()).step_by(PIECE_BYTES) {
        let end = (offset + PIECE_BYTES).min(bytes.len());
        let last = end == bytes.len();
        let bytes = bytes.slice(offset..end);
        let piece = m::CopyPiece { recovery, chunkserver: 0, offset: offset as u64, bytes, last };
        if !mds.offer_copy(piece).await.context(action())?.wanted {
            break;
        }
    }
    Ok(())
}

/// Waits for a report from every chunkserver not listed in `--without`.
async fn gather(
    context: &Context,
    mds: &Mds,
    recovery: u64,
    args: &RecoverArgs,
) -> Result<m::RecoveryState> {
    let began = clock::now();
    let mut progress = None;
    let mut poller = Poller::default();
    loop {
        let state = mds.gather_recovery(m::GatherRecoveryRequest { recovery }).await;
        let state = state.context("recover the metadata")?;
        let is_silent =
            |c: &&m::RecoveryMember| !c.reported && !args.without.contains(&c.chunkserver);
        let silent: Vec<_> = state.members.iter().filter(is_silent).collect();
        let all = state.members.len() as u64;
        let bar =
            progress.get_or_insert_with(|| Progress::items("chunkservers", all, context.out.json));
        bar.reach(all - silent.len() as u64);
        // Stop waiting if the metadata is no longer outdated, because another operator has finished
        // the recovery.
        if !state.outdated || (silent.is_empty() && state.members.iter().any(|c| c.reported)) {
            bar.finish();
            return Ok(state);
        }
        if clock::now().saturating_duration_since(began) > REPORT_TIMEOUT {
            bar.finish();
            // Do not suggest `--without` if the MDS knows that the silent chunkservers are not
            // lost. A dry run shows that.
            let trial = m::FinishRecoveryRequest { recovery, dry_run: true, ..Default::default() };
            if let Err(refusal) = mds.finish_recovery(trial).await
                && refusal.kind == MdsErrorKind::InUse
            {
                return Err(refusal).context("recover the metadata");
            }
            return Err(no_report(&silent, &state, args));
        }
        poller.pause().await;
    }
}

fn no_report(
    silent: &[&m::RecoveryMember],
    state: &m::RecoveryState,
    args: &RecoverArgs,
) -> CliError {
    if state.members.iter().all(|c| !c.reported) {
        let text = "no chunkserver reports; are they running, and do their configurations name these metadata servers?";
        return fail::unavailable(text);
    }
    let names = joined(silent.iter().map(|c| format!("{} ({})", c.chunkserver, c.addr)), ", ");
    // Drop ids from the user's `--without` that are not actually silent.
    let ids: Vec<u32> =
        state.members.iter().filter(|c| !c.reported).map(|c| c.chunkserver).collect();
    fail::unavailable(format!(
        "nothing was changed: chunkservers {names} do not report; start them and run the same command again. Only if they are lost permanently, and not just cut off from this host: {}",
        args.command_without(&ids)
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zeros_need_consent() {
        let unknown = vec![format!("vm/a{}", ogee_mds::MAY_READ_ZEROS)];
        let planned = m::RecoveryResult { unknown, ..Default::default() };
        let args = RecoverArgs::default();
        assert!(args.check(&planned, true).is_err_and(|e| e.to_string().contains("in vm/a ")));
        RecoverArgs { accept_zeros: true, ..args }.check(&planned, true).expect("accepted");
    }

    #[test]
    fn the_advice_keeps_what_was_typed() {
        let args = RecoverArgs {
            dry_run: true,
            from: Some("/srv/a copy".into()),
            without: vec![4, 1, 77],
            ..RecoverArgs::default()
        };
        let member = |chunkserver, reported| m::RecoveryMember {
            chunkserver,
            addr: "10.0.0.5:6700".to_owned(),
            reported,
        };
        let members = vec![member(1, true), member(4, false), member(5, false)];
        let state = m::RecoveryState { members, ..Default::default() };
        let text = no_report(&[&state.members[2]], &state, &args).to_string();
        assert!(
            text.ends_with("ogee admin mds recover --dry-run --from '/srv/a copy' --without 4,5"),
            "{text}"
        );
    }
}
