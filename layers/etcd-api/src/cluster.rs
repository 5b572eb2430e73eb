//! Status, MemberList, MoveLeader, Alarm and Defragment. `plinth_status::etcd_members` defines members, the leader and alarms.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::time::Duration;

use futures::future::{join_all, join4};
use plinth_access::errors::{failed, unfinished_import};
use plinth_api::coordinator::{MOVE_LEADER, MoveLeader, NODES};
use plinth_api::director::LiveLayout;
use plinth_api::foreman::PURGE;
use plinth_api::storage::{self, DEFRAGMENT};
use plinth_api::{CallError, ErrorCode, Nothing, Target};
use plinth_etcd::{
    AlarmAction, AlarmMember, AlarmRequest, AlarmResponse, AlarmType, Code, DefragmentRequest,
    DefragmentResponse, Member, MemberListRequest, MemberListResponse, MoveLeaderRequest,
    MoveLeaderResponse, Status, StatusRequest, StatusResponse,
};
use plinth_service::Caller;
use plinth_status::etcd_members::{Alarm, EtcdSurvey, LEADER_FRESH_FOR};
use plinth_system_config::{NodeState, Recorded};
use plinth_types::{NodeId, ServiceKind, ServiceRef, Tag};
use tokio::time::{Instant, sleep};

use super::call::{Call, Effect, RAFT_TERM};
use super::convert::etcd_revision;
use super::error::Error;
use super::server::{Server, member_id};

/// The time limit for reading the revision, if that needs a storage. Status must respond while none does.
const REVISION_TIMEOUT: Duration = Duration::from_secs(1);
/// The time for which Defragment waits if its client has set no deadline.
const DEFRAGMENT_TIME: Duration = Duration::from_hours(1);
/// Defragment fails this long before its client's deadline, so that the client learns the reason.
const DEFRAGMENT_MARGIN: Duration = Duration::from_millis(250);
/// The pause before Defragment asks the storages or the foremen again.
const DEFRAGMENT_PAUSE: Duration = Duration::from_millis(500);
/// The longest time for which a move of the leadership is attempted.
const MOVE_TIME: Duration = Duration::from_secs(10);
/// The time limit of one attempt, which a follower may forward.
const MOVE_ATTEMPT: Duration = Duration::from_secs(3);
const MOVE_PAUSE: Duration = Duration::from_millis(100);

pub(super) async fn status(call: &Call, _: StatusRequest) -> Result<StatusResponse, Error> {
    let admission = call.admit_monitor().await?;
    let server = call.server();
    let mut status = StatusResponse {
        header: call.header(0),
        version: server.config().version.clone(),
        raft_term: RAFT_TERM,
        ..Default::default()
    };
    if server.is_cut_off() {
        status.errors.push(Status::NO_LEADER.message.into_owned());
        return Ok(status);
    }

    let (members, observer) = (&server.members, &server.gateway.observer);
    let (version, leader, sizes, alarms) = join4(
        observer.readiness.read_version(server.gateway.engine.deadline()),
        members.leader(observer, false),
        members.sizes(observer, false),
        alarms(server),
    )
    .await;
    let version = version.map_err(failed)?;
    let forwarded = observer.follower.last_status().filter(|etcd| etcd.is_forwarding);
    if forwarded.is_none() && server.gateway.imports.is_whole_unfinished(&admission, version).await
    {
        status.errors.push(format!("plinth: {}", unfinished_import().0.detail));
    }

    let revision = match server.gateway.observer.standby.last_standby_status() {
        Some(standby) => {
            status.errors.push("plinth: this cluster is a standby".to_owned());
            standby.point.unwrap_or_default().version
        }
        None if let Some(etcd) = forwarded => etcd.revision,
        None => (admission.last_change(version, REVISION_TIMEOUT).await)
            .unwrap_or_else(|_| admission.estimated_revision(version)),
    };

    if leader.member.is_none() {
        status.errors.push(Status::NO_LEADER.message.into_owned());
    }
    status.errors.extend(alarms.iter().map(describe));

    let bytes = sizes.unwrap_or_default().bytes.cast_signed();
    Ok(StatusResponse {
        header: call.header(etcd_revision(revision)),
        leader: leader.member.as_ref().map_or(0, member_id),
        raft_index: version.0,
        raft_applied_index: version.0,
        // `etcdctl endpoint status` divides by the size.
        db_size: bytes.max(1),
        db_size_in_use: bytes.max(1),
        ..status
    })
}

