//! The meaning of old configurations that were read from a backup.
//!
//! A cluster that serves has at least level 27, but a backup can have any level. It may be years
//! old, or come from a primary that is upgraded after its standby.
//!
//! The unfinished restores in old data directories are ended by `jobs::restore` and its `sweep`.

use plinth_system_config::SystemConfig;
use plinth_types::ServiceRef;

type Config = SystemConfig<ServiceRef>;

/// From this level on, a configuration holds the authorities of etcd's clients.
const CLIENT_TRUST_LEVEL: u32 = 23;

/// Returns true if a configuration's level allows the field `client_trust`.
pub(crate) fn can_hold_client_trust(config: &Config) -> bool {
    config.format_level >= CLIENT_TRUST_LEVEL
}
