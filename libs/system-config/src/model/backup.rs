//! The configuration of backups and restores.

use plinth_types::{ConfigVersion, Key, KeyRange, Version};
use serde::{Deserialize, Serialize};

use super::standby::{Promoted, Standby, Tenure};

/// Begins the name of an import's restore. All other names are hexadecimal.
pub(crate) const IMPORT_PREFIX: &str = "import-";
/// The most entries of [`Backups::imported`].
const MAX_IMPORTED: usize = 256;

/// Where a backup is kept, and how gateways reach it. Contains no secret, only the paths of files on the gateways' machines.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[schema(as = BackupLocation)]
pub struct Location {
    /// The backup's URL: `s3://bucket/prefix`, `gs://bucket/prefix`, `az://container/prefix` or `file:///directory`.
    pub url: String,
    /// The server's URL. For S3 it defaults to `AWS_ENDPOINT_URL`, then to Amazon S3. For Azure it names the account.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub endpoint: Option<String>,
    /// The region of an S3 bucket. Defaults to `AWS_REGION`, then to `us-east-1`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub region: Option<String>,
    /// A file with the bucket's credentials. Defaults to the gateway's variables for that cloud.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub credentials_file: Option<String>,
    /// Use the role of the machine, container or pod instead of an access key.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub instance_credentials: bool,
    /// A file with at least 32 random bytes, with which the backup is encrypted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key_file: Option<String>,
}

impl Location {
    /// Returns true if both name the same objects, whatever their credentials.
    #[must_use]
    pub fn is_same_place(&self, other: &Location) -> bool {
        self.url.trim_end_matches('/') == other.url.trim_end_matches('/')
            && self.endpoint == other.endpoint
    }
}

/// A restorable point: a version, and a time at which it was already committed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[schema(as = BackupPoint)]
pub struct Point {
    /// The version of the restorable state.
    pub version: Version,
    /// A time at which the version was already committed, in Unix milliseconds by a gateway's clock.
    pub unix_ms: u64,
}

/// The settings of the continuous backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[schema(as = BackupSettings)]
pub struct Continuous {
    /// The configuration that chose this destination and key. A new number begins a new timeline.
    pub since: ConfigVersion,
    /// The backup's destination.
    pub location: Location,
    /// How far back the backup stays restorable, in milliseconds.
    pub retention_ms: u64,
    /// The interval between uploads while there are changes, in milliseconds. Absent for the default of 2 s.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub interval_ms: Option<u64>,
}

/// The part of a backup that a prefix restore reads, and where it writes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[schema(as = RestoreTarget)]
pub struct Target {
    /// The prefix in the backup.
    pub prefix: Key,
    /// The prefix that replaces `prefix` in the restored keys.
    pub into: Key,
    /// True if existing keys below `into` are deleted first.
    pub overwrite: bool,
    /// Restricts the restore to these keys, which keep their names.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub range: Option<KeyRange>,
}

/// A restore that is in progress.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Restore {
    /// The restore's random name.
    pub id: String,
    /// The backup to restore from.
    pub location: Location,
    /// The timeline to restore from.
    pub timeline: String,
    /// The snapshot to load.
    pub snapshot: u64,
    /// The last segment to apply.
    pub last_segment: u64,
    /// The state to restore.
    pub point: Point,
    /// The object with the newest configuration of the original cluster.
    pub config_object: String,
    /// A version that the original cluster has not reached. A new cluster begins above it.
    pub version_floor: Version,
    /// The target of a prefix restore. Absent if the whole cluster is restored.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub target: Option<Target>,
    /// Present if the cluster is a standby, whose restore ends only with a promotion.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub standby: Option<Box<Standby>>,
}

impl Restore {
    /// Returns the restore that fences all keys during an import of etcd. A client writes them, so no gateway runs it.
    /// `point` has the imported revision, and the time at which the import began.
    #[must_use]
    pub fn of_import(random: u64, point: Point) -> Restore {
        let (prefix, into) = (Key::default(), Key::default());
        Restore {
            id: format!("{IMPORT_PREFIX}{random:016x}"),
            // Never opened, but it is validated like that of any restore.
            location: Location { url: "file:///import".to_owned(), ..Location::default() },
            timeline: String::new(),
            snapshot: 0,
            last_segment: 0,
            point,
            config_object: String::new(),
            version_floor: point.version,
            target: Some(Target { prefix, into, overwrite: false, range: None }),
            standby: None,
        }
    }

    /// Makes the restore of an import fence only the keys with a prefix.
    #[must_use]
    pub fn limited_to(self, prefix: Key) -> Restore {
        let target = Target { prefix: prefix.clone(), into: prefix, overwrite: false, range: None };
        Restore { target: Some(target), ..self }
    }

    /// Returns the prefix, if this is the restore of an import that is [limited to one](Restore::limited_to).
    #[must_use]
    pub fn imported_prefix(&self) -> Option<&Key> {
        let prefix = &self.target.as_ref()?.into;
        (self.is_import() && !prefix.as_bytes().is_empty()).then_some(prefix)
    }

    /// Returns true if this restore is [that of an import](Restore::of_import).
    #[must_use]
    pub fn is_import(&self) -> bool {
        self.id.starts_with(IMPORT_PREFIX)
    }

