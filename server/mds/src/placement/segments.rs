//! Calls that look up the placement of a layer's segments, and that allocate new segments.

use super::view::Views;
use crate::call::error::{CallError, Result};
use crate::call::{convert, names};
use crate::core::Core;
use crate::memory::liveness::Liveness;
use ogee_common::clock::{self, Instant};
use ogee_common::id::{AttachEpoch, CopysetId, LayerId, PoolId, SegmentIndex, VolumeId, VolumeSeq};
use ogee_common::limits::{HEARTBEAT_INTERVAL, SEGMENT_BYTES, VOLUME_BYTES_MAX};
use ogee_common::rng;
use ogee_mds_machine::attach::segments::WantedSegment;
use ogee_mds_machine::chunkservers::rows::ChunkserverRow;
use ogee_mds_machine::command::Command;
use ogee_mds_machine::layers::rows::{LayerRow, ParentRef};
use ogee_mds_machine::outcome::CommandOutcome;
use ogee_mds_machine::placement::rows::{CopysetRow, ReplicaRow, SalvageRow};
use ogee_mds_machine::refusal::CommandRefusal;
use ogee_mds_machine::tx::Tx;
use ogee_mds_machine::volumes::rows::VolumeRow;
use ogee_mds_machine::{attach, layers, placement};
use ogee_mds_planners::segments::{self, CandidateCopyset};
use ogee_proto::mds;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

/// Maximum segments per call: the layout of 4 TiB, a reply of about 1 MiB.
pub(crate) const LAYOUT_SEGMENTS_MAX: usize = 4096;
/// How long a call waits for a new segment's seal before the client must retry. Shorter than the
/// SDK's timeout per attempt.
const SEAL_TIMEOUT: Duration = Duration::from_millis(1500);
/// For a pool with at least this many candidate copysets, the list of candidates is cached until
/// new heartbeats have arrived, instead of being rebuilt for each segment.
const CACHED_CANDIDATES_MIN: usize = 256;

const _: () = assert!(VOLUME_BYTES_MAX / SEGMENT_BYTES <= u32::MAX as u64);
const _: () =
    assert!(SEAL_TIMEOUT.as_millis() < ogee_common::limits::MDS_ATTEMPT_TIMEOUT.as_millis());

/// The candidates of each large pool, and when they were listed.
#[derive(Default)]
pub(crate) struct CandidateCache(Mutex<HashMap<PoolId, (Instant, Vec<CandidateCopyset>)>>);

/// Places segments on copysets.
pub(crate) struct Segments {
    pub(crate) core: Arc<Core>,
    pub(crate) live: Arc<Liveness>,
    pub(crate) views: Arc<Views>,
    pub(crate) memory: CandidateCache,
}

