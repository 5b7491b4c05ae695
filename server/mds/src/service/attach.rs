//! Calls of attached clients: attach, detach, watch, acknowledge, layout, segments.

use super::{CallError, Core, Result, convert, names};
use crate::client_registry::EventStream;
use ogee_common::clock::{self, Instant};
use ogee_common::id::{AttachEpoch, CopysetId, LayerId, PoolId, SegmentIndex, VolumeId, VolumeSeq};
use ogee_common::limits::{
    HEARTBEAT_INTERVAL, SEGMENT_BYTES, VOLUME_BYTES_MAX, space_reserve_bytes,
};
use ogee_common::name::id_text;
use ogee_common::rng;
use ogee_mds_machine::attach::{self, WantedSegment};
use ogee_mds_machine::command::{Command, CommandOutcome, Grant};
use ogee_mds_machine::namespace::VolumeSelector;
use ogee_mds_machine::refusal::CommandRefusal;
use ogee_mds_machine::row::{
    AttachRow, ChunkserverRow, CopysetRow, LayerRow, ParentRef, ReplicaRow, SalvageRow, VolumeRow,
};
use ogee_mds_machine::tx::Tx;
use ogee_mds_machine::{layers, options};
use ogee_mds_planners::segments::{self, CandidateCopyset};
use ogee_proto::mds;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::time::Duration;

/// Maximum segments per call: the layout of 4 TiB, a reply of about 1 MiB.
pub(crate) const LAYOUT_SEGMENTS_MAX: usize = 4096;
/// How long a call waits for a new segment's seal before the client must retry. Shorter than the
/// SDK's timeout per attempt.
const SEAL_TIMEOUT: Duration = Duration::from_millis(1500);
/// Maximum attempts for an attach that races with other attaches.
const ATTEMPTS: usize = 4;
/// From this many candidates on, a pool's list is reused until the next heartbeats have come.
const CACHED_CANDIDATES_MIN: usize = 256;

/// The candidates of each large pool, and when they were listed.
pub(super) type CandidateCache = Mutex<HashMap<PoolId, (Instant, Vec<CandidateCopyset>)>>;

const _: () = assert!(VOLUME_BYTES_MAX / SEGMENT_BYTES <= u32::MAX as u64);
const _: () =
    assert!(SEAL_TIMEOUT.as_millis() < ogee_common::limits::MDS_ATTEMPT_TIMEOUT.as_millis());

/// Returns a refusal if the grant needs a backup and the client cannot read backups.
fn unreadable(grant: &Grant, reads_backups: bool) -> Option<CommandRefusal> {
    let (_, row) = grant.backup.as_ref().filter(|_| !reads_backups)?;
    Some(CommandRefusal::NeedsBackup { repository: row.repository.clone() })
}

/// The attach that a client wants to resume.
#[derive(Clone, Copy)]
struct OwnAttach {
    volume: VolumeId,
    epoch: AttachEpoch,
}

