//! What people look at.

use std::time::Duration;

use axum::extract::State;
use axum::response::Response;
use http::HeaderMap;
use plinth_api::coordinator::{
    BEGIN_RECOVERY, BeginRecovery, Begun, COORDINATED_STATE, RECOVERIES, Recoveries, STATUS, Status,
};
use plinth_api::diagnosis::Blocker;
use plinth_api::import::{REVISION_LIMIT, SKIP_VERSIONS, SkipVersions};
use plinth_api::{ErrorCode, Nothing};
use plinth_service::{Caller, Failure, Json, Query, config_response, tagged};
use plinth_system_config::{Layout, Recorded, SystemConfig};
use plinth_types::ServiceRef;

use super::coordinated_state::read_holding;
use super::{Forwarded, Served, Shared, served};
use crate::consensus::{Group, Route};
use crate::node::Node;

/// The phase that a ready epoch is in, where no director has told another.
const READY_PHASE: &str = "accepting_commits";
/// The longest reason to begin an epoch, in characters.
const REASON_LIMIT: usize = 512;
/// How long a status waits for the leader's, which knows the phase.
const LEADER_LIMIT: Duration = Duration::from_millis(500);

/// What this coordinator knows by itself. It answers whatever is broken.
pub(super) fn own_status(node: &Node, group: Option<&Group>) -> Status {
    let bootstrap = node.startup.status();
    let service = node.env.context.service().clone();
    let warnings = node.registry.certificate_problems();
    let waiting = bootstrap.blocker.clone().map(|blocker| blocker.prefixed("waiting for "));
    let Some(group) = group else {
        return Status {
            service,
            cluster: node.env.cluster.cluster_id,
            group: None,
            leader: None,
            is_leader: false,
            term: 0,
            members: Vec::new(),
            epoch: bootstrap.epoch,
            director: None,
            ready_epoch: Default::default(),
            phase: "bootstrap".to_owned(),
            ready: false,
            config_version: bootstrap.config_version,
            problem: waiting.clone().map(|blocker| blocker.description),
            blocker: waiting,
            suspects: None,
            warnings,
            bootstrap,
        };
    };
    let state = group.state();
    let members = group.members();
    let leader_id = group.leader();
    let leader = members.iter().find(|member| Some(member.raft_id) == leader_id);
    let leader: Option<ServiceRef> = leader.map(|member| member.service.clone());
    let is_leader = group.is_leading();
    let view = node.appointer.view();
    let director = state.appointed.as_ref().map(|appointed| appointed.pid.incarnation);
    let is_watched = view.watched.is_some() && view.watched == director;
    let is_ready = state.appointed.is_some() && state.ready_epoch == state.epoch;
    // One epoch after another that fails must not look like one that is only slow.
    let cause = state.appointed.as_ref().map(|appointed| &appointed.cause);
    let failing = cause
        .filter(|_| !is_ready && state.failed_epochs() > 1)
        .map(|cause| view.failing(format!("the previous epoch failed: {cause}")));
    let no_leader = leader.is_none().then(|| Blocker::new("the coordinators have no leader"));
    let no_quorum = group
        .has_lost_quorum()
        .then(|| Blocker::new("no majority of the coordinators responds to the leader"));
    let suspects = view.suspects();
    let blocker = view.problem.or(waiting).or(no_leader).or(no_quorum).or(failing);
    Status {
        service,
        cluster: node.env.cluster.cluster_id,
        group: Some(group.id),
        is_leader,
        term: group.raft.metrics().borrow().current_term,
        members: members.into_iter().map(|member| member.service).collect(),
        epoch: state.epoch,
        ready_epoch: state.ready_epoch,
        phase: match view.phase {
            Some(phase) if is_watched => phase,
            _ if is_ready => READY_PHASE.to_owned(),
            _ => "appointing".to_owned(),
        },
        // A leader vouches for the director that it sees; a follower only passes on what is agreed.
        ready: is_ready && leader.is_some() && (is_watched || !is_leader),
        config_version: state.config_version(),
        problem: blocker.clone().map(|blocker| blocker.description),
        blocker,
        suspects: Some(suspects),
        director: state.appointed.clone(),
        leader,
        warnings,
        bootstrap,
    }
}

/// `GET /v1/status`.
pub(super) async fn status(
    State(node): State<Shared>,
    Forwarded(forwarded): Forwarded,
) -> Json<Status> {
    let own = own_status(&node, node.consensus.active().as_ref());
    let Ok(Route::Remote(leader)) = node.consensus.route(forwarded) else { return Json(own) };
    let peers = node.env.context.peers();
    let call = async { peers.call(&leader.target, &STATUS, &Nothing {}, None, LEADER_LIMIT).await };

    // Clients find the next director here, and must not wait for a leader that has been replaced.
    let told = tokio::select! {
        biased;
        told = call => told,
        () = until_leader_changes(&node) => {
            return Json(own_status(&node, node.consensus.active().as_ref()));
        }
    };
    Json(match told {
        Ok(told) if told.epoch >= own.epoch => Status {
            service: own.service,
            is_leader: own.is_leader,
            bootstrap: own.bootstrap,
            ..told
        },
        Ok(_) => own,
        // A service that does not answer can't vouch for anything.
        Err(error) => Status {
            ready: false,
            problem: Some(error.to_string()),
            blocker: Some(Blocker::new(error.to_string()).blaming([&leader.service.node])),
            ..own
        },
    })
}

