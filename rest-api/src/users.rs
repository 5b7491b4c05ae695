//! [`Users`]: the people who sign in to the console, in a file that only the console writes.
//!
//! Invariants: the file holds only hashes. A sign-in link works once. A session is valid only while
//! its user has the same `stamp`, so removing a user or changing the password ends all sessions.

use argon2::password_hash::SaltString;
use argon2::{Argon2, PasswordHash, PasswordHasher, PasswordVerifier};
use ogee_common::clock::{self, Instant};
use ogee_proto::access::{Principal, Role, Scope, random_secret};
use parking_lot::Mutex;
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, HashMap};
use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// How long a sign-in link can be used.
const LINK_LIFE_MS: u64 = 24 * 3_600_000;
const PASSWORD_CHARS: std::ops::RangeInclusive<usize> = 12..=256;
const USERS_MAX: usize = 1024;

/// Failed attempts are counted for this long.
const ATTEMPT_WINDOW: Duration = Duration::from_secs(15 * 60);
/// The limit on failed attempts from one address for one name. The limit for a name from all
/// addresses is higher, so that a single attacker cannot lock a user out.
const ATTEMPTS_PER_PAIR: u32 = 5;
const ATTEMPTS_PER_ADDRESS: u32 = 25;
const ATTEMPTS_PER_NAME: u32 = 100;
const COUNTERS_MAX: usize = 100_000;

/// Why a user could not sign in, or could not be changed.
#[derive(Debug, thiserror::Error)]
pub enum UserError {
    /// The name or the password is wrong. The error deliberately does not say which.
    #[error("the name or the password is wrong")]
    WrongPassword,
    /// The link is unknown.
    #[error("this link has expired or has been used; ask an admin for a new one")]
    UnknownLink,
    /// The name or the address has had too many failures.
    #[error("too many failed attempts; wait 15 minutes, or ask an admin for a sign-in link")]
    TooManyAttempts,
    /// A name, a role or a new password is not acceptable.
    #[error("{0}")]
    Invalid(String),
    /// The file cannot be read or written.
    #[error("the console's file of users: {0}")]
    File(#[from] io::Error),
}

type Result<T> = std::result::Result<T, UserError>;

#[derive(Debug, Clone, Serialize, Deserialize)]
struct Link {
    /// SHA-256 of the link's code.
    digest: String,
    expires_unix_ms: u64,
    /// The admin who issued the link, unless root on the console's host did. The link is valid only
    /// while that user remains an admin, or a removed admin could use it to regain access.
    issuer: Option<String>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
struct User {
    principal: Principal,
    /// Argon2id, in the PHC string format. A user who has not used the first link has none.
    password: Option<String>,
    link: Option<Link>,
    /// A random value that each of the user's sessions stores. Changing it ends those sessions.
    stamp: String,
}

/// What a session remembers.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct SignedIn {
    name: String,
    stamp: String,
}

/// A request for a sign-in link.
#[derive(Debug, Clone, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewLink {
    /// The user, who is added if necessary.
    pub name: String,
    /// `viewer`, `operator` or `admin`. It may be left out for an existing user, who then keeps
    /// both role and tenant.
    #[serde(default)]
    pub role: Option<String>,
    /// The tenant to which a viewer or an operator is limited. If it is left out, an existing user
    /// keeps the tenant; to lift that limit, remove the user first.
    #[serde(default)]
    pub tenant: Option<String>,
}

/// Attempts to sign in are counted by their address, by the name that they try, or by both.
type AttemptKey = (Option<IpAddr>, Option<String>);

#[derive(Debug)]
pub(crate) struct Users {
    path: PathBuf,
    all: Mutex<BTreeMap<String, User>>,
    /// When the first recent attempt was made, and how many there were.
    attempts: Mutex<HashMap<AttemptKey, (Instant, u32)>>,
}

fn random_text() -> String {
    hex::encode(random_secret())
}

fn digest_of(code: &str) -> String {
    hex::encode(digest(&SHA256, code.as_bytes()))
}

fn hash(password: &str) -> String {
    let salt = SaltString::encode_b64(&random_secret()).expect("16 bytes are a valid salt");
    let hashed = Argon2::default().hash_password(password.as_bytes(), &salt);
    hashed.expect("the default parameters are valid").to_string()
}

fn cancel_links_of(all: &mut BTreeMap<String, User>, issuer: &str) {
    for user in all.values_mut() {
        user.link.take_if(|link| link.issuer.as_deref() == Some(issuer));
    }
}

fn principal_for(new: &NewLink, role: &str, old: Option<&User>) -> Result<Principal> {
    let is_for_people = |role: &Role| matches!(role, Role::Viewer | Role::Operator | Role::Admin);
    let unknown = || UserError::Invalid("the role must be viewer, operator or admin".into());
    let role = role.parse().ok().filter(is_for_people).ok_or_else(unknown)?;
    let kept_tenant = old.and_then(|old| old.principal.tenant()).filter(|_| role != Role::Admin);
    let tenant = new.tenant.as_deref().or(kept_tenant);
    let scope = tenant.map_or(Scope::All, |tenant| Scope::Tenant(tenant.to_owned()));
    Principal::new(role, &new.name, scope).map_err(|error| UserError::Invalid(error.to_string()))
}

