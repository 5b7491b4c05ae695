//! The state of an NBD client connection: requests in flight, bytes to send, and bytes received.
//!
//! ```text
//!            submit                last byte sent               reply                  take
//!   Free ───────────────> Queued ────────────────> Sent ──────────────────> Answered ────────> Free
//! ```
//!
//! Source: proto.md of the NBD project, "Request message" and "Simple reply message". Invariants:
//! - This module does no IO and does not limit the number of requests; the caller does both.
//! - Data is sent from and received into the request's buffer. Only data that arrives together with
//!   its reply header is copied.
//! - The server is not trusted: a reply must match a request that is sent and not yet answered.

use ogee_nbd::wire::{Fields, REQUEST_BYTES, REQUEST_MAGIC, SIMPLE_REPLY_MAGIC, command};
use smallvec::SmallVec;
use std::collections::VecDeque;
use std::io::{IoSlice, IoSliceMut};
use std::task::Waker;

/// Bytes of a simple reply without its data.
const REPLY_BYTES: usize = 16;
/// Maximum buffers per vectored write. A request with data needs two.
const SLICES_MAX: usize = 64;

/// A request without its data buffer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Request {
    /// A constant from [`command`].
    pub(super) kind: u16,
    /// In bytes.
    pub(super) offset: u64,
    /// In bytes.
    pub(super) len: u32,
}

impl Request {
    /// Ends the connection. The server sends no reply.
    pub(super) const DISCONNECT: Self = Self { kind: command::DISC, offset: 0, len: 0 };

    /// Encodes the request header, without flags.
    pub(super) fn header(&self, cookie: u64) -> [u8; REQUEST_BYTES] {
        let mut header = [0; REQUEST_BYTES];
        header[..4].copy_from_slice(&REQUEST_MAGIC.to_be_bytes());
        header[6..8].copy_from_slice(&self.kind.to_be_bytes());
        header[8..16].copy_from_slice(&cookie.to_be_bytes());
        header[16..24].copy_from_slice(&self.offset.to_be_bytes());
        header[24..].copy_from_slice(&self.len.to_be_bytes());
        header
    }

    /// Data bytes in a successful reply.
    const fn reply_len(&self) -> usize {
        if self.kind == command::READ { self.len as usize } else { 0 }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(super) enum ProtocolError {
    /// The stream is out of sync.
    #[error("invalid reply magic {magic:#010x}")]
    Magic { magic: u32 },
    #[error("unexpected reply with cookie {cookie:#x}")]
    Cookie { cookie: u64 },
}

/// See the module's documentation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RequestProgress {
    Free,
    Queued,
    Sent,
    Answered { errno: u32 },
}

/// Holds one request. Its index is the cookie.
#[derive(Debug)]
struct RequestSlot {
    request: Request,
    header: [u8; REQUEST_BYTES],
    progress: RequestProgress,
    data: Vec<u8>,
    waker: Option<Waker>,
}

/// The partly received data of a reply.
#[derive(Debug, Clone, Copy)]
struct Body {
    slot: usize,
    /// Bytes received so far.
    have: usize,
}

/// See the module's documentation.
#[derive(Debug, Default)]
pub(super) struct Link {
    slots: Vec<RequestSlot>,
    free: Vec<usize>,
    /// Slots whose requests are not yet fully sent.
    outgoing: VecDeque<usize>,
    /// Bytes already sent of the first outgoing request.
    sent: usize,
    input: Vec<u8>,
    /// Valid bytes in `input`: less than a reply header, and 0 while `body` is set.
    buffered: usize,
    body: Option<Body>,
}

impl Link {
    /// Creates a connection with an input buffer of `input_bytes`, but at least 4 KiB.
    pub(super) fn new(input_bytes: usize) -> Self {
        Self { input: vec![0; input_bytes.max(4096)], ..Self::default() }
    }

    /// Queues a request and returns its slot index.
    pub(super) fn submit(&mut self, request: Request, data: Vec<u8>) -> usize {
        let carries = matches!(request.kind, command::READ | command::WRITE);
        let fits = data.len() >= request.len as usize;
        assert!(!carries || fits, "a request came with too little memory");
        let number = self.free.pop().unwrap_or(self.slots.len());
        let header = request.header(number as u64);
        let progress = RequestProgress::Queued;
        let slot = RequestSlot { request, header, progress, data, waker: None };
        match self.slots.get_mut(number) {
            Some(free) => *free = slot,
            None => self.slots.push(slot),
        }
        self.outgoing.push_back(number);
        number
    }

    pub(super) fn has_output(&self) -> bool {
        !self.outgoing.is_empty()
    }

    pub(super) fn is_idle(&self) -> bool {
        self.free.len() == self.slots.len()
    }

    fn payload(&self, slot: usize) -> &[u8] {
        let RequestSlot { request, data, .. } = &self.slots[slot];
        if request.kind == command::WRITE { &data[..request.len as usize] } else { &[] }
    }

