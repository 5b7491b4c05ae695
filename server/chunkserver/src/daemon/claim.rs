//! Which process speaks for this disk: how a start asks the MDS for its identity, and how a running
//! process learns that it has lost it.
//!
//! Invariants: a disk that comes from another address than before opens no replica until the MDS
//! has said that nobody else has its identity, so a copy that is started while the MDS is away does
//! nothing; a disk at its old address goes on without the MDS, since nobody else can listen there;
//! an empty folder is not touched before the MDS has agreed to a new chunkserver at this address; a
//! process that is told that another one has the identity ends. What makes a disk an older copy:
//! [`super::older_copy`].

use super::config::ChunkserverConfig;
use super::error::{DaemonError, DaemonErrorKind, Reason};
use super::mds_channel::MdsChannel;
use super::older_copy::Promises;
use super::superblock::Superblock;
use bytes::Bytes;
use ogee_common::id::ChunkserverId;
use ogee_common::rng;
use ogee_disk::{DataDir, StoreError};
use ogee_proto::{ERROR_METADATA, FEATURE_LEVEL, MdsErrorKind, mds};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::sync::Notify;

/// Pause between two attempts to register.
const PAUSE: Duration = Duration::from_millis(300);
/// A process that opens its replicas says that it lives this often.
const SIGN_OF_LIFE: Duration = Duration::from_secs(1);

/// What the operator says for one start, on the command line.
#[derive(Debug, Clone, Default)]
pub struct StartOptions {
    /// An empty folder is a new disk, also where another chunkserver served before.
    pub new_disk: bool,
    /// The disk is an older copy and is used all the same, where nobody has anything newer.
    pub accept_older_copy: bool,
    /// How this chunkserver is started, to be shown in advice.
    pub command: String,
}

/// Why the MDS does not let this process speak for the disk.
#[derive(Debug, thiserror::Error)]
enum ClaimRefusal {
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
         gone for good, start a new chunkserver in its place, once, with: {command} --new-disk"
    )]
    Empty { id: ChunkserverId, addr: String, host: String, command: String },
    #[error(
        "the disk was restored from an older copy, which was not known while the MDS was away. Start this chunkserver again: its replicas \
         are then rebuilt from the others"
    )]
    OlderCopy,
}

/// What the MDS says to a claim.
enum Answer {
    Granted(Grant),
    Held(mds::Holder),
    Wait,
}

/// The identity is this process's.
struct Grant {
    id: ChunkserverId,
    cluster: [u8; 16],
    /// Not 0: the disk had promised so much before.
    older_than: u64,
    /// Copysets whose replicas may be used although the disk is older.
    accepted: Vec<u32>,
}

/// The claim of one process on the identity of one disk.
pub(super) struct Claim {
    request: mds::RegisterChunkserverRequest,
    config: ChunkserverConfig,
    options: StartOptions,
    mds: Arc<MdsChannel>,
}

fn refuses(status: &tonic::Status) -> bool {
    let kind = status.metadata().get(ERROR_METADATA).and_then(|v| v.to_str().ok());
    matches!(
        kind.and_then(MdsErrorKind::parse),
        Some(MdsErrorKind::WrongCluster | MdsErrorKind::InvalidArgument)
    )
}

impl Claim {
    /// A claim on the identity of `superblock`.
    pub(super) fn new(
        config: &ChunkserverConfig,
        options: StartOptions,
        superblock: &Superblock,
        mds: Arc<MdsChannel>,
    ) -> Self {
        let is_new = superblock.id.0 == 0;
        let request = mds::RegisterChunkserverRequest {
            uuid: Bytes::copy_from_slice(&superblock.uuid),
            id: superblock.id.0,
            addr: config.listen.to_string(),
            pool: config.pool.clone(),
            zone: config.zone.clone(),
            host: config.host.clone(),
            capacity_bytes: config.capacity_bytes.unwrap_or(0),
            cluster: if is_new {
                Bytes::new()
            } else {
                Bytes::copy_from_slice(&superblock.cluster)
            },
            incarnation: rng::nonzero_u64(),
            promised: 0,
            new_disk: options.new_disk,
            ask_only: false,
            accept_older: options.accept_older_copy && !is_new,
            seen: None,
            level: FEATURE_LEVEL,
        };
        Self { request, config: config.clone(), options, mds }
    }

