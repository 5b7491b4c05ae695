//! A *site* is all that one cluster keeps in a repository. This module records a cluster's settings
//! there, and restores the whole site into another cluster. See ADR 0041.
//!
//! | file | contents |
//! | --- | --- |
//! | `settings.rs`, `record.rs` | what indexes and site records say besides data |
//! | `survey.rs`, `inventory.rs` | what the repository has; what a cluster has |
//! | `choice.rs` | which volumes come back, and from which backups |
//! | `deleted.rs` | which of them were restored before, and then deleted |
//! | `plan.rs`, `space.rs`, `note.rs` | what is left to do, whether it fits, and warnings |
//! | `restore.rs` | the order of the work; tenants, folders and policies |
//! | `builder.rs` | one volume, with the snapshots that its clones need |
//!
//! Invariants: the target cluster is the only record of progress. A volume gets its final name
//! last, and a restore never writes to a volume that has its final name.

mod builder;
mod choice;
mod deleted;
mod inventory;
mod note;
mod plan;
mod record;
mod restore;
mod settings;
mod space;
mod survey;
#[cfg(test)]
mod tests;

pub use note::{SiteNote, SiteObstacle};
pub use plan::{PlannedVolume, PoolDemand, SiteOutline, SitePlan};
pub use record::SiteRecord;
pub(crate) use record::{SITES, parse_site_key};
pub use restore::{SiteFailure, SiteProgress, SiteReport, SiteRestore};
pub use settings::VolumeSettings;
pub use survey::{SiteSummary, Sites, Survey};
