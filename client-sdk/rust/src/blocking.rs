//! The same calls for programs without an executor. Each blocks its thread until it is done.

pub use crate::cursor::Cursor;

use crate::{
    Access, Assigned, Bytes, CloneOptions, Config, CreateOptions, DeleteOptions, Deleted, Extent,
    InvitationInfo, Labels, Limits, ListOptions, MirrorAction, MirrorChange, MirrorInfo,
    MirrorOptions, MirrorOutcome, MirrorPolicy, MirrorSelection, MovePlan, NvmeConnection,
    NvmeExportChanges, NvmeExportInfo, NvmeExportOptions, NvmeGatewayInfo, Owner, PeerInfo,
    PoolInfo, Quota, RestoreOptions, Result, RollbackOptions, RolledBack, Selector, SnapshotInfo,
    StandbyChanges, StandbySettings, TaskProgress, TenantInfo, TrashItem, TrashKind, VolumeInfo,
    VolumePage,
};
use std::io::{IoSlice, IoSliceMut};
use std::time::Duration;

/// Inside a task of Tokio, a future that has used up its budget waits for that task to yield,
/// which a blocked task never does. So it gets no budget.
fn wait<T>(future: impl Future<Output = T>) -> T {
    pollster::block_on(tokio::task::unconstrained(future))
}

macro_rules! blocking {
    ($owner:literal: $($name:ident($($argument:ident: $type:ty),*) -> $result:ty;)+) => {$(
        #[doc = concat!("See [`crate::", $owner, "::", stringify!($name), "`].")]
        pub fn $name(&self, $($argument: $type),*) -> Result<$result> {
            wait(self.0.$name($($argument),*))
        }
    )+};
}

/// See [`crate::Client`].
#[derive(Debug, Clone)]
pub struct Client(crate::Client);

impl Client {
    /// See [`crate::Client::connect`].
    pub fn connect(config: &Config) -> Result<Self> {
        wait(crate::Client::connect(config)).map(Self)
    }

    /// See [`crate::Client::open`].
    pub fn open(&self, what: impl Into<Selector>, access: Access) -> Result<Volume> {
        wait(self.0.open(what, access)).map(Volume)
    }

    /// See [`crate::Client::with_key`].
    pub fn with_key(&self, name: &str, text: &str) -> Result<Self> {
        self.0.with_key(name, text).map(Self)
    }

    /// The same connection with async calls.
    pub const fn as_async(&self) -> &crate::Client {
        &self.0
    }

