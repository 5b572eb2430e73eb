//! The message that nodes exchange, and the hosts to which they first send it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::str::FromStr;

use plinth_types::{ClusterId, Incarnation, NodeId};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::coordinators::Heard;

/// An entry of `--join`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Seed {
    /// A host name or IP address. An IPv6 address is in brackets.
    pub host: String,
    /// The node that must respond there. A stale DNS entry may lead to another node, whose emptiness proves nothing.
    pub(super) node: Option<NodeId>,
}

impl Seed {
    /// Returns true if any node may respond at this entry.
    #[must_use]
    pub const fn is_anonymous(&self) -> bool {
        self.node.is_none()
    }

    /// Returns true if `peer` has responded at this entry, but the next connection might lead to another node.
    pub(super) fn is_indirect(&self, peer: &Greeting) -> bool {
        self.is_anonymous() && self.host != peer.host
    }
}

impl FromStr for Seed {
    type Err = String;

    fn from_str(text: &str) -> Result<Seed, String> {
        let text = text.trim().to_ascii_lowercase();
        let (node, host) =
            text.split_once('=').map_or((None, &*text), |(node, host)| (Some(node), host));

        let is_name_part = |c: char| c.is_ascii_alphanumeric() || "-._".contains(c);
        let (host, label) = match host.trim_matches(['[', ']']).parse() {
            Ok(IpAddr::V4(ip)) => (ip.to_string(), None),
            Ok(IpAddr::V6(ip)) => (format!("[{ip}]"), None),
            Err(_) if host.chars().all(is_name_part) && host.contains(char::is_alphabetic) => {
                (host.to_owned(), host.split('.').next().filter(|label| *label != "localhost"))
            }
            Err(_) => return Err("expected a host name or IP address, without a port".to_owned()),
        };

        let node = node.or(label).map(NodeId::from_str).transpose();
        Ok(Seed {
            host,
            node: node.map_err(|error| format!("{error}; write the entry as NODE=HOST"))?,
        })
    }
}

/// A cluster file. Discovery passes on the settings that it does not need, including those of newer releases.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct ClusterDocument {
    pub(super) cluster: ClusterId,
    pub(super) initial_nodes: Vec<NodeId>,
    #[serde(flatten)]
    settings: Map<String, Value>,
}

/// A node's description of itself, in both the request and the response.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Greeting {
    pub(super) node: NodeId,
    pub(super) incarnation: Incarnation,
    /// The advertised host.
    pub(super) host: String,
    /// The hosts of `--join`.
    pub(super) seeds: BTreeSet<String>,
    pub(super) cluster_file: Option<ClusterDocument>,
    /// The cluster to which the node's directory is bound. That happens only after the coordinators' cold start.
    pub(super) member_of: Option<ClusterId>,
    /// The current coordinators, since the cluster file has only the initial ones.
    pub(super) coordinators: Heard,
    /// The hosts of recently seen nodes. The receiver greets them, because it takes a node's address only from that node.
    pub(super) peers: BTreeSet<String>,
    /// How long the process has run.
    pub(super) uptime_ms: u64,
    #[serde(flatten)]
    pub(super) intent: Intent,
}

/// The cluster that an empty node is set to found. Only the founder's settings take effect, so it compares them with the
/// others' first.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Intent {
    /// True if an operator has [permitted](crate::preparation) a founding at this node.
    pub(super) is_prepared: bool,
    /// True if the node's `--users-file` restricts access.
    pub(super) has_users: bool,
    /// True if the node is set to restore or follow a backup.
    pub(super) has_backup: bool,
    /// The parameters of `--set`.
    pub(super) parameters: BTreeMap<String, u64>,
}

impl Intent {
    /// Describes a setting of `other` that a founder with this intent would ignore.
    pub(super) fn ignored_of(&self, other: &Intent) -> Option<String> {
        if other.has_users && !self.has_users {
            return Some("has users in --users-file; give the same file to all nodes".to_owned());
        }
        if other.has_backup && !self.has_backup {
            return Some(
                "is set to start from a backup; give all nodes the same `plinth init --data-dir`, --from or --standby-of"
                    .to_owned(),
            );
        }

        let mut parameters = other.parameters.iter();
        let (name, value) =
            parameters.find(|(name, value)| self.parameters.get(*name) != Some(*value))?;
        Some(format!("has --set {name}={value}; give the same parameters to all nodes"))
    }
}

impl Greeting {
    /// Returns `None` if the node is empty.
    pub(super) fn cluster(&self) -> Option<ClusterId> {
        self.member_of.or(self.cluster_file.as_ref().map(|file| file.cluster))
    }

    /// Returns the nodes that the sender's cluster knows by name: its initial nodes and its coordinators.
    pub(super) fn key_nodes(&self) -> impl Iterator<Item = &NodeId> {
        let initial = self.cluster_file.iter().flat_map(|file| &file.initial_nodes);
        initial.chain(self.coordinators.coordinators.iter().map(|contact| &contact.service.node))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_name_names_its_node() {
        for (text, host, node) in [
            ("DB-1.example", "db-1.example", Some("db-1")),
            ("a=db_1.example", "db_1.example", Some("a")),
            ("localhost", "localhost", None),
            ("10.0.0.1", "10.0.0.1", None),
            ("::1", "[::1]", None),
        ] {
            let seed: Seed = text.parse().unwrap();
            assert_eq!((&*seed.host, seed.node.as_ref().map(NodeId::as_str)), (host, node));
        }
        for wrong in ["", "a:4400", "http://a", "10.0.0.256", "db_1", "=a"] {
            assert!(wrong.parse::<Seed>().is_err(), "{wrong}");
        }
    }
}
