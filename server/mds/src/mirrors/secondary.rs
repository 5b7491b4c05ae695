//! The secondary's side: gives each peer to one worker, plans its syncs, and keeps their history.
//!
//! A worker's claim on a peer only avoids duplicate work and keeps the bandwidth limit exact.
//! Safety depends on the holder of each sync, which is recorded in the replicated metadata.

use super::link::{PeerLink, check_of, is_handed_over};
use super::untrusted::{self, PeerCatalog};
use super::views::{MirrorRows, MirrorViews, Selection};
use super::{SENT_MAX, command, date, now_ms, retention};
use crate::call::error::{CallError, Result};
use crate::call::names;
use crate::core::{Core, RequestId};
use crate::memory::client_registry::ClientRegistry;
use ogee_common::clock::{self, Instant};
use ogee_common::id::{AttachEpoch, PeerId, VolumeId, VolumeSnapshotId};
use ogee_common::limits::SNAPSHOT_GROUP_VOLUMES_MAX;
use ogee_common::owner::DiskId;
use ogee_common::rng;
use ogee_mds_machine::Step;
use ogee_mds_machine::layers::tasks;
use ogee_mds_machine::mirrors;
use ogee_mds_machine::mirrors::clock::MirrorClockRow;
use ogee_mds_machine::mirrors::commands::MirrorCommand;
use ogee_mds_machine::mirrors::refusal::MirrorRefusal;
use ogee_mds_machine::mirrors::rows::{
    KeptSyncRow, MirrorPolicyRow, MirrorRole, MirrorRow, OpenSyncRow, PointHealth, SecondaryHead,
    SecondarySettingsRow, SyncHeader, TemplateRow,
};
use ogee_mds_machine::mirrors::syncs::{DEMOTED_SUFFIX, NewSync};
use ogee_mds_machine::mirrors::{inheritance, points, syncs, templates};
use ogee_mds_machine::outcome::{BegunSync, CommandOutcome, SyncCopy};
use ogee_mds_machine::snapshots::rows::SnapshotRow;
use ogee_mds_machine::tx::Tx;
use ogee_mds_machine::volumes::encryption;
use ogee_mds_machine::volumes::rows::VolumeRow;
use ogee_proto::key::data_key_of;
use ogee_proto::mds;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// The most initial full copies that run at once. More would leave no room for the syncs of volumes
/// that are already protected.
const FIRST_COPIES_MAX: usize = 4;
/// After this many attempts without progress, a sync is given up for a newer one.
const ATTEMPTS_MAX: u32 = 16;
/// The longest pause between two attempts.
const BACKOFF_SECONDS_MAX: u32 = 15;
/// Volumes or snapshots in one command or one reply.
const ITEMS_MAX: usize = 64;
/// How often a primary in a conflict is compared again.
const RECHECK_MS: u64 = 5000;
/// How long an expired sync is kept for a client that has opened the secondary and is reading that
/// sync.
const READER_HOLD: Duration = Duration::from_secs(6 * 3600);
/// The most syncs of one volume that expire at a time. Each expiry causes a merge on the disks, and
/// too many merges would hold up the next sync.
const EXPIRIES_PER_VOLUME: usize = 3;
/// The pause between two passes of [`Secondaries::expire_without_syncs`] while there is more to do.
const EXPIRY_PAUSE: Duration = Duration::from_secs(2);
const HOUR_MS: u64 = 3_600_000;
const TIDY_INTERVAL: Duration = Duration::from_secs(30);

#[derive(Default)]
pub(crate) struct SecondaryMemory {
    readers: BTreeMap<VolumeSnapshotId, Instant>,
    tidied: Option<Instant>,
    /// When the last pass of [`Secondaries::expire_without_syncs`] ended.
    expired: Option<Instant>,
    /// The hour and the rules for which such a pass has found nothing left to do.
    retained_for: Option<(u64, Vec<(PeerId, mds::Keep)>)>,
}

/// Serves the workers that pull from peers.
pub(crate) struct Secondaries {
    pub(crate) core: Arc<Core>,
    pub(crate) clients: Arc<ClientRegistry>,
    pub(crate) mirror_views: Arc<MirrorViews>,
    pub(crate) memory: Mutex<SecondaryMemory>,
}