impl Core {
    pub(crate) async fn attach_volume(
        &self,
        r: mds::AttachVolumeRequest,
    ) -> Result<mds::AttachGrant> {
        let which = match r.volume {
            0 => VolumeSelector::Path(names::path("path", &r.path)?),
            number => VolumeSelector::Number(VolumeId(number)),
        };
        let description = names::description(&r.description)?;
        let snapshot = names::optional_snapshot(&r.snapshot)?;
        self.lead().await?;
        if r.read_only || snapshot.is_some() {
            names::require(r.read_only, "read_only", "a snapshot is attached read-only")?;
            let path = match which {
                VolumeSelector::Path(path) => path,
                VolumeSelector::Number(id) => id_text(id.0),
            };
            let grant = self.read(|tx| attach::read_only(tx, &path, snapshot.as_deref()))?;
            return match unreadable(&grant, r.reads_backups) {
                Some(refusal) => Err(refusal.into()),
                None => self.granted(grant, snapshot.is_some()),
            };
        }
        self.live.expect_client(r.client);
        if !r.reads_backups {
            let (_, row) = self.read(|tx| which.find(tx))?;
            self.check_reads_backups(row.layer)?;
        }
        let client = names::id("client", r.client)?;
        let after_epoch = r.after_epoch.map(AttachEpoch);
        let _pending = self.clients.begin_attach(client);
        let mut attempts = ATTEMPTS;
        loop {
            let takes_over =
                if r.resume { None } else { self.takes_over(&which, client, r.steal)? };
            // An attach after the expected epoch may be this request's own, whose answer was lost.
            let is_overtaken = match after_epoch {
                Some(after) => self.read(|tx| which.find(tx))?.1.epoch != after,
                None => false,
            };
            let own = (r.resume || is_overtaken).then(|| self.own(&which, client)).transpose()?;
            let description = description.clone();
            let command = match own {
                Some(OwnAttach { volume, epoch }) => {
                    Command::ResumeAttach { volume, client, description, epoch }
                }
                None => Command::AttachVolume {
                    volume: which.clone(),
                    client,
                    description,
                    takes_over,
                    after_epoch,
                },
            };
            attempts -= 1;
            match self.propose(command).await {
                Ok(CommandOutcome::Attached(grant)) => {
                    self.clients.attached(grant.volume.id, grant.epoch);
                    let Some(refusal) = unreadable(&grant, r.reads_backups) else {
                        return self.granted(*grant, false);
                    };
                    // Another volume took this name after the check above.
                    let volume = grant.volume.id;
                    let epoch = grant.epoch;
                    self.propose(Command::DetachVolume { volume, epoch, unclean: false }).await?;
                    self.clients.detached(volume, epoch);
                    return Err(refusal.into());
                }
                Ok(_) => return Err(CallError::OTHER_OUTCOME),
                // Another client attached or detached between the check and the command.
                Err(CallError::Refused(r))
                    if attempts > 0
                        && matches!(
                            *r,
                            CommandRefusal::Attached { .. } | CommandRefusal::Fenced { .. }
                        ) => {}
                Err(e) => return Err(e),
            }
        }
    }

    fn own(&self, which: &VolumeSelector, client: u64) -> Result<OwnAttach> {
        let (volume, row) = self.read(|tx| which.find(tx))?;
        match row.attached {
            Some(attached) if attached.client == client => {
                Ok(OwnAttach { volume, epoch: attached.epoch })
            }
            Some(attached) => Err(attached.refusal().into()),
            None => Err(CallError::NotAttached),
        }
    }

    fn granted(&self, grant: Grant, is_snapshot: bool) -> Result<mds::AttachGrant> {
        let ticket = self.ticket_for(&grant, is_snapshot)?;
        let options = self.read(|tx| options::of(tx, grant.volume.id))?;
        let lost_chunkservers = self.lost_chunkservers()?;
        let mut salvaged_at = vec![];
        for layer in grant.ancestry.iter().map(|(layer, _)| *layer).chain([grant.layer]) {
            // A parent may be gone by now. What is unknown must not be compared with.
            let seq = self.row::<LayerRow>(&layer)?.map_or(u64::MAX, |row| row.salvaged_at.0);
            salvaged_at.extend((seq > 0).then_some(mds::Ancestor { layer: layer.0, seq }));
        }
        Ok(mds::AttachGrant {
            ticket,
            lost_chunkservers,
            salvaged_at,
            ..convert::grant(grant, options)
        })
    }

    /// The attach that this client may take over: its own, a dead one, or any when stealing.
    fn takes_over(
        &self,
        which: &VolumeSelector,
        client: u64,
        steal: bool,
    ) -> Result<Option<AttachEpoch>> {
        let (volume, row) = self.read(|tx| which.find(tx))?;
        let Some(attached) = row.attached else { return Ok(None) };
        let force = steal || attached.client == client;
        self.may_end(volume, attached, force).map(Some)
    }

    /// The epoch of an attach that may be ended: by force, or because its client is gone.
    pub(super) fn may_end(
        &self,
        volume: VolumeId,
        attached: AttachRow,
        force: bool,
    ) -> Result<AttachEpoch> {
        let is_alive = self.clients.is_attaching(attached.client)
            || self.clients.is_alive(volume, attached.epoch);
        if force || !is_alive {
            return Ok(attached.epoch);
        }
        if self.clients.is_connected(volume, attached.epoch) {
            return Err(attached.refusal().into());
        }
        // The holder's host may have died. A retry succeeds after the grace period, so no lock
        // outlives a power cut.
        Err(CommandRefusal::MaybeAttached { by: attached.description }.into())
    }

