//! The state shared by all requests, and the handle that scopes it to one caller.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use plinth_access::activity::{Access, Recorder, Subject};
use plinth_access::errors::failed;
use plinth_access::gatekeeper::Gatekeeper;
use plinth_access::principal::Principal;
use plinth_access::quota::Charge;
use plinth_access::rate::Purpose;
use plinth_api::leases::LeaseId;
use plinth_client::{
    ClientError, Database, LatestChange, LeaseExpiry, Topology, expire_leases, forget_outcomes,
};
use plinth_service::{Context, Failure};
use plinth_system_config::Permission;
use plinth_types::{KeyRange, Version};

use super::admission::{Admission, Admissions};
use super::counts::Counts;
use super::faults;
use super::large_keys::LargeKeys;
use super::lease_holders::KnownHolders;
use super::limits::Limits;
use super::locks::hints::PlaceHints;
use super::long_reads::LongReads;
use super::memory::{Reservation, ResponseBudget};
use super::renewals::Renewals;
use super::revisions::with_revision;
use super::watch::Watches;
use super::write_queue::{PendingWrite, WriteQueue, WriteSlot};

/// The database and the resources that requests share.
pub struct Engine {
    context: Context,
    database: Database,
    /// A client that is served on a standby too.
    restorer: Database,
    limits: Limits,
    expiry: LeaseExpiry,
    renewals: Renewals,
    holders: KnownHolders,
    large_keys: LargeKeys,
    watches: Watches,
    counts: Counts,
    place_hints: PlaceHints,
    long_reads: LongReads,
    gatekeeper: Arc<Gatekeeper>,
    recorder: Arc<Recorder>,
    responses: ResponseBudget,
    writes: WriteQueue,
    admissions: Admissions,
}

impl Engine {
    /// Starts the background tasks that expire leases and idempotency keys, and that feed watches.
    pub fn start(
        context: Context,
        database: Database,
        restorer: Database,
        gatekeeper: Arc<Gatekeeper>,
        recorder: Arc<Recorder>,
        limits: &Limits,
    ) -> Engine {
        // A fence may go up between the admission of a request and its commit.
        let database = database.obeying_fences();

        forget_outcomes(context.scope(), database.clone());
        Engine {
            limits: *limits,
            expiry: expire_leases(context.scope(), database.clone()),
            renewals: Renewals::start(context.scope(), database.clone(), limits.deadline),
            holders: KnownHolders::default(),
            large_keys: LargeKeys::default(),
            watches: Watches::start(
                context.scope(),
                database.clone(),
                Arc::clone(&gatekeeper),
                limits,
            ),
            counts: Counts::default(),
            place_hints: PlaceHints::default(),
            long_reads: LongReads::new(limits.hold_timeout),
            gatekeeper,
            recorder,
            responses: ResponseBudget::new(limits.answer_bytes),
            writes: WriteQueue::new(limits.deadline),
            admissions: Admissions::new(limits),
            context,
            database,
            restorer,
        }
    }

    /// Returns the limits that the engine was started with.
    pub const fn limits(&self) -> &Limits {
        &self.limits
    }

    /// Returns the time limit of one request to the cluster.
    pub const fn deadline(&self) -> Duration {
        self.limits.deadline
    }

    /// Returns the numbers of open watches of the HTTP API and of etcd's.
    pub fn open_watches(&self) -> (usize, usize) {
        self.watches.count()
    }

    /// Returns the reads for which history is held. Only a caller who may copy everything may add one.
    pub fn long_reads(&self) -> &LongReads {
        &self.long_reads
    }

    /// Returns the source of the admissions that [`Engine::scoped`] requires.
    pub fn admissions(&self) -> &Admissions {
        &self.admissions
    }

    /// Gives an admitted request access to data. Authenticate `principal` after the admission.
    pub fn scoped(&self, admission: Admission, principal: Principal) -> Scoped<'_> {
        Recorder::admitted(&principal);
        Scoped { engine: self, principal, slot: None, earlier: Mutex::default(), admission }
    }

    /// As [`Engine::scoped`], for a request that keeps its admission for longer.
    pub fn scoped_within<'a>(
        &'a self,
        admission: &'a Admission,
        principal: Principal,
    ) -> Scoped<'a> {
        self.scoped(admission.lend(), principal)
    }
}

