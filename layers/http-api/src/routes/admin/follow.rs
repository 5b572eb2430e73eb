//! Following a running etcd, and the switch from it. `plinth_follow` describes both.

use axum::extract::State;
use plinth_api::backup::REFUSALS;
use plinth_api::follow::{FollowRequest, FollowedEtcd, SwitchRequest};
use plinth_api::import::BeginImport;
use plinth_api::{Nothing, Problem};
use plinth_backup::Error;
use plinth_service::{Answer, Fails as _, Failure, Json, LED, Query, Routes};
use utoipa_axum::routes;

use super::backup::within_limit;
use super::import::begin_whole;
use crate::parse::NoBody;
use crate::routes::admission::Admitted;
use crate::routes::codes::{COMMIT, READ};
use crate::state::HttpGateway;

pub(crate) fn routes() -> Routes<HttpGateway> {
    Routes::new()
        .administrator(
            routes!(state, follow, stop).fails(LED).fails(READ).fails(COMMIT).fails(REFUSALS),
        )
        .administrator(routes!(switch).fails(LED).fails(READ).fails(COMMIT).fails(REFUSALS))
}

fn failed(error: Error) -> Failure {
    Problem::from(error).into()
}

async fn current(gateway: &HttpGateway) -> Answer<FollowedEtcd> {
    let read = gateway.observer.follower.status();
    within_limit(async { read.await.map(|etcd| FollowedEtcd { etcd }) }).await
}

/// Returns how far the cluster is behind the etcd that it follows, and what is in the way of a switch.
#[utoipa::path(get, path = "/v1/follow", operation_id = "get_follow", tag = "import", responses((status = 200, body = FollowedEtcd)))]
async fn state(State(gateway): State<HttpGateway>) -> Answer<FollowedEtcd> {
    gateway.started().await?;
    current(&gateway).await
}

/// Makes an empty cluster without a continuous backup follow a running etcd, which takes two recoveries. Its gateways then
/// forward etcd's API, and refuse other requests for keys and leases until the switch. If the cluster follows that etcd
/// already, only the endpoints and credentials change.
#[utoipa::path(post, path = "/v1/follow", operation_id = "follow_etcd", tag = "import", request_body = FollowRequest, responses((status = 200, body = FollowedEtcd)))]
async fn follow(
    admitted: Admitted,
    _: Query<Nothing>,
    Json(request): Json<FollowRequest>,
) -> Answer<FollowedEtcd> {
    let (scoped, gateway) = (admitted.authenticate(&()).await?, admitted.gateway());
    let follower = &gateway.observer.follower;
    gateway.started().await?;
    let source = Box::pin(follower.inspect(&request)).await.map_err(failed)?;

    let id = match follower.import_id().await.map_err(failed)? {
        Some(id) => id,
        None => {
            let import = BeginImport {
                id: format!("follow-{:016x}", gateway.context.runtime().random_u64()),
                revision: source.revision,
                dry_run: false,
                accounts: None,
                prefix: None,
                leases: Vec::new(),
            };
            begin_whole(gateway, &scoped, &import).await?;
            import.id
        }
    };
    Box::pin(follower.follow(&id, request, &source)).await.map_err(failed)?;
    current(gateway).await
}

/// Stops following etcd, and forwarding to it. The import stays unfinished until it is abandoned or begun again. After the
/// switch, only stops looking for changes in etcd.
#[utoipa::path(delete, path = "/v1/follow", operation_id = "stop_following", tag = "import", responses((status = 200, body = FollowedEtcd)))]
async fn stop(
    State(gateway): State<HttpGateway>,
    _: Query<Nothing>,
    _: NoBody,
) -> Answer<FollowedEtcd> {
    gateway.started().await?;
    Box::pin(gateway.observer.follower.stop()).await.map_err(failed)?;
    Ok(Json(FollowedEtcd::default()))
}

/// Begins the switch, after which the cluster serves the keys and etcd refuses writes. `GET /v1/follow` shows when it has
/// ended. It is refused with `unsatisfiable` while the copy is incomplete, or clients write to etcd directly.
#[utoipa::path(post, path = "/v1/follow/switch", operation_id = "switch_from_etcd", tag = "import", request_body = SwitchRequest, responses((status = 200, body = FollowedEtcd)))]
async fn switch(
    State(gateway): State<HttpGateway>,
    _: Query<Nothing>,
    Json(request): Json<SwitchRequest>,
) -> Answer<FollowedEtcd> {
    gateway.started().await?;
    Box::pin(gateway.observer.follower.switch(request)).await.map_err(failed)?;
    current(&gateway).await
}
