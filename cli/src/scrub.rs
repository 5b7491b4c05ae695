//! `ogee disk scrub`: tells chunkservers to verify all their data, and shows their progress.

use crate::Result;
use crate::connect::{Context, Mds};
use crate::output::{Progress, counted, joined, table};
use clap::{Args, Subcommand};
use ogee_cli_support::fail::{self, ErrorContext};
use ogee_cli_support::work::{Poller, across_outage};
use ogee_common::clock;
use ogee_common::limits::HEARTBEAT_DOWN_AFTER;
use ogee_proto::mds as m;
use serde::Serialize;
use std::time::Duration;

/// How long to wait for a chunkserver to start. It normally starts at its next heartbeat.
pub(crate) const BEGIN_LIMIT: Duration = Duration::from_secs(30);
/// How long to wait for a silent chunkserver. If it only restarts, it resumes its scrub.
const SILENCE_LIMIT: Duration = Duration::from_secs(30);

#[derive(Debug, Clone, Subcommand)]
pub(crate) enum ScrubCommand {
    /// Verify all data now, and repair any damage from other replicas
    #[command(
        after_help = "Examples:\n  ogee disk scrub start --wait       # every chunkserver\n  ogee disk scrub start 3 4\n  \
        ogee disk scrub start --pool fast\n\n\
        By default, each chunkserver also scrubs weekly (scrub_interval_hours).\n\
        Exit code of --wait: 1 if anything bad was found that could not be repaired, replicas differ or were not compared, \
        or a scrub did not finish."
    )]
    Start {
        #[command(flatten)]
        which: WhichArgs,
        /// Wait until all scrubs have finished
        #[arg(long = "wait")]
        watch: bool,
    },
    /// Show each chunkserver's scrub progress and latest results
    #[command(after_help = "Examples:\n  ogee disk scrub status\n  ogee disk scrub status --json")]
    Status {
        /// Wait until no scrub is running; fails if a chunkserver stays down in the middle of one
        #[arg(long = "wait")]
        watch: bool,
    },
    /// Stop scrubs that are running
    #[command(after_help = "Example:\n  ogee disk scrub cancel 3")]
    Cancel(WhichArgs),
}

#[derive(Debug, Clone, Args)]
pub(crate) struct WhichArgs {
    /// Chunkserver ids, by default all; see: ogee disk ls
    #[arg(value_parser = clap::value_parser!(u32).range(1..))]
    ids: Vec<u32>,
    /// Only chunkservers in this pool
    #[arg(long, default_value = "")]
    pool: String,
}

/// Progress and results of one chunkserver's scrub or verification.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct ScrubView {
    pub(crate) chunkserver: u32,
    /// `ordered`, `running`, `done`, `stopped`, `never`, `down` or `unknown` (no report).
    pub(crate) state: &'static str,
    /// The age of the chunkserver's last report, if that report says that the scrub is running.
    #[serde(skip)]
    seen_running: Option<Duration>,
    done_rows: u64,
    total_rows: u64,
    pages: u64,
    bad_pages: u64,
    repaired_pages: u64,
    skipped_copysets: u64,
    compared_records: u64,
    different_records: u64,
    uncompared_records: u64,
    started_unix_ms: u64,
    finished_unix_ms: u64,
}

impl From<m::Scrub> for ScrubView {
    fn from(s: m::Scrub) -> Self {
        let known = s.report.is_some();
        // The figures of an earlier scrub say nothing about the one that is ordered.
        let r = s.report.unwrap_or_default();
        let r = match s.ordered {
            0 => r,
            _ => m::ScrubReport { finished_unix_ms: r.finished_unix_ms, ..Default::default() },
        };
        let silent = Duration::from_secs(s.silent_seconds);
        let state = match (known, s.ordered > 0, r.running) {
            (_, true, _) => "ordered",
            (false, ..) => "unknown",
            _ if silent >= HEARTBEAT_DOWN_AFTER => "down",
            (.., true) => "running",
            _ if r.finished_unix_ms > 0 && r.finished_unix_ms >= r.started_unix_ms => "done",
            _ if r.finished_unix_ms == 0 && r.done_rows + r.order == 0 => "never",
            _ => "stopped",
        };
        Self {
            chunkserver: s.chunkserver,
            state,
            seen_running: r.running.then_some(silent),
            done_rows: r.done_rows,
            total_rows: r.total_rows,
            pages: r.pages,
            bad_pages: r.bad,
            repaired_pages: r.repaired,
            skipped_copysets: r.skipped,
            compared_records: r.compared,
            different_records: r.different,
            uncompared_records: r.uncompared,
            started_unix_ms: r.started_unix_ms,
            finished_unix_ms: r.finished_unix_ms,
        }
    }
}

