//! The state of a cluster as its operators see it. `ogee --json`, the REST API and the console all
//! show these types, so they always agree. Nothing here changes the cluster.

#![expect(missing_docs, reason = "most fields are those of proto/protos, which explains them")]

pub mod events;
pub mod hosts;
pub mod latency_breakdown;
pub mod mirrors;
pub mod moves;
pub mod outage;
pub mod policies;
pub mod remedies;
pub mod space;
pub mod status;
pub mod usage;
pub mod versions;
pub mod why;
