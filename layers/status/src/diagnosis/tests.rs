use std::time::Duration;

use plinth_api::director::RateStatus;
use plinth_api::node_faults::{NodeFaults, TestResult};
use plinth_types::{Tag, Version};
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
        full_users: 0,
        space: plinth_api::space::ClusterSpace::default(),
        backups: Vec::new(),
        is_restoring: false,
        nodes: Some(Nodes { nodes: Vec::new(), ordered: Vec::new() }),
        topology: None,
    }
}

fn census(seen: &mut Observation) -> &mut Census {
    seen.health.as_mut().unwrap().census.as_mut().unwrap()
}

fn degrade(seen: &mut Observation, shortcoming: Shortcoming) {
    let director = seen.director.as_mut().unwrap();
    director.degraded.push(shortcoming.to_string());
    director.shortcomings.push(shortcoming);
}

fn stall(seen: &mut Observation, blocker: Blocker) {
    let director = seen.director.as_mut().unwrap();
    director.stalled = Some(blocker.description.clone());
    director.blocker = Some(blocker);
}

fn storage(node: u32) -> ServiceRef {
    format!("storage-1@node-{node}").parse().unwrap()
}

/// A team that has `present` of `wanted` copies, and unavailable members on the `absent` nodes.
fn copies(tag: u32, present: usize, wanted: usize, absent: &[u32]) -> Shortcoming {
    let absent = absent.iter().copied().map(storage).collect();
    Shortcoming::MissingCopies { tag: Tag(tag), present, wanted, absent }
}

fn two_logs_in(zone: &str, tag: u32) -> Shortcoming {
    Shortcoming::CrowdedLogs { tag: Tag(tag), zone: zone.parse().unwrap(), count: 2 }
}

fn lagging(node: u32, reason: LogLag) -> Shortcoming {
    Shortcoming::LaggingLog { service: format!("log-1@node-{node}").parse().unwrap(), reason }
}

fn damaged(node: u32, tag: Option<Tag>, damage: DamageKind) -> Shortcoming {
    Shortcoming::Damaged { service: storage(node), tag, damage }
}

fn lose(seen: &mut Observation, down: &[u32]) {
    let up = 3 - down.len() as u32;
    *census(seen) =
        Census { down: nodes(down), coordinators_up: up, write_nodes: up, ..census(seen).clone() };
    seen.health.as_mut().unwrap().may_lose_for_availability = Some(0);
    degrade(seen, copies(0, 2, 3, &[]));
    degrade(seen, two_logs_in("node-1", 1));
    stall(seen, Blocker::new("storage-1@node-3 has not caught up").blaming(&nodes(&[3])));
}

fn fill(seen: &mut Observation, node: u32) {
    let service = format!("log-1@node-{node}").parse().unwrap();
    degrade(seen, Shortcoming::FullDisk { service, free_mib: 9, reserve_mib: 64 });
}

