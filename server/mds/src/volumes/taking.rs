//! Handles attached clients that block a command: determines whether they are gone, and takes the
//! volume from them.
//!
//! A client is *gone* when neither the leader nor a chunkserver has heard from it for the takeover
//! time (`docs/internals/ownership.md`). Such a client may only be cut off and still run a guest,
//! so no command destroys its volume unless the operator explicitly asks for that.

use crate::call::error::{CallError, Result};
use crate::call::{convert, names};
use crate::core::{Core, RequestId};
use crate::memory::client_registry::{ATTACH_GRACE, ClientRegistry, LifeSign};
use crate::memory::liveness::Liveness;
use ogee_common::id::{AttachEpoch, VolumeId};
use ogee_common::owner::Owner;
use ogee_common::sim::{self, InjectedBug};
use ogee_mds_machine::Step;
use ogee_mds_machine::attach::rows::AttachRow;
use ogee_mds_machine::attach::taking;
use ogee_mds_machine::command::Command;
use ogee_mds_machine::outcome::VolumeInfo;
use ogee_mds_machine::placement::rows::CopysetRow;
use ogee_mds_machine::refusal::CommandRefusal;
use ogee_mds_machine::tx::Tx;
use ogee_mds_machine::unless_refused;
use ogee_mds_machine::volumes::namespace;
use ogee_mds_machine::volumes::rows::VolumeRow;
use ogee_mds_machine::{access, attach, layers, nvme, placement};
use ogee_proto::mds;
use std::sync::Arc;
use std::time::Duration;

/// How long a call waits until all copysets refuse a client: ten heartbeats.
const FENCE_TIMEOUT: Duration = Duration::from_secs(5);

/// Rewords the refusal of a detach. The usual wording advises a detach, which would not help here.
fn refused_detach(error: CallError) -> CallError {
    let CallError::Refused(refusal) = error else { return error };
    match *refusal {
        CommandRefusal::Attached { by, .. } => CallError::Connected { by },
        CommandRefusal::Migrating { to, .. } => CallError::DestinationLives { to },
        other => other.into(),
    }
}

/// Takes volumes from their clients.
pub(crate) struct Takeovers {
    pub(crate) core: Arc<Core>,
    pub(crate) clients: Arc<ClientRegistry>,
    pub(crate) live: Arc<Liveness>,
    /// The takeover time of VMs and claims.
    pub(crate) takeover_after: Duration,
}

impl Takeovers {
    /// Fills in whether the volume's client is gone.
    pub(crate) fn with_client(&self, mut volume: mds::Volume) -> Result<mds::Volume> {
        if volume.attached && volume.nvme_export == 0 {
            volume.client_gone = self.is_gone(VolumeId(volume.id))?;
        }
        Ok(volume)
    }

