//! The version and the health checks, by plain HTTP and by gRPC. They need no credentials.

use futures::{StreamExt as _, stream};
use http::{StatusCode, Uri};
use plinth_etcd::{Code, HealthCheckRequest, HealthCheckResponse, ServingStatus, Status};
use serde_json::{Value, json};

use super::call::{Call, Responses};
use super::error::Error;
use super::server::Server;
use crate::errors::unfinished_import;

/// The route of [`check`], which is exempt from the limits on connections and calls.
pub(super) const CHECK_ROUTE: &str = "/v3/health/check";

/// Responds to a plain HTTP probe, or returns `None` for any other path.
pub(super) async fn respond(server: &Server, uri: &Uri) -> Option<(StatusCode, Value)> {
    let health = match uri.path() {
        "/version" => return Some((StatusCode::OK, version(server))),
        "/livez" => server.gateway.context().liveness(),
        // Liveness probes ask this way. Restarting a gateway that has lost the cluster would not help.
        "/health" if is_serializable(uri) => server.gateway.context().liveness(),
        // Boxed to keep the future of every call small.
        "/health" | "/readyz" => Box::pin(readiness(server)).await,
        _ => return None,
    };

    Some(match health {
        Ok(()) => (StatusCode::OK, json!({"health": "true", "reason": ""})),
        Err(reason) => {
            (StatusCode::SERVICE_UNAVAILABLE, json!({"health": "false", "reason": reason}))
        }
    })
}

fn is_serializable(uri: &Uri) -> bool {
    uri.query().is_some_and(|query| query.split('&').any(|pair| pair == "serializable=true"))
}

fn version(server: &Server) -> Value {
    let version = server.config().version.as_str();
    let series = version.rsplit_once('.').map_or(version, |(series, _)| series);
    json!({"etcdserver": version, "etcdcluster": format!("{series}.0")})
}

async fn readiness(server: &Server) -> Result<(), String> {
    server.check_format_level().map_err(|status| status.message)?;
    server.gateway.readiness().serves().await?;

    // The native port stays ready during an import, or a load balancer would cut off the import itself.
    if server.gateway.readiness().topology().is_some_and(|it| it.backups().import().is_some()) {
        return Err(unfinished_import().0.detail);
    }

    // The native port's other checks apply here too, such as that of a planned stop.
    let failing = server.gateway.context().readiness().checks.into_iter().find(|it| !it.ok);
    failing.map_or(Ok(()), |check| Err(check.detail.unwrap_or(check.name)))
}

/// As in etcd, only the server as a whole has a status, and that does not depend on the cluster.
pub(super) async fn check(
    _: &Call,
    request: HealthCheckRequest,
) -> Result<HealthCheckResponse, Error> {
    if !request.service.is_empty() {
        return Err(Status::new(Code::NotFound, "unknown service").into());
    }
    Ok(HealthCheckResponse { status: ServingStatus::Serving as i32 })
}

/// Sends the status once. It holds until the gateway stops, which ends the stream.
pub(super) async fn watch(
    call: Call,
    request: HealthCheckRequest,
) -> Result<Responses<HealthCheckResponse>, Error> {
    let unknown = HealthCheckResponse { status: ServingStatus::ServiceUnknown as i32 };
    let response = check(&call, request).await.unwrap_or(unknown);
    Ok(stream::iter([Ok(response)]).chain(stream::pending()).boxed())
}
