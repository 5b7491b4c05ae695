//! Handshakes with a host that uses OpenSSL's hashes and key agreement. `vm-tests` has the real one.

use super::*;
use ogee_common::nvme::ChapSecret;
use openssl::bn::BigNum;
use openssl::derive::Deriver;
use openssl::dh::Dh;
use openssl::hash::{MessageDigest, hash};
use openssl::pkey::PKey;
use openssl::sign::Signer;
use rustls::ffdhe_groups::{FFDHE2048, FFDHE3072, FFDHE4096, FFDHE6144, FFDHE8192};

const HOST: &str = "nqn.2026-01.org.example:host";
const SUBSYSTEM: &str = "nqn.2026-01.org.example:disk";
const CONFIRMATION: [u8; 16] = [1, 4, 0, 0, 7, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];

fn secret(hash_id: usize) -> ChapSecret {
    let bytes = vec![0x5a; [64, 32, 48, 64][hash_id]];
    let crc: u32 = [0x0eaa_b849, 0x9139_d123, 0xe3d4_0706, 0x0eaa_b849][hash_id];
    let encoded = openssl::base64::encode_block(&[&bytes[..], &crc.to_le_bytes()].concat());
    format!("DHHC-1:0{hash_id}:{encoded}:").parse().unwrap()
}

fn mutual(host: ChapSecret) -> ChapSecrets {
    ChapSecrets { host, controller: Some(ChapSecret::generate()) }
}

fn controller(secrets: &ChapSecrets) -> Chap {
    Chap::new(secrets.clone(), HOST.parse().unwrap(), SUBSYSTEM.parse().unwrap())
}

fn command(len: usize) -> Sqe {
    let mut sqe = [0; 64];
    sqe.set_u32(32, len.try_into().unwrap());
    sqe.set(41, &[1, 1, 0xe9]);
    sqe.set_u32(44, len.try_into().unwrap());
    Sqe(sqe)
}

fn send(chap: &mut Chap, message: &[u8]) {
    assert_eq!(chap.send(&command(message.len()), message), Status::SUCCESS);
}

fn exchange(chap: &mut Chap, message: &[u8]) -> Vec<u8> {
    send(chap, message);
    chap.receive(&command(4096)).data
}

#[track_caller]
fn assert_fails(mut chap: Chap, message: &[u8], error: ChapError) {
    let answer = exchange(&mut chap, message);
    assert_eq!([answer[0], answer[1], answer[6], answer[7]], [0, 0xf1, 1, error as u8]);
    assert_eq!(chap.verdict(), Verdict::Failed);
    assert_eq!(exchange(&mut chap, &offer(&[1], &[0]))[1], 0xf1, "there is no second try");
}

fn offer(hashes: &[u8], groups: &[u8]) -> Vec<u8> {
    let mut message = vec![0; 72];
    message.set(4, &[7, 0, 0, 1, 1]);
    message.set(10, &[hashes, groups].map(|ids| ids.len().try_into().unwrap()));
    message.set(12, hashes);
    message.set(42, groups);
    message
}

fn digest(id: u8) -> MessageDigest {
    [MessageDigest::sha256(), MessageDigest::sha384(), MessageDigest::sha512()][usize::from(id) - 1]
}

fn sign(hash_id: u8, key: &[u8], parts: &[&[u8]]) -> Vec<u8> {
    let key = PKey::hmac(key).unwrap();
    Signer::new(digest(hash_id), &key).unwrap().sign_oneshot_to_vec(&parts.concat()).unwrap()
}

/// The host's public value, and the shared secret.
fn agree(group_id: u8, theirs: &[u8]) -> [Vec<u8>; 2] {
    let group = [FFDHE2048, FFDHE3072, FFDHE4096, FFDHE6144, FFDHE8192][usize::from(group_id) - 1];
    assert_eq!(theirs.len(), group.p.len());
    let number = |bytes| BigNum::from_slice(bytes).unwrap();
    let parameters = || Dh::from_pqg(number(group.p), None, number(group.g)).unwrap();
    let own = parameters().set_private_key(number(&[0x77; 32])).unwrap();
    let public = own.public_key().to_vec();
    let own = PKey::from_dh(own).unwrap();
    let peer = PKey::from_dh(parameters().set_public_key(number(theirs)).unwrap()).unwrap();
    let mut deriver = Deriver::new(&own).unwrap();
    deriver.set_peer(&peer).unwrap();
    [public, deriver.derive_to_vec().unwrap()]
        .map(|n| [vec![0; theirs.len() - n.len()], n].concat())
}

