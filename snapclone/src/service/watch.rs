//! Checks every minute that each configured repository can accept backups, for `/metrics`.
//!
//! This reveals an unmounted disk, a deleted bucket or wrong credentials before a backup fails.
//! Invariant: the check writes nothing except the S3 probe, once per process.

use super::failure::not_opened;
use super::metrics::ServiceFigures;
use crate::backend::Backend;
use crate::error::RepoError;
use crate::place::Place;
use crate::repository::Repository;
use ogee_common::rng;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

const EVERY: Duration = Duration::from_secs(60);

/// Runs forever.
pub(super) async fn watch(places: BTreeMap<String, Place>, figures: Arc<ServiceFigures>) {
    let mut watched: Vec<WatchedRepository> =
        places.into_iter().map(WatchedRepository::from).collect();
    loop {
        for repository in &mut watched {
            let is_usable = repository.look().await;
            figures.repository(&repository.name, is_usable);
        }
        tokio::time::sleep(rng::jitter(EVERY)).await;
    }
}

struct WatchedRepository {
    name: String,
    place: Place,
    /// Cached, so that the S3 server is probed only once.
    backend: Option<Backend>,
    was_usable: bool,
}

impl From<(String, Place)> for WatchedRepository {
    fn from((name, place): (String, Place)) -> Self {
        Self { name, place, backend: None, was_usable: true }
    }
}

impl WatchedRepository {
    /// Returns whether the repository is usable, and logs each change.
    async fn look(&mut self) -> bool {
        let found = Box::pin(self.open()).await;
        let name = &self.name;
        match &found {
            Err(error) if self.was_usable => {
                let why = not_opened(name, error);
                tracing::warn!(target: "controlpath", why, "no backup can be made");
            }
            Ok(()) if !self.was_usable => {
                tracing::info!(target: "controlpath", name, "backups can be made again");
            }
            _ => {}
        }
        self.was_usable = found.is_ok();
        self.was_usable
    }

    async fn open(&mut self) -> Result<(), RepoError> {
        let backend = match &self.backend {
            Some(backend) => backend.clone(),
            None => self.backend.insert(self.place.backend()?).clone(),
        };
        Repository::open(backend.clone(), self.place.key()?).await?;
        backend.is_fit().await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_repository_that_is_away_shows_and_is_not_made() {
        let folder = tempfile::tempdir().expect("a folder");
        let (repo, away) = (folder.path().join("repo"), folder.path().join("away"));
        let place = Place { url: format!("file://{}", repo.display()), ..Place::default() };
        let mut watched = WatchedRepository::from(("main".to_owned(), place.clone()));
        assert!(!watched.look().await && !repo.exists());
        place.create(None).await.expect("made");
        assert!(watched.look().await);
        std::fs::rename(&repo, &away).expect("taken away");
        assert!(!watched.look().await);
        std::fs::rename(&away, &repo).expect("brought back");
        assert!(watched.look().await);
    }
}
