//! A [`Ticket`] is a capability that the MDS issues. It tells chunkservers what one client may do
//! with one layer.
//!
//! A ticket is encoded with postcard and followed by an HMAC-SHA256. Invariants: it is valid only
//! with its holder's certificate, so it need not be kept secret. It never expires, so guest IO does
//! not depend on the MDS. The MDS revokes tickets with a *withdrawal*, which covers all tickets
//! that a name was given before some revision of the metadata. A withdrawal can be limited to the
//! volumes of one tenant.
//!
//! A ticket allows only epochs and seqs that the MDS has issued, because copysets store the numbers
//! that clients send. A [`TicketExtension`] adds later seqs and sizes.

use super::Principal;
use crate::data::{Ancestor, LayerHeader, OpenLayerHeader};
use bytes::{Buf, Bytes};
use ogee_common::id::{AttachEpoch, ChunkIndex, LayerId, VolumeId, VolumeSeq};
use ogee_common::limits::CHUNK_BYTES;
use ring::{digest, hkdf, hmac};
use serde::{Deserialize, Serialize};
use std::ops::RangeInclusive;

/// Whether a client may fill a lazily restored layer from its backup.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum CopyUpRight {
    /// The layer has no backing backup.
    None,
    /// It may fill this layer. A copyset ignores that once it has marked the layer as filled.
    Allowed(LayerId),
    /// This layer already has all of its backup's data. Copy-ups succeed and change nothing.
    Needless(LayerId),
}

/// What a client may ask of chunkservers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ticket {
    /// The cluster's identity.
    pub cluster: [u8; 16],
    /// The principal that may present the ticket; `None` without TLS.
    pub holder: Option<Principal>,
    /// The revision of the metadata in which the holder had this right.
    pub revision: u64,
    /// The volume to which the holder was given access.
    pub volume: VolumeId,
    /// That volume's tenant at that revision.
    pub tenant: Option<String>,
    /// The only layer that requests may name.
    pub layer: LayerId,
    /// The only attach epoch that requests may carry; 0 allows no writes. [`AttachEpoch::LAST`] is
    /// for closing a former head layer.
    pub epoch: AttachEpoch,
    /// The seqs that requests may carry.
    pub seqs: RangeInclusive<VolumeSeq>,
    /// The volume's size in bytes. Nothing may be written at or beyond this offset.
    pub size_bytes: u64,
    /// The only ancestry that requests may name, nearest first.
    pub ancestry: Vec<(LayerId, VolumeSeq)>,
    /// See [`CopyUpRight`].
    pub copy_up: CopyUpRight,
}

/// Proves that a layer has reached a seq and a size. It is valid for every writer of that layer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TicketExtension {
    /// The layer.
    pub layer: LayerId,
    /// The MDS has given out this seq.
    pub seq: VolumeSeq,
    /// The volume has at least this size.
    pub size_bytes: u64,
}

/// The fields of a [`TicketExtension`], little-endian, and an HMAC-SHA256.
pub type SealedExtension = [u8; EXTENSION_FIELD_BYTES + digest::SHA256_OUTPUT_LEN];
const EXTENSION_FIELD_BYTES: usize = 24;

impl TicketExtension {
    /// Reads the fields without verifying the HMAC.
    pub fn peek(sealed: &SealedExtension) -> Self {
        let mut fields = &sealed[..];
        Self {
            layer: LayerId(fields.get_u64_le()),
            seq: VolumeSeq(fields.get_u64_le()),
            size_bytes: fields.get_u64_le(),
        }
    }
}

impl Ticket {
    /// Lets a writer use the seq and the size of an extension for its layer.
    pub fn extend(&mut self, by: TicketExtension) {
        if self.epoch.0 != 0 && self.epoch != AttachEpoch::LAST && by.layer == self.layer {
            self.seqs = *self.seqs.start()..=by.seq.max(*self.seqs.end());
            self.size_bytes = self.size_bytes.max(by.size_bytes);
        }
    }

    /// Whether the byte at offset `byte` of `chunk` is within the volume's size.
    pub fn reaches(&self, chunk: ChunkIndex, byte: u32) -> bool {
        u64::from(chunk.0) * u64::from(CHUNK_BYTES) + u64::from(byte) < self.size_bytes
    }

    fn names(&self, layer: LayerId, epoch: AttachEpoch, seq: VolumeSeq) -> bool {
        layer == self.layer && epoch == self.epoch && self.seqs.contains(&seq)
    }

    fn is_ancestry(&self, chain: &[Ancestor]) -> bool {
        chain.iter().map(|parent| (parent.layer, parent.seq)).eq(self.ancestry.iter().copied())
    }

