//! `plinth up` and what can be asked of it.

mod startup;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, anyhow, bail, ensure};
use plinth_api::coordinator::{ProcessRow, Processes, Status};
use plinth_api::diagnosis::Finding;
use plinth_api::director::{LiveLayout, Placed};
use plinth_api::gateway::ClusterStatus;
use plinth_api::standby::StandbyStatus;
use plinth_api::storage::{KeyValue, RangeRead, ReadAnswer, ReadRequest, ShardConfig};
use plinth_api::{ErrorCode, Problem};
use plinth_types::{Epoch, KeyRange, Version};
use reqwest::StatusCode;
use reqwest::blocking::{Client, RequestBuilder, Response};
use rustix::process::Signal;
use serde::Deserialize;
use serde::de::DeserializeOwned;

pub use self::startup::Starting;
use crate::{Process, Remains, cluster_command, eventually, executable, processes_of, signal};
pub use crate::{coordinator_ports, free_port};

/// The kinds of service whose failure ends the epoch. Once a majority of the logs commits, a failed one ends it only when it or
/// a replacement stands by.
pub const MONITORED: [&str; 5] = ["sequencer", "commit-proxy", "resolver", "log", "director"];

/// Items asked of a range at a time.
const RANGE_PIECE: u32 = 1_000;

/// Returns the findings except `cpu_starved`, which depends on what else runs on the machine.
#[must_use]
pub fn own_findings(status: &ClusterStatus) -> Vec<&Finding> {
    status.findings.iter().filter(|finding| finding.kind != "cpu_starved").collect()
}

/// Returns the output of `plinth status` with only the [`own_findings`].
#[must_use]
pub fn with_own_findings(output: &str) -> String {
    let (mut kept, mut lines) = (Vec::new(), output.lines());
    while let Some(line) = lines.next() {
        if line.contains("is short of processor time") {
            // Skip its effect and its action too.
            lines.nth(1);
        } else {
            kept.push(line);
        }
    }
    kept.join("\n")
}

/// What `plinth up --json` prints when it is ready.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Ready {
    /// From the start to ready.
    pub ready_ms: u64,
    /// URLs of the gateways.
    pub gateways: Vec<String>,
    /// URLs of etcd's API, if it is on.
    #[serde(default)]
    pub etcd: Vec<String>,
    /// URL of the trace store; none where traces go elsewhere.
    pub jaeger: Option<String>,
    /// Present if the cluster is a standby.
    pub standby: Option<StandbyStatus>,
    /// Every process.
    pub processes: Vec<ProcessRow>,
}

/// A running cluster. Dropping it kills what is left of it.
pub struct Cluster {
    directory: PathBuf,
    up: Process,
    http: Client,
    /// As it was when it became ready.
    pub ready: Ready,
}

/// `plinth up` of so many nodes in this directory, not yet started.
///
/// # Errors
/// When the executable is missing.
pub fn up(directory: &Path, nodes: u32) -> anyhow::Result<Command> {
    let mut command = cluster_command(&executable()?, directory, &["up"]);
    if !directory.join("cluster.json").exists() {
        command.args(["--nodes", &nodes.to_string()]);
    }
    Ok(command)
}

impl Cluster {
    /// Starts a cluster in a directory, new or old, and waits until it is ready.
    ///
    /// # Errors
    /// When it does not become ready; the error carries what it said.
    pub fn start(directory: &Path) -> anyhow::Result<Cluster> {
        Cluster::start_with(directory, &[])
    }

    /// The same with more flags.
    ///
    /// # Errors
    /// As [`Cluster::start`].
    pub fn start_with(directory: &Path, flags: &[&str]) -> anyhow::Result<Cluster> {
        Cluster::start_at(directory, free_port()?, flags)
    }

