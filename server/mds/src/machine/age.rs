//! How new the metadata is, and how it notices that it is older than the cluster.
//!
//! Metadata can go back in time: an operator restores yesterday's copy, or an MDS node that lost
//! its disk helps to elect one that missed changes. Such metadata would give out numbers a second
//! time and call replicas that it does not know garbage. So the chunkservers remember the newest
//! [`Mark`] that they were told, durably, and repeat it in every heartbeat. Here it is compared
//! with the history.
//!
//! ```text
//!   lead 1 (tag a)          lead 2 (tag b)         lead 3 (tag c)
//!   versions 1 ... 17       versions 18 ... 40     versions 41 ...      a mark (2, b, 39) is of this history,
//!                                                                       (2, b, 41), (2, x, 20) and (4, d, 50) are not
//! ```
//!
//! Invariants: a mark is given out only after its lead's row was committed; a mark of this history
//! is never taken for a newer one; once [`OutdatedRow`] is there, only a recovery removes it.

use super::command::{Command, Outcome};
use super::row::{LeadRow, Mark, OutdatedRow, VersionRow};
use super::tx::{RowError, Tx};
use super::{Step, level};
use crate::refusal::Refusal;
use ogee_common::id::ChunkserverId;

/// Leads that are remembered. A mark of an older one counts as known: it cannot be checked any
/// more.
const LEADS_KEPT: u64 = 10_000;

/// A node came to lead. Metadata that is known to be outdated stays as it is: a recovery compares
/// its age with others.
pub(crate) fn begin_lead(tx: &mut Tx<'_>, tag: [u8; 16]) -> Step<Outcome> {
    if tx.get::<OutdatedRow>(&())?.is_some() {
        return Ok(Outcome::Done);
    }
    let now: VersionRow = tx.get(&())?.unwrap_or_default();
    let lead = now.lead + 1;
    // The command itself counts, see `advance`.
    tx.put(&lead, &LeadRow { tag, version: now.version + 1 });
    tx.put(&(), &VersionRow { lead, ..now });
    if let Some(old) = lead.checked_sub(LEADS_KEPT) {
        tx.clear::<LeadRow>(&old)?;
    }
    Ok(Outcome::Done)
}

/// A command has changed something. Nodes of older builds do not count, and could not go on with
/// rows that do.
pub(crate) fn advance(tx: &mut Tx<'_>) -> Result<(), RowError> {
    if level::of(tx)? == 0 {
        return Ok(());
    }
    let now: VersionRow = tx.get(&())?.unwrap_or_default();
    tx.put(&(), &VersionRow { version: now.version + 1, ..now });
    Ok(())
}

/// What chunkservers are told to remember now.
pub(crate) fn mark(tx: &Tx<'_>) -> Step<Mark> {
    let VersionRow { lead, version } = tx.get(&())?.unwrap_or_default();
    let tag = tx.get::<LeadRow>(&lead)?.map_or([0; 16], |row| row.tag);
    Ok(Mark { lead, tag, version })
}

/// Whether a mark is of this metadata's own history. If not, its chunkserver has seen newer
/// metadata, or another branch.
pub(crate) fn knows(tx: &Tx<'_>, seen: &Mark) -> Step<bool> {
    let now: VersionRow = tx.get(&())?.unwrap_or_default();
    if seen.lead == 0 {
        return Ok(true);
    }
    if seen.lead > now.lead || seen.version > now.version {
        return Ok(false);
    }
    // Leads are numbered without a gap, so a missing one is too old to be checked, or from before a
    // recovery.
    let Some(lead) = tx.get::<LeadRow>(&seen.lead)? else { return Ok(true) };
    let ended = tx.get::<LeadRow>(&(seen.lead + 1))?;
    Ok(lead.tag == seen.tag && ended.is_none_or(|next| seen.version < next.version))
}

/// Notes that a chunkserver has seen newer metadata. The first one to say so is kept.
pub(crate) fn note_outdated(
    tx: &mut Tx<'_>,
    chunkserver: ChunkserverId,
    seen: Mark,
    now_unix_ms: u64,
) -> Step<Outcome> {
    if !knows(tx, &seen)? && tx.get::<OutdatedRow>(&())?.is_none() {
        tx.put(&(), &OutdatedRow { chunkserver, seen, since_unix_ms: now_unix_ms });
    }
    Ok(Outcome::Done)
}

/// Refuses what metadata from the past must not do: give out numbers, delete, attach.
///
/// # Errors
/// `Unavailable`.
pub(crate) fn admit(tx: &Tx<'_>, command: &Command) -> Step<()> {
    let ends_attach =
        matches!(command, Command::DetachVolume { .. } | Command::DetachUnclean { .. });
    if ends_attach || is_about_mds(command) { Ok(()) } else { refuse_outdated(tx) }
}

/// Commands about the MDS itself: they work whatever the metadata says of the cluster.
fn is_about_mds(command: &Command) -> bool {
    use Command as C;
    matches!(
        command,
        C::FormCluster { .. }
            | C::BeginLead { .. }
            | C::NoteOutdated { .. }
            | C::Recovery(_)
            | C::MdsNode(_)
            | C::RaiseLevel { .. }
    )
}

/// Whether a command may only be proposed once the metadata is known to be current. The others
/// follow from the heartbeat of a chunkserver, which has just proved that it has seen nothing
/// newer.
pub(crate) fn is_of_client(command: &Command) -> bool {
    use Command as C;
    let of_chunkserver = matches!(
        command,
        C::RegisterChunkserver(_)
            | C::Identity(_)
            | C::ReplicasCreated { .. }
            | C::TasksDone { .. }
            | C::FinishMove { .. }
            | C::EndMove { .. }
    );
    !of_chunkserver && !is_about_mds(command)
}

/// Refuses if the metadata is known to be older than the cluster.
///
/// # Errors
/// `Unavailable`.
pub(crate) fn refuse_outdated(tx: &Tx<'_>) -> Step<()> {
    match tx.get::<OutdatedRow>(&())? {
        Some(row) => Err(Refusal::Outdated { chunkserver: row.chunkserver }.into()),
        None => Ok(()),
    }
}
