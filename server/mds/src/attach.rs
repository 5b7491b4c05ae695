//! Calls of attached clients: attach, migrate, detach, watch, acknowledge.

use crate::access::tickets::Tickets;
use crate::call::caller::Caller;
use crate::call::error::{CallError, Result};
use crate::call::{convert, names};
use crate::core::{Core, RequestId};
use crate::memory::client_registry::{ClientRegistry, EventStream, LifeSign};
use crate::memory::liveness::Liveness;
use crate::mirrors::secondary::Secondaries;
use crate::volumes::namespace::Volumes;
use crate::volumes::taking::Takeovers;
use ogee_common::id::{AttachEpoch, LayerId, VolumeId};
use ogee_common::limits::FORMER_POOL_WAIT;
use ogee_common::name::id_text;
use ogee_common::owner::{Owner, cluster_prefix};
use ogee_mds_machine::attach::{Applicant, AttachWay};
use ogee_mds_machine::cluster::rows::ClusterRow;
use ogee_mds_machine::command::Command;
use ogee_mds_machine::layers::rows::LayerRow;
use ogee_mds_machine::outcome::{CommandOutcome, Grant, VolumeInfo};
use ogee_mds_machine::refusal::CommandRefusal;
use ogee_mds_machine::tx::Tx;
use ogee_mds_machine::volumes::namespace::VolumeSelector;
use ogee_mds_machine::volumes::origins::LIVE;
use ogee_mds_machine::volumes::rows::VolumeRow;
use ogee_mds_machine::volumes::{encryption, options, origins, owners};
use ogee_mds_machine::{attach, layers, mirrors, nvme};
use ogee_proto::mds;
use std::sync::Arc;

/// Maximum attempts for an attach that races with other attaches.
const ATTEMPTS: usize = 4;
/// How many chunkserver addresses a grant includes, so that a client which knows no copyset yet can
/// send keep-alives.
const CHUNKSERVERS_PER_GRANT: usize = 6;

/// Returns a refusal if the grant needs a backup and the client cannot read backups.
fn unreadable(grant: &Grant, reads_backups: bool) -> Option<CommandRefusal> {
    let (_, row) = grant.backup.as_ref().filter(|_| !reads_backups)?;
    Some(CommandRefusal::NeedsBackup { repository: row.repository.clone() })
}

fn applicant(
    client: u64,
    description: &str,
    holder: u64,
    owner: Option<&mds::Owner>,
    migrations: u64,
) -> Result<Applicant> {
    Ok(Applicant {
        client: names::id("client", client)?,
        description: names::description(description)?,
        holder: if holder == 0 { client } else { holder },
        owner: names::owner(owner)?,
        migrations,
        data_key: 0,
    })
}

/// Grants volumes to clients.
pub(crate) struct Attaches {
    pub(crate) core: Arc<Core>,
    pub(crate) clients: Arc<ClientRegistry>,
    pub(crate) live: Arc<Liveness>,
    pub(crate) takeovers: Arc<Takeovers>,
    pub(crate) volumes: Arc<Volumes>,
    pub(crate) tickets: Arc<Tickets>,
    pub(crate) secondaries: Arc<Secondaries>,
}

