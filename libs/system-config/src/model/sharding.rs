//! The stored state of splits, merges and moves. `docs/adr/0019-shards.md` describes the protocol.

use std::collections::BTreeSet;

use plinth_types::{Epoch, Key, KeyRange, NodeId, Tag, Version};
use serde::{Deserialize, Serialize};

/// Everything that the configuration stores about changes of the shards.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(default)]
pub struct Sharding {
    /// True if automatic splits, merges and balancing are paused.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub paused: bool,
    /// Boundaries that an operator has set. They are never merged automatically.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub pinned: BTreeSet<Key>,
    /// Boundaries that a recovery is to add.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub splits: BTreeSet<Key>,
    /// Boundaries that a recovery is to remove.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub merges: BTreeSet<Key>,
    /// Lost shards that the next recovery replaces with empty ones.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub abandoned: BTreeSet<Tag>,
    /// Voluntary moves that are waiting or in progress, at most one for each tag.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub moves: Vec<Move>,
    /// The origin of each tag that did not begin with the cluster, in the order of tags.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub origins: Vec<TagOrigin>,
    /// Tags that have left the shard map, but that some storage has still to apply to their end.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub retired: Vec<RetiredTag>,
}

/// The move of one copy of a shard.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[schema(as = OrderedMove)]
pub struct Move {
    /// The shard's tag, which names its stream of mutations in the logs.
    pub tag: Tag,
    /// The node that gives up its copy.
    pub from: NodeId,
    /// The node that receives the copy.
    pub to: NodeId,
    /// Why the copy moves.
    pub reason: String,
}

/// How a tag came to hold its keys.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct TagOrigin {
    /// The shard's tag, which names its stream of mutations in the logs.
    pub tag: Tag,
    /// The tags that held this tag's keys before. Empty if it replaced an abandoned shard.
    pub parents: Vec<Tag>,
    /// The tag's first epoch.
    pub epoch: Epoch,
    /// The recovery version of the tag's first epoch. The parents have no mutation after it.
    pub recovery_version: Version,
    /// The first version of the tag's first epoch. The tag has no mutation before it.
    pub first_version: Version,
}

/// The parent of a split or merge.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct RetiredTag {
    /// The shard's tag, which names its stream of mutations in the logs.
    pub tag: Tag,
    /// The keys that the tag held.
    pub ranges: Vec<KeyRange>,
}
