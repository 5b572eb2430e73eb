//! The state shared by all requests, and the handle that scopes it to one caller.

use std::sync::Arc;
use std::time::Duration;

use plinth_api::ErrorCode;
use plinth_api::storage::OLDEST_VERSION;
use plinth_client::{
    Database, LatestChange, LeaseExpiry, Topology, Transaction, expire_leases, forget_outcomes,
};
use plinth_data::{LongReads, StandbyView, standby_view};
use plinth_service::{Context, Failure};
use plinth_system_config::Permission;
use plinth_types::{KeyRange, Version};

use super::counts::Counts;
use super::large_keys::LargeKeys;
use super::lease_holders::KnownHolders;
use super::locks::hints::PlaceHints;
use super::memory::{Reservation, ResponseBudget};
use super::renewals::Renewals;
use super::watch::Watches;
use super::write_queue::{PendingWrite, WriteQueue, WriteSlot};
use crate::access::{Gatekeeper, Principal};
use crate::activity::{Access, Recorder, Subject};
use crate::config::Config;
use crate::errors::failed;
use crate::faults;

/// The database and the resources that requests share.
pub(crate) struct Engine {
    context: Context,
    database: Database,
    /// A client that is served on a standby too.
    restorer: Database,
    deadline: Duration,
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
}

impl Engine {
    /// Starts the background tasks that expire leases and idempotency keys, and that feed watches.
    pub(crate) fn start(
        context: Context,
        database: Database,
        restorer: Database,
        gatekeeper: Arc<Gatekeeper>,
        recorder: Arc<Recorder>,
        config: &Config,
    ) -> Engine {
        // A fence may go up between the admission of a request and its commit.
        let database = database.obeying_fences();

        forget_outcomes(context.scope(), database.clone());
        Engine {
            deadline: config.deadline,
            expiry: expire_leases(context.scope(), database.clone()),
            renewals: Renewals::start(context.scope(), database.clone(), config.deadline),
            holders: KnownHolders::default(),
            large_keys: LargeKeys::default(),
            watches: Watches::start(
                context.scope(),
                database.clone(),
                Arc::clone(&gatekeeper),
                config,
            ),
            counts: Counts::default(),
            place_hints: PlaceHints::default(),
            long_reads: LongReads::new(config.backup.hold_timeout),
            gatekeeper,
            recorder,
            responses: ResponseBudget::new(config.answer_bytes),
            writes: WriteQueue::new(config.deadline),
            context,
            database,
            restorer,
        }
    }

    /// Returns the numbers of open watches of the HTTP API and of etcd's.
    pub(crate) fn open_watches(&self) -> (usize, usize) {
        self.watches.count()
    }

    /// Returns the reads for which history is held. Only a caller who may copy everything may add one.
    pub(crate) fn long_reads(&self) -> &LongReads {
        &self.long_reads
    }

    pub(crate) fn scoped(&self, principal: Principal) -> Scoped<'_> {
        Recorder::admitted(&principal);
        Scoped { engine: self, principal, reads_standby: false }
    }
}

/// Access to data on behalf of one authenticated caller.
pub(crate) struct Scoped<'a> {
    engine: &'a Engine,
    principal: Principal,
    /// True if the request accepts stale data, and the cluster is a standby.
    reads_standby: bool,
}

impl<'a> Scoped<'a> {
    pub(crate) fn principal(&self) -> &Principal {
        &self.principal
    }

