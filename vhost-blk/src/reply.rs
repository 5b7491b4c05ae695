//! The reply to a request, prepared first and written to guest memory later.
//!
//! Invariant: the queue loop calls [`FinishedRequest::write_reply`] only after it has checked that
//! it may still write the ring.

use crate::dirty_log::QueueLog;
use crate::guest_buffer::ReplyArea;
use crate::request::{ID_BYTES, Status};
use ogee_client::ReadData;
use std::sync::Arc;
use vm_memory::GuestMemoryMmap;

/// The data of a successful reply.
#[derive(Debug)]
pub(crate) enum ReplyData {
    None,
    Read(ReadData),
    Id([u8; ID_BYTES]),
}

/// A completed request whose reply is not written yet.
#[derive(Debug)]
pub(crate) struct FinishedRequest {
    /// Head of the chain, to be put into the used ring.
    pub(crate) head: u16,
    /// Payload bytes to return to the queue's budget.
    pub(crate) payload_bytes: usize,
    /// Writes have a budget of their own.
    pub(crate) is_write: bool,
    pub(crate) reply: ReplyArea,
    pub(crate) status: Status,
    pub(crate) data: ReplyData,
    pub(crate) memory: Arc<GuestMemoryMmap>,
}

impl FinishedRequest {
    /// A chain that is rejected without a device call.
    pub(crate) fn refused(
        head: u16,
        memory: Arc<GuestMemoryMmap>,
        reply: ReplyArea,
        status: Status,
    ) -> Self {
        Self {
            head,
            payload_bytes: 0,
            is_write: false,
            reply,
            status,
            data: ReplyData::None,
            memory,
        }
    }

    /// Writes data and status into guest memory, and marks the pages in the dirty log if there is
    /// one. Returns the length to report in the used ring (virtio 1.2, 2.7.8.2). Returns `None` if
    /// the status could not be written; the chain must then stay out of the used ring.
    pub(crate) fn write_reply(&self, log: Option<&QueueLog>) -> Option<u32> {
        let Self { reply, status, data, .. } = self;
        let memory = self.memory.as_ref();
        let (written, data_bytes) = match data {
            ReplyData::None => (Ok(()), 0),
            ReplyData::Read(data) => (reply.write_data(memory, data), reply.data.len()),
            ReplyData::Id(id) => {
                (reply.write_bytes(memory, id), reply.data.len().min(ID_BYTES as u64))
            }
        };
        let status = if written.is_ok() { *status } else { Status::IoError };
        let answered = reply.write_status(memory, status.byte());
        if let Some(QueueLog { log, .. }) = log {
            // Mark the pages even on failure: the write may have been partial.
            reply.data.first(data_bytes).for_each(|(at, len)| log.mark(at, len));
            log.mark(reply.status, 1);
        }
        answered.ok().map(|()| u32::try_from(data_bytes + 1).unwrap_or(u32::MAX))
    }
}

/// Truncates or NUL-pads the serial to 20 bytes (virtio 1.2, 5.2.6: no terminator is needed at full
/// length).
pub(crate) fn id_bytes(serial: &str) -> [u8; ID_BYTES] {
    let mut id = [0; ID_BYTES];
    for (to, from) in id.iter_mut().zip(serial.bytes()) {
        *to = from;
    }
    id
}

#[cfg(test)]
mod tests {
    use super::id_bytes;

    #[test]
    fn serial_is_cut_and_filled() {
        assert_eq!(&id_bytes("ab"), b"ab\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0");
        assert_eq!(&id_bytes("0123456789abcdefghijKL"), b"0123456789abcdefghij");
    }
}
