//! The leader's side of `ogee admin mds recover`: gathers chunkserver reports and replaces the
//! metadata.
//!
//! ```text
//!   GatherRecovery ──> heartbeats ask every chunkserver ──> ReportToRecovery, OfferCopy ──> FinishRecovery
//! ```
//! The reports exist only in this leader's memory. Invariant: nothing changes before the last
//! command of [`ogee_mds_machine::recovery`], so after any crash the operator can simply retry.
//! A recovery is refused if it would split a cluster that is still running, or combine the disks of
//! two clusters (`docs/internals/rivals.md`).

use super::probe;
use crate::call::convert::count_of;
use crate::call::error::{CallError, Result};
use crate::call::names;
use crate::cluster::mds_nodes::MdsNodes;
use crate::core::{Core, freshness};
use crate::identity::random_id;
use crate::memory::client_registry::ClientRegistry;
use crate::memory::liveness::Liveness;
use bytes::{Bytes, BytesMut};
use ogee_common::id::{
    AttachEpoch, ChunkIndex, ChunkserverId, CopysetId, LayerId, ReplicaId, VolumeSeq,
};
use ogee_common::limits::HEARTBEAT_DOWN_AFTER;
use ogee_common::sim::{self, InjectedBug};
use ogee_common::{clock, rng};
use ogee_disk::meta::{Durability, MemStore, MetaStore as _, Row, Table};
use ogee_mds_machine::Step;
use ogee_mds_machine::chunkservers::rows::ChunkserverRow;
use ogee_mds_machine::cluster::rows::{ClusterRow, MetadataVersion, OutdatedRow, RecoveryRow};
use ogee_mds_machine::cluster::version;
use ogee_mds_machine::cluster::version::LEADS_PER_RECOVERY;
use ogee_mds_machine::command::Command;
use ogee_mds_machine::placement::rows::{CopysetRow, OutRow};
use ogee_mds_machine::placement::topology::Registration;
use ogee_mds_machine::recovery::{RecoveryCommand, adopt, dump, is_taken};
use ogee_mds_machine::refusal::CommandRefusal;
use ogee_mds_machine::row::{CounterRow, Row as _};
use ogee_mds_machine::snapshots::rows::SnapshotRow;
use ogee_mds_machine::tables::TABLES;
use ogee_mds_machine::tx::{RowError, Tx};
use ogee_mds_machine::volumes::rows::VolumeRow;
use ogee_mds_planners::recovery::metadata::{
    self, ChunkserverFacts, Layer, RecoveryFindings, Replica,
};
use ogee_proto::mds;
use ogee_proto::metadata_copy::MetadataCopy;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// Maximum size of an offered copy: more than any cluster's metadata.
const COPY_BYTES_MAX: u64 = 16 << 30;
/// An unfinished upload may be replaced by another one once its sender has been silent this long.
const UPLOAD_IDLE_MAX: Duration = Duration::from_secs(5);
/// How many revisions to skip, because a chunkserver that did not report may have seen later ones.
const REVISIONS_SKIPPED: u64 = 1 << 32;

/// The newest copy that was offered.
struct OfferedCopy {
    /// The chunkserver that offered it; 0 for a file.
    from: u32,
    cluster: [u8; 16],
    version: MetadataVersion,
    taken_unix_ms: u64,
    rows: Vec<Row>,
    /// The chunkservers that the copy lists, with their addresses.
    members: BTreeMap<ChunkserverId, String>,
}

/// A copy of which only the first pieces have arrived.
struct CopyUpload {
    /// The chunkserver that sends it; 0 for a file.
    from: u32,
    bytes: BytesMut,
    last_piece_at: clock::Instant,
}

#[derive(Default)]
struct RecoveryReports {
    number: u64,
    /// The parts of each chunkserver's report, and whether it is complete.
    reports: BTreeMap<ChunkserverId, (Vec<mds::RecoveryFacts>, bool)>,
    upload: Option<CopyUpload>,
    copy: Option<Arc<OfferedCopy>>,
    /// The result of the last finished recovery, in case the reply was lost.
    finished: Option<(u64, mds::RecoveryResult)>,
}

