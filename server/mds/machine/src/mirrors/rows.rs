//! The rows of mirrors. Invariants and format as in [`crate::row`].

use crate::layers::rows::ParentRef;
use crate::volumes::rows::VolumeOptionsRow;
use ogee_common::id::{PeerId, VolumeId, VolumeSnapshotId};
use ogee_common::name::Labels;
use ogee_common::owner::{DiskId, Owner};
use ogee_proto::mds;
use ogee_proto::mds::{Keep, MirrorSyncStats, VolumeFilter, WrappedKey};
use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum MirrorRole {
    Primary,
    /// A former primary that an admin has made read-only. Its newest point has its final content.
    Demoted,
    /// A read-only copy of the peer's volume. Its newest point is the last complete sync.
    Secondary,
}

impl MirrorRole {
    pub const fn to_wire(self) -> mds::MirrorRole {
        match self {
            Self::Primary => mds::MirrorRole::Primary,
            Self::Demoted => mds::MirrorRole::Demoted,
            Self::Secondary => mds::MirrorRole::Secondary,
        }
    }
}

/// The settings that a mirror policy gives to each of its volumes. A promoted volume keeps them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MirrorTerms {
    pub policy: String,
    pub interval_seconds: u32,
    pub together: bool,
    pub flatten_clones: bool,
    /// In a mirror's row: the policy's filter, with only the folder that holds this volume. `None`
    /// if the policy selects the volume by its id. The other site inherits it at a promotion.
    pub selected_by: Option<VolumeFilter>,
}

/// An index of the policies that mirror, by name, because each new volume is compared with all of
/// them. [`crate::mirrors::selection::row_for`] derives it from the policy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MirrorPolicyRow {
    pub peer: PeerId,
    pub filter: Option<VolumeFilter>,
    pub volumes: Vec<VolumeId>,
    pub terms: MirrorTerms,
    /// Set if a promotion has made the policy. Its filter then selects only the volumes that were
    /// created after this one. See [`crate::mirrors::inheritance`].
    pub inherited_after: Option<VolumeId>,
}

/// Present while changed policies are being applied. Volumes with a higher id than this one have
/// not been updated yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct MirrorSweepRow(pub VolumeId);

/// What this site does with a peer's volumes. See [`mds::SecondarySettings`]. Without this row, it
/// takes new volumes only while it has failed over to the peer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecondarySettingsRow {
    pub folder: String,
    pub pool: String,
    pub keep: Keep,
    /// The IANA zone in which the periods of `keep` begin.
    pub time_zone: String,
    pub bandwidth: u64,
    pub paused: bool,
}

impl Default for SecondarySettingsRow {
    fn default() -> Self {
        let keep = Keep { last: 6, hourly: 24, daily: 7, ..Keep::default() };
        Self {
            folder: String::new(),
            pool: String::new(),
            keep,
            time_zone: "UTC".to_owned(),
            bandwidth: 0,
            paused: false,
        }
    }
}

/// Whether a point's snapshot still has the content that it was made with.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum PointHealth {
    Good,
    /// The metadata was recovered, and cannot confirm the content. No sync may use it as a base.
    Doubtful,
    Damaged,
}

/// A state of a mirrored volume. Each site keeps it as a snapshot, and both know it by the same
/// random id.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct MirrorPoint {
    pub id: u64,
    pub snapshot: VolumeSnapshotId,
    /// The snapshot contains all writes from before this time, by this site's [mirror
    /// clock](super::clock).
    pub unix_ms: u64,
    pub health: PointHealth,
    /// Whether the peer is known to have had this point.
    pub is_shared: bool,
}

/// What a secondary's head holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum SecondaryHead {
    /// The head equals the newest point. Volumes that are not secondaries also have this value.
    Clean,
    /// The head's content is unknown, so the head must be replaced before it is used.
    Dirty,
    /// A sync is copying `point` on top of `base`, or of zeros if there is no base. The copy is
    /// complete before the byte `offset`, and may be partial after it.
    Receiving { holder: u64, point: u64, base: Option<VolumeSnapshotId>, offset: u64 },
}

/// Where a secondary differs from its source.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Differences {
    /// The total size of the blocks that differ.
    pub bytes: u64,
    pub first_offset: u64,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Verification {
    /// The number of the running pass, or else of the next one.
    pub pass: u64,
    /// An admin has asked for this pass, so it is not rate-limited.
    pub is_requested: bool,
    /// Where the pass continues.
    pub offset: u64,
    /// What the pass has found so far.
    pub found: Differences,
    /// What the last whole pass has found, or a later one if that has already found more.
    pub known: Differences,
    /// When the last whole pass ended; 0 if there was none.
    pub finished_unix_ms: u64,
}

impl Verification {
    /// Abandons the running pass. Slices that are still being compared will be ignored.
    pub(super) fn restarted(self, is_requested: bool) -> Self {
        Self { pass: self.pass + 1, is_requested, offset: 0, found: Differences::default(), ..self }
    }

