//! What the daemon does when it is asked: attach, detach, tell; and its start and end with all
//! volumes.
//!
//! Called by the control socket and by `serve.rs` and `single.rs`. Invariants: an attach or detach
//! is answered after the state file has it, so that what a client was told survives a kill; no lock
//! is held while anything is waited for.

use super::attachment::{Attachment, Begin, Ended, Until};
use super::book::Book;
use super::guests::{self, Guest};
use super::known::Known;
use super::protocol::{Attach, Detach, Figures, Listed, Phase, Refusal, Reply, Request, Which};
use super::single::Alone;
use super::spec::Spec;
use super::state::Kept;
use super::table::Table;
use crate::error::{CliError, ErrorKind};
use crate::open::{look_up, look_up_known};
use ogee_client::Cluster;
use ogee_common::clock::{self, Instant};
use ogee_common::id::VolumeId;
use ogee_common::limits::VHOST_ATTACHES_PARALLEL;
use ogee_common::name::VolumeRef;
use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::{Arc, MutexGuard};
use tokio::sync::{Semaphore, oneshot};

/// How the daemon is told what to serve.
pub(super) enum Entrance {
    /// Through a control socket.
    Control {
        /// Absolute, for commands that are printed.
        path: PathBuf,
        /// Permission bits of sockets that are attached without their own.
        socket_mode: Option<u32>,
        /// Group of sockets that are attached without their own.
        socket_group: Option<u32>,
    },
    /// Once, at its start.
    Alone(Arc<Alone>),
}

/// What all volumes of the daemon have in common.
pub(super) struct Site {
    pub(super) entrance: Entrance,
    /// The one connection to the cluster.
    pub(super) cluster: Cluster,
    /// One for each attach that may be under way.
    pub(super) attaches: Semaphore,
    /// What is attached, and where that is kept.
    pub(super) book: Book,
}

impl Site {
    pub(super) fn new(entrance: Entrance, cluster: Cluster, book: Book) -> Self {
        Self { entrance, cluster, book, attaches: Semaphore::new(VHOST_ATTACHES_PARALLEL) }
    }

    pub(super) fn alone(&self) -> Option<&Alone> {
        if let Entrance::Alone(alone) = &self.entrance { Some(alone) } else { None }
    }
}

/// Where the outcome of a first attempt is told.
pub(super) type FirstAttempt = oneshot::Receiver<Result<(), CliError>>;

/// The daemon.
pub(super) struct Daemon {
    site: Arc<Site>,
}

impl Daemon {
    /// One without volumes.
    pub(super) fn new(site: Site) -> Self {
        Self { site: Arc::new(site) }
    }

    /// Carries out a request.
    pub(super) async fn answer(&self, request: Request) -> Reply {
        let done = match request {
            Request::Attach(attach) => self.attach(attach).await,
            Request::Detach(detach) => self.detach(detach).await,
            Request::List => return Reply::List(self.list()),
            Request::Stats => return Reply::Stats(self.figures()),
        };
        done.map_or_else(Reply::Error, |()| Reply::Done)
    }

    /// Begins to attach what the state file had; to be called before anybody can ask. What fails is
    /// tried again until it is detached. Gives where each first attempt is told.
    pub(super) fn resume(&self, volumes: Vec<Kept>) -> Vec<FirstAttempt> {
        let mut added = vec![];
        let (gone, volumes): (Vec<Kept>, Vec<Kept>) =
            volumes.into_iter().partition(|kept| kept.guest.as_ref().is_some_and(Guest::is_gone));
        for kept in gone {
            self.table().leave(kept.clone());
            drop(tokio::spawn(guests::give_back(Arc::clone(&self.site), kept)));
        }
        for kept in volumes {
            match self.add(kept) {
                Ok(attachment) => {
                    self.table().keep(&attachment, true);
                    added.push(attachment);
                }
                // Its numbers and conflicts were checked when the file was read.
                Err(refusal) => {
                    tracing::error!(target: "controlpath", reason = refusal.message, "volume of the state file left out")
                }
            }
        }
        // Not before all are in the table: the first that is attached writes the state file.
        added.iter().map(|attachment| self.begin(attachment, Begin::Kept)).collect()
    }

    /// Gives back what machines have that are gone without a word. Never ends.
    pub(super) async fn miss_guests(&self) {
        let mut idle: HashMap<PathBuf, Instant> = HashMap::new();
        loop {
            tokio::time::sleep(guests::LOOK).await;
            let all: Vec<_> = self
                .attachments()
                .into_iter()
                .filter(|one| one.guest().is_some() && one.is_idle())
                .collect();
            idle.retain(|socket, _| all.iter().any(|one| one.spec().socket == *socket));
            for attachment in all {
                let since =
                    *idle.entry(attachment.spec().socket.clone()).or_insert_with(clock::now);
                // Also under the lock: its machine may start again at this moment.
                let is_gone = |one: &Attachment| {
                    one.is_idle() && since.max(one.guest_since()).elapsed() >= guests::PATIENCE
                };
                if !self.let_go(&attachment, is_gone) {
                    continue;
                }
                tracing::info!(target: "controlpath", volume = %attachment.name(), "its virtual machine is gone: volume is given back");
                if let Err(refusal) = self.end_one(&attachment).await {
                    tracing::warn!(target: "controlpath", volume = %attachment.name(), error = refusal.message, "volume not given back");
                }
            }
        }
    }