impl ScrubView {
    /// Whether the scrub is running, or its chunkserver went silent so recently that it may only be
    /// restarting.
    pub(crate) fn is_under_way(&self) -> bool {
        self.seen_running.is_some_and(|silent| silent < SILENCE_LIMIT)
    }

    fn percent(&self) -> String {
        match self.total_rows {
            _ if self.state == "done" => "100%".to_owned(),
            0 => "-".to_owned(),
            total => format!("{}%", (self.done_rows * 100 / total).min(100)),
        }
    }
}

fn text(list: &[ScrubView]) -> String {
    let now = clock::unix_ms();
    let ago = |at: u64| {
        if at == 0 { "-".to_owned() } else { format!("{} s ago", now.saturating_sub(at) / 1000) }
    };
    table(list)
        .column("CHUNKSERVER", |s| s.chunkserver)
        .column("STATE", |s| s.state)
        .column("DONE", |s| s.percent())
        .column("PAGES", |s| s.pages)
        .column("BAD", |s| s.bad_pages)
        .column("REPAIRED", |s| s.repaired_pages)
        .column("DIFFER", |s| s.different_records)
        .column("UNCOMPARED", |s| s.uncompared_records)
        .column("SKIPPED", |s| s.skipped_copysets)
        .column("STARTED", |s| ago(s.started_unix_ms))
        .column("FINISHED", |s| ago(s.finished_unix_ms))
        .counted("chunkserver")
}

async fn list(mds: &Mds) -> Result<Vec<ScrubView>> {
    let reply = mds.list_scrubs().await.context("list scrubs")?;
    Ok(reply.scrubs.into_iter().map(ScrubView::from).collect())
}

/// Fails unless all data was read and compared, and was either intact or has been repaired.
pub(crate) fn judge(verb: &str, views: &[ScrubView]) -> Result<()> {
    let sum = |of: fn(&ScrubView) -> u64| views.iter().map(of).sum::<u64>();
    let counts = [
        (sum(|s| s.bad_pages.saturating_sub(s.repaired_pages)), "bad pages could not be repaired"),
        (sum(|s| s.different_records), "records differ from another replica's"),
        (sum(|s| s.uncompared_records), "records were not compared with all replicas"),
        (sum(|s| s.skipped_copysets), "replicas had errors"),
    ];
    let problems = counts.iter().filter(|(count, _)| *count > 0);
    let problems = joined(problems.map(|(count, what)| format!("{count} {what}")), ", ");
    if problems.is_empty() {
        return Ok(());
    }
    Err(fail::failure(format!("{verb}: {problems}")).with_advice("see: ogee status"))
}

/// The chunkservers that have not finished a scrub since `before`. If a scrub is cancelled before
/// it begins, the chunkserver still reports the previous one as done.
fn unfinished(before: &[ScrubView], views: &[ScrubView]) -> Vec<u32> {
    let end = |s: &ScrubView| (s.chunkserver, s.finished_unix_ms);
    let is_old = |s: &ScrubView| before.iter().any(|old| end(old) == end(s));
    views.iter().filter(|s| s.state != "done" || is_old(s)).map(|s| s.chunkserver).collect()
}

/// Names chunkservers with their hosts and disks, or by their ids if the MDS does not answer.
pub(crate) async fn disk_names(mds: &Mds, ids: &[u32]) -> String {
    let all = mds.list_chunkservers().await.unwrap_or_default().chunkservers;
    let name = |id: &u32| {
        let known = all.iter().find(|disk| disk.id == *id);
        known.map_or_else(|| format!("chunkserver {id}"), m::Chunkserver::name)
    };
    joined(ids.iter().map(name), ", ")
}

/// Prints the results, and names the disks that had bad pages.
pub(crate) async fn show(context: &Context, mds: &Mds, views: &[ScrubView]) -> Result<()> {
    let bad: Vec<u32> = views.iter().filter(|s| s.bad_pages > 0).map(|s| s.chunkserver).collect();
    let note = match bad.is_empty() {
        true => String::new(),
        false => format!("\nbad pages: {}", disk_names(mds, &bad).await),
    };
    context.out.result(&views, |_| text(views) + &note)
}

/// Moves the bar to the rows that are done. The first call makes the bar; dropping it removes it.
pub(crate) fn show_progress(
    context: &Context,
    bar: &mut Option<Progress>,
    name: &'static str,
    views: &[ScrubView],
) {
    let total = views.iter().map(|s| s.total_rows).sum();
    let bar = bar.get_or_insert_with(|| Progress::items(name, total, context.out.json));
    bar.reach(views.iter().map(|s| s.done_rows.min(s.total_rows)).sum());
}

