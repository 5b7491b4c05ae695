//! Parses untrusted request input: path, query, JSON body, idempotency key and cursor.
//!
//! Invariants: malformed input yields a [`Problem`], never a panic; unknown query and body fields
//! are errors; at most [`API_BODY_BYTES_MAX`] bytes of a body are read.

use super::problem::{Problem, ProblemKind};
use crate::limits::API_BODY_BYTES_MAX;
use axum::extract::{FromRequest, FromRequestParts, Path, Query, Request};
use axum::http::request::Parts;
use axum::http::{HeaderMap, header};
use http_body_util::{BodyExt, LengthLimitError, Limited};
use ogee_common::limits::{API_PAGE_DEFAULT, API_PAGE_MAX};
use ogee_common::name::{VolumePath, check_name};
use ring::digest::{SHA256, digest};
use serde::de::DeserializeOwned;

const IDEMPOTENCY_KEY: &str = "idempotency-key";
/// Maximum length of an idempotency key.
const KEY_BYTES_MAX: usize = 256;

/// Path parameters, percent-decoded.
pub(super) struct Parted<T>(pub(super) T);

impl<T: DeserializeOwned + Send, S: Send + Sync> FromRequestParts<S> for Parted<T> {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, Problem> {
        let found = Path::<T>::from_request_parts(parts, state).await;
        Ok(Self(found.map_err(|e| malformed("the path", e.body_text()))?.0))
    }
}

/// Query parameters.
pub(super) struct Filter<T>(pub(super) T);

impl<T: DeserializeOwned, S: Send + Sync> FromRequestParts<S> for Filter<T> {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, Problem> {
        let found = Query::<T>::from_request_parts(parts, state).await;
        Ok(Self(found.map_err(|e| malformed("the query", e.body_text()))?.0))
    }
}

/// A JSON body; an empty one counts as `{}`.
pub(super) struct Body<T>(pub(super) T);

impl<T: DeserializeOwned, S: Send + Sync> FromRequest<S> for Body<T> {
    type Rejection = Problem;

    async fn from_request(request: Request, _state: &S) -> Result<Self, Problem> {
        let (parts, body) = request.into_parts();
        let bytes = match Limited::new(body, API_BODY_BYTES_MAX).collect().await {
            Ok(collected) => collected.to_bytes(),
            Err(e) if e.is::<LengthLimitError>() => {
                let why = format!("the body exceeds {API_BODY_BYTES_MAX} bytes");
                return Err(Problem::new(ProblemKind::TooLarge, why));
            }
            Err(_) => return Err(Problem::new(ProblemKind::Malformed, "the body ended early")),
        };
        if bytes.is_empty() {
            return parse(b"{}");
        }
        let media = parts.headers.get(header::CONTENT_TYPE).and_then(|v| v.to_str().ok());
        let media = media.unwrap_or_default().split(';').next().unwrap_or_default().trim();
        if !media.eq_ignore_ascii_case("application/json") {
            let why = "send the header Content-Type: application/json";
            return Err(Problem::new(ProblemKind::MediaType, why));
        }
        parse(&bytes)
    }
}

fn parse<T: DeserializeOwned>(bytes: &[u8]) -> Result<Body<T>, Problem> {
    // Serde would also fill a struct from an array.
    if !bytes.trim_ascii_start().starts_with(b"{") {
        return Err(malformed("the body", "expected a JSON object"));
    }
    serde_json::from_slice(bytes).map(Body).map_err(|e| malformed("the body", e))
}

pub(super) fn malformed(what: &str, why: impl std::fmt::Display) -> Problem {
    Problem::new(ProblemKind::Malformed, format!("{what}: {why}"))
}

/// Validates and normalizes a volume path.
pub(super) fn volume_path(what: &str, text: &str) -> Result<String, Problem> {
    let path = VolumePath::parse(text).map(|path| path.to_string());
    path.map_err(|e| Problem::invalid(format!("{what} {text:?}: {e}")))
}

/// Validates the name of a snapshot or pool.
pub(super) fn name(what: &str, text: &str) -> Result<(), Problem> {
    check_name(text).map_err(|e| Problem::invalid(format!("{what} {text:?}: {e}")))
}

