//! Chooses the next slice that a secondary's worker compares with the source. The rows keep the
//! progress; see [`ogee_mds_machine::mirrors::verification`].
//!
//! A worker compares one slice at a time for each peer. Passes that an admin has requested come
//! first, then passes that are under way, and then the volumes whose last pass is the oldest.

use super::link::GRACE;
use super::untrusted::{self, PeerCatalog};
use super::views::MirrorRows;
use ogee_common::clock::{self, Instant};
use ogee_common::id::{VolumeId, VolumeSnapshotId};
use ogee_mds_machine::Step;
use ogee_mds_machine::mirrors::rows::Differences;
use ogee_mds_machine::mirrors::rows::MirrorRow;
use ogee_mds_machine::mirrors::verification::{VerifiedSlice, is_comparable};
use ogee_mds_machine::tx::Tx;
use ogee_mds_machine::volumes::encryption;
use ogee_proto::key::data_key_of;
use ogee_proto::mds;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

/// From the end of one pass to the start of the next.
const INTERVAL_MS: u64 = 7 * 86_400_000;
/// The delay before a failed slice is retried: short for a pass that an admin has requested, and
/// longer for a periodic pass.
const REQUESTED_RETRY: Duration = Duration::from_secs(2);
const PERIODIC_RETRY: Duration = Duration::from_secs(30);

struct Failure {
    text: String,
    first: Instant,
    latest: Instant,
}

/// What the leader remembers about verifying the secondaries of one peer.
#[derive(Default)]
pub(super) struct VerificationQueue {
    due: VecDeque<VolumeId>,
    /// The volumes whose last slice has failed.
    failures: BTreeMap<VolumeId, Failure>,
}

impl VerificationQueue {
    fn is_due(&self, id: VolumeId, row: &MirrorRow) -> bool {
        let state = &row.verification;
        // After the clock has jumped back, the last pass may seem to lie far in the future.
        let is_old = state.finished_unix_ms.abs_diff(clock::unix_ms()) >= INTERVAL_MS;
        let pause = if state.is_requested { REQUESTED_RETRY } else { PERIODIC_RETRY };
        is_comparable(row)
            && (state.is_requested || state.offset > 0 || state.finished_unix_ms == 0 || is_old)
            && self.failures.get(&id).is_none_or(|failure| failure.latest.elapsed() >= pause)
    }

    /// Lists the volumes that are due and that the peer offers. `rows` are in the order of ids.
    pub(super) fn refill(&mut self, rows: &MirrorRows, catalog: &PeerCatalog) {
        self.failures.retain(|id, _| {
            let found = rows.binary_search_by_key(id, |(id, _)| *id);
            found.is_ok_and(|at| is_comparable(&rows[at].1))
        });
        let is_offered = |row: &MirrorRow| {
            catalog.entries.get(&row.disk).is_some_and(|it| it.role() != mds::MirrorRole::Secondary)
        };
        let due = rows.iter().filter(|(id, row)| is_offered(row) && self.is_due(*id, row));
        let mut due = Vec::from_iter(due);
        due.sort_by_key(|(_, MirrorRow { verification: state, .. })| {
            (!state.is_requested, state.offset == 0, state.finished_unix_ms)
        });
        self.due = due.into_iter().map(|(id, _)| *id).collect();
    }

    pub(super) fn is_empty(&self) -> bool {
        self.due.is_empty()
    }

    pub(super) fn next(&mut self, tx: &Tx<'_>) -> Step<Option<mds::MirrorSlice>> {
        while let Some(&id) = self.due.front() {
            if let Some(row) = tx.get::<MirrorRow>(&id)?.filter(|row| self.is_due(id, row))
                && let Some(last) = row.points.last()
            {
                return Ok(Some(mds::MirrorSlice {
                    volume: id.0,
                    snapshot: last.snapshot.0,
                    data_key: data_key_of(encryption::key_of(tx, id)?.as_ref()),
                    disk: row.disk.to_string(),
                    point: last.id,
                    pass: row.verification.pass,
                    offset: row.verification.offset,
                    is_requested: row.verification.is_requested,
                    ..Default::default()
                }));
            }
            self.due.pop_front();
        }
        Ok(None)
    }

    /// Takes a worker's answer, and returns what the rows must record.
    pub(super) fn answered(&mut self, slice: &mds::MirrorSlice) -> Option<VerifiedSlice> {
        let volume = VolumeId(slice.volume);
        let earlier = self.failures.remove(&volume);
        if !slice.failure.is_empty() {
            let latest = clock::now();
            let first = earlier.map_or(latest, |failure| failure.first);
            let text = untrusted::line(&slice.failure);
            self.failures.insert(volume, Failure { text, first, latest });
            return None;
        }
        let &mds::MirrorSlice { pass, offset, end, .. } = slice;
        let found =
            Differences { bytes: slice.differing_bytes, first_offset: slice.first_difference };
        let snapshot = VolumeSnapshotId(slice.snapshot);
        Some(VerifiedSlice { volume, snapshot, pass, offset, end, found })
    }

    /// Why a volume's last slice failed, and whether its slices have been failing for longer than
    /// `GRACE`.
    pub(super) fn failure(&self, id: VolumeId) -> Option<(&str, bool)> {
        self.failures.get(&id).map(|it| (&it.text[..], it.latest - it.first > GRACE))
    }
}

/// The verification results that a secondary reports to users and to its source. The progress
/// fields are 0, because only the listing of mirrors fills them in.
pub(super) fn findings(row: &MirrorRow) -> Option<mds::MirrorVerification> {
    let state = &row.verification;
    row.is_secondary().then_some(mds::MirrorVerification {
        finished_unix_ms: state.finished_unix_ms,
        differing_bytes: state.known.bytes,
        first_difference: state.known.first_offset,
        done_bytes: 0,
        total_bytes: 0,
    })
}
