//! Decides which site records are still needed. A site record lists a cluster's volumes, tenants
//! and policies at one time.
//!
//! For each cluster, the needed records are those stored within the grace period and the last one
//! before it. The two records around each backup are needed too, to restore the site as of that
//! time. As in retention, a record stays if either the cluster's clock or the storage's requires
//! it.

use super::Maintenance;
use super::history::History;
use super::survey::Survey;
use crate::error::Result;
use crate::index::BackupId;
use crate::site::{SITES, parse_site_key};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Debug, Default)]
pub(super) struct SiteRecords {
    pub needed: Vec<History>,
    pub superseded: Vec<History>,
}

/// One cluster's records as pairs of time and position in the listing, sorted by time.
#[derive(Debug, Default)]
struct Timeline(BTreeSet<(u64, usize)>);

impl Timeline {
    /// The listing positions of the last record before `unix_ms`, and of the first record at or
    /// after it.
    fn around(&self, unix_ms: u64) -> impl Iterator<Item = usize> {
        let before = self.0.range(..(unix_ms, 0)).next_back();
        before.into_iter().chain(self.0.range((unix_ms, 0)..).next()).map(|(_, place)| *place)
    }
}

impl Maintenance<'_> {
    /// Divides the site records into needed and superseded ones. No record is kept for the backups
    /// in `released`, whose data is about to be deleted.
    pub(super) async fn site_records(
        &self,
        survey: &Survey,
        released: &BTreeSet<BackupId>,
    ) -> Result<SiteRecords> {
        let all = self.histories(SITES).await?;
        let mut superseded = BTreeSet::new();
        let mut clusters: BTreeMap<u64, [Timeline; 2]> = BTreeMap::new();
        for (place, record) in all.iter().enumerate() {
            if let Some((cluster, taken_unix_ms)) = parse_site_key(record.key())
                && let Some(original) = record.original()
                && self.rules.is_settled(original.stored_unix_ms, survey.now_unix_ms)
            {
                let [taken, stored] = clusters.entry(cluster).or_default();
                taken.0.insert((taken_unix_ms, place));
                stored.0.insert((original.stored_unix_ms, place));
                superseded.insert(place);
            }
        }
        let newest = clusters.values().flatten().flat_map(|timeline| timeline.around(u64::MAX));
        let mut needed: BTreeSet<usize> = newest.collect();
        for backup in survey.backups().map(|backup| &backup.facts) {
            if let Some([taken, stored]) = clusters.get(&backup.key.disk.cluster)
                && !released.contains(&backup.key.id)
            {
                needed.extend(taken.around(backup.key.snapshot_unix_ms));
                needed.extend(stored.around(backup.stored_unix_ms));
            }
        }
        let mut records = SiteRecords::default();
        for (place, record) in all.into_iter().enumerate() {
            if superseded.contains(&place) && !needed.contains(&place) {
                records.superseded.push(record);
            } else {
                records.needed.push(record);
            }
        }
        Ok(records)
    }
}
