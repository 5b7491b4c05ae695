//! The state of one volume's socket, as it is passed from one daemon to the next.

use super::UpgradeError;
use super::wire::Wire;
use ogee_client::{BlockDevice, DeviceInfo, LostDisk, SnapshotPosition};
use ogee_common::id::{LayerId, VolumeSeq};
use ogee_nbd::{Agreement, FrozenClient, FrozenServer};
use ogee_vhost_blk::{Identity, ServerState};
use serde::{Deserialize, Serialize};
use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

/// What the clients of a socket know about their disk.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct DiskFacts {
    pub size_bytes: u64,
    sector_bytes: u32,
    read_only: bool,
    serial: String,
    /// See [`BlockDevice::generation`].
    pub generation: u64,
    pub is_fenced: bool,
    pub identity: Identity,
    /// The order must be preserved, because NBD clients have selected contexts by their position.
    contexts: Vec<(String, LayerId, VolumeSeq)>,
}

impl DiskFacts {
    pub(crate) fn new(
        disk: &impl BlockDevice,
        identity: Identity,
        contexts: &[(String, SnapshotPosition)],
    ) -> Self {
        let DeviceInfo { size_bytes, read_only, sector_bytes, serial } = disk.info();
        let contexts = contexts.iter().map(|(name, at)| (name.clone(), at.layer, at.seq)).collect();
        let generation = disk.generation();
        Self {
            size_bytes,
            sector_bytes,
            read_only,
            serial,
            generation,
            is_fenced: false,
            identity,
            contexts,
        }
    }

    pub(crate) fn changed_since(&self) -> Vec<(String, SnapshotPosition)> {
        let context = |(name, layer, seq)| (name, SnapshotPosition { layer, seq });
        self.contexts.iter().cloned().map(context).collect()
    }

    pub(crate) fn lost_disk(&self) -> LostDisk {
        let Self { size_bytes, sector_bytes, read_only, serial, .. } = self.clone();
        LostDisk(DeviceInfo { size_bytes, read_only, sector_bytes, serial })
    }
}

/// A listener and its connections while no server is serving them.
#[derive(Debug)]
pub(crate) enum FrozenSocket {
    VhostUser(ServerState, Vec<OwnedFd>),
    Nbd(FrozenServer),
}

/// Where an upgrade finds the connections of a socket.
#[derive(Clone)]
pub(crate) enum SocketHolder {
    VhostUser(ogee_vhost_blk::Freezer),
    Nbd(ogee_nbd::Freezer),
    /// The connections came from the previous daemon, and are waiting for the volume's attach.
    Inherited(Arc<FrozenSocket>),
}

/// Dropping it thaws the server.
pub(super) type ThawGuard = Box<dyn Send>;

impl SocketHolder {
    /// Freezes the socket's server. Returns `None` if the server has ended.
    pub(super) async fn freeze(
        self,
        limit: Duration,
    ) -> Result<Option<(Arc<FrozenSocket>, ThawGuard)>, UpgradeError> {
        let held = |socket, guard: ThawGuard| (Arc::new(socket), guard);
        Ok(match self {
            Self::Inherited(socket) => Some((socket, Box::new(()))),
            Self::VhostUser(server) => server.freeze(limit).await?.map(|frozen| {
                held(FrozenSocket::VhostUser(frozen.state, frozen.files), Box::new(frozen.guard))
            }),
            Self::Nbd(server) => {
                let frozen =
                    super::within(limit, "a client that connects or leaves", server.freeze());
                frozen
                    .await??
                    .map(|(server, guard)| held(FrozenSocket::Nbd(server), Box::new(guard)))
            }
        })
    }
}

#[derive(Serialize, Deserialize)]
pub(super) enum SocketHead {
    VhostUser(ServerState),
    /// For each NBD client, the result of its handshake and the generation of the disk that it
    /// knows.
    Nbd(Vec<(Agreement, u64)>),
}

impl FrozenSocket {
    pub(crate) fn has_clients(&self) -> bool {
        match self {
            Self::VhostUser(state, _) => state.has_front_ends(),
            Self::Nbd(server) => !server.clients.is_empty(),
        }
    }

    pub(super) async fn send(&self, wire: &mut Wire) -> io::Result<()> {
        match self {
            Self::VhostUser(state, files) => {
                wire.send(&SocketHead::VhostUser(state.clone())).await?;
                wire.send_files(files).await
            }
            Self::Nbd(FrozenServer { listeners, clients }) => {
                let heads = clients.iter().map(|client| (client.agreed, client.generation));
                wire.send(&SocketHead::Nbd(heads.collect())).await?;
                for client in clients {
                    wire.send_files(&[&client.socket]).await?;
                    wire.send_bytes(&client.input).await?;
                    wire.send_bytes(&client.output).await?;
                }
                wire.send_files(listeners).await
            }
        }
    }

    pub(super) async fn receive(wire: &mut Wire) -> io::Result<Self> {
        match wire.receive().await? {
            SocketHead::VhostUser(state) => Ok(Self::VhostUser(state, wire.files().await?)),
            SocketHead::Nbd(heads) => {
                let mut clients = vec![];
                for (agreed, generation) in heads {
                    let socket = wire.file().await?;
                    let input = wire.bytes().await?;
                    let output = wire.bytes().await?;
                    clients.push(FrozenClient { socket, agreed, generation, input, output });
                }
                Ok(Self::Nbd(FrozenServer { listeners: wire.files().await?, clients }))
            }
        }
    }
}
