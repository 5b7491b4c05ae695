//! Other clusters that this one is paired with (ADR 0049).
//!
//! Invariants: a peer stays the same cluster for its whole life, and no cluster is two peers. A
//! token lets one key in. The old keys work until the new ones do. The keys have a row of their
//! own, which no metadata copy holds, so a recovery never undoes a revocation.

use super::mirrors::SecondarySettingsRow;
use super::row::ClusterRow;
use super::{CommandOutcome, CommandRefusal, Step, Tx, access, invitations};
use ogee_common::id::PeerId;
use ogee_common::owner::cluster_prefix;
use ogee_proto::MdsErrorKind;
use ogee_proto::access::{PEER_ADDRESSES_MAX, PeerKey, PeerPublicKey, PeerToken};
use serde::{Deserialize, Serialize};

/// Every snapclone fetches the keys of all peers, and probes them.
pub const PEERS_MAX: usize = 64;
/// A peer changes its addresses at most this often, so that it cannot flood the log.
const ADDRESS_CHANGE_MS: u64 = 10_000;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerRow {
    pub name: String,
    /// As it claims. `None` until it is paired for the first time.
    pub cluster: Option<[u8; 16]>,
    /// Those that it has told us, newest first. Old ones stay, because a dead host may return.
    pub told_addresses: Vec<String>,
    pub told_unix_ms: u64,
    /// From our admin. If there are any, we use no others.
    pub fixed_addresses: Vec<String>,
    /// What we tell it. Empty: the addresses of our snapclones.
    pub advertised: Vec<String>,
    pub paired_unix_ms: u64,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerKeysRow {
    pub current: Option<Pairing>,
    pub next: Option<OpenPairing>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pairing {
    pub own: PeerKey,
    pub theirs: PeerPublicKey,
    /// With this key the peer has told us `theirs`. It repeats that if our answer is lost.
    pub introduced_by: PeerPublicKey,
}

/// A pairing whose token is not used yet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenPairing {
    pub own: PeerKey,
    pub token: PeerToken,
    /// Whether this cluster has made the token.
    pub is_invitation: bool,
    /// The admin's name. Revoking it voids the token.
    pub by: Option<String>,
    pub made_unix_ms: u64,
}

impl OpenPairing {
    /// The key that the other end must prove.
    pub fn expected_key(&self) -> PeerPublicKey {
        if self.is_invitation { self.token.key.public() } else { self.token.server }
    }

    pub const fn expires_unix_ms(&self) -> u64 {
        invitations::expiry_unix_ms(self.made_unix_ms)
    }
}

/// What a snapclone has learned on a new connection.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Greeting {
    /// The key that we have used.
    pub own: PeerPublicKey,
    /// The key that the other end has proved. The rest is only its word.
    pub proved: PeerPublicKey,
    pub key: PeerPublicKey,
    pub cluster: [u8; 16],
    pub addresses: Vec<String>,
}

/// `None` changes nothing.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddressChanges {
    pub fixed: Option<Vec<String>>,
    pub advertised: Option<Vec<String>>,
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

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum PeerRefusal {
    #[error("there is no peer {0:?}; see: ogee peer ls")]
    NoSuchPeer(String),
    #[error("peer {0} is not paired; see: ogee peer invite --help")]
    Unpaired(String),
    #[error("there are {PEERS_MAX} peers already; remove one: ogee peer rm")]
    TooMany,
    #[error("the token is from this cluster; use it on the other one")]
    OwnCluster,
    #[error("the two clusters know each other already; to pair them again, use the name {0}")]
    KnownCluster(String),
    #[error("peer {0} is another cluster; choose a new name")]
    OtherCluster(String),
    #[error("the token was used or has expired, or the keys are revoked")]
    UnknownKey,
    #[error("no snapclone runs; on each storage host, type: systemctl enable --now ogee-snapclone")]
    NoWorker,
}

impl PeerRefusal {
    pub const fn kind(&self) -> MdsErrorKind {
        match self {
            Self::NoSuchPeer(_) | Self::NoWorker => MdsErrorKind::NotFound,
            Self::Unpaired(_) | Self::UnknownKey => MdsErrorKind::Denied,
            Self::TooMany => MdsErrorKind::Limit,
            Self::OwnCluster => MdsErrorKind::InvalidArgument,
            Self::KnownCluster(_) | Self::OtherCluster(_) => MdsErrorKind::AlreadyExists,
        }
    }
}

