//! This process's copy of the peers' keys, and what it tells the MDS when it fetches them.

use super::{PEER_STREAMS_MAX, PeerError};
use ogee_client::{MdsCallError, MdsClient};
use ogee_common::clock::{self, Instant};
use ogee_common::id::PeerId;
use ogee_common::rng;
use ogee_proto::access::{PeerKey, PeerPublicKey};
use ogee_proto::mds::{self as m, PeerState};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Semaphore, watch};

/// How often the keys are fetched from the MDS. When a peer is revoked, its open streams end within
/// about this time.
pub(super) const REFRESH_INTERVAL: Duration = Duration::from_secs(2);
/// The shortest time between two fetches of the keys. A connection with an unknown key triggers a
/// fetch, so without this limit anybody could flood the MDS.
const REFRESH_INTERVAL_MIN: Duration = Duration::from_millis(100);
/// Keys are dropped if the MDS has not confirmed them for this long.
const KEYS_LIFE: Duration = Duration::from_secs(30);

/// One pair of keys of one peer.
#[derive(Debug)]
pub(super) struct Pairing {
    pub(super) peer: PeerId,
    pub(super) name: String,
    pub(super) state: PeerState,
    pub(super) own: PeerKey,
    /// Identifies the pairing, from the creation of its token until its end.
    pub(super) own_public: PeerPublicKey,
    pub(super) theirs: PeerPublicKey,
    /// Presented instead of `own` while we join with a token.
    pub(super) token_key: Option<PeerKey>,
    pub(super) addresses: Vec<String>,
    /// The greeting that we send to the peer.
    pub(super) greeting: m::PeerGreeting,
    /// A permit for each stream that the peer may still open. Closed when the pairing ends.
    pub(super) streams: Arc<Semaphore>,
}

#[derive(Debug)]
pub(super) struct Keyring {
    pub(super) mds: MdsClient,
    worker: u64,
    pub(super) pairings: watch::Sender<Vec<Arc<Pairing>>>,
    pub(super) listener: Mutex<m::PeerListener>,
    /// The outcome of the last connection of each pairing, keyed by [`Pairing::own_public`].
    contacts: Mutex<BTreeMap<PeerPublicKey, m::PeerContact>>,
    /// When the last successful refresh began. Locked during one, so that answers stay in order.
    refreshed: tokio::sync::Mutex<Option<Instant>>,
}

impl Keyring {
    pub(super) fn new(mds: MdsClient) -> Self {
        Self {
            mds,
            worker: rng::nonzero_u64(),
            pairings: watch::Sender::default(),
            listener: Mutex::default(),
            contacts: Mutex::default(),
            refreshed: tokio::sync::Mutex::default(),
        }
    }

    pub(super) async fn follow(&self) -> Infallible {
        loop {
            let confirmed = async {
                while let Err(error) = self.refresh().await {
                    tracing::debug!(target: "controlpath", %error, "fetch the keys of peers");
                    tokio::time::sleep(REFRESH_INTERVAL).await;
                }
            };
            if tokio::time::timeout(KEYS_LIFE, confirmed).await.is_err() {
                self.replace(vec![]);
            }
            tokio::time::sleep(rng::jitter(REFRESH_INTERVAL)).await;
        }
    }

    /// Ensures that the keys were fetched from the MDS after this call began.
    async fn refresh(&self) -> Result<(), MdsCallError> {
        let asked = clock::now();
        let mut refreshed = self.refreshed.lock().await;
        match *refreshed {
            Some(last) if last > asked => return Ok(()),
            Some(_) => tokio::time::sleep(REFRESH_INTERVAL_MIN).await,
            None => {}
        }
        let began = clock::now();
        let report = m::PeersReport {
            worker: self.worker,
            listener: Some(self.listener.lock().clone()),
            contacts: self.contacts.lock().values().cloned().collect(),
        };
        let m::PeerKeyring { cluster, keys } = self.mds.report_peers(report).await?;
        self.replace(keys.into_iter().filter_map(|keys| self.read(&cluster, keys)).collect());
        *refreshed = Some(began);
        Ok(())
    }

