//! What the leader remembers of one peer, and what follows from that for each mirror.
//!
//! A new leader starts without this state, and learns it from the peer's next catalog. Invariant:
//! while the peer's state is unknown, nothing is overwritten and no promotion counts as planned.

use super::now_ms;
use super::untrusted::PeerCatalog;
use super::verification::{self, VerificationQueue};
use crate::call::error::list;
use ogee_common::clock::{self, Instant};
use ogee_common::id::VolumeId;
use ogee_common::name::id_text;
use ogee_common::size::ByteLen;
use ogee_mds_machine::mirrors::clock::MirrorClockRow;
use ogee_mds_machine::mirrors::rows::{MirrorPoint, MirrorRole, MirrorRow, PointHealth};
use ogee_proto::mds::{self, MirrorEntry, MirrorRole as Theirs, MirrorState as State};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// How long a worker's claim lasts without a renewal.
const CLAIM_LASTS: Duration = Duration::from_secs(15);
/// How long a peer may be silent, or a sync may keep failing, before that is reported as a problem.
pub(super) const GRACE: Duration = Duration::from_secs(60);

/// What the leader remembers about one peer. All times in milliseconds are by this site's
/// [`MirrorClockRow`].
pub(super) struct PeerLink {
    pub(super) claim: Option<(u64, Instant)>,
    /// The peer's latest list of its mirrors, whether we have fetched it or the peer has sent it.
    pub(super) catalog: Option<Arc<PeerCatalog>>,
    /// When `catalog` arrived. Without a catalog, when this leader first looked at the peer.
    pub(super) heard: Instant,
    /// The result of our worker's last catalog exchange, and a time before that exchange began.
    pub(super) fetched: Option<(u64, Result<Arc<PeerCatalog>, String>)>,
    pub(super) groups: BTreeMap<u64, GroupMemory>,
    /// Groups whose syncs are due, most overdue first.
    pub(super) due: Vec<u64>,
    pub(super) running: BTreeSet<u64>,
    /// For each volume, the worker's latest answer to whether it has writes that the peer lacks.
    pub(super) checked: BTreeMap<VolumeId, mds::MirrorCheck>,
    pub(super) verifying: VerificationQueue,
    /// This site's disks without a mirror, whose VMs have other disks mirrored to the peer.
    pub(super) unmirrored: Vec<mds::UnmirroredDisk>,
    /// The number of secondaries at this site that were created for the peer's volumes.
    pub(super) received: usize,
    /// Some volume here is demoted, or is a secondary of the peer.
    pub(super) is_receiving: bool,
    /// At the last inventory, demoting and resyncing by peer would have changed several volumes,
    /// and only volumes that are primary at both sites.
    pub(super) all_primaries_conflict: bool,
}

#[derive(Default)]
pub(super) struct GroupMemory {
    /// Syncs that were planned since the last progress.
    pub(super) attempts: u32,
    pub(super) planned: Option<Instant>,
    pub(super) is_first_copy: bool,
    /// The text of the last failure, and when the current series of failures began.
    pub(super) failure: Option<(String, Instant)>,
    /// A caller is waiting for a sync that contains all writes from before this time.
    pub(super) sync_unix_ms: u64,
}

impl GroupMemory {
    pub(super) fn fail(&mut self, text: String) {
        self.failure = Some((text, self.failure.take().map_or(clock::now(), |(_, since)| since)));
    }
}

impl Default for PeerLink {
    fn default() -> Self {
        Self {
            claim: None,
            catalog: None,
            heard: clock::now(),
            fetched: None,
            groups: BTreeMap::new(),
            due: vec![],
            running: BTreeSet::new(),
            checked: BTreeMap::new(),
            verifying: VerificationQueue::default(),
            unmirrored: vec![],
            received: 0,
            is_receiving: false,
            all_primaries_conflict: false,
        }
    }
}

