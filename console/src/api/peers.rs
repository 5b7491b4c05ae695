//! Routes for peers, and for what this site does with their volumes. Each is one call of the SDK.

use super::Shared;
use super::input::{Body, Filter, Parted};
use super::policies::ConfirmQuery;
use super::problem::Problem;
use super::views::{Answer, Json, PageView};
use axum::http::StatusCode;
use ogee_sdk::{PeerInfo, StandbyChanges, StandbySettings};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Lists the clusters that this one is paired with.
#[utoipa::path(get, path = "/v1/peers", tag = "mirrors",
    responses((status = 200, description = "done", body = PageView<PeerInfo>)))]
pub(super) async fn list_peers(api: Shared) -> Answer<PageView<PeerInfo>> {
    Ok(Json::ok(PageView::whole(api.client.peers().await?)))
}

/// A cluster to invite.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct NewPeerToken {
    /// What this cluster calls it.
    name: String,
    /// Where it reaches us, as `HOST:PORT`. Default: the addresses of our snapclones.
    #[serde(default)]
    advertised: Vec<String>,
}

/// What the other cluster needs to pair with this one.
#[derive(Serialize, ToSchema)]
pub(super) struct PeerToken {
    /// A secret. It works once, within an hour.
    token: String,
}

/// Makes a token with which another cluster pairs. For admins.
#[utoipa::path(post, path = "/v1/peer-tokens", tag = "mirrors",
    request_body = NewPeerToken,
    responses((status = 201, description = "created", body = PeerToken)))]
pub(super) async fn invite_peer(api: Shared, Body(new): Body<NewPeerToken>) -> Answer<PeerToken> {
    let token = api.client.invite_peer(&new.name, &new.advertised).await?;
    Ok(Json::created(PeerToken { token }))
}

/// A cluster to pair with.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct NewPeer {
    /// What this cluster calls it.
    name: String,
    /// The token that it has made.
    token: String,
    /// Where we reach it, as `HOST:PORT`. Default: what it says.
    #[serde(default)]
    addresses: Vec<String>,
    /// Where it reaches us. Default: the addresses of our snapclones.
    #[serde(default)]
    advertised: Vec<String>,
}

/// Starts to pair. List the peers until it is `paired`, or has `refused`. For admins.
#[utoipa::path(post, path = "/v1/peers", tag = "mirrors",
    request_body = NewPeer,
    responses((status = 202, description = "accepted", body = PeerInfo)))]
pub(super) async fn add_peer(api: Shared, Body(new): Body<NewPeer>) -> Answer<PeerInfo> {
    let NewPeer { name, token, addresses, advertised } = new;
    Ok(Json::accepted(api.client.add_peer(&name, &token, &addresses, &advertised).await?))
}

/// What is absent stays as it is. An empty list means automatic.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct PeerChanges {
    /// Where we reach it, as `HOST:PORT`.
    addresses: Option<Vec<String>>,
    /// Where it reaches us.
    advertised: Option<Vec<String>>,
}

/// Changes the addresses of a pairing. For admins.
#[utoipa::path(patch, path = "/v1/peers/{peer}", tag = "mirrors",
    params(("peer" = String, Path, description = "its name")),
    request_body = PeerChanges,
    responses((status = 200, description = "as it is now", body = PeerInfo)))]
pub(super) async fn set_peer(
    api: Shared,
    Parted(name): Parted<String>,
    Body(PeerChanges { addresses, advertised }): Body<PeerChanges>,
) -> Answer<PeerInfo> {
    Ok(Json::ok(api.client.set_peer(&name, addresses.as_deref(), advertised.as_deref()).await?))
}

/// Locks a peer out. Its mirrors go on after a new pairing. For admins.
#[utoipa::path(post, path = "/v1/peers/{peer}/revoke", tag = "mirrors",
    params(("peer" = String, Path, description = "its name")),
    responses((status = 200, description = "as it is now", body = PeerInfo)))]
pub(super) async fn revoke_peer(api: Shared, Parted(name): Parted<String>) -> Answer<PeerInfo> {
    Ok(Json::ok(api.client.revoke_peer(&name).await?))
}

/// Forgets a peer that no mirror or policy needs. For admins.
#[utoipa::path(delete, path = "/v1/peers/{peer}", tag = "mirrors",
    params(("peer" = String, Path, description = "its name")),
    responses((status = 204, description = "done")))]
pub(super) async fn remove_peer(
    api: Shared,
    Parted(name): Parted<String>,
) -> Result<StatusCode, Problem> {
    api.client.remove_peer(&name).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Lists what this site does with the volumes of each peer.
#[utoipa::path(get, path = "/v1/standby", tag = "mirrors",
    responses((status = 200, description = "done", body = PageView<StandbySettings>)))]
pub(super) async fn list_standby_settings(api: Shared) -> Answer<PageView<StandbySettings>> {
    Ok(Json::ok(PageView::whole(api.client.standby_settings().await?)))
}

/// Sets retention, bandwidth, pool and folder for the volumes of a peer, or pauses. For admins.
#[utoipa::path(patch, path = "/v1/standby/{peer}", tag = "mirrors",
    params(("peer" = String, Path, description = "its name"), ConfirmQuery),
    request_body = StandbyChanges,
    responses((status = 200, description = "as they are now", body = StandbySettings)))]
pub(super) async fn set_standby(
    api: Shared,
    Parted(peer): Parted<String>,
    Filter(ConfirmQuery { confirm }): Filter<ConfirmQuery>,
    Body(changes): Body<StandbyChanges>,
) -> Answer<StandbySettings> {
    Ok(Json::ok(api.client.set_standby(&peer, &changes, confirm).await?))
}
