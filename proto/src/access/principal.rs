//! [`Principal`]: a role, a name, and the volumes that the role applies to.

use ogee_common::name::check_name;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;

/// What a caller may do. `docs/internals/access-table.md` lists every call.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Role {
    /// An MDS node or a chunkserver.
    Storage,
    /// Runs the cluster, and decides who may use it.
    Admin,
    /// Snapclone or the console: runs tasks, and calls on behalf of its tokens.
    Service,
    /// Manages, reads and writes volumes. What it deletes goes to the trash.
    Operator,
    /// A hypervisor: attaches volumes.
    Host,
    /// Sees metadata.
    Viewer,
}

impl Role {
    /// Every role.
    pub const ALL: [Self; 6] =
        [Self::Storage, Self::Admin, Self::Service, Self::Operator, Self::Host, Self::Viewer];

    /// The word in commands, certificates and folder names.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Storage => "storage",
            Self::Admin => "admin",
            Self::Service => "service",
            Self::Operator => "operator",
            Self::Host => "host",
            Self::Viewer => "viewer",
        }
    }

    /// Whether the role reaches all data anyway, so that no scope can limit it.
    pub const fn is_trusted(self) -> bool {
        matches!(self, Self::Storage | Self::Admin | Self::Service)
    }
}

impl FromStr for Role {
    type Err = PrincipalError;

    fn from_str(text: &str) -> Result<Self, PrincipalError> {
        Self::ALL.into_iter().find(|role| role.as_str() == text).ok_or(PrincipalError::Role)
    }
}

/// The volumes that a role applies to.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Scope {
    /// Every volume.
    All,
    /// Those in this top folder.
    Tenant(String),
    /// For a host: those that were assigned to its name.
    Assigned,
}

/// An authenticated caller. As text it is `admin:ann` or `operator:bob@tenant`. A host is
/// `host:hv1` for assigned volumes, `host:hv1@tenant`, or `host:hv1@*` for all volumes.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Principal {
    /// What it may do.
    pub role: Role,
    /// Assignments and revocations refer to this. A machine has one name for all its roles.
    pub name: String,
    /// Where it may do that.
    pub scope: Scope,
}

/// Why text is not a [`Principal`].
#[derive(Debug, thiserror::Error)]
pub enum PrincipalError {
    /// The role is unknown.
    #[error("the roles are storage, admin, service, operator, host and viewer")]
    Role,
    /// The name or the tenant is invalid.
    #[error("{0:?} is not a name; use letters, digits, '.', '_' and '-'")]
    Name(String),
    /// The role cannot be limited in this way.
    #[error("only an operator, a host or a viewer can be limited to a tenant")]
    Scope,
}

impl Principal {
    /// Checks the names, and that the scope suits the role.
    pub fn new(role: Role, name: &str, scope: Scope) -> Result<Self, PrincipalError> {
        let new = Self { role, name: name.to_owned(), scope };
        for name in new.tenant().into_iter().chain([name]) {
            check_name(name).map_err(|_| PrincipalError::Name(name.to_owned()))?;
        }
        let suits = match new.scope {
            Scope::All => true,
            Scope::Tenant(_) => !role.is_trusted(),
            Scope::Assigned => role == Role::Host,
        };
        if suits { Ok(new) } else { Err(PrincipalError::Scope) }
    }

    /// The tenant to which it is limited.
    pub fn tenant(&self) -> Option<&str> {
        match &self.scope {
            Scope::Tenant(tenant) => Some(tenant),
            Scope::All | Scope::Assigned => None,
        }
    }

    /// The name under which this caller counts against shared limits, such as that on concurrent
    /// requests: its tenant if it has one, and otherwise the principal itself.
    pub fn party(&self) -> String {
        self.tenant().map_or_else(|| self.to_string(), Into::into)
    }

    /// Whether the path alone puts a volume within this principal's scope. Always false for a host
    /// that is limited to its assigned volumes.
    pub fn covers(&self, path: &str) -> bool {
        self.scope == Scope::All || self.tenant().is_some_and(|own| top_folder(path) == Some(own))
    }

    /// Hashes an idempotency key together with this principal, so that two principals who choose
    /// the same key never get each other's tasks.
    pub fn own_key(&self, key: [u8; 16]) -> Vec<u8> {
        let whole = [b"ogee-task-key\n", &key[..], self.to_string().as_bytes()].concat();
        ring::digest::digest(&ring::digest::SHA256, &whole).as_ref()[..key.len()].to_vec()
    }
}

/// The first folder of a normalized volume path.
pub fn top_folder(path: &str) -> Option<&str> {
    path.split_once('/').map(|(top, _)| top)
}

impl fmt::Display for Principal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.role.as_str(), self.name)?;
        match &self.scope {
            Scope::Tenant(tenant) => write!(f, "@{tenant}"),
            Scope::All if self.role == Role::Host => f.write_str("@*"),
            Scope::All | Scope::Assigned => Ok(()),
        }
    }
}

impl FromStr for Principal {
    type Err = PrincipalError;

    fn from_str(text: &str) -> Result<Self, PrincipalError> {
        let (role, rest) = text.split_once(':').ok_or(PrincipalError::Role)?;
        let role = role.parse()?;
        match rest.split_once('@') {
            Some((name, "*")) => Self::new(role, name, Scope::All),
            Some((name, tenant)) => Self::new(role, name, Scope::Tenant(tenant.to_owned())),
            None if role == Role::Host => Self::new(role, rest, Scope::Assigned),
            None => Self::new(role, rest, Scope::All),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_keeps_the_scope() {
        for (text, covered) in [
            ("admin:ann", [true, true, true]),
            ("host:hv1@*", [true, true, true]),
            ("operator:bob@a", [true, false, false]),
            ("host:hv1", [false, false, false]),
        ] {
            let principal: Principal = text.parse().unwrap();
            assert_eq!(principal.to_string(), text);
            assert_eq!(["a/x", "ab/x", "a"].map(|path| principal.covers(path)), covered, "{text}");
        }
        for bad in ["", "root:x", "admin:", "admin:x@a", "host:x@", "host:x@a@b", "viewer:a/b"] {
            assert!(bad.parse::<Principal>().is_err(), "{bad}");
        }
    }
}
