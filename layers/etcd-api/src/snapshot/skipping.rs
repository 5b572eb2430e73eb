//! Reads a range past the keys that no replica can read.
//!
//! A page that reaches such a key fails as a whole, and names the key. The rows before the key are
//! then read again, and the rest of the range begins after it.

use plinth_data::RowPage;
use plinth_types::{Key, KeyRange};

use crate::error::Error;

/// A page that may be followed by a damaged key.
pub(super) struct IntactRows {
    pub(super) page: RowPage,
    /// The key between the page's rows and its rest, if one was left out.
    pub(super) skipped: Option<Key>,
}

/// Returns the first rows of a range. Without `may_skip`, a damaged key is an error.
pub(super) async fn read_page<F>(
    range: &KeyRange,
    may_skip: bool,
    read: impl Fn(KeyRange) -> F,
) -> Result<IntactRows, Error>
where
    F: Future<Output = Result<RowPage, Error>>,
{
    let mut part = range.clone();
    let mut lost = None;
    let mut page = loop {
        if part.is_empty() {
            break RowPage::default();
        }
        let error = match read(part.clone()).await {
            Ok(page) => break page,
            Err(error) => error,
        };
        match error.cause().and_then(|cause| cause.0.damaged_key()) {
            Some(key) if may_skip && part.contains(key.as_bytes()) => {
                part.to = Some(key.clone());
                lost = Some(key);
            }
            _ => return Err(error),
        }
    };
    let Some(key) = lost else { return Ok(IntactRows { page, skipped: None }) };

    // If the page ends early, a later one meets the key again.
    let (from, skipped) = match page.rest.take() {
        Some(rest) if !rest.is_empty() => (rest.from, None),
        _ => (key.successor(), Some(key)),
    };
    let rest = KeyRange { from, to: range.to.clone() };
    page.rest = (!rest.is_empty()).then_some(rest);
    Ok(IntactRows { page, skipped })
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use plinth_api::{ErrorCode, Problem};
    use plinth_service::Failure;
    use plinth_types::{KeyRow, Row};

    use super::*;

    /// Reads one row of the keys `a` to `f`, but fails if `a`, `d` or `f` is anywhere in the range.
    fn read(range: &KeyRange) -> Result<RowPage, Failure> {
        let in_range = |key: &Key| range.contains(key.as_bytes());
        if let Some(key) = ["a", "d", "f"].map(Key::from).into_iter().find(in_range) {
            return Err(Problem::new(ErrorCode::Damaged, "").with_corruption(Some(&key)).into());
        }
        let Some(key) = ["b", "c", "e"].map(Key::from).into_iter().find(in_range) else {
            return Ok(RowPage::default());
        };
        let rest = range.after(&key, false);
        Ok(RowPage { rows: vec![KeyRow { key, row: Row::new("v".into(), None) }], rest })
    }

    #[tokio::test]
    async fn each_key_is_read_or_named_once() {
        let whole = KeyRange::new("a".into(), "z".into());
        let read = |range: KeyRange| ready(read(&range).map_err(Error::from));
        assert!(read_page(&whole, false, read).await.is_err());

        let (mut found, mut named, mut rest) = (Vec::new(), Vec::new(), Some(whole));
        while let Some(range) = rest {
            let IntactRows { page, skipped } = read_page(&range, true, read).await.unwrap();
            found.extend(page.rows.into_iter().map(|row| row.key));
            named.extend(skipped);
            rest = page.rest;
        }
        assert_eq!(found, ["b", "c", "e"].map(Key::from));
        assert_eq!(named, ["a", "d", "f"].map(Key::from));
    }
}