/// Derives the task key from the request's idempotency key, scoped to the caller `who`. The result
/// is empty if the request has no key.
pub(super) fn task_key(headers: &HeaderMap, who: &str) -> Result<Vec<u8>, Problem> {
    let mut all = headers.get_all(IDEMPOTENCY_KEY).iter();
    let Some(value) = all.next() else { return Ok(vec![]) };
    let text = value.to_str().unwrap_or_default();
    let fits = (1..=KEY_BYTES_MAX).contains(&text.len())
        && text.bytes().all(|b| b.is_ascii_graphic() || b == b' ');
    if !fits || all.next().is_some() {
        let why = format!(
            "Idempotency-Key must appear once and have 1 to {KEY_BYTES_MAX} visible ASCII characters"
        );
        return Err(Problem::new(ProblemKind::Malformed, why));
    }
    let whole = format!("ogee-idempotency-key\n{who}\n{text}");
    Ok(digest(&SHA256, whole.as_bytes()).as_ref()[..16].to_vec())
}

/// Parses a label filter, `key=value,key=value`. A comma that is not followed by `key=` is part of
/// the value.
pub(super) fn labels(filter: Option<&str>) -> Result<ogee_sdk::Labels, Problem> {
    let mut pairs: Vec<(String, String)> = vec![];
    for part in filter.into_iter().flat_map(|filter| filter.split(',')) {
        match (part.split_once('='), pairs.last_mut()) {
            (Some((key, value)), _) => pairs.push((key.to_owned(), value.to_owned())),
            (None, Some((_, value))) => *value += &format!(",{part}"),
            (None, None) => return Err(Problem::invalid("labels: expected key=value,key=value")),
        }
    }
    Ok(pairs.into_iter().collect())
}

/// Validates the page size, or returns the default.
pub(super) fn page_limit(limit: Option<u32>) -> Result<usize, Problem> {
    match limit {
        None => Ok(API_PAGE_DEFAULT),
        Some(n) if (1..=API_PAGE_MAX).contains(&(n as usize)) => Ok(n as usize),
        Some(n) => {
            Err(Problem::invalid(format!("invalid limit {n}: expected 1 to {API_PAGE_MAX}")))
        }
    }
}

/// Encodes an opaque cursor from the list's name and the last entry of the current page.
pub(super) fn cursor(list: &str, last: &str) -> String {
    hex::encode(format!("{list}\n{last}").as_bytes())
}

pub(super) fn wrong_cursor() -> Problem {
    Problem::new(ProblemKind::Malformed, "invalid cursor for this list")
}

/// Like [`after`], for a list that is sorted by id. Without a cursor it is 0.
pub(super) fn after_id(list: &str, cursor: Option<&str>) -> Result<u64, Problem> {
    after(list, cursor)?.map_or(Ok(0), |id| id.parse().map_err(|_| wrong_cursor()))
}

/// Decodes a cursor of `list` into the last entry of the previous page.
pub(super) fn after(list: &str, cursor: Option<&str>) -> Result<Option<String>, Problem> {
    let Some(text) = cursor else { return Ok(None) };
    let bytes = hex::decode(text).ok();
    let whole = bytes.and_then(|bytes| String::from_utf8(bytes).ok()).ok_or_else(wrong_cursor)?;
    let (of, last) = whole.split_once('\n').ok_or_else(wrong_cursor)?;
    if of == list { Ok(Some(last.to_owned())) } else { Err(wrong_cursor()) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn a_key_is_the_users_and_always_the_same() {
        let headers = |value: &str| {
            let mut headers = HeaderMap::new();
            headers.append(IDEMPOTENCY_KEY, value.parse().expect("a value"));
            headers
        };
        let key = |value: &str, who: &str| task_key(&headers(value), who);
        assert_eq!(task_key(&HeaderMap::new(), "ops"), Ok(vec![]));
        assert_eq!(key("a", "ops").map(|k| k.len()), Ok(16));
        assert_eq!(key("a", "ops"), key("a", "ops"));
        assert_ne!(key("a", "ops"), key("b", "ops"));
        assert_ne!(key("a", "ops"), key("a", "dev"));
        assert!(key("", "ops").is_err() && key(&"x".repeat(257), "ops").is_err());
        let mut twice = headers("a");
        twice.append(IDEMPOTENCY_KEY, "b".parse().expect("a value"));
        assert!(task_key(&twice, "ops").is_err());
    }

    proptest! {
        #[test]
        fn cursors_come_back_and_others_are_refused(last in "[ -~é]{0,40}", text in "[0-9a-fé]{0,20}") {
            prop_assert_eq!(after("tasks", Some(&cursor("tasks", &last))), Ok(Some(last.clone())));
            prop_assert!(after("backups", Some(&cursor("tasks", &last))).is_err());
            prop_assert!(after("tasks", Some(&text)).is_err());
        }
    }
}
