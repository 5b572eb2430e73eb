//! The authorities and the revoked certificates of etcd's clients, as the administrator sees and changes them.

use axum::extract::State;
use plinth_api::client_trust::{
    CHANGE_CLIENT_TRUST, ChangeClientTrust, ClientTrustChanged, ClientTrustReport, SetClientTrust,
};
use plinth_api::users::REFUSALS;
use plinth_api::{ErrorCode, Nothing};
use plinth_data::errors::invalid;
use plinth_service::{Answer, Fails as _, Failure, Json, LED, Query, Routes};
use plinth_status::coordinators::{ASK, CHANGE};
use plinth_system_config::ClientTrustChange;
use plinth_tls::ClientPolicy;
use utoipa_axum::routes;

use crate::parse::NoBody;
use crate::state::HttpGateway;

const NO_TLS: &str = "this gateway does not serve etcd's API with TLS, so its clients could not show a certificate; start \
    the nodes with --tls-dir and --etcd-bind, or ask such a gateway";

pub(crate) fn routes() -> Routes<HttpGateway> {
    Routes::new()
        .administrator(routes!(show).fails(LED))
        .administrator(routes!(set, remove).fails(LED).fails(REFUSALS))
}

async fn change(gateway: &HttpGateway, change: ClientTrustChange) -> Answer<ClientTrustChanged> {
    let order = ChangeClientTrust { change };
    let changed =
        gateway.observer.coordinators.order(&CHANGE_CLIENT_TRUST, &order, CHANGE).await?.body;

    // The change is durable, even if this gateway is slow to learn of it.
    _ = gateway.gatekeeper.until_version(changed.config_version, ASK).await;
    gateway.observer.backups.send_users(changed.config_version).await;
    Ok(Json(changed))
}

/// Shows the authorities of etcd clients' certificates, and the revoked certificates.
#[utoipa::path(get, path = "/v1/client_trust", operation_id = "get_client_trust", tag = "users", responses((status = 200, body = ClientTrustReport)))]
async fn show(State(gateway): State<HttpGateway>) -> Answer<ClientTrustReport> {
    let client_trust = gateway.started().await?.live.recorded.config.client_trust.clone();
    Ok(Json(ClientTrustReport { client_trust }))
}

/// Replaces the authorities of etcd clients' certificates, the revoked certificates, or both.
///
/// Every client of etcd's API then needs a certificate or a token, and connections with a certificate that is no longer valid are
/// closed. This also sets `require_credentials`.
#[utoipa::path(
    put, path = "/v1/client_trust", operation_id = "set_client_trust", tag = "users",
    request_body = SetClientTrust,
    responses((status = 200, description = "The change is durable, and reaches other gateways within a second", body = ClientTrustChanged))
)]
async fn set(
    State(gateway): State<HttpGateway>,
    _: Query<Nothing>,
    Json(request): Json<SetClientTrust>,
) -> Answer<ClientTrustChanged> {
    let authorities = request.authorities.map(|texts| checked(&gateway, &texts)).transpose()?;
    change(&gateway, ClientTrustChange::Set { authorities, revoked: request.revoked }).await
}

/// Returns the authorities one by one, unless they would lock every client out or protect nothing.
fn checked(gateway: &HttpGateway, texts: &[String]) -> Result<Vec<String>, Failure> {
    let authorities = ClientPolicy::split_authorities(texts.join("\n").as_bytes())
        .map_err(|error| invalid("authorities", error.to_string()))?;

    gateway.gatekeeper.require_secret()?;
    let tls = gateway.etcd.client_certificates.as_ref();
    let tls = tls.ok_or_else(|| Failure::new(ErrorCode::Unsatisfiable, NO_TLS))?;
    let related = tls.acceptor.check_authorities(&authorities);
    related.map_err(|error| invalid("authorities", error.to_string()))?;
    Ok(authorities)
}

/// Ends the need for certificates, and forgets the authorities and the revoked certificates. `require_credentials` stays 1.
#[utoipa::path(
    delete, path = "/v1/client_trust", operation_id = "remove_client_trust", tag = "users",
    responses((status = 200, description = "The change is durable, and reaches other gateways within a second", body = ClientTrustChanged))
)]
async fn remove(
    State(gateway): State<HttpGateway>,
    _: Query<Nothing>,
    _: NoBody,
) -> Answer<ClientTrustChanged> {
    change(&gateway, ClientTrustChange::Remove).await
}