/// What the rows say about a peer.
pub(super) struct PeerFacts {
    pub(super) name: String,
    /// This site's clock for mirrors.
    pub(super) clock: MirrorClockRow,
    pub(super) is_paused: bool,
    /// Why no sync can run in either direction.
    pub(super) obstacle: Option<String>,
}

/// The newest point that both sites have.
fn common<'r>(row: &'r MirrorRow, entry: &MirrorEntry) -> Option<&'r MirrorPoint> {
    row.points.iter().rfind(|point| entry.point == point.id || entry.points.contains(&point.id))
}

/// Whether one site is demoted, and the other is a secondary with all its writes.
pub(super) fn is_handed_over(row: &MirrorRow, entry: &MirrorEntry) -> bool {
    let has_roles = matches!(
        (row.role, entry.role()),
        (MirrorRole::Demoted, Theirs::Secondary) | (MirrorRole::Secondary, Theirs::Demoted)
    );
    has_roles && entry.point != 0 && entry.point == row.current()
}

/// Whether the data should flow from the peer to this site.
pub(super) fn is_downstream(row: &MirrorRow, entry: &MirrorEntry) -> bool {
    match (row.role, entry.role()) {
        (MirrorRole::Primary, _) | (_, Theirs::Secondary) => false,
        (MirrorRole::Demoted, Theirs::Demoted) => {
            row.may_be_replaced || entry.generation > row.generation
        }
        _ => true,
    }
}

/// The comparison that a worker must run to find out whether this site has writes that the peer
/// lacks. `None` if the roles make that irrelevant, or if the answer is known without reading data.
pub(super) fn check_of(
    id: VolumeId,
    row: &MirrorRow,
    entry: &MirrorEntry,
) -> Option<mds::MirrorCheck> {
    let base = common(row, entry).filter(|_| entry.role() != Theirs::Secondary)?;
    let snapshot = match row.role {
        MirrorRole::Primary => String::new(),
        MirrorRole::Demoted if base.id != row.current() => id_text(row.points.last()?.snapshot.0),
        _ => return None,
    };
    let base = id_text(base.snapshot.0);
    Some(mds::MirrorCheck { volume: id.0, snapshot, base, ..Default::default() })
}

impl PeerLink {
    pub(super) fn worker(&self) -> Option<u64> {
        self.claim.filter(|(_, renewed)| renewed.elapsed() < CLAIM_LASTS).map(|(worker, _)| worker)
    }

    pub(super) fn hear(&mut self, catalog: Arc<PeerCatalog>) {
        self.catalog = Some(catalog);
        self.heard = clock::now();
    }

    pub(super) fn entry(&self, row: &MirrorRow) -> Option<&MirrorEntry> {
        self.catalog.as_ref()?.entries.get(&row.disk)
    }

    pub(super) fn answer(&self, check: &mds::MirrorCheck) -> Option<&mds::MirrorCheck> {
        let answer = self.checked.get(&VolumeId(check.volume))?;
        (answer.snapshot == check.snapshot && answer.base == check.base).then_some(answer)
    }

    /// Whether this site has writes that the peer lacks, and that no admin has agreed to discard.
    /// `None` while that is not known.
    pub(super) fn is_written(
        &self,
        id: VolumeId,
        row: &MirrorRow,
        entry: &MirrorEntry,
    ) -> Option<bool> {
        if row.is_secondary() || row.may_be_replaced || entry.role() == Theirs::Secondary {
            return Some(false);
        }
        match check_of(id, row, entry) {
            Some(check) => self.answer(&check).map(|answer| answer.differs),
            None => Some(common(row, entry).is_none()),
        }
    }

    /// Whether the peer's syncs may replace this volume's content.
    pub(super) fn follows(&self, id: VolumeId, row: &MirrorRow, entry: &MirrorEntry) -> bool {
        is_downstream(row, entry) && self.is_written(id, row, entry) == Some(false)
    }

