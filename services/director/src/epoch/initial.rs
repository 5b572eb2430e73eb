//! The settings with which a new cluster begins. A recovery uses them only if no configuration is recorded.

use std::collections::BTreeMap;
use std::sync::Arc;

use plinth_system_config::backup::Fence;
use plinth_system_config::{Authentication, Parameters, ShardMap, User};
use plinth_types::UserName;

use crate::config::Config;

/// The settings of a new cluster, from the director's [`Config`].
pub(crate) struct InitialSettings {
    pub(crate) parameters: Parameters,
    /// The users' shards, and the service shard if there are several.
    pub(crate) shards: ShardMap,
    pub(crate) max_storages: usize,
    pub(crate) format_level: u32,
    pub(crate) restore: Option<Fence>,
    pub(crate) users: Arc<BTreeMap<UserName, User>>,
    pub(crate) authentication: Authentication,
}

impl From<Config> for InitialSettings {
    fn from(config: Config) -> InitialSettings {
        InitialSettings {
            parameters: config.parameters,
            shards: config.shards.with_service_shard(),
            max_storages: config.most_storages,
            format_level: config.format_level,
            restore: config.restore,
            users: Arc::new(config.users),
            authentication: config.authentication,
        }
    }
}