/// Makes `worker` responsible for the peer, or renews its claim. Returns `false` if another worker
/// holds the claim, unless that worker's last attempt to reach the peer has failed.
fn claim(link: &mut PeerLink, worker: u64) -> bool {
    let has_failed = matches!(link.fetched, Some((_, Err(_))));
    let is_granted = has_failed || link.worker().is_none_or(|holder| holder == worker);
    if is_granted {
        link.claim = Some((worker, clock::now()));
    }
    is_granted
}

/// When a secondary needs its next sync, in mirror time. `None`: it has everything.
fn due_unix_ms(
    clock: &MirrorClockRow,
    row: &MirrorRow,
    entry: &mds::MirrorEntry,
    sync_unix_ms: u64,
) -> Option<u64> {
    let good = row.points.last().filter(|last| last.health == PointHealth::Good);
    let Some(last) = good.filter(|_| row.is_secondary() && !row.needs_full_copy) else {
        return Some(0);
    };
    if is_handed_over(row, entry) {
        return None;
    }
    let is_urgent = entry.role() == mds::MirrorRole::Demoted
        || entry.group != row.group
        || entry.sync_unix_ms > row.received.offer_unix_ms
        || last.unix_ms <= clock.unknown_until_ms
        || !(sync_unix_ms..=now_ms(clock)).contains(&last.unix_ms);
    Some(if is_urgent { 0 } else { last.unix_ms + u64::from(entry.interval_seconds) * 1000 })
}

/// Stores the groups whose syncs are due in `link.due`. Returns the mirror time at which the next
/// of the remaining groups becomes due.
fn find_due(
    link: &mut PeerLink,
    catalog: &PeerCatalog,
    rows: &MirrorRows,
    behind: &BTreeSet<VolumeId>,
    clock: &MirrorClockRow,
) -> u64 {
    let by_disk: BTreeMap<_, _> = rows.iter().map(|(id, row)| (row.disk, (*id, row))).collect();
    let own: BTreeSet<_> = rows.iter().map(|(_, row)| row.group).collect();
    link.groups.retain(|group, memory| {
        let is_offered = catalog.offered.contains_key(group);
        memory.failure.take_if(|_| !is_offered);
        is_offered || own.contains(group)
    });
    link.received = rows.iter().filter(|(_, row)| row.is_from_peer).count();
    link.is_receiving = rows.iter().any(|(_, row)| row.role != MirrorRole::Primary);
    let now = now_ms(clock);
    let mut next = u64::MAX;
    let mut due = vec![];
    for (group, disks) in &catalog.offered {
        let entries =
            disks.iter().filter_map(|disk| Some((by_disk.get(disk)?, &catalog.entries[disk])));
        let known = Vec::from_iter(entries);
        let follows = known.iter().all(|((id, row), entry)| link.follows(*id, row, entry));
        let memory = link.groups.entry(*group).or_default();
        if !follows {
            memory.fail(
                "a volume of its group is primary, has diverged, or is still being compared"
                    .to_owned(),
            );
            continue;
        }
        if disks.len() > SNAPSHOT_GROUP_VOLUMES_MAX {
            memory.fail(MirrorRefusal::GroupTooLarge.to_string());
            continue;
        }
        if known.iter().any(|((id, _), _)| behind.contains(id)) {
            memory.fail("the secondary's disks are still freeing its earlier syncs".to_owned());
            continue;
        }
        memory.sync_unix_ms = memory.sync_unix_ms.min(now);
        memory.is_first_copy = known.iter().all(|((_, row), _)| row.points.is_empty());
        let times = known
            .iter()
            .filter_map(|((_, row), e)| due_unix_ms(clock, row, e, memory.sync_unix_ms));
        match times.chain((known.len() < disks.len()).then_some(0)).min() {
            // Sort equally overdue groups by their last attempt, so that a group that keeps failing
            // does not starve the others.
            Some(time) if time <= now => due.push((time, memory.planned, *group)),
            later => {
                memory.failure = None;
                next = next.min(later.unwrap_or(u64::MAX));
            }
        }
    }
    due.sort_unstable();
    link.due = due.into_iter().map(|(.., group)| group).collect();
    next
}

