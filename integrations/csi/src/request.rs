//! Checks and translates the arguments of calls. No IO.

use crate::call::Result;
use crate::file_system::FileSystem;
use crate::wire::{Capability, Mode, Range};
use ogee_common::limits::VOLUME_BYTES_MAX;
use ogee_common::name::check_name;
use ogee_common::owner::DiskId;
use ogee_sdk::{Labels, Limits, RateLimit};
use sha2::{Digest, Sha256};
use std::collections::BTreeMap;
use tonic::Status;

/// Sizes are multiples of this, which suits both sector sizes.
const SIZE_STEP: u64 = 4096;
const HASHED: &str = "sha256-";

pub(crate) fn required<'a>(what: &str, text: &'a str) -> Result<&'a str> {
    if text.is_empty() {
        return Err(Status::invalid_argument(format!("the {what} is missing")));
    }
    Ok(text)
}

/// Parses a volume handle. Handles are disk ids and not paths, because a path may pass to another
/// volume.
pub(crate) fn volume_id(text: &str) -> Result<Option<DiskId>> {
    Ok(required("volume id", text)?.parse().ok().filter(|disk: &DiskId| disk.snapshot.is_none()))
}

pub(crate) fn snapshot_id(text: &str) -> Result<Option<DiskId>> {
    Ok(required("snapshot id", text)?.parse().ok().filter(|disk: &DiskId| disk.snapshot.is_some()))
}

/// Converts a CSI name, which may be any text, into a valid Ogee name. Different names stay
/// different.
pub(crate) fn name(text: &str) -> Result<String> {
    if check_name(required("name", text)?).is_ok() && !text.starts_with(HASHED) {
        return Ok(text.to_owned());
    }
    Ok(format!("{HASHED}{}", hex::encode(Sha256::digest(text))))
}

pub(crate) fn signed(number: u64) -> i64 {
    number.try_into().unwrap_or(i64::MAX)
}

pub(crate) fn page_limit(limit: i32) -> Result<usize> {
    match limit {
        0 => Ok(usize::MAX),
        _ => limit.try_into().map_err(|_| Status::invalid_argument("max_entries is negative")),
    }
}

/// The label that the parameter `liveMigration` becomes. An operator may set it too.
const MIGRATION_LABEL: &str = "csi/liveMigration";
/// The label that says how the volume's hosts share it. The controller changes it only while the
/// volume has no hosts.
pub(crate) const SHARING_LABEL: &str = "csi-sharing";

/// Which nodes may have a volume at one time.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Sharing {
    OneWriter,
    Readers,
    /// Two nodes: the source and the destination of a virtual machine's live migration.
    Migration,
}

impl Sharing {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::OneWriter => "ReadWriteOnce",
            Self::Readers => "ReadOnlyMany",
            Self::Migration => "ReadWriteMany",
        }
    }

    /// How the volume with these labels was last published.
    pub(crate) fn of(labels: &Labels) -> Self {
        let is_named = |one: &Self| labels.get(SHARING_LABEL).is_some_and(|it| it == one.name());
        [Self::Readers, Self::Migration].into_iter().find(is_named).unwrap_or(Self::OneWriter)
    }

    pub(crate) fn nodes_max(self) -> usize {
        match self {
            Self::OneWriter => 1,
            Self::Migration => 2,
            Self::Readers => usize::MAX,
        }
    }
}

/// How a workload uses a volume.
pub(crate) enum AccessType {
    Block { sharing: Sharing },
    Mount { sharing: Sharing, file_system: Option<FileSystem>, flags: Vec<String> },
}

impl AccessType {
    pub(crate) fn of(capability: Option<&Capability>) -> Result<Self> {
        let Some(Capability { block, mount, mode: Some(mode) }) = capability else {
            return Err(Status::invalid_argument("the volume capability or its mode is missing"));
        };
        let sharing = match Mode::try_from(mode.code) {
            Ok(Mode::SingleNodeWriter) => Sharing::OneWriter,
            Ok(Mode::MultiNodeReaderOnly) => Sharing::Readers,
            Ok(Mode::MultiNodeMultiWriter) if block.is_some() => Sharing::Migration,
            _ => {
                return Err(Status::invalid_argument(
                    "use ReadWriteOnce (single-node-writer) or ReadOnlyMany; ReadWriteMany is \
                     only for the block volume of a virtual machine that migrates",
                ));
            }
        };
        match (block, mount) {
            (Some(_), None) => Ok(Self::Block { sharing }),
            (None, Some(mount)) => Ok(Self::Mount {
                sharing,
                file_system: FileSystem::named(&mount.fs_type)?,
                flags: mount.flags.clone(),
            }),
            _ => Err(Status::invalid_argument("the capability must be either block or mount")),
        }
    }

