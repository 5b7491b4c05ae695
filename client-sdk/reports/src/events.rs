//! When each problem of the cluster began and ended, and what Ogee deleted by itself.

use ogee_client::{MdsCallError, MdsClient};
use ogee_proto::mds::{self as m, event::Change};
use serde::Serialize;
use utoipa::ToSchema;

#[derive(Debug, Serialize, ToSchema)]
pub struct EventView {
    pub id: u64,
    pub unix_ms: u64,
    /// `began`, `ended` or `deleted`.
    pub change: &'static str,
    pub kind: &'static str,
    #[schema(value_type = String)]
    pub severity: m::Severity,
    pub text: String,
    /// The cluster's health afterwards.
    #[schema(value_type = String)]
    pub health: m::Severity,
}

impl From<m::Event> for EventView {
    fn from(event: m::Event) -> Self {
        let health = event.health();
        let (change, kind, severity, text) = match event.change {
            Some(Change::Began(p)) => ("began", p.kind().as_str(), p.severity(), p.text),
            Some(Change::Ended(p)) => ("ended", p.kind().as_str(), p.severity(), p.text),
            Some(Change::Deleted(d)) => ("deleted", d.kind().as_str(), m::Severity::Served, d.text),
            None => ("unknown", "unknown", m::Severity::Unspecified, String::new()),
        };
        Self { id: event.id, unix_ms: event.unix_ms, change, kind, severity, text, health }
    }
}

/// All events after an id, or else the `last` ones; oldest first.
pub async fn list(
    mds: &MdsClient,
    after: Option<u64>,
    last: u64,
) -> Result<Vec<EventView>, MdsCallError> {
    let mut request = m::ListEventsRequest { after, last };
    let mut events: Vec<EventView> = vec![];
    loop {
        let page = mds.list_events(request).await?;
        events.extend(page.events.into_iter().map(EventView::from));
        if !page.more {
            break;
        }
        request.after = events.last().map(|event| event.id);
    }
    Ok(events)
}