    /// Whether what is on a socket becomes a starting machine's. What is left of an earlier one,
    /// and cannot be, is detached.
    async fn adopt(
        &self,
        attachment: &Arc<Attachment>,
        spec: &Spec,
        guest: &Guest,
        volume_id: VolumeId,
    ) -> Result<bool, Refusal> {
        let (listed, owner) = (attachment.listed(), attachment.guest());
        if let Some(other) = owner.as_ref().filter(|owner| owner.domain != guest.domain) {
            let text = format!(
                "{} is the disk of the virtual machine {}; end that first",
                listed.volume, other.domain
            );
            return Err(Refusal::new(ErrorKind::Conflict, text));
        }
        let is_it = attachment.known().is_some_and(|known| known.volume_id == volume_id)
            && listed.state == Phase::Serving;
        // What comes by migration is not attached yet; it is prepared a second time when its
        // machine is.
        if is_it
            && (attachment.spec().incoming || !spec.incoming)
            && (owner.is_some() || !listed.connected)
        {
            let is_kept = {
                let table = self.table();
                attachment.is_for(guest.clone());
                table.is_kept(attachment)
            };
            if !is_kept {
                return Err(Refusal::new(
                    ErrorKind::Conflict,
                    format!("{} is being attached or detached; try again", listed.volume),
                ));
            }
            self.save().await?;
            return Ok(true);
        }
        if !self.let_go(attachment, |one| !one.is_connected()) {
            return Err(Refusal::new(
                ErrorKind::Conflict,
                format!("a virtual machine that runs uses {}", listed.volume),
            ));
        }
        self.end_one(attachment).await.map(|()| false)
    }

    async fn attach(&self, Attach { spec, steal, guest }: Attach) -> Result<(), Refusal> {
        let name = spec.check()?;
        let guest = guest.map(Guest::now);
        // It may be attached here under another name: whoever attached it once more would take it
        // from that guest.
        let found = look_up(&self.site.cluster, &name).await.map_err(Refusal::from)?;
        let known = Known::unattached(VolumeId(found.id));
        let there = self.table().on_socket(&spec.socket);
        if let (Some(guest), Some(there)) = (&guest, there)
            && self.adopt(&there, &spec, guest, known.volume_id).await?
        {
            return Ok(());
        }
        self.learn_who_had_the_name(&name, known.volume_id).await;
        if steal {
            // Nobody loses a volume to a daemon that cannot keep it, because its disk is full.
            self.save().await?;
        }
        let attachment = self.add(Kept { spec, attach: Some(known), guest })?;
        self.start(&attachment, Begin::Asked { steal }).await?;
        self.table().keep(&attachment, true);
        let Err(error) = self.save().await else { return Ok(()) };
        // A volume that the next daemon would not serve is not served by this one either.
        self.table().keep(&attachment, false);
        attachment.end(Until::Asked);
        attachment.wait_ended().await;
        self.table().remove(&attachment);
        if let Err(error) = self.save().await {
            tracing::warn!(target: "controlpath", error = error.message, "state not written");
        }
        Err(error)
    }

    /// Serves the volume of a daemon without a control socket.
    pub(super) async fn start_only(
        &self,
        attachment: &Arc<Attachment>,
        begin: Begin,
    ) -> Result<(), CliError> {
        self.table().add(attachment)?;
        self.table().keep(attachment, true);
        self.start(attachment, begin).await
    }

    /// Waits for the first attempt at a volume that was added, and removes it if that fails.
    async fn start(&self, attachment: &Arc<Attachment>, begin: Begin) -> Result<(), CliError> {
        let ending = |_| Err(CliError::new(ErrorKind::Unavailable, "the daemon is ending"));
        let started = self.begin(attachment, begin).await.unwrap_or_else(ending);
        if started.is_err() {
            // Not before what was opened on the way is given back.
            attachment.wait_ended().await;
            self.table().remove(attachment);
        }
        started
    }

    /// A volume that is served here had this name, and another one has it now: asks what the first
    /// is called.
    async fn learn_who_had_the_name(&self, name: &VolumeRef, has_it: VolumeId) {
        for attachment in self.attachments() {
            let before = attachment
                .known()
                .filter(|known| known.volume_id != has_it && attachment.name().path == name.path);
            let Some(before) = before else { continue };
            if let Ok(found) = look_up_known(&self.site.cluster, name, before.volume_id).await {
                attachment.is_called(&found.path);
            }
        }
    }

    /// The number of the volume that is meant by its name, if there is a volume of that name.
    async fn number(&self, which: &Which) -> Result<Option<VolumeId>, Refusal> {
        let Which::Volume(text) = which else { return Ok(None) };
        let Ok(name) = VolumeRef::parse(text) else { return Ok(None) };
        match look_up(&self.site.cluster, &name).await {
            Ok(found) => Ok(Some(VolumeId(found.id))),
            Err(error) if error.kind() == ErrorKind::Unavailable => Err(error
                .with_advice(
                    "which volume has this name now is not known; name the socket: --socket PATH",
                )
                .into()),
            Err(_) => Ok(None),
        }
    }