    pub(crate) async fn detach_volume(&self, r: mds::DetachVolumeRequest) -> Result<mds::Empty> {
        let volume = VolumeId(names::id("volume", r.volume)?);
        let epoch = AttachEpoch(names::id("epoch", r.epoch)?);
        self.propose(Command::DetachVolume { volume, epoch, unclean: r.unclean }).await?;
        self.clients.detached(volume, epoch);
        Ok(mds::Empty {})
    }

    /// Like [`Core::lead`], for an attached client. Metadata without any chunkserver comes from a
    /// wiped MDS, which must not tell a guest that its disk is gone.
    pub(super) async fn lead_for_guest(&self) -> Result<()> {
        self.lead().await?;
        let is_used = self.read(|tx| Ok(tx.has_under::<ChunkserverRow>(&())?))?;
        if is_used { Ok(()) } else { Err(CallError::FreshnessUnknown) }
    }

    pub(crate) async fn watch_attach(&self, r: mds::WatchAttachRequest) -> Result<EventStream> {
        let volume = VolumeId(r.volume);
        let epoch = AttachEpoch(r.epoch);
        self.lead_for_guest().await?;
        let row = self.read(|tx| attach::current(tx, volume, epoch))?;
        // Client 0 marks an attach that a metadata recovery reconstructed from its epoch.
        if row.attached.is_some_and(|a| a.client != 0 && a.client != r.client) {
            return Err(CommandRefusal::Fenced { given: epoch, current: row.epoch }.into());
        }
        // The attach or the leadership may have ended since the check. The retry finds out which.
        let stream = self.clients.watch(volume, epoch, || self.current(volume));
        let stream = stream.ok_or(CallError::Raft(ogee_raft::RaftError::Unknown))?;
        self.clients.note_build(volume, r.build.filter(|b| names::description(&b.version).is_ok()));
        Ok(stream)
    }

    pub(crate) async fn ack_quiesce(&self, r: mds::AckQuiesceRequest) -> Result<mds::Empty> {
        self.lead_for_guest().await?;
        let is_pending =
            self.clients.acknowledge(VolumeId(r.volume), AttachEpoch(r.epoch), r.token);
        if is_pending { Ok(mds::Empty {}) } else { Err(CallError::NoSuchQuiesce) }
    }

    pub(crate) async fn get_layout(&self, r: mds::GetLayoutRequest) -> Result<mds::Layout> {
        names::at_most(LAYOUT_SEGMENTS_MAX, "segments", r.count as usize)?;
        let layer = LayerId(names::id("layer", r.layer)?);
        self.lead_for_guest().await?;
        let rows = self.read(|tx| {
            if r.epoch != 0 {
                attach::writes_to(tx, VolumeId(r.volume), AttachEpoch(r.epoch), layer)?;
            } else if r.live {
                // After a rollback, a live reader must not read the old layer's gaps as zeros.
                let volume: Option<VolumeRow> = tx.get(&VolumeId(r.volume))?;
                volume.filter(|v| v.layer == layer).ok_or(CommandRefusal::NoSuchLayer(layer))?;
            }
            let row: Option<LayerRow> = tx.get(&layer)?;
            let row = row.filter(|l| !l.dropping).ok_or(CommandRefusal::NoSuchLayer(layer))?;
            let at = ParentRef { layer, seq: VolumeSeq(r.seq.unwrap_or(u64::MAX)) };
            layers::placement_at(tx, at, &row, SegmentIndex(r.first), r.count)
        })?;
        let open = rows.into_iter().filter(|(_, row)| row.sealing.is_none());
        Ok(convert::layout(layer, open.map(|(index, row)| (index, row.copysets))))
    }

