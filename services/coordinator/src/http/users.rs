//! Changes of users, and of whose tokens prove them.

use axum::extract::State;
use axum::response::Response;
use plinth_api::client_trust::{ChangeClientTrust, ClientTrustChanged};
use plinth_api::issuers::{ChangeIssuer, IssuerChanged};
use plinth_api::users::{AccountsChanged, ChangeAccounts, ChangeUser, UserChanged};
use plinth_service::{Failure, Json};

use super::config_change::carry_out;
use super::{Forwarded, Shared};

/// `PUT /v1/users`.
#[utoipa::path(
    put,
    path = "/v1/users",
    operation_id = "change_user",
    tag = "users",
    summary = "Adds, changes or removes a user, as forwarded by a gateway",
    request_body = ChangeUser,
    responses((status = 200, description = "The change is durable, or was not needed", body = UserChanged))
)]
pub(super) async fn change(
    State(node): State<Shared>,
    forwarded: Forwarded,
    Json(order): Json<ChangeUser>,
) -> Result<Response, Failure> {
    carry_out(node, forwarded, order).await
}

/// Changes users, roles or the switch for authentication, as forwarded by a gateway.
#[utoipa::path(
    put,
    path = "/v1/accounts",
    operation_id = "change_accounts",
    tag = "users",
    request_body = ChangeAccounts,
    responses((status = 200, description = "The change is durable, or was not needed", body = AccountsChanged))
)]
pub(super) async fn change_accounts(
    State(node): State<Shared>,
    forwarded: Forwarded,
    Json(order): Json<ChangeAccounts>,
) -> Result<Response, Failure> {
    carry_out(node, forwarded, order).await
}

/// `PUT /v1/issuers`.
#[utoipa::path(
    put,
    path = "/v1/issuers",
    operation_id = "change_issuer",
    tag = "users",
    summary = "Adds, changes or removes an issuer of users' tokens, as forwarded by a gateway",
    request_body = ChangeIssuer,
    responses((status = 200, description = "The change is durable, or was not needed", body = IssuerChanged))
)]
pub(super) async fn change_issuer(
    State(node): State<Shared>,
    forwarded: Forwarded,
    Json(order): Json<ChangeIssuer>,
) -> Result<Response, Failure> {
    carry_out(node, forwarded, order).await
}

/// Changes the certificates that etcd's clients need, as forwarded by a gateway.
#[utoipa::path(
    put,
    path = "/v1/client_trust",
    operation_id = "change_client_trust",
    tag = "users",
    request_body = ChangeClientTrust,
    responses((status = 200, description = "The change is durable, or was not needed", body = ClientTrustChanged))
)]
pub(super) async fn change_client_trust(
    State(node): State<Shared>,
    forwarded: Forwarded,
    Json(order): Json<ChangeClientTrust>,
) -> Result<Response, Failure> {
    carry_out(node, forwarded, order).await
}
