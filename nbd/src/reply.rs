//! Encodes replies into a queue of buffers, which `transmission.rs` sends with vectored writes.
//!
//! Invariants: exactly the last chunk of a reply has the DONE flag. A failed read sends no data,
//! because the encoder sees only finished requests. With structured framing, a success without data
//! uses the shorter simple reply, as the protocol allows.

use crate::context::{ContextExtents, StatusExtent};
use crate::handshake::Framing;
use crate::request::RequestRefusal;
use crate::wire::{
    EXTENDED_REPLY_MAGIC, Errno, REPLY_FLAG_DONE, SIMPLE_REPLY_MAGIC, STRUCTURED_REPLY_MAGIC, chunk,
};
use bytes::BufMut;
use ogee_client::{ReadData, ReadPiece, SendQueue};
use std::io::IoSlice;
use std::ops::Deref;

/// Longest page-aligned extent that fits a 32-bit descriptor.
const EXTENT_32_MAX: u64 = (u32::MAX - 4095) as u64;

/// Identifies the request that a reply answers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReplyTo {
    /// The client's cookie.
    pub cookie: u64,
    /// Offset of the request, as the client sent it.
    pub offset: u64,
}

/// How a request ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RequestOutcome {
    /// Success without data.
    Done,
    /// A successful read, starting at the request's offset.
    Read {
        /// The data.
        data: ReadData,
        /// Whether it must go in one chunk.
        one_chunk: bool,
    },
    /// The block status in each negotiated context; at least one.
    Extents(Vec<ContextExtents>),
    /// Refused or failed.
    Failed(RequestRefusal),
}

/// The queue of replies of one connection.
#[derive(Debug)]
pub struct Replies {
    framing: Framing,
    queue: SendQueue,
}

impl Replies {
    /// An empty queue.
    pub fn new(framing: Framing) -> Self {
        Self { framing, queue: SendQueue::default() }
    }

    /// Bytes not yet sent.
    pub fn bytes(&self) -> usize {
        self.queue.bytes()
    }

    /// A copy of the bytes not yet sent.
    pub(crate) fn unsent(&self) -> Vec<u8> {
        self.queue.unsent()
    }

    /// Creates a queue that begins with the bytes that another queue left [`Replies::unsent`].
    pub(crate) fn after(framing: Framing, unsent: &[u8]) -> Self {
        let mut replies = Self::new(framing);
        replies.queue.heads().put_slice(unsent);
        replies
    }

    /// Queues the reply to a request.
    pub fn push(&mut self, to: ReplyTo, outcome: RequestOutcome) {
        match (self.framing, outcome) {
            (Framing::Simple | Framing::Structured, RequestOutcome::Done) => self.simple(to, 0),
            (Framing::Extended, RequestOutcome::Done) => {
                self.chunk(to, chunk::NONE, REPLY_FLAG_DONE, 0)
            }
            (Framing::Simple, RequestOutcome::Read { data, .. }) => {
                self.simple(to, 0);
                self.data(data.pieces.into_iter());
            }
            (_, RequestOutcome::Read { data, one_chunk }) => self.read(to, data, one_chunk),
            (Framing::Simple, RequestOutcome::Extents(_)) => self.simple(to, Errno::Inval.number()),
            (_, RequestOutcome::Extents(extents)) => self.extents(to, &extents),
            (Framing::Simple, RequestOutcome::Failed(refusal)) => {
                self.simple(to, refusal.errno.number())
            }
            (_, RequestOutcome::Failed(refusal)) => {
                let len = u16::try_from(refusal.reason.len()).expect("reasons are short");
                self.chunk(to, chunk::ERROR, REPLY_FLAG_DONE, 6 + u64::from(len));
                self.queue.heads().put_u32(refusal.errno.number());
                self.queue.heads().put_u16(len);
                self.queue.heads().put_slice(refusal.reason.as_bytes());
            }
        }
    }

    fn simple(&mut self, to: ReplyTo, errno: u32) {
        self.queue.heads().put_u32(SIMPLE_REPLY_MAGIC);
        self.queue.heads().put_u32(errno);
        self.queue.heads().put_u64(to.cookie);
    }

