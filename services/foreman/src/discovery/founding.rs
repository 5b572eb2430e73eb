//! Decides when an empty node adopts a cluster file, and when it creates one (invariant 11).
//!
//! | hazard | rule |
//! |---|---|
//! | All nodes have lost their disks, or have not mounted them. | An operator must have prepared the directory of a listed node. |
//! | A silent node has data. | Every listed host must respond, as the expected node, and be empty. |
//! | Nodes start at the same time, perhaps with different lists. | All must have the same list, and only the first by name founds. |
//! | The only entry is a load balancer, which leads each node to itself. | It must name the node, or be that node's own address. |
//! | The nodes also advertise that balancer as their own address. | A node that has met another one at its own address never founds alone. |
//! | An unlisted node has data. | Members greet the listed hosts, the founder and the coordinators every second, and the founder waits longer than that. |
//! | The founder crashes. | The file is durable before it is sent. |
//! | The founder loses its disk while the file is in flight. | Before the cold start, the file is taken only from responses, which time out within the founder's wait. |
//! | The founder loses its disk after an unlisted node took the file. | Before the cold start, only initial nodes take it. |
//! | A node has a disk left over from another cluster. | A majority of the list decides. Without one, every listed host is tried, and all that have a cluster must agree. |

pub(super) mod faults;

use std::collections::BTreeMap;
use std::time::Duration;

use plinth_api::foreman::UNPREPARED;
use plinth_types::{ClusterId, Incarnation, NodeId};
use tokio::time::Instant;

use super::greeting::{Greeting, Intent, Seed};

/// The remedy for nodes that advertise the same address.
pub(super) const OWN_ADDRESSES: &str = "restart each node with its own address in --advertise, not a load balancer's, and list those addresses in --join";

/// How a greeting arrived.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Direction {
    Request,
    Response,
}

/// Returns true if a node without a cluster file may take the one in `peer`.
pub(super) fn may_adopt(own: &NodeId, peer: &Greeting, direction: Direction) -> bool {
    peer.cluster_file.as_ref().is_some_and(|file| {
        peer.member_of.is_some()
            || (direction == Direction::Response && file.initial_nodes.contains(own))
    })
}

/// The cluster that a listed host has reported.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Vote {
    /// The first greeting is still in progress.
    Pending,
    /// The host is empty, or has never responded.
    Abstains,
    For(ClusterId),
}

/// Returns the only cluster that an empty node may join, `None` if no listed host has one, or else the reason to wait.
fn choose_cluster(votes: &BTreeMap<String, Vote>) -> Result<Option<ClusterId>, String> {
    let mut clusters: BTreeMap<ClusterId, Vec<&str>> = BTreeMap::new();
    for (host, vote) in votes {
        if let Vote::For(cluster) = vote {
            clusters.entry(*cluster).or_default().push(host);
        }
    }

    if let Some((cluster, _)) = clusters.iter().find(|(_, hosts)| 2 * hosts.len() > votes.len()) {
        return Ok(Some(*cluster));
    }
    if let Some((host, _)) = votes.iter().find(|(_, vote)| **vote == Vote::Pending) {
        return Err(format!("{host} has not responded"));
    }
    if clusters.len() <= 1 {
        return Ok(clusters.into_keys().next());
    }

    let sides = clusters.iter().map(|(id, hosts)| format!("{id} at {}", hosts.join(", ")));
    Err(format!(
        "the listed hosts belong to different clusters, and none has a majority ({}); restart the nodes of the obsolete cluster with empty data directories",
        sides.collect::<Vec<_>>().join("; ")
    ))
}

/// An unbroken series of responses in which one process was empty.
#[derive(Clone)]
struct EmptyPeriod {
    node: NodeId,
    incarnation: Incarnation,
    intent: Intent,
    first: Instant,
    last: Instant,
}

