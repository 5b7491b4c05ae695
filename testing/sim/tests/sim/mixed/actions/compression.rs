//! The compression of cold pages, which no guest may notice.

use super::super::features::POOLS;
use super::super::operator::Operator;
use super::Outcome;
use crate::operator::at_last;
use anyhow::Result;
use ogee_proto::mds as m;
use rand::RngExt;

/// Has all pools compress every page after a second.
pub(super) async fn switch_on(op: &Operator) -> Result<()> {
    for site in 0..op.clients.len() {
        for pool in POOLS.iter().take(op.control.site(site).pools.len()) {
            let request = m::SetPoolRequest {
                name: (*pool).into(),
                compression: Some(true),
                compress_after_seconds: Some(1),
                ..Default::default()
            };
            let mds = op.mds(site);
            at_last(|| mds.set_pool(request.clone())).await?;
        }
    }
    Ok(())
}

/// Starts a pass at once, or sometimes switches the compression off.
pub(super) async fn change_compression(op: &mut Operator, _vm: usize) -> Result<Outcome> {
    let site = op.rng.random_range(0..op.clients.len());
    let pool = POOLS[op.rng.random_range(0..op.control.site(site).pools.len())];
    let is_on = op.rng.random_bool(0.8);
    let request = m::SetPoolRequest {
        name: pool.into(),
        compression: Some(is_on),
        compress_after_seconds: is_on.then_some(1),
        compress_now: is_on,
        ..Default::default()
    };
    op.control.log(format_args!("{request:?} at site {site}"));
    let mds = op.mds(site);
    at_last(|| mds.set_pool(request.clone())).await?;
    Ok(Outcome::Done)
}