/// Takes the groups that may begin, each with whether it should resume its last sync.
fn next_groups(link: &mut PeerLink, room: usize) -> Vec<(u64, bool)> {
    let is_first = |group: &&u64| link.groups.get(group).is_some_and(|it| it.is_first_copy);
    let mut first_copies = link.running.iter().filter(is_first).count();
    let mut taken = vec![];
    link.due.retain(|group| {
        let memory = link.groups.entry(*group).or_default();
        let pause = Duration::from_secs(memory.attempts.clamp(1, BACKOFF_SECONDS_MAX).into());
        if link.running.contains(group) || memory.planned.is_some_and(|then| then.elapsed() < pause)
        {
            return false;
        }
        if taken.len() >= room || memory.is_first_copy && first_copies >= FIRST_COPIES_MAX {
            return true;
        }
        link.running.insert(*group);
        first_copies += usize::from(memory.is_first_copy);
        memory.planned = Some(clock::now());
        memory.attempts = memory.attempts.saturating_add(1);
        taken.push((*group, memory.is_first_copy || !memory.attempts.is_multiple_of(ATTEMPTS_MAX)));
        false
    });
    taken
}

/// The syncs of a volume that the current retention rules do not keep, oldest first.
///
/// Ages are measured up to the last successful sync in either direction, not up to now, so that a
/// failing mirror never expires its last good copies. The snapshots of the mirror's points are
/// always kept, because a failback needs one as its base.
fn expired_without_sync(
    tx: &Tx<'_>,
    id: VolumeId,
    row: &MirrorRow,
    clock: &MirrorClockRow,
) -> Step<Vec<VolumeSnapshotId>> {
    let settings = tx.get::<SecondarySettingsRow>(&row.peer)?.unwrap_or_default();
    let all = tx.under::<KeptSyncRow>(&id)?.into_iter().filter(|(_, sync)| !sync.is_held);
    let (keys, syncs): (Vec<_>, Vec<_>) = all.unzip();
    let Some(newest) = syncs.last() else { return Ok(vec![]) };
    let kept = retention::kept(&syncs, &settings, newest.unix_ms);
    // A primary gets no new syncs that could displace the old ones, so those expire by their age.
    let sent = row.points.iter().rfind(|point| point.is_shared && !row.is_secondary());
    let sent_unix_ms = sent.map_or(0, |point| clock.unix_ms(point.unix_ms));
    let mut expired = vec![];
    for (at, ((_, snapshot), sync)) in keys.into_iter().zip(&syncs).enumerate() {
        let reach_ms = retention::reach_ms(&settings.keep, sync.interval_seconds);
        let is_old = sent_unix_ms > sync.until_unix_ms.max(sync.unix_ms + reach_ms);
        let is_from_before_loss = sync.until_unix_ms > newest.unix_ms
            && !tx.expect::<SnapshotRow>(&snapshot)?.name.ends_with(DEMOTED_SUFFIX);
        let is_point = row.points.iter().any(|point| point.snapshot == snapshot);
        if (is_old || !kept.contains(&at)) && !is_from_before_loss && !is_point {
            expired.push(snapshot);
        }
    }
    Ok(expired)
}

fn copy_message(copy: &SyncCopy) -> mds::MirrorCopy {
    let &SyncCopy { volume, snapshot, base, size_bytes, data_key, offset, is_full } = copy;
    let read = Some(mds::MirrorRead { snapshot, base });
    mds::MirrorCopy { volume: volume.0, read, size_bytes, data_key, offset, is_full }
}

impl Secondaries {
    pub(crate) async fn claim_mirror_peer(
        &self,
        r: mds::ClaimMirrorPeerRequest,
    ) -> Result<mds::MirrorClaim> {
        let peer = self.mirror_views.paired(r.peer).await?;
        if !self.mirror_views.with_link(peer, |link| claim(link, r.worker)) {
            return Ok(mds::MirrorClaim::default());
        }
        let catalog = Some(self.mirror_views.catalog(peer).await?);
        let unix_ms = now_ms(&self.mirror_views.clock()?);
        Ok(mds::MirrorClaim { granted: true, catalog, unix_ms })
    }

    async fn claimed(&self, peer: u64, worker: u64) -> Result<PeerId> {
        let peer = self.mirror_views.paired(peer).await?;
        let is_granted = self.mirror_views.with_link(peer, |link| claim(link, worker));
        if is_granted { Ok(peer) } else { Err(MirrorRefusal::Fenced.into()) }
    }

