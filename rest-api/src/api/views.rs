//! JSON response bodies of the REST API. Sizes are in bytes, times in milliseconds since 1970 (0
//! means not yet). No IO.

use super::input::cursor;
use super::problem::Problem;
use axum::body::Body;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use serde::Serialize;
use utoipa::ToSchema;

/// A page of a list.
#[derive(Debug, Serialize, ToSchema)]
pub(super) struct PageView<T> {
    /// The entries, in the list's order.
    pub(super) items: Vec<T>,
    /// Pass this as `cursor` to get the next page. Omitted on the last page.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) next_cursor: Option<String>,
}

impl<T> PageView<T> {
    /// A list that always has one page.
    pub(super) const fn whole(items: Vec<T>) -> Self {
        Self { items, next_cursor: None }
    }

    /// The first `limit` entries of `rest`. If more follow, the cursor holds the last one's `key`.
    pub(super) fn first(
        list: &str,
        mut rest: impl Iterator<Item: Into<T>>,
        limit: usize,
        key: impl Fn(&T) -> String,
    ) -> Self {
        let items: Vec<T> = rest.by_ref().take(limit).map(Into::into).collect();
        let next_cursor = rest.next().and(items.last()).map(|last| cursor(list, &key(last)));
        Self { items, next_cursor }
    }
}

/// The repositories that this instance knows.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Repositories)]
pub(super) struct RepositoriesView {
    /// Their names.
    pub(super) items: Vec<String>,
}

/// The health of this instance.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Health)]
pub(super) struct HealthView {
    /// `ok`
    pub(super) status: &'static str,
}

/// What a handler returns.
pub(super) type Answer<T> = Result<Json<T>, Problem>;

/// A JSON response.
#[derive(Debug)]
pub(super) struct Json<T>(pub(super) StatusCode, pub(super) T);

impl<T> Json<T> {
    pub(super) fn ok(body: T) -> Self {
        Self(StatusCode::OK, body)
    }

    pub(super) fn created(body: T) -> Self {
        Self(StatusCode::CREATED, body)
    }

    pub(super) fn accepted(body: T) -> Self {
        Self(StatusCode::ACCEPTED, body)
    }
}

impl<T: Serialize> IntoResponse for Json<T> {
    fn into_response(self) -> Response {
        let json = serde_json::to_vec(&self.1).expect("answers are text and numbers");
        (self.0, [(header::CONTENT_TYPE, "application/json")], Body::from(json)).into_response()
    }
}
