//! Ranges that a request gives by a prefix, by bounds, or by both.

use plinth_types::{Key, KeyRange};
use serde::{Deserialize, Serialize};
use utoipa::openapi::RefOr;
use utoipa::openapi::schema::Schema;
use utoipa::{PartialSchema, ToSchema};

/// Returns the keys with a prefix that are also within the given bounds. There may be none.
#[must_use]
pub fn within_prefix(prefix: &Key, from: Option<Key>, to: Option<Key>) -> KeyRange {
    let bounds = KeyRange { from: from.unwrap_or_default(), to };
    let both = KeyRange::of_prefix(prefix).intersection(&bounds);
    both.unwrap_or_else(|| KeyRange::new(prefix.clone(), prefix.clone()))
}

/// Deletes a range of keys. A prefix is turned into bounds when the request is parsed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "DeletedRange")]
pub struct RangeClearing {
    /// The start of the range, inclusive.
    pub from: Key,
    /// The end of the range, exclusive.
    pub to: Key,
}

/// Deletes a range of keys. Give a prefix, or both bounds.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct DeletedRange {
    /// The prefix of the keys, which must not be empty. `from` and `to` may narrow it.
    #[serde(default)]
    prefix: Option<Key>,
    /// The start of the range, inclusive.
    #[serde(default)]
    from: Option<Key>,
    /// The end of the range, exclusive.
    #[serde(default)]
    to: Option<Key>,
}

impl TryFrom<DeletedRange> for RangeClearing {
    type Error = &'static str;

    fn try_from(given: DeletedRange) -> Result<RangeClearing, &'static str> {
        match (given.prefix, given.from, given.to) {
            (None, Some(from), Some(to)) => Ok(RangeClearing { from, to }),
            (None, ..) => Err("give a `prefix`, or both `from` and `to`"),
            // An unset variable in a script must not delete everything.
            (Some(prefix), ..) if prefix.0.is_empty() => Err("the prefix is empty"),
            (Some(_), Some(from), Some(to)) if to < from => Err("the range ends before it begins"),
            (Some(prefix), from, to) => {
                let KeyRange { from, to } = within_prefix(&prefix, from, to);
                Ok(RangeClearing { from, to: to.ok_or("system keys cannot be deleted")? })
            }
        }
    }
}

impl PartialSchema for RangeClearing {
    fn schema() -> RefOr<Schema> {
        DeletedRange::schema()
    }
}

impl ToSchema for RangeClearing {
    fn schemas(schemas: &mut Vec<(String, RefOr<Schema>)>) {
        DeletedRange::schemas(schemas);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_deletion_stays_within_its_prefix() {
        let parsed = |json: &str| serde_json::from_str::<RangeClearing>(json).ok();
        for (json, from, to) in [
            (r#"{"prefix": "a/"}"#, "a/", "a0"),
            (r#"{"prefix": "a/", "from": "a/5"}"#, "a/5", "a0"),
            (r#"{"prefix": "a/", "from": "", "to": "z"}"#, "a/", "a0"),
            (r#"{"prefix": "a/", "from": "b"}"#, "a/", "a/"),
        ] {
            assert_eq!(parsed(json), Some(RangeClearing { from: from.into(), to: to.into() }));
        }
        for json in ["{}", r#"{"prefix": ""}"#, r#"{"from": "a"}"#, r#"{"prefix": "a", "x": 1}"#] {
            assert_eq!(parsed(json), None, "{json}");
        }
    }
}
