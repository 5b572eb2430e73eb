use std::time::Duration;

use plinth_api::check::ReplicaDamage;
use plinth_api::director::RateStatus;
use plinth_api::node_faults::{NodeFaults, TestResult};
use plinth_types::{StoreId, Tag};
use serde_json::json;

use super::*;

fn nodes(numbers: &[u32]) -> Vec<NodeId> {
    numbers.iter().map(|number| format!("node-{number}").parse().unwrap()).collect()
}

/// Three healthy nodes, seen from node-1.
fn healthy() -> Observation {
    let pid =
        json!({"node": "node-2", "os_pid": 1, "incarnation": "00000000000000ff", "address": "a:1"});
    let coordinator = json!({
        "service": "coordinator-1@node-1", "cluster": "0123456789abcdef0123456789abcdef",
        "group": null, "leader": "coordinator-1@node-1", "is_leader": true, "term": 1,
        "members": ["coordinator-1@node-1", "coordinator-1@node-2", "coordinator-1@node-3"],
        "epoch": 7, "ready_epoch": 7, "phase": "fully_recovered", "ready": true,
        "director": {"epoch": 7, "service": "director-1@node-2", "pid": pid, "cause": "a test"},
        "config_version": 9,
        "bootstrap": {"source": "raft", "epoch": 1, "config_version": 1, "rejected": []},
    });
    let director = json!({"epoch": 7, "phase": "fully_recovered", "phases": []});
    let census = Census {
        nodes: nodes(&[1, 2, 3]),
        coordinators: 3,
        coordinators_up: 3,
        replication: 3,
        write_nodes: 3,
        ..Census::default()
    };
    Observation {
        node: "node-1".parse().unwrap(),
        epoch: Epoch(7),
        coordinator: Some(serde_json::from_value(coordinator).unwrap()),
        health: Some(ClusterHealth {
            healthy: true,
            may_lose_for_data: Some(2),
            may_lose_for_availability: Some(1),
            reasons: Vec::new(),
            census: Some(census),
        }),
        director: Some(serde_json::from_value(director).unwrap()),
        probe: Some(Ok(())),
        surveyed: Vec::new(),
        missing_copies: BTreeSet::new(),
        unverified: None,
        request_for_operator: None,
        is_outage_long: false,
        is_leaderless: false,
        issuers: Vec::new(),
        slow_requests: None,
        backups: Vec::new(),
        is_restoring: false,
        nodes: Some(Nodes { nodes: Vec::new(), ordered: Vec::new() }),
        topology: None,
    }
}

fn census(seen: &mut Observation) -> &mut Census {
    seen.health.as_mut().unwrap().census.as_mut().unwrap()
}

fn degrade(seen: &mut Observation, sentence: &str) {
    seen.director.as_mut().unwrap().degraded.push(sentence.to_owned());
}

fn lose(seen: &mut Observation, down: &[u32]) {
    let up = 3 - down.len() as u32;
    *census(seen) =
        Census { down: nodes(down), coordinators_up: up, write_nodes: up, ..census(seen).clone() };
    seen.health.as_mut().unwrap().may_lose_for_availability = Some(0);
    degrade(seen, "2 of 3 copies of tag 0 are available");
    degrade(seen, "2 logs of tag 1 are in zone node-1");
    seen.director.as_mut().unwrap().stalled = Some("storage-1@node-3 has not caught up".to_owned());
}

fn fill(seen: &mut Observation, node: u32) {
    let disk =
        format!("the disk of log-1@node-{node} has 9 MiB left, of which 64 MiB are a reserve");
    degrade(seen, &disk);
}

/// Uses the director's own sentence, which the diagnosis takes apart.
fn exclude(seen: &mut Observation) {
    let node: NodeId = "node-2".parse().unwrap();
    let mut faults = NodeFaults::default();
    faults.exclude(&node, "it was silent".to_owned(), Duration::ZERO);
    faults.tested(&node, TestResult::Failed("it does not respond".to_owned()), Duration::ZERO);
    for (_, sentence) in faults.describe(&BTreeSet::from([node])) {
        degrade(seen, &sentence);
    }
}

fn restart(seen: &mut Observation) {
    let pid =
        json!({"node": "node-2", "os_pid": 1, "incarnation": "00000000000000ff", "address": "a:1"});
    let worker = json!({"name": "storage-1", "state": "up", "pid": pid, "store": null,
        "announced": false, "exits": 9, "restarts": 4, "last_exit": "node-3 is to blame"});
    let report = json!({"node": "node-2", "zone": "a", "foreman": pid, "cluster": null, "kinds": [],
        "workers": [worker], "settled": true});
    seen.nodes.as_mut().unwrap().nodes.push(serde_json::from_value(report).unwrap());
}

