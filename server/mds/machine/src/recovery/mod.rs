//! Replaces the metadata with recovered rows: the last step of `ogee admin mds recover`.
//!
//! The leader builds the new rows. The rows do not fit into one command, so it stages them page by
//! page, and a final command installs them atomically on every node.
//!
//! Invariants: nothing changes before [`RecoveryCommand::Install`], so an interrupted recovery can
//! start over. Counters only grow, so ids are never reused. The new revision and lead are higher
//! than any that a chunkserver has seen.

pub mod dump;
pub mod rows;

use crate::Step;
use crate::access::rows::{InvitationRow, PeerKeysRow, UsedInvitationRow};
use crate::chunkservers::rows::MaintenanceRow;
use crate::cluster::rows::{
    LeadRow, LevelRow, MdsNodeRow, MetadataVersion, OutdatedRow, RecoveryRow, VersionRow,
};
use crate::cluster::version;
use crate::outcome::CommandOutcome;
use crate::recovery::rows::StagedRow;
use crate::refusal::CommandRefusal;
use crate::repositories::rows::RepositorySecretsRow;
use crate::row::{AppliedRow, Counter, CounterRow, RequestOrderRow, RequestRow, Row as _};
use crate::tables::TABLES;
use crate::tx::{Tx, decode_row};
use ogee_disk::meta::Table;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RecoveryCommand {
    /// Stages page number `part` (counted from 0) of a recovery. Page 0 first discards everything
    /// that was staged before. `page` holds rows in the format of [`dump`].
    Stage { recovery: u64, part: u32, page: Vec<u8> },
    /// Replaces the metadata with the `parts` staged pages. `lead`, `tag` and `revision` become the
    /// version of the new metadata.
    Install { recovery: u64, parts: u32, lead: u64, tag: [u8; 16], revision: u64 },
    /// Records that the recovery with this id was done by a rival MDS, and is not part of this
    /// metadata's history. If the metadata was marked as outdated only because of that recovery,
    /// the mark is removed and a new lead begins with this tag.
    NoteRival { id: u64, tag: [u8; 16] },
}

/// Tables that a recovery does not clear: log position, roster, level, staged pages and counters.
const KEPT: &[Table] =
    &[AppliedRow::TABLE, MdsNodeRow::TABLE, LevelRow::TABLE, StagedRow::TABLE, CounterRow::TABLE];
/// Tables that a recovery clears and does not restore.
const FORGOTTEN: &[Table] = &[
    // Invitations in the copy may have been used or cancelled since it was made.
    InvitationRow::TABLE,
    // The keys may have been revoked since the copy was made. Listing the table here also keeps
    // them out of metadata copies.
    PeerKeysRow::TABLE,
    // Metadata copies are stored on every data disk and in files, so they must not contain the
    // secrets that give access to the backups.
    RepositorySecretsRow::TABLE,
    // The maintenance may have ended since the copy was made, and must not delay the rebuild of a
    // host that is now lost.
    MaintenanceRow::TABLE,
    LeadRow::TABLE,
    VersionRow::TABLE,
    OutdatedRow::TABLE,
    RequestRow::TABLE,
    RequestOrderRow::TABLE,
];

/// Whether a recovery restores this table from the metadata copy.
pub fn is_taken(table: u8) -> bool {
    !KEPT.iter().chain(FORGOTTEN).any(|t| t.number == table)
}

/// Carries out a step. Fails with `InvalidArgument` when pages are missing.
pub fn run(tx: &mut Tx<'_>, command: &RecoveryCommand) -> Step {
    match command {
        RecoveryCommand::Stage { recovery, part, page } => {
            if *part == 0 {
                tx.clear_table(StagedRow::TABLE)?;
            }
            tx.put(&(*recovery, *part), &StagedRow { page: page.clone() });
        }
        RecoveryCommand::Install { recovery, parts, lead, tag, revision } => {
            let mut rows = vec![];
            for part in 0..*parts {
                let staged: StagedRow =
                    tx.get(&(*recovery, part))?.ok_or(CommandRefusal::RecoveryGone)?;
                let page = dump::read_page(&staged.page);
                rows.extend(page.map_err(|_| CommandRefusal::RecoveryGone)?);
            }
            install(tx, rows)?;
            tx.put(lead, &LeadRow { tag: *tag, revision: *revision });
            tx.put(&(), &VersionRow { lead: *lead, revision: *revision });
            let first = MetadataVersion { lead: *lead, tag: *tag, revision: *revision };
            adopt(tx, &first);
            tx.clear_table(StagedRow::TABLE)?;
        }
        // Keep an existing record. Since the leader proposed this command, the recovery may have
        // been recorded as part of this metadata's own history, and must not become a rival's.
        RecoveryCommand::NoteRival { id, .. } if tx.has::<RecoveryRow>(id)? => {}
        RecoveryCommand::NoteRival { id, tag } => {
            tx.put(id, &RecoveryRow::Rival);
            if tx.get::<OutdatedRow>(&())?.is_some_and(|row| row.seen.recovery() == Some(*id)) {
                tx.delete::<OutdatedRow>(&());
                tx.clear_table(StagedRow::TABLE)?;
                version::begin_lead(tx, *tag)?;
            }
        }
    }
    Ok(CommandOutcome::Done)
}

/// Records the recovery from which `version` descends, if any, as part of this metadata's history.
pub fn adopt(tx: &mut Tx<'_>, version: &MetadataVersion) {
    if let Some(id) = version.recovery() {
        tx.put(&id, &RecoveryRow::Own);
    }
}

fn install(tx: &mut Tx<'_>, rows: Vec<ogee_disk::meta::Row>) -> Step<()> {
    let mut counters: BTreeMap<u8, u64> =
        tx.all::<CounterRow>()?.into_iter().map(|(kind, row)| (kind, row.last)).collect();
    // Keep the used invitations, so that the token of a host that joined just before the recovery
    // cannot be used again.
    let is_cleared = |table: &&Table| !KEPT.contains(table) && **table != UsedInvitationRow::TABLE;
    for table in TABLES.iter().filter(is_cleared) {
        tx.clear_table(*table)?;
    }
    for row in rows {
        if row.table == CounterRow::TABLE.number {
            let [kind] = row.key[..] else { return Err(CommandRefusal::RecoveryGone.into()) };
            let last = decode_row::<CounterRow>(&row.value)?.last;
            let known = counters.entry(kind).or_default();
            *known = last.max(*known);
        } else if let Some(table) =
            TABLES.iter().find(|t| t.number == row.table && is_taken(t.number))
        {
            tx.put_bytes(*table, row.key, row.value);
        }
    }
    for (kind, last) in counters {
        tx.put(&kind, &CounterRow { last });
    }
    Ok(())
}

/// Raises a counter, so that no number up to `last` is given out again.
pub fn skip(tx: &mut Tx<'_>, counter: Counter, last: u64) -> Step<()> {
    if last > tx.last_id(counter)? {
        tx.put(&(counter as u8), &CounterRow { last });
    }
    Ok(())
}
