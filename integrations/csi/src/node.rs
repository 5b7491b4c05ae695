//! The calls of the CSI node service. Staging maps the volume and mounts its file system.
//! Publishing bind-mounts that file system, or the device, at a pod's path.
//!
//! Invariant: a pod gets a device only if that device has just answered a read. A writable device
//! that has lost its volume never answers again, so its stale caches cannot reach a new pod when
//! the volume returns to this node. A read-only device may answer again, so it must also pass the
//! check in `readers.rs`.

use crate::call::{Changes, OrInternal, Reply, Result, blocking};
use crate::file_system::{FileSystem, is_marker};
use crate::handles::find_volume;
use crate::mappings::{
    MapCommand, MapMode, Mappings, device_of, first_page, is_device_of, is_read_only, size_bytes,
};
use crate::mounts::{self, Mount};
use crate::request::{AccessType, Sharing, SizeRange, required, signed};
use crate::wire::node_server::Node;
use crate::wire::{self as w, Empty};
use crate::{fsck, keys, readers};
use ogee_sdk::{Client, Owner, VolumeInfo};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tonic::{Request, Response, Status};

/// The mount point in the staging folder.
const MOUNTED: &str = "mounted";
/// A second mount point there, which exists only during a read-only publish call.
const READ_ONLY: &str = "read-only";
/// The programs that the plugin needs. Those for XFS are optional.
const PROGRAMS: [&str; 5] = ["mount", "umount", "mkfs.ext4", "e2fsck", "resize2fs"];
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

    /// Checks the node's prerequisites, without waiting for the cluster or a device.
    pub(crate) fn check_health(&self) -> Result<()> {
        let path = std::env::var_os("PATH").unwrap_or_default();
        let exists = |name: &str| std::env::split_paths(&path).any(|dir| dir.join(name).exists());
        let missing = PROGRAMS.into_iter().find(|name| !exists(name));
        let fault = missing.map(|name| format!("{name} is not on the plugin's PATH; install it"));
        let fault = fault.or_else(|| self.mappings.fault());
        fault.map_or(Ok(()), |text| Err(Status::failed_precondition(text)))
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
        let published = Sharing::of(&volume.labels);
        if access.is_reader() != (published == Sharing::Readers) {
            let text = format!("{} is published as {}", volume.path, published.name());
            return Err(Status::failed_precondition(text));
        }
        // Report errors as retryable. After a final error the kubelet would not unstage the volume,
        // and the mapping would be leaked.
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
        let claim = claim_of(volume)?;
        let mut device = match device_of(id)? {
            Some(device) if is_usable(&device, id, volume, access).await? => device,
            _ => self.map_anew(request, volume, access, staging).await?,
        };
        let page = first_page(&device).await?;
        let path = staging.join(MOUNTED);
        let mounted = mounts::at(&path)?;
        let refused = |why: &str| match mounted {
            Some(_) => Status::already_exists(format!("{} is staged differently", volume.path)),
            None => Status::failed_precondition(format!("{} {why}", volume.path)),
        };
        let AccessType::Mount { file_system, flags, .. } = access else {
            // Refuse raw access while the volume has the format marker, because a later stage as a
            // file system would format over whatever was written.
            if mounted.is_some() || is_marker(&page) {
                return Err(refused("is half formatted; use it as a file system first"));
            }
            return Ok(());
        };
        let found = FileSystem::recognise(&page).ok_or_else(|| {
            refused(if access.is_reader() {
                "holds neither ext4 nor XFS; give a ReadOnlyMany claim a data source"
            } else {
                "holds data, but neither ext4 nor XFS; it is left as it is"
            })
        })?;
        if file_system.is_some_and(|wanted| wanted != found)
            || mounted.as_ref().is_some_and(|mount| mount.device != device)
        {
            return Err(refused(&format!("holds {}; ask for that file system", found.name())));
        }
        if !access.is_reader() {
            check_and_mount(found, flags, &device, &path).await?;
            // Grow the file system now, because no expand call comes for a clone that is larger
            // than its source.
            return grow_file_system(&device).await.map(drop);
        }

        // A file system that was not unmounted cleanly needs recovery, so its first reader mounts
        // it once for writing. No reader can have mounted it before, and the writer's attach makes
        // the other readers wait.
        if mounted.is_none()
            && is_read_only(&device)?
            && fsck::needs_recovery(found, &device, &page).await?
        {
            self.drop_device(id, staging).await?;
            // Give up if another node has attached the volume meanwhile. A second attach would
            // invalidate the devices of the readers that have started since.
            if self.volume(id).await?.attach_epoch != volume.attach_epoch {
                return Err(has_writer(volume));
            }
            self.stage_key(request, volume).await?;
            device = self.mappings.map(id, claim, MapMode::Write).await?;
        }
        let with = |flag: &str| [flags.clone(), vec![flag.to_owned()]].concat();
        if !is_read_only(&device)? {
            check_and_mount(found, &with("rw"), &device, &path).await?;
            self.drop_device(id, staging).await?;
            device = self.map_anew(request, &self.volume(id).await?, access, staging).await?;
        }
        check_and_mount(found, &with("ro"), &device, &path).await?;
        // Check again, because another node may have attached the volume for a recovery after we
        // mapped it.
        if !is_read_only(&device)? || !readers::is_current(id, &self.volume(id).await?)? {
            return Err(has_writer(volume));
        }
        Ok(())
    }

    /// Stages the volume's data key for its mapping. Returns a client that can open the volume.
    async fn stage_key(&self, request: &w::Stage, volume: &VolumeInfo) -> Result<Client> {
        let client = keys::with_secret(&self.client, volume.key.as_deref(), &request.secrets)?;
        keys::stage(&client, &request.volume, volume).await?;
        Ok(client)
    }

    /// Maps the volume on a new device, which has no stale caches. For a writer, a blank volume is
    /// formatted first.
    async fn map_anew(
        &self,
        request: &w::Stage,
        volume: &VolumeInfo,
        access: &AccessType,
        staging: &Path,
    ) -> Result<PathBuf> {
        let id = request.volume.as_str();
        let claim = claim_of(volume)?;
        self.drop_device(id, staging).await?;
        let client = self.stage_key(request, volume).await?;
        let mode = match (access.sharing(), access) {
            (Sharing::Readers, _) if !volume.attached => {
                readers::note(id, volume)?;
                MapMode::Read
            }
            // Another node has died while it recovered the file system, so repeat the recovery.
            (Sharing::Readers, AccessType::Mount { .. }) if volume.client_gone => MapMode::Write,
            (Sharing::Readers, _) => return Err(has_writer(volume)),
            (Sharing::Migration, _) if volume.attached && volume.hosts.len() > 1 => {
                if volume.client_gone {
                    // This is a failover, not a migration. The old node must be fenced first.
                    let text = format!("{id} is still published to a node that does not answer");
                    return Err(Status::failed_precondition(text));
                }
                MapMode::Incoming
            }
            // Skip this for a volume that is being restored lazily: it is not blank, and this
            // client cannot open it.
            (_, AccessType::Mount { file_system, .. }) if volume.backup.is_empty() => {
                Box::pin(file_system.unwrap_or_default().format_if_blank(&client, volume)).await?;
                MapMode::Write
            }
            _ => MapMode::Write,
        };
        self.mappings.map(id, claim, mode).await
    }

    /// Removes the volume's device, if it has one, so that the next mapping gets a new one.
    async fn drop_device(&self, id: &str, staging: &Path) -> Result<()> {
        let Some(old) = device_of(id)? else { return Ok(()) };
        self.take_down(id, staging).await?;
        // The old device stays while a process has it open, and a new mapping's supervisor would
        // adopt it with its stale caches.
        if is_device_of(&old, id) {
            let text = format!("{} has lost {id}, and is still open; end its pod", old.display());
            return Err(Status::failed_precondition(text));
        }
        Ok(())
    }

    async fn unstage(self: Arc<Self>, r: w::VolumeAt) -> Result<Empty> {
        let staging = mounts::resolve(&r.path)?;
        self.take_down(required("volume id", &r.volume)?, &staging).await.map(|()| Empty {})
    }

    async fn take_down(&self, id: &str, staging: &Path) -> Result<()> {
        let device = self.mappings.repaired(id).await?;
        // Compare only the last part of the path, because a bind mount above the staging folder
        // makes the same mount appear at a second path.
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
        readers::forget(id)?;
        keys::unstage(id)
    }

    async fn publish(self: Arc<Self>, r: w::Publish) -> Result<Empty> {
        let access = AccessType::of(r.capability.as_ref())?;
        let is_block = matches!(access, AccessType::Block { .. });
        let path = mounts::resolve(&r.path)?;
        let staging = mounts::resolve(&r.staging)?;
        if is_block && r.read_only && !access.is_reader() {
            // A read-only bind mount of a device node does not prevent writes to the device.
            return Err(Status::invalid_argument("a read-only block volume must be ReadOnlyMany"));
        }
        let not_staged = || {
            Status::failed_precondition(format!(
                "{} is not staged here, or this node has lost it; end all its pods on this node",
                r.volume
            ))
        };
        let volume = self.volume(&r.volume).await?;
        let device = device_of(&r.volume)?.ok_or_else(not_staged)?;
        if is_read_only(&device)? != access.is_reader()
            || !is_usable(&device, &r.volume, &volume, &access).await?
        {
            return Err(not_staged());
        }
        let staged = mounts::at(&staging.join(MOUNTED))?.filter(|mount| mount.device == device);
        if staged.is_some() == is_block {
            return Err(not_staged());
        }
        let read_only = staged.as_ref().is_some_and(|mount| r.read_only || mount.read_only);
        match (mounts::at(&path)?, staged) {
            (Some(found), _) if found.device == device && found.read_only == read_only => {}
            (Some(_), _) => {
                return Err(Status::already_exists(format!("{} is mounted differently", r.path)));
            }
            (None, None) => mounts::on_file(&device, &path).await?,
            (None, Some(staged)) if read_only && !staged.read_only => {
                // `mount` binds first and sets the read-only flag in a second step, and only the
                // first step would propagate from our container to the host. So bind from an
                // intermediate mount that is already read-only.
                let between = staging.join(READ_ONLY);
                let flags = staged.flags.replacen("rw", "ro", 1);
                mounts::on_folder(&["--bind", "-o", &flags], &staged.path, &between).await?;
                mounts::on_folder(&["--bind"], &between, &path).await?;
                mounts::remove(&between).await?;
            }
            (None, Some(staged)) => mounts::on_folder(&["--bind"], &staged.path, &path).await?,
        }
        // Check again: before the bind mount, the device may have been disconnected and reused for
        // another volume.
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

fn claim_of(volume: &VolumeInfo) -> Result<&Owner> {
    let claim = volume.owner.as_ref().filter(|owner| owner.is_claim());
    let id = &volume.disk_id;
    claim.ok_or_else(|| Status::failed_precondition(format!("{id} is no claim's any more")))
}

fn has_writer(volume: &VolumeInfo) -> Status {
    let path = &volume.path;
    Status::unavailable(format!(
        "readers wait while {path} is written; see: ogee volume show {path}"
    ))
}

/// Whether an existing device suits this access mode, and its caches are still valid.
async fn is_usable(
    device: &Path,
    id: &str,
    volume: &VolumeInfo,
    access: &AccessType,
) -> Result<bool> {
    let suits = if is_read_only(device)? {
        access.is_reader() && readers::is_current(id, volume)?
    } else {
        // A reader may use a writable device only to continue the recovery of its file system.
        !access.is_reader() || matches!(access, AccessType::Mount { .. })
    };
    Ok(suits && first_page(device).await.is_ok())
}

/// Checks the file system and mounts it. Does nothing if the device is mounted at `path` already.
async fn check_and_mount(
    file_system: FileSystem,
    flags: &[String],
    device: &Path,
    path: &Path,
) -> Result<()> {
    if mounts::at(path)?.is_some_and(|mount| mount.device == device) {
        return Ok(());
    }
    let mut options = vec!["-t", file_system.name()];
    options.extend(flags.iter().flat_map(|flag| ["-o", flag]));
    if file_system == FileSystem::Xfs {
        // A clone has the UUID of its source, which may be mounted here too.
        options.extend(["-o", "nouuid"]);
    }
    if is_read_only(device)? || mounts::all()?.iter().any(|mount| mount.device == device) {
        return mounts::on_folder(&options, device, path).await;
    }
    fsck::check(file_system, device).await?;
    let mounted = mounts::on_folder(&options, device, path).await;
    mounted.map_err(|error| fsck::refusal(file_system, device, error.message()))
}

/// Grows the device's file system. Returns false if the device has no writable mount.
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
