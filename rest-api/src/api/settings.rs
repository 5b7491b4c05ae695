//! Routes with which an admin sets a cluster up: repositories, notifications and invitations.

use super::input::{Body, Parted, name};
use super::problem::{MdsResult, Problem, ProblemKind};
use super::users::require_admin;
use super::views::{Answer, Json, PageView};
use super::{Principal, Shared};
use axum::Extension;
use axum::http::StatusCode;
use ogee_proto::mds::{self as m, notify_endpoint::Kind};
use ogee_snapclone::{RepoErrorKind, RepoLocation};
use rustix::fs::{Access, access};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::io;
use std::path::Path;
use utoipa::ToSchema;

/// An encrypted repository, which is created if it does not exist.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct NewRepository {
    /// The name by which tasks and policies will know it.
    name: String,
    /// `s3://bucket/prefix`, or `file:///folder` if all storage hosts share that folder.
    url: String,
    /// The S3 server, as `http(s)://host:port`. Default: Amazon's.
    endpoint: Option<String>,
    region: Option<String>,
    access_key_id: Option<String>,
    secret_access_key: Option<String>,
    /// The encryption key: 64 hexadecimal digits, which must be random for a new repository.
    key: String,
    /// Only return the recovery file, so that it can be stored before anything uses the key.
    #[serde(default)]
    dry_run: bool,
}

impl NewRepository {
    fn location(&self) -> Result<RepoLocation, Problem> {
        if hex::decode(&self.key).map_or(true, |key| key.len() != 32) {
            return Err(Problem::invalid("key: expected 64 hexadecimal digits"));
        }
        if self.endpoint.as_ref().is_some_and(|endpoint| endpoint.contains('@')) {
            return Err(Problem::invalid("endpoint: it must not contain a password"));
        }
        let s3_keys = match (&self.access_key_id, &self.secret_access_key) {
            _ if self.url.starts_with("file:///") => None,
            (Some(id), Some(secret)) if self.url.starts_with("s3://") => {
                Some(json!({"access_key_id": id, "secret_access_key": secret}))
            }
            _ => {
                let why = "give s3://BUCKET/PREFIX with both of its credentials, or file:///FOLDER";
                return Err(Problem::invalid(why));
            }
        };
        let Self { url, endpoint, region, key, .. } = self;
        let fields = json!({"url": url, "endpoint": endpoint, "region": region, "key": key, "s3_keys": s3_keys});
        Ok(serde_json::from_value(fields).expect("these are the fields of a location"))
    }

    /// The error for a repository folder that this process cannot write to; the console's systemd
    /// unit may write only to its own folder. It advises running the command as root, which also
    /// gives the folder the owner and group that the daemons need.
    fn inaccessible_folder(&self, why: &str) -> Problem {
        let Self { name, url, .. } = self;
        Problem::invalid(format!(
            "this service may not write to {url} ({why}); instead, run as root on a storage host: \
             ogee repo add {name} '{url}' --save {name}.toml"
        ))
    }
}

/// Fails unless this process may create files in `folder`, or in its nearest parent that exists,
/// and other processes would see them there.
fn check_creatable(folder: &Path) -> io::Result<()> {
    let mounts = std::fs::read("/proc/self/mountinfo").unwrap_or_default();
    if let Some(private) = private_mount_of(folder, &String::from_utf8_lossy(&mounts)) {
        return Err(io::Error::other(format!(
            "systemd gives it a private {private}, so it could not list the backups either; a \
             folder outside {private} is better"
        )));
    }
    let mut answers = folder.ancestors().map(|dir| access(dir, Access::WRITE_OK));
    Ok(answers.find(|answer| *answer != Err(Errno::NOENT)).unwrap_or(Ok(()))?)
}

/// The mount point of systemd's `PrivateTmp` that contains `folder`, if there is one. `mounts` has
/// the format of `/proc/self/mountinfo`, whose fourth and fifth fields are the mounted folder and
/// the mount point.
fn private_mount_of<'a>(folder: &Path, mounts: &'a str) -> Option<&'a str> {
    mounts.lines().find_map(|line| {
        let mut fields = line.split(' ').skip(3);
        let (root, point) = (fields.next()?, fields.next()?);
        (root.contains("/systemd-private-") && folder.starts_with(point)).then_some(point)
    })
}

/// What a restore needs once this cluster is lost.
#[derive(Serialize, ToSchema)]
pub(super) struct AddedRepository {
    /// The content of the file for `ogee repo add --from`. Keep it outside this site.
    recovery_file: String,
    warning: Option<&'static str>,
}

