//! `plinth nodes`: lists, drains and removes nodes. The list is available during an outage.

pub(crate) mod flags;
mod keep;

use std::collections::BTreeMap;
use std::process::ExitCode;

use plinth_api::coordinator::{NODES, Nodes};
use plinth_api::foreman::{Worker, WorkerState};
use plinth_api::nodes::ListedNode;
use plinth_system_config::NodeState;
use plinth_types::NodeId;
use serde::Deserialize as _;
use serde_json::Value;

use self::flags::{NodesAction, NodesArgs, OrderArgs};
use crate::connection::request::{Sent, exchange};
use crate::flags::AskArgs;
use crate::output::cells::comma_separated;
use crate::output::listing;
use crate::shared::change::{CHANGE, dry_run_query, report};
use crate::shared::document::{self, census};

/// Lists the nodes, or gives an order about one and prints what became of it.
pub(crate) fn nodes(NodesArgs { ask: args, action }: &NodesArgs) -> ExitCode {
    let action = action.as_ref().unwrap_or(&NodesAction::List);
    let nothing = Value::Null;
    let (OrderArgs { on, dry_run }, drain, sent) = match action {
        NodesAction::List => return list_nodes(args),
        NodesAction::Keep(flags) => return keep::keep(args, flags),
        NodesAction::Drain(order) => (order, "/drain", Sent::Post(&nothing)),
        NodesAction::Undrain(order) => (order, "/drain", Sent::Delete),
        NodesAction::Remove(order) => (order, "", Sent::Delete),
    };
    let query = dry_run_query(*dry_run);
    report(args, exchange(args, &format!("/v1/nodes/{on}{drain}{query}"), &sent, CHANGE), ordered)
}

/// What became of an order, for people.
fn ordered(document: &Value) -> String {
    let text = |name: &str| document.get(name).and_then(Value::as_str).unwrap_or_default();
    let (node, number) = (text("node"), document.get("config_version").map(Value::to_string));
    let number = number.unwrap_or_default();
    let node_state = text("standing").replace('_', " ");
    let words = match text("state") {
        "dry_run" => format!("{node} would be {node_state}; nothing was done"),
        "unchanged" => format!("{node} is already {node_state} in configuration {number}"),
        "recorded" => format!(
            "{node} is {node_state} in configuration {number}, which the coordinators have recorded; no epoch was ready, so the next one will store it"
        ),
        _ => format!("{node} is {node_state}; configuration {number} is durable"),
    };
    let remaining = document.get("remaining").and_then(Value::as_array).cloned();
    let names: Vec<&str> = remaining.iter().flatten().filter_map(Value::as_str).collect();
    if names.is_empty() {
        words
    } else {
        format!("{words}\nstill on the node: {}", names.join(", "))
    }
}

/// Prints the nodes, including those that are down.
fn list_nodes(args: &AskArgs) -> ExitCode {
    document::show(args, NODES.path, |document| {
        describe_nodes(document, &census(args).unwrap_or_default().down)
    })
}

/// Lists the nodes with their state and workers. `down` are the nodes that should report and do not.
fn describe_nodes(document: &Value, down: &[NodeId]) -> Option<String> {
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
            comma_separated(node.workers.iter().map(worker)),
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::output::tests::words;
    use serde_json::json;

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
        assert_eq!(words(&describe_nodes(&nodes, &["d".parse().unwrap()]).unwrap()), expected);
    }

    #[test]
    fn an_order_is_told_in_words() {
        let told = |state: &str, node_state: &str, remaining: &[&str]| {
            ordered(&json!({"state": state, "node": "node-4", "standing": node_state,
                "config_version": 8, "remaining": remaining}))
        };
        assert_eq!(
            told("durable", "draining", &["log-1@node-4", "storage-1@node-4"]),
            "node-4 is draining; configuration 8 is durable\nstill on the node: log-1@node-4, storage-1@node-4"
        );
        assert_eq!(told("dry_run", "removed", &[]), "node-4 would be removed; nothing was done");
        assert!(told("unchanged", "in_use", &[]).starts_with("node-4 is already in use"));
        assert!(told("recorded", "draining", &[]).contains("no epoch was ready"));
    }
}