    /// If `error` says that the volume at `path` is attached, adds advice that depends on whether
    /// its client is alive or gone.
    pub(crate) fn blame_client(&self, path: &str, error: CallError) -> CallError {
        if let CallError::Refused(refusal) = &error
            && let CommandRefusal::Attached { by, .. } = &**refusal
            && let Ok(volume) = self.core.volume_at(path)
            && let Ok(is_gone) = self.is_gone(volume)
        {
            let attached = CallError::Attached { path: path.to_owned(), by: by.clone(), is_gone };
            return self.core.read(|tx| nvme::refuse(tx, volume)).err().unwrap_or(attached);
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
                // This read is separate from the one above. That is safe because the command names
                // the epoch to end, and fails if another client has attached in between.
                let writer = self.core.read(|tx| access::of(tx, volume))?.writer;
                let is_meant = |host: &Option<String>| {
                    r.from_host.is_empty() || host.as_ref() == Some(&r.from_host)
                };
                let is_destination = row.migration.as_ref().is_some_and(|to| is_meant(&to.host));
                let cancels = self.may_cancel(&row, r.force).filter(|_| is_destination);
                if !is_meant(&writer) {
                    if let Some(holder) = cancels {
                        self.core.propose(Command::ReleaseVolume { volume, holder }).await?;
                    }
                    return Ok(mds::TakeVolumeReply::default());
                }
                // Refuse if the volume is exported, unless this is a plain forced detach. An export
                // must survive the eviction of the host that happens to be its owner.
                if !r.force || !r.from_host.is_empty() {
                    self.core.read(|tx| nvme::refuse(tx, volume))?;
                }
                let ends = self.may_end(volume, &row, r.force).map_err(refused_detach)?;
                if is_destination && ends.is_none() && cancels.is_none() {
                    attach::refuse_during_migration(&row)
                        .map_err(|refusal| refused_detach(refusal.into()))?;
                }
                if !r.force && row.owner.is_some() {
                    self.require_hearing(&row)?;
                }
                self.core.change_volume(id, Command::TakeVolume { volume, ends, cancels }).await?
            }
        };
        let unfenced = !self.dismiss_client(&before).await?;
        Ok(mds::TakeVolumeReply { client: before.attached_by, unfenced })
    }

    pub(crate) fn hear(&self, signs: impl IntoIterator<Item = LifeSign>) {
        self.clients.hear(signs, self.takeover_after);
    }

    fn silence(&self, volume: VolumeId, attached: &AttachRow) -> Duration {
        if self.clients.is_attaching(attached.holder) {
            return Duration::ZERO;
        }
        // An attach that a metadata recovery has reconstructed has client id 0. Use the id that the
        // client gave when it opened its event stream.
        let client = match attached.client {
            0 => self.clients.client(volume).unwrap_or(0),
            known => known,
        };
        let unheard = self.clients.unheard(LifeSign::KeepAlive(client));
        unheard.min(self.clients.without_stream(volume, attached.epoch))
    }

    fn takeover_time(&self, owner: Option<&Owner>) -> Duration {
        if owner.is_some_and(Owner::is_lasting) { self.takeover_after } else { ATTACH_GRACE }
    }

    /// How much longer `client` is certain to keep the volume, because no MDS leader will take it
    /// away without force before then. `None` unless that client has the volume attached or is the
    /// destination of its migration.
    pub(crate) fn hold_of(
        &self,
        client: u64,
        volume: VolumeId,
        row: &VolumeRow,
    ) -> Option<Duration> {
        let attached = row.attached.as_ref().filter(|attached| attached.client == client);
        let silence = match (attached, &row.migration) {
            (Some(_), _) if sim::injected(InjectedBug::LeaseIgnoresSilence) => Duration::ZERO,
            (Some(attached), _) => self.silence(volume, attached),
            (None, Some(to)) if to.client == client => {
                self.clients.unheard(LifeSign::Destination(to.holder))
            }
            _ => return None,
        };
        Some(self.takeover_time(row.owner.as_ref()).saturating_sub(silence))
    }

    fn is_gone(&self, volume: VolumeId) -> Result<bool> {
        let attached = self.core.row::<VolumeRow>(&volume)?.and_then(|row| row.attached);
        Ok(attached
            .is_some_and(|a| self.silence(volume, &a) >= self.takeover_time(a.owner.as_ref())))
    }

    /// Whether the volume is attached by a client that is not gone, and not for a VM, a claim or a
    /// mapping.
    pub(crate) fn is_held_by_tool(&self, volume: VolumeId) -> Result<bool> {
        let attached = self.core.row::<VolumeRow>(&volume)?.and_then(|row| row.attached);
        Ok(attached.is_some_and(|a| a.owner.is_none()) && !self.is_gone(volume)?)
    }

    /// If the volume's live migration may be cancelled, returns the holder id of its destination.
    /// Cancelling needs `force`, or a destination that has been silent for the takeover time.
    pub(crate) fn may_cancel(&self, row: &VolumeRow, force: bool) -> Option<u64> {
        let record = row.migration.as_ref()?;
        let is_missing =
            |sign| self.clients.unheard(sign) >= self.takeover_time(row.owner.as_ref());
        let is_gone = is_missing(LifeSign::Destination(record.holder))
            && is_missing(LifeSign::KeepAlive(record.client));
        (force || is_gone).then_some(record.holder)
    }

    /// Returns the epoch of the attach to end, or `None` if the volume is detached. Fails unless
    /// `force` is set or the attached client has been silent for the takeover time.
    pub(crate) fn may_end(
        &self,
        volume: VolumeId,
        row: &VolumeRow,
        force: bool,
    ) -> Result<Option<AttachEpoch>> {
        let Some(attached) = &row.attached else { return Ok(None) };
        if force {
            return Ok(Some(attached.epoch));
        }
        let by = attached.holder();
        let silence = self.silence(volume, attached);
        let left = self.takeover_time(attached.owner.as_ref()).saturating_sub(silence);
        let is_held = attached.owner.as_ref().is_some_and(Owner::is_lasting);
        if left.is_zero() {
            Ok(Some(attached.epoch))
        } else if self.clients.is_connected(volume, attached.epoch) {
            Err(attached.clone().refusal().into())
        } else if is_held {
            // This error is not retried. Otherwise a second start of a VM would wait out the
            // takeover time, and then take the disk from a guest that may still run.
            Err(CallError::Held { by, silent_s: silence.as_secs(), left_s: left.as_secs() + 1 })
        } else {
            // The client retries this error, so that the attach of a tool that died, as in a power
            // cut, does not block the volume.
            Err(CommandRefusal::MaybeAttached { by }.into())
        }
    }

    /// Whether an existing attach may still be in use. This is checked when the same client asks
    /// for the volume under another holder id, because that request may be an old, delayed one and
    /// must not fence a running guest.
    pub(crate) fn is_served(&self, volume: VolumeId, attached: &AttachRow) -> bool {
        let is_held = attached.owner.as_ref().is_some_and(Owner::is_lasting);
        self.clients.is_attaching(attached.holder)
            || self.clients.is_connected(volume, attached.epoch)
            || (is_held && self.clients.is_alive(volume, attached.epoch))
    }

    /// Cancels a migration whose destination is gone, if the guest is still at its source. Returns
    /// whether it did. No timer calls this, because the destination may return.
    pub(crate) async fn cancel_dead_migration(&self, path: &str) -> Result<bool> {
        self.core.lead().await?;
        let found = self.core.read(|tx| Ok(unless_refused(namespace::volume(tx, path))?))?;
        let Some((volume, row)) = found else { return Ok(false) };
        let cancels = self.may_cancel(&row, false);
        let is_connected = |source: &AttachRow| self.clients.is_connected(volume, source.epoch);
        if cancels.is_none() || !row.attached.as_ref().is_some_and(is_connected) {
            return Ok(false);
        }
        self.require_hearing(&row)?;
        self.core.propose(Command::TakeVolume { volume, ends: None, cancels }).await.map(|_| true)
    }

    /// Fails if a copyset of the volume could not fence a client now.
    pub(crate) fn require_fencing(&self, path: &str, row: &VolumeRow) -> Result<()> {
        for id in self.core.read(|tx| layers::copysets(tx, row.layer, &tx.expect(&row.layer)?))? {
            let replicas = self.core.read(|tx| placement::voters(tx, id, &tx.expect(&id)?))?;
            let up = replicas.iter().filter(|one| self.live.is_up(one.chunkserver)).count();
            if 2 * up <= replicas.len() {
                return Err(CallError::CannotFence { path: path.to_owned(), copyset: id.0 });
            }
        }
        Ok(())
    }

    /// Fails unless this leader gets heartbeats from a majority of each copyset of the volume.
    /// Otherwise a client's silence does not show that it is dead: the leader itself may be cut off
    /// from the network in which the guest continues to write.
    pub(crate) fn require_hearing(&self, row: &VolumeRow) -> Result<()> {
        let destination = row.migration.as_ref().map(|record| record.description.clone());
        let Some(by) = destination.or_else(|| row.attached.as_ref().map(AttachRow::holder)) else {
            return Ok(());
        };
        // For a volume with an owner, count only chunkservers that have been up for a while. After
        // a network outage they may reconnect before the guest's host does, and that host would
        // wrongly look dead.
        let heard =
            self.live.steady(if row.owner.is_some() { ATTACH_GRACE } else { Duration::ZERO });
        let is_heard = |tx: &Tx<'_>, id| {
            let voters = placement::voters(tx, id, &tx.expect(&id)?)?;
            let count = voters.iter().filter(|one| heard.contains(&one.chunkserver)).count();
            Step::Ok(2 * count > voters.len())
        };
        let hears = self.core.read(|tx| {
            let used = layers::copysets(tx, row.layer, &tx.expect(&row.layer)?)?;
            if used.is_empty() {
                for (id, one) in tx.all::<CopysetRow>()? {
                    if one.pool == row.pool && is_heard(tx, id)? {
                        return Ok(true);
                    }
                }
                return Ok(false);
            }
            for id in used {
                if !is_heard(tx, id)? {
                    return Ok(false);
                }
            }
            Ok(true)
        })?;
        if hears { Ok(()) } else { Err(CallError::MaybeHeard { by }) }
    }
}