impl RecoveryReports {
    /// Whether the recovery with this number is in progress. 0 stands for none.
    const fn is(&self, number: u64) -> bool {
        number != 0 && number == self.number
    }

    /// Adds a piece to the upload, and returns the whole copy after the last piece. Only one upload
    /// can be in progress. The operator's file displaces a chunkserver's upload, because the
    /// chunkserver retries by itself.
    fn add_piece(&mut self, piece: &mds::CopyPiece, now: clock::Instant) -> Result<Option<Bytes>> {
        let from = piece.chunkserver;
        if piece.offset == 0 {
            if piece.last {
                return Ok(Some(piece.bytes.clone()));
            }
            let is_busy = self.upload.as_ref().is_some_and(|upload| {
                upload.from != from && now < upload.last_piece_at + UPLOAD_IDLE_MAX
            });
            if is_busy && from != 0 {
                return Err(CallError::CopyBusy);
            }
            self.upload = Some(CopyUpload { from, bytes: BytesMut::new(), last_piece_at: now });
        }
        let upload =
            self.upload.take_if(|u| u.from == from && u.bytes.len() as u64 == piece.offset);
        let mut upload = upload.ok_or(CallError::CopyGone)?;
        if piece.offset + piece.bytes.len() as u64 > COPY_BYTES_MAX {
            return Err(CallError::CopyGone);
        }
        upload.bytes.extend_from_slice(&piece.bytes);
        if piece.last {
            return Ok(Some(upload.bytes.freeze()));
        }
        self.upload = Some(CopyUpload { last_piece_at: now, ..upload });
        Ok(None)
    }

    fn has_reported(&self, id: ChunkserverId) -> bool {
        self.reports.get(&id).is_some_and(|(_, done)| *done)
    }
}

/// The recovery that is in progress in this leader's memory.
#[derive(Default)]
pub(crate) struct Recovery {
    gathering: Mutex<RecoveryReports>,
    /// Chunkservers that reported while the metadata was outdated.
    met: Mutex<BTreeMap<ChunkserverId, String>>,
    /// When each chunkserver last reported a version that belongs to this metadata's history.
    agreed: Mutex<BTreeMap<ChunkserverId, clock::Instant>>,
}

/// A chunkserver's identity and the newest version that it has seen.
pub(crate) struct Witness<'r> {
    pub(crate) id: ChunkserverId,
    pub(crate) addr: &'r str,
    pub(crate) cluster: &'r [u8],
    pub(crate) seen: MetadataVersion,
}

/// Notices outdated metadata, and replaces it.
pub(crate) struct MetadataRecovery {
    pub(crate) core: Arc<Core>,
    pub(crate) clients: Arc<ClientRegistry>,
    pub(crate) live: Arc<Liveness>,
    pub(crate) mds_nodes: Arc<MdsNodes>,
    pub(crate) memory: Recovery,
}

impl MetadataRecovery {
    pub(crate) async fn gather_recovery(
        &self,
        r: mds::GatherRecoveryRequest,
    ) -> Result<mds::RecoveryState> {
        self.core.lead_even_if_outdated().await?;
        let own = self.core.read(members_of)?;
        let outdated = self.core.row::<OutdatedRow>(&())?.is_some();
        let heard = own.keys().filter(|id| self.live.heard_of(**id)).count();
        let confirmed = !outdated && 2 * heard > own.len();
        let met = self.memory.met.lock().clone();
        let mut gathering = self.memory.gathering.lock();
        // Start a new attempt, because the reports of an earlier one may be stale. Start none if
        // the metadata is current: it needs no recovery, so the gathered copies and reports would
        // never be freed.
        if outdated && !gathering.is(r.recovery) {
            *gathering =
                RecoveryReports { number: rng::nonzero_u64(), ..RecoveryReports::default() };
        }
        let mut members = gathering.copy.as_ref().map_or(own, |copy| copy.members.clone());
        members.extend(met);
        let member = |(id, addr): (ChunkserverId, String)| mds::RecoveryMember {
            chunkserver: id.0,
            addr,
            reported: gathering.has_reported(id),
        };
        Ok(mds::RecoveryState {
            recovery: gathering.number,
            members: members.into_iter().map(member).collect(),
            copy_unix_ms: gathering.copy.as_ref().map_or(0, |copy| copy.taken_unix_ms),
            copy_from: gathering.copy.as_ref().map_or(0, |copy| copy.from),
            outdated,
            confirmed,
        })
    }