    pub(crate) async fn plan_mirror_syncs(
        &self,
        r: mds::PlanMirrorSyncsRequest,
    ) -> Result<mds::MirrorPlan> {
        let peer = self.claimed(r.peer, r.worker).await?;
        let SecondarySettingsRow { bandwidth, paused, .. } =
            self.core.row(&peer)?.unwrap_or_default();
        let mut plan = mds::MirrorPlan { bandwidth, paused, wait_ms: 1000, ..Default::default() };
        self.mirror_views.with_link(peer, |link| {
            link.running = r.running.into_iter().collect();
            link.checked.extend(r.checked.into_iter().map(|it| (VolumeId(it.volume), it)));
            for mds::MirrorFailure { group, text } in r.failures {
                link.groups.entry(group).or_default().fail(untrusted::line(&text));
            }
        });
        let answered =
            |slice| self.mirror_views.with_link(peer, |link| link.verifying.answered(&slice));
        if let Some(slice) = r.verified.and_then(answered) {
            self.core.propose(command(MirrorCommand::Verified(slice))).await?;
        }
        let fetched = match r.catalog.map(untrusted::catalog) {
            Some(checked) => Some(checked.map(Arc::new).map_err(|error| error.to_string())),
            None => (!r.failure.is_empty()).then(|| Err(untrusted::line(&r.failure))),
        };
        if let Some(fetched) = fetched {
            self.survey(peer, r.claim_unix_ms, fetched, &mut plan).await?;
        }
        let unix_ms = now_ms(&self.mirror_views.clock()?);
        self.mirror_views.with_link(peer, |link| {
            let Some((_, Ok(catalog))) = link.fetched.clone().filter(|_| !paused) else {
                return Ok(plan);
            };
            for (group, resumes) in next_groups(link, r.room as usize) {
                let disks = catalog.offered.get(&group).map_or(&[][..], Vec::as_slice);
                let holdings = self.holdings(peer, disks, resumes)?;
                plan.syncs.push(mds::MirrorSyncRequest { group, holdings, unix_ms });
            }
            if r.may_verify {
                plan.slice = self.core.read(|tx| link.verifying.next(tx))?;
            }
            plan.more = !link.due.is_empty() || !link.verifying.is_empty();
            Ok(plan)
        })
    }

    /// Updates the plan for a peer's mirrors from the result of a catalog exchange.
    async fn survey(
        &self,
        peer: PeerId,
        claim_unix_ms: u64,
        fetched: Result<Arc<PeerCatalog>, String>,
        plan: &mut mds::MirrorPlan,
    ) -> Result<()> {
        let rows = self.mirror_views.all(&Selection::of_peer(peer)).await?;
        let behind = self.core.read(tasks::behind_with_merges)?;
        let clock = self.mirror_views.clock()?;
        let mut volumes = vec![];
        // Large catalogs are exchanged less often.
        let mut wait_ms = (1000 + 2 * rows.len() as u64).min(10_000);
        self.mirror_views.with_link(peer, |link| {
            // Record the failure under group 0, which stands for all groups. A peer that can reach
            // us then learns why we cannot reach it.
            match &fetched {
                Err(why) => link.groups.entry(0).or_default().fail(why.clone()),
                Ok(catalog) => {
                    link.hear(catalog.clone());
                    link.verifying.refill(&rows, catalog);
                    let next = find_due(link, catalog, &rows, &behind, &clock);
                    wait_ms = next.saturating_sub(now_ms(&clock)).clamp(wait_ms / 2, wait_ms);
                    for (id, row) in rows.iter().filter(|(_, row)| row.is_secondary()) {
                        let has_ended = !catalog.entries.contains_key(&row.disk);
                        volumes.extend((has_ended != row.has_ended).then_some((*id, has_ended)));
                    }
                }
            }
            link.fetched = Some((claim_unix_ms, fetched));
            self.checks(link, &rows).map(|checks| plan.checks = checks)
        })?;
        plan.wait_ms = u32::try_from(wait_ms).unwrap_or(u32::MAX);
        if !volumes.is_empty() {
            self.core.propose(command(MirrorCommand::SetEnded { volumes })).await?;
        }
        Ok(())
    }

