//! Follows the cluster's repositories, checks that this host can use each, and tells the MDS.
//!
//! The checks reveal an unmounted disk, a deleted bucket or a wrong key before a backup fails, and
//! the MDS then gives the tasks to other hosts. Invariant: a check writes nothing except the S3
//! probe, once per process and location.

use super::failure::not_opened;
use super::index_patrol::IndexPatrol;
use super::metrics::ServiceMetrics;
use crate::backend::{Backend, RepoLocation};
use crate::error::{RepoError, RepoErrorKind};
use crate::lazy::Repositories;
use crate::repository::Repository;
use ogee_client::{Cluster, MdsClient};
use ogee_common::rng;
use ogee_jobs::Jobs;
use ogee_proto::mds::{DamagedBackup, RepositoriesReport, RepositoryCheck};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::task::{AbortHandle, JoinSet};

const REPORT_EVERY: Duration = Duration::from_secs(2);
const WATCH_EVERY: Duration = Duration::from_secs(60);
/// How soon a repository with wrong keys is checked again. That error never clears by itself, so
/// status should show both it and its repair promptly.
const WRONG_KEYS_RETRY: Duration = Duration::from_secs(5);

/// Keeps one check running for each repository.
pub(super) struct RepositoryWatch {
    pub(super) repositories: Repositories,
    pub(super) metrics: Arc<ServiceMetrics>,
    pub(super) cluster: Cluster,
    /// The number under which this instance takes tasks.
    pub(super) owner: u64,
    pub(super) host: String,
}

struct Watcher {
    location: RepoLocation,
    check: Arc<Mutex<RepositoryCheck>>,
    task: AbortHandle,
}

impl RepositoryWatch {
    /// Runs until dropped.
    pub(super) async fn run(self) {
        let mut tasks = JoinSet::new();
        let mut watchers: BTreeMap<String, Watcher> = BTreeMap::new();
        let mut revisions = BTreeMap::new();
        let has_news = Arc::new(Notify::new());
        loop {
            while tasks.try_join_next().is_some() {}
            let revision = |name: &str| revisions.get(name).copied().unwrap_or(0);
            watchers.retain(|name, watcher| {
                let is_current = watcher.check.lock().revision == revision(name)
                    && self.repositories.location(name).as_ref() == Some(&watcher.location);
                if !is_current {
                    watcher.task.abort();
                    self.metrics.forget_repository(name);
                }
                is_current
            });
            for name in self.repositories.names() {
                let Some(location) = self.repositories.location(&name) else { continue };
                watchers.entry(name.clone()).or_insert_with(|| {
                    let check = Arc::new(Mutex::new(RepositoryCheck {
                        revision: revision(&name),
                        is_local: self.repositories.is_local(&name),
                        name: name.clone(),
                        ..RepositoryCheck::default()
                    }));
                    let watched = WatchedRepository::new(name, location.clone(), check.clone());
                    let run = watched.run(
                        self.metrics.clone(),
                        self.cluster.mds().clone(),
                        has_news.clone(),
                    );
                    Watcher { location, check, task: tasks.spawn(run) }
                });
            }
            let checks = watchers.values().map(|watcher| watcher.check.lock().clone()).collect();
            match self.report(checks).await {
                Some(current) if current != revisions => revisions = current,
                _ => drop(tokio::time::timeout(REPORT_EVERY, has_news.notified()).await),
            }
        }
    }

    /// Reports the checks to the MDS, and adopts the cluster's repositories from the reply. Returns
    /// their revisions by name.
    async fn report(&self, checks: Vec<RepositoryCheck>) -> Option<BTreeMap<String, u64>> {
        let certificate = self.cluster.certificate_life();
        let report =
            RepositoriesReport { owner: self.owner, host: self.host.clone(), checks, certificate };
        let reply = self.cluster.mds().report_repositories(report).await;
        let step = self.metrics.jobs.begin("repositories");
        match &reply {
            // Do not count an unreachable MDS as a failure of this job, because it is reported
            // separately.
            Err(error) if !error.kind.passes() => step.fail(error),
            _ => step.succeed(),
        }
        let mut locations = BTreeMap::new();
        let mut revisions = BTreeMap::new();
        for access in reply.ok()?.repositories {
            let location = RepoLocation::of_cluster(&access, Some(self.cluster.mds()));
            let name = access.spec.unwrap_or_default().name;
            revisions.insert(name.clone(), access.revision);
            locations.insert(name, location);
        }
        self.repositories.replace_those_of_cluster(locations);
        Some(revisions)
    }
}

struct WatchedRepository {
    name: String,
    location: RepoLocation,
    /// Cached, so that the S3 server is probed only once.
    backend: Option<Backend>,
    check: Arc<Mutex<RepositoryCheck>>,
}

