//! The Election service. The leader is the contender at the head of a [`Queue`].

use futures::StreamExt as _;
use plinth_api::storage::RowChange;
use plinth_etcd::{
    CampaignRequest, CampaignResponse, KeyValue, LeaderKey, LeaderRequest, LeaderResponse, Operand,
    ProclaimRequest, ProclaimResponse, PutRequest, Request, ResignRequest, ResignResponse, Status,
};

use super::call::{Call, Responses};
use super::convert::etcd_revision;
use super::error::Error;
use super::lock::queue::{Queue, Turn, deletion, revision_of, write_if};

pub(super) async fn campaign(
    call: &Call,
    request: CampaignRequest,
) -> Result<CampaignResponse, Error> {
    let CampaignRequest { name, lease, value } = request;
    let turn = Queue::new(call, &name).acquire(lease, value).await?;
    let Turn { key, lease, create_revision, revision } = turn.ok_or(Status::ELECTION_NOT_LEADER)?;
    let leader = LeaderKey { name, key, rev: create_revision, lease };
    Ok(CampaignResponse { header: call.header(revision), leader: Some(leader) })
}

pub(super) async fn proclaim(
    call: &Call,
    request: ProclaimRequest,
) -> Result<ProclaimResponse, Error> {
    let LeaderKey { key, rev, .. } = request.leader.ok_or(Status::ELECTION_MISSING_LEADER_KEY)?;
    // A missing key has create revision 0, but is no term.
    if rev <= 0 {
        return Err(Status::ELECTION_NOT_LEADER.into());
    }
    let (value, ignore_lease) = (request.value, true);
    let put = PutRequest { key: key.clone(), value, ignore_lease, ..PutRequest::default() };
    let response = write_if(call, &key, Operand::CreateRevision(rev), Request::Put(put)).await?;
    if !response.succeeded {
        return Err(Status::ELECTION_NOT_LEADER.into());
    }
    Ok(ProclaimResponse { header: call.header(revision_of(response.header)) })
}

pub(super) async fn resign(call: &Call, request: ResignRequest) -> Result<ResignResponse, Error> {
    let LeaderKey { key, rev, .. } = request.leader.ok_or(Status::ELECTION_MISSING_LEADER_KEY)?;
    let response = write_if(call, &key, Operand::CreateRevision(rev), deletion(&key)).await?;
    Ok(ResignResponse { header: call.header(revision_of(response.header)) })
}

pub(super) async fn leader(call: &Call, request: LeaderRequest) -> Result<LeaderResponse, Error> {
    let (kv, revision) = Queue::new(call, &request.name).head(0).await?;
    let kv = kv.ok_or(Status::ELECTION_NO_LEADER)?;
    Ok(LeaderResponse { header: call.header(revision), kv: Some(kv) })
}

/// Streams every leader and each value that it proclaims. If history runs out, the stream skips to the present.
pub(super) async fn observe(
    call: Call,
    request: LeaderRequest,
) -> Result<Responses<LeaderResponse>, Error> {
    let queue = Queue::new(&call, &request.name);
    let (mut leader, mut at) = queue.head(0).await?;
    let responses = async_stream::try_stream! {
        let mut reported = None;
        loop {
            let mut follower = queue.follow(queue.range(), at).await?;
            let mut changes = Vec::<RowChange>::new().into_iter();
            loop {
                if leader.is_some() && leader != reported {
                    reported.clone_from(&leader);
                    yield LeaderResponse { header: call.header(at), kv: leader.clone() };
                }
                let Some(change) = changes.find(|it| concerns(it, leader.as_ref())) else {
                    let Some(next) = follower.next().await? else { break };
                    changes = next.into_iter();
                    continue;
                };
                at = etcd_revision(change.version);
                leader = match queue.head(at).await {
                    Err(error) if *error.status() == Status::COMPACTED => break,
                    head => head?.0,
                };
            }
            (leader, at) = queue.head(0).await?;
        }
    };
    Ok(responses.boxed())
}

/// Returns true if a change may alter the leader or its value.
fn concerns(change: &RowChange, leader: Option<&KeyValue>) -> bool {
    change.to.is_some() || leader.is_none_or(|leader| leader.key == change.key.0)
}
