//! Responses of the web UI's API.

use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use consensusctl_cluster::{Error, Result};
use serde::Serialize;
use serde_json::json;

/// Converts `result` into an HTTP response with a JSON body. An error becomes status 409, with the fields `error` and
/// `hint`.
pub(super) fn respond<T: Serialize>(result: Result<T>) -> Response {
    match result {
        Ok(value) => document(&value),
        Err(Error { message, hint, .. }) => {
            (StatusCode::CONFLICT, document(&json!({"error": message, "hint": hint}))).into_response()
        }
    }
}

fn document(value: &impl Serialize) -> Response {
    // This cannot fail: there are only strings, numbers, and lists and maps of them.
    let text = serde_json::to_string(value).unwrap_or_default();
    ([(CONTENT_TYPE, "application/json")], text).into_response()
}
