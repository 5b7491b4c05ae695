//! The optional arguments of calls.

use crate::{Labels, Limits};
use ogee_client::BackupOpener;
use ogee_client::discovery::Discovery;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

/// How to reach a cluster.
///
/// By default the SDK looks where the `ogee` command looks: at `OGEE_MDS`, `OGEE_DIR`, `./ogee-dev`
/// and `/etc/ogee/client.conf`, in this order. `OGEE_TLS_DIR` names certificates.
#[derive(Debug, Clone, Default)]
#[must_use]
pub struct Config {
    pub(crate) discovery: Discovery,
    pub(crate) io_timeout: Option<Duration>,
    pub(crate) repositories: Option<Arc<dyn BackupOpener>>,
    pub(crate) key_dir: Option<PathBuf>,
    pub(crate) key_command: Option<String>,
}

impl Config {
    /// The defaults.
    pub fn new() -> Self {
        Self::default()
    }

    /// Fails an IO that takes longer than this, or that waits longer than this for earlier writes.
    /// By default there is no timeout: IO waits for lost replicas to return, and for free space.
    pub fn io_timeout(mut self, io_timeout: impl Into<Option<Duration>>) -> Self {
        self.io_timeout = io_timeout.into();
        self
    }

    /// The addresses of the MDS nodes: `host:port`, separated by commas.
    pub fn mds(mut self, addrs: impl Into<String>) -> Self {
        self.discovery.mds = vec![addrs.into()];
        self
    }

    /// The folder of a development cluster that `ogee dev up` has created.
    pub fn dev_dir(mut self, dir: impl Into<PathBuf>) -> Self {
        self.discovery.dev_dir = Some(dir.into());
        self
    }

    /// Lets the client open volumes during their lazy restores. Pass the result of
    /// `ogee_snapclone::Repositories::load`. This is optional because that crate includes an S3
    /// client.
    pub fn repositories(mut self, repositories: impl BackupOpener + 'static) -> Self {
        self.repositories = Some(Arc::new(repositories));
        self
    }

    /// A folder with `ca.pem`, `cert.pem` and `key.pem`.
    pub fn tls_dir(mut self, dir: impl Into<PathBuf>) -> Self {
        self.discovery.tls_dir = Some(dir.into());
        self
    }

    /// The folder with the keys of encrypted volumes, each as `NAME.key`. By default
    /// `OGEE_KEY_DIR`, `keys` in a dev cluster, or `/etc/ogee/keys`. See also
    /// [`crate::Client::with_key`].
    pub fn key_dir(mut self, dir: impl Into<PathBuf>) -> Self {
        self.key_dir = Some(dir.into());
        self
    }

    /// A shell command that prints the key `$OGEE_KEY_NAME`, for keys that have no file. By default
    /// `OGEE_KEY_COMMAND`.
    pub fn key_command(mut self, command: impl Into<String>) -> Self {
        self.key_command = Some(command.into());
        self
    }
}

/// For [`crate::Client::create_volume`].
#[derive(Debug, Clone, Default, serde::Deserialize, utoipa::ToSchema)]
#[serde(default, deny_unknown_fields)]
#[must_use]
pub struct CreateOptions {
    pub(crate) pool: String,
    pub(crate) sector_bytes: Option<u32>,
    pub(crate) limits: Limits,
    #[schema(value_type = BTreeMap<String, String>)]
    pub(crate) labels: Labels,
    pub(crate) exist_ok: bool,
    #[serde(rename = "encrypt")]
    pub(crate) key: Option<String>,
}

impl CreateOptions {
    /// The defaults.
    pub fn new() -> Self {
        Self::default()
    }

    /// The pool that stores the volume's data. If empty, the pool `default`.
    pub fn pool(mut self, pool: impl Into<String>) -> Self {
        self.pool = pool.into();
        self
    }

    /// The logical sector size in bytes: 512 (the default) or 4,096. It cannot be changed later.
    pub fn sector_bytes(mut self, sector_bytes: impl Into<Option<u32>>) -> Self {
        self.sector_bytes = sector_bytes.into();
        self
    }

    /// Encrypts the volume with a new data key, which is wrapped by the key with this name.
    /// Encryption is permanent, and also applies to the volume's clones.
    pub fn encrypt<'a>(mut self, key: impl Into<Option<&'a str>>) -> Self {
        self.key = key.into().map(str::to_owned);
        self
    }

    /// The volume's IO rate limits.
    pub fn limits(mut self, limits: Limits) -> Self {
        self.limits = limits;
        self
    }

    /// Adds labels, which are set atomically when the volume is created.
    pub fn labels<K: Into<String>, V: Into<String>>(
        mut self,
        labels: impl IntoIterator<Item = (K, V)>,
    ) -> Self {
        self.labels.extend(labels.into_iter().map(|(key, value)| (key.into(), value.into())));
        self
    }

    /// If the volume already exists and matches this call, returns it instead of failing. It
    /// matches if it is not a clone, has the same size, pool, sector size, key and limits, and has
    /// these labels. To accept only a repeat of your own request, add a label with a request id.
    pub fn exist_ok(mut self, exist_ok: bool) -> Self {
        self.exist_ok = exist_ok;
        self
    }
}

/// For [`crate::Client::clone_volume`].
#[derive(Debug, Clone, Default, serde::Deserialize, utoipa::ToSchema)]
#[serde(default, deny_unknown_fields)]
#[must_use]
pub struct CloneOptions {
    pub(crate) pool: String,
    pub(crate) no_wait: bool,
    pub(crate) size_bytes: Option<u64>,
    #[schema(value_type = BTreeMap<String, String>)]
    pub(crate) labels: Labels,
    pub(crate) exist_ok: bool,
}

