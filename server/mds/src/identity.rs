//! The `identity` file, which names the owner of a data directory. It is written first.
//!
//! ```text
//! offset size field
//! 0      8    magic "OGEEMDS=" (its last byte is '0' plus the version)
//! 8      4    node number, u32 little-endian; 0: not a member yet
//! 12     4    `node` of the configuration that it was made with, u32 little-endian
//! 16     16   instance, random
//! 32     2    bytes of the cluster's name, u16 little-endian
//! 34     n    name, UTF-8
//! 34+n   4    CRC32C of everything before
//! ```
//! The version stands for the format of the whole data directory.
//!
//! Invariants: only the node and cluster that created a directory use it. A node is identified by
//! its number *and* its instance. A wiped directory gets a new instance, so peers cannot mistake it
//! for the old node, whose votes and log it has lost. The number is written last, once the roster,
//! the log and the metadata store exist. So a member that lacks one of them has lost it.

use crate::config::MdsConfig;
use crate::error::{MdsError, MdsErrorStage};
use ogee_common::checksum::crc32c;
use ogee_common::rng;
use ogee_disk::DataDir;

const NAME: &str = "identity";
const MAGIC: &[u8; 7] = b"OGEEMDS";
/// The format version of the data directory. The file stores it as the byte `b'0' + FORMAT`.
pub(crate) const FORMAT: u8 = 13;
/// Maximum file size: enough for the fields and a 255-byte name.
const BYTES_MAX: u64 = 512;

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
enum IdentityError {
    #[error("the identity file is damaged")]
    Damaged,
    #[error("the identity file has format {0}")]
    Format(u8),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Identity {
    /// Number of the node; 0: not a member yet.
    pub(crate) node: u32,
    /// `node` of the configuration at its first start.
    pub(crate) configured: u32,
    /// Random, and never all zeros.
    pub(crate) instance: [u8; 16],
    pub(crate) cluster: String,
}

impl Identity {
    fn encode(&self) -> Vec<u8> {
        let len = u16::try_from(self.cluster.len()).expect("a name has at most 255 bytes");
        let mut bytes = MAGIC.to_vec();
        bytes.push(b'0' + FORMAT);
        bytes.extend_from_slice(&self.node.to_le_bytes());
        bytes.extend_from_slice(&self.configured.to_le_bytes());
        bytes.extend_from_slice(&self.instance);
        bytes.extend_from_slice(&len.to_le_bytes());
        bytes.extend_from_slice(self.cluster.as_bytes());
        let crc = crc32c(&bytes);
        bytes.extend_from_slice(&crc.to_le_bytes());
        bytes
    }

    fn decode(bytes: &[u8]) -> Result<Self, IdentityError> {
        let (body, crc) = bytes.split_last_chunk().ok_or(IdentityError::Damaged)?;
        if u32::from_le_bytes(*crc) != crc32c(body) {
            return Err(IdentityError::Damaged);
        }
        let Some([digit @ b'0'..=u8::MAX, rest @ ..]) = body.strip_prefix(MAGIC) else {
            return Err(IdentityError::Damaged);
        };
        if digit - b'0' != FORMAT {
            return Err(IdentityError::Format(digit - b'0'));
        }
        let (node, rest) = rest.split_first_chunk().ok_or(IdentityError::Damaged)?;
        let node = u32::from_le_bytes(*node);
        let (configured, rest) = rest.split_first_chunk().ok_or(IdentityError::Damaged)?;
        let configured = u32::from_le_bytes(*configured);
        let (&instance, rest) = rest.split_first_chunk().ok_or(IdentityError::Damaged)?;
        let (len, name) = rest.split_first_chunk().ok_or(IdentityError::Damaged)?;
        if usize::from(u16::from_le_bytes(*len)) != name.len() {
            return Err(IdentityError::Damaged);
        }
        let cluster = str::from_utf8(name).map_err(|_| IdentityError::Damaged)?.to_owned();
        Ok(Self { node, configured, instance, cluster })
    }

    /// Whether `config` belongs to this node. A node that joined is assigned a new number, and the
    /// operator may update the configuration to match.
    fn fits(&self, config: &MdsConfig) -> bool {
        self.cluster == config.cluster && [0, self.configured, self.node].contains(&config.node)
    }

