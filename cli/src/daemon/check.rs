//! `ogee admin check-disk`: the offline check of one disk.

use super::{DaemonArgs, allow_many_files};
use crate::error::{CliError, ErrorKind};
use crate::output::{Progress, counted, fields};
use crate::{Context, Result};
use clap::Args;
use ogee_chunkserver::ChunkserverConfig;
use ogee_chunkserver::daemon::{DaemonError, DaemonErrorKind, OfflineStore, REPLACE_DISK_ADVICE};
use ogee_chunkserver::store::check::CheckReport;
use ogee_chunkserver::store::extent::BLOCK_BYTES;
use ogee_cli_support::fail::{self, OrError};
use ogee_common::size::ByteLen;
use ogee_setup::refuse_root_on;
use serde::Serialize;
use std::path::Path;

#[derive(Debug, Clone, Args)]
pub(crate) struct CheckArgs {
    #[command(flatten)]
    daemon: DaemonArgs,
    /// Also read every page and verify its checksum
    #[arg(long)]
    data: bool,
    /// Rebuild the allocation bitmap from the index, unless the index is damaged. That repairs
    /// leaked and unallocated blocks, and touches no data
    #[arg(long)]
    rebuild_bitmap: bool,
    /// Repair the index, and mark what stays unreadable, so that the chunkserver fetches it from
    /// other replicas. This needs room for a copy of the index
    #[arg(long)]
    rescue: bool,
}

#[derive(Debug, Serialize)]
struct CheckView {
    #[serde(flatten)]
    report: CheckReport,
    data_read: bool,
    bitmap_rebuilt: bool,
}

pub(crate) fn run(context: &Context, args: &CheckArgs) -> Result<()> {
    allow_many_files();
    let file = args.daemon.config.display();
    let action = format!("check chunkserver {file}");
    let config = ChunkserverConfig::load(&args.daemon.config).or_usage(&action)?;
    let data = if args.data { " --data" } else { "" };
    let rebuild = if args.rebuild_bitmap { " --rebuild-bitmap" } else { "" };
    let rescue = if args.rescue { " --rescue" } else { "" };
    let command = format!("ogee admin check-disk --config {file}{data}{rebuild}{rescue}");
    refuse_root_on(&config.data_dir, &command)?;
    let view = inspect(context, args, &config.data_dir).map_err(|error| {
        let kind = match error.kind {
            DaemonErrorKind::NoData => ErrorKind::NotFound,
            DaemonErrorKind::InUse => ErrorKind::Conflict,
            _ => ErrorKind::Failure,
        };
        CliError::caused(kind, &action, error)
    })?;
    context.out.result(&view, CheckView::text)?;
    worst_finding(&view.report).map_or(Ok(()), |text| Err(fail::failure(text).within(action)))
}

fn inspect(context: &Context, args: &CheckArgs, folder: &Path) -> Result<CheckView, DaemonError> {
    let mut store = OfflineStore::open(folder, args.rescue)?;
    let check = |store: &OfflineStore, reads_data| {
        let mut bar = None;
        store.check(reads_data, |done, total| {
            let new = || match total {
                0 => Progress::open_ended("check", context.out.json),
                _ => Progress::new("check", total * BLOCK_BYTES, context.out.json),
            };
            bar.get_or_insert_with(new).reach(done * BLOCK_BYTES);
        })
    };
    // Do not rebuild the bitmap if the index is damaged. That would free the blocks of unreadable
    // rows, which may be the last copy of their data.
    let bitmap_rebuilt = args.rebuild_bitmap && !check(&store, false)?.index_is_damaged();
    if bitmap_rebuilt {
        store.rebuild_bitmap()?;
    }
    Ok(CheckView { report: check(&store, args.data)?, data_read: args.data, bitmap_rebuilt })
}

/// The finding to act on first, with advice.
fn worst_finding(report: &CheckReport) -> Option<String> {
    if report.doubly_used_blocks > 0 {
        Some(format!("the index is damaged; {REPLACE_DISK_ADVICE}"))
    } else if report.damaged_records > 0 {
        Some("records of the index are damaged; repeat this command with --rescue".to_owned())
    } else if !report.is_consistent() {
        let next = "repeat this command with --rebuild-bitmap before you start the chunkserver";
        Some(format!("the allocation bitmap is wrong; {next}"))
    } else {
        let pages = report.bad_pages + report.marked_pages;
        let next = "start the chunkserver, then run: ogee disk scrub start --wait";
        (pages > 0)
            .then(|| format!("{} to repair from other replicas; {next}", counted(pages, "page")))
    }
}

impl CheckView {
    fn text(&self) -> String {
        let report = &self.report;
        let blocks = |count| counted(count, "block");
        let used = ByteLen(report.used_blocks * BLOCK_BYTES);
        let damaged = counted(report.damaged_records, "damaged record");
        let bitmap = if report.bitmap_is_stale {
            "not compared: the next start rebuilds it".to_owned()
        } else {
            let rebuilt = if self.bitmap_rebuilt { "rebuilt; " } else { "" };
            let leaked = blocks(report.leaked_blocks);
            format!("{rebuilt}{leaked} leaked, {} used but unallocated", report.unallocated_blocks)
        };
        let data = match self.data_read {
            true => counted(report.bad_pages, "bad page"),
            false => "not read (use --data)".to_owned(),
        };
        let result = if worst_finding(report).is_some() { "FAILED" } else { "OK" };
        fields(&[
            ("used", format!("{used} in {}", blocks(report.used_blocks))),
            ("index", format!("{damaged}, {} used twice", blocks(report.doubly_used_blocks))),
            ("bitmap", bitmap),
            ("known damage", counted(report.marked_pages, "page")),
            ("data", data),
            ("result", result.to_owned()),
        ])
    }
}