    pub(super) fn output(&self) -> SmallVec<[IoSlice<'_>; SLICES_MAX]> {
        let mut skipped = self.sent;
        let mut slices = SmallVec::new();
        for &slot in self.outgoing.iter().take(SLICES_MAX / 2) {
            for part in [&self.slots[slot].header[..], self.payload(slot)] {
                let from = skipped.min(part.len());
                skipped -= from;
                if from < part.len() {
                    slices.push(IoSlice::new(&part[from..]));
                }
            }
        }
        slices
    }

    /// Records that `bytes` bytes of the output were sent.
    pub(super) fn sent(&mut self, bytes: usize) {
        self.sent += bytes;
        while let Some(&slot) = self.outgoing.front() {
            let whole = REQUEST_BYTES + self.payload(slot).len();
            if self.sent < whole {
                return;
            }
            self.sent -= whole;
            self.slots[slot].progress = RequestProgress::Sent;
            self.outgoing.pop_front();
        }
    }

    /// The buffers to receive into, in order. They are never both empty.
    pub(super) fn space(&mut self) -> [IoSliceMut<'_>; 2] {
        let rest: &mut [u8] = match self.body {
            Some(Body { slot, have }) => {
                let slot = &mut self.slots[slot];
                let len = slot.request.reply_len();
                &mut slot.data[have..len]
            }
            None => &mut [],
        };
        [IoSliceMut::new(rest), IoSliceMut::new(&mut self.input[self.buffered..])]
    }

    /// Processes `bytes` newly received bytes. After an error the connection is unusable.
    pub(super) fn received(&mut self, bytes: usize) -> Result<(), ProtocolError> {
        let mut more = bytes;
        if let Some(Body { slot, have }) = self.body {
            let part = more.min(self.slots[slot].request.reply_len() - have);
            more -= part;
            self.data_received(slot, have + part);
        }
        self.buffered += more;
        let mut from = 0;
        while self.body.is_none() && self.buffered - from >= REPLY_BYTES {
            let slot = self.reply(from)?;
            from += REPLY_BYTES;
            if self.slots[slot].progress == (RequestProgress::Answered { errno: 0 }) {
                let part = (self.buffered - from).min(self.slots[slot].request.reply_len());
                self.slots[slot].data[..part].copy_from_slice(&self.input[from..from + part]);
                from += part;
                self.data_received(slot, part);
            } else {
                self.wake(slot);
            }
        }
        self.input.copy_within(from..self.buffered, 0);
        self.buffered -= from;
        Ok(())
    }

    /// Parses the reply header at offset `at` of the input and returns its slot index.
    fn reply(&mut self, at: usize) -> Result<usize, ProtocolError> {
        let mut fields = Fields(&self.input[at..at + REPLY_BYTES]);
        let magic = fields.u32().unwrap_or_default();
        let errno = fields.u32().unwrap_or_default();
        let cookie = fields.u64().unwrap_or_default();
        if magic != SIMPLE_REPLY_MAGIC {
            return Err(ProtocolError::Magic { magic });
        }
        let number = usize::try_from(cookie).unwrap_or(usize::MAX);
        let slot = self.slots.get_mut(number).filter(|slot| slot.progress == RequestProgress::Sent);
        slot.ok_or(ProtocolError::Cookie { cookie })?.progress =
            RequestProgress::Answered { errno };
        Ok(number)
    }

    /// Records that `have` data bytes of a reply have arrived in total.
    fn data_received(&mut self, slot: usize, have: usize) {
        let is_whole = have == self.slots[slot].request.reply_len();
        self.body = (!is_whole).then_some(Body { slot, have });
        if is_whole {
            self.wake(slot);
        }
    }

    fn wake(&mut self, slot: usize) {
        if let Some(waker) = self.slots[slot].waker.take() {
            waker.wake();
        }
    }

    pub(super) fn wake_all(&mut self) {
        self.slots.iter_mut().filter_map(|slot| slot.waker.take()).for_each(Waker::wake);
    }

    pub(super) fn wait(&mut self, slot: usize, waker: &Waker) {
        let waits = &mut self.slots[slot].waker;
        if !waits.as_ref().is_some_and(|known| known.will_wake(waker)) {
            *waits = Some(waker.clone());
        }
    }

