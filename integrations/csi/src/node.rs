//! A node's calls. Staging maps the volume and mounts its file system. Publishing binds that file
//! system, or the device, to a pod's path.
//!
//! Invariant: a pod gets a device only if it has just answered a read. One that has lost its volume
//! never does, so its old caches reach no new pod when the volume comes back to this node.

use crate::call::{Changes, OrInternal, Reply, Result, blocking};
use crate::file_system::{FileSystem, is_marker};
use crate::handles::find_volume;
use crate::keys;
use crate::mappings::{MapCommand, Mappings, device_of, first_page, is_device_of, size_bytes};
use crate::mounts::{self, Mount};
use crate::request::{AccessType, SizeRange, required, signed};
use crate::wire::node_server::Node;
use crate::wire::{self as w, Empty};
use ogee_sdk::{Client, VolumeInfo};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tonic::{Request, Response, Status};

/// The mount point in the staging folder.
const MOUNTED: &str = "mounted";
/// A second one, while a read-only publish runs.
const READ_ONLY: &str = "read-only";
const GROWTH_POLL_INTERVAL: Duration = Duration::from_millis(100);
const GROWTH_POLLS_MAX: u32 = 600;

pub(crate) struct NodeService {
    client: Client,
    name: String,
    changes: Changes,
    pub(crate) mappings: Mappings,
}

impl NodeService {
    pub(crate) fn new(client: Client, name: String, command: MapCommand) -> Self {
        let mappings = Mappings::new(client.clone(), command);
        Self { client, name, changes: Changes::default(), mappings }
    }

    async fn volume(&self, id: &str) -> Result<VolumeInfo> {
        let missing =
            || Status::not_found(format!("no volume {id:?} is published to {}", self.name));
        find_volume(&self.client, id).await?.ok_or_else(missing)
    }

    async fn stage(self: Arc<Self>, r: w::Stage) -> Result<Empty> {
        let access = AccessType::of(r.capability.as_ref())?;
        let staging = mounts::resolve(&r.staging)?;
        let volume = self.volume(&r.volume).await?;
        // After a final error the kubelet would not unstage, and the mapping would stay.
        let staged = self.map_and_mount(&r, &volume, &access, &staging).await;
        staged.map(|()| Empty {}).map_err(|error| match error.code() {
            tonic::Code::AlreadyExists => error,
            _ => Status::unavailable(error.message()),
        })
    }

    async fn map_and_mount(
        &self,
        request: &w::Stage,
        volume: &VolumeInfo,
        access: &AccessType,
        staging: &Path,
    ) -> Result<()> {
        let id = request.volume.as_str();
        let claim = volume.owner.as_ref().filter(|owner| owner.is_claim());
        let unclaimed = || Status::failed_precondition(format!("{id} is no claim's any more"));
        let claim = claim.ok_or_else(unclaimed)?;
        let device = match device_of(id)? {
            Some(device) if first_page(&device).await.is_ok() => device,
            stale => {
                if let Some(stale) = stale {
                    // A supervisor would adopt the old device for as long as anything holds it.
                    self.take_down(id, staging).await?;
                    if is_device_of(&stale, id) {
                        let text = format!(
                            "{} has lost {id}, and is still open; end its pod",
                            stale.display()
                        );
                        return Err(Status::failed_precondition(text));
                    }
                }
                let client =
                    keys::with_secret(&self.client, volume.key.as_deref(), &request.secrets)?;
                keys::stage(&client, id, volume).await?;
                // What still reads from a backup has content, and this client cannot open it.
                if let AccessType::Mount { file_system, .. } = access
                    && volume.backup.is_empty()
                {
                    file_system.unwrap_or_default().format_if_blank(&client, volume).await?;
                }
                let incoming = access.migrates() && volume.attached && volume.hosts.len() > 1;
                if incoming && volume.client_gone {
                    // This is a failover, not a migration. The old node must be fenced first.
                    let text = format!("{id} is still published to a node that does not answer");
                    return Err(Status::failed_precondition(text));
                }
                self.mappings.map(id, claim, incoming).await?
            }
        };
        let page = first_page(&device).await?;
        let path = staging.join(MOUNTED);
        let mounted = mounts::at(&path)?;
        let refused = |why: &str| match mounted {
            Some(_) => Status::already_exists(format!("{} is staged differently", volume.path)),
            None => Status::failed_precondition(format!("{} {why}", volume.path)),
        };
        let AccessType::Mount { file_system, flags } = access else {
            // The marker says that there is no data, so nobody may write any.
            if mounted.is_some() || is_marker(&page) {
                return Err(refused("is half formatted; use it as a file system first"));
            }
            return Ok(());
        };
        let found = FileSystem::recognise(&page)
            .ok_or_else(|| refused("holds data, but neither ext4 nor XFS; it is left as it is"))?;
        if file_system.is_some_and(|wanted| wanted != found)
            || mounted.as_ref().is_some_and(|mount| mount.device != device)
        {
            return Err(refused(&format!("holds {}; ask for that file system", found.name())));
        }
        if mounted.is_none() {
            let mut options = vec!["-t", found.name()];
            options.extend(flags.iter().flat_map(|flag| ["-o", flag]));
            if found == FileSystem::Xfs {
                // A clone has the UUID of its source, which may be mounted here too.
                options.extend(["-o", "nouuid"]);
            }
            mounts::on_folder(&options, &device, &path).await?;
        }
        // No call to expand comes for a clone that is larger than its source.
        grow_file_system(&device).await.map(drop)
    }

