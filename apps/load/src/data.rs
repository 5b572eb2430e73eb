//! The keys and values that loads use. Both are functions of a key's number, so they can be verified without a record.

/// A key's name. All names have the same length and sort by number.
pub(crate) fn key_name(number: u64) -> String {
    format!("bench/{number:010}")
}

/// The first key after all names.
pub(crate) const END: &str = "bench0";

/// An odd constant with well-spread bits: 2^64 divided by the golden ratio.
const GOLDEN: u64 = 0x9e37_79b9_7f4a_7c15;

/// Generates a different value for every key.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Values {
    pub(crate) size: usize,
    pub(crate) seed: u64,
}

impl Values {
    /// Random characters that need no escaping in JSON. LZ4 and Snappy find no repetition to compress in them.
    pub(crate) fn of(self, key: u64) -> String {
        const ALPHABET: &[u8; 64] =
            b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";
        let mut state = mix(mix(self.seed) ^ key);
        let mut value = Vec::with_capacity(self.size + 8);
        while value.len() < self.size {
            state = state.wrapping_add(GOLDEN);
            value.extend(mix(state).to_le_bytes().map(|byte| ALPHABET[usize::from(byte % 64)]));
        }
        value.truncate(self.size);
        String::from_utf8(value).unwrap_or_default()
    }
}

/// The output function of SplitMix64. Seeding a full generator for every value would cost more than the value.
fn mix(number: u64) -> u64 {
    let number = (number ^ (number >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let number = (number ^ (number >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    number ^ (number >> 31)
}

/// The element at `position` of a fixed pseudo-random permutation of `0..count`.
pub(crate) fn shuffled(position: u64, count: u64) -> u64 {
    let bits = u64::BITS - count.leading_zeros();
    let mask = u64::MAX >> count.leading_zeros();
    let mut number = position;
    // Each step permutes the numbers of that many bits. Repeating until the result is in range permutes the range.
    loop {
        for round in 1..=3 {
            number = number.wrapping_add(round).wrapping_mul(GOLDEN) & mask;
            number ^= number >> bits.div_ceil(2);
        }
        if number < count {
            return number;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn values_share_no_substrings_and_depend_on_the_seed() {
        let values = Values { size: 100, seed: 1 };
        let all: String = (0..200).map(|key| values.of(key)).collect();
        let distinct: BTreeSet<_> = all.as_bytes().windows(7).collect();
        assert_eq!(distinct.len(), 200 * 100 - 6);
        assert_ne!(values.of(0), Values { seed: 2, ..values }.of(0));
    }

    #[test]
    fn shuffling_permutes_and_scatters() {
        for count in [1, 2, 3, 255, 256, 257, 1_000] {
            let keys: BTreeSet<_> = (0..count).map(|position| shuffled(position, count)).collect();
            assert!(keys.into_iter().eq(0..count), "{count}");
        }
        let regions = (0..1_000).map(|position| shuffled(position, 20_000_000) / 1_000_000);
        assert_eq!(regions.collect::<BTreeSet<_>>().len(), 20);
    }
}
