//! The owner of a volume, and the live migration of its guest.

use crate::error::Context;
use crate::{Client, Error, ErrorKind, Result, Selector, VolumeInfo};
use ogee_proto::mds as m;
use serde::{Deserialize, Serialize};
use std::fmt;

const KINDS: [(m::OwnerKind, &str); 3] =
    [(m::OwnerKind::Vm, "vm"), (m::OwnerKind::Claim, "claim"), (m::OwnerKind::Mapping, "mapping")];

/// The owner of a volume. No other owner can attach that volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct Owner {
    /// `vm`, `claim` or `mapping`. A mapping owns a volume only while it has it attached.
    pub kind: String,
    /// What identifies it for life, such as a libvirt domain's UUID in lower case.
    pub id: String,
    /// What people call it.
    pub name: String,
}

impl Owner {
    /// A virtual machine.
    pub fn vm(id: &str, name: &str) -> Self {
        Self { kind: "vm".to_owned(), id: id.to_owned(), name: name.to_owned() }
    }

    /// A claim of a container orchestrator.
    pub fn claim(id: &str, name: &str) -> Self {
        Self { kind: "claim".to_owned(), id: id.to_owned(), name: name.to_owned() }
    }

    /// Whether it is a claim.
    pub fn is_claim(&self) -> bool {
        self.kind == "claim"
    }

    pub(crate) fn of(owner: m::Owner) -> Self {
        let kind = KINDS.iter().find(|(kind, _)| *kind == owner.kind());
        let kind = kind.map_or("unknown", |(_, word)| word).to_owned();
        Self { kind, id: owner.id, name: owner.name }
    }

    fn message(&self) -> Result<m::Owner> {
        let invalid = || Error::new(ErrorKind::InvalidArgument, "an owner's kind is vm or claim");
        let (kind, _) =
            KINDS.into_iter().find(|(_, word)| *word == self.kind).ok_or_else(invalid)?;
        // Use lower case like the host daemon, or the VM would be refused its own disk.
        let id =
            if kind == m::OwnerKind::Vm { self.id.to_ascii_lowercase() } else { self.id.clone() };
        Ok(m::Owner { kind: kind.into(), id, name: self.name.clone() })
    }
}

impl fmt::Display for Owner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.message().ok().and_then(|owner| owner.parsed()) {
            Some(owner) => owner.fmt(f),
            None => self.name.fmt(f),
        }
    }
}

/// A live migration in progress. Meanwhile nobody else attaches, deletes or rolls back the volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, utoipa::ToSchema)]
#[non_exhaustive]
pub struct Migration {
    /// The destination's host, program and process id.
    pub to: String,
    /// For diagnosis: the source's attach epoch when the migration began.
    pub from_epoch: u64,
}

#[ogee_sdk_macros::calls("volumes")]
impl Client {
    /// The cluster's identity: 32 hexadecimal digits. Its disk ids begin with the first 16.
    #[call]
    pub async fn cluster_id(&self) -> Result<String> {
        let status = self.mds()?.cluster_status().await.context("get the cluster's identity")?;
        Ok(format!("{:x}", status.cluster))
    }

    /// Gives a volume another owner. With `None`, the next VM or claim that attaches it gets it.
    ///
    /// # Errors
    /// [`ErrorKind::Attached`] while it is attached or migrating.
    #[call(post = "/v1/volumes/{volume}/hand-over")]
    pub async fn hand_over(
        &self,
        volume: impl Into<Selector>,
        #[call(required)] to: Option<&Owner>,
    ) -> Result<VolumeInfo> {
        self.set_owner(volume.into().volume()?, to, false).await
    }

    /// Like [`Client::hand_over`], but fails with [`ErrorKind::InUse`] if it has another owner.
    #[call]
    pub async fn ensure_owner(
        &self,
        volume: impl Into<Selector>,
        owner: &Owner,
    ) -> Result<VolumeInfo> {
        self.set_owner(volume.into().volume()?, Some(owner), true).await
    }

    async fn set_owner(
        &self,
        path: String,
        to: Option<&Owner>,
        only_if_free: bool,
    ) -> Result<VolumeInfo> {
        let action = format!("hand over volume {path}");
        let to = to.map(Owner::message).transpose()?;
        let request = m::HandOverVolumeRequest { path, to, only_if_free };
        self.mds()?.hand_over_volume(request).await.context(action).map(VolumeInfo::of)
    }
}
