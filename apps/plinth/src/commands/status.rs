//! `plinth status`: the cluster's health, problems and load. The command works during an outage.

use std::collections::BTreeMap;
use std::process::ExitCode;

use plinth_api::backup::BackupStatus;
use plinth_api::coordinator::{ClusterHealth, HEALTH, NODES, Nodes, RECOVERIES, Recoveries};
use plinth_api::diagnosis::{Census, Finding, NodeReleases, TRAFFIC, Traffic};
use plinth_api::director::ServiceDisk;
use plinth_api::gateway::ClusterStatus;
use plinth_api::space::{ClusterSpace, StorageSpace};
use plinth_api::standby::{ClusterRole, StandbyState};
use plinth_runtime::Runtime;
use serde::Deserialize as _;

use crate::connection::request::{ANSWER, failed, request};
use crate::flags::AskArgs;
use crate::output::cells::describe_size;
use crate::output::{backups, columns, duration, following, say, size, standby_role};
use crate::shared::document::{self, ask, is_down};

/// Prints the cluster's health, its problems and its main figures.
pub(crate) fn status(args: &AskArgs) -> ExitCode {
    if args.json {
        return document::show(args, "/v1/status", |_| None);
    }
    let document = match request(args, "/v1/status", None, ANSWER) {
        Ok(document) => document,
        Err(failure) => return failed(failure),
    };
    let Ok(status) = ClusterStatus::deserialize(&document) else {
        // A coordinator returns its own status, which has another form.
        say(&document::table(&document));
        return ExitCode::SUCCESS;
    };
    // Without a ready epoch, this request would wait for its deadline.
    let is_serving_primary = status.ready && status.standby.is_none();
    let backup: Option<BackupStatus> =
        is_serving_primary.then(|| ask(args, "/v1/backup")).flatten();
    let has_standby = backup.as_ref().is_some_and(|it| it.continuous.is_some())
        && ask::<ClusterRole>(args, "/v1/standby").is_some_and(|it| it.has_standby);

    let seen = Seen {
        status,
        backup,
        has_standby,
        nodes: ask(args, NODES.path),
        health: ask(args, HEALTH.path),
        recoveries: ask(args, RECOVERIES.path),
        traffic: ask(args, TRAFFIC.path),
        unix_ms: Runtime::real().unix_ms(),
    };
    say(&columns(seen.problems().into_iter().chain(seen.figures()).chain(seen.services())));
    ExitCode::SUCCESS
}

/// Returns one line for each combination of releases, with the nodes that run it.
fn versions(nodes: &[NodeReleases]) -> Vec<String> {
    let mut groups: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    for NodeReleases { node, releases, unknown } in nodes {
        let names = releases.iter().map(String::as_str).chain((*unknown > 0).then_some("unknown"));
        groups.entry(Vec::from_iter(names).join(" and ")).or_default().push(node.as_str());
    }
    groups.iter().map(|(releases, nodes)| format!("{releases} on {}", nodes.join(", "))).collect()
}

/// Sums up the storages' live data, history and garbage, and names the holder of the history.
fn describe_space(space: &ClusterSpace) -> Option<String> {
    if space.storages.is_empty() {
        return None;
    }
    let total = |figure: fn(&StorageSpace) -> u64| size(space.storages.iter().map(figure).sum());

    let keeper = match &space.history_holder {
        Some(holder) => format!("{} held by {holder}", total(|storage| storage.held_bytes)),
        None => "kept for history_ms".to_owned(),
    };
    Some(format!(
        "{} live, {} history ({keeper}), {} garbage",
        total(|storage| storage.live_bytes),
        total(|storage| storage.history_bytes),
        total(|storage| storage.garbage_bytes),
    ))
}

/// The cluster's responses.
struct Seen {
    status: ClusterStatus,
    nodes: Option<Nodes>,
    health: Option<ClusterHealth>,
    recoveries: Option<Recoveries>,
    traffic: Option<Traffic>,
    backup: Option<BackupStatus>,
    has_standby: bool,
    unix_ms: u64,
}

