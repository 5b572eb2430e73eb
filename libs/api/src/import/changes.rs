//! A bounded summary of an etcd's history, by which its quiet watches continue in the cluster.
//!
//! A client resumes a watch after its last event, say at revision 7, while the cluster has only etcd's keys at revision 90. The
//! watch has missed nothing if revisions 8 to 90 have not touched its keys. The summary may name keys that have not changed, but
//! never omits one. It lists writes apart from deletions, because a key's row can prove that it was not written, whereas a
//! deleted key leaves nothing.

use plinth_types::{Key, RangeVersions, Version};
use serde::{Deserialize, Serialize};

/// The keys that etcd has changed in the revisions before the one that the cluster takes over.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct EtcdChanges {
    /// The prefix of the keys that the cluster has. It is empty for all keys.
    pub prefix: Key,
    /// `writes` and `deletions` have every change after this revision, up to `through`.
    pub since: Version,
    /// The revision whose keys the cluster has.
    pub through: Version,
    /// Ranges that contain all written keys.
    #[serde(with = "listed")]
    #[schema(value_type = Vec<ChangedRange>)]
    pub writes: RangeVersions,
    /// Ranges that contain all deleted keys.
    #[serde(with = "listed")]
    #[schema(value_type = Vec<ChangedRange>)]
    pub deletions: RangeVersions,
}

impl EtcdChanges {
    /// Returns the summary of the keys with a prefix at one revision, about whose past nothing is known.
    #[must_use]
    pub fn at(prefix: Key, revision: Version) -> EtcdChanges {
        EtcdChanges {
            prefix,
            since: revision,
            through: revision,
            writes: RangeVersions::default(),
            deletions: RangeVersions::default(),
        }
    }

    /// Adds one event of etcd, and raises `through` to its revision.
    pub fn add(&mut self, key: &Key, revision: Version, is_deletion: bool) {
        self.through = self.through.max(revision);
        if !key.as_bytes().starts_with(self.prefix.as_bytes()) {
            return;
        }

        let ranges = if is_deletion { &mut self.deletions } else { &mut self.writes };
        ranges.add(key, None, revision);
    }
}

/// Keys of which at least one has changed.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ChangedRange {
    /// The first key.
    pub from: Key,
    /// The first key after the range.
    pub to: Key,
    /// The revision of the last change.
    pub revision: Version,
}

/// Encodes ranges as a list. Decoding adds them one by one, so any list gives a valid map of bounded size.
mod listed {
    use plinth_types::{KeyRange, RangeVersions};
    use serde::{Deserialize as _, Deserializer, Serialize as _, Serializer};

    use super::ChangedRange;

    pub(super) fn serialize<S: Serializer>(
        ranges: &RangeVersions,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        let mut list = Vec::new();
        for (from, to, revision) in ranges.overlapping(&KeyRange::all()) {
            list.push(ChangedRange { from: from.clone(), to: to.clone(), revision });
        }
        list.serialize(serializer)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<RangeVersions, D::Error> {
        let mut ranges = RangeVersions::default();
        for ChangedRange { from, to, revision } in Vec::<ChangedRange>::deserialize(deserializer)? {
            if from < to {
                ranges.add(&from, Some(&to), revision);
            }
        }
        Ok(ranges)
    }
}

#[cfg(test)]
mod tests {
    use plinth_types::KeyRange;

    use super::*;

    #[test]
    fn a_summary_keeps_every_change_of_its_prefix_through_json() {
        let key = |number: u64| Key::from(format!("a/{number}/{}", "x".repeat(130)).as_str());
        let mut changes = EtcdChanges::at("a/".into(), Version(1));
        for number in 2..3_000 {
            changes.add(&key(number), Version(number), number % 2 == 0);
        }
        changes.add(&"b".into(), Version(3_000), true);

        let json = serde_json::to_string(&changes).unwrap();
        let changes: EtcdChanges = serde_json::from_str(&json).unwrap();
        assert_eq!((changes.since, changes.through), (Version(1), Version(3_000)));
        assert!(!changes.deletions.is_after(&KeyRange::single(&"b".into()), Version::ZERO));
        for number in 2..3_000 {
            let ranges = if number % 2 == 0 { &changes.deletions } else { &changes.writes };
            assert!(ranges.is_after(&KeyRange::single(&key(number)), Version(number - 1)));
        }
    }
}
