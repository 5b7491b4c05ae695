//! [`Ticket`]: the MDS's word to chunkservers about what one client may do with one layer.
//!
//! On the wire it is postcard, followed by an HMAC-SHA256. Invariants: a ticket is good only under
//! its holder's certificate, so it is no secret. It never expires, so guests need no MDS. The MDS
//! ends tickets by a *withdrawal*: all that a name got before some revision of the metadata.

use super::Principal;
use crate::data::{Ancestor, LayerHeader, OpenLayerHeader};
use bytes::Bytes;
use ogee_common::id::{AttachEpoch, LayerId, VolumeId, VolumeSeq};
use ring::{digest, hkdf, hmac};
use serde::{Deserialize, Serialize};
use std::ops::RangeInclusive;

/// In a withdrawal, this stands for everybody whose ticket allows a copy-up. It is no valid name.
pub const COPY_UP_HOLDERS: &str = "(copy-up)";

/// Whether a client may fill a lazily restored layer from its backup.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum CopyUpRight {
    /// No backup lies below.
    None,
    /// It may fill this layer.
    Allowed(LayerId),
    /// This layer has become complete. Copy-ups succeed and change nothing.
    Needless(LayerId),
}

/// What a client may ask of chunkservers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ticket {
    /// The cluster's identity.
    pub cluster: [u8; 16],
    /// Who may show it.
    pub holder: Principal,
    /// The revision of the metadata in which the holder had this right.
    pub revision: u64,
    /// The volume from which the right follows.
    pub volume: VolumeId,
    /// The only layer that requests may name.
    pub layer: LayerId,
    /// The only epoch; 0 allows no writes.
    pub epoch: AttachEpoch,
    /// The seqs that requests may carry.
    pub seqs: RangeInclusive<VolumeSeq>,
    /// The only ancestry, nearest first.
    pub ancestry: Vec<(LayerId, VolumeSeq)>,
    /// See [`CopyUpRight`].
    pub copy_up: CopyUpRight,
}

impl Ticket {
    fn names(&self, layer: LayerId, epoch: AttachEpoch, seq: VolumeSeq) -> bool {
        layer == self.layer && epoch == self.epoch && self.seqs.contains(&seq)
    }

    fn is_ancestry(&self, chain: &[Ancestor]) -> bool {
        chain.iter().map(|parent| (parent.layer, parent.seq)).eq(self.ancestry.iter().copied())
    }

    /// For Read and PageMap. A writer sends no ancestry.
    pub fn allows_read(&self, at: &LayerHeader, chain: &[Ancestor]) -> bool {
        self.names(at.layer, at.epoch, at.seq) && (chain.is_empty() || self.is_ancestry(chain))
    }

    /// For Write and Zero.
    pub fn allows_write(&self, at: &LayerHeader) -> bool {
        self.epoch.0 != 0 && self.names(at.layer, at.epoch, at.seq)
    }

    /// For OpenLayer.
    pub fn allows_open(&self, open: &OpenLayerHeader) -> bool {
        self.epoch.0 != 0
            && self.names(open.layer, open.epoch, open.seq)
            && self.is_ancestry(&open.chain)
    }

    /// Whether it has ended. `withdrawn` gives the revision of a name's last withdrawal, or 0.
    pub fn is_withdrawn(&self, withdrawn: impl Fn(&str) -> u64) -> bool {
        let may_copy_up = matches!(self.copy_up, CopyUpRight::Allowed(_));
        self.revision < withdrawn(&self.holder.name)
            || (may_copy_up && self.revision < withdrawn(COPY_UP_HOLDERS))
    }
}

/// The key of a cluster's tickets. Storage hosts derive it from the authority's key.
#[derive(Debug, Clone)]
pub struct TicketKey(hmac::Key);

impl TicketKey {
    pub(super) fn derive(secret: &[u8]) -> Self {
        let extracted = hkdf::Salt::new(hkdf::HKDF_SHA256, &[]).extract(secret);
        let key = extracted.expand(&[b"ogee tickets 1"], hmac::HMAC_SHA256);
        Self(key.expect("one block is not too long").into())
    }

    /// Encodes and authenticates a ticket.
    pub fn seal(&self, ticket: &Ticket) -> Bytes {
        let mut bytes = postcard::to_stdvec(ticket).expect("plain data always encodes");
        let tag = hmac::sign(&self.0, &bytes);
        bytes.extend(tag.as_ref());
        bytes.into()
    }

    /// Decodes a ticket, if this key sealed it for this holder in this cluster.
    pub fn open(&self, sealed: &[u8], holder: &Principal, cluster: [u8; 16]) -> Option<Ticket> {
        let (body, tag) = sealed.split_last_chunk::<{ digest::SHA256_OUTPUT_LEN }>()?;
        hmac::verify(&self.0, body, tag).ok()?;
        let ticket: Ticket = postcard::from_bytes(body).ok()?;
        (ticket.holder == *holder && ticket.cluster == cluster).then_some(ticket)
    }
}