/// Shows progress until the scrubs on `ids` (all chunkservers if empty) have ended or failed to
/// begin.
async fn watch(context: &Context, mds: &Mds, ids: &[u32]) -> Result<Vec<ScrubView>> {
    let began = clock::now();
    let mut progress = None;
    let mut poller = Poller::default();
    loop {
        let all = across_outage(|| list(mds)).await?;
        let own: Vec<ScrubView> =
            all.into_iter().filter(|s| ids.is_empty() || ids.contains(&s.chunkserver)).collect();
        let may_begin = began.elapsed() < BEGIN_LIMIT;
        if !own.iter().any(|s| s.is_under_way() || (s.state == "ordered" && may_begin)) {
            return Ok(own);
        }
        if own.iter().all(|s| s.state != "ordered") {
            show_progress(context, &mut progress, "scrub", &own);
        }
        poller.pause().await;
    }
}

#[derive(Debug, Serialize)]
struct OrderView {
    order: u64,
    chunkservers: Vec<u32>,
}

async fn order(mds: &Mds, which: WhichArgs, cancel: bool) -> Result<OrderView> {
    let WhichArgs { ids: chunkservers, pool } = which;
    let request = m::OrderScrubRequest { chunkservers, pool, cancel, ..Default::default() };
    let reply = mds.order_scrub(request).await.context("request a scrub")?;
    Ok(OrderView { order: reply.order, chunkservers: reply.chunkservers })
}

pub(crate) async fn run(context: &Context, command: ScrubCommand) -> Result<()> {
    let mds = context.mds()?;
    match command {
        ScrubCommand::Start { which, watch: false } => {
            let view = order(&mds, which, false).await?;
            context.out.result(&view, |v| {
                let servers = counted(v.chunkservers.len(), "chunkserver");
                format!("{servers} scrub from the beginning; see: ogee disk scrub status --wait")
            })
        }
        ScrubCommand::Start { which, watch: true } => {
            let before = list(&mds).await?;
            let ordered = order(&mds, which, false).await?;
            let views = watch(context, &mds, &ordered.chunkservers).await?;
            show(context, &mds, &views).await?;
            judge("scrub", &views)?;
            let ids = unfinished(&before, &views);
            if ids.is_empty() {
                return Ok(());
            }
            let names = disk_names(&mds, &ids).await;
            Err(fail::failure(format!(
                "scrub: {names} did not finish; see: ogee disk scrub status"
            )))
        }
        ScrubCommand::Status { watch: waits } => {
            let views = if waits { watch(context, &mds, &[]).await? } else { list(&mds).await? };
            show(context, &mds, &views).await?;
            match views.iter().find(|s| waits && s.seen_running.is_some()) {
                None => Ok(()),
                Some(down) => {
                    let name = disk_names(&mds, &[down.chunkserver]).await;
                    Err(fail::failure(format!(
                        "scrub: {name} is down, and resumes its scrub when it is back; see: ogee \
                         disk ls"
                    )))
                }
            }
        }
        ScrubCommand::Cancel(which) => {
            let view = order(&mds, which, true).await?;
            context.out.result(&view, |v| {
                format!("{} stop their scrub", counted(v.chunkservers.len(), "chunkserver"))
            })
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_state_of_a_scrub_follows_from_its_report() {
        let view = |ordered, report: Option<m::ScrubReport>| {
            ScrubView::from(m::Scrub { chunkserver: 1, report, ordered, ..Default::default() })
        };
        let report = m::ScrubReport {
            started_unix_ms: 5,
            total_rows: 200,
            done_rows: 50,
            ..Default::default()
        };
        assert_eq!(view(0, None).state, "unknown");
        assert_eq!(view(9, Some(report)).state, "ordered");
        let running = view(0, Some(m::ScrubReport { running: true, order: 9, ..report }));
        assert_eq!((running.state, running.percent()), ("running", "25%".to_owned()));
        assert_eq!(view(0, Some(m::ScrubReport { order: 9, ..report })).state, "stopped");
        assert_eq!(view(0, Some(m::ScrubReport { done_rows: 0, ..report })).state, "never");
        let done = view(0, Some(m::ScrubReport { order: 9, finished_unix_ms: 6, ..report }));
        assert_eq!((done.state, done.percent()), ("done", "100%".to_owned()));
    }

    #[test]
    fn a_cancelled_scrub_is_a_failure() {
        let views = |started_unix_ms, finished_unix_ms| {
            let report =
                Some(m::ScrubReport { started_unix_ms, finished_unix_ms, ..Default::default() });
            [ScrubView::from(m::Scrub { chunkserver: 1, report, ..Default::default() })]
        };
        let before = views(1, 2);
        assert!(unfinished(&before, &views(3, 4)).is_empty());
        assert_eq!(unfinished(&before, &views(3, 2)), [1], "cancelled half way");
        assert_eq!(unfinished(&before, &before), [1], "cancelled before it began");
    }
}
