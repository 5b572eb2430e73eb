//! Changes to the configuration of backups.

use axum::extract::State;
use axum::response::Response;
use plinth_api::backup::{BackupChanged, ChangeBackup};
use plinth_service::{Failure, Json};

use super::config_change::carry_out;
use super::{Forwarded, Shared};

/// Starts or stops the backup, or begins or ends a restore, as forwarded by a gateway.
#[utoipa::path(
    put, path = "/v1/backups", operation_id = "change_backup", tag = "backup", request_body = ChangeBackup,
    responses((status = 200, description = "The change is durable, or was not needed", body = BackupChanged))
)]
pub(super) async fn change(
    State(node): State<Shared>,
    forwarded: Forwarded,
    Json(order): Json<ChangeBackup>,
) -> Result<Response, Failure> {
    carry_out(node, forwarded, order).await
}