fn recover(seen: &mut Observation, ms: u64) {
    census(seen).recovering_ms = Some(ms);
    let coordinator = seen.coordinator.as_mut().unwrap();
    (coordinator.ready, coordinator.ready_epoch) = (false, Epoch(6));
    let director = seen.director.as_mut().unwrap();
    director.phase = "locking".to_owned();
    director.stalled = Some("log-1@node-3 has not answered; see `plinth recover`".to_owned());
    seen.probe = None;
}

fn lose_leader(seen: &mut Observation) {
    let coordinator = seen.coordinator.as_mut().unwrap();
    coordinator.ready = false;
    coordinator.problem = Some("the coordinators have no leader".to_owned());
    seen.probe = None;
}

/// A name, a change to a healthy cluster, the expected health, each finding as `severity kind nodes`, and a phrase of
/// the first problem.
type Situation =
    (&'static str, fn(&mut Observation), &'static str, &'static [&'static str], &'static str);

const SITUATIONS: &[Situation] = &[
    ("healthy", |_| {}, "ready", &[], ""),
    (
        "node down",
        |seen| lose(seen, &[3]),
        "degraded",
        &["warning node_down node-3"],
        "node-3 is down or unreachable; commits continue with 2 of 3 coordinators, but each is stored on \
         2 nodes instead of 3, and another node failure can stop them; start node-3; if node-3 is lost",
    ),
    (
        "coordinator's node down, and its copies replaced",
        |seen| (census(seen).down, census(seen).coordinators_up) = (nodes(&[3]), 2),
        "degraded",
        &["warning node_down node-3"],
        "run `plinth members remove coordinator-1@node-3`",
    ),
    (
        "lagging log",
        |seen| {
            degrade(seen, "log-1@node-2 lacks recent commits: it makes no progress");
            seen.surveyed.push(format!("log-1@node-2{LACKS_COMMITS}{BEHIND}"));
        },
        "degraded",
        &["warning log_behind node-2"],
        "it makes no progress; commits continue on the other logs",
    ),
    (
        "log of a node that is down",
        |seen| {
            lose(seen, &[3]);
            degrade(seen, "log-1@node-3 lacks recent commits: its process has ended");
        },
        "degraded",
        &["warning node_down node-3"],
        "node-3 is down",
    ),
    (
        "too few logs",
        |seen| degrade(seen, "commits are on only 2 of 3 logs"),
        "degraded",
        &["warning under_replicated"],
        "on only 2 of 3 logs; the data survives fewer failures than configured; wait for a log",
    ),
    (
        "spare node down",
        |seen| (census(seen).nodes, census(seen).down) = (nodes(&[1, 2, 3, 4]), nodes(&[4])),
        "ready",
        &["warning node_down node-4"],
        "commits continue; start node-4; if node-4 is lost for good, run `plinth nodes drain node-4`",
    ),
    (
        "majority down",
        |seen| {
            lose(seen, &[2, 3]);
            (seen.director, seen.probe) = (None, None);
        },
        "unavailable",
        &["critical no_quorum node-2 node-3"],
        "node-2 and node-3 are down or unreachable; commits are not accepted",
    ),
    (
        "only the coordinators of two nodes down",
        |seen| {
            let stopped = ["coordinator-1@node-2", "coordinator-1@node-3"];
            census(seen).stopped = stopped.map(|name| name.parse().unwrap()).into();
            census(seen).coordinators_up = 1;
        },
        "degraded",
        &["critical no_quorum node-2 node-3"],
        "the next failure will stop commits",
    ),
    (
        "storage down",
        |seen| {
            census(seen).stopped = vec!["storage-1@node-2".parse().unwrap()];
            degrade(seen, "2 of 3 copies of tag 1 are available");
        },
        "degraded",
        &["warning service_down node-2"],
        "storage-1@node-2 is not running; commits continue; run `plinth nodes`",
    ),
    (
        "storage that keeps restarting, and runs at the moment",
        restart,
        "ready",
        &["warning service_restarting node-2"],
        "storage-1@node-2 keeps restarting: 4 exits within 15 minutes (the last: node-3 is to blame)",
    ),
    (
        "damaged history",
        |seen| {
            let service = "storage-1@node-2".parse().unwrap();
            degrade(seen, &ReplicaDamage::of_store(service, StoreId(1), Tag(1)).to_string());
        },
        "degraded",
        &["critical replica_damaged node-2"],
        "storage-1@node-2 cannot read part of its store",
    ),
    (
        "slow disk",
        |seen| degrade(seen, "the disk of node-2 takes 900 ms per sync"),
        "degraded",
        &["warning node_impaired node-2"],
        "the disk of node-2 takes 900 ms per sync",
    ),
    (
        "excluded node",
        exclude,
        "degraded",
        &["warning node_impaired node-2"],
        "node-2 is left out of commits because it does not respond; other nodes do its work until it \
         is healthy again, and has stayed so for 2 s; check",
    ),
    ("one full disk", |seen| fill(seen, 2), "degraded", &["warning disk_full node-2"], "a second"),
    (
        "two full disks",
        |seen| [1, 2].into_iter().for_each(|node| fill(seen, node)),
        "degraded",
        &["critical disk_full node-1 node-2"],
        "commits that add data are refused; delete keys",
    ),
    (
        "partitioned from the coordinators",
        |seen| {
            (seen.coordinator, seen.health, seen.director, seen.probe) = (None, None, None, None)
        },
        "unavailable",
        &["critical coordinators_unreachable node-1"],
        "node-1 cannot reach any coordinator",
    ),
    (
        "partitioned from the commit proxy",
        |seen| seen.probe = Some(Err("timed out".to_owned())),
        "unavailable",
        &["critical gateway_cut_off node-1"],
        "use another gateway",
    ),
    (
        "overload",
        |seen| {
            let rate =
                json!({"per_second": 250, "reason": "storage-1@node-3 lags", "storages": []});
            let rate: RateStatus = serde_json::from_value(rate).unwrap();
            seen.director.as_mut().unwrap().rate = Some(rate);
        },
        "ready",
        &["warning overloaded node-3"],
        "storage-1@node-3 lags; commits are limited to 250 per second",
    ),
    (
        "damaged replica",
        |seen| degrade(seen, "storage-1@node-2 differs from the majority of tag 1"),
        "degraded",
        &["critical replica_damaged node-2"],
        "plinth check",
    ),
    (
        "every replica damaged, which only the gateway knows so far",
        |seen| {
            let damage = |node| format!("storage-1@node-{node} cannot read part of its store");
            seen.surveyed = [1, 2, 3].map(damage).into();
        },
        "degraded",
        &["critical replica_damaged node-1 node-2 node-3"],
        "first take a backup, or stop the nodes and copy their data directories",
    ),
    (
        "two storages late for the gateway",
        |seen| {
            let late =
                |tag| format!("1 of 3 copies of tag {tag} are available (a is not) (b is not)");
            seen.surveyed = [0, 1].map(late).into();
        },
        "degraded",
        &["warning under_replicated"],
        "1 of 3 copies",
    ),
    (
        "copies unknown",
        |seen| seen.unverified = Some("no layout".to_owned()),
        "degraded",
        &["info waiting"],
        "the copies are not verified yet",
    ),
    (
        "config team lost",
        |seen| degrade(seen, "1 of 3 copies of tag 0 are available (a is not) (b is not)"),
        "degraded",
        &["critical config_team_unavailable", "warning under_replicated"],
        "the next recovery will stop commits",
    ),
    (
        "copies in one zone",
        |seen| degrade(seen, "2 copies of tag 1 are in zone rack-1"),
        "degraded",
        &["warning under_replicated"],
        "another zone",
    ),
    (
        "second log on a healthy node",
        |seen| {
            degrade(seen, "2 logs of tag 0 are in zone node-2");
            degrade(seen, "2 logs of tag 1 are in zone node-2");
            degrade(seen, "2 of 3 copies of tag 1 are available (storage-1@node-1 is not)");
        },
        "degraded",
        &["warning under_replicated node-1"],
        "2 of 3 copies of shard 1 are available (storage-1@node-1 is not), 2 logs of the same data \
         are in one zone (node-2); the data survives",
    ),
    (
        "no space for a new copy",
        |seen| {
            let waiting =
                "new copies of tag 2 wait for a node with 9 MB of free space above its reserve";
            degrade(seen, waiting);
        },
        "degraded",
        &["warning under_replicated"],
        "add a node or disk space",
    ),
    (
        "frozen storage",
        |seen| degrade(seen, "2 of 3 copies of tag 1 are available (storage-1@node-3 is not)"),
        "degraded",
        &["warning under_replicated node-3"],
        "check the storage that is named",
    ),
    (
        "last copies",
        |seen| {
            degrade(seen, "1 of 3 copies of tag 0 are available");
            degrade(seen, "1 of 2 copies of tag 4 are available (storage-1@node-3 is not)");
            degrade(seen, "1 of 2 copies of tag 5 are available (storage-1@node-3 is not)");
        },
        "degraded",
        &["critical data_at_risk node-3", "warning under_replicated node-3"],
        "data is at risk: only 1 of 2 copies of tag 4 are available (storage-1@node-3 is not), and 2 \
         shards in all have one copy left; one more failure can lose these keys",
    ),
    (
        "last copy beside a node that is down",
        |seen| {
            lose(seen, &[3]);
            degrade(seen, "1 of 2 copies of tag 4 are available");
        },
        "degraded",
        &["warning node_down node-3", "critical data_at_risk"],
        "node-3 is down",
    ),
    (
        "one copy of the service shard at replication 1",
        |seen| {
            census(seen).replication = 1;
            degrade(seen, "1 of 2 copies of tag 4 are available");
        },
        "degraded",
        &["warning under_replicated"],
        "1 of 2 copies",
    ),
    (
        "routine recovery",
        |seen| recover(seen, 300),
        "recovering",
        &["info recovering"],
        "epoch 7 is starting (a test); commits wait for the recovery",
    ),
    (
        "stalled recovery",
        |seen| recover(seen, 60_000),
        "recovering",
        &["critical recovery_stalled node-3"],
        "see `plinth recover`; commits are not accepted",
    ),
    ("election", lose_leader, "recovering", &["info recovering"], "cannot confirm epoch 7"),
    (
        "long election",
        |seen| {
            lose_leader(seen);
            seen.is_outage_long = true;
        },
        "recovering",
        &["critical recovery_stalled"],
        "the coordinators have no leader; commits are not accepted",
    ),
    (
        "stale leader",
        |seen| {
            // The coordinator still reports its last ready epoch, and its clock for the recovery has just begun again.
            census(seen).recovering_ms = Some(300);
            (seen.director, seen.probe, seen.is_leaderless) = (None, None, true);
        },
        "recovering",
        &["critical recovery_stalled"],
        "no majority of the coordinators confirms a leader; commits are not accepted",
    ),
    (
        "coordinator of an older release",
        |seen| {
            lose(seen, &[3]);
            seen.health.as_mut().unwrap().census = None;
        },
        "degraded",
        &["warning under_replicated", "info waiting"],
        "2 of 3 copies",
    ),
];