    /// Adds a volume, which has no keeper yet.
    fn add(&self, mut kept: Kept) -> Result<Arc<Attachment>, Refusal> {
        let name = kept.spec.check()?;
        kept.spec.volume = name.to_string();
        let attachment = Arc::new(Attachment::new(kept, name));
        self.table().add(&attachment)?;
        Ok(attachment)
    }

    /// Starts the keeper of a volume that was added; gives where its first attempt is told.
    fn begin(&self, attachment: &Arc<Attachment>, begin: Begin) -> FirstAttempt {
        let (first, told) = oneshot::channel();
        // Joined by wait_ended, which is told of a panic too.
        drop(tokio::spawn(Arc::clone(attachment).keep(Arc::clone(&self.site), begin, first)));
        told
    }

    async fn detach(&self, Detach { of, force, guest }: Detach) -> Result<(), Refusal> {
        if let (Some(guest), Which::Socket(socket)) = (&guest, &of) {
            let there = self
                .table()
                .on_socket(socket)
                .filter(|one| one.guest().is_some_and(|owner| owner.domain == *guest));
            // Its connection may be about to close.
            return match there.filter(|there| self.let_go(there, |_| true)) {
                Some(there) => self.end_one(&there).await,
                None => Ok(()),
            };
        }
        let number = self.number(&of).await?;
        let attachment = {
            let mut table = self.table();
            let attachment = table.find(&of, number)?;
            if attachment.is_connected() && !force {
                let text = "a virtual machine is connected; stop it or unplug its disk first (with --force it loses the disk as it runs)";
                return Err(Refusal::new(ErrorKind::Conflict, text));
            }
            table.keep(&attachment, false);
            attachment
        };
        self.end_one(&attachment).await
    }

    /// From now on nobody keeps it, if `may` still holds; `false`: somebody else ends it, or it
    /// does not hold.
    fn let_go(&self, attachment: &Arc<Attachment>, may: impl FnOnce(&Attachment) -> bool) -> bool {
        let mut table = self.table();
        let goes = table.is_kept(attachment) && may(attachment);
        if goes {
            table.keep(attachment, false);
        }
        goes
    }

    /// Ends what is not kept any more. If the MDS cannot be told now, it is told later, by the next
    /// daemon if need be.
    async fn end_one(&self, attachment: &Arc<Attachment>) -> Result<(), Refusal> {
        let left = Kept { guest: Some(Guest::ended()), ..attachment.kept() };
        self.table().leave(left.clone());
        if let Err(error) = self.save().await {
            let mut table = self.table();
            table.forget(&left);
            table.keep(attachment, true);
            return Err(error);
        }
        attachment.end(Until::Asked);
        let ended = attachment.wait_ended().await;
        self.table().remove(attachment);
        if ended == Ended::GivenBack || left.attach.is_none_or(|known| known.epoch.0 == 0) {
            self.site.book.forget(&left).await;
        } else {
            drop(tokio::spawn(guests::give_back(Arc::clone(&self.site), left)));
        }
        match ended {
            Ended::GivenBack | Ended::NotAttached | Ended::HandedOver => Ok(()),
            Ended::Failed(refusal) => Err(refusal),
        }
    }

    /// How every volume is, by socket.
    pub(super) fn list(&self) -> Vec<Listed> {
        self.attachments().iter().map(|attachment| attachment.listed()).collect()
    }

    /// Every volume, by socket.
    pub(super) fn attachments(&self) -> Vec<Arc<Attachment>> {
        self.table().all()
    }

    fn figures(&self) -> Vec<Figures> {
        self.attachments().iter().filter_map(|attachment| attachment.figures()).collect()
    }

    /// Gives every volume back, all at once; the state file keeps them. True if the MDS knows that
    /// none is attached by us any more.
    ///
    /// # Errors
    /// The first volume that may still be attached; each is logged.
    pub(super) async fn end(&self) -> Result<bool, CliError> {
        let all = self.table().close();
        all.iter().for_each(|attachment| attachment.end(Until::NextDaemon));
        let (mut is_given_back, mut result) = (!self.table().has_left(), Ok(()));
        for attachment in all {
            let ended = attachment.wait_ended().await;
            is_given_back &= ended == Ended::GivenBack;
            if let Ended::Failed(refusal) = ended {
                let volume = attachment.name();
                tracing::warn!(target: "controlpath", %volume, error = refusal.message, "volume may still be attached");
                let text = refusal.message.clone();
                result = result.and_then(|()| {
                    Err(CliError::new(refusal.kind, format!("end {volume}: {text}")))
                });
            }
        }
        result.map(|()| is_given_back)
    }

    /// Writes the table to the state file, if there is one.
    async fn save(&self) -> Result<(), Refusal> {
        self.site.book.save().await
    }

    fn table(&self) -> MutexGuard<'_, Table> {
        self.site.book.table()
    }
}
