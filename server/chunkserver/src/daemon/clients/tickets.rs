//! Authorises a client's requests against the tickets that it has presented
//! (`ogee_proto::access::Ticket`).
//!
//! Invariants: no request is proposed to Raft without a ticket, whatever the client's role. With
//! TLS, reads need a ticket too. A withdrawal also invalidates tickets that were presented before
//! it, and it survives a restart.

use ogee_common::checksum::crc32c;
use ogee_common::id::{ChunkIndex, LayerId};
use ogee_common::sim;
use ogee_disk::DataDir;
use ogee_network::net::{Network, Peer};
use ogee_proto::access::{CopyUpRight, Ticket, TicketKey};
use ogee_proto::data::{Ancestor, Frame, LayerHeader, Status};
use ogee_proto::mds;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

/// The file that stores withdrawn access rights. It starts with a CRC32C of the rest, followed by a
/// line `NAME[/TENANT] REVISION` for each withdrawal.
const FILE: &str = "withdrawals";
const FILE_BYTES_MAX: u64 = 64 << 20;
/// The most tickets that one connection keeps. At the limit all are dropped, and the client
/// presents those that it still needs again.
const TICKETS_MAX: usize = 4096;
/// The most extensions of one ticket. A client needs one for a new seq and one for a new size.
const EXTENSIONS_MAX: usize = 2;

/// The access rights that the MDS has withdrawn.
#[derive(Debug)]
pub(crate) struct Withdrawals {
    dir: DataDir,
    network: Network,
    revisions: Mutex<Revisions>,
    /// The metadata revision up to which all withdrawals have been saved on this disk.
    through: AtomicU64,
}

/// The revision of the latest withdrawal, by the ticket holder's name and then by tenant. An empty
/// tenant means that the withdrawal covers all volumes.
#[derive(Debug, Default)]
struct Revisions(BTreeMap<String, BTreeMap<String, u64>>);

impl Revisions {
    fn raise(&mut self, key: &str, revision: u64) {
        let (name, tenant) = key.split_once('/').unwrap_or((key, ""));
        let known =
            self.0.entry(name.to_owned()).or_default().entry(tenant.to_owned()).or_default();
        *known = revision.max(*known);
    }

    fn of(&self, name: &str, tenant: Option<&str>) -> u64 {
        let known = self.0.get(name).and_then(|all| all.get(tenant.unwrap_or_default()));
        known.copied().unwrap_or(0)
    }

    fn lines(&self) -> String {
        let mut text = String::new();
        for (name, tenants) in &self.0 {
            for (tenant, revision) in tenants {
                let slash = if tenant.is_empty() { "" } else { "/" };
                text += &format!("{name}{slash}{tenant} {revision}\n");
            }
        }
        text
    }
}

fn decode(file: &[u8]) -> Option<Revisions> {
    let (crc, text) = file.split_first_chunk()?;
    let text =
        std::str::from_utf8(text).ok().filter(|_| crc32c(text) == u32::from_le_bytes(*crc))?;
    let mut revisions = Revisions::default();
    for line in text.lines() {
        let (key, revision) = line.split_once(' ')?;
        revisions.raise(key, revision.parse().ok()?);
    }
    Some(revisions)
}

impl Withdrawals {
    /// Loads the saved withdrawals. A damaged file counts as empty, because the first heartbeat
    /// fetches the whole list anyway.
    pub(crate) fn load(dir: DataDir, network: Network) -> Arc<Self> {
        let file = dir.read_small(FILE, FILE_BYTES_MAX).ok().flatten().unwrap_or_default();
        let revisions = Mutex::new(decode(&file).unwrap_or_default());
        Arc::new(Self { dir, network, revisions, through: AtomicU64::new(0) })
    }

    pub(crate) fn through(&self) -> u64 {
        self.through.load(Relaxed)
    }

    /// Enforces new withdrawals at once, and then saves them. After an error, the MDS sends them
    /// again.
    pub(crate) async fn learn(&self, news: &mds::Withdrawals) -> io::Result<()> {
        let text: String = {
            let mut revisions = self.revisions.lock();
            for withdrawal in &news.list {
                revisions.raise(&withdrawal.name, withdrawal.revision);
            }
            revisions.lines()
        };
        let revoked = news.list.iter().filter(|w| w.revoked).map(|w| w.name.clone());
        let revoked = self.network.revoke(revoked.collect()).await;
        let file = [&crc32c(text.as_bytes()).to_le_bytes(), text.as_bytes()].concat();
        let dir = self.dir.clone();
        let written = sim::spawn_blocking(move || dir.write_small(FILE, &file)).await;
        written.map_err(io::Error::other)?.map_err(io::Error::other)?;
        revoked?;
        self.through.store(news.through, Relaxed);
        Ok(())
    }

