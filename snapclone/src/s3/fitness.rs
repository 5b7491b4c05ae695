//! Makes sure that exactly one of several creates of a key wins.
//!
//! Most servers refuse the later puts. In a versioned bucket, radosgw 16 instead stores each as a
//! version, and we let the first version since the last delete marker win. Writers label such
//! objects, so that readers know when to look for that version. A server that does neither is
//! refused.

use super::{Put, S3Backend, Stored, unavailable};
use crate::error::{RepoError, RepoErrorKind, Result};
use crate::layout::PROBE;
use crate::object::{ObjectVersion, created_version};
use bytes::Bytes;
use std::sync::atomic::Ordering::Relaxed;

const IGNORES: &str = "the S3 server ignores If-None-Match and overwrites objects, so backups would get lost; nothing was changed. \
    Use another server or a folder; existing backups can be copied to it";
const REFUSES: &str = "the S3 server does not support If-None-Match on PUT, \
    without which backups would get lost; nothing was changed. \
    Use a newer server, another one or a folder; existing backups can be copied to it";

/// What decides between several creates of one key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CreateRule {
    ServerRefuses,
    FirstVersionWins,
}

impl S3Backend {
    /// Each writing process probes once, because a repository can move to another server. It probes
    /// again when it sees that versioning was turned on.
    pub(crate) async fn create_rule(&self) -> Result<CreateRule> {
        let facts = &self.facts;
        let rule = if facts.has_versions.load(Relaxed) {
            &facts.rule_with_versions
        } else {
            &facts.rule_without_versions
        };
        rule.get_or_try_init(|| Box::pin(self.probe())).await.copied()
    }

    /// Tests how the server handles a conditional put of an existing object. The probe object stays
    /// for the next process, so no permission to delete is needed.
    async fn probe(&self) -> Result<CreateRule> {
        let mut answer = self.put_probe(Put::IfAbsent).await;
        if matches!(answer, Ok(Some(_))) {
            // The probe object may not have existed yet, so put it again.
            answer = self.put_probe(Put::IfAbsent).await;
        }
        match answer {
            Ok(None) => Ok(CreateRule::ServerRefuses),
            Ok(Some(Stored { version: Some(_) })) if self.has_kept_both().await? => {
                Ok(CreateRule::FirstVersionWins)
            }
            Ok(Some(_)) => Err(self.unfit(IGNORES)),
            Err(e) if matches!(e.kind, RepoErrorKind::Failure | RepoErrorKind::Unusable) => {
                // Find out whether the server rejects only conditional puts, or every put. In the
                // second case, report the error of the plain put.
                self.put_probe(Put::Replace).await?;
                Err(self.unfit(REFUSES).because(e))
            }
            Err(e) => Err(e),
        }
    }

    async fn has_kept_both(&self) -> Result<bool> {
        match self.history(PROBE).await {
            // Garage returns version ids, but keeps no old versions.
            Err(e) if e.kind == RepoErrorKind::Unusable => Ok(false),
            history => Ok(history?.len() > 1),
        }
    }

    pub(super) async fn put_probe(&self, how: Put) -> Result<Option<Stored>> {
        self.put(PROBE, Bytes::from_static(b"probe"), how).await
    }

    fn unfit(&self, why: &'static str) -> RepoError {
        RepoError::new(RepoErrorKind::NoCreateIfAbsent, "use", self.url(), why)
    }

    /// Whether our put stored the first version of `key`, and so has won against concurrent
    /// creates.
    pub(super) async fn is_first_version(&self, key: &str, stored: Stored) -> Result<bool> {
        if stored.version.is_none() {
            return Err(self.unfit("the bucket's versioning was suspended; turn it on again"));
        }
        let history = self.history(key).await?;
        let own = history.iter().position(|version| version.id == stored.version);
        let own = own.ok_or_else(|| unavailable("write", key, "the server does not list it"))?;
        Ok(created_version(&history[own..]) == Some(&history[own]))
    }

    /// Returns the version that counts for an object on a server that stores every conditional put:
    /// the first one since the last delete marker.
    pub(super) async fn first_version(&self, key: &str) -> Result<ObjectVersion> {
        let history = self.history(key).await?;
        created_version(&history).cloned().ok_or_else(|| RepoError::not_found(key))
    }

    /// Deletes the old versions of the probe whose locks have ended, and returns their count. The
    /// newest two stay for a probe that is under way.
    pub(crate) async fn sweep(&self) -> Result<u64> {
        let mut swept = 0;
        for version in self.history(PROBE).await?.iter().skip(2).rev() {
            if !self.delete_version(version).await? {
                break;
            }
            swept += 1;
        }
        Ok(swept)
    }
}