fn exclude(seen: &mut Observation) {
    let node: NodeId = "node-2".parse().unwrap();
    let mut faults = NodeFaults::default();
    faults.exclude(&node, "it was silent".to_owned(), Duration::ZERO);
    faults.tested(&node, TestResult::Failed("it does not respond".to_owned()), Duration::ZERO);
    for (_, shortcoming) in faults.describe(&BTreeSet::from([node])) {
        degrade(seen, shortcoming);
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
    seen.director.as_mut().unwrap().phase = "locking".to_owned();
    let blocker = Blocker::new("log-1@node-3 has not answered; see `plinth recover`");
    stall(seen, blocker.blaming(&nodes(&[3])).suggesting_recovery());
    seen.probe = None;
}

fn lose_leader(seen: &mut Observation) {
    let coordinator = seen.coordinator.as_mut().unwrap();
    coordinator.ready = false;
    coordinator.problem = Some("the coordinators have no leader".to_owned());
    coordinator.blocker = coordinator.problem.clone().map(Blocker::new);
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
        "node-3 is down or unreachable; commits continue, but are stored on 2 nodes instead of 3; \
         2 of 3 coordinators are running; another node failure can stop commits; start node-3; if node-3 is lost",
    ),
    (
        "coordinator's node down, and its copies replaced",
        |seen| (census(seen).down, census(seen).coordinators_up) = (nodes(&[3]), 2),
        "degraded",
        &["warning node_down node-3"],
        "with `--coordinator HOST:PORT`; status then shows the next of",
    ),
    (
        "lagging log",
        |seen| {
            degrade(seen, lagging(2, LogLag::Stuck));
            seen.surveyed.push(lagging(2, LogLag::Behind));
        },
        "degraded",
        &["warning log_behind node-2"],
        "it makes no progress; commits continue on the other logs",
    ),
    (
        "log of a node that is down",
        |seen| {
            lose(seen, &[3]);
            degrade(seen, lagging(3, LogLag::Ended));
        },
        "degraded",
        &["warning node_down node-3"],
        "node-3 is down",
    ),
    (
        "too few logs",
        |seen| degrade(seen, Shortcoming::FewLogs { present: 2, wanted: 3 }),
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
            degrade(seen, copies(1, 2, 3, &[]));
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
        |seen| degrade(seen, damaged(2, None, DamageKind::Unreadable)),
        "degraded",
        &["critical replica_damaged node-2"],
        "storage-1@node-2 cannot read part of its store",
    ),
    (
        "slow disk",
        |seen| {
            let description = "the disk of node-2 takes 900 ms per sync".to_owned();
            degrade(seen, Shortcoming::ImpairedNodes { nodes: nodes(&[2]), description });
        },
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
            let rate = json!({"per_second": 250, "reason": "storage-1@node-3 lags",
                "limited_by": "storage-1@node-3", "storages": []});
            let rate: RateStatus = serde_json::from_value(rate).unwrap();
            seen.director.as_mut().unwrap().rate = Some(rate);
        },
        "ready",
        &["warning overloaded node-3"],
        "storage-1@node-3 lags; commits are limited to 250 per second",
    ),
    (
        "damaged replica",
        |seen| degrade(seen, damaged(2, Some(Tag(1)), DamageKind::Differs)),
        "degraded",
        &["critical replica_damaged node-2"],
        "plinth check",
    ),
    (
        "every replica damaged, which only the gateway knows so far",
        |seen| {
            let damage = |node| damaged(node, None, DamageKind::Unreadable);
            seen.surveyed = [1, 2, 3].map(damage).into();
        },
        "degraded",
        &["critical replica_damaged node-1 node-2 node-3"],
        "first run `plinth export --skip-damaged`, or stop the nodes and copy their data directories",
    ),
    (
        "two storages late for the gateway",
        |seen| seen.surveyed = [0, 1].map(|tag| copies(tag, 1, 3, &[2, 3])).into(),
        "degraded",
        &["warning under_replicated node-2 node-3"],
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
        |seen| degrade(seen, copies(0, 1, 3, &[2, 3])),
        "degraded",
        &[
            "critical config_team_unavailable node-2 node-3",
            "warning under_replicated node-2 node-3",
        ],
        "the next recovery will stop commits",
    ),
    (
        "copies in one zone",
        |seen| {
            let zone = "rack-1".parse().unwrap();
            degrade(seen, Shortcoming::CrowdedCopies { tag: Tag(1), zone, count: 2 });
        },
        "degraded",
        &["warning under_replicated"],
        "another zone",
    ),
    (
        "second log on a healthy node",
        |seen| {
            degrade(seen, two_logs_in("node-2", 0));
            degrade(seen, two_logs_in("node-2", 1));
            degrade(seen, copies(1, 2, 3, &[1]));
        },
        "degraded",
        &["warning under_replicated node-1"],
        "2 of 3 copies of shard 1 are available (storage-1@node-1 is not), 2 logs of the same data \
         are in one zone (node-2); the data survives",
    ),
    (
        "no space for a new copy",
        |seen| degrade(seen, Shortcoming::NoSpaceForCopy { tag: Tag(2), megabytes: 9 }),
        "degraded",
        &["warning under_replicated"],
        "add a node or disk space",
    ),
    (
        "frozen storage",
        |seen| degrade(seen, copies(1, 2, 3, &[3])),
        "degraded",
        &["warning under_replicated node-3"],
        "check the storage that is named",
    ),
    (
        "last copies",
        |seen| {
            degrade(seen, copies(0, 1, 3, &[]));
            degrade(seen, copies(4, 1, 2, &[3]));
            degrade(seen, copies(5, 1, 2, &[3]));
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
            degrade(seen, copies(4, 1, 2, &[]));
        },
        "degraded",
        &["warning node_down node-3", "critical data_at_risk"],
        "node-3 is down",
    ),
    (
        "one copy of the service shard at replication 1",
        |seen| {
            census(seen).replication = 1;
            degrade(seen, copies(4, 1, 2, &[]));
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
        "coordinator without a census",
        |seen| {
            lose(seen, &[3]);
            seen.health.as_mut().unwrap().census = None;
        },
        "degraded",
        &["warning under_replicated", "info waiting node-3"],
        "2 of 3 copies",
    ),
];

/// Returns each finding as `severity kind nodes`.
fn summaries(findings: &[Finding]) -> Vec<String> {
    let summary = |finding: &Finding| {
        let nodes: String = finding.nodes.iter().map(|node| format!(" {node}")).collect();
        format!("{} {}{nodes}", finding.severity, finding.kind)
    };
    findings.iter().map(summary).collect()
}

