//! The names of a Kubernetes cluster: `csi_prod` is its controller, and `csi_prod_n1` its node
//! `n1`. `docs/adr/0055-kubernetes-by-one-secret.md` has the design.
//!
//! Invariant: neither part has an underscore. So a node's name belongs to exactly one controller,
//! and is never that of a controller.

use super::{Principal, Role, Scope};

/// The prefix of the certificate names of CSI controllers and their nodes. The MDS invites nobody
/// else under such a name.
pub const CSI_PREFIX: &str = "csi_";

fn is_part(text: &str) -> bool {
    !text.is_empty() && !text.contains('_')
}

impl Principal {
    /// Whether this is a controller, which may enroll nodes.
    pub fn enrolls_nodes(&self) -> bool {
        self.role == Role::Operator
            && self.tenant().is_some()
            && self.name.strip_prefix(CSI_PREFIX).is_some_and(is_part)
    }

    /// The principal that this CSI controller's Kubernetes node `node` gets. `None` if `self` is
    /// not a controller, or if the name is invalid.
    pub fn node(&self, node: &str) -> Option<Self> {
        let host = Self::new(Role::Host, &format!("{}_{node}", self.name), Scope::Assigned);
        host.ok().filter(|_| self.enrolls_nodes() && is_part(node))
    }

    /// For an enrolled node: the name of its controller, and its own name in Kubernetes.
    pub fn enrollment(&self) -> Option<(&str, &str)> {
        let parts = self.name.rsplit_once('_').filter(|_| self.scope == Scope::Assigned);
        parts.filter(|(controller, _)| controller.starts_with(CSI_PREFIX))
    }
}
