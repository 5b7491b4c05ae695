//! `ogee mirror promote`, `demote`, `resync`, `sync`, `verify`, `rehearse` and `stop`.
//!
//! The MDS does not store a pending promotion, so a command that is interrupted while it waits
//! changes nothing.

use super::Conditions;
use crate::output::{Progress, counted, date, joined, or_dash, span, table};
use crate::{Context, Result};
use clap::Args;
use ogee_cli_support::duration::timeout_seconds;
use ogee_cli_support::fail;
use ogee_cli_support::work::Poller;
use ogee_common::clock;
use ogee_common::size::ByteLen;
use ogee_sdk::{MirrorAction, MirrorChange, MirrorOptions, MirrorRole, MirrorState};
use std::time::Duration;

/// After waiting this long, a command says what it is waiting for.
const EXPLAIN_AFTER: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, Args)]
pub(crate) struct ChangeArgs {
    #[command(flatten)]
    conditions: Conditions,
    /// All mirrored volumes
    #[arg(long, conflicts_with = "paths")]
    all: bool,
    /// Only check and show what would change
    #[arg(long)]
    dry_run: bool,
    /// Give up after waiting this long for the other site [default: never]
    #[arg(long, value_name = "DURATION", value_parser = timeout_seconds)]
    timeout: Option<u64>,
}

#[derive(Debug, Clone, Copy, Args)]
pub(crate) struct Damage {
    /// Continue even if data loss at this site has corrupted the last sync
    #[arg(long)]
    accept_damage: bool,
}

impl Damage {
    pub(super) fn options(self) -> MirrorOptions {
        MirrorOptions::new().accept_damage(self.accept_damage)
    }
}

pub(super) async fn run(
    context: &Context,
    action: MirrorAction,
    args: &ChangeArgs,
    options: MirrorOptions,
    force: bool,
) -> Result<()> {
    let is_harmless = matches!(action, MirrorAction::Sync | MirrorAction::Verify);
    if args.conditions.is_empty() && !args.all && !is_harmless {
        return Err(fail::usage("name volumes or folders, or give --peer, --policy or --all"));
    }
    let options = options.force(force).dry_run(args.dry_run);
    let mut changes = wait(context, action, args, options).await?;
    changes.sort_by(|a, b| a.mirror.volume.cmp(&b.mirror.volume));
    context.out.result(&changes, |changes| text(action, changes, args, force))?;
    let missed = changes.iter().filter(|it| is_missed(action, it));
    let differing = changes.iter().filter(|it| it.skipped.is_none() && differs(it)).count();
    let is_primary = |it: &MirrorChange| it.mirror.role == MirrorRole::Primary;
    match missed.count() {
        // Fail a resync that was run at the wrong site. Any other reason to skip a resync means
        // that there is nothing left to do.
        _ if action == MirrorAction::Resync
            && !changes.is_empty()
            && changes.iter().all(is_primary) =>
        {
            Err(fail::conflict(
                "no volume was resynced, because all are primary here; run this at the site whose data is to be replaced",
            ))
        }
        _ if action == MirrorAction::Verify && !args.dry_run && differing > 0 => {
            let what = format!("the two sites differ in {}", counted(differing, "volume"));
            Err(fail::failure(what).with_advice("to repair that, see: ogee mirror verify --help"))
        }
        0 => Ok(()),
        count if action == MirrorAction::Verify => Err(fail::failure(format!(
            "could not verify {}; see: ogee mirror status",
            counted(count, "secondary")
        ))),
        count => Err(fail::conflict(format!(
            "no guest can start here on {}; see: ogee mirror status",
            counted(count, "skipped volume")
        ))),
    }
}

const fn differs(change: &MirrorChange) -> bool {
    change.mirror.verification.differing_bytes > 0
}

fn is_missed(action: MirrorAction, change: &MirrorChange) -> bool {
    change.skipped.is_some() && is_needed(action, change.mirror.role, change.mirror.state)
}

/// Whether skipping a volume in this state makes the command fail. For example, a script would
/// start the volume's guest after a promotion that seemed to succeed.
fn is_needed(action: MirrorAction, role: MirrorRole, state: MirrorState) -> bool {
    match action {
        _ if state == MirrorState::Ended => false,
        MirrorAction::Promote => role != MirrorRole::Primary,
        MirrorAction::Rehearse | MirrorAction::Verify => role == MirrorRole::Secondary,
        _ => false,
    }
}

