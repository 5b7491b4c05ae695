//! Reports the state of mirrors: to the peer as a catalog, to users as a list, and in status and
//! metrics.
//!
//! Invariants: the lock on the leader's memory is taken before the rows are read, never during a
//! read. No read covers more than one page of mirrors, because metadata commands are blocked
//! meanwhile.

use super::link::{GRACE, PeerFacts, PeerLink};
use super::steps::StepDetector;
use super::unmirrored::UnmirroredVolume;
use super::untrusted::{self, TROUBLES_MAX, UNMIRRORED_MAX};
use super::{SENT_MAX, command, now_ms, verification};
use crate::access::peers::Peers;
use crate::call::caller::Caller;
use crate::call::error::Result;
use crate::call::names;
use crate::core::Core;
use ogee_common::clock::{self, Instant};
use ogee_common::id::{PeerId, Term, VolumeId};
use ogee_mds_machine::access::peers;
use ogee_mds_machine::access::refusal::PeerRefusal;
use ogee_mds_machine::access::rows::PeerRow;
use ogee_mds_machine::mirrors;
use ogee_mds_machine::mirrors::clock::MirrorClockRow;
use ogee_mds_machine::mirrors::commands::MirrorCommand;
use ogee_mds_machine::mirrors::refusal::MirrorRefusal;
use ogee_mds_machine::mirrors::rows::{
    MirrorRole, MirrorRow, MirrorSweepRow, SecondaryHead, SecondarySettingsRow,
};
use ogee_mds_machine::snapshots::rows::SnapshotRow;
use ogee_mds_machine::unless_refused;
use ogee_mds_machine::volumes::namespace;
use ogee_mds_machine::volumes::rows::VolumeRow;
use ogee_mds_planners::health::MirrorFacts;
use ogee_proto::mds::{self, MirrorState};
use ogee_proto::policy::is_below;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

const MIRRORS_AT_ONCE: usize = 256;
/// Limits the time spent on the inventory to about 1/`INVENTORY_SHARE` of the leader's time.
const INVENTORY_SHARE: u32 = 20;

pub(super) type MirrorRows = Vec<(VolumeId, MirrorRow)>;

#[derive(Default)]
pub(crate) struct MirrorInventory {
    pub(crate) summaries: Vec<mds::MirrorSummary>,
    pub(crate) facts: Arc<Vec<MirrorFacts>>,
    next: Option<Instant>,
}

#[derive(Default)]
pub(crate) struct MirrorMemory {
    term: Term,
    links: BTreeMap<PeerId, PeerLink>,
    inventory: Arc<MirrorInventory>,
    steps: StepDetector,
}

/// A validated [`mds::MirrorSelection`].
#[derive(Default)]
pub(super) struct Selection {
    pub(super) volumes: BTreeSet<VolumeId>,
    pub(super) folders: Vec<String>,
    peer: Option<PeerId>,
    policy: String,
    /// Whether to include partly copied templates, whose clones do not exist yet.
    with_templates: bool,
}

impl Selection {
    pub(super) fn of_peer(peer: PeerId) -> Self {
        Self { peer: Some(peer), ..Self::default() }
    }

    /// Whether the selection has no condition other than the peer.
    pub(super) fn is_whole(&self) -> bool {
        self.volumes.is_empty() && self.folders.is_empty() && self.policy.is_empty()
    }

    pub(super) fn is_by_name(&self) -> bool {
        !self.volumes.is_empty() && self.folders.is_empty()
    }

    /// Whether the folders and the policy of the selection include a volume that is not named.
    pub(super) fn covers(&self, path: &str, policy: &str) -> bool {
        let has_no_paths = self.volumes.is_empty() && self.folders.is_empty();
        (has_no_paths || self.folders.iter().any(|folder| is_below(path, folder)))
            && (self.policy.is_empty() || self.policy == policy)
    }
}

/// Knows the state of each mirror.
pub(crate) struct MirrorViews {
    pub(crate) core: Arc<Core>,
    pub(crate) peers: Arc<Peers>,
    pub(crate) memory: Mutex<MirrorMemory>,
}

