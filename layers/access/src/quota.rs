//! Holds users to their storage quotas.
//!
//! Every write that stores something gets a [`Charge`] before its commit. Usually that is its whole size, which costs no
//! request. Once the gateway's allowance is used up, the write is compared with the values that it replaces, and waits for
//! a measurement only if it adds to them. `ledger` has the rules, and `meter` the reads.
//!
//! Idempotency records have an account of their own. A user cannot delete them, so they must not
//! take the space of its data.

mod ledger;
mod meter;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use plinth_api::ErrorCode;
use plinth_client::{CommitObserver, Database, Lease};
use plinth_runtime::{Runtime, Scope};
use plinth_service::{Context, Failure};
use plinth_system_config::{Stamp, SystemConfig};
use plinth_types::{Key, LeaseId, ServiceRef, UserName, Version};
use tokio::sync::{Notify, mpsc};
use tokio::time::{Instant, sleep, timeout};

pub(crate) use ledger::Growth;
pub use ledger::Tenure;
use ledger::{Ledger, Stored, Verdict};
use meter::{Meter, Terms, tenure_of};
pub use meter::{Put, PutKind};

use super::errors::failed;
use super::faults;
use super::known_config::KnownConfig;

/// The pause between two searches for due measurements.
const SURVEY_EVERY: Duration = Duration::from_secs(5);
/// The pause after a periodic measurement, as a multiple of the time that it took.
const REST: u32 = 9;
/// The pause after a failed measurement, and the longest time between two verdicts on a waiting write.
const RETRY: Duration = Duration::from_millis(250);
/// The least time between two log lines about one user's refused writes.
const LOG_EVERY: Duration = Duration::from_secs(20);
/// A gateway assumes at least so many gateways, because it may not know of the others yet.
const MIN_GATEWAYS: u64 = 3;

/// The parts of the gateway that all quotas use.
struct Shared {
    runtime: Runtime,
    scope: Scope,
    meter: Meter,
    gateways: AtomicU64,
    late_writes: mpsc::UnboundedSender<LateWrite>,
}

/// A write that nobody waits for, but that may still commit. It stays in flight, so the shares bound the number of these.
struct LateWrite {
    account: Arc<Account>,
    bytes: u64,
    /// The last version at which it can commit.
    until: Version,
}

/// Ends each late write once every new measurement will find it, if it has committed at all.
async fn end_late_writes(mut writes: mpsc::UnboundedReceiver<LateWrite>) {
    while let Some(LateWrite { account, bytes, until }) = writes.recv().await {
        account.shared.meter.reach(until).await;
        account.end_write(bytes);
    }
}

/// The quotas of all users that have one.
pub struct Quotas {
    shared: Arc<Shared>,
    /// Each quota, with the newest configuration in which it is known to have the same terms.
    by_user: Mutex<BTreeMap<UserName, (Arc<Quota>, Stamp)>>,
}

impl Quotas {
    /// Starts the periodic measurements, which continue until the gateway stops.
    pub(super) fn start(context: &Context, database: Database, config: KnownConfig) -> Arc<Quotas> {
        let (late_writes, to_end) = mpsc::unbounded_channel();
        drop(context.scope().spawn("ending late writes", end_late_writes(to_end)));

        let shared = Arc::new(Shared {
            runtime: context.runtime().clone(),
            scope: context.scope().clone(),
            meter: Meter::new(database),
            gateways: AtomicU64::new(MIN_GATEWAYS),
            late_writes,
        });
        let quotas = Arc::new(Quotas { shared, by_user: Mutex::default() });
        drop(context.scope().spawn("surveying quotas", Arc::clone(&quotas).survey(config)));
        quotas
    }

    /// Returns a user's quota, if it has one. A change of the limit or of the write grants discards its measurement.
    pub(super) fn of(
        &self,
        config: &SystemConfig<ServiceRef>,
        name: &UserName,
    ) -> Option<Arc<Quota>> {
        let mut by_user = self.by_user.lock();
        if let Some((quota, stamp)) = by_user.get(name)
            && *stamp >= config.stamp()
        {
            return Some(Arc::clone(quota));
        }

        let Some([data, records]) = Terms::of(config, name) else {
            by_user.remove(name);
            return None;
        };
        let quota = match by_user.get(name) {
            Some((quota, _)) if quota.data.terms == data && quota.records.terms == records => {
                Arc::clone(quota)
            }
            earlier => {
                self.shared.runtime.mark(format_args!("gateway.quota_of.{name}"));
                let account = |content, terms: Terms, refusals| {
                    Arc::new(Account {
                        shared: Arc::clone(&self.shared),
                        name: name.clone(),
                        content,
                        ledger: Mutex::new(Ledger::new(terms.limit)),
                        terms,
                        changed: Notify::new(),
                        refusals: AtomicU64::new(refusals),
                        logged_at: Mutex::new(None),
                    })
                };
                let refusals = earlier.map_or(0, |(quota, _)| quota.refusals());
                Arc::new(Quota {
                    data: account(Content::Data, data, refusals),
                    records: account(Content::Records, records, 0),
                })
            }
        };
        by_user.insert(name.clone(), (Arc::clone(&quota), config.stamp()));
        Some(quota)
    }