async fn wait(
    context: &Context,
    action: MirrorAction,
    args: &ChangeArgs,
    options: MirrorOptions,
) -> Result<Vec<MirrorChange>> {
    let client = &context.client()?;
    let selection = &args.conditions.selection();
    let options = options.timeout(Duration::ZERO);
    let mut outcome = client.try_change_mirrors(action, selection, &options).await?;
    let began = clock::now();
    let mut explained = (String::new(), began);
    let mut bar = None;
    let mut poller = Poller::default();
    while let Some(what) = outcome.waits_for {
        if args.timeout.is_some_and(|seconds| began.elapsed().as_secs() >= seconds) {
            return Err(fail::unavailable(format!("timed out waiting for {what}")));
        }
        if explained.0 != what && explained.1.elapsed() >= EXPLAIN_AFTER {
            // Remove the progress bar, so that the note can use its line.
            bar = None;
            context.out.note(&format!("waiting for {what}"));
            explained = (what, clock::now());
        }
        let is_verify = action == MirrorAction::Verify;
        let left = |MirrorChange { mirror, .. }: &MirrorChange| match is_verify {
            true => mirror.verification.total_bytes.saturating_sub(mirror.verification.done_bytes),
            false => mirror.total_bytes.saturating_sub(mirror.done_bytes),
        };
        let left: u64 = outcome.changes.iter().map(left).sum();
        if left > 0 {
            let label = if is_verify { "verify" } else { "sync" };
            bar.get_or_insert_with(|| Progress::new(label, left, context.out.json)).set_left(left);
        }
        let again = &options.clone().since(outcome.since_unix_ms);
        let ask = || async move { Ok(client.try_change_mirrors(action, selection, again).await?) };
        outcome = poller.again(ask).await?;
    }
    Ok(outcome.changes)
}

fn text(action: MirrorAction, changes: &[MirrorChange], args: &ChangeArgs, force: bool) -> String {
    let dry_run = args.dry_run;
    let (done, skipped): (Vec<_>, Vec<_>) = changes.iter().partition(|it| it.skipped.is_none());
    let (verb, past) = match action {
        MirrorAction::Promote => ("promote", "promoted"),
        MirrorAction::Demote => ("demote", "demoted"),
        MirrorAction::Resync => ("resync", "began to resync"),
        MirrorAction::Sync => ("sync", "synced"),
        MirrorAction::Verify => ("verify", "compared"),
        MirrorAction::Rehearse => ("clone", "cloned"),
        MirrorAction::Stop => ("stop mirroring", "stopped mirroring"),
    };
    let verb = if dry_run { format!("would {verb}") } else { past.to_owned() };
    let skip = |it: &&MirrorChange| {
        let volume = &it.mirror.volume;
        let why = it.skipped.as_deref().unwrap_or_default();
        match why.strip_prefix(&format!("{volume} ")) {
            Some(rest) => format!("skipped {volume}: it {rest}\n"),
            None => format!("skipped {volume}: {why}\n"),
        }
    };
    let skipped = joined(skipped.iter().map(skip), "");
    if done.is_empty() {
        return format!("{skipped}{verb} no volume");
    }
    let sequel = match action {
        MirrorAction::Promote if force => loss(&done),
        MirrorAction::Promote if changes.iter().any(|it| is_missed(action, it)) => String::new(),
        MirrorAction::Promote => "; nothing is lost".to_owned(),
        MirrorAction::Verify if !dry_run && !done.iter().any(|it| differs(it)) => {
            "; found no difference".to_owned()
        }
        MirrorAction::Demote | MirrorAction::Resync if !dry_run => {
            "; see: ogee mirror status".to_owned()
        }
        _ => String::new(),
    };
    format!("{}{skipped}{verb} {}{sequel}", rows(action, &done), counted(done.len(), "volume"))
}

fn rows(action: MirrorAction, done: &[&MirrorChange]) -> String {
    let as_of = |it: &&MirrorChange| or_dash(it.mirror.as_of_unix_ms.map(date));
    let made = |it: &&MirrorChange| or_dash(it.made.as_ref());
    let rows = table(done).column("VOLUME", |it| &it.mirror.volume);
    let rows = match action {
        MirrorAction::Promote => rows
            .column("DISK ID", |it| &it.mirror.disk_id)
            .column("AS OF", as_of)
            .column("AGE", |it| or_dash(it.mirror.lag_ms.map(span))),
        MirrorAction::Rehearse => rows.column("CLONE", made).column("AS OF", as_of),
        MirrorAction::Resync => rows.column("KEPT AS SNAPSHOT", made),
        MirrorAction::Sync => rows.column("AS OF", as_of),
        MirrorAction::Verify => rows
            .column("VERIFIED", |it| or_dash(it.mirror.verification.finished_unix_ms.map(date)))
            .column("DIFFERS WITHIN", |it| {
                or_dash(differs(it).then_some(ByteLen(it.mirror.verification.differing_bytes)))
            })
            .column("FROM BYTE", |it| or_dash(it.mirror.verification.first_difference)),
        MirrorAction::Demote | MirrorAction::Stop => rows.column("PEER", |it| &it.mirror.peer),
    };
    rows.to_string()
}

/// Describes which of the other site's writes a forced promotion loses.
fn loss(done: &[&MirrorChange]) -> String {
    let behind = done.iter().map(|it| &it.mirror).filter(|it| it.role == MirrorRole::Secondary);
    if behind.clone().any(|it| it.lag_ms.is_none()) {
        return "; the data lacks the other site's later writes, and its age is unknown, because \
                this site's clock has gone back"
            .to_owned();
    }
    behind.filter_map(|it| it.lag_ms).max().map_or_else(String::new, |lag| {
        format!("; the data is up to {} old, and lacks the other site's later writes", span(lag))
    })
}