    /// The same with the first gateway at this port.
    ///
    /// # Errors
    /// As [`Cluster::start`].
    pub fn start_at(directory: &Path, port: u16, flags: &[&str]) -> anyhow::Result<Cluster> {
        let mut command = up(directory, 3)?;
        command.args(["--gateway-port", &port.to_string()]).args(flags);
        Cluster::run(command, directory)
    }

    /// Runs a command that prints the report of a ready cluster as one line of JSON.
    ///
    /// # Errors
    /// As [`Cluster::start`].
    pub fn run(command: Command, directory: &Path) -> anyhow::Result<Cluster> {
        Starting::run(command, directory)?.ready()
    }

    /// Its directory.
    #[must_use]
    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// The process of `plinth up`.
    #[must_use]
    pub fn os_pid(&self) -> u32 {
        self.up.id()
    }

    /// The first gateway's URL.
    ///
    /// # Errors
    /// When there is none.
    pub fn gateway(&self) -> anyhow::Result<&str> {
        self.ready.gateways.first().map(String::as_str).context("no gateway")
    }

    /// The client that the tests ask with.
    #[must_use]
    pub fn http(&self) -> &Client {
        &self.http
    }

    /// A request to a service, as a service.
    ///
    /// # Errors
    /// When the cluster secret can't be read.
    pub fn as_service(&self, request: RequestBuilder) -> anyhow::Result<RequestBuilder> {
        let secret = std::fs::read_to_string(self.directory.join("secret"))?;
        Ok(request.header(plinth_api::HEADER_SECRET, secret.trim()))
    }

    fn json<T: DeserializeOwned>(response: Response) -> anyhow::Result<T> {
        let status = response.status();
        let text = response.text()?;
        ensure!(status.is_success(), "{status}: {text}");
        Ok(serde_json::from_str(&text)?)
    }

    /// GETs a JSON document of the first gateway that answers.
    ///
    /// # Errors
    /// When none answers, or otherwise.
    pub fn get_json<T: DeserializeOwned>(&self, path: &str) -> anyhow::Result<T> {
        let mut last = anyhow::anyhow!("no gateway");
        for gateway in &self.ready.gateways {
            match self.http.get(format!("{gateway}{path}")).send() {
                Ok(answer) => return Self::json(answer),
                Err(error) => last = error.into(),
            }
        }
        Err(last)
    }

    /// The cluster in one look.
    ///
    /// # Errors
    /// When no gateway says.
    pub fn status(&self) -> anyhow::Result<ClusterStatus> {
        self.get_json("/v1/status")
    }

    /// Waits until status is `ready` and has no [`own_findings`].
    ///
    /// # Errors
    /// That does not happen in time.
    pub fn until_healthy(&self) -> anyhow::Result<()> {
        eventually("health", || {
            let status = self.status()?;
            let (health, findings) = (&status.health, own_findings(&status));
            ensure!(health == "ready" && findings.is_empty(), "{health}: {findings:#?}");
            Ok(())
        })
    }

    /// The latest epoch.
    ///
    /// # Errors
    /// When no gateway says.
    pub fn epoch(&self) -> anyhow::Result<u64> {
        Ok(self.status()?.epoch.0)
    }

    /// The coordinators that run, by their names.
    ///
    /// # Errors
    /// When no gateway says, or one of them does not answer.
    pub fn coordinators(&self) -> anyhow::Result<BTreeMap<String, Status>> {
        let mut found = BTreeMap::new();
        for row in self.of_kind("coordinator")? {
            let answer = self.http.get(format!("{}/v1/status", row.url)).send()?;
            found.insert(reference(&row), Self::json(answer)?);
        }
        Ok(found)
    }

    /// The same once each member of the group has started. The cluster serves as soon as most have.
    ///
    /// # Errors
    /// One does not start.
    pub fn started_coordinators(&self) -> anyhow::Result<BTreeMap<String, Status>> {
        eventually("every coordinator has started", || {
            let found = self.coordinators()?;
            let has_started = |status: &Status| {
                status.bootstrap.source != "deciding" && status.members.len() == found.len()
            };
            ensure!(!found.is_empty() && found.values().all(has_started), "{found:#?}");
            Ok(found)
        })
    }