    /// The comparisons that the worker should run to find out whether this site has writes that the
    /// peer lacks. Unanswered ones come first, then those whose answer is out of date.
    fn checks(&self, link: &mut PeerLink, rows: &MirrorRows) -> Result<Vec<mds::MirrorCheck>> {
        let unix_ms = clock::unix_ms();
        let needed: BTreeMap<_, _> = rows
            .iter()
            .filter_map(|(id, row)| Some((*id, check_of(*id, row, link.entry(row)?)?)))
            .collect();
        link.checked.retain(|id, _| needed.contains_key(id));
        let is_old = |answer: &mds::MirrorCheck| {
            answer.snapshot.is_empty() && answer.unix_ms.abs_diff(unix_ms) > RECHECK_MS
        };
        let mut checks = Vec::from_iter(needed.into_values());
        checks.retain(|check| link.answer(check).is_none_or(is_old));
        // Shuffle before truncating, so that comparisons that always fail do not crowd out the
        // others.
        rng::shuffle(&mut checks);
        checks.sort_by_key(|check| link.answer(check).map(|answer| answer.unix_ms));
        checks.truncate(ITEMS_MAX);
        for check in &mut checks {
            let key = self.core.read(|tx| encryption::key_of(tx, VolumeId(check.volume)))?;
            check.data_key = data_key_of(key.as_ref());
            check.unix_ms = unix_ms;
        }
        Ok(checks)
    }

    fn holdings(
        &self,
        peer: PeerId,
        disks: &[DiskId],
        resumes: bool,
    ) -> Result<Vec<mds::MirrorHolding>> {
        self.core.read(|tx| {
            let mut holdings = vec![];
            for disk in disks {
                let Some((_, row)) = mirrors::by_disk(tx, peer, *disk)? else { continue };
                let mut points = vec![];
                for point in &row.points {
                    points.extend(points::is_fit_base(tx, point)?.then_some(point.id));
                }
                let incoming = match row.head {
                    SecondaryHead::Receiving { point, .. } if resumes => point,
                    _ => 0,
                };
                let disk = disk.to_string();
                holdings.push(mds::MirrorHolding {
                    disk,
                    current: row.current(),
                    points,
                    incoming,
                });
            }
            Ok(holdings)
        })
    }

    pub(crate) async fn begin_mirror_sync(
        &self,
        id: RequestId,
        r: mds::BeginMirrorSyncRequest,
    ) -> Result<mds::MirrorSync> {
        let peer = self.claimed(r.peer, r.worker).await?;
        let sync =
            self.new_sync(peer, &r.request.unwrap_or_default(), &r.offer.unwrap_or_default())?;
        let header = sync.header.clone();
        let begin = command(MirrorCommand::Begin(Box::new(sync)));
        let CommandOutcome::MirrorSync(begun) = self.core.propose_once(id, begin).await? else {
            return Err(CallError::OTHER_OUTCOME);
        };
        match begun {
            BegunSync::Copy { holder, copies, is_template } => {
                copies.iter().try_for_each(|copy| self.dismiss(copy.volume))?;
                let copies = copies.iter().map(copy_message).collect();
                return Ok(mds::MirrorSync { holder, copies, is_template });
            }
            BegunSync::Unchanged(volumes) => self.finish(&header, &volumes).await?,
            BegunSync::Waits => {}
        }
        Ok(mds::MirrorSync::default())
    }