    /// Encodes the header of a structured or extended chunk.
    fn chunk(&mut self, to: ReplyTo, kind: u16, flags: u16, len: u64) {
        let extended = self.framing == Framing::Extended;
        self.queue.heads().put_u32(if extended {
            EXTENDED_REPLY_MAGIC
        } else {
            STRUCTURED_REPLY_MAGIC
        });
        self.queue.heads().put_u16(flags);
        self.queue.heads().put_u16(kind);
        self.queue.heads().put_u64(to.cookie);
        if extended {
            self.queue.heads().put_u64(to.offset);
            self.queue.heads().put_u64(len);
        } else {
            self.queue
                .heads()
                .put_u32(u32::try_from(len).expect("replies are bounded by NBD_PAYLOAD_BYTES_MAX"));
        }
    }

    /// One chunk for each run of data and each run of zeros, or one for all.
    fn read(&mut self, to: ReplyTo, data: ReadData, one_chunk: bool) {
        let is_hole = |piece: &ReadPiece| matches!(piece, ReadPiece::Zeros(_));
        let only_zeros = data.pieces.iter().all(is_hole);
        let mut at = to.offset;
        let mut left = data.len() as u64;
        let mut pieces = data.pieces.into_iter().filter(|piece| !piece.is_empty()).peekable();
        while let Some(first) = pieces.next() {
            let hole = is_hole(&first) && (only_zeros || !one_chunk);
            let mut run: Vec<ReadPiece> = vec![first];
            while let Some(next) = pieces.next_if(|next| one_chunk || is_hole(next) == hole) {
                run.push(next);
            }
            let len: u64 = run.iter().map(|piece| piece.len() as u64).sum();
            left -= len;
            let flags = if left == 0 { REPLY_FLAG_DONE } else { 0 };
            if hole {
                self.chunk(to, chunk::OFFSET_HOLE, flags, 12);
                self.queue.heads().put_u64(at);
                self.queue.heads().put_u32(
                    u32::try_from(len).expect("reads are bounded by NBD_PAYLOAD_BYTES_MAX"),
                );
            } else {
                self.chunk(to, chunk::OFFSET_DATA, flags, 8 + len);
                self.queue.heads().put_u64(at);
                self.data(run.into_iter());
            }
            at += len;
        }
    }

    /// One chunk for each context.
    fn extents(&mut self, to: ReplyTo, contexts: &[ContextExtents]) {
        for (i, context) in contexts.iter().enumerate() {
            let flags = if i + 1 == contexts.len() { REPLY_FLAG_DONE } else { 0 };
            self.context(to, context.id, &context.extents, flags);
        }
    }

    fn context(&mut self, to: ReplyTo, id: u32, extents: &[StatusExtent], flags: u16) {
        if self.framing == Framing::Extended {
            self.chunk(to, chunk::BLOCK_STATUS_EXT, flags, 8 + 16 * extents.len() as u64);
            self.queue.heads().put_u32(id);
            self.queue.heads().put_u32(u32::try_from(extents.len()).expect("extents are bounded"));
            for extent in extents {
                self.queue.heads().put_u64(extent.len);
                self.queue.heads().put_u64(u64::from(extent.flags));
            }
            return;
        }
        // A short reply is allowed: the client asks again from the end of the last extent.
        let whole = extents.iter().take_while(|extent| extent.len <= EXTENT_32_MAX).count();
        let cut = extents.get(whole).map(|extent| StatusExtent { len: EXTENT_32_MAX, ..*extent });
        let reported = || extents[..whole].iter().copied().chain(cut);
        self.chunk(to, chunk::BLOCK_STATUS, flags, 4 + 8 * reported().count() as u64);
        self.queue.heads().put_u32(id);
        for extent in reported() {
            self.queue.heads().put_u32(u32::try_from(extent.len).expect("it was cut"));
            self.queue.heads().put_u32(extent.flags);
        }
    }

    fn data(&mut self, pieces: impl Iterator<Item = ReadPiece>) {
        pieces.for_each(|piece| self.queue.push(piece, |_| ()));
    }

    /// The first buffers, for a vectored write.
    pub fn slices(&mut self) -> impl Deref<Target = [IoSlice<'_>]> {
        self.queue.slices()
    }

    /// Removes `bytes` sent bytes from the front of the queue.
    pub fn sent(&mut self, bytes: usize) {
        self.queue.sent(bytes);
    }

    /// Discards unsent replies, once the client is gone.
    pub fn clear(&mut self) {
        self.queue.clear();
    }
}
