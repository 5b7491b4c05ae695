//! The commands that pair this cluster with a peer, change its keys and remove it. [`super::peers`]
//! states their invariants.

use crate::access::peers;
use crate::access::refusal::{PEERS_MAX, PeerRefusal};
use crate::access::rows::{
    ADDRESS_CHANGE_MS, AddressChanges, OpenPairing, Pairing, PeerKeysRow, PeerRow,
};
use crate::cluster::rows::ClusterRow;
use crate::mirrors::rows::SecondarySettingsRow;
use crate::outcome::CommandOutcome;
use crate::tx::Tx;
use crate::{Step, mirrors};
use ogee_common::id::PeerId;
use ogee_common::owner::cluster_prefix;
use ogee_proto::access::PeerPublicKey;
use serde::{Deserialize, Serialize};

/// What a snapclone has learned on a new connection.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Greeting {
    /// The key with which this cluster authenticated itself.
    pub own: PeerPublicKey,
    /// The key whose possession the other end has proved. The remaining fields are its unverified
    /// claims.
    pub proved: PeerPublicKey,
    pub key: PeerPublicKey,
    pub cluster: [u8; 16],
    pub addresses: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum PeerCommand {
    /// Begins a pairing. `new_id` is used if there is no peer of that name.
    Open {
        name: String,
        new_id: PeerId,
        pairing: OpenPairing,
        addresses: AddressChanges,
    },
    Greet {
        peer: PeerId,
        greeting: Greeting,
    },
    Set {
        name: String,
        addresses: AddressChanges,
        cancels_token: bool,
    },
    Revoke {
        name: String,
    },
    Remove {
        name: String,
    },
}

pub(crate) fn run(tx: &mut Tx<'_>, command: &PeerCommand, now_unix_ms: u64) -> Step {
    match command {
        PeerCommand::Open { name, new_id, pairing, addresses } => {
            let all = tx.all::<PeerRow>()?;
            let (peer, row) = match all.iter().find(|(_, row)| row.name == *name) {
                Some(known) => known.clone(),
                None if all.len() >= PEERS_MAX => return peers::refuse(PeerRefusal::TooMany),
                None => (*new_id, PeerRow { name: name.clone(), ..PeerRow::default() }),
            };
            tx.put(&peer, &row.with(addresses));
            open(tx, peer, pairing.clone())?;
        }
        PeerCommand::Greet { peer, greeting } => {
            if let Some((row, keys)) = after_greeting(tx, *peer, greeting, now_unix_ms)? {
                // The site that joins with the first token has thereby asked to receive the peer's
                // volumes, so it gets default settings as a secondary.
                let is_first = tx.expect::<PeerRow>(peer)?.cluster.is_none();
                let opened = tx.expect::<PeerKeysRow>(peer)?.next;
                let has_joined = opened.is_some_and(|opened| !opened.is_invitation);
                if is_first && has_joined && !tx.has::<SecondarySettingsRow>(peer)? {
                    tx.put(peer, &SecondarySettingsRow::default());
                }
                tx.put(peer, &row);
                tx.put(peer, &keys);
            }
        }
        PeerCommand::Set { name, addresses, cancels_token } => {
            let (peer, row) = peers::by_name(tx, name)?;
            tx.put(&peer, &row.with(addresses));
            if *cancels_token && let Some(keys) = tx.get::<PeerKeysRow>(&peer)? {
                tx.put(&peer, &PeerKeysRow { next: None, ..keys });
            }
        }
        PeerCommand::Revoke { name } => {
            let (peer, _) = peers::by_name(tx, name)?;
            tx.delete::<PeerKeysRow>(&peer);
        }
        PeerCommand::Remove { name } => remove(tx, name)?,
    }
    Ok(CommandOutcome::Done)
}