/// The evidence on which cluster exists, if any.
#[derive(Clone)]
pub(super) struct Survey {
    own: NodeId,
    wait: Duration,
    /// True if the list has one entry, which is an address of this node.
    lists_only_itself: bool,
    /// This node's advertised host, once another node is known to use it too.
    shared_host: Option<String>,
    /// For each listed host, how long it has been empty, or why it does not count.
    seeds: BTreeMap<Seed, Result<EmptyPeriod, String>>,
    /// The last greeting of a node with a cluster, or else the start.
    quiet_since: Instant,
    /// The vote of each listed host.
    votes: BTreeMap<String, Vote>,
    /// The last greeting from a member of each cluster. It counts even if the member is gone once the list has been tried.
    offers: BTreeMap<ClusterId, Greeting>,
}

impl Survey {
    pub(super) fn new(
        own: NodeId,
        seeds: &[Seed],
        lists_only_itself: bool,
        wait: Duration,
        now: Instant,
    ) -> Survey {
        let votes = seeds.iter().map(|seed| (seed.host.clone(), Vote::Pending)).collect();
        let seeds = seeds.iter().map(|seed| (seed.clone(), Err("has not responded".to_owned())));
        Survey {
            own,
            wait,
            lists_only_itself,
            shared_host: None,
            seeds: seeds.collect(),
            quiet_since: now,
            votes,
            offers: BTreeMap::new(),
        }
    }

    /// Returns the greeting whose cluster file this node takes now. `fresh` has just arrived, and satisfies [`may_adopt`].
    pub(super) fn select_offer(&mut self, fresh: Option<&Greeting>) -> Option<Greeting> {
        // A file from before the cold start is not kept, because it must not outlast the founder's wait.
        if let Some(peer) = fresh
            && let Some(cluster) = peer.member_of
        {
            self.offers.insert(cluster, peer.clone());
        }

        let chosen = choose_cluster(&self.votes).ok()?;
        let mut offers = self.offers.values().chain(fresh);
        offers.find(|peer| chosen.is_none() || peer.cluster() == chosen).cloned()
    }

    /// Restarts the wait, because some node has a cluster.
    pub(super) fn note_cluster(&mut self, now: Instant) {
        self.quiet_since = now;
    }

    /// Records that another node advertises this node's host, or responds there. This lasts until a restart, because a load
    /// balancer may lead every later greeting back to this node.
    pub(super) fn note_shared_host(&mut self, host: &str) {
        self.shared_host = Some(host.to_owned());
    }

    /// Records the outcome of greeting a listed host.
    pub(super) fn note(&mut self, seed: &Seed, response: Result<&Greeting, String>, now: Instant) {
        let vote = self.votes.entry(seed.host.clone()).or_insert(Vote::Pending);
        *vote = match (&response, *vote) {
            (Ok(peer), _) => peer.cluster().map_or(Vote::Abstains, Vote::For),
            (Err(_), Vote::Pending) => Vote::Abstains,
            // A restart of the live cluster's nodes must not settle a conflict in favour of the other cluster.
            (Err(_), last) => last,
        };

        let period = response.and_then(|peer| {
            if peer.cluster().is_some() {
                return Err("is founding a cluster".to_owned());
            }
            if !self.seeds.keys().map(|seed| &seed.host).eq(&peer.seeds) {
                return Err("was started with a different --join".to_owned());
            }
            if self.seeds.len() == 1 && seed.is_indirect(peer) && !self.lists_only_itself {
                return Err(format!(
                    "is not an address of the node that responds there, and behind a load balancer each node would found its own cluster; list the nodes' own addresses in --join, or name the only founder on all nodes as NODE={}",
                    seed.host
                ));
            }

            let first = match self.seeds.get(seed) {
                Some(Ok(period)) if period.incarnation == peer.incarnation => period.first,
                _ => now,
            };
            Ok(EmptyPeriod {
                node: peer.node.clone(),
                incarnation: peer.incarnation,
                intent: peer.intent.clone(),
                first,
                last: now,
            })
        });
        self.seeds.insert(seed.clone(), period);
    }