    pub(crate) fn ticket_key(&self) -> Option<TicketKey> {
        self.network.ticket_key()
    }

    fn spares(&self, ticket: &Ticket) -> bool {
        let revisions = self.revisions.lock();
        !ticket.is_withdrawn(|name, tenant| revisions.of(name, tenant))
    }
}

/// The rights of one connection, which the volumes of a host share.
#[derive(Debug)]
pub(crate) struct Rights {
    peer: Peer,
    withdrawals: Arc<Withdrawals>,
    tickets: Mutex<BTreeMap<LayerId, Vec<Ticket>>>,
    /// Whether this connection has already had a request refused. Only the first refusal is logged,
    /// so that a client cannot flood the log.
    was_refused: AtomicBool,
}

impl Rights {
    pub(crate) fn new(peer: Peer, withdrawals: Arc<Withdrawals>) -> Self {
        Self { peer, withdrawals, tickets: Mutex::default(), was_refused: false.into() }
    }

    /// Adds the ticket in a frame's header, with the extensions in its payload. Answers `NoTicket`
    /// if it is withdrawn, and `Forbidden` if it is not genuine.
    pub(crate) fn show(&self, frame: &Frame, cluster: [u8; 16]) -> Status {
        let open = || {
            let key = self.withdrawals.ticket_key()?;
            let holder = if self.has_tls() { Some(self.peer.member()?) } else { None };
            let mut ticket = key.open(frame.op_header(), holder, cluster)?;
            let extensions = frame.payload();
            for sealed in extensions.as_chunks().0.iter().take(EXTENSIONS_MAX) {
                if let Some(extension) = key.open_extension(sealed, cluster) {
                    ticket.extend(extension);
                }
            }
            Some(ticket)
        };
        let Some(ticket) = open() else {
            if !self.was_refused.swap(true, Relaxed) {
                let from = self.peer.addr.map(tracing::field::display);
                tracing::info!(
                    target: "audit",
                    who = %self.peer,
                    from,
                    "a ticket that is not its own"
                );
            }
            return Status::Forbidden;
        };
        if !self.withdrawals.spares(&ticket) {
            return Status::NoTicket;
        }
        let mut tickets = self.tickets.lock();
        if tickets.values().map(Vec::len).sum::<usize>() >= TICKETS_MAX {
            tickets.clear();
        }
        let of_layer = tickets.entry(ticket.layer).or_default();
        // A writer presents its ticket again after each snapshot, so replace the one with the same
        // attach epoch.
        let is_replaced = |known: &Ticket| {
            *known == ticket || (ticket.epoch.0 != 0 && known.epoch == ticket.epoch)
        };
        of_layer.retain(|known| !is_replaced(known) && self.withdrawals.spares(known));
        of_layer.push(ticket);
        Status::Ok
    }

    const fn has_tls(&self) -> bool {
        self.peer.certificate.is_some()
    }

    /// Whether a current ticket for this layer `allows` a request.
    pub(crate) fn any(&self, layer: LayerId, allows: impl Fn(&Ticket) -> bool) -> bool {
        let is_good = |ticket: &Ticket| allows(ticket) && self.withdrawals.spares(ticket);
        self.tickets.lock().get(&layer).is_some_and(|all| all.iter().rev().any(is_good))
    }

    pub(crate) fn may_read(&self, at: &LayerHeader, chain: &[Ancestor]) -> bool {
        !self.has_tls() || self.any(at.layer, |ticket| ticket.allows_read(at, chain))
    }

    /// Whether this connection may copy pages from a backup into a chunk of `layer`. All its
    /// tickets are searched, not just those for `layer`, because a clone copies pages up into its
    /// ancestor.
    pub(crate) fn copy_up(&self, layer: LayerId, chunk: ChunkIndex) -> CopyUpRight {
        let fits = |ticket: &Ticket| {
            ticket.copy_up == CopyUpRight::Needless(layer)
                || (ticket.copy_up == CopyUpRight::Allowed(layer) && ticket.reaches(chunk, 0))
        };
        self.tickets
            .lock()
            .values()
            .flatten()
            .find(|ticket| fits(ticket) && self.withdrawals.spares(ticket))
            .map_or(CopyUpRight::None, |ticket| ticket.copy_up)
    }
}
