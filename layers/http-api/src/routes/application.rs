//! The OpenAPI document for applications: the gateway's, without the administration of the cluster.

use std::collections::BTreeSet;
use std::sync::OnceLock;

use axum::response::{IntoResponse as _, Response};
use http::header;
use plinth_service::Routes;
use serde_json::{Value, json};
use utoipa_axum::routes;

use crate::state::HttpGateway;

const SCHEMA_PREFIX: &str = "#/components/schemas/";

pub(super) fn routes() -> Routes<HttpGateway> {
    Routes::new().anyone(routes!(serve))
}

/// Returns the OpenAPI document for applications, which has only keys, transactions, leases and locks.
#[utoipa::path(get, path = "/openapi/application.json", operation_id = "application_openapi", tag = "process",
    responses((status = 200, content_type = "application/json", body = Object)))]
async fn serve() -> Response {
    static TEXT: OnceLock<String> = OnceLock::new();
    let text = TEXT.get_or_init(application_document);
    ([(header::CONTENT_TYPE, "application/json")], text.as_str()).into_response()
}

/// Returns the document for applications, as it is served and as it stands in `openapi/`.
#[must_use]
pub fn application_document() -> String {
    let mut document = json!(super::openapi());
    document["info"]["title"] = json!("Plinth");
    document["info"]["description"] = json!("Keys, transactions, watches, leases and locks.");
    document["tags"] = json!([{"name": "keys"}, {"name": "transactions"}, {"name": "leases"}]);

    if let Some(paths) = document["paths"].as_object_mut() {
        paths.retain(|_, item| {
            let Some(operations) = item.as_object_mut() else { return false };
            operations.retain(|_, operation| operation["x-plinth-caller"] == "user");
            !operations.is_empty()
        });
    }

    let mut used = BTreeSet::new();
    add_schemas(&document["components"]["schemas"], &document["paths"], &mut used);
    if let Some(schemas) = document["components"]["schemas"].as_object_mut() {
        schemas.retain(|name, _| used.contains(name));
    }
    format!("{document:#}\n")
}

/// Adds the names of the schemas that `part` refers to, directly or through others.
fn add_schemas(schemas: &Value, part: &Value, used: &mut BTreeSet<String>) {
    match part {
        Value::String(text) => {
            if let Some(name) = text.strip_prefix(SCHEMA_PREFIX)
                && used.insert(name.to_owned())
            {
                add_schemas(schemas, &schemas[name], used);
            }
        }
        Value::Array(items) => items.iter().for_each(|item| add_schemas(schemas, item, used)),
        Value::Object(map) => map.values().for_each(|field| add_schemas(schemas, field, used)),
        Value::Null | Value::Bool(_) | Value::Number(_) => {}
    }
}
