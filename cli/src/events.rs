//! `ogee events`: when each problem of `ogee status` began and ended.

use crate::output::{date, table};
use crate::{Context, Result};
use clap::Args;
use ogee_cli_support::fail::ErrorContext;
use ogee_proto::mds as m;
use serde::Serialize;

#[derive(Debug, Clone, Copy, Args)]
pub(crate) struct EventsArgs {
    /// How many of the newest events to show; the cluster keeps 10,000
    #[arg(long, short = 'n', default_value_t = 50, value_name = "COUNT")]
    last: u64,
    /// Show all events after the one with this id instead
    #[arg(long, value_name = "ID", conflicts_with = "last")]
    after: Option<u64>,
}

#[derive(Debug, Serialize)]
struct EventView {
    id: u64,
    unix_ms: u64,
    /// `began` or `ended`.
    change: &'static str,
    kind: String,
    severity: String,
    text: String,
    /// The cluster's health afterwards.
    health: String,
}

impl From<m::Event> for EventView {
    fn from(m::Event { id, unix_ms, ended, problem, health }: m::Event) -> Self {
        let m::Problem { kind, severity, text, .. } = problem.unwrap_or_default();
        let change = if ended { "ended" } else { "began" };
        Self { id, unix_ms, change, kind, severity, text, health }
    }
}

pub(crate) async fn run(context: &Context, args: EventsArgs) -> Result<()> {
    let mds = context.mds()?;
    let mut request = m::ListEventsRequest { after: args.after, last: args.last };
    let mut events: Vec<EventView> = vec![];
    loop {
        let page = mds.list_events(request).await.context("list events")?;
        events.extend(page.events.into_iter().map(EventView::from));
        if !page.more {
            break;
        }
        request.after = events.last().map(|event| event.id);
    }
    context.out.result(&events, |events| {
        table(events)
            .column("ID", |e| e.id)
            .column("TIME", |e| date(e.unix_ms))
            .column("HEALTH", |e| &e.health)
            .column("CHANGE", |e| e.change)
            .column("PROBLEM", |e| &e.text)
            .counted("event")
    })
}