    /// From what the coordinators have started: those that were late have joined the others.
    ///
    /// # Errors
    /// One does not start, or they have not all started from the same.
    pub fn source(&self) -> anyhow::Result<String> {
        let started = self.started_coordinators()?;
        let sources = started.values().map(|status| status.bootstrap.source.as_str());
        let sources: BTreeSet<&str> = sources.filter(|source| *source != "peers").collect();
        match Vec::from_iter(sources)[..] {
            [only] => Ok(only.to_owned()),
            _ => bail!("not from one source: {started:#?}"),
        }
    }

    /// The directories of the layout's logs and storages.
    ///
    /// # Errors
    /// When no gateway says.
    pub fn stores(&self) -> anyhow::Result<BTreeSet<String>> {
        let layout: LiveLayout = self.get_json("/v1/layout")?;
        let durable = layout.recorded.config.layout.durable();
        Ok(durable.map(|(_, store, _)| store.to_string()).collect())
    }

    /// Waits until an epoch above this one is ready, and says which.
    ///
    /// # Errors
    /// None becomes ready.
    pub fn ready_above(&self, epoch: u64) -> anyhow::Result<u64> {
        eventually("a later epoch that is ready", || {
            let status = self.status()?;
            ensure!(status.ready && status.epoch.0 > epoch, "{status:?}");
            Ok(status.epoch.0)
        })
    }

    /// Has the coordinators begin a new epoch, once one of them leads.
    ///
    /// # Errors
    /// They refuse.
    pub fn begin_recovery(&self, reason: &str) -> anyhow::Result<()> {
        let token = std::fs::read_to_string(self.directory.join("admin-token"))?;
        eventually("a leader's answer", || {
            let leader = self.process(|row| row.role == "leader")?;
            let request = self.http.post(format!("{}/v1/recoveries", leader.url));
            let request = request.bearer_auth(token.trim());
            let answer = request.json(&serde_json::json!({ "reason": reason })).send()?;
            if answer.status().is_success() {
                return Ok(Ok(()));
            }
            let problem: Problem = answer.json()?;
            ensure!(problem.code != ErrorCode::NoQuorum, "{problem:?}");
            Ok(Err(anyhow!("{problem:?}")))
        })?
    }

    /// Writes a key through a gateway.
    ///
    /// # Errors
    /// When it is not acknowledged.
    pub fn put(&self, gateway: &str, key: &str, value: &str) -> anyhow::Result<()> {
        let url = format!("{gateway}/v1/keys/{key}");
        let answer = self.http.put(url).body(value.to_owned()).send()?;
        let status = answer.status();
        ensure!(status.is_success(), "put {key}: {status}: {}", answer.text()?);
        Ok(())
    }

    /// Removes a key through a gateway.
    ///
    /// # Errors
    /// When it is not acknowledged.
    pub fn delete(&self, gateway: &str, key: &str) -> anyhow::Result<()> {
        let answer = self.http.delete(format!("{gateway}/v1/keys/{key}")).send()?;
        let status = answer.status();
        ensure!(status.is_success(), "delete {key}: {status}: {}", answer.text()?);
        Ok(())
    }

    /// Reads a key through a gateway.
    ///
    /// # Errors
    /// When it answers neither with the value nor that there is none.
    pub fn get(&self, gateway: &str, key: &str) -> anyhow::Result<Option<String>> {
        let answer = self.http.get(format!("{gateway}/v1/keys/{key}")).send()?;
        match answer.status() {
            StatusCode::OK => Ok(Some(answer.text()?)),
            StatusCode::NOT_FOUND => Ok(None),
            status => bail!("get {key}: {status}: {}", answer.text()?),
        }
    }

