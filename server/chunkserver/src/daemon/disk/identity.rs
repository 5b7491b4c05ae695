//! Decides which process owns this disk's identity. A starting process requests it from the MDS,
//! and a running process may lose it. [`super::older_copy`] detects restored disks.
//!
//! Invariants:
//! - A disk at a new address opens no replica until the MDS confirms that no other process has its
//!   identity. So a cloned disk does nothing while the MDS is unreachable.
//! - A disk at its old address starts without the MDS, since no other process can listen there.
//! - An empty folder stays untouched until the MDS accepts a new chunkserver at this address.
//! - A process exits when it learns that another one has its identity.

use super::older_copy::HighWaterMark;
use super::superblock::Superblock;
use crate::daemon::config::ChunkserverConfig;
use crate::daemon::error::{Cause, DaemonError, DaemonErrorKind, DaemonErrorReason, Result};
use crate::daemon::mds_channel::{MdsChannel, is_foreign};
use bytes::Bytes;
use ogee_common::id::ChunkserverId;
use ogee_common::rng;
use ogee_disk::{DataDir, StoreError};
use ogee_proto::mds::RegisterChunkserverRequest as Request;
use ogee_proto::{ERROR_METADATA, MdsErrorKind, feature_level, mds};
use parking_lot::Mutex;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::Notify;

/// Pause between two attempts to register.
const PAUSE: Duration = Duration::from_millis(300);
/// Interval of keepalives to the MDS while the replicas are being opened.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);

/// Command-line options that apply to a single start.
#[derive(Debug, Clone, Default)]
pub struct StartOptions {
    /// Treat an empty folder as a new disk, even if another chunkserver served at this address.
    pub new_disk: bool,
    /// Use a disk restored from an older copy, for copysets that have nothing newer.
    pub accept_older_copy: bool,
    /// The command that starts this chunkserver, for advice in messages.
    pub command: String,
}

#[derive(Debug, thiserror::Error)]
enum RegistrationRefusal {
    #[error(
        "{id} runs already at {addr} (host {host}), so this disk or the one there is a copy. If the copy is here: set data_dir to an \
         empty folder, and this becomes a new chunkserver. If the copy is there: stop it, then start this one again"
    )]
    Elsewhere { id: ChunkserverId, addr: String, host: String },
    #[error(
        "another process with the identity of this disk runs at the same address {addr}: do two hosts have this IP address?"
    )]
    SameAddress { addr: String },
    #[error(
        "{id} (host {host}) served at {addr}, but this folder is empty. Is its disk mounted? Mount it and start again. Only if that disk is \
         permanently gone, run: ogee disk replace {} DEVICE-OR-MOUNT-POINT (on a host without `ogee setup`, start once with: {command} \
         --new-disk)",
        id.0
    )]
    Empty { id: ChunkserverId, addr: String, host: String, command: String },
    #[error(
        "the disk was restored from an older copy, which was not known while the MDS was away. Start this chunkserver again: its replicas \
         are then rebuilt from the others"
    )]
    OlderCopy,
    #[error(
        "this chunkserver was declared lost, and the cluster has gone on without its data. To use \
         the disk again, move this folder away and start once with: {command} --new-disk"
    )]
    DeclaredLost { command: String },
    #[error(
        "it is missing, and the cluster has no disk at this address. If its disk has moved or was \
         removed, run: ogee setup --remove-disk {dir}; otherwise mount it, and run: ogee setup \
         --disk MOUNT_POINT --start"
    )]
    Gone { dir: String },
}

enum RegistrationReply {
    Granted(IdentityGrant),
    Held(mds::Holder),
    Lost,
    Wait,
}

struct IdentityGrant {
    id: ChunkserverId,
    cluster: [u8; 16],
    /// Nonzero if the disk was restored from an older copy. The value is the high-water mark that
    /// the MDS remembers.
    older_than: u64,
    /// If the disk is an older copy, the copysets whose replicas the MDS allows it to use anyway.
    accepted: Vec<u32>,
}

