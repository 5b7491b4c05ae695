//! Other clusters that this one is paired with (ADR 0049).
//!
//! Invariants:
//! - A peer always refers to the same cluster, and no cluster is registered as two peers.
//! - A pairing token admits only one key.
//! - When keys are changed, the old ones stay valid until the new ones work.
//! - The keys are in a separate row that metadata copies omit, so that a recovery never undoes a
//!   revocation.

use crate::access::refusal::PeerRefusal;
use crate::access::rows::{PeerKeysRow, PeerRow};
use crate::refusal::CommandRefusal;
use crate::tx::Tx;
use crate::{Step, access};
use ogee_common::id::PeerId;

pub(crate) fn refuse<T>(why: PeerRefusal) -> Step<T> {
    Err(CommandRefusal::Peer(why).into())
}

/// Fails with `NotFound`.
pub fn by_name(tx: &Tx<'_>, name: &str) -> Step<(PeerId, PeerRow)> {
    let found = tx.all::<PeerRow>()?.into_iter().find(|(_, row)| row.name == name);
    found.map_or_else(|| refuse(PeerRefusal::NoSuchPeer(name.to_owned())), Ok)
}

/// Fails with `Denied` unless the peer exists and has keys.
pub fn require_paired(tx: &Tx<'_>, peer: PeerId) -> Step<PeerRow> {
    let Some(row) = tx.get::<PeerRow>(&peer)? else { return refuse(PeerRefusal::UnknownKey) };
    match tx.get::<PeerKeysRow>(&peer)?.and_then(|keys| keys.current) {
        Some(_) => Ok(row),
        None => refuse(PeerRefusal::Unpaired(row.name)),
    }
}

/// A peer's keys. An open pairing is left out if its token has expired, or if the admin who opened
/// it has been revoked.
pub fn keys_of(tx: &Tx<'_>, peer: PeerId, now_unix_ms: u64) -> Step<PeerKeysRow> {
    let mut keys: PeerKeysRow = tx.get(&peer)?.unwrap_or_default();
    if let Some(next) = &keys.next {
        let is_revoked = next.by.as_ref().map(|by| access::is_revoked(tx, by)).transpose()?;
        if is_revoked == Some(true) || next.expires_unix_ms() <= now_unix_ms {
            keys.next = None;
        }
    }
    Ok(keys)
}
