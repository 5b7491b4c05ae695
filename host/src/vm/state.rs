//! The content of a VM's state volume: its definition, UEFI variables and TPM state.
//!
//! The volume has two slots of 1 MiB that are written alternately, so that an interrupted write
//! leaves the previous state. A slot looks like this, with little-endian numbers:
//!
//! ```text
//!  0   8  "OGEEVM01"
//!  8  32  SHA-256 of everything from byte 40 to the end of the payload
//! 40   8  sequence number; the valid slot with the higher one is current
//! 48   8  a random id of this write
//! 56  24  where it was written: the cluster, the volume's number and its lineage
//! 80   8  length of the payload
//! 88      the payload: a `VmState` in postcard's encoding, compressed with zstd
//! ```
//!
//! Every host to which the volume is assigned can write it, so its content is untrusted input.

use bytes::Bytes;
use ogee_client::{BlockDevice, IoError, Volume};
use ogee_common::rng;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use std::fmt;

const SLOT_BYTES: u32 = 1 << 20;
/// The size of a state volume.
pub const STATE_VOLUME_BYTES: u64 = 2 * SLOT_BYTES as u64;
/// The largest file in a state. The UEFI variables of an arm64 guest are padded to 64 MiB.
pub const STATE_FILE_BYTES_MAX: usize = 65 << 20;
const MAGIC: &[u8; 8] = b"OGEEVM01";
const CHECKED_FROM: usize = 40;
const HEADER_BYTES: usize = 88;
const WRITE_ALIGNMENT: usize = 4096;

/// What a VM consists of besides its disks.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VmState {
    /// libvirt's XML of the persistent domain, including console passwords.
    pub definition: String,
    /// A random id that changes whenever the definition does.
    pub definition_id: u64,
    /// The file with the UEFI variables.
    pub nvram: Option<Vec<u8>>,
    /// The file with swtpm's permanent state.
    pub tpm: Option<Vec<u8>>,
    /// The major and minor version of the swtpm that wrote `tpm`. Older ones may not read it.
    pub swtpm_version: (u32, u32),
}

/// Hides the secrets.
impl fmt::Debug for VmState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("VmState").finish_non_exhaustive()
    }
}

/// Identifies one write to one state volume. A rollback or a restore yields another version, even
/// if it brings back the same bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct StateVersion {
    id: u64,
    place: [u64; 3],
}

/// The current slot of a state volume.
#[derive(Debug, Clone)]
pub struct StoredState {
    /// Its content.
    pub state: VmState,
    /// Its identity.
    pub version: StateVersion,
    /// Whether the state was restored from a snapshot, a backup or a mirror since it was written.
    /// The VM's disks have then probably been rolled back too.
    pub is_rewound: bool,
    sequence: u64,
}