    /// Durably records the node's number. Blocks for two flushes.
    pub(crate) fn become_member(mut self, dir: &DataDir, node: u32) -> Result<Self, MdsError> {
        self.node = node;
        dir.write_small(NAME, &self.encode()).map_err(MdsError::at(MdsErrorStage::Identity))?;
        Ok(self)
    }
}

/// A new id for a cluster, a data directory or a lead. Never all zeros.
pub(crate) fn random_id() -> [u8; 16] {
    let high = rng::nonzero_u64();
    let low = rng::nonzero_u64();
    ((u128::from(high) << 64) | u128::from(low)).to_be_bytes()
}

/// Checks that a directory belongs to the configured node. Blocks for two flushes if it is new.
///
/// # Errors
/// `NoIdentity` for a new directory without `bootstrap`, `OtherIdentity`, `Format`; `Failed` when
/// it cannot be read or written.
pub(crate) fn claim(dir: &DataDir, config: &MdsConfig) -> Result<Identity, MdsError> {
    let bytes = dir.read_small(NAME, BYTES_MAX).map_err(MdsError::at(MdsErrorStage::Identity))?;
    match bytes {
        Some(bytes) => {
            let found = Identity::decode(&bytes).map_err(|error| match error {
                IdentityError::Format(found) => {
                    MdsError::Format { dir: config.data_dir.clone(), found, known: FORMAT }
                }
                IdentityError::Damaged => MdsError::damaged(&config.data_dir, error.to_string()),
            })?;
            if found.fits(config) {
                return Ok(found);
            }
            if found.node == 0 && found.cluster == config.cluster {
                // Not a member yet, so the operator may still change the configured number.
                return Identity { configured: config.node, ..found }.become_member(dir, 0);
            }
            let node = if found.node == 0 { found.configured } else { found.node };
            Err(MdsError::OtherIdentity { dir: dir.path(""), node, cluster: found.cluster })
        }
        None if ["roster", "meta", "wal"].iter().any(|part| dir.holds(part)) => {
            Err(MdsError::damaged(&config.data_dir, "the file `identity` is missing"))
        }
        None if !config.bootstrap => Err(MdsError::NoIdentity(dir.path(""))),
        None => {
            let instance = random_id();
            let configured = config.node;
            let cluster = config.cluster.clone();
            Identity { node: 0, configured, instance, cluster }.become_member(dir, 0)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn identities_round_trip_and_damage_is_found(node: u32, configured: u32, instance: [u8; 16], cluster in "[a-z0-9.-]{1,255}", at: usize, flip in 1u8..) {
            let identity = Identity { node, configured, instance, cluster };
            let mut bytes = identity.encode();
            prop_assert!(bytes.len() as u64 <= BYTES_MAX);
            prop_assert_eq!(Identity::decode(&bytes), Ok(identity));
            let at = at % bytes.len();
            bytes[at] ^= flip;
            prop_assert_eq!(Identity::decode(&bytes), Err(IdentityError::Damaged));
            prop_assert_eq!(Identity::decode(&bytes[..at]), Err(IdentityError::Damaged));
        }
    }

    #[test]
    fn the_format_is_fixed() {
        let identity =
            Identity { node: 3, configured: 1, instance: [7; 16], cluster: "dev".into() };
        let bytes = identity.encode();
        assert_eq!(bytes[..37], *b"OGEEMDS=\x03\0\0\0\x01\0\0\0\x07\x07\x07\x07\x07\x07\x07\x07\x07\x07\x07\x07\x07\x07\x07\x07\x03\0dev");
        assert_eq!(bytes.len(), 41);
    }

    #[test]
    fn a_directory_keeps_its_node() {
        let temp = tempfile::tempdir().expect("temp dir");
        let dir = DataDir::open(temp.path()).expect("open");
        let config = |node, bootstrap| MdsConfig {
            rebuild_after_seconds: 600,
            takeover_seconds: 60,
            trash_hours: 0,
            copysets_per_chunkserver_max: 50,
            tls: None,
            node,
            cluster: "dev".into(),
            data_dir: temp.path().to_owned(),
            listen: "127.0.0.1:1".parse().expect("address"),
            bootstrap,
            nodes_file: None,
            metrics: None,
            peers: vec![],
        };
        assert!(matches!(claim(&dir, &config(1, false)), Err(MdsError::NoIdentity(_))));
        claim(&dir, &config(1, true)).expect("a new node");
        claim(&dir, &config(1, false)).expect("the same node");
        assert_eq!(claim(&dir, &config(2, true)).expect("a slip that was put right").configured, 2);
        let new = claim(&dir, &config(1, false)).expect("the same node");
        assert_ne!(new.instance, [0; 16]);
        let joined = new.become_member(&dir, 4).expect("joined with a number of its own");
        for number in [0, 1, 4] {
            assert_eq!(claim(&dir, &config(number, false)).expect("the same node"), joined);
        }
        assert!(matches!(
            claim(&dir, &config(2, true)),
            Err(MdsError::OtherIdentity { node: 4, .. })
        ));
        dir.write_small(NAME, b"OGEEMDS<").expect("write");
        assert!(matches!(claim(&dir, &config(1, true)), Err(MdsError::Damaged { .. })));
        dir.unlink(NAME).expect("unlink");
        dir.create_dir("wal").expect("a log");
        assert!(matches!(claim(&dir, &config(1, true)), Err(MdsError::Damaged { .. })));
    }
}