async fn until_leader_changes(node: &Node) {
    let Some(mut metrics) = node.consensus.active().map(|group| group.metrics()) else { return };
    let leader = metrics.borrow().current_leader;

    // An error means that Raft has stopped, which also ends this coordinator's knowledge of a leader.
    drop(metrics.wait_for(|it| it.current_leader != leader).await);
}

async fn recorded(node: &Node, forwarded: bool) -> Result<(ServiceRef, Recorded), Failure> {
    let (by, coordinated) = match node.consensus.route(forwarded)? {
        Route::Local(group) => {
            (node.env.context.service().clone(), read_holding(node, &group).await?)
        }
        Route::Remote(leader) => {
            let coordinated =
                node.consensus.forward(&leader, &COORDINATED_STATE, &Nothing {}).await?;
            (leader.service, coordinated)
        }
    };
    let recorded = coordinated.recorded.ok_or_else(|| {
        Failure::new(
            ErrorCode::NotReady,
            "no configuration is recorded yet; /v1/status shows what is missing",
        )
    })?;
    Ok((by, recorded))
}

/// `GET /v1/config`.
#[utoipa::path(
    get,
    path = "/v1/config",
    tag = "status",
    summary = "The recorded configuration, with all parameters; only administrators see users and issuers",
    responses((status = 200, body = SystemConfig<ServiceRef>), (status = 304, description = "The configuration matches If-None-Match"))
)]
pub(super) async fn config(
    State(node): State<Shared>,
    Forwarded(forwarded): Forwarded,
    caller: Caller,
    asked: HeaderMap,
) -> Result<Response, Failure> {
    let (by, recorded) = recorded(&node, forwarded).await?;
    let tag = recorded.config.config_version;
    Ok(tagged(&asked, &tag, served(&by, config_response(caller, recorded.config))))
}

/// `GET /v1/layout`.
#[utoipa::path(
    get,
    path = "/v1/layout",
    tag = "status",
    summary = "The recorded layout",
    responses((status = 200, body = Layout<ServiceRef>))
)]
pub(super) async fn layout(
    State(node): State<Shared>,
    Forwarded(forwarded): Forwarded,
) -> Served<Layout<ServiceRef>> {
    let (by, recorded) = recorded(&node, forwarded).await?;
    Ok(served(&by, recorded.config.layout))
}

/// `GET /v1/recoveries`.
pub(super) async fn recoveries(
    State(node): State<Shared>,
    Forwarded(forwarded): Forwarded,
    caller: Caller,
) -> Served<Recoveries> {
    match node.consensus.route(forwarded)? {
        Route::Local(group) => {
            let recoveries = group.read().await?.recoveries.clone();
            Ok(served(node.env.context.service(), caller.view(Recoveries { recoveries })))
        }
        Route::Remote(leader) => {
            let answer = node.consensus.forward(&leader, &RECOVERIES, &Nothing {}).await?;
            Ok(served(&leader.service, caller.view(answer)))
        }
    }
}

/// `POST /v1/recoveries`.
pub(super) async fn begin_recovery(
    State(node): State<Shared>,
    Forwarded(forwarded): Forwarded,
    _: Query<Nothing>,
    Json(request): Json<BeginRecovery>,
) -> Served<Begun> {
    let length = request.reason.chars().count();
    if !(1..=REASON_LIMIT).contains(&length) {
        let detail = format!("reason: must have 1 to {REASON_LIMIT} characters, but has {length}");
        return Err(Failure::new(ErrorCode::InvalidRequest, detail).with("field", "reason"));
    }
    match node.consensus.route(forwarded)? {
        Route::Local(group) => {
            let begun = node.appointer.begin_epoch(&group, request.reason).await?;
            Ok(served(node.env.context.service(), begun))
        }
        Route::Remote(leader) => {
            let answer = node.consensus.forward(&leader, &BEGIN_RECOVERY, &request).await?;
            Ok(served(&leader.service, answer))
        }
    }
}

/// `POST /v1/version_skips`.
pub(super) async fn skip_versions(
    State(node): State<Shared>,
    Forwarded(forwarded): Forwarded,
    Json(request): Json<SkipVersions>,
) -> Served<Begun> {
    let above = request.above;
    if above > REVISION_LIMIT {
        let detail = format!("above: must be at most {REVISION_LIMIT}, but is {above}");
        return Err(Failure::new(ErrorCode::InvalidRequest, detail).with("field", "above"));
    }
    match node.consensus.route(forwarded)? {
        Route::Local(group) => {
            node.appointer.raise_floor(above);
            let reason = format!("an import needs versions above {above}");
            let begun = node.appointer.begin_epoch(&group, reason).await?;
            Ok(served(node.env.context.service(), begun))
        }
        Route::Remote(leader) => {
            let answer = node.consensus.forward(&leader, &SKIP_VERSIONS, &request).await?;
            Ok(served(&leader.service, answer))
        }
    }
}
