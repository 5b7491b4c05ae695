//! Handler responses: JSON with a status, or a [`Problem`].

use super::problem::Problem;
use axum::body::Body;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use serde::Serialize;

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
