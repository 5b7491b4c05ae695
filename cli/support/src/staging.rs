//! Staging volumes, which are still being filled. Such a volume has a temporary name until all its
//! data is flushed, so it never looks complete too early, even after `kill -9`.
//!
//! Used by `image import` and the test restore. Invariant: a failure leaves at most the volume
//! under its temporary name, and the error then says so.

use crate::error::{CliError, ErrorKind};
use crate::fail::{self, ErrorContext, OrError};
use crate::lookup::{FoundVolume, open_to_write, stat};
use crate::open::close_volume;
use crate::sdk_error::call_failed;
use crate::work::across_outage;
use ogee_client::{Cluster, MdsCallError, Volume};
use ogee_common::name::{Labels, VolumePath};
use ogee_proto::{MdsErrorKind, mds as m};

/// Describes the volume to create.
#[derive(Debug)]
pub struct VolumeSpec<'a> {
    /// The final name.
    pub path: &'a VolumePath,
    /// Appended to the name until the volume is complete.
    pub suffix: &'a str,
    /// Size of the volume.
    pub size_bytes: u64,
    /// The pool of chunkservers that holds it.
    pub pool: &'a str,
    /// Logical sector size.
    pub sector_bytes: u32,
    /// Makes it encrypted.
    pub key: Option<m::WrappedKey>,
    /// Its labels.
    pub labels: Labels,
}

/// Fails early if the name is taken, before gigabytes are copied. The final rename is the
/// authoritative check.
pub async fn refuse_taken(cluster: &Cluster, path: &VolumePath) -> Result<(), CliError> {
    match cluster.mds().stat_volume(m::StatVolumeRequest { path: path.to_string() }).await {
        Ok(_) => {
            let text = format!(
                "{path} already exists; choose another name or delete it first: ogee volume rm {path}"
            );
            Err(fail::conflict(text).with_reason(MdsErrorKind::AlreadyExists.as_str()))
        }
        Err(e) if e.kind == MdsErrorKind::NotFound => Ok(()),
        Err(e) => Err(call_failed("look up the volume", &e)),
    }
}

/// Creates the volume under its temporary name.
pub async fn create(cluster: &Cluster, spec: &VolumeSpec<'_>) -> Result<FoundVolume, CliError> {
    let (path, request) = spec.request()?;
    let made = cluster.mds().create_volume(request).await;
    Ok((&made.map_err(|e| not_created(&path, &e))?).into())
}

/// Creates the volume under its temporary name, with a backup as its parent.
pub async fn create_on(
    cluster: &Cluster,
    spec: &VolumeSpec<'_>,
    backup: m::BackupParent,
) -> Result<m::Volume, CliError> {
    let (path, request) = spec.request()?;
    let request = m::CreateLazyVolumeRequest {
        volume: Some(request),
        backup: Some(backup),
        parent_snapshot: 0,
    };
    let made = cluster.mds().create_lazy_volume(request).await;
    made.map_err(|e| not_created(&path, &e))
}

fn not_created(path: &VolumePath, error: &MdsCallError) -> CliError {
    let failed = call_failed(&format!("create volume {path}"), error);
    if error.kind == MdsErrorKind::AlreadyExists {
        failed.with_advice(&format!(
            "the same command is already running, or was killed; if it was killed: ogee volume rm {path} --force"
        ))
    } else {
        failed
    }
}

impl VolumeSpec<'_> {
    /// Returns the temporary name and the request to create it.
    fn request(&self) -> Result<(VolumePath, m::CreateVolumeRequest), CliError> {
        let name = format!("{}{}", self.path, self.suffix);
        let path = VolumePath::parse(&name).or_usage(name.clone())?;
        let request = m::CreateVolumeRequest {
            path: name,
            size_bytes: self.size_bytes,
            create_parents: true,
            pool: self.pool.to_owned(),
            sector_bytes: self.sector_bytes,
            key: self.key.clone(),
            labels: self.labels.clone(),
            ..Default::default()
        };
        Ok((path, request))
    }
}

/// Renames a volume. Fails if the new name is taken.
pub async fn rename(
    cluster: &Cluster,
    from: &FoundVolume,
    to: &VolumePath,
) -> Result<(), CliError> {
    let path = from.id.to_string();
    let new_path = to.to_string();
    let request = m::RenameVolumeRequest { path, new_path, ..Default::default() };
    cluster.mds().rename_volume(request).await.map(drop).context(format!("rename {from} to {to}"))
}

/// Deletes the incomplete volume if `step` has failed. Adds cleanup advice if that fails too.
pub async fn delete_on_error<T>(
    cluster: &Cluster,
    path: &FoundVolume,
    step: Result<T, CliError>,
) -> Result<T, CliError> {
    if step.is_ok() {
        return step;
    }
    let advice = format!("if the staging volume is left, delete it: ogee volume rm {path} --force");
    // The final rename may have succeeded although its reply was lost. So delete by the temporary
    // name, and only if this volume still has that name.
    match stat(cluster.mds(), &path.id).await {
        Ok(found) if found.path == path.name => {}
        Ok(found) => {
            let advice = format!("the new volume is now named {}", found.path);
            return step.map_err(|why| why.with_advice(&advice));
        }
        Err(error) if error.kind() == ErrorKind::NotFound => return step,
        Err(_) => return step.map_err(|why| why.with_advice(&advice)),
    }
    match delete_temporary(cluster, path.to_string()).await {
        Ok(()) => step,
        Err(_) => step.map_err(|why| why.with_advice(&advice)),
    }
}

/// Deletes a volume that a command has created for itself, even if an interrupted copy still has it
/// attached. An operator may not delete a volume permanently, so for that role it goes to the trash.
pub async fn delete_temporary(cluster: &Cluster, path: String) -> Result<(), MdsCallError> {
    let mds = cluster.mds();
    match mds.take_and_delete_volume(m::DeleteVolumeRequest { path: path.clone() }).await {
        Err(error) if error.kind == MdsErrorKind::Denied => {
            mds.trash_volume(m::TrashVolumeRequest { path, take: true }).await.map(drop)
        }
        deleted => deleted.map(drop),
    }
}

/// Attaches the volume, runs `copy` and detaches. An error of `copy` takes precedence.
pub async fn fill_with<T>(
    cluster: &Cluster,
    staged: &FoundVolume,
    copy: impl AsyncFnOnce(&Volume) -> Result<T, CliError>,
) -> Result<T, CliError> {
    let volume = open_to_write(cluster, &staged.id).await?;
    let mark = || async { volume.mark_filled().await.context("complete the volume") };
    let copied = match Box::pin(copy(&volume)).await {
        Ok(copied) => across_outage(mark).await.map(|()| copied),
        failed => failed,
    };
    if copied.is_ok() {
        across_outage(|| close_volume(&volume)).await?;
    } else {
        let _ = close_volume(&volume).await;
    }
    copied
}

/// The size of the smallest volume that holds so many bytes.
pub fn volume_bytes_for(bytes: u64, sector_bytes: u32) -> u64 {
    bytes.max(1).next_multiple_of(sector_bytes.into())
}