impl Users {
    pub(crate) fn open(path: &Path) -> Result<Self> {
        let all = match std::fs::read(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => BTreeMap::new(),
            read => serde_json::from_slice(&read?).map_err(io::Error::from)?,
        };
        Ok(Self { path: path.to_owned(), all: Mutex::new(all), attempts: Mutex::default() })
    }

    /// Applies a change, but only if it can be stored.
    fn change<T>(&self, apply: impl FnOnce(&mut BTreeMap<String, User>) -> Result<T>) -> Result<T> {
        let mut all = self.all.lock();
        let mut changed = all.clone();
        let result = apply(&mut changed)?;
        let text = serde_json::to_string_pretty(&changed).expect("users are text");
        ogee_os::files::replace_file(&self.path, &text, Some(0o600)).map_err(io::Error::other)?;
        *all = changed;
        Ok(result)
    }

    /// Each user, and whether that user has chosen a password.
    pub(crate) fn list(&self) -> Vec<(Principal, bool)> {
        self.all.lock().values().map(|it| (it.principal.clone(), it.password.is_some())).collect()
    }

    /// Returns the code of a new link, which replaces the user's earlier one.
    pub(crate) fn issue_link(&self, new: &NewLink, issuer: Option<&str>) -> Result<String> {
        let code = random_text();
        let link = Link {
            digest: digest_of(&code),
            expires_unix_ms: clock::unix_ms() + LINK_LIFE_MS,
            issuer: issuer.map(str::to_owned),
        };
        self.change(|all| {
            let old = all.remove(&new.name);
            let principal = match (&new.role, &old) {
                (Some(role), _) => principal_for(new, role, old.as_ref())?,
                (None, Some(old)) if new.tenant.is_none() => old.principal.clone(),
                (None, _) => {
                    let why = format!("{} needs a role: viewer, operator or admin", new.name);
                    return Err(UserError::Invalid(why));
                }
            };
            if all.len() >= USERS_MAX {
                return Err(UserError::Invalid(format!(
                    "there are {USERS_MAX} users; remove some"
                )));
            }
            if principal.role != Role::Admin {
                cancel_links_of(all, &new.name);
            }
            let (password, stamp) = old.map_or((None, random_text()), |it| (it.password, it.stamp));
            all.insert(new.name.clone(), User { principal, password, link: Some(link), stamp });
            Ok(code)
        })
    }

    /// Returns whether the user existed.
    pub(crate) fn remove(&self, name: &str) -> Result<bool> {
        self.change(|all| {
            cancel_links_of(all, name);
            Ok(all.remove(name).is_some())
        })
    }

    /// Redeems a one-time link, and sets its user's password. This blocks while the password is
    /// hashed.
    pub(crate) fn redeem_link(&self, code: &str, password: &str) -> Result<SignedIn> {
        let digest = digest_of(code);
        let has_link = |user: &User| {
            let link = user.link.as_ref();
            link.is_some_and(|it| it.digest == digest && clock::unix_ms() < it.expires_unix_ms)
        };
        if !self.all.lock().values().any(has_link) {
            return Err(UserError::UnknownLink);
        }
        if !PASSWORD_CHARS.contains(&password.chars().count()) {
            let (least, most) = PASSWORD_CHARS.into_inner();
            return Err(UserError::Invalid(format!("a password has {least} to {most} characters")));
        }
        let password = Some(hash(password));
        self.change(|all| {
            let user = all.values_mut().find(|it| has_link(it)).ok_or(UserError::UnknownLink)?;
            *user = User { password, link: None, stamp: random_text(), ..user.clone() };
            Ok(SignedIn { name: user.principal.name.clone(), stamp: user.stamp.clone() })
        })
    }

    /// Checks a password. This blocks while a hash is computed, even if there is no such user, so
    /// that timing does not reveal which names exist.
    pub(crate) fn sign_in(&self, name: &str, password: &str, from: IpAddr) -> Result<SignedIn> {
        let user = self.all.lock().get(name).cloned();
        // Count by the name's digest, so that a very long name cannot bloat the counters.
        let counted_name = Some(digest_of(name));
        let counters = [
            ((Some(from), counted_name.clone()), ATTEMPTS_PER_PAIR),
            ((Some(from), None), ATTEMPTS_PER_ADDRESS),
            ((None, counted_name), ATTEMPTS_PER_NAME),
        ];
        // Count before the check, or parallel attempts would all pass the limit.
        let mut attempts = self.attempts.lock();
        attempts.retain(|_, (first, _)| first.elapsed() < ATTEMPT_WINDOW);
        let is_used_up =
            |(key, limit): &(_, u32)| attempts.get(key).is_some_and(|it| it.1 >= *limit);
        if attempts.len() >= COUNTERS_MAX || counters.iter().any(is_used_up) {
            return Err(UserError::TooManyAttempts);
        }
        for (key, _) in &counters {
            attempts.entry(key.clone()).or_insert((clock::now(), 0)).1 += 1;
        }
        drop(attempts);

        let stored = user.as_ref().and_then(|user| user.password.as_deref());
        let is_right = match stored.and_then(|stored| PasswordHash::new(stored).ok()) {
            Some(stored) => Argon2::default().verify_password(password.as_bytes(), &stored).is_ok(),
            None => hash(password).is_empty(),
        };
        let user = user.filter(|_| is_right).ok_or(UserError::WrongPassword)?;
        let mut attempts = self.attempts.lock();
        for (key, _) in counters {
            attempts.entry(key).and_modify(|(_, count)| *count = count.saturating_sub(1));
        }
        Ok(SignedIn { name: name.to_owned(), stamp: user.stamp })
    }