    async fn unstage(self: Arc<Self>, r: w::VolumeAt) -> Result<Empty> {
        let staging = mounts::resolve(&r.path)?;
        self.take_down(required("volume id", &r.volume)?, &staging).await.map(|()| Empty {})
    }

    async fn take_down(&self, id: &str, staging: &Path) -> Result<()> {
        let device = self.mappings.repaired(id).await?;
        // Compare only the ends: a bind mount above the staging folder shows it at a second path.
        let is_published = |mount: &Mount| {
            Some(&mount.device) == device.as_ref()
                && !mount.path.ends_with(MOUNTED)
                && !mount.path.ends_with(READ_ONLY)
        };
        if let Some(Mount { path, .. }) = mounts::all()?.into_iter().find(is_published) {
            let text = format!("{id} is still in use at {}; end that pod first", path.display());
            return Err(Status::failed_precondition(text));
        }
        mounts::remove(&staging.join(READ_ONLY)).await?;
        mounts::remove(&staging.join(MOUNTED)).await?;
        if let Some(device) = device {
            self.mappings.unmap(id, device).await?;
        }
        keys::unstage(id)
    }

    async fn publish(self: Arc<Self>, r: w::Publish) -> Result<Empty> {
        let is_block = matches!(AccessType::of(r.capability.as_ref())?, AccessType::Block { .. });
        let path = mounts::resolve(&r.path)?;
        let staging = mounts::resolve(&r.staging)?;
        if is_block && r.read_only {
            // A read-only mount of a device's node does not stop writes.
            return Err(Status::invalid_argument("a block volume cannot be published read-only"));
        }
        let not_staged = || {
            Status::failed_precondition(format!(
                "{} is not staged here, or this node has lost it; end all its pods on this node",
                r.volume
            ))
        };
        self.volume(&r.volume).await?;
        let device = device_of(&r.volume)?.ok_or_else(not_staged)?;
        first_page(&device).await.map_err(|_| not_staged())?;
        let staged = mounts::at(&staging.join(MOUNTED))?.filter(|mount| mount.device == device);
        if staged.is_some() == is_block {
            return Err(not_staged());
        }
        let read_only = r.read_only || staged.as_ref().is_some_and(|mount| mount.read_only);
        match (mounts::at(&path)?, staged) {
            (Some(found), _) if found.device == device && found.read_only == read_only => {}
            (Some(_), _) => {
                return Err(Status::already_exists(format!("{} is mounted differently", r.path)));
            }
            (None, None) => mounts::on_file(&device, &path).await?,
            (None, Some(staged)) if read_only => {
                // mount binds first and sets the flag then. Only the first step would propagate
                // from our container to the host. So bind something that has the flag already.
                let between = staging.join(READ_ONLY);
                let flags = staged.flags.replacen("rw", "ro", 1);
                mounts::on_folder(&["--bind", "-o", &flags], &staged.path, &between).await?;
                mounts::on_folder(&["--bind"], &between, &path).await?;
                mounts::remove(&between).await?;
            }
            (None, Some(staged)) => mounts::on_folder(&["--bind"], &staged.path, &path).await?,
        }
        // Until it was bound, the device could be disconnected and given to another volume.
        if !is_device_of(&device, &r.volume) {
            mounts::remove(&path).await?;
            return Err(not_staged());
        }
        Ok(Empty {})
    }

