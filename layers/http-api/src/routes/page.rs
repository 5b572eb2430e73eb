//! The page of the cluster at `/`. Everything that it needs is in the executable; what it shows it asks the gateway
//! for, as any other caller.

use axum::extract::State;
use axum::response::{IntoResponse as _, Response};
use http::{HeaderValue, header};
use plinth_api::ErrorCode;
use plinth_service::{Fails as _, Failure, Json, Path, Routes};
use plinth_system_config::Parameters;
use serde::Serialize;
use utoipa::PartialSchema as _;
use utoipa_axum::routes;

use crate::state::HttpGateway;

/// Only what this page brings along may run in it, and no other page may embed it.
const POLICY: HeaderValue = HeaderValue::from_static(
    "default-src 'self'; img-src 'self' data:; base-uri 'none'; form-action 'self'; frame-ancestors 'none'",
);

/// Pairs the names of files in the page's directory with their contents.
macro_rules! embed {
    ($($name:literal),* $(,)?) => {
        &[$(($name, include_str!(concat!("../../page/", $name)))),*]
    };
}

const INDEX: &str = include_str!("../../page/index.html");
const FILES: &[(&str, &str)] = embed![
    "access.js",
    "activity.js",
    "api.js",
    "attention.js",
    "backup.js",
    "bytes.js",
    "chart.js",
    "configuration.js",
    "editor.js",
    "events.js",
    "keys.js",
    "leases.js",
    "listing.js",
    "load.js",
    "nodes.js",
    "overview.js",
    "page.css",
    "page.js",
    "recoveries.js",
    "report.js",
    "router.js",
    "shards.js",
    "space.js",
    "state.js",
    "tuples.js",
    "users.js",
    "view.js",
];

pub(crate) fn routes() -> Routes<HttpGateway> {
    Routes::new()
        .anyone(routes!(index))
        .anyone(routes!(settings))
        .anyone(routes!(file).fails(&[ErrorCode::NotFound]))
}

fn served(kind: &'static str, text: &'static str) -> Response {
    let headers = [
        (header::CONTENT_TYPE, HeaderValue::from_static(kind)),
        (header::CONTENT_SECURITY_POLICY, POLICY),
        (header::CACHE_CONTROL, HeaderValue::from_static("no-cache")),
    ];
    (headers, text).into_response()
}

/// Returns the console, a page that shows the cluster in a browser.
#[utoipa::path(get, path = "/", operation_id = "get_page", tag = "cluster",
    responses((status = 200, description = "The page", content_type = "text/html", body = String)))]
async fn index() -> Response {
    served("text/html; charset=utf-8", INDEX)
}

/// Settings of the console that are not part of the cluster's state.
#[derive(Clone, Debug, Serialize, utoipa::ToSchema)]
pub(crate) struct PageSettings {
    /// The base URL of the trace UI, if known. A trace is at `/trace/{id}` below it.
    #[serde(skip_serializing_if = "Option::is_none")]
    traces: Option<String>,
    /// The parameters that this release knows.
    parameters: Vec<PageParameter>,
}

/// The description of a parameter.
#[derive(Clone, Debug, Serialize, utoipa::ToSchema)]
pub(crate) struct PageParameter {
    /// The parameter's name.
    name: String,
    /// The parameter's meaning, unit and bounds.
    description: String,
    /// The value in a new cluster.
    default: u64,
    /// The value in a configuration that omits the parameter.
    if_omitted: u64,
}

fn parameters() -> Vec<PageParameter> {
    let schema = serde_json::to_value(Parameters::schema()).unwrap_or_default();
    let pairs = Parameters::of_new_cluster().all().into_iter().zip(Parameters::default().all());
    let described = pairs.map(|(new, omitted)| {
        let description = schema["properties"][new.name]["description"].as_str();
        PageParameter {
            name: new.name.to_owned(),
            description: description.unwrap_or_default().to_owned(),
            default: new.value,
            if_omitted: omitted.value,
        }
    });
    described.collect()
}

/// Returns the settings of the console.
#[utoipa::path(get, path = "/page/settings.json", operation_id = "get_page_settings", tag = "cluster",
    responses((status = 200, body = PageSettings)))]
async fn settings(State(gateway): State<HttpGateway>) -> Json<PageSettings> {
    Json(PageSettings { traces: gateway.config.traces.clone(), parameters: parameters() })
}

/// Returns a file of the console.
#[utoipa::path(get, path = "/page/{file}", operation_id = "get_page_file", tag = "cluster",
    params(("file" = String, Path, description = "The file's name, such as page.js")),
    responses((status = 200, description = "The file", content((String = "text/css"), (String = "text/javascript")))))]
async fn file(Path(name): Path<String>) -> Result<Response, Failure> {
    let found = FILES.iter().find(|(file, _)| *file == name);
    let (_, text) = found.ok_or_else(|| {
        Failure::new(ErrorCode::NotFound, format!("there is no {name:?}: the page is at /"))
    })?;

    let is_style = name.ends_with(".css");
    let kind = if is_style { "text/css; charset=utf-8" } else { "text/javascript; charset=utf-8" };
    Ok(served(kind, text))
}
