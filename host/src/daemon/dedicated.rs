//! A daemon whose volumes are named on its command line: `ogee daemon vhost-blk`,
//! `ogee daemon nbd`, and the server of a mapping. This file decides which disks those names mean
//! after a restart.
//!
//! ```text
//! SOCKET.client    the lock (socket_lock.rs)
//! SOCKET.state     the state file; it stays until a daemon has detached everything
//! PINS/NAME.disk   the pin (pin.rs)
//! ```
//!
//! Invariant: as long as one of these files records a name, the name keeps referring to the same
//! disk.

use super::attachment::Attachment;
use super::holder::Holder;
use super::operations::{Daemon, DaemonMode};
use super::spec::{Protocol, Spec};
use super::state::{PersistentTable, SavedAttachment, SavedState, StateFile};
use super::users::SocketUsers;
use crate::error::{HostError, Result};
use crate::open::{read_disk, resolve};
use crate::pin::DiskPin;
use crate::served::{ServedRecord, or_missing};
use crate::socket_lock::SocketLock;
use ogee_client::Cluster;
use ogee_common::owner::DiskId;
use ogee_os::files::beside;
use std::num::NonZeroU64;
use std::path::{Path, PathBuf};
use std::sync::Arc;

fn state_path(socket: &Path) -> PathBuf {
    beside(socket, ".state")
}

/// What the command line asks for.
pub(crate) struct WantedVolumes<'a> {
    /// The volumes to serve. Their `disk` fields are not resolved yet.
    pub specs: Vec<Spec>,
    pub steal: bool,
    pub pin_dir: Option<&'a Path>,
}

/// The files beside the socket. A daemon without a UNIX socket has none.
#[derive(Default)]
pub(crate) struct SocketFiles {
    pub(super) lock: Option<SocketLock>,
    state: Option<PathBuf>,
    saved: SavedState,
    is_mapping: bool,
    pub users: Arc<SocketUsers>,
}

impl SocketFiles {
    /// Reads the state that the previous daemon left. `device` is the record of a mapping, if this
    /// is one.
    pub(crate) fn open(
        socket: &Path,
        lock: SocketLock,
        device: Option<ServedRecord>,
    ) -> Result<Self> {
        Ok(Self::new(socket, lock, SavedState::read(&state_path(socket))?, device))
    }

    pub(super) fn new(
        socket: &Path,
        lock: SocketLock,
        saved: SavedState,
        device: Option<ServedRecord>,
    ) -> Self {
        let state = state_path(socket);
        let is_mapping = device.is_some();
        let marks = saved.volumes.first().map_or(&[][..], |first| &first.users);
        let users = Arc::new(SocketUsers::new(marks, device));
        Self { lock: Some(lock), state: Some(state), saved, is_mapping, users }
    }

    pub(crate) fn client(&self) -> Option<NonZeroU64> {
        NonZeroU64::new(self.lock.as_ref()?.client())
    }

    /// Creates a daemon with these attachments, without starting them.
    pub(crate) fn daemon(
        &self,
        mode: DaemonMode,
        cluster: Cluster,
        volumes: Vec<SavedAttachment>,
    ) -> Result<(Arc<Daemon>, Vec<Arc<Attachment>>)> {
        let store = PersistentTable::new(self.state.clone().map(StateFile::unlocked));
        let mut attachments = vec![];
        for saved in volumes {
            let attachment = Arc::new(Attachment::new(saved, self.users.clone())?);
            store.table().add(&attachment)?;
            store.table().keep(&attachment, true);
            attachments.push(attachment);
        }
        Ok((Daemon::new(mode, cluster, store), attachments))
    }

