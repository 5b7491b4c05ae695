//! Limits the connections that a daemon accepts from each identity and each tenant (ADR 0047).
//!
//! Invariants: storage hosts are never refused. An admitted connection is never closed to make
//! room. Clients cannot use up the file descriptors that the daemon needs for its disk.

use super::Plane;
use super::handshakes::Handshakes;
use super::limited::LimitedIdentities;
use crate::identity_budget::IdentityBudget;
use crate::per_identity::PerIdentity;
use ogee_proto::access::{Holder, Role};
use rustix::process::{Resource, getrlimit};
use std::sync::Arc;

/// Maximum number of connections from one identity to one daemon, for each [`Plane`]. A mapped
/// block device uses up to five, so this is enough for 800 devices on a host.
pub const IDENTITY_CONNECTIONS_MAX: usize = 4096;
/// Every identity may open this many connections, however many the others have. It is also the
/// limit for an invitation.
const IDENTITY_CONNECTIONS_MIN: usize = 8;
/// Maximum number of concurrent handshakes. It is high because all clients of a large cluster
/// reconnect at once after a daemon restarts.
const HANDSHAKES_MAX: usize = 4096;
/// Maximum number of connections from all clients together. The limit is lower if the process may
/// not open enough files.
const CONNECTIONS_MAX: usize = 1 << 17;

#[derive(Debug)]
pub(super) struct Quotas {
    pub(super) handshakes: Handshakes,
    pub(super) limited: LimitedIdentities,
    connections_max: usize,
    /// Each client connection holds a clone, so the reference count counts the connections.
    all: Arc<()>,
    identities: PerIdentity<IdentityBudget>,
    tenants: PerIdentity,
}

/// Counts a connection until it is dropped.
#[derive(Debug)]
pub(crate) struct ConnectionPermit {
    budget: Arc<IdentityBudget>,
    _tenant: Arc<()>,
    _all: Arc<()>,
}

impl ConnectionPermit {
    /// The memory budget that this connection shares with the others of its identity.
    pub(crate) fn budget(&self) -> IdentityBudget {
        IdentityBudget::clone(&self.budget)
    }
}

/// The identity or its tenant has all the connections that it may have.
#[derive(Debug)]
pub(super) struct TooManyConnections;

impl Default for Quotas {
    fn default() -> Self {
        let files = getrlimit(Resource::Nofile).current.and_then(|files| files.try_into().ok());
        Self::for_open_files(files.unwrap_or(usize::MAX))
    }
}

impl Quotas {
    /// Derives the limits from the number of files that the process may open. A tunnel or a
    /// connection within the host takes two descriptors, and so may a handshake.
    pub(super) fn for_open_files(files: usize) -> Self {
        Self {
            handshakes: Handshakes::new(HANDSHAKES_MAX.min(files / 8)),
            limited: LimitedIdentities::default(),
            connections_max: CONNECTIONS_MAX.min(files / 4),
            all: Arc::default(),
            identities: PerIdentity::default(),
            tenants: PerIdentity::default(),
        }
    }

    /// Counts a connection. A storage host needs no permit.
    ///
    /// A tenant may have as many connections as are still free, apart from the
    /// `IDENTITY_CONNECTIONS_MIN` that each identity always gets. One tenant therefore takes about
    /// half, and the next about half of the rest (Choudhury and Hahne, "Dynamic queue length
    /// thresholds for shared-memory packet switches", 1998). Each plane is counted separately,
    /// because a client whose probes were refused would report a broken link.
    pub(super) fn admit(
        &self,
        holder: &Holder,
        plane: Plane,
    ) -> Result<Option<ConnectionPermit>, TooManyConnections> {
        let (who, max) = match holder {
            Holder::Member(who) if who.role == Role::Storage => return Ok(None),
            Holder::Member(who) => (who, IDENTITY_CONNECTIONS_MAX),
            Holder::Invited(who) => (who, IDENTITY_CONNECTIONS_MIN),
            Holder::Outsider => return Err(TooManyConnections),
        };
        let free = self.connections_max.saturating_sub(Arc::strong_count(&self.all) - 1);
        let tenant = self.tenants.hold(&format!("{plane:?} {}", who.party()));
        let max = if Arc::strong_count(&tenant) > free { IDENTITY_CONNECTIONS_MIN } else { max };
        let budget = self.identities.hold_within(&format!("{plane:?} {holder:?}"), max);
        let Some(budget) = budget else {
            self.limited.note(&who.to_string());
            return Err(TooManyConnections);
        };
        Ok(Some(ConnectionPermit { budget, _tenant: tenant, _all: self.all.clone() }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TRIES: usize = 2 * IDENTITY_CONNECTIONS_MAX;

    fn take_all(quotas: &Quotas, who: &str, plane: Plane) -> Vec<Option<ConnectionPermit>> {
        let holder = Holder::Member(who.parse().unwrap());
        (0..TRIES).map_while(|_| quotas.admit(&holder, plane).ok()).collect()
    }

    #[test]
    fn an_identity_at_its_limit_still_probes_and_gets_back_what_it_closes() {
        let quotas = Quotas::for_open_files(1 << 20);
        let mut held = take_all(&quotas, "host:a@acme", Plane::Data);
        assert_eq!(held.len(), IDENTITY_CONNECTIONS_MAX);
        assert!(!take_all(&quotas, "host:a@acme", Plane::Relay).is_empty());
        let _stalled_request = held.pop().flatten().unwrap().budget();
        assert_eq!(take_all(&quotas, "host:a@acme", Plane::Data).len(), 1);
    }

    #[test]
    fn a_tenant_with_many_names_leaves_room_for_all_others() {
        let quotas = Quotas::for_open_files(1024);
        let held = ["host:a@acme", "host:b@acme", "host:c@other", "admin:ann", "storage:node"]
            .map(|who| take_all(&quotas, who, Plane::Data));
        assert_eq!(held.map(|all| all.len()), [128, IDENTITY_CONNECTIONS_MIN, 60, 30, TRIES]);
    }
}
