//! Probes whether this gateway can serve reads and writes, for `/readyz`, status and health.
//!
//! A known layout says little about what the gateway can reach now. The probe gets a read version, which a commit
//! proxy returns only once the sequencer and a quorum of the logs have confirmed the epoch, and then reads the configuration
//! and some shards. A lagging storage counts as ready, because reads wait for it.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::{select_ok, try_join};
use plinth_access::role_check::RoleCheck;
use plinth_client::{ClientError, Database, Topology};
use plinth_service::Context;
use plinth_system_config::Stamp;
use plinth_types::{Key, KeyRange, Tag, Version};
use tokio::time::timeout;

/// The name of the check in `/readyz`.
const CHECK: &str = "cluster";
/// The time limit for each step of the probe.
const WITHIN: Duration = Duration::from_secs(1);

const NO_LAYOUT: &str = "the layout is not available";

/// The most shards that one probe reads.
const PROBED_SHARDS: usize = 8;

/// Probes whether this gateway can reach the cluster.
pub struct Readiness {
    context: Context,
    database: Database,
    /// A client that is served on a standby too.
    restorer: Database,
    role_check: RoleCheck,
    probed_version: AtomicU64,
}

impl Readiness {
    /// Registers the probe with `/readyz`, and keeps the gateway's reported epoch current.
    pub fn start(
        context: Context,
        database: Database,
        restorer: Database,
        role_check: RoleCheck,
    ) -> Arc<Readiness> {
        let mut newest = database.layouts();
        let readiness = Arc::new(Readiness {
            context: context.clone(),
            database,
            restorer,
            role_check,
            probed_version: AtomicU64::new(0),
        });
        context.set_check(CHECK, Err("not tried yet".to_owned()));
        // The context keeps the callback, so a strong reference would form a cycle.
        let weak = Arc::downgrade(&readiness);
        context.try_before_readiness(move || {
            let readiness = weak.upgrade();
            async move {
                if let Some(readiness) = readiness {
                    let _ = readiness.serves().await;
                }
            }
            .boxed()
        });
        drop(context.scope().clone().spawn("showing the epoch", async move {
            while newest.changed().await.is_ok() {
                let epoch = newest.borrow_and_update().as_ref().map(|topology| topology.epoch());
                epoch.into_iter().for_each(|epoch| context.set_epoch(epoch));
            }
        }));
        readiness
    }

    /// Returns a client that the cluster serves, whether it is a primary or a standby.
    pub(super) fn database(&self) -> &Database {
        if self.database.is_standby() { &self.restorer } else { &self.database }
    }

    /// Returns the newest topology that the gateway has received.
    pub fn topology(&self) -> Option<Arc<Topology>> {
        self.database.topology()
    }

    /// Returns a topology whose configuration is at least `stamp`, waiting briefly for it to arrive.
    pub(super) async fn topology_since(&self, stamp: Stamp) -> Result<Arc<Topology>, String> {
        let mut layouts = self.database.layouts();
        let arrival =
            layouts.wait_for(|it| it.as_ref().is_some_and(|it| it.live.recorded.stamp() >= stamp));
        let topology = timeout(WITHIN, arrival).await.ok().and_then(|it| it.ok()?.clone());
        topology.ok_or_else(|| "the gateway has not received the latest layout".to_owned())
    }

    /// Waits until this gateway's configuration has at least this format level.
    pub async fn until_level(&self, level: u32) {
        let has_level = |topology: &Topology| topology.live.recorded.config.format_level >= level;
        // An error means that the gateway is stopping.
        let _ = self.database.layouts().wait_for(|now| now.as_deref().is_some_and(has_level)).await;
    }

    /// Returns the latest version, which shows that the gateway reaches a current epoch.
    pub async fn read_version(&self, within: Duration) -> Result<Version, ClientError> {
        match self.database().read_version(within).await {
            // The role became known while the request waited. A failure would end etcd's streams for lack of a leader.
            Err(ClientError::Refused(problem)) if problem.is_from_standby() => {
                self.restorer.read_version(within).await
            }
            result => result,
        }
    }

    /// Returns the newest version that a probe has seen.
    pub(crate) fn probed_version(&self) -> Version {
        Version(self.probed_version.load(Ordering::Relaxed))
    }

    /// Runs the probe, and returns the obstacle if it fails.
    pub async fn serves(&self) -> Result<(), String> {
        let result = self.try_serving().await;
        self.context.set_check(CHECK, result.clone());
        result
    }

    /// As [`Readiness::serves`], but fails on a standby.
    pub async fn serves_as_primary(&self) -> Result<(), String> {
        self.serves().await?;
        let refusal = self.topology().and_then(|it| plinth_api::standby::refusal(it.fence()?));
        refusal.map_or(Ok(()), |it| Err(it.detail))
    }

    /// Returns the first failure among the other checks of `/readyz`, such as that of a planned stop.
    pub fn other_checks(&self) -> Result<(), String> {
        let mut checks = self.context.readiness().checks.into_iter();
        let failing = checks.find(|check| !check.ok && check.name != CHECK);
        failing.map_or(Ok(()), |check| Err(check.detail.unwrap_or(check.name)))
    }

    async fn try_serving(&self) -> Result<(), String> {
        let topology = self.database.topology().ok_or(NO_LAYOUT)?;
        if !topology.live.accepting_commits {
            return Err(format!("epoch {} does not accept commits yet", topology.epoch()));
        }
        if self.role_check.is_pending(&topology) {
            return Err("the gateway is checking whether a standby has been promoted".to_owned());
        }
        let version = self.read_version(WITHIN).await;
        let version = version.map_err(|error| error.to_string())?;
        self.context.set_version(version);
        self.probed_version.fetch_max(version.0, Ordering::Relaxed);

        self.reads_stale().await
    }

    /// Runs the part of the probe that needs only storages, and returns the obstacle if it fails.
    pub async fn reads_stale(&self) -> Result<(), String> {
        let topology = self.database.topology().ok_or(NO_LAYOUT)?;

        // One readable shard is enough, so that a lost one does not take every gateway out of service.
        let is_running = |(_, tag): &(KeyRange, Tag)| topology.storages(*tag).next().is_some();
        let shards: Vec<_> =
            topology.live.recorded.shards.user_shards().filter(is_running).collect();
        let probed = shards.iter().step_by(shards.len().div_ceil(PROBED_SHARDS).max(1));
        let keys: Vec<Key> = probed.map(|(range, _)| range.from.clone()).collect();
        let read = |key| self.database().get_stale(key, WITHIN).boxed();
        let (first, system) = (Key::default(), KeyRange::system_shard().from);
        let users = select_ok(keys.iter().chain(keys.is_empty().then_some(&first)).map(read));
        try_join(read(&system), users).await.map(drop).map_err(|error| error.to_string())
    }
}
