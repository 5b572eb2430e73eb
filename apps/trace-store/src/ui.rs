//! Serves the Jaeger UI.

use axum::http::{StatusCode, Uri, header};
use axum::response::{IntoResponse as _, Response};

use super::{failure, unzipped};

/// Gives the names of spans half of the window, unless the user has chosen a width. The UI's default of a quarter cuts off the
/// steps of a commit. The UI has no setting for this, and reads the width from the browser's storage.
const WIDEN_NAMES: &str = "<script>localStorage.spanNameColumnWidth ??= 0.5</script>";

pub(super) async fn file(uri: Uri) -> Response {
    let path = uri.path().trim_start_matches('/');
    // The UI has one page, which reads the path itself.
    let is_page = !path.starts_with("static/") && !path.starts_with("api/");
    let name = if is_page { "index.html" } else { path };
    let Some(gzipped) = plinth_jaeger_ui::gzipped(name) else {
        return failure(StatusCode::NOT_FOUND, "not found");
    };
    let headers = [(header::CONTENT_TYPE, content_type(name))];
    match unzipped(gzipped) {
        Ok(bytes) if is_page => {
            let page = String::from_utf8_lossy(&bytes).replacen(
                "</title>",
                &format!("</title>{WIDEN_NAMES}"),
                1,
            );
            (headers, page).into_response()
        }
        result => result.map(|bytes| (headers, bytes)).into_response(),
    }
}

fn content_type(name: &str) -> &'static str {
    match name.rsplit('.').next() {
        Some("html") => "text/html; charset=utf-8",
        Some("js") => "text/javascript",
        Some("css") => "text/css",
        Some("svg") => "image/svg+xml",
        Some("png") => "image/png",
        Some("ico") => "image/x-icon",
        _ => "application/octet-stream",
    }
}
