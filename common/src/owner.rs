//! Who owns a volume, and how that owner refers to it. See `docs/internals/ownership.md`.

use crate::id::{VolumeId, VolumeSnapshotId};
use crate::name::{VolumePath, VolumeRef, id_text, parse_id};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;

/// What kind of thing owns a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum OwnerKind {
    /// A virtual machine.
    Vm,
    /// A claim of a container orchestrator.
    Claim,
    /// A block device of one host. It owns the volume only while it has it attached.
    Mapping,
}

/// The owner of a volume. Both texts have 1 to 255 bytes, and no control characters.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Owner {
    /// What it is.
    pub kind: OwnerKind,
    /// What identifies it for life, such as a domain's UUID in lower case.
    pub id: String,
    /// What people call it. It may change.
    pub name: String,
}

impl Owner {
    /// Whether both are the same owner. Their names may differ.
    pub fn is(&self, other: &Self) -> bool {
        (self.kind, &self.id) == (other.kind, &other.id)
    }

    /// Whether this owner keeps the volume while the volume is detached.
    pub fn is_lasting(&self) -> bool {
        self.kind != OwnerKind::Mapping
    }
}

impl fmt::Display for Owner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { kind, id, name } = self;
        match kind {
            OwnerKind::Vm => write!(f, "VM {name}")?,
            OwnerKind::Claim => write!(f, "claim {name}")?,
            OwnerKind::Mapping => return write!(f, "the mapping on {name}"),
        }
        if id == name { Ok(()) } else { write!(f, " ({id})") }
    }
}

/// The first eight bytes of a cluster's identity, as a number that prints like them.
pub const fn cluster_prefix(identity: [u8; 16]) -> u64 {
    let [a, b, c, d, e, f, g, h, ..] = identity;
    u64::from_be_bytes([a, b, c, d, e, f, g, h])
}

/// The permanent id of a volume or snapshot, which a rename does not change: `3f9a1c2e77b04d15-12`
/// or `3f9a1c2e77b04d15-12@7`. Each id has exactly one text form, which is also how it is
/// serialized.
///
/// A *native* id consists of the prefix of the volume's own cluster and its number there. A
/// restored volume may *adopt* the id that it had in another cluster, so only the MDS can say which
/// local volume an id refers to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct DiskId {
    /// See [`cluster_prefix`].
    pub cluster: u64,
    /// The volume.
    pub volume: VolumeId,
    /// `None`: the live volume.
    pub snapshot: Option<VolumeSnapshotId>,
}

impl DiskId {
    /// The text that can be used in place of the volume's path: `disk:3f9a1c2e77b04d15-12`. For a
    /// snapshot, `@id:7` follows, and only opening a disk accepts that form.
    pub fn selector(self) -> VolumeRef {
        let path = VolumePath::parse(&format!("disk:{}", Self { snapshot: None, ..self }));
        // Parsing fails only for the invalid volume number 0. Fall back to `id:0` then.
        VolumeRef { path: path.unwrap_or_else(|_| self.numbers().path), ..self.numbers() }
    }

    /// The inverse of [`Self::selector`].
    pub fn from_selector(name: &VolumeRef) -> Option<Self> {
        let snapshot = match &name.snapshot {
            Some(text) => Some(VolumeSnapshotId(parse_id(text)?)),
            None => None,
        };
        Some(Self { snapshot, ..Self::from_path(name.path.as_str())? })
    }

    /// The volume in `disk:3f9a1c2e77b04d15-12`, or `None` if the text has another form.
    pub fn from_path(text: &str) -> Option<Self> {
        text.strip_prefix("disk:")?.parse().ok().filter(|disk: &Self| disk.snapshot.is_none())
    }

    /// The serial number that guests see: 20 hexadecimal digits, the most that virtio-blk allows.
    ///
    /// udev names `/dev/disk/by-id` links after it, so it must differ between any two disks of a
    /// guest. It is the cluster's id times 65,536 plus the volume's number, which is unique within
    /// a cluster. Cluster ids are random, so the ranges of two clusters practically never meet. A
    /// snapshot has its own number, counted from the opposite half of the ids.
    pub fn serial(self) -> String {
        let (start, number) = match self.snapshot {
            None => (self.cluster, self.volume.0),
            Some(snapshot) => (self.cluster ^ (1 << 63), snapshot.0),
        };
        format!("{:020x}", ((u128::from(start) << 16) + u128::from(number)) % (1 << 80))
    }