    /// Who a session belongs to, unless it has been revoked.
    pub(crate) fn principal_of(&self, session: &SignedIn) -> Option<Principal> {
        let all = self.all.lock();
        all.get(&session.name).filter(|it| it.stamp == session.stamp).map(|it| it.principal.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PASSWORD: &str = "a long enough password";

    fn ann(role: Option<&str>) -> NewLink {
        NewLink { name: "ann".into(), role: role.map(Into::into), tenant: None }
    }

    fn address(last: u8) -> IpAddr {
        [10, 0, 0, last].into()
    }

    #[test]
    fn a_link_works_once_and_a_new_password_or_a_removal_ends_the_sessions() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("users");
        let users = Users::open(&path).unwrap();
        assert!(
            users.issue_link(&ann(None), None).is_err()
                && users.issue_link(&ann(Some("host")), None).is_err()
        );
        let code = users.issue_link(&ann(Some("operator")), None).unwrap();
        assert!(matches!(users.sign_in("ann", "", address(1)), Err(UserError::WrongPassword)));
        assert!(matches!(users.redeem_link(&code, "short"), Err(UserError::Invalid(_))));
        let first = users.redeem_link(&code, PASSWORD).unwrap();
        assert!(matches!(users.redeem_link(&code, PASSWORD), Err(UserError::UnknownLink)));
        assert!(!std::fs::read_to_string(&path).unwrap().contains(PASSWORD));

        let users = Users::open(&path).unwrap();
        users.sign_in("ann", PASSWORD, address(1)).unwrap();
        let code = users.issue_link(&ann(None), None).unwrap();
        assert_eq!(users.principal_of(&first), Some("operator:ann".parse().unwrap()));
        let second = users.redeem_link(&code, "another long password").unwrap();
        assert!(users.principal_of(&first).is_none() && users.principal_of(&second).is_some());
        users.remove("ann").unwrap();
        users.issue_link(&ann(Some("admin")), None).unwrap();
        assert!(users.principal_of(&second).is_none(), "a new user of that name inherits nothing");
    }

    #[test]
    fn the_links_of_an_admin_end_when_that_admin_is_removed_or_demoted() {
        let folder = tempfile::tempdir().unwrap();
        let users = Users::open(&folder.path().join("users")).unwrap();
        let bob = |role: &str| NewLink { name: "bob".into(), ..ann(Some(role)) };
        for (role_later, works) in [(Some("admin"), true), (Some("viewer"), false), (None, false)] {
            users.issue_link(&bob("admin"), None).unwrap();
            let code = users.issue_link(&ann(Some("admin")), Some("bob")).unwrap();
            match role_later {
                Some(role) => drop(users.issue_link(&bob(role), None).unwrap()),
                None => assert!(users.remove("bob").unwrap()),
            }
            assert_eq!(users.redeem_link(&code, PASSWORD).is_ok(), works, "{role_later:?}");
        }
    }

    #[test]
    fn a_new_role_keeps_the_tenant() {
        let folder = tempfile::tempdir().unwrap();
        let users = Users::open(&folder.path().join("users")).unwrap();
        let of_tenant = NewLink { tenant: Some("acme".into()), ..ann(Some("operator")) };
        users.issue_link(&of_tenant, None).unwrap();
        users.issue_link(&ann(Some("viewer")), None).unwrap();
        assert_eq!(users.list()[0].0, "viewer:ann@acme".parse().unwrap());
    }

    #[tokio::test(start_paused = true)]
    async fn guessing_is_limited_without_locking_the_user_out_elsewhere() {
        let folder = tempfile::tempdir().unwrap();
        let users = Users::open(&folder.path().join("users")).unwrap();
        users.redeem_link(&users.issue_link(&ann(Some("admin")), None).unwrap(), PASSWORD).unwrap();
        for _ in 0..ATTEMPTS_PER_PAIR {
            assert!(matches!(users.sign_in("ann", "x", address(1)), Err(UserError::WrongPassword)));
        }
        let refused = users.sign_in("ann", PASSWORD, address(1));
        assert!(matches!(refused, Err(UserError::TooManyAttempts)));
        users.sign_in("ann", PASSWORD, address(2)).unwrap();
        tokio::time::advance(ATTEMPT_WINDOW).await;
        users.sign_in("ann", PASSWORD, address(1)).unwrap();
    }
}