    /// The number of this incarnation.
    pub(super) const fn incarnation(&self) -> u64 {
        self.request.incarnation
    }

    /// The disk is there now, and what it has seen of the metadata.
    pub(super) fn measure(&mut self, dir: &DataDir, seen: Option<mds::MetadataMark>) {
        self.request.seen = seen;
        if self.config.capacity_bytes.is_none() {
            self.request.capacity_bytes = dir.usage().map_or(0, |u| u.total_bytes);
        }
    }

    fn fail(
        &self,
        verb: &'static str,
        source: Box<dyn std::error::Error + Send + Sync>,
    ) -> DaemonError {
        DaemonError {
            kind: DaemonErrorKind::Identity,
            verb,
            path: self.config.data_dir.clone(),
            source,
        }
    }

    fn refused(&self, status: &tonic::Status) -> DaemonError {
        self.fail("register data directory", status.message().to_owned().into())
    }

    /// The line for a process whose identity another one has.
    fn held(&self, holder: mds::Holder) -> DaemonError {
        let mds::Holder { chunkserver, addr, host } = holder;
        let id = ChunkserverId(chunkserver);
        if self.request.id == 0 {
            let command = self.options.command.clone();
            return self.fail(
                "use empty data directory",
                ClaimRefusal::Empty { id, addr, host, command }.into(),
            );
        }
        let why = if addr == self.request.addr {
            ClaimRefusal::SameAddress { addr }
        } else {
            ClaimRefusal::Elsewhere { id, addr, host }
        };
        self.fail("use data directory", why.into())
    }

    async fn ask(&self, request: mds::RegisterChunkserverRequest) -> Result<Answer, tonic::Status> {
        let call = |mut client: ogee_proto::mds::mds_client::MdsClient<_>| {
            let request = request.clone();
            async move { client.register_chunkserver(request).await }
        };
        let reply = self.mds.call(call).await?;
        if let Some(holder) = reply.holder {
            return Ok(Answer::Held(holder));
        }
        if reply.wait {
            return Ok(Answer::Wait);
        }
        let cluster = reply.cluster[..].try_into().unwrap_or_default();
        let (id, older_than, accepted) = (ChunkserverId(reply.id), reply.promised, reply.accepted);
        Ok(Answer::Granted(Grant { id, cluster, older_than, accepted }))
    }

    async fn ask_until_known(
        &self,
        request: &mds::RegisterChunkserverRequest,
    ) -> Result<Grant, DaemonError> {
        let mut said = false;
        loop {
            match self.ask(request.clone()).await {
                Ok(Answer::Granted(grant)) => return Ok(grant),
                Ok(Answer::Held(holder)) => return Err(self.held(holder)),
                Ok(Answer::Wait) if !said => tracing::info!(
                    "the MDS finds out whether another process has the identity of this disk"
                ),
                Err(status) if refuses(&status) => return Err(self.refused(&status)),
                Err(status) if !said => {
                    tracing::info!(%status, "waiting for the MDS to register this disk")
                }
                Ok(Answer::Wait) | Err(_) => {}
            }
            said = true;
            tokio::time::sleep(rng::jitter(PAUSE)).await;
        }
    }

    /// Asks whether an empty folder may become a new chunkserver; changes nothing.
    ///
    /// # Errors
    /// [`DaemonErrorKind::Identity`]: the MDS refuses.
    pub(super) async fn ask_for_new(&self) -> Result<(), DaemonError> {
        let request = mds::RegisterChunkserverRequest { ask_only: true, ..self.request.clone() };
        self.ask_until_known(&request).await.map(drop)
    }

    /// Registers a new disk, waiting for the MDS, and stores what it is told.
    ///
    /// # Errors
    /// [`DaemonErrorKind::Identity`], [`DaemonErrorKind::DataDir`].
    pub(super) async fn register_new(
        &mut self,
        dir: &DataDir,
        superblock: Superblock,
    ) -> Result<Superblock, DaemonError> {
        let grant = self.ask_until_known(&self.request).await?;
        let known = Superblock { id: grant.id, cluster: grant.cluster, ..superblock };
        known.store(dir, &self.config.data_dir)?;
        (self.request.id, self.request.cluster) =
            (known.id.0, Bytes::copy_from_slice(&known.cluster));
        Ok(known)
    }
}

