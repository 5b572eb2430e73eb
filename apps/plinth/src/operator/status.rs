//! `plinth status`: the cluster on one screen, from what a gateway says and counts.

use std::collections::{BTreeMap, BTreeSet};
use std::process::ExitCode;
use std::time::Duration;

use plinth_api::coordinator::{ClusterHealth, Nodes, Recoveries};
use plinth_api::director::ServiceDisk;
use plinth_api::gateway::ClusterStatus;
use plinth_runtime::Runtime;
use plinth_system_config::{NodeState, SystemConfig};
use plinth_types::{NodeId, ServiceRef};
use serde::Deserialize;
use serde_json::Value;
use tokio::time::Instant;

use super::check::describe_size;
use super::summary;
use crate::cli::AskArgs;
use crate::connection::request::{ANSWER, failed, request, text};
use crate::output::columns;
use crate::output::say;

/// How long requests are counted.
const COUNTED: Duration = Duration::from_millis(500);

/// Asks for everything and prints it.
pub(crate) fn status(args: &AskArgs) -> ExitCode {
    if args.json {
        return super::configuration::ask(args, "/v1/status", None);
    }
    let before = Traffic::of(args).map(|traffic| (Instant::now(), traffic));
    let document = match request(args, "/v1/status", None, ANSWER) {
        Ok(document) => document,
        Err(failure) => return failed(failure),
    };
    let Ok(status) = ClusterStatus::deserialize(&document) else {
        return super::configuration::ask(args, "/v1/status", Some(summary::status));
    };
    let traffic = before.and_then(|(at, before)| {
        std::thread::park_timeout(COUNTED.saturating_sub(at.elapsed()));
        Some(Traffic::of(args)?.since(&before, at.elapsed()))
    });
    let details = summary::status_rows(&document).unwrap_or_default();
    let seen = Seen {
        status,
        details,
        nodes: ask(args, "/v1/nodes"),
        config: ask(args, "/v1/config"),
        health: ask(args, "/v1/cluster/health"),
        recoveries: ask(args, "/v1/recoveries"),
        traffic,
        unix_ms: Runtime::real().unix_ms(),
    };
    say(&columns(seen.rows()));
    ExitCode::SUCCESS
}

/// A part of it; none where nobody can say it now.
fn ask<T: for<'a> Deserialize<'a>>(args: &AskArgs, path: &str) -> Option<T> {
    let document: Value = request(args, path, None, ANSWER).ok()?;
    T::deserialize(document).ok()
}

/// What was answered.
struct Seen {
    status: ClusterStatus,
    details: Vec<[String; 2]>,
    nodes: Option<Nodes>,
    config: Option<SystemConfig<ServiceRef>>,
    health: Option<ClusterHealth>,
    recoveries: Option<Recoveries>,
    traffic: Option<Traffic>,
    unix_ms: u64,
}

impl Seen {
    fn rows(&self) -> Vec<[String; 2]> {
        let mut rows = Vec::new();
        let mut say = |name: &str, value: String| rows.push([name.to_owned(), value]);
        let status = &self.status;
        let phase = status.phase.replace('_', " ");
        say("health", format!("{}; epoch {}, {phase}", status.health, status.epoch));
        say("nodes", self.nodes());
        if let Some(director) = &status.director
            && let Some(data) = director.data
        {
            let checked =
                director.checked_unix_ms.map(|at| ago(self.unix_ms.saturating_sub(at) / 1_000));
            let checked = checked.map(|ago| format!("; checked {ago} ago")).unwrap_or_default();
            say("data", format!("about {}{checked}", describe_size(data.keys, data.bytes)));
        }
        if let Some(traffic) = &self.traffic {
            say("reads", traffic.reads.to_string());
            say("writes", format!("{}, {:.0} conflicts/s", traffic.writes, traffic.conflicts));
        }
        if let Some(rate) = status.director.as_ref().and_then(|director| director.rate.as_ref()) {
            let lag = rate.storages.iter().map(|storage| storage.lag_ms).max().unwrap_or(0);
            let limit = rate.per_second.map(|limit| format!("; {limit} transactions/s may begin"));
            say("storages", format!("{lag} ms behind at most{}", limit.unwrap_or_default()));
            if let Some(ServiceDisk { service, free_bytes, total_bytes }) = &rate.fullest_disk {
                let (free, node) = (100 * free_bytes / (*total_bytes).max(1), &service.node);
                say("disks", format!("{free} % free at least: {} GB on {node}", free_bytes >> 30));
            }
        }
        if let Some(last) = self.recoveries.iter().flat_map(|all| &all.recoveries).next() {
            let ago = ago(self.unix_ms.saturating_sub(last.started_unix_ms) / 1_000);
            say("last recovery", format!("{ago} ago, {} ms: {}", last.duration_ms, last.cause));
        }
        let reports = self.nodes.iter().flat_map(|nodes| &nodes.nodes);
        let expiries =
            reports.filter_map(|it| Some((it.certificate.as_ref()?.expires_unix_ms?, &it.node)));
        if let Some((unix_ms, node)) = expiries.min() {
            let at = plinth_tls::format_time(unix_ms);
            say("certificates", format!("the first expires at {at}, on {node}"));
        }
        let details = ["coordinators", "director", "copy"];
        let details = self.details.iter().filter(|[name, _]| details.contains(&name.as_str()));
        details.for_each(|[name, value]| say(name, value.clone()));
        let mut problems: BTreeSet<&String> = status.problems.iter().collect();
        problems.extend(self.health.iter().flat_map(|health| &health.reasons));
        for problem in problems {
            say("problem", problem.clone());
        }
        rows
    }