/// Checks or creates a repository, and adds it to the cluster. For admins.
#[utoipa::path(post, path = "/v1/repositories", tag = "backups", request_body = NewRepository,
    responses((status = 200, description = "done", body = AddedRepository)))]
pub(super) async fn add_repository(
    api: Shared,
    Extension(who): Extension<Principal>,
    Body(new): Body<NewRepository>,
) -> Answer<AddedRepository> {
    require_admin(&api, &who).await?;
    name("name", &new.name)?;
    let location = new.location()?;
    if api.repository_names().await?.contains(&new.name) {
        let why = format!("repository {} exists; choose another name", new.name);
        return Err(Problem::new(ProblemKind::AlreadyExists, why));
    }
    let unusable = |error| Problem::invalid(ogee_snapclone::service::chain(&error));
    let (found, lacks_bucket) = match location.open().await {
        Ok(repository) => (Some(repository), false),
        Err(error) if error.kind == RepoErrorKind::NoRepository => (None, false),
        Err(error) if error.kind == RepoErrorKind::NoStorage && location.folder().is_none() => {
            (None, true)
        }
        Err(error) if error.kind == RepoErrorKind::Denied && location.folder().is_some() => {
            return Err(new.inaccessible_folder(&ogee_snapclone::service::chain(&error)));
        }
        Err(error) => return Err(unusable(error)),
    };
    if let Some(folder) = location.folder().filter(|_| found.is_none()) {
        let folder = folder.to_owned();
        let checked = tokio::task::spawn_blocking(move || check_creatable(&folder)).await;
        checked
            .expect("it is never aborted")
            .map_err(|e| new.inaccessible_folder(&e.to_string()))?;
    }
    let mut added =
        AddedRepository { recovery_file: location.recovery_file(&new.name), warning: None };
    if new.dry_run {
        return Ok(Json::ok(added));
    }
    let repository = match found {
        Some(repository) => repository,
        None => {
            location.create_storage(lacks_bucket).await.map_err(unusable)?;
            location.create(None).await.map_err(unusable)?
        }
    };
    let access = location.for_cluster(&new.name, repository.id());
    api.mds.add_repository(access).await.context(&format!("add repository {}", new.name))?;
    added.warning = lacks_bucket.then_some(
        "the bucket was created without versioning or Object Lock, so whoever has its credentials \
         can delete the backups",
    );
    Ok(Json::ok(added))
}

/// A webhook or mail address to which the cluster reports its problems.
#[derive(Debug, Serialize, ToSchema)]
pub(super) struct NotifyTargetView {
    name: String,
    /// For people. It holds no secret.
    destination: String,
    min_severity: &'static str,
    /// When the last message other than a test was delivered.
    delivered_unix_ms: Option<u64>,
    /// Why the last delivery has failed.
    error: Option<String>,
}

/// Lists the targets of notifications. For admins.
#[utoipa::path(get, path = "/v1/notifications", tag = "cluster",
    responses((status = 200, description = "done", body = PageView<NotifyTargetView>)))]
pub(super) async fn list_notify_targets(api: Shared) -> Answer<PageView<NotifyTargetView>> {
    let listed = api.mds.list_notify_targets().await.context("list the notification targets")?;
    let view = |target: m::NotifyTarget| NotifyTargetView {
        min_severity: target.min_severity().as_str(),
        name: target.name,
        destination: target.destination,
        delivered_unix_ms: target.delivered_unix_ms,
        error: target.error,
    };
    Ok(Json::ok(PageView::whole(listed.targets.into_iter().map(view).collect())))
}

/// A target for notifications: either `webhook`, or `to`, `from` and `smtp`.
#[derive(Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields, default)]
pub(super) struct NewNotifyTarget {
    name: String,
    /// Each message is posted as JSON to this URL.
    webhook: Option<String>,
    /// The mail addresses of the recipients.
    to: Vec<String>,
    /// The sender's mail address.
    from: String,
    /// The mail server, as `HOST[:PORT]`.
    smtp: String,
    /// `starttls` (the default), `implicit` or `off`.
    smtp_tls: Option<String>,
    smtp_user: String,
    smtp_password: String,
    /// `served` (the default), `at-risk` or `stalled`.
    min_severity: Option<String>,
    /// A problem is sent after it has lasted this long. Default: 30.
    delay_seconds: Option<u32>,
}

/// Sends problems and failed backups to a further target from now on. For admins.
#[utoipa::path(post, path = "/v1/notifications", tag = "cluster", request_body = NewNotifyTarget,
    responses((status = 204, description = "done")))]
