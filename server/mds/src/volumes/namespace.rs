//! Calls about names and volumes. Each is one command or one read.

use super::taking::Takeovers;
use crate::call::caller::Caller;
use crate::call::error::Result;
use crate::call::{convert, names};
use crate::core::{Core, RequestId};
use crate::memory::client_registry::ClientRegistry;
use ogee_common::clock;
use ogee_common::id::{LayerId, VolumeId};
use ogee_common::name::{id_text, is_staging};
use ogee_mds_machine::Step;
use ogee_mds_machine::command::Command;
use ogee_mds_machine::layers::flatten;
use ogee_mds_machine::limits::LABELS_MAX;
use ogee_mds_machine::outcome::{CommandOutcome, VolumeInfo};
use ogee_mds_machine::tx::Tx;
use ogee_mds_machine::volumes::encryption::former_keys;
use ogee_mds_machine::volumes::info::Listing;
use ogee_mds_machine::volumes::namespace::VolumeSelector;
use ogee_mds_machine::volumes::rows::{BackupRow, VolumeRow};
use ogee_mds_machine::volumes::trash::hours_of;
use ogee_mds_machine::volumes::{info, namespace, options};
use ogee_mds_machine::{cluster, pool_moves, volumes};
use ogee_proto::access::Scope;
use ogee_proto::mds;
use std::sync::Arc;

/// Maximum entries per page of a listing.
pub(crate) const LIST_MAX: usize = 1000;
/// Volumes per page of `ListAllVolumes`. Each takes a dozen reads.
const DESCRIBED_MAX: usize = 200;

/// Converts a volume to its message, adding its options and the progress of its flatten.
fn with_progress(tx: &Tx<'_>, info: VolumeInfo) -> Step<mds::Volume> {
    let options = options::of(tx, info.id)?;
    let flatten = flatten::progress(tx, info.id)?;
    let volume = convert::volume(info, options);
    Ok(mds::Volume { flatten_done: flatten.done, flatten_total: flatten.total, ..volume })
}

/// Creates, changes, describes and deletes volumes.
pub(crate) struct Volumes {
    pub(crate) core: Arc<Core>,
    pub(crate) clients: Arc<ClientRegistry>,
    pub(crate) takeovers: Arc<Takeovers>,
}

impl Volumes {
    /// Converts a volume to its message, adding its options, backup and trash time.
    pub(crate) fn described(&self, info: VolumeInfo) -> Result<mds::Volume> {
        let options = self.core.read(|tx| options::of(tx, info.id))?;
        let backup = self.backup_below(info.layer)?;
        let trash_hours = self.core.read(|tx| hours_of(tx, info.id))?;
        self.takeovers.with_client(mds::Volume {
            backup,
            trash_hours,
            former_keys: self.core.read(|tx| former_keys(tx, info.id))?,
            ..convert::volume(info, options)
        })
    }

    pub(crate) async fn create_volume(
        &self,
        id: RequestId,
        r: mds::CreateVolumeRequest,
    ) -> Result<mds::Volume> {
        let path = names::path("path", &r.path)?;
        let size_bytes = r.size_bytes;
        let create_parents = r.create_parents;
        let (pool, options) = names::pool_and_options(&r)?;
        let labels = names::labels(r.labels)?;
        let command =
            Command::CreateVolume { path, size_bytes, create_parents, pool, options, labels };
        self.described(self.core.change_volume(id, command).await?)
    }

    pub(crate) async fn set_volume_limits(
        &self,
        id: RequestId,
        r: mds::SetVolumeLimitsRequest,
    ) -> Result<mds::Volume> {
        let path = names::path("path", &r.path)?;
        let changes = names::limit_changes(r.limits.as_ref())?;
        self.change_and_tell(id, Command::SetLimits { path, changes }).await
    }

