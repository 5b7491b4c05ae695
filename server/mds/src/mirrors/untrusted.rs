//! Validates the messages of a peer, which may be hostile. Pure.

use super::SENT_MAX;
use crate::call::error::{CallError, Result};
use crate::call::names;
use crate::policies::spec::checked_filter;
use ogee_common::limits::SNAPSHOT_GROUP_VOLUMES_MAX;
use ogee_common::name::{REHEARSAL_LABEL, is_staging};
use ogee_common::owner::{DiskId, Owner};
use ogee_mds_machine::limits::HOSTS_PER_VOLUME_MAX;
use ogee_mds_machine::mirrors::points::{POINTS_MAX, SYNC_PREFIX};
use ogee_mds_machine::mirrors::rows::{MirrorTerms, SourceTemplate, SourceVolume};
use ogee_mds_machine::mirrors::templates::TEMPLATES_MAX;
use ogee_proto::mds;
use std::collections::{BTreeMap, BTreeSet};

pub(super) const TROUBLES_MAX: usize = 64;
pub(super) const UNMIRRORED_MAX: usize = 256;
/// The maximum size of an encoded filter. There is a limit because each secondary stores the filter
/// that selected it.
const FILTER_BYTES_MAX: usize = 2048;
const TEXT_CHARS_MAX: usize = 400;

/// A validated [`mds::MirrorCatalog`].
#[derive(Debug, Default)]
pub(super) struct PeerCatalog {
    pub(super) entries: BTreeMap<DiskId, mds::MirrorEntry>,
    /// The volumes that the peer offers, by group.
    pub(super) offered: BTreeMap<u64, Vec<DiskId>>,
    pub(super) troubles: BTreeMap<u64, mds::MirrorTrouble>,
    /// Disks that the peer does not mirror, although it mirrors other disks of their VMs.
    pub(super) unmirrored: Vec<mds::UnmirroredDisk>,
}

/// Makes a peer's text safe to print, by replacing control characters and truncating it.
pub(super) fn line(text: &str) -> String {
    text.chars().map(|c| if c.is_control() { ' ' } else { c }).take(TEXT_CHARS_MAX).collect()
}

pub(super) fn interval(seconds: u32) -> Result<u32> {
    names::require((10..=86_400).contains(&seconds), "interval", "10 seconds to 1 day")?;
    Ok(seconds)
}

fn disk_id(text: &str, is_snapshot: bool) -> Result<DiskId> {
    let disk = text.parse().ok().filter(|disk: &DiskId| disk.snapshot.is_some() == is_snapshot);
    disk.ok_or(CallError::Argument { what: "disk id from the peer", wanted: "CLUSTER-VOLUME" })
}

pub(super) fn catalog(message: mds::MirrorCatalog) -> Result<PeerCatalog> {
    names::at_most(2 * SENT_MAX as usize, "mirrored volumes", message.entries.len())?;
    let mut catalog = PeerCatalog::default();
    for entry in message.entries {
        interval(entry.interval_seconds)?;
        names::at_most(POINTS_MAX, "points", entry.points.len())?;
        names::require(entry.role() != mds::MirrorRole::Unspecified, "role", "a known one")?;
        catalog.entries.insert(disk_id(&entry.disk, false)?, entry);
    }
    for (disk, entry) in &catalog.entries {
        if entry.role() != mds::MirrorRole::Secondary {
            catalog.offered.entry(entry.group).or_default().push(*disk);
        }
    }
    for trouble in message.troubles.into_iter().take(TROUBLES_MAX) {
        let text = line(&trouble.text);
        catalog.troubles.insert(trouble.group, mds::MirrorTrouble { text, ..trouble });
    }
    for disk in message.unmirrored.into_iter().take(UNMIRRORED_MAX) {
        catalog.unmirrored.push(mds::UnmirroredDisk { path: line(&disk.path), ..disk });
    }
    Ok(catalog)
}

pub(super) type Holdings = BTreeMap<DiskId, mds::MirrorHolding>;

