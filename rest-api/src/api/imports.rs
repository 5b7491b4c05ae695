//! Routes that import images. Only the console has them.
//!
//! An import runs with the console's own rights and not the user's, so every argument is checked
//! here.

use super::input::{Body, Filter, Parted, name, volume_path};
use super::problem::{Problem, ProblemKind};
use super::views::{Answer, Json, PageView};
use super::{Api, Principal, Shared};
use crate::imports::{ImportView, RunningImport};
use axum::Extension;
use axum::extract::Request;
use axum::http::StatusCode;
use http_body_util::BodyExt;
use hyper::body::Body as _;
use ogee_common::name::parse_id;
use ogee_common::size::ByteLen;
use ogee_proto::access::Role;
use ogee_sdk::ErrorKind;
use serde::Deserialize;
use std::io;
use std::time::Duration;
use tokio::io::{AsyncSeekExt, AsyncWriteExt};
use utoipa::{IntoParams, ToSchema};

/// The only route without a time limit for the whole request.
pub(super) const UPLOAD_PATH: &str = "/v1/uploads";
const UPLOAD_SILENCE_MAX: Duration = Duration::from_secs(60);

/// An image to import.
#[derive(Debug, Deserialize, ToSchema, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(super) struct NewImport {
    /// The new volume.
    volume: String,
    /// Where the image is, unless it is uploaded. Only an admin may name an internal address.
    url: Option<String>,
    /// Default: `default`.
    pool: Option<String>,
    /// That of the file, as `sha256:HEX` or `sha512:HEX`.
    checksum: Option<String>,
    /// Take the file as the bytes of a disk, even if its content is not recognised.
    #[serde(default)]
    raw: bool,
}

impl NewImport {
    /// The arguments for `ogee image import`. They are checked so that none can name a file on this
    /// host.
    fn arguments(&self, who: &Principal) -> Result<Vec<String>, Problem> {
        let mut arguments = vec![];
        if let Some(pool) = &self.pool {
            name("pool", pool)?;
            arguments.push(format!("--pool={pool}"));
        }
        if let Some(checksum) = &self.checksum {
            let digits = checksum.strip_prefix("sha256:").or(checksum.strip_prefix("sha512:"));
            if digits.is_none_or(|digits| hex::decode(digits).is_err()) {
                return Err(Problem::invalid("checksum: expected sha256:HEX or sha512:HEX"));
            }
            arguments.push(format!("--checksum={checksum}"));
        }
        arguments.extend(self.raw.then(|| "--format=raw".to_owned()));
        arguments.extend((who.role != Role::Admin).then(|| "--public-only".to_owned()));
        let is_web = |url: &str| url.starts_with("https://") || url.starts_with("http://");
        let source = match &self.url {
            Some(url) if is_web(url) && !url.contains(char::is_control) => url.clone(),
            Some(_) => return Err(Problem::invalid("url: it must begin with https:// or http://")),
            None => "-".to_owned(),
        };
        arguments.extend(["--".to_owned(), source, volume_path("volume", &self.volume)?]);
        Ok(arguments)
    }

    async fn begin(&self, api: &Api, who: &Principal) -> Result<RunningImport, Problem> {
        let volume = volume_path("volume", &self.volume)?;
        if parse_id(&volume).is_some() || !who.covers(&volume) {
            let why = format!("{} may not create a volume named {volume}", who.name);
            return Err(Problem::new(ProblemKind::Forbidden, why));
        }
        // This call also fails if the user's name has been revoked.
        match api.client.volume(volume.as_str()).await {
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) => return Err(error.into()),
            Ok(_) => {
                let why = format!("{volume} exists; choose another name");
                return Err(Problem::new(ProblemKind::AlreadyExists, why));
            }
        }
        let busy = || Problem::new(ProblemKind::Limit, "other imports are running; wait for them");
        api.console()?.imports.begin(who, &volume).ok_or_else(busy)
    }
}

#[allow(clippy::needless_pass_by_value, reason = "for `map_err`")]
fn failed(error: io::Error) -> Problem {
    Problem::new(ProblemKind::Internal, format!("start the import: {error}"))
}

/// Lists the imports of this console since it started.
#[utoipa::path(get, path = "/v1/imports", tag = "console",
    responses((status = 200, description = "done", body = PageView<ImportView>)))]
