//! The version and the health checks, by plain HTTP and by gRPC. They need no credentials.
//!
//! `/livez` and `/readyz` run named checks, and respond in etcd's plain text.

use std::time::Duration;

use futures::future::join_all;
use futures::{StreamExt as _, stream};
use http::{HeaderValue, Response, StatusCode, Uri, header};
use plinth_access::errors::unfinished_import;
use plinth_etcd::{
    AlarmType, Code, HealthCheckRequest, HealthCheckResponse, ServingStatus, Status,
};
use serde_json::{Value, json};
use tokio::time::timeout;

use super::call::{Call, Responses};
use super::error::Error;
use super::output::{Body, json_response};
use super::server::Server;

/// The route of [`check`], which is exempt from the limits on connections and calls.
pub(super) const CHECK_ROUTE: &str = "/v3/health/check";

/// How long a probe waits for fresh alarms before it uses the last ones. Probes commonly time out after a second.
const ALARM_WAIT: Duration = Duration::from_millis(300);

/// One check of `/livez` or `/readyz`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Check {
    /// Passes without the cluster, because restarting a gateway that has lost it would not help.
    Liveness,
    /// Fails at the members on a node with a damaged replica.
    NoDamage,
    /// Fails only if such a member cannot read either. etcd's alarm stops all service, but a gateway keeps serving, and a load
    /// balancer must keep using it.
    NoFatalDamage,
    StaleRead,
    StrictRead,
    /// Fails during a planned stop. No gateway is a learner, but a stopping one should get no clients either.
    InService,
}

/// Each probe's path, and its checks with etcd's names.
const PROBES: [(&str, &[(&str, Check)]); 2] = [
    ("/livez", &[("serializable_read", Check::Liveness)]),
    (
        "/readyz",
        &[
            ("data_corruption", Check::NoFatalDamage),
            ("serializable_read", Check::StaleRead),
            ("linearizable_read", Check::StrictRead),
            ("non_learner", Check::InService),
        ],
    ),
];

/// Responds to a plain HTTP probe, or returns `None` for any other path.
pub(super) async fn respond(server: &Server, uri: &Uri) -> Option<Response<Body>> {
    let is_serializable = || parameter(uri, "serializable").any(|value| value == "true");

    // The futures are boxed to keep that of every call small.
    let health = match uri.path() {
        "/version" => return Some(json_response(StatusCode::OK, &version(server))),
        // Liveness probes ask this way.
        "/health" if is_serializable() => server.gateway.context.liveness(),
        "/health" => Box::pin(health(server)).await,
        _ => {
            let checks = select_checks(uri)?;
            let is_verbose = parameter(uri, "verbose").next().is_some();
            return Some(Box::pin(run_checks(server, checks, is_verbose)).await);
        }
    };

    Some(match health {
        Ok(()) => json_response(StatusCode::OK, &json!({"health": "true", "reason": ""})),
        Err(reason) => {
            let body = json!({"health": "false", "reason": reason});
            json_response(StatusCode::SERVICE_UNAVAILABLE, &body)
        }
    })
}

/// Returns the values of a query parameter. One without `=` has an empty value.
fn parameter<'a>(uri: &'a Uri, name: &'a str) -> impl Iterator<Item = &'a str> {
    let pairs = uri.query().unwrap_or_default().split('&');
    let pairs = pairs.map(|pair| pair.split_once('=').unwrap_or((pair, "")));
    pairs.filter(move |(key, _)| *key == name).map(|(_, value)| value)
}

fn version(server: &Server) -> Value {
    let config = server.config();
    json!({"etcdserver": config.version, "etcdcluster": format!("{}.0", config.series())})
}

async fn health(server: &Server) -> Result<(), String> {
    Check::StrictRead.run(server).await?;
    Check::InService.run(server).await
}

/// Returns the checks that a request selects, or `None` if its path is no probe's.
fn select_checks(uri: &Uri) -> Option<Vec<(&'static str, Check)>> {
    let (checks, rest) = PROBES
        .iter()
        .find_map(|(path, checks)| Some((*checks, uri.path().strip_prefix(*path)?)))?;
    let mut checks = checks.iter().copied();

    if rest.is_empty() {
        let is_excluded = |name: &str| parameter(uri, "exclude").any(|excluded| excluded == name);
        return Some(checks.filter(|(name, _)| !is_excluded(name)).collect());
    }

    // Whoever asks for damage alone wants to know of any.
    let wanted = rest.strip_prefix('/')?;
    let (name, check) = checks.find(|(name, _)| *name == wanted)?;
    Some(vec![(name, if check == Check::NoFatalDamage { Check::NoDamage } else { check })])
}