/// One process's request for the identity of one disk.
pub(crate) struct Registration {
    request: Request,
    config: ChunkserverConfig,
    options: StartOptions,
    mds: Arc<MdsChannel>,
}

fn kind_of(status: &tonic::Status) -> Option<MdsErrorKind> {
    MdsErrorKind::parse(status.metadata().get(ERROR_METADATA)?.to_str().ok()?)
}

/// Whether the MDS has refused the registration because the configured pool is not the pool of the
/// replicas on this disk.
fn is_wrong_pool(status: &tonic::Status) -> bool {
    kind_of(status) == Some(MdsErrorKind::InUse)
}

fn refuses(status: &tonic::Status) -> bool {
    is_foreign(status)
        || is_wrong_pool(status)
        || kind_of(status) == Some(MdsErrorKind::InvalidArgument)
}

impl Registration {
    pub(crate) fn new(
        config: &ChunkserverConfig,
        options: StartOptions,
        superblock: &Superblock,
        mds: Arc<MdsChannel>,
    ) -> Self {
        let is_new = superblock.id.0 == 0;
        let cluster = if is_new { &[] } else { &superblock.cluster[..] };
        let request = Request {
            uuid: Bytes::copy_from_slice(&superblock.uuid),
            id: superblock.id.0,
            addr: config.listen.to_string(),
            pool: config.pool.clone(),
            zone: config.zone.clone(),
            host: config.host.clone(),
            drive: config.drive.clone().unwrap_or_default(),
            capacity_bytes: config.capacity_bytes.unwrap_or(0),
            cluster: Bytes::copy_from_slice(cluster),
            incarnation: rng::nonzero_u64(),
            high_water_mark: 0,
            new_disk: options.new_disk,
            ask_only: false,
            accept_older: options.accept_older_copy && !is_new,
            seen: None,
            level: feature_level(),
        };
        Self { request, config: config.clone(), options, mds }
    }

    pub(crate) const fn incarnation(&self) -> u64 {
        self.request.incarnation
    }

    /// Adds the opened disk's capacity and metadata version to the request.
    pub(crate) fn measure(&mut self, dir: &DataDir, seen: Option<mds::MetadataVersion>) {
        self.request.seen = seen;
        if self.config.capacity_bytes.is_none() {
            self.request.capacity_bytes = dir.usage().map_or(0, |u| u.total_bytes);
        }
    }

    fn fail(&self, verb: &'static str, source: impl Into<Cause>) -> DaemonError {
        DaemonErrorKind::Identity.error(verb, &self.config.data_dir, source)
    }

    fn refused(&self, status: &tonic::Status) -> DaemonError {
        let kind =
            if is_wrong_pool(status) { DaemonErrorKind::Config } else { DaemonErrorKind::Identity };
        kind.error("register data directory", &self.config.data_dir, status.message())
    }

    /// The error to report when another process holds the identity.
    fn held(&self, holder: mds::Holder) -> DaemonError {
        let mds::Holder { chunkserver, addr, host } = holder;
        let id = ChunkserverId(chunkserver);
        if self.request.id == 0 {
            let command = self.options.command.clone();
            let why = RegistrationRefusal::Empty { id, addr, host, command };
            return self.fail("use empty data directory", why);
        }
        let why = if addr == self.request.addr {
            RegistrationRefusal::SameAddress { addr }
        } else {
            RegistrationRefusal::Elsewhere { id, addr, host }
        };
        self.fail("use data directory", why)
    }

    fn declared_lost(&self) -> DaemonError {
        let command = self.options.command.clone();
        let why = RegistrationRefusal::DeclaredLost { command };
        DaemonErrorKind::DeclaredLost.error("use data directory", &self.config.data_dir, why)
    }