    /// The id's numbers as a reference: `id:12` or `id:12@id:7`. That refers to the same disk only
    /// if the id is native to this cluster.
    pub fn numbers(self) -> VolumeRef {
        let path = VolumePath::parse(&id_text(self.volume.0)).expect("an id is a path");
        VolumeRef { path, snapshot: self.snapshot.map(|snapshot| id_text(snapshot.0)) }
    }
}

/// What a volume or snapshot was restored from.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Origin {
    /// The native id of what was backed up.
    pub disk: DiskId,
    /// The backup's id; 0 if the volume came by mirroring.
    pub backup: u64,
    /// The disks that `disk` was itself restored from, newest first; at most [`Self::EARLIER_MAX`].
    pub earlier: Vec<DiskId>,
    /// The id by which its users knew the backed-up disk: `disk`, or the id that it had adopted.
    pub known_as: DiskId,
}

impl Origin {
    /// How many earlier restores an origin remembers.
    pub const EARLIER_MAX: usize = 8;

    /// All ids that the disk has had, newest first.
    pub fn disks(&self) -> Vec<DiskId> {
        let mut all = [&[self.disk], &self.earlier[..]].concat();
        if !all.contains(&self.known_as) {
            all.push(self.known_as);
        }
        all
    }
}

/// A text is not a [`DiskId`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("expected a disk id, such as 3f9a1c2e77b04d15-12")]
pub struct DiskIdError;

impl FromStr for DiskId {
    type Err = DiskIdError;

    fn from_str(text: &str) -> Result<Self, DiskIdError> {
        let id = |text: &str| text.parse().ok().filter(|id| *id != 0).ok_or(DiskIdError);
        let (cluster, rest) = text.split_once('-').ok_or(DiskIdError)?;
        let (volume, snapshot) = match rest.split_once('@') {
            Some((volume, snapshot)) => (volume, Some(VolumeSnapshotId(id(snapshot)?))),
            None => (rest, None),
        };
        let cluster = u64::from_str_radix(cluster, 16).map_err(|_| DiskIdError)?;
        let disk = Self { cluster, volume: VolumeId(id(volume)?), snapshot };
        if disk.to_string() == text { Ok(disk) } else { Err(DiskIdError) }
    }
}

impl fmt::Display for DiskId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}-{}", self.cluster, self.volume.0)?;
        self.snapshot.map_or(Ok(()), |snapshot| write!(f, "@{}", snapshot.0))
    }
}

impl From<DiskId> for String {
    fn from(disk: DiskId) -> Self {
        disk.to_string()
    }
}

impl TryFrom<String> for DiskId {
    type Error = DiskIdError;

    fn try_from(text: String) -> Result<Self, DiskIdError> {
        text.parse()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disks_of_two_clusters_and_their_snapshots_have_different_serials() {
        let serial = |text: &str| text.parse::<DiskId>().unwrap().serial();
        assert_eq!(serial("3f9a1c2e77b04d15-12"), "3f9a1c2e77b04d15000c");
        assert_eq!(serial("3f9a1c2e77b04d15-65548"), "3f9a1c2e77b04d16000c");
        assert_eq!(serial("3f9a1c2e77b04d15-12@12"), "bf9a1c2e77b04d15000c");
        assert_eq!(serial("0d41c07a5be2f968-12"), "0d41c07a5be2f968000c");
        assert_eq!(serial("ffffffffffffffff-65537"), "00000000000000000001");
    }

    #[test]
    fn a_disk_has_exactly_one_text() {
        let disk: DiskId = "00000000000000ab-12@7".parse().unwrap();
        assert_eq!((disk.cluster, disk.numbers().to_string()), (0xab, "id:12@id:7".to_owned()));
        assert_eq!(disk.selector().to_string(), "disk:00000000000000ab-12@id:7");
        assert_eq!(DiskId::from_selector(&disk.selector()), Some(disk));
        assert_eq!("00000000000000ab-12".parse(), Ok(DiskId { snapshot: None, ..disk }));
        for end in ["b-12", "AB-12", "ab-012", "ab-+12", "ab-0", "ab-12@", "ab-12@s", "ab"] {
            assert_eq!(format!("00000000000000{end}").parse::<DiskId>(), Err(DiskIdError), "{end}");
        }
    }
}
