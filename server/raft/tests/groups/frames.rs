//! Frames as an outsider might send them: to a replica that is not here any more, or was never.

use crate::fast_path::get_busy;
use crate::harness::{CLUSTER, RaftHarness, Setup, replica};
use bytes::{BufMut, Bytes, BytesMut};
use ogee_common::checksum::crc32c;
use ogee_common::id::{ConnectionGeneration, SessionId};
use ogee_network::link::Link;
use ogee_network::net::Network;
use ogee_proto::data::{Frame, HelloHeader, Opcode, RaftHeader, Role, Status};
use ogee_raft::AddressBook as _;
use smallvec::smallvec;
use std::sync::atomic::Ordering;

/// The reply to a vote request starts with the voter's own vote.
const GRANTED_AT: usize = 17;

/// A vote that the leader itself would have authorized, so that no lease stands in its way, from an
/// address that has everything (`docs/internals/formats/raft.md`).
fn vote(term: u64, candidate: u64) -> Bytes {
    vote_with_log(term, candidate, (term - 1, 1_000_000))
}

/// The same from a candidate whose log ends at this term and index.
fn vote_with_log(term: u64, candidate: u64, last: (u64, u64)) -> Bytes {
    let mut message = BytesMut::new();
    message.put_u64_le(term);
    message.put_u64_le(candidate);
    message.put_u8(0);
    message.put_u8(1);
    message.put_u64_le(last.0);
    message.put_u64_le(last.1);
    message.put_u8(1);
    message.freeze()
}

/// Whether `process` votes for an outsider that has everything.
pub(crate) fn votes(cluster: &RaftHarness, process: u32, term: u64, is_transfer: bool) -> bool {
    let target = replica(1, process).0;
    let mut request = vote(term, target + 50).to_vec();
    *request.last_mut().expect("the flag comes last") = is_transfer.into();
    call(cluster, process, Opcode::RaftVote, target, request.into()).op_header()[GRANTED_AT] == 1
}

fn ask(cluster: &RaftHarness, process: u32, opcode: Opcode, target: u64, message: Bytes) -> Status {
    Status::parse(call(cluster, process, opcode, target, message).header.status)
}

fn call(cluster: &RaftHarness, process: u32, opcode: Opcode, target: u64, message: Bytes) -> Frame {
    send(cluster, process, opcode, RaftHeader { group: 1, target, message }, Bytes::new())
}

fn send(
    cluster: &RaftHarness,
    process: u32,
    opcode: Opcode,
    head: RaftHeader,
    payload: Bytes,
) -> Frame {
    let addr = cluster.net.addr(process).expect("it runs");
    let hello = HelloHeader {
        version_min: 1,
        version_max: 1,
        role: Role::Chunkserver,
        process: 9,
        target: process,
        session: SessionId(0),
        generation: ConnectionGeneration(0),
        cluster: CLUSTER,
    };
    cluster.node(process).run(async move {
        let link = Link::connect(&Network::default(), addr, &hello).await.expect("connect");
        link.call(opcode, &head.encode(), smallvec![payload]).await.expect("an answer")
    })
}

#[test]
fn a_frame_for_another_replica_of_the_group_is_refused() {
    let cluster = RaftHarness::start(Setup::default());
    let leader = cluster.leader(1);
    let term = cluster.node(leader).read(1).expect("leads");
    let foreign = replica(1, leader).0 + 50;
    let opcodes = [
        Opcode::RaftVote,
        Opcode::RaftPreVote,
        Opcode::RaftAppend,
        Opcode::RaftTransfer,
        Opcode::RaftSnapshot,
        Opcode::FetchPages,
    ];
    for opcode in opcodes {
        let status = ask(&cluster, leader, opcode, foreign, vote(term.0 + 1000, foreign));
        assert_eq!(status, Status::UnknownCopyset, "{opcode:?}");
    }
    assert_eq!(cluster.node(leader).read(1), Ok(term), "nothing of it was heeded");
    // The same vote to the replica that is here deposes it: it was refused for its target alone.
    let status =
        ask(&cluster, leader, Opcode::RaftVote, replica(1, leader).0, vote(term.0 + 1000, foreign));
    assert_eq!(status, Status::Ok);
    assert!(cluster.node(leader).group(1).leader().term > term);
}

/// The follower's core has usually not seen the entry yet when the request arrives.
#[test]
fn a_follower_gives_no_vote_to_a_candidate_that_lacks_what_it_has_just_acknowledged() {
    let mut cluster = RaftHarness::start(Setup::default());
    let leader = cluster.leader(1);
    let follower = leader % 3 + 1;
    let candidate = (leader + 1) % 3 + 1;
    cluster.kill(candidate);
    for round in 0..20 {
        let pos = cluster.node(leader).propose(1, &[round], None).expect("committed").pos;
        if round % 4 < 3 {
            continue;
        }
        let term = pos.term.0;
        let stale = vote_with_log(term + 1, replica(1, candidate).0, (term, pos.index - 1));
        let reply = call(&cluster, follower, Opcode::RaftVote, replica(1, follower).0, stale);
        assert_eq!(Status::parse(reply.header.status), Status::Ok);
        assert_eq!(reply.op_header()[GRANTED_AT], 0, "round {round}");
    }
}

/// Offers `process` an empty state at `index` of `term`, from a leader of that term.
pub(crate) fn offer_snapshot(cluster: &RaftHarness, process: u32, term: u64, index: u64) -> Status {
    let sender = process % 3 + 1;
    let no_parts = Bytes::from_static(&[0; 8]);
    let mut message = BytesMut::new();
    message.put_u64_le(term);
    message.put_u64_le(replica(1, sender).0);
    message.put_u8(1);
    message.put_u32_le(sender);
    message.put_u64_le(replica(1, sender).0);
    message.put_u64_le(term);
    message.put_u64_le(index);
    message.put_u32_le(crc32c(&no_parts));
    message.put_u64_le(no_parts.len() as u64);
    message.put_u64_le(0);
    message.put_slice(&cluster.node(process).watched[&1].state().applied.membership);
    let head = RaftHeader { group: 1, target: replica(1, process).0, message: message.freeze() };
    Status::parse(send(cluster, process, Opcode::RaftSnapshot, head, no_parts).header.status)
}

/// A busy leader has usually applied entries that its core does not know to be committed.
#[test]
fn a_leader_refuses_a_snapshot_that_would_replace_what_it_has_applied() {
    let cluster = RaftHarness::start(Setup::default());
    let leader = cluster.leader(1);
    let node = cluster.node(leader);
    let mut commands = get_busy(&cluster, leader);
    for round in 0..20 {
        commands.push(Bytes::from(vec![round]));
        let pos = node.propose(1, &[round], None).expect("committed").pos;
        assert_eq!(offer_snapshot(&cluster, leader, pos.term.0 + 1, pos.index), Status::NotReady);
        assert!(node.commands(1) == commands, "round {round}");
    }
    // The same offer is taken if it lies ahead: it was refused for its position alone.
    let term = node.read(1).expect("still leads");
    assert_eq!(offer_snapshot(&cluster, leader, term.0 + 1, 1_000_000), Status::Ok);
    assert_eq!(node.watched[&1].installs.load(Ordering::Relaxed), 1);
}
