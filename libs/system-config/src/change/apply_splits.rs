//! Applies the ordered splits, merges and abandonments to the configuration of a new epoch.
//!
//! A tag's keys never change. To split `[a, z)` at `m`, its tag 1 is retired and the new tags 2 and 3 get `[a, m)` and
//! `[m, z)` with the same members. New tags are above all others and only they can retire the highest one, so no recorded
//! tag is used twice.
//!
//! The first split also cuts the last shard at `\xff`, which makes the [service shard](ShardMap::service_shard).

use std::collections::BTreeSet;

use plinth_types::{Key, KeyRange, SYSTEM_KEYSPACE, ServiceRef, StoreId, Tag};

use crate::{Recorded, RetiredTag, ShardMap, StorageMember, StorageTeam, TagOrigin};

/// Adjacent shards that one step replaces.
struct Group {
    range: KeyRange,
    tags: Vec<Tag>,
}

impl Recorded {
    /// Returns true if a shard may be split or merged: no copy of it is moving, and its parents are gone.
    #[must_use]
    pub fn is_settled(&self, tag: Tag) -> bool {
        let sharding = &self.config.sharding;
        let mut teams = self.config.layout.storage_teams.iter();
        teams.any(|team| team.tag == tag && team.joining.is_empty())
            && sharding.move_of(tag).is_none()
            && !sharding.abandoned.contains(&tag)
            && sharding.unfinished_parents(tag).next().is_none()
    }

    /// Returns the directories of a tag's members.
    #[must_use]
    pub fn stores_of(&self, tag: Tag) -> BTreeSet<StoreId> {
        self.config.layout.team(tag).iter().map(|member| member.store).collect()
    }

    /// Returns true if [`Recorded::reshape`] would change the shard map.
    #[must_use]
    pub fn can_reshape(&self) -> bool {
        let sharding = &self.config.sharding;
        let has_orders = !sharding.splits.is_empty() || !sharding.merges.is_empty();
        !sharding.abandoned.is_empty()
            || ((has_orders || self.needs_service_shard())
                && self.groups().iter().any(|it| it.tags.len() > 1 || !self.cuts(it).is_empty()))
    }

    /// Carries out the orders that are possible, from the first version of this layout on. The others remain. The caller
    /// must then give the new tags to logs.
    pub fn reshape(&mut self) {
        if !self.can_reshape() {
            return;
        }
        let teams = self.config.layout.storage_teams.iter();
        let mut tag = teams.map(|team| team.tag).max().unwrap_or(Tag::SYSTEM);
        let mut starts = Vec::new();
        for group in self.groups() {
            let (cuts, first) = (self.cuts(&group), group.tags[0]);
            let (parents, members) = if self.config.sharding.abandoned.contains(&first) {
                self.config.layout.storage_teams.retain(|team| team.tag != first);
                // These storages are known to run. The distributor moves the empty shard if there are better ones.
                (Vec::new(), self.config.layout.config_team().to_vec())
            } else if group.tags.len() > 1 || !cuts.is_empty() {
                for &tag in &group.tags {
                    let ranges = self.ranges_of(tag);
                    self.config.sharding.retired.push(RetiredTag { tag, ranges });
                }
                (group.tags, self.config.layout.team(first).to_vec())
            } else {
                starts.push((group.range.from, first));
                continue;
            };
            for start in std::iter::once(group.range.from).chain(cuts) {
                tag = Tag(tag.0 + 1);
                self.add_tag(tag, parents.clone(), members.clone());
                starts.push((start, tag));
            }
        }
        self.shards = ShardMap::of_users(starts);
        self.config.shards = self.shards.summary();
        self.config.sharding.splits.retain(|key| !self.shards.is_boundary(key));
        self.config.sharding.merges.retain(|key| self.shards.is_boundary(key));
        self.prune_sharding();
    }

    fn add_tag(&mut self, tag: Tag, parents: Vec<Tag>, members: Vec<StorageMember<ServiceRef>>) {
        let layout = &mut self.config.layout;
        layout.storage_teams.push(StorageTeam { tag, members, joining: Vec::new() });
        self.config.sharding.origins.push(TagOrigin {
            tag,
            parents,
            epoch: layout.epoch,
            recovery_version: layout.recovery_version,
            first_version: layout.first_version,
        });
    }

    /// Returns all shards in order, with those that can be merged in one group.
    fn groups(&self) -> Vec<Group> {
        let mut groups: Vec<Group> = Vec::new();
        for (range, tag) in self.shards.data_shards() {
            let can_merge = |before: Tag| {
                self.config.sharding.merges.contains(&range.from)
                    && self.is_settled(before)
                    && self.is_settled(tag)
                    && self.stores_of(before) == self.stores_of(tag)
            };
            match groups.last_mut().filter(|last| can_merge(last.tags[0])) {
                Some(last) => {
                    last.range.to = range.to;
                    last.tags.push(tag);
                }
                None => groups.push(Group { range, tags: vec![tag] }),
            }
        }
        groups
    }

    /// Returns the keys at which a group can be split now.
    fn cuts(&self, group: &Group) -> Vec<Key> {
        let within = self.config.sharding.splits.range::<Key, _>(group.range.bounds());
        let service_keys = Key::from_static(SYSTEM_KEYSPACE);
        let is_last = group.range.to.as_ref() == Some(&service_keys);
        let service_cut = (is_last && self.needs_service_shard()).then_some(&service_keys);
        within.chain(service_cut).filter(|_| self.is_settled(group.tags[0])).cloned().collect()
    }

    /// Returns true if the service keys share a shard with users' keys, which could be lost while other shards are not.
    fn needs_service_shard(&self) -> bool {
        self.shards.service_shard().is_none()
            && (self.shards.is_split() || !self.config.sharding.splits.is_empty())
    }
}
