//! Which policies cover a volume, and which volumes share a consistency point.
//!
//! Invariants: a tenant's own policy covers only that tenant's volumes. Runs, listings and status
//! all ask [`Selectors`], so they agree.

use ogee_common::id::VolumeId;
use ogee_common::limits::SNAPSHOT_GROUP_VOLUMES_MAX;
use ogee_common::name::{Labels, is_staging};
use ogee_common::owner::OwnerKind;
use ogee_mds_machine::Step;
use ogee_mds_machine::access::tenants;
use ogee_mds_machine::policies::rows::VolumeGroup;
use ogee_mds_machine::tx::Tx;
use ogee_mds_machine::volumes::namespace;
use ogee_mds_machine::volumes::rows::VolumeRow;
use ogee_mds_machine::{mirrors, vms};
use ogee_proto::access::top_folder;
use ogee_proto::mds::{PolicySpec, VolumeFilter};
use std::collections::{BTreeMap, BTreeSet};

/// How many volumes are read at a time. Metadata commands are blocked during each read.
const VOLUMES_AT_ONCE: usize = 256;

/// What policies need to know of a volume.
pub(super) struct Candidate {
    pub(super) id: VolumeId,
    pub(super) path: String,
    pub(super) tenant: Option<String>,
    pub(super) created_unix_ms: u64,
    labels: Labels,
    /// The id of the VM that owns it.
    vm: Option<String>,
    /// For a VM's state volume, the disk whose policies also cover it.
    first_disk: Option<Box<Self>>,
}

impl Candidate {
    /// `None` for a volume that is deleted, or has no content yet.
    pub(super) fn of(tx: &Tx<'_>, id: VolumeId, row: VolumeRow) -> Step<Option<Self>> {
        let first_disk = match vms::first_disk(tx, &row)? {
            Some((id, row)) => Self::alone(tx, id, row)?.map(Box::new),
            None => None,
        };
        Ok(Self::alone(tx, id, row)?.map(|volume| Self { first_disk, ..volume }))
    }

    fn alone(tx: &Tx<'_>, id: VolumeId, row: VolumeRow) -> Step<Option<Self>> {
        let path = namespace::path_of(tx, &row)?;
        if row.is_deleted() || mirrors::awaits_first_sync(tx, id)? {
            return Ok(None);
        }
        Ok(Some(Self {
            id,
            tenant: tenants::at(tx, &path)?,
            path,
            created_unix_ms: row.created_unix_ms,
            labels: row.labels,
            vm: row.owner.filter(|owner| owner.kind == OwnerKind::Vm).map(|owner| owner.id),
            first_disk: None,
        }))
    }

    /// Reads the page of volumes after `cursor`, and advances the cursor. After the last page, the
    /// cursor is `None`.
    pub(super) fn page(tx: &Tx<'_>, cursor: &mut Option<VolumeId>) -> Step<Vec<Self>> {
        let rows = tx.scan::<VolumeRow>(&(), cursor.as_ref(), VOLUMES_AT_ONCE)?;
        *cursor = rows.get(VOLUMES_AT_ONCE - 1).map(|(id, _)| *id);
        rows.into_iter().filter_map(|(id, row)| Self::of(tx, id, row).transpose()).collect()
    }
}

/// What the policies say about one volume.
#[derive(Default)]
pub(super) struct Coverage {
    /// The policies that cover the volume, as positions in the list given to [`Selectors`].
    pub(super) policies: BTreeSet<usize>,
    /// Whether a policy would cover the volume if a label did not exclude it.
    pub(super) is_excluded: bool,
}

/// An index of policies by volume and by top-level folder, so that a volume is matched only against
/// the policies that could cover it.
#[derive(Default)]
pub(super) struct Selectors<'a> {
    by_volume: BTreeMap<u64, Vec<usize>>,
    /// Filters under the key `None` may match in any folder.
    by_top_folder: BTreeMap<Option<&'a str>, Vec<(usize, &'a VolumeFilter)>>,
}

impl<'a> Selectors<'a> {
    pub(super) fn new(specs: impl Iterator<Item = &'a PolicySpec>) -> Self {
        let mut new = Self::default();
        for (position, spec) in specs.enumerate() {
            for volume in &spec.volumes {
                new.by_volume.entry(*volume).or_default().push(position);
            }
            let Some(filter) = &spec.filter else { continue };
            let selected = Some(filter.tenant.as_str()).filter(|tenant| !tenant.is_empty());
            let tenant = top_folder(&spec.name).or(selected);
            let tops: BTreeSet<_> = match tenant.is_some() || filter.folders.is_empty() {
                true => [tenant].into(),
                false => filter.folders.iter().map(|folder| folder.split('/').next()).collect(),
            };
            for top in tops {
                new.by_top_folder.entry(top).or_default().push((position, filter));
            }
        }
        new
    }

    pub(super) fn coverage(&self, volume: &Candidate) -> Coverage {
        let mut coverage = Coverage::default();
        // Never cover a staging volume, because a backup of a half-restored volume would be
        // recorded as its last good backup.
        if is_staging(&volume.path) {
            return coverage;
        }
        if let Some(disk) = &volume.first_disk {
            coverage = self.coverage(disk);
        }
        coverage.policies.extend(self.by_volume.get(&volume.id.0).into_iter().flatten());
        let tops = BTreeSet::from([None, top_folder(&volume.path)]);
        let by_top_folder: &BTreeMap<Option<&str>, _> = &self.by_top_folder;
        for (position, filter) in tops.iter().filter_map(|top| by_top_folder.get(top)).flatten() {
            if !filter.includes(&volume.path, &volume.labels) {
                continue;
            }
            if filter.excludes(&volume.labels) {
                coverage.is_excluded = true;
            } else {
                coverage.policies.insert(*position);
            }
        }
        coverage
    }
}

/// Volumes with equal keys share a consistency point.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum GroupKey {
    All,
    /// The disks of one VM. The key includes the tenant because a tenant can name any VM as its
    /// volume's owner, and must not join another tenant's group that way.
    Vm {
        tenant: Option<String>,
        id: String,
    },
    Alone(VolumeId),
}

/// Collects the volumes of a run.
#[derive(Default)]
pub(super) struct Grouping(BTreeMap<GroupKey, VolumeGroup>);

impl Grouping {
    pub(super) fn add(&mut self, spec: &PolicySpec, volume: &Candidate) {
        let key = match &volume.vm {
            _ if spec.together => GroupKey::All,
            Some(id) => GroupKey::Vm { tenant: volume.tenant.clone(), id: id.clone() },
            None => GroupKey::Alone(volume.id),
        };
        self.0.entry(key).or_default().push(volume.id);
    }

    /// The groups, oldest volumes first, so that templates come before their clones. A group that
    /// is too large is split, because backups at different instants are better than none.
    pub(super) fn groups(&self) -> Vec<VolumeGroup> {
        let parts = self.0.values().flat_map(|group| group.chunks(SNAPSHOT_GROUP_VOLUMES_MAX));
        let mut groups: Vec<VolumeGroup> = parts.map(<[_]>::to_vec).collect();
        groups.sort_unstable();
        groups
    }

    /// The failure to report if a group had to be split.
    pub(super) fn failure(&self) -> Option<String> {
        let split = self.0.values().find(|group| group.len() > SNAPSHOT_GROUP_VOLUMES_MAX)?;
        Some(format!(
            "the {} volumes in the group of id:{} were taken at different instants; select at most \
             {SNAPSHOT_GROUP_VOLUMES_MAX} of them",
            split.len(),
            split[0].0
        ))
    }
}