    blocking! { "Client":
        create_volume(path: &str, size_bytes: u64, options: &CreateOptions) -> VolumeInfo;
        clone_volume(source: impl Into<Selector>, path: &str, options: &CloneOptions)
            -> VolumeInfo;
        volume(volume: impl Into<Selector>) -> VolumeInfo;
        list_volumes(options: &ListOptions) -> VolumePage;
        resize_volume(volume: impl Into<Selector>, size_bytes: u64) -> VolumeInfo;
        rename_volume(volume: impl Into<Selector>, new_path: &str) -> VolumeInfo;
        rekey_volume(volume: impl Into<Selector>, key: &str, permanently: bool) -> VolumeInfo;
        cluster_id() -> String;
        hand_over(volume: impl Into<Selector>, to: Option<&Owner>) -> VolumeInfo;
        ensure_owner(volume: impl Into<Selector>, owner: &Owner) -> VolumeInfo;
        tenants() -> Vec<TenantInfo>;
        set_tenant(name: &str, quota: Quota) -> TenantInfo;
        invitations() -> Vec<InvitationInfo>;
        cancel_invitation(id: &str) -> ();
        remove_tenant(name: &str) -> ();
        assign_volume(volume: impl Into<Selector>, add: &[String], remove: &[String]) -> Assigned;
        evict_host(volume: impl Into<Selector>, host: &str) -> Assigned;
        share_snapshot(snapshot: impl Into<Selector>, shared: bool) -> SnapshotInfo;
        set_limits(volume: impl Into<Selector>, limits: Limits) -> VolumeInfo;
        set_labels(what: impl Into<Selector>, set: &Labels, remove: &[String]) -> ();
        flatten(volume: impl Into<Selector>) -> VolumeInfo;
        cancel_flatten(volume: impl Into<Selector>) -> VolumeInfo;
        detach_volume(volume: impl Into<Selector>, force: bool) -> Option<String>;
        delete_volume(volume: impl Into<Selector>, options: &DeleteOptions) -> Deleted;
        create_snapshot(volume: impl Into<Selector>, name: &str) -> SnapshotInfo;
        ensure_snapshot(volume: impl Into<Selector>, name: &str) -> SnapshotInfo;
        create_snapshot_group(snapshots: &[Selector]) -> Vec<SnapshotInfo>;
        snapshot(snapshot: impl Into<Selector>) -> SnapshotInfo;
        snapshots(volume: impl Into<Selector>) -> Vec<SnapshotInfo>;
        resolve_disk(disk_id: &str) -> Option<Selector>;
        list_snapshots(labels: &Labels, after_id: u64, limit: usize) -> Vec<SnapshotInfo>;
        delete_snapshot(snapshot: impl Into<Selector>, options: &DeleteOptions) -> Deleted;
        rollback(snapshots: &[Selector], options: &RollbackOptions) -> Vec<RolledBack>;
        start_restore(
            repository: &str, backup: &str, volume: impl Into<Selector>, options: &RestoreOptions
        ) -> u64;
        wait_for_restore(task: u64) -> VolumeInfo;
        cancel_task(task: u64) -> ();
        trash() -> Vec<TrashItem>;
        restore_from_trash(kind: TrashKind, id: u64, new_name: Option<&str>) -> String;
        purge_from_trash(kind: TrashKind, id: u64) -> ();
        pools() -> Vec<PoolInfo>;
        plan_move(volume: impl Into<Selector>, pool: &str) -> MovePlan;
        start_move(volume: impl Into<Selector>, pool: &str, throttle: u64) -> u64;
        wait_for_move(task: u64) -> VolumeInfo;
        task_progress(task: u64) -> TaskProgress;
        nvme_export(what: impl Into<Selector>, options: &NvmeExportOptions) -> NvmeExportInfo;
        nvme_export_info(export: impl Into<Selector>) -> NvmeExportInfo;
        wait_for_nvme_export(export: impl Into<Selector>, timeout: Duration) -> NvmeExportInfo;
        nvme_exports(after_id: u64, limit: usize) -> Vec<NvmeExportInfo>;
        nvme_change(export: impl Into<Selector>, changes: &NvmeExportChanges) -> NvmeExportInfo;
        nvme_unexport(export: impl Into<Selector>, force: bool) -> ();
        nvme_connection(export: impl Into<Selector>, host: &str) -> NvmeConnection;
        nvme_gateways() -> Vec<NvmeGatewayInfo>;
        forget_nvme_gateway(name: &str) -> ();
        peers() -> Vec<PeerInfo>;
        invite_peer(name: &str, advertised: &[String]) -> String;
        add_peer(name: &str, token: &str, addresses: &[String], advertised: &[String]) -> PeerInfo;
        wait_for_peer(name: &str) -> PeerInfo;
        set_peer(name: &str, addresses: Option<&[String]>, advertised: Option<&[String]>)
            -> PeerInfo;
        revoke_peer(name: &str) -> PeerInfo;
        remove_peer(name: &str) -> ();
        mirror_policies() -> Vec<MirrorPolicy>;
        create_mirror_policy(policy: &MirrorPolicy) -> MirrorPolicy;
        replace_mirror_policy(policy: &MirrorPolicy, confirm: bool) -> MirrorPolicy;
        remove_mirror_policy(name: &str, confirm: bool) -> ();
        standby_settings() -> Vec<StandbySettings>;
        set_standby(peer: &str, changes: &StandbyChanges, confirm: bool) -> StandbySettings;
        mirrors(selection: &MirrorSelection) -> Vec<MirrorInfo>;
        list_mirrors(selection: &MirrorSelection, after_id: u64, limit: usize) -> Vec<MirrorInfo>;
        change_mirrors(action: MirrorAction, selection: &MirrorSelection, options: &MirrorOptions)
            -> Vec<MirrorChange>;
        try_change_mirrors(
            action: MirrorAction, selection: &MirrorSelection, options: &MirrorOptions
        ) -> MirrorOutcome;
        end_rehearsal(name: &str, force: bool) -> Vec<VolumeInfo>;
    }
}

/// See [`crate::Volume`].
#[derive(Debug, Clone)]
pub struct Volume(crate::Volume);

impl From<crate::Volume> for Volume {
    fn from(volume: crate::Volume) -> Self {
        Self(volume)
    }
}

impl Volume {
    /// See [`crate::Volume::id`].
    pub fn id(&self) -> u64 {
        self.0.id()
    }

    /// See [`crate::Volume::size_bytes`].
    pub fn size_bytes(&self) -> u64 {
        self.0.size_bytes()
    }

    /// See [`crate::Volume::sector_bytes`].
    pub fn sector_bytes(&self) -> u32 {
        self.0.sector_bytes()
    }

    /// The same handle with async calls.
    pub const fn as_async(&self) -> &crate::Volume {
        &self.0
    }

    /// `Read`, `Write` and `Seek` on this volume, starting at byte 0.
    pub fn cursor(&self) -> Cursor {
        Cursor::new(self.clone())
    }

    /// See [`crate::Volume::allocated`].
    pub fn allocated(&self) -> Extents {
        Extents(self.0.allocated())
    }

    /// See [`crate::Volume::changes_since`].
    pub fn changes_since(&self, snapshot: impl Into<Selector>) -> Result<Extents> {
        wait(self.0.changes_since(snapshot)).map(Extents)
    }

    blocking! { "Volume":
        read_at(buffer: &mut [u8], offset: u64) -> ();
        read_vectored_at(buffers: &mut [IoSliceMut<'_>], offset: u64) -> ();
        write_at(data: &[u8], offset: u64) -> ();
        write_vectored_at(buffers: &[IoSlice<'_>], offset: u64) -> ();
        write_bytes_at(data: Bytes, offset: u64) -> ();
        discard(offset: u64, len: u64) -> ();
        flush() -> ();
        resize(size_bytes: u64) -> ();
        close() -> ();
    }
}

/// See [`crate::Extents`]. This one ends after its first error.
#[derive(Debug)]
pub struct Extents(crate::Extents);

impl Iterator for Extents {
    type Item = Result<Extent>;

    fn next(&mut self) -> Option<Self::Item> {
        wait(self.0.next()).inspect_err(|_| self.0.end()).transpose()
    }
}
