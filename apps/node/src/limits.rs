//! The limits that services are started with. A process derives them from its memory and flags; a
//! simulation draws other limits, so that what is bounded meets its bounds, and founds larger clusters.

use std::sync::Arc;
use std::time::Duration;

use plinth_backup::{Destinations, RealDestinations};
use plinth_system_config::{FORMAT_LEVEL, ShardMap};

use crate::gateway_limits::GatewayLimits;

/// Exceeds the time in which a running foreman reports, even if its previous report times out.
pub const COLD_START_WAIT: Duration = Duration::from_secs(2);

/// The limits of every kind of service that has any, and the shards of a new cluster.
#[derive(Clone, Debug)]
pub struct Tuning {
    /// The shards that a new cluster begins with.
    pub first_shards: ShardMap,
    /// The format level that a new cluster begins with, unless it is too low to serve.
    pub first_level: u32,
    /// How long a cluster's only coordinator listens for other nodes before a cold start. It may be zero if no other node
    /// can exist, as when one process runs the whole cluster.
    pub cold_start_wait: Duration,
    /// Commit proxies'.
    pub commit_proxy: plinth_commit_proxy::Limits,
    /// Sequencers'.
    pub sequencer: plinth_sequencer::Limits,
    /// Resolvers'.
    pub resolver: plinth_resolver::Limits,
    /// Logs'.
    pub log: plinth_log::Limits,
    /// Storages'.
    pub storage: plinth_storage::Limits,
    /// Bytes for each of a gateway's four budgets: transactions, responses, watches and request bodies.
    pub gateway_budget: usize,
    /// A gateway's limits on connections, requests and watches.
    pub gateway: GatewayLimits,
    /// True if a gateway refuses anonymous callers while the cluster has no users.
    pub expects_users: bool,
    /// The sizes and intervals of backups.
    pub backup: plinth_backup::Limits,
    /// Opens the destinations of backups.
    pub destinations: Arc<dyn Destinations>,
}

impl Default for Tuning {
    fn default() -> Self {
        Tuning {
            first_shards: ShardMap::initial(),
            first_level: FORMAT_LEVEL,
            cold_start_wait: Duration::ZERO,
            commit_proxy: Default::default(),
            sequencer: Default::default(),
            resolver: Default::default(),
            log: Default::default(),
            storage: Default::default(),
            gateway_budget: 256 << 20,
            gateway: GatewayLimits::default(),
            expects_users: false,
            backup: Default::default(),
            destinations: Arc::new(RealDestinations),
        }
    }
}
