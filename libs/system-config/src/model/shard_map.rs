//! The shard map: which tag each key belongs to.

use plinth_types::{Key, KeyRange, SYSTEM_KEYSPACE, SYSTEM_SHARD, SYSTEM_SHARD_END, Tag};

use crate::{ShardMap, ShardSummary};

/// What is wrong with a shard map.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ShardProblem {
    /// There is no shard.
    #[error("there is no shard")]
    Empty,
    /// Keys before the first shard belong to nobody.
    #[error("the first shard starts at {0:?} and not at the empty key")]
    FirstKey(Key),
    /// A start key is not above the one before it.
    #[error("the shard that starts at {next:?} follows the one that starts at {previous:?}")]
    Order {
        /// The start key before.
        previous: Key,
        /// The start key that should be above it.
        next: Key,
    },
    /// A key of the system shard has the tag of user data.
    #[error("keys of the system shard from {from:?} on have tag {tag} and not tag {}", Tag::SYSTEM)]
    SystemKeysElsewhere {
        /// The first such key.
        from: Key,
        /// The tag they have.
        tag: Tag,
    },
    /// A user's key has the system's tag.
    #[error("keys outside the system shard from {from:?} on have the system's tag")]
    UserKeysInSystem {
        /// The first such key.
        from: Key,
    },
}

impl ShardMap {
    /// The map of a new cluster: the configuration apart, everything else in one shard's tag.
    #[must_use]
    pub fn initial() -> ShardMap {
        ShardMap::of_users(vec![(Key::default(), Tag(1))])
    }

    /// Creates the map in which users' shards begin at these keys, the first of which is empty.
    ///
    /// A key's lease row belongs to the key's shard, because storages drop it whenever they write the key. All other
    /// system keys outside the configuration belong to the last shard. That is the service shard if it begins at `\xff`.
    #[must_use]
    pub fn of_users(mut starts: Vec<(Key, Tag)>) -> ShardMap {
        let last = starts.last().map_or(Tag(1), |(_, tag)| *tag);
        if starts.len() > 1 {
            let leases: Vec<_> = starts.iter().map(|(key, tag)| (key.lease_row(), *tag)).collect();
            starts.extend(leases);
        }
        starts.push((Key::from_static(SYSTEM_SHARD), Tag::SYSTEM));
        starts.push((Key::from_static(SYSTEM_SHARD_END), last));
        ShardMap(starts)
    }

    /// Returns the shards of users' keys in order. The last one ends at `\xff`.
    pub fn user_shards(&self) -> impl Iterator<Item = (KeyRange, Tag)> {
        let users = KeyRange::user_keys();
        self.shards().map_while(move |(range, tag)| Some((range.intersection(&users)?, tag)))
    }

    /// Returns the tag of the service shard, which has the leases, the idempotency records and the state of backups, and
    /// no user's key. Without one, the last shard of users' keys has these too.
    #[must_use]
    pub fn service_shard(&self) -> Option<Tag> {
        let index = self.0.binary_search_by(|(start, _)| start.as_bytes().cmp(SYSTEM_KEYSPACE));
        Some(self.0[index.ok()?].1)
    }

    /// Returns every shard except the configuration: those of users' keys, then the service shard, which has no end.
    pub fn data_shards(&self) -> impl Iterator<Item = (KeyRange, Tag)> {
        let keys = || KeyRange { from: Key::from_static(SYSTEM_KEYSPACE), to: None };
        self.user_shards().chain(self.service_shard().map(|tag| (keys(), tag)))
    }

    /// Adds a service shard to the map of a new cluster, if that begins with several shards.
    #[must_use]
    pub fn with_service_shard(self) -> ShardMap {
        if !self.is_split() || self.service_shard().is_some() {
            return self;
        }
        let tag = Tag(self.tags().last().map_or(0, |highest| highest.0) + 1);
        let users = self.user_shards().map(|(range, tag)| (range.from, tag));
        ShardMap::of_users(users.chain([(Key::from_static(SYSTEM_KEYSPACE), tag)]).collect())
    }

