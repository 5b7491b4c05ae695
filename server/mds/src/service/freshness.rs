//! The leader's side of [`ogee_mds_machine::version`]: checks that the metadata is current.
//!
//! ```text
//!   a node leads ──> BeginLead ──> chunkservers report what they have seen ──> a majority knows nothing newer: it answers
//!                                              └──> one has seen newer metadata: outdated, until an operator recovers it
//! ```
//! Invariants: the leader serves only chunkservers until a majority of them has reported or the
//! silent ones count as down. It gives no orders to a chunkserver that has seen newer metadata.

use super::admission::Priority;
use super::{CallError, Core, Result, names};
use crate::identity::random_id;
use ogee_common::clock::{self, Instant};
use ogee_common::id::{ChunkserverId, Term};
use ogee_common::limits::HEARTBEAT_DOWN_AFTER;
use ogee_common::sim::{self, InjectedBug};
use ogee_mds_machine::command::Command;
use ogee_mds_machine::refusal::CommandRefusal;
use ogee_mds_machine::row::{
    ChunkserverRow, ClusterRow, MetadataVersion, OutRow, OutdatedRow, VolumeRow,
};
use ogee_mds_machine::version;
use ogee_proto::mds;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::sync::watch;

/// How long a call waits for chunkservers to report before the client must retry. Shorter than the
/// SDK's timeout per attempt.
const WAIT: Duration = Duration::from_millis(1500);

#[derive(Debug, Default)]
struct LeadState {
    term: Term,
    since: Option<Instant>,
    /// `BeginLead` is committed for this term.
    begun: bool,
    /// Chunkservers that have seen no newer metadata.
    confirmed_by: BTreeSet<ChunkserverId>,
}

/// Tracks whether the metadata was confirmed as current in this term.
#[derive(Debug, Default)]
pub(crate) struct Freshness {
    lead: Mutex<LeadState>,
    /// The last term in which the metadata was found to be current.
    confirmed: watch::Sender<Term>,
    beginning: tokio::sync::Mutex<()>,
}

impl Freshness {
    pub(super) fn enter(&self, term: Term) {
        let mut lead = self.lead.lock();
        if term > lead.term {
            *lead = LeadState { term, since: Some(clock::now()), ..LeadState::default() };
        }
    }

    fn is_confirmed(&self) -> bool {
        *self.confirmed.borrow() >= self.lead.lock().term
    }

    /// Marks the metadata as current for this term.
    pub(crate) fn confirm(&self) {
        let term = self.lead.lock().term;
        self.confirmed.send_if_modified(|known| std::mem::replace(known, term) != term);
    }
}

pub(super) fn from_message(version: Option<&mds::MetadataVersion>) -> MetadataVersion {
    let Some(version) = version else { return MetadataVersion::default() };
    let tag = <[u8; 16]>::try_from(&version.tag[..]).unwrap_or_default();
    MetadataVersion { lead: version.lead, tag, revision: version.revision }
}

pub(super) fn message(version: MetadataVersion) -> mds::MetadataVersion {
    mds::MetadataVersion {
        lead: version.lead,
        tag: version.tag.to_vec().into(),
        revision: version.revision,
    }
}

/// A version that this metadata cannot have issued, for a disk that proves it outdated in another
/// way.
pub(super) fn beyond(seen: MetadataVersion) -> MetadataVersion {
    MetadataVersion { lead: seen.lead.max(1), revision: u64::MAX, ..seen }
}

/// A chunkserver's identity and the newest version that it has seen.
pub(super) struct Witness<'r> {
    pub(super) id: ChunkserverId,
    pub(super) addr: &'r str,
    pub(super) cluster: &'r [u8],
    pub(super) seen: MetadataVersion,
}

impl Core {
    /// Commits `BeginLead` once per term. Fails with `NotLeader` or `Unavailable`.
    pub(crate) async fn begin_lead(&self) -> Result<()> {
        if self.freshness.lead.lock().begun {
            return Ok(());
        }
        let _one = self.freshness.beginning.lock().await;
        let term = {
            let lead = self.freshness.lead.lock();
            if lead.begun {
                return Ok(());
            }
            lead.term
        };
        self.propose(Command::BeginLead { tag: random_id() }).await?;
        let mut lead = self.freshness.lead.lock();
        lead.begun |= lead.term == term;
        Ok(())
    }

