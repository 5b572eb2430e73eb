//! Status, MemberList, Alarm and Defragment. Every gateway that serves etcd's API is a member.

use std::time::Duration;

use plinth_etcd::{
    AlarmAction, AlarmRequest, AlarmResponse, Code, DefragmentRequest, DefragmentResponse, Member,
    MemberListRequest, MemberListResponse, Status, StatusRequest, StatusResponse,
};
use plinth_service::Caller;

use super::call::RAFT_TERM;
use super::call::{Call, Effect};
use super::convert::etcd_revision;
use super::error::Error;
use super::server::member_id;
use crate::cluster::EtcdSurvey;
use crate::core::import::has_unfinished_import;
use crate::core::revisions::estimated_revision;
use crate::errors::{failed, unfinished_import};

/// The time limit for reading the revision, if that needs a storage. Status must respond while none does.
const REVISION_TIMEOUT: Duration = Duration::from_secs(1);

/// A gateway that reaches the cluster calls itself the leader, since it accepts writes without forwarding them.
pub(super) async fn status(call: &Call, _: StatusRequest) -> Result<StatusResponse, Error> {
    let admission = call.admit(Effect::Read).await?;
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
    let version = server
        .gateway
        .readiness()
        .read_version(server.gateway.config().deadline)
        .await
        .map_err(failed)?;
    if has_unfinished_import(&admission, version).await {
        status.errors.push(format!("plinth: {}", unfinished_import().0.detail));
    }
    let database = admission.database();
    let revision = database.last_change(version, REVISION_TIMEOUT).await;
    let revision = revision.unwrap_or_else(|_| estimated_revision(database, version));
    let bytes = server.survey().await.data_bytes.cast_signed();
    Ok(StatusResponse {
        header: call.header(etcd_revision(revision)),
        leader: server.member_id,
        raft_index: version.0,
        raft_applied_index: version.0,
        // `etcdctl endpoint status` divides by the size.
        db_size: bytes.max(1),
        db_size_in_use: bytes.max(1),
        ..status
    })
}

/// Clients list the members before they authenticate. One that may not know the cluster sees only this gateway.
pub(super) async fn member_list(
    call: &Call,
    _: MemberListRequest,
) -> Result<MemberListResponse, Error> {
    let server = call.server();
    let may_list = server.shell.may_observe(Caller::Anonymous, server.listens_at)
        || call.authenticate().await.is_ok();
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

/// Storages free space by themselves. The call succeeds so that scheduled maintenance jobs keep working.
pub(super) async fn defragment(
    call: &Call,
    _: DefragmentRequest,
) -> Result<DefragmentResponse, Error> {
    call.admit(Effect::Read).await?;
    Ok(DefragmentResponse { header: call.header(0) })
}

pub(super) async fn alarm(call: &Call, request: AlarmRequest) -> Result<AlarmResponse, Error> {
    if request.action() == AlarmAction::Activate {
        let advice =
            "plinth: alarms cannot be raised; `plinth status` shows the cluster's problems";
        return Err(Status::new(Code::Unimplemented, advice).into());
    }
    Ok(AlarmResponse { header: call.header(0) })
}
