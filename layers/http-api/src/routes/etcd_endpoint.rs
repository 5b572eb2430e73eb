//! Tells other gateways where this one serves etcd's API, for their member lists.

use axum::extract::State;
use plinth_service::{Json, Routes};
use plinth_status::etcd_members::EtcdEndpoint;
use utoipa_axum::routes;

use crate::state::HttpGateway;

pub(super) fn routes() -> Routes<HttpGateway> {
    Routes::new().observer(routes!(endpoint))
}

/// Returns the URL at which this gateway serves etcd's API.
#[utoipa::path(get, path = "/v1/etcd", operation_id = "get_etcd_endpoint", tag = "cluster",
    responses((status = 200, body = EtcdEndpoint)))]
async fn endpoint(State(gateway): State<HttpGateway>) -> Json<EtcdEndpoint> {
    Json(EtcdEndpoint { url: gateway.etcd_url.clone() })
}
