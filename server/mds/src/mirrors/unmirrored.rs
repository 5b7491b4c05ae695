//! Finds volumes that are not mirrored although an admin would expect them to be, and that a
//! failover would therefore leave behind.

use super::views::{MirrorViews, Selection};
use crate::call::error::Result;
use ogee_common::id::{PeerId, VolumeId};
use ogee_common::name::{Labels, is_staging};
use ogee_common::owner::OwnerKind;
use ogee_mds_machine::Step;
use ogee_mds_machine::access::tenants;
use ogee_mds_machine::mirrors::rows::MirrorRow;
use ogee_mds_machine::tx::Tx;
use ogee_mds_machine::volumes::namespace;
use ogee_mds_machine::volumes::rows::VolumeRow;
use ogee_proto::policy::is_below;
use std::collections::BTreeMap;

/// How many volumes are read at a time. Metadata commands are blocked during each read.
const VOLUMES_AT_ONCE: usize = 256;

/// A volume without a mirror.
#[derive(Clone)]
pub(super) struct UnmirroredVolume {
    pub(super) path: String,
    /// The peer and group of the mirrored disks of its VM, if there are any.
    pub(super) group: Option<(PeerId, u64)>,
}

/// Identifies a VM. It includes the tenant, because a tenant can name any VM as an owner.
type VmKey = (Option<String>, String);

struct MirroredVm {
    group: (PeerId, u64),
    /// The VM's policy deliberately excludes disks with these labels.
    except_labels: Labels,
}

fn vm_of(tx: &Tx<'_>, volume: &VolumeRow) -> Step<Option<VmKey>> {
    let vm = volume.owner.as_ref().filter(|owner| owner.kind == OwnerKind::Vm);
    vm.map(|vm| Ok((tenants::of(tx, volume)?, vm.id.clone()))).transpose()
}

impl MirrorViews {
    /// The volumes without a mirror that are below one of `folders`, or whose VM has a disk that
    /// this site mirrors. This scans all volumes, unless `folders` is empty and no VM is mirrored.
    pub(super) async fn unmirrored(&self, folders: &[String]) -> Result<Vec<UnmirroredVolume>> {
        let vms = self.mirrored_vms().await?;
        let mut found = vec![];
        let mut next = (!vms.is_empty() || !folders.is_empty()).then_some(VolumeId(0));
        while let Some(after) = next {
            next = self.core.read(|tx| {
                let page = tx.scan::<VolumeRow>(&(), Some(&after), VOLUMES_AT_ONCE)?;
                for (id, volume) in &page {
                    if volume.is_deleted() || tx.has::<MirrorRow>(id)? {
                        continue;
                    }
                    let has_label = |(key, value)| volume.labels.get::<String>(key) == Some(value);
                    let vm = vm_of(tx, volume)?.and_then(|key| vms.get(&key));
                    let vm = vm.filter(|vm| !vm.except_labels.iter().any(has_label));
                    let path = namespace::path_of(tx, volume)?;
                    let is_meant = vm.is_some() || folders.iter().any(|it| is_below(&path, it));
                    if is_meant && !is_staging(&path) {
                        found.push(UnmirroredVolume { path, group: vm.map(|vm| vm.group) });
                    }
                }
                Ok(page.get(VOLUMES_AT_ONCE - 1).map(|(last, _)| *last))
            })?;
            tokio::task::yield_now().await;
        }
        Ok(found)
    }

    async fn mirrored_vms(&self) -> Result<BTreeMap<VmKey, MirroredVm>> {
        let mut vms = BTreeMap::new();
        for (id, row) in self.all(&Selection::default()).await? {
            tokio::task::consume_budget().await;
            let vm = self.core.read(|tx| match tx.get::<VolumeRow>(&id)? {
                Some(volume) if !row.is_secondary() && !volume.is_deleted() => vm_of(tx, &volume),
                _ => Ok(None),
            })?;
            let except_labels = row.terms.selected_by.unwrap_or_default().except_labels;
            vms.extend(
                vm.map(|key| (key, MirroredVm { group: (row.peer, row.group), except_labels })),
            );
        }
        Ok(vms)
    }
}
