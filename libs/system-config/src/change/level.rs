//! Raising the level that the configuration is written at: whether it may be, and what the
//! configuration is after it. Pure.
//!
//! A level is never taken back, and what is written at it is gone for a release that does not read
//! it. So nothing is taken on trust: every node that may read the configuration has to say that it
//! can, and one that does not answer has to be named by the administrator.

use std::collections::{BTreeMap, BTreeSet};

use plinth_types::NodeId;

use crate::{FORMAT_LEVEL, NodeState, Recorded, SERVED_LEVEL};

/// The nodes that report, each with the highest level that all of its processes say they read; none
/// where one does not say.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Readers(pub BTreeMap<NodeId, Option<u32>>);

/// Why a node does not count as one that reads a level.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NotReading {
    /// It says so.
    #[error("reads up to level {0}")]
    UpTo(u32),
    /// One of its processes has not announced itself yet.
    #[error("has a process that does not say what it reads: retry once it has started")]
    Unsaid,
    /// Nobody knows what it would read when it comes back.
    #[error(
        "does not report; start it, or list it in `without` if it will never restart with an older release"
    )]
    Silent,
}

/// Why the level can't be raised so.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LevelError {
    /// It would go back.
    #[error(
        "the format level is {current} and never goes back: what is written at it can't always be said at level {asked}"
    )]
    Back {
        /// The cluster's level.
        current: u32,
        /// What was asked for.
        asked: u32,
    },
    /// The configuration is of an earlier release, and a raise would skip its migration.
    #[error(
        "the format level is {0}, and the first recovery raises it to {SERVED_LEVEL}: retry once the cluster is ready"
    )]
    Unmigrated(u32),
    /// No such level.
    #[error("this release knows no format level {0}: it writes up to level {FORMAT_LEVEL}")]
    Unknown(u32),
    /// A node is named that nobody knows.
    #[error("no node {0} is known: it is not in the configuration and does not report")]
    UnknownNode(NodeId),
    /// There are nodes that could not read what is written.
    #[error("not every node reads format level {level}: {}", list(.nodes))]
    Unreadable {
        /// What was asked for.
        level: u32,
        /// Which nodes, and why; never empty.
        nodes: Vec<(NodeId, NotReading)>,
    },
}

fn list(nodes: &[(NodeId, NotReading)]) -> String {
    nodes.iter().map(|(node, why)| format!("{node} {why}")).collect::<Vec<_>>().join("; ")
}

impl Readers {
    /// Why a node does not count as one that reads a level; none where it does.
    fn fault(&self, node: &NodeId, level: u32) -> Option<NotReading> {
        match self.0.get(node) {
            None => Some(NotReading::Silent),
            Some(None) => Some(NotReading::Unsaid),
            Some(Some(reads)) => (level > *reads).then_some(NotReading::UpTo(*reads)),
        }
    }
}

impl Recorded {
    /// The configuration written at a higher level; none where it is already. A node of `without`
    /// may be silent: the administrator knows what it will run.
    ///
    /// # Errors
    /// Why it must not be.
    pub fn raised(
        &self,
        level: u32,
        readers: &Readers,
        without: &BTreeSet<NodeId>,
    ) -> Result<Option<Recorded>, LevelError> {
        let current = self.config.format_level;
        if level > FORMAT_LEVEL {
            return Err(LevelError::Unknown(level));
        }
        if level < current {
            return Err(LevelError::Back { current, asked: level });
        }
        let is_known =
            |node: &&NodeId| self.config.nodes.contains_key(node) || readers.0.contains_key(node);
        if let Some(unknown) = without.iter().find(|node| !is_known(node)) {
            return Err(LevelError::UnknownNode(unknown.clone()));
        }
        if level == current {
            return Ok(None);
        }
        if current < SERVED_LEVEL {
            return Err(LevelError::Unmigrated(current));
        }
        let faults = self.reading_nodes(readers).into_iter().filter_map(|node| {
            let fault = readers.fault(node, level)?;
            let is_excused = fault == NotReading::Silent && without.contains(node);
            (!is_excused).then(|| (node.clone(), fault))
        });
        let nodes: Vec<(NodeId, NotReading)> = faults.collect();
        if !nodes.is_empty() {
            return Err(LevelError::Unreadable { level, nodes });
        }
        Ok(Some(self.with_format_level(level)))
    }

    /// Returns the next configuration, at a higher level.
    #[must_use]
    pub fn with_format_level(&self, level: u32) -> Recorded {
        let mut next = self.clone();
        next.config.config_version = self.config.config_version.next();
        next.config.format_level = self.config.format_level.max(level);
        next
    }

    /// The nodes that may read the configuration: those that report and those that are known, but for
    /// those that were removed, and those that are drained and off.
    fn reading_nodes<'a>(&'a self, readers: &'a Readers) -> BTreeSet<&'a NodeId> {
        let config = &self.config;
        let reads = |node: &&NodeId| match config.node_state(node) {
            NodeState::InUse => true,
            NodeState::Draining => {
                readers.0.contains_key(*node) || !config.remaining_on(node).is_empty()
            }
            NodeState::Removed => false,
        };
        config.nodes.keys().chain(readers.0.keys()).filter(reads).collect()
    }
}
