//! Keeps or retires the former replicas to which a copyset could fall back. See
//! `docs/internals/salvage.md`.

use crate::Step;
use crate::placement::rows::{
    CopysetRow, FallbackRow, HostedRow, LostChunkserverRow, PoolRow, ReplicaRow, RetiredRow,
};
use crate::tx::Tx;
use ogee_common::id::CopysetId;

/// Records that a replica may be deleted.
pub(crate) fn retire(tx: &mut Tx<'_>, copyset: CopysetId, gone: ReplicaRow) {
    tx.put(&(copyset, gone.replica), &RetiredRow { chunkserver: gone.chunkserver });
}

/// Retires the replicas from before a salvage. While the copyset has only its survivor, they are
/// kept as fallbacks where possible, in case the survivor is lost too.
pub(crate) fn release_former(
    tx: &mut Tx<'_>,
    copyset: CopysetId,
    former: &[ReplicaRow],
) -> Step<()> {
    let row: CopysetRow = tx.expect(&copyset)?;
    let is_alone = row.replicas.len() == 1 && tx.expect::<PoolRow>(&row.pool)?.replicas > 1;
    for old in former {
        // A fallback must go if its disk is to host a current replica, because a disk holds only
        // one replica of a copyset.
        let is_in_the_way = tx.has::<HostedRow>(&(old.chunkserver, copyset))?;
        let exists = old.created && !tx.has::<LostChunkserverRow>(&old.chunkserver)?;
        if is_alone && exists && !is_in_the_way {
            tx.put(&(copyset, old.replica), &FallbackRow(*old));
        } else {
            retire(tx, copyset, *old);
        }
    }
    Ok(())
}

/// Retires the fallbacks that a change of the copyset has made useless.
pub(crate) fn review_fallbacks(tx: &mut Tx<'_>, copyset: CopysetId) -> Step<()> {
    let fallbacks = take_fallbacks(tx, copyset)?;
    if fallbacks.is_empty() { Ok(()) } else { release_former(tx, copyset, &fallbacks) }
}

pub(crate) fn take_fallbacks(tx: &mut Tx<'_>, copyset: CopysetId) -> Step<Vec<ReplicaRow>> {
    let mut taken = vec![];
    for (key, FallbackRow(replica)) in tx.under::<FallbackRow>(&copyset)? {
        tx.delete::<FallbackRow>(&key);
        taken.push(replica);
    }
    Ok(taken)
}
