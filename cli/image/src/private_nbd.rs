//! Serves a device over NBD to one child process, on a socket in a folder private to this user.

use crate::Result;
use ogee_cli_support::fail::{self, OnFile, OrError};
use ogee_client::BlockDevice;
use ogee_common::rng;
use ogee_nbd::{Export, ListenOn, NbdConfig, NbdServer};
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;
use tokio::sync::oneshot;

/// A temporary folder, removed on drop.
pub(crate) struct ScratchFolder(pub PathBuf);

impl ScratchFolder {
    pub(crate) fn make(purpose: &str) -> Result<Self> {
        let path = std::env::temp_dir().join(format!("ogee-{purpose}-{:016x}", rng::nonzero_u64()));
        std::fs::DirBuilder::new().mode(0o700).create(&path).on_file("create", &path)?;
        Ok(Self(path))
    }
}

impl Drop for ScratchFolder {
    fn drop(&mut self) {
        // On failure, the system's cleanup of temporary files removes it.
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

/// A server with `device` as its only export. `action` names it in an error.
pub(crate) fn bind<D: BlockDevice>(
    device: &D,
    name: &str,
    listen: ListenOn,
    action: &str,
) -> Result<NbdServer> {
    let name = name.to_owned();
    let description = String::new();
    let export = Export { name, description, device: device.clone(), changed_since: vec![] };
    NbdServer::bind(vec![export], NbdConfig::new(vec![listen])).or_failure(action)
}

/// Serves while `work` runs. An error of `work` takes precedence.
pub(crate) async fn serve_during<T>(
    server: NbdServer,
    action: &str,
    work: impl Future<Output = Result<T>>,
) -> Result<T> {
    let (stop, stopped) = oneshot::channel::<()>();
    // Dropping the sender stops the server.
    let mut serving = Box::pin(server.run(async { drop(stopped.await) }));
    let done = tokio::select! {
        done = work => done,
        ended = &mut serving => {
            ended.or_failure(action)?;
            return Err(fail::failure("the disk is no longer served"));
        }
    };
    drop(stop);
    let drained = serving.await.or_failure(action);
    done.and_then(|done| drained.map(|()| done))
}
