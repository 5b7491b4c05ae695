//! One connection: ICReq, Connect and authentication, then an admin queue or an IO queue.
//!
//! Invariants: until its host has been admitted, a connection changes nothing that other hosts
//! could notice. An error closes only this connection and, for an admin queue, ends its controller.
//! Commands are cancelled before the host can see the connection close.

use super::admin_queue::{AdminQueue, Scope};
use super::authentication::Authentication;
use super::directory::Directory;
use super::error::{ConnectRefusal, ConnectionEnd, connect_field};
use super::io_queue::IoQueue;
use super::resources::{QueuePermit, Resources};
use super::subsystem::{Changes, Controller, QueueMembership, SharedSubsystem};
use super::transport::{ByteStream, Transport};
use crate::chap::Chap;
use crate::limits::QUEUE_ENTRIES_MAX;
use crate::wire::{Sqe, Status, fabrics, field};
use ogee_common::nvme::{ChapSecrets, DISCOVERY_NQN, Nqn};
use ogee_network::net::{HandshakeSlot, HandshakeSource, is_new_refusal};
use parking_lot::Mutex;
use std::ffi::CStr;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

/// The time from accepting a connection until its host must have authenticated. It equals Linux's
/// timeout for one admin command.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(60);
const CONNECT_DATA_BYTES: usize = 1024;
const ANY_CONTROLLER: u16 = 0xffff;
/// All discovery controllers share this id. Ids only serve to match IO queues to their controller,
/// and a discovery controller has no IO queues.
const DISCOVERY_CONTROLLER_ID: u16 = 1;
/// AUTHREQ.ATR in the result of Connect.
const MUST_AUTHENTICATE: u64 = 1 << 17;

/// What all connections of a target share.
pub(super) struct SharedTarget {
    pub(super) io_queues: u16,
    pub(super) resources: Resources,
    pub(super) directory: Mutex<Directory>,
    pub(super) changes: Arc<Changes>,
}

/// A Connect command (NVMe Base Specification 2.0, section 6.3).
struct Connect {
    cid: u16,
    queue_id: u16,
    queue_entries: u16,
    keep_alive_ms: u32,
    controller_id: u16,
    subsystem: Nqn,
    host: Nqn,
}

impl Connect {
    fn parse(sqe: &Sqe, data: &[u8]) -> Result<Self, ConnectRefusal> {
        use connect_field::{
            DATA_CONTROLLER_ID, DATA_HOST, DATA_SUBSYSTEM, FORMAT, QUEUE_ID, QUEUE_SIZE,
        };
        if sqe.fabrics_type() != Some(fabrics::CONNECT) {
            return Err(ConnectRefusal::Malformed(Status::COMMAND_SEQUENCE_ERROR));
        }
        if sqe.u16_at(FORMAT.into()) != 0 {
            return Err(ConnectRefusal::Malformed(Status::CONNECT_INCOMPATIBLE_FORMAT));
        }
        if data.len() != CONNECT_DATA_BYTES {
            return Err(ConnectRefusal::Malformed(Status::INVALID_SGL_LENGTH));
        }
        let nqn = |at: u16| {
            let bytes: [u8; 256] = field(data, at.into());
            let text = CStr::from_bytes_until_nul(&bytes).ok().and_then(|text| text.to_str().ok());
            text.and_then(|text| text.parse().ok()).ok_or(ConnectRefusal::DataParameter(at))
        };
        let connect = Self {
            cid: sqe.cid(),
            queue_id: sqe.u16_at(QUEUE_ID.into()),
            queue_entries: sqe.u16_at(QUEUE_SIZE.into()).saturating_add(1),
            keep_alive_ms: sqe.dword(12),
            controller_id: u16::from_le_bytes(field(data, DATA_CONTROLLER_ID.into())),
            subsystem: nqn(DATA_SUBSYSTEM)?,
            host: nqn(DATA_HOST)?,
        };
        if !(2..=QUEUE_ENTRIES_MAX).contains(&connect.queue_entries) {
            Err(ConnectRefusal::Parameter(QUEUE_SIZE))
        } else if connect.is_discovery() && connect.queue_id != 0 {
            Err(ConnectRefusal::Parameter(QUEUE_ID))
        } else if (connect.queue_id == 0) != (connect.controller_id == ANY_CONTROLLER) {
            Err(ConnectRefusal::DataParameter(DATA_CONTROLLER_ID))
        } else {
            Ok(connect)
        }
    }