impl Segments {
    pub(crate) async fn get_layout(&self, r: mds::GetLayoutRequest) -> Result<mds::Layout> {
        names::at_most(LAYOUT_SEGMENTS_MAX, "segments", r.count as usize)?;
        let layer = LayerId(names::id("layer", r.layer)?);
        self.core.lead_for_guest().await?;
        self.core.read(|tx| {
            if r.epoch != 0 {
                attach::writes_to(tx, VolumeId(r.volume), AttachEpoch(r.epoch), layer)?;
            } else if r.live {
                // Refuse a layer that is no longer the volume's head. After a rollback, a reader of
                // the live volume would otherwise take the old layer's missing segments for zeros.
                let volume: Option<VolumeRow> = tx.get(&VolumeId(r.volume))?;
                volume.filter(|v| v.layer == layer).ok_or(CommandRefusal::NoSuchLayer(layer))?;
            }
            let row: Option<LayerRow> = tx.get(&layer)?;
            let row = row.filter(|l| !l.dropping).ok_or(CommandRefusal::NoSuchLayer(layer))?;
            if r.only_copysets {
                let mut all = layers::copysets(tx, layer, &row)?;
                all.extend(layers::lost_copysets(tx, layer, &row)?);
                let copysets = all.iter().map(|id| id.0).collect();
                return Ok(mds::Layout { layer: layer.0, copysets, ..Default::default() });
            }
            let at = ParentRef { layer, seq: VolumeSeq(r.seq.unwrap_or(u64::MAX)) };
            let rows = layers::placement_at(tx, at, &row, SegmentIndex(r.first), r.count)?;
            let open = rows.into_iter().filter(|(_, row)| row.sealing.is_none());
            Ok(convert::layout(layer, open.map(|(index, row)| (index, row.copysets))))
        })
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
        self.core.lead_for_guest().await?;
        let (mut copysets, sealing) =
            match self.core.read(|tx| ogee_mds_machine::attach::segments::placed(tx, wanted))? {
                Some(row) => (row.copysets, row.sealing),
                None => self.place(wanted).await?,
            };
        if sealing.is_some() {
            let open = |tx: &Tx<'_>| {
                let row = ogee_mds_machine::attach::segments::placed(tx, wanted)?;
                Ok(row.filter(|row| row.sealing.is_none()).map(|row| row.copysets))
            };
            copysets =
                self.core.wait_for_tasks("sealing the new segment", SEAL_TIMEOUT, open).await?;
        }
        let layout = convert::layout(wanted.layer, [(wanted.index, copysets)]);
        Ok(mds::Layout { lost_chunkservers: self.core.lost_chunkservers()?, ..layout })
    }

    /// Returns the segment's copysets, and the seal that must be done before it is used.
    async fn place(&self, wanted: WantedSegment) -> Result<(Vec<CopysetId>, Option<u64>)> {
        let pool = self.core.read(|tx| Ok(tx.expect::<LayerRow>(&wanted.layer)?.pool))?;
        let candidates = self.candidates(pool)?;
        let copysets =
            segments::choose(&candidates, rng::nonzero_u64()).ok_or(CallError::NoRoom)?;
        let WantedSegment { volume, epoch, layer, index } = wanted;
        let command = Command::AllocateSegment { volume, epoch, layer, index, copysets };
        match self.core.propose(command).await? {
            CommandOutcome::Segment { copysets, sealing } => Ok((copysets, sealing)),
            _ => Err(CallError::OTHER_OUTCOME),
        }
    }

    /// The copysets of a pool that can serve clients, each weighted by the room for new data on
    /// the fullest disk that would take it. Fails with `Unavailable` if there is none.
    pub(crate) fn candidates(&self, pool: PoolId) -> Result<Vec<CandidateCopyset>> {
        if let Some((at, known)) = self.memory.0.lock().get(&pool)
            && at.elapsed() < HEARTBEAT_INTERVAL
        {
            return Ok(known.clone());
        }
        let rows = self.core.rows::<CopysetRow>()?;
        let mut disks = HashMap::new();
        for (id, row) in self.core.rows::<ChunkserverRow>()? {
            let room_bytes = match self.live.vitals(id).0 {
                Some(v) if v.full => 0,
                Some(v) => v.free_bytes.saturating_sub(v.reserve_bytes).max(1),
                None => row.capacity_bytes,
            };
            disks.insert(id, (self.live.is_up(id), room_bytes));
        }
        let failed = self.views.failed_replicas()?;
        let salvages: HashMap<_, _> = self.core.rows::<SalvageRow>()?.into_iter().collect();
        let works = |r: &&ReplicaRow| {
            disks.get(&r.chunkserver).is_some_and(|(up, _)| *up) && !failed.contains(&r.replica)
        };
        let mut reachable = vec![];
        for (id, row) in rows.into_iter().filter(|(_, row)| row.pool == pool) {
            let hosts = || row.replicas.iter().filter_map(|r| disks.get(&r.chunkserver));
            let sole = self.core.read(|tx| placement::sole(tx, id))?;
            let voters = self.core.read(|tx| placement::voters(tx, id, &row))?;
            if 2 * voters.iter().filter(works).count() > voters.len() && !salvages.contains_key(&id)
            {
                let room = self.live.copyset_room(&row.replicas, sole);
                let taking = hosts().filter(|(up, room_bytes)| *up && *room_bytes > 0);
                let least = taking.map(|(_, room_bytes)| *room_bytes).min();
                reachable.push(CandidateCopyset {
                    id,
                    weight: least.filter(|_| !room.is_full()).unwrap_or(0),
                    is_low: room.is_low(),
                    has_full_disk: room.0.iter().any(|member| member.is_full),
                });
            }
        }
        if reachable.len() >= CACHED_CANDIDATES_MIN {
            self.memory.0.lock().insert(pool, (clock::now(), reachable.clone()));
        }
        if reachable.is_empty() { Err(CallError::NoCopyset) } else { Ok(reachable) }
    }
}