    fn new_sync(
        &self,
        peer: PeerId,
        request: &mds::MirrorSyncRequest,
        offer: &mds::MirrorOffer,
    ) -> Result<NewSync> {
        // Derive the time of the data from our own clock and the age that the source reports, so
        // that the two sites' clocks need not agree.
        let unix_ms = request.unix_ms.saturating_sub(offer.age_ms);
        let holdings = untrusted::holdings(request)?;
        let mut sync = NewSync {
            holder: rng::nonzero_u64(),
            header: SyncHeader {
                peer,
                group: request.group,
                point: offer.point,
                unix_ms,
                offer_unix_ms: offer.unix_ms,
                // Use this site's clock for the date in the snapshot's name. After an attack on the
                // source, admins pick an earlier sync by that name, so the source must not control
                // it.
                date: date(self.mirror_views.clock()?.unix_ms(request.unix_ms)),
            },
            volumes: untrusted::volumes(offer)?,
            expected: holdings.iter().map(|(disk, held)| (*disk, held.current)).collect(),
            following: BTreeSet::new(),
            running: BTreeSet::new(),
        };
        let has_asked = self.core.row::<SecondarySettingsRow>(&peer)?.is_some();
        let name = self.mirror_views.peer_facts(peer)?.name;
        self.mirror_views.with_link(peer, |link| {
            for source in &sync.volumes {
                match self.core.read(|tx| mirrors::by_disk(tx, peer, source.disk))? {
                    Some((id, row)) => {
                        let follows = link.entry(&row).is_some_and(|e| link.follows(id, &row, e));
                        sync.following.extend(follows.then_some(id));
                    }
                    None if !has_asked && !link.is_receiving => {
                        let why = format!(
                            "this site has not asked for volumes from {name}; only if you expect \
                             them: ogee peer set {name} --resume"
                        );
                        return Err(MirrorRefusal::blocked(&source.path, why).into());
                    }
                    None if link.received >= SENT_MAX as usize => {
                        let what = "volumes from one peer".to_owned();
                        return Err(MirrorRefusal::TooMany { what, max: SENT_MAX }.into());
                    }
                    None => link.received += 1,
                }
            }
            if sync.volumes.iter().any(|source| !source.templates.is_empty()) {
                sync.running.clone_from(&link.running);
            }
            Ok(sync)
        })
    }

    /// Notifies the client, if any, from which a command has just taken the volume.
    pub(super) fn dismiss(&self, id: VolumeId) -> Result<()> {
        if let Some(row) = self.core.row::<VolumeRow>(&id)? {
            let ended = row.attached.map_or(row.epoch, |new| AttachEpoch(new.epoch.0 - 1));
            self.clients.ended(id, ended);
        }
        Ok(())
    }

    pub(crate) async fn note_mirror_sync(
        &self,
        r: mds::NoteMirrorSyncRequest,
    ) -> Result<mds::Empty> {
        names::at_most(SNAPSHOT_GROUP_VOLUMES_MAX, "volumes", r.copies.len())?;
        self.core.lead().await?;
        let header = self.core.read(|tx| syncs::open(tx, r.holder))?.header;
        let mut offsets = vec![];
        for copy in r.copies {
            let id = VolumeId(copy.volume);
            let head = self.core.row::<MirrorRow>(&id)?.map(|row| row.head);
            if matches!(head, Some(SecondaryHead::Receiving { offset, .. }) if offset < copy.offset)
            {
                offsets.push((id, copy.offset));
            }
        }
        if !offsets.is_empty() {
            self.core.propose(command(MirrorCommand::Note { holder: r.holder, offsets })).await?;
            self.progressed(&header);
        }
        Ok(mds::Empty {})
    }

    pub(crate) async fn commit_mirror_sync(
        &self,
        id: RequestId,
        r: mds::CommitMirrorSyncRequest,
    ) -> Result<mds::Empty> {
        self.core.lead().await?;
        let sync = self.core.row::<OpenSyncRow>(&r.holder)?;
        let commit = MirrorCommand::Commit { holder: r.holder, stats: r.stats.unwrap_or_default() };
        self.core.propose_once(id, command(commit)).await?;
        if let Some(sync) = sync {
            let volumes = Vec::from_iter(sync.volumes.iter().map(|(id, _)| *id));
            self.finish(&sync.header, &volumes).await?;
        }
        Ok(mds::Empty {})
    }

    fn progressed(&self, header: &SyncHeader) {
        self.mirror_views.with_link(header.peer, |link| {
            let group = link.groups.entry(header.group).or_default();
            group.attempts = 0;
            group.failure = None;
        });
    }

    /// Applies the retention after a whole sync.
    async fn finish(&self, header: &SyncHeader, volumes: &[VolumeId]) -> Result<()> {
        self.progressed(header);
        self.mirror_views.with_link(header.peer, |link| link.due.retain(|it| *it != header.group));
        let settings = self.core.row::<SecondarySettingsRow>(&header.peer)?.unwrap_or_default();
        let mut syncs = vec![];
        for volume in volumes {
            self.dismiss(*volume)?;
            let all = self.core.read(|tx| Ok(tx.under::<KeptSyncRow>(volume)?))?;
            let (held, shown): (Vec<_>, Vec<_>) = all.into_iter().partition(|(_, it)| it.is_held);
            syncs.extend(held.iter().map(|((_, id), _)| *id).filter(|id| !self.is_read(id)));
            let (keys, shown): (Vec<_>, Vec<_>) = shown.into_iter().unzip();
            let kept = retention::kept(&shown, &settings, clock::unix_ms());
            let expired = keys.iter().enumerate().filter(|(at, _)| !kept.contains(at));
            syncs.extend(expired.map(|(_, (_, id))| *id).take(EXPIRIES_PER_VOLUME));
        }
        self.expire(&syncs).await
    }

