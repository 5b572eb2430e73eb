//! Selects services by their role in the cluster, so that a step hits the right one wherever the seed has placed it.
//!
//! | selector | selects |
//! |---|---|
//! | `log` | every log of the epoch |
//! | `log.2` | the second one |
//! | `log@proxy`, `log@node-2` | the logs on the commit proxy's node, or on `node-2` |
//! | `gateway!storage!director.1` | the first gateway on a node that has neither a storage nor the director |
//! | `log!a` | the logs that are not on the node of the service that the script has named `a` |

use std::collections::BTreeMap;

use anyhow::{Context as _, ensure};
use plinth_api::coordinator::{CoordinatedState, Status};
use plinth_types::{NodeId, ServiceKind, ServiceName, ServiceRef};

/// The services of each role at one moment.
#[derive(Default)]
pub(super) struct Roles(BTreeMap<String, Vec<ServiceRef>>);

impl Roles {
    /// `storage` and `shard-log` are the team and the logs of the shard with the lowest keys. `first-storage` is each node's
    /// `storage-1`, whether or not it exists yet. A node's name is a role that only its gateway has.
    pub(super) fn new(nodes: &[NodeId], status: &Status, state: &CoordinatedState) -> Roles {
        let mut roles = Roles::default();
        for node in nodes {
            let first = |kind| ServiceRef::new(ServiceName::new(kind, 1), node.clone());
            let gateway = first(ServiceKind::Gateway);
            roles.add("first-storage", [&first(ServiceKind::Storage)]);
            roles.add("gateway", [&gateway]);
            roles.add(node.as_str(), [&gateway]);
        }
        roles.add("coordinator", &status.members);
        roles.add("leader", &status.leader);
        roles.add("director", status.director.iter().map(|director| &director.service));
        if let Some(recorded) = &state.recorded {
            let layout = &recorded.config.layout;
            roles.add("proxy", &layout.commit_proxies);
            roles.add("log", layout.logs.iter().map(|log| &log.service));
            let team = recorded.shards.tag_of(&[]).into_iter().flat_map(|tag| layout.team(tag));
            roles.add("storage", team.map(|member| &member.service));
            let logs = recorded.shards.tag_of(&[]).into_iter().flat_map(|tag| layout.logs_of(tag));
            roles.add("shard-log", logs.map(|log| &log.service));
        }
        roles
    }

    fn add<'a>(&mut self, role: &str, services: impl IntoIterator<Item = &'a ServiceRef>) {
        self.0.entry(role.to_owned()).or_default().extend(services.into_iter().cloned());
    }

    /// Adds a role that the script has defined, or replaces it.
    pub(super) fn define(&mut self, role: &str, services: &[ServiceRef]) {
        self.0.insert(role.to_owned(), services.to_vec());
    }

    /// Returns the selected services. Fails if there are none.
    pub(super) fn services(&self, selector: &str) -> anyhow::Result<Vec<ServiceRef>> {
        let (filters, position) = selector.split_once('.').unzip();
        let filters = filters.unwrap_or(selector);
        let role = |name| self.0.get(name).with_context(|| format!("unknown role {name}"));
        let mut names = filters.split(['@', '!']);
        let mut services = role(names.next().unwrap_or_default())?.clone();
        for (operator, name) in filters.matches(['@', '!']).zip(names) {
            let others = role(name)?;
            services
                .retain(|it| others.iter().any(|other| other.node == it.node) == (operator == "@"));
        }
        if let Some(position) = position {
            let index =
                position.parse::<usize>()?.checked_sub(1).context("positions start at 1")?;
            services = services.into_iter().skip(index).take(1).collect();
        }
        ensure!(!services.is_empty(), "{selector} selects no service");
        Ok(services)
    }

    /// Returns the nodes of the selected services.
    pub(super) fn nodes(&self, selector: &str) -> anyhow::Result<Vec<NodeId>> {
        Ok(self.services(selector)?.into_iter().map(|service| service.node).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn selectors_filter_by_node_and_position() {
        let service = |name: &str| name.parse::<ServiceRef>().expect("a name");
        let logs = ["log-1@a", "log-1@b", "log-1@c"].map(service);
        let mut roles = Roles::default();
        roles.add("log", &logs);
        roles.add("proxy", [&service("commit-proxy-1@b")]);
        let select = |selector| roles.services(selector).ok();
        assert_eq!(select("log"), Some(logs.to_vec()));
        assert_eq!(select("log@proxy"), Some(vec![logs[1].clone()]));
        assert_eq!(select("log!proxy.2"), Some(vec![logs[2].clone()]));
        for selector in ["log.0", "log.4", "log!log", "lgo"] {
            assert_eq!(select(selector), None, "{selector}");
        }
    }
}
