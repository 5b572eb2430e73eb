//! LeaseKeepAlive. A stream with few renewals shares a commit with the gateway's other streams.

use std::collections::{BTreeMap, BTreeSet};
use std::iter::repeat_n;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use plinth_data::ENDED_LEASE_WAIT;
use plinth_data::leases::keys_refused;
use plinth_data::numbered_leases::{Renewed, RenewedLease, authorize_renewals, renew_all};
use plinth_data::renewals::BATCH_LEASES;
use plinth_etcd::{LeaseKeepAliveRequest, LeaseKeepAliveResponse};
use plinth_system_config::Permission;
use tokio::time::{Instant, sleep};

use crate::call::{Call, Effect, Requests, Responses};
use crate::convert::header;
use crate::error::Error;
use crate::patience::{RETRY, patiently};

/// The longest that a renewal waits for others. The shortest TTL is 2 s.
const MAX_DELAY: Duration = Duration::from_millis(50);
/// A renewal waits for at most this fraction of the time that its stream was idle. A client that renews leases one after
/// another, or opens a stream for each, is therefore not slowed down.
const IDLE_PER_DELAY: u32 = 10;
/// The batches of a stream that may wait for the check of their leases' keys. Beyond that, the stream reads no more requests.
const WAITING_CHECKS: usize = 64;

pub(crate) async fn keep_alive(
    call: Call,
    requests: Requests<LeaseKeepAliveRequest>,
) -> Result<Responses<LeaseKeepAliveResponse>, Error> {
    let mut batches = requests.ready_chunks(BATCH_LEASES);
    Ok(Box::pin(async_stream::try_stream! {
        // The number of unanswered requests for each lease whose keys are being removed, and the time of the first.
        let mut deferred = BTreeMap::<i64, (usize, Instant)>::new();
        // A new lease waits for its check apart, so that the stream's other leases stay alive.
        let mut checks = FuturesUnordered::new();
        loop {
            let idle_since = Instant::now();
            let requested: Result<Vec<i64>, Error> = tokio::select! {
                biased;
                Some(checked) = checks.next() => checked,
                Some(batch) = batches.next(), if checks.len() < WAITING_CHECKS => batch.into_iter().map(|request| Ok(request?.id)).collect(),
                () = sleep(RETRY), if !deferred.is_empty() => Ok(Vec::new()),
                else => break,
            };
            let requested = requested?;
            let ids: BTreeSet<i64> = deferred.keys().chain(&requested).copied().collect();

            // Not all clients reopen a stream that has failed, so a recovery must not end it. The admission ends before
            // the responses are sent, since the client may be slow to read them.
            let delay = delay_after(idle_since.elapsed());
            let Renewed { responses, refused, undecided } = patiently(|| renew(&call, &ids, delay)).await?;

            let requests = std::mem::take(&mut deferred).into_iter().chain(requested.into_iter().map(|id| (id, (1, Instant::now()))));
            let mut unchecked = Vec::new();
            for (id, (count, since)) in requests.filter(|(id, _)| !refused.contains(id)) {
                if undecided.contains(&id) {
                    unchecked.extend(repeat_n(id, count));
                    continue;
                }
                let ended = (since.elapsed() >= ENDED_LEASE_WAIT).then_some(LeaseKeepAliveResponse { header: None, id, ttl: 0 });
                let Some(response) = responses.get(&id).map(|lease| response_for(id, *lease)).or(ended) else {
                    deferred.entry(id).or_insert((0, since)).0 += count;
                    continue;
                };
                for response in repeat_n(response, count) {
                    yield LeaseKeepAliveResponse { header: call.complete(response.header), ..response };
                }
            }

            if !unchecked.is_empty() {
                checks.push(await_check(&call, unchecked));
            }

            // A refusal ends the stream, as in etcd. It comes last, so that the client's other leases stay alive.
            if !refused.is_empty() {
                Err(keys_refused(Permission::Write))?;
            }
        }
    }))
}

/// Returns the ids of requests once the caller is known to be allowed to renew all of them.
async fn await_check(call: &Call, requested: Vec<i64>) -> Result<Vec<i64>, Error> {
    let ids = BTreeSet::from_iter(requested.iter().copied());
    patiently(|| authorize(call, &ids)).await?;
    Ok(requested)
}

async fn authorize(call: &Call, ids: &BTreeSet<i64>) -> Result<(), Error> {
    Ok(authorize_renewals(&call.admit_renewal(Effect::Read).await?, ids).await?)
}

/// A lease that has ended has a TTL of 0.
fn response_for(id: i64, lease: RenewedLease) -> LeaseKeepAliveResponse {
    let ttl = lease.ttl.map_or(0, |ttl| ttl.seconds().cast_signed());
    LeaseKeepAliveResponse { header: header(lease.revision), id, ttl }
}

/// Rounds down to milliseconds, because a timer would round up.
fn delay_after(idle: Duration) -> Duration {
    Duration::from_millis((idle / IDLE_PER_DELAY).min(MAX_DELAY).subsec_millis().into())
}

async fn renew(call: &Call, ids: &BTreeSet<i64>, delay: Duration) -> Result<Renewed, Error> {
    // Other clients may hold all permits. After a restart, more streams also renew at once than there are permits.
    let scoped = call.admit_renewal(Effect::Write).await?;
    Ok(renew_all(&scoped, ids, delay, call.timeout()).await?)
}
