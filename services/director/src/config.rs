//! What a director is told when it starts, and its limits. What the operator may change is among
//! the cluster's parameters instead.

use std::collections::BTreeMap;
use std::time::Duration;

use plinth_api::Target;
use plinth_system_config::backup::Fence;
use plinth_system_config::{Authentication, Parameters, ShardMap, User};
use plinth_types::UserName;

/// What a director is told when it starts.
#[derive(Clone, Debug)]
pub struct Config {
    /// The coordinators of the cluster file, any of which answers for their group. Others are heard of
    /// from the foreman.
    pub coordinators: Vec<Target>,
    /// The node's foreman, where it announces itself.
    pub foreman: Option<Target>,
    /// The parameters that a new cluster begins with.
    pub parameters: Parameters,
    /// The shards that a new cluster begins with. Each tag of users' data gets storages of its own, up to `most_storages`.
    pub shards: ShardMap,
    /// The most storages that a new cluster begins with.
    pub most_storages: usize,
    /// The format level that a new cluster begins with, unless it is too low to serve.
    pub format_level: u32,
    /// The backup that a new cluster restores.
    pub restore: Option<Fence>,
    /// The users that a new cluster begins with.
    pub users: BTreeMap<UserName, User>,
    /// The switch for authentication that a new cluster begins with.
    pub authentication: Authentication,
}

/// How long one coordinator may take before the next one is asked.
pub(crate) const COORDINATOR_LIMIT: Duration = Duration::from_secs(1);
/// How long the compare-and-set of the layout may take at one coordinator: it is an fsync on a
/// majority.
pub(crate) const RECORD_LIMIT: Duration = Duration::from_secs(5);
/// How long the compare-and-set is tried before the director gives up.
pub(crate) const RECORD_DEADLINE: Duration = Duration::from_secs(30);
/// How long the last words may take.
pub(crate) const EPOCH_ENDED_LIMIT: Duration = Duration::from_millis(300);
/// Time between two looks at the registry until commits are accepted.
pub(crate) const REGISTRY_PERIOD_RECOVERING: Duration = Duration::from_millis(25);
/// Time between two looks at the registry afterwards.
pub(crate) const REGISTRY_PERIOD: Duration = Duration::from_millis(250);
/// Time between two looks whether a later epoch has begun, until commits are accepted.
pub(crate) const SUPERSEDED_PERIOD: Duration = Duration::from_secs(1);
/// Changes of the configuration that may wait at a time.
pub(crate) const WAITING_CHANGES: usize = 16;
/// Time before it is looked again whether a log has opened its store.
pub(crate) const OPENING_LOOK: Duration = Duration::from_millis(10);
/// How long a recovery waits for a log to open its store, from its beginning on. Then another one is
/// recruited, or made.
pub(crate) const OPENING_PATIENCE: Duration = Duration::from_secs(3);
/// How many bytes a log reads in a second at least while it opens. A recovery waits so much longer for one, where
/// the others hold much.
pub(crate) const OPENING_SPEED: u64 = 64 << 20;
/// Time before something is tried again that failed or was not there.
pub(crate) const RETRY: Duration = Duration::from_millis(100);
/// How long a log may take to answer a lock: it fsyncs what it has.
pub(crate) const LOCK_LIMIT: Duration = Duration::from_secs(2);
/// How long a worker may take to show that it is alive.
pub(crate) const PROBE_LIMIT: Duration = Duration::from_millis(500);
/// The same for one that the last epoch ended about: it is probably frozen, and nobody waits for it
/// as long as others can do its work.
pub(crate) const SUSPECT_PROBE_LIMIT: Duration = Duration::from_millis(100);
/// Probes under way at a time.
pub(crate) const PROBES: usize = 64;
/// How long a foreman may take to make a worker, until it has announced itself.
pub(crate) const MAKE_LIMIT: Duration = Duration::from_secs(10);
/// How long a node gets no worker after a log on it could not be locked.
pub(crate) const STUCK_PAUSE: Duration = Duration::from_secs(30);
/// How long a foreman that could not make a worker is left alone.
pub(crate) const MAKE_PAUSE: Duration = Duration::from_secs(1);
/// Time between two looks at the storage teams.
pub(crate) const REPLICATION_PERIOD: Duration = Duration::from_secs(1);
/// The same while a copy is being taken.
pub(crate) const REPLICATION_PERIOD_BUSY: Duration = Duration::from_millis(200);
/// From so many bytes on that a log holds, no log is replaced for the sake of its place alone: the new one would
/// copy them before the epoch can begin.
pub(crate) const HEAVY_BACKLOG_BYTES: u64 = 64 << 20;
/// The most that a log may hold when a kept log takes over one of its tags. Merging this much pauses commits for about 150 ms.
pub(crate) const MAX_MERGED_BYTES: u64 = 16 << 20;
/// How long a zone where a log is lacking must have been back before the epoch ends for it.
pub(crate) const SPREAD_AFTER: Duration = Duration::from_secs(5);
/// How long the number of nodes must call for the same automatic sizes before they are applied.
pub(crate) const RESIZE_AFTER: Duration = Duration::from_secs(10);
/// How long a storage's process must live, so that the end of the one before it is forgotten. One that ends again
/// and again is lost, though it answers now and then.
pub(crate) const STEADY_AFTER: Duration = Duration::from_secs(10);
/// How long a foreman that could not make or remove a worker is left alone.
pub(crate) const REPLICATION_PAUSE: Duration = Duration::from_secs(5);
/// How long a node gets no copy after one has stood still there, as a multiple of the time that it was given:
/// whatever was the cause, as a disk that is too small, is hardly over soon, and each attempt costs the
/// logs' disks.
pub(crate) const STALLED_PAUSE: u32 = 20;
/// How long a log may take to truncate, and to copy a little.
pub(crate) const REPLAY_LIMIT: Duration = Duration::from_secs(60);
/// How long a recruit or its foreman may be silent before the epoch is monitored. It exceeds the default of
/// `failure_timeout_ms` because a large copy can saturate a machine, and is lost if the recovery is abandoned.
pub(crate) const RECRUIT_SILENCE: Duration = Duration::from_secs(2);
/// How many bytes a log copies in a second at least.
pub(crate) const REPLAY_SPEED: u64 = 4 << 20;
/// How long a recovery waits for a storage to take up the epoch, and a change for one to keep the configuration. One
/// that takes longer goes on beside them.
pub(crate) const STORAGE_PATIENCE: Duration = Duration::from_millis(300);
/// The first pause before a busy component is asked again; doubled each time, up to [`RETRY`].
pub(crate) const BUSY_PAUSE: Duration = Duration::from_millis(5);
/// How long a component or storage may take to take up the epoch, to keep the configuration, or to
/// tell its status.
pub(crate) const ASSIGN_LIMIT: Duration = Duration::from_secs(5);
/// How long a storage is asked to wait for the system transaction to be durable before it answers.
pub(crate) const SHARD_CONFIG_WAIT: Duration = Duration::from_secs(1);
/// How long a requested change waits for a majority of the config team before it is refused. The refusal must arrive
/// within the 12 s for which the coordinators wait.
pub(crate) const CONFIG_TEAM_TIMEOUT: Duration = Duration::from_secs(5);
/// The longest that a long poll of the layout waits.
pub(crate) const LAYOUT_WAIT_MAX: Duration = Duration::from_secs(30);
