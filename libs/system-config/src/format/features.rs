//! The table of format levels: which level enables which feature.
//!
//! Code names a [`Feature`], and only this table and the migrations know the numbers. Every cluster that serves has the
//! features up to [`SERVED_LEVEL`](crate::SERVED_LEVEL), so only code that reads older data asks for those.

use crate::SystemConfig;

macro_rules! features {
    ($($(#[$doc:meta])* $name:ident = $level:literal, $subject:literal;)*) => {
        /// Something that a cluster may do only once every node runs a release that supports it.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        #[non_exhaustive]
        pub enum Feature {
            $($(#[$doc])* $name,)*
        }

        impl Feature {
            /// Every feature, in the order of levels.
            pub const ALL: &[Feature] = &[$(Feature::$name),*];

            /// Returns the lowest format level that has the feature.
            #[must_use]
            pub const fn level(self) -> u32 {
                match self {
                    $(Feature::$name => $level,)*
                }
            }

            /// Returns the feature's name in messages.
            #[must_use]
            pub const fn subject(self) -> &'static str {
                match self {
                    $(Feature::$name => $subject,)*
                }
            }
        }
    };
}

features! {
    /// The layout can name a storage that is joining a team.
    StorageReplacement = 2, "replacement of lost storages";
    /// The configuration holds orders about nodes.
    Draining = 3, "draining of nodes";
    /// The configuration holds the coordinators' addresses, and changes of their membership.
    Members = 4, "changes of coordinators";
    /// Every storage drops the lease of a key that is written again.
    Leases = 5, "leases";
    /// A versionstamp without an offset is appended.
    AppendedVersionstamps = 5, "appended versionstamps";
    /// The configuration holds users. A release that does not know them would admit everybody.
    Users = 6, "users";
    /// Every storage keeps the version of each key's last change.
    KeyVersions = 7, "versions of keys";
    /// Issuers have JWKS URLs and subject mappings, and user names may be e-mail addresses.
    Subjects = 8, "JWKS URLs, subject mappings and extended user names";
    /// Every gateway understands leases of more than a day.
    LongLeases = 8, "leases of more than a day";
    /// Every gateway looks for an idempotency record under its owner.
    OwnedIdempotency = 8, "separate idempotency keys for each user";
    /// Each transaction has its own version, and a key's version is in the key's row.
    UniqueVersions = 9, "a separate version for each transaction";
    /// Storages record leases and idempotency records in their history, and accept restored rows.
    Backups = 10, "backups";
    /// A restore can be limited to a part of a prefix.
    PartialRestores = 11, "from and to in restores";
    /// Shards split, merge and move.
    Shards = 11, "shards";
    /// Idempotency records and the lease clock get a shard without users' keys.
    ServiceShard = 12, "a separate shard for leases and idempotency keys";
    /// `logs`, `commit_proxies` and `config_team` can follow the number of nodes.
    AutomaticSizes = 12, "automatic numbers of logs and commit proxies";
    /// A restore stages its keys before it replaces any.
    StagedRestores = 12, "staged restores";
    /// A continuous backup has an `interval_ms`.
    BackupInterval = 12, "a backup's interval_ms";
    /// The endpoint of a bucket may contain `{bucket}`.
    VirtualHostBuckets = 12, "{bucket} in endpoints";
    /// The coordinators record a configuration as its difference from the previous one.
    ConfigDeltas = 12, "configuration deltas";
    /// A row has a create version, a change count and a lease, and storages serve whole rows.
    RowFields = 13, "create versions, change counts and leases in rows";
    /// Values may have 1.5 MiB.
    LargeValues = 13, "values of more than 100,000 bytes";
    /// Storages keep large values apart from their keys.
    SeparateValues = 14, "counts and key listings that skip large values";
    /// Storages index only some of a key's overwrites in their history.
    SparseHistoryIndex = 15, "cheaper overwrites";
    /// A storage's durable version can lie inside a batch, so each transaction has its own limit on replaced rows.
    PartialBatches = 16, "complete history of concurrent large deletions";
    /// Storages apply the mutation that removes a key only if it still has a given lease.
    LeasedClears = 16, "leases that end on time during atomic operations on their keys";
    /// The configuration records when its epoch began, and the version below which commits may be lost.
    VersionMarks = 16, "manual recoveries that keep versions short";
    /// Storages send changes before they know them to be committed, and commit proxies confirm them.
    AppliedChanges = 16, "events that do not wait for the next batch";
    /// Storages keep a large value under its key and version, and their history refers to it.
    VersionedValues = 17, "large values that are written once";
    /// Commit proxies give the removal of a key a conflict range of its own.
    RemovalConflicts = 17, "compares that do not conflict with overwrites";
    /// `replication` can grow with the number of nodes.
    AutomaticReplication = 17, "an automatic number of copies";
    /// Every gateway removes the row with a lease's origin when the lease ends.
    LeaseOrigins = 17, "the addresses and ages of leases";
    /// The parameter `require_credentials` closes every gateway to anonymous callers.
    RequiredCredentials = 18, "client certificates that protect all gateways";
    /// A new user has a salt, which tells its leases and idempotency keys from those of a removed user with the same name.
    SaltedUsers = 18, "users who inherit nothing from a removed namesake";
    /// Commit proxies record the version of the last change of any user's key.
    LastChange = 19, "etcd revisions that advance only when a key changes";
    /// The configuration holds roles, passwords, and the switch for authentication.
    Roles = 19, "roles, passwords and switching authentication";
    /// A layout can commit on a majority of each tag's logs, and logs catch up with each other.
    MajorityCommit = 20, "commits on a majority of the logs";
    /// Every gateway looks for a lease's last renewal in the rows that renewals share.
    BatchedRenewals = 21, "cheaper renewals of leases";
    /// Commit proxies accept groups of puts that share one request and one marker.
    GroupCommits = 21, "group commits";
    /// The configuration can make a cluster a standby, and a primary notices when a standby succeeds it.
    Standbys = 22, "standby clusters";
    /// The configuration holds the authorities and the revoked certificates of etcd's clients.
    ClientTrust = 23, "authorities of etcd's clients that all gateways share";
    /// Storages apply the addition that changes only counters.
    AddToCounter = 23, "additions that change only counters";
    /// A member of a group may clear its key, or attach it to a lease.
    MixedGroups = 24, "deletes and leases in group commits";
    /// Storages append their history and all but small values to files beside their rows.
    HistoryFiles = 24, "values and history that are written once";
    /// Gateways record the versions that long readers need, and storages keep the history after them.
    HistoryHolds = 25, "history that is held for backups, exports and snapshots";
    /// Only a key's header stores its lease, and storages derive the key's lease row from that.
    HeaderLeases = 25, "cheaper writes beside leases";
    /// The configuration holds default limits, limits on bytes and watches, and the keys that users have vacated.
    Tenants = 26, "default limits, limits on bytes and watches, and the separation of tenants";
    /// Every gateway can open a backup at Google Cloud Storage or Azure Blob Storage.
    CloudBuckets = 26, "gs:// and az:// backups";
    /// A switch can be cancelled, a restored cluster succeeds its original, and the configuration holds the primaries that are
    /// not known to be fenced.
    Succession = 27, "cancelling a switch, forbidding standbys, and tracking replaced primaries";
    /// Storages apply the minimum and maximum that compare counters as signed numbers.
    SignedExtremes = 28, "min and max with negative numbers";
    /// A gateway that other machines can reach refuses anonymous callers, unless authentication was switched off.
    ClosedByDefault = 28, "a cluster that is open only on request";
}

/// The cluster's format level is too low for a feature.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "format level {needed} is needed for {subject}, and the cluster is at {level}: once every node runs this release, \
     run `plinth config raise {needed}`",
    needed = .feature.level(),
    subject = .feature.subject()
)]
pub struct Unsupported {
    /// The feature.
    pub feature: Feature,
    /// The cluster's level.
    pub level: u32,
}

impl Feature {
    /// Returns true if a cluster at this format level has the feature.
    #[must_use]
    pub const fn is_in(self, level: u32) -> bool {
        level >= self.level()
    }

    /// Checks that a cluster at this format level has the feature.
    ///
    /// # Errors
    /// The error names the command that raises the level.
    pub const fn require(self, level: u32) -> Result<(), Unsupported> {
        if self.is_in(level) { Ok(()) } else { Err(Unsupported { feature: self, level }) }
    }

    /// Returns the features that a cluster at this format level lacks.
    pub fn missing_at(level: u32) -> impl Iterator<Item = Feature> {
        Feature::ALL.iter().copied().filter(move |feature| !feature.is_in(level))
    }

    /// Returns true if the feature is fixed for an epoch, so that enabling it needs a recovery.
    #[must_use]
    pub const fn begins_epoch(self) -> bool {
        matches!(self, Feature::LastChange | Feature::HeaderLeases)
    }
}

impl<S> SystemConfig<S> {
    /// Returns true if the cluster's format level has the feature.
    #[must_use]
    pub const fn supports(&self, feature: Feature) -> bool {
        feature.is_in(self.format_level)
    }

    /// Checks that the cluster's format level has the feature.
    ///
    /// # Errors
    /// As [`Feature::require`].
    pub const fn require(&self, feature: Feature) -> Result<(), Unsupported> {
        feature.require(self.format_level)
    }

    /// Returns true if a versionstamp without an offset replaces the first ten bytes instead of being appended.
    #[must_use]
    pub const fn has_legacy_versionstamps(&self) -> bool {
        !self.supports(Feature::AppendedVersionstamps) || self.parameters.legacy_versionstamps != 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::FORMAT_LEVEL;

    #[test]
    fn the_table_is_sorted_and_describes_the_newest_level() {
        assert!(Feature::ALL.is_sorted_by_key(|feature| feature.level()));
        assert_eq!(Feature::ALL.last().map(|feature| feature.level()), Some(FORMAT_LEVEL));
        assert_eq!(Feature::missing_at(FORMAT_LEVEL).count(), 0);
    }

    #[test]
    fn a_refusal_names_both_levels_and_the_command() {
        assert_eq!(Feature::Leases.require(5), Ok(()));
        assert_eq!(
            Feature::Leases.require(4).unwrap_err().to_string(),
            "format level 5 is needed for leases, and the cluster is at 4: once every node runs this release, run \
             `plinth config raise 5`"
        );
    }
}