/// The identity of a running process, as far as the MDS agrees.
pub(super) struct Identity {
    claim: Claim,
    promises: Promises,
    /// What the disk had promised when this process started.
    started: u64,
    /// The MDS has found the disk to be as it should be, since this process started.
    is_seen: AtomicBool,
    /// Why this process must end.
    lost: Mutex<Option<DaemonError>>,
    ended: Notify,
}

impl Identity {
    /// Has the MDS agree that this process speaks for a known disk. `home` is where the disk served
    /// last.
    ///
    /// # Errors
    /// [`DaemonErrorKind::Identity`]: another process has the identity; [`DaemonErrorKind::Disk`].
    pub(super) async fn establish(
        claim: Claim,
        promises: Promises,
        home: Option<SocketAddr>,
    ) -> Result<Self, DaemonError> {
        let started = promises.at_start().map_err(|e| disk(&claim, e))?;
        let identity = Self {
            claim,
            promises,
            started,
            is_seen: AtomicBool::new(false),
            lost: Mutex::default(),
            ended: Notify::new(),
        };
        let claim = &identity.claim;
        let may_go_on = home == Some(claim.config.listen) && !claim.options.accept_older_copy;
        let request = identity.request();
        let grant = match claim.ask(request.clone()).await {
            Ok(Answer::Granted(grant)) => grant,
            Ok(Answer::Held(holder)) => return Err(claim.held(holder)),
            Err(status) if refuses(&status) => return Err(claim.refused(&status)),
            Err(status) if may_go_on => {
                tracing::warn!(%status, "not registered with the MDS now; starting with the known identity");
                identity.promises.note_unseen(started).map_err(|e| disk(claim, e))?;
                return Ok(identity);
            }
            Ok(Answer::Wait) | Err(_) => claim.ask_until_known(&request).await?,
        };
        if grant.id.0 != request.id || grant.cluster[..] != request.cluster[..] {
            return Err(claim.fail("register data directory", Reason::IdentityMismatch.into()));
        }
        identity.settle(&grant).map_err(|e| disk(claim, e))?;
        Ok(identity)
    }

    /// What this process registers with.
    pub(super) fn request(&self) -> mds::RegisterChunkserverRequest {
        let accept_older = self.claim.request.accept_older && !self.is_seen.load(Ordering::Relaxed);
        mds::RegisterChunkserverRequest {
            promised: self.promised(),
            accept_older,
            ..self.claim.request.clone()
        }
    }

