//! The mirrors of a cluster in sum. The SDK describes each volume.

use ogee_proto::mds as m;
use serde::Serialize;
use std::collections::BTreeMap;
use utoipa::ToSchema;

/// The volumes that are mirrored to and from one peer.
#[derive(Debug, Clone, Serialize, ToSchema)]
#[schema(as = MirrorSummary)]
pub struct MirrorSummaryView {
    pub peer: String,
    /// The number of volumes that are primary at this site, including demoted ones.
    pub primaries: u32,
    pub secondaries: u32,
    /// The number of mirrored volumes in each state. States without volumes are left out.
    pub volumes: BTreeMap<String, u32>,
    /// The greatest lag, without mirrors that have ended or are handed over.
    pub lag_ms: Option<u64>,
}

impl From<&m::MirrorSummary> for MirrorSummaryView {
    fn from(summary: &m::MirrorSummary) -> Self {
        let mut volumes = BTreeMap::new();
        for (state, count) in summary.volumes_by_state.iter().filter(|(_, count)| **count > 0) {
            *volumes.entry(m::MirrorState::from_wire(*state).to_string()).or_default() += *count;
        }
        let m::MirrorSummary { primaries, secondaries, lag_ms, .. } = *summary;
        Self { peer: summary.peer.clone(), primaries, secondaries, volumes, lag_ms }
    }
}
