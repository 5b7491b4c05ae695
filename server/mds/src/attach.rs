//! Calls of attached clients: attach, detach, watch, acknowledge.

use crate::access::tickets::Tickets;
use crate::call::error::{CallError, Result};
use crate::call::{convert, names};
use crate::core::Core;
use crate::memory::client_registry::{ClientRegistry, EventStream};
use crate::memory::liveness::Liveness;
use crate::volumes::namespace::Volumes;
use crate::volumes::taking::Takeovers;
use ogee_common::id::{AttachEpoch, LayerId, VolumeId};
use ogee_common::name::id_text;
use ogee_mds_machine::command::{Command, CommandOutcome, Grant};
use ogee_mds_machine::namespace::VolumeSelector;
use ogee_mds_machine::refusal::CommandRefusal;
use ogee_mds_machine::row::LayerRow;
use ogee_mds_machine::{attach, options};
use ogee_proto::mds;
use std::sync::Arc;

/// Maximum attempts for an attach that races with other attaches.
const ATTEMPTS: usize = 4;

/// Returns a refusal if the grant needs a backup and the client cannot read backups.
fn unreadable(grant: &Grant, reads_backups: bool) -> Option<CommandRefusal> {
    let (_, row) = grant.backup.as_ref().filter(|_| !reads_backups)?;
    Some(CommandRefusal::NeedsBackup { repository: row.repository.clone() })
}

/// The attach that a client wants to resume.
#[derive(Clone, Copy)]
struct OwnAttach {
    volume: VolumeId,
    epoch: AttachEpoch,
}

/// Grants volumes to clients.
pub(crate) struct Attaches {
    pub(crate) core: Arc<Core>,
    pub(crate) clients: Arc<ClientRegistry>,
    pub(crate) live: Arc<Liveness>,
    pub(crate) takeovers: Arc<Takeovers>,
    pub(crate) volumes: Arc<Volumes>,
    pub(crate) tickets: Arc<Tickets>,
}

impl Attaches {
    pub(crate) async fn attach_volume(
        &self,
        r: mds::AttachVolumeRequest,
    ) -> Result<mds::AttachGrant> {
        let which = match r.volume {
            0 => VolumeSelector::Path(names::path("path", &r.path)?),
            number => VolumeSelector::Number(VolumeId(number)),
        };
        let description = names::description(&r.description)?;
        let snapshot = names::optional_snapshot(&r.snapshot)?;
        self.core.lead().await?;
        if r.read_only || snapshot.is_some() {
            names::require(r.read_only, "read_only", "a snapshot is attached read-only")?;
            let path = match which {
                VolumeSelector::Path(path) => path,
                VolumeSelector::Number(id) => id_text(id.0),
            };
            let grant = self.core.read(|tx| attach::read_only(tx, &path, snapshot.as_deref()))?;
            return match unreadable(&grant, r.reads_backups) {
                Some(refusal) => Err(refusal.into()),
                None => self.granted(grant, snapshot.is_some()),
            };
        }
        self.live.expect_client(r.client);
        if !r.reads_backups {
            let (_, row) = self.core.read(|tx| which.find(tx))?;
            self.check_reads_backups(row.layer)?;
        }
        let client = names::id("client", r.client)?;
        let after_epoch = r.after_epoch.map(AttachEpoch);
        let _pending = self.clients.begin_attach(client);
        let mut attempts = ATTEMPTS;
        loop {
            let takes_over =
                if r.resume { None } else { self.takes_over(&which, client, r.steal)? };
            // An attach after the expected epoch may be this request's own, whose answer was lost.
            let is_overtaken = match after_epoch {
                Some(after) => self.core.read(|tx| which.find(tx))?.1.epoch != after,
                None => false,
            };
            let own = (r.resume || is_overtaken).then(|| self.own(&which, client)).transpose()?;
            let description = description.clone();
            let command = match own {
                Some(OwnAttach { volume, epoch }) => {
                    Command::ResumeAttach { volume, client, description, epoch }
                }
                None => Command::AttachVolume {
                    volume: which.clone(),
                    client,
                    description,
                    takes_over,
                    after_epoch,
                },
            };
            attempts -= 1;
            match self.core.propose(command).await {
                Ok(CommandOutcome::Attached(grant)) => {
                    self.clients.attached(grant.volume.id, grant.epoch);
                    let Some(refusal) = unreadable(&grant, r.reads_backups) else {
                        return self.granted(*grant, false);
                    };
                    // Another volume took this name after the check above.
                    let volume = grant.volume.id;
                    let epoch = grant.epoch;
                    self.core
                        .propose(Command::DetachVolume { volume, epoch, unclean: false })
                        .await?;
                    self.clients.detached(volume, epoch);
                    return Err(refusal.into());
                }
                Ok(_) => return Err(CallError::OTHER_OUTCOME),
                // Another client attached or detached between the check and the command.
                Err(CallError::Refused(r))
                    if attempts > 0
                        && matches!(
                            *r,
                            CommandRefusal::Attached { .. } | CommandRefusal::Fenced { .. }
                        ) => {}
                Err(e) => return Err(e),
            }
        }
    }

