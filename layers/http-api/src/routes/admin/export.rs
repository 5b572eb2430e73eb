//! The download of a snapshot that etcd restores.

use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::response::{IntoResponse as _, Response};
use futures::{StreamExt as _, TryFutureExt as _, TryStreamExt as _};
use http::HeaderMap;
use http::header::AUTHORIZATION;
use plinth_api::import::ExportSnapshot;
use plinth_api::{ErrorCode, Nothing};
use plinth_data::errors::invalid;
use plinth_etcd_api::{Exporter, export_snapshot};
use plinth_import::check_prefix;
use plinth_service::{Fails as _, Failure, Json, Query, Routes};
use plinth_system_config::Permission;
use plinth_types::KeyRange;
use tokio::time::timeout;
use utoipa_axum::routes;

use super::backup::refuses_empty_prefix;
use crate::routes::admission::Admitted;
use crate::routes::codes::READ;
use crate::state::HttpGateway;

/// A handler must respond within a minute. A snapshot that takes longer than this is completed behind the response's head.
const HEAD_TIMEOUT: Duration = Duration::from_secs(40);

pub(crate) fn routes() -> Routes<HttpGateway> {
    let refusals = &[ErrorCode::Unsatisfiable, ErrorCode::HistoryGone];
    Routes::new().administrator(routes!(export).fails(READ).fails(refusals))
}

/// Returns the keys with a prefix as a file for `etcdutl snapshot restore`. It has the leases of those keys, and the users and
/// roles that can use no other keys. The gateway reads all keys before it sends any. A late failure cuts the response off.
#[utoipa::path(post, path = "/v1/export", operation_id = "export_snapshot", tag = "import", request_body = ExportSnapshot,
    responses((status = 200, description = "The snapshot.", content((String = "application/octet-stream")))))]
async fn export(
    admitted: Admitted,
    _: Query<Nothing>,
    headers: HeaderMap,
    Json(request): Json<ExportSnapshot>,
) -> Result<Response, Failure> {
    let is_empty = request.prefix.as_ref().is_some_and(|prefix| prefix.as_bytes().is_empty());
    if is_empty && refuses_empty_prefix(admitted.gateway()).await? {
        return Err(invalid(
            "prefix",
            "is empty; to export all keys and users, leave it out".to_owned(),
        ));
    }
    let prefix = request.prefix.unwrap_or_default();
    check_prefix(&prefix)?;

    let principal = admitted.authenticate(&()).await?.principal().clone();
    principal.may(Permission::Read, &KeyRange::of_prefix(&prefix))?;

    let token =
        headers.get(AUTHORIZATION).and_then(|value| value.as_bytes().strip_prefix(b"Bearer "));
    let address = admitted.client().map_or(IpAddr::V4(Ipv4Addr::UNSPECIFIED), |client| client.ip());
    let exporter = Exporter {
        principal,
        token: token.map(<[u8]>::to_vec),
        root_password: request.root_password,
        address,
        skips_damaged: request.skip_damaged,
    };

    let gateway = Arc::clone(&admitted.gateway().etcd);
    let turn = admitted.gateway().export_turn();
    let mut making = Box::pin(export_snapshot(gateway, exporter, prefix, turn));
    let early = timeout(HEAD_TIMEOUT, &mut making).await;
    let chunks = match early {
        Ok(made) => made?,
        Err(_) => making.try_flatten_stream().boxed(),
    };

    let body = Body::from_stream(chunks.map_err(cut_off));
    Ok(([("content-type", "application/octet-stream")], body).into_response())
}

/// The caller learns only that the response is incomplete, so the reason goes to the log.
fn cut_off(failure: Failure) -> io::Error {
    tracing::warn!(
        target: crate::LOG_TARGET,
        reason = %failure.0.detail,
        "the export of a snapshot has failed"
    );
    io::Error::other("the snapshot is incomplete")
}
