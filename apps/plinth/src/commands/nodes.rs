//! What the cluster says of itself, short and for people. `--json` prints all of it. Pure: documents
//! go in, text comes out.

pub(crate) mod flags;
pub(crate) mod keep;

use std::collections::{BTreeMap, BTreeSet};

use plinth_api::coordinator::{Members, Nodes};
use plinth_api::director::LiveLayout;
use plinth_api::foreman::{Worker, WorkerState};
use plinth_api::nodes::ListedNode;
use plinth_system_config::NodeState;
use plinth_types::{NodeId, Pid, ServiceKind, ServiceRef};
use serde::Deserialize as _;
use serde_json::Value;

use crate::output::listing;

fn list<T: ToString>(items: impl IntoIterator<Item = T>) -> String {
    items.into_iter().map(|item| item.to_string()).collect::<Vec<_>>().join(", ")
}

/// Lists the nodes with their state and workers. `down` are the nodes that should report and do not.
pub(crate) fn nodes(document: &Value, down: &[NodeId]) -> Option<String> {
    let nodes = Nodes::deserialize(document).ok()?;
    let mut ordered: BTreeMap<NodeId, ListedNode> =
        nodes.ordered.into_iter().map(|ordered| (ordered.node.clone(), ordered)).collect();
    let mut rows = Vec::new();
    for node in nodes.nodes {
        let standing = ordered.remove(&node.node);
        rows.push([
            node.node.to_string(),
            node.zone.to_string(),
            standing.map_or_else(|| "in use".to_owned(), |ordered| stands(&ordered)),
            node.foreman.address.to_string(),
            list(node.workers.iter().map(worker)),
        ]);
    }
    let mut absent: BTreeMap<&NodeId, String> =
        down.iter().map(|node| (node, "down".to_owned())).collect();
    absent.extend(ordered.iter().map(|(node, ordered)| (node, stands(ordered))));
    for (node, state) in absent {
        if rows.iter().all(|[listed, ..]| listed != node.as_str()) {
            let nothing = || "-".to_owned();
            rows.push([
                node.to_string(),
                nothing(),
                state,
                nothing(),
                "does not report".to_owned(),
            ]);
        }
    }
    Some(listing(["node", "zone", "state", "foreman", "workers"], rows))
}

fn stands(ordered: &ListedNode) -> String {
    match ordered.standing {
        NodeState::InUse => "in use".to_owned(),
        NodeState::Draining if ordered.drained => "drained".to_owned(),
        NodeState::Draining => format!("draining, {} left", ordered.remaining.len()),
        NodeState::Removed => "removed".to_owned(),
    }
}

fn worker(worker: &Worker) -> String {
    match (worker.state, &worker.last_exit) {
        (WorkerState::Up, _) => worker.name.to_string(),
        (WorkerState::Starting, _) => format!("{} (starting)", worker.name),
        (WorkerState::Down, Some(why)) => format!("{} (down: {why})", worker.name),
        (WorkerState::Down, None) => format!("{} (down)", worker.name),
    }
}

/// The services of the latest epoch, and their nodes. Logs and storages with the tags that they have.
pub(crate) fn layout(document: &Value) -> Option<String> {
    let live = LiveLayout::deserialize(document).ok()?;
    let layout = &live.recorded.config.layout;
    let pids: BTreeMap<&ServiceRef, &Pid> =
        live.directory.iter().map(|placed| (&placed.service, &placed.pid)).collect();
    let mut seen = BTreeSet::new();
    let mut rows = Vec::new();
    for (kind, service) in layout.services() {
        // A storage of several teams comes once for each.
        if !seen.insert(service) {
            continue;
        }
        let has = match kind {
            ServiceKind::Log => {
                let log = layout.logs.iter().find(|log| log.service == *service);
                list(log.into_iter().flat_map(|log| &log.tags))
            }
            ServiceKind::Storage => list(layout.storage_teams.iter().filter_map(|team| {
                let is_member = team.members.iter().any(|member| member.service == *service);
                let is_joining = team.joining.iter().any(|newcomer| newcomer.service == *service);
                let joins = is_joining.then(|| format!("{} (joining)", team.tag));
                if is_member { Some(team.tag.to_string()) } else { joins }
            })),
            _ => String::new(),
        };
        let pid = pids.get(service);
        let process = pid.map_or_else(|| "-".to_owned(), |pid| pid.os_pid.to_string());
        let address = pid.map_or_else(|| "down".to_owned(), |pid| pid.address.to_string());
        rows.push([service.to_string(), process, address, has]);
    }
    let text = listing(["service", "process", "address", "tags"], rows);
    let commits =
        if live.accepting_commits { "commits are accepted" } else { "commits are not accepted" };
    Some(format!("{text}\n epoch {}, {commits}", layout.epoch))
}

