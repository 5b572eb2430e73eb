//! Collects the renewals of many callers into one commit.
//!
//! A caller gets its response after that commit, which also starts the new TTL. A batch takes only the common case: a
//! lease that is missing, or whose batch conflicts with the end of a lease, is left to its caller, so that it cannot hold up
//! the others.
//!
//! The leases of a commit share one row if enough of them have the same TTL. Any other renewal replaces its lease's record, and
//! conflicts with concurrent renewals of that lease. The loser does not try again, but adopts the winner's.
//!
//! A renewal normally reads the lease's record first. A storage can be busy for seconds, as with the
//! deletion of 100,000 keys. The gateway then relies on its last renewal, and the commit checks that the record is unchanged.
//! Resolvers can check that for five seconds, which covers the short TTLs that such a pause endangers.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::join_all;
use parking_lot::{Mutex, MutexGuard};
use plinth_access::errors::failed;
use plinth_api::ErrorCode;
use plinth_client::{ClientError, Database, Lease, LeaseId, Transaction, Ttl};
use plinth_runtime::Scope;
use plinth_service::Failure;
use plinth_types::{Key, VERSIONS_PER_SECOND, Version, Versionstamp};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::revisions::with_revision;

/// The number of renewals at which a commit is full.
pub const BATCH_LEASES: usize = 512;
/// How long a batch waits for the previous one. A lost message must not let all the gateway's leases expire.
const OVERTAKE_AFTER: Duration = Duration::from_millis(100);
/// How long a batch waits for its read before it renews the known leases without one.
const SLOW_READ: Duration = Duration::from_millis(200);
/// A lease is known for at least this many versions after its renewal.
const KNOWN_VERSIONS: u64 = 5 * VERSIONS_PER_SECOND;

/// A renewal that is committed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Renewal {
    pub(crate) ttl: Ttl,
    pub(crate) version: Version,
    /// etcd's revision at some moment of the request, if it was wanted and has arrived in time.
    pub(crate) revision: Option<Version>,
}

type Renewed = BTreeMap<LeaseId, Renewal>;

/// The renewal of each requested lease that is open, or `None` if the batch has conflicted.
type Outcome = Result<Option<Vec<Option<Renewal>>>, Failure>;

struct Request {
    ids: Vec<LeaseId>,
    /// The time until which the request may wait for others.
    due: Instant,
    wants_revision: bool,
    /// The renewals by others that serve this request too.
    adopted: Renewed,
    response: oneshot::Sender<Outcome>,
}

impl Request {
    fn select(&self, renewed: &Renewed) -> Vec<Option<Renewal>> {
        self.ids.iter().map(|id| renewed.get(id).or(self.adopted.get(id)).copied()).collect()
    }

    /// Returns the leases that still need a commit.
    fn pending(&self) -> impl Iterator<Item = LeaseId> {
        self.ids.iter().copied().filter(|id| !self.adopted.contains_key(id))
    }

    fn respond(self, outcome: Outcome) {
        // The caller may have left.
        let _ = self.response.send(outcome);
    }
}

pub(crate) struct Renewals {
    queue: mpsc::Sender<Request>,
    renewer: Arc<Renewer>,
}

/// Commits batches.
struct Renewer {
    database: Database,
    within: Duration,
    known: Mutex<KnownLeases>,
}

impl Renewals {
    pub(super) fn start(scope: &Scope, database: Database, within: Duration) -> Renewals {
        let (queue, mut requests) = mpsc::channel(2 * BATCH_LEASES);
        let renewer = Arc::new(Renewer { database, within, known: Mutex::default() });

        let (tasks, shared) = (scope.clone(), Arc::clone(&renewer));
        drop(scope.spawn("collecting renewals", async move {
            while let Some(batch) = collect(&mut requests).await {
                let renewer = Arc::clone(&shared);
                let task =
                    tasks.spawn("renewing leases", async move { renewer.serve(batch).await });
                let _ = timeout(OVERTAKE_AFTER, task).await;
            }
        }));
        Renewals { queue, renewer }
    }

    /// Renews leases that the caller has authorized. They wait at most `delay` for others, or have a commit of their own if
    /// that is `None`.
    pub(super) async fn renew(
        &self,
        ids: Vec<LeaseId>,
        delay: Option<Duration>,
        wants_revision: bool,
    ) -> Outcome {
        let stopping = || Failure::new(ErrorCode::NotReady, "the gateway is stopping");
        let (response, result) = oneshot::channel();
        let due = Instant::now() + delay.unwrap_or_default();
        let request = Request { ids, due, wants_revision, adopted: Renewed::new(), response };
        if delay.is_some() {
            self.queue.send(request).await.map_err(|_| stopping())?;
        } else {
            self.renewer.serve(vec![request]).boxed().await;
        }
        result.await.map_err(|_| stopping())?
    }