impl CloneOptions {
    /// The defaults.
    pub fn new() -> Self {
        Self::default()
    }

    /// The clone's pool; if empty, the source's pool. With a different pool, the clone is created
    /// in the source's pool and then moved, as by [`crate::Client::start_move`], so that it finally
    /// shares no data with its source. If the move fails, the clone stays in the source's pool.
    pub fn pool(mut self, pool: impl Into<String>) -> Self {
        self.pool = pool.into();
        self
    }

    /// Whether to wait for the move to another pool; true by default. The clone is usable at once.
    pub fn wait(mut self, wait: bool) -> Self {
        self.no_wait = !wait;
        self
    }

    /// The clone's size, at least that of the source. The added part reads as zeros.
    pub fn size_bytes(mut self, size_bytes: impl Into<Option<u64>>) -> Self {
        self.size_bytes = size_bytes.into();
        self
    }

    /// Adds labels. A clone does not inherit the labels of its source.
    pub fn labels<K: Into<String>, V: Into<String>>(
        mut self,
        labels: impl IntoIterator<Item = (K, V)>,
    ) -> Self {
        self.labels.extend(labels.into_iter().map(|(key, value)| (key.into(), value.into())));
        self
    }

    /// If the volume already exists and is a clone of this source with these options, returns it
    /// instead of failing. The source must still exist, and the clone must not have been flattened.
    /// With a [pool](Self::pool), the first call needs this option too, because it records the
    /// source in the label `ogee-clone-of`. A later move of the source or of the clone has the same
    /// effect as a flatten.
    pub fn exist_ok(mut self, exist_ok: bool) -> Self {
        self.exist_ok = exist_ok;
        self
    }
}

/// For [`crate::Client::delete_volume`] and [`crate::Client::delete_snapshot`].
#[derive(Debug, Clone, Default, serde::Deserialize, utoipa::ToSchema)]
#[serde(default, deny_unknown_fields)]
#[must_use]
pub struct DeleteOptions {
    pub(crate) permanently: bool,
    pub(crate) force: bool,
    pub(crate) with_snapshots: bool,
}

impl DeleteOptions {
    /// The defaults.
    pub fn new() -> Self {
        Self::default()
    }

    /// Deletes permanently instead of moving to the trash.
    pub fn permanently(mut self, permanently: bool) -> Self {
        self.permanently = permanently;
        self
    }

    /// Deletes a volume even if a client has it attached. A guest that uses it loses its disk.
    pub fn force(mut self, force: bool) -> Self {
        self.force = force;
        self
    }

    /// After deleting a volume, also deletes its snapshots, one by one. If that is interrupted,
    /// repeat the call with the volume's id to delete the remaining snapshots.
    pub fn with_snapshots(mut self, with_snapshots: bool) -> Self {
        self.with_snapshots = with_snapshots;
        self
    }
}

/// For [`crate::Client::rollback`].
#[derive(Debug, Clone, Default, serde::Deserialize, utoipa::ToSchema)]
#[serde(default, deny_unknown_fields)]
#[must_use]
pub struct RollbackOptions {
    pub(crate) force: bool,
    pub(crate) whole_group: bool,
}

impl RollbackOptions {
    /// The defaults.
    pub fn new() -> Self {
        Self::default()
    }

    /// Rolls back even if clients have the volumes attached. A guest that uses one loses its disk.
    pub fn force(mut self, force: bool) -> Self {
        self.force = force;
        self
    }

    /// Also rolls back to all snapshots that were taken together with the given ones.
    pub fn whole_group(mut self, whole_group: bool) -> Self {
        self.whole_group = whole_group;
        self
    }
}

/// For [`crate::Client::list_volumes`].
#[derive(Debug, Clone, Default, serde::Deserialize, utoipa::ToSchema)]
#[serde(default, deny_unknown_fields)]
#[must_use]
pub struct ListOptions {
    pub(crate) folder: String,
    pub(crate) shallow: bool,
    #[schema(value_type = BTreeMap<String, String>)]
    pub(crate) labels: Labels,
    pub(crate) after: String,
    pub(crate) limit: Option<usize>,
}

impl ListOptions {
    /// The defaults.
    pub fn new() -> Self {
        Self::default()
    }

    /// Lists only what is in this folder. A missing folder counts as empty.
    pub fn folder(mut self, folder: impl Into<String>) -> Self {
        self.folder = folder.into();
        self
    }

    /// Leaves out the contents of subfolders.
    pub fn shallow(mut self, shallow: bool) -> Self {
        self.shallow = shallow;
        self
    }

    /// Lists only volumes that have all these labels.
    pub fn labels<K: Into<String>, V: Into<String>>(
        mut self,
        labels: impl IntoIterator<Item = (K, V)>,
    ) -> Self {
        self.labels.extend(labels.into_iter().map(|(key, value)| (key.into(), value.into())));
        self
    }

    /// Continues a listing: [`crate::VolumePage::next`] of the previous page.
    pub fn after(mut self, after: impl Into<String>) -> Self {
        self.after = after.into();
        self
    }

    /// The maximum number of volumes per page. By default all volumes are returned in one page.
    pub fn limit(mut self, limit: impl Into<Option<usize>>) -> Self {
        self.limit = limit.into();
        self
    }
}

/// How to open a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Access {
    /// Read-only access to a snapshot, or to a volume that another client may be writing.
    Read,
    /// Reads and writes. A volume has one writer at a time.
    Write,
    /// Like `Write`, but takes the volume from another client, which gets
    /// [`crate::ErrorKind::Fenced`] from then on.
    Steal,
}