#[test]
fn each_situation_is_reported_by_its_root_cause() {
    for (name, arrange, health, findings, phrase) in SITUATIONS {
        let mut seen = healthy();
        arrange(&mut seen);
        let status = seen.into_status();
        let summary = |finding: &Finding| {
            let nodes = finding.nodes.iter().map(NodeId::as_str);
            [&*finding.severity, &*finding.kind]
                .into_iter()
                .chain(nodes)
                .collect::<Vec<_>>()
                .join(" ")
        };
        let found: Vec<String> = status.findings.iter().map(summary).collect();
        assert_eq!(found, *findings, "{name}");
        assert_eq!(status.health, *health, "{name}");
        assert_eq!(status.ready, matches!(*health, "ready" | "degraded"), "{name}");
        let first = status.problems.first().map_or("", String::as_str);
        assert!(first.contains(phrase), "{name}: {first}");
        let may_need_operator =
            matches!(*name, "stalled recovery" | "stale leader" | "config team lost")
                || found.iter().any(|it| it.contains("no_quorum"));
        assert_eq!(first.contains("plinth recover"), may_need_operator, "{name}");
        assert!(*name != "majority down" || status.phase == "unknown", "{}", status.phase);
    }
}

#[test]
fn a_starting_coordinator_does_not_hide_the_epoch() {
    let mut seen = healthy();
    seen.coordinator.as_mut().unwrap().epoch = Epoch::ZERO;
    assert!(seen.may_be_leaderless());
    assert_eq!(seen.clone().into_status().epoch, Epoch(7));

    // A cluster that has never run has nothing to recover.
    seen.epoch = Epoch::ZERO;
    assert!(!seen.may_be_leaderless());
}