    fn is_read(&self, sync: &VolumeSnapshotId) -> bool {
        self.memory.lock().readers.contains_key(sync)
    }

    async fn expire(&self, syncs: &[VolumeSnapshotId]) -> Result<()> {
        if !syncs.is_empty() {
            let held = syncs.iter().copied().filter(|id| self.is_read(id)).collect();
            let syncs = syncs.to_vec();
            self.core.propose(command(MirrorCommand::Expire { syncs, held })).await?;
        }
        Ok(())
    }

    /// Deletes expired syncs in the cases where no new sync would trigger that: at once after the
    /// retention rules have changed, because the site may be too full to sync, and every hour for
    /// volumes that have been promoted.
    async fn expire_without_syncs(&self) -> Result<()> {
        let settings = self.core.rows::<SecondarySettingsRow>()?;
        let rules = Vec::from_iter(settings.into_iter().map(|(peer, row)| (peer, row.keep)));
        let occasion = Some((clock::unix_ms() / HOUR_MS, rules));
        {
            let memory = self.memory.lock();
            let rests = memory.expired.is_some_and(|then| then.elapsed() < EXPIRY_PAUSE);
            if rests || memory.retained_for == occasion {
                return Ok(());
            }
        }
        let behind = self.core.read(tasks::behind_with_merges)?;
        let clock = self.mirror_views.clock()?;
        let mut is_done = true;
        for page in self.mirror_views.all(&Selection::default()).await?.chunks(ITEMS_MAX) {
            let mut syncs = vec![];
            for (id, row) in page {
                let mut expired =
                    self.core.read(|tx| expired_without_sync(tx, *id, row, &clock))?;
                // Only a sync releases a sync that is held for a reader, so leave it for later.
                expired.retain(|sync| !self.is_read(sync));
                is_done &= expired.is_empty();
                if !behind.contains(id) {
                    syncs.extend(expired.into_iter().take(EXPIRIES_PER_VOLUME));
                }
            }
            self.expire(&syncs).await?;
            tokio::task::yield_now().await;
        }
        let mut memory = self.memory.lock();
        memory.expired = Some(clock::now());
        memory.retained_for = occasion.filter(|_| is_done);
        Ok(())
    }

    /// Records that a client has opened a secondary, and is reading this sync.
    pub(crate) fn note_reader(&self, sync: VolumeSnapshotId) {
        self.memory.lock().readers.insert(sync, clock::now());
    }

    /// A periodic job of the leader, which deletes the syncs, templates and inherited policies that
    /// are no longer needed.
    pub(crate) async fn tidy(&self) -> Result<()> {
        self.expire_without_syncs().await?;
        {
            let mut memory = self.memory.lock();
            if memory.tidied.is_some_and(|then| then.elapsed() < TIDY_INTERVAL) {
                return Ok(());
            }
            memory.tidied = Some(clock::now());
            memory.readers.retain(|_, opened| opened.elapsed() < READER_HOLD);
        }
        for (_, policy) in self.core.rows::<MirrorPolicyRow>()? {
            if self.core.read(|tx| inheritance::is_obsolete(tx, &policy))? {
                self.core.propose(command(MirrorCommand::DropObsoletePolicies)).await?;
            }
        }
        let now = clock::unix_ms();
        let mut unused = vec![];
        for ((snapshot, peer), _) in self.core.rows::<TemplateRow>()? {
            if self.core.read(|tx| templates::is_unused(tx, snapshot, peer, now))? {
                unused.push((snapshot, peer));
            }
        }
        unused.truncate(ITEMS_MAX);
        let unfinished = self.core.read(|tx| templates::abandoned(tx, now))?;
        if !unused.is_empty() || !unfinished.is_empty() {
            self.core.propose(command(MirrorCommand::DropTemplates { unused, unfinished })).await?;
        }
        Ok(())
    }
}