/// Needs any user. A gateway that cannot tell who is calling, as during its start, lists only itself, unless the cluster's
/// state is public there.
pub(super) async fn member_list(
    call: &Call,
    _: MemberListRequest,
) -> Result<MemberListResponse, Error> {
    let server = call.server();
    let is_public = server.shell.may_observe(Caller::Anonymous, server.listens_at);
    let may_list = if is_public && server.gateway.observer.readiness.topology().is_none() {
        true
    } else {
        match call.authenticate_monitor().await {
            Ok(_) => true,
            Err(error) if error.refusal().is_some() => return Err(error),
            Err(_) => is_public,
        }
    };

    let survey = if may_list { server.survey().await } else { EtcdSurvey::default() };
    let mut urls = survey.urls;
    urls.insert(call.context().service().clone(), server.url.clone());
    let members = urls.into_iter().map(|(gateway, url)| Member {
        id: member_id(&gateway),
        name: gateway.to_string(),
        // Plinth has no such URL, but some tools take a member without one for broken.
        peer_urls: vec![url.clone()],
        client_urls: vec![url],
    });
    Ok(MemberListResponse { header: call.header(0), members: members.collect() })
}

/// Moves Raft's leadership to a member's node. Unlike in etcd, any member accepts the call.
pub(super) async fn move_leader(
    call: &Call,
    request: MoveLeaderRequest,
) -> Result<MoveLeaderResponse, Error> {
    call.admit(Effect::Read).await?.principal().may_copy_everything()?;

    let survey = call.server().survey().await;
    let target = survey.urls.keys().find(|member| member_id(member) == request.target_id);
    let target = target.ok_or(Status::BAD_LEADER_TRANSFEREE)?;
    if let Some(first) = survey.member_on(&target.node).filter(|first| *first != target) {
        return Err(bad_transferee(&format!("{first} stands for the node of {target}")));
    }

    // The leadership may move even if the call fails or its client leaves.
    call.audit_act();
    move_leadership(call, target.node.clone()).await?;
    sleep(LEADER_FRESH_FOR).await;
    Ok(MoveLeaderResponse { header: call.header(0) })
}

/// Repeats the request to the coordinators until the node leads. Another one may win an election in between.
async fn move_leadership(call: &Call, node: NodeId) -> Result<(), Error> {
    // Give up a little before the client does, so that it learns the obstacle.
    let time = call.timeout().map_or(MOVE_TIME, |timeout| MOVE_TIME.min(timeout / 4 * 3));
    let (deadline, request) = (Instant::now() + time, MoveLeader { node });

    loop {
        let coordinators = &call.server().gateway.observer.coordinators;
        let obstacle = match coordinators.order(&MOVE_LEADER, &request, MOVE_ATTEMPT).await {
            Ok(response) if response.body.is_complete => return Ok(()),
            Ok(_) => format!("{} has not won an election", request.node),
            Err(failure) if failure.0.code == ErrorCode::InvalidRequest => {
                return Err(bad_transferee(&failure.0.detail));
            }
            Err(failure) => failure.0.detail.clone(),
        };

        if Instant::now() >= deadline {
            // After `Unavailable`, Go's client would try again and lose this text.
            let message = format!("plinth: the leadership has not moved: {obstacle}");
            return Err(Status::new(Code::FailedPrecondition, message).into());
        }
        sleep(MOVE_PAUSE).await;
    }
}

fn bad_transferee(reason: &str) -> Error {
    let Status { code, message } = Status::BAD_LEADER_TRANSFEREE;
    Status::new(code, format!("{message}: {reason}")).into()
}

/// Has every storage rewrite its value files that have garbage, and every foreman delete its unused
/// directories. An operator takes success to mean that deleted values have left the disks, so the
/// call fails unless all of them have finished.
pub(super) async fn defragment(
    call: &Call,
    _: DefragmentRequest,
) -> Result<DefragmentResponse, Error> {
    let began = Instant::now();
    call.admit(Effect::Read).await?.principal().require_root()?;
    let time = match call.timeout() {
        Some(timeout) => timeout.saturating_sub(DEFRAGMENT_MARGIN.min(timeout / 4)),
        None => DEFRAGMENT_TIME,
    };
    let deadline = began + time;

    // A storage rewrites its files even if it has an obstacle, because other values may leave.
    let mut obstacles = await_moves(call, deadline).await?;
    let topology = call.topology().await?;
    let time = deadline.saturating_duration_since(Instant::now());

    let peers = call.context().peers();
    let mut calls = Vec::new();
    for (storage, target) in storages(&topology.live) {
        calls.push(async move {
            let obstacle = match target {
                Some(target) => {
                    let result = peers.call(&target, &DEFRAGMENT, &Nothing {}, None, time).await;
                    describe_unfinished(&storage, &result.err()?)
                }
                None => format!("{storage} is not running"),
            };
            Some((storage, obstacle))
        });
    }
    for (storage, obstacle) in join_all(calls).await.into_iter().flatten() {
        obstacles.entry(storage).or_insert(obstacle);
    }

    if obstacles.is_empty() {
        // Old copies may go only now that every member of every team has shown that it works.
        purge_nodes(call, &topology.live.recorded, deadline).await?;
        return Ok(DefragmentResponse { header: call.header(0) });
    }

    // After `Unavailable` or `DeadlineExceeded`, Go's client would try again and lose this text.
    let message = format!(
        "plinth: the defragmentation is unfinished: {}. The work continues on the running storages; \
         repeat the call with a longer timeout (--command-timeout) to wait for it",
        Vec::from_iter(obstacles.into_values()).join("; ")
    );
    Err(Status::new(Code::FailedPrecondition, message).into())
}

