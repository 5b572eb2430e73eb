//! Chooses the size of the pages in which etcd's keys are read. No I/O.
//!
//! etcd limits a page only by its number of keys, which is therefore chosen from the previous page.

use plinth_etcd::RangeResponse;
use prost::Message as _;

/// The number of keys to request while nothing is known of their sizes.
pub const FIRST_PAGE_KEYS: usize = 16;
const PAGE_BYTES: usize = 4 << 20;
const PAGE_KEYS: usize = 5_000;

/// Returns the number of keys to request after this page. It grows gradually, since a few small
/// values say little about the next ones.
#[must_use]
pub fn next_page_keys(previous: &RangeResponse) -> usize {
    let keys = previous.kvs.len();
    let fitting = PAGE_BYTES * keys / previous.encoded_len().max(1);
    fitting.min(4 * keys).clamp(1, PAGE_KEYS)
}

#[cfg(test)]
mod tests {
    use plinth_etcd::KeyValue;

    use super::*;

    #[test]
    fn pages_grow_gradually_and_shrink_at_once() {
        let after = |keys: usize, bytes: usize| {
            let pair = KeyValue { value: vec![0; bytes].into(), ..KeyValue::default() };
            next_page_keys(&RangeResponse { kvs: vec![pair; keys], ..RangeResponse::default() })
        };
        assert_eq!((after(16, 10), after(4_000, 10)), (64, PAGE_KEYS));
        assert_eq!((after(16, 1_000_000), after(1, 5_000_000), after(0, 0)), (4, 1, 1));
    }
}