/// A state volume could not be read or written.
#[derive(Debug, thiserror::Error)]
pub enum StateError {
    /// The IO failed.
    #[error(transparent)]
    Io(#[from] IoError),
    /// The volume is not blank, but neither slot is valid.
    #[error("it does not contain the state of a VM, or a newer version of Ogee has written it")]
    Unreadable,
    /// The state does not fit into a slot.
    #[error("the definition, UEFI variables and TPM state exceed 1 MiB even when compressed")]
    TooLarge,
}

fn place_of(volume: &Volume) -> [u64; 3] {
    let info = volume.attach_info();
    [info.native.cluster, info.volume.0, info.lineage]
}

/// Reads the current state from a volume or snapshot. Returns `None` if none has been stored.
pub async fn read_state(volume: &Volume) -> Result<Option<StoredState>, StateError> {
    let first = volume.read(0, SLOT_BYTES).await?.to_vec();
    let second = volume.read(SLOT_BYTES.into(), SLOT_BYTES).await?.to_vec();
    current(&first, &second, place_of(volume))
}

/// Stores a state, and returns its version. `replaces` must be what [`read_state`] has returned
/// since `volume` was opened for writing.
pub async fn write_state(
    volume: &Volume,
    replaces: Option<&StoredState>,
    state: &VmState,
) -> Result<StateVersion, StateError> {
    let sequence = replaces.map_or(0, |old| old.sequence.wrapping_add(1));
    let version = StateVersion { id: rng::nonzero_u64(), place: place_of(volume) };
    let slot = encode(state, sequence, version)?;
    volume.write(sequence % 2 * u64::from(SLOT_BYTES), Bytes::from(slot)).await?;
    Ok(version)
}

fn current(
    first: &[u8],
    second: &[u8],
    place: [u64; 3],
) -> Result<Option<StoredState>, StateError> {
    let valid = [first, second].into_iter().filter_map(|slot| decode(slot, place));
    match valid.max_by_key(|stored| stored.sequence) {
        Some(stored) => Ok(Some(stored)),
        // Treat the volume as blank if only its very first write, which goes to the first slot, may
        // have been interrupted.
        None if second.iter().all(|byte| *byte == 0)
            && (first.starts_with(MAGIC) || first.starts_with(&[0; HEADER_BYTES])) =>
        {
            Ok(None)
        }
        None => Err(StateError::Unreadable),
    }
}

fn encode(state: &VmState, sequence: u64, version: StateVersion) -> Result<Vec<u8>, StateError> {
    let plain = postcard::to_stdvec(state).map_err(|_| StateError::TooLarge)?;
    let payload = zstd::bulk::compress(&plain, 3).map_err(|_| StateError::TooLarge)?;
    if plain.len() > 2 * STATE_FILE_BYTES_MAX || HEADER_BYTES + payload.len() > SLOT_BYTES as usize
    {
        return Err(StateError::TooLarge);
    }
    let [cluster, volume, lineage] = version.place;
    let numbers = [sequence, version.id, cluster, volume, lineage, payload.len() as u64];
    let checked = [numbers.map(u64::to_le_bytes).as_flattened(), &payload].concat();
    let mut slot = [&MAGIC[..], &Sha256::digest(&checked), &checked].concat();
    slot.resize(slot.len().next_multiple_of(WRITE_ALIGNMENT), 0);
    Ok(slot)
}

fn decode(slot: &[u8], place: [u64; 3]) -> Option<StoredState> {
    let digest = slot.strip_prefix(MAGIC)?.get(..CHECKED_FROM - MAGIC.len())?;
    let (numbers, _) = slot.get(CHECKED_FROM..HEADER_BYTES)?.as_chunks::<8>();
    let [sequence, id, cluster, volume, lineage, length] =
        std::array::from_fn(|at| u64::from_le_bytes(numbers[at]));
    let end = HEADER_BYTES.checked_add(usize::try_from(length).ok()?)?;
    if Sha256::digest(slot.get(CHECKED_FROM..end)?)[..] != *digest {
        return None;
    }
    let plain = zstd::bulk::decompress(&slot[HEADER_BYTES..end], 2 * STATE_FILE_BYTES_MAX).ok()?;
    Some(StoredState {
        state: postcard::from_bytes(&plain).ok()?,
        version: StateVersion { id, place },
        is_rewound: [cluster, volume, lineage] != place,
        sequence,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const PLACE: [u64; 3] = [1, 2, 3];
    const BLANK: [u8; 4096] = [0; 4096];

    fn slot(definition: &str, sequence: u64) -> Vec<u8> {
        let nvram = Some(vec![0xff; 540_672]);
        let state = VmState { definition: definition.into(), nvram, ..VmState::default() };
        encode(&state, sequence, StateVersion { id: sequence + 7, place: PLACE }).unwrap()
    }

    fn definition(first: &[u8], second: &[u8]) -> Option<String> {
        current(first, second, PLACE).unwrap().map(|stored| stored.state.definition)
    }

    #[test]
    fn an_interrupted_write_leaves_the_previous_state() {
        let (old, new) = (slot("old", 1), slot("new", 2));
        assert_eq!(definition(&new, &old).as_deref(), Some("new"));
        for damaged in (0..HEADER_BYTES + 20).step_by(3) {
            let mut torn = new.clone();
            torn[damaged] ^= 0x80;
            assert_eq!(definition(&torn, &old).as_deref(), Some("old"), "byte {damaged}");
        }
        assert_eq!(definition(&new[..HEADER_BYTES], &BLANK), None);
        assert_eq!(definition(&BLANK, &BLANK), None);
    }

    #[test]
    fn other_content_is_not_taken_for_a_blank_volume() {
        assert!(current(&[1; 4096], &BLANK, PLACE).is_err());
        assert!(current(&BLANK, &[1; 4096], PLACE).is_err());
    }

    #[test]
    fn the_same_bytes_are_another_version_after_a_rollback() {
        let read = |place| current(&slot("a", 0), &BLANK, place).unwrap().unwrap();
        let (before, after) = (read(PLACE), read([1, 2, 4]));
        assert!(!before.is_rewound && after.is_rewound);
        assert_ne!(before.version, after.version);
    }

    #[test]
    fn the_encoding_of_a_state_is_pinned() {
        let state = VmState {
            definition: "d".into(),
            definition_id: 300,
            nvram: Some(vec![1]),
            tpm: None,
            swtpm_version: (0, 7),
        };
        assert_eq!(hex::encode(postcard::to_stdvec(&state).unwrap()), "0164ac02010101000007");
    }
}