    /// Sets the number of gateways, among which each quota's margin is divided.
    pub fn set_gateways(&self, count: usize) {
        self.shared.gateways.store((count as u64).max(MIN_GATEWAYS), Ordering::Relaxed);
    }

    /// Returns all quotas, in the order of their users' names.
    pub fn all(&self) -> Vec<(UserName, Arc<Quota>)> {
        self.by_user
            .lock()
            .iter()
            .map(|(name, (quota, _))| (name.clone(), Arc::clone(quota)))
            .collect()
    }

    /// Returns the number of users that this gateway has found full.
    pub fn count_full(&self) -> u32 {
        self.by_user.lock().values().map(|(quota, _)| u32::from(quota.is_full())).sum()
    }

    /// Estimates the keys and values of every user, with or without a quota. Users that cannot be estimated in a few
    /// seconds are left out.
    pub async fn estimate_all(&self, config: &SystemConfig<ServiceRef>) -> BTreeMap<UserName, u64> {
        self.shared.meter.estimate_all(config).await
    }

    /// Returns the quotas of the newest configuration, and forgets those of removed users.
    fn current(&self, config: &KnownConfig) -> Vec<Arc<Quota>> {
        let Some(topology) = config.peek() else { return Vec::new() };
        let config = &topology.live.recorded.config;
        self.by_user
            .lock()
            .retain(|name, (_, stamp)| *stamp > config.stamp() || config.users.contains_key(name));
        config.users.keys().filter_map(|name| self.of(config, name)).collect()
    }

    async fn survey(self: Arc<Self>, config: KnownConfig) {
        loop {
            sleep(SURVEY_EVERY).await;
            if self.shared.meter.database.is_standby() {
                continue;
            }

            for quota in self.current(&config) {
                for account in [&quota.data, &quota.records] {
                    let began = Instant::now();
                    if account.begin_if_due(began) && account.measure().await {
                        sleep(began.elapsed() * REST).await;
                    }
                }
            }
        }
    }
}

/// One user's quota at this gateway.
#[derive(Debug)]
pub struct Quota {
    data: Arc<Account>,
    records: Arc<Account>,
}

impl Quota {
    /// Returns the result of the last measurement of the user's data.
    pub fn stored(&self) -> Option<Stored> {
        self.data.ledger.lock().stored()
    }

    /// Returns true if the last measurement has found no free space for data.
    pub fn is_full(&self) -> bool {
        self.data.is_full()
    }

    /// Returns true unless the last measurement has found no free space for idempotency records.
    pub fn has_space_for_records(&self) -> bool {
        !self.records.is_full()
    }

    /// Returns the number of writes that this gateway has refused.
    pub fn refusals(&self) -> u64 {
        self.data.refusals.load(Ordering::Relaxed) + self.records.refusals.load(Ordering::Relaxed)
    }

    /// Charges the most that a put of one key can store, if that needs neither a read nor a wait.
    pub fn try_charge_put(
        &self,
        key: &Key,
        value_bytes: usize,
        lease: Option<LeaseId>,
    ) -> Option<Arc<Charge>> {
        let mut bytes = key.0.len() + value_bytes;
        if lease.is_some_and(|id| self.data.terms.is_lease_row(&Lease::record_key(id))) {
            bytes += Lease::listed_bytes(key.0.len());
        }
        self.data.try_charge(bytes as u64)
    }

