//! The leader's side of [`ogee_mds_machine::cluster::version`]: checks that the metadata is
//! current.
//!
//! ```text
//!   a node leads ──> BeginLead ──> chunkservers report what they have seen ──> a majority knows nothing newer: it answers
//!                                              └──> one has seen newer metadata: outdated, until an operator recovers it
//! ```
//! Invariants: the leader serves only chunkservers until a majority of them has reported or the
//! silent ones count as down. It gives no orders to a chunkserver that has seen newer metadata.

use crate::call::error::{CallError, Result};
use ogee_common::clock::{self, Instant};
use ogee_common::id::{ChunkserverId, Term};
use ogee_common::limits::HEARTBEAT_DOWN_AFTER;
use ogee_mds_machine::cluster::rows::MetadataVersion;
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
    pub(crate) fn enter(&self, term: Term) {
        let mut lead = self.lead.lock();
        if term > lead.term {
            *lead = LeadState { term, since: Some(clock::now()), ..LeadState::default() };
        }
    }

    /// Runs `commit` unless it has succeeded in this term.
    pub(super) async fn begin_once(&self, commit: impl Future<Output = Result<()>>) -> Result<()> {
        if self.lead.lock().begun {
            return Ok(());
        }
        let _one = self.beginning.lock().await;
        let term = {
            let lead = self.lead.lock();
            if lead.begun {
                return Ok(());
            }
            lead.term
        };
        commit.await?;
        let mut lead = self.lead.lock();
        lead.begun |= lead.term == term;
        Ok(())
    }

    /// Waits until a majority has confirmed the metadata, or the silent chunkservers count as down.
    pub(super) async fn wait_for_witnesses(&self) -> Result<()> {
        let (term, led_for) = {
            let lead = self.lead.lock();
            (lead.term, lead.since.map_or(Duration::ZERO, |at| at.elapsed()))
        };
        let left = HEARTBEAT_DOWN_AFTER.saturating_sub(led_for);
        let mut confirmed = self.confirmed.subscribe();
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
            self.confirm();
        }
        Ok(())
    }

    /// Counts a chunkserver that has seen no newer metadata. `in_use` is the number of chunkservers
    /// of which a majority must do so.
    pub(super) fn count_witness(&self, id: ChunkserverId, in_use: usize) {
        let heard = {
            let mut lead = self.lead.lock();
            lead.confirmed_by.insert(id);
            lead.confirmed_by.len()
        };
        if 2 * heard > in_use {
            self.confirm();
        }
    }

    pub(super) fn is_confirmed(&self) -> bool {
        *self.confirmed.borrow() >= self.lead.lock().term
    }

    /// Marks the metadata as current for this term.
    pub(crate) fn confirm(&self) {
        let term = self.lead.lock().term;
        self.confirmed.send_if_modified(|known| std::mem::replace(known, term) != term);
    }
}

pub(crate) fn from_message(version: Option<&mds::MetadataVersion>) -> MetadataVersion {
    let Some(version) = version else { return MetadataVersion::default() };
    let tag = <[u8; 16]>::try_from(&version.tag[..]).unwrap_or_default();
    MetadataVersion { lead: version.lead, tag, revision: version.revision }
}

pub(crate) fn message(version: MetadataVersion) -> mds::MetadataVersion {
    mds::MetadataVersion {
        lead: version.lead,
        tag: version.tag.to_vec().into(),
        revision: version.revision,
    }
}

/// Turns `seen` into a version that this metadata cannot have issued. It is used when a disk proves
/// the metadata outdated in another way, such as by an unknown id.
pub(crate) fn beyond(seen: MetadataVersion) -> MetadataVersion {
    MetadataVersion { lead: seen.lead.max(1), revision: u64::MAX, ..seen }
}
