//! Policies, which take snapshots and backups of the volumes that they select, and mirror them.

use crate::error::Context;
use crate::{Client, Error, ErrorKind, PolicySpec, PolicyState, Result};
use ogee_proto::mds as m;
use serde::Serialize;
use utoipa::ToSchema;

/// One pass over a policy's volumes. The counts are of volumes.
#[derive(Debug, Clone, Copy, Serialize, ToSchema)]
#[non_exhaustive]
pub struct PolicyRun {
    /// Counts from 1.
    pub number: u64,
    /// When it began.
    pub began_unix_ms: u64,
    /// 0 while it is open.
    pub ended_unix_ms: u64,
    /// The volumes that it covers.
    pub total: u32,
    /// The volumes that have succeeded.
    pub done: u32,
    /// The volumes that have failed.
    pub failed: u32,
}

#[doc(hidden)]
impl From<m::PolicyRun> for PolicyRun {
    fn from(run: m::PolicyRun) -> Self {
        let m::PolicyRun { number, began_unix_ms, ended_unix_ms, total, done, failed } = run;
        Self { number, began_unix_ms, ended_unix_ms, total, done, failed }
    }
}

/// A policy, and what it is doing.
#[derive(Debug, Clone, Serialize, ToSchema)]
#[non_exhaustive]
pub struct PolicyInfo {
    /// The policy's id, which is never reused.
    pub id: u64,
    /// Raised by every change.
    pub revision: u64,
    /// The policy's settings.
    pub spec: PolicySpec,
    /// The present paths of `spec.volumes`; `id:N` for a deleted volume.
    pub volume_paths: Vec<String>,
    /// The number of volumes that it mirrors now. Their states are those of the mirrors.
    pub mirrored: u32,
    /// How its snapshots and backups are doing.
    pub state: PolicyState,
    /// The last failure, until a later run has succeeded; otherwise empty.
    pub failure: String,
    /// What its tasks wait for, or would wait for now; otherwise empty.
    pub waits_for: String,
    /// The runs in progress, oldest first.
    pub open_runs: Vec<PolicyRun>,
    /// Of the runs that have ended, the one that began last.
    pub ended_run: Option<PolicyRun>,
    /// If the policy keeps both snapshots and backups, this is its oldest unfinished snapshot run,
    /// and the other fields describe its backup runs.
    pub snapshot_run: Option<PolicyRun>,
    /// When it was created.
    pub created_unix_ms: u64,
    /// When the next run is due; 0 while the policy is paused.
    pub next_due_unix_ms: u64,
    /// When the last run without a failure began; 0 if there is none.
    pub succeeded_unix_ms: u64,
    /// The last site task, which writes a site record to the backup repository, covers all runs
    /// that had ended by this time.
    pub site_unix_ms: u64,
}

impl PolicyInfo {
    /// The run that began last.
    pub fn latest_run(&self) -> Option<&PolicyRun> {
        self.open_runs.iter().chain(&self.ended_run).max_by_key(|run| run.number)
    }
}

#[doc(hidden)]
impl From<m::Policy> for PolicyInfo {
    fn from(policy: m::Policy) -> Self {
        Self {
            state: PolicyState::of(policy.state()),
            mirrored: policy.mirrored,
            id: policy.id,
            revision: policy.revision,
            spec: policy.spec.unwrap_or_default(),
            volume_paths: policy.volume_paths,
            failure: policy.failure,
            waits_for: policy.waits_for,
            open_runs: policy.open_runs.into_iter().map(Into::into).collect(),
            ended_run: policy.ended_run.map(Into::into),
            snapshot_run: policy.snapshot_run.map(Into::into),
            created_unix_ms: policy.created_unix_ms,
            next_due_unix_ms: policy.next_due_unix_ms,
            succeeded_unix_ms: policy.succeeded_unix_ms,
            site_unix_ms: policy.site_unix_ms,
        }
    }
}

#[ogee_sdk_macros::calls("policies")]
impl Client {
    /// All policies that the caller may see, by name.
    #[call]
    pub async fn policies(&self) -> Result<Vec<PolicyInfo>> {
        let all = self.mds()?.policies().await.context("list policies")?;
        Ok(all.into_iter().map(Into::into).collect())
    }

    /// Looks up a policy by its name, or by `id:N`.
    #[call(get = "/v1/policies/{name}")]
    pub async fn policy(&self, name: &str) -> Result<PolicyInfo> {
        let found = self.mds()?.stat_policy(m::PolicyRequest { name: name.into() }).await;
        found.context(format!("policy {name}")).map(Into::into)
    }

    /// Creates a policy. Operators can create only those of a tenant, which cannot mirror.
    ///
    /// # Errors
    /// [`ErrorKind::AlreadyExists`]; [`ErrorKind::NotFound`] for its repository, peer or volumes.
    #[call(post = "/v1/policies", status = 201)]
    pub async fn create_policy(&self, #[call(flatten)] spec: &PolicySpec) -> Result<PolicyInfo> {
        let action = format!("create policy {}", spec.name);
        if spec.filter.is_none() && spec.volumes.is_empty() {
            let text = format!("{action}: give volumes or a filter; an empty filter selects all");
            return Err(Error::new(ErrorKind::InvalidArgument, text));
        }
        self.mds()?.create_policy(spec.clone()).await.context(action).map(Into::into)
    }

    /// Replaces a policy's settings. Pass the `revision` that you read, to detect concurrent
    /// changes.
    ///
    /// # Errors
    /// [`ErrorKind::InUse`] if somebody has changed it meanwhile. [`ErrorKind::NeedsConfirmation`]
    /// if the change deletes copies or ends a protection, unless you `confirm` it.
    #[call(put = "/v1/policies/{name}")]
    pub async fn set_policy(
        &self,
        name: &str,
        revision: u64,
        spec: &PolicySpec,
        #[call(default, query)] confirm: bool,
    ) -> Result<PolicyInfo> {
        let old = self.policy(name).await?;
        let request =
            m::UpdatePolicyRequest { id: old.id, revision, spec: Some(spec.clone()), confirm };
        let changed = self.mds()?.update_policy(request).await;
        changed.context(format!("change policy {}", old.spec.name)).map(Into::into)
    }

    /// Removes a policy, cancels its tasks and ends its mirrors. Its snapshots and backups stay,
    /// and the peer keeps what it has.
    ///
    /// # Errors
    /// [`ErrorKind::NeedsConfirmation`] if volumes lose a protection, unless you `confirm` it.
    #[call(delete = "/v1/policies/{name}")]
    pub async fn remove_policy(&self, name: &str, #[call(default)] confirm: bool) -> Result<()> {
        let request = m::DeletePolicyRequest { name: name.into(), confirm };
        self.mds()?.delete_policy(request).await.context(format!("remove policy {name}")).map(drop)
    }

    /// Starts to take the snapshots and backups of a policy now, even if it is paused.
    #[call(post = "/v1/policies/{name}/run", status = 202)]
    pub async fn run_policy(&self, name: &str) -> Result<PolicyInfo> {
        let begun = self.mds()?.run_policy(m::PolicyRequest { name: name.into() }).await;
        begun.context(format!("run policy {name}")).map(Into::into)
    }
}