    pub(crate) async fn report_to_recovery(&self, r: mds::RecoveryFacts) -> Result<mds::Empty> {
        self.core.lead_even_if_outdated().await?;
        let id = ChunkserverId(r.identity.as_ref().map_or(0, |i| i.id));
        let mut gathering = self.memory.gathering.lock();
        if !gathering.is(r.recovery) || id.0 == 0 {
            return Err(CommandRefusal::RecoveryGone.into());
        }
        let (parts, done) = gathering.reports.entry(id).or_default();
        if r.identity.as_ref().is_some_and(|i| !i.addr.is_empty()) {
            // This is the first part, so discard the parts of any earlier attempt.
            parts.clear();
        }
        *done = r.last;
        parts.push(r);
        Ok(mds::Empty {})
    }

    pub(crate) async fn offer_copy(&self, r: mds::CopyPiece) -> Result<mds::OfferCopyReply> {
        self.core.lead_even_if_outdated().await?;
        let whole = {
            let mut gathering = self.memory.gathering.lock();
            if !gathering.is(r.recovery) {
                return Err(CommandRefusal::RecoveryGone.into());
            }
            if r.offset == 0 {
                let head = MetadataCopy::decode_header(&r.bytes).map_err(CallError::BadCopy)?;
                let known =
                    gathering.copy.as_ref().map(|copy| (copy.version.lead, copy.version.revision));
                if known >= Some((head.version.lead, head.version.revision)) {
                    return Ok(mds::OfferCopyReply { wanted: false });
                }
            }
            gathering.add_piece(&r, clock::now())?
        };
        if let Some(bytes) = whole {
            let from = r.chunkserver;
            let offered = sim::spawn_blocking(move || read_copy(from, &bytes)).await;
            let offered = offered.map_err(|_| CallError::Ending)??;
            let mut gathering = self.memory.gathering.lock();
            // Another recovery may have begun while the copy was being decoded.
            if !gathering.is(r.recovery) {
                return Err(CommandRefusal::RecoveryGone.into());
            }
            let order = |copy: &OfferedCopy| (copy.version.lead, copy.version.revision);
            if gathering.copy.as_deref().map(order) < Some(order(&offered)) {
                gathering.copy = Some(Arc::new(offered));
            }
        }
        Ok(mds::OfferCopyReply { wanted: true })
    }

    pub(crate) async fn finish_recovery(
        &self,
        r: mds::FinishRecoveryRequest,
    ) -> Result<mds::RecoveryResult> {
        self.core.lead_even_if_outdated().await?;
        let (copy, reports) = {
            let gathering = self.memory.gathering.lock();
            if let Some((number, result)) = &gathering.finished
                && *number == r.recovery
            {
                return Ok(result.clone());
            }
            if !gathering.is(r.recovery) {
                return Err(CommandRefusal::RecoveryGone.into());
            }
            let done = gathering.reports.values().filter(|(_, done)| *done);
            (gathering.copy.clone(), done.map(|(parts, _)| parts.clone()).collect::<Vec<_>>())
        };
        let (outdated, own) =
            self.core.read(|tx| Ok((tx.get::<OutdatedRow>(&())?, version::current(tx)?)))?;
        // Refuse to recover metadata that is current, because it is newer than any copy.
        let outdated = outdated.ok_or(CommandRefusal::NotOutdated)?;
        refuse_two_histories(&reports, copy.as_deref())?;
        self.refuse_alive(copy.as_deref()).await?;
        let copy = match copy {
            Some(copy) if self.includes(&copy)? => None,
            other => other,
        };
        // Without a better copy, start from this node's rows.
        let base = match &copy {
            Some(copy) => copy.rows.clone(),
            None => {
                let (_, _, pages) =
                    self.core.shared.clone().copy().await.map_err(CallError::Copy)?;
                read_pages(&pages)?
            }
        };
        let seen = reports.iter().flatten().map(|part| freshness::from_message(part.seen.as_ref()));
        let versions = seen.chain(copy.iter().map(|c| c.version)).chain([outdated.seen, own]);
        // `u64::MAX` is the placeholder from `freshness::beyond`, not a real revision.
        let versions = versions.filter(|m| m.revision != u64::MAX);
        let (lead, revision) =
            versions.fold((0, 0), |(l, v), m| (m.lead.max(l), m.revision.max(v)));
        let now = clock::unix_ms();
        let (lead, recoveries) = next_lead(copy.map_or(own, |copy| copy.version).lead, lead);
        let built =
            sim::spawn_blocking(move || build(base, &reports, recoveries, r.accept_errors, now))
                .await;
        let (pages, result) = built.map_err(|_| CallError::Ending)??;
        if !r.dry_run {
            self.mds_nodes.retire_absent_nodes().await?;
            self.install(r.recovery, pages, lead, revision + REVISIONS_SKIPPED).await?;
            let finished = Some((r.recovery, result.clone()));
            *self.memory.gathering.lock() =
                RecoveryReports { finished, ..RecoveryReports::default() };
        }
        Ok(result)
    }

