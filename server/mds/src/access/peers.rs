//! Calls about the clusters that this one is paired with (ADR 0049).
//!
//! Invariant: only the reply to a snapclone's report has secret keys, and only the reply to an
//! invitation has its token.

use crate::call::caller::Caller;
use crate::call::error::{CallError, Result};
use crate::call::names;
use crate::core::{Core, RequestId};
use crate::memory::leases::Leases;
use ogee_common::clock::{self, Instant};
use ogee_common::id::PeerId;
use ogee_common::rng;
use ogee_mds_machine::access::pairing::{Greeting, PeerCommand};
use ogee_mds_machine::access::refusal::PeerRefusal;
use ogee_mds_machine::access::rows::{AddressChanges, OpenPairing, PeerKeysRow, PeerRow};
use ogee_mds_machine::access::{pairing, peers};
use ogee_mds_machine::cluster::rows::ClusterRow;
use ogee_mds_machine::command::Command;
use ogee_mds_machine::refusal::CommandRefusal;
use ogee_network::net::Address;
use ogee_proto::access::{PEER_ADDRESSES_MAX, PEER_PORT, PeerKey, PeerPublicKey, PeerToken};
use ogee_proto::mds::{self, PeerState};
use parking_lot::{Mutex, MutexGuard};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// After this long without a report, a snapclone counts as stopped. It reports every 2 s, but the
/// limit is generous because commands fail while none runs, and a snapclone may be starved of CPU.
const WORKER_SILENCE_MAX: Duration = Duration::from_secs(30);
/// Ids stay below this, so that JavaScript reads them exactly.
const ID_LIMIT: u64 = 1 << 53;

type Reports = BTreeMap<u64, (mds::PeersReport, Instant)>;

/// Pairs clusters, and hands the keys to snapclone.
pub(crate) struct Peers {
    pub(crate) core: Arc<Core>,
    pub(crate) leases: Arc<Leases>,
    /// The last report of each snapclone.
    pub(crate) reports: Mutex<Reports>,
}

/// Checks addresses, and adds the usual port to a bare host.
fn addresses(given: &[String]) -> Result<Vec<String>> {
    names::at_most(PEER_ADDRESSES_MAX, "addresses", given.len())?;
    let checked = given.iter().map(|text| {
        let address = text.parse().or_else(|_| Address::of_host(text, PEER_PORT)).ok();
        let wanted = "HOST or HOST:PORT, such as node1.example:7400";
        let bad = CallError::Argument { what: "address", wanted };
        address.filter(Address::is_specific).map(String::from).ok_or(bad)
    });
    checked.collect()
}

fn addresses_if_any(given: &[String]) -> Result<Option<Vec<String>>> {
    Ok(Some(addresses(given)?).filter(|list| !list.is_empty()))
}

fn public_key(bytes: &[u8]) -> Result<PeerPublicKey> {
    PeerPublicKey::parse(bytes).ok_or(CallError::Argument { what: "key", wanted: "32 bytes" })
}

const fn state_of(open: &OpenPairing) -> PeerState {
    if open.is_invitation { PeerState::Invited } else { PeerState::Joining }
}

fn open_pairing(own: PeerKey, token: PeerToken, is_invitation: bool) -> OpenPairing {
    let by = Caller::current().principal().map(|who| who.name.clone());
    OpenPairing { own, token, is_invitation, by, made_unix_ms: clock::unix_ms() }
}

fn new_id() -> PeerId {
    PeerId((rng::nonzero_u64() % ID_LIMIT).max(1))
}

impl Peers {
    async fn change(&self, id: RequestId, command: PeerCommand) -> Result<()> {
        self.core.propose_once(id, Command::Peer(Box::new(command))).await.map(drop)
    }