    /// The processes as they are now.
    ///
    /// # Errors
    /// When no gateway says.
    pub fn processes(&self) -> anyhow::Result<Vec<ProcessRow>> {
        Ok(self.get_json::<Processes>("/v1/processes")?.processes)
    }

    /// The first process that meets a condition.
    ///
    /// # Errors
    /// When there is none, or no gateway says.
    pub fn process(&self, is_it: impl Fn(&ProcessRow) -> bool) -> anyhow::Result<ProcessRow> {
        let rows = self.processes()?;
        rows.iter().find(|row| is_it(row)).cloned().with_context(|| format!("none of {rows:?}"))
    }

    /// The processes of a kind, such as `log`.
    ///
    /// # Errors
    /// When no gateway says.
    pub fn of_kind(&self, kind: &str) -> anyhow::Result<Vec<ProcessRow>> {
        let mut rows = self.processes()?;
        rows.retain(|row| has_kind(row, kind));
        Ok(rows)
    }

    /// Returns a process of this kind that serves the current epoch, rather than one that stands by.
    ///
    /// # Errors
    /// No gateway responds, or the layout has no such process.
    pub fn serving(&self, kind: &str) -> anyhow::Result<Placed> {
        let layout: LiveLayout = self.get_json("/v1/layout")?;
        let mut serving = layout.directory.into_iter();
        let found = serving.find(|placed| placed.service.kind().as_str() == kind);
        found.with_context(|| format!("no {kind} serves"))
    }

    /// Waits until the layout of `epoch` is recorded, and returns a process of this kind from it. The epoch need not be ready.
    ///
    /// # Errors
    /// The layout is not recorded in time.
    pub fn serving_in(&self, kind: &str, epoch: u64) -> anyhow::Result<Placed> {
        eventually("the epoch's layout", || {
            let layout: LiveLayout = self.get_json("/v1/layout")?;
            ensure!(layout.recorded.config.epoch.0 == epoch, "{:?}", layout.recorded.stamp());
            self.serving(kind)
        })
    }

    /// The storages' URLs by `service@node`.
    ///
    /// # Errors
    /// When no gateway says.
    pub fn storages(&self) -> anyhow::Result<BTreeMap<String, String>> {
        let rows = self.of_kind("storage")?;
        Ok(rows.into_iter().map(|row| (reference(&row), row.url)).collect())
    }

    /// The configuration as a storage holds it on disk.
    ///
    /// # Errors
    /// When the storage does not say.
    pub fn shard_config(&self, storage: &str) -> anyhow::Result<ShardConfig> {
        let request = self.http.get(format!("{storage}/v1/shard_config"));
        Self::json(self.as_service(request)?.send()?)
    }

    /// What a storage holds of a key at a version.
    ///
    /// # Errors
    /// When the storage does not say.
    pub fn read_at(
        &self,
        storage: &str,
        epoch: u64,
        version: &str,
        key: &str,
    ) -> anyhow::Result<ReadAnswer> {
        let body = serde_json::json!({ "epoch": epoch, "version": version, "keys": [key] });
        let request = self.http.post(format!("{storage}/v1/reads")).json(&body);
        Self::json(self.as_service(request)?.send()?)
    }

    /// What a storage holds of a range at a version, piece by piece.
    ///
    /// # Errors
    /// When the storage does not say.
    pub fn range_at(
        &self,
        storage: &str,
        epoch: Epoch,
        version: Version,
        range: &KeyRange,
    ) -> anyhow::Result<Vec<KeyValue>> {
        let mut items: Vec<KeyValue> = Vec::new();
        loop {
            let from = items.last().map_or(range.from.clone(), |item| item.key.successor());
            let range = KeyRange { from, to: range.to.clone() };
            let ranges = vec![RangeRead { range, limit: RANGE_PIECE, reverse: false }];
            let body = ReadRequest { epoch, version, newest: false, keys: Vec::new(), ranges };
            let request = self.http.post(format!("{storage}/v1/reads")).json(&body);
            let answer: ReadAnswer = Self::json(self.as_service(request)?.send()?)?;
            let [piece] =
                <[_; 1]>::try_from(answer.ranges).map_err(|_| anyhow!("not one range"))?;
            ensure!(!(piece.items.is_empty() && piece.more), "a piece without an item");
            items.extend(piece.items);
            if !piece.more {
                return Ok(items);
            }
        }
    }