    /// When a catalog last showed that the peer is demoted and that this secondary has all its
    /// writes, or 0 if the latest one does not. The peer's admin may have promoted it again since.
    fn handed_over_unix_ms(&self, row: &MirrorRow) -> u64 {
        let Some((asked, Ok(catalog))) = &self.fetched else { return 0 };
        catalog.entries.get(&row.disk).filter(|it| is_handed_over(row, it)).map_or(0, |_| *asked)
    }

    /// The time that the secondary's next sync must reach, for the catalog; 0 if nobody waits.
    pub(super) fn wanted_sync_ms(&self, clock: &MirrorClockRow, row: &MirrorRow) -> u64 {
        let offered = self.entry(row).map_or(0, |entry| entry.offer_unix_ms);
        // The secondary reports a time from before our clock went back. Ask for a new sync, because
        // nothing else replaces that time.
        if offered > now_ms(clock) || (1..=clock.unknown_until_ms).contains(&offered) {
            return u64::MAX;
        }
        self.groups.get(&row.group).map_or(0, |group| group.sync_unix_ms)
    }

    /// The secondary has all writes from before this mirror time. How long ago that was is unknown
    /// unless it is after [`MirrorClockRow::unknown_until_ms`].
    pub(super) fn as_of_ms(&self, clock: &MirrorClockRow, row: &MirrorRow) -> Option<u64> {
        let now = now_ms(clock);
        let then = match self.entry(row) {
            _ if row.is_secondary() => {
                row.points.last()?.unix_ms.max(self.handed_over_unix_ms(row))
            }
            Some(entry) if is_handed_over(row, entry) => now,
            Some(entry) if entry.role() == Theirs::Secondary => {
                let known = common(row, entry).map_or(0, |point| point.unix_ms);
                let offered = if entry.offer_unix_ms <= now { entry.offer_unix_ms } else { 0 };
                Some(known.max(offered)).filter(|_| entry.point != 0)?
            }
            Some(entry) => common(row, entry)?.unix_ms,
            None if self.catalog.is_some() => return None,
            None => row.points.iter().rfind(|point| point.is_shared)?.unix_ms,
        };
        Some(then.min(now))
    }

    /// Why a mirror makes no progress, and whether the cause has lasted for longer than `GRACE`.
    pub(super) fn cause(&self, peer: &PeerFacts, row: &MirrorRow) -> Option<(String, bool)> {
        let is_silent = self.heard.elapsed() > GRACE;
        if let Some(obstacle) = &peer.obstacle {
            return Some((obstacle.clone(), is_silent));
        }
        let entry = self.entry(row);
        let pulls = row.is_secondary() || entry.is_some_and(|entry| is_downstream(row, entry));
        if let Some((_, Err(why))) = self.fetched.as_ref().filter(|_| pulls || is_silent) {
            return Some((why.clone(), is_silent));
        }
        if is_silent {
            return Some((format!("{} is silent; see: ogee peer ls", peer.name), true));
        }
        if pulls {
            let group = entry.map_or(row.group, |entry| entry.group);
            let (why, since) = self.groups.get(&group)?.failure.as_ref()?;
            return Some((why.clone(), since.elapsed() > GRACE));
        }
        let troubles = &self.catalog.as_ref()?.troubles;
        let trouble = troubles.get(&0).or(troubles.get(&row.group))?;
        Some((format!("at {}: {}", peer.name, trouble.text), trouble.is_lasting))
    }

    /// The paths of the disks that a failover of this mirror's group would leave behind.
    pub(super) fn left_behind(&self, row: &MirrorRow) -> impl Iterator<Item = &String> {
        let disks = match &self.catalog {
            _ if !row.is_secondary() => &self.unmirrored[..],
            Some(catalog) => &catalog.unmirrored[..],
            None => &[],
        };
        let group = row.group;
        disks.iter().filter(move |disk| disk.group == group).map(|disk| &disk.path)
    }