    fn reports(&self) -> MutexGuard<'_, Reports> {
        let mut reports = self.reports.lock();
        reports.retain(|_, (_, at)| at.elapsed() < WORKER_SILENCE_MAX);
        reports
    }

    /// Whether no snapclone runs. A new leader gives them time to report.
    pub(crate) fn lacks_worker(&self) -> bool {
        self.reports().is_empty() && self.leases.led_for() >= WORKER_SILENCE_MAX
    }

    fn listeners(&self) -> Vec<mds::PeerListener> {
        let mut all: Vec<_> =
            self.reports().values().filter_map(|(report, _)| report.listener.clone()).collect();
        all.sort_by(|a, b| (&a.address, &a.error).cmp(&(&b.address, &b.error)));
        // A snapclone that has restarted appears twice, under its old and its new id.
        all.dedup();
        all
    }

    /// Where a peer finds us: `chosen` by the admin, or else where our snapclones listen.
    fn advertised(&self, chosen: &[String]) -> Vec<String> {
        if !chosen.is_empty() {
            return chosen.to_vec();
        }
        let all = BTreeSet::from_iter(self.listeners().into_iter().map(|it| it.address));
        all.into_iter().filter(|address| !address.is_empty()).take(PEER_ADDRESSES_MAX).collect()
    }

    fn cluster(&self) -> Result<[u8; 16]> {
        Ok(self.core.row::<ClusterRow>(&())?.ok_or(CommandRefusal::NotFormed)?.cluster)
    }

    fn keys_of(&self, peer: PeerId) -> Result<PeerKeysRow> {
        self.core.read(|tx| peers::keys_of(tx, peer, clock::unix_ms()))
    }

    /// The most informative of the snapclones' latest connection results for this key.
    fn contact(&self, own: &PeerKey) -> Option<mds::PeerContact> {
        if self.lacks_worker() {
            let error = PeerRefusal::NoWorker.to_string();
            return Some(mds::PeerContact { error, ..Default::default() });
        }
        let key = own.public().to_wire();
        let reports = self.reports();
        let all = reports.values().flat_map(|(report, _)| &report.contacts);
        let with_key = all.filter(|contact| contact.own_key == key);
        with_key.max_by_key(|contact| (contact.error.is_empty(), contact.is_refused)).cloned()
    }

    fn message(&self, peer: PeerId, row: PeerRow) -> Result<mds::MirrorPeer> {
        let PeerKeysRow { current, next } = self.keys_of(peer)?;
        let settled = if current.is_some() { PeerState::Paired } else { PeerState::Unpaired };
        let joining = next.as_ref().filter(|next| !next.is_invitation).map(|next| &next.own);
        let own = joining.or(current.as_ref().map(|current| &current.own));
        let contact = own.and_then(|own| self.contact(own));
        let fingerprint = current.map(|current| current.own.public().fingerprint(current.theirs));
        Ok(mds::MirrorPeer {
            id: peer.0,
            cluster: row.cluster.map(hex::encode).unwrap_or_default(),
            state: next.as_ref().map_or(settled, state_of).into(),
            addresses: row.addresses(next.as_ref()).to_vec(),
            has_fixed_addresses: !row.fixed_addresses.is_empty(),
            name: row.name,
            advertised: row.advertised,
            fingerprint: fingerprint.unwrap_or_default(),
            paired_unix_ms: row.paired_unix_ms,
            token_expires_unix_ms: next.as_ref().map(OpenPairing::expires_unix_ms),
            is_reachable: contact.as_ref().is_some_and(|contact| contact.error.is_empty()),
            is_refused: contact.as_ref().is_some_and(|contact| contact.is_refused),
            error: contact.unwrap_or_default().error,
        })
    }

    fn named(&self, name: &str) -> Result<mds::MirrorPeer> {
        let (peer, row) = self.core.read(|tx| peers::by_name(tx, name))?;
        self.message(peer, row)
    }

    pub(crate) async fn invite_peer(
        &self,
        id: RequestId,
        r: mds::InvitePeerRequest,
    ) -> Result<mds::PeerInvitation> {
        let name = names::name("peer", &r.name)?;
        let advertised = addresses_if_any(&r.advertised)?;
        self.core.lead().await?;
        if self.core.answered(id)?.is_none() {
            let known = self.core.rows::<PeerRow>()?.into_iter().find(|(_, row)| row.name == name);
            let chosen = advertised.clone().or(known.map(|(_, row)| row.advertised));
            let addresses = self.advertised(&chosen.unwrap_or_default());
            if addresses.is_empty() {
                return Err(match self.lacks_worker() {
                    true => CommandRefusal::Peer(PeerRefusal::NoWorker).into(),
                    false => CallError::WorkersAwaited,
                });
            }
            let own = PeerKey::generate();
            let key = PeerKey::generate();
            let token =
                PeerToken { cluster: self.cluster()?, addresses, server: own.public(), key };
            let command = PeerCommand::Open {
                name: name.clone(),
                new_id: new_id(),
                pairing: open_pairing(own, token, true),
                addresses: AddressChanges { fixed: None, advertised },
            };
            self.change(id, command).await?;
        }
        let peer = self.named(&name)?;
        let open = self.keys_of(PeerId(peer.id))?.next.filter(|next| next.is_invitation);
        let token = open.ok_or(CommandRefusal::Peer(PeerRefusal::UnknownKey))?.token;
        Ok(mds::PeerInvitation {
            peer: Some(peer),
            token: Some(mds::PeerSecret { text: token.to_text() }),
            addresses: token.addresses,
        })
    }

    pub(crate) async fn add_peer(
        &self,
        id: RequestId,
        r: mds::AddPeerRequest,
    ) -> Result<mds::MirrorPeer> {
        let name = names::name("peer", &r.name)?;
        let wanted = "the whole word from `ogee peer invite` on the other cluster";
        let mut token = PeerToken::parse(&r.token.unwrap_or_default().text)
            .ok_or(CallError::Argument { what: "token", wanted })?;
        token.addresses = addresses(&token.addresses)?;
        let addresses = AddressChanges {
            fixed: addresses_if_any(&r.addresses)?,
            advertised: addresses_if_any(&r.advertised)?,
        };
        let pairing = open_pairing(PeerKey::generate(), token, false);
        let new_id = new_id();
        self.change(id, PeerCommand::Open { name, new_id, pairing, addresses }).await?;
        self.named(&r.name)
    }

    pub(crate) async fn set_peer(
        &self,
        id: RequestId,
        r: mds::SetPeerRequest,
    ) -> Result<mds::MirrorPeer> {
        let name = names::name("peer", &r.name)?;
        let addresses = AddressChanges {
            fixed: r.addresses.map(|given| addresses(&given.list)).transpose()?,
            advertised: r.advertised.map(|given| addresses(&given.list)).transpose()?,
        };
        let cancels_token = r.cancels_token;
        self.change(id, PeerCommand::Set { name, addresses, cancels_token }).await?;
        self.named(&r.name)
    }

    pub(crate) async fn revoke_peer(
        &self,
        id: RequestId,
        r: mds::PeerRequest,
    ) -> Result<mds::MirrorPeer> {
        self.change(id, PeerCommand::Revoke { name: names::name("peer", &r.name)? }).await?;
        self.named(&r.name)
    }

    pub(crate) async fn remove_peer(
        &self,
        id: RequestId,
        r: mds::PeerRequest,
    ) -> Result<mds::Empty> {
        self.change(id, PeerCommand::Remove { name: names::name("peer", &r.name)? }).await?;
        Ok(mds::Empty {})
    }

    pub(crate) async fn list_peers(&self) -> Result<mds::PeerList> {
        self.core.lead().await?;
        let mut rows = self.core.rows::<PeerRow>()?;
        rows.sort_by(|(_, a), (_, b)| a.name.cmp(&b.name));
        let peers = rows.into_iter().map(|(peer, row)| self.message(peer, row));
        Ok(mds::PeerList { peers: peers.collect::<Result<_>>()?, listeners: self.listeners() })
    }

    pub(crate) async fn report_peers(&self, r: mds::PeersReport) -> Result<mds::PeerKeyring> {
        self.core.lead().await?;
        self.reports().insert(r.worker, (r, clock::now()));
        let mut keys = vec![];
        for (peer, row) in self.core.rows::<PeerRow>()? {
            let PeerKeysRow { current, next } = self.keys_of(peer)?;
            let entry = |state: PeerState, own: &PeerKey, theirs: PeerPublicKey| mds::PeerKeys {
                peer: peer.0,
                name: row.name.clone(),
                state: state.into(),
                own_key: Some(own.to_wire()),
                their_key: theirs.to_wire(),
                token_key: None,
                addresses: row.addresses(None).to_vec(),
                advertised: self.advertised(&row.advertised),
            };
            keys.extend(current.map(|it| entry(PeerState::Paired, &it.own, it.theirs)));
            keys.extend(next.map(|next| mds::PeerKeys {
                token_key: (!next.is_invitation).then(|| next.token.key.to_wire()),
                addresses: row.addresses(Some(&next)).to_vec(),
                ..entry(state_of(&next), &next.own, next.expected_key())
            }));
        }
        Ok(mds::PeerKeyring { cluster: self.cluster()?.to_vec().into(), keys })
    }

    pub(crate) async fn greet_peer(&self, r: mds::GreetPeerRequest) -> Result<mds::Empty> {
        let said = r.greeting.unwrap_or_default();
        let bad_cluster = |_| CallError::Argument { what: "cluster", wanted: "16 bytes" };
        let greeting = Greeting {
            own: public_key(&r.own_key)?,
            proved: public_key(&r.their_key)?,
            key: public_key(&said.key)?,
            cluster: said.cluster[..].try_into().map_err(bad_cluster)?,
            addresses: addresses(&said.addresses)?,
        };
        let peer = PeerId(r.peer);
        self.core.lead().await?;
        let now = clock::unix_ms();
        if self.core.read(|tx| pairing::after_greeting(tx, peer, &greeting, now))?.is_some() {
            self.change(None, PeerCommand::Greet { peer, greeting }).await?;
        }
        Ok(mds::Empty {})
    }
}
