//! Requests for one page of a range.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use plinth_api::gateway::within_prefix;
use plinth_data::errors::invalid;
use plinth_service::Failure;
use plinth_types::{KEY_LIMIT, Key, KeyRange, LARGE_VALUE_LIMIT, SYSTEM_KEYSPACE, Version};
use serde::{Deserialize, Serialize};

/// Rows of a range read without a limit.
pub(super) const DEFAULT_ROWS: u32 = 1_000;
/// The highest limit of a range read.
pub(crate) const MAX_ROWS: u32 = 10_000;
/// The approximate limit on the bytes of keys and values in one response.
pub(crate) const ANSWER_BYTES: usize = 8 << 20;

/// The position after a page. Callers can forge one, so its range is authorized like any other.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Cursor {
    pub(crate) version: Version,
    pub(crate) rest: KeyRange,
    pub(crate) reverse: bool,
}

impl Cursor {
    pub(crate) fn to_text(&self) -> String {
        URL_SAFE_NO_PAD.encode(serde_json::to_vec(self).unwrap_or_default())
    }

    fn from_text(text: &str) -> Result<Cursor, Failure> {
        let wrong = || invalid("cursor", "the cursor is none that a page was answered with");
        let bytes = URL_SAFE_NO_PAD.decode(text).map_err(|_| wrong())?;
        serde_json::from_slice(&bytes).map_err(|_| wrong())
    }
}

/// A validated request for a page.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Listing {
    pub(crate) range: KeyRange,
    pub(crate) reverse: bool,
    pub(crate) rows: usize,
    /// The read version of the first page, if this is a later one.
    pub(crate) version: Option<Version>,
}

impl Listing {
    /// A cursor may be accompanied by the range and direction of its first page, but not by others.
    pub(crate) fn new(
        range: Option<KeyRange>,
        limit: Option<u32>,
        reverse: bool,
        cursor: Option<&str>,
    ) -> Result<Listing, Failure> {
        let limit = limit.unwrap_or(DEFAULT_ROWS);
        if !(1..=MAX_ROWS).contains(&limit) {
            return Err(invalid("limit", format!("limit must be 1 to {MAX_ROWS}, not {limit}")));
        }
        let rows = usize::try_from(limit).unwrap_or(usize::MAX);
        let Some(cursor) = cursor.map(Cursor::from_text).transpose()? else {
            let range = range.unwrap_or_else(KeyRange::user_keys);
            return Ok(Listing { range, reverse, rows, version: None });
        };
        if range.is_some_and(|range| !range.covers(&cursor.rest)) || (reverse && !cursor.reverse) {
            return Err(invalid("cursor", "the cursor belongs to another range or direction"));
        }
        Ok(Listing {
            range: cursor.rest,
            reverse: cursor.reverse,
            rows,
            version: Some(cursor.version),
        })
    }

    /// Returns the part of the range that follows a key in the listing's direction.
    pub(crate) fn after(&self, last: &Key) -> KeyRange {
        match self.reverse {
            true => KeyRange::new(self.range.from.clone(), last.clone()),
            false => KeyRange { from: last.successor(), to: self.range.to.clone() },
        }
    }
}

/// Returns the largest size of `rows` rows in a response. A range ends with the row that reaches [`ANSWER_BYTES`].
pub(crate) fn max_bytes(rows: usize) -> usize {
    let row = KEY_LIMIT + LARGE_VALUE_LIMIT;
    rows.saturating_mul(row).min(ANSWER_BYTES + row)
}

/// Returns the range between two bounds, which default to the ends of the prefix or of the user key space. Bounds in the
/// wrong order stay so, and are refused later.
pub(crate) fn bounded(prefix: Option<Key>, from: Option<Key>, to: Option<Key>) -> KeyRange {
    let is_inverted = matches!((&from, &to), (Some(from), Some(to)) if to < from);
    if let Some(prefix) = prefix
        && !is_inverted
    {
        return within_prefix(&prefix, from, to);
    }
    KeyRange {
        from: from.unwrap_or_default(),
        to: Some(to.unwrap_or(Key::from_static(SYSTEM_KEYSPACE))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cursor_continues_only_its_own_listing() {
        let prefix = |text: &str| KeyRange::of_prefix(&text.into());
        let text = Cursor { version: Version(7), rest: prefix("ab"), reverse: false }.to_text();
        let expected =
            Listing { range: prefix("ab"), reverse: false, rows: 9, version: Some(Version(7)) };
        for range in [None, Some(prefix("a"))] {
            assert_eq!(Listing::new(range, Some(9), false, Some(&text)).unwrap(), expected);
        }
        assert!(Listing::new(Some(prefix("b")), None, false, Some(&text)).is_err());
        assert!(Listing::new(None, None, true, Some(&text)).is_err());
        for wrong in ["", "x", "e30"] {
            assert!(Listing::new(None, None, false, Some(wrong)).is_err(), "{wrong}");
        }
    }

    #[test]
    fn pages_have_a_row_at_least_and_ten_thousand_at_most() {
        for (limit, is_valid) in [(0, false), (1, true), (MAX_ROWS, true), (MAX_ROWS + 1, false)] {
            assert_eq!(Listing::new(None, Some(limit), false, None).is_ok(), is_valid, "{limit}");
        }
    }
}
