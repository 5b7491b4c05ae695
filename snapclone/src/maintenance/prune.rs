//! Retention for a whole repository: removes the backups that have expired.

use super::survey::Survey;
use super::verdict::{MaintenanceRules, PolicyRef, Verdict};
use super::{Maintenance, PARALLEL};
use crate::error::{Result, if_found};
use crate::index::BackupId;
use futures_util::future::BoxFuture;
use futures_util::{StreamExt, TryStreamExt, stream};
use ogee_proto::mds::Keep;
use serde::Serialize;
use std::collections::BTreeMap;
use std::time::Duration;

/// The result of [`Maintenance::prune`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct PruneReport {
    /// The backups that have expired.
    pub removed: Vec<BackupId>,
    /// Backups that stay.
    pub kept: u64,
    /// How many of the kept backups stay only because of the grace period, or because they are in
    /// use.
    pub waiting: u64,
    /// The policies that have made backups.
    pub policies: Vec<PolicySummary>,
}

/// What a prune does to the backups of one policy.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct PolicySummary {
    /// The text of its [`PolicyRef`].
    pub policy: String,
    /// The distinct retention rules among the policy's backups. Each backup records the rules that
    /// were in force when it was made.
    pub keep: Vec<Keep>,
    /// Backups that stay.
    pub kept: u64,
    /// Backups that have expired.
    pub removed: u64,
}

impl Maintenance<'_> {
    /// Removes expired backups, and parent backups that no backup refers to. Manual backups stay.
    /// This may be interrupted, and may run concurrently with any other operation. A dry run
    /// changes nothing.
    pub fn prune(&self, is_dry_run: bool) -> BoxFuture<'_, Result<PruneReport>> {
        Box::pin(async move {
            let (survey, bases) = self.survey_with_bases().await?;
            let verdict = self.verdict(&survey, &bases).await?;
            let report = self.summarise(&survey, &verdict);
            if !is_dry_run {
                let remove = |id| async move {
                    (self.progress)();
                    if_found(self.repo.remove(id).await).map(drop)
                };
                let removals = stream::iter(verdict.expired).map(remove);
                removals.buffer_unordered(PARALLEL).try_collect::<()>().await?;
            }
            Ok(report)
        })
    }

    /// Returns the backups of one policy that have expired under `keep` and that nothing else
    /// needs. There is no grace period, because these rules come from the cluster and not from the
    /// untrusted repository.
    pub(crate) async fn expired_by(&self, policy: PolicyRef, keep: Keep) -> Result<Vec<BackupId>> {
        let rules = MaintenanceRules::new(Duration::ZERO);
        let rules = MaintenanceRules { keep: Some(keep), policy: Some(policy), ..rules };
        let this = Maintenance { rules, ..*self };
        let (survey, mut needed) = this.survey_with_bases().await?;
        // Treat the backups of other policies and manual backups as needed, so that neither they
        // nor their parent backups are removed.
        let others = survey.backups().filter(|backup| backup.facts.policy() != Some(policy));
        needed.extend(others.map(|backup| backup.facts.key.id));
        Ok(Vec::from_iter(this.verdict(&survey, &needed).await?.expired))
    }

    /// Reads all indexes, and also returns the backups on which unfinished backup runs build. Those
    /// backups must not be removed, because a run may be about to record one as the parent of its
    /// own backup.
    async fn survey_with_bases(&self) -> Result<(Survey, Vec<BackupId>)> {
        let mut survey = self.survey().await?;
        let open = self.open_runs(&mut survey).await?;
        let records = open.into_iter().filter_map(|run| run.record);
        let bases = records.flat_map(|record| record.bases).collect();
        self.add_new_slots(&mut survey).await?;
        Ok((survey, bases))
    }

    fn summarise(&self, survey: &Survey, verdict: &Verdict) -> PruneReport {
        let mut report = PruneReport::default();
        let mut policies = BTreeMap::new();
        for backup in survey.backups().map(|b| &b.facts).filter(|b| !b.is_removed()) {
            let id = backup.key.id;
            let has_expired = verdict.expired.contains(&id);
            report.removed.extend(has_expired.then_some(id));
            report.kept += u64::from(!has_expired);
            report.waiting += u64::from(verdict.waiting.contains(&id));
            let Some(policy) = backup.policy() else { continue };
            let summary = policies.entry(policy).or_insert_with(|| PolicySummary {
                policy: policy.to_string(),
                ..PolicySummary::default()
            });
            summary.removed += u64::from(has_expired);
            summary.kept += u64::from(!has_expired);
            let keep = self.rules.retention_of(backup).keep;
            if !summary.keep.contains(&keep) {
                summary.keep.push(keep);
            }
        }
        PruneReport { policies: policies.into_values().collect(), ..report }
    }
}
