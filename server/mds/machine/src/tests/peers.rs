//! Whom a token lets in, and for how long.

use crate::access::commands::AccessCommand;
use crate::access::pairing::{Greeting, PeerCommand, after_greeting};
use crate::access::peers::keys_of;
use crate::access::refusal::PeerRefusal;
use crate::access::rows::{AddressChanges, OpenPairing, PeerKeysRow, PeerRow};
use crate::audit;
use crate::command::{Command, Envelope};
use crate::mirrors::rows::SecondarySettingsRow;
use crate::recovery::is_taken;
use crate::refusal::CommandRefusal;
use crate::row::Row as _;
use crate::test_machine::{CLUSTER, TestMachine};
use ogee_common::id::PeerId;
use ogee_proto::access::{PeerKey, PeerToken};

const fn key(n: u8) -> PeerKey {
    PeerKey([n; 32])
}

/// Our key is `n`, and the token's is `n + 1`.
fn invitation(n: u8) -> OpenPairing {
    let addresses = vec!["a:1".into()];
    let token = PeerToken { cluster: CLUSTER, addresses, server: key(n).public(), key: key(n + 1) };
    OpenPairing { own: key(n), token, is_invitation: true, by: Some("ann".into()), made_unix_ms: 0 }
}

/// Uses the token of [`invitation`] to bring the key `n + 2` in.
fn joining(n: u8) -> Greeting {
    let [own, proved, key] = [n, n + 1, n + 2].map(|n| key(n).public());
    Greeting { own, proved, key, cluster: [7; 16], addresses: vec!["b:1".into()] }
}

fn open(id: u64, pairing: OpenPairing) -> PeerCommand {
    let addresses = AddressChanges::default();
    PeerCommand::Open { name: format!("p{id}"), new_id: PeerId(id), pairing, addresses }
}

const fn greet(id: u64, greeting: Greeting) -> PeerCommand {
    PeerCommand::Greet { peer: PeerId(id), greeting }
}

pub(super) fn golden_rows() -> (PeerRow, PeerKeysRow) {
    let changed = invited().read(|tx| after_greeting(tx, PeerId(1), &joining(10), 1000));
    let (row, keys) = changed.unwrap();
    let row = PeerRow { fixed_addresses: vec!["c:1".into()], ..row };
    (row, PeerKeysRow { next: Some(invitation(20)), ..keys })
}

pub(super) fn golden_commands() -> [PeerCommand; 5] {
    let addresses = AddressChanges { fixed: Some(vec!["c:1".into()]), advertised: None };
    [
        open(1, invitation(10)),
        greet(1, joining(10)),
        PeerCommand::Set { name: "p".into(), addresses, cancels_token: true },
        PeerCommand::Revoke { name: "p".into() },
        PeerCommand::Remove { name: "p".into() },
    ]
}

fn run(bench: &mut TestMachine, second: u64, command: PeerCommand) -> Result<(), PeerRefusal> {
    let command = Command::Peer(Box::new(command));
    let envelope = Envelope { now_unix_ms: second * 1000, request: None, caller: None, command };
    bench.apply(&envelope).map(drop).map_err(|refusal| match refusal {
        CommandRefusal::Peer(why) => why,
        other => panic!("{other}"),
    })
}

/// Invites a peer, which gets the id 1.
pub(super) fn invite(bench: &mut TestMachine) {
    run(bench, 0, open(1, invitation(10))).unwrap();
}

fn invited() -> TestMachine {
    let mut bench = TestMachine::with_pool(1);
    invite(&mut bench);
    bench
}

#[test]
fn only_the_site_that_uses_the_first_token_asks_for_volumes() {
    let mut theirs = OpenPairing { own: key(30), is_invitation: false, ..invitation(20) };
    theirs.token.cluster = [7; 16];
    let server = key(20).public();
    let answer = Greeting { proved: server, key: server, ..joining(30) };
    for has_invited in [false, true] {
        let b = &mut invited();
        if has_invited {
            run(b, 1, greet(1, joining(10))).unwrap();
        }
        run(b, 2, open(1, theirs.clone())).unwrap();
        run(b, 3, greet(1, answer.clone())).unwrap();
        assert_ne!(b.read(|tx| Ok(tx.has::<SecondarySettingsRow>(&PeerId(1))?)), has_invited);
    }
}

#[test]
fn a_token_lets_one_new_key_in_and_then_changes_nothing() {
    let b = &mut invited();
    let with_key = |n| greet(1, Greeting { key: key(n).public(), ..joining(10) });
    assert_eq!(run(b, 1, with_key(11)), Err(PeerRefusal::UnknownKey), "the token's own");
    run(b, 1, with_key(12)).unwrap();
    assert_eq!(run(b, 1, with_key(13)), Err(PeerRefusal::UnknownKey));
    let again = Greeting { addresses: vec!["intruder:1".into()], ..joining(10) };
    assert_eq!(b.read(|tx| after_greeting(tx, PeerId(1), &again, 60_000)), None);
}

#[test]
fn a_token_ends_with_its_hour_its_successor_and_its_admin() {
    let is_void = |mut b: TestMachine, second| run(&mut b, second, greet(1, joining(10))).is_err();
    assert!(!is_void(invited(), 3599) && is_void(invited(), 3600));
    for command in [
        Command::Peer(open(1, invitation(20)).into()),
        Command::Peer(PeerCommand::Revoke { name: "p1".into() }.into()),
        Command::Access(AccessCommand::Revoke { name: "ann".into() }),
    ] {
        let mut b = invited();
        b.run(command.clone()).unwrap();
        assert!(is_void(b, 1), "{command:?}");
    }
}

#[test]
fn a_peer_cannot_pose_as_this_cluster_or_as_another_peer() {
    let b = &mut invited();
    run(b, 0, greet(1, joining(10))).unwrap();
    run(b, 0, open(2, invitation(20))).unwrap();
    assert_eq!(run(b, 0, greet(2, joining(20))), Err(PeerRefusal::KnownCluster("p1".into())));
    let mut cluster = CLUSTER;
    cluster[15] ^= 1;
    let with_our_disks = Greeting { cluster, ..joining(20) };
    assert_eq!(run(b, 0, greet(2, with_our_disks)), Err(PeerRefusal::OwnCluster));
    run(b, 0, open(1, invitation(30))).unwrap();
    let outsider = Greeting { cluster: [8; 16], ..joining(30) };
    assert_eq!(run(b, 0, greet(1, outsider)), Err(PeerRefusal::OtherCluster("p1".into())));
}

#[test]
fn adding_a_token_again_keeps_the_key_that_the_peer_may_have_accepted() {
    let b = &mut TestMachine::with_pool(1);
    let token = PeerToken { cluster: [7; 16], ..invitation(10).token };
    let add =
        |n| open(1, OpenPairing { token: token.clone(), is_invitation: false, ..invitation(n) });
    run(b, 0, add(20)).unwrap();
    run(b, 0, add(30)).unwrap();
    let answer = Greeting { proved: token.server, key: token.server, ..joining(20) };
    run(b, 0, greet(1, answer)).unwrap();
    run(b, 0, add(40)).unwrap();
    assert_eq!(b.read(|tx| keys_of(tx, PeerId(1), 0)).next, None);
}

#[test]
fn no_metadata_copy_and_no_log_has_the_keys() {
    assert!(is_taken(PeerRow::TABLE.number) && !is_taken(PeerKeysRow::TABLE.number));
    let logged = audit::brief(&open(1, invitation(200)));
    assert!(!logged.contains("200") && !logged.contains("201"), "{logged}");
}
