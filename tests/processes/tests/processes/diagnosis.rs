//! What an operator is told when nodes go down, and whether doing as told restores the cluster's health.

use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, bail, ensure};
use plinth_api::coordinator::Processes;
use plinth_api::gateway::ClusterStatus;
use plinth_test_processes::cluster::{own_findings, with_own_findings};
use plinth_test_processes::machines::Machines;
use plinth_test_processes::{Added, client, eventually, executable, signal, stores};
use rustix::process::Signal;

use crate::Outcome;

/// Selects the alternative of a remedy that applies if a node never returns.
const LOST: &str = " is lost for good, ";

/// An operator of three machines, who knows only what `plinth status` prints.
struct Operator<'a> {
    directory: &'a Path,
    gateway: String,
    machines: Machines,
    replacement: Option<Added>,
}

impl Operator<'_> {
    fn start(directory: &Path) -> anyhow::Result<Operator<'_>> {
        let mut machines = Machines::new(directory, 3)?;
        machines.set_one_process(false);
        (1..=3).try_for_each(|machine| machines.start(machine))?;
        let gateway = eventually("the gateway of node-1", || {
            let Processes { processes } = machines.get_json(1, "/v1/processes")?;
            let mut gateways = processes.into_iter().filter(|row| row.service == "gateway-1");
            Ok(gateways.find(|row| row.node.as_str() == "node-1").context("not listed")?.url)
        })?;
        Ok(Operator { directory, gateway, machines, replacement: None })
    }

    /// Runs `plinth` with these arguments, and returns its output with single spaces between words.
    fn run(&self, arguments: &str) -> anyhow::Result<String> {
        let output = Command::new(executable()?)
            .args(arguments.split(' '))
            .env("PLINTH_URL", &self.gateway)
            .env("PLINTH_ADMIN_TOKEN_FILE", self.directory.join("admin-token"))
            .output()?;
        ensure!(output.status.success(), "{arguments}: {output:?}");
        let text = String::from_utf8(output.stdout)?;
        let lines = text.lines().map(|line| Vec::from_iter(line.split_whitespace()).join(" "));
        Ok(Vec::from_iter(lines).join("\n"))
    }

    /// Waits until a command prints all of these phrases, and returns its output.
    fn sees(&self, arguments: &str, phrases: &[&str]) -> anyhow::Result<String> {
        eventually(arguments, || {
            let text = self.run(arguments)?;
            ensure!(phrases.iter().all(|it| text.contains(it)), "not all of {phrases:?} in {text}");
            Ok(text)
        })
    }

    /// Waits for this health and these findings in `/v1/status`, and for a label in the metrics.
    fn expect(&self, health: &str, kinds: &[&str], label: &str) -> Outcome {
        let http = client()?;
        let get = |path: &str| http.get(format!("{}{path}", self.gateway)).send();
        eventually(health, || {
            let status: ClusterStatus = get("/v1/status")?.json()?;
            let found: Vec<&str> =
                own_findings(&status).into_iter().map(|it| it.kind.as_str()).collect();
            ensure!(status.health == health && found == kinds, "{status:#?}");
            let metrics = get("/metrics")?.text()?;
            let mut findings =
                metrics.lines().filter(|it| it.starts_with("plinth_cluster_finding"));
            // On a busy machine, this finding takes the place of the kind `none`.
            let is_starved = |line: &str| kinds.is_empty() && line.contains("cpu_starved");
            ensure!(findings.any(|line| line.contains(label) || is_starved(line)), "{metrics}");
            Ok(())
        })
    }

    /// Carries out the first step of the first remedy until the cluster is healthy.
    ///
    /// No step is taken twice, so advice that repeats itself times out. With `is_lost`, stopped nodes cannot be started.
    fn follow_remedies(&mut self, is_lost: bool) -> Outcome {
        let mut done: Vec<String> = Vec::new();
        loop {
            let step = eventually("a new step that succeeds, or health", || {
                let status = with_own_findings(&self.run("status")?);
                let Some(action) = status.lines().find_map(|it| it.strip_prefix("action ")) else {
                    let is_healthy = status.contains("health ready")
                        && status.contains("3 of 3 up; tolerates 1 failure")
                        && !status.contains("problem");
                    ensure!(is_healthy, "{status}");
                    ensure!(!is_lost || self.run("nodes")?.contains("removed"), "{status}");
                    return Ok(None);
                };
                let remedy = action.split_once(LOST).filter(|_| is_lost).map_or(action, |it| it.1);
                let alternative = remedy.split("; ").next().unwrap_or(remedy);
                let step = alternative.split(", then ").next().unwrap_or(alternative);
                ensure!(!done.iter().any(|it| it == step), "after {done:?}: {status}");
                self.carry_out(step, is_lost).with_context(|| status.clone())?;
                Ok(Some(step.to_owned()))
            })?;
            let Some(step) = step else { return Ok(()) };
            eprintln!("done: {step}");
            done.push(step);
        }
    }

    /// Fails for a step that only time can complete.
    fn carry_out(&mut self, step: &str, is_lost: bool) -> Outcome {
        let quoted = step.split('`').nth(1).unwrap_or_default();
        if step.starts_with("run `plinth ") {
            self.run(quoted.trim_start_matches("plinth "))?;
        } else if step.starts_with("start a new node") && self.replacement.is_none() {
            // The new machine inherits the address of the lost one, so the order of the steps matters.
            let address = self.machines.coordinator(3)?.replace("http://", "");
            let flags = quoted.replace("HOST:PORT", &address);
            let flags = Vec::from_iter(flags.split_whitespace());
            self.replacement = Some(Added::start(self.directory, "node-4", &flags)?);
        } else if step.starts_with("start node-") && !is_lost {
            for word in step.split([' ', ',']).filter_map(|word| word.strip_prefix("node-")) {
                let machine = word.parse()?;
                // A node that has just started is still reported as down.
                if !self.machines.is_running(machine) {
                    self.machines.start(machine)?;
                }
            }
        } else {
            bail!("nothing to do for {step:?}");
        }
        Ok(())
    }

    /// Returns the logs of all workers.
    fn logs(&self) -> anyhow::Result<String> {
        let mut logs = String::new();
        for machine in 1..=3 {
            for entry in std::fs::read_dir(self.directory.join(format!("node-{machine}")))? {
                let path = entry?.path();
                if path.to_string_lossy().contains(".log") {
                    logs += &String::from_utf8_lossy(&std::fs::read(path)?);
                }
            }
        }
        Ok(logs)
    }

    /// Returns the lines at level ERROR in the logs of all workers.
    fn logged_errors(&self) -> anyhow::Result<Vec<String>> {
        let logs = self.logs()?;
        ensure!(logs.contains("the process ends: shard boundaries change"), "no split is logged");
        Ok(logs.lines().filter(|line| line.contains("ERROR")).map(str::to_owned).collect())
    }
}