    /// How many there are, which are silent, and how many more may be lost.
    fn nodes(&self) -> String {
        let reporting: BTreeSet<&NodeId> =
            self.nodes.iter().flat_map(|nodes| &nodes.nodes).map(|report| &report.node).collect();
        let known = self.config.iter().flat_map(|config| {
            let nodes = config.nodes.keys();
            nodes.filter(|node| config.node_state(node) != NodeState::Removed)
        });
        let silent: Vec<String> =
            known.filter(|node| !reporting.contains(node)).map(NodeId::to_string).collect();
        let all = reporting.len() + silent.len();
        let mut words = format!("{} of {all}", reporting.len());
        if !silent.is_empty() {
            let verb = if silent.len() == 1 { "is" } else { "are" };
            words += &format!("; {} {verb} silent: start or replace", silent.join(", "));
        }
        match self.health.as_ref().and_then(|health| health.may_lose_for_availability) {
            Some(0) => words + "; none may be lost now",
            Some(spare) => words + &format!("; {spare} may be lost"),
            None => words,
        }
    }
}

fn ago(seconds: u64) -> String {
    match seconds {
        0..120 => format!("{seconds} s"),
        120..7_200 => format!("{} min", seconds / 60),
        7_200..172_800 => format!("{} h", seconds / 3_600),
        _ => format!("{} days", seconds / 86_400),
    }
}

/// Requests of one kind: how many a second, and how many were answered within each bound, in seconds.
#[derive(Clone, Debug, Default, PartialEq)]
struct Counted {
    requests: f64,
    within: BTreeMap<u64, f64>,
}

impl std::fmt::Display for Counted {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:.0}/s", self.requests)?;
        let all = self.within.values().copied().fold(0.0, f64::max);
        let bound = self.within.iter().find(|(_, count)| all > 0.0 && **count >= 0.99 * all);
        match bound {
            Some((bound, _)) if *bound < u64::MAX => {
                write!(f, ", 99 % within {} ms", *bound as f64 / 1_000.0)
            }
            _ => Ok(()),
        }
    }
}

/// What users ask of a gateway.
#[derive(Clone, Debug, Default, PartialEq)]
struct Traffic {
    reads: Counted,
    writes: Counted,
    conflicts: f64,
}

impl Traffic {
    fn of(args: &AskArgs) -> Option<Traffic> {
        text(args, "/metrics").ok().map(|metrics| Traffic::parse(&metrics))
    }