    /// What the comparisons of the two sites have found. They run at the secondary.
    pub(super) fn findings(&self, row: &MirrorRow) -> Option<mds::MirrorVerification> {
        verification::findings(row).or_else(|| self.entry(row)?.verification)
    }

    /// A mirror's state, and what to tell people. `path` is that of its volume.
    pub(super) fn state(
        &self,
        peer: &PeerFacts,
        id: VolumeId,
        row: &MirrorRow,
        path: &str,
    ) -> (State, String) {
        let (state, detail) = self.state_of_syncs(peer, id, row, path);
        let found = self.findings(row).filter(|found| found.differing_bytes > 0);
        let remark = match (found, self.verifying.failure(id)) {
            _ if state == State::Ended => None,
            _ if row.needs_full_copy => Some("a resync is copying all its data".to_owned()),
            (Some(found), _) => {
                let advice = match row.is_secondary() {
                    true => {
                        format!("if the data at {} is right: ogee mirror resync {path}", peer.name)
                    }
                    false => format!("to repair it, see at {}: ogee mirror status", peer.name),
                };
                Some(format!(
                    "the two sites differ within {}, from byte {}; {advice}; either site may be \
                     wrong, so first read: ogee mirror verify --help",
                    ByteLen(found.differing_bytes),
                    found.first_difference
                ))
            }
            (None, Some((why, true))) => Some(format!("it cannot be verified: {why}")),
            (None, _) => None,
        };
        let left = Vec::from_iter(self.left_behind(row));
        let left = (!left.is_empty() && state != State::Ended).then(|| {
            format!("its VM also has disks that are not mirrored: {}", list(left.into_iter()))
        });
        let parts = [detail].into_iter().filter(|it| !it.is_empty()).chain(remark).chain(left);
        let state = if state == State::Ok && found.is_some() { State::Differs } else { state };
        (state, Vec::from_iter(parts).join("; "))
    }

    fn state_of_syncs(
        &self,
        peer: &PeerFacts,
        id: VolumeId,
        row: &MirrorRow,
        path: &str,
    ) -> (State, String) {
        let entry = self.entry(row);
        let name = &peer.name;
        if let Some(conflict) = entry.and_then(|entry| self.conflict(name, id, row, entry, path)) {
            return self.unless_unreachable(name, conflict);
        }
        if row.has_ended {
            let text =
                format!("{name} mirrors it no more; to use or delete it: ogee mirror stop {path}");
            return (State::Ended, text);
        }
        let cause = self.cause(peer, row);
        let has_lasted = cause.as_ref().is_some_and(|(_, has_lasted)| *has_lasted);
        let cause = cause.map(|(why, _)| why);
        if row.is_secondary() && row.points.last().is_some_and(|p| p.health == PointHealth::Damaged)
        {
            let usual = || "a salvage or a recovery has hit it, so it is copied anew".to_owned();
            return (State::Damaged, cause.unwrap_or_else(usual));
        }
        if entry.is_some_and(|entry| is_handed_over(row, entry)) {
            let place = if row.is_secondary() { "here".to_owned() } else { format!("at {name}") };
            return (State::HandedOver, format!("next, {place}: ogee mirror promote {path}"));
        }
        let is_paused = match row.role {
            MirrorRole::Secondary => peer.is_paused,
            _ => entry.is_some_and(|entry| entry.is_paused),
        };
        let allowed = GRACE + 3 * Duration::from_secs(row.terms.interval_seconds.into());
        let as_of = self.as_of_ms(&peer.clock, row);
        let lag = as_of.map(|then| now_ms(&peer.clock).saturating_sub(then));
        // Without a catalog, the rows of an idle primary cannot tell whether the secondary is
        // current.
        let is_known = row.is_secondary() || self.catalog.is_some() || has_lasted;
        let state = match lag.map(Duration::from_millis) {
            _ if is_paused => State::Paused,
            None if has_lasted => State::Late,
            None => State::FirstCopy,
            Some(lag) if lag > allowed && is_known => State::Late,
            Some(_) => State::Ok,
        };
        let remark = || row.is_secondary().then(|| row.received.remark.clone());
        let unknown = as_of.filter(|then| *then <= peer.clock.unknown_until_ms).map(
            |_| "its lag is unknown until the next sync, because this site's clock has gone back",
        );
        let parts = cause.or_else(remark).into_iter().chain(unknown.map(str::to_owned));
        (state, Vec::from_iter(parts.filter(|part| !part.is_empty())).join("; "))
    }