pub(super) async fn add_notify_target(
    api: Shared,
    Body(new): Body<NewNotifyTarget>,
) -> Result<StatusCode, Problem> {
    let tls = m::MailTls::parse(new.smtp_tls.as_deref().unwrap_or("starttls"));
    let tls =
        tls.ok_or_else(|| Problem::invalid("smtp_tls: expected starttls, implicit or off"))?;
    let severity = m::Severity::parse(new.min_severity.as_deref().unwrap_or("served"));
    let severity = severity
        .ok_or_else(|| Problem::invalid("min_severity: expected served, at-risk or stalled"))?;
    let kind = match new.webhook {
        Some(url) => Kind::Webhook(m::WebhookEndpoint { url }),
        None => Kind::Mail(m::MailEndpoint {
            server: new.smtp,
            tls: tls.into(),
            user: new.smtp_user,
            password: new.smtp_password,
            from: new.from,
            to: new.to,
        }),
    };
    let action = format!("add notification target {}", new.name);
    let request = m::AddNotifyTargetRequest {
        name: new.name,
        endpoint: Some(m::NotifyEndpoint { kind: Some(kind) }),
        min_severity: severity.into(),
        delay_seconds: new.delay_seconds.unwrap_or(30),
    };
    api.mds.add_notify_target(request).await.context(&action)?;
    Ok(StatusCode::NO_CONTENT)
}

/// Removes a target of notifications. For admins.
#[utoipa::path(delete, path = "/v1/notifications/{name}", tag = "cluster",
    params(("name" = String, Path, description = "the target")),
    responses((status = 204, description = "done")))]
pub(super) async fn remove_notify_target(
    api: Shared,
    Parted(name): Parted<String>,
) -> Result<StatusCode, Problem> {
    let action = format!("remove notification target {name}");
    api.mds.remove_notify_target(m::NotifyTargetRequest { name }).await.context(&action)?;
    Ok(StatusCode::NO_CONTENT)
}

/// Has the MDS leader send a test message. For admins.
#[utoipa::path(post, path = "/v1/notifications/{name}/test", tag = "cluster",
    params(("name" = String, Path, description = "the target")),
    responses((status = 204, description = "the target has accepted it")))]
pub(super) async fn test_notify_target(
    api: Shared,
    Parted(name): Parted<String>,
) -> Result<StatusCode, Problem> {
    let action = format!("test notification target {name}");
    let reply =
        api.mds.test_notify_target(m::NotifyTargetRequest { name }).await.context(&action)?;
    let Some(why) = reply.error else { return Ok(StatusCode::NO_CONTENT) };
    let why = format!("{action}: {} could not deliver the message: {why}", reply.sender);
    Err(Problem::new(ProblemKind::Unavailable, why))
}

/// A machine or a person that is to get a certificate.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct NewInvitation {
    /// `ROLE:NAME` or `ROLE:NAME@TENANT`, where the role is `host`, `operator` or `viewer`.
    principal: String,
}

/// An invitation.
#[derive(Serialize, ToSchema)]
pub(super) struct InvitationToken {
    /// For `ogee access join`, which can use it once, within an hour.
    token: String,
}

/// Invites a hypervisor or a user of the command line. For admins.
#[utoipa::path(post, path = "/v1/invitation-tokens", tag = "cluster", request_body = NewInvitation,
    responses((status = 201, description = "done", body = InvitationToken)))]
pub(super) async fn invite(api: Shared, Body(new): Body<NewInvitation>) -> Answer<InvitationToken> {
    let action = format!("invite {}", new.principal);
    let request = m::InviteRequest { principal: new.principal, groups: vec![] };
    let token = api.mds.invite(request).await.context(&action)?.token;
    Ok(Json::created(InvitationToken { token }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_folder_in_a_private_tmp_is_recognised() {
        let mounts = "\
            21 1 8:1 / / ro - ext4 /dev/sda1 rw\n\
            22 21 0:30 / /tmp rw - tmpfs tmpfs rw\n\
            23 21 8:1 /var/tmp/systemd-private-1f-a.service-Xy/tmp /var/tmp rw - ext4 /dev/sda1 rw";
        let found = ["/var/tmp/a/b", "/var/tmpfiles", "/tmp/a", "/srv/a"]
            .map(|folder| private_mount_of(Path::new(folder), mounts));
        assert_eq!(found, [Some("/var/tmp"), None, None, None]);
    }
}
