//! The controller's side of DH-HMAC-CHAP, for one queue (NVMe Base Specification 2.0, sections
//! 8.13.4 and 8.13.5). The host sends each message by one command, and fetches each by another.
//!
//! ```text
//! host                            controller
//! Negotiate: hashes, groups   ->
//!                             <-  Challenge: C1, g^x
//! Reply: R1, [C2], g^y        ->
//!                             <-  Success1: [R2]
//! [Success2]                  ->                       [only if the host checks the controller]
//! ```
//!
//! Invariants: each challenge is new, and gets one try. The controller answers a challenge only
//! after the host has proved itself. Any failure is final, so an outsider's connection costs at
//! most two exponentiations.

mod crypto;
#[cfg(test)]
mod tests;

use crate::admin::{Fields, Reply, check_buffer};
use crate::limits::ADMIN_CAPSULE_DATA_BYTES_MAX;
use crate::wire::{Sqe, Status, field};
use crypto::{Hash, KeyExchange};
use ogee_common::nvme::{ChapSecrets, Nqn};
use ogee_common::rng;
use ring::hmac;
use std::{fmt, mem};

// The first two bytes of a message: AUTH_TYPE and AUTH_ID.
const NEGOTIATE: [u8; 2] = [0, 0x00];
const CHALLENGE: [u8; 2] = [1, 0x01];
const REPLY: [u8; 2] = [1, 0x02];
const SUCCESS1: [u8; 2] = [1, 0x03];
const SUCCESS2: [u8; 2] = [1, 0x04];
const FAILURE2: [u8; 2] = [0, 0xf0];
const FAILURE1: [u8; 2] = [0, 0xf1];

/// Whether a queue may be used.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// Authentication has not finished yet.
    Pending,
    /// The host has authenticated. The queue stays usable while the host authenticates again.
    Passed,
    /// Authentication has failed. Send the last answer, and close the connection.
    Failed,
}

/// Why authentication fails, with the code that tells the host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ChapError {
    #[error("the host's secrets are not those of the export")]
    WrongSecret = 1,
    #[error("the host does not offer DH-HMAC-CHAP")]
    NoProtocol = 2,
    #[error("the host asks for TLS, which is not supported")]
    SecureChannel = 3,
    #[error("the host offers no known hash")]
    NoHash = 4,
    #[error("the host offers no known Diffie-Hellman group")]
    NoGroup = 5,
    #[error("the host has sent a malformed message")]
    Malformed = 6,
    #[error("the host has sent a message out of turn")]
    OutOfTurn = 7,
}

/// What the host has to do next, once it has fetched our last message.
enum Step {
    Negotiate,
    Reply(Challenge),
    Confirm,
    Done,
    Failed(ChapError),
}

struct Challenge {
    hash: Hash,
    exchange: Option<KeyExchange>,
    value: Vec<u8>,
    sequence: [u8; 4],
}

pub(crate) struct Chap {
    secrets: ChapSecrets,
    host: Nqn,
    subsystem: Nqn,
    verdict: Verdict,
    step: Step,
    /// The host's id for this handshake (T_ID).
    transaction: [u8; 2],
    /// The message that the host has yet to fetch.
    outbox: Option<Vec<u8>>,
}

impl fmt::Debug for Chap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Chap").field("verdict", &self.verdict).finish_non_exhaustive()
    }
}

impl Chap {
    pub(crate) fn new(secrets: ChapSecrets, host: Nqn, subsystem: Nqn) -> Self {
        Self {
            secrets,
            host,
            subsystem,
            verdict: Verdict::Pending,
            step: Step::Negotiate,
            transaction: [0; 2],
            outbox: None,
        }
    }

    pub(crate) fn verdict(&self) -> Verdict {
        self.verdict
    }

    /// The reason for [`Verdict::Failed`].
    pub(crate) fn error(&self) -> Option<ChapError> {
        match self.step {
            Step::Failed(error) => Some(error),
            _ => None,
        }
    }

    /// Runs Authentication Send, which may take milliseconds of CPU. The command also succeeds with
    /// a bad message; the host then fetches the reason.
    pub(crate) fn send(&mut self, sqe: &Sqe, message: &[u8]) -> Status {
        if let Err(status) = check_command(sqe) {
            return status;
        }
        match self.advance(message) {
            Ok(step) => self.step = step,
            Err(error) => self.fail(error),
        }
        self.settle();
        Status::SUCCESS
    }

