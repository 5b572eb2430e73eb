//! Holds users to their storage quotas.
//!
//! Every write that stores something gets a [`Charge`] before its commit. Usually that is its whole size, which costs no
//! request. Once the gateway's allowance is used up, the write is compared with the values that it replaces, and waits for
//! a measurement only if it adds to them. `ledger` has the rules, and `meter` the reads.

mod ledger;
mod meter;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use plinth_api::ErrorCode;
use plinth_client::{CommitObserver, Database};
use plinth_runtime::{Runtime, Scope};
use plinth_service::{Context, Failure};
use plinth_system_config::{Stamp, SystemConfig};
use plinth_types::{ServiceRef, UserName, Version};
use tokio::sync::{Notify, mpsc};
use tokio::time::{Instant, sleep, timeout};

pub(crate) use ledger::Growth;
use ledger::{Ledger, Stored, Verdict};
use meter::{Meter, Terms};
pub(crate) use meter::{Put, PutKind};

use super::known_config::KnownConfig;
use crate::errors::failed;
use crate::faults;

/// About the bytes of the rows of one lease, or of one idempotency key without the results of reads.
pub(crate) const RECORD_BYTES: u64 = 200;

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
    quota: Arc<Quota>,
    bytes: u64,
    /// The last version at which it can commit.
    until: Version,
}

/// Ends each late write once every new measurement will find it, if it has committed at all.
async fn end_late_writes(mut writes: mpsc::UnboundedReceiver<LateWrite>) {
    while let Some(LateWrite { quota, bytes, until }) = writes.recv().await {
        quota.shared.meter.reach(until).await;
        quota.end_write(bytes);
    }
}

/// The quotas of all users that have one.
pub(crate) struct Quotas {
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

        let Some(terms) = Terms::of(config, name) else {
            by_user.remove(name);
            return None;
        };
        let quota = match by_user.get(name) {
            Some((quota, _)) if quota.terms == terms => Arc::clone(quota),
            earlier => {
                self.shared.runtime.mark(format_args!("gateway.quota_of.{name}"));
                Arc::new(Quota {
                    shared: Arc::clone(&self.shared),
                    name: name.clone(),
                    ledger: Mutex::new(Ledger::new(terms.limit)),
                    terms,
                    changed: Notify::new(),
                    refusals: AtomicU64::new(earlier.map_or(0, |(quota, _)| quota.refusals())),
                    logged_at: Mutex::new(None),
                })
            }
        };
        by_user.insert(name.clone(), (Arc::clone(&quota), config.stamp()));
        Some(quota)
    }

    /// Sets the number of gateways, among which each quota's margin is divided.
    pub(crate) fn set_gateways(&self, count: usize) {
        self.shared.gateways.store((count as u64).max(MIN_GATEWAYS), Ordering::Relaxed);
    }

    /// Returns all quotas, in the order of their users' names.
    pub(crate) fn all(&self) -> Vec<(UserName, Arc<Quota>)> {
        self.by_user
            .lock()
            .iter()
            .map(|(name, (quota, _))| (name.clone(), Arc::clone(quota)))
            .collect()
    }

    /// Returns the number of users that this gateway has found full.
    pub(crate) fn count_full(&self) -> u32 {
        self.by_user.lock().values().map(|(quota, _)| u32::from(quota.is_full())).sum()
    }

    /// Estimates the keys and values of every user, with or without a quota. Users that cannot be estimated in a few
    /// seconds are left out.
    pub(crate) async fn estimate_all(
        &self,
        config: &SystemConfig<ServiceRef>,
    ) -> BTreeMap<UserName, u64> {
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
                let began = Instant::now();
                if quota.begin_if_due(began) && quota.measure().await {
                    sleep(began.elapsed() * REST).await;
                }
            }
        }
    }
}

/// One user's quota at this gateway.
pub(crate) struct Quota {
    shared: Arc<Shared>,
    name: UserName,
    terms: Terms,
    ledger: Mutex<Ledger>,
    /// Wakes the waiting writes when a measurement or another write has ended.
    changed: Notify,
    refusals: AtomicU64,
    /// When a refusal was last logged.
    logged_at: Mutex<Option<Instant>>,
}

impl fmt::Debug for Quota {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Quota").field("limit", &self.terms.limit).finish_non_exhaustive()
    }
}

/// Counts a write against a quota. It must observe every transaction or update that may commit the write.
#[derive(Debug)]
pub(crate) struct Charge {
    quota: Arc<Quota>,
    bytes: u64,
    doubt: Mutex<Option<Version>>,
}

impl Charge {
    fn new(quota: &Arc<Quota>, bytes: u64) -> Arc<Charge> {
        Arc::new(Charge { quota: Arc::clone(quota), bytes, doubt: Mutex::default() })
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
        match faults::on_doubt(&self.quota.shared.runtime, doubt) {
            Some(until) if self.bytes > 0 => {
                let write = LateWrite { quota: Arc::clone(&self.quota), bytes: self.bytes, until };
                // This fails only while the gateway stops.
                let _ = self.quota.shared.late_writes.send(write);
            }
            _ => self.quota.end_write(self.bytes),
        }
    }
}