    /// If the reply is complete, frees the slot and returns the errno and the request's buffer.
    pub(super) fn take(&mut self, number: usize) -> Option<(u32, Vec<u8>)> {
        let is_coming = self.body.is_some_and(|body| body.slot == number);
        let slot = &mut self.slots[number];
        let RequestProgress::Answered { errno } = slot.progress else { return None };
        if is_coming {
            return None;
        }
        slot.progress = RequestProgress::Free;
        self.free.push(number);
        Some((errno, std::mem::take(&mut slot.data)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reply(cookie: u64, errno: u32, data: &[u8]) -> Vec<u8> {
        [&SIMPLE_REPLY_MAGIC.to_be_bytes()[..], &errno.to_be_bytes(), &cookie.to_be_bytes(), data]
            .concat()
    }

    /// Drains the link's output, `step` bytes at a time.
    fn send_all(link: &mut Link, step: usize) -> Vec<u8> {
        let mut all = vec![];
        while link.has_output() {
            let next: Vec<u8> =
                link.output().iter().flat_map(|slice| slice.to_vec()).take(step).collect();
            assert!(!next.is_empty());
            link.sent(next.len());
            all.extend(next);
        }
        assert!(link.output().is_empty());
        all
    }

    /// Feeds `bytes` to the link, at most `step` at a time.
    fn receive_all(link: &mut Link, mut bytes: &[u8], step: usize) -> Result<(), ProtocolError> {
        while !bytes.is_empty() {
            let mut done = 0;
            for slice in &mut link.space() {
                let part = slice.len().min(bytes.len()).min(step - done);
                slice[..part].copy_from_slice(&bytes[..part]);
                bytes = &bytes[part..];
                done += part;
            }
            link.received(done)?;
        }
        Ok(())
    }

    const READ: Request = Request { kind: command::READ, offset: 8192, len: 3 };
    const WRITE: Request = Request { kind: command::WRITE, offset: 512, len: 2 };

    #[test]
    fn the_transcript_is_golden() {
        for step in [1, 7, 1000] {
            let mut link = Link::new(0);
            assert_eq!(
                (link.submit(READ, vec![0; 3]), link.submit(WRITE, vec![b'a', b'b', b'c'])),
                (0, 1)
            );
            let read = b"\x25\x60\x95\x13\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\x20\0\0\0\0\x03";
            let write =
                b"\x25\x60\x95\x13\0\0\0\x01\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\x02\0\0\0\0\x02ab";
            assert_eq!(send_all(&mut link, step), [&read[..], write].concat());
        }
    }

    #[test]
    fn replies_come_in_any_order_and_in_any_pieces() {
        for step in [1, 2, 15, 16, 17, 18, 19, 1000] {
            let mut link = Link::new(0);
            let read = link.submit(READ, vec![0; 5]);
            let write = link.submit(WRITE, vec![7; 2]);
            let other = link.submit(READ, vec![0; 3]);
            send_all(&mut link, 1000);
            assert!(link.take(read).is_none() && !link.is_idle());
            let replies = [reply(2, 0, b"xyz"), reply(1, 28, b""), reply(0, 0, b"abc")].concat();
            receive_all(&mut link, &replies, step).expect("replies");
            assert_eq!(link.take(write), Some((28, vec![7; 2])));
            assert_eq!(link.take(read), Some((0, b"abc\0\0".to_vec())));
            assert_eq!(link.take(other), Some((0, b"xyz".to_vec())));
            assert!(link.is_idle());
            assert_eq!(link.submit(WRITE, vec![0; 2]), other, "slots are used again");
        }
    }

    #[test]
    fn a_partial_reply_is_not_returned_and_a_failed_read_has_no_data() {
        let mut link = Link::new(0);
        let one = link.submit(READ, vec![0; 3]);
        let two = link.submit(READ, vec![0; 3]);
        send_all(&mut link, 1000);
        receive_all(&mut link, &reply(0, 0, b"ab"), 1000).expect("a part of a reply");
        assert_eq!(link.take(one), None);
        receive_all(&mut link, &[b"c".to_vec(), reply(1, 5, b"")].concat(), 1000)
            .expect("the rest");
        assert_eq!(
            (link.take(one), link.take(two)),
            (Some((0, b"abc".to_vec())), Some((5, vec![0; 3])))
        );
    }

    #[test]
    fn an_invalid_reply_is_refused() {
        let broken = |bytes: &[u8]| {
            let mut link = Link::new(0);
            link.submit(WRITE, vec![0; 2]);
            send_all(&mut link, 1000);
            link.submit(WRITE, vec![0; 2]);
            receive_all(&mut link, bytes, 1000).expect_err("refused")
        };
        assert_eq!(broken(&[0xff; 16]), ProtocolError::Magic { magic: u32::MAX });
        assert_eq!(broken(&reply(1, 0, b"")), ProtocolError::Cookie { cookie: 1 }, "not sent yet");
        assert_eq!(broken(&reply(2, 0, b"")), ProtocolError::Cookie { cookie: 2 }, "never made");
        assert_eq!(broken(&reply(u64::MAX, 0, b"")), ProtocolError::Cookie { cookie: u64::MAX });
        let twice = [reply(0, 0, b""), reply(0, 0, b"")].concat();
        assert_eq!(broken(&twice), ProtocolError::Cookie { cookie: 0 }, "answered already");
    }
}
