//! What `plinth up` reports to a person at a terminal, or to the process that waits until the
//! cluster is ready and then returns (`--detach`).

use std::path::Path;
use std::process::ExitCode;

use plinth_api::coordinator::ProcessRow;
use plinth_api::standby::{StandbyState, StandbyStatus};
use serde::Serialize;

use super::cluster::Cluster;
use crate::output::{FIND_SYSTEM_TRANSACTION, fail, listing, note, standby_role};

/// What `--json` prints.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Report {
    /// From the start of the command to readiness, in milliseconds.
    pub(crate) ready_ms: u64,
    /// The gateways' URLs.
    pub(crate) gateways: Vec<String>,
    /// The URLs of etcd's API, if it is on.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) etcd: Vec<String>,
    /// The trace store's URL.
    pub(crate) jaeger: Option<String>,
    /// The id of the trace of the latest recovery.
    #[serde(skip)]
    pub(crate) recovery_trace: Option<String>,
    /// Present if the cluster is a standby.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) standby: Option<StandbyStatus>,
    /// Every process.
    pub(crate) processes: Vec<ProcessRow>,
}

/// Marks a line that is to be passed on to a person.
pub(crate) const SAY: &str = "say ";
/// Marks a status line that replaces the previous one on a terminal.
pub(crate) const REDRAW: &str = "redraw ";
/// Marks an error that is to be passed on.
pub(crate) const ERROR: &str = "error ";
/// Marks the last line: the report as JSON.
pub(crate) const READY: &str = "ready ";

/// Where `plinth up` speaks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Voice {
    /// Progress to standard error, the result to standard output.
    Terminal,
    /// Marked lines to standard output, read by the process that detached this one. Nothing is said
    /// there after the last line: nobody reads it any more.
    Lines,
}

impl Voice {
    pub(crate) const fn new(background: bool) -> Voice {
        if background { Voice::Lines } else { Voice::Terminal }
    }

    /// Says what is waited for.
    pub(crate) fn progress(self, text: &str) {
        use std::io::Write as _;
        match self {
            Voice::Terminal => note!("plinth: {text}"),
            // The reader may have gone; that is no reason to fail.
            Voice::Lines => {
                let _ = writeln!(std::io::stdout(), "{SAY}{text}");
            }
        }
    }

    /// Replaces the status line on a terminal.
    pub(crate) fn redraw(self, line: &str) {
        use std::io::Write as _;
        match self {
            Voice::Terminal => crate::output::redraw(line),
            Voice::Lines => drop(writeln!(std::io::stdout(), "{REDRAW}{line}")),
        }
    }

    /// Reports the error that ends the command, and returns the exit status.
    pub(crate) fn error(self, status: u8, error: &anyhow::Error) -> ExitCode {
        use std::io::Write as _;
        let message = format!("{error:#}");
        if self == Voice::Lines {
            for line in message.lines() {
                let _ = writeln!(std::io::stdout(), "{ERROR}{line}");
            }
        }
        fail(status, &message)
    }

    /// Says that the cluster is ready.
    pub(crate) fn ready(self, report: &Report, cluster: &Cluster, json: bool) {
        use std::io::Write as _;
        let line = serde_json::to_string(report).unwrap_or_default();
        let text = match self {
            Voice::Terminal if json => line,
            Voice::Terminal => table(report, cluster),
            Voice::Lines if json => format!("{READY}{line}"),
            Voice::Lines => {
                let table = table(report, cluster);
                let lines: String = table.lines().map(|line| format!("{SAY}{line}\n")).collect();
                format!("{lines}{READY}")
            }
        };
        let _ = writeln!(std::io::stdout(), "{text}");
        let _ = std::io::stdout().flush();
    }
}

/// What `curl` must be told to trust the cluster.
fn trust(cluster: &Cluster) -> String {
    let ca = cluster.tls.as_ref().map(|tls| tls.join(plinth_tls::CA_FILE));
    ca.map(|ca| format!("--cacert {} ", quoted(&ca))).unwrap_or_default()
}

/// Quotes a path for a POSIX shell.
fn quoted(path: &Path) -> String {
    let path = path.to_string_lossy();
    // Only a NUL byte cannot be quoted, and no path has one.
    shlex::try_quote(&path).unwrap_or_default().into_owned()
}

/// Describes where a cluster's logs are.
pub(crate) fn log_location(cluster: &Cluster) -> String {
    if cluster.has_log_files {
        format!("{}/*/*.log", quoted(&cluster.data_dir))
    } else {
        "on standard error".to_owned()
    }
}

fn process_table(processes: &[ProcessRow]) -> String {
    let rows = processes.iter().map(|row| {
        let (node, process) = (row.node.to_string(), row.os_pid.to_string());
        [node, row.service.clone(), row.role.clone(), process, row.url.clone()]
    });
    listing(["node", "service", "role", "process", "url"], rows)
}

/// The table for people.
fn table(report: &Report, cluster: &Cluster) -> String {
    let table = process_table(&report.processes);
    let mut text = format!("{table}\n\nready after {} ms\n", report.ready_ms);
    let mut line = |name: &str, value: &str| {
        text.push_str(&format!("  {name:<9} {value}\n"));
    };
    if let Some(standby) = &report.standby {
        line("role", &standby_role(standby));
        if standby.state == StandbyState::Replaced {
            line(
                "",
                "`plinth demote` discards the commits that the new primary lacks, and follows it",
            );
        } else {
            line("follows", &standby.url);
        }
    }
    line("gateways", &report.gateways.join("  "));
    if !report.etcd.is_empty() {
        // etcd's clients take their endpoints in this form.
        line("etcd", &report.etcd.join(","));
    }
    if let Some(jaeger) = &report.jaeger {
        line("traces", jaeger);
        if let Some(id) = &report.recovery_trace {
            line("bootstrap", &format!("{jaeger}/trace/{id}{FIND_SYSTEM_TRANSACTION}"));
        }
    }
    line("logs", &log_location(cluster));
    if let Some(gateway) = report.gateways.first() {
        let trust = trust(cluster);
        line("try", &format!("curl {trust}{gateway}/v1/status"));
        // With a client authority, or at a standby, this anonymous write would be refused.
        if cluster.etcd_client_ca.is_none() && report.standby.is_none() {
            line("", &format!("curl {trust}-X PUT {gateway}/v1/keys/hello -d world"));
        }
    }
    // Any coordinator passes it on to the leader.
    if let Some(coordinator) = cluster.file.coordinators.first() {
        line(
            "admin",
            &format!(
                "curl {}-H \"Authorization: Bearer $(cat {})\" -H 'content-type: application/json' -d '{{\"reason\":\"a test\"}}' {}/v1/recoveries",
                trust(cluster),
                quoted(&cluster.token_path()),
                cluster.url(&coordinator.address())
            ),
        );
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_process_has_a_row() {
        let process = ProcessRow {
            service: "log-1".to_owned(),
            node: "node-1".parse().unwrap(),
            os_pid: 42,
            url: "http://127.0.0.1:4501".to_owned(),
            role: "serving".to_owned(),
        };
        let expected = [
            " node    service  role     process  url",
            " node-1  log-1    serving  42       http://127.0.0.1:4501",
        ];
        assert_eq!(process_table(&[process]), expected.join("\n"));
    }
}