    /// Replaces the advice for a conflict between two primaries if the peer does not answer. The
    /// usual advice is to give up one side's writes. If the peer has been destroyed, an admin could
    /// follow it only here, on the only remaining copy.
    fn unless_unreachable(&self, peer: &str, (state, advice): (State, String)) -> (State, String) {
        let is_silent = self.heard.elapsed() > GRACE;
        let is_unreachable = is_silent || matches!(self.fetched, Some((_, Err(_))));
        if !is_unreachable || !matches!(state, State::TwoPrimaries | State::SplitBrain) {
            return (state, advice);
        }
        let advice = format!(
            "{peer} does not answer, and was also primary when it last did; fail back when it \
             returns, or if it is permanently gone: ogee mirror stop --peer {peer}"
        );
        (if is_silent { State::Late } else { state }, advice)
    }

    /// Says where to run the `commands` that resolve a conflict between two primaries, and on which
    /// volumes. `--peer` is advised only for this site, because the peer may have other primaries
    /// that are not in conflict.
    fn demotion_advice(&self, peer: &str, path: &str, commands: impl Fn(&str) -> String) -> String {
        if !self.all_primaries_conflict {
            return format!("at the site that should become secondary: {}", commands(path));
        }
        let commands = commands(&format!("--peer {peer}"));
        format!(
            "if this site should become secondary for all volumes: {commands}; if {peer} should, \
             run there: ogee mirror status"
        )
    }

    /// The state and the advice for a mirror whose two sites disagree in a way that only an admin
    /// can resolve.
    fn conflict(
        &self,
        peer: &str,
        id: VolumeId,
        row: &MirrorRow,
        entry: &MirrorEntry,
        path: &str,
    ) -> Option<(State, String)> {
        let here = self.is_written(id, row, entry) == Some(true);
        let there = entry.is_written;
        let resync = format!("ogee mirror resync {path}");
        let promote =
            format!("at the site that should be primary: ogee mirror promote --force {path}");
        let diverged = |place: &str| {
            let state = if here && there { State::SplitBrain } else { State::Diverged };
            let both = if here && there { "both sites were written: " } else { "" };
            let text = format!(
                "{both}the demoted volume has writes that the other site lacks; to keep them as a \
                 snapshot and follow that site, run {place}: {resync}"
            );
            Some((state, text))
        };
        match (row.role, entry.role()) {
            (MirrorRole::Secondary, Theirs::Secondary) => Some((State::NoPrimary, promote)),
            (MirrorRole::Secondary, _) | (_, Theirs::Secondary) => None,
            (MirrorRole::Primary, Theirs::Primary) if here && there => {
                let advice = self.demotion_advice(peer, path, |what| {
                    format!("ogee mirror demote {what}, then: ogee mirror resync {what}")
                });
                let text = format!("both sites were written, and neither is overwritten; {advice}");
                Some((State::SplitBrain, text))
            }
            (MirrorRole::Primary, Theirs::Primary) => {
                let advice =
                    self.demotion_advice(peer, path, |what| format!("ogee mirror demote {what}"));
                Some((State::TwoPrimaries, format!("it is also primary at {peer}; {advice}")))
            }
            _ if is_downstream(row, entry) => diverged("here").filter(|_| here),
            (MirrorRole::Demoted, _) if entry.generation == row.generation => {
                Some((State::NoPrimary, promote))
            }
            _ => diverged(&format!("at {peer}")).filter(|_| there),
        }
    }
}
