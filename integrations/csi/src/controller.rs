//! The calls of the CSI controller service. Publishing a volume assigns it to the node's host
//! certificate.
//!
//! Invariants: once an unpublish has succeeded, the MDS refuses that node, whatever the node does.
//! All nodes that a volume is published to use the same access mode, so it never has read-only
//! nodes and a writer at the same time.

use crate::call::{Changes, Reply, Result, status, visible};
use crate::handles::{find_snapshot, find_volume};
use crate::keys::with_secret;
use crate::request::{
    self, AccessType, Parameters, SHARING_LABEL, Sharing, SizeRange, page_limit, required, signed,
};
use crate::wire::controller_server::Controller;
use crate::wire::{self as w, Empty};
use ogee_common::limits::NAME_BYTES_MAX;
use ogee_sdk::{
    Client, CloneOptions, CreateOptions, DeleteOptions, Labels, Limits, ListOptions, Owner,
    Selector, SnapshotInfo, VolumeInfo,
};
use std::sync::Arc;
use tonic::{Request, Response, Status};

/// The label with the id of the volume's source, or `none`. Unlike the volume's parent, the label
/// survives a flatten.
const SOURCE_LABEL: &str = "csi/source";

pub(crate) struct ControllerService {
    pub(crate) client: Client,
    folder: String,
    pub(crate) changes: Changes,
}

impl ControllerService {
    pub(crate) fn new(client: Client, folder: String) -> Self {
        Self { client, folder, changes: Changes::default() }
    }

    pub(crate) async fn volume(&self, id: &str) -> Result<VolumeInfo> {
        let missing = || Status::not_found(format!("no volume has the disk id {id:?}"));
        find_volume(&self.client, id).await?.ok_or_else(missing)
    }

    fn is_in_folder(&self, path: &str) -> bool {
        path.strip_prefix(&self.folder).is_some_and(|rest| rest.starts_with('/'))
    }

    pub(crate) fn has_snapshot(&self, snapshot: &SnapshotInfo) -> bool {
        self.is_in_folder(snapshot.deleted_volume.as_ref().unwrap_or(&snapshot.volume))
    }

    /// The snapshots in our folder, by rising id.
    async fn snapshots(&self, after_id: u64) -> Result<Vec<SnapshotInfo>> {
        let all = self.client.list_snapshots(&Labels::new(), after_id, usize::MAX).await;
        let mut all = all.map_err(status)?;
        all.retain(|one| self.has_snapshot(one));
        Ok(all)
    }

    /// The source of a clone, and its size. If the class names a `key`, the source must have it.
    async fn source(
        &self,
        source: &w::Source,
        id: &str,
        key: Option<&str>,
    ) -> Result<(Selector, u64)> {
        let (volume, found) = if source.snapshot.is_none() {
            let found = self.volume(id).await?;
            (found.id, ((&found).into(), found.size_bytes))
        } else {
            let missing = || Status::not_found(format!("no snapshot has the id {id:?}"));
            let found = find_snapshot(&self.client, id).await?.ok_or_else(missing)?;
            (found.volume_id, ((&found).into(), found.size_bytes))
        };
        if let Some(key) = key
            && self.client.key_name(volume).await.map_err(status)?.as_deref() != Some(key)
        {
            return Err(Status::invalid_argument(format!(
                "the source is not encrypted with key {key}, and a clone would not be either; use \
                 the source's storage class, or copy the data into an empty claim"
            )));
        }
        Ok(found)
    }