    /// Runs Authentication Receive.
    pub(crate) fn receive(&mut self, sqe: &Sqe) -> Reply {
        let len = match check_command(sqe) {
            Ok(len) => len,
            Err(status) => return Reply::with_status(status),
        };
        if self.outbox.is_none() {
            self.fail(ChapError::OutOfTurn);
        }
        let Some(mut message) = self.outbox.take_if(|message| message.len() <= len) else {
            return Reply::with_status(Status::INVALID_FIELD);
        };
        self.settle();
        message.resize(len, 0);
        Reply::with_data(message)
    }

    /// Updates the verdict, but only once the host has fetched our last message, so that the
    /// connection is not closed or used before the host knows the result.
    fn settle(&mut self) {
        match (&self.step, &self.outbox) {
            (Step::Done, None) => self.verdict = Verdict::Passed,
            (Step::Failed(_), None) => self.verdict = Verdict::Failed,
            _ => {}
        }
    }

    fn fail(&mut self, error: ChapError) {
        let mut message = self.header(FAILURE1, 8);
        message.set(6, &[1, error as u8]); // RCODE, RCODEEX
        self.outbox = Some(message);
        self.step = Step::Failed(error);
    }

    fn header(&self, kind: [u8; 2], len: usize) -> Vec<u8> {
        let mut message = vec![0; len];
        message.set(0, &kind);
        message.set(4, &self.transaction);
        message
    }

    fn advance(&mut self, message: &[u8]) -> Result<Step, ChapError> {
        let has_skipped_ours = self.outbox.take().is_some();
        if let Some(error) = self.error() {
            return Ok(Step::Failed(error));
        }
        if message.len() < 8 {
            return Err(ChapError::Malformed);
        }
        let step = mem::replace(&mut self.step, Step::Failed(ChapError::OutOfTurn));
        match (field(message, 0), step) {
            (FAILURE2, Step::Confirm) => Ok(Step::Failed(ChapError::WrongSecret)),
            (FAILURE2, _) => Ok(Step::Failed(ChapError::OutOfTurn)),
            _ if has_skipped_ours => Err(ChapError::OutOfTurn),
            (NEGOTIATE, Step::Negotiate | Step::Done) => self.negotiate(message),
            (REPLY, Step::Reply(_)) | (SUCCESS2, Step::Confirm)
                if message[4..6] != self.transaction =>
            {
                Err(ChapError::Malformed)
            }
            (REPLY, Step::Reply(challenge)) => self.check_reply(&challenge, message),
            (SUCCESS2, Step::Confirm) => Ok(Step::Done),
            _ => Err(ChapError::OutOfTurn),
        }
    }

    fn negotiate(&mut self, message: &[u8]) -> Result<Step, ChapError> {
        const DH_HMAC_CHAP: u8 = 1;
        const NO_GROUP: u8 = 0;
        self.transaction = field(message, 4);
        let [secure_channel, offer_count] = field(message, 6);
        if secure_channel != 0 {
            return Err(ChapError::SecureChannel);
        }
        let (offers, _) = message[8..].as_chunks::<64>();
        let offers = offers.get(..usize::from(offer_count)).ok_or(ChapError::Malformed)?;
        let offer = offers.iter().find(|o| o[0] == DH_HMAC_CHAP).ok_or(ChapError::NoProtocol)?;
        let hashes = offer[4..34].get(..usize::from(offer[2])).ok_or(ChapError::Malformed)?;
        let groups = offer[34..].get(..usize::from(offer[3])).ok_or(ChapError::Malformed)?;

        // Prefer the hash that the host's secret was made for, and a Diffie-Hellman group of
        // matching strength. If the host does not offer those, take the cheapest that it does.
        let preferred = self.secrets.host.hash_id().max(1);
        let hash = [preferred, 1, 2, 3].into_iter().find(|id| hashes.contains(id));
        let hash = hash.and_then(Hash::from_id).ok_or(ChapError::NoHash)?;
        let group = [preferred, 1, 2, 3, 4, 5, NO_GROUP].into_iter().find(|id| groups.contains(id));
        let group = group.ok_or(ChapError::NoGroup)?;

        let exchange = KeyExchange::new(group);
        let public_value = exchange.as_ref().map_or_else(Vec::new, KeyExchange::public_value);
        let mut value = vec![0; hash.bytes().into()];
        rng::fill_secret(&mut value);
        let mut sequence = [0; 4];
        rng::fill_secret(&mut sequence);
        sequence[0] |= 1; // 0 is reserved

        let mut header = self.header(CHALLENGE, 16);
        header.set(6, &[hash.bytes(), 0, hash as u8, group]); // HL, HashID, DHgID
        header.set_u16(10, u16::try_from(public_value.len()).expect("at most 1,024")); // DHVLEN
        header.set(12, &sequence); // SEQNUM
        self.outbox = Some([&header[..], &value, &public_value].concat());
        Ok(Step::Reply(Challenge { hash, exchange, value, sequence }))
    }