#[test]
fn status_names_the_nodes_that_are_down_and_its_remedies_restore_health() -> Outcome {
    let directory = tempfile::tempdir()?;
    let mut operator = Operator::start(directory.path())?;
    operator.expect("ready", &[], r#"kind="none""#)?;
    let printed = Command::new(executable()?).arg("--version").output()?.stdout;
    let version = String::from_utf8(printed)?.trim().replace("plinth", "version");
    operator.sees("status", &[&format!("{version} on node-1, node-2, node-3")])?;
    operator.run("put kept value")?;

    operator.run("shards split m")?;
    let errors = eventually("the end of the split's epoch", || operator.logged_errors())?;
    let is_of_split = |it: &String| it.contains("shard boundaries") || it.contains("stale_epoch");
    ensure!(!errors.iter().any(is_of_split), "{errors:#?}");

    operator.machines.stop(3)?;
    operator.expect("degraded", &["node_down"], r#"subject="node-3""#)?;
    operator.sees("status", &["2 of 3 up", "2 nodes instead of 3", "@node-3 (down)"])?;
    operator.sees("nodes", &["node-3 - down"])?;

    operator.machines.stop(2)?;
    operator.expect("unavailable", &["no_quorum"], r#"kind="no_quorum""#)?;
    let phrases = ["node-2 and node-3 are down", "commits are not accepted", "1 of 3 up"];
    let status = operator.sees("status", &phrases)?;
    ensure!(!status.contains("accepting commits") && !status.contains('{'), "{status}");
    // The manual recommends these commands for an outage.
    let address = operator.machines.coordinator(2)?.replace("http://", "");
    operator.sees("members", &[&format!("coordinator-1@node-2 {address} down")])?;
    operator.sees("nodes", &["node-2 - down"])?;
    let refusal = operator.run("recover --without node-2,node-9").err().context("accepted")?;
    ensure!(refusal.to_string().contains("no node node-9 is known"), "{refusal}");
    operator.follow_remedies(false)?;

    operator.machines.stop(3)?;
    operator.sees("status", &["health degraded", LOST])?;
    operator.follow_remedies(true)?;
    let members = operator.sees("members", &["coordinator-1@node-4"])?;
    ensure!(!members.contains("node-3"), "{members}");
    operator.sees("get kept", &["value"]).map(drop)
}

#[test]
fn a_coordinator_that_is_down_is_not_logged_for_every_read() -> Outcome {
    const READS: usize = 50;
    let directory = tempfile::tempdir()?;
    let mut operator = Operator::start(directory.path())?;
    operator.expect("ready", &[], r#"kind="none""#)?;
    operator.machines.stop(3)?;
    operator.expect("degraded", &["node_down"], r#"subject="node-3""#)?;

    for _ in 0..READS {
        operator.sees("config", &["storage_lost_ms"])?;
    }

    // On a busy machine, the running coordinators may miss a few heartbeats too.
    let warnings = operator.logs()?.matches("a coordinator does not answer its leader").count();
    ensure!((1..READS / 2).contains(&warnings), "{warnings} warnings");
    Ok(())
}

#[test]
fn a_service_that_cannot_start_is_reported_with_its_reason() -> Outcome {
    let directory = tempfile::tempdir()?;
    let operator = Operator::start(directory.path())?;
    operator.expect("ready", &[], r#"kind="none""#)?;
    operator.run("put kept value")?;
    let Processes { processes } = operator.machines.get_json(1, "/v1/processes")?;
    let mut storages = processes.iter().filter(|row| row.service == "storage-1");
    let storage = storages.find(|row| row.node.as_str() == "node-3").context("not listed")?;

    let (data, away) =
        (stores::directory(directory.path(), "storage-1", "node-3"), directory.path().join("away"));
    signal(storage.os_pid, Signal::STOP)?;
    std::fs::rename(&data, &away)?;
    std::fs::write(&data, "")?;
    signal(storage.os_pid, Signal::KILL)?;
    let kinds = ["service_down", "service_restarting"];
    operator.expect("degraded", &kinds, r#"kind="service_restarting""#)?;
    operator.sees("status", &["storage-1@node-3 is not running", "run `plinth nodes`"])?;
    operator.sees("status", &["storage-1@node-3 keeps restarting"])?;
    operator.sees("nodes", &[&data.display().to_string()])?;

    std::fs::remove_file(&data)?;
    std::fs::rename(&away, &data)?;
    operator.expect("ready", &[], r#"kind="none""#)?;
    operator.sees("get kept", &["value"]).map(drop)
}