    async fn ask(&self, request: Request) -> Result<RegistrationReply, tonic::Status> {
        let reply =
            self.mds.call(&request, |mut mds, r| async move { mds.register_chunkserver(r).await });
        let reply = reply.await?;
        if let Some(holder) = reply.holder {
            return Ok(RegistrationReply::Held(holder));
        }
        if reply.lost {
            return Ok(RegistrationReply::Lost);
        }
        if reply.wait {
            return Ok(RegistrationReply::Wait);
        }
        let cluster = reply.cluster[..].try_into().unwrap_or_default();
        let id = ChunkserverId(reply.id);
        let older_than = reply.high_water_mark;
        let accepted = reply.accepted;
        Ok(RegistrationReply::Granted(IdentityGrant { id, cluster, older_than, accepted }))
    }

    async fn ask_until_known(&self, request: &Request) -> Result<IdentityGrant> {
        let mut said = false;
        loop {
            match self.ask(request.clone()).await {
                Ok(RegistrationReply::Granted(grant)) => return Ok(grant),
                Ok(RegistrationReply::Held(holder)) => return Err(self.held(holder)),
                Ok(RegistrationReply::Lost) => return Err(self.declared_lost()),
                Ok(RegistrationReply::Wait) if !said => tracing::info!(
                    "the MDS is checking whether another process has the identity of this disk"
                ),
                Err(status) if refuses(&status) => return Err(self.refused(&status)),
                Err(status) if !said => {
                    tracing::info!(%status, "waiting for the MDS to register this disk")
                }
                Ok(RegistrationReply::Wait) | Err(_) => {}
            }
            said = true;
            tokio::time::sleep(rng::jitter(PAUSE)).await;
        }
    }

    /// Asks the MDS whether an empty folder may become a new chunkserver. Changes nothing.
    pub(crate) async fn ask_for_new(&self) -> Result<()> {
        let request = Request { ask_only: true, ..self.request.clone() };
        self.ask_until_known(&request).await?;
        let dir = &self.config.data_dir;
        if self.config.require_data_dir && !self.options.new_disk && !dir.exists() {
            // Report a configuration error, because the cluster expects no disk here and restarting
            // would not help.
            let why = RegistrationRefusal::Gone { dir: dir.display().to_string() };
            return Err(DaemonErrorKind::Config.error("use data directory", dir, why));
        }
        Ok(())
    }

    /// Registers a new disk, waiting for the MDS, and returns its superblock with id and cluster.
    pub(crate) async fn register_new(&mut self, superblock: Superblock) -> Result<Superblock> {
        let grant = self.ask_until_known(&self.request).await?;
        let known = Superblock { id: grant.id, cluster: grant.cluster, ..superblock };
        self.request.id = known.id.0;
        self.request.cluster = Bytes::copy_from_slice(&known.cluster);
        Ok(known)
    }
}

/// The disk's identity as held by this running process, and whether the MDS has confirmed it.
pub(crate) struct Identity {
    registration: Registration,
    high_water_mark: HighWaterMark,
    /// The disk's high-water mark (the number of log batches ever written) when this process
    /// started.
    started: u64,
    /// Whether the MDS has checked, since this process started, that the disk is not an older copy.
    is_seen: AtomicBool,
    /// Set when this process has lost the identity: the error with which it must exit.
    lost: Mutex<Option<DaemonError>>,
    ended: Notify,
}

impl Identity {
    /// Requests a known disk's identity from the MDS. `home` is the address where it last served.
    /// Fails with [`DaemonErrorKind::Identity`] if another process holds the identity.
    pub(crate) async fn establish(
        registration: Registration,
        high_water_mark: HighWaterMark,
        home: Option<SocketAddr>,
    ) -> Result<Self> {
        let started = high_water_mark.at_start().map_err(|e| disk(&registration, e))?;
        let identity = Self {
            registration,
            high_water_mark,
            started,
            is_seen: AtomicBool::new(false),
            lost: Mutex::default(),
            ended: Notify::new(),
        };
        let registration = &identity.registration;
        let may_go_on = home.is_some_and(|home| home.to_string() == registration.request.addr)
            && !registration.options.accept_older_copy;
        let request = identity.request();
        let grant = match registration.ask(request.clone()).await {
            Ok(RegistrationReply::Granted(grant)) => grant,
            Ok(RegistrationReply::Held(holder)) => return Err(registration.held(holder)),
            Ok(RegistrationReply::Lost) => return Err(identity.give_up()),
            Err(status) if refuses(&status) => return Err(registration.refused(&status)),
            Err(status) if may_go_on => {
                tracing::warn!(%status, "not registered with the MDS now; starting with the known identity");
                identity.high_water_mark.note_unseen(started).map_err(|e| disk(registration, e))?;
                return Ok(identity);
            }
            Ok(RegistrationReply::Wait) | Err(_) => registration.ask_until_known(&request).await?,
        };
        if grant.id.0 != request.id || grant.cluster[..] != request.cluster[..] {
            return Err(
                registration.fail("register data directory", DaemonErrorReason::IdentityMismatch)
            );
        }
        identity.settle(&grant).map_err(|e| disk(registration, e))?;
        Ok(identity)
    }

