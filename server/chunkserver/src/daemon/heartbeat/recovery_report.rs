//! Reports this chunkserver's identity, replicas, layers and metadata copy to a metadata recovery.
//!
//! This changes nothing locally. An interrupted report is resent when a heartbeat reply asks again.

use super::control::Control;
use crate::daemon::replicas::copysets::HostedReplica;
use crate::store::LayerInventory;
use ogee_common::clock;
use ogee_common::id::{CopysetId, LayerId};
use ogee_proto::mds;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tonic::Status;

/// Approximate size of one message, a quarter of gRPC's limit.
const MESSAGE_BYTES: usize = 1 << 20;
/// Approximate size of a layer's fixed fields.
const LAYER_BYTES: usize = 64;
/// Upper estimate of the encoded bytes of one ancestor or one span of seqs, used to split the
/// report into messages.
const PAIR_BYTES: usize = 24;
/// How long a report waits for a copyset without a quorum, whose replica cannot catch up. It is
/// well below the timeout of `ogee admin mds recover`.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(20);
const CATCH_UP_POLL: Duration = Duration::from_millis(100);

impl Control {
    /// Starts a report, unless one is already running.
    pub(super) fn report_to(self: &Arc<Self>, recovery: u64) {
        if recovery == 0 || self.reporting.swap(true, Ordering::AcqRel) {
            return;
        }
        let this = self.clone();
        tokio::spawn(async move {
            tracing::warn!("the metadata is being recovered: this chunkserver reports what it has");
            if let Err(status) = this.report(recovery).await {
                tracing::warn!(%status, "the report for the recovery of the metadata broke off; it is sent again");
            }
            this.reporting.store(false, Ordering::Release);
        });
    }

    async fn report(&self, recovery: u64) -> Result<(), Status> {
        self.offer_copy(recovery).await?;
        let behind = self.catch_up().await;
        let mut parts = vec![mds::RecoveryFacts {
            recovery,
            identity: Some(self.identity.request()),
            seen: self.witness.seen(),
            ..mds::RecoveryFacts::default()
        }];
        let mut bytes = 0;
        for hosted in self.copysets.all() {
            for layer in layers_of(&hosted).await {
                let pairs = layer.chain.len() + layer.merged.len();
                bytes += LAYER_BYTES + 4 * layer.chunks.len() + PAIR_BYTES * pairs;
                parts.last_mut().expect("there is one").layers.push(layer);
                if bytes >= MESSAGE_BYTES {
                    // Later parts carry only the chunkserver id as their identity.
                    let identity =
                        mds::RegisterChunkserverRequest { id: self.own, ..Default::default() };
                    let identity = Some(identity);
                    parts.push(mds::RecoveryFacts { recovery, identity, ..Default::default() });
                    bytes = 0;
                }
            }
            let is_salvaging = self.copysets.is_salvaging(hosted.copyset);
            let facts = replica(&hosted, &behind, is_salvaging);
            parts.last_mut().expect("there is one").replicas.push(facts);
        }
        parts.last_mut().expect("there is one").last = true;
        for part in &parts {
            self.mds
                .call(part, |mut mds, r| async move { mds.report_to_recovery(r).await })
                .await?;
        }
        Ok(())
    }

    /// Waits until each replica has applied its current log. After a restart, acknowledged writes
    /// may exist only in the log until a leader is elected, and a segment that no report names
    /// would read as zeros. Gives up only after it has seen no quorum for [`QUORUM_TIMEOUT`],
    /// however slow the replay is. Returns the copysets that it gave up on.
    async fn catch_up(&self) -> Vec<CopysetId> {
        let mut behind = vec![];
        let mut quorum_seen = clock::now();
        for hosted in self.copysets.all() {
            let log_end = || hosted.group.log_end().map_or(0, |end| end.index);
            let goal = log_end();
            // Check the end of the log again each time, because a new leader may truncate it below
            // `goal`, which would then never be reached.
            while hosted.group.applied_index() < goal.min(log_end()) {
                if hosted.group.has_quorum() {
                    quorum_seen = clock::now();
                } else if quorum_seen.elapsed() > QUORUM_TIMEOUT {
                    let copyset = hosted.copyset.0;
                    tracing::warn!(copyset, "no quorum; the report may lack the last writes");
                    behind.push(hosted.copyset);
                    break;
                }
                tokio::time::sleep(CATCH_UP_POLL).await;
            }
        }
        behind
    }

    async fn offer_copy(&self, recovery: u64) -> Result<(), Status> {
        let Some(copy) = self.witness.copy_bytes().await else { return Ok(()) };
        for offset in (0..copy.len()).step_by(MESSAGE_BYTES) {
            let end = (offset + MESSAGE_BYTES).min(copy.len());
            let piece = mds::CopyPiece {
                recovery,
                chunkserver: self.own,
                offset: offset as u64,
                bytes: copy.slice(offset..end),
                last: end == copy.len(),
            };
            let reply = self.mds.call(&piece, |mut mds, r| async move { mds.offer_copy(r).await });
            if !reply.await?.wanted {
                break;
            }
        }
        Ok(())
    }
}

fn replica(hosted: &HostedReplica, behind: &[CopysetId], is_salvaging: bool) -> mds::ReplicaFacts {
    let voters = hosted.group.settled_members().map(|(voters, _)| voters).unwrap_or_default();
    let voters =
        voters.iter().map(|(id, host)| mds::GroupMember { replica: id.0, chunkserver: *host });
    mds::ReplicaFacts {
        copyset: hosted.copyset.0,
        replica: hosted.replica.0,
        term: hosted.group.leader().term.0,
        applied: hosted.group.applied_index(),
        leads: hosted.group.is_leader(),
        voters: voters.collect(),
        is_behind: behind.contains(&hosted.copyset),
        is_salvaging,
    }
}

async fn layers_of(hosted: &HostedReplica) -> Vec<mds::LayerFacts> {
    let layer = |(id, LayerInventory { info, newest_seq, chunks, .. }): (LayerId, _)| {
        let chain = info.chain.iter().map(|a| mds::Ancestor { layer: a.layer.0, seq: a.seq.0 });
        let spans = info.merged.spans();
        mds::LayerFacts {
            copyset: hosted.copyset.0,
            layer: id.0,
            fence: info.fence.0,
            min_seq: info.min_seq.0,
            deleted_through: info.deleted_through.map(LayerId::get),
            chain: chain.collect(),
            newest_seq: newest_seq.0,
            chunks: chunks.iter().map(|chunk| chunk.0).collect(),
            merged: spans
                .iter()
                .map(|s| mds::SeqSpan { first: *s.start(), last: *s.end() })
                .collect(),
        }
    };
    hosted.store.inventory().await.into_iter().map(layer).collect()
}
