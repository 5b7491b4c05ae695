//! Why a command about mirrors was refused.

use ogee_common::limits::SNAPSHOT_GROUP_VOLUMES_MAX;
use ogee_common::owner::DiskId;
use ogee_proto::MdsErrorKind;
use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum MirrorRefusal {
    #[error("the mirror has changed meanwhile; try again")]
    Changed,
    #[error("another worker has taken over, or a volume of this sync has changed")]
    Fenced,
    #[error(
        "a policy's peer cannot be changed; remove the policy, or first stop its mirrors with \
         --mirror-to off"
    )]
    PolicyChangesPeer,
    #[error("there are at most {max} {what}")]
    TooMany { what: String, max: u32 },
    #[error(
        "policy {name} mirrors to it; first run: ogee policy rm {name}, or to keep its snapshots and \
         backups: ogee policy set {name} --mirror-to off"
    )]
    PeerHasPolicy { name: String },
    #[error("{path} is mirrored with it; see: ogee mirror status, ogee mirror stop --help")]
    PeerHasMirror { path: String },
    #[error(
        "{path} is a secondary, and follows the other site; use a clone of it, or see promote and \
         stop in: ogee mirror --help"
    )]
    IsSecondary { path: String },
    #[error("{path} is demoted, and so read-only; see: ogee mirror status {path}")]
    IsDemoted { path: String },
    #[error("{path} is primary here; stop its guest, then: ogee mirror demote {path}")]
    IsPrimary { path: String },
    #[error("{path} is not a secondary; run this command at the other site")]
    NotSecondary { path: String },
    #[error("{path} is a secondary without a whole sync yet; see: ogee mirror status {path}")]
    NoSync { path: String },
    #[error("no mirrored volume matches {what}; see: ogee mirror status")]
    NotMirrored { what: String },
    #[error(
        "policy {policy} mirrors {path}; change that policy, or remove it: ogee policy rm {policy}"
    )]
    IsSelected { path: String, policy: String },
    #[error(
        "the other site may still mirror {path}, and would send it again; change its policy \
         there, or add --force"
    )]
    NotEnded { path: String },
    #[error("{path} is in use by {by}; stop that first, or add --force to take it away")]
    InUse { path: String, by: String },
    #[error(
        "a salvage or a recovery may have damaged the last sync of {path}; wait for the next \
         sync, or add --accept-damage"
    )]
    Damaged { path: String },
    #[error(
        "{path} {why}; if you are sure that its guest is not running at either site, add --force \
         to promote it with the data that it has now"
    )]
    NotHandedOver { path: String, why: String },
    #[error("{path} cannot be mirrored now: {why}")]
    Blocked { path: String, why: String },
    #[error(
        "more than {SNAPSHOT_GROUP_VOLUMES_MAX} volumes share one consistency point; select fewer"
    )]
    GroupTooLarge,
    #[error("the peer may not read this; it is not selected, or its sync is over")]
    NotOffered,
    #[error(
        "{path} is still primary at {peer}; stop its guest, and run there: ogee mirror demote \
         disk:{disk}"
    )]
    StillPrimary { path: String, peer: String, disk: DiskId },
    #[error("{path} exists already; add --name NAME, or see: ogee mirror end-rehearsal --help")]
    RehearsalTaken { path: String },
    #[error(
        "{path} is a clone of {parent}, which the peer may not read; add --volume {parent} to \
         mirror that too, or --flatten-clones to send full copies"
    )]
    ParentNotSelected { path: String, parent: String },
    #[error("{path} cannot be verified now: {why}")]
    NotVerifiable { path: String, why: String },
    #[error(
        "{path} was promoted here and is still mirrored with {peer}, and a volume has only one \
         mirror; leave it out, or if {peer} is permanently lost, first run: ogee mirror stop \
         --peer {peer}"
    )]
    HasOtherPeer { path: String, peer: String },
}

impl MirrorRefusal {
    pub const fn kind(&self) -> MdsErrorKind {
        match self {
            Self::Changed => MdsErrorKind::Unavailable,
            Self::Fenced => MdsErrorKind::Fenced,
            Self::NotMirrored { .. } => MdsErrorKind::NotFound,
            Self::RehearsalTaken { .. } => MdsErrorKind::AlreadyExists,
            Self::PolicyChangesPeer | Self::ParentNotSelected { .. } => {
                MdsErrorKind::InvalidArgument
            }
            Self::TooMany { .. } | Self::GroupTooLarge => MdsErrorKind::Limit,
            Self::InUse { .. } => MdsErrorKind::Attached,
            Self::NotOffered => MdsErrorKind::Denied,
            Self::PeerHasPolicy { .. }
            | Self::PeerHasMirror { .. }
            | Self::IsSecondary { .. }
            | Self::IsDemoted { .. }
            | Self::IsPrimary { .. }
            | Self::NotSecondary { .. }
            | Self::StillPrimary { .. }
            | Self::NoSync { .. }
            | Self::IsSelected { .. }
            | Self::NotEnded { .. }
            | Self::Damaged { .. }
            | Self::NotHandedOver { .. }
            | Self::HasOtherPeer { .. }
            | Self::NotVerifiable { .. }
            | Self::Blocked { .. } => MdsErrorKind::InUse,
        }
    }

    pub fn blocked(path: &str, why: impl Into<String>) -> Self {
        Self::Blocked { path: path.to_owned(), why: why.into() }
    }
}