impl WatchedRepository {
    const fn new(name: String, location: RepoLocation, check: Arc<Mutex<RepositoryCheck>>) -> Self {
        Self { name, location, backend: None, check }
    }

    /// Checks every minute that the repository can accept backups, and reads some indexes.
    async fn run(mut self, metrics: Arc<ServiceMetrics>, mds: MdsClient, has_news: Arc<Notify>) {
        let mut patrol = IndexPatrol::new();
        loop {
            let opened = self.look(&metrics.jobs).await;
            has_news.notify_one();
            let name = &self.name;
            metrics.repository(name, opened.is_ok());
            if let Ok(repo) = &opened {
                let step =
                    metrics.jobs.begin(&format!("indexes-{name}")).may_take(WATCH_EVERY * 15);
                let indexes = Box::pin(patrol.round(repo)).await;
                let marks = Box::pin(patrol.read_marks(repo)).await;
                let marked = marks.as_ref().cloned().unwrap_or_default();
                let _ = step.end(indexes.and(marks));
                let ids = patrol.findings().into_iter().map(|id| id.to_string());
                let damaged = ids.map(|backup| DamagedBackup { repository: name.clone(), backup });
                metrics.damaged.lock().insert(name.clone(), damaged.collect());
                for key in &marked {
                    repo.report_loss(key, &mds, name).await;
                }
            }
            let pause = match opened {
                Err(RepoErrorKind::WrongKey | RepoErrorKind::Denied) => WRONG_KEYS_RETRY,
                _ => WATCH_EVERY,
            };
            tokio::time::sleep(rng::jitter(pause)).await;
        }
    }

    /// Returns the repository if it is usable, notes the result, and logs each change.
    async fn look(&mut self, jobs: &Jobs) -> Result<Repository, RepoErrorKind> {
        let job = format!("repository-{}", self.name);
        let step = jobs.begin(&job);
        let found = Box::pin(self.open()).await;
        let name = &self.name;
        let why = found.as_ref().err().map(|error| not_opened(name, error)).unwrap_or_default();
        if found.is_ok() {
            step.succeed();
            // Clear the job's failure now. The next check is a minute away, which is too long for
            // status to show a solved problem.
            jobs.rest(&job);
        } else {
            step.fail(&why);
            // Drop the backend if access was denied, because it would keep using the refused
            // credentials.
            self.backend
                .take_if(|_| found.as_ref().is_err_and(|e| e.kind == RepoErrorKind::Denied));
        }
        let mut check = self.check.lock();
        match (check.error.is_empty(), why.is_empty()) {
            (true, false) => tracing::warn!(target: "controlpath", why, "no backup can be made"),
            (false, true) => {
                tracing::info!(target: "controlpath", name, "backups can be made again");
            }
            _ => {}
        }
        (check.is_done, check.error) = (true, why);
        found.map_err(|error| error.kind)
    }

    async fn open(&mut self) -> Result<Repository, RepoError> {
        let backend = match &self.backend {
            Some(backend) => backend.clone(),
            None => self.backend.insert(self.location.backend()?).clone(),
        };
        let repo = self.location.open_on(backend.clone()).await?;
        backend.is_fit().await.map(|()| repo)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn folder_at(path: &std::path::Path) -> RepoLocation {
        RepoLocation { url: format!("file://{}", path.display()), ..RepoLocation::default() }
    }

    #[tokio::test]
    async fn a_repository_that_is_away_shows_and_is_not_made() {
        let folder = tempfile::tempdir().expect("a folder");
        let repo = folder.path().join("repo");
        let away = folder.path().join("away");
        let location = folder_at(&repo);
        let mut watched = WatchedRepository::new("main".into(), location.clone(), Arc::default());
        assert!(watched.look(&Jobs::default()).await.is_err() && !repo.exists());
        location.create(None).await.expect("made");
        assert!(watched.look(&Jobs::default()).await.is_ok());
        std::fs::rename(&repo, &away).expect("taken away");
        assert!(watched.look(&Jobs::default()).await.is_err());
        std::fs::rename(&away, &repo).expect("brought back");
        assert!(watched.look(&Jobs::default()).await.is_ok());
    }

    #[tokio::test]
    async fn another_repository_at_the_same_path_is_not_accepted() {
        let folder = tempfile::tempdir().expect("a folder");
        let location = folder_at(folder.path());
        let own = location.create(None).await.expect("made").id().to_owned();
        for (id, error) in [(own, ""), ("other".to_owned(), "a different repository")] {
            let location = RepoLocation { id: Some(id), ..location.clone() };
            let mut watched = WatchedRepository::new("main".into(), location, Arc::default());
            assert_eq!(watched.look(&Jobs::default()).await.is_ok(), error.is_empty());
            assert!(watched.check.lock().error.contains(error));
        }
    }
}