/// Access to data on behalf of one admitted and authenticated caller. Keys are read through a
/// [`View`](super::view::View), and written through a [`Transaction`](super::transaction::Transaction).
pub struct Scoped<'a> {
    engine: &'a Engine,
    principal: Principal,
    /// The request's slot in the write queue, if it has queued.
    slot: Option<WriteSlot<'a>>,
    pub(super) earlier: Mutex<EarlierChecks>,
    admission: Admission,
}

/// The results of checks that a request has made before its commit, which need not repeat them.
#[derive(Default)]
pub(super) struct EarlierChecks {
    /// The leases to which the caller may attach keys.
    pub(super) attachable: BTreeSet<LeaseId>,
    /// The charge of an update that has not joined a group.
    pub(super) prepaid: Option<Arc<Charge>>,
}

impl<'a> Scoped<'a> {
    /// Returns the authenticated caller.
    pub fn principal(&self) -> &Principal {
        &self.principal
    }

    /// Returns the service's runtime, tasks and peers.
    pub fn context(&self) -> &'a Context {
        &self.engine.context
    }

    /// Returns the database, which checks nothing and must not leave this crate.
    pub(super) fn database(&self) -> &'a Database {
        &self.engine.database
    }

    /// As [`Scoped::database`], for a client that is served on a standby too.
    pub(super) fn restorer(&self) -> &'a Database {
        &self.engine.restorer
    }

    pub(super) fn admissions(&self) -> &'a Admissions {
        &self.engine.admissions
    }

    /// Lets a request that was admitted as a renewal do ordinary work, if the rate limits allow that
    /// at once. After false, the request must be admitted again.
    pub(super) fn try_ordinary_work(&self) -> bool {
        self.admission.purpose != Some(Purpose::Renewal) || self.principal.tenant().try_pace()
    }

    /// Returns the time limit of one request to the cluster.
    pub fn deadline(&self) -> Duration {
        self.engine.deadline()
    }

    /// Returns this gateway's part in expiring leases.
    pub fn expiry(&self) -> &'a LeaseExpiry {
        &self.engine.expiry
    }

    pub(super) fn renewals(&self) -> &'a Renewals {
        &self.engine.renewals
    }

    pub(super) fn holders(&self) -> &'a KnownHolders {
        &self.engine.holders
    }

    /// Returns the gateway's watches, which authorize each caller themselves.
    pub fn watches(&self) -> &'a Watches {
        &self.engine.watches
    }

    /// Returns the reads for which history is held, unless the caller may not spend the cluster's disks on that.
    pub fn long_reads(&self) -> Option<&'a LongReads> {
        self.principal.require_root().is_ok().then_some(&self.engine.long_reads)
    }

    pub(super) fn counts(&self) -> &'a Counts {
        &self.engine.counts
    }

    pub(super) fn place_hints(&self) -> &'a PlaceHints {
        &self.engine.place_hints
    }

    pub(super) fn large_keys(&self) -> &'a LargeKeys {
        &self.engine.large_keys
    }

    /// Returns the topology, waiting for it if the gateway has just started.
    pub async fn topology(&self) -> Result<Arc<Topology>, Failure> {
        self.engine.gatekeeper.topology(self.engine.deadline()).await
    }

    /// Returns the latest committed version, which needs no grant.
    pub async fn read_version(&self) -> Result<Version, Failure> {
        self.engine.database.read_version(self.engine.deadline()).await.map_err(failed)
    }

    /// Makes the latest committed version pass the last change soon, even if nobody writes.
    pub async fn hasten_next_version(&self) {
        self.engine.database.hasten_next_version().await;
    }

    /// Returns the latest committed version with its last change, which is etcd's revision. They need no grant.
    pub async fn latest_change(&self) -> Result<LatestChange, Failure> {
        self.engine.database.latest_change(self.engine.deadline()).await.map_err(failed)
    }

    /// Fails unless the caller may write all of these ranges.
    pub fn authorize_writes(&self, ranges: impl Iterator<Item = KeyRange>) -> Result<(), Failure> {
        faults::on_write_check(self.engine.context.runtime(), self.principal.may_write(ranges))
    }

    /// As [`Scoped::authorize_writes`], and refuses system keys whoever the caller is.
    pub(super) fn authorize_write(&self, range: &KeyRange) -> Result<(), Failure> {
        let result = self.principal.may(Permission::Write, range);
        faults::on_write_check(self.engine.context.runtime(), result)
    }

    /// Fails unless the caller may read the whole range.
    pub fn authorize_read(&self, range: &KeyRange) -> Result<(), Failure> {
        faults::on_read_check(
            self.engine.context.runtime(),
            self.principal.may(Permission::Read, range),
        )
    }

    /// Authorizes the read that a request asks for, and counts it.
    pub(super) fn admit_read(&self, range: &KeyRange) -> Result<(), Failure> {
        self.authorize_read(range)?;
        self.count([(Access::Read, Subject::range(range))]);
        Ok(())
    }

    /// Counts authorized accesses for `/v1/top`. Call it once for a request, not for each attempt.
    pub fn count(&self, accesses: impl IntoIterator<Item = (Access, Subject)>) {
        self.engine.recorder.count(&self.principal, accesses);
    }

    /// Waits until a write of users' keys may begin. Call [`Scoped::finish_write`] when it has
    /// ended. After an error, nothing has been written.
    ///
    /// Leases, locks and interactive transactions do not queue.
    pub async fn queue_write(&mut self, write: PendingWrite) -> Result<(), Failure> {
        let engine = self.engine;
        if !engine.context.runtime().fault("gateway.admits_all_writes") {
            self.slot = Some(engine.writes.enter(self.principal.tenant(), write).await?);
        }
        Ok(())
    }

    /// Gives up the write's slot, if any. Without this call, the write counts as abandoned.
    pub fn finish_write(&self) {
        if let Some(slot) = &self.slot {
            slot.finish();
        }
    }

    /// Reserves memory for a response with up to `bytes` of keys and values.
    pub async fn reserve(&self, bytes: usize) -> Result<Reservation, Failure> {
        let mut reservation =
            self.engine.responses.empty_for(self.principal.tenant(), self.engine.deadline());
        reservation.grow_to(bytes).await?;
        Ok(reservation)
    }

    /// As [`Scoped::reserve`], for a response that cannot be made smaller. One that exceeds the budget takes all of it.
    pub async fn reserve_indivisible(&self, bytes: usize) -> Result<Reservation, Failure> {
        self.reserve(bytes.min(self.engine.responses.limit())).await
    }

    /// As [`Scoped::reserve`], and starts the deadline that all steps of a read share.
    pub async fn begin_read(&self, bytes: usize) -> Result<Reservation, Failure> {
        let mut reservation = self.reserve(0).await?;
        reservation.start_deadline();
        reservation.grow_to(bytes).await?;
        Ok(reservation)
    }
}

/// Revisions show nothing of any key, so these methods need no grant.
impl Scoped<'_> {
    /// Returns the revision of a recent version.
    pub async fn last_change(
        &self,
        version: Version,
        within: Duration,
    ) -> Result<Version, ClientError> {
        self.database().last_change(version, within).await
    }

    /// Returns the best revision for a committed version whose last change cannot be read. It may
    /// be too low, which delays nobody who waits for it. Only a gateway that has never learnt a
    /// revision returns the version itself.
    pub fn estimated_revision(&self, version: Version) -> Version {
        self.database().known_last_change(version).unwrap_or(version)
    }

    /// Returns the latest version that is known to have the same keys as a revision.
    pub fn latest_equivalent(&self, revision: Version) -> Version {
        self.database().unchanged_span(revision).map_or(revision, |span| *span.end())
    }

    /// Runs a commit that changes no user's key, and meanwhile gets the current revision. That is
    /// `None` if it is late.
    pub(crate) async fn with_revision<T, E>(
        &self,
        commit: impl Future<Output = Result<T, E>>,
    ) -> Result<(T, Option<Version>), E> {
        with_revision(self.database(), self.deadline(), commit).await
    }
}