    /// `kill -9` of one process.
    ///
    /// # Errors
    /// When there is no such process.
    pub fn kill(&self, os_pid: u32) -> anyhow::Result<()> {
        signal(os_pid, Signal::KILL)
    }

    /// `kill -9` of everything at once, `plinth up` first.
    ///
    /// # Errors
    /// When the processes can't be listed, or one of them lives on.
    pub fn kill_all(mut self) -> anyhow::Result<()> {
        kill_everything(&mut self.up, &self.directory)
    }

    /// `kill -9` of `plinth up` alone.
    ///
    /// # Errors
    /// The process does not end.
    pub fn kill_up(mut self) -> anyhow::Result<()> {
        self.up.stop_with(Signal::KILL).map(drop)
    }

    /// Stops it as Ctrl-C does, and waits for the end.
    ///
    /// # Errors
    /// When it does not end in good order.
    pub fn stop(mut self) -> anyhow::Result<()> {
        let status = self.up.stop_with(Signal::INT)?;
        ensure!(status.success(), "it ended with {status}");
        Ok(())
    }
}

fn kill_everything(up: &mut Process, directory: &Path) -> anyhow::Result<()> {
    let mut remains = Remains::default();
    // Some may end by themselves as soon as `plinth up` does.
    remains.look(directory, |_| ())?;
    up.stop_with(Signal::KILL)?;
    // One that was being started when its foreman was killed comes up after the others are gone.
    eventually("the end of every process", || {
        // One that has just ended by itself is gone as well.
        let left = remains.look(directory, |pid| drop(signal(pid, Signal::KILL)))?;
        ensure!(left.is_empty(), "still there: {left:?}");
        Ok(())
    })
}

/// Waits until no process of a cluster's directory lives.
///
/// # Errors
/// One lives on.
pub fn gone(directory: &Path) -> anyhow::Result<()> {
    let mut remains = Remains::default();
    eventually("the end of every process", || {
        let left = remains.look(directory, |_| ())?;
        ensure!(left.is_empty(), "still there: {left:?}");
        Ok(())
    })
}

/// Removes the directory of every coordinator below `directory`, and returns how many there were.
///
/// # Errors
/// A directory cannot be read or removed.
pub fn wipe_coordinators(directory: &Path) -> anyhow::Result<usize> {
    let mut wiped = 0;
    for entry in std::fs::read_dir(directory)? {
        let entry = entry?;
        if !entry.file_type()?.is_dir() {
            continue;
        }
        if entry.file_name().to_string_lossy().starts_with("coordinator-") {
            std::fs::remove_dir_all(entry.path())?;
            wiped += 1;
        } else {
            wiped += wipe_coordinators(&entry.path())?;
        }
    }
    Ok(wiped)
}

/// `service@node`.
#[must_use]
pub fn reference(row: &ProcessRow) -> String {
    format!("{}@{}", row.service, row.node)
}

/// Whether a process has this kind, such as `log`.
#[must_use]
pub fn has_kind(row: &ProcessRow, kind: &str) -> bool {
    row.service.rsplit_once('-').is_some_and(|(of, _)| of == kind)
}

impl Drop for Cluster {
    fn drop(&mut self) {
        // Already ended by `stop` or `kill_all`: nothing to do.
        if self.up.exit_status().is_none() {
            let _ = self.up.stop_with(Signal::TERM);
            // Workers outlive a foreman that the test has killed, and keep ports that others look for.
            for pid in processes_of(&self.directory).unwrap_or_default() {
                let _ = signal(pid, Signal::KILL);
            }
        }
    }
}
