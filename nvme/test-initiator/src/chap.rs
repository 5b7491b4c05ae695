//! The host's side of DH-HMAC-CHAP (NVMe Base Specification 2.0, section 8.13.5).
//!
//! It offers only SHA-256, and no Diffie-Hellman group.

use crate::{Command, Error, HostConfig, Queue, Result, put, require};
use bytes::Bytes;
use ogee_common::nvme::ChapSecret;
use ogee_common::rng;
use ring::hmac::{self, HMAC_SHA256, HMAC_SHA384, HMAC_SHA512};

const TRANSACTION: [u8; 2] = [7, 0];
const SHA_256: u8 = 1;
const HASH_BYTES: u8 = 32;
/// A challenge and a reply both have their sequence number here, and then their first value.
const SEQUENCE: std::ops::Range<usize> = 12..16;
const VALUE: std::ops::Range<usize> = 16..48;

const NEGOTIATE: [u8; 2] = [0, 0];
const FAILURE_1: [u8; 2] = [0, 0xf1];
const CHALLENGE: [u8; 2] = [1, 1];
const REPLY: [u8; 2] = [1, 2];
const SUCCESS_1: [u8; 2] = [1, 3];
const SUCCESS_2: [u8; 2] = [1, 4];

fn sign(algorithm: hmac::Algorithm, key: &[u8], parts: &[&[u8]]) -> Vec<u8> {
    hmac::sign(&hmac::Key::new(algorithm, key), &parts.concat()).as_ref().to_vec()
}

/// The side that proves who it is.
struct Prover<'a> {
    secret: &'a ChapSecret,
    role: &'a str,
    nqn: &'a str,
    peer: &'a str,
}

impl Prover<'_> {
    fn key(&self) -> Vec<u8> {
        let key = self.secret.expose_bytes();
        let algorithm = match self.secret.hash_id() {
            0 => return key.to_vec(),
            1 => HMAC_SHA256,
            2 => HMAC_SHA384,
            _ => HMAC_SHA512,
        };
        sign(algorithm, key, &[self.nqn.as_bytes(), b"NVMe-over-Fabrics"])
    }

    fn response(&self, challenge: &[u8], sequence: &[u8]) -> Vec<u8> {
        let names = format!("\0{}{}\0{}", self.role, self.nqn, self.peer);
        sign(HMAC_SHA256, &self.key(), &[challenge, sequence, &TRANSACTION, names.as_bytes()])
    }
}

fn message(kind: [u8; 2], len: usize) -> Vec<u8> {
    let mut message = [kind, [0; 2], TRANSACTION].concat();
    message.resize(len, 0);
    message
}

async fn exchange(queue: &Queue, message: Vec<u8>, expected: [u8; 2]) -> Result<Bytes> {
    queue.call(Command::authentication_send(message)).await?;
    let answer = queue.call(Command::authentication_receive()).await?.data;
    if answer[..2] == FAILURE_1 {
        return Err(Error::Authentication);
    }
    require(answer[..2] == expected && answer[4..6] == TRANSACTION, "a wrong CHAP message")?;
    Ok(answer)
}

/// Runs one handshake on a queue that has sent its Connect.
pub async fn authenticate(queue: &Queue, host: &HostConfig, subsystem: &str) -> Result<()> {
    let secrets = host.chap.as_ref().ok_or(Error::Authentication)?;
    let mut offer = message(NEGOTIATE, 72);
    // One protocol, DH-HMAC-CHAP, with one hash and the null group.
    put(&mut offer, 7, &[1, 1, 0, 1, 1, SHA_256]);
    let challenge = exchange(queue, offer, CHALLENGE).await?;
    require(challenge[6..12] == [HASH_BYTES, 0, SHA_256, 0, 0, 0], "a choice not on offer")?;

    let own = Prover { secret: &secrets.host, role: "HostHost", nqn: &host.nqn, peer: subsystem };
    let mut reply = message(REPLY, 80);
    put(&mut reply, 6, &[HASH_BYTES, 0, secrets.controller.is_some().into()]);
    put(&mut reply, VALUE.start, &own.response(&challenge[VALUE], &challenge[SEQUENCE]));
    let Some(secret) = &secrets.controller else {
        return exchange(queue, reply, SUCCESS_1).await.map(drop);
    };

    let target = Prover { secret, role: "Controller", nqn: subsystem, peer: &host.nqn };
    reply[SEQUENCE.start] = 1;
    put(&mut reply, VALUE.end, &rng::nonzero_u64().to_le_bytes());
    let expected = target.response(&reply[VALUE.end..], &reply[SEQUENCE]);
    let proof = exchange(queue, reply, SUCCESS_1).await?;
    if proof[8] != 1 || proof[VALUE] != expected {
        return Err(Error::Authentication);
    }
    queue.call(Command::authentication_send(message(SUCCESS_2, 16))).await.map(drop)
}
