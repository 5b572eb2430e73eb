//! Names for the levels of some features, as earlier releases exported them. New code uses [`Feature`].

use crate::Feature;

/// The level of [`Feature::Members`].
pub const MEMBERS_LEVEL: u32 = Feature::Members.level();
/// The level of [`Feature::Leases`].
pub const LEASES_LEVEL: u32 = Feature::Leases.level();
/// The level of [`Feature::Users`].
pub const USERS_LEVEL: u32 = Feature::Users.level();
/// The level of [`Feature::KeyVersions`].
pub const VERSIONS_LEVEL: u32 = Feature::KeyVersions.level();
/// The level of [`Feature::Subjects`].
pub const SUBJECTS_LEVEL: u32 = Feature::Subjects.level();
/// The level of [`Feature::LongLeases`].
pub const LONG_LEASES_LEVEL: u32 = Feature::LongLeases.level();
/// The level of [`Feature::UniqueVersions`].
pub const UNIQUE_VERSIONS_LEVEL: u32 = Feature::UniqueVersions.level();
/// The level of [`Feature::Backups`].
pub const BACKUP_LEVEL: u32 = Feature::Backups.level();
/// The level of [`Feature::Shards`].
pub const SHARDS_LEVEL: u32 = Feature::Shards.level();
/// The level of [`Feature::AutomaticSizes`].
pub const AUTOMATIC_SIZES_LEVEL: u32 = Feature::AutomaticSizes.level();
/// The level of [`Feature::StagedRestores`].
pub const STAGED_RESTORE_LEVEL: u32 = Feature::StagedRestores.level();
/// The level of [`Feature::ServiceShard`].
pub const SERVICE_SHARD_LEVEL: u32 = Feature::ServiceShard.level();
/// The level of [`Feature::ConfigDeltas`].
pub const DELTAS_LEVEL: u32 = Feature::ConfigDeltas.level();
/// The level of [`Feature::BackupInterval`].
pub const INTERVAL_LEVEL: u32 = Feature::BackupInterval.level();
