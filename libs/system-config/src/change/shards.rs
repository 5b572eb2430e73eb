//! An operator's orders about shards: whether each may be given, and the configuration after it.

use std::collections::{BTreeMap, BTreeSet};

use plinth_types::{Key, NodeId, Tag};
use serde::{Deserialize, Serialize};

use crate::{BOUNDARY_BYTES, MOST_SHARDS, Move, NodeEntry, Recorded};

/// A request to change shards. Each is idempotent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ShardChange {
    /// Makes a shard begin at each of these keys.
    Split(BTreeSet<Key>),
    /// Removes the boundaries at these keys.
    Merge(BTreeSet<Key>),
    /// Moves one copy of a shard.
    Move {
        /// The shard's tag, which names its stream of mutations in the logs.
        tag: Tag,
        /// The node that gives up its copy.
        from: NodeId,
        /// The node that receives the copy.
        to: NodeId,
    },
    /// Replaces a lost shard with an empty one.
    Abandon(Tag),
    /// Pauses or resumes automatic splits, merges and balancing.
    Pause(bool),
}

impl ShardChange {
    /// Describes the order for the audit log.
    #[must_use]
    pub fn describe(&self) -> String {
        match self {
            ShardChange::Split(keys) => format!("shard boundaries to add: {}", keys.len()),
            ShardChange::Merge(keys) => format!("shard boundaries to remove: {}", keys.len()),
            ShardChange::Move { tag, from, to } => {
                format!("shard {tag} is to move from {from} to {to}")
            }
            ShardChange::Abandon(tag) => format!("shard {tag} is abandoned"),
            ShardChange::Pause(true) => "balancing is paused".to_owned(),
            ShardChange::Pause(false) => "balancing is resumed".to_owned(),
        }
    }
}

/// Why a [`ShardChange`] is refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ShardError {
    /// The order is invalid in any cluster.
    #[error("{0}")]
    Invalid(String),
    /// The order names a shard, boundary or node that does not exist.
    #[error("{0}")]
    Unknown(String),
    /// The cluster's present state does not allow it.
    #[error("{0}")]
    Impossible(String),
}

impl Recorded {
    /// Returns the next configuration, or `None` if the order is already in force. `nodes` are those that report.
    ///
    /// # Errors
    /// Why the order is refused.
    pub fn with_shards(
        &self,
        change: &ShardChange,
        nodes: &BTreeMap<NodeId, NodeEntry>,
    ) -> Result<Option<Recorded>, ShardError> {
        let mut next = self.clone();
        match change {
            ShardChange::Split(keys) => next.order_splits(keys)?,
            ShardChange::Merge(keys) => next.order_merges(keys)?,
            ShardChange::Move { tag, from, to } => {
                let (from, to, reason) = (from.clone(), to.clone(), "by request".to_owned());
                next.order_move(Move { tag: *tag, from, to, reason }, nodes)?;
            }
            ShardChange::Abandon(tag) => {
                self.check_shard(*tag)?;
                next.config.sharding.abandoned.insert(*tag);
            }
            ShardChange::Pause(paused) => next.config.sharding.paused = *paused,
        }
        if next == *self {
            return Ok(None);
        }
        next.config.config_version = self.config.config_version.next();
        Ok(Some(next))
    }

    fn check_shard(&self, tag: Tag) -> Result<(), ShardError> {
        match self.shards.data_shards().any(|(_, own)| own == tag) {
            true => Ok(()),
            false => Err(ShardError::Unknown(format!(
                "there is no shard {tag}; a split or merge gives a shard a new number"
            ))),
        }
    }

    fn order_splits(&mut self, keys: &BTreeSet<Key>) -> Result<(), ShardError> {
        let is_invalid =
            |key: &Key| key.is_system() || !(1..=BOUNDARY_BYTES).contains(&key.0.len());
        if keys.is_empty() || keys.iter().any(is_invalid) {
            return Err(ShardError::Invalid(format!(
                "give at least one key; each must have 1 to {BOUNDARY_BYTES} bytes and not begin with \\xff"
            )));
        }
        let sharding = &mut self.config.sharding;
        for key in keys {
            sharding.pinned.insert(key.clone());
            sharding.merges.remove(key);
            if !self.shards.is_boundary(key) {
                sharding.splits.insert(key.clone());
            }
        }
        let count = self.shards.user_shards().count() + sharding.splits.len();
        if count > MOST_SHARDS {
            let why = format!("there would be {count} shards, and the limit is {MOST_SHARDS}");
            return Err(ShardError::Impossible(why));
        }
        Ok(())
    }

    fn order_merges(&mut self, keys: &BTreeSet<Key>) -> Result<(), ShardError> {
        if keys.is_empty() {
            return Err(ShardError::Invalid("give at least one key".to_owned()));
        }
        let sharding = &mut self.config.sharding;
        for key in keys {
            sharding.pinned.remove(key);
            if self.shards.is_boundary(key) {
                sharding.merges.insert(key.clone());
            } else if !sharding.splits.remove(key) {
                return Err(ShardError::Unknown(format!("no two shards meet at the key {key:?}")));
            }
        }
        Ok(())
    }

    fn order_move(
        &mut self,
        order: Move,
        nodes: &BTreeMap<NodeId, NodeEntry>,
    ) -> Result<(), ShardError> {
        let Move { tag, from, to, .. } = &order;
        self.check_shard(*tag)?;
        let config = &self.config;
        if config.sharding.move_of(*tag).is_some_and(|it| (&it.from, &it.to) == (from, to)) {
            return Ok(());
        }
        let unknown = || ShardError::Unknown(format!("no node {to} is running"));
        let zone = &nodes.get(to).ok_or_else(unknown)?.zone;
        let holders = || config.layout.team(*tag).iter().map(|member| &member.service.node);
        let zone_of = |node: &NodeId| config.nodes.get(node).map(|entry| &entry.zone);
        let others_in = |zone| holders().filter(|it| *it != from && zone_of(it) == zone).count();
        let is_copying = self.current_teams().any(|it| it.tag == *tag && !it.joining.is_empty());
        let why = if self.shards.service_shard() == Some(*tag) {
            format!("shard {tag} is the service shard, which stays on the nodes of the config team")
        } else if holders().any(|node| node == to) {
            format!("{to} already has a copy of shard {tag}")
        } else if holders().all(|node| node != from) {
            format!("{from} has no copy of shard {tag}")
        } else if !config.node_state(to).is_in_use() {
            format!("{to} is drained or removed")
        } else if others_in(Some(zone)) > others_in(zone_of(from)) {
            format!("zone {zone} already has a copy of shard {tag}")
        } else if is_copying || config.sharding.move_of(*tag).is_some() {
            format!("shard {tag} is already being moved or copied; retry when that has finished")
        } else {
            self.config.sharding.moves.push(order);
            return Ok(());
        };
        Err(ShardError::Impossible(why))
    }
}
