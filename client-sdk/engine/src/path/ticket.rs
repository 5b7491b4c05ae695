//! Presents an attach's ticket to a chunkserver that asks for it, and replaces a ticket that was
//! withdrawn.
//!
//! Invariant: the MDS is asked only after a withdrawal, so new connections work without the MDS.

use crate::attachment::Attachment;
use crate::failure::Result;
use crate::session::Connection;
use ogee_proto::data::{Opcode, Status};
use ogee_proto::mds::GetTicketRequest;

/// Sends the ticket before the chunkserver asks for it, so that large payloads queued after it are
/// not refused and sent twice.
pub(super) fn show_ahead(at: &Attachment, connection: &Connection) {
    let ticket = at.ticket.get();
    if !ticket.is_empty() {
        let extensions = at.ticket.extensions().into_iter().collect();
        drop(connection.link.call(Opcode::Ticket, &ticket, extensions));
    }
}

/// Presents the attach's ticket to a chunkserver, and gets a new ticket from the MDS if the
/// chunkserver rejects it. Fails only if the MDS refuses permanently. `Ok` does not mean that the
/// ticket was accepted: the caller finds that out by retrying its request.
pub(super) async fn show(at: &Attachment, connection: &Connection) -> Result<()> {
    let old = at.ticket.get();
    if !old.is_empty() {
        let extensions = at.ticket.extensions().into_iter().collect();
        let reply = connection.link.call(Opcode::Ticket, &old, extensions);
        let Ok(reply) = reply.await else { return Ok(()) };
        if !matches!(Status::parse(reply.header.status), Status::NoTicket | Status::Forbidden) {
            return Ok(());
        }
    }
    let _one_at_a_time = at.ticket.asking.lock().await;
    if at.ticket.get() != old {
        return Ok(());
    }
    let request = GetTicketRequest { old, layer: at.info.layer.0, of_parent: false };
    match at.cluster.mds.get_ticket(request).await {
        Ok(new) => at.ticket.set(new.ticket),
        Err(error) => at.judge_mds(error)?,
    }
    Ok(())
}