    /// Whether the ticket allows this Read, PageMap or ChunkList request. `chain` must be the
    /// ticket's ancestry, or empty as a writer sends it.
    pub fn allows_read(&self, at: &LayerHeader, chain: &[Ancestor]) -> bool {
        self.names(at.layer, at.epoch, at.seq) && (chain.is_empty() || self.is_ancestry(chain))
    }

    /// Whether the ticket allows this Write or Zero request.
    pub fn allows_write(&self, at: &LayerHeader) -> bool {
        self.epoch.0 != 0
            && self.names(at.layer, at.epoch, at.seq)
            && self.reaches(at.chunk, at.offset + at.len - 1)
    }

    /// Whether the ticket allows this OpenLayer request.
    pub fn allows_open(&self, open: &OpenLayerHeader) -> bool {
        self.epoch.0 != 0
            && self.names(open.layer, open.epoch, open.seq)
            && self.is_ancestry(&open.chain)
    }

    /// Whether the ticket has been revoked. `withdrawn(name, tenant)` returns the revision of the
    /// last withdrawal for that name, or 0 if there is none. With a tenant it looks up the
    /// withdrawal for that tenant's volumes, and with `None` the one for all volumes.
    pub fn is_withdrawn(&self, withdrawn: impl Fn(&str, Option<&str>) -> u64) -> bool {
        let Some(holder) = &self.holder else { return false };
        let is_void = |tenant| self.revision < withdrawn(&holder.name, tenant);
        is_void(None) || self.tenant.as_deref().is_some_and(|tenant| is_void(Some(tenant)))
    }
}

/// The key of a cluster's tickets. Storage hosts derive it from the authority's key.
#[derive(Debug, Clone)]
pub struct TicketKey(hmac::Key);

impl TicketKey {
    /// The key of a cluster without TLS, which is no secret. Tickets then stop a client's mistakes,
    /// but no attacker.
    pub fn without_tls() -> Self {
        Self::derive(&[])
    }

    pub(super) fn derive(secret: &[u8]) -> Self {
        let extracted = hkdf::Salt::new(hkdf::HKDF_SHA256, &[]).extract(secret);
        let key = extracted.expand(&[b"ogee tickets 1"], hmac::HMAC_SHA256);
        Self(key.expect("one block is not too long").into())
    }

    /// A key for another purpose, which reveals nothing about this one.
    pub fn subkey(&self, purpose: &str) -> [u8; 32] {
        // No ticket or extension begins with this text, so a subkey never equals one of their tags.
        let tag = hmac::sign(&self.0, format!("ogee subkey for {purpose}").as_bytes());
        tag.as_ref().try_into().expect("SHA-256 has 32 bytes")
    }

    /// Encodes and authenticates a ticket.
    pub fn seal(&self, ticket: &Ticket) -> Bytes {
        let mut bytes = postcard::to_stdvec(ticket).expect("plain data always encodes");
        let tag = hmac::sign(&self.0, &bytes);
        bytes.extend(tag.as_ref());
        bytes.into()
    }

    /// Decodes a ticket, if this key sealed it for this holder in this cluster.
    pub fn open(
        &self,
        sealed: &[u8],
        holder: Option<&Principal>,
        cluster: [u8; 16],
    ) -> Option<Ticket> {
        let (body, tag) = sealed.split_last_chunk::<{ digest::SHA256_OUTPUT_LEN }>()?;
        hmac::verify(&self.0, body, tag).ok()?;
        let ticket: Ticket = postcard::from_bytes(body).ok()?;
        (ticket.holder.as_ref() == holder && ticket.cluster == cluster).then_some(ticket)
    }

    /// Encodes and authenticates an extension.
    pub fn seal_extension(&self, extension: TicketExtension, cluster: [u8; 16]) -> SealedExtension {
        let TicketExtension { layer, seq, size_bytes } = extension;
        let mut sealed = [layer.0, seq.0, size_bytes].map(u64::to_le_bytes).concat();
        let tag = hmac::sign(&self.0, &extension_text(&sealed, cluster));
        sealed.extend(tag.as_ref());
        sealed.try_into().expect("three fields and a tag")
    }

    /// Decodes an extension, if this key sealed it in this cluster.
    pub fn open_extension(
        &self,
        sealed: &SealedExtension,
        cluster: [u8; 16],
    ) -> Option<TicketExtension> {
        let (fields, tag) = sealed.split_at(EXTENSION_FIELD_BYTES);
        hmac::verify(&self.0, &extension_text(fields, cluster), tag).ok()?;
        Some(TicketExtension::peek(sealed))
    }
}

/// The bytes that an extension's HMAC covers. They can never be mistaken for a ticket, because a
/// ticket begins with the cluster's id.
fn extension_text(fields: &[u8], cluster: [u8; 16]) -> Vec<u8> {
    [&b"ticket extension"[..], &cluster, fields].concat()
}
