//! The measured sizes of shards and disks.

use std::collections::{BTreeMap, BTreeSet};

use plinth_api::common::DiskSpace;
use plinth_types::{Key, NodeId, ServiceRef, StoreId, Tag};

use super::load_history::LoadHistory;

/// The latest measurements. Empty while the cluster has one shard with all its copies, and no node to spread it to.
#[derive(Clone, Debug, Default)]
pub(crate) struct Sizes {
    pub(crate) shards: BTreeMap<Tag, ShardSize>,
    pub(crate) load: LoadHistory,
    /// The disks of each node's storages.
    pub(crate) disks: BTreeMap<NodeId, DiskSpace>,
    /// The bytes that each storage's files take, if it has reported that.
    pub(crate) stored: BTreeMap<StoreId, u64>,
    /// The disks of the logs, while a copy is absent, needed or in progress.
    pub(crate) log_disks: BTreeMap<ServiceRef, DiskSpace>,
    /// Nodes that have just given a shard away. Its space is free only after a compaction.
    pub(crate) compacting: BTreeSet<NodeId>,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct ShardSize {
    pub(crate) keys: u64,
    pub(crate) bytes: u64,
    /// The keys that would divide it into pieces of the target size.
    pub(crate) cuts: Vec<Key>,
    pub(crate) reads_per_second: u64,
    pub(crate) writes_per_second: u64,
}

impl Sizes {
    /// Returns a shard's size, or 0 if it is not measured.
    pub(crate) fn bytes(&self, tag: Tag) -> u64 {
        self.shards.get(&tag).map_or(0, |shard| shard.bytes)
    }

    /// Returns true if a node's disk is so full that it should give shards away.
    pub(super) fn is_nearly_full(&self, node: &NodeId) -> bool {
        self.disks.get(node).is_some_and(|disk| disk.free_bytes < 2 * disk.reserve())
    }

    /// Returns true if a node can take a shard without using its reserve.
    pub(super) fn fits(&self, node: &NodeId, bytes: u64) -> bool {
        bytes == 0
            || self.disks.get(node).is_none_or(|disk| disk.free_bytes >= disk.reserve() + bytes)
    }

    /// Returns true if a shard fits on `to`, and `to` then still has more free space than `from`. The shard cannot move back
    /// by the same rule.
    pub(super) fn relieves(&self, from: &NodeId, to: &NodeId, bytes: u64) -> bool {
        let free = |node| self.disks.get(node).map(|disk| disk.free_bytes);
        self.fits(to, 2 * bytes)
            && free(from).zip(free(to)).is_some_and(|(from, to)| from + 2 * bytes < to)
    }

    /// Returns true if a node can take a shard, compact it, and still be far from giving it away again.
    pub(super) fn has_room(&self, node: &NodeId, bytes: u64) -> bool {
        self.disks.get(node).is_none_or(|disk| disk.free_bytes >= 3 * disk.reserve() + 2 * bytes)
    }
}