    /// Charges those of a commit's rows that count. `prepaid` is an unused charge for the same
    /// write. Calls `before_wait` whenever the write must wait for a measurement.
    ///
    /// # Errors
    /// `limit_exceeded` if the data does not fit, `overloaded` if the idempotency record does not,
    /// `not_ready` if that is still unknown after `within`.
    pub async fn charge(
        &self,
        mut puts: Vec<Put>,
        prepaid: Option<Arc<Charge>>,
        within: Duration,
        before_wait: impl Fn(),
    ) -> Result<[Option<Arc<Charge>>; 2], Failure> {
        let deadline = Instant::now() + within;
        let records = puts.iter().filter(|put| self.records.terms.counts(&put.key));
        let record_bytes: u64 = records.map(Put::bytes).sum();
        self.keep_data(&mut puts);

        // A record shares the fate of its write: deletions and leased writes have their reserves.
        let mut record_charge = None;
        if record_bytes > 0 {
            let tenure = tenure_of(&puts);
            let growth = Growth { bytes: record_bytes, creates: !puts.is_empty(), tenure };
            record_charge = Some(match self.records.try_charge(record_bytes) {
                Some(charge) => charge,
                None => self.records.charge(growth, deadline, &before_wait).await?,
            });
        }
        if puts.is_empty() {
            return Ok([None, record_charge]);
        }

        let bytes: u64 = puts.iter().map(Put::bytes).sum();
        let prepaid = prepaid.filter(|charge| charge.bytes >= bytes);
        let data_charge = match prepaid.or_else(|| self.data.try_charge(bytes)) {
            Some(charge) => charge,
            None => {
                let growth = self.data.growth(&puts, deadline).await?;
                self.data.charge(growth, deadline, &before_wait).await?
            }
        };
        Ok([Some(data_charge), record_charge])
    }

    /// Fails as [`Quota::charge`] would if the rows create a key that does not fit.
    pub async fn check_new_keys(
        &self,
        mut puts: Vec<Put>,
        within: Duration,
    ) -> Result<(), Failure> {
        let deadline = Instant::now() + within;
        self.keep_data(&mut puts);

        let growth = self.data.growth(&puts, deadline).await?;
        if growth.creates {
            drop(self.data.charge(growth, deadline, || ()).await?);
        }
        Ok(())
    }

    /// Drops the rows that do not count as data, and marks those of the user's leases.
    fn keep_data(&self, puts: &mut Vec<Put>) {
        puts.retain_mut(|put| {
            // A user may write exactly the keys that count, and may have thousands of grants.
            if !put.key.is_system() {
                return true;
            }
            put.tenure = Tenure::Lock;
            self.data.terms.is_lease_row(&put.key)
        });
    }
}

/// The kind of rows in an [`Account`].
#[derive(Clone, Copy, PartialEq, Eq)]
enum Content {
    /// Keys, values and leases.
    Data,
    /// Idempotency records.
    Records,
}

/// One limit of a user, with the ledger and the measurements that enforce it.
struct Account {
    shared: Arc<Shared>,
    name: UserName,
    content: Content,
    terms: Terms,
    ledger: Mutex<Ledger>,
    /// Wakes the waiting writes when a measurement or another write has ended.
    changed: Notify,
    refusals: AtomicU64,
    /// When a refusal was last logged.
    logged_at: Mutex<Option<Instant>>,
}

impl fmt::Debug for Account {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Account").field("limit", &self.terms.limit).finish_non_exhaustive()
    }
}

/// Counts a write against a quota. It must observe every transaction or update that may commit the write.
#[derive(Debug)]
pub struct Charge {
    account: Arc<Account>,
    bytes: u64,
    doubt: Mutex<Option<Version>>,
}

impl Charge {
    fn new(account: &Arc<Account>, bytes: u64) -> Arc<Charge> {
        Arc::new(Charge { account: Arc::clone(account), bytes, doubt: Mutex::default() })
    }
}

impl CommitObserver for Charge {
    fn set_doubt(&self, until: Option<Version>) {
        *self.doubt.lock() = until;
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        let doubt = *self.doubt.get_mut();
        match faults::on_doubt(&self.account.shared.runtime, doubt) {
            Some(until) if self.bytes > 0 => {
                let write =
                    LateWrite { account: Arc::clone(&self.account), bytes: self.bytes, until };
                // This fails only while the gateway stops.
                let _ = self.account.shared.late_writes.send(write);
            }
            _ => self.account.end_write(self.bytes),
        }
    }
}

impl Account {
    fn end_write(&self, bytes: u64) {
        let mut ledger = self.ledger.lock();
        ledger.end_write(bytes);
        let is_measuring = ledger.is_measuring();
        drop(ledger);

        // A waiting write can now begin a measurement. One in progress wakes the writes at its own end.
        if !is_measuring {
            self.changed.notify_waiters();
        }
    }

    fn gateways(&self) -> u64 {
        self.shared.gateways.load(Ordering::Relaxed)
    }

    fn is_full(&self) -> bool {
        self.ledger.lock().is_full()
    }

    /// Charges the whole size of a write, if that needs neither a read nor a wait.
    fn try_charge(self: &Arc<Self>, bytes: u64) -> Option<Arc<Charge>> {
        let bytes = faults::on_charging(&self.shared.runtime, bytes);
        let now = Instant::now();

        let mut ledger = self.ledger.lock();
        let must_measure =
            ledger.is_running_low(self.gateways(), now) && ledger.begin_measurement(now);
        let is_charged = ledger.try_charge(bytes, self.gateways());
        drop(ledger);

        if must_measure {
            self.spawn_measurement();
        }
        is_charged.then(|| Charge::new(self, bytes))
    }