    pub(crate) fn request(&self) -> Request {
        let accept_older =
            self.registration.request.accept_older && !self.is_seen.load(Ordering::Relaxed);
        let high_water_mark = self.high_water_mark();
        Request { high_water_mark, accept_older, ..self.registration.request.clone() }
    }

    /// Stores the MDS's verdict on whether this disk is an older copy, and quarantines its replicas
    /// if it is. Must run before any replica opens.
    fn settle(&self, grant: &IdentityGrant) -> Result<(), StoreError> {
        let command = &self.registration.options.command;
        let used = grant.accepted.len();
        if grant.older_than > 0 {
            let quarantined = self.high_water_mark.quarantine(grant.older_than, &grant.accepted)?;
            tracing::error!(
                quarantined,
                used,
                "the disk was restored from an older copy, so its replicas are quarantined until they \
                 have been rebuilt from the others. If most hosts were restored, see the guide: \
                 operations.md. Only if all were restored, stop this chunkserver and run: \
                 {command} --accept-older-copy. That discards everything written after the copies \
                 were made"
            );
        } else if self.registration.options.accept_older_copy {
            let quarantined = self.high_water_mark.accept(&grant.accepted)?;
            tracing::warn!(
                quarantined,
                used,
                "older replicas are used where no majority of others works; the rest is rebuilt"
            );
        }
        self.high_water_mark.note_seen()?;
        self.is_seen.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// Sends keepalives to the MDS until dropped, because opening many replicas takes a while.
    pub(crate) async fn send_keepalives(&self) -> std::convert::Infallible {
        loop {
            tokio::time::sleep(KEEPALIVE_INTERVAL).await;
            if self.is_seen.load(Ordering::Relaxed) {
                // Ignore the reply: the heartbeats will report any problem.
                let _ = self.registration.ask(self.request()).await;
            }
        }
    }

    /// The high-water mark to report to the MDS. Until the MDS has checked the value from startup,
    /// only that value is reported. If the MDS first recorded a later, higher value, the check
    /// would mistake this disk for an older copy.
    pub(crate) fn high_water_mark(&self) -> u64 {
        if self.is_seen.load(Ordering::Relaxed) { self.high_water_mark.now() } else { self.started }
    }

    /// Called when a reply shows that the MDS knows this process. If the MDS's check of the disk is
    /// still outstanding, registers again to get its verdict.
    pub(crate) async fn is_known(&self, seen: Option<mds::MetadataVersion>) {
        if !self.is_seen.load(Ordering::Relaxed) {
            self.register_again(seen).await;
        }
    }

    /// Makes this process exit, because the MDS says that another process holds the disk's
    /// identity.
    pub(crate) fn lose(&self, holder: mds::Holder) {
        self.end(self.registration.held(holder));
    }

    /// Makes this process exit, because an operator has declared this chunkserver lost.
    pub(crate) fn declared_lost(&self) {
        self.end(self.give_up());
    }

    /// Quarantines all replicas, so that none opens if the disk is started again while the MDS is
    /// unreachable.
    fn give_up(&self) -> DaemonError {
        match self.high_water_mark.quarantine(self.high_water_mark.now(), &[]) {
            Ok(_) => self.registration.declared_lost(),
            Err(error) => disk(&self.registration, error),
        }
    }

    fn end(&self, why: DaemonError) {
        *self.lost.lock() = Some(why);
        self.ended.notify_one();
    }

    /// Repeats the registration, for a process that started or moved while the MDS was unreachable.
    /// `seen` is the newest metadata version on the disk.
    pub(crate) async fn register_again(&self, seen: Option<mds::MetadataVersion>) {
        match self.registration.ask(Request { seen, ..self.request() }).await {
            Ok(RegistrationReply::Granted(grant)) if grant.older_than > 0 => {
                // The MDS has found this disk to be an older copy, but its outdated replicas are
                // already serving. Quarantine them for the next start, and exit.
                let why = match self.high_water_mark.quarantine(grant.older_than, &[]) {
                    Ok(_) => self
                        .registration
                        .fail("keep using data directory", RegistrationRefusal::OlderCopy),
                    Err(error) => disk(&self.registration, error),
                };
                self.end(why);
            }
            Ok(RegistrationReply::Granted(_)) => match self.high_water_mark.note_seen() {
                Ok(()) => self.is_seen.store(true, Ordering::Relaxed),
                Err(error) => self.end(disk(&self.registration, error)),
            },
            Ok(RegistrationReply::Held(holder)) => self.lose(holder),
            Ok(RegistrationReply::Lost) => self.declared_lost(),
            Ok(RegistrationReply::Wait) => {}
            Err(status) if is_foreign(&status) || is_wrong_pool(&status) => {
                self.end(self.registration.refused(&status))
            }
            Err(status) => tracing::warn!(%status, "register again with the MDS"),
        }
    }

    /// Waits until this process loses its identity and must exit. Supports only one caller.
    pub(crate) async fn lost(&self) -> DaemonError {
        loop {
            if let Some(why) = self.lost.lock().take() {
                return why;
            }
            self.ended.notified().await;
        }
    }
}

fn disk(registration: &Registration, error: StoreError) -> DaemonError {
    DaemonErrorKind::Disk.error("note the high-water mark in", &registration.config.data_dir, error)
}

#[cfg(test)]
mod tests {
    use super::*;
    use ogee_disk::MemStore;
    use ogee_network::net::Network;
    use ogee_raft::{Wal, WalOptions};