impl MirrorViews {
    fn memory(&self) -> parking_lot::MutexGuard<'_, MirrorMemory> {
        let term = self.core.log.lead().borrow().term;
        let mut memory = self.memory.lock();
        if memory.term != term {
            *memory = MirrorMemory { term, ..MirrorMemory::default() };
        }
        memory
    }

    pub(super) fn with_link<T>(&self, peer: PeerId, work: impl FnOnce(&mut PeerLink) -> T) -> T {
        work(self.memory().links.entry(peer).or_default())
    }

    /// The clock for all mirror times. It already compensates for a step of the wall clock that has
    /// not been stored yet.
    pub(super) fn clock(&self) -> Result<MirrorClockRow> {
        let stored = self.core.read(ogee_mds_machine::mirrors::clock::of)?;
        Ok(self.memory().steps.observe(&stored, clock::now(), clock::unix_ms()))
    }

    /// Confirms that this node is the leader, stores any step of the clock, and finishes applying
    /// changed policies to all volumes.
    pub(crate) async fn settle(&self) -> Result<()> {
        self.core.lead().await?;
        if self.core.read(|tx| Ok(tx.has_under::<PeerRow>(&())?))? {
            let observed = self.clock()?;
            if observed.ahead_ms > self.core.read(ogee_mds_machine::mirrors::clock::of)?.ahead_ms {
                self.core.propose(command(MirrorCommand::AdvanceClock(observed))).await?;
            }
        }
        while self.core.row::<MirrorSweepRow>(&())?.is_some() {
            self.core.propose(command(MirrorCommand::Sweep)).await?;
        }
        Ok(())
    }

    /// The first step of every call that a snapclone makes about a peer. Fails with `Denied` if the
    /// pairing has been revoked.
    pub(super) async fn paired(&self, peer: u64) -> Result<PeerId> {
        names::id("peer", peer)?;
        self.settle().await?;
        self.core.read(|tx| peers::require_paired(tx, PeerId(peer)))?;
        Ok(PeerId(peer))
    }

    pub(super) fn peer_facts(&self, peer: PeerId) -> Result<PeerFacts> {
        let row: PeerRow = self.core.row(&peer)?.ok_or(MirrorRefusal::Changed)?;
        let unpaired = self.core.read(|tx| peers::require_paired(tx, peer)).err();
        let no_worker = || self.peers.lacks_worker().then(|| PeerRefusal::NoWorker.to_string());
        Ok(PeerFacts {
            name: row.name,
            clock: self.clock()?,
            is_paused: self.core.row::<SecondarySettingsRow>(&peer)?.is_some_and(|row| row.paused),
            obstacle: unpaired.map(|why| why.to_string()).or_else(no_worker),
        })
    }

    /// Fails with `NotFound` for a peer or a path that does not exist.
    pub(super) fn selection(&self, message: Option<mds::MirrorSelection>) -> Result<Selection> {
        let mds::MirrorSelection { paths, peer, policy } = message.unwrap_or_default();
        names::at_most(MIRRORS_AT_ONCE, "paths", paths.len())?;
        let mut selection = Selection { policy, ..Selection::default() };
        if !peer.is_empty() {
            selection.peer = Some(self.core.read(|tx| peers::by_name(tx, &peer))?.0);
        }
        for path in paths {
            let path = names::path("path", path.trim_end_matches('/'))?;
            let parts = Vec::from_iter(path.split('/'));
            let folder = self.core.read(|tx| Ok(unless_refused(namespace::folder(tx, &parts))?))?;
            match self.core.volume_at(&path) {
                Ok(id) => drop(selection.volumes.insert(id)),
                // For a tenant, treat an unknown path as an empty folder, so that the tenant cannot
                // learn which names exist.
                Err(_) if folder.is_some() || Caller::current().limited().is_some() => {
                    selection.folders.push(path);
                }
                Err(error) => return Err(error),
            }
        }
        Ok(selection)
    }

    /// Reads the page of mirrors after `cursor`, and advances the cursor. After the last page, the
    /// cursor is `None`.
    fn page(&self, wanted: &Selection, cursor: &mut Option<VolumeId>) -> Result<MirrorRows> {
        let caller = Caller::current();
        self.core.read(|tx| {
            let mut rows = vec![];
            if wanted.is_by_name() {
                for id in wanted.volumes.iter().filter(|id| Some(**id) > *cursor) {
                    rows.extend(tx.get::<MirrorRow>(id)?.map(|row| (*id, row)));
                }
            } else {
                rows = tx.scan::<MirrorRow>(&(), cursor.as_ref(), MIRRORS_AT_ONCE)?;
            }
            *cursor = rows.get(MIRRORS_AT_ONCE - 1).map(|(id, _)| *id);
            let mut page = vec![];
            for (id, row) in rows {
                let has_progress = matches!(row.head, SecondaryHead::Receiving { offset: 1.., .. });
                if row.is_template() && !(wanted.with_templates && has_progress)
                    || wanted.peer.is_some_and(|peer| peer != row.peer)
                    || !wanted.policy.is_empty() && wanted.policy != row.terms.policy
                    || tx.expect::<VolumeRow>(&id)?.is_deleted()
                    || !caller.sees(tx, id)?
                {
                    continue;
                }
                if !wanted.folders.is_empty() && !wanted.volumes.contains(&id) {
                    let path = mirrors::path_of(tx, id)?;
                    if !wanted.folders.iter().any(|folder| is_below(&path, folder)) {
                        continue;
                    }
                }
                page.push((id, row));
            }
            Ok(page)
        })
    }

    /// The selected mirrors, without those in the trash.
    pub(super) async fn all(&self, wanted: &Selection) -> Result<MirrorRows> {
        let mut cursor = None;
        let mut all = self.page(wanted, &mut cursor)?;
        while cursor.is_some() {
            tokio::task::yield_now().await;
            all.extend(self.page(wanted, &mut cursor)?);
        }
        Ok(all)
    }

    /// Builds the catalog that is sent to a peer, which lists only the mirrors with that peer.
    pub(super) async fn catalog(&self, peer: PeerId) -> Result<mds::MirrorCatalog> {
        let mut rows = self.all(&Selection::of_peer(peer)).await?;
        // If there are too many mirrors for one catalog, list the oldest volumes, so that a flood
        // of new ones does not stop their syncs. The peer reports that the limit is exceeded.
        rows.truncate(2 * SENT_MAX as usize);
        let PeerFacts { is_paused, clock, .. } = self.peer_facts(peer)?;
        Ok(self.with_link(peer, |link| {
            let entry = |(id, row): &(VolumeId, MirrorRow)| mds::MirrorEntry {
                disk: row.disk.to_string(),
                group: row.group,
                role: row.role.to_wire().into(),
                generation: row.generation,
                interval_seconds: row.terms.interval_seconds,
                point: if row.role == MirrorRole::Primary { 0 } else { row.current() },
                points: row.points.iter().rev().map(|point| point.id).collect(),
                offer_unix_ms: row.received.offer_unix_ms,
                sync_unix_ms: link.wanted_sync_ms(&clock, row),
                is_written: link.entry(row).and_then(|e| link.is_written(*id, row, e))
                    == Some(true),
                is_paused: is_paused && row.role != MirrorRole::Primary,
                verification: verification::findings(row),
            };
            let troubles = link.groups.iter().filter_map(|(group, memory)| {
                let (text, since) = memory.failure.clone()?;
                Some(mds::MirrorTrouble {
                    group: *group,
                    text,
                    is_lasting: since.elapsed() > GRACE,
                })
            });
            mds::MirrorCatalog {
                entries: rows.iter().map(entry).collect(),
                troubles: troubles.take(TROUBLES_MAX).collect(),
                unmirrored: link.unmirrored.clone(),
            }
        }))
    }

    /// Describes a mirror for a listing. Returns `None` if the volume has been removed meanwhile.
    pub(super) fn described(
        &self,
        peer: &PeerFacts,
        id: VolumeId,
        row: &MirrorRow,
    ) -> Result<Option<mds::Mirror>> {
        let found = self.core.read(|tx| {
            let Some(volume) = tx.get::<VolumeRow>(&id)? else { return Ok(None) };
            Ok(Some((namespace::selector_of(tx, id, &volume)?, volume.size_bytes)))
        })?;
        let Some((path, size_bytes)) = found else { return Ok(None) };
        let last = row.points.last().filter(|_| row.is_secondary());
        let snapshot = last.map(|last| self.core.row::<SnapshotRow>(&last.snapshot)).transpose()?;
        let (done_bytes, total_bytes) = match row.head {
            SecondaryHead::Receiving { offset, .. } => (offset, size_bytes),
            _ => (0, 0),
        };
        Ok(Some(self.with_link(row.peer, |link| {
            let (state, detail) = link.state(peer, id, row, &path);
            let as_of_ms = link.as_of_ms(&peer.clock, row);
            let as_of_ms = as_of_ms.filter(|then| *then > peer.clock.unknown_until_ms);
            let mut verification = link.findings(row).unwrap_or_default();
            let pass = &row.verification;
            let is_running = row.is_secondary() && (pass.is_requested || pass.offset > 0);
            (verification.done_bytes, verification.total_bytes) =
                if is_running { (pass.offset, size_bytes) } else { (0, 0) };
            mds::Mirror {
                volume: id.0,
                path,
                disk: row.disk.to_string(),
                peer: peer.name.clone(),
                policy: row.terms.policy.clone(),
                group: row.group,
                role: row.role.to_wire().into(),
                peer_role: link.entry(row).map_or(0, |entry| entry.role),
                state: state.into(),
                detail,
                interval_seconds: row.terms.interval_seconds,
                as_of_unix_ms: as_of_ms.map(|then| peer.clock.unix_ms(then)),
                lag_ms: as_of_ms.map(|then| now_ms(&peer.clock).saturating_sub(then)),
                snapshot: snapshot
                    .flatten()
                    .filter(|s| !s.hidden)
                    .map(|s| s.name)
                    .unwrap_or_default(),
                done_bytes,
                total_bytes,
                last_sync: last.map(|_| row.received.stats),
                syncs: row.received.syncs,
                verification: Some(verification),
            }
        })))
    }

    pub(crate) async fn list_mirrors(&self, r: mds::ListMirrorsRequest) -> Result<mds::MirrorList> {
        self.core.lead().await?;
        let mut cursor = Some(VolumeId(r.after));
        let mut mirrors = vec![];
        let wanted = Selection { with_templates: true, ..self.selection(r.selection)? };
        for (id, row) in self.page(&wanted, &mut cursor)? {
            mirrors.extend(self.described(&self.peer_facts(row.peer)?, id, &row)?);
        }
        if Caller::current().limited().is_some() {
            // Hide the detail from tenants, because it may name other tenants' volumes and its
            // advice is meant for admins.
            mirrors.iter_mut().for_each(|mirror| mirror.detail.clear());
        }
        Ok(mds::MirrorList { mirrors, next_after: cursor.map(|id| id.0) })
    }

    /// Searches for volumes without a mirror, as [`MirrorViews::unmirrored`] does, and remembers
    /// the disks of VMs among them for status and for the catalogs.
    pub(super) async fn find_unmirrored(
        &self,
        folders: &[String],
    ) -> Result<Vec<UnmirroredVolume>> {
        let found = self.unmirrored(folders).await?;
        for (peer, _) in self.core.rows::<PeerRow>()? {
            let disks = found.iter().filter_map(|volume| {
                let (_, group) = volume.group.filter(|(own, _)| *own == peer)?;
                Some(mds::UnmirroredDisk { group, path: untrusted::line(&volume.path) })
            });
            self.with_link(peer, |link| link.unmirrored = disks.take(UNMIRRORED_MAX).collect());
        }
        Ok(found)
    }

    pub(crate) fn inventory(&self) -> Arc<MirrorInventory> {
        self.memory().inventory.clone()
    }

    /// Recomputes the summary of all mirrors for status and metrics. The leader calls this
    /// periodically.
    pub(crate) async fn take_inventory(&self) -> Result<()> {
        self.settle().await?;
        let began = clock::now();
        if self.inventory().next.is_some_and(|next| began < next) {
            return Ok(());
        }
        let peers = BTreeMap::from_iter(self.core.rows::<PeerRow>()?);
        self.memory().links.retain(|peer, _| peers.contains_key(peer));
        self.find_unmirrored(&[]).await?;
        let mut summaries = vec![];
        let mut facts = vec![];
        for peer in peers.into_keys() {
            let (summary, found) = self.count(peer).await?;
            summaries.extend((!summary.volumes_by_state.is_empty()).then_some(summary));
            facts.push(found);
        }
        summaries.sort_by(|a, b| a.peer.cmp(&b.peer));
        let next = Some(began + (began.elapsed() * INVENTORY_SHARE).min(GRACE / 4));
        self.memory().inventory =
            Arc::new(MirrorInventory { summaries, facts: Arc::new(facts), next });
        Ok(())
    }

    async fn count(&self, id: PeerId) -> Result<(mds::MirrorSummary, MirrorFacts)> {
        let peer = self.peer_facts(id)?;
        let mut summary = mds::MirrorSummary { peer: peer.name.clone(), ..Default::default() };
        let mut facts = MirrorFacts { peer: peer.name.clone(), ..Default::default() };
        let mut present = BTreeSet::new();
        let mut primary_at_both = 0;
        for (volume, row) in self.all(&Selection::of_peer(id)).await? {
            tokio::task::consume_budget().await;
            let Some(mirror) = self.described(&peer, volume, &row)? else { continue };
            present.insert(row.disk);
            summary.secondaries += u32::from(row.is_secondary());
            summary.primaries += u32::from(!row.is_secondary());
            primary_at_both += u32::from(matches!(
                mirror.state(),
                MirrorState::TwoPrimaries | MirrorState::SplitBrain
            ));
            *summary.volumes_by_state.entry(mirror.state).or_default() += 1;
            let differs = mirror.verification.is_some_and(|found| found.differing_bytes > 0);
            if differs && mirror.state() != MirrorState::Ended {
                facts.differing.push(mirror.path.clone());
            }
            match mirror.state() {
                MirrorState::Ended | MirrorState::HandedOver => continue,
                MirrorState::Late | MirrorState::Damaged => {
                    facts.cause = facts.cause.or(Some(mirror.detail).filter(|it| !it.is_empty()));
                    facts.late.push(mirror.path);
                }
                state if needs_admin(state) => {
                    facts.conflicts.push(format!("{} ({state})", mirror.path))
                }
                _ => {}
            }
            summary.lag_ms = summary.lag_ms.max(mirror.lag_ms);
        }
        self.with_link(id, |link| {
            // A resync by peer would also overwrite the secondaries that are known to differ.
            link.all_primaries_conflict = primary_at_both > 1
                && primary_at_both == summary.primaries
                && facts.differing.is_empty();
            let theirs = link.catalog.iter().flat_map(|catalog| &catalog.unmirrored);
            facts.unmirrored.extend(link.unmirrored.iter().map(|disk| disk.path.clone()));
            facts.unmirrored.extend(theirs.map(|disk| format!("{} at {}", disk.path, peer.name)));
            // Also report the peer's volumes whose secondary could not be created here. They have
            // no row, so the loop above has missed them.
            for (disk, entry) in link.catalog.iter().flat_map(|catalog| &catalog.entries) {
                let failure = link.groups.get(&entry.group).and_then(|it| it.failure.as_ref());
                if let Some((why, _)) = failure.filter(|(_, since)| since.elapsed() > GRACE)
                    && !present.contains(disk)
                {
                    facts.late.push(disk.to_string());
                    facts.cause.get_or_insert_with(|| why.clone());
                }
            }
        });
        Ok((summary, facts))
    }
}

/// Whether syncs are stopped in this state until an admin decides which site is the primary.
pub(super) const fn needs_admin(state: MirrorState) -> bool {
    use MirrorState::{Diverged, NoPrimary, SplitBrain, TwoPrimaries};
    matches!(state, TwoPrimaries | SplitBrain | Diverged | NoPrimary)
}