impl Seen {
    fn problems(&self) -> Vec<[String; 2]> {
        let mut rows = Vec::new();
        let mut say = |name: &str, value: &str| rows.push([name.to_owned(), value.to_owned()]);
        let ClusterStatus { health, epoch, phase, findings, notices, releases, .. } = &self.status;
        let phase = match health.as_str() {
            "recovering" => format!(", {}", phase.replace('_', " ")),
            _ => String::new(),
        };
        say("health", &format!("{health}; epoch {epoch}{phase}"));

        if let Some(standby) = &self.status.standby {
            say("role", &standby_role(standby));
            if standby.state != StandbyState::Replaced {
                say("follows", &standby.url);
            }
        } else if self.has_standby {
            say("role", "primary; a standby has attached itself to the backup");
        }

        for [label, text] in self.status.etcd.iter().flat_map(following::rows) {
            say(&label, &text);
        }

        let label = |notice: &Finding| if notice.severity == "info" { "notice" } else { "warning" };
        let problems = findings.iter().map(|finding| ("problem", finding));
        for (label, finding) in problems.chain(notices.iter().map(|it| (label(it), it))) {
            say(label, &finding.cause);
            finding.effect.iter().for_each(|effect| say("  effect", effect));
            finding.action.iter().for_each(|action| say("  action", action));
        }
        say("nodes", &self.nodes());
        versions(releases).iter().for_each(|line| say("version", line));
        rows
    }

    fn figures(&self) -> Vec<[String; 2]> {
        let mut rows = Vec::new();
        let mut say = |name: &str, value: String| rows.push([name.to_owned(), value]);
        let director = self.status.director.as_ref();
        if let Some(director) = director
            && let Some(data) = director.data
        {
            let checked = director.checked_unix_ms.map(|at| format!("; checked {}", self.ago(at)));
            let size = describe_size(data.keys, data.bytes);
            say("data", format!("about {size}{}", checked.unwrap_or_default()));
        }
        if let Some(space) = describe_space(&self.status.space) {
            say("all copies", space);
        }
        if let Some(now) = self.traffic.iter().flat_map(|traffic| &traffic.samples).next() {
            let p99 = now.write_p99_ms;
            let latency = if p99 > 0.0 { format!(", 99% within {p99} ms") } else { String::new() };
            say("reads", format!("{:.0}/s", now.reads));
            say(
                "writes",
                format!("{:.0}/s{latency}, {:.0} conflicts/s", now.writes, now.conflicts),
            );
        }
        if let Some(rate) = director.and_then(|director| director.rate.as_ref()) {
            let lag = rate.storages.iter().map(|storage| storage.lag_ms).max().unwrap_or(0);
            say("storage lag", format!("{lag} ms"));
            if let Some(ServiceDisk { service, free_bytes, total_bytes }) = &rate.fullest_disk {
                let used = 100.0 * (1.0 - *free_bytes as f64 / (*total_bytes).max(1) as f64);
                let free = size(*free_bytes);
                say("fullest disk", format!("{used:.0}% used on {}; {free} free", service.node));
            }
        }
        if let Some(backup) = &self.backup {
            say("backup", backups::summary(backup));
        }
        if let Some(last) = self.recoveries.iter().flat_map(|all| &all.recoveries).next() {
            let ago = self.ago(last.started_unix_ms);
            say("last recovery", format!("{ago}, took {} ms: {}", last.duration_ms, last.cause));
        }
        let reports = self.nodes.iter().flat_map(|nodes| &nodes.nodes);
        let expiries =
            reports.filter_map(|it| Some((it.certificate.as_ref()?.expires_unix_ms?, &it.node)));
        if let Some((unix_ms, node)) = expiries.min() {
            let at = plinth_tls::format_time(unix_ms);
            say("certificates", format!("the first expires at {at}, on {node}"));
        }
        rows
    }

    fn services(&self) -> Vec<[String; 2]> {
        let mut rows = Vec::new();
        let mut say = |name: &str, value: String| rows.push([name.to_owned(), value]);
        if let Some(coordinator) = &self.status.coordinator {
            say("cluster", coordinator.cluster.to_string());
            let (version, source) = (coordinator.config_version, &coordinator.bootstrap.source);
            say("configuration", format!("number {version}; source: {source}"));
            let has_quorum = self.census().is_none_or(Census::has_quorum);
            let members = coordinator.members.iter().map(|member| {
                if self.census().is_some_and(|census| is_down(census, member)) {
                    return format!("{member} (down)");
                }
                let leads = has_quorum && coordinator.leader.as_ref() == Some(member);
                format!("{member}{}", if leads { " (leads)" } else { "" })
            });
            say("coordinators", members.collect::<Vec<_>>().join(", "));
            if let (Some(appointed), Some(_)) = (&coordinator.director, &self.status.director) {
                say("director", format!("{}, {}", appointed.service, appointed.pid.address));
            }
        }
        for copy in self.status.director.iter().flat_map(|director| &director.copies) {
            let (size, state) =
                (describe_size(copy.keys, copy.bytes), copy.state.replace('_', " "));
            say("copy", format!("tag {} to {}: {state}, {size}", copy.tag, copy.service));
        }
        rows
    }