    /// For a secondary that was copied anew, or has just become one. A pass is then due at once.
    pub(super) fn reset(self) -> Self {
        let restarted = self.restarted(self.is_requested);
        Self { known: Differences::default(), finished_unix_ms: 0, ..restarted }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MirrorRow {
    pub peer: PeerId,
    /// The id by which both sites know the volume. While the volume receives a template, this is
    /// the disk id of that snapshot.
    pub disk: DiskId,
    pub role: MirrorRole,
    /// Raised by every promotion. If the volume is demoted at both sites, the site with the lower
    /// generation becomes the secondary.
    pub generation: u64,
    pub group: u64,
    pub terms: MirrorTerms,
    /// The points that this site keeps for the volume, oldest first.
    pub points: Vec<MirrorPoint>,
    pub head: SecondaryHead,
    /// Whether the volume was created here as a secondary.
    pub is_from_peer: bool,
    /// Whether a policy of this site selects the volume. If not, a primary is mirrored only because
    /// it was promoted.
    pub is_selected: bool,
    /// An admin has agreed that the peer's content replaces that of this demoted volume.
    pub may_be_replaced: bool,
    /// The source no longer offers syncs for this secondary.
    pub has_ended: bool,
    pub received: Received,
    /// An admin has asked for a repair, so the next sync must not trust what this volume holds.
    pub needs_full_copy: bool,
    /// The state of the comparison with the source. Meaningful only for a secondary.
    pub verification: Verification,
}

/// What a secondary remembers of its last sync.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Received {
    pub syncs: u64,
    /// The time of the offer, by the source's clock. For a template, the time of its last progress,
    /// by this site's clock.
    pub offer_unix_ms: u64,
    pub stats: MirrorSyncStats,
    /// The wrapped key that the source last sent. This site's wrapped key is replaced only when the
    /// source's changes.
    pub key: Option<WrappedKey>,
    /// The hosts to which the volume is assigned at the source.
    pub hosts: Vec<String>,
    /// A message for users, for example about a name or a key that could not be taken from the
    /// source.
    pub remark: String,
}

impl MirrorRow {
    pub fn new(peer: PeerId, disk: DiskId, role: MirrorRole) -> Self {
        Self {
            peer,
            disk,
            role,
            generation: 0,
            group: 0,
            terms: MirrorTerms::default(),
            points: vec![],
            head: SecondaryHead::Clean,
            is_from_peer: role == MirrorRole::Secondary,
            is_selected: false,
            may_be_replaced: false,
            has_ended: false,
            received: Received::default(),
            needs_full_copy: false,
            verification: Verification::default(),
        }
    }

    pub fn is_secondary(&self) -> bool {
        self.role == MirrorRole::Secondary
    }

    pub const fn is_template(&self) -> bool {
        self.disk.snapshot.is_some()
    }

    /// The id of the newest point; 0 without one.
    pub fn current(&self) -> u64 {
        self.points.last().map_or(0, |point| point.id)
    }

    pub fn point(&self, id: u64) -> Option<&MirrorPoint> {
        self.points.iter().rfind(|point| point.id == id)
    }

    pub const fn holder(&self) -> Option<u64> {
        match self.head {
            SecondaryHead::Receiving { holder, .. } => Some(holder),
            _ => None,
        }
    }
}

/// The key is the peer and the disk id.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct MirroredDiskRow(pub VolumeId);

/// The key is the peer, the group and the volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct MirrorGroupRow;

/// A snapshot that the secondary's retention will delete.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeptSyncRow {
    pub point: u64,
    /// When the sync was committed, by this site's clock.
    pub unix_ms: u64,
    /// The mirror's sync interval when this sync was committed.
    pub interval_seconds: u32,
    /// The sync is kept at least until this time, regardless of the retention rules.
    pub until_unix_ms: u64,
    /// The sync has expired and its snapshot is hidden, but a client may still be reading it.
    pub is_held: bool,
}

/// Marks a user's snapshot of a secondary, which consists of an empty layer on top of the sync at
/// this position.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SyncAliasRow(pub ParentRef);

/// A snapshot that clones on both sites read through. The key is the snapshot and the peer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TemplateRow {
    /// The id by which both sites know the template.
    pub id: DiskId,
    /// The peer may read the template for as long as it may read this volume.
    pub offered_for: Option<VolumeId>,
    /// When the template was received from the peer, or 0 if it originated at this site.
    pub received_unix_ms: u64,
}

/// The key is the peer and [`TemplateRow::id`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TemplateIdRow(pub VolumeSnapshotId);

/// A validated [`mds::OfferedTemplate`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SourceTemplate {
    pub id: DiskId,
    pub disk: DiskId,
    pub name: Option<String>,
    pub size_bytes: u64,
    pub snapshot: u64,
}

/// A validated [`mds::OfferedVolume`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SourceVolume {
    pub disk: DiskId,
    pub path: String,
    pub tenant: Option<String>,
    pub pool: String,
    pub size_bytes: u64,
    pub options: VolumeOptionsRow,
    pub labels: Labels,
    pub owner: Option<Owner>,
    pub hosts: Vec<String>,
    pub terms: MirrorTerms,
    pub generation: u64,
    pub snapshot: u64,
    pub base: u64,
    pub base_snapshot: u64,
    pub went_back: bool,
    pub templates: Vec<SourceTemplate>,
}

/// What all volumes of a sync have in common.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SyncHeader {
    pub peer: PeerId,
    pub group: u64,
    pub point: u64,
    /// The time of the sync's data: `unix_ms` by this site's mirror clock, and `offer_unix_ms` by
    /// the source's clock.
    pub unix_ms: u64,
    pub offer_unix_ms: u64,
    /// When this site asked for the sync, as part of a snapshot's name.
    pub date: String,
}

/// A sync that is being copied. The key is its holder.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenSyncRow {
    pub header: SyncHeader,
    pub volumes: Vec<(VolumeId, SourceVolume)>,
    /// The template being received, if this is a template sync. Such a sync has only one volume.
    pub template: Option<SourceTemplate>,
}
