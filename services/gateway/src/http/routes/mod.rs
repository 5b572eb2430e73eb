//! The HTTP routes. A data handler only connects the stages: parse, authenticate, execute, respond.

mod admin;
mod admission;
mod codes;
mod document;
mod etcd_endpoint;
mod forward;
mod interactive;
mod keys;
mod leases;
mod page;
mod transactions;
mod watches;

use plinth_service::{Routes, SharedRoutes};

use super::state::HttpGateway;

/// The routes of the public API.
pub(crate) static ROUTES: SharedRoutes<HttpGateway> = SharedRoutes::new(routes);

fn routes() -> Routes<HttpGateway> {
    let description = "The public API: keys, transactions, and the state of the cluster.";
    Routes::new()
        .describe("Plinth gateway", description)
        .browsable()
        .merge(keys::routes())
        .merge(transactions::routes())
        .merge(interactive::routes())
        .merge(leases::routes())
        .merge(admin::routes())
        .merge(etcd_endpoint::routes())
        .merge(page::routes())
        .document(document::with_suffixes)
        .document(document::with_optional_commit_body)
        .document(document::order_tags)
}

/// The OpenAPI document.
#[must_use]
pub fn openapi() -> utoipa::openapi::OpenApi {
    ROUTES.openapi()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_document_names_every_route_in_openapis_own_form() {
        let document = openapi();
        let paths: Vec<&str> = document.paths.paths.keys().map(String::as_str).collect();
        for path in [
            "/v1/keys/{key}",
            "/v1/keys/{key}/atomic",
            "/v1/keys/{key}/watch",
            "/v1/keys",
            "/v1/read_version",
            "/v1/transactions",
            "/v1/transactions/{id}/keys/{key}",
            "/v1/transactions/{id}/keys",
            "/v1/status",
            "/v1/layout",
        ] {
            assert!(paths.contains(&path), "{path} is missing from {paths:?}");
        }
    }
}
