//! The Lease service.

pub(super) mod requests;

use std::collections::{BTreeMap, BTreeSet};
use std::iter::repeat_n;

use futures::StreamExt as _;
use plinth_client::ENDED_LEASE_WAIT;
use plinth_etcd::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse,
    LeaseLeasesRequest, LeaseLeasesResponse, LeaseRevokeRequest, LeaseRevokeResponse,
    LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
};
use tokio::time::{Instant, sleep};

use super::call::{Call, Effect, Requests, Responses};
use super::error::Error;
use super::patience::{RETRY, patiently};

/// The most renewals in one commit. A client renews all its leases on one stream, and one commit for each would let
/// them expire.
const RENEWALS: usize = 256;

pub(super) async fn grant(
    call: &Call,
    request: LeaseGrantRequest,
) -> Result<LeaseGrantResponse, Error> {
    let scoped = call.admit(Effect::Write).await?;
    let response = requests::grant(&scoped, request).await?;
    Ok(LeaseGrantResponse { header: call.complete(response.header), ..response })
}

pub(super) async fn revoke(
    call: &Call,
    request: LeaseRevokeRequest,
) -> Result<LeaseRevokeResponse, Error> {
    let scoped = call.admit(Effect::Write).await?;
    let response = requests::revoke(&scoped, request).await?;
    Ok(LeaseRevokeResponse { header: call.complete(response.header) })
}

pub(super) async fn time_to_live(
    call: &Call,
    request: LeaseTimeToLiveRequest,
) -> Result<LeaseTimeToLiveResponse, Error> {
    let scoped = call.admit(Effect::Read).await?;
    let (response, memory) = requests::time_to_live(&scoped, request).await?;
    call.keep(memory);
    Ok(LeaseTimeToLiveResponse { header: call.complete(response.header), ..response })
}

pub(super) async fn leases(
    call: &Call,
    _: LeaseLeasesRequest,
) -> Result<LeaseLeasesResponse, Error> {
    let scoped = call.admit(Effect::Read).await?;
    let (response, memory) = requests::leases(&scoped).await?;
    call.keep(memory);
    Ok(LeaseLeasesResponse { header: call.complete(response.header), ..response })
}

pub(super) async fn keep_alive(
    call: Call,
    requests: Requests<LeaseKeepAliveRequest>,
) -> Result<Responses<LeaseKeepAliveResponse>, Error> {
    let mut batches = requests.ready_chunks(RENEWALS);
    Ok(Box::pin(async_stream::try_stream! {
        // The number of unanswered requests for each lease whose keys are being removed, and the time of the first.
        let mut deferred = BTreeMap::<i64, (usize, Instant)>::new();
        loop {
            let batch = tokio::select! {
                biased;
                Some(batch) = batches.next() => batch,
                () = sleep(RETRY), if !deferred.is_empty() => Vec::new(),
                else => break,
            };
            let requested: Vec<i64> = batch.into_iter().map(|request| Ok(request?.id)).collect::<Result<_, Error>>()?;
            let ids: BTreeSet<i64> = deferred.keys().chain(&requested).copied().collect();

            // Not all clients reopen a stream that has failed, so a recovery must not end it. The admission ends before
            // the responses are sent, since the client may be slow to read them.
            let renew = || async { requests::keep_alive(&*call.admit(Effect::Write).await?, &ids).await };
            let responses = patiently(renew).await?;

            let requests = std::mem::take(&mut deferred).into_iter().chain(requested.into_iter().map(|id| (id, (1, Instant::now()))));
            for (id, (count, since)) in requests {
                let ended = (since.elapsed() >= ENDED_LEASE_WAIT).then_some(LeaseKeepAliveResponse { header: None, id, ttl: 0 });
                let Some(response) = responses.get(&id).or(ended.as_ref()) else {
                    deferred.entry(id).or_insert((0, since)).0 += count;
                    continue;
                };
                for response in repeat_n(response, count).cloned() {
                    yield LeaseKeepAliveResponse { header: call.complete(response.header), ..response };
                }
            }
        }
    }))
}