    /// Parses all capabilities, and checks that a volume with these labels allows them.
    pub(crate) fn of_all(capabilities: &[Capability], labels: &Labels) -> Result<Vec<Self>> {
        capabilities.iter().map(|one| Self::of(Some(one))?.allowed_by(labels)).collect()
    }

    pub(crate) fn allowed_by(self, labels: &Labels) -> Result<Self> {
        let has_opted_in = labels.get(MIGRATION_LABEL).is_some_and(|value| value == "true");
        if self.sharing() == Sharing::Migration && !has_opted_in {
            return Err(Status::invalid_argument(format!(
                "a second writer would break the first, so use ReadWriteOnce; only for a virtual \
                 machine that migrates, set liveMigration: \"true\" in the storage class, or for \
                 an existing volume: ogee volume label VOLUME {MIGRATION_LABEL}=true"
            )));
        }
        Ok(self)
    }

    pub(crate) fn sharing(&self) -> Sharing {
        let (Self::Block { sharing } | Self::Mount { sharing, .. }) = self;
        *sharing
    }

    pub(crate) fn is_reader(&self) -> bool {
        self.sharing() == Sharing::Readers
    }

    pub(crate) fn bytes_min(&self) -> u64 {
        match self {
            Self::Block { .. } => SIZE_STEP,
            Self::Mount { file_system, .. } => file_system.unwrap_or_default().bytes_min(),
        }
    }
}

/// The sizes that the caller accepts, in bytes.
#[derive(Clone, Copy)]
pub(crate) struct SizeRange {
    pub(crate) min: u64,
    pub(crate) max: u64,
}

impl SizeRange {
    pub(crate) fn of(range: Option<Range>) -> Result<Self> {
        let Range { min, max } = range.unwrap_or_default();
        match (u64::try_from(min), u64::try_from(max)) {
            (Ok(min), Ok(0)) => Ok(Self { min, max: VOLUME_BYTES_MAX }),
            (Ok(min), Ok(max)) => Ok(Self { min, max: max.min(VOLUME_BYTES_MAX) }),
            _ => Err(Status::invalid_argument("a size is negative")),
        }
    }

    /// The smallest size in the range that is at least `floor`.
    pub(crate) fn at_least(self, floor: u64) -> Result<u64> {
        let size = if floor >= self.min { floor } else { self.min.next_multiple_of(SIZE_STEP) };
        if size > self.max {
            let text = format!("the volume needs {size} bytes, but the limit is {}", self.max);
            return Err(Status::out_of_range(text));
        }
        Ok(size)
    }

    /// The size of an empty volume. Without a lower bound it is 1 GiB, if that is in the range.
    pub(crate) fn for_empty(self, floor: u64) -> Result<u64> {
        let default = self.max.min(1 << 30) / SIZE_STEP * SIZE_STEP;
        self.at_least(if self.min == 0 { floor.max(default) } else { floor })
    }
}

/// The parameters of a storage class.
#[derive(Default)]
pub(crate) struct Parameters {
    pub(crate) pool: Option<String>,
    /// The name of the wrapping key.
    pub(crate) key: Option<String>,
    pub(crate) limits: Limits,
    /// All parameters, as labels for the volume. They show whose volume it is, and let a repeated
    /// create call be recognised.
    pub(crate) labels: Labels,
}

impl Parameters {
    pub(crate) fn of(given: &BTreeMap<String, String>) -> Result<Self> {
        let mut all = Self::default();
        for (key, value) in given {
            let invalid = |why| Status::invalid_argument(format!("the parameter {key:?} {why}"));
            let limit = || match value.parse() {
                Ok(rate) => Ok(Some(RateLimit { rate, burst: 0, burst_seconds: 0 })),
                Err(_) => Err(invalid("must be a whole number")),
            };
            let of_kubernetes = key.strip_prefix("csi.storage.k8s.io/");
            match key.as_str() {
                "pool" => all.pool = Some(value.clone()),
                "encryptionKey" => all.key = Some(value.clone()),
                "iops" => all.limits.iops = limit()?,
                "bytesPerSecond" => all.limits.bytes = limit()?,
                "liveMigration" => {
                    value.parse::<bool>().map_err(|_| invalid("must be true or false"))?;
                }
                _ if of_kubernetes.is_some() => {}
                _ => {
                    return Err(invalid(
                        "is unknown; there are pool, iops, bytesPerSecond, encryptionKey and \
                         liveMigration",
                    ));
                }
            }
            all.labels.insert(format!("csi/{}", of_kubernetes.unwrap_or(key)), value.clone());
        }
        Ok(all)
    }
}