    /// Resolves the wanted volumes to disks, and finds their saved holders. Releases the previous
    /// daemon's holders that are no longer wanted.
    pub(crate) async fn choose(
        &self,
        cluster: &Cluster,
        wanted: &WantedVolumes<'_>,
    ) -> Result<Vec<SavedAttachment>> {
        let is_awaited = self.users.are_expected(None);
        let before = match (self.is_mapping, is_awaited) {
            (true, true) if !self.saved.volumes.is_empty() => {
                return Ok(self.saved.volumes.clone());
            }
            // A newly mapped device has no caches, so the previous device's state does not apply.
            (true, _) => &[][..],
            (false, _) => &self.saved.volumes,
        };
        let mut chosen = vec![];
        let mut follows_any = false;
        for spec in &wanted.specs {
            let named = before.iter().find(|it| it.spec.volume == spec.volume);
            let disk = self.disk_of(cluster, spec, named.map(|it| it.spec.disk), wanted).await?;
            let is_same =
                |it: &&SavedAttachment| (it.spec.disk, it.spec.read_only) == (disk, spec.read_only);
            let same = before.iter().find(is_same);
            follows_any |= same.is_some();
            // Drop the holder of an unfinished migration unless a client or a migration is still
            // expected. Otherwise a guest that boots would find its disk incoming.
            let goes_on = |it: &Holder| is_awaited || spec.incoming || !it.awaits_guest();
            let holder = same.and_then(|it| it.holder.clone()).filter(goes_on);
            let new = SavedAttachment::new(Spec { disk, ..spec.clone() });
            chosen.push(SavedAttachment { holder, ..new });
        }
        // Refuse to serve different disks to a waiting NBD client, which could not tell that it had
        // reconnected to another disk.
        if let Some(spec) = wanted.specs.first().filter(|it| it.protocol == Protocol::Nbd)
            && is_awaited
            && !follows_any
        {
            return Err(self.clients_end_first(HostError::OtherDisk { name: spec.name()? }));
        }
        for leftover in self.saved.volumes.iter().filter_map(SavedAttachment::leftover) {
            if !chosen.iter().any(|it| it.leftover() == Some(leftover)) {
                leftover.release(cluster).await?;
            }
        }
        Ok(chosen)
    }

    async fn disk_of(
        &self,
        cluster: &Cluster,
        spec: &Spec,
        served: Option<DiskId>,
        wanted: &WantedVolumes<'_>,
    ) -> Result<DiskId> {
        let name = spec.check_volume()?;
        let pin = wanted.pin_dir.map(|dir| DiskPin::new(dir, &name));
        let pinned = pin.as_ref().map_or(Ok(None), DiskPin::read)?;
        let named = match resolve(cluster, &name).await {
            Err(error) if !error.is_disk_gone() => return Err(error),
            named => named,
        };
        let disk = match served.or(pinned).filter(|own| named.as_ref().ok() != Some(own)) {
            None => named?,
            Some(own) => match (read_disk(cluster, own, &name).await, &pin) {
                // Never take a volume from another client unless the user has named that volume.
                (Ok(found), _) if named.is_ok() && wanted.steal => {
                    let new_path = found.attach_info().name.to_string();
                    return Err(HostError::GuestHasRenamedVolume { name, new_path });
                }
                (Ok(_), _) => own,
                (Err(error), _) if !error.is_disk_gone() => return Err(error),
                (Err(_), Some(DiskPin { path })) if pinned.is_some() => {
                    return Err(HostError::PinnedDiskGone { name, disk: own, path: path.clone() });
                }
                (Err(error), _) if self.users.are_expected(None) => {
                    return Err(self.clients_end_first(error));
                }
                // The old volume is gone and no client expects it, so use the disk that has the
                // name now.
                (Err(_), _) => named?,
            },
        };
        if let (Some(pin), None) = (pin, pinned) {
            pin.write(disk)?;
        }
        Ok(disk)
    }

    /// Adds advice to stop the socket's clients first, because they must not reconnect to the disk
    /// that it would serve next.
    pub(crate) fn clients_end_first(&self, error: HostError) -> HostError {
        match &self.state {
            Some(path) => HostError::ClientsMustStop { why: Box::new(error), path: path.clone() },
            None => error,
        }
    }

    /// Cleans up after a failed start. The files stay if they still record a volume or a holder.
    pub(crate) fn not_started(&self) {
        let has_no_holder = |path: &PathBuf| {
            SavedState::read(path).is_ok_and(|now| now.volumes.iter().all(|it| it.holder.is_none()))
        };
        if self.saved.volumes.is_empty() && self.state.as_ref().is_some_and(has_no_holder) {
            self.remove();
        }
    }

    /// Removes the state and lock files. Call this only when everything is detached and no client
    /// waits.
    pub(crate) fn remove(&self) {
        if let (Some(state), Some(lock)) = (&self.state, &self.lock) {
            if let Err(error) = or_missing(std::fs::remove_file(state)) {
                tracing::warn!(target: "controlpath", %error, "state file not removed");
            }
            lock.released();
        }
    }
}