    /// Returns true if there are several shards besides the configuration.
    #[must_use]
    pub fn is_split(&self) -> bool {
        self.0.get(1).is_some_and(|(start, _)| start.as_bytes() <= SYSTEM_KEYSPACE)
    }

    /// Returns true if two shards of users' keys meet at this key.
    #[must_use]
    pub fn is_boundary(&self, key: &Key) -> bool {
        !key.is_system()
            && self.0.binary_search_by(|(start, _)| start.cmp(key)).is_ok_and(|at| at > 0)
    }

    fn range_at(&self, index: usize) -> KeyRange {
        let to = self.0.get(index + 1).map(|(next, _)| next.clone());
        KeyRange { from: self.0[index].0.clone(), to }
    }

    /// The tag of a key; none only if the map is not valid.
    #[must_use]
    pub fn tag_of(&self, key: &[u8]) -> Option<Tag> {
        let after = self.0.partition_point(|(start, _)| start.as_bytes() <= key);
        self.0.get(after.checked_sub(1)?).map(|(_, tag)| *tag)
    }

    /// Every shard, as the range of its keys and their tag, in order.
    pub fn shards(&self) -> impl Iterator<Item = (KeyRange, Tag)> {
        (0..self.0.len()).map(|index| (self.range_at(index), self.0[index].1))
    }

    /// The parts of `range` by shard, in order, each with its tag.
    pub fn within<'a>(&'a self, range: &'a KeyRange) -> impl Iterator<Item = (KeyRange, Tag)> + 'a {
        let first = self.0.partition_point(|(start, _)| *start <= range.from).saturating_sub(1);
        (first..self.0.len())
            .map(|index| (self.range_at(index), self.0[index].1))
            .take_while(|(shard, _)| range.to.as_ref().is_none_or(|to| shard.from < *to))
            .filter_map(|(shard, tag)| Some((shard.intersection(range)?, tag)))
    }

    /// The ranges of a tag, in order.
    pub fn ranges_of(&self, tag: Tag) -> impl Iterator<Item = KeyRange> {
        (0..self.0.len())
            .filter(move |index| self.0[*index].1 == tag)
            .map(|index| self.range_at(index))
    }

    /// Every tag, once, in order.
    #[must_use]
    pub fn tags(&self) -> Vec<Tag> {
        let mut tags: Vec<Tag> = self.0.iter().map(|(_, tag)| *tag).collect();
        tags.sort_unstable();
        tags.dedup();
        tags
    }

    /// What stands in the configuration for this map. The checksum covers, for each shard, the
    /// length of its start key, the key and the tag, so that no byte can move from one to the next.
    #[must_use]
    pub fn summary(&self) -> ShardSummary {
        let checksum = self.0.iter().fold(0, |checksum, (start, tag)| {
            let length = (start.as_bytes().len() as u64).to_le_bytes();
            let checksum = crc32c::crc32c_append(checksum, &length);
            let checksum = crc32c::crc32c_append(checksum, start.as_bytes());
            crc32c::crc32c_append(checksum, &tag.0.to_le_bytes())
        });
        ShardSummary { count: u32::try_from(self.0.len()).unwrap_or(u32::MAX), checksum }
    }

