//! Routes for signing in, and for the console's users. Only the console has them.
//!
//! A session is a cookie that scripts cannot read, and that browsers do not send with cross-site
//! requests. [`principal_of`] also refuses requests from other origins itself, because browsers
//! treat other ports of the same host as the same site.

use super::input::{Body, Parted};
use super::problem::{MdsResult, Problem, ProblemKind};
use super::views::{Answer, Json, PageView};
use super::{Api, Principal, Shared};
use crate::console::ConsoleState;
use crate::users::{NewLink, SignedIn, UserError};
use axum::Extension;
use axum::http::{Extensions, HeaderMap, StatusCode};
use ogee_proto::access::Role;
use serde::{Deserialize, Serialize};
use std::net::{IpAddr, SocketAddr};
use tower_sessions::cookie::time;
use tower_sessions::{Expiry, MemoryStore, Session, SessionManagerLayer};
use utoipa::ToSchema;

pub(super) const SESSION_PATH: &str = "/v1/session";
/// A session ends this long after the sign-in. The expiry is configured as inactivity, but only a
/// change to the session would reset it, and there is none.
const SESSION_LIFE: time::Duration = time::Duration::hours(12);
const USER_KEY: &str = "user";
/// The header that proves that the console's own page has sent a request. A page of another origin
/// can send it only after a CORS preflight, which we never allow.
const PAGE_HEADER: &str = "x-ogee-console";

pub(super) fn session_layer(console: &ConsoleState) -> SessionManagerLayer<MemoryStore> {
    SessionManagerLayer::new(MemoryStore::default())
        .with_name("ogee-session")
        .with_secure(console.url.starts_with("https:"))
        .with_expiry(Expiry::OnInactivity(SESSION_LIFE))
}

/// The user of a request's session, if the console's own page has sent the request.
pub(super) async fn principal_of(
    console: &ConsoleState,
    headers: &HeaderMap,
    extensions: &Extensions,
) -> Option<Principal> {
    let session = extensions.get::<Session>().filter(|_| headers.contains_key(PAGE_HEADER))?;
    console.users.principal_of(&session.get::<SignedIn>(USER_KEY).await.ok()??)
}

impl From<UserError> for Problem {
    fn from(error: UserError) -> Self {
        let kind = match error {
            UserError::WrongPassword | UserError::UnknownLink => ProblemKind::Unauthorized,
            UserError::TooManyAttempts => ProblemKind::Limit,
            UserError::Invalid(_) => ProblemKind::InvalidArgument,
            UserError::File(_) => ProblemKind::Internal,
        };
        Self::new(kind, error.to_string())
    }
}

fn own_session<'a>(
    headers: &HeaderMap,
    extensions: &'a Extensions,
) -> Result<&'a Session, Problem> {
    let why = "sessions are for the console's page; other programs send a token";
    let session = extensions.get().filter(|_| headers.contains_key(PAGE_HEADER));
    session.ok_or_else(|| Problem::new(ProblemKind::CrossSite, why))
}

#[allow(clippy::needless_pass_by_value, reason = "for `map_err`")]
fn session_failed(error: tower_sessions::session::Error) -> Problem {
    Problem::new(ProblemKind::Internal, format!("store the session: {error}"))
}

/// The client's address, as the limits on sign-in attempts and anonymous requests count it.
pub(super) fn origin_of(extensions: &Extensions) -> IpAddr {
    crate::connections::origin(extensions.get::<SocketAddr>().copied())
}

/// A name and its password, or the code of a sign-in link and a new password.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct Credentials {
    name: Option<String>,
    code: Option<String>,
    password: String,
}

/// Signs the console's page in. The request needs the header `X-Ogee-Console`, but no token.
#[utoipa::path(post, path = "/v1/session", tag = "console", security(()), request_body = Credentials,
    responses((status = 204, description = "the cookie is set")))]