#[test]
fn each_situation_is_reported_by_its_root_cause() {
    for (name, arrange, health, findings, phrase) in SITUATIONS {
        let mut seen = healthy();
        arrange(&mut seen);
        let status = seen.into_status();
        let found = summaries(&status.findings);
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
fn an_epoch_that_serves_without_a_leader_is_not_reported_as_stopped() {
    let mut seen = healthy();
    lose_leader(&mut seen);
    (seen.probe, seen.is_outage_long, seen.is_leaderless) = (Some(Ok(())), true, true);

    let status = seen.into_status();
    assert_eq!(status.health, "degraded");
    let first = &status.problems[0];
    assert!(first.contains("confirms a leader; the next failure will stop commits"), "{first}");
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

#[test]
fn lost_commits_wait_for_the_operator() {
    let mut seen = healthy();
    let loss = Shortcoming::LostCommits {
        service: storage(2),
        newest: Version(900),
        epoch: Epoch(6),
        recovery_version: Version(800),
    };
    degrade(&mut seen, loss);

    let findings = seen.findings();
    assert_eq!(summaries(&findings), ["critical replica_damaged node-2"]);
    assert_eq!(findings[0].action.as_deref(), Some("run `plinth recover`, and read its plan"));
}

#[test]
fn a_certificate_is_reported_although_the_reports_of_the_nodes_are_late() {
    let mut seen = healthy();
    let warning = "node-2: the certificate expires within 3 days";
    seen.coordinator.as_mut().unwrap().warnings.push(warning.to_owned());
    assert_eq!(seen.findings(), [], "the reports take precedence");

    seen.nodes = None;
    assert_eq!(seen.findings(), [Finding::new(FindingKind::Certificate, warning)]);
}

#[test]
fn nodes_that_are_named_like_counts_are_blamed_only_for_their_own_faults() {
    let numbered = || {
        let mut seen = healthy();
        census(&mut seen).nodes = ["1", "2", "3"].map(|name| name.parse().unwrap()).into();
        seen
    };
    let service: ServiceRef = "storage-1@3".parse().unwrap();

    let absent = vec![service.clone()];
    let last_copy = Shortcoming::MissingCopies { tag: Tag(1), present: 1, wanted: 2, absent };
    let full = Shortcoming::FullDisk { service: service.clone(), free_mib: 1, reserve_mib: 2 };
    let reason = "it has failed 1 of 2 tests".to_owned();
    let avoided =
        Shortcoming::AvoidedNode { node: service.node.clone(), probation_seconds: 2, reason };
    let cases: [(Shortcoming, &[&str]); 5] = [
        (last_copy, &["critical data_at_risk 3", "warning under_replicated 3"]),
        (Shortcoming::FewLogs { present: 2, wanted: 3 }, &["warning under_replicated"]),
        (two_logs_in("1", 3), &["warning under_replicated"]),
        (full, &["warning disk_full 3"]),
        (avoided, &["warning node_impaired 3"]),
    ];
    for (shortcoming, expected) in cases {
        let mut seen = numbered();
        degrade(&mut seen, shortcoming);
        assert_eq!(summaries(&seen.findings()), expected);
    }

    let mut seen = numbered();
    recover(&mut seen, 60_000);
    stall(&mut seen, Blocker::new("storage-1@3 is still flushing tag 1").blaming([&service.node]));
    assert_eq!(summaries(&seen.findings()), ["critical recovery_stalled 3"]);

    // The nodes of an unknown shortcoming are taken from its sentence.
    let mut seen = numbered();
    let unknown = "storage-1@3 has missed 2 ticks of tag 1".to_owned();
    seen.director.as_mut().unwrap().degraded.push(unknown);
    seen.add_unknown_shortcomings();
    assert_eq!(summaries(&seen.findings()), ["warning node_impaired 3"]);
}

#[test]
fn an_unknown_shortcoming_is_reported_beside_a_known_one() {
    let known = Shortcoming::FewLogs { present: 2, wanted: 3 };
    let unknown = "the clock of node-3 runs backwards";
    let director = json!({
        "epoch": 7, "phase": "fully_recovered", "phases": [],
        "degraded": [unknown, known.to_string()],
        "shortcomings": [{"kind": "unheard_of"}, known],
    });
    let mut seen =
        Observation { director: Some(serde_json::from_value(director).unwrap()), ..healthy() };
    seen.add_unknown_shortcomings();

    let findings = seen.findings();
    assert_eq!(summaries(&findings), ["warning node_impaired node-3", "warning under_replicated"]);
    assert_eq!(findings[0].cause, unknown);
}