/// The host's reply, and the proof that it then expects.
fn answer(challenge: &[u8], secrets: &ChapSecrets) -> (Vec<u8>, Option<Vec<u8>>) {
    assert_eq!(challenge[..6], [1, 1, 0, 0, 7, 0]);
    let [hash_id, group_id] = field(challenge, 8);
    let (value, rest) = challenge[16..].split_at(digest(hash_id).size());
    let theirs = &rest[..u16::from_le_bytes(field(challenge, 10)).into()];
    let [public, shared] = if group_id == 0 { Default::default() } else { agree(group_id, theirs) };
    let prove = |secret: &ChapSecret, value: &[u8], sequence: &[u8], names: [&str; 3]| {
        let [role, own, peer] = names.map(str::as_bytes);
        let key = match secret.hash_id() {
            0 => secret.expose_bytes().to_vec(),
            id => sign(id, secret.expose_bytes(), &[own, b"NVMe-over-Fabrics"]),
        };
        let value = match group_id {
            0 => value.to_vec(),
            _ => sign(hash_id, &hash(digest(hash_id), &shared).unwrap(), &[value]),
        };
        sign(hash_id, &key, &[&value, sequence, &[7, 0, 0], role, own, &[0], peer])
    };
    let response = prove(&secrets.host, value, &challenge[12..16], ["HostHost", HOST, SUBSYSTEM]);
    let own_value = vec![0xc2; value.len()];
    let header = [1, 2, 0, 0, 7, 0, challenge[6], 0, secrets.controller.is_some().into(), 0];
    let reply = [&header[..], &challenge[10..12], &[9; 4], &response, &own_value, &public].concat();
    let names = ["Controller", SUBSYSTEM, HOST];
    (reply, secrets.controller.as_ref().map(|secret| prove(secret, &own_value, &[9; 4], names)))
}

/// Returns the ids of the hash and the group.
fn pass(chap: &mut Chap, offer: &[u8], secrets: &ChapSecrets) -> [u8; 2] {
    let before = chap.verdict();
    let challenge = exchange(chap, offer);
    assert_eq!(chap.verdict(), before);
    let (reply, proof) = answer(&challenge, secrets);
    let success = exchange(chap, &reply);
    assert_eq!(success[..9], [1, 3, 0, 0, 7, 0, challenge[6], 0, proof.is_some().into()]);
    if let Some(proof) = proof {
        assert!(success[16..].starts_with(&proof));
        assert_eq!(chap.verdict(), before);
        send(chap, &CONFIRMATION);
    }
    assert_eq!(chap.verdict(), Verdict::Passed);
    field(&challenge, 8)
}

/// A controller with `own` secrets, and the reply to its challenge from a host with `theirs`.
fn challenged(own: &ChapSecrets, theirs: &ChapSecrets) -> (Chap, Vec<u8>) {
    let mut chap = controller(own);
    let (reply, _) = answer(&exchange(&mut chap, &offer(&[1], &[0])), theirs);
    (chap, reply)
}

#[test]
fn every_hash_and_every_group_works_in_both_directions() {
    let secrets = mutual(ChapSecret::generate());
    for [hash, group] in [[1, 0], [2, 0], [3, 0], [3, 1], [1, 2], [2, 3], [1, 4], [3, 5]] {
        let chosen = pass(&mut controller(&secrets), &offer(&[hash], &[group]), &secrets);
        assert_eq!(chosen, [hash, group]);
    }
}

#[test]
fn among_all_that_linux_offers_the_secret_chooses() {
    let linux = offer(&[1, 2, 3], &[0, 1, 2, 3, 4, 5]);
    for (hash_id, expected) in [[1, 1], [1, 1], [2, 2], [3, 3]].into_iter().enumerate() {
        let secrets = mutual(secret(hash_id));
        assert_eq!(pass(&mut controller(&secrets), &linux, &secrets), expected);
    }
}

