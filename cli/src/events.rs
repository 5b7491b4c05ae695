//! `ogee events`: when each problem of `ogee status` began and ended, and automatic deletions.

use crate::output::{date, table};
use crate::{Context, Result};
use clap::Args;
use ogee_cli_support::fail::ErrorContext;

#[derive(Debug, Clone, Copy, Args)]
pub(crate) struct EventsArgs {
    /// How many of the newest events to show; the cluster keeps 10,000
    #[arg(long = "limit", short = 'n', default_value_t = 50, value_name = "N")]
    last: u64,
    /// Show all events after the one with this id instead
    #[arg(long, value_name = "ID", conflicts_with = "last")]
    after: Option<u64>,
}

pub(crate) async fn run(context: &Context, args: EventsArgs) -> Result<()> {
    let mds = context.mds()?;
    let events =
        ogee_reports::events::list(&mds, args.after, args.last).await.context("list events")?;
    context.out.result(&events, |events| {
        table(events)
            .column("ID", |e| e.id)
            .column("TIME", |e| date(e.unix_ms))
            .column("HEALTH", |e| &e.health)
            .column("CHANGE", |e| e.change)
            .column("WHAT", |e| &e.text)
            .counted("event")
    })
}
