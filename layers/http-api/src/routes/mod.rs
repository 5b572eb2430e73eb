//! The HTTP routes. A data handler only connects the stages: parse, authenticate, execute, respond.

mod admin;
mod admission;
mod application;
mod codes;
mod document;
mod etcd_endpoint;
mod forward;
mod interactive;
mod keys;
mod leases;
mod locks;
mod page;
mod rejoined;
mod transactions;
mod watches;

use plinth_service::{Routes, SharedRoutes};

pub use self::application::application_document;
use super::state::HttpGateway;

/// The routes of the public API.
pub fn shared_routes() -> &'static Routes<HttpGateway> {
    static ROUTES: SharedRoutes<HttpGateway> = SharedRoutes::new();
    ROUTES.get_or_init(routes)
}

fn routes() -> Routes<HttpGateway> {
    let description = "The public API: keys, transactions, and the state of the cluster.";
    Routes::new()
        .describe("Plinth gateway", description)
        .browsable()
        .merge(keys::routes())
        .merge(transactions::routes())
        .merge(interactive::routes())
        .merge(leases::routes())
        .merge(locks::routes())
        .merge(admin::routes())
        .merge(etcd_endpoint::routes())
        .merge(application::routes())
        .merge(rejoined::routes())
        .merge(page::routes())
        .document(document::with_suffixes)
        .document(document::with_optional_commit_body)
        .document(document::order_tags)
}

/// The OpenAPI document.
#[must_use]
pub fn openapi() -> utoipa::openapi::OpenApi {
    shared_routes().openapi()
}
