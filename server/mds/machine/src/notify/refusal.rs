//! Why a command about a notification target was refused.

use ogee_proto::MdsErrorKind;
use serde::{Deserialize, Serialize};

pub const TARGETS_MAX: usize = 16;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum NotifyRefusal {
    #[error("there is no notification target {0}; see: ogee cluster notify ls")]
    NoSuchTarget(String),
    #[error("the target exists already; to replace it, first run: ogee cluster notify rm {0}")]
    NameTaken(String),
    #[error(
        "a cluster can have at most {TARGETS_MAX} notification targets; see: ogee cluster notify ls"
    )]
    TooMany,
}

impl NotifyRefusal {
    pub const fn kind(&self) -> MdsErrorKind {
        match self {
            Self::NoSuchTarget(_) => MdsErrorKind::NotFound,
            Self::NameTaken(_) => MdsErrorKind::AlreadyExists,
            Self::TooMany => MdsErrorKind::Limit,
        }
    }
}