    /// Reads how much puts would add to the present values.
    async fn growth(&self, puts: &[Put], deadline: Instant) -> Result<Growth, Failure> {
        let within = deadline.saturating_duration_since(Instant::now());
        let growth = self.shared.meter.growth(puts, within).await.map_err(failed)?;
        Ok(faults::on_growth(&self.shared.runtime, growth))
    }

    /// Charges a write, after waiting for a measurement if necessary.
    async fn charge(
        self: &Arc<Self>,
        growth: Growth,
        deadline: Instant,
        before_wait: impl Fn(),
    ) -> Result<Arc<Charge>, Failure> {
        let asked = Instant::now();
        loop {
            // Subscribe before the verdict, so that no change goes unnoticed in between.
            let changed = self.changed.notified();
            match self.judge(growth, asked) {
                Verdict::Admit => return Ok(Charge::new(self, growth.bytes)),
                Verdict::Refuse(stored) => return Err(self.refuse(stored)),
                Verdict::Wait if Instant::now() >= deadline => {
                    let detail =
                        format!("the storage of {} could not be measured in time", self.name);
                    return Err(Failure::new(ErrorCode::NotReady, detail));
                }
                Verdict::Wait => {
                    before_wait();
                    let _ = timeout(RETRY, changed).await;
                }
            }
        }
    }

    /// Returns the ledger's verdict, and starts the measurement for which the write must wait.
    fn judge(self: &Arc<Self>, growth: Growth, asked: Instant) -> Verdict {
        let now = Instant::now();
        let mut ledger = self.ledger.lock();
        let verdict = ledger.judge(growth, self.gateways(), asked, now);
        let must_measure =
            verdict == Verdict::Wait && ledger.is_outdated(asked) && ledger.begin_measurement(now);
        drop(ledger);

        if must_measure {
            self.spawn_measurement();
        }
        verdict
    }

    fn refuse(&self, stored: Stored) -> Failure {
        let refusals = self.refusals.fetch_add(1, Ordering::Relaxed) + 1;
        let name = &self.name;
        let limit = self.terms.limit;

        // Findings name nobody, so only the log can tell later who was full.
        let mut logged_at = self.logged_at.lock();
        if logged_at.is_none_or(|at| at.elapsed() >= LOG_EVERY) {
            *logged_at = Some(Instant::now());
            tracing::warn!(
                target: crate::LOG_TARGET,
                user = %name,
                limit,
                refusals,
                "a storage quota refuses writes"
            );
        }

        if self.content == Content::Records {
            let detail = format!(
                "the idempotency keys that {name} has used within 24 hours fill their allowance of {limit} bytes; \
                 send new requests without one, wait for old ones to expire, or ask the administrator for a larger quota"
            );
            return Failure::new(ErrorCode::Overloaded, detail).with("quota", "idempotency_keys");
        }

        let state = if stored.total() >= limit { "has reached" } else { "would exceed" };
        let Stored { keys, leases } = stored;
        let detail = format!(
            "{name} {state} its storage quota of {limit} bytes, with {keys} in keys and {leases} in leases; free some, \
             or ask the administrator for a larger quota"
        );
        Failure::new(ErrorCode::LimitExceeded, detail)
            .with("quota", "storage_bytes")
            .with("limit", limit)
            .with("actual", stored.total())
    }

    fn begin_if_due(&self, now: Instant) -> bool {
        let mut ledger = self.ledger.lock();
        ledger.is_due(now) && ledger.begin_measurement(now)
    }

    /// Measures in a task of its own, because the request that needs the result may be cancelled.
    fn spawn_measurement(self: &Arc<Self>) {
        let account = Arc::clone(self);
        drop(self.shared.scope.spawn("measuring a quota", async move {
            account.measure().await;
        }));
    }

    /// Completes the measurement that the ledger has begun, and returns true if it has succeeded.
    async fn measure(&self) -> bool {
        let result = self.shared.meter.measure(&self.terms).await;
        if let Err(error) = &result {
            tracing::debug!(target: crate::LOG_TARGET, %error, "cannot measure a user's storage");
        }
        let result = faults::on_measured(&self.shared.runtime, result.ok(), self.is_full());
        if result.is_none() {
            sleep(RETRY).await;
        }

        let was_full = self.is_full();
        self.ledger.lock().end_measurement(result, Instant::now());
        self.changed.notify_waiters();

        if self.is_full() && !was_full && self.content == Content::Data {
            let limit = self.terms.limit;
            tracing::warn!(target: "plinth_audit", user = %self.name, limit, "storage quota reached");
        }
        result.is_some()
    }
}