/// Returns the members and newcomers of all teams, each with its process if it is running.
fn storages(live: &LiveLayout) -> BTreeMap<ServiceRef, Option<Target>> {
    let mut storages = BTreeMap::new();
    for team in &live.recorded.config.layout.storage_teams {
        for (_, storage) in team.everybody() {
            let listed = live.directory.iter().find(|entry| entry.service == *storage);
            storages.insert(storage.clone(), listed.map(|entry| Target::from(&entry.pid)));
        }
    }
    storages
}

/// Waits until no storage has a [stale copy](describe_stale_copy). If time runs out or a storage
/// is down, returns the obstacle of each storage that may have one.
async fn await_moves(
    call: &Call,
    deadline: Instant,
) -> Result<BTreeMap<ServiceRef, String>, Error> {
    let peers = call.context().peers();
    loop {
        let topology = call.topology().await?;

        // A storage that hangs must leave time to start the work at the others.
        let time = deadline.saturating_duration_since(Instant::now()) / 2;
        let calls = storages(&topology.live).into_iter().map(|(storage, target)| async move {
            let Some(target) = target else { return (storage, None) };
            (storage, Some(peers.call(&target, &storage::STATUS, &Nothing {}, None, time).await))
        });

        let mut obstacles = BTreeMap::new();
        let mut may_pass = true;
        for (storage, result) in join_all(calls).await {
            let obstacle = match result {
                Some(Ok(status)) => describe_stale_copy(&storage, &status, &topology.live.recorded),
                Some(Err(error)) => {
                    may_pass &= error.may_pass();
                    Some(describe_unfinished(&storage, &error))
                }
                None => {
                    may_pass = false;
                    Some(format!("{storage} is not running"))
                }
            };
            if let Some(obstacle) = obstacle {
                obstacles.insert(storage, obstacle);
            }
        }

        if obstacles.is_empty() || !may_pass || Instant::now() + 2 * DEFRAGMENT_PAUSE >= deadline {
            return Ok(obstacles);
        }
        sleep(DEFRAGMENT_PAUSE).await;
    }
}

/// Describes a copy at the storage that does not follow its shard's deletions. Deleted values are
/// still live in such a copy, so rewriting the files would keep them.
fn describe_stale_copy(
    storage: &ServiceRef,
    status: &storage::Status,
    recorded: &Recorded,
) -> Option<String> {
    // The system shard has no values of users, and is never swept.
    let mut assigned = BTreeSet::new();
    for team in recorded.config.layout.storage_teams.iter().filter(|team| team.tag != Tag::SYSTEM) {
        // A newcomer applies no deletion until it has every page.
        if team.joining.iter().any(|newcomer| newcomer.service == *storage) {
            return Some(format!("{storage} is still copying shard {}", team.tag));
        }
        if let Some(member) = team.members.iter().find(|member| member.service == *storage) {
            // A storage that has lost its directory starts with an empty one, and reports no tags.
            // An unused directory on another node may then be the last copy.
            if member.store != status.store {
                return Some(format!("{storage} needs a new copy of shard {}", team.tag));
            }
            assigned.insert(team.tag);
        }
    }

    for tag in status.tags.iter().map(|held| held.tag).filter(|tag| *tag != Tag::SYSTEM) {
        if status.lacks.contains(&tag) {
            return Some(format!("{storage} needs a new copy of shard {tag}"));
        }
        // Either the storage or the gateway may be the first to learn of a move.
        if status.released.contains(&tag) || !assigned.contains(&tag) {
            return Some(format!("{storage} has not deleted its old copy of shard {tag} yet"));
        }
    }
    None
}

