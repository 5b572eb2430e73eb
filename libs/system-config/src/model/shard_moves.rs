//! Queries on the [state](super::sharding) of splits, merges and moves.

use std::collections::BTreeSet;

use plinth_types::{KeyRange, NodeId, ServiceRef, StoreId, Tag};

use crate::{Move, Parameters, Recorded, ShardMap, Sharding, StorageTeam, TagOrigin};

/// The most shards of users' keys. Each adds about 500 bytes to every configuration.
pub const MOST_SHARDS: usize = 512;
/// The longest key at which a shard can begin, in bytes.
pub const BOUNDARY_BYTES: usize = 1_024;

impl Sharding {
    /// Returns the state of a new cluster, which keeps the boundaries that it begins with.
    #[must_use]
    pub fn pinning(shards: &ShardMap) -> Sharding {
        let pinned = shards.user_shards().skip(1).map(|(range, _)| range.from).collect();
        Sharding { pinned, ..Sharding::default() }
    }

    /// Returns true if there is nothing to store.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == Sharding::default()
    }

    /// Returns a tag's origin, or `None` if it began empty with the cluster.
    #[must_use]
    pub fn origin(&self, tag: Tag) -> Option<&TagOrigin> {
        let index = self.origins.binary_search_by_key(&tag, |origin| origin.tag).ok()?;
        self.origins.get(index)
    }

    /// Returns the keys of a retired tag, or `None` for any other tag.
    #[must_use]
    pub fn retired_ranges(&self, tag: Tag) -> Option<&[KeyRange]> {
        self.retired.iter().find(|retired| retired.tag == tag).map(|it| it.ranges.as_slice())
    }

    /// Returns true if the tag has left the shard map.
    #[must_use]
    pub fn is_retired(&self, tag: Tag) -> bool {
        self.retired_ranges(tag).is_some()
    }

    /// Returns the parents of a tag that are still in the layout.
    pub fn unfinished_parents(&self, tag: Tag) -> impl Iterator<Item = Tag> {
        let parents = self.origin(tag).into_iter().flat_map(|origin| &origin.parents);
        parents.copied().filter(|parent| self.is_retired(*parent))
    }

    /// Returns the tags that have taken over a tag's keys.
    pub fn children(&self, parent: Tag) -> impl Iterator<Item = Tag> {
        self.origins.iter().filter(move |it| it.parents.contains(&parent)).map(|it| it.tag)
    }

    /// Returns the voluntary move of a tag.
    #[must_use]
    pub fn move_of(&self, tag: Tag) -> Option<&Move> {
        self.moves.iter().find(|it| it.tag == tag)
    }
}

impl ShardMap {
    /// Returns the number of storages that should hold a tag.
    ///
    /// The service shard has copies on at least half of the config team's nodes, so that every majority of that team
    /// includes one.
    #[must_use]
    pub fn copies(&self, tag: Tag, parameters: &Parameters) -> u32 {
        if tag == Tag::SYSTEM {
            parameters.config_team
        } else if self.service_shard() == Some(tag) {
            parameters.replication.max(parameters.config_team.div_ceil(2))
        } else {
            parameters.replication
        }
    }
}

impl Recorded {
    /// Returns the teams of the tags in the shard map.
    pub fn current_teams(&self) -> impl Iterator<Item = &StorageTeam<ServiceRef>> {
        let teams = self.config.layout.storage_teams.iter();
        teams.filter(|team| !self.config.sharding.is_retired(team.tag))
    }

    /// Returns the keys of a current or retired tag.
    #[must_use]
    pub fn ranges_of(&self, tag: Tag) -> Vec<KeyRange> {
        match self.config.sharding.retired_ranges(tag) {
            Some(ranges) => ranges.to_vec(),
            None => self.shards.ranges_of(tag).collect(),
        }
    }

    /// Removes the records that a change of the teams has made obsolete. A storage follows a retired tag only for the
    /// sake of its children, so it leaves the tag with the last of them.
    pub fn prune_sharding(&mut self) {
        let (layout, sharding) = (&mut self.config.layout, &mut self.config.sharding);
        for retired in &sharding.retired {
            let members = sharding.children(retired.tag).flat_map(|child| layout.team(child));
            let heirs: BTreeSet<StoreId> = members.map(|member| member.store).collect();
            for team in layout.storage_teams.iter_mut().filter(|team| team.tag == retired.tag) {
                team.members.retain(|member| heirs.contains(&member.store));
            }
        }
        layout.storage_teams.retain(|it| !it.members.is_empty() || !sharding.is_retired(it.tag));
        let tags: BTreeSet<Tag> = layout.storage_teams.iter().map(|team| team.tag).collect();
        for log in &mut layout.logs {
            log.tags.retain(|tag| tags.contains(tag));
        }
        sharding.retired.retain(|retired| tags.contains(&retired.tag));
        sharding.origins.retain(|origin| tags.contains(&origin.tag));
        sharding.abandoned.retain(|tag| tags.contains(tag));
        sharding.moves.retain(|it| {
            let has_copy =
                |node: &NodeId| layout.team(it.tag).iter().any(|m| m.service.node == *node);
            has_copy(&it.from) && !has_copy(&it.to)
        });
    }
}
