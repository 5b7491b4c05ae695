//! The five snapshot actions. They use native volume snapshots, which are exact and exist as soon
//! as the request returns.

use super::find::{Located, check_user, is_of};
use super::ids::CurveId;
use super::params::{Code, Params, Result, file_of, path_of};
use super::{Curve, Reply};
use ogee_common::name::{check_name, id_text};
use ogee_proto::{MdsErrorKind, mds as m};
use serde_json::{Value, json};

/// Curve's `Status` of a snapshot: done.
const DONE: u32 = 0;
/// Curve's `Status` "pending". We report it while the snapshot is not readable yet, because the
/// volume's client was unreachable and the chunkservers must first block its delayed writes.
const PENDING: u32 = 1;
/// Curve's progress value for a snapshot that has just started.
const PROGRESS_CREATED: u32 = 5;

pub(super) fn uuid(snapshot: &m::Snapshot) -> CurveId {
    CurveId::Snapshot { volume: snapshot.volume, snapshot: snapshot.id }
}

fn status(snapshot: &m::Snapshot) -> u32 {
    if snapshot.ready { DONE } else { PENDING }
}

fn shown(volume: &m::Volume, snapshot: &m::Snapshot) -> Value {
    json!({
        "UUID": uuid(snapshot).to_string(),
        "User": volume.tenant,
        "File": file_of(&snapshot.volume_path),
        "SeqNum": snapshot.seq,
        "Name": snapshot.name,
        // Curve's times are microseconds.
        "Time": snapshot.created_unix_ms.saturating_mul(1000),
        "FileLength": snapshot.size_bytes,
        "Status": status(snapshot),
        "Progress": if snapshot.ready { 100 } else { PROGRESS_CREATED },
    })
}

fn listed(list: Vec<Located>, params: &Params) -> Reply {
    let page = params.page()?;
    let total = list.len();
    let items: Vec<Value> =
        page.of(list).iter().map(|(volume, snapshot)| shown(volume, snapshot)).collect();
    Ok(json!({"TotalCount": total, "Snapshots": items}))
}

/// Whether `File` is omitted or names this volume.
fn is_file(params: &Params, volume: &m::Volume) -> bool {
    // A deleted volume has no path to compare.
    ogee_common::name::parse_id(&volume.path).is_some()
        || params
            .given("File")
            .is_none_or(|file| path_of(file).as_deref() == Some(volume.path.as_str()))
}

fn check_user_and_file(params: &Params, volume: &m::Volume, user: &str) -> Result<()> {
    check_user(volume, user)?;
    if is_file(params, volume) { Ok(()) } else { Err(Code::NameMismatch) }
}

impl Curve {
    async fn of_uuid(&self, uuid: &str) -> Result<Option<Located>> {
        match CurveId::parse(uuid) {
            Some(CurveId::Snapshot { volume, snapshot }) => self.snapshot(volume, snapshot).await,
            _ => Ok(None),
        }
    }

    /// `CreateSnapshot`.
    pub(super) async fn create_snapshot(&self, params: &Params) -> Reply {
        let user = params.wanted("User")?;
        let file = params.wanted("File")?;
        let name = params.wanted("Name")?;
        check_name(name).map_err(|_| Code::BadRequest)?;
        let path = path_of(file).ok_or(Code::NoFile)?;
        let volume = self.volume_at(&path).await?.ok_or(Code::NoFile)?;
        check_user(&volume, user)?;
        let request = m::CreateSnapshotRequest { path: id_text(volume.id), name: name.to_owned() };
        let made = self.mds.create_snapshot(request).await;
        let snapshot = made.map_err(|e| match e.kind {
            MdsErrorKind::AlreadyExists => Code::TaskExists,
            MdsErrorKind::Limit => Code::SnapshotLimit,
            _ => Code::of("create a snapshot", &e),
        })?;
        Ok(json!({"UUID": uuid(&snapshot).to_string()}))
    }

    /// `DeleteSnapshot`. A missing snapshot is not an error.
    pub(super) async fn delete_snapshot(&self, params: &Params) -> Reply {
        let user = params.wanted("User")?;
        let uuid = params.wanted("UUID")?;
        let Some((volume, snapshot)) = self.of_uuid(uuid).await? else { return Ok(json!({})) };
        check_user_and_file(params, &volume, user)?;
        if !snapshot.ready {
            return Err(Code::DeleteUnfinished);
        }
        self.remove(snapshot).await
    }

    async fn remove(&self, snapshot: m::Snapshot) -> Reply {
        let request =
            m::DeleteSnapshotRequest { path: id_text(snapshot.volume), name: id_text(snapshot.id) };
        match self.mds.trash_snapshot(request).await {
            Err(e) if e.kind != MdsErrorKind::NotFound => Err(Code::of("delete a snapshot", &e)),
            _ => Ok(json!({})),
        }
    }

    /// `CancelSnapshot`. Almost always too late, because a snapshot takes milliseconds.
    pub(super) async fn cancel_snapshot(&self, params: &Params) -> Reply {
        let user = params.wanted("User")?;
        let uuid = params.wanted("UUID")?;
        let _ = params.wanted("File")?;
        let (volume, snapshot) = self.of_uuid(uuid).await?.ok_or(Code::CancelFinished)?;
        check_user_and_file(params, &volume, user)?;
        if snapshot.ready {
            return Err(Code::CancelFinished);
        }
        self.remove(snapshot).await
    }

    /// `GetFileSnapshotInfo`.
    pub(super) async fn snapshot_info(&self, params: &Params) -> Reply {
        let user = params.wanted("User")?;
        params.page()?;
        if let Some(uuid) = params.get("UUID") {
            let (volume, snapshot) = self.of_uuid(uuid).await?.ok_or(Code::NoFile)?;
            check_user_and_file(params, &volume, user)?;
            return listed(vec![(volume, snapshot)], params);
        }
        let found = self.snapshots_by_file(params).await?;
        listed(found.into_iter().filter(|(volume, _)| is_of(volume, user)).collect(), params)
    }

    /// `GetFileSnapshotList`: every parameter is a filter.
    pub(super) async fn snapshot_list(&self, params: &Params) -> Reply {
        params.page()?;
        let found = match params.given("UUID") {
            Some(uuid) => {
                Vec::from_iter(self.of_uuid(uuid).await?.filter(|(v, _)| is_file(params, v)))
            }
            None => self.snapshots_by_file(params).await?,
        };
        let suits = |(volume, snapshot): &Located| {
            params.given("User").is_none_or(|user| is_of(volume, user))
                && params.allows("Status", &status(snapshot).to_string())
        };
        listed(found.into_iter().filter(suits).collect(), params)
    }

    /// The snapshots of `File`, or of all volumes.
    async fn snapshots_by_file(&self, params: &Params) -> Result<Vec<Located>> {
        let is_of_user = |v: &m::Volume| params.given("User").is_none_or(|user| is_of(v, user));
        let volumes = match params.given("File") {
            Some(file) => self.volume_of(file).await?.into_iter().collect(),
            None => self.volumes(|v| v.snapshots > 0 && is_of_user(v)).await?,
        };
        self.snapshots_of_all(volumes).await
    }
}
