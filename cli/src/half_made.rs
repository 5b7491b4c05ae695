//! A volume that is being filled: it has another name until all its data is flushed, so that it
//! never looks complete when it is not, not even after `kill -9`.
//!
//! Used by `image import` and `restore`. Invariant: nothing is left after an error but, at worst,
//! the volume under its temporary name, and then the message says so.

use crate::error::{CliError, ErrorKind};
use crate::open::{give_back, open_volume};
use crate::sdk_error::call_failed;
use ogee_client::{Cluster, MdsCallError, OpenMode};
use ogee_common::clock;
use ogee_common::id::VolumeId;
use ogee_common::name::{VolumePath, VolumeRef};
use ogee_proto::MdsErrorKind;
use ogee_proto::mds as m;
use serde::Serialize;
use std::fmt;

/// The volume that is wanted in the end.
#[derive(Debug)]
pub(crate) struct Wish<'a> {
    /// Its name.
    pub path: &'a VolumePath,
    /// What its name ends in until it is complete.
    pub suffix: &'a str,
    /// Its size.
    pub size_bytes: u64,
    /// Who may delete it.
    pub owner: Option<&'a str>,
    /// The pool of chunkservers that holds it.
    pub pool: &'a str,
    /// Bytes of its logical sectors.
    pub sector_bytes: u32,
    /// What its clients may do in a second.
    pub limits: Option<m::VolumeLimits>,
}

/// Says early that the name is taken, before gigabytes are copied; the rename at the end decides.
///
/// # Errors
/// It is taken, or the MDS does not answer.
pub(crate) async fn refuse_taken(cluster: &Cluster, path: &VolumePath) -> Result<(), CliError> {
    match cluster.mds().stat_volume(m::StatVolumeRequest { path: path.to_string() }).await {
        Ok(_) => {
            let text = format!(
                "{path} exists; choose another name or delete it first: ogee volume rm {path}"
            );
            Err(CliError::new(ErrorKind::Conflict, text)
                .with_reason(MdsErrorKind::AlreadyExists.as_str()))
        }
        Err(e) if e.kind == MdsErrorKind::NotFound => Ok(()),
        Err(e) => Err(call_failed("look for the volume", &e)),
    }
}

/// Makes the volume under its temporary name.
///
/// # Errors
/// What the MDS refused.
pub(crate) async fn create(cluster: &Cluster, wish: &Wish<'_>) -> Result<VolumePath, CliError> {
    let (path, request) = wish.request()?;
    let made = cluster.mds().create_volume(request).await;
    made.map_err(|e| not_created(&path, &e))?;
    Ok(path)
}

/// Makes the volume under its temporary name, standing on a backup; what the MDS says of it.
///
/// # Errors
/// What the MDS refused.
pub(crate) async fn create_on(
    cluster: &Cluster,
    wish: &Wish<'_>,
    backup: m::BackupParent,
) -> Result<(VolumePath, m::Volume), CliError> {
    let (path, request) = wish.request()?;
    let made = cluster
        .mds()
        .create_lazy_volume(m::CreateLazyVolumeRequest {
            volume: Some(request),
            backup: Some(backup),
        })
        .await;
    Ok((path.clone(), made.map_err(|e| not_created(&path, &e))?))
}

fn not_created(path: &VolumePath, error: &MdsCallError) -> CliError {
    let failed = call_failed(&format!("create volume {path}"), error);
    if error.kind == MdsErrorKind::AlreadyExists {
        failed.with_advice(&format!(
            "the same command runs already, or one was killed; then: ogee volume rm {path} --force"
        ))
    } else {
        failed
    }
}

impl Wish<'_> {
    /// The temporary name, and the wish under it.
    fn request(&self) -> Result<(VolumePath, m::CreateVolumeRequest), CliError> {
        let name = format!("{}{}", self.path, self.suffix);
        let path = VolumePath::parse(&name)
            .map_err(|e| CliError::caused(ErrorKind::Usage, name.clone(), e))?;
        let request = m::CreateVolumeRequest {
            path: name,
            size_bytes: self.size_bytes,
            owner: self.owner.unwrap_or_default().to_owned(),
            create_parents: true,
            pool: self.pool.to_owned(),
            sector_bytes: self.sector_bytes,
            limits: self.limits,
        };
        Ok((path, request))
    }
}

/// Gives the volume its own name.
///
/// # Errors
/// The name was taken meanwhile.
pub(crate) async fn rename(
    cluster: &Cluster,
    from: &VolumePath,
    to: &VolumePath,
) -> Result<(), CliError> {
    let (path, new_path) = (from.to_string(), to.to_string());
    let done = cluster
        .mds()
        .rename_volume(m::RenameVolumeRequest {
            path,
            new_path,
            create_parents: false,
            with_schedules: false,
        })
        .await;
    done.map(drop).map_err(|e| call_failed(&format!("rename {from} to {to}"), &e))
}

/// What became of a volume whose place another one took.
#[derive(Debug, Serialize)]
pub(crate) struct Replaced {
    /// What it is called now.
    replaced: String,
    /// The serial number that guests see now.
    serial: String,
    /// The one that they saw before.
    serial_before: String,
}

impl fmt::Display for Replaced {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { replaced, serial, serial_before } = self;
        write!(
            f,
            "\nwhat it was before is {replaced}\nguests see another serial number, {serial}; those that find the disk by the old one need --serial {serial_before}"
        )
    }
}

/// Gives the volume the name that another one has, which stays under a name of its own. The other
/// one is attached meanwhile, so that nobody begins to use it under its old name.
///
/// # Errors
/// It is in use, or the MDS does not answer; then both have the names that they had, or the message
/// says which.
pub(crate) async fn take_place(
    cluster: &Cluster,
    from: &VolumePath,
    to: &VolumePath,
) -> Result<Replaced, CliError> {
    let aside = format!("{to}.replaced-{}", clock::unix_ms() / 1000);
    let aside = VolumePath::parse(&aside)
        .map_err(|e| CliError::caused(ErrorKind::Usage, aside.clone(), e))?;
    let (replaced, old) = (aside.to_string(), VolumeRef { path: to.clone(), snapshot: None });
    let new = crate::volume::stat(cluster.mds(), from).await?;
    let held = open_volume(cluster, &old, OpenMode::ReadWrite { steal: false }).await?;
    let moved = match rename(cluster, to, &aside).await {
        Ok(()) => rename(cluster, from, to).await,
        refused => refused,
    };
    // A rename whose answer was lost may have been done: so this is tried whichever of them failed.
    let done = match moved {
        Ok(()) => Ok(()),
        Err(e) => match rename(cluster, &aside, to).await {
            Err(back) if back.kind() != ErrorKind::NotFound => {
                Err(e.with_advice(&format!("what {to} was is called {aside} now")))
            }
            _ => Err(e),
        },
    };
    give_back(&held).await;
    done?;
    let [serial, serial_before] =
        [VolumeId(new.id), held.attach_info().volume].map(ogee_client::serial);
    Ok(Replaced { replaced, serial, serial_before })
}

/// Deletes the half-made volume and gives back why; if that fails too, the message names what is
/// left.
pub(crate) async fn take_back(cluster: &Cluster, path: &VolumePath, why: CliError) -> CliError {
    // An interrupted copy may hold the attach still.
    let request = m::DeleteVolumeRequest { path: path.to_string(), owner: String::new() };
    match cluster.mds().take_and_delete_volume(request).await {
        Ok(()) => why,
        Err(_) => why.with_advice(&format!(
            "the half-made volume is left; delete it: ogee volume rm {path} --force"
        )),
    }
}
