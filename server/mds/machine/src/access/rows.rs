//! The rows of members, tenants, invitations and peers. `docs/internals/formats/mds.md` has their
//! byte formats.

use crate::volumes::rows::VolumeRow;
use ogee_common::size::ByteLen;
use ogee_proto::access::{
    INVITATION_LIFE, PEER_ADDRESSES_MAX, PeerKey, PeerPublicKey, PeerToken, Principal,
};
use ogee_proto::mds::Quota;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeAccessRow {
    /// The hosts to which the volume is assigned: host names, and `group:NAME` for groups.
    pub hosts: BTreeSet<String>,
    /// The name of the member that last got a ticket to write the volume.
    pub writer: Option<String>,
    /// The tenant in that member's certificate.
    pub writer_tenant: Option<String>,
}

impl VolumeAccessRow {
    /// The host that has the volume attached, and the destination of its migration.
    pub(crate) fn users<'a>(&'a self, volume: &'a VolumeRow) -> impl Iterator<Item = &'a String> {
        let writer = self.writer.iter().filter(|_| volume.attached.is_some());
        writer.chain(volume.migration.iter().flat_map(|record| &record.host))
    }
}

/// Marks a snapshot that every tenant may read and clone.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SharedRow;

/// The last certificate that the MDS issued to a principal. The row's key is the principal as text.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberRow {
    pub issued_unix_s: u64,
    pub expires_unix_s: u64,
}

/// An invitation that has been used. The row's key is the invitation's id.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UsedInvitationRow {
    /// The public key of the member that used it. That member may repeat its request.
    pub public_key: Vec<u8>,
    pub used_unix_ms: u64,
}

/// Revokes the tickets that were issued to a name before `revision`. The row's key is the name, or
/// `NAME/TENANT` to revoke only the tickets for that tenant's volumes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct WithdrawalRow {
    pub revision: u64,
    /// Whether the name's certificates and tokens are revoked too.
    pub revoked: bool,
}

/// The groups of the host whose name is the key. Never empty.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostGroupsRow(pub BTreeSet<String>);

pub(crate) const LIFE_MS: u64 = INVITATION_LIFE.as_secs() * 1000;

/// An invitation that was not used yet, by its id. It may have expired.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct InvitationRow {
    pub principal: Principal,
    /// The name of the admin who made it.
    pub by: String,
    /// The groups to which the invited host belongs from the time of the invitation, so that
    /// volumes can be assigned to those groups before it joins.
    pub groups: Vec<String>,
    pub expires_unix_ms: u64,
}

/// The admins whose invitations a principal has used. The row's key is the principal as text.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct InvitersRow(pub BTreeSet<String>);

/// The expiry time of an invitation that is created now.
pub const fn expiry_unix_ms(now_unix_ms: u64) -> u64 {
    now_unix_ms.saturating_add(LIFE_MS)
}

/// A peer changes its addresses at most this often, so that it cannot flood the log.
pub(crate) const ADDRESS_CHANGE_MS: u64 = 10_000;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerRow {
    pub name: String,
    /// The cluster id that the peer claims. `None` until it is paired for the first time.
    pub cluster: Option<[u8; 16]>,
    /// The addresses that the peer has announced, newest first. Old ones are kept, because a dead
    /// host may return.
    pub told_addresses: Vec<String>,
    pub told_unix_ms: u64,
    /// Addresses that our admin has set. If there are any, no others are used.
    pub fixed_addresses: Vec<String>,
    /// The addresses that we announce to the peer. If empty, we announce those of our snapclones.
    pub advertised: Vec<String>,
    pub paired_unix_ms: u64,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerKeysRow {
    pub current: Option<Pairing>,
    pub next: Option<OpenPairing>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pairing {
    pub own: PeerKey,
    pub theirs: PeerPublicKey,
    /// The key with which the peer authenticated when it sent us `theirs`. It does so again if our
    /// reply is lost.
    pub introduced_by: PeerPublicKey,
}

/// A pairing whose token is not used yet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenPairing {
    pub own: PeerKey,
    pub token: PeerToken,
    /// Whether this cluster has made the token.
    pub is_invitation: bool,
    /// The name of the admin who opened the pairing. Revoking that name invalidates the token.
    pub by: Option<String>,
    pub made_unix_ms: u64,
}

impl OpenPairing {
    /// The key with which the other end must authenticate.
    pub fn expected_key(&self) -> PeerPublicKey {
        if self.is_invitation { self.token.key.public() } else { self.token.server }
    }

    pub const fn expires_unix_ms(&self) -> u64 {
        expiry_unix_ms(self.made_unix_ms)
    }
}

/// Changes of a peer's addresses. A field that is `None` stays unchanged.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddressChanges {
    pub fixed: Option<Vec<String>>,
    pub advertised: Option<Vec<String>>,
}

impl PeerRow {
    pub(super) fn with(self, changes: &AddressChanges) -> Self {
        Self {
            fixed_addresses: changes.fixed.clone().unwrap_or(self.fixed_addresses),
            advertised: changes.advertised.clone().unwrap_or(self.advertised),
            ..self
        }
    }

    pub(super) fn learn(&mut self, addresses: &[String], now_unix_ms: u64) {
        self.told_addresses.retain(|old| !addresses.contains(old));
        self.told_addresses.splice(..0, addresses.iter().cloned());
        self.told_addresses.truncate(PEER_ADDRESSES_MAX);
        self.told_unix_ms = now_unix_ms;
    }

    /// Where to connect, for the current keys or for an open pairing.
    pub fn addresses<'a>(&'a self, open: Option<&'a OpenPairing>) -> &'a [String] {
        match open {
            _ if !self.fixed_addresses.is_empty() => &self.fixed_addresses,
            Some(open) if !open.is_invitation => &open.token.addresses,
            _ => &self.told_addresses,
        }
    }
}

/// Folders, and items in the trash, that a tenant may have beyond its quota of volumes. They store
/// nothing, but they cost the MDS memory and time.
pub(crate) const SPARE_ROWS: u64 = 10_000;

/// What counts against a quota.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TenantUsage {
    /// The sum of the volumes' sizes.
    pub bytes: u64,
    pub volumes: u64,
    pub snapshots: u64,
    pub folders: u64,
}

/// A tenant's part of the trash, as the leader last measured it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrashUsage {
    /// The stored bytes, counting one replica.
    pub bytes: u64,
    pub items: u64,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TenantRow {
    pub quota: Quota,
    pub used: TenantUsage,
    pub trash: TrashUsage,
}

impl TenantRow {
    pub(super) fn rows_max(&self) -> Option<u64> {
        self.quota.volumes.map(|volumes| volumes.saturating_add(SPARE_ROWS))
    }

    /// If the tenant's trash exceeds its allowance, describes by how much.
    pub(crate) fn trash_excess(&self) -> Option<String> {
        let TrashUsage { bytes, items } = self.trash;
        if let Some(most) = self.quota.trash_bytes.or(self.quota.bytes).filter(|n| bytes > *n) {
            return Some(format!(
                "{} in the trash, and may have {}",
                ByteLen(bytes),
                ByteLen(most)
            ));
        }
        let most = self.rows_max()?.saturating_add(self.quota.snapshots.unwrap_or(0));
        (items > most).then(|| format!("{items} items in the trash, and may have {most}"))
    }
}

/// Records that a tenant with this name was removed. Its backups and tasks outlive it, and a later
/// tenant of the same name must not get access to them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct FormerTenantRow {
    pub removed_unix_ms: u64,
}