    /// Everything that is wrong with the map: it must cover every key once, with the system's tag
    /// on exactly the system shard.
    #[must_use]
    pub fn problems(&self) -> Vec<ShardProblem> {
        let mut problems = Vec::new();
        match self.0.first() {
            None => problems.push(ShardProblem::Empty),
            Some((start, _)) if !start.as_bytes().is_empty() => {
                problems.push(ShardProblem::FirstKey(start.clone()));
            }
            Some(_) => {}
        }
        for pair in self.0.windows(2) {
            if let [(previous, _), (next, _)] = pair
                && previous >= next
            {
                problems
                    .push(ShardProblem::Order { previous: previous.clone(), next: next.clone() });
            }
        }
        let system = KeyRange::system_shard();
        let before = KeyRange::new(Key::default(), Key::from_static(SYSTEM_SHARD));
        let after = KeyRange { from: Key::from_static(SYSTEM_SHARD_END), to: None };
        for (shard, tag) in self.shards() {
            if tag != Tag::SYSTEM {
                problems.extend(
                    shard
                        .intersection(&system)
                        .map(|keys| ShardProblem::SystemKeysElsewhere { from: keys.from, tag }),
                );
                continue;
            }
            for users in [&before, &after] {
                problems.extend(
                    shard
                        .intersection(users)
                        .map(|keys| ShardProblem::UserKeysInSystem { from: keys.from }),
                );
            }
        }
        problems
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn the_first_map_keeps_the_configuration_apart() {
        let map = ShardMap::initial();
        assert_eq!(map.problems(), []);
        assert_eq!(map.tag_of(b""), Some(Tag(1)));
        assert_eq!(map.tag_of(b"\xff/system"), Some(Tag(1)));
        assert_eq!(map.tag_of(b"\xff/system/"), Some(Tag::SYSTEM));
        assert_eq!(map.tag_of(b"\xff/system/\xff"), Some(Tag::SYSTEM));
        assert_eq!(map.tag_of(b"\xff/system0"), Some(Tag(1)));
        assert_eq!(map.tags(), [Tag(0), Tag(1)]);
        assert_eq!(map.ranges_of(Tag::SYSTEM).collect::<Vec<_>>(), [KeyRange::system_shard()]);
    }

    #[test]
    fn problems_are_all_named() {
        assert_eq!(ShardMap(vec![]).problems(), [ShardProblem::Empty]);
        let map = ShardMap(vec![("b".into(), Tag(0)), ("a".into(), Tag(2))]);
        assert_eq!(
            map.problems(),
            [
                ShardProblem::FirstKey("b".into()),
                ShardProblem::Order { previous: "b".into(), next: "a".into() },
                ShardProblem::SystemKeysElsewhere {
                    from: Key::from_static(SYSTEM_SHARD),
                    tag: Tag(2)
                },
            ]
        );
        let whole = ShardMap(vec![(Key::default(), Tag::SYSTEM)]);
        assert_eq!(whole.problems().len(), 2);
    }

    fn maps() -> impl Strategy<Value = ShardMap> {
        proptest::collection::btree_map(proptest::collection::vec(0u8..4, 1..4), 0u32..3, 0..6)
            .prop_map(|starts| {
                let rest = starts.into_iter().map(|(key, tag)| (Key::from(key), Tag(tag)));
                ShardMap(std::iter::once((Key::default(), Tag(1))).chain(rest).collect())
            })
    }

    fn keys() -> impl Strategy<Value = Key> {
        proptest::collection::vec(0u8..4, 0..4).prop_map(Key::from)
    }

    proptest! {
        #[test]
        fn parts_of_a_range_agree_with_lookups(map in maps(), a in keys(), b in keys(), open: bool, probe in keys()) {
            let (from, to) = if a <= b { (a, b) } else { (b, a) };
            let range = KeyRange { from, to: (!open).then_some(to) };
            let parts: Vec<_> = map.within(&range).collect();
            let hits: Vec<Tag> = parts
                .iter()
                .filter(|(part, _)| part.contains(probe.as_bytes()))
                .map(|(_, tag)| *tag)
                .collect();
            let expected: Vec<Tag> =
                range.contains(probe.as_bytes()).then(|| map.tag_of(probe.as_bytes())).flatten().into_iter().collect();
            prop_assert_eq!(hits, expected);
            prop_assert!(parts.iter().all(|(part, _)| !part.is_empty()));
        }

        #[test]
        fn the_summary_tells_maps_apart(a in maps(), b in maps()) {
            prop_assert_eq!(a == b, a.summary() == b.summary());
        }
    }
}
