//! The configuration by which the gateway decides access.
//!
//! It normally arrives from the director, with the layout. A gateway that is cut off from the director may still reach the
//! storages and a proxy, so it also asks the coordinators, in `plinth_status`. The newer of the two counts.
//!
//! The configuration is *fresh* for a second from the start of each comparison with the coordinators. A comparison that fails
//! counts too, so that an outage delays no request. Freshness thus lapses only if the gateway itself has not run, as when it
//! was frozen. Decisions then wait for the next comparison.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use plinth_client::Topology;
use plinth_system_config::SystemConfig;
use plinth_types::{ConfigVersion, ServiceRef};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

/// How long the configuration is fresh, from the start of a comparison.
const FRESH_FOR: Duration = Duration::from_secs(1);

/// The last finished comparison with the coordinators.
struct LastComparison {
    origin: Instant,
    /// Its start, in milliseconds after `origin`.
    began_ms: AtomicU64,
    finished: Notify,
}

/// The newest configuration from either source. Clones share it.
#[derive(Clone)]
pub struct KnownConfig {
    layouts: watch::Receiver<Option<Arc<Topology>>>,
    /// A layout in which the recorded configuration is replaced by a later one from the coordinators.
    amended: watch::Sender<Option<Arc<Topology>>>,
    is_used: Arc<AtomicBool>,
    comparison: Arc<LastComparison>,
}

impl KnownConfig {
    pub(super) fn new(layouts: watch::Receiver<Option<Arc<Topology>>>) -> KnownConfig {
        let comparison = Arc::new(LastComparison {
            origin: Instant::now(),
            began_ms: AtomicU64::new(0),
            finished: Notify::new(),
        });
        KnownConfig {
            layouts,
            amended: watch::Sender::new(None),
            is_used: Arc::default(),
            comparison,
        }
    }

    /// Returns true if the configuration may decide a request that arrived at `time`.
    pub fn is_fresh_at(&self, time: Instant) -> bool {
        let began = Duration::from_millis(self.comparison.began_ms.load(Ordering::Acquire));
        time < self.comparison.origin + began + FRESH_FOR
    }

    /// Returns at once if the configuration is fresh, and otherwise after the next comparison, which has a time limit.
    pub(super) async fn until_fresh(&self) {
        let now = Instant::now();
        if !self.is_fresh_at(now) {
            // Boxed to keep the future of every request small.
            Box::pin(self.until_fresh_at(now)).await;
        }
    }

    async fn until_fresh_at(&self, time: Instant) {
        loop {
            // Subscribe before the check, so that no comparison ends unnoticed in between.
            let finished = self.comparison.finished.notified();
            if self.is_fresh_at(time) {
                return;
            }
            finished.await;
        }
    }

    /// Records that the comparison that started at `began` has succeeded, failed or run out of time.
    pub fn note_comparison(&self, began: Instant) {
        let began_ms = began.duration_since(self.comparison.origin).as_millis();
        self.comparison.began_ms.store(u64::try_from(began_ms).unwrap_or(0), Ordering::Release);
        self.comparison.finished.notify_waiters();
    }

    /// Returns a topology with the newest recorded configuration, for a decision about a caller.
    pub(super) fn topology(&self) -> Option<Arc<Topology>> {
        // A store on every request would make the cores contend for the flag.
        if !self.is_used.load(Ordering::Relaxed) {
            self.is_used.store(true, Ordering::Relaxed);
        }
        self.peek()
    }

    /// Returns the newest known topology, without counting as a use of it.
    pub fn peek(&self) -> Option<Arc<Topology>> {
        let followed = self.layouts.borrow().clone()?;
        let amended = self.amended.borrow().clone();
        let newer = amended.filter(|it| it.live.recorded.stamp() > followed.live.recorded.stamp());
        Some(newer.unwrap_or(followed))
    }

    /// Returns true if access has been decided since the last call.
    pub fn take_use(&self) -> bool {
        self.is_used.swap(false, Ordering::Relaxed)
    }

    /// Takes a configuration that the coordinators have recorded. Returns false if it is no news.
    pub fn learn(&self, config: SystemConfig<ServiceRef>) -> bool {
        let Some(known) = self.peek().filter(|it| it.live.recorded.stamp() < config.stamp()) else {
            return false;
        };

        let mut live = known.live.clone();
        live.recorded.config = config;
        self.amended.send_replace(Some(Arc::new(Topology { live })));
        true
    }

    /// Waits for the configuration with this number, or a later one.
    pub async fn until_version(&self, version: ConfigVersion) -> Arc<Topology> {
        let mut changes = self.changes();
        loop {
            if let Some(topology) = self.peek()
                && topology.live.recorded.config.config_version >= version
            {
                return topology;
            }
            changes.next().await;
        }
    }

    /// Subscribes to the changes from now on.
    pub fn changes(&self) -> ConfigChanges {
        let mut layouts = self.layouts.clone();
        layouts.mark_unchanged();
        ConfigChanges { layouts, amended: self.amended.subscribe() }
    }
}

/// A subscription to both sources of a [`KnownConfig`].
pub struct ConfigChanges {
    layouts: watch::Receiver<Option<Arc<Topology>>>,
    amended: watch::Receiver<Option<Arc<Topology>>>,
}

impl ConfigChanges {
    /// Waits until the configuration may have changed.
    pub async fn next(&mut self) {
        tokio::select! {
            biased;
            Ok(()) = self.layouts.changed() => {}
            Ok(()) = self.amended.changed() => {}
            // The gateway is stopping.
            else => std::future::pending::<()>().await,
        }
    }
}