/// Has the foremen delete their unused directories, and waits for those that are not ready to.
async fn purge_nodes(call: &Call, recorded: &Recorded, deadline: Instant) -> Result<(), Error> {
    let peers = call.context().peers();
    loop {
        let nodes = call.server().gateway.observer.coordinators.ask(&NODES).await?;
        let reports = nodes.body.nodes;

        // A node without a report may have old directories, unless an operator has removed it.
        let mut obstacles = Vec::new();
        for (node, entry) in &recorded.config.nodes {
            let keeps_data = entry.kinds.contains(&ServiceKind::Storage)
                || entry.kinds.contains(&ServiceKind::Log);
            let is_silent = reports.iter().all(|report| report.node != *node);
            if keeps_data && is_silent && entry.standing != NodeState::Removed {
                obstacles.push(format!("{node}: its foreman is down: start or remove the node"));
            }
        }
        let mut may_pass = obstacles.is_empty();

        let time = deadline.saturating_duration_since(Instant::now());
        let calls = reports.iter().map(|report| async move {
            let foreman = Target::from(&report.foreman);
            (&report.node, peers.call(&foreman, &PURGE, &Nothing {}, None, time).await)
        });
        for (node, result) in join_all(calls).await {
            let Err(error) = result else { continue };
            may_pass &= error.may_pass();
            obstacles.push(match &error {
                CallError::Problem(problem)
                    if matches!(problem.code, ErrorCode::NotReady | ErrorCode::Forbidden) =>
                {
                    format!("{node}: {}", problem.detail)
                }
                _ => format!("{node}: {}", describe_unfinished(&"its foreman", &error)),
            });
        }
        if obstacles.is_empty() {
            return Ok(());
        }

        // An attempt without time would replace the foremen's reasons by a timeout.
        if !may_pass || Instant::now() + 2 * DEFRAGMENT_PAUSE >= deadline {
            let message = format!(
                "plinth: the defragmentation is unfinished, because unused directories may still \
                 hold deleted values: {}",
                obstacles.join("; ")
            );
            return Err(Status::new(Code::FailedPrecondition, message).into());
        }
        sleep(DEFRAGMENT_PAUSE).await;
    }
}

fn describe_unfinished(service: &impl Display, error: &CallError) -> String {
    if error.is_late() {
        format!("{service} has not finished yet")
    } else if error.code() == Some(ErrorCode::NotFound) {
        format!("{service} must be upgraded first")
    } else {
        format!("{service} has failed ({error})")
    }
}

/// Any user may list the alarms. The other actions need the role `root`.
pub(super) async fn alarm(call: &Call, request: AlarmRequest) -> Result<AlarmResponse, Error> {
    let principal = call.authenticate_monitor().await?;
    if request.action() != AlarmAction::Get {
        principal.require_root()?;
    }

    let mut alarms = match request.action() {
        AlarmAction::Get if call.server().health_checks.finish(call.peer().address) => {
            alarms_that_stop_writes(call.server()).await
        }
        AlarmAction::Get => alarms(call.server()).await,
        // An alarm ends with its cause, so there is never one to clear.
        AlarmAction::Deactivate => Vec::new(),
        AlarmAction::Activate => {
            let advice =
                "plinth: alarms cannot be raised; `plinth status` shows the cluster's problems";
            return Err(Status::new(Code::Unimplemented, advice).into());
        }
    };

    alarms.retain(|alarm| [AlarmType::Any, alarm.alarm()].contains(&request.alarm()));
    Ok(AlarmResponse { header: call.header(0), alarms })
}

/// Returns the full disks while the cluster refuses writes, and no alarm otherwise.
async fn alarms_that_stop_writes(server: &Server) -> Vec<AlarmMember> {
    let mut alarms = alarms(server).await;
    let stops_writes = Alarm::stop_writes(&server.members.last_alarms(), &server.gateway.observer);
    alarms.retain(|alarm| stops_writes && alarm.alarm() == AlarmType::NoSpace);
    alarms
}

/// Returns each alarm once, with the member on its node. On a node without one, the id is derived from the service.
async fn alarms(server: &Server) -> Vec<AlarmMember> {
    let raised = server.members.alarms(&server.gateway.observer, server.is_cut_off()).await;
    if raised.is_empty() {
        return Vec::new();
    }

    let (survey, mut alarms) = (server.survey().await, Vec::new());
    for Alarm { service, kind } in raised {
        let member = survey.urls.keys().find(|member| member.node == service.node);
        let alarm =
            AlarmMember { member_id: member_id(member.unwrap_or(&service)), alarm: kind as i32 };
        if !alarms.contains(&alarm) {
            alarms.push(alarm);
        }
    }
    alarms
}

/// Formats an alarm as etcd does among a member's errors.
fn describe(alarm: &AlarmMember) -> String {
    let name = match alarm.alarm() {
        AlarmType::Any => "NONE",
        AlarmType::NoSpace => "NOSPACE",
        AlarmType::Corrupt => "CORRUPT",
    };
    format!("memberID:{} alarm:{name} ", alarm.member_id)
}