    fn is_discovery(&self) -> bool {
        self.subsystem.as_str() == DISCOVERY_NQN
    }
}

/// The subsystem and controller id that a Connect command gets once its host has authenticated.
struct Offer {
    subsystem: Arc<SharedSubsystem>,
    secrets: Option<ChapSecrets>,
    controller_id: u16,
}

/// A queue of a subsystem. Dropping an admin queue ends its controller.
struct SubsystemQueue<'a> {
    subsystem: Arc<SharedSubsystem>,
    role: Role,
    _permit: QueuePermit<'a>,
}

enum Role {
    Admin(Arc<Controller>),
    Io(QueueMembership),
}

impl Drop for SubsystemQueue<'_> {
    fn drop(&mut self) {
        if let Role::Admin(controller) = &self.role {
            self.subsystem.state.lock().end(controller);
        }
    }
}

struct Connection<'a> {
    target: &'a SharedTarget,
    peer: IpAddr,
    transport: Transport,
    authentication: Authentication,
    /// The host and the subsystem, for the log. Empty until Connect has named them.
    names: String,
}

/// Serves a connection to its end.
pub(super) async fn serve(
    target: &SharedTarget,
    stream: Box<dyn ByteStream>,
    peer: IpAddr,
    handshake: HandshakeSlot,
) {
    let resources = &target.resources;
    resources.stats.lock().connections += 1;
    let mut connection = Connection {
        target,
        peer,
        transport: Transport::new(stream),
        authentication: Authentication::new(None, resources.cryptography.clone()),
        names: String::new(),
    };
    let source = HandshakeSource::Address(peer);
    let admitted = tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake.run(connection.admit())).await;
    let end = match admitted {
        Err(_) => Some(ConnectionEnd::HandshakeTimeout),
        Ok(None) => None,
        Ok(Some(Err(end))) => Some(end),
        Ok(Some(Ok((connect, Some(queue))))) => Some(connection.run(&connect, &queue).await),
        Ok(Some(Ok((connect, None)))) => {
            let controller = Controller::new(DISCOVERY_CONTROLLER_ID, connect.host.clone(), peer);
            let scope = Scope::Discovery(&target.directory);
            let served = connection.run_admin(&connect, scope, &controller);
            resources.discovery_controllers.begin(source).run(served).await
        }
    };
    // A connection that was displaced by a newer one closes at once, to free its descriptor.
    let Some(end) = end else { return };
    connection.report(&end);
    let error = if let ConnectionEnd::Protocol(error) = end { Some(error) } else { None };
    resources.closing.begin(source).run(connection.transport.close(error)).await;
}

impl<'a> Connection<'a> {
    /// Runs the handshake. A discovery controller has no [`SubsystemQueue`].
    async fn admit(&mut self) -> Result<(Connect, Option<SubsystemQueue<'a>>), ConnectionEnd> {
        let (sqe, data) = self.transport.next_command().await?;
        let connect = Connect::parse(&sqe, &data).map_err(|why| self.refuse(sqe.cid(), why))?;
        let cid = connect.cid;
        self.names = format!(" of {} to {}", connect.host, connect.subsystem);
        self.transport.set_queue(connect.queue_id, connect.queue_entries);
        if connect.is_discovery() {
            if !self.target.directory.lock().is_complete {
                return Err(self.refuse(cid, ConnectRefusal::DiscoveryNotReady));
            }
            self.transport.complete(cid, Status::SUCCESS, DISCOVERY_CONTROLLER_ID.into());
            return Ok((connect, None));
        }
        let offer = self.offer(&connect).map_err(|why| self.refuse(cid, why))?;
        let result = u64::from(offer.controller_id);
        let queue = if let Some(secrets) = offer.secrets.clone() {
            let chap = Chap::new(secrets, connect.host.clone(), connect.subsystem.clone());
            let turns = self.target.resources.cryptography.clone();
            self.authentication = Authentication::new(Some(chap), turns);
            self.transport.complete(cid, Status::SUCCESS, result | MUST_AUTHENTICATE);
            self.authentication.pass(&mut self.transport).await?;
            self.enter(&connect, &offer)?
        } else {
            let queue = self.enter(&connect, &offer).map_err(|why| self.refuse(cid, why))?;
            self.transport.complete(cid, Status::SUCCESS, result);
            queue
        };
        Ok((connect, Some(queue)))
    }

