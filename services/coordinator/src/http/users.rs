//! Changes of users, and of whose tokens prove them.

use axum::extract::State;
use axum::response::Response;
use plinth_api::Nothing;
use plinth_api::client_trust::ChangeClientTrust;
use plinth_api::issuers::ChangeIssuer;
use plinth_api::users::{ChangeAccounts, ChangeUser};
use plinth_service::{Failure, Json, Query};

use super::config_change::carry_out;
use super::{Forwarded, Shared};

/// `PUT /v1/users`.
pub(super) async fn change_user(
    State(node): State<Shared>,
    forwarded: Forwarded,
    _: Query<Nothing>,
    Json(order): Json<ChangeUser>,
) -> Result<Response, Failure> {
    carry_out(node, forwarded, order).await
}

/// `PUT /v1/accounts`.
pub(super) async fn change_accounts(
    State(node): State<Shared>,
    forwarded: Forwarded,
    Json(order): Json<ChangeAccounts>,
) -> Result<Response, Failure> {
    carry_out(node, forwarded, order).await
}

/// `PUT /v1/issuers`.
pub(super) async fn change_issuer(
    State(node): State<Shared>,
    forwarded: Forwarded,
    _: Query<Nothing>,
    Json(order): Json<ChangeIssuer>,
) -> Result<Response, Failure> {
    carry_out(node, forwarded, order).await
}

/// `PUT /v1/client_trust`.
pub(super) async fn change_client_trust(
    State(node): State<Shared>,
    forwarded: Forwarded,
    Json(order): Json<ChangeClientTrust>,
) -> Result<Response, Failure> {
    carry_out(node, forwarded, order).await
}
