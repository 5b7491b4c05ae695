//! Issues the tickets that clients show to chunkservers.
//!
//! Invariant: a ticket's right and its revision come from a single read of the metadata. A
//! withdrawal therefore either comes first and prevents the ticket, or has a later revision and
//! invalidates it.

use super::scope::is_shared;
use crate::call::caller::Caller;
use crate::call::error::Result;
use crate::core::Core;
use bytes::Bytes;
use ogee_common::id::{AttachEpoch, LayerId, VolumeSeq};
use ogee_mds_machine::access::{tenants, withdrawals};
use ogee_mds_machine::cluster::rows::ClusterRow;
use ogee_mds_machine::layers::rows::LayerRow;
use ogee_mds_machine::outcome::Grant;
use ogee_mds_machine::refusal::CommandRefusal;
use ogee_mds_machine::volumes::backups;
use ogee_mds_machine::volumes::rows::{BackupRow, VolumeRow};
use ogee_mds_machine::{access, layers};
use ogee_proto::access::{CopyUpRight, Ticket};
use ogee_proto::data::LIVE_READ_SEQ;
use ogee_proto::mds;
use std::sync::Arc;

/// Issues and renews tickets.
pub(crate) struct Tickets {
    pub(crate) core: Arc<Core>,
}

impl Tickets {
    /// The current caller's ticket for a grant.
    pub(crate) fn ticket_for(&self, grant: &Grant) -> Result<Bytes> {
        let holder = Caller::current().peer.member().cloned();
        self.seal(Ticket {
            cluster: grant.cluster,
            holder,
            revision: 0,
            tenant: None,
            volume: grant.volume.id,
            layer: grant.layer,
            epoch: grant.epoch,
            seqs: match (grant.snapshot.is_some(), grant.epoch.0) {
                (false, 0) => LIVE_READ_SEQ..=LIVE_READ_SEQ,
                _ => grant.seq..=grant.seq,
            },
            size_bytes: grant.size_bytes,
            ancestry: grant.ancestry.clone(),
            copy_up: grant
                .backup
                .as_ref()
                .map_or(CopyUpRight::None, |(layer, _)| CopyUpRight::Allowed(*layer)),
        })
    }

    /// Turns the caller's ticket for a head that a pool move has replaced into one that closes that
    /// head, and stores nothing. `None` unless `old` is from the attach that `grant` continues.
    pub(crate) fn closing_ticket(&self, old: &[u8], grant: &Grant) -> Result<Option<Bytes>> {
        let holder = Caller::current().peer.member().cloned();
        let old = self.core.ticket_key()?.open(old, holder.as_ref(), grant.cluster).filter(|old| {
            old.volume == grant.volume.id
                && old.layer != grant.layer
                && grant.epoch.continues(old.epoch)
        });
        let closing = old.map(|old| Ticket {
            epoch: AttachEpoch::LAST,
            seqs: VolumeSeq(1)..=VolumeSeq(1),
            size_bytes: 0,
            copy_up: CopyUpRight::None,
            ..old
        });
        closing.map(|ticket| self.seal(ticket)).transpose()
    }

    /// Seals a ticket with the present revision, if its holder has that right now.
    fn seal(&self, mut ticket: Ticket) -> Result<Bytes> {
        self.core.read(|tx| {
            let is_reader = ticket.epoch.0 == 0;
            let reads_shared = is_reader && is_shared(tx, ticket.layer, *ticket.seqs.start())?;
            if let Some(holder) = &ticket.holder
                && !reads_shared
                && !access::reaches(tx, holder, ticket.volume)?
            {
                return Err(access::out_of_scope(holder, None).into());
            }
            if let CopyUpRight::Allowed(layer) = ticket.copy_up
                && !tx.has::<BackupRow>(&layer)?
            {
                ticket.copy_up = CopyUpRight::Needless(layer);
            }
            let volume = tx.get::<VolumeRow>(&ticket.volume)?;
            ticket.tenant = volume.map(|row| tenants::of(tx, &row)).transpose()?.flatten();
            ticket.revision = withdrawals::revision(tx)?;
            Ok(())
        })?;
        Ok(self.core.ticket_key()?.seal(&ticket))
    }

    pub(crate) async fn get_ticket(&self, r: mds::GetTicketRequest) -> Result<mds::SealedTicket> {
        self.core.lead_for_guest().await?;
        let holder = Caller::current().peer.member().cloned();
        let cluster = self.core.row::<ClusterRow>(&())?.ok_or(CommandRefusal::NotFormed)?.cluster;
        let ticket = if r.old.is_empty() && holder.as_ref().is_none_or(|who| who.role.is_trusted())
        {
            let layer = LayerId(r.layer);
            let row: LayerRow = self.core.row(&layer)?.ok_or(CommandRefusal::NoSuchLayer(layer))?;
            let own = Ticket {
                cluster,
                holder,
                revision: 0,
                tenant: None,
                volume: row.volume,
                layer,
                epoch: AttachEpoch(0),
                // A hydrator needs only the layer's base version and the seq of its first writes.
                // See `ogee_client::BackupLayer`.
                seqs: VolumeSeq(0)..=VolumeSeq(1),
                size_bytes: self
                    .core
                    .row::<BackupRow>(&layer)?
                    .map_or(0, |backup| backup.size_bytes),
                ancestry: vec![],
                copy_up: CopyUpRight::Allowed(layer),
            };
            if r.of_parent {
                return self.ticket_for_parent(own);
            }
            own
        } else {
            let old = self.core.ticket_key()?.open(&r.old, holder.as_ref(), cluster);
            old.ok_or_else(|| {
                CommandRefusal::denied(&Caller::current().peer, "did not get this ticket here")
            })?
        };
        Ok(mds::SealedTicket { ticket: self.seal(ticket)?, ancestry: vec![] })
    }

    /// Lets a hydrator read the parent of its layer. Fails with `InUse` while that parent depends
    /// on a backup, because the copysets then do not have its content.
    fn ticket_for_parent(&self, own: Ticket) -> Result<mds::SealedTicket> {
        let chain = self.core.read(|tx| {
            let row: LayerRow =
                tx.get(&own.layer)?.ok_or(CommandRefusal::NoSuchLayer(own.layer))?;
            if let Some(parent) = row.parent {
                backups::refuse_hydrating(tx, parent.layer)?;
            }
            layers::ancestry(tx, &row)
        })?;
        let Some((parent, older)) = chain.split_first() else { return Ok(Default::default()) };
        let ticket = self.seal(Ticket {
            layer: parent.layer,
            seqs: parent.seq..=parent.seq,
            ancestry: older.iter().map(|p| (p.layer, p.seq)).collect(),
            copy_up: CopyUpRight::None,
            ..own
        })?;
        let ancestry = chain.iter().map(|p| mds::Ancestor { layer: p.layer.0, seq: p.seq.0 });
        Ok(mds::SealedTicket { ticket, ancestry: ancestry.collect() })
    }
}
