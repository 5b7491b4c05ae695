//! The site task writes a site record. It is safe to interrupt and to repeat.

use super::daemon::Job;
use super::failure::{Result, TaskFailure};
use super::maintenance::queue_daily_tasks;
use crate::site::SiteRecord;
use serde_json::{Value, json};

pub(super) async fn run(job: &Job<'_>) -> Result<Value> {
    let repo = job.open().await?;
    let record = SiteRecord::take(job.cluster.mds(), job.repository).await;
    let record = record.map_err(|e| TaskFailure::call("list what the cluster has", &e))?;
    let result = json!({"volumes": record.volume_count()});
    job.lease.check().await?;
    repo.store_site_record(record).await?;
    queue_daily_tasks(job, &repo).await;
    Ok(result)
}