    fn check_reply(&mut self, challenge: &Challenge, message: &[u8]) -> Result<Step, ChapError> {
        let hash = challenge.hash;
        let reply = HostReply::parse(message, hash).ok_or(ChapError::Malformed)?;
        let session_key = match &challenge.exchange {
            Some(exchange) => {
                Some(exchange.session_key(hash, reply.public_value).ok_or(ChapError::Malformed)?)
            }
            None if reply.public_value.is_empty() => None,
            None => return Err(ChapError::Malformed),
        };
        let signed_text = |value: &[u8], sequence: [u8; 4], names: String| {
            let augmented = session_key.as_ref().map(|key| hmac::sign(key, value));
            let value = augmented.as_ref().map_or(value, AsRef::as_ref);
            let secure_channel = [0];
            [value, &sequence, &self.transaction, &secure_channel, names.as_bytes()].concat()
        };

        let Self { host, subsystem, secrets, .. } = &*self;
        let names = format!("HostHost{host}\0{subsystem}");
        let text = signed_text(&challenge.value, challenge.sequence, names);
        hmac::verify(&hash.key(&secrets.host, host), &text, reply.response)
            .map_err(|_| ChapError::WrongSecret)?;

        let mut success = self.header(SUCCESS1, 16);
        success[6] = hash.bytes(); // HL
        if let Some(value) = reply.challenge {
            if value == challenge.value {
                return Err(ChapError::Malformed);
            }
            let secret = secrets.controller.as_ref().ok_or(ChapError::WrongSecret)?;
            let text = signed_text(value, reply.sequence, format!("Controller{subsystem}\0{host}"));
            success[8] = 1; // RVALID
            success.extend(hmac::sign(&hash.key(secret, subsystem), &text).as_ref());
        }
        self.outbox = Some(success);
        Ok(if reply.challenge.is_some() { Step::Confirm } else { Step::Done })
    }
}

/// The fields of the message Reply.
struct HostReply<'a> {
    response: &'a [u8],
    /// The host's challenge to the controller.
    challenge: Option<&'a [u8]>,
    sequence: [u8; 4],
    public_value: &'a [u8],
}

impl<'a> HostReply<'a> {
    fn parse(message: &'a [u8], hash: Hash) -> Option<Self> {
        let (header, rest) = message.split_at_checked(16)?;
        let [hash_bytes, _, has_challenge] = field(header, 6);
        let (response, rest) = rest.split_at_checked(hash_bytes.into())?;
        let (challenge, rest) = rest.split_at_checked(hash_bytes.into())?;
        (hash_bytes == hash.bytes() && has_challenge <= 1).then_some(Self {
            response,
            challenge: (has_challenge == 1).then_some(challenge),
            sequence: field(header, 12),
            public_value: rest.get(..usize::from(u16::from_le_bytes(field(header, 10))))?,
        })
    }
}

/// Checks what both commands have in common, and returns the length of their data.
fn check_command(sqe: &Sqe) -> Result<usize, Status> {
    // SPSP0, SPSP1, SECP
    let [_, 1, 1, 0xe9] = sqe.dword(10).to_le_bytes() else { return Err(Status::INVALID_FIELD) };
    // Limit the transfer length. We pad our answer to it, and an unauthenticated peer could tie up
    // that much memory by never reading the answer.
    if sqe.dword(11) > ADMIN_CAPSULE_DATA_BYTES_MAX {
        return Err(Status::INVALID_FIELD);
    }
    check_buffer(sqe, sqe.dword(11).into())
}