impl Quota {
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

    /// Returns the result of the last measurement.
    pub(crate) fn stored(&self) -> Option<Stored> {
        self.ledger.lock().stored()
    }

    /// Returns true if the last measurement has found no free space.
    pub(crate) fn is_full(&self) -> bool {
        self.ledger.lock().is_full()
    }

    /// Returns the number of writes that this gateway has refused.
    pub(crate) fn refusals(&self) -> u64 {
        self.refusals.load(Ordering::Relaxed)
    }

    /// Charges the whole size of a write, if that needs neither a read nor a wait.
    pub(crate) fn try_charge(self: &Arc<Self>, bytes: u64) -> Option<Arc<Charge>> {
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

    /// Charges puts, and `record_bytes` for the leases and the idempotency key that come with them. Calls `before_wait`
    /// whenever the write must wait for a measurement.
    ///
    /// # Errors
    /// As [`Quota::charge`], or the present values cannot be read.
    pub(crate) async fn charge_puts(
        self: &Arc<Self>,
        puts: Vec<Put>,
        record_bytes: u64,
        within: Duration,
        before_wait: impl Fn(),
    ) -> Result<Arc<Charge>, Failure> {
        let put_bytes: u64 = puts.iter().map(Put::bytes).sum();
        if let Some(charge) = self.try_charge(put_bytes + record_bytes) {
            return Ok(charge);
        }

        let began = Instant::now();
        let mut growth = self.growth(&puts, within).await?;
        growth.bytes += record_bytes;
        self.charge_with(growth, within.saturating_sub(began.elapsed()), before_wait).await
    }

    /// Charges the grant of a lease.
    pub(crate) async fn charge_lease(
        self: &Arc<Self>,
        within: Duration,
    ) -> Result<Arc<Charge>, Failure> {
        self.charge(Growth { bytes: RECORD_BYTES, creates: true }, within).await
    }

    /// Reads how much puts would add to the present values.
    pub(crate) async fn growth(&self, puts: &[Put], within: Duration) -> Result<Growth, Failure> {
        let growth = self.shared.meter.growth(puts, within).await.map_err(failed)?;
        Ok(faults::on_growth(&self.shared.runtime, growth))
    }

    /// Charges a write, after waiting for a measurement if necessary.
    ///
    /// # Errors
    /// `limit_exceeded` if the write does not fit the quota, `not_ready` if that is still unknown after `within`.
    pub(crate) async fn charge(
        self: &Arc<Self>,
        growth: Growth,
        within: Duration,
    ) -> Result<Arc<Charge>, Failure> {
        self.charge_with(growth, within, || ()).await
    }

    async fn charge_with(
        self: &Arc<Self>,
        growth: Growth,
        within: Duration,
        before_wait: impl Fn(),
    ) -> Result<Arc<Charge>, Failure> {
        let asked = Instant::now();
        loop {
            // Subscribe before the verdict, so that no change goes unnoticed in between.
            let changed = self.changed.notified();
            match self.judge(growth, asked) {
                Verdict::Admit => return Ok(Charge::new(self, growth.bytes)),
                Verdict::Refuse(stored) => return Err(self.refuse(stored)),
                Verdict::Wait if asked.elapsed() >= within => {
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
            tracing::warn!(user = %name, limit, refusals, "a storage quota refuses writes");
        }

        let state = if stored.total() >= limit { "has reached" } else { "would exceed" };
        let Stored { keys, leases, idempotency_keys } = stored;
        let detail = format!(
            "{name} {state} its storage quota of {limit} bytes, with {keys} in keys, {leases} in leases and \
             {idempotency_keys} in idempotency keys, which expire 24 hours after their write; free some, or ask the \
             administrator for a larger quota"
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
        let quota = Arc::clone(self);
        drop(self.shared.scope.spawn("measuring a quota", async move {
            quota.measure().await;
        }));
    }

    /// Completes the measurement that the ledger has begun, and returns true if it has succeeded.
    async fn measure(&self) -> bool {
        let result = self.shared.meter.measure(&self.terms).await;
        if let Err(error) = &result {
            tracing::debug!(%error, "cannot measure a user's storage");
        }
        let result = faults::on_measured(&self.shared.runtime, result.ok(), self.is_full());
        if result.is_none() {
            sleep(RETRY).await;
        }

        let was_full = self.is_full();
        self.ledger.lock().end_measurement(result, Instant::now());
        self.changed.notify_waiters();

        if self.is_full() && !was_full {
            let limit = self.terms.limit;
            tracing::warn!(target: "plinth_audit", user = %self.name, limit, "storage quota reached");
        }
        result.is_some()
    }
}
