//! Tells chunkservers how each copyset deals with its full disks (`docs/internals/full-disks.md`).
//!
//! Invariant: a wrong or late order can cost time or space, but never data. An order only affects
//! whether a replica accepts a request, a leader transfers its leadership, or a follower receives a
//! Raft snapshot.

use super::space::Spaces;
use crate::memory::liveness::Liveness;
use ogee_common::id::{ChunkserverId, CopysetId, ReplicaId};
use ogee_mds_machine::placement::rows::{CopysetRow, ReplicaRow};
use ogee_proto::mds;

/// How many bytes a lagging replica will grow by when it catches up; negative if it has deletions
/// to apply. `None` until both it and a current replica have reported their sizes since it fell
/// behind.
pub(crate) fn growth_bytes(
    live: &Liveness,
    spaces: &Spaces,
    copyset: CopysetId,
    row: &CopysetRow,
    member: &ReplicaRow,
) -> Option<i64> {
    let lag = live.replica_facts(member)?.lag;
    let size = |of: &ReplicaRow| spaces.recent_replica_bytes(of.chunkserver, copyset, lag);
    let current = row.replicas.iter().filter(|r| *r != member && live.replica_room(r).is_current);
    current.filter_map(size).max()?.checked_signed_diff(size(member)?)
}

/// Adds the orders about one copyset to the reply to the chunkserver `to`.
pub(crate) fn add_orders(
    live: &Liveness,
    spaces: &Spaces,
    to: ChunkserverId,
    &(id, ref row): &(CopysetId, CopysetRow),
    sole: Option<ReplicaId>,
    reply: &mut mds::HeartbeatReply,
) {
    let room = live.copyset_room(&row.replicas, sole);
    if !room.is_low() {
        return;
    }
    let copyset = id.0;
    reply.low_space.push(copyset);
    reply.full.extend(room.is_full().then_some(copyset));
    let Some(own) = row.replicas.iter().position(|r| r.chunkserver == to) else { return };
    reply.needed.extend((!room.can_spare(own)).then_some(copyset));

    let leads = live.leader(id).chunkserver == to;
    let members = || row.replicas.iter().zip(&room.0);
    let current = || members().filter(|(_, room)| room.is_current);
    let applied = |member: &ReplicaRow| live.applied(id, member.chunkserver);
    for (member, _) in members().filter(|(_, room)| room.is_full && !room.is_current) {
        if growth_bytes(live, spaces, id, row, member).is_none_or(|bytes| bytes > 0) {
            continue;
        }
        if member.chunkserver == to {
            reply.fitting.push(copyset);
        } else if leads && let Some(upto) = current().map(|(other, _)| applied(other)).min() {
            reply.purge_logs.push(mds::PurgeLog { copyset, behind_at: applied(member), upto });
        }
    }
    // A Raft leader must apply every write itself, so a leader on a full disk blocks the copyset
    // even if the other replicas have room. Order the leadership transfer here instead of leaving
    // it to the balancer, because guests are waiting.
    if leads && room.0[own].is_full && !room.is_full() {
        let followers = live.replica_facts(&row.replicas[own]).unwrap_or_default().followers;
        let heir = current().find(|(member, room)| {
            !room.is_full
                && followers.contains(&member.replica)
                && live.replica_facts(member).is_some_and(|facts| facts.can_lead())
        });
        let order = heir.map(|(heir, _)| mds::HandOver { copyset, replica: heir.replica.0 });
        reply.hand_over.extend(order);
    }
}