fn refuse<T>(why: PeerRefusal) -> Step<T> {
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

/// A peer's keys, without a token that is void.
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

pub(crate) fn run(tx: &mut Tx<'_>, command: &PeerCommand, now_unix_ms: u64) -> Step {
    match command {
        PeerCommand::Open { name, new_id, pairing, addresses } => {
            let all = tx.all::<PeerRow>()?;
            let (peer, row) = match all.iter().find(|(_, row)| row.name == *name) {
                Some(known) => known.clone(),
                None if all.len() >= PEERS_MAX => return refuse(PeerRefusal::TooMany),
                None => (*new_id, PeerRow { name: name.clone(), ..PeerRow::default() }),
            };
            tx.put(&peer, &row.with(addresses));
            open(tx, peer, pairing.clone())?;
        }
        PeerCommand::Greet { peer, greeting } => {
            if let Some((row, keys)) = after_greeting(tx, *peer, greeting, now_unix_ms)? {
                // The site that uses the first token has asked for the peer's volumes.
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
            let (peer, row) = by_name(tx, name)?;
            tx.put(&peer, &row.with(addresses));
            if *cancels_token && let Some(keys) = tx.get::<PeerKeysRow>(&peer)? {
                tx.put(&peer, &PeerKeysRow { next: None, ..keys });
            }
        }
        PeerCommand::Revoke { name } => {
            let (peer, _) = by_name(tx, name)?;
            tx.delete::<PeerKeysRow>(&peer);
        }
        PeerCommand::Remove { name } => remove(tx, name)?,
    }
    Ok(CommandOutcome::Done)
}

fn remove(tx: &mut Tx<'_>, name: &str) -> Step<()> {
    let (peer, _) = by_name(tx, name)?;
    super::mirrors::release_peer(tx, peer)?;
    tx.delete::<PeerKeysRow>(&peer);
    tx.delete::<PeerRow>(&peer);
    Ok(())
}

fn open(tx: &mut Tx<'_>, peer: PeerId, mut pairing: OpenPairing) -> Step<()> {
    if !pairing.is_invitation {
        check_cluster(tx, peer, pairing.token.cluster)?;
    }
    let PeerKeysRow { current, next } = tx.get(&peer)?.unwrap_or_default();
    if current.as_ref().is_some_and(|current| current.theirs == pairing.token.server) {
        return Ok(());
    }
    // The peer may have accepted the key of the first attempt.
    if let Some(earlier) = next.filter(|earlier| earlier.token == pairing.token) {
        pairing.own = earlier.own;
    }
    tx.put(&peer, &PeerKeysRow { current, next: Some(pairing) });
    Ok(())
}

/// Checks that `peer` may be this cluster.
fn check_cluster(tx: &Tx<'_>, peer: PeerId, cluster: [u8; 16]) -> Step<()> {
    // A disk id has only the first half of its cluster's id.
    let is_same = |other| cluster_prefix(other) == cluster_prefix(cluster);
    if is_same(tx.expect::<ClusterRow>(&())?.cluster) {
        return refuse(PeerRefusal::OwnCluster);
    }
    for (id, row) in tx.all::<PeerRow>()? {
        let Some(known) = row.cluster else { continue };
        if id == peer && known != cluster {
            return refuse(PeerRefusal::OtherCluster(row.name));
        }
        if id != peer && is_same(known) {
            return refuse(PeerRefusal::KnownCluster(row.name));
        }
    }
    Ok(())
}

/// Judges a connection. Returns the new rows if it changes them.
pub fn after_greeting(
    tx: &Tx<'_>,
    peer: PeerId,
    greeting: &Greeting,
    now_unix_ms: u64,
) -> Step<Option<(PeerRow, PeerKeysRow)>> {
    let &Greeting { own, proved, key, cluster, .. } = greeting;
    let Some(mut row) = tx.get::<PeerRow>(&peer)? else { return refuse(PeerRefusal::UnknownKey) };
    let keys = keys_of(tx, peer, now_unix_ms)?;
    if let Some(current) = keys.current.as_ref().filter(|current| current.own.public() == own) {
        if key != current.theirs || ![current.theirs, current.introduced_by].contains(&proved) {
            return refuse(PeerRefusal::UnknownKey);
        }
        let has_news = proved == current.theirs
            && greeting.addresses.iter().any(|address| !row.told_addresses.contains(address))
            && row.told_unix_ms.abs_diff(now_unix_ms) >= ADDRESS_CHANGE_MS;
        row.learn(&greeting.addresses, now_unix_ms);
        return Ok(has_news.then_some((row, keys)));
    }
    // A token's key must not become the peer's: people have seen it.
    let Some(next) = keys.next.filter(|next| {
        next.own.public() == own
            && next.expected_key() == proved
            && (key != proved) == next.is_invitation
    }) else {
        return refuse(PeerRefusal::UnknownKey);
    };
    check_cluster(tx, peer, cluster)?;
    row.cluster = Some(cluster);
    row.paired_unix_ms = now_unix_ms;
    row.told_addresses = if next.is_invitation { vec![] } else { next.token.addresses };
    row.learn(&greeting.addresses, now_unix_ms);
    let current = Pairing { own: next.own, theirs: key, introduced_by: proved };
    Ok(Some((row, PeerKeysRow { current: Some(current), next: None })))
}

impl PeerRow {
    fn with(self, changes: &AddressChanges) -> Self {
        Self {
            fixed_addresses: changes.fixed.clone().unwrap_or(self.fixed_addresses),
            advertised: changes.advertised.clone().unwrap_or(self.advertised),
            ..self
        }
    }

    fn learn(&mut self, addresses: &[String], now_unix_ms: u64) {
        self.told_addresses.retain(|old| !addresses.contains(old));
        self.told_addresses.splice(..0, addresses.iter().cloned());
        self.told_addresses.truncate(PEER_ADDRESSES_MAX);
        self.told_unix_ms = now_unix_ms;
    }

    /// Where to connect, for the current keys or for an open pairing.
    pub fn addresses<'a>(&'a self, open: Option<&'a OpenPairing>) -> &'a [String] {
        match open {
            _ if !self.fixed_addresses.is_empty() => &self.fixed_addresses,
            Some(open) if !open.is_invitation => &open.token.addresses,
            _ => &self.told_addresses,
        }
    }
}
