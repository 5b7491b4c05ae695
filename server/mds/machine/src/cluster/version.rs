//! Tracks the version of the metadata and detects when it is older than the cluster.
//!
//! Metadata can go back in time: an operator restores yesterday's copy, or an MDS node that lost
//! its disk helps to elect one that missed changes. The MDS would then reuse ids and treat unknown
//! replicas as garbage. So each chunkserver durably stores the newest [`MetadataVersion`] that it
//! received and sends it in every heartbeat. This module checks versions against the history of
//! *leads* (periods in which one node led).
//!
//! ```text
//!   lead 1 (tag a)          lead 2 (tag b)         lead 3 (tag c)
//!   revisions 1 ... 17      revisions 18 ... 40    revisions 41 ...      a version (2, b, 39) is of this history,
//!                                                                       (2, b, 41), (2, x, 20) and (4, d, 50) are not
//! ```
//!
//! Invariants: the MDS issues a version only after its lead's row is committed; it never mistakes a
//! version from its own history for a newer one; only a recovery removes an [`OutdatedRow`], unless
//! it came from a rival's disk (`docs/internals/rivals.md`).

use crate::Step;
use crate::cluster::rows::{LeadRow, MetadataVersion, OutdatedRow, RecoveryRow, VersionRow};
use crate::outcome::CommandOutcome;
use crate::refusal::CommandRefusal;
use crate::tx::{RowError, Tx};
use ogee_common::id::ChunkserverId;

/// Number of leads kept. A version from an older lead cannot be checked and is accepted.
const LEADS_KEPT: u64 = 10_000;
/// A recovery raises the lead to the next multiple of this. That skips the leads which only a
/// silent chunkserver has seen, and lets a lead tell how many recoveries came before it.
pub const LEADS_PER_RECOVERY: u64 = 1 << 32;

impl MetadataVersion {
    /// How many recoveries came before this version.
    pub const fn recoveries(&self) -> u64 {
        self.lead / LEADS_PER_RECOVERY
    }

    /// The id of the last recovery before this version, if there was one. It is the first half of
    /// the tag that the recovery drew, which all later leads inherit.
    pub fn recovery(&self) -> Option<u64> {
        let id = self.tag.first_chunk().filter(|_| self.recoveries() > 0)?;
        Some(u64::from_be_bytes(*id))
    }
}

/// The recovery that a version comes from, unless it is part of this metadata's history.
pub fn foreign_recovery(tx: &Tx<'_>, seen: &MetadataVersion) -> Step<Option<u64>> {
    let Some(id) = seen.recovery() else { return Ok(None) };
    Ok((tx.get::<RecoveryRow>(&id)? != Some(RecoveryRow::Own)).then_some(id))
}

/// Whether a version comes from a recovery that was found to be a rival's.
pub fn is_of_rival(tx: &Tx<'_>, seen: &MetadataVersion) -> Step<bool> {
    let Some(id) = seen.recovery() else { return Ok(false) };
    Ok(tx.get::<RecoveryRow>(&id)? == Some(RecoveryRow::Rival))
}

/// Records a new lead. Leaves outdated metadata unchanged, because a recovery compares its version
/// with that of other copies.
pub fn begin_lead(tx: &mut Tx<'_>, mut tag: [u8; 16]) -> Step {
    if tx.has::<OutdatedRow>(&())? {
        return Ok(CommandOutcome::Done);
    }
    let now: VersionRow = tx.get(&())?.unwrap_or_default();
    let lead = now.lead + 1;
    if let Some(recovery) = current(tx)?.recovery() {
        tag[..8].copy_from_slice(&recovery.to_be_bytes());
    }
    // This command also raises the revision; see `advance`.
    tx.put(&lead, &LeadRow { tag, revision: now.revision + 1 });
    tx.put(&(), &VersionRow { lead, ..now });
    if let Some(old) = lead.checked_sub(LEADS_KEPT) {
        tx.clear::<LeadRow>(&old)?;
    }
    Ok(CommandOutcome::Done)
}

/// Raises the revision after a command changed rows.
pub fn advance(tx: &mut Tx<'_>) -> Result<(), RowError> {
    let now: VersionRow = tx.get(&())?.unwrap_or_default();
    tx.put(&(), &VersionRow { revision: now.revision + 1, ..now });
    Ok(())
}

/// The current version, for chunkservers to store.
pub fn current(tx: &Tx<'_>) -> Step<MetadataVersion> {
    let VersionRow { lead, revision } = tx.get(&())?.unwrap_or_default();
    let tag = tx.get::<LeadRow>(&lead)?.map_or([0; 16], |row| row.tag);
    Ok(MetadataVersion { lead, tag, revision })
}

/// Whether a version is part of this metadata's history. If not, the chunkserver has seen newer or
/// diverged metadata.
pub fn knows(tx: &Tx<'_>, seen: &MetadataVersion) -> Step<bool> {
    let now: VersionRow = tx.get(&())?.unwrap_or_default();
    if seen.lead == 0 {
        return Ok(true);
    }
    if seen.lead > now.lead || seen.revision > now.revision || foreign_recovery(tx, seen)?.is_some()
    {
        return Ok(false);
    }
    // Leads are numbered without a gap, so a missing one is too old to be checked, or from before a
    // recovery.
    let Some(lead) = tx.get::<LeadRow>(&seen.lead)? else { return Ok(true) };
    let ended = tx.get::<LeadRow>(&(seen.lead + 1))?;
    Ok(lead.tag == seen.tag && ended.is_none_or(|next| seen.revision < next.revision))
}

/// Whether `seen` should be recorded in the [`OutdatedRow`]. The first recorded version is kept,
/// unless it may come from a rival MDS and `seen` cannot.
pub fn is_news(tx: &Tx<'_>, seen: &MetadataVersion) -> Step<bool> {
    if knows(tx, seen)? || is_of_rival(tx, seen)? {
        return Ok(false);
    }
    let Some(noted) = tx.get::<OutdatedRow>(&())? else { return Ok(true) };
    Ok(foreign_recovery(tx, &noted.seen)?.is_some() && foreign_recovery(tx, seen)?.is_none())
}

/// Records that a chunkserver has seen newer metadata.
pub(crate) fn note_outdated(
    tx: &mut Tx<'_>,
    chunkserver: ChunkserverId,
    seen: MetadataVersion,
    now_unix_ms: u64,
) -> Step {
    if is_news(tx, &seen)? {
        tx.put(&(), &OutdatedRow { chunkserver, seen, since_unix_ms: now_unix_ms });
    }
    Ok(CommandOutcome::Done)
}

/// Fails with `Outdated` if the metadata is known to be older than the cluster.
pub fn refuse_outdated(tx: &Tx<'_>) -> Step<()> {
    match tx.get::<OutdatedRow>(&())? {
        Some(row) => Err(CommandRefusal::Outdated { chunkserver: row.chunkserver }.into()),
        None => Ok(()),
    }
}
