//! Pairs this cluster with another one. Addresses are `HOST:PORT`.

use crate::error::Context;
use crate::tasks::{POLL_INTERVAL, UNSERVED_MAX};
use crate::{Client, Error, ErrorKind, PeerState, Result};
use ogee_common::clock;
use ogee_proto::mds as m;
use serde::Serialize;

/// Another cluster, to or from which volumes are mirrored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, utoipa::ToSchema)]
#[non_exhaustive]
pub struct PeerInfo {
    /// Survives a new pairing, and is never used again.
    pub id: u64,
    /// What this cluster calls it.
    pub name: String,
    /// The identity that it claims, in hexadecimal; empty until it is paired.
    pub cluster: String,
    /// How far the pairing is.
    pub state: PeerState,
    /// The addresses at which this cluster connects to the peer.
    pub addresses: Vec<String>,
    /// Whether an admin of this cluster has set `addresses`. Otherwise the peer announces them.
    pub fixed_addresses: bool,
    /// The addresses at which the peer should connect to this cluster. If empty, it uses those of
    /// this cluster's snapclone daemons.
    pub advertised: Vec<String>,
    /// A fingerprint of both clusters' keys, so that both sites show the same value. Empty until
    /// there are keys.
    pub fingerprint: String,
    /// When it was paired, or 0.
    pub paired_unix_ms: u64,
    /// When an open token stops working.
    pub token_expires_unix_ms: Option<u64>,
    /// Whether our last connection to it has worked.
    pub reachable: bool,
    /// Why the last connection to the peer failed; empty before the first attempt.
    pub error: String,
    /// Whether `error` is a refusal that persists until an admin acts.
    pub refused: bool,
}

#[doc(hidden)]
impl From<m::MirrorPeer> for PeerInfo {
    fn from(peer: m::MirrorPeer) -> Self {
        Self {
            state: PeerState::of(peer.state()),
            id: peer.id,
            name: peer.name,
            cluster: peer.cluster,
            addresses: peer.addresses,
            fixed_addresses: peer.has_fixed_addresses,
            advertised: peer.advertised,
            fingerprint: peer.fingerprint,
            paired_unix_ms: peer.paired_unix_ms,
            token_expires_unix_ms: peer.token_expires_unix_ms,
            reachable: peer.is_reachable,
            error: peer.error,
            refused: peer.is_refused,
        }
    }
}

#[ogee_sdk_macros::calls("mirrors")]
impl Client {
    /// All peers.
    #[call(get = "/v1/peers")]
    pub async fn peers(&self) -> Result<Vec<PeerInfo>> {
        let list = self.mds()?.list_peers().await.context("list peers")?;
        Ok(list.peers.into_iter().map(Into::into).collect())
    }

    /// Returns a secret token for [`Client::add_peer`] at the other cluster. It works once, within
    /// an hour. `advertised` says where that cluster reaches this one; if it is empty, at the
    /// addresses of our snapclones. An existing peer is paired anew, and keeps its mirrors. For
    /// admins.
    #[call(post = "/v1/peer-tokens", status = 201, field = "token")]
    pub async fn invite_peer(
        &self,
        name: &str,
        #[call(default)] advertised: &[String],
    ) -> Result<String> {
        let request = m::InvitePeerRequest { name: name.into(), advertised: advertised.into() };
        let made = self.mds()?.invite_peer(request).await.context(format!("invite peer {name}"))?;
        Ok(made.token.unwrap_or_default().text)
    }

    /// Starts to pair with the cluster that has made `token`; see [`Client::wait_for_peer`].
    /// `addresses`, unless empty, replace those in the token. For admins.
    #[call(post = "/v1/peers", status = 202)]
    pub async fn add_peer(
        &self,
        name: &str,
        token: &str,
        #[call(default)] addresses: &[String],
        #[call(default)] advertised: &[String],
    ) -> Result<PeerInfo> {
        let request = m::AddPeerRequest {
            name: name.into(),
            token: Some(m::PeerSecret { text: token.trim().into() }),
            addresses: addresses.into(),
            advertised: advertised.into(),
        };
        self.mds()?.add_peer(request).await.context(format!("add peer {name}")).map(Into::into)
    }

    /// Waits until a peer is paired.
    ///
    /// # Errors
    /// [`ErrorKind::Denied`] if the token is used or has expired. [`ErrorKind::Unavailable`] after
    /// a minute; the cluster then keeps trying.
    #[call]
    pub async fn wait_for_peer(&self, name: &str) -> Result<PeerInfo> {
        let fail = |kind, why: &str| Error::new(kind, format!("peer {name}: {why}"));
        let began = clock::now();
        loop {
            let found = self.peers().await?.into_iter().find(|peer| peer.name == name);
            let peer = found.ok_or_else(|| fail(ErrorKind::NotFound, "there is no such peer"))?;
            let why = match peer.error.as_str() {
                "" => "it is not paired; see: ogee peer ls",
                error => error,
            };
            if peer.refused || peer.state == PeerState::Unpaired {
                return Err(fail(ErrorKind::Denied, why));
            }
            if peer.state == PeerState::Paired {
                return Ok(peer);
            }
            if began.elapsed() >= UNSERVED_MAX {
                return Err(fail(ErrorKind::Unavailable, why));
            }
            self.pause(POLL_INTERVAL).await?;
        }
    }

    /// Changes where we reach a peer, and where it reaches us. `None` changes nothing, and an
    /// empty list means automatic. For admins.
    #[call(patch = "/v1/peers/{name}")]
    pub async fn set_peer(
        &self,
        name: &str,
        addresses: Option<&[String]>,
        advertised: Option<&[String]>,
    ) -> Result<PeerInfo> {
        let [addresses, advertised] = [addresses, advertised]
            .map(|given| given.map(|list| m::PeerAddresses { list: list.into() }));
        let request =
            m::SetPeerRequest { name: name.into(), addresses, advertised, cancels_token: false };
        self.mds()?.set_peer(request).await.context(format!("change peer {name}")).map(Into::into)
    }

    /// Locks a peer out. Its mirrors stay, and continue after a new pairing. For admins.
    #[call(post = "/v1/peers/{name}/revoke")]
    pub async fn revoke_peer(&self, name: &str) -> Result<PeerInfo> {
        let done = self.mds()?.revoke_peer(m::PeerRequest { name: name.into() }).await;
        done.context(format!("revoke peer {name}")).map(Into::into)
    }

    /// Forgets a peer. For admins.
    ///
    /// # Errors
    /// [`ErrorKind::InUse`] while a mirror or a policy needs it.
    #[call(delete = "/v1/peers/{name}")]
    pub async fn remove_peer(&self, name: &str) -> Result<()> {
        let done = self.mds()?.remove_peer(m::PeerRequest { name: name.into() }).await;
        done.context(format!("remove peer {name}")).map(drop)
    }
}
