//! The address book: where the other chunkservers are.
//!
//! The MDS reports it. It is saved in the metadata store, so that a restart works without the MDS.

use ogee_disk::{Batch, Durability, MetaStore, Table};
use ogee_proto::mds;
use ogee_raft::AddressBook;
use parking_lot::{Mutex, RwLock};
use std::collections::HashMap;
use std::net::SocketAddr;

/// Table and key of the address book, a postcard list of (chunkserver id, address).
const TABLE_PEERS: Table = Table::new(33, "address_book");
const PEERS_KEY: &[u8] = b"book";

/// Addresses of the other chunkservers, as last reported by the MDS.
#[derive(Debug, Default)]
pub(crate) struct PeerAddresses {
    by_id: RwLock<HashMap<u32, SocketAddr>>,
    /// A digest of the address list that this process has. Heartbeats include it, so that the MDS
    /// sends the list only when it has changed.
    digest: Mutex<u64>,
}

impl AddressBook for PeerAddresses {
    fn addr(&self, process: u32) -> Option<SocketAddr> {
        self.by_id.read().get(&process).copied()
    }
}

impl PeerAddresses {
    pub(crate) fn digest(&self) -> u64 {
        *self.digest.lock()
    }

    pub(crate) fn replace(&self, peers: &[mds::Peer], digest: u64) {
        *self.digest.lock() = digest;
        self.restore(peers.iter().filter_map(|p| Some((p.chunkserver, p.addr.parse().ok()?))));
    }

    /// All addresses, sorted.
    pub(crate) fn all(&self) -> Vec<(u32, SocketAddr)> {
        let mut all: Vec<_> = self.by_id.read().iter().map(|(k, v)| (*k, *v)).collect();
        all.sort_unstable();
        all
    }

    pub(crate) fn restore(&self, peers: impl IntoIterator<Item = (u32, SocketAddr)>) {
        *self.by_id.write() = peers.into_iter().collect();
    }
}

pub(crate) fn save_peers(meta: &dyn MetaStore, peers: &[(u32, SocketAddr)]) {
    let mut batch = Batch::new();
    let bytes = postcard::to_stdvec(peers).expect("addresses always encode");
    batch.put(TABLE_PEERS, PEERS_KEY, &bytes);
    if let Err(error) = meta.write(batch, Durability::Deferred) {
        tracing::warn!(error = &error as &dyn std::error::Error, "save the address book");
    }
}

/// Loads the saved address book. Empty if missing or unreadable, since the MDS resends it anyway.
pub(crate) fn load_peers(meta: &dyn MetaStore) -> Vec<(u32, SocketAddr)> {
    let row = meta.get(TABLE_PEERS, PEERS_KEY).ok().flatten();
    row.and_then(|bytes| postcard::from_bytes(&bytes).ok()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use ogee_disk::MemStore;

    #[test]
    fn the_address_book_survives() {
        let meta = MemStore::new();
        assert_eq!(load_peers(&meta), vec![]);
        let peers = vec![(1, "127.0.0.1:7100".parse().expect("an address"))];
        save_peers(&meta, &peers);
        assert_eq!(load_peers(&meta), peers);
    }

    #[test]
    fn the_address_book_keeps_valid_addresses_from_the_mds() {
        let addresses = PeerAddresses::default();
        let good = mds::Peer { chunkserver: 2, addr: "127.0.0.1:7".to_owned() };
        let bad = mds::Peer { chunkserver: 3, addr: "nonsense".to_owned() };
        addresses.replace(&[good, bad], 1);
        assert_eq!(addresses.addr(2), "127.0.0.1:7".parse().ok());
        assert_eq!(addresses.addr(3), None);
    }
}
