//! What the user must know about the restore of a site, one line each.

use crate::index::BackupId;
use ogee_common::size::ByteLen;
use serde::Serialize;

/// Something that is not restored in its latest state. Times are milliseconds since 1970.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, thiserror::Error)]
#[serde(tag = "kind", rename_all = "kebab-case")]
#[expect(missing_docs, reason = "the messages explain the variants and their fields")]
pub enum SiteNote {
    #[error("{path} does not come back: all its backups are damaged")]
    AllDamaged { path: String },
    #[error("{path} does not come back: its backups have been removed")]
    AllGone { path: String },
    #[error("{path} does not come back: it has no backup in this repository")]
    NoBackup { path: String },
    #[error("{path} was restored before and then deleted; to get it back, add: --again {path}")]
    DeletedSince { path: String },
    #[error(
        "there is no site record: deleted volumes come back too, names are those of the last \
         backups, and there are no policies"
    )]
    NoRecord,
    #[error("the newest site record is damaged; after an attack, use --as-of")]
    RecordDamaged,
    #[error(
        "{path} is as of {}, because a newer backup has been removed; after an attack, use --as-of",
        date(*.unix_ms)
    )]
    NewestGone { path: String, unix_ms: u64 },
    #[error(
        "{path} stays as it is, but was restored from a later backup than --as-of allows; to \
         restore it again, delete it and add: --again {path}"
    )]
    PresentFromLater { path: String },
    #[error("{path} is as of {}, because its backup {newest} is damaged", date(*.unix_ms))]
    NewestDamaged { path: String, unix_ms: u64, newest: BackupId },
    #[error("{path} has only backups that are marked as damaged; see: ogee backup verify {backup}")]
    MarkedDamaged { path: String, backup: BackupId },
    #[error(
        "{path} is as of {}, like its group or an earlier restore; its backup {newest} is newer",
        date(*.unix_ms)
    )]
    NotTheNewest { path: String, unix_ms: u64, newest: BackupId },
    #[error("{path} is as of {}, from the backup that its clones needed", date(*.unix_ms))]
    AsItsClonesSawIt { path: String, unix_ms: u64 },
    #[error("the disks of VM {vm} are not from the same point in time")]
    SplitVm { vm: String },
    #[error("an earlier volume called {was} comes back as {path}")]
    NameReused { was: String, path: String },
    #[error("{was} is here already, as {path}")]
    PresentAs { was: String, path: String },
    #[error(
        "{path} comes back as a full copy: its parent has no good backup, or a pool move separated \
         them"
    )]
    FullCopy { path: String },
    #[error("{path}@{snapshot} does not come back: this snapshot has no good backup")]
    NoSnapshotBackup { path: String, snapshot: String },
    #[error(
        "tenant {tenant} is missing here, and is created; if you had removed it, remove it again: \
         ogee tenant rm {tenant}"
    )]
    TenantComesBack { tenant: String },
    #[error(
        "host group {group} is missing here, and is created; if you had removed its hosts, remove \
         them again: ogee access group rm --help"
    )]
    GroupComesBack { group: String },
    #[error(
        "policy {policy} is missing here, and is created paused; if you had removed it, remove it \
         again: ogee policy rm {policy}"
    )]
    PolicyComesBack { policy: String },
    #[error("policy {policy} was paused before")]
    WasPaused { policy: String },
    #[error("{why}")]
    Unpinned { why: String },
}

impl SiteNote {
    /// Whether it names a volume that had backups, and does not come back.
    pub const fn is_loss(&self) -> bool {
        matches!(self, Self::AllDamaged { .. } | Self::AllGone { .. })
    }

    /// Whether it names a setting that an admin may have removed after an earlier run.
    pub(super) const fn is_returning_setting(&self) -> bool {
        matches!(
            self,
            Self::TenantComesBack { .. }
                | Self::GroupComesBack { .. }
                | Self::PolicyComesBack { .. }
        )
    }
}

/// Why the restore of a site cannot begin.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, thiserror::Error)]
#[serde(tag = "kind", rename_all = "kebab-case")]
#[expect(missing_docs, reason = "the messages explain the variants and their fields")]
pub enum SiteObstacle {
    #[error("there is no pool {pool}; create it, or name another for its volumes with --pool")]
    NoPool { pool: String },
    #[error("{path} is in the way of a restored volume; move it with: ogee volume rename")]
    NameTaken { path: String },
    #[error("{path} would pass to the tenant {tenant}; move it with: ogee volume rename")]
    InTenantFolder { path: String, tenant: String },
    #[error(
        "the data does not fit: pool {pool} needs {} and has room for {}; add disks",
        ByteLen(*.needed_bytes),
        ByteLen(*.room_bytes)
    )]
    NoRoom { pool: String, needed_bytes: u64, room_bytes: u64 },
}

fn date(unix_ms: u64) -> String {
    let time =
        i64::try_from(unix_ms).ok().and_then(|ms| jiff::Timestamp::from_millisecond(ms).ok());
    time.unwrap_or(jiff::Timestamp::MAX).strftime("%F %TZ").to_string()
}
