//! The wrapped keys of encrypted volumes. See `docs/internals/encryption.md`.
//!
//! Invariants:
//! - A volume's data key, or its lack of one, is fixed at creation. All layers and backups that the
//!   volume reads through have the same data key.
//! - Only a client that names this data key gets a grant.
//! - Storing a wrongly wrapped key would lose the data as surely as a purge, so a rekey keeps the
//!   former wrapped key for as long as the trash would keep the volume.

use crate::mirrors::rows::KeptSyncRow;
use crate::refusal::CommandRefusal;
use crate::row::Counter;
use crate::tx::Tx;
use crate::volumes::rows::{FormerKey, FormerKeysRow, VolumeOptionsRow, VolumeRow};
use crate::volumes::{TICK_MS_MAX, info};
use crate::{Step, volumes};
use ogee_common::id::{VolumeId, VolumeSnapshotId};
use ogee_proto::key::data_key_of;
use ogee_proto::mds::WrappedKey;

/// The most former wrapped keys that a volume can keep. A rekey that would exceed this is refused.
pub const FORMER_KEYS_MAX: usize = 8;
/// The most rows of former keys that one tick of the trash clock changes.
const EXPIRED_MAX: usize = 1024;

/// The options of a volume, which may be in the trash. Fails if the volume no longer exists,
/// because the default options would make it look unencrypted.
fn stored_options(tx: &Tx<'_>, id: VolumeId) -> Step<VolumeOptionsRow> {
    if !tx.has::<VolumeRow>(&id)? {
        return Err(CommandRefusal::VolumeGone.into());
    }
    Ok(tx.get(&id)?.unwrap_or_default())
}

/// A volume's wrapped key; `None` if it is plain. Fails with `NotFound`.
pub fn key_of(tx: &Tx<'_>, id: VolumeId) -> Step<Option<WrappedKey>> {
    Ok(stored_options(tx, id)?.key)
}

/// Fails with `NeedsKey` unless `data_key` is the volume's, or 0 for a plain volume.
pub fn require(tx: &Tx<'_>, id: VolumeId, data_key: u64) -> Step<()> {
    match key_of(tx, id)? {
        key if data_key_of(key.as_ref()) == data_key => Ok(()),
        Some(key) if data_key == 0 => {
            Err(CommandRefusal::Encrypted { key: key.to_string() }.into())
        }
        _ => Err(CommandRefusal::OtherDataKey.into()),
    }
}

pub fn former_keys(tx: &Tx<'_>, id: VolumeId) -> Step<Vec<WrappedKey>> {
    let FormerKeysRow(all) = tx.get(&id)?.unwrap_or_default();
    Ok(all.into_iter().map(|former| former.key).collect())
}

/// Replaces a volume's wrapped key with another wrapping of the same data key. The old one is kept
/// for `keep_ms` milliseconds. Without `keep_ms`, all former wrapped keys are deleted at once.
/// Idempotent. Fails with `NotFound`, `NeedsKey` or `Limit`.
pub(crate) fn rekey(tx: &mut Tx<'_>, id: VolumeId, key: &WrappedKey, keep_ms: Option<u64>) -> Step {
    let mut options = stored_options(tx, id)?;
    let old = options.key.replace(key.clone()).filter(|old| old.data_key == key.data_key);
    let old = old.ok_or(CommandRefusal::OtherDataKey)?;
    let mut former = vec![];
    if let Some(keep_ms) = keep_ms {
        FormerKeysRow(former) = tx.get(&id)?.unwrap_or_default();
        // Add one tick, because the next tick of the trash clock may include time from before now.
        let until_ms = (volumes::trash_clock_ms(tx)? + TICK_MS_MAX).saturating_add(keep_ms);
        former.push(FormerKey { key: old, until_ms, last_sync: None });
        former.retain(|it| it.key != *key);
    }
    if former.len() > FORMER_KEYS_MAX {
        return Err(CommandRefusal::TooManyRekeys.into());
    }
    tx.put(&id, &options);
    put_former(tx, id, former)?;
    info::volume_now(tx, id)
}

/// Keeps the volume's newest former wrapped key until all mirror syncs that the volume has now have
/// expired. If the new key is wrongly wrapped, those syncs can be read only with the former one.
pub(crate) fn keep_for_syncs(tx: &mut Tx<'_>, id: VolumeId) -> Step<()> {
    let FormerKeysRow(mut former) = tx.get(&id)?.unwrap_or_default();
    if let Some(newest) = former.last_mut() {
        newest.last_sync = Some(VolumeSnapshotId(tx.last_id(Counter::Snapshot)?));
    }
    put_former(tx, id, former)
}

fn put_former(tx: &mut Tx<'_>, id: VolumeId, former: Vec<FormerKey>) -> Step<()> {
    if former.is_empty() {
        return Ok(tx.clear::<FormerKeysRow>(&id)?);
    }
    tx.put(&id, &FormerKeysRow(former));
    Ok(())
}

/// Whether any volume has a former wrapped key. The trash clock must keep ticking while one does,
/// because these keys expire by that clock.
pub fn has_former_keys(tx: &Tx<'_>) -> Step<bool> {
    Ok(tx.has_under::<FormerKeysRow>(&())?)
}

/// Deletes the former wrapped keys whose retention has expired and that no retained mirror sync
/// needs.
pub(crate) fn expire(tx: &mut Tx<'_>) -> Step<()> {
    let now_ms = volumes::trash_clock_ms(tx)?;
    let mut changed = 0;
    for (id, FormerKeysRow(mut former)) in tx.all::<FormerKeysRow>()? {
        if changed == EXPIRED_MAX || former.iter().all(|it| now_ms < it.until_ms) {
            continue;
        }
        let oldest = tx.scan::<KeptSyncRow>(&id, None, 1)?.pop().map(|((_, sync), _)| sync);
        let before = former.len();
        former.retain(|it| now_ms < it.until_ms || (oldest.is_some() && oldest <= it.last_sync));
        if former.len() < before {
            put_former(tx, id, former)?;
            changed += 1;
        }
    }
    Ok(())
}