impl Attaches {
    pub(crate) async fn attach_volume(
        &self,
        mut id: RequestId,
        r: mds::AttachVolumeRequest,
    ) -> Result<mds::AttachGrant> {
        let which = match r.volume {
            0 => VolumeSelector::Path(names::path("path", &r.path)?),
            number => VolumeSelector::Number(VolumeId(number)),
        };
        let snapshot = names::snapshot_to_read(&r.snapshot)?;
        self.core.lead().await?;
        r.cluster.map(|wanted| self.check_cluster(wanted)).transpose()?;
        if r.read_only || snapshot.is_some() {
            names::require(r.read_only, "read_only", "a snapshot is attached read-only")?;
            let path = match which {
                VolumeSelector::Path(path) => path,
                VolumeSelector::Number(id) => id_text(id.0),
            };
            let grant =
                self.core.read(|tx| attach::commands::read_only(tx, &path, snapshot.as_deref()))?;
            if let Some(sync) = grant.snapshot.filter(|_| snapshot.is_none()) {
                self.secondaries.note_reader(sync);
            }
            return match unreadable(&grant, r.reads_backups) {
                Some(refusal) => Err(refusal.into()),
                None => self.granted(grant, r.data_key),
            };
        }
        self.live.expect_client(r.client, Caller::current().principal());
        if !r.reads_backups {
            let (_, row) = self.core.read(|tx| attach::find(tx, &which))?;
            self.check_reads_backups(row.layer)?;
        }
        let applicant =
            applicant(r.client, &r.description, r.holder, r.owner.as_ref(), r.migrations)?;
        let applicant = Applicant { data_key: r.data_key, ..applicant };
        let _pending = self.clients.begin_attach(applicant.holder);
        // A duplicate of a request gets the same epoch as the original, because otherwise a late
        // duplicate would fence the client. But if that attach has ended, it must not get a ticket,
        // so treat the request as new.
        if let Some(CommandOutcome::Attached(grant)) = self.core.answered(id)? {
            if self.core.read(|tx| attach::current(tx, grant.volume.id, grant.epoch)).is_ok() {
                self.note_attach(grant.volume.id, grant.epoch, r.take_over);
                return self.granted(*grant, r.data_key);
            }
            id = None;
        }
        let mut attempts = ATTEMPTS;
        loop {
            let way = self.way(&which, &applicant, &r)?;
            let command =
                Command::AttachVolume { volume: which.clone(), applicant: applicant.clone(), way };
            attempts -= 1;
            match self.core.propose_once(id, command).await {
                Ok(CommandOutcome::Attached(grant)) => {
                    self.note_attach(grant.volume.id, grant.epoch, r.take_over);
                    let Some(refusal) = unreadable(&grant, r.reads_backups) else {
                        // The destination of a migration need not wait, because the source has
                        // already done so.
                        if !r.take_over {
                            self.wait_for_former_pool(grant.layer).await?;
                        }
                        return self.granted(*grant, r.data_key);
                    };
                    // The client cannot read the backup that this volume depends on, so undo the
                    // attach. This happens only if another volume took the name after the earlier
                    // check.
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
                        && matches!(way, AttachWay::Open { .. })
                        && matches!(*r, CommandRefusal::Attached { .. }) => {}
                Err(e) => return Err(e),
            }
        }
    }

    /// Waits until the volume's old head in its former pool is sealed. Until then, readers that
    /// still use that pool after a pool move would miss the new client's writes. The wait is
    /// bounded, because that pool may be switched off.
    async fn wait_for_former_pool(&self, head: LayerId) -> Result<()> {
        let sealed = |tx: &Tx<'_>| Ok((!layers::is_read_in_former_pool(tx, head)?).then_some(()));
        match self.core.wait_for_tasks("sealing the old head", FORMER_POOL_WAIT, sealed).await {
            Err(CallError::TimedOut { .. }) => Ok(()),
            other => other,
        }
    }

    /// Decides which attach and which migration must give way to the applicant.
    fn way(
        &self,
        which: &VolumeSelector,
        applicant: &Applicant,
        r: &mds::AttachVolumeRequest,
    ) -> Result<AttachWay> {
        let boot = r.boot_epoch.map(AttachEpoch);
        let (volume, row) = self.core.read(|tx| attach::find(tx, which))?;
        if r.for_mirror {
            self.core.read(|tx| mirrors::require_running_sync(tx, volume, applicant.holder))?;
        }
        self.core.read(|tx| mirrors::require_writable(tx, volume, Some(applicant.holder)))?;
        // Check the key before proposing the command. A client's first request names no key, and
        // its refusal should not cost a log entry.
        self.core.read(|tx| encryption::require(tx, volume, r.data_key))?;
        // The holder is connected with a newer epoch than this request knows, so the request may be
        // a delayed duplicate, and a new epoch would fence the guest. A daemon that has really
        // restarted retries until its old stream has ended.
        if let Some(own) = row.attach_of(applicant.holder)
            && r.holder != 0
            && r.last_epoch < own.epoch.0
            && !own.epoch.continues(AttachEpoch(r.last_epoch))
            && self.clients.is_connected(volume, own.epoch)
        {
            return Err(CommandRefusal::MaybeAttached { by: own.holder() }.into());
        }
        if r.for_mirror {
            return Ok(AttachWay::MirrorSync);
        }
        if r.take_over {
            return Ok(AttachWay::TakeOver);
        }
        if r.resume {
            return Ok(AttachWay::Resume { last: AttachEpoch(r.last_epoch), boot });
        }
        if row.attach_of(applicant.holder).is_some() {
            return Ok(AttachWay::Open { ends: None, cancels: None, boot });
        }
        if !r.steal {
            self.core.read(|tx| nvme::refuse(tx, volume))?;
        }
        let owner = applicant.owner.as_ref();
        owners::admit(volume, &row, owner)?;
        let cancels = self.takeovers.may_cancel(&row, r.steal);
        // A tool may not cancel the migration of a volume that has an owner, even if the
        // destination is gone, unless it steals the volume.
        if cancels.is_none() || (row.owner.is_some() && owner.is_none() && !r.steal) {
            attach::refuse_during_migration(&row)?;
        }
        if let Some(other) = row.attached.clone().filter(|a| !r.steal && !a.passes_to(owner)) {
            return Err(other.refusal().into());
        }
        let own = row.attached.as_ref().filter(|a| a.client == applicant.client);
        if let Some(own) = own.filter(|own| !r.steal && self.takeovers.is_served(volume, own)) {
            return Err(CommandRefusal::MaybeAttached { by: own.holder() }.into());
        }
        let ends = self.takeovers.may_end(volume, &row, r.steal || own.is_some())?;
        if !r.steal && (own.is_none() || cancels.is_some()) {
            self.takeovers.require_hearing(&row)?;
        }
        Ok(AttachWay::Open { ends, cancels, boot })
    }

    fn check_cluster(&self, wanted: u64) -> Result<()> {
        let row = self.core.row::<ClusterRow>(&())?.ok_or(CommandRefusal::NotFormed)?;
        let found = cluster_prefix(row.cluster);
        if found == wanted {
            Ok(())
        } else {
            Err(CommandRefusal::OtherCluster { wanted, found }.into())
        }
    }

    /// A few chunkservers of a pool, only those that are up if any are. They are chosen with widely
    /// spaced ids, so that they are likely to be on different hosts.
    pub(crate) fn some_chunkservers(&self, pool: &str) -> Result<Vec<mds::ChunkserverAddr>> {
        let addresses = self.core.shared.addresses()?;
        let all = addresses.by_pool.get(pool).map_or(&[][..], |peers| &peers.list);
        let parts = all.chunks(all.len().div_ceil(CHUNKSERVERS_PER_GRANT).max(1));
        let is_any_up = all.iter().any(|(id, _)| self.live.is_up(*id));
        let chosen =
            parts.filter_map(|part| part.iter().find(|(id, _)| !is_any_up || self.live.is_up(*id)));
        Ok(chosen
            .map(|(id, addr)| mds::ChunkserverAddr { chunkserver: id.0, addr: addr.clone() })
            .collect())
    }

    pub(crate) fn granted(&self, grant: Grant, data_key: u64) -> Result<mds::AttachGrant> {
        self.core.read(|tx| encryption::require(tx, grant.volume.id, data_key))?;
        let ticket = self.tickets.ticket_for(&grant)?;
        let options = self.core.read(|tx| options::of(tx, grant.volume.id))?;
        let lost_chunkservers = self.core.lost_chunkservers()?;
        let mut salvaged_at = vec![];
        for layer in grant.ancestry.iter().map(|(layer, _)| *layer).chain([grant.layer]) {
            // A parent may have been deleted by now. Report it as salvaged at every seq, so that
            // the client uses none of its snapshots as the base of a comparison.
            let seq = self.core.row::<LayerRow>(&layer)?.map_or(u64::MAX, |row| row.salvaged_at.0);
            salvaged_at.extend((seq > 0).then_some(mds::Ancestor { layer: layer.0, seq }));
        }
        let snapshot = grant.snapshot.unwrap_or(LIVE);
        let adopted = self.core.read(|tx| origins::adopted(tx, grant.volume.id, snapshot))?;
        let chunkservers = self.some_chunkservers(&grant.volume.pool_name)?;
        let grant = convert::grant(grant, options);
        Ok(mds::AttachGrant {
            volume: grant.volume.map(|volume| self.volumes.shown(volume)).transpose()?,
            adopted_disk: convert::disk_text(adopted),
            ticket,
            lost_chunkservers,
            salvaged_at,
            chunkservers,
            ..grant
        })
    }

    pub(crate) async fn begin_migration(
        &self,
        r: mds::BeginMigrationRequest,
    ) -> Result<mds::Volume> {
        let to = applicant(r.client, &r.description, r.holder, r.owner.as_ref(), r.migrations)?;
        self.core.lead().await?;
        let (volume, row) =
            self.core.read(|tx| VolumeSelector::Number(VolumeId(r.volume)).find(tx))?;
        self.takeovers.hear([LifeSign::Destination(to.holder)]);
        let replaces = self.takeovers.may_cancel(&row, false);
        if replaces.is_some() {
            self.takeovers.require_hearing(&row)?;
        }
        let boot = r.boot_epoch.map(AttachEpoch);
        let command = Command::BeginMigration { volume, to, boot, replaces };
        self.described(self.core.change_volume(None, command).await?)
    }

    pub(crate) async fn check_migration(
        &self,
        r: mds::HolderRequest,
    ) -> Result<mds::CheckMigrationReply> {
        let holder = names::id("holder", r.holder)?;
        self.core.lead().await?;
        let state = match self.core.row::<VolumeRow>(&VolumeId(r.volume))? {
            Some(row) if row.attach_of(holder).is_some() => mds::MigrationState::TakenOver,
            Some(row) if row.migration_of(holder).is_some() => {
                self.takeovers.hear([LifeSign::Destination(holder)]);
                match row.attached {
                    Some(_) => mds::MigrationState::SourceAttached,
                    None => mds::MigrationState::SourceDetached,
                }
            }
            _ => mds::MigrationState::Over,
        };
        Ok(mds::CheckMigrationReply { state: state.into() })
    }

    pub(crate) async fn hand_over_volume(
        &self,
        id: RequestId,
        r: mds::HandOverVolumeRequest,
    ) -> Result<mds::Volume> {
        let path = names::path("path", &r.path)?;
        let to = names::owner(r.to.as_ref())?;
        names::require(to.as_ref().is_none_or(Owner::is_lasting), "owner", "a VM or a claim")?;
        let command =
            Command::HandOverVolume { path: path.clone(), to, only_if_free: r.only_if_free };
        let changed = self.core.change_volume(id, command).await;
        self.described(changed.map_err(|error| self.takeovers.blame_client(&path, error))?)
    }

    /// Records a new attach, and tells the volume's previous client why its own has ended.
    fn note_attach(&self, volume: VolumeId, epoch: AttachEpoch, is_take_over: bool) {
        if is_take_over {
            self.clients.taken_over(volume, epoch);
        } else {
            self.clients.attached(volume, epoch);
        }
    }

    fn described(&self, info: VolumeInfo) -> Result<mds::Volume> {
        let options = self.core.read(|tx| options::of(tx, info.id))?;
        self.takeovers.with_client(convert::volume(info, options))
    }

    pub(crate) async fn release_volume(&self, r: mds::HolderRequest) -> Result<mds::Empty> {
        let volume = VolumeId(r.volume);
        let holder = names::id("holder", r.holder)?;
        self.core.lead().await?;
        let before = self.core.row::<VolumeRow>(&volume)?;
        self.core.propose(Command::ReleaseVolume { volume, holder }).await?;
        if let Some(attached) = before.as_ref().and_then(|row| row.attach_of(holder)) {
            self.clients.ended(volume, attached.epoch);
        }
        Ok(mds::Empty {})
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
        let build = r.build.filter(|b| names::description(&b.version).is_ok());
        self.clients.note_client(volume, r.client, build);
        Ok(stream)
    }

    pub(crate) async fn ack_quiesce(&self, r: mds::AckQuiesceRequest) -> Result<mds::Empty> {
        self.core.lead_for_guest().await?;
        let is_pending =
            self.clients.acknowledge(VolumeId(r.volume), AttachEpoch(r.epoch), r.token);
        if is_pending { Ok(mds::Empty {}) } else { Err(CallError::NoSuchQuiesce) }
    }

    /// For clients that cannot read backups: fails with `InvalidArgument` if the layer depends on a
    /// backup.
    pub(crate) fn check_reads_backups(&self, layer: LayerId) -> Result<()> {
        let Some(parent) = self.volumes.backup_below(layer)? else { return Ok(()) };
        Err(CommandRefusal::NeedsBackup { repository: parent.repository }.into())
    }
}