async fn run_checks(
    server: &Server,
    checks: Vec<(&'static str, Check)>,
    is_verbose: bool,
) -> Response<Body> {
    let (names, checks): (Vec<&str>, Vec<Check>) = checks.into_iter().unzip();
    let results = join_all(checks.into_iter().map(|check| check.run(server))).await;
    let (status, text) = report(&names, &results, is_verbose);

    let mut response = Response::new(Body::Whole { data: Some(text.into()), has_trailers: false });
    *response.status_mut() = status;
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}

/// Returns the status and the text of a response. A failure always lists the checks.
fn report(
    names: &[&str],
    results: &[Result<(), String>],
    is_verbose: bool,
) -> (StatusCode, String) {
    let lines = names.iter().zip(results).map(|(name, result)| match result {
        Ok(()) => format!("[+]{name} ok\n"),
        Err(reason) => format!("[-]{name} failed: {reason}\n"),
    });
    let lines = lines.collect::<Vec<_>>().concat();

    if results.iter().any(Result::is_err) {
        (StatusCode::SERVICE_UNAVAILABLE, lines + "\n")
    } else if is_verbose {
        (StatusCode::OK, lines + "ok\n")
    } else {
        (StatusCode::OK, "ok\n".to_owned())
    }
}

impl Check {
    /// Returns the obstacle if the check fails.
    async fn run(self, server: &Server) -> Result<(), String> {
        let readiness = &server.gateway.observer.readiness;
        match self {
            Check::Liveness => server.gateway.context.liveness(),
            Check::NoDamage => check_no_damage(server).await,
            Check::NoFatalDamage => match check_no_damage(server).await {
                Ok(()) => Ok(()),
                Err(alarm) => readiness.reads_stale().await.map_err(|_| alarm),
            },
            Check::StaleRead => {
                check_keys_are_served(server)?;
                readiness.reads_stale().await
            }
            Check::StrictRead => {
                check_keys_are_served(server)?;
                readiness.serves_as_primary().await
            }
            Check::InService => readiness.other_checks(),
        }
    }
}

/// Fails if this port refuses requests for keys, although the gateway could read them.
fn check_keys_are_served(server: &Server) -> Result<(), String> {
    // The native port stays ready during an import, or a load balancer would cut off the import itself.
    if server
        .gateway
        .observer
        .readiness
        .topology()
        .is_some_and(|it| it.backups().whole_import().is_some())
        && server.gateway.observer.follower.upstream().is_none()
    {
        return Err(unfinished_import().0.detail);
    }
    Ok(())
}

async fn check_no_damage(server: &Server) -> Result<(), String> {
    let alarms = server.members.alarms(&server.gateway.observer, server.is_cut_off());
    let alarms = timeout(ALARM_WAIT, alarms).await.unwrap_or_else(|_| server.members.last_alarms());

    let node = &server.gateway.context.service().node;
    if alarms.iter().any(|alarm| alarm.kind == AlarmType::Corrupt && alarm.service.node == *node) {
        return Err("alarm activated: CORRUPT".to_owned());
    }
    Ok(())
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_path_and_the_exclusions_select_the_checks() {
        let select = |uri: &str| {
            let checks = select_checks(&uri.parse().unwrap())?;
            Some(checks.into_iter().map(|(_, check)| check).collect::<Vec<_>>())
        };

        assert_eq!(select("/livez"), Some(vec![Check::Liveness]));
        assert_eq!(select("/livez?exclude=serializable_read"), Some(Vec::new()));
        assert_eq!(
            select("/readyz?exclude=data_corruption&verbose&exclude=unknown&exclude=non_learner"),
            Some(vec![Check::StaleRead, Check::StrictRead])
        );
        assert_eq!(select("/readyz/non_learner?exclude=non_learner"), Some(vec![Check::InService]));
        assert_eq!(select("/readyz/data_corruption"), Some(vec![Check::NoDamage]));
        for other in ["/livez/linearizable_read", "/readyz/", "/readyzz", "/v3/kv/range"] {
            assert_eq!(select(other), None, "{other}");
        }
    }

    #[test]
    fn checks_are_listed_on_request_or_after_a_failure() {
        let text = |results: &[Result<(), String>], is_verbose| {
            let (status, text) = report(&["a", "b"], results, is_verbose);
            format!("{} {text}", status.as_u16())
        };

        assert_eq!(text(&[Ok(()), Ok(())], false), "200 ok\n");
        assert_eq!(text(&[Ok(()), Ok(())], true), "200 [+]a ok\n[+]b ok\nok\n");
        let failing = [Ok(()), Err("why".to_owned())];
        assert_eq!(text(&failing, false), "503 [+]a ok\n[-]b failed: why\n\n");
    }
}
