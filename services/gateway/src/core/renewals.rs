//! Collects the renewals of many callers into one commit.
//!
//! A caller gets its response after that commit, which also starts the new TTL. A batch takes only the common case: a
//! lease that is missing, or whose batch conflicts, is left to its caller, so that it cannot hold up the others.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use plinth_api::ErrorCode;
use plinth_client::{ClientError, Database, LeaseId, Transaction, Ttl};
use plinth_runtime::Scope;
use plinth_service::Failure;
use plinth_types::Version;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout, timeout_at};

use crate::errors::failed;

/// The number of renewals at which a commit is full.
pub(crate) const BATCH_LEASES: usize = 512;
/// How long a batch waits for the previous one. A lost message must not let all the gateway's leases expire.
const OVERTAKE_AFTER: Duration = Duration::from_millis(100);

/// A renewal that is committed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Renewal {
    pub(crate) ttl: Ttl,
    pub(crate) version: Version,
}

/// The renewal of each requested lease that is open, or `None` if the batch has conflicted.
type Outcome = Result<Option<Vec<Option<Renewal>>>, Failure>;

struct Request {
    ids: Vec<LeaseId>,
    /// The time until which the request may wait for others.
    due: Instant,
    response: oneshot::Sender<Outcome>,
}

pub(crate) struct Renewals(mpsc::Sender<Request>);

impl Renewals {
    pub(super) fn start(scope: &Scope, database: Database, within: Duration) -> Renewals {
        let (sender, mut queue) = mpsc::channel(2 * BATCH_LEASES);
        let tasks = scope.clone();
        drop(scope.spawn("collecting renewals", async move {
            while let Some(batch) = collect(&mut queue).await {
                let task = tasks.spawn("renewing leases", serve(database.clone(), batch, within));
                let _ = timeout(OVERTAKE_AFTER, task).await;
            }
        }));
        Renewals(sender)
    }

    /// Renews leases that the caller has authorized, after waiting at most `delay` for others.
    pub(crate) async fn renew(&self, ids: Vec<LeaseId>, delay: Duration) -> Outcome {
        let stopping = || Failure::new(ErrorCode::NotReady, "the gateway is stopping");
        let (response, result) = oneshot::channel();
        let request = Request { ids, due: Instant::now() + delay, response };
        self.0.send(request).await.map_err(|_| stopping())?;
        result.await.map_err(|_| stopping())?
    }
}

/// Returns the next batch, once it is full or one of its requests is due.
async fn collect(queue: &mut mpsc::Receiver<Request>) -> Option<Vec<Request>> {
    let first = queue.recv().await?;
    let (mut due, mut leases) = (first.due, first.ids.len());
    let mut batch = vec![first];

    while leases < BATCH_LEASES {
        let next = match queue.try_recv() {
            Ok(next) => Some(next),
            Err(_) if due <= Instant::now() => None,
            Err(_) => timeout_at(due, queue.recv()).await.ok().flatten(),
        };
        let Some(next) = next else { break };
        (due, leases) = (due.min(next.due), leases + next.ids.len());
        batch.push(next);
    }
    Some(batch)
}

async fn serve(database: Database, mut batch: Vec<Request>, within: Duration) {
    // A cached version saves a round trip, and the commit checks it.
    let mut cached = database.begin_cached(within);
    let result = loop {
        let is_cached = cached.is_some();
        let transaction = cached.take().unwrap_or_else(|| database.begin(within));
        match attempt(&transaction, &mut batch).await {
            Ok(renewed) if is_cached && renewed.is_empty() => {}
            Err(ClientError::Conflict | ClientError::TooOld) if is_cached => {}
            Err(ClientError::Conflict | ClientError::TooOld) => break Ok(None),
            result => break result.map(Some).map_err(failed),
        }
    };

    for Request { ids, response, .. } in batch {
        let outcome = match &result {
            Ok(Some(renewed)) => Ok(Some(ids.iter().map(|id| renewed.get(id).copied()).collect())),
            Ok(None) => Ok(None),
            Err(failure) => Err(failure.clone()),
        };
        // The caller may have left.
        let _ = response.send(outcome);
    }
}

async fn attempt(
    transaction: &Transaction,
    batch: &mut Vec<Request>,
) -> Result<BTreeMap<LeaseId, Renewal>, ClientError> {
    // This waits during a recovery. A holder that has died meanwhile must not get another TTL.
    transaction.read_version().await?;
    batch.retain(|request| !request.response.is_closed());

    let ids: BTreeSet<LeaseId> = batch.iter().flat_map(|it| it.ids.iter().copied()).collect();
    let ttls = transaction.renew_open_leases(&ids).await?;
    transaction.commit().await?;

    let version = transaction.versionstamp().unwrap_or_default().version;
    Ok(ttls.into_iter().map(|(id, ttl)| (id, Renewal { ttl, version })).collect())
}