    /// If a registration reply is lost, the MDS still accepts the process's heartbeats. It
    /// remembers their high-water marks and checks the next registration against them.
    #[tokio::test]
    async fn the_mds_hears_of_no_higher_mark_before_it_has_judged_the_disk() {
        let tmp = tempfile::tempdir().expect("a temporary directory");
        let dir = DataDir::open(tmp.path()).expect("open");
        let wal = Wal::open(&dir, "wal", WalOptions::default()).await.expect("log");
        let high_water_mark = HighWaterMark::load(Arc::new(MemStore::new()), wal).expect("load");
        let text = r#"data_dir = "/d"
            listen = "127.0.0.1:7100"
            mds = ["127.0.0.1:1"]
            zone = "z"
            host = "h""#;
        let config: ChunkserverConfig = toml::from_str(text).expect("valid");
        let superblock = Superblock { id: ChunkserverId(3), cluster: [7; 16], uuid: [9; 16] };
        let mds =
            Arc::new(MdsChannel::new(config.mds.clone(), Network::new(None).expect("without TLS")));
        let registration = Registration::new(&config, StartOptions::default(), &superblock, mds);
        let identity =
            Identity::establish(registration, high_water_mark, config.listen.local().ok())
                .await
                .expect("the MDS is away");
        identity.high_water_mark.quarantine(500, &[]).expect("the mark rises");
        assert_eq!((identity.high_water_mark(), identity.request().high_water_mark), (0, 0));
        identity.is_seen.store(true, Ordering::Relaxed);
        assert!(identity.high_water_mark() > 500 && identity.request().high_water_mark > 500);
    }
}
