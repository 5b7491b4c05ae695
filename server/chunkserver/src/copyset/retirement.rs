//! Ensures that deleting a replica does not delete the last good copy of a page. Before the
//! deletion, a remaining member verifies its own pages, and repairs the bad ones from the leaving
//! replica (`docs/internals/index-damage.md`).
//!
//! Invariant: once the member has answered for a row, it durably holds every page of that row for
//! which the leaving replica had a verifiably correct copy. Pages move only to rows that sort
//! later, so one pass in order misses none.

use crate::store::error::{ChunkStoreError, Result};
use crate::store::key::pages_of_row;
use crate::store::pages::PageSet;
use crate::store::record::{FORMAT, FieldReader, seal, unseal};
use crate::store::{CopysetStore, RowKey, VersionKey};
use bytes::Bytes;
use ogee_common::clock;
use ogee_common::id::{CopysetId, ReplicaId};
use ogee_raft::api::SnapshotSource;
use std::sync::Arc;
use std::time::Duration;

/// The checksum key of retirement messages. Other fetch messages use a different key, so they never
/// decode as one of these.
const KEY: &[u8] = b"retirement";
/// A member replies to a request after checking rows for this long, or after `STEP_ROWS` rows. The
/// leaving replica then asks it to continue.
const STEP_TIME: Duration = Duration::from_millis(500);
const STEP_ROWS: usize = 256;

/// Asks a member to verify its next rows, and to repair their bad pages from a leaving replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RetirementRequest {
    /// The leaving replica.
    pub replica: ReplicaId,
    /// The id of the chunkserver that hosts the leaving replica.
    pub process: u32,
    /// The leaving replica's applied index. The member must catch up first, or it would not know
    /// all rows.
    pub applied: u64,
    /// Whether the member checks only the rows in its repair queue, instead of all its rows.
    pub known_damage_only: bool,
    /// The last row that the member has already checked. It continues after this row.
    pub after: Option<RowKey>,
}

/// Appends an optional row key to a message, and then the checksum.
fn seal_with(mut body: Vec<u8>, row: Option<RowKey>) -> Bytes {
    body.extend(row.map(|row| row.encode(CopysetId(0))).unwrap_or_default());
    seal(KEY, body).into()
}

fn take_row(fields: &mut FieldReader<'_>) -> Result<Option<RowKey>> {
    if fields.rest().is_empty() {
        return Ok(None);
    }
    let version = VersionKey::decode(fields.take(VersionKey::BYTES)?);
    Ok(Some(version.ok_or_else(|| fields.error())?.row(fields.u8()?)))
}

impl RetirementRequest {
    /// Encodes the request.
    pub fn encode(&self) -> Bytes {
        let mut body = vec![FORMAT, u8::from(self.known_damage_only)];
        body.extend(self.replica.0.to_le_bytes());
        body.extend(self.process.to_le_bytes());
        body.extend(self.applied.to_le_bytes());
        seal_with(body, self.after)
    }

    /// Decodes a request. Returns `None` for any other message.
    pub fn decode(message: &[u8]) -> Option<Self> {
        let take = |fields: &mut FieldReader<'_>| {
            Ok(Self {
                known_damage_only: fields.u8()? == 1,
                replica: ReplicaId(fields.u64()?),
                process: fields.u32()?,
                applied: fields.u64()?,
                after: take_row(fields)?,
            })
        };
        unseal("retirement", KEY, message, take).ok()
    }

    /// Sends requests until the member has verified all its rows, and returns whether it has. After
    /// a failure, another call continues where this one stopped.
    pub async fn complete(&mut self, member: &impl SnapshotSource) -> bool {
        while let Ok(answer) = member.fetch(self.encode()).await {
            match unseal("retirement", KEY, &answer, take_row) {
                Ok(None) => return true,
                Ok(after) => self.after = after,
                Err(_) => break,
            }
        }
        false
    }
}

impl CopysetStore {
    /// Serves a [`RetirementRequest`]: verifies the next rows, and repairs their bad pages from
    /// `leaving`. Fails if a bad page that `leaving` may have cannot be repaired now, so that
    /// `leaving` is not deleted yet.
    pub async fn serve_retirement(
        self: &Arc<Self>,
        request: &RetirementRequest,
        leaving: &impl SnapshotSource,
    ) -> Result<Bytes> {
        let began = clock::now();
        let rows = match request.known_damage_only {
            true => self.state().queued_after(request.after, STEP_ROWS),
            false => self.rows_after(request.after, STEP_ROWS),
        };
        let mut done = None;
        for key in rows {
            self.take_over_row(key, leaving).await?;
            done = Some(key);
            if began.elapsed() >= STEP_TIME {
                break;
            }
        }
        // Repairs are not written to the log, so a checkpoint must make them durable before the
        // leaving replica is told that it can go. Such a checkpoint may already be running, so also
        // wait for it.
        if self.state().checkpoint_wanted_since.is_some() {
            self.checkpoint().await?;
        }
        drop(self.checkpointing.lock().await);
        if !self.state().may_rewrite() || self.fault().is_some() {
            return Err(ChunkStoreError::Busy);
        }
        Ok(seal_with(vec![FORMAT], done))
    }

    /// The pages of a row that fail their checksum or have none.
    async fn bad_pages_of(self: &Arc<Self>, key: RowKey) -> Result<PageSet> {
        self.process.serving.pass(0).await;
        let _batch = self.process.serving.work(&self.process.guests);
        Ok(self.verify_row(key).await?.bad_in_row())
    }

    async fn take_over_row(
        self: &Arc<Self>,
        key: RowKey,
        leaving: &impl SnapshotSource,
    ) -> Result<()> {
        let bad = self.bad_pages_of(key).await?;
        if bad.is_empty() {
            return Ok(());
        }
        self.state().find(key);
        if !self.unsettled_pages(key).await?.is_empty() {
            let theirs =
                self.ask(leaving, key, PageSet::EMPTY).await.ok_or(ChunkStoreError::Busy)?;
            let guard = self.write_lock.lock().await;
            let loaded = self.rows_to_change(key.version, pages_of_row(key.row)).await?;
            self.settle(&guard, key, &loaded, &theirs);
        }
        self.repair_by_write_index(key, bad, leaving).await.map(drop)
    }
}