    pub(crate) async fn allocate_segment(
        &self,
        r: mds::AllocateSegmentRequest,
    ) -> Result<mds::Layout> {
        let wanted = WantedSegment {
            volume: VolumeId(names::id("volume", r.volume)?),
            epoch: AttachEpoch(names::id("epoch", r.epoch)?),
            layer: LayerId(names::id("layer", r.layer)?),
            index: SegmentIndex(r.index),
        };
        self.lead_for_guest().await?;
        let (mut copysets, sealing) = match self.read(|tx| attach::placed(tx, wanted))? {
            Some(row) => (row.copysets, row.sealing),
            None => self.place(wanted).await?,
        };
        if sealing.is_some() {
            let open = |tx: &Tx<'_>| {
                let row = attach::placed(tx, wanted)?;
                Ok(row.filter(|row| row.sealing.is_none()).map(|row| row.copysets))
            };
            copysets = self.wait_for_tasks("sealing the new segment", SEAL_TIMEOUT, open).await?;
        }
        let layout = convert::layout(wanted.layer, [(wanted.index, copysets)]);
        Ok(mds::Layout { lost_chunkservers: self.lost_chunkservers()?, ..layout })
    }

    /// Returns the segment's copysets, and the seal that must be done before it is used.
    async fn place(&self, wanted: WantedSegment) -> Result<(Vec<CopysetId>, Option<u64>)> {
        let pool = self.read(|tx| Ok(tx.expect::<LayerRow>(&wanted.layer)?.pool))?;
        let candidates = self.candidates(pool)?;
        let copysets =
            segments::choose(&candidates, rng::nonzero_u64()).ok_or(CallError::NoRoom)?;
        let WantedSegment { volume, epoch, layer, index } = wanted;
        let command = Command::AllocateSegment { volume, epoch, layer, index, copysets };
        match self.propose(command).await? {
            CommandOutcome::Segment { copysets, sealing } => Ok((copysets, sealing)),
            _ => Err(CallError::OTHER_OUTCOME),
        }
    }

    /// The copysets of a pool that can serve clients, each weighted by the room for new data on
    /// its fullest disk. Fails with `Unavailable` if there is none.
    pub(super) fn candidates(&self, pool: PoolId) -> Result<Vec<CandidateCopyset>> {
        if let Some((at, known)) = self.candidates.lock().get(&pool)
            && at.elapsed() < HEARTBEAT_INTERVAL
        {
            return Ok(known.clone());
        }
        let rows = self.rows::<CopysetRow>()?;
        let mut disks = HashMap::new();
        for (id, row) in self.rows::<ChunkserverRow>()? {
            let room_bytes = match self.live.vitals(id).0 {
                Some(v) if v.full => 0,
                Some(v) => v.free_bytes.saturating_sub(space_reserve_bytes(v.capacity_bytes)),
                None => row.capacity_bytes,
            };
            disks.insert(id, (self.live.is_up(id), room_bytes));
        }
        let failed = self.failed_replicas()?;
        let salvages: HashMap<_, _> = self.rows::<SalvageRow>()?.into_iter().collect();
        let works = |r: &&ReplicaRow| {
            disks.get(&r.chunkserver).is_some_and(|(up, _)| *up) && !failed.contains(&r.replica)
        };
        let low = self.live.low_on_space();
        let mut reachable = vec![];
        for (id, row) in rows.into_iter().filter(|(_, row)| row.pool == pool) {
            let hosts = || row.replicas.iter().filter_map(|r| disks.get(&r.chunkserver));
            if 2 * row.replicas.iter().filter(works).count() > row.replicas.len()
                && !salvages.contains_key(&id)
            {
                let weight = hosts().map(|(_, room_bytes)| *room_bytes).fold(u64::MAX, u64::min);
                let is_low = row.replicas.iter().any(|r| low.contains(&r.chunkserver));
                reachable.push(CandidateCopyset { id, weight, is_low });
            }
        }
        if reachable.len() >= CACHED_CANDIDATES_MIN {
            self.candidates.lock().insert(pool, (clock::now(), reachable.clone()));
        }
        if reachable.is_empty() { Err(CallError::NoCopyset) } else { Ok(reachable) }
    }
}