    fn census(&self) -> Option<&Census> {
        self.health.as_ref()?.census.as_ref()
    }

    fn nodes(&self) -> String {
        let count = match (self.census(), &self.nodes) {
            (Some(Census { nodes, down, .. }), _) => {
                format!("{} of {} up", nodes.len().saturating_sub(down.len()), nodes.len())
            }
            (None, Some(nodes)) => format!("{} reporting", nodes.nodes.len()),
            (None, None) => "unknown".to_owned(),
        };
        match self.health.as_ref().and_then(|health| health.may_lose_for_availability) {
            Some(0) => count + "; tolerates no further failure",
            Some(1) => count + "; tolerates 1 failure",
            Some(spare) => format!("{count}; tolerates {spare} failures"),
            None => count,
        }
    }

    fn ago(&self, unix_ms: u64) -> String {
        format!("{} ago", duration(self.unix_ms.saturating_sub(unix_ms) / 1_000))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn problems_follow_the_health_and_count_nodes_that_are_down() {
        let finding = json!({"kind": "no_quorum", "severity": "critical", "nodes": ["b", "c"],
            "cause": "b and c are down", "effect": "no commits", "action": "start them"});
        let status = json!({"health": "unavailable", "epoch": 7, "phase": "accepting_commits",
            "ready": false, "problems": ["the same"], "findings": [finding]});
        let health = json!({"healthy": false, "reasons": ["a symptom"], "census": {
            "nodes": ["a", "b", "c"], "down": ["b", "c"], "stopped": [], "coordinators": 3,
            "coordinators_up": 1, "replication": 3, "write_nodes": 1}});
        let seen = Seen {
            backup: None,
            has_standby: false,
            status: ClusterStatus::deserialize(&status).unwrap(),
            nodes: None,
            health: Some(ClusterHealth::deserialize(&health).unwrap()),
            recoveries: None,
            traffic: None,
            unix_ms: 7_199_000,
        };
        let lines =
            |seen: &Seen| seen.problems().iter().map(|row| row.join(" ")).collect::<Vec<_>>();
        let expected = [
            "health unavailable; epoch 7",
            "problem b and c are down",
            "  effect no commits",
            "  action start them",
            "nodes 1 of 3 up",
        ];
        assert_eq!(lines(&seen), expected);
        assert_eq!(seen.ago(0), "119 min ago");
    }

    #[test]
    fn space_is_summed_over_the_storages_and_names_the_holder() {
        let storage = json!({"service": "storage-1@a", "live_bytes": 100, "history_bytes": 20,
            "held_bytes": 15, "garbage_bytes": 3});
        let space = json!({"storages": [storage, storage],
            "history_holder": {"is_backup": false, "gateway": "gateway-1@b"}});
        assert_eq!(
            describe_space(&ClusterSpace::deserialize(&space).unwrap()).unwrap(),
            "200 B live, 40 B history (30 B held by an export or a snapshot at gateway-1@b), 6 B garbage"
        );
        assert_eq!(describe_space(&ClusterSpace::default()), None);
    }

    #[test]
    fn nodes_are_grouped_by_the_releases_that_they_run() {
        let nodes = json!([
            {"node": "a", "releases": ["0.2.0"], "unknown": 0},
            {"node": "b", "releases": ["0.1.0", "0.2.0"], "unknown": 0},
            {"node": "c", "releases": ["0.2.0"], "unknown": 0},
            {"node": "d", "releases": ["0.2.0"], "unknown": 1},
            {"node": "e", "releases": [], "unknown": 9},
        ]);
        assert_eq!(
            versions(&Vec::deserialize(nodes).unwrap()),
            ["0.1.0 and 0.2.0 on b", "0.2.0 on a, c", "0.2.0 and unknown on d", "unknown on e"]
        );
    }
}