    async fn create(self: Arc<Self>, r: w::NewVolume) -> Result<w::OneVolume> {
        let name = request::name(&r.name)?;
        let path = format!("{}/{name}", self.folder);
        let Parameters { pool, key, limits, mut labels } = Parameters::of(&r.parameters)?;
        let accesses = AccessType::of_all(&r.capabilities, &labels)?;
        let floor = accesses.iter().map(AccessType::bytes_min).max().ok_or_else(no_capabilities)?;
        let range = SizeRange::of(r.range)?;
        // Treat an empty source as none, because that is what Nomad sends for a blank volume.
        let source = r.source.filter(|source| *source != w::Source::default());
        let source_id = source.as_ref().and_then(|s| s.snapshot.as_ref().or(s.volume.as_ref()));
        let source_id = source_id.map_or("none", |source| &source.id);
        labels.insert(SOURCE_LABEL.into(), source_id.into());

        // Compare an existing volume here, because the SDK's `exist_ok` is too strict: CSI accepts
        // any size in the requested range, and the source may have been deleted since.
        let found = visible(&self.client, || self.client.volume(&path)).await?;
        let volume = if let Some(found) = found {
            let is_same = found.labels.iter().filter(|(k, _)| k.starts_with("csi/")).eq(&labels);
            if !is_same || !(range.min..=range.max).contains(&found.size_bytes) {
                let text = format!("{path} exists with another size, source or parameter");
                return Err(Status::already_exists(text));
            }
            found
        } else if let Some(source) = &source {
            let (source, source_bytes) = self.source(source, source_id, key.as_deref()).await?;
            let size = range.at_least(source_bytes)?;
            let options = CloneOptions::new().size_bytes(size).labels(labels);
            let options = options.pool(pool.clone().unwrap_or_default()).wait(false);
            self.client.clone_volume(source, &path, &options).await.map_err(status)?
        } else {
            let size = range.for_empty(floor)?;
            let options = CreateOptions::new()
                .pool(pool.clone().unwrap_or_default())
                .limits(limits)
                .labels(labels)
                .encrypt(key.as_deref());
            let client = with_secret(&self.client, key.as_deref(), &r.secrets)?;
            client.create_volume(&path, size, &options).await.map_err(status)?
        };
        // The volume exists by now, so report errors as retryable. After a final error, the caller
        // would forget the volume and leak it.
        let owned = self.client.ensure_owner(&volume, &claim(&name, &volume)).await;
        owned.map_err(|error| Status::unavailable(error.to_string()))?;
        if source.is_some() && limits != Limits::default() {
            let set = self.client.set_limits(&volume, limits).await;
            set.map_err(|error| Status::unavailable(error.to_string()))?;
        }
        if let Some(pool) = pool.filter(|pool| source.is_some() && !pool.is_empty()) {
            let moved = self.arrive(&volume, &pool).await;
            moved.map_err(|error| Status::unavailable(error.to_string()))?;
        }
        Ok(w::OneVolume { volume: Some(w::Volume { source, ..volume_message(&volume) }) })
    }

    /// Waits until a clone has moved to the pool of its storage class. A failed move is started
    /// again.
    async fn arrive(&self, clone: &VolumeInfo, pool: &str) -> ogee_sdk::Result<()> {
        if clone.pool == pool {
            return Ok(());
        }
        match self.client.start_move(clone, pool, 0).await {
            Err(error) if error.kind() == ogee_sdk::ErrorKind::AlreadyExists => Ok(()),
            task => self.client.wait_for_move(task?).await.map(drop),
        }
    }

    async fn delete(self: Arc<Self>, id: String) -> Result<Empty> {
        if let Some(volume) = find_volume(&self.client, &id).await? {
            if !volume.hosts.is_empty() {
                return Err(still_published(&volume));
            }
            if let Some(owner) = volume.owner.as_ref().filter(|owner| !owner.is_claim()) {
                let text = format!("{} belongs to {owner} now, so it stays", volume.path);
                return Err(Status::failed_precondition(text));
            }
            self.client.delete_volume(&volume, &DeleteOptions::new()).await.map_err(status)?;
        }
        Ok(Empty {})
    }

    async fn publish(self: Arc<Self>, r: w::Assign) -> Result<Empty> {
        required("node id", &r.node)?;
        let access = AccessType::of(r.capability.as_ref())?;
        let volume = self.volume(&r.volume).await?;
        let sharing = access.allowed_by(&volume.labels)?.sharing();
        if let Some(role) = volume.mirror_role.filter(|role| *role != ogee_sdk::MirrorRole::Primary)
        {
            let path = &volume.path;
            let text = format!("{path} is read-only here ({role}); see: ogee mirror status {path}");
            return Err(Status::failed_precondition(text));
        }
        if let Some(group) = volume.groups().next() {
            let path = &volume.path;
            let text = format!("a group prevents failover: ogee volume unassign {path} {group}");
            return Err(Status::failed_precondition(text));
        }
        let changes_mode = sharing != Sharing::of(&volume.labels);
        if changes_mode && volume.hosts.contains(&r.node) {
            return Err(Status::already_exists(still_published(&volume).message()));
        }
        let others = volume.hosts.iter().filter(|host| **host != r.node).count();
        if others >= sharing.nodes_max() || (changes_mode && others > 0) {
            return Err(still_published(&volume));
        }
        if !volume.owner.as_ref().is_some_and(Owner::is_claim) {
            // The volume was created outside CSI. Its handle is the only name that CSI gives us for
            // the claim.
            self.client.ensure_owner(&volume, &claim(&r.volume, &volume)).await.map_err(status)?;
        }
        if sharing == Sharing::Readers && volume.hosts.is_empty() {
            // A read-only open does not fence an earlier writer, so detach that writer now. This
            // fails while it is alive or could still write.
            self.client.detach_volume(&volume, false).await.map_err(status)?;
        }
        if changes_mode {
            let label = Labels::from([(SHARING_LABEL.into(), sharing.name().into())]);
            self.client.set_labels(&volume, &label, &[]).await.map_err(status)?;
        }
        self.client.assign_volume(&volume, &[r.node], &[]).await.map_err(status)?;
        Ok(Empty {})
    }

