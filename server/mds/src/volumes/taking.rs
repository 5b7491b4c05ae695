//! Clients that are in a command's way: whether they are gone, and taking their volume.
//!
//! A client is *gone* when it has had no stream to the leader for a grace period. The MDS cannot
//! tell a dead client from one that is cut off and still serves its guest. So no command destroys
//! the volume of a gone client unless the operator says so.

use crate::call::error::{CallError, Result};
use crate::call::{convert, names};
use crate::core::{Core, RequestId};
use crate::memory::client_registry::ClientRegistry;
use ogee_common::id::{AttachEpoch, VolumeId};
use ogee_mds_machine::command::{Command, VolumeInfo};
use ogee_mds_machine::refusal::CommandRefusal;
use ogee_mds_machine::row::{AttachRow, VolumeRow};
use ogee_mds_machine::tx::Tx;
use ogee_mds_machine::{access, namespace, taking};
use ogee_proto::mds;
use std::sync::Arc;
use std::time::Duration;

/// How long a call waits until all copysets refuse a client: ten heartbeats.
const FENCE_TIMEOUT: Duration = Duration::from_secs(5);

/// Takes volumes from their clients.
pub(crate) struct Takeovers {
    pub(crate) core: Arc<Core>,
    pub(crate) clients: Arc<ClientRegistry>,
}

impl Takeovers {
    /// Fills in whether the volume's client is gone.
    pub(crate) fn with_client(&self, mut volume: mds::Volume) -> Result<mds::Volume> {
        if volume.attached {
            let id = VolumeId(volume.id);
            // After a metadata recovery, `attach_epoch` is above the epoch of the current attach.
            let attach = self.core.row::<VolumeRow>(&id)?.and_then(|row| row.attached);
            volume.client_gone = attach.is_some_and(|a| !self.clients.is_alive(id, a.epoch));
        }
        Ok(volume)
    }

    /// Adds the next step to a refusal because the volume at `path` is attached.
    pub(crate) fn blame_client(&self, path: &str, error: CallError) -> CallError {
        if let CallError::Refused(refusal) = &error
            && let CommandRefusal::Attached { by, epoch } = &**refusal
            && let Ok(volume) = self.core.volume_at(path)
        {
            let is_gone = !self.clients.is_alive(volume, *epoch);
            return CallError::Attached { path: path.to_owned(), by: by.clone(), is_gone };
        }
        error
    }

    /// Tells the client that it has lost the volume, whose state was `before`. Returns whether all
    /// copysets refuse that client within [`FENCE_TIMEOUT`].
    pub(crate) async fn dismiss_client(&self, before: &VolumeInfo) -> Result<bool> {
        self.clients.ended(before.id, before.epoch);
        let fenced = |tx: &Tx<'_>| Ok((!taking::is_unfenced(tx, before.id)?).then_some(()));
        match self.core.wait_for_tasks("fencing the client", FENCE_TIMEOUT, fenced).await {
            Err(CallError::TimedOut { .. }) => Ok(false),
            other => other.map(|()| true),
        }
    }

    pub(crate) async fn take_volume(
        &self,
        id: RequestId,
        r: mds::TakeVolumeRequest,
    ) -> Result<mds::TakeVolumeReply> {
        let path = names::path("path", &r.path)?;
        self.core.lead().await?;
        let before = match self.core.answered(id)? {
            Some(done) => convert::changed_volume(done)?,
            None => {
                let (volume, row) = self.core.read(|tx| namespace::volume(tx, &path))?;
                // If the writer changes after the row was read, the command fails by its epoch.
                let writer = self.core.read(|tx| access::of(tx, volume))?.writer;
                if !r.from_host.is_empty() && writer != Some(r.from_host) {
                    return Ok(mds::TakeVolumeReply::default());
                }
                let ends = row.attached.map(|a| self.may_end(volume, a, r.force)).transpose()?;
                self.core.change_volume(id, Command::TakeVolume { volume, ends }).await?
            }
        };
        let unfenced = !self.dismiss_client(&before).await?;
        Ok(mds::TakeVolumeReply { client: before.attached_by, unfenced })
    }

    /// The epoch of an attach that may be ended: by force, or because its client is gone.
    pub(crate) fn may_end(
        &self,
        volume: VolumeId,
        attached: AttachRow,
        force: bool,
    ) -> Result<AttachEpoch> {
        let is_alive = self.clients.is_attaching(attached.client)
            || self.clients.is_alive(volume, attached.epoch);
        if force || !is_alive {
            return Ok(attached.epoch);
        }
        if self.clients.is_connected(volume, attached.epoch) {
            return Err(attached.refusal().into());
        }
        // The holder's host may have died. A retry succeeds after the grace period, so no lock
        // outlives a power cut.
        Err(CommandRefusal::MaybeAttached { by: attached.description }.into())
    }
}