pub(super) fn holdings(request: &mds::MirrorSyncRequest) -> Result<Holdings> {
    names::at_most(SNAPSHOT_GROUP_VOLUMES_MAX, "volumes", request.holdings.len())?;
    let one = |holding: &mds::MirrorHolding| {
        names::at_most(POINTS_MAX, "points", holding.points.len())?;
        Ok((disk_id(&holding.disk, false)?, holding.clone()))
    };
    request.holdings.iter().map(one).collect()
}

pub(super) fn volumes(offer: &mds::MirrorOffer) -> Result<Vec<SourceVolume>> {
    names::id("point", offer.point)?;
    names::at_most(SNAPSHOT_GROUP_VOLUMES_MAX, "volumes", offer.volumes.len())?;
    let volumes = offer.volumes.iter().map(volume).collect::<Result<Vec<_>>>()?;
    let distinct = BTreeSet::from_iter(volumes.iter().map(|volume| volume.disk)).len();
    names::require(distinct == volumes.len().max(1), "offer", "each of its volumes once")?;
    Ok(volumes)
}

fn volume(v: &mds::OfferedVolume) -> Result<SourceVolume> {
    let path = names::path("path", &v.path)?;
    names::require(!path.contains(':') && !is_staging(&path), "path", "an ordinary name")?;
    let (pool, options) = names::pool_and_options(&mds::CreateVolumeRequest {
        pool: v.pool.clone(),
        limits: v.limits,
        sector_bytes: v.sector_bytes,
        key: v.key.clone(),
        ..Default::default()
    })?;
    let mut labels = names::labels(v.labels.clone())?;
    // Ending a rehearsal deletes every volume with this label, so a peer must not be able to set
    // it.
    labels.remove(REHEARSAL_LABEL);
    names::at_most(TEMPLATES_MAX, "templates", v.templates.len())?;
    names::at_most(HOSTS_PER_VOLUME_MAX, "hosts", v.hosts.len())?;
    for host in &v.hosts {
        names::name("host", host.strip_prefix("group:").unwrap_or(host))?;
    }
    Ok(SourceVolume {
        disk: disk_id(&v.disk, false)?,
        path,
        tenant: (!v.tenant.is_empty()).then(|| names::name("tenant", &v.tenant)).transpose()?,
        pool,
        size_bytes: v.size_bytes,
        options,
        labels,
        owner: names::owner(v.owner.as_ref())?.filter(Owner::is_lasting),
        hosts: v.hosts.clone(),
        terms: MirrorTerms {
            policy: names::name("policy", &v.policy)?,
            interval_seconds: interval(v.interval_seconds)?,
            together: v.together,
            flatten_clones: v.flatten_clones,
            selected_by: v.selected_by.as_deref().and_then(filter),
        },
        generation: v.generation,
        snapshot: v.snapshot,
        base: v.base,
        went_back: v.went_back,
        base_snapshot: v.base_snapshot,
        templates: v.templates.iter().map(template).collect::<Result<_>>()?,
    })
}

/// Decodes a peer's filter. Returns `None` if it is too large or invalid. The volume is then still
/// mirrored, but promoting it does not create an inherited policy.
fn filter(encoded: &[u8]) -> Option<mds::VolumeFilter> {
    let bounded = Some(encoded).filter(|bytes| bytes.len() <= FILTER_BYTES_MAX)?;
    let filter = checked_filter(mds::VolumeFilter::decoded(bounded)?, None).ok()?;
    (filter.folders.len() <= 1).then_some(filter)
}

fn template(t: &mds::OfferedTemplate) -> Result<SourceTemplate> {
    Ok(SourceTemplate {
        id: disk_id(&t.id, true)?,
        disk: disk_id(&t.disk, false)?,
        // Drop a name that could be mistaken for the snapshot of one of this site's syncs.
        name: names::snapshot(&t.name).ok().filter(|name| !name.starts_with(SYNC_PREFIX)),
        size_bytes: t.size_bytes,
        snapshot: t.snapshot,
    })
}
