//! The versions of users' keys: when each was last changed.
//!
//! Storages derive them from the commits that they apply, so they cost a writer nothing. A client reads a key's version
//! under the name of its *version row*. Below format level 9 that is a stored row; from then on the version is in the
//! header of the key's own row.

use crate::{Key, KeyRange, Value, Version};

/// What a user's key is put after, to make the row that has the version of its last change.
const VERSION_ROWS: &[u8] = b"\xff/versions/of/";
/// The row that begins them: every storage keeps the versions of keys from its version on.
pub const VERSIONS_SINCE: &[u8] = b"\xff/versions/since";

impl Key {
    /// The row that has the version of this user's key's last change.
    #[must_use]
    pub fn version_row(&self) -> Key {
        Key::from([VERSION_ROWS, self.as_bytes()].concat())
    }

    /// The user's key that this row has the version of; none where it is no such row.
    #[must_use]
    pub fn of_version_row(&self) -> Option<Key> {
        self.0.starts_with(VERSION_ROWS).then(|| Key(self.0.slice(VERSION_ROWS.len()..)))
    }
}

impl KeyRange {
    /// What a range of users' keys becomes where each key has a row of its own, such as [`Key::version_row`]. None
    /// where it has no user's key.
    #[must_use]
    pub fn rows(&self, row: impl Fn(&Key) -> Key) -> Option<KeyRange> {
        let KeyRange { from, to } = self.intersection(&KeyRange::user_keys())?;
        Some(KeyRange::new(row(&from), row(&to?)))
    }

    /// Returns the range of all version rows.
    #[must_use]
    pub fn version_rows() -> KeyRange {
        KeyRange::of_prefix(&Key::from_static(VERSION_ROWS))
    }
}

impl Version {
    /// As it stands in a row.
    #[must_use]
    pub fn to_value(self) -> Value {
        Value::from(&self.0.to_be_bytes()[..])
    }

    /// The version that a row has; none where it is no version.
    #[must_use]
    pub fn from_value(value: &Value) -> Option<Version> {
        value.as_bytes().try_into().ok().map(u64::from_be_bytes).map(Version)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_of_keys_has_a_range_of_rows() {
        let range = KeyRange::new("b".into(), "d".into());
        let rows = range.rows(Key::version_row).expect("users' keys");
        assert!(rows.contains(Key::from("c").version_row().as_bytes()));
        assert!(!rows.contains(Key::from("d").version_row().as_bytes()));
        let all = KeyRange::all().rows(Key::version_row).expect("users' keys");
        assert!(all.covers(&rows) && !all.contains(VERSIONS_SINCE));
        assert!(KeyRange::version_rows().covers(&all));
        assert_eq!(KeyRange::system_shard().rows(Key::version_row), None);
    }

    #[test]
    fn a_version_is_read_back() {
        assert_eq!(Version::from_value(&Version(7).to_value()), Some(Version(7)));
        assert_eq!(Version::from_value(&"7".into()), None);
    }
}