    fn refuse(&mut self, cid: u16, refusal: ConnectRefusal) -> ConnectionEnd {
        let (status, result) = refusal.completion();
        self.transport.complete(cid, status, result);
        refusal.into()
    }

    fn offer(&self, connect: &Connect) -> Result<Offer, ConnectRefusal> {
        let found = self.target.directory.lock().subsystems.get(&connect.subsystem).cloned();
        let subsystem = found.ok_or(ConnectRefusal::UnknownSubsystem)?;
        let mut state = subsystem.state.lock();
        let secrets = state.secrets_of(&connect.host)?.clone();
        let controller_id =
            if connect.queue_id == 0 { state.next_controller_id()? } else { connect.controller_id };
        Ok(Offer { subsystem: subsystem.clone(), secrets, controller_id })
    }

    fn enter(
        &self,
        connect: &Connect,
        offer: &Offer,
    ) -> Result<SubsystemQueue<'a>, ConnectRefusal> {
        let permit = self.target.resources.admit_queue(self.peer)?;
        let mut state = offer.subsystem.state.lock();
        // Check again, because the host may have been removed or given new secrets during the
        // handshake.
        if *state.secrets_of(&connect.host)? != offer.secrets {
            return Err(ConnectRefusal::UnknownHost);
        }
        let role = match connect.queue_id {
            0 => {
                Role::Admin(state.add_controller(offer.controller_id, &connect.host, self.peer)?)
            }
            id => Role::Io(state.add_queue(offer.controller_id, &connect.host, id)?),
        };
        Ok(SubsystemQueue { subsystem: offer.subsystem.clone(), role, _permit: permit })
    }

    async fn run(&mut self, connect: &Connect, queue: &SubsystemQueue<'_>) -> ConnectionEnd {
        let subsystem = &*queue.subsystem;
        let membership = match &queue.role {
            Role::Io(membership) => membership,
            Role::Admin(controller) => {
                let Self { peer, names, .. } = self;
                tracing::info!(target: "controlpath", %peer, "new NVMe controller{names}");
                return self.run_admin(connect, Scope::Subsystem(subsystem), controller).await;
            }
        };
        let Self { target, transport, authentication, .. } = self;
        let queue =
            IoQueue::new(transport, &target.resources, subsystem, membership, authentication);
        let Err(end) = queue.run().await;
        end
    }

    async fn run_admin(
        &mut self,
        connect: &Connect,
        scope: Scope<'_>,
        controller: &Arc<Controller>,
    ) -> ConnectionEnd {
        let queue = AdminQueue::new(
            &mut self.transport,
            scope,
            controller,
            &self.authentication,
            self.target.io_queues,
            connect.keep_alive_ms,
        );
        let Err(end) = queue.run().await;
        end
    }

    fn report(&self, end: &ConnectionEnd) {
        let mut stats = self.target.resources.stats.lock();
        match end {
            ConnectionEnd::HostLeft | ConnectionEnd::ControllerEnded => return,
            // Do not log this refusal. It is normal at startup, and if it persists, either the MDS
            // is unreachable or the cluster's status already reports a problem with an export.
            ConnectionEnd::Refused(ConnectRefusal::DiscoveryNotReady) => return,
            ConnectionEnd::Protocol(_) | ConnectionEnd::Terminated(_) => stats.protocol_errors += 1,
            ConnectionEnd::Refused(_) => stats.connects_refused += 1,
            ConnectionEnd::Authentication(_) => stats.authentication_failures += 1,
            ConnectionEnd::HandshakeTimeout
            | ConnectionEnd::KeepAliveTimeout
            | ConnectionEnd::Stalled => stats.timeouts += 1,
        }
        drop(stats);
        let Self { peer, names, .. } = self;
        // Suppress repeated warnings, because a refused host retries indefinitely.
        if is_new_refusal(format!("{peer}{names} {end}")) {
            tracing::warn!(target: "controlpath", %peer, "closed an NVMe connection{names}: {end}");
        }
    }
}