    async fn unpublish(self: Arc<Self>, r: w::Unassign) -> Result<Empty> {
        let Some(volume) = find_volume(&self.client, &r.volume).await? else { return Ok(Empty {}) };
        for host in &volume.hosts {
            if r.node.is_empty() || r.node == *host {
                // Do not wait for all chunkservers, because one that is down must not hold up a
                // failover. The next writer's attach fences the old writer in any case.
                self.client.evict_host(&volume, host).await.map_err(status)?;
            }
        }
        Ok(Empty {})
    }

    async fn expand(self: Arc<Self>, r: w::Expand) -> Result<w::Expanded> {
        r.range.ok_or_else(|| Status::invalid_argument("the capacity range is missing"))?;
        let volume = self.volume(&r.volume).await?;
        let size = SizeRange::of(r.range)?.at_least(volume.size_bytes)?;
        self.client.resize_volume(&volume, size).await.map_err(status)?;
        // Ask for the node's expand call even for a block volume, because that call waits until the
        // device has grown.
        Ok(w::Expanded { bytes: signed(size), node_must_expand: true })
    }

    async fn snapshot(self: Arc<Self>, r: w::NewSnapshot) -> Result<w::OneSnapshot> {
        let name = request::name(&r.name)?;
        required("volume id", &r.volume)?;
        // A CSI name is unique among the snapshots of all volumes.
        let snapshot = match self.snapshots(0).await?.into_iter().find(|one| one.name == name) {
            Some(found) if found.volume_disk_id == r.volume && found.group.is_none() => found,
            Some(SnapshotInfo { volume, .. }) => {
                return Err(Status::already_exists(format!("{name} is a snapshot of {volume}")));
            }
            None => {
                let volume = self.volume(&r.volume).await?;
                self.client.ensure_snapshot(&volume, &name).await.map_err(status)?
            }
        };
        Ok(snapshot_message(&snapshot))
    }

    async fn trash_snapshot(self: Arc<Self>, id: String) -> Result<Empty> {
        if let Some(snapshot) = find_snapshot(&self.client, &id).await? {
            self.client.delete_snapshot(&snapshot, &DeleteOptions::new()).await.map_err(status)?;
        }
        Ok(Empty {})
    }
}

/// The owner to record for a volume. Its display name is the claim's `NAMESPACE/NAME`, if
/// Kubernetes has passed those.
fn claim(id: &str, volume: &VolumeInfo) -> Owner {
    let name = match ["csi/pvc/namespace", "csi/pvc/name"].map(|key| volume.labels.get(key)) {
        [Some(namespace), Some(name)] => format!("{namespace}/{name}"),
        _ => id.to_owned(),
    };
    Owner::claim(id, &name[..name.floor_char_boundary(NAME_BYTES_MAX)])
}

fn no_capabilities() -> Status {
    Status::invalid_argument("the volume capabilities are missing")
}

fn bad_token() -> Status {
    Status::aborted("the starting token is not from this listing; start again without one")
}

fn still_published(volume: &VolumeInfo) -> Status {
    let hosts = volume.hosts.join(" and ");
    let mode = Sharing::of(&volume.labels).name();
    Status::failed_precondition(format!("{} is still published to {hosts} as {mode}", volume.path))
}

fn volume_message(volume: &VolumeInfo) -> w::Volume {
    w::Volume { bytes: signed(volume.size_bytes), id: volume.disk_id.clone(), source: None }
}

pub(crate) fn snapshot_message(snapshot: &SnapshotInfo) -> w::OneSnapshot {
    let time = std::time::Duration::from_millis(snapshot.created_unix_ms);
    let time =
        w::Time { seconds: signed(time.as_secs()), nanos: time.subsec_nanos().cast_signed() };
    let snapshot = w::Snapshot {
        bytes: signed(snapshot.size_bytes),
        id: snapshot.disk_id.clone(),
        volume: snapshot.volume_disk_id.clone(),
        created: Some(time),
        ready: snapshot.ready,
        group: String::new(),
    };
    w::OneSnapshot { snapshot: Some(snapshot) }
}

#[tonic::async_trait]
impl Controller for ControllerService {
    async fn controller_get_capabilities(self: Arc<Self>, _: Request<Empty>) -> Reply<w::Features> {
        use w::ControllerFeature as F;
        Ok(Response::new(crate::features([
            F::Volumes,
            F::Publish,
            F::ListVolumes,
            F::ListNodes,
            F::Capacity,
            F::Snapshots,
            F::ListSnapshots,
            F::Clones,
            F::Expand,
        ])))
    }

    async fn create_volume(self: Arc<Self>, r: Request<w::NewVolume>) -> Reply<w::OneVolume> {
        let r = r.into_inner();
        self.changes.clone().run("create", r.name.clone(), self.create(r)).await
    }