    pub(crate) fn context(&self) -> &'a Context {
        &self.engine.context
    }

    /// Returns the database, which checks no grants. Authorize the keys first.
    pub(crate) fn database(&self) -> &'a Database {
        if self.reads_standby { &self.engine.restorer } else { &self.engine.database }
    }

    /// Lets a request that only reads, and accepts stale data, be served on a standby. It must read at the version of
    /// [`Scoped::standby_view`], because the keys may be between two of the primary's states at any other.
    pub(crate) fn accept_stale_data(&mut self) {
        self.reads_standby = self.engine.database.is_standby();
    }

    /// Returns the state to read, or `None` unless the request [reads a standby](Scoped::accept_stale_data).
    pub(crate) async fn standby_view(&self) -> Result<Option<StandbyView>, Failure> {
        if !self.reads_standby {
            return Ok(None);
        }
        Box::pin(standby_view(&self.engine.restorer, self.engine.deadline)).await.map_err(failed)
    }

    /// Returns the time limit of one request to the cluster.
    pub(crate) fn deadline(&self) -> Duration {
        self.engine.deadline
    }

    pub(crate) fn expiry(&self) -> &'a LeaseExpiry {
        &self.engine.expiry
    }

    pub(crate) fn renewals(&self) -> &'a Renewals {
        &self.engine.renewals
    }

    pub(super) fn holders(&self) -> &'a KnownHolders {
        &self.engine.holders
    }

    pub(crate) fn watches(&self) -> &'a Watches {
        &self.engine.watches
    }

    /// Returns the reads for which history is held, unless the caller may not spend the cluster's disks on that.
    pub(crate) fn long_reads(&self) -> Option<&'a LongReads> {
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
    pub(crate) async fn topology(&self) -> Result<Arc<Topology>, Failure> {
        self.engine.gatekeeper.topology(self.engine.deadline).await
    }

    /// Returns the latest committed version, which needs no grant.
    pub(crate) async fn read_version(&self) -> Result<Version, Failure> {
        self.engine.database.read_version(self.engine.deadline).await.map_err(failed)
    }

    /// Returns the latest committed version with its last change, which is etcd's revision. They need no grant.
    pub(crate) async fn latest_change(&self) -> Result<LatestChange, Failure> {
        self.engine.database.latest_change(self.engine.deadline).await.map_err(failed)
    }

    pub(crate) fn authorize_writes(
        &self,
        ranges: impl Iterator<Item = KeyRange>,
    ) -> Result<(), Failure> {
        faults::on_write_check(self.engine.context.runtime(), self.principal.may_write(ranges))
    }

    pub(crate) fn authorize_read(&self, range: &KeyRange) -> Result<(), Failure> {
        faults::on_read_check(
            self.engine.context.runtime(),
            self.principal.may(Permission::Read, range),
        )
    }

    /// Authorizes the read that a request asks for, and counts it.
    pub(crate) fn admit_read(&self, range: &KeyRange) -> Result<(), Failure> {
        self.authorize_read(range)?;
        self.count([(Access::Read, Subject::range(range))]);
        Ok(())
    }

    /// Refuses a version that the caller has named, if it precedes the caller's history or the import of any of the keys.
    pub(crate) fn may_read_at(
        &self,
        keys: &KeyRange,
        version: Option<Version>,
    ) -> Result<(), Failure> {
        let Some(version) = version else { return Ok(()) };
        let topology = self.database().topology();
        let imported = topology.map_or(Version::ZERO, |now| now.backups().imported_at(keys));

        // The refusal names the later of the two starts.
        if version < imported && self.principal.history_start() < imported {
            let detail = format!(
                "some of these keys were imported at version {imported}; read the keys again"
            );
            return Err(
                Failure::new(ErrorCode::HistoryGone, detail).with(OLDEST_VERSION, imported.0)
            );
        }
        self.principal.check_history_start(Some(version))
    }

    /// Counts authorized accesses for `/v1/top`. Call it once for a request, not for each attempt.
    pub(crate) fn count(&self, accesses: impl IntoIterator<Item = (Access, Subject)>) {
        self.engine.recorder.count(&self.principal, accesses);
    }

    pub(crate) fn new_transaction(&self, within: Duration) -> Transaction {
        let transaction = self.engine.database.begin(within);
        if self.principal.reads_system_keys() {
            transaction.read_system_keys();
        }
        transaction
    }

    /// Waits until a write of users' keys may begin. Keep the slot until the write has ended. After an error, nothing has
    /// been written.
    pub(crate) async fn queue_write(
        &self,
        write: PendingWrite,
    ) -> Result<Option<WriteSlot<'a>>, Failure> {
        let engine = self.engine;
        if engine.context.runtime().fault("gateway.admits_all_writes") {
            return Ok(None);
        }
        engine.writes.enter(self.principal.tenant(), write).await.map(Some)
    }

    /// Reserves memory for a response with up to `bytes` of keys and values.
    pub(crate) async fn reserve(&self, bytes: usize) -> Result<Reservation, Failure> {
        let mut reservation =
            self.engine.responses.empty_for(self.principal.tenant(), self.engine.deadline);
        reservation.grow_to(bytes).await?;
        Ok(reservation)
    }

    /// As [`Scoped::reserve`], for a response that cannot be made smaller. One that exceeds the budget takes all of it.
    pub(crate) async fn reserve_indivisible(&self, bytes: usize) -> Result<Reservation, Failure> {
        self.reserve(bytes.min(self.engine.responses.limit())).await
    }

    /// As [`Scoped::reserve`], and starts the deadline that all steps of a read share.
    pub(crate) async fn begin_read(&self, bytes: usize) -> Result<Reservation, Failure> {
        let mut reservation = self.reserve(0).await?;
        reservation.start_deadline();
        reservation.grow_to(bytes).await?;
        Ok(reservation)
    }
}
