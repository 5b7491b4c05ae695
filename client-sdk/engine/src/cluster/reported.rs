//! The volumes that `health.rs` reports to the MDS: those that are open, and those whose guest is
//! refused.
//!
//! The lists hold weak references. An entry lasts for as long as the caller keeps what `add`
//! returns.

use crate::cluster::load::LoadMeter;
use crate::stats::Stats;
use ogee_common::id::VolumeId;
use ogee_common::name::VolumeRef;
use ogee_proto::mds::VolumeLoad;
use parking_lot::Mutex;
use std::sync::{Arc, Weak};

/// What a report needs of an open volume.
#[derive(Debug)]
pub(crate) struct ReportedVolume {
    pub(crate) id: VolumeId,
    pub(crate) name: VolumeRef,
    pub(crate) stats: Arc<Stats>,
    pub(crate) meter: LoadMeter,
}

impl ReportedVolume {
    /// The volume's recent IO rates, or `None` if it is idle.
    pub(super) fn load(&self) -> Option<VolumeLoad> {
        Some(VolumeLoad { volume: self.id.0, ..self.meter.read(&self.stats.snapshot())? })
    }
}

/// The volumes that a client has open.
#[derive(Debug, Default)]
pub(crate) struct OpenVolumes(Mutex<Vec<Weak<ReportedVolume>>>);

impl OpenVolumes {
    #[must_use]
    pub(crate) fn add(&self, volume: ReportedVolume) -> Arc<ReportedVolume> {
        let volume = Arc::new(volume);
        self.0.lock().push(Arc::downgrade(&volume));
        volume
    }

    pub(super) fn all(&self) -> Vec<Arc<ReportedVolume>> {
        let mut known = self.0.lock();
        known.retain(|volume| volume.strong_count() > 0);
        known.iter().filter_map(Weak::upgrade).collect()
    }
}

/// While this value exists, `ogee status` reports that the host daemon refuses to serve a volume to
/// its guest.
#[derive(Debug)]
#[must_use]
pub struct ReportedRefusal {
    _volume: Arc<VolumeId>,
}

#[derive(Debug, Default)]
pub(crate) struct RefusedVolumes(Mutex<Vec<Weak<VolumeId>>>);

impl RefusedVolumes {
    pub(super) fn add(&self, volume: VolumeId) -> ReportedRefusal {
        let volume = Arc::new(volume);
        self.0.lock().push(Arc::downgrade(&volume));
        ReportedRefusal { _volume: volume }
    }

    pub(super) fn all(&self) -> Vec<u64> {
        let mut known = self.0.lock();
        known.retain(|volume| volume.strong_count() > 0);
        known.iter().filter_map(Weak::upgrade).map(|volume| volume.0).collect()
    }
}