/// The coordinators, and who comes or goes.
pub(crate) fn members(document: &Value) -> Option<String> {
    let Members { members, next_members, .. } = Members::deserialize(document).ok()?;
    let changes = !next_members.is_empty();
    let newcomers = next_members.iter().filter(|next| !members.contains(next));
    let rows = members.iter().chain(newcomers).map(|member| {
        let state = match (members.contains(member), next_members.contains(member)) {
            (false, _) => "joining",
            (true, false) if changes => "leaving",
            (true, _) => "member",
        };
        [member.service.to_string(), member.address.clone(), state.to_owned()]
    });
    Some(listing(["coordinator", "address", "state"], rows))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    /// The words of each line, so that columns may have any width.
    fn words(text: &str) -> Vec<String> {
        text.lines()
            .map(|line| line.split_whitespace().collect::<Vec<_>>().join(" "))
            .filter(|line| !line.is_empty())
            .collect()
    }

    fn pid(os_pid: u32) -> Value {
        json!({"node": "a", "os_pid": os_pid, "incarnation": "00000000000000ff", "address": "a:1"})
    }

    #[test]
    fn nodes_are_listed_with_what_is_ordered_about_them() {
        let worker = |name: &str, state: &str, last_exit: Option<&str>| {
            json!({"name": name, "state": state, "pid": null, "store": null, "announced": false,
                "exits": 1, "last_exit": last_exit})
        };
        let node = |node: &str, workers: &[Value]| {
            json!({"node": node, "zone": "z", "foreman": pid(4), "cluster": null, "kinds": [],
                "workers": workers, "settled": true})
        };
        let nodes = json!({
            "nodes": [
                node("a", &[worker("log-1", "up", Some("killed")), worker("storage-1", "down", Some("no room"))]),
                node("b", &[worker("log-1", "starting", None)]),
            ],
            "ordered": [
                {"node": "b", "standing": "draining", "drained": false, "remaining": ["log-1@b"]},
                {"node": "c", "standing": "removed", "drained": true, "remaining": []},
            ],
        });
        let expected = [
            "node zone state foreman workers",
            "a z in use a:1 log-1, storage-1 (down: no room)",
            "b z draining, 1 left a:1 log-1 (starting)",
            "c - removed - does not report",
            "d - down - does not report",
        ];
        assert_eq!(words(&super::nodes(&nodes, &["d".parse().unwrap()]).unwrap()), expected);
    }

    #[test]
    fn members_come_and_go() {
        let member = |name: &str| json!({"service": name, "raft_id": 1, "address": "a:1"});
        let (stays, goes, comes) = ("coordinator-1@a", "coordinator-1@b", "coordinator-1@c");
        let group = "0123456789abcdef0123456789abcdef";
        let told = |next: &[Value]| {
            let members = [member(stays), member(goes)];
            let document = json!({"group": group, "members": members, "next_members": next});
            words(&super::members(&document).unwrap()).split_off(1)
        };
        assert_eq!(told(&[]), ["coordinator-1@a a:1 member", "coordinator-1@b a:1 member"]);
        assert_eq!(
            told(&[member(stays), member(comes)]),
            [
                "coordinator-1@a a:1 member",
                "coordinator-1@b a:1 leaving",
                "coordinator-1@c a:1 joining"
            ]
        );
    }
}
