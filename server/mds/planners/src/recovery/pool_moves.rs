//! Recovers the pool moves that were in progress when the copy of the metadata was taken.
//!
//! Invariant: such a move never continues, and its target is never deleted while its state is in
//! doubt, because the switch may have happened since and a guest may have written to the new
//! layers.

use super::metadata::{Layers, RecoveryFindings, give_path, path};
use ogee_mds_machine::Step;
use ogee_mds_machine::pool_moves;
use ogee_mds_machine::pool_moves::rows::PoolMoveRow;
use ogee_mds_machine::pool_moves::switch;
use ogee_mds_machine::pool_moves::switch::WORKER_EPOCH_MAX;
use ogee_mds_machine::tx::Tx;
use ogee_mds_machine::volumes::rows::VolumeRow;

pub(super) fn settle(
    tx: &mut Tx<'_>,
    known: &Layers,
    recoveries: u64,
    now_unix_ms: u64,
    found: &mut RecoveryFindings,
) -> Step<()> {
    for (id, row) in tx.all::<PoolMoveRow>()? {
        let name = path(tx, id)?;
        let old = known.get(&tx.expect::<VolumeRow>(&id)?.layer);
        let new = known.get(&tx.expect::<VolumeRow>(&row.target)?.layer);
        let layers = pool_moves::layers_of(tx, row.target)?;
        // A high fence on the target's head normally proves that the switch has happened. But an
        // earlier recovery from this copy may have raised that fence too, so after one, also
        // require that the old head has been deleted.
        let fence_tells = recoveries == 1 || old.is_some_and(|head| head.gone);
        if layers.iter().all(|layer| known.get(layer).is_some_and(|layer| layer.gone)) {
            let why = "the metadata was recovered; this move had ended before";
            pool_moves::failure::fail(tx, &row, why, now_unix_ms)?;
        } else if fence_tells && new.is_some_and(|head| head.fence > WORKER_EPOCH_MAX) {
            switch::repeat(tx, id, &row, now_unix_ms)?;
            found.changes.push(format!("{name}: its move had ended after the copy was made"));
        } else {
            switch::keep_both(tx, id, &row, now_unix_ms)?;
            let kept = give_path(tx, row.target, &format!("{name}.unfinished-move"))?;
            found.unknown.push(if old.is_some_and(|head| head.left || head.gone) {
                format!("{kept}: do not delete it; it may have data that {name} has lost")
            } else {
                format!(
                    "{name}: its move does not continue; if it has all its data, delete the partial \
                     copy: ogee volume rm {kept} --force --with-snapshots"
                )
            });
        }
    }
    Ok(())
}