    /// Remembers a lease that has been granted, so that its first renewal can do without a read too.
    pub(super) fn granted(&self, id: LeaseId, ttl: Ttl, renewed: Versionstamp) {
        self.renewer.known().insert(id, Lease { ttl, renewed });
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

impl Renewer {
    fn known(&self) -> MutexGuard<'_, KnownLeases> {
        self.known.lock()
    }

    async fn serve(&self, mut batch: Vec<Request>) {
        let deadline = Instant::now() + self.within;
        let left = || deadline.saturating_duration_since(Instant::now());

        // A cached version saves a round trip, and the commit checks it.
        let (mut cached, mut is_patient) = (self.database.begin_cached(self.within), false);
        let result = loop {
            let is_cached = cached.is_some();
            let transaction = cached.take().unwrap_or_else(|| self.database.begin(left()));

            // This waits during a recovery. A holder that has died meanwhile must not get another TTL.
            let version = match transaction.read_version().await {
                Ok(version) => version,
                Err(error) => break Err(failed(error)),
            };
            batch.retain(|request| !request.response.is_closed());

            match self.attempt(&transaction, &batch, is_patient).await {
                Ok(Some(renewed)) if is_cached && renewed.is_empty() => {}
                Ok(Some(renewed)) => break Ok(Some(renewed)),
                Ok(None) => match self.renew_known(&mut batch, left()).await {
                    Ok(()) if batch.is_empty() => return,
                    Ok(()) => is_patient = true,
                    Err(error) => break Err(failed(error)),
                },
                Err(ClientError::Conflict | ClientError::TooOld) if is_cached => {}
                // Each repetition has fewer leases than the one before.
                Err(ClientError::Conflict) => match self.adopt(&mut batch, version, left()).await {
                    Ok(true) if batch.is_empty() => return,
                    Ok(true) => {}
                    Ok(false) | Err(ClientError::TooOld) => break Ok(None),
                    Err(error) => break Err(failed(error)),
                },
                Err(ClientError::TooOld) => break Ok(None),
                Err(error) => break Err(failed(error)),
            }
        };

        for request in batch {
            let outcome = match &result {
                Ok(renewed) => Ok(renewed.as_ref().map(|renewed| request.select(renewed))),
                Err(failure) => Err(failure.clone()),
            };
            request.respond(outcome);
        }
    }

    /// Reads and renews the open leases. Unless it `is_patient`, it returns `None` if the read is slow and some of them
    /// can do without it.
    async fn attempt(
        &self,
        transaction: &Transaction,
        batch: &[Request],
        is_patient: bool,
    ) -> Result<Option<Renewed>, ClientError> {
        let ids = ids_of(batch);
        let may_give_up = !is_patient && self.known().has_any(&ids);
        let ttls = tokio::select! {
            biased;
            ttls = transaction.renew_open_leases(&ids) => ttls?,
            () = sleep(SLOW_READ), if may_give_up => return Ok(None),
        };
        self.commit(transaction, ttls, wants_revision(batch)).await.map(Some)
    }

    /// Adopts the renewals that have committed after the batch's read version `since`, and responds to the requests that need
    /// no others. Returns false if there are none.
    async fn adopt(
        &self,
        batch: &mut Vec<Request>,
        since: Version,
        within: Duration,
    ) -> Result<bool, ClientError> {
        let (database, ids) = (&self.database, Vec::from_iter(ids_of(batch)));
        let read = async {
            let latest = database.read_version(within).await?;
            renewed_between(database, &ids, since, latest, within).await
        };
        let (leases, revision) = Box::pin(with_revision(database, within, read)).await?;

        for request in batch.iter_mut() {
            for id in &request.ids {
                if let Some(&Lease { ttl, renewed }) = leases.get(id) {
                    let version = renewed.version;
                    request.adopted.insert(*id, Renewal { ttl, version, revision });
                }
            }
        }
        respond_to_complete(batch, &Renewed::new());
        Ok(!leases.is_empty())
    }

    /// Renews leases without reading them, and responds to the requests that need no others.
    async fn renew_known(
        &self,
        batch: &mut Vec<Request>,
        within: Duration,
    ) -> Result<(), ClientError> {
        // A transaction has one read version, so only leases that were renewed together can share it.
        let groups = self.known().by_version(&ids_of(batch));
        let wants_revision = wants_revision(batch);
        let commits = groups.into_values().map(|leases| async move {
            let (transaction, mut ttls) = (self.database.begin(within), BTreeMap::new());
            for (id, last) in leases {
                transaction.renew_known_lease(id, last)?;
                ttls.insert(id, last.ttl);
            }
            self.commit(&transaction, ttls, wants_revision).await
        });
        let commits: Vec<_> = commits.collect();

        let (mut renewed, mut result) = (Renewed::new(), Ok(()));
        for committed in join_all(commits).await {
            match committed {
                Ok(group) => renewed.extend(group),
                // Only a read can tell what has become of these leases.
                Err(ClientError::Conflict | ClientError::TooOld) => {}
                Err(error) => result = Err(error),
            }
        }

        respond_to_complete(batch, &renewed);
        result
    }

    /// Commits a transaction that renews these leases, and remembers the result.
    async fn commit(
        &self,
        transaction: &Transaction,
        ttls: BTreeMap<LeaseId, Ttl>,
        wants_revision: bool,
    ) -> Result<Renewed, ClientError> {
        // The transaction's read version may be older than the requests, so the revision needs one of its own.
        let revision = if wants_revision && !ttls.is_empty() {
            with_revision(&self.database, self.within, transaction.commit()).await?.1
        } else {
            transaction.commit().await?;
            None
        };

        let (renewed, mut known) = (transaction.versionstamp().unwrap_or_default(), self.known());
        for (&id, &ttl) in &ttls {
            known.insert(id, Lease { ttl, renewed });
        }
        let version = renewed.version;
        Ok(ttls.into_iter().map(|(id, ttl)| (id, Renewal { ttl, version, revision })).collect())
    }
}

/// Returns those of the leases that are open at `latest`, and were renewed after `since`.
///
/// If `since` is a read version that was requested after a renewal arrived, such a lease needs no commit for that renewal: its
/// TTL begins once a later version is known to be committed, and so after the holder sent its request. Nothing is written, so
/// no lease can be revived.
pub(super) async fn renewed_between(
    database: &Database,
    ids: &[LeaseId],
    since: Version,
    latest: Version,
    within: Duration,
) -> Result<BTreeMap<LeaseId, Lease>, ClientError> {
    let mut leases = BTreeMap::new();
    if latest <= since {
        return Ok(leases);
    }

    let keys: Vec<Key> = ids.iter().copied().map(Lease::record_key).collect();
    let records = database.get_many_raw(&keys, latest, within).await?;
    for (id, record) in ids.iter().zip(records) {
        let lease = record.as_ref().and_then(Lease::from_value);
        if let Some(lease) = lease.filter(|it| it.renewed.version > since) {
            leases.insert(*id, lease);
        }
    }
    Ok(leases)
}

/// Responds to the requests that need no leases but these, and removes them from the batch.
fn respond_to_complete(batch: &mut Vec<Request>, renewed: &Renewed) {
    for request in batch.extract_if(.., |it| it.pending().all(|id| renewed.contains_key(&id))) {
        let outcome = Ok(Some(request.select(renewed)));
        request.respond(outcome);
    }
}

fn ids_of(batch: &[Request]) -> BTreeSet<LeaseId> {
    batch.iter().flat_map(Request::pending).collect()
}

fn wants_revision(batch: &[Request]) -> bool {
    batch.iter().any(|it| it.wants_revision)
}

/// The leases that this gateway has granted or renewed lately. An entry may be outdated, which the next commit detects.
#[derive(Default)]
struct KnownLeases {
    leases: BTreeMap<LeaseId, Lease>,
    pruned_at: Version,
}

impl KnownLeases {
    fn insert(&mut self, id: LeaseId, lease: Lease) {
        let version = lease.renewed.version;
        if version > self.pruned_at.plus(KNOWN_VERSIONS) {
            self.leases.retain(|_, it| it.renewed.version.plus(KNOWN_VERSIONS) > version);
            self.pruned_at = version;
        }
        self.leases.insert(id, lease);
    }

    fn has_any(&self, ids: &BTreeSet<LeaseId>) -> bool {
        ids.iter().any(|id| self.leases.contains_key(id))
    }

    /// Groups the known leases among `ids` by the version of their last renewal.
    fn by_version(&self, ids: &BTreeSet<LeaseId>) -> BTreeMap<Version, Vec<(LeaseId, Lease)>> {
        let mut groups = BTreeMap::<Version, Vec<_>>::new();
        for (&id, &lease) in ids.iter().filter_map(|id| self.leases.get_key_value(id)) {
            groups.entry(lease.renewed.version).or_default().push((id, lease));
        }
        groups
    }
}
