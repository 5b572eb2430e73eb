//! The shared persistence library: what a cluster's configuration is, how it is written, under
//! which keys, how Pids map to (service name, node) pairs, and how a coordinator decides what to
//! start from. No I/O, no async.

mod automatic_sizes;
pub mod backup;
pub mod bootstrap;
mod change;
mod codec;
mod config;
mod delta;
mod directory;
mod envelope;
mod features;
mod issuers;
pub mod keys;
mod last_recovery;
mod level_change;
mod members;
mod migration;
mod node_state;
mod parameters;
mod phases;
mod recorded;
mod reshape;
mod rows;
mod services;
mod shard_change;
mod sharding;
mod shards;
mod users;
mod validation;

pub use bootstrap::{BootstrapSource, BootstrapStatus, Rejected};
pub use change::{ChangeError, Changed, NodeSupply, Proposal, Supply, WORKERS_PER_NODE};
pub use codec::{
    DecodeError, EncodeError, ShardMismatch, Stored, decode, decode_or_damage, decode_stored,
    encode, encode_stored,
};
pub use config::{
    Coordinator, JoiningMember, Layout, LogEntry, NodeEntry, Parameters, Policies, Recorded,
    ResolverEntry, Service, ShardMap, ShardSummary, SpreadPolicy, StorageMember, StorageTeam,
    SystemConfig,
};
pub use delta::{ConfigDelta, DELTAS_LEVEL};
pub use directory::{Directory, UnknownPid};
pub use envelope::{Envelope, EnvelopeError};
pub use features::{Feature, Unsupported};
pub use issuers::{Issuer, IssuerError, JwksSource, has_private_key};
pub use last_recovery::{LastRecovery, PhaseDuration};
pub use level_change::{LevelError, NotReading, Readers, UNSAID_LEVEL};
pub use members::{MembersError, MembersStep, check_majority, names_of};
pub use migration::{
    AUTOMATIC_SIZES_LEVEL, BACKUP_LEVEL, FORMAT_LEVEL, LEASES_LEVEL, LONG_LEASES_LEVEL,
    MEMBERS_LEVEL, MigrationError, SERVICE_SHARD_LEVEL, SHARDS_LEVEL, STAGED_RESTORE_LEVEL,
    SUBJECTS_LEVEL, UNIQUE_VERSIONS_LEVEL, USERS_LEVEL, VERSIONS_LEVEL,
};
pub use node_state::{NodeState, NodeStateError};
pub use parameters::{Applied, Parameter, ParameterError};
pub use phases::{RecoveryPhase, UnknownPhase};
pub use recorded::Stamp;
pub use rows::{
    recorded_from_rows, shards_from_rows, system_changes, system_mutations, system_rows,
};
pub use shard_change::{ShardChange, ShardError};
pub use sharding::{BOUNDARY_BYTES, MOST_SHARDS, Move, RetiredTag, Sharding, TagOrigin};
pub use shards::ShardProblem;
pub use users::{
    ANONYMOUS, Amendment, Grant, Permission, TokenHash, User, UserChange, UserError, by_token,
};
pub use validation::{Invalid, Problem, Shortfall};
