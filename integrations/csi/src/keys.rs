//! The keys of encrypted volumes. A Kubernetes secret has one entry for each wrapping key, under
//! the key's name.
//!
//! A mapping's server may restart at any time, outside any CSI call, when the secret is not
//! available. So a node keeps the data key of each staged volume in `/run`. Invariants: the secret
//! itself is never stored, and it is used only for the call that carried it.

use crate::call::{OrInternal, Result, status};
use ogee_common::owner::DiskId;
use ogee_sdk::{Client, VolumeInfo};
use std::collections::BTreeMap;
use std::io::{self, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use tonic::Status;

/// The folder of the staged data keys. The host and the plugin's container must both see it at this
/// path. It is not below `/run/ogee`, which root does not own.
const STAGED_KEYS: &str = "/run/ogee-csi-keys";

/// A client that has the wrapping key from the secret. If the call has no secret, the client has
/// only the plugin's own keys.
pub(crate) fn with_secret(
    client: &Client,
    key: Option<&str>,
    secret: &BTreeMap<String, String>,
) -> Result<Client> {
    let Some(name) = key.filter(|_| !secret.is_empty()) else { return Ok(client.clone()) };
    let missing = || {
        Status::permission_denied(format!("the secret has no entry {name:?}; add that key to it"))
    };
    client.with_key(name, secret.get(name).ok_or_else(missing)?).map_err(status)
}

pub(crate) fn folder_for(handle: &str) -> Option<PathBuf> {
    Some(Path::new(STAGED_KEYS).join(handle.parse::<DiskId>().ok()?.to_string()))
}

/// The folder with the key of a staged volume, if that is encrypted.
pub(crate) fn staged(handle: &str) -> Option<PathBuf> {
    folder_for(handle).filter(|folder| folder.exists())
}

/// Unwraps the volume's key for its mapping. Does nothing for a plain volume.
pub(crate) async fn stage(client: &Client, handle: &str, volume: &VolumeInfo) -> Result<()> {
    let Some(folder) = volume.key.as_ref().and(folder_for(handle)) else { return Ok(()) };
    let Some(key) = client.data_key(volume.id).await.map_err(status)? else { return Ok(()) };
    let write = || -> io::Result<()> {
        std::fs::DirBuilder::new().recursive(true).mode(0o700).create(&folder)?;
        let mut file = tempfile::NamedTempFile::new_in(&folder)?;
        file.write_all(key.text().as_bytes())?;
        file.persist(folder.join(key.file_name()))?;
        Ok(())
    };
    write().or_internal(format!("write a key to {}", folder.display()))
}

pub(crate) fn unstage(handle: &str) -> Result<()> {
    staged(handle).map_or(Ok(()), std::fs::remove_dir_all).or_internal("delete the volume's key")
}