    async fn expand(self: Arc<Self>, r: w::NodeExpand) -> Result<w::Size> {
        let Mount { device, fs_type, .. } = mount_of(&r.volume, &r.path)?;
        let size = self.volume(&r.volume).await?.size_bytes;
        if size < SizeRange::of(r.range)?.min {
            return Err(Status::out_of_range(format!("{} has only {size} bytes", r.volume)));
        }
        for _ in 0..GROWTH_POLLS_MAX {
            if size_bytes(&device)? >= size {
                if fs_type.is_some() && !grow_file_system(&device).await? {
                    return Err(Status::failed_precondition("the file system is read-only"));
                }
                return Ok(w::Size { bytes: signed(size) });
            }
            tokio::time::sleep(GROWTH_POLL_INTERVAL).await;
        }
        Err(Status::unavailable(format!("{} has not grown yet", device.display())))
    }
}

/// Returns false if no mount of the device is writable.
async fn grow_file_system(device: &Path) -> Result<bool> {
    let writable = mounts::all()?.into_iter().find(|m| m.device == device && !m.read_only);
    if let Some(Mount { path, fs_type: Some(name), .. }) = writable
        && let Some(file_system) = FileSystem::named(&name)?
    {
        return file_system.grow(device, &path).await.map(|()| true);
    }
    Ok(false)
}

/// The mount of a volume that is published or staged at `path`.
fn mount_of(volume: &str, path: &str) -> Result<Mount> {
    required("volume id", volume)?;
    let published = mounts::resolve(path)?;
    let paths = [published.join(MOUNTED), published];
    let is_wanted = |m: &Mount| paths.contains(&m.path) && is_device_of(&m.device, volume);
    let found = mounts::all()?.into_iter().find(is_wanted);
    found.ok_or_else(|| Status::not_found(format!("{volume} is not mounted at {path}")))
}

#[tonic::async_trait]
impl Node for NodeService {
    async fn node_get_capabilities(self: Arc<Self>, _: Request<Empty>) -> Reply<w::Features> {
        use w::NodeFeature as F;
        Ok(Response::new(crate::features([F::Stage, F::Statistics, F::NodeExpand])))
    }

    async fn node_get_info(self: Arc<Self>, _: Request<Empty>) -> Reply<w::Id> {
        Ok(Response::new(w::Id { id: self.name.clone() }))
    }

    async fn node_stage_volume(self: Arc<Self>, r: Request<w::Stage>) -> Reply<Empty> {
        let r = r.into_inner();
        self.changes.clone().run("stage", r.volume.clone(), Box::pin(self.stage(r))).await
    }

    async fn node_unstage_volume(self: Arc<Self>, r: Request<w::VolumeAt>) -> Reply<Empty> {
        let r = r.into_inner();
        self.changes.clone().run("unstage", r.volume.clone(), self.unstage(r)).await
    }

    async fn node_publish_volume(self: Arc<Self>, r: Request<w::Publish>) -> Reply<Empty> {
        let r = r.into_inner();
        self.changes.clone().run("publish", r.volume.clone(), self.publish(r)).await
    }

    async fn node_unpublish_volume(self: Arc<Self>, r: Request<w::VolumeAt>) -> Reply<Empty> {
        let w::VolumeAt { volume, path } = r.into_inner();
        required("volume id", &volume)?;
        let path = mounts::resolve(&path)?;
        let work = async move { mounts::remove(&path).await.map(|()| Empty {}) };
        self.changes.clone().run("unpublish", volume, work).await
    }

    async fn node_expand_volume(self: Arc<Self>, r: Request<w::NodeExpand>) -> Reply<w::Size> {
        let r = r.into_inner();
        self.changes.clone().run("expand", r.volume.clone(), self.expand(r)).await
    }

    async fn node_get_volume_stats(
        self: Arc<Self>,
        r: Request<w::VolumeAt>,
    ) -> Reply<w::Statistics> {
        let r = r.into_inner();
        let Mount { path, device, fs_type, .. } = mount_of(&r.volume, &r.path)?;
        let usage = |unit: w::Unit, counts: [u64; 3]| {
            let [total, used, available] = counts.map(signed);
            w::Usage { total, used, available, unit: unit.into() }
        };
        let usage = if fs_type.is_some() {
            let s = blocking(|| Ok(rustix::fs::statvfs(path)?)).await.or_internal(&r.path)?;
            let blocks = [s.f_blocks, s.f_blocks.saturating_sub(s.f_bfree), s.f_bavail];
            vec![
                usage(w::Unit::Bytes, blocks.map(|count| count.saturating_mul(s.f_frsize))),
                usage(w::Unit::Inodes, [s.f_files, s.f_files.saturating_sub(s.f_ffree), s.f_ffree]),
            ]
        } else {
            vec![usage(w::Unit::Bytes, [size_bytes(&device)?, 0, 0])]
        };
        Ok(Response::new(w::Statistics { usage }))
    }
}
