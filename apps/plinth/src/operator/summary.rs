//! What the cluster says of itself, short and for people. `--json` prints all of it. Pure: documents
//! go in, text comes out.

use std::collections::{BTreeMap, BTreeSet};

use plinth_api::coordinator::{Members, Nodes};
use plinth_api::director::{CopyProgress, LiveLayout};
use plinth_api::foreman::{Worker, WorkerState};
use plinth_api::gateway::ClusterStatus;
use plinth_api::nodes::ListedNode;
use plinth_system_config::NodeState;
use plinth_types::{NodeId, Pid, ServiceKind, ServiceRef};
use serde::Deserialize as _;
use serde_json::Value;

use crate::output::{columns, listing};

/// Sums up a document; none where it is another one than is expected, as a coordinator's own status is.
pub(crate) type Summary = fn(&Value) -> Option<String>;

fn list<T: ToString>(items: impl IntoIterator<Item = T>) -> String {
    items.into_iter().map(|item| item.to_string()).collect::<Vec<_>>().join(", ")
}

/// The cluster in one look: how it is, who leads it, and what is wrong.
pub(crate) fn status(document: &Value) -> Option<String> {
    status_rows(document).map(columns)
}

/// The same, a fact and its name a row.
pub(crate) fn status_rows(document: &Value) -> Option<Vec<[String; 2]>> {
    let status = ClusterStatus::deserialize(document).ok()?;
    let mut rows = Vec::new();
    let mut say = |name: &str, value: String| rows.push([name.to_owned(), value]);
    say("health", status.health);
    say("epoch", format!("{}, {}", status.epoch, status.phase));
    if let Some(coordinator) = status.coordinator {
        if let Some(director) = coordinator.director {
            say("cause", director.cause);
            say("director", format!("{}, {}", director.service, director.pid.address));
        }
        let leads = |member: &ServiceRef| coordinator.leader.as_ref() == Some(member);
        let member = |member| format!("{member}{}", if leads(member) { " (leads)" } else { "" });
        say("coordinators", list(coordinator.members.iter().map(member)));
        say("configuration", coordinator.config_version.to_string());
        say("cluster", coordinator.cluster.to_string());
    }
    for copy in status.director.iter().flat_map(|director| &director.copies) {
        say("copy", copying(copy));
    }
    for problem in status.problems {
        say("problem", problem);
    }
    Some(rows)
}

fn copying(copy: &CopyProgress) -> String {
    let CopyProgress { tag, service, keys, bytes, state, .. } = copy;
    let state = state.replace('_', " ");
    format!("{service} takes tag {tag}: {state}, {keys} keys, {bytes} bytes")
}

/// The nodes, what is ordered about them, and what runs there.
pub(crate) fn nodes(document: &Value) -> Option<String> {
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
    for (node, ordered) in ordered {
        let nothing = || "-".to_owned();
        let silent = "does not report".to_owned();
        rows.push([node.to_string(), nothing(), stands(&ordered), nothing(), silent]);
    }
    Some(listing(["node", "zone", "standing", "foreman", "workers"], rows))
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
    let commits = if live.accepting_commits { "commits are accepted" } else { "no commits yet" };
    Some(format!("{text}\n epoch {}, {commits}", layout.epoch))
}

/// The coordinators, and who comes or goes.
pub(crate) fn members(document: &Value) -> Option<String> {
    let Members { members, next_members, .. } = Members::deserialize(document).ok()?;
    let changes = !next_members.is_empty();
    let newcomers = next_members.iter().filter(|next| !members.contains(next));
    let rows = members.iter().chain(newcomers).map(|member| {
        let state = match (members.contains(member), next_members.contains(member)) {
            (false, _) => "joins",
            (true, false) if changes => "leaves",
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
    fn the_status_says_who_leads_and_what_is_wrong() {
        let cluster = "0123456789abcdef0123456789abcdef";
        let status = json!({
            "health": "degraded", "epoch": 7, "phase": "fully_recovered", "ready": true,
            "problems": ["there are two logs of three", "a zone has two copies"],
            "coordinator": {
                "service": "coordinator-1@a", "cluster": cluster, "group": null,
                "leader": "coordinator-1@b", "is_leader": false, "term": 1,
                "members": ["coordinator-1@a", "coordinator-1@b"], "epoch": 7,
                "director": {"epoch": 7, "service": "director-1@a", "pid": pid(5), "cause": "a test"},
                "ready_epoch": 7, "phase": "fully_recovered", "ready": true, "config_version": 9,
                "bootstrap": {"source": "raft", "epoch": 1, "config_version": 1, "rejected": []},
            },
            "director": {
                "epoch": 7, "phase": "fully_recovered", "phases": [],
                "copies": [{"tag": 1, "service": "storage-1@a", "keys": 3, "bytes": 40,
                    "store": cluster, "backlog_bytes": 0, "state": "catching_up"}],
            },
        });
        let expected = [
            "health degraded",
            "epoch 7, fully_recovered",
            "cause a test",
            "director director-1@a, a:1",
            "coordinators coordinator-1@a, coordinator-1@b (leads)",
            "configuration 9",
            &format!("cluster {cluster}"),
            "copy storage-1@a takes tag 1: catching up, 3 keys, 40 bytes",
            "problem there are two logs of three",
            "problem a zone has two copies",
        ];
        assert_eq!(words(&super::status(&status).unwrap()), expected);
        assert_eq!(super::status(&status["coordinator"]), None, "it is told as it is");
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
            "node zone standing foreman workers",
            "a z in use a:1 log-1, storage-1 (down: no room)",
            "b z draining, 1 left a:1 log-1 (starting)",
            "c - removed - does not report",
        ];
        assert_eq!(words(&super::nodes(&nodes).unwrap()), expected);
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
                "coordinator-1@b a:1 leaves",
                "coordinator-1@c a:1 joins"
            ]
        );
    }
}