    /// Takes note of what the MDS found, before any replica opens.
    fn settle(&self, grant: &Grant) -> Result<(), StoreError> {
        let command = &self.claim.options.command;
        let used = grant.accepted.len();
        if grant.older_than > 0 {
            let aside = self.promises.put_aside(grant.older_than, &grant.accepted)?;
            tracing::error!(
                aside,
                used,
                "the disk was restored from an older copy: replicas that are aside answer nobody and are rebuilt from the others. If the others \
                 were restored too, nobody can rebuild them; then stop this chunkserver and type: {command} --accept-older-copy. Whatever \
                 was written after the copies were made is lost then"
            );
        } else if self.claim.options.accept_older_copy {
            let aside = self.promises.accept(&grant.accepted)?;
            tracing::warn!(
                aside,
                used,
                "older replicas are used where no majority of others works; the rest is rebuilt"
            );
        }
        self.promises.note_seen()?;
        self.is_seen.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// Tells the MDS that this process lives, until dropped: to open many replicas takes a while.
    pub(super) async fn show_life(&self) -> std::convert::Infallible {
        loop {
            tokio::time::sleep(SIGN_OF_LIFE).await;
            if self.is_seen.load(Ordering::Relaxed) {
                // What comes of it, the heartbeats will tell.
                let _ = self.claim.ask(self.request()).await;
            }
        }
    }

    /// The number of this incarnation.
    pub(super) const fn incarnation(&self) -> u64 {
        self.claim.incarnation()
    }

    /// What the MDS is told that the disk has promised. Until it has judged the disk, that is what
    /// it will judge: if it remembered more, it would take the same disk for an older copy.
    pub(super) fn promised(&self) -> u64 {
        if self.is_seen.load(Ordering::Relaxed) { self.promises.now() } else { self.started }
    }

    /// The MDS knows this process, but perhaps its judgement of the disk was lost on the way. Then
    /// it is asked once more.
    pub(super) async fn is_known(&self) {
        if !self.is_seen.load(Ordering::Relaxed) {
            self.register_again().await;
        }
    }

    /// The MDS says that another process has the identity.
    pub(super) fn lose(&self, holder: mds::Holder) {
        self.end(self.claim.held(holder));
    }

    fn end(&self, why: DaemonError) {
        *self.lost.lock().unwrap_or_else(PoisonError::into_inner) = Some(why);
        self.ended.notify_one();
    }

    /// The MDS does not know this process: it started, or moved, while the MDS was away.
    pub(super) async fn register_again(&self) {
        match self.claim.ask(self.request()).await {
            Ok(Answer::Granted(grant)) if grant.older_than > 0 => {
                // Its replicas have answered already. From now on they are aside.
                let why = match self.promises.put_aside(grant.older_than, &[]) {
                    Ok(_) => {
                        self.claim.fail("go on with data directory", ClaimRefusal::OlderCopy.into())
                    }
                    Err(error) => disk(&self.claim, error),
                };
                self.end(why);
            }
            Ok(Answer::Granted(_)) => match self.promises.note_seen() {
                Ok(()) => self.is_seen.store(true, Ordering::Relaxed),
                Err(error) => self.end(disk(&self.claim, error)),
            },
            Ok(Answer::Held(holder)) => self.lose(holder),
            Ok(Answer::Wait) => {}
            Err(status) => tracing::warn!(%status, "register again with the MDS"),
        }
    }

    /// Waits until this process must end because it is not who it says. For one caller.
    pub(super) async fn lost(&self) -> DaemonError {
        loop {
            if let Some(why) = self.lost.lock().unwrap_or_else(PoisonError::into_inner).take() {
                return why;
            }
            self.ended.notified().await;
        }
    }
}

fn disk(claim: &Claim, error: StoreError) -> DaemonError {
    let path = claim.config.data_dir.clone();
    DaemonError {
        kind: DaemonErrorKind::Disk,
        verb: "note what was promised in",
        path,
        source: error.into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ogee_disk::MemStore;
    use ogee_proto::net::Network;
    use ogee_raft::{Wal, WalOptions};

    /// If the answer to a registration is lost, the MDS knows the process and hears its heartbeats.
    /// What it is told there it remembers, and holds against the disk when it is asked again.
    #[tokio::test]
    async fn the_mds_hears_of_no_promise_before_it_has_judged_the_disk() {
        let tmp = tempfile::tempdir().expect("a temporary directory");
        let dir = DataDir::open(tmp.path()).expect("open");
        let wal = Wal::open(&dir, "wal", WalOptions::default()).await.expect("log");
        let promises = Promises::load(Arc::new(MemStore::new()), wal).expect("load");
        let text = r#"data_dir = "/d"
            listen = "127.0.0.1:7100"
            mds = ["127.0.0.1:1"]
            zone = "z"
            host = "h""#;
        let config: ChunkserverConfig = toml::from_str(text).expect("valid");
        let superblock = Superblock { id: ChunkserverId(3), cluster: [7; 16], uuid: [9; 16] };
        let mds =
            Arc::new(MdsChannel::new(config.mds.clone(), Network::new(None).expect("without TLS")));
        let claim = Claim::new(&config, StartOptions::default(), &superblock, mds);
        let identity = Identity::establish(claim, promises, Some(config.listen))
            .await
            .expect("the MDS is away");
        identity.promises.put_aside(500, &[]).expect("it promises more");
        assert_eq!((identity.promised(), identity.request().promised), (0, 0));
        identity.is_seen.store(true, Ordering::Relaxed);
        assert!(identity.promised() > 500 && identity.request().promised > 500);
    }
}
