//! Chooses what a restore in place builds on. The choice affects only space, never the content.
//!
//! Building on the volume's head layer needs the fewest writes, but the pages that the restore
//! replaces then keep taking space below the volume. After a ransomware attack that is nearly all
//! of them, so it is better to build on the parent.

use super::copy::Copier;
use crate::backup::find_snapshot;
use crate::error::TransferError;
use ogee_client::{
    ExtentKind, ExtentWalk, IoError, IoErrorKind, MdsClient, SnapshotPosition, Volume,
};
use ogee_common::name::id_text;
use ogee_common::rng;
use ogee_proto::mds::{self as m, ContentBase};

/// How many random pages of the volume are compared with the backup.
const SAMPLES: usize = 32;
/// Build on the head if at least this many samples equal the backup.
const INTACT_MIN: usize = 6;

/// Chooses whether a restore in place builds on the volume's current content or on its clone
/// parent, by comparing random pages that the volume has written with the backup. `device` is the
/// open volume.
pub(super) async fn choose(
    mds: &MdsClient,
    copier: &Copier<'_, Volume>,
    volume: &m::Volume,
    device: &Volume,
) -> Result<ContentBase, TransferError> {
    let template = template_of(mds, volume, device).await;
    let sampled = async {
        let mut intact = 0;
        for offset in random_data(device, template).await? {
            intact += usize::from(copier.has_page(device, offset).await?);
            if intact == INTACT_MIN {
                return Ok(ContentBase::Head);
            }
        }
        Ok(ContentBase::Parent)
    };
    match sampled.await {
        Err(error) if is_unreadable(&error) => Ok(ContentBase::Parent),
        chosen => chosen,
    }
}

/// The snapshot that a volume was cloned from. If it cannot be looked up, uses the oldest ancestor.
async fn template_of(
    mds: &MdsClient,
    volume: &m::Volume,
    device: &Volume,
) -> Option<SnapshotPosition> {
    if volume.parent_volume == 0 {
        return None;
    }
    let [template, snapshot] = [volume.parent_volume, volume.parent_snapshot].map(id_text);
    match find_snapshot(mds, &template, &snapshot).await {
        Ok(found) => device.positions().into_iter().find(|at| at.layer.0 == found.layer),
        Err(_) => device.positions().pop(),
    }
}

/// If a restore on top of `base` failed because existing data was unreadable, returns a base that
/// leaves that data out. `None` if no other base would help.
pub(super) fn after(base: ContentBase, error: &TransferError) -> Option<ContentBase> {
    match base {
        _ if !is_unreadable(error) => None,
        ContentBase::Head => Some(ContentBase::Parent),
        ContentBase::Parent => Some(ContentBase::Nothing),
        ContentBase::Nothing | ContentBase::Unspecified => None,
    }
}

fn is_unreadable(error: &TransferError) -> bool {
    use IoErrorKind::{Corrupt, Lost};
    matches!(error, TransferError::Volume(IoError { kind: Corrupt | Lost, .. }))
}

/// The offsets of [`SAMPLES`] random bytes of the data that was written after `since`, if any was.
async fn random_data(
    device: &Volume,
    since: Option<SnapshotPosition>,
) -> Result<Vec<u64>, IoError> {
    let mut offsets = vec![];
    let mut data_bytes = 0;
    let mut walk = ExtentWalk::new(device, since);
    while let Some(extent) = walk.next(u64::MAX).await? {
        if extent.kind != ExtentKind::Data || !extent.changed {
            continue;
        }
        // Reservoir sampling: each sample moves into this extent with a probability of the extent's
        // length divided by all data so far.
        data_bytes += extent.len;
        offsets.resize(SAMPLES, 0);
        for offset in &mut offsets {
            let drawn = rng::nonzero_u64() % data_bytes;
            if drawn < extent.len {
                *offset = walk.position() - extent.len + drawn;
            }
        }
    }
    Ok(offsets)
}