pub(super) async fn list_imports(
    api: Shared,
    Extension(who): Extension<Principal>,
) -> Answer<PageView<ImportView>> {
    Ok(Json::ok(PageView::whole(api.console()?.imports.list(&who))))
}

/// Starts to import an image from a URL.
#[utoipa::path(post, path = "/v1/imports", tag = "console", request_body = NewImport,
    responses((status = 202, description = "started", body = ImportView)))]
pub(super) async fn import_image(
    api: Shared,
    Extension(who): Extension<Principal>,
    Body(new): Body<NewImport>,
) -> Answer<ImportView> {
    if new.url.is_none() {
        return Err(Problem::invalid(format!("give a url, or send the file to {UPLOAD_PATH}")));
    }
    let arguments = new.arguments(&who)?;
    let import = new.begin(&api, &who).await?;
    Ok(Json::accepted(api.console()?.imports.start(import, &arguments, None).map_err(failed)?))
}

/// Receives an image as the body of the request, and then starts to import it.
#[utoipa::path(post, path = "/v1/uploads", tag = "console", params(NewImport),
    request_body(content = String, content_type = "application/octet-stream"),
    responses((status = 202, description = "received", body = ImportView)))]
pub(super) async fn upload_image(
    api: Shared,
    Extension(who): Extension<Principal>,
    Filter(new): Filter<NewImport>,
    request: Request,
) -> Answer<ImportView> {
    let imports = &api.console()?.imports;
    let mut body = request.into_body();
    let Some(total_bytes) = body.size_hint().exact().filter(|_| new.url.is_none()) else {
        return Err(Problem::invalid("an upload needs a Content-Length, and has no url"));
    };
    let room_bytes = imports.file_bytes_max().map_err(failed)?;
    if total_bytes > room_bytes {
        let room = ByteLen(room_bytes);
        let why =
            format!("the console's host has room for {room}; use a URL, or: ogee image import");
        return Err(Problem::new(ProblemKind::TooLarge, why));
    }
    let arguments = new.arguments(&who)?;
    let import = new.begin(&api, &who).await?;
    let mut file = tokio::fs::File::from_std(imports.temporary_file().map_err(failed)?);
    let mut done_bytes = 0;
    while done_bytes < total_bytes {
        import.report("upload", done_bytes, total_bytes);
        let frame = tokio::select! {
            frame = tokio::time::timeout(UPLOAD_SILENCE_MAX, body.frame()) => frame.ok().flatten(),
            () = import.cancelled() => None,
        };
        let Some(Ok(data)) = frame.and_then(Result::ok).map(|frame| frame.into_data()) else {
            return Err(Problem::new(ProblemKind::Malformed, "the upload has ended early"));
        };
        file.write_all(&data).await.map_err(failed)?;
        done_bytes += data.len() as u64;
    }
    file.flush().await.map_err(failed)?;
    file.rewind().await.map_err(failed)?;
    let started = imports.start(import, &arguments, Some(file.into_std().await));
    Ok(Json::accepted(started.map_err(failed)?))
}

/// Cancels an import, which then leaves no volume.
#[utoipa::path(delete, path = "/v1/imports/{import}", tag = "console",
    params(("import" = u64, Path, description = "its id")),
    responses((status = 204, description = "it is being cancelled")))]
pub(super) async fn cancel_import(
    api: Shared,
    Extension(who): Extension<Principal>,
    Parted(id): Parted<u64>,
) -> Result<StatusCode, Problem> {
    match api.console()?.imports.cancel(&who, id) {
        true => Ok(StatusCode::NO_CONTENT),
        false => Err(Problem::new(ProblemKind::NotFound, format!("there is no import {id}"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_argument_names_a_file_and_only_an_admin_reaches_internal_addresses() {
        let arguments = |who: &str, url: &str, checksum: Option<&str>| {
            let (url, checksum) = (Some(url.into()), checksum.map(Into::into));
            let new = NewImport { volume: "t/a".into(), url, pool: None, checksum, raw: false };
            new.arguments(&who.parse().unwrap()).map(|all| all.join(" ")).ok()
        };
        let url = "https://example.org/a";
        assert_eq!(arguments("admin:ada", url, None).unwrap(), format!("-- {url} t/a"));
        assert!(arguments("operator:tina@t", url, None).unwrap().starts_with("--public-only "));
        assert_eq!(arguments("admin:ada", "/srv/disk.raw", None), None);
        assert_eq!(arguments("admin:ada", url, Some("/srv/SHA256SUMS")), None);
    }
}