#[test]
fn the_controller_proves_itself_only_if_it_is_asked_and_has_a_secret() {
    let both = mutual(secret(1));
    let one = ChapSecrets { controller: None, ..both.clone() };
    pass(&mut controller(&both), &offer(&[1], &[0]), &one);
    let (chap, reply) = challenged(&one, &both);
    assert_fails(chap, &reply, ChapError::WrongSecret);
}

#[test]
fn a_queue_stays_usable_while_it_authenticates_again_unless_that_fails() {
    let secrets = mutual(secret(1));
    let mut chap = controller(&secrets);
    pass(&mut chap, &offer(&[1], &[0]), &secrets);
    pass(&mut chap, &offer(&[2], &[0]), &secrets);
    let (reply, _) = answer(&exchange(&mut chap, &offer(&[1], &[0])), &mutual(secret(2)));
    assert_fails(chap, &reply, ChapError::WrongSecret);
}

#[test]
fn a_recorded_reply_is_worthless() {
    let secrets = mutual(secret(1));
    let (_, recorded) = challenged(&secrets, &secrets);
    assert_fails(challenged(&secrets, &secrets).0, &recorded, ChapError::WrongSecret);
}

#[test]
fn a_changed_or_cut_reply_fails() {
    let secrets = mutual(secret(1));
    for at in [4, 5, 6, 8, 10, 11].into_iter().chain(16..48) {
        let (chap, mut reply) = challenged(&secrets, &secrets);
        reply[at] ^= 0x20;
        let error = if at < 16 { ChapError::Malformed } else { ChapError::WrongSecret };
        assert_fails(chap, &reply, error);
    }
    for len in 0..80 {
        let (chap, reply) = challenged(&secrets, &secrets);
        assert_fails(chap, &reply[..len], ChapError::Malformed);
    }
}

#[test]
fn the_controller_does_not_answer_its_own_challenge() {
    let secrets = mutual(secret(1));
    let mut chap = controller(&secrets);
    let challenge = exchange(&mut chap, &offer(&[1], &[0]));
    let (mut reply, _) = answer(&challenge, &secrets);
    reply.set(48, &challenge[16..48]);
    assert_fails(chap, &reply, ChapError::Malformed);
}

#[test]
fn no_step_can_be_skipped_or_repeated() {
    let secrets = mutual(secret(1));
    let (chap, reply) = challenged(&secrets, &secrets);
    assert_fails(chap, &CONFIRMATION, ChapError::OutOfTurn);
    assert_fails(controller(&secrets), &CONFIRMATION, ChapError::OutOfTurn);
    assert_fails(controller(&secrets), &reply, ChapError::OutOfTurn);
    assert_fails(challenged(&secrets, &secrets).0, &offer(&[1], &[0]), ChapError::OutOfTurn);

    let (mut chap, wrong) = challenged(&secrets, &mutual(secret(2)));
    send(&mut chap, &wrong);
    send(&mut chap, &CONFIRMATION);
    assert_eq!(chap.verdict(), Verdict::Failed);
}

#[test]
fn a_host_that_distrusts_the_controller_gets_no_queue() {
    let secrets = mutual(secret(1));
    let (mut chap, reply) = challenged(&secrets, &secrets);
    exchange(&mut chap, &reply);
    send(&mut chap, &[0, 0xf0, 0, 0, 7, 0, 1, 1]);
    assert_eq!(chap.verdict(), Verdict::Failed);
}

#[test]
fn an_unusable_offer_gets_its_reason() {
    for (at, byte, error) in [
        (6, 2, ChapError::SecureChannel),
        (7, 0, ChapError::NoProtocol),
        (7, 2, ChapError::Malformed),
        (8, 2, ChapError::NoProtocol),
        (10, 31, ChapError::Malformed),
        (11, 31, ChapError::Malformed),
        (11, 0, ChapError::NoGroup),
        (12, 4, ChapError::NoHash),
        (42, 6, ChapError::NoGroup),
    ] {
        let mut message = offer(&[1], &[0]);
        message[at] = byte;
        assert_fails(controller(&mutual(secret(1))), &message, error);
    }
}
