//! The configuration of backups and restores.

use plinth_types::{ConfigVersion, Epoch, KeyRange, Version};
use serde::{Deserialize, Serialize};

use super::fence::{Fence, Import};
use super::following::Following;
use super::restore::{Location, Point, Restore};
use super::standby::{Promoted, Standby, Tenure};

/// The most entries of [`Backups::imported`].
const MAX_IMPORTED: usize = 256;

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

/// An operator's order that no key, lease or user may change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ReadOnly {
    /// The time of the order, in Unix milliseconds.
    pub since_ms: u64,
    /// The last epoch that began while the cluster was writable. Clients that have not heard of the order can commit in it.
    pub last_epoch: Epoch,
}

/// Everything that the configuration stores about backups.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(default)]
pub struct Backups {
    /// The continuous backup, if it is on.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub continuous: Option<Continuous>,
    /// The restore in progress.
    // The stored form and the API call every fence a restore.
    #[serde(rename = "restore", skip_serializing_if = "Option::is_none")]
    pub fence: Option<Fence>,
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
    /// The etcd that the cluster follows, or has taken over from.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub etcd: Option<Box<Following>>,
    /// Present while the cluster refuses writes. It then has no fence, whose owner would write.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub read_only: Option<ReadOnly>,
}

impl Backups {
    /// Returns true if there is nothing to store.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.continuous.is_none()
            && self.fence.is_none()
            && self.origin.is_none()
            && self.imported.is_empty()
            && self.followed.is_none()
            && self.unfenced.is_none()
            && !self.is_role_unknown
            && self.etcd.is_none()
            && self.read_only.is_none()
    }

    /// Returns the restore in progress. A standby has none.
    #[must_use]
    pub const fn restore(&self) -> Option<&Restore> {
        match &self.fence {
            Some(Fence::Restore(restore)) => Some(restore),
            _ => None,
        }
    }

    /// Returns the standby's settings, if the cluster is one.
    #[must_use]
    pub fn standby(&self) -> Option<&Standby> {
        self.fence.as_ref()?.standby()
    }

    /// Returns the cluster's last promotion.
    #[must_use]
    pub fn promoted(&self) -> Option<&Promoted> {
        self.origin.as_ref()?.promoted.as_ref()
    }

    /// Returns the import that is running or was interrupted.
    #[must_use]
    pub const fn unfinished_import(&self) -> Option<&Import> {
        match &self.fence {
            Some(Fence::Import(import)) => Some(import),
            _ => None,
        }
    }

    /// Returns the unfinished import, if it is that of a whole etcd.
    #[must_use]
    pub fn whole_import(&self) -> Option<&Import> {
        self.unfinished_import().filter(|import| import.prefix.is_none())
    }

    /// Returns the etcd that the cluster follows, until the switch.
    #[must_use]
    pub fn following(&self) -> Option<&Following> {
        let import = self.whole_import()?;
        self.etcd.as_deref().filter(|following| following.fence == import.id())
    }

    /// Returns the unfinished import, if it is that of a prefix.
    #[must_use]
    pub fn prefix_import(&self) -> Option<&Import> {
        self.unfinished_import().filter(|import| import.prefix.is_some())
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
