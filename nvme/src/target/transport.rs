//! One connection's stream and buffers: PDUs in, completions out.
//!
//! Invariant: received data keeps an allocation of at most [`PINNED_RATIO_MAX`] times its size
//! alive. Large data is a slice of the receive buffer, and small data is copied out of it.

use super::error::ConnectionEnd;
use crate::admin::Reply;
use crate::limits::{CAPSULE_DATA_BYTES_MAX, TRANSFER_BYTES_MAX};
use crate::pdu::{self, Cqe, Decoded, Framing, Header, PduError, require};
use crate::wire::{Sqe, Status};
use bytes::{Buf, Bytes, BytesMut};
use ogee_client::{ReadData, ReadPiece, SendQueue};
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

/// The size of an idle queue's receive buffer. It is small, because a gateway has thousands of
/// queues.
const BUFFER_BYTES_MIN: usize = 2 << 10;
/// The receive buffer doubles up to this size while reads fill it. A larger PDU gets its own.
const BUFFER_BYTES_MAX: usize = 512 << 10;
const PINNED_RATIO_MAX: usize = 8;
/// How long a closing connection tries to deliver its last PDUs.
const LINGER: Duration = Duration::from_secs(1);

pub(super) trait ByteStream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> ByteStream for T {}

/// A PDU from the host.
pub(super) struct Received {
    pub(super) header: Header,
    pub(super) data: Bytes,
    pub(super) is_damaged: bool,
}

/// A fabrics command whose data comes by R2T.
struct FabricsTransfer {
    sqe: Sqe,
    data: Vec<u8>,
    is_damaged: bool,
}

/// Bytes that a connection has moved.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Traffic {
    pub(super) received: u64,
    pub(super) sent: u64,
}

pub(super) struct Transport {
    stream: Box<dyn ByteStream>,
    framing: Option<Framing>,
    input: BytesMut,
    /// Size of the allocation that `input` is a part of.
    buffer_bytes: usize,
    /// Size of the next receive buffer to allocate.
    wanted_bytes: usize,
    /// The header of the last PDU, which a termination request (C2HTermReq) must quote.
    last_header: Vec<u8>,
    transfer: Option<FabricsTransfer>,
    is_io_queue: bool,
    output: SendQueue,
    queue_id: u16,
    queue_entries: u16,
    /// The submission queue's head pointer that completions report: the number of commands
    /// received, modulo `queue_entries`.
    queue_head: u16,
    traffic: Traffic,
}

impl Transport {
    pub(super) fn new(stream: Box<dyn ByteStream>) -> Self {
        Self {
            stream,
            framing: None,
            input: BytesMut::new(),
            buffer_bytes: 0,
            wanted_bytes: BUFFER_BYTES_MIN,
            last_header: vec![],
            transfer: None,
            is_io_queue: false,
            output: SendQueue::default(),
            queue_id: 0,
            queue_entries: 2,
            queue_head: 0,
            traffic: Traffic::default(),
        }
    }

    /// Sets the queue's id and size from the Connect command. `entries` must be at least 2.
    pub(super) fn set_queue(&mut self, id: u16, entries: u16) {
        self.queue_id = id;
        self.queue_entries = entries;
    }

    /// Allows the large PDUs of an IO queue.
    pub(super) fn allow_io(&mut self) {
        self.is_io_queue = true;
        if let Some(framing) = &mut self.framing {
            framing.capsule_bytes_max = CAPSULE_DATA_BYTES_MAX;
            framing.h2c_bytes_max = TRANSFER_BYTES_MAX;
        }
    }

    pub(super) fn traffic(&self) -> Traffic {
        self.traffic
    }

    pub(super) fn unsent_bytes(&self) -> usize {
        self.output.bytes()
    }

    pub(super) fn has_input(&self) -> bool {
        !self.input.is_empty()
    }

    /// Frees a large receive buffer, if it is empty.
    pub(super) fn shrink(&mut self) {
        if self.input.is_empty() && self.buffer_bytes > BUFFER_BYTES_MIN {
            self.wanted_bytes = BUFFER_BYTES_MIN;
            self.replace_buffer(BUFFER_BYTES_MIN);
        }
    }