fn remove(tx: &mut Tx<'_>, name: &str) -> Step<()> {
    let (peer, _) = peers::by_name(tx, name)?;
    mirrors::commands::release_peer(tx, peer)?;
    tx.delete::<PeerKeysRow>(&peer);
    tx.delete::<PeerRow>(&peer);
    Ok(())
}

pub(crate) fn open(tx: &mut Tx<'_>, peer: PeerId, mut pairing: OpenPairing) -> Step<()> {
    if !pairing.is_invitation {
        check_cluster(tx, peer, pairing.token.cluster)?;
    }
    let PeerKeysRow { current, next } = tx.get(&peer)?.unwrap_or_default();
    if current.as_ref().is_some_and(|current| current.theirs == pairing.token.server) {
        return Ok(());
    }
    // On a retry with the same token, keep our key, because the peer may already have accepted it.
    if let Some(earlier) = next.filter(|earlier| earlier.token == pairing.token) {
        pairing.own = earlier.own;
    }
    tx.put(&peer, &PeerKeysRow { current, next: Some(pairing) });
    Ok(())
}

/// Checks that `cluster` is an acceptable id for `peer`: it must not be our own id or another
/// peer's, nor differ from the id that this peer had before.
fn check_cluster(tx: &Tx<'_>, peer: PeerId, cluster: [u8; 16]) -> Step<()> {
    // Compare only the prefixes, because a disk id contains only the first half of its cluster's
    // id.
    let is_same = |other| cluster_prefix(other) == cluster_prefix(cluster);
    if is_same(tx.expect::<ClusterRow>(&())?.cluster) {
        return peers::refuse(PeerRefusal::OwnCluster);
    }
    for (id, row) in tx.all::<PeerRow>()? {
        let Some(known) = row.cluster else { continue };
        if id == peer && known != cluster {
            return peers::refuse(PeerRefusal::OtherCluster(row.name));
        }
        if id != peer && is_same(known) {
            return peers::refuse(PeerRefusal::KnownCluster(row.name));
        }
    }
    Ok(())
}

/// Checks the greeting of a new connection. Returns the peer's new rows if the greeting changes
/// them.
pub fn after_greeting(
    tx: &Tx<'_>,
    peer: PeerId,
    greeting: &Greeting,
    now_unix_ms: u64,
) -> Step<Option<(PeerRow, PeerKeysRow)>> {
    let &Greeting { own, proved, key, cluster, .. } = greeting;
    let Some(mut row) = tx.get::<PeerRow>(&peer)? else {
        return peers::refuse(PeerRefusal::UnknownKey);
    };
    let keys = peers::keys_of(tx, peer, now_unix_ms)?;
    if let Some(current) = keys.current.as_ref().filter(|current| current.own.public() == own) {
        if key != current.theirs || ![current.theirs, current.introduced_by].contains(&proved) {
            return peers::refuse(PeerRefusal::UnknownKey);
        }
        let has_news = proved == current.theirs
            && greeting.addresses.iter().any(|address| !row.told_addresses.contains(address))
            && row.told_unix_ms.abs_diff(now_unix_ms) >= ADDRESS_CHANGE_MS;
        row.learn(&greeting.addresses, now_unix_ms);
        return Ok(has_news.then_some((row, keys)));
    }
    // The key in a token must not become the peer's permanent key, because people have seen the
    // token.
    let Some(next) = keys.next.filter(|next| {
        next.own.public() == own
            && next.expected_key() == proved
            && (key != proved) == next.is_invitation
    }) else {
        return peers::refuse(PeerRefusal::UnknownKey);
    };
    check_cluster(tx, peer, cluster)?;
    row.cluster = Some(cluster);
    row.paired_unix_ms = now_unix_ms;
    row.told_addresses = if next.is_invitation { vec![] } else { next.token.addresses };
    row.learn(&greeting.addresses, now_unix_ms);
    let current = Pairing { own: next.own, theirs: key, introduced_by: proved };
    Ok(Some((row, PeerKeysRow { current: Some(current), next: None })))
}
