//! LeaseKeepAlive. A stream with few renewals shares a commit with the gateway's other streams.

use std::collections::{BTreeMap, BTreeSet};
use std::iter::repeat_n;
use std::time::Duration;

use futures::StreamExt as _;
use plinth_client::ENDED_LEASE_WAIT;
use plinth_etcd::{LeaseKeepAliveRequest, LeaseKeepAliveResponse, Status};
use plinth_system_config::Permission;
use tokio::time::{Instant, sleep};

use super::requests::{refused_ids, renew_alone, renew_open};
use crate::core::leases::keys_refused;
use crate::core::renewals::BATCH_LEASES;
use crate::etcd::call::{Call, Effect, Requests, Responses};
use crate::etcd::error::Error;
use crate::etcd::patience::{RETRY, patiently};

/// A stream with more renewals at a time commits them itself, so that it cannot fill the queue of the others.
const SHARED_LEASES: usize = 16;
/// The longest that a renewal waits for others. The shortest TTL is 2 s.
const MAX_DELAY: Duration = Duration::from_millis(50);
/// A renewal waits for at most this fraction of the time that its stream was idle. A client that renews leases one after
/// another, or opens a stream for each, is therefore not slowed down.
const IDLE_PER_DELAY: u32 = 10;

/// The outcome of a batch of renewals. A lease in neither field is having its keys removed.
struct Renewed {
    responses: BTreeMap<i64, LeaseKeepAliveResponse>,
    /// The leases that have a key which the caller may not write.
    refused: BTreeSet<i64>,
}

pub(in crate::etcd) async fn keep_alive(
    call: Call,
    requests: Requests<LeaseKeepAliveRequest>,
) -> Result<Responses<LeaseKeepAliveResponse>, Error> {
    let mut batches = requests.ready_chunks(BATCH_LEASES);
    Ok(Box::pin(async_stream::try_stream! {
        // The number of unanswered requests for each lease whose keys are being removed, and the time of the first.
        let mut deferred = BTreeMap::<i64, (usize, Instant)>::new();
        loop {
            let idle_since = Instant::now();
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
            let delay = delay_after(idle_since.elapsed());
            let Renewed { responses, refused } = patiently(|| renew(&call, &ids, delay)).await?;

            let requests = std::mem::take(&mut deferred).into_iter().chain(requested.into_iter().map(|id| (id, (1, Instant::now()))));
            for (id, (count, since)) in requests.filter(|(id, _)| !refused.contains(id)) {
                let ended = (since.elapsed() >= ENDED_LEASE_WAIT).then_some(LeaseKeepAliveResponse { header: None, id, ttl: 0 });
                let Some(response) = responses.get(&id).or(ended.as_ref()) else {
                    deferred.entry(id).or_insert((0, since)).0 += count;
                    continue;
                };
                for response in repeat_n(response, count).cloned() {
                    yield LeaseKeepAliveResponse { header: call.complete(response.header), ..response };
                }
            }

            // A refusal ends the stream, as in etcd. It comes last, so that the client's other leases stay alive.
            if !refused.is_empty() {
                Err(keys_refused(Permission::Write))?;
            }
        }
    }))
}

/// Rounds down to milliseconds, because a timer would round up.
fn delay_after(idle: Duration) -> Duration {
    Duration::from_millis((idle / IDLE_PER_DELAY).min(MAX_DELAY).subsec_millis().into())
}

async fn renew(call: &Call, ids: &BTreeSet<i64>, delay: Duration) -> Result<Renewed, Error> {
    // Other clients may hold all permits. After a restart, more streams also renew at once than there are permits.
    let (scoped, _write) = call.admit_without_permit(Effect::Write).await?;
    let refused = refused_ids(&scoped, ids).await?;
    let ids = &(ids - &refused);

    let permit = || call.server().gateway.request_permit().ok_or(Status::TOO_MANY_REQUESTS);
    let mut responses = if ids.len() > SHARED_LEASES {
        let _permit = permit()?;
        renew_open(&scoped, ids, None).await?
    } else {
        renew_open(&scoped, ids, Some(delay)).await?
    };

    let rest: BTreeSet<i64> =
        ids.iter().copied().filter(|id| !responses.contains_key(id)).collect();
    if !rest.is_empty() {
        let _permit = permit()?;
        responses.extend(Box::pin(renew_alone(&scoped, &rest)).await?);
    }
    Ok(Renewed { responses, refused })
}
