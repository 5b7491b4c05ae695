//! Clients that are in a command's way: whether they are gone, and taking their volume.
//!
//! A client is *gone* when it has had no stream to the leader for a grace period. The MDS cannot
//! tell a dead client from one that is cut off and still serves its guest. So no command destroys
//! the volume of a gone client unless the operator says so.

use super::{CallError, Core, RequestId, Result, names, volumes};
use ogee_common::id::VolumeId;
use ogee_mds_machine::command::{Command, VolumeInfo};
use ogee_mds_machine::refusal::CommandRefusal;
use ogee_mds_machine::row::VolumeRow;
use ogee_mds_machine::tx::Tx;
use ogee_mds_machine::{access, namespace, taking};
use ogee_proto::mds;
use std::time::Duration;

/// How long a call waits until all copysets refuse a client: ten heartbeats.
const FENCE_TIMEOUT: Duration = Duration::from_secs(5);

impl Core {
    /// Fills in whether the volume's client is gone.
    pub(super) fn with_client(&self, mut volume: mds::Volume) -> Result<mds::Volume> {
        if volume.attached {
            let id = VolumeId(volume.id);
            // After a metadata recovery, `attach_epoch` is above the epoch of the current attach.
            let attach = self.row::<VolumeRow>(&id)?.and_then(|row| row.attached);
            volume.client_gone = attach.is_some_and(|a| !self.clients.is_alive(id, a.epoch));
        }
        Ok(volume)
    }

    /// Adds the next step to a refusal because the volume at `path` is attached.
    pub(super) fn blame_client(&self, path: &str, error: CallError) -> CallError {
        if let CallError::Refused(refusal) = &error
            && let CommandRefusal::Attached { by, epoch } = &**refusal
            && let Ok(volume) = self.volume_at(path)
        {
            let is_gone = !self.clients.is_alive(volume, *epoch);
            return CallError::Attached { path: path.to_owned(), by: by.clone(), is_gone };
        }
        error
    }

    /// Tells the client that it has lost the volume, whose state was `before`. Returns whether all
    /// copysets refuse that client within [`FENCE_TIMEOUT`].
    pub(super) async fn dismiss_client(&self, before: &VolumeInfo) -> Result<bool> {
        self.clients.ended(before.id, before.epoch);
        let fenced = |tx: &Tx<'_>| Ok((!taking::is_unfenced(tx, before.id)?).then_some(()));
        match self.wait_for_tasks("fencing the client", FENCE_TIMEOUT, fenced).await {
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
        self.lead().await?;
        let before = match self.answered(id)? {
            Some(done) => volumes::volume(done)?,
            None => {
                let (volume, row) = self.read(|tx| namespace::volume(tx, &path))?;
                // If the writer changes after the row was read, the command fails by its epoch.
                let writer = self.read(|tx| access::of(tx, volume))?.writer;
                if !r.from_host.is_empty() && writer != Some(r.from_host) {
                    return Ok(mds::TakeVolumeReply::default());
                }
                let ends = row.attached.map(|a| self.may_end(volume, a, r.force)).transpose()?;
                self.change_volume(id, Command::TakeVolume { volume, ends }).await?
            }
        };
        let unfenced = !self.dismiss_client(&before).await?;
        Ok(mds::TakeVolumeReply { client: before.attached_by, unfenced })
    }
}