    /// Reads the counters of the routes that are about data.
    fn parse(metrics: &str) -> Traffic {
        let mut traffic = Traffic::default();
        for line in metrics.lines() {
            let Some(rest) = line.strip_prefix("plinth_http_request") else { continue };
            let Some((name, rest)) = rest.split_once('{') else { continue };
            let Some((labels, count)) = rest.rsplit_once("} ") else { continue };
            let label = |name: &str| {
                let (_, value) = labels.split_once(&format!("{name}=\""))?;
                value.split('"').next()
            };
            let route = label("route").unwrap_or_default();
            let is_data = ["/v1/keys", "/v1/transactions"].iter().any(|it| route.starts_with(it));
            let (Ok(count), true) = (count.parse::<f64>(), is_data) else { continue };
            let is_read = label("method") == Some("GET");
            let kind = if is_read { &mut traffic.reads } else { &mut traffic.writes };
            if name == "s_total" {
                kind.requests += count;
                if matches!(label("status"), Some("409" | "412")) {
                    traffic.conflicts += count;
                }
            } else if name == "_seconds_bucket" {
                let bound = label("le").and_then(|bound| bound.parse::<f64>().ok());
                // Microseconds are whole numbers, and ordered.
                let bound = bound.filter(|bound| bound.is_finite()).map(|it| (it * 1e6) as u64);
                *kind.within.entry(bound.unwrap_or(u64::MAX)).or_default() += count;
            }
        }
        traffic
    }

    /// What has come since, by the second.
    fn since(self, before: &Traffic, took: Duration) -> Traffic {
        let per_second = |now: f64, before: f64| (now - before).max(0.0) / took.as_secs_f64();
        let counted = |now: Counted, before: &Counted| {
            let past = |bound: &u64| before.within.get(bound).copied().unwrap_or_default();
            let within = now.within.iter().map(|(bound, now)| (*bound, now - past(bound)));
            Counted {
                requests: per_second(now.requests, before.requests),
                within: within.collect(),
            }
        };
        Traffic {
            reads: counted(self.reads, &before.reads),
            writes: counted(self.writes, &before.writes),
            conflicts: per_second(self.conflicts, before.conflicts),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_for_data_are_counted_by_the_second() {
        let metrics = |reads: u32, fast: u32| {
            format!(
                "plinth_http_requests_total{{method=\"GET\",route=\"/v1/keys/{{*key}}\",status=\"200\"}} {reads}\n\
                 plinth_http_requests_total{{method=\"GET\",route=\"/v1/status\",status=\"200\"}} 900\n\
                 plinth_http_requests_total{{method=\"POST\",route=\"/v1/transactions\",status=\"409\"}} 8\n\
                 plinth_http_request_seconds_bucket{{method=\"GET\",route=\"/v1/keys\",le=\"0.005\"}} {fast}\n\
                 plinth_http_request_seconds_bucket{{method=\"GET\",route=\"/v1/keys\",le=\"+Inf\"}} {reads}\n"
            )
        };
        let before = Traffic::parse(&metrics(100, 40));
        assert_eq!(
            (before.reads.requests, before.writes.requests, before.conflicts),
            (100.0, 8.0, 8.0)
        );
        let now = Traffic::parse(&metrics(300, 240)).since(&before, Duration::from_secs(2));
        assert_eq!(now.reads.to_string(), "100/s, 99 % within 5 ms");
        assert_eq!(now.writes.to_string(), "0/s");
    }

    #[test]
    fn a_silent_node_is_named() {
        let status = serde_json::json!({"health": "degraded", "epoch": 7, "phase": "fully_recovered",
            "ready": true, "problems": ["one"], "coordinator": null, "director": null});
        let health = serde_json::json!({"healthy": false, "may_lose_for_data": 1,
            "may_lose_for_availability": 0, "reasons": ["one", "two"]});
        let seen = Seen {
            status: ClusterStatus::deserialize(&status).unwrap(),
            details: vec![
                ["copy".to_owned(), "a".to_owned()],
                ["epoch".to_owned(), "7".to_owned()],
            ],
            nodes: Some(Nodes { nodes: Vec::new(), ordered: Vec::new() }),
            config: None,
            health: ClusterHealth::deserialize(&health).ok(),
            recoveries: None,
            traffic: None,
            unix_ms: 0,
        };
        let rows = seen.rows().map_words();
        assert_eq!(rows[0], "health degraded; epoch 7, fully recovered");
        assert_eq!(rows[1], "nodes 0 of 0; none may be lost now");
        assert_eq!(&rows[2..], ["copy a", "problem one", "problem two"], "each problem once");
        assert_eq!(
            (ago(90), ago(7_199), ago(200_000)),
            ("90 s".into(), "119 min".into(), "2 days".into())
        );
    }

    trait MapWords {
        fn map_words(self) -> Vec<String>;
    }
    impl MapWords for Vec<[String; 2]> {
        fn map_words(self) -> Vec<String> {
            self.into_iter().map(|row| row.join(" ")).collect()
        }
    }
}