    pub(crate) async fn set_labels(
        &self,
        id: RequestId,
        r: mds::SetLabelsRequest,
    ) -> Result<mds::Empty> {
        let path = names::path("path", &r.path)?;
        let snapshot = names::optional_snapshot(&r.snapshot)?;
        let set = names::labels(r.set)?;
        names::at_most(LABELS_MAX, "labels", r.remove.len())?;
        let remove = names::labels(r.remove.into_iter().map(|key| (key, String::new())).collect())?;
        let remove = remove.into_keys().collect();
        self.core.propose_once(id, Command::SetLabels { path, snapshot, set, remove }).await?;
        Ok(mds::Empty {})
    }

    pub(crate) async fn delete_volume(
        &self,
        id: RequestId,
        r: mds::DeleteVolumeRequest,
    ) -> Result<mds::Empty> {
        let path = names::path("path", &r.path)?;
        let command = Command::DeleteVolume { path: path.clone(), takes: false };
        self.core
            .propose_once(id, command)
            .await
            .map_err(|error| self.takeovers.blame_client(&path, error))?;
        Ok(mds::Empty {})
    }

    /// Deletes a volume even if it is attached, and fences its client.
    pub(crate) async fn take_and_delete_volume(
        &self,
        id: RequestId,
        r: mds::DeleteVolumeRequest,
    ) -> Result<mds::Trashed> {
        let path = names::path("path", &r.path)?;
        let command = Command::DeleteVolume { takes: true, path };
        let unfenced = match self.core.propose_once(id, command).await? {
            CommandOutcome::Volume(before) => !self.takeovers.dismiss_client(&before).await?,
            _ => false,
        };
        Ok(mds::Trashed { until_unix_ms: 0, unfenced })
    }

    pub(crate) async fn rename_volume(
        &self,
        id: RequestId,
        r: mds::RenameVolumeRequest,
    ) -> Result<mds::Volume> {
        let path = names::path("path", &r.path)?;
        let new_path = names::path("new path", &r.new_path)?;
        let wanted = "names that end in .restoring are for restores, and policies skip them";
        // A staging name is allowed if the volume has one already, because a site restore renames
        // templates from one staging name to another.
        names::require(is_staging(&path) || !is_staging(&new_path), "new path", wanted)?;
        let create_parents = r.create_parents;
        let command = Command::RenameVolume { path, new_path, create_parents };
        // Tell the client, because the volume may have moved into a tenant and so under its IO
        // ceiling.
        self.change_and_tell(id, command).await
    }

    pub(crate) async fn stat_volume(&self, r: mds::StatVolumeRequest) -> Result<mds::Volume> {
        self.describe(&VolumeSelector::Path(names::path("path", &r.path)?)).await
    }

    pub(crate) async fn find_volume(&self, r: mds::FindVolumeRequest) -> Result<mds::Volume> {
        let id = VolumeId(names::id("volume", r.volume)?);
        if r.even_if_deleted {
            self.core.lead().await?;
            let deleted = self.core.read(|tx| {
                tx.get(&id)?
                    .filter(VolumeRow::is_deleted)
                    .map(|row| info::volume(tx, id, &row))
                    .transpose()
            })?;
            if let Some(info) = deleted {
                return self.shown(self.described(VolumeInfo { path: id_text(id.0), ..info })?);
            }
        }
        self.describe(&VolumeSelector::Number(id)).await
    }

    async fn describe(&self, which: &VolumeSelector) -> Result<mds::Volume> {
        self.core.lead().await?;
        let (layer, volume) = self.core.read(|tx| {
            let (id, row) = which.find(tx)?;
            let volume = with_progress(tx, info::volume(tx, id, &row)?)?;
            let former_keys = former_keys(tx, id)?;
            Ok((row.layer, mds::Volume { trash_hours: hours_of(tx, id)?, former_keys, ..volume }))
        })?;
        let volume = mds::Volume { backup: self.backup_below(layer)?, ..volume };
        self.shown(self.takeovers.with_client(volume)?)
    }