    fn own(&self, which: &VolumeSelector, client: u64) -> Result<OwnAttach> {
        let (volume, row) = self.core.read(|tx| which.find(tx))?;
        match row.attached {
            Some(attached) if attached.client == client => {
                Ok(OwnAttach { volume, epoch: attached.epoch })
            }
            Some(attached) => Err(attached.refusal().into()),
            None => Err(CallError::NotAttached),
        }
    }

    fn granted(&self, grant: Grant, is_snapshot: bool) -> Result<mds::AttachGrant> {
        let ticket = self.tickets.ticket_for(&grant, is_snapshot)?;
        let options = self.core.read(|tx| options::of(tx, grant.volume.id))?;
        let lost_chunkservers = self.core.lost_chunkservers()?;
        let mut salvaged_at = vec![];
        for layer in grant.ancestry.iter().map(|(layer, _)| *layer).chain([grant.layer]) {
            // A parent may be gone by now. What is unknown must not be compared with.
            let seq = self.core.row::<LayerRow>(&layer)?.map_or(u64::MAX, |row| row.salvaged_at.0);
            salvaged_at.extend((seq > 0).then_some(mds::Ancestor { layer: layer.0, seq }));
        }
        Ok(mds::AttachGrant {
            ticket,
            lost_chunkservers,
            salvaged_at,
            ..convert::grant(grant, options)
        })
    }

    /// The attach that this client may take over: its own, a dead one, or any when stealing.
    fn takes_over(
        &self,
        which: &VolumeSelector,
        client: u64,
        steal: bool,
    ) -> Result<Option<AttachEpoch>> {
        let (volume, row) = self.core.read(|tx| which.find(tx))?;
        let Some(attached) = row.attached else { return Ok(None) };
        let force = steal || attached.client == client;
        self.takeovers.may_end(volume, attached, force).map(Some)
    }

    pub(crate) async fn detach_volume(&self, r: mds::DetachVolumeRequest) -> Result<mds::Empty> {
        let volume = VolumeId(names::id("volume", r.volume)?);
        let epoch = AttachEpoch(names::id("epoch", r.epoch)?);
        self.core.propose(Command::DetachVolume { volume, epoch, unclean: r.unclean }).await?;
        self.clients.detached(volume, epoch);
        Ok(mds::Empty {})
    }

    pub(crate) async fn watch_attach(&self, r: mds::WatchAttachRequest) -> Result<EventStream> {
        let volume = VolumeId(r.volume);
        let epoch = AttachEpoch(r.epoch);
        self.core.lead_for_guest().await?;
        let row = self.core.read(|tx| attach::current(tx, volume, epoch))?;
        // Client 0 marks an attach that a metadata recovery reconstructed from its epoch.
        if row.attached.is_some_and(|a| a.client != 0 && a.client != r.client) {
            return Err(CommandRefusal::Fenced { given: epoch, current: row.epoch }.into());
        }
        // The attach or the leadership may have ended since the check. The retry finds out which.
        let stream = self.clients.watch(volume, epoch, || self.core.current(volume));
        let stream = stream.ok_or(CallError::Raft(ogee_raft::RaftError::Unknown))?;
        self.clients.note_build(volume, r.build.filter(|b| names::description(&b.version).is_ok()));
        Ok(stream)
    }

    pub(crate) async fn ack_quiesce(&self, r: mds::AckQuiesceRequest) -> Result<mds::Empty> {
        self.core.lead_for_guest().await?;
        let is_pending =
            self.clients.acknowledge(VolumeId(r.volume), AttachEpoch(r.epoch), r.token);
        if is_pending { Ok(mds::Empty {}) } else { Err(CallError::NoSuchQuiesce) }
    }

    /// For clients that cannot read backups: fails with `InvalidArgument` if the layer needs one.
    pub(crate) fn check_reads_backups(&self, layer: LayerId) -> Result<()> {
        let Some(parent) = self.volumes.backup_below(layer)? else { return Ok(()) };
        Err(CommandRefusal::NeedsBackup { repository: parent.repository }.into())
    }
}