    /// Waits until the metadata is known to be current. Fails with `Outdated` if it is older than
    /// the cluster, or with `Unavailable` if that is not known yet.
    pub(super) async fn wait_until_current(&self) -> Result<()> {
        self.read(version::refuse_outdated)?;
        if self.freshness.is_confirmed() || self.in_use()? == 0 {
            return Ok(());
        }
        let (term, led_for) = {
            let lead = self.freshness.lead.lock();
            (lead.term, lead.since.map_or(Duration::ZERO, |at| at.elapsed()))
        };
        let left = HEARTBEAT_DOWN_AFTER.saturating_sub(led_for);
        let mut confirmed = self.freshness.confirmed.subscribe();
        let is_unheard =
            tokio::time::timeout(left.min(WAIT), confirmed.wait_for(|known| *known >= term))
                .await
                .is_err();
        if is_unheard {
            if left > WAIT {
                return Err(CallError::FreshnessUnknown);
            }
            tracing::warn!(
                target: "controlpath",
                "most chunkservers are silent, so nobody confirms that this metadata is not older than the cluster"
            );
            self.freshness.confirm();
        }
        self.admission.turn(Priority::Ordinary).await;
        self.read(version::refuse_outdated)
    }

    /// Number of chunkservers that are not out.
    fn in_use(&self) -> Result<usize> {
        Ok(self.shared.addresses()?.all.len().saturating_sub(self.rows::<OutRow>()?.len()))
    }

    /// Checks a chunkserver's version against the metadata. Returns whether it may get orders.
    /// Fails with `WrongCluster` or `Unavailable`.
    pub(super) async fn may_order(&self, witness: &Witness<'_>) -> Result<bool> {
        if sim::injected(InjectedBug::IgnoreNewerMetadata) {
            return Ok(true);
        }
        let theirs = names::uuid("cluster", witness.cluster)?;
        let (known, foreign, own) = self.read(|tx| {
            let cluster = tx.get::<ClusterRow>(&())?.map(|row| row.cluster);
            let foreign = cluster.is_some_and(|own| own != theirs);
            let is_used = tx.has_under::<ChunkserverRow>(&())? || tx.has_under::<VolumeRow>(&())?;
            // Empty metadata may come from a wiped MDS. Then it is outdated, and the chunkserver is
            // not in the wrong cluster.
            if foreign && is_used && !tx.has::<OutdatedRow>(&())? {
                return Err(CommandRefusal::WrongCluster.into());
            }
            Ok((!foreign && version::knows(tx, &witness.seen)?, foreign, cluster))
        })?;
        if !known {
            let id = witness.id;
            let seen = if foreign { beyond(witness.seen) } else { witness.seen };
            if self.row::<OutdatedRow>(&())?.is_none() {
                tracing::error!(
                    target: "controlpath", chunkserver = %id, ?seen, cluster = ?own,
                    "this metadata is older than the cluster: no orders, no changes; mend it with: ogee mds recover"
                );
                self.propose(Command::NoteOutdated { chunkserver: id, seen }).await?;
            }
        }
        let outdated = self.row::<OutdatedRow>(&())?.is_some();
        if outdated {
            self.recovery.meet(witness.id, witness.addr);
        }
        Ok(known && !outdated)
    }

    /// Records that a chunkserver has seen nothing newer. A majority confirms the metadata.
    pub(super) fn confirmed_by(&self, id: ChunkserverId) -> Result<()> {
        if self.freshness.is_confirmed() {
            return Ok(());
        }
        let in_use = self.in_use()?;
        let heard = {
            let mut lead = self.freshness.lead.lock();
            lead.confirmed_by.insert(id);
            lead.confirmed_by.len()
        };
        if 2 * heard > in_use {
            self.freshness.confirm();
        }
        Ok(())
    }
}
