//! Chooses the ranges that a feed requests from storages.
//!
//! Each request carries its ranges, and a feed sends one for each commit. So it requests only a few
//! per shard, which cover the watched ones and some keys between them. The gateway discards the changes of those keys.

use plinth_system_config::ShardMap;
use plinth_types::{KeyRange, RangeSet};

/// The gaps within shards that stay open.
const GAPS: usize = 31;
/// The same for past changes and large deletions, whose responses are much larger than any request, and the bytes of keys
/// that they may take.
const FINE_GAPS: usize = 1_023;
const FINE_BYTES: usize = 128 << 10;

/// Returns a superset of `watched` that touches no further shard, because a lost shard would stall the feed.
///
/// The widest gaps stay open. A gap counts as wide if its bounds share a short prefix: more keys are likely to lie
/// between `jobs/9` and `users/1` than between `jobs/1` and `jobs/2`.
pub(super) fn cover(watched: RangeSet, shards: Option<&ShardMap>) -> RangeSet {
    close_gaps(watched, shards, GAPS)
}

/// As [`cover`], with more ranges and so fewer unwatched keys.
pub(super) fn fine_cover(watched: RangeSet, shards: Option<&ShardMap>) -> RangeSet {
    let bytes = |range: KeyRange| range.from.0.len() + range.to.map_or(0, |to| to.0.len());
    let largest = watched.clone().into_iter().map(bytes).fold(1, usize::max);
    close_gaps(watched, shards, (FINE_BYTES / largest).clamp(GAPS, FINE_GAPS))
}

fn close_gaps(watched: RangeSet, shards: Option<&ShardMap>, open: usize) -> RangeSet {
    let Some(shards) = shards.filter(|_| watched.len() > open + 1) else { return watched };
    let ranges: Vec<KeyRange> = watched.into_iter().collect();
    let mut gaps = Vec::new();
    for (before, after) in ranges.iter().zip(ranges.iter().skip(1)) {
        let Some(end) = &before.to else { continue };
        let gap = KeyRange::new(end.clone(), after.from.clone());
        let is_in_next_shard = |(_, tag)| shards.tag_of(after.from.as_bytes()) == Some(tag);
        if shards.within(&gap).all(is_in_next_shard) {
            let shared = end.as_bytes().iter().zip(after.from.as_bytes());
            let prefix = shared.take_while(|(a, b)| a == b).count();
            gaps.push((prefix, gap));
        }
    }
    gaps.sort_by_key(|(prefix, _)| *prefix);
    ranges.iter().chain(gaps.iter().skip(open).map(|(_, gap)| gap)).collect()
}

#[cfg(test)]
mod tests {
    use plinth_types::Tag;

    use super::*;

    fn singles(prefix: &str) -> impl Iterator<Item = KeyRange> {
        (0..500).map(move |number| KeyRange::single(&format!("{prefix}/{number}").as_str().into()))
    }

    #[test]
    fn many_watched_keys_become_few_ranges_that_skip_other_prefixes() {
        let watched: Vec<_> = singles("jobs").chain(singles("users")).collect();
        let cover = cover(watched.iter().collect(), Some(&ShardMap::initial()));
        assert_eq!(cover.len(), GAPS + 1);
        assert!(watched.iter().all(|range| cover.covers(range)));
        assert!(!cover.contains(&"logs/1".into()));
    }

    #[test]
    fn a_shard_without_watchers_is_never_covered() {
        // The unwatched shard lies in the narrowest gap.
        let starts = [("", 1), ("jobs/499/a", 2), ("jobs/499/b", 3)];
        let shards = ShardMap::of_users(starts.map(|(key, tag)| (key.into(), Tag(tag))).into());
        let mut watched: Vec<_> = singles("jobs").collect();
        watched.push(KeyRange::new("jobs/499/".into(), "jobs/499/a".into()));
        watched.push(KeyRange::single(&"jobs/499/b".into()));
        let cover = cover(watched.iter().collect(), Some(&shards));
        let unwatched = KeyRange::new("jobs/499/a".into(), "jobs/499/b".into());
        assert_eq!((cover.within(&unwatched).count(), cover.len()), (0, GAPS + 2));
    }
}