    async fn delete_volume(self: Arc<Self>, r: Request<w::Id>) -> Reply<Empty> {
        let id = r.into_inner().id;
        self.changes.clone().run("delete", id.clone(), self.delete(id)).await
    }

    async fn controller_publish_volume(self: Arc<Self>, r: Request<w::Assign>) -> Reply<Empty> {
        let r = r.into_inner();
        self.changes.clone().run("publish", r.volume.clone(), self.publish(r)).await
    }

    async fn controller_unpublish_volume(self: Arc<Self>, r: Request<w::Unassign>) -> Reply<Empty> {
        let r = r.into_inner();
        self.changes.clone().run("unpublish", r.volume.clone(), self.unpublish(r)).await
    }

    async fn controller_expand_volume(
        self: Arc<Self>,
        r: Request<w::Expand>,
    ) -> Reply<w::Expanded> {
        let r = r.into_inner();
        self.changes.clone().run("expand", r.volume.clone(), self.expand(r)).await
    }

    async fn create_snapshot(self: Arc<Self>, r: Request<w::NewSnapshot>) -> Reply<w::OneSnapshot> {
        let r = r.into_inner();
        self.changes.clone().run("create snapshot", r.name.clone(), self.snapshot(r)).await
    }

    async fn delete_snapshot(self: Arc<Self>, r: Request<w::Id>) -> Reply<Empty> {
        let id = r.into_inner().id;
        self.changes.clone().run("delete snapshot", id.clone(), self.trash_snapshot(id)).await
    }

    async fn validate_volume_capabilities(
        self: Arc<Self>,
        r: Request<w::Validate>,
    ) -> Reply<w::Validated> {
        let w::Validate { volume, capabilities } = r.into_inner();
        capabilities.first().ok_or_else(no_capabilities)?;
        let labels = self.volume(&volume).await?.labels;
        let refusal = AccessType::of_all(&capabilities, &labels).err();
        Ok(Response::new(w::Validated {
            confirmed: refusal.is_none().then_some(w::Confirmed { capabilities }),
            why_not: refusal.map(|why| why.message().to_owned()).unwrap_or_default(),
        }))
    }

    async fn list_volumes(self: Arc<Self>, r: Request<w::VolumeQuery>) -> Reply<w::VolumePage> {
        let w::VolumeQuery { limit, token } = r.into_inner();
        if !token.is_empty() && !self.is_in_folder(&token) {
            return Err(bad_token());
        }
        let options =
            ListOptions::new().folder(&self.folder).after(token).limit(page_limit(limit)?);
        let page = self.client.list_volumes(&options).await.map_err(status)?;
        let entry = |volume: VolumeInfo| w::ListedVolume {
            volume: Some(volume_message(&volume)),
            published: Some(w::Published { nodes: volume.hosts }),
        };
        let entries = page.volumes.into_iter().map(entry).collect();
        Ok(Response::new(w::VolumePage { entries, token: page.next.unwrap_or_default() }))
    }

    async fn list_snapshots(
        self: Arc<Self>,
        r: Request<w::SnapshotQuery>,
    ) -> Reply<w::SnapshotPage> {
        let w::SnapshotQuery { limit, token, volume, id } = r.into_inner();
        let limit = page_limit(limit)?;
        let after = if token.is_empty() { 0 } else { token.parse().map_err(|_| bad_token())? };
        let mut all = if id.is_empty() {
            self.snapshots(after).await?
        } else {
            Vec::from_iter(find_snapshot(&self.client, &id).await?)
        };
        all.retain(|one| volume.is_empty() || one.volume_disk_id == volume);
        let token = if all.len() > limit { all[limit - 1].id.to_string() } else { String::new() };
        let entries = all.iter().take(limit).map(snapshot_message).collect();
        Ok(Response::new(w::SnapshotPage { entries, token }))
    }

    /// What the pool can still store, or the rest of the tenant's quota if that is less.
    async fn get_capacity(self: Arc<Self>, r: Request<w::CapacityQuery>) -> Reply<w::Size> {
        let name = Parameters::of(&r.get_ref().parameters)?.pool;
        let pools = self.client.pools().await.map_err(status)?;
        let pool = pools.iter().find(|pool| pool.name == name.as_deref().unwrap_or("default"));
        let tenants = self.client.tenants().await.map_err(status)?;
        let tenant = tenants.iter().find(|one| self.folder.split('/').next() == Some(&one.name));
        let allowed = tenant.and_then(|one| Some(one.quota.bytes?.saturating_sub(one.bytes)));
        let bytes = pool.map_or(0, |pool| pool.available_bytes).min(allowed.unwrap_or(u64::MAX));
        Ok(Response::new(w::Size { bytes: signed(bytes) }))
    }
}
