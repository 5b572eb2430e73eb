//! A range that is read chunk by chunk, while the transaction may go on writing. Pure.

use plinth_api::storage::KeyValue;
use plinth_types::{KeyRange, KeyRow};

use crate::error::ClientError;
use crate::reads::options::{Isolation, RowOptions, RowPage};
use crate::transaction::overlay::{Overlay, PIECES};

/// What was read of a range.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RangeResult {
    /// In the order asked for.
    pub items: Vec<KeyValue>,
    /// Whether a limit was reached, so that there may be more.
    pub more: bool,
}

/// The rows that a transaction has read of a range so far.
pub(crate) struct RangeProgress {
    /// The limits count down as rows arrive.
    options: RowOptions,
    pub(crate) page: RowPage,
    /// True once a limit has been reached.
    pub(crate) is_full: bool,
    /// The keys that the result depends on, apart from the transaction's own writes.
    dependent: Vec<KeyRange>,
}

impl RangeProgress {
    pub(crate) fn new(range: &KeyRange, options: RowOptions) -> RangeProgress {
        let page =
            RowPage { rows: Vec::new(), rest: Some(range.clone()).filter(|it| !it.is_empty()) };
        RangeProgress { options, page, is_full: false, dependent: Vec::new() }
    }

    /// Returns the next chunk to read, if any.
    pub(crate) fn next(&self, own: &Overlay) -> Option<(KeyRange, RowOptions)> {
        let range = self.page.rest.clone().filter(|_| !self.is_full)?;
        // An atomic operation needs the stored value, however long that is.
        let needs_values = self.options.value_limit < u32::MAX && own.has_atomics(&range);
        let value_limit = if needs_values { u32::MAX } else { self.options.value_limit };
        Some((range, RowOptions { value_limit, ..self.options }))
    }

    /// Adds the first chunk of `range` under the transaction's writes as they are now. The same writes determine what it
    /// depends on: a later write hides nothing that was read before it.
    pub(crate) fn add(
        &mut self,
        own: &Overlay,
        range: KeyRange,
        chunk: RowPage,
    ) -> Result<(), ClientError> {
        let reverse = self.options.reverse;
        let part = before(&range, chunk.rest.as_ref(), reverse);
        if chunk.rows.iter().any(|it| it.row.is_value_omitted()) && own.has_atomics(&part) {
            // The operation was added while the chunk was being read. The next attempt reads the values.
            return Ok(());
        }
        self.page.rest = chunk.rest;
        for KeyRow { key, row } in own.merge(&part, chunk.rows, reverse)? {
            let row = KeyRow { key, row: row.limited(self.options.value_limit) };
            self.options.limit = self.options.limit.saturating_sub(1);
            self.options.limit_bytes = self.options.limit_bytes.saturating_sub(row.size());
            self.is_full = self.options.limit == 0 || self.options.limit_bytes == 0;
            if self.is_full {
                self.page.rest = range.after(&row.key, reverse);
            }
            self.page.rows.push(row);
            if self.is_full {
                break;
            }
        }
        if self.options.isolation == Isolation::Serializable {
            self.dependent.extend(own.dependent(&before(&range, self.page.rest.as_ref(), reverse)));
        }
        Ok(())
    }

    /// Returns the ranges that the read conflicts with.
    pub(crate) fn take_conflicts(&mut self) -> Vec<KeyRange> {
        joined(std::mem::take(&mut self.dependent))
    }
}

/// Returns the part of a range that a read has covered if `rest` remains.
fn before(range: &KeyRange, rest: Option<&KeyRange>, reverse: bool) -> KeyRange {
    match rest {
        Some(KeyRange { to: Some(to), .. }) if reverse => {
            KeyRange { from: to.clone(), to: range.to.clone() }
        }
        Some(rest) if !reverse => KeyRange::new(range.from.clone(), rest.from.clone()),
        // In reverse, a rest without an end is the whole range.
        Some(_) => KeyRange::new(range.from.clone(), range.from.clone()),
        None => range.clone(),
    }
}

/// The same ranges in few pieces: those that touch are one, and too many are all that they span.
fn joined(mut ranges: Vec<KeyRange>) -> Vec<KeyRange> {
    ranges.sort();
    ranges.dedup_by(|next, last| {
        let touch = last.to.as_ref() == Some(&next.from);
        if touch {
            last.to = next.to.take();
        }
        touch
    });
    match (ranges.first(), ranges.last()) {
        (Some(first), Some(last)) if ranges.len() > PIECES => {
            vec![KeyRange { from: first.from.clone(), to: last.to.clone() }]
        }
        _ => ranges,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_that_touch_are_one_and_too_many_are_what_they_span() {
        let range = |from: &str, to: &str| KeyRange::new(from.into(), to.into());
        let open = KeyRange { from: "e".into(), to: None };
        let parts = vec![open, range("d", "e"), range("b", "c"), range("a", "b")];
        let expected = vec![range("a", "c"), KeyRange { from: "d".into(), to: None }];
        assert_eq!(
            joined(parts),
            expected,
            "from the last to the first, as they are read in reverse"
        );
        let many =
            (0..=PIECES).map(|number| range(&format!("{number:03}a"), &format!("{number:03}b")));
        assert_eq!(joined(many.collect()), [range("000a", &format!("{PIECES:03}b"))]);
    }
}