    /// Whether this node's rows have every change that is in a copy.
    fn includes(&self, copy: &OfferedCopy) -> Result<bool> {
        self.core.read(|tx| {
            Ok(tx.get::<ClusterRow>(&())?.is_some_and(|row| row.cluster == copy.cluster)
                && version::current(tx)?.recovery() == copy.version.recovery()
                && version::knows(tx, &copy.version)?)
        })
    }

    /// Refuses to recover while a chunkserver that has not reported is still running, or while
    /// another MDS is.
    async fn refuse_alive(&self, copy: Option<&OfferedCopy>) -> Result<()> {
        let mut members = self.core.read(members_of)?;
        members.extend(copy.map(|copy| copy.members.clone()).unwrap_or_default());
        members.extend(self.memory.met.lock().clone());
        let (reported, mut silent): (Vec<_>, Vec<_>) = {
            let gathering = self.memory.gathering.lock();
            members.into_iter().partition(|(id, _)| gathering.has_reported(*id))
        };
        // Do not probe an address that a reporting chunkserver has, such as a replacement disk that
        // took over the address.
        silent.retain(|(_, addr)| reported.iter().all(|(_, taken)| taken != addr));
        let mut addrs: Vec<_> = silent.into_iter().map(|(_, addr)| addr).collect();
        addrs.extend(self.core.nodes.other_leader());
        probe::first_alive(addrs).await.map_or(Ok(()), |addr| Err(CallError::StillRuns(addr)))
    }

    async fn install(
        &self,
        recovery: u64,
        pages: Vec<Bytes>,
        lead: u64,
        revision: u64,
    ) -> Result<()> {
        let parts = count_of(pages.len());
        for (part, page) in (0..).zip(pages) {
            let stage = RecoveryCommand::Stage { recovery, part, page: page.to_vec() };
            self.core.propose(Command::Recovery(stage)).await?;
        }
        // Check again, because the chunkserver that made the metadata look outdated may have turned
        // out to belong to a rival MDS. If that is found after this check, the staged pages are
        // discarded and the installation fails.
        self.core.row::<OutdatedRow>(&())?.ok_or(CommandRefusal::NotOutdated)?;
        let install =
            RecoveryCommand::Install { recovery, parts, lead, tag: random_id(), revision };
        self.core.propose(Command::Recovery(install)).await?;
        tracing::warn!(target: "controlpath", lead, revision, "the metadata was recovered");
        self.resume();
        Ok(())
    }

    /// Resumes normal service once the metadata is no longer outdated.
    fn resume(&self) {
        self.memory.met.lock().clear();
        self.core.freshness.confirm();
        self.live.begin_again();
        // Make clients reconnect and fetch the new state.
        self.clients.begin_again();
    }