    /// Returns the keys that are unavailable until the restore ends.
    #[must_use]
    pub fn range(&self) -> KeyRange {
        let range = |it: &Target| it.range.clone().unwrap_or_else(|| KeyRange::of_prefix(&it.into));
        self.target.as_ref().map_or_else(KeyRange::user_keys, range)
    }
}

/// The backup from which a cluster was created.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[schema(as = BackupOrigin)]
pub struct Origin {
    /// The backup's URL, or `import` for an import of etcd.
    pub url: String,
    /// The restored timeline.
    pub timeline: String,
    /// The restored state.
    pub point: Point,
    /// The version at which the restore was complete. The cluster has no history before it.
    pub completed: Version,
    /// Present if the cluster was a standby until then.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub promoted: Option<Promoted>,
}

/// Keys that were imported beside others. An earlier version may be a revision of the etcd that had them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ImportedRange {
    /// The keys.
    pub keys: KeyRange,
    /// The version at which the import was complete. The keys have no history before it.
    pub completed: Version,
}

/// A replaced primary that may still accept writes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[schema(as = UnfencedPrimary)]
pub struct Unfenced {
    /// The replaced tenure.
    pub tenure: Tenure,
    /// The backup in which that primary looks for its successor.
    pub backup: Continuous,
}

/// Everything that the configuration stores about backups.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(default)]
pub struct Backups {
    /// The continuous backup, if it is on.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub continuous: Option<Continuous>,
    /// The restore in progress.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub restore: Option<Restore>,
    /// Present if the cluster was created from a backup, or has imported an etcd.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub origin: Option<Origin>,
    /// True if a standby follows the continuous backup.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_standby: bool,
    /// The imports of prefixes, oldest first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub imported: Vec<ImportedRange>,
    /// A backup that had a standby when it was stopped or moved. That standby can still be promoted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub followed: Option<Continuous>,
    /// A replaced primary that is not known to have stepped down.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unfenced: Option<Unfenced>,
    /// True if the configuration was rebuilt, and may have been a standby's. Clients wait until a gateway has found that out.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_role_unknown: bool,
}

impl Backups {
    /// Returns true if there is nothing to store.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.continuous.is_none()
            && self.restore.is_none()
            && self.origin.is_none()
            && self.imported.is_empty()
            && self.followed.is_none()
            && self.unfenced.is_none()
            && !self.is_role_unknown
    }

    /// Returns the restore of the whole cluster, while it is in progress. A standby always has one.
    #[must_use]
    pub fn whole_restore(&self) -> Option<&Restore> {
        self.restore.as_ref().filter(|restore| restore.target.is_none())
    }

    /// Returns the standby's settings, if the cluster is one.
    #[must_use]
    pub fn standby(&self) -> Option<&Standby> {
        self.restore.as_ref()?.standby.as_deref()
    }

    /// Returns the cluster's last promotion.
    #[must_use]
    pub fn promoted(&self) -> Option<&Promoted> {
        self.origin.as_ref()?.promoted.as_ref()
    }

    /// Returns the restore of the import of a whole etcd, if that is running or was interrupted.
    #[must_use]
    pub fn import(&self) -> Option<&Restore> {
        self.restore
            .as_ref()
            .filter(|restore| restore.is_import() && restore.imported_prefix().is_none())
    }

    /// Returns the restore of the import of a prefix, if that is running or was interrupted.
    #[must_use]
    pub fn prefix_import(&self) -> Option<&Restore> {
        self.restore.as_ref().filter(|restore| restore.imported_prefix().is_some())
    }

    /// Returns the version at which any of these keys were last imported as a prefix, or 0.
    #[must_use]
    pub fn imported_at(&self, keys: &KeyRange) -> Version {
        let last = self.imported.iter().rfind(|import| import.keys.intersection(keys).is_some());
        last.map_or(Version::ZERO, |import| import.completed)
    }

    pub(crate) fn note_imported(&mut self, keys: KeyRange, completed: Version) {
        self.imported.retain(|earlier| !keys.covers(&earlier.keys));
        self.imported.push(ImportedRange { keys, completed });

        // No entry can be forgotten, so the second oldest stands for the oldest too. Its version has long left the history.
        if self.imported.len() > MAX_IMPORTED {
            self.imported.remove(0);
            self.imported[0].keys = KeyRange::user_keys();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn prefix(number: u64) -> KeyRange {
        KeyRange::of_prefix(&format!("{number}/").as_str().into())
    }

    #[test]
    fn an_import_cuts_off_only_its_own_history_and_is_never_forgotten() {
        let mut backups = Backups::default();
        backups.note_imported(prefix(1), Version(1));
        assert_eq!(backups.imported_at(&KeyRange::single(&"1/a".into())), Version(1));
        assert_eq!(backups.imported_at(&prefix(2)), Version::ZERO);

        for number in 2..1_000 {
            backups.note_imported(prefix(number), Version(number));
        }
        assert_eq!(backups.imported.len(), MAX_IMPORTED);
        assert!((1..1_000).all(|number| backups.imported_at(&prefix(number)) >= Version(number)));
        assert_eq!(backups.imported_at(&prefix(900)), Version(900));
    }
}