    fn read(&self, cluster: &bytes::Bytes, keys: m::PeerKeys) -> Option<Arc<Pairing>> {
        let own = PeerKey::from_wire(keys.own_key.as_ref()?)?;
        let own_public = own.public();
        let streams = match self.known(|old| old.own_public == own_public) {
            Some(old) => old.streams.clone(),
            None => Arc::new(Semaphore::new(PEER_STREAMS_MAX)),
        };
        Some(Arc::new(Pairing {
            peer: PeerId(keys.peer),
            state: keys.state(),
            name: keys.name,
            own,
            own_public,
            theirs: PeerPublicKey::parse(&keys.their_key)?,
            token_key: keys.token_key.as_ref().and_then(PeerKey::from_wire),
            addresses: keys.addresses,
            greeting: m::PeerGreeting {
                cluster: cluster.clone(),
                key: own_public.to_wire(),
                addresses: keys.advertised,
                ..Default::default()
            },
            streams,
        }))
    }

    fn replace(&self, new: Vec<Arc<Pairing>>) {
        let kept: Vec<_> = new.iter().map(|pairing| pairing.own_public).collect();
        self.contacts.lock().retain(|key, _| kept.contains(key));
        for old in self.pairings.send_replace(new) {
            if !kept.contains(&old.own_public) {
                old.streams.close();
            }
        }
    }

    fn known(&self, test: impl Fn(&Pairing) -> bool) -> Option<Arc<Pairing>> {
        self.pairings.borrow().iter().find(|pairing| test(pairing)).cloned()
    }

    /// Finds a pairing. If none matches, refreshes the keys from the MDS and looks again.
    pub(super) async fn find(
        &self,
        test: impl Fn(&Pairing) -> bool,
    ) -> Result<Option<Arc<Pairing>>, MdsCallError> {
        if self.known(&test).is_none() {
            self.refresh().await?;
        }
        Ok(self.known(test))
    }

    /// Asks our MDS whether to accept the other end of a connection, which has proved in the TLS
    /// handshake that it holds the key `proved`.
    pub(super) async fn judge(
        &self,
        pairing: &Pairing,
        proved: PeerPublicKey,
        greeting: m::PeerGreeting,
    ) -> Result<(), MdsCallError> {
        let request = m::GreetPeerRequest {
            peer: pairing.peer.0,
            own_key: pairing.own_public.to_wire(),
            their_key: proved.to_wire(),
            greeting: Some(greeting),
        };
        self.mds.greet_peer(request).await?;
        if pairing.state != PeerState::Paired {
            // The greeting has completed a pairing and revoked the former keys, so fetch the new
            // state.
            self.refresh().await?;
        }
        Ok(())
    }

    /// Whether a connection failed because our own MDS has dropped the pairing, which is not the
    /// peer's fault. Our copy of the keys may be stale, so the first failure after a success
    /// refreshes it.
    pub(super) async fn has_just_ended(&self, pairing: &Pairing) -> bool {
        let key = pairing.own_public;
        let has_worked = self.contacts.lock().get(&key).is_some_and(|last| last.error.is_empty());
        let is_gone = || self.known(|it| it.own_public == key).is_none();
        (has_worked || is_gone()) && self.refresh().await.is_ok() && is_gone()
    }

    /// Notes how an attempt to connect has ended.
    pub(super) fn note_contact(&self, pairing: &Pairing, error: Option<&PeerError>) {
        let contact = m::PeerContact {
            own_key: pairing.own_public.to_wire(),
            error: error.map(ToString::to_string).unwrap_or_default(),
            is_refused: error.is_some_and(PeerError::is_final),
        };
        let before = self.contacts.lock().insert(pairing.own_public, contact);
        if before.as_ref().is_none_or(|before| before.error.is_empty() != error.is_none()) {
            match error {
                // Do not warn if the very first attempt fails, because a newly paired cluster may
                // open its port a moment later.
                Some(error) if before.is_none() && !error.is_final() => {
                    tracing::info!(target: "controlpath", %error, "no contact with a peer yet")
                }
                Some(error) => tracing::warn!(target: "controlpath", %error, "connect to a peer"),
                None => {
                    tracing::info!(target: "controlpath", peer = pairing.name, "a peer answers")
                }
            }
        }
    }
}