    /// Names an empty listed node with a setting that a founder with `own` would ignore, and that setting.
    pub(super) fn ignored_by(&self, own: &Intent) -> Option<String> {
        self.seeds.values().flatten().find_map(|period| {
            Some(format!("node {} {}", period.node, own.ignored_of(&period.intent)?))
        })
    }

    /// Returns the initial nodes if this node founds the cluster now, or else the reason to wait.
    pub(super) fn decide(&self) -> Result<Vec<NodeId>, String> {
        if self.votes.values().any(|vote| matches!(vote, Vote::For(_))) {
            choose_cluster(&self.votes)?;
        }

        if self.seeds.len() == 1
            && let Some(host) = &self.shared_host
        {
            return Err(format!(
                "another node also uses this node's address {host}; {OWN_ADDRESSES}"
            ));
        }

        let obstacles = self.seeds.iter().filter_map(|(seed, period)| {
            period.as_ref().err().map(|reason| format!("{} {reason}", seed.host))
        });
        let obstacles: Vec<String> = obstacles.collect();
        if !obstacles.is_empty() {
            return Err(obstacles.join("; "));
        }

        // Shorter names come first, so that node-2 precedes node-10.
        let periods = || self.seeds.values().flatten();
        let mut nodes: Vec<NodeId> = periods().map(|period| period.node.clone()).collect();
        nodes.sort_by_key(|node| (node.as_str().len(), node.clone()));
        if let Some(pair) = nodes.windows(2).find(|pair| pair[0] == pair[1]) {
            return Err(format!("two entries of --join lead to node {}", pair[0]));
        }

        if !periods().any(|period| period.intent.is_prepared) {
            // The flag may be left from an earlier restore, and the operator may not expect that state.
            let source = match periods().find(|period| period.intent.has_backup) {
                Some(period) => format!(
                    "That cluster would start from the backup in --from or --standby-of of node {}; remove the flag first unless you mean that",
                    period.node
                ),
                None => {
                    "To restore a backup, add `--from BACKUP`, and run it on each node".to_owned()
                }
            };
            return Err(format!("all listed nodes are empty. {UNPREPARED}. {source}"));
        }

        let begin = periods().map(|period| period.first).fold(self.quiet_since, Instant::max);
        let has_waited = periods().all(|period| period.last >= begin + self.wait);
        if has_waited && nodes.first() == Some(&self.own) {
            return Ok(nodes);
        }
        Err("all listed nodes are empty, and the first founds a cluster unless a member appears"
            .to_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_empty_node_follows_a_majority_or_an_undisputed_cluster() {
        // Each character is a listed host: its cluster, `-` if it is empty or down, or `?` if it is still being greeted.
        let vote = |symbol: char| match symbol {
            '?' => Vote::Pending,
            '-' => Vote::Abstains,
            digit => Vote::For(ClusterId(digit.to_digit(10).unwrap().into())),
        };
        for (hosts, expected) in [
            ("---", Ok(None)),
            ("1--", Ok(Some(1))),
            ("11?", Ok(Some(1))),
            ("2221-", Ok(Some(2))),
            ("--?", Err("h2 has not responded")),
            ("???1-", Err("h0 has not responded")),
            ("11?-", Err("h2 has not responded")),
            ("12-", Err("different clusters")),
            ("22-1-", Err("2 at h0, h1)")),
        ] {
            let votes = hosts.char_indices().map(|(at, symbol)| (format!("h{at}"), vote(symbol)));
            let chosen = choose_cluster(&votes.collect());
            match expected {
                Ok(cluster) => assert_eq!(chosen, Ok(cluster.map(ClusterId)), "{hosts}"),
                Err(reason) => assert!(chosen.unwrap_err().contains(reason), "{hosts}"),
            }
        }
    }
}
