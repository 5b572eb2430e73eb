//! Raft's timing and limits.

use std::sync::Arc;
use std::time::Duration;

use openraft::{Config, ConfigError, SnapshotPolicy, StepDownPolicy};

use crate::config::{
    ENTRIES_KEPT, ENTRIES_PER_MESSAGE, HEARTBEAT, RAFT_TRANSFER_LIMIT, SNAPSHOT_ENTRIES,
};

/// A leader refuses writes unless a majority has acknowledged a message that it sent within this time. That must span two
/// slow calls. openraft's followers would refuse votes for as long, which `election::vote` prevents.
const WRITE_LEASE: Duration = RAFT_TRANSFER_LIMIT.saturating_mul(2);

/// Raft's configuration.
///
/// # Errors
/// Limits that contradict each other.
pub(crate) fn config() -> Result<Arc<Config>, Box<ConfigError>> {
    let ms = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
    let config = Config {
        cluster_name: "plinth".to_owned(),
        heartbeat_interval: ms(HEARTBEAT),
        // `election.rs` decides when to stand, also after a leader's restart. Of these timeouts, only the lease remains in use.
        enable_elect: false,
        enable_leader_restore: Some(false),
        election_timeout_min: ms(RAFT_TRANSFER_LIMIT),
        election_timeout_max: ms(WRITE_LEASE),
        removed_leader_step_down: StepDownPolicy::After(0),
        max_payload_entries: ENTRIES_PER_MESSAGE,
        replication_lag_threshold: SNAPSHOT_ENTRIES,
        snapshot_policy: SnapshotPolicy::LogsSinceLast(SNAPSHOT_ENTRIES),
        max_in_snapshot_log_to_keep: ENTRIES_KEPT,
        ..Config::default()
    };
    Ok(Arc::new(config.validate().map_err(Box::new)?))
}