pub(super) async fn sign_in(
    api: Shared,
    headers: HeaderMap,
    extensions: Extensions,
    Body(given): Body<Credentials>,
) -> Result<StatusCode, Problem> {
    let console = api.console()?.clone();
    let session = own_session(&headers, &extensions)?;
    let from = origin_of(&extensions);
    let check = async move {
        let _turn = console.hashing.acquire().await;
        let console = console.clone();
        let check = move || match &given.code {
            Some(code) => console.users.redeem_link(code, &given.password),
            None => console.users.sign_in(&given.name.unwrap_or_default(), &given.password, from),
        };
        tokio::task::spawn_blocking(check).await.expect("it is never aborted")
    };
    // Hash in a separate task, so that it keeps its permit until it ends. Otherwise a client could
    // exceed the limit on parallel hashes by disconnecting.
    let checked = tokio::spawn(check).await.expect("it is never aborted");
    let who = checked.as_ref().ok().and_then(|it| api.console.as_ref()?.users.principal_of(it));
    let who = who.map_or("unknown".to_owned(), |who| who.to_string());
    tracing::info!(target: "audit", %who, %from, is_accepted = checked.is_ok(), "sign-in");
    let user = checked?;
    session.cycle_id().await.map_err(session_failed)?;
    session.insert(USER_KEY, user).await.map_err(session_failed)?;
    Ok(StatusCode::NO_CONTENT)
}

/// Ends the session of the console's page.
#[utoipa::path(delete, path = "/v1/session", tag = "console", security(()),
    responses((status = 204, description = "done")))]
pub(super) async fn sign_out(
    headers: HeaderMap,
    extensions: Extensions,
) -> Result<StatusCode, Problem> {
    own_session(&headers, &extensions)?.flush().await.map_err(session_failed)?;
    Ok(StatusCode::NO_CONTENT)
}

/// Fails unless the caller is an admin whose name the cluster has not revoked.
pub(super) async fn require_admin(api: &Api, who: &Principal) -> Result<(), Problem> {
    if who.role != Role::Admin {
        return Err(Problem::new(ProblemKind::Forbidden, "this needs the role admin"));
    }
    api.mds.list_notify_targets().await.map(drop).context("check your rights")
}

/// A person who can sign in to this console.
#[derive(Debug, Serialize, ToSchema)]
pub(super) struct UserView {
    name: String,
    /// `viewer`, `operator` or `admin`.
    role: &'static str,
    tenant: Option<String>,
    /// False until the user has opened the first sign-in link.
    has_password: bool,
}

/// Lists the users of this console. For admins.
#[utoipa::path(get, path = "/v1/users", tag = "console",
    responses((status = 200, description = "done", body = PageView<UserView>)))]
pub(super) async fn list_users(
    api: Shared,
    Extension(who): Extension<Principal>,
) -> Answer<PageView<UserView>> {
    require_admin(&api, &who).await?;
    let view = |(user, has_password): (Principal, bool)| UserView {
        tenant: user.tenant().map(str::to_owned),
        role: user.role.as_str(),
        name: user.name,
        has_password,
    };
    Ok(Json::ok(PageView::whole(api.console()?.users.list().into_iter().map(view).collect())))
}

/// A sign-in link.
#[derive(Debug, Serialize, ToSchema)]
pub(super) struct LinkView {
    /// Append `#welcome=CODE` to the console's address. It works once, within 24 hours.
    code: String,
}

/// Adds or changes a user, and returns a link with which that user chooses a password. For admins.
#[utoipa::path(post, path = "/v1/users", tag = "console", request_body = NewLink,
    responses((status = 201, description = "done", body = LinkView)))]
pub(super) async fn invite_user(
    api: Shared,
    Extension(who): Extension<Principal>,
    Body(new): Body<NewLink>,
) -> Answer<LinkView> {
    require_admin(&api, &who).await?;
    Ok(Json::created(LinkView { code: api.console()?.users.issue_link(&new, Some(&who.name))? }))
}

/// Removes a user, whose sessions end at once. For admins.
#[utoipa::path(delete, path = "/v1/users/{name}", tag = "console",
    params(("name" = String, Path, description = "the user")),
    responses((status = 204, description = "done")))]
pub(super) async fn remove_user(
    api: Shared,
    Extension(who): Extension<Principal>,
    Parted(name): Parted<String>,
) -> Result<StatusCode, Problem> {
    require_admin(&api, &who).await?;
    match api.console()?.users.remove(&name)? {
        true => Ok(StatusCode::NO_CONTENT),
        false => Err(Problem::new(ProblemKind::NotFound, format!("there is no user {name:?}"))),
    }
}
