//! The configuration by which the gateway decides access.
//!
//! It normally arrives from the director, with the layout. A gateway that is cut off from the director may still reach the
//! storages and a proxy, so it also [asks the coordinators](crate::cluster::follow_recorded_users). The newer of the two counts.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use plinth_client::Topology;
use plinth_system_config::SystemConfig;
use plinth_types::{ConfigVersion, ServiceRef};
use tokio::sync::watch;

/// The newest configuration from either source. Clones share it.
#[derive(Clone)]
pub(crate) struct KnownConfig {
    layouts: watch::Receiver<Option<Arc<Topology>>>,
    /// A layout in which the recorded configuration is replaced by a later one from the coordinators.
    amended: watch::Sender<Option<Arc<Topology>>>,
    is_used: Arc<AtomicBool>,
}

impl KnownConfig {
    pub(super) fn new(layouts: watch::Receiver<Option<Arc<Topology>>>) -> KnownConfig {
        KnownConfig { layouts, amended: watch::Sender::new(None), is_used: Arc::default() }
    }

    /// Returns a topology with the newest recorded configuration, for a decision about a caller.
    pub(super) fn topology(&self) -> Option<Arc<Topology>> {
        // A store on every request would make the cores contend for the flag.
        if !self.is_used.load(Ordering::Relaxed) {
            self.is_used.store(true, Ordering::Relaxed);
        }
        self.peek()
    }

    /// Returns the same as [`KnownConfig::topology`], without counting as a use.
    pub(crate) fn peek(&self) -> Option<Arc<Topology>> {
        let followed = self.layouts.borrow().clone()?;
        let amended = self.amended.borrow().clone();
        let newer = amended.filter(|it| it.live.recorded.stamp() > followed.live.recorded.stamp());
        Some(newer.unwrap_or(followed))
    }

    /// Returns true if access has been decided since the last call.
    pub(crate) fn take_use(&self) -> bool {
        self.is_used.swap(false, Ordering::Relaxed)
    }

    /// Takes a configuration that the coordinators have recorded. Returns false if it is no news.
    pub(crate) fn learn(&self, config: SystemConfig<ServiceRef>) -> bool {
        let Some(known) = self.peek().filter(|it| it.live.recorded.stamp() < config.stamp()) else {
            return false;
        };

        let mut live = known.live.clone();
        live.recorded.config = config;
        self.amended.send_replace(Some(Arc::new(Topology { live })));
        true
    }

    /// Waits for the configuration with this number, or a later one.
    pub(crate) async fn until_version(&self, version: ConfigVersion) -> Arc<Topology> {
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
    pub(super) fn changes(&self) -> ConfigChanges {
        let mut layouts = self.layouts.clone();
        layouts.mark_unchanged();
        ConfigChanges { layouts, amended: self.amended.subscribe() }
    }
}

/// A subscription to both sources of a [`KnownConfig`].
pub(super) struct ConfigChanges {
    layouts: watch::Receiver<Option<Arc<Topology>>>,
    amended: watch::Receiver<Option<Arc<Topology>>>,
}

impl ConfigChanges {
    /// Waits until the configuration may have changed.
    pub(super) async fn next(&mut self) {
        tokio::select! {
            biased;
            Ok(()) = self.layouts.changed() => {}
            Ok(()) = self.amended.changed() => {}
            // The gateway is stopping.
            else => std::future::pending::<()>().await,
        }
    }
}
