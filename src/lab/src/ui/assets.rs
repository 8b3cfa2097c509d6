//! The files of the web UI.

use axum::extract::Path;
use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};

macro_rules! files {
    ($($name:literal),+ $(,)?) => {
        /// All files, by name.
        const FILES: &[(&str, &str)] = &[$(($name, include_str!(concat!("page/", $name)))),+];
    };
}

files!(
    "index.html",
    "style.css",
    "app.js",
    "charts.js",
    "diagram.js",
    "dom.js",
    "lessons.js",
    "links.js",
    "members.js",
    "panels.js",
    "ring.js",
    "slots.js",
    "timeline.js",
);

/// Serves the HTML document.
pub(super) async fn index() -> Response {
    file(Path("index.html".to_owned())).await
}

/// Serves one of its files.
pub(super) async fn file(Path(name): Path<String>) -> Response {
    let Some((_, text)) = FILES.iter().find(|(known, _)| *known == name) else {
        return (StatusCode::NOT_FOUND, "the web UI has no such file\n").into_response();
    };
    let kind = match name.rsplit_once('.').map(|(_, extension)| extension) {
        Some("html") => "text/html; charset=utf-8",
        Some("css") => "text/css; charset=utf-8",
        _ => "text/javascript; charset=utf-8",
    };
    ([(CONTENT_TYPE, kind)], *text).into_response()
}