    /// The next PDU. It answers an ICReq itself, and never returns an H2CTermReq. A fabrics command
    /// always comes with its data.
    pub(super) fn poll_pdu(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Result<Received, ConnectionEnd>> {
        loop {
            self.last_header.clear();
            self.last_header.extend_from_slice(pdu::header_of(&self.input));
            let (header, range, is_damaged, len) =
                match pdu::decode(&self.input, self.framing.as_ref())? {
                    Decoded::Pdu { header, data, is_damaged, len } => {
                        (header, data, is_damaged, len)
                    }
                    Decoded::Incomplete(len) => {
                        ready!(self.poll_receive(cx, len))?;
                        continue;
                    }
                };
            match header {
                Header::Initialize(framing) => {
                    self.framing.insert(framing).put_agreement(&mut self.output);
                }
                Header::Command(_) => self.queue_head = (self.queue_head + 1) % self.queue_entries,
                Header::Data(_) => {}
                Header::Terminate(why) => return Poll::Ready(Err(ConnectionEnd::Terminated(why))),
            }
            let data = if range.len() * PINNED_RATIO_MAX < self.buffer_bytes {
                let copy = Bytes::copy_from_slice(&self.input[range]);
                self.input.advance(len);
                copy
            } else {
                self.input.split_to(len).freeze().slice(range)
            };
            if let Some(received) = self.gather(Received { header, data, is_damaged })? {
                return Poll::Ready(Ok(received));
            }
            let _ = self.poll_send(cx)?;
        }
    }

    /// Holds a fabrics command back until the host has sent its data. Returns other PDUs unchanged.
    fn gather(&mut self, pdu: Received) -> Result<Option<Received>, PduError> {
        match pdu.header {
            Header::Command(sqe) if sqe.awaits_fabrics_data() && pdu.data.is_empty() => {
                // Authentication runs one step at a time, so only one transfer can be pending.
                require(self.transfer.is_none(), PduError::Sequence)?;
                if let Some(framing) = &mut self.framing {
                    framing.h2c_bytes_max = framing.h2c_bytes_max.max(sqe.data_len());
                }
                self.request_data(sqe.cid(), sqe.data_len());
                self.transfer = Some(FabricsTransfer { sqe, data: vec![], is_damaged: false });
                Ok(None)
            }
            Header::Data(part) => {
                let Some(transfer) = self.transfer.as_mut().filter(|it| it.sqe.cid() == part.cid)
                else {
                    require(self.is_io_queue, PduError::Sequence)?;
                    return Ok(Some(pdu));
                };
                part.check(pdu.data.len(), transfer.data.len(), transfer.sqe.data_len() as usize)?;
                transfer.data.extend_from_slice(&pdu.data);
                transfer.is_damaged |= pdu.is_damaged;
                Ok(self.transfer.take_if(|_| part.is_last).map(|whole| Received {
                    header: Header::Command(whole.sqe.with_capsule_data()),
                    data: whole.data.into(),
                    is_damaged: whole.is_damaged,
                }))
            }
            _ => Ok(Some(pdu)),
        }
    }

    /// Reads once, with room for a PDU of `len` bytes.
    fn poll_receive(
        &mut self,
        cx: &mut Context<'_>,
        len: usize,
    ) -> Poll<Result<(), ConnectionEnd>> {
        // If the buffer is empty, reuse it from its start, which is probably still in the CPU's
        // cache.
        let is_reclaimed = self.input.is_empty() && self.input.try_reclaim(self.buffer_bytes);
        let is_too_small = is_reclaimed && self.buffer_bytes < self.wanted_bytes;
        if is_too_small || self.input.capacity() < len {
            // The extra room holds the next header, and saves a read that would return no data.
            self.replace_buffer(self.wanted_bytes.max(len + BUFFER_BYTES_MIN / 2));
        }
        let Ok(bytes @ 1..) = ready!(pin!(self.stream.read_buf(&mut self.input)).poll(cx)) else {
            return Poll::Ready(Err(ConnectionEnd::HostLeft));
        };
        self.traffic.received += bytes as u64;
        if len > BUFFER_BYTES_MAX / 2 {
            // Read little ahead of large PDUs. Each gets its own buffer, into which the bytes that
            // were read ahead would have to be copied.
            self.wanted_bytes = BUFFER_BYTES_MIN;
        } else if self.is_io_queue && self.input.len() == self.input.capacity() {
            self.wanted_bytes = (2 * self.buffer_bytes).min(BUFFER_BYTES_MAX);
        }
        Poll::Ready(Ok(()))
    }

    fn replace_buffer(&mut self, bytes: usize) {
        let old = std::mem::replace(&mut self.input, BytesMut::with_capacity(bytes));
        self.input.extend_from_slice(&old);
        self.buffer_bytes = bytes;
    }

    /// Ready when all output is sent.
    pub(super) fn poll_send(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), ConnectionEnd>> {
        while self.output.bytes() > 0 {
            let sent = Pin::new(&mut self.stream).poll_write_vectored(cx, &self.output.slices());
            let Ok(bytes @ 1..) = ready!(sent) else {
                return Poll::Ready(Err(ConnectionEnd::HostLeft));
            };
            self.output.sent(bytes);
            self.traffic.sent += bytes as u64;
        }
        Pin::new(&mut self.stream).poll_flush(cx).map_err(|_| ConnectionEnd::HostLeft)
    }

    /// Returns the next well-formed command and its data, for a queue that carries no IO. Sends all
    /// pending output first, so that the output cannot grow without bound. Cancellation-safe.
    pub(super) async fn next_command(&mut self) -> Result<(Sqe, Bytes), ConnectionEnd> {
        loop {
            let next = poll_fn(|cx| {
                ready!(self.poll_send(cx))?;
                self.poll_pdu(cx)
            });
            let Received { header, data, is_damaged } = next.await?;
            let Header::Command(sqe) = header else { continue };
            match sqe.check(data.len()) {
                Err(status) => self.complete(sqe.cid(), status, 0),
                Ok(()) if is_damaged => {
                    self.complete(sqe.cid(), Status::TRANSIENT_TRANSPORT_ERROR, 0);
                }
                Ok(()) => return Ok((sqe, data)),
            }
        }
    }

    fn framing(&self) -> Framing {
        self.framing.expect("the decoder takes no command before the ICReq")
    }

    pub(super) fn complete(&mut self, cid: u16, status: Status, result: u64) {
        let cqe = Cqe { result, queue_head: self.queue_head, queue_id: self.queue_id, cid, status };
        self.framing().put_completion(&mut self.output, &cqe);
    }

    /// Queues a command's data, if it has any. Its completion must follow.
    pub(super) fn send_data(&mut self, cid: u16, data: ReadData) {
        if !data.is_empty() {
            self.framing().put_data(&mut self.output, cid, data);
        }
    }

    pub(super) fn reply(&mut self, cid: u16, reply: Reply) {
        let pieces = smallvec::smallvec![ReadPiece::Data(reply.data.into())];
        self.send_data(cid, ReadData { pieces });
        self.complete(cid, reply.status, reply.result.into());
    }

    pub(super) fn request_data(&mut self, cid: u16, len: u32) {
        self.framing().put_data_request(&mut self.output, cid, len);
    }

    /// Sends the last PDUs, and waits briefly for the host to close. Closing a socket with unread
    /// input sends a reset, which could discard them.
    pub(super) async fn close(mut self, error: Option<PduError>) {
        if let Some(error) = error {
            pdu::put_termination(&mut self.output, error, &self.last_header);
        }
        let until_closed = async {
            poll_fn(|cx| self.poll_send(cx)).await.ok()?;
            self.stream.shutdown().await.ok()?;
            tokio::io::copy(&mut self.stream, &mut tokio::io::sink()).await.ok()
        };
        let _ = tokio::time::timeout(LINGER, until_closed).await;
    }
}
