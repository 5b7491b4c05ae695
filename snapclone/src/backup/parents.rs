//! Backs up the snapshots from which a clone was made, so that the clone can be restored as a
//! clone.
//!
//! Invariants: if the nearest parent already has a backup, the only cost is to look it up. If
//! several backups need the same missing parent, only the one that holds the MDS's claim copies it,
//! and the others wait.

use super::{Backup, BackupError, Result, failed};
use crate::catalog::{Scope, Start};
use crate::error::TransferError;
use crate::index::BackupId;
use crate::service::chain;
use crate::succession::Unguarded;
use futures_util::future::LocalBoxFuture;
use ogee_client::{MdsClient, SnapshotPosition};
use ogee_common::id::{LayerId, VolumeSeq};
use ogee_common::{clock, rng};
use ogee_proto::{MdsErrorKind, mds as m};
use std::convert::Infallible;
use std::time::Duration;

/// Pause between two requests for a claim, and between its renewals.
const CLAIM_INTERVAL: Duration = Duration::from_millis(500);
/// How long to wait for the holder of a claim, which may have a far lower bandwidth limit. After
/// this time a backup copies the parent too, and reuses the blocks that the holder has stored.
const CLAIM_WAIT_MAX: Duration = Duration::from_mins(10);

impl Backup<'_> {
    /// The backup of the snapshot's nearest clone parent. Makes that backup if it does not exist.
    pub(super) fn parent_of<'a>(
        &'a self,
        snapshot: &'a m::Snapshot,
    ) -> LocalBoxFuture<'a, Result<Option<BackupId>>> {
        Box::pin(async move {
            let request = m::SnapshotRequest { snapshot: snapshot.id };
            let parents = match self.cluster.mds().list_clone_parents(request).await {
                // A hypervisor's certificate may allow it to read a snapshot, but not the snapshots
                // that it was cloned from. The backup is then made without a parent.
                Err(error) if error.kind == MdsErrorKind::Denied => return Ok(None),
                listed => listed.map_err(failed(format!("look up {}", snapshot.volume_path)))?,
            };
            let mut missing = vec![];
            let mut below = None;
            for parent in &parents.snapshots {
                below = self.existing(parent).await?;
                if below.is_some() {
                    break;
                }
                missing.push(parent);
            }
            for parent in missing.into_iter().rev() {
                match self.copy_once(parent, below).await {
                    Ok(id) => below = Some(id),
                    Err(error) if also_fails_clone(&error) => return Err(error),
                    Err(error) => self.progress.warn(&format!(
                        "{} will not come back as a clone of {}: {}",
                        snapshot.volume_path,
                        parent.volume_path,
                        chain(&error)
                    )),
                }
            }
            Ok(below)
        })
    }

    pub(super) async fn existing(&self, parent: &m::Snapshot) -> Result<Option<BackupId>> {
        let at = SnapshotPosition { layer: LayerId(parent.layer), seq: VolumeSeq(parent.seq) };
        Ok(self.repo.backup_at(parent.cluster, at).await?.map(|index| index.id))
    }

    pub(super) async fn copy_once(
        &self,
        parent: &m::Snapshot,
        below: Option<BackupId>,
    ) -> Result<BackupId> {
        let mds = self.cluster.mds();
        let claim = ParentClaim { mds, snapshot: parent.id, claimant: rng::nonzero_u64() };
        let began = clock::now();
        while !claim.ask(false).await && began.elapsed() < CLAIM_WAIT_MAX {
            tokio::time::sleep(rng::jitter(CLAIM_INTERVAL)).await;
        }
        let copied = tokio::select! {
            copied = self.copy_parent(parent, below) => copied,
            never = claim.keep() => match never {},
        };
        claim.ask(true).await;
        copied
    }

    async fn copy_parent(&self, parent: &m::Snapshot, below: Option<BackupId>) -> Result<BackupId> {
        // The previous holder of the claim may have made the backup meanwhile.
        if let Some(id) = self.existing(parent).await? {
            return Ok(id);
        }
        let mut source = self.source(parent, below).await?;
        // Deduplicate against the backup that the parent was restored from, or else against the
        // newest backup of its volume, which probably has most of this snapshot's blocks.
        let later = self.repo.entries(&Scope::Volume(source.disk), Start::Newest, 1).await?;
        let restored_from = parent.origin.as_ref().map(|origin| BackupId(origin.backup));
        source.related = restored_from.or(later.first().map(|it| it.key.id)).or(source.related);
        let index = self.export(parent, &[], source, &Unguarded).await?.index;
        self.note(&index).await?;
        Ok(index.id)
    }
}

pub(super) fn also_fails_clone(error: &BackupError) -> bool {
    match error {
        BackupError::Transfer(error) => !matches!(error, TransferError::Volume(_)),
        BackupError::Call { error, .. } => error.kind.passes(),
        BackupError::NoSnapshot { .. } | BackupError::Open(_) => false,
    }
}

struct ParentClaim<'a> {
    mds: &'a MdsClient,
    snapshot: u64,
    claimant: u64,
}

impl ParentClaim<'_> {
    /// Requests, renews or releases the claim. Returns `false` only if the MDS knows of another
    /// holder. An error counts as success, because the claim only avoids duplicate work.
    async fn ask(&self, release: bool) -> bool {
        let &Self { mds, snapshot, claimant } = self;
        let reply = mds.claim_parent(m::ClaimParentRequest { snapshot, claimant, release }).await;
        reply.ok().is_none_or(|reply| reply.granted)
    }

    async fn keep(&self) -> Infallible {
        loop {
            tokio::time::sleep(CLAIM_INTERVAL).await;
            self.ask(false).await;
        }
    }
}