    /// Removes what the caller may not know about a volume. This is for the calls that any caller
    /// may make about a volume with a shared snapshot.
    pub(crate) fn shown(&self, volume: mds::Volume) -> Result<mds::Volume> {
        self.core.read(|tx| Caller::current().view_of(tx, volume))
    }

    /// Starts or cancels flattening a volume. Idempotent.
    pub(crate) async fn flatten_volume(&self, r: mds::FlattenVolumeRequest) -> Result<mds::Volume> {
        let command =
            Command::FlattenVolume { path: names::path("path", &r.path)?, cancels: r.cancel };
        let info = self.core.change_volume(None, command).await?;
        self.takeovers.with_client(self.core.read(|tx| with_progress(tx, info))?)
    }

    pub(crate) async fn list_volumes(
        &self,
        r: mds::ListVolumesRequest,
    ) -> Result<mds::ListVolumesReply> {
        let directory = &names::folder(&r.directory)?;
        let start_after = &names::folder(&r.start_after)?;
        let limit = match r.limit as usize {
            0 => LIST_MAX,
            n => n.min(LIST_MAX),
        };
        let listing = Listing { directory, recursive: r.recursive, start_after, limit };
        self.core.lead().await?;
        let (volumes, more) = match Caller::current().limited() {
            Some(host) if host.scope == Scope::Assigned => {
                (self.core.read(|tx| info::assigned(tx, &host.name))?, false)
            }
            _ => self.core.read(|tx| info::list(tx, &listing))?,
        };
        // Most clusters have no lazy layer, and need no walk through each volume's ancestors.
        let has_lazy = self.core.read(|tx| Ok(tx.has_under::<BackupRow>(&())?))?;
        let volumes = volumes.into_iter().map(convert::listed).map(|mut volume| {
            if has_lazy && !volume.directory {
                volume.backup = self.backup_below(LayerId(volume.layer))?;
            }
            self.takeovers.with_client(volume)
        });
        Ok(mds::ListVolumesReply { volumes: volumes.collect::<Result<_>>()?, more })
    }

    pub(crate) async fn list_all_volumes(
        &self,
        r: mds::ListAllVolumesRequest,
    ) -> Result<mds::VolumePage> {
        let unix_ms = clock::unix_ms();
        self.core.lead().await?;
        self.core.read(|tx| {
            let rows = tx.scan::<VolumeRow>(&(), Some(&VolumeId(r.after)), DESCRIBED_MAX)?;
            let next_after = rows.get(DESCRIBED_MAX - 1).map(|(id, _)| id.0);
            let mut volumes = vec![];
            for (id, row) in rows {
                if pool_moves::is_target(tx, id)? {
                    continue;
                }
                volumes.push(mds::Volume {
                    path: namespace::selector_of(tx, id, &row)?,
                    trash_hours: hours_of(tx, id)?,
                    ..convert::volume(info::volume(tx, id, &row)?, options::of(tx, id)?)
                });
            }
            Ok(mds::VolumePage { volumes, next_after, unix_ms, cluster: cluster::id(tx)? })
        })
    }

    pub(crate) async fn extend_volume(
        &self,
        id: RequestId,
        r: mds::ExtendVolumeRequest,
    ) -> Result<mds::Volume> {
        let path = names::path("path", &r.path)?;
        self.takeovers.cancel_dead_migration(&path).await?;
        self.change_and_tell(id, Command::ExtendVolume { path, size_bytes: r.size_bytes }).await
    }

    /// Changes a volume and sends the new state to its client.
    async fn change_and_tell(&self, id: RequestId, command: Command) -> Result<mds::Volume> {
        let info = self.core.change_volume(id, command).await?;
        self.clients.refresh(info.id, || self.core.current(info.id));
        self.described(info)
    }

    /// The backup that a layer depends on, if any.
    pub(crate) fn backup_below(&self, layer: LayerId) -> Result<Option<mds::BackupParent>> {
        let below = self.core.read(|tx| volumes::backup_below(tx, layer))?;
        Ok(below.map(|(layer, row)| convert::backup_parent((layer, row, None))))
    }
}
