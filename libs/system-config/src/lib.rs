//! The cluster's configuration. No I/O, no async.
//!
//! | module | contents |
//! |---|---|
//! | `model` | the types, and how Pids map to (service name, node) pairs |
//! | `format` | how the configuration is written and under which keys; format levels and their [`Feature`]s |
//! | `validation` | whether a configuration makes sense as a whole |
//! | `change` | the changes that can be ordered |
//! | `old_data` | what the first recovery does to a configuration of an earlier release |
//! | [`bootstrap`] | how a coordinator decides what to start from |

pub mod bootstrap;
mod change;
mod format;
mod model;
mod old_data;
mod validation;

/// The configuration of backups and of the fence of a restore, an import or a standby, and
/// the rules for changing it.
pub mod backup {
    pub use crate::change::backup::{
        BackupChange, INTERVAL_MS, LEAST_RETENTION_MS, check_interval,
    };
    pub use crate::change::backup_error::BackupError;
    pub use crate::change::standby::{PrimarySettings, StandbyChange};
    pub use crate::model::backup::{
        Backups, Continuous, ImportedRange, Origin, ReadOnly, Unfenced,
    };
    pub use crate::model::fence::{Fence, Import};
    pub use crate::model::following::{EtcdSource, Following};
    pub use crate::model::restore::{Location, Point, Restore, Target};
    pub use crate::model::standby::{Promoted, Promotion, Standby, Tenure};
}

pub use bootstrap::{BootstrapSource, BootstrapStatus, Rejected};
pub use change::accounts::{Account, AccountChange, ROOT_USER};
pub use change::client_trust::{ClientTrustChange, ClientTrustError};
pub use change::issuers::{IssuerError, has_private_key};
pub use change::level::{LevelError, NotReading, Readers};
pub use change::members::{MembersError, MembersStep, check_majority};
pub use change::nodes::NodeStateError;
pub use change::parameters::{
    ChangeError, Changed, NodeSupply, Proposal, Supply, WORKERS_PER_NODE,
};
pub use change::shards::{ShardChange, ShardError};
pub use change::users::{Amendment, UserChange, UserError, check_users};
pub use format::codec::{
    DecodeError, EncodeError, ShardMismatch, Stored, decode, decode_or_damage, decode_stored,
    encode, encode_stored,
};
pub use format::delta::ConfigDelta;
pub use format::envelope::{Envelope, EnvelopeError};
pub use format::features::{Feature, Unsupported};
pub use format::keys;
pub use format::last_recovery::{LastRecovery, PhaseDuration};
pub use format::migration::{FORMAT_LEVEL, MigrationError, PREVIOUS_RELEASE_LEVEL, SERVED_LEVEL};
pub use format::rows::{
    recorded_from_rows, shards_from_rows, system_changes, system_mutations, system_rows,
};
pub use model::client_trust::ClientTrust;
pub use model::config::{
    Coordinator, JoiningMember, Layout, LogEntry, NodeEntry, NodeState, Parameters, Policies,
    Recorded, ResolverEntry, Service, ShardMap, ShardSummary, SpreadPolicy, StorageMember,
    StorageTeam, SystemConfig,
};
pub use model::directory::{Directory, UnknownPid};
pub use model::etcd_names::{etcd_name, user_of_etcd_name};
pub use model::issuers::{Issuer, JwksSource};
pub use model::limits::UserLimits;
pub use model::log_quorums::LogQuorums;
pub use model::members::names_of;
pub use model::parameters::{Applied, Parameter, ParameterError};
pub use model::passwords::PasswordHash;
pub use model::phases::{RecoveryPhase, UnknownPhase};
pub use model::recorded::Stamp;
pub use model::rights::Rights;
pub use model::roles::{Authentication, RangeAccess, RangeGrant, Role};
pub use model::shard_map::ShardProblem;
pub use model::shard_moves::{BOUNDARY_BYTES, MOST_SHARDS};
pub use model::sharding::{Move, RetiredTag, Sharding, TagOrigin};
pub use model::tenancy::Tenancy;
pub use model::users::{ANONYMOUS, Grant, LimitKind, Permission, ROOT_ROLE, TokenHash, User};
pub use model::version_marks::{EpochStart, Resumption, VersionMarks};
pub use validation::{Invalid, Problem, Shortfall};
