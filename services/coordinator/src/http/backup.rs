//! Changes to the configuration of backups.

use axum::extract::State;
use axum::response::Response;
use plinth_api::backup::ChangeBackup;
use plinth_service::{Failure, Json};

use super::config_change::carry_out;
use super::{Forwarded, Shared};

/// `PUT /v1/backups`.
pub(super) async fn change_backup(
    State(node): State<Shared>,
    forwarded: Forwarded,
    Json(order): Json<ChangeBackup>,
) -> Result<Response, Failure> {
    carry_out(node, forwarded, order).await
}