    /// Checks a chunkserver's version against the metadata. Returns whether it may get orders.
    /// Fails with `WrongCluster` or `Unavailable`.
    pub(crate) async fn may_order(&self, witness: &Witness<'_>) -> Result<bool> {
        if sim::injected(InjectedBug::IgnoreNewerMetadata) {
            return Ok(true);
        }
        let theirs = names::uuid("cluster", witness.cluster)?;
        let (known, foreign, own) = self.core.read(|tx| {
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
        if !foreign {
            self.refuse_rival(witness, known).await?;
        }
        if !known {
            let id = witness.id;
            let seen = if foreign { freshness::beyond(witness.seen) } else { witness.seen };
            if self.core.read(|tx| version::is_news(tx, &seen))? {
                tracing::error!(
                    target: "controlpath", chunkserver = %id, ?seen, cluster = ?own,
                    "this metadata is older than the cluster: no orders, no changes; repair it with: ogee admin mds recover"
                );
                self.core.propose(Command::NoteOutdated { chunkserver: id, seen }).await?;
            }
        }
        let outdated = self.core.row::<OutdatedRow>(&())?.is_some();
        if outdated {
            // The metadata may not know this chunkserver.
            self.memory.met.lock().insert(witness.id, witness.addr.to_owned());
        }
        Ok(known && !outdated)
    }

    /// Refuses a chunkserver of this cluster that has been used by a rival MDS. `is_known` says
    /// whether the chunkserver's version belongs to this metadata's history.
    async fn refuse_rival(&self, witness: &Witness<'_>, is_known: bool) -> Result<()> {
        let Witness { id, seen, .. } = *witness;
        if let Some(addr) = self.core.nodes.other_leader()
            && seen.lead != 0
            && seen.recoveries() < self.core.read(version::current)?.recoveries()
        {
            return Err(CallError::FormerMdsRuns(addr));
        }
        if is_known && seen.lead != 0 {
            self.memory.agreed.lock().insert(id, clock::now());
        } else {
            self.memory.agreed.lock().remove(&id);
        }
        // A rival's chunkserver may have reported before the majority did, and made the metadata
        // look outdated. So examine the recorded version as well as this chunkserver's.
        let noted = self.core.row::<OutdatedRow>(&())?;
        for suspect in [noted.and_then(|row| row.seen.recovery()), seen.recovery()] {
            if let Some(recovery) = suspect
                && self.core.row::<RecoveryRow>(&recovery)?.is_none()
                && self.most_agree()?
            {
                self.note_rival(recovery).await?;
            }
        }
        match self.core.read(|tx| version::is_of_rival(tx, &seen))? {
            true => Err(CallError::RivalDisk(id)),
            false => Ok(()),
        }
    }

    /// Whether a majority of the chunkservers have recently reported to this MDS, with versions
    /// that belong to this metadata's history.
    fn most_agree(&self) -> Result<bool> {
        let members = self.core.read(members_of)?;
        let agreed = self.memory.agreed.lock();
        let times = members.keys().filter_map(|id| agreed.get(id));
        Ok(2 * times.filter(|at| at.elapsed() < HEARTBEAT_DOWN_AFTER).count() > members.len())
    }

    async fn note_rival(&self, id: u64) -> Result<()> {
        let was_outdated = self.core.row::<OutdatedRow>(&())?.is_some();
        let command = RecoveryCommand::NoteRival { id, tag: random_id() };
        self.core.propose(Command::Recovery(command)).await?;
        tracing::warn!(target: "controlpath", id, "a rival MDS has used disks; they are set aside");
        if was_outdated && self.core.row::<OutdatedRow>(&())?.is_none() {
            *self.memory.gathering.lock() = RecoveryReports::default();
            self.resume();
        }
        Ok(())
    }

    /// The number of the recovery that needs this chunkserver's report; 0 if none.
    pub(crate) fn wanted_from(&self, id: ChunkserverId) -> u64 {
        let gathering = self.memory.gathering.lock();
        if gathering.has_reported(id) { 0 } else { gathering.number }
    }
}

/// Refuses reports and copies that come from different clusters, or from histories that diverged at
/// a recovery. The operator must choose, because the higher version need not be the history that
/// the guests have used.
fn refuse_two_histories(
    reports: &[Vec<mds::RecoveryFacts>],
    copy: Option<&OfferedCopy>,
) -> Result<()> {
    let firsts = reports.iter().filter_map(|parts| parts.first());
    let disks: Vec<_> = firsts
        .filter_map(|r| Some((r.identity.as_ref()?, freshness::from_message(r.seen.as_ref()))))
        .collect();
    let Some((first, newest)) = disks.iter().max_by_key(|(_, seen)| seen.lead) else {
        return Ok(());
    };
    let mut same = vec![];
    let mut others = vec![];
    for (disk, seen) in &disks {
        // A disk that has lost its version fits any history of its cluster.
        let fits = seen.lead == 0 || seen.recovery() == newest.recovery();
        let group = if fits && disk.cluster == first.cluster { &mut same } else { &mut others };
        group.push(disk.id);
    }
    if !others.is_empty() {
        return Err(CallError::TwoHistories(same, others));
    }
    let Some(copy) = copy else { return Ok(()) };
    let is_earlier = copy.version.recoveries() < newest.recoveries();
    let fits = newest.lead == 0 || is_earlier || copy.version.recovery() == newest.recovery();
    match copy.from {
        _ if fits && first.cluster[..] == copy.cluster => Ok(()),
        0 => Err(CallError::ForeignCopy("the file".to_owned())),
        id => Err(CallError::ForeignCopy(format!("chunkserver {id}"))),
    }
}

/// Returns the number of the first lead after this recovery, and the number of recoveries since the
/// copy, including this one. `newest` is the highest lead that any chunkserver or copy has seen.
const fn next_lead(of_copy: u64, newest: u64) -> (u64, u64) {
    let in_all = newest / LEADS_PER_RECOVERY + 1;
    (in_all * LEADS_PER_RECOVERY, in_all - of_copy / LEADS_PER_RECOVERY)
}

fn read_pages(pages: &[Bytes]) -> Result<Vec<Row>> {
    let mut rows = vec![];
    for page in pages {
        rows.extend(dump::read_page(page).map_err(CallError::BadPage)?);
    }
    Ok(rows)
}

fn read_copy(from: u32, bytes: &Bytes) -> Result<OfferedCopy> {
    let copy = MetadataCopy::decode(bytes).map_err(CallError::BadCopy)?;
    let rows = read_pages(&copy.pages)?;
    let members = members_of(&Tx::new(&store_of(rows.clone())?))?;
    let version = freshness::from_message(Some(&copy.version));
    Ok(OfferedCopy {
        from,
        cluster: copy.cluster,
        version,
        taken_unix_ms: copy.taken_unix_ms,
        rows,
        members,
    })
}

/// The addresses of the chunkservers that are not out.
fn members_of(tx: &Tx<'_>) -> Step<BTreeMap<ChunkserverId, String>> {
    let out = tx.all::<OutRow>()?;
    let all = tx.all::<ChunkserverRow>()?.into_iter();
    let used = all.filter(|(id, _)| out.iter().all(|(gone, _)| gone != id));
    Ok(used.map(|(id, row)| (id, row.addr)).collect())
}

fn is_staged(table: u8) -> bool {
    is_taken(table) || table == CounterRow::TABLE.number
}

fn store_of(rows: Vec<Row>) -> Result<MemStore> {
    let store = MemStore::new();
    let rows = rows.into_iter().filter(|row| is_staged(row.table)).collect();
    store.replace_all(TABLES, rows).map_err(RowError::from)?;
    Ok(store)
}

/// Builds the pages of recovered rows and the report for the operator.
fn build(
    base: Vec<Row>,
    reports: &[Vec<mds::RecoveryFacts>],
    recoveries: u64,
    accept_errors: bool,
    now_unix_ms: u64,
) -> Result<(Vec<Bytes>, mds::RecoveryResult)> {
    let store = store_of(base)?;
    let facts: Vec<ChunkserverFacts> = reports.iter().filter_map(|parts| facts(parts)).collect();
    let mut tx = Tx::new(&store);
    let RecoveryFindings { changes, unknown } =
        metadata::reconcile(&mut tx, &facts, recoveries, accept_errors, now_unix_ms)?;
    // Record the earlier recoveries that the chunkservers have seen as part of this metadata's
    // history, because the copy may predate them.
    for part in reports.iter().flatten() {
        adopt(&mut tx, &freshness::from_message(part.seen.as_ref()));
    }
    store.write(tx.into_batch(), Durability::Deferred).map_err(RowError::from)?;
    let tx = Tx::new(&store);
    let result = mds::RecoveryResult {
        volumes: count_of(tx.all::<VolumeRow>()?.len()),
        snapshots: count_of(tx.all::<SnapshotRow>()?.iter().filter(|(_, s)| !s.hidden).count()),
        copysets: count_of(tx.all::<CopysetRow>()?.len()),
        chunkservers: count_of(tx.all::<ChunkserverRow>()?.len()),
        changes,
        unknown,
    };
    let tables: Vec<Table> = TABLES.iter().copied().filter(|t| is_staged(t.number)).collect();
    Ok((dump::pages(&store, &tables, &mut |_, _| {})?, result))
}

fn facts(parts: &[mds::RecoveryFacts]) -> Option<ChunkserverFacts> {
    let identity =
        parts.iter().find_map(|part| part.identity.as_ref().filter(|i| !i.addr.is_empty()))?;
    let host = Registration {
        cluster: None,
        id: ChunkserverId(identity.id),
        uuid: names::uuid("uuid", &identity.uuid).ok()?,
        addr: identity.addr.clone(),
        pool: identity.pool.clone(),
        zone: identity.zone.clone(),
        host: identity.host.clone(),
        drive: identity.drive.clone(),
        capacity_bytes: identity.capacity_bytes,
    };
    let voter = |v: &mds::GroupMember| (ReplicaId(v.replica), ChunkserverId(v.chunkserver));
    let replica = |r: &mds::ReplicaFacts| Replica {
        copyset: CopysetId(r.copyset),
        replica: ReplicaId(r.replica),
        rank: (r.leads, r.term, r.applied),
        is_behind: r.is_behind,
        is_salvaging: r.is_salvaging,
        voters: r.voters.iter().map(voter).collect(),
    };
    let layer = |l: &mds::LayerFacts| Layer {
        copyset: CopysetId(l.copyset),
        layer: LayerId(l.layer),
        fence: AttachEpoch(l.fence),
        min_seq: VolumeSeq(l.min_seq),
        newest_seq: VolumeSeq(l.newest_seq),
        deleted_through: l.deleted_through.map(LayerId),
        parent: l.chain.first().map(|a| LayerId(a.layer)),
        chunks: l.chunks.iter().map(|c| ChunkIndex(*c)).collect(),
        merged: l.merged.iter().map(|span| (VolumeSeq(span.first), VolumeSeq(span.last))).collect(),
    };
    Some(ChunkserverFacts {
        host,
        replicas: parts.iter().flat_map(|p| &p.replicas).map(replica).collect(),
        layers: parts.iter().flat_map(|p| &p.layers).map(layer).collect(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_one_copy_is_unfinished_at_a_time() {
        let mut reports = RecoveryReports::default();
        let mut add = |chunkserver, offset, last, now| {
            let bytes = Bytes::from_static(b"x");
            reports
                .add_piece(&mds::CopyPiece { recovery: 1, chunkserver, offset, bytes, last }, now)
        };
        let start = clock::now();
        assert!(matches!(add(1, 0, false, start), Ok(None)));
        assert!(matches!(add(2, 0, false, start), Err(CallError::CopyBusy)));
        assert!(matches!(add(3, 0, true, start), Ok(Some(_))), "a single piece need not wait");

        let later = start + UPLOAD_IDLE_MAX;
        assert!(matches!(add(2, 0, false, later), Ok(None)), "a silent sender gives way");
        assert!(matches!(add(1, 1, true, later), Err(CallError::CopyGone)));
        assert!(matches!(add(0, 0, false, later), Ok(None)), "a file goes first");
        assert_eq!(add(0, 1, true, later).unwrap(), Some(Bytes::from_static(b"xx")));
        assert!(matches!(add(1, 0, false, later), Ok(None)));
    }
}
