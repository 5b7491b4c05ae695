//! The volumes whose copysets or clients are in trouble.

use futures_util::future::BoxFuture;
use futures_util::{StreamExt, TryStreamExt, stream};
use ogee_client::{Cluster, MdsCallError, MdsClient};
use ogee_common::limits::{CHUNK_BYTES, CHUNKS_PER_SEGMENT, LAYOUT_PREFETCH_SEGMENTS};
use ogee_proto::MdsErrorKind;
use ogee_proto::mds::{self as m, CopysetState, ProblemKind};
use ogee_sdk::{Client, Error, ListOptions, VolumeInfo};
use serde::Serialize;
use std::collections::HashMap;
use utoipa::ToSchema;

/// The state of a volume's copyset, or a problem that names the volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(untagged)]
pub enum Trouble {
    Copyset(CopysetState),
    Problem(ProblemKind),
}

impl Trouble {
    fn of(copyset: &m::Copyset) -> Self {
        match copyset.state() {
            // A state from a newer MDS is no reason to call the volume healthy.
            CopysetState::Unspecified => Self::Copyset(CopysetState::Unknown),
            state => Self::Copyset(state),
        }
    }
}

/// What each trouble means for a guest; worst first.
const STATES: [(Trouble, &str); 13] = [
    (Trouble::Copyset(CopysetState::Stopped), "IO waits"),
    (Trouble::Copyset(CopysetState::Full), "no new data"),
    (Trouble::Problem(ProblemKind::IoWaits), "IO waits"),
    (Trouble::Problem(ProblemKind::GuestRefused), "its guest is refused"),
    (Trouble::Problem(ProblemKind::DataLost), "IO on some ranges fails"),
    (Trouble::Problem(ProblemKind::PagesLost), "reads of some pages fail"),
    (Trouble::Problem(ProblemKind::ReadsFail), "reads have failed"),
    (Trouble::Problem(ProblemKind::PagesDamaged), "reads of some pages may wait"),
    (Trouble::Copyset(CopysetState::Unknown), "its replicas do not report or are still starting"),
    (Trouble::Problem(ProblemKind::ClientSilent), "its client does not report"),
    (Trouble::Copyset(CopysetState::AtRisk), "next failure stops IO"),
    (Trouble::Problem(ProblemKind::LinkBroken), "its client has a broken link"),
    (Trouble::Problem(ProblemKind::IoSlow), "IO is slow"),
];
const CALLS_AT_ONCE: usize = 8;

#[derive(Debug, Serialize, ToSchema)]
pub struct AffectedVolume {
    pub volume: String,
    pub volume_id: u64,
    /// The worst state among its copysets and its client.
    #[schema(value_type = String)]
    pub state: Trouble,
    pub effect: &'static str,
    /// The part of the volume that is in this state, rounded up. Unknown for a client's problem.
    pub percent: Option<u32>,
    pub attached_by: String,
    pub client_gone: bool,
}

/// Describes how a volume is affected, or returns `None` if it is not. `troubled` gives the state
/// of each troubled copyset, and `of_client` the problem of the volume's client, both as indexes
/// into [`STATES`].
async fn affected(
    mds: &MdsClient,
    volume: VolumeInfo,
    troubled: &HashMap<u32, usize>,
    of_client: Option<usize>,
) -> Result<Option<AffectedVolume>, MdsCallError> {
    let chunks = u32::try_from(volume.size_bytes.div_ceil(CHUNK_BYTES.into())).unwrap_or(u32::MAX);
    let mut hit = [0_u32; STATES.len()];
    let count = LAYOUT_PREFETCH_SEGMENTS;
    let segments = if troubled.is_empty() { 0 } else { chunks.div_ceil(CHUNKS_PER_SEGMENT) };
    for first in (0..segments).step_by(count as usize) {
        let request =
            m::GetLayoutRequest { layer: volume.layer, first, count, ..Default::default() };
        let layout = match mds.get_layout(request).await {
            Err(gone) if gone.kind == MdsErrorKind::NotFound => return Ok(None),
            layout => layout?,
        };
        for segment in layout.segments {
            let inside = (segment.index * CHUNKS_PER_SEGMENT..chunks).zip(segment.copysets);
            inside.filter_map(|(_, id)| troubled.get(&id)).for_each(|state| hit[*state] += 1);
        }
    }
    let worst = hit.iter().position(|hit| *hit > 0).into_iter().chain(of_client).min();
    let worst = worst.map(|state| (STATES[state], hit[state]));
    Ok(worst.map(|((state, effect), hit)| AffectedVolume {
        volume: volume.path,
        volume_id: volume.id,
        state,
        effect,
        percent: (hit > 0).then(|| (100 * hit).div_ceil(chunks)),
        attached_by: volume.attached_by,
        client_gone: volume.client_gone,
    }))
}

/// Worst first.
pub fn list(cluster: &Cluster) -> BoxFuture<'_, Result<Vec<AffectedVolume>, Error>> {
    Box::pin(async move {
        let mds = cluster.mds();
        let failed = |error| Error::of_call("find the affected volumes", &error);
        let rank = |state: Trouble| STATES.iter().position(|(known, _)| *known == state);
        let copysets = mds.list_copysets().await.map_err(failed)?.copysets;
        let troubled: HashMap<_, _> =
            copysets.iter().filter_map(|c| Some((c.id, rank(Trouble::of(c))?))).collect();
        let mut of_clients: HashMap<u64, usize> = HashMap::new();
        for problem in mds.cluster_status().await.map_err(failed)?.problems {
            let Some(state) = rank(Trouble::Problem(problem.kind())) else { continue };
            // The MDS lists the worst problems first, so keep the first one found for each volume.
            for volume in problem.volumes {
                of_clients.entry(volume).or_insert(state);
            }
        }
        let volumes = if troubled.is_empty() && of_clients.is_empty() {
            vec![]
        } else {
            Client::from_engine(cluster.clone()).list_volumes(&ListOptions::new()).await?.volumes
        };
        let calls = stream::iter(volumes).map(|volume| {
            let of_client = of_clients.get(&volume.id).copied();
            affected(mds, volume, &troubled, of_client)
        });
        let found: Vec<_> = calls.buffered(CALLS_AT_ONCE).try_collect().await.map_err(failed)?;
        let mut found: Vec<AffectedVolume> = found.into_iter().flatten().collect();
        found.sort_by_key(|v| (rank(v.state), v.attached_by.is_empty() || v.client_gone));
        Ok(found)
    })
}
