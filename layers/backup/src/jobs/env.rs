//! What jobs need of their gateway.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::{Mutex, MutexGuard};
use plinth_api::Problem;
use plinth_api::users::ChangeAccounts;
use plinth_client::{Database, Topology};
use plinth_runtime::Runtime;
use plinth_system_config::SystemConfig;
use plinth_system_config::backup::{BackupChange, Location, Point};
use plinth_telemetry::Counter;
use plinth_types::ServiceRef;
use tokio::time::Instant;

use super::clock::Clock;
use crate::{Destinations, Error, Store};

/// The time limit for one request to the cluster.
pub const WITHIN: Duration = Duration::from_secs(10);

/// A change of the cluster's configuration that a job needs.
#[derive(Clone, Debug)]
pub enum Order {
    /// Changes the backup, the restore or the standby.
    Backup(BackupChange),
    /// Sets parameters, by their names.
    Parameters(BTreeMap<String, u64>),
    /// Changes users or roles.
    Accounts(ChangeAccounts),
}

/// Changes the cluster's configuration.
pub type OrderChange =
    Box<dyn Fn(Order) -> BoxFuture<'static, Result<(), Box<Problem>>> + Send + Sync>;

/// Sizes and intervals of backups. A simulation uses small ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// The interval between segments while there are changes, unless the backup has its own setting.
    pub segment_interval: Duration,
    /// The size at which a page or segment is closed, before compression.
    pub object_bytes: usize,
    /// The rows that a snapshot reads at a time.
    pub scan_rows: usize,
    /// The least size of the log since the last snapshot that justifies another.
    pub least_log_bytes: u64,
    /// The size of a restore's commits.
    pub commit_bytes: usize,
    /// How long history stays held for a listing that requests no page, or for a gateway that has died.
    pub hold_timeout: Duration,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits {
            segment_interval: Duration::from_secs(2),
            object_bytes: 4 << 20,
            scan_rows: 1_000,
            least_log_bytes: 16 << 20,
            commit_bytes: 512 << 10,
            hold_timeout: Duration::from_secs(300),
        }
    }
}

/// The parts of a gateway that its jobs use.
pub struct Env {
    /// The clock and randomness.
    pub runtime: Runtime,
    /// A client that is served during a restore and on a standby.
    pub database: Database,
    pub(super) destinations: Arc<dyn Destinations>,
    /// Changes the configuration.
    pub order: OrderChange,
    /// The sizes and intervals.
    pub limits: Limits,
    /// The gateway's name.
    pub(super) gateway: String,
    /// Distinguishes this process from earlier ones of the same gateway.
    pub(super) process: u64,
    pub(super) uploaded: Counter,
    /// Every gateway records marks, so that a takeover or an outage of the bucket leaves no gap in them.
    pub(super) marks: Marks,
}

/// The clock, and the moment at which its monotonic time is zero. It starts with its first reading.
pub(super) type Marks = OnceLock<(Instant, Mutex<Clock>)>;

impl Env {
    /// Returns the newest topology that the gateway has received.
    ///
    /// # Errors
    /// It has none yet.
    pub fn topology(&self) -> Result<Arc<Topology>, Error> {
        self.database.topology().ok_or(Error::Superseded)
    }

    /// Opens a backup with this gateway's credentials.
    ///
    /// # Errors
    /// As [`Store::open`].
    pub async fn open(&self, location: &Location) -> Result<Store, Error> {
        Store::open(&self.runtime, &self.destinations, location).await
    }

    /// Changes the configuration of backups. The job is retried after any failure.
    ///
    /// # Errors
    /// The coordinators refuse it, or are unavailable.
    pub async fn change(&self, change: BackupChange) -> Result<(), Error> {
        (self.order)(Order::Backup(change)).await.map_err(|problem| {
            Error::Unavailable(format!("cannot change the configuration: {}", problem.detail))
        })
    }

    /// Waits until this gateway's configuration satisfies a condition.
    pub async fn await_config(&self, holds: impl Fn(&SystemConfig<ServiceRef>) -> bool) {
        let mut layouts = self.database.layouts();
        let waiting =
            layouts.wait_for(|it| it.as_ref().is_some_and(|it| holds(&it.live.recorded.config)));
        drop(waiting.await);
    }

    /// Returns a name for a job or a promotion.
    pub fn random_id(&self) -> String {
        format!("{:016x}", self.runtime.random_u64())
    }

    /// Returns the latest version and the time after it was known. A restore to that time has no later commit.
    pub(super) async fn mark(&self) -> Result<Point, Error> {
        let version = self.database.read_version(WITHIN).await?;
        Ok(self.clock().mark(version))
    }

    /// Returns the clock, after a new reading.
    pub(super) fn clock(&self) -> MutexGuard<'_, Clock> {
        let start = || (Instant::now(), Mutex::new(Clock::new(self.runtime.unix_ms())));
        let (started, clock) = self.marks.get_or_init(start);
        let mut clock = clock.lock();
        clock.observe(started.elapsed().as_millis() as u64, self.runtime.unix_ms());
        if self.runtime.fault("backup.believes_clock") {
            clock.believe();
        }
        clock
    }
}
