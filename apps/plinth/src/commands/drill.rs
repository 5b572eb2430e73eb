//! `plinth drill`: injects a failure into a cluster on this machine, and measures how long commits wait.

pub(crate) mod flags;
mod handle;
mod system_transaction;
mod writers;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail, ensure};
use plinth_api::coordinator::{ProcessRow, RECOVERIES, Recoveries, Recovery};
use plinth_api::director::LiveLayout;
use plinth_api::gateway::ClusterStatus;
use plinth_types::Epoch;
use rustix::process::Signal;
use serde::de::DeserializeOwned;
use serde_json::json;
use tokio::sync::watch;
use tokio::time::Instant;

use self::flags::{DrillAction, DrillArgs, LocalClusterArgs};
use self::handle::Handle;
use self::system_transaction::FailedTransaction;
use self::writers::{ATTEMPT, Outage, Writers};
use crate::connection::local;
use crate::connection::request::{Refused, Sent, exchange, failed};
use crate::files::data_dir;
use crate::flags::AskArgs;
use crate::output::{self, FIND_BOOTSTRAP_STEPS, say};
use crate::signals;

/// How long the cluster may take to recover.
const PATIENCE: Duration = Duration::from_secs(60);
/// How long the drill waits for the link to its trace.
const REPORT_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long commits are observed after a fault, in addition to the time that the cluster may need to detect it.
const SETTLE: Duration = Duration::from_secs(1);

const NOT_READY: &str = "the cluster is not accepting commits, so the drill was not started";
const NO_POWER_CUT: &str =
    "Unlike a real power loss, this kept unsynced writes. `make test-power` tests a real one.";

/// Runs a drill and prints its result.
pub(crate) fn drill(args: &DrillArgs) -> ExitCode {
    let result = match &args.action {
        DrillAction::Kill(args) => run(&args.cluster, &args.target, Fault::Kill),
        DrillAction::Freeze(args) => {
            let fault = Fault::Freeze(Duration::from_secs(args.seconds));
            run(&args.fault.cluster, &args.fault.target, fault)
        }
        DrillAction::PowerCut(args) => run(&args.cluster, &args.target, Fault::PowerCut),
        DrillAction::Wipe(args) => run(args, "coordinator", Fault::Wipe),
        DrillAction::SystemTransaction(args) => run(args, "storage", Fault::SystemTransaction),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            let kind = error.downcast_ref().map_or(output::ErrorKind::Failed, Refused::kind);
            failed(Refused::of_kind(kind, format!("{error:#}")))
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Fault {
    Kill,
    Freeze(Duration),
    PowerCut,
    Wipe,
    SystemTransaction,
}

/// A running cluster on this machine.
struct Cluster {
    data_dir: PathBuf,
    rows: Vec<ProcessRow>,
}

impl Cluster {
    /// Returns the gateways that satisfy `filter`.
    fn gateways(&self, filter: impl Fn(&ProcessRow) -> bool) -> Vec<AskArgs> {
        let rows = self.rows.iter().filter(|row| kind_of(row) == "gateway" && filter(row));
        let ask = |row: &ProcessRow| AskArgs {
            url: row.url.clone(),
            admin_token_file: Some(data_dir::token_path(&self.data_dir)),
            ca: data_dir::authority(&self.data_dir),
            ..AskArgs::default()
        };
        rows.map(ask).collect()
    }

    fn get<T: DeserializeOwned>(&self, path: &str) -> Option<T> {
        let get = |gateway| exchange(gateway, path, &Sent::Nothing, ATTEMPT).ok()?.read().ok();
        self.gateways(|_| true).iter().find_map(get)
    }

    fn wait_for(
        &self,
        limit: Duration,
        is_reached: impl Fn(&ClusterStatus) -> bool,
    ) -> Option<ClusterStatus> {
        self.poll("/v1/status", limit, is_reached)
    }

    /// Requests a document until it meets a condition, or the limit has passed.
    fn poll<T: DeserializeOwned>(
        &self,
        path: &str,
        limit: Duration,
        is_reached: impl Fn(&T) -> bool,
    ) -> Option<T> {
        let deadline = Instant::now() + limit;
        while Instant::now() < deadline {
            if let Some(document) = self.get(path).filter(&is_reached) {
                return Some(document);
            }
            std::thread::park_timeout(POLL_INTERVAL);
        }
        None
    }

    /// Fails if the cluster is in no state for this drill. Writes nothing.
    fn check_health(&self, fault: Fault) -> anyhow::Result<()> {
        let findings = self.wait_for(ATTEMPT, |status| status.ready).context(NOT_READY)?.findings;

        // After a wipe, the configuration can be restored only from logs and storages that respond.
        let down =
            findings.iter().find(|it| it.kind.ends_with("_down") || it.severity == "critical");
        if let Some(finding) = down.filter(|_| fault == Fault::Wipe) {
            bail!("{}, so the drill was not started", finding.cause);
        }
        Ok(())
    }

    /// Returns the link to the trace of the latest recovery, if that is above epoch `before` and traces are collected.
    fn trace_link(&self, before: Epoch) -> Option<String> {
        let settings: serde_json::Value =
            self.poll("/page/settings.json", REPORT_TIMEOUT, |_| true)?;
        let traces = settings["traces"].as_str()?;
        Some(format!("{traces}/trace/{}", self.recovery_above(before)?.trace_id?))
    }

    /// Waits until a recovery above this epoch is listed. Commits resume a moment earlier.
    fn recovery_above(&self, epoch: Epoch) -> Option<Recovery> {
        let is_listed =
            |listed: &Recoveries| listed.recoveries.first().is_some_and(|last| last.epoch > epoch);
        self.poll(RECOVERIES.path, REPORT_TIMEOUT, is_listed)?.recoveries.into_iter().next()
    }

    /// Takes hold of the processes that the fault affects.
    fn victims(
        &self,
        target: &str,
        fault: Fault,
        layout: &LiveLayout,
    ) -> anyhow::Result<Vec<Handle>> {
        let at_work = layout.directory.iter().map(|placed| placed.service.to_string()).collect();
        let row = chosen(target, fault, &self.rows, &at_work).ok_or_else(|| {
            let kinds: BTreeSet<&str> = self.rows.iter().map(kind_of).collect();
            let kinds = kinds.into_iter().collect::<Vec<_>>().join(", ");
            anyhow!("no {target} is running in {}; choose from: {kinds}", self.data_dir.display())
        })?;

        // A majority of the config team stops the system transaction.
        let team = layout.recorded.config.layout.config_team();
        let majority: BTreeSet<String> =
            team.iter().take(team.len() / 2 + 1).map(|member| member.service.to_string()).collect();
        let affected = self.rows.iter().filter(|other| match fault {
            Fault::PowerCut => other.node == row.node,
            Fault::Wipe => kind_of(other) == kind_of(row),
            Fault::SystemTransaction => {
                majority.contains(&format!("{}@{}", other.service, other.node))
            }
            Fault::Kill | Fault::Freeze(_) => *other == row,
        });
        let mut victims = affected
            .map(|row| Handle::new(row.clone(), &self.data_dir))
            .collect::<anyhow::Result<Vec<Handle>>>()?;
        // The foreman goes first, or it would restart the others.
        victims.sort_by_key(|handle| kind_of(&handle.row) != "foreman");
        Ok(victims)
    }
}

fn run(args: &LocalClusterArgs, target: &str, fault: Fault) -> anyhow::Result<()> {
    let data_dir = data_dir::meant(args.data_dir.as_deref());
    local::check_id(&data_dir, args.cluster_id)?;
    let rows = local::processes(&data_dir)
        .with_context(|| format!("cannot list the processes of {}", data_dir.display()))?;
    let cluster = Cluster { data_dir, rows };
    let layout: LiveLayout = cluster.get("/v1/layout").context(NOT_READY)?;
    let victims = cluster.victims(target, fault, &layout)?;
    cluster.check_health(fault)?;

    // A client of a failed gateway would switch to another one.
    let survivors = cluster.gateways(|row| victims.iter().all(|it| it.row.os_pid != row.os_pid));
    let gateways = if survivors.is_empty() { cluster.gateways(|_| true) } else { survivors };
    let writers = Writers::start(&gateways);
    ensure!(writers.have_committed_after(Instant::now(), ATTEMPT), NOT_READY);
    if fault == Fault::Wipe {
        // A wipe cannot be undone, and a service may have failed during the wait.
        cluster.check_health(fault)?;
    }

    let config = &layout.recorded.config;
    let began = Instant::now();
    let mut transaction = None;
    match fault {
        Fault::Kill | Fault::PowerCut => signal(&victims, Signal::KILL)?,
        Fault::Freeze(time) => while_frozen(&victims, |pause| pause(time))?,
        Fault::Wipe => wipe(&victims, &cluster.data_dir)?,
        Fault::SystemTransaction => {
            transaction = Some(FailedTransaction::cause(&cluster, &victims, config.epoch)?);
        }
    }

    let settled = began + Duration::from_millis(config.parameters.failure_timeout_ms) + SETTLE;
    let status = cluster.wait_for(PATIENCE, |status| {
        let group = status.coordinator.as_ref().and_then(|coordinator| coordinator.group);
        let is_restored = fault != Fault::Wipe || group != Some(config.group_id);
        status.ready && is_restored && Instant::now() >= settled
    });
    let has_resumed = status.is_some() && writers.have_committed_after(Instant::now(), PATIENCE);
    let outage = writers.outage(began).filter(|_| has_resumed);
    let restored =
        status.filter(|_| fault == Fault::Wipe).and_then(|_| restoration(&cluster, config.epoch));
    if let Some(transaction) = transaction.as_mut().filter(|_| has_resumed) {
        transaction.find_successor(&cluster);
    }
    report(args, fault, &victims, outage, restored, transaction.as_ref());

    let limit = PATIENCE.as_secs();
    ensure!(has_resumed, "commits did not resume within {limit} s; see `plinth status`");
    Ok(())
}

fn signal(victims: &[Handle], signal: Signal) -> anyhow::Result<()> {
    victims.iter().try_for_each(|handle| handle.signal(signal))
}

/// Deletes the coordinators' directories while all are frozen, so that none can pass its state on to a restarted one.
fn wipe(coordinators: &[Handle], data_dir: &Path) -> anyhow::Result<()> {
    let delete = |Handle { row, .. }: &Handle| {
        let directory = data_dir::node_directory(data_dir, &row.node).join(&row.service);
        std::fs::remove_dir_all(&directory)
            .with_context(|| format!("cannot delete {}", directory.display()))
    };
    let deleted =
        signal(coordinators, Signal::STOP).and_then(|()| coordinators.iter().try_for_each(delete));
    // Kill all of them even after an error, so that none stays frozen.
    coordinators.iter().map(|handle| handle.signal(Signal::KILL)).fold(deleted, Result::and)
}

/// Sleeps for a time. Fails as soon as the command is interrupted.
type Pause<'a> = dyn Fn(Duration) -> anyhow::Result<()> + 'a;

/// Keeps processes frozen during `work`, which must wait only by the function that it is given. None is left frozen.
fn while_frozen<T>(
    victims: &[Handle],
    work: impl FnOnce(&Pause<'_>) -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let (stop, stopped) = watch::channel(false);
    runtime.block_on(async { signals::stop_on_signals(stop) })?;
    let pause = |time: Duration| -> anyhow::Result<()> {
        let mut stopped = stopped.clone();
        let was_stopped = runtime.block_on(async {
            tokio::select! {
                biased;
                _ = stopped.wait_for(|stop| *stop) => true,
                () = tokio::time::sleep(time) => false,
            }
        });
        ensure!(!was_stopped, "interrupted; the frozen process was resumed");
        Ok(())
    };

    let result = signal(victims, Signal::STOP).and_then(|()| work(&pause));
    for victim in victims {
        // The foreman may have killed an unresponsive process in the meantime.
        let _ = victim.signal(Signal::CONT);
    }
    result
}

/// How the cluster came back after a wipe.
#[derive(serde::Serialize)]
struct Restoration {
    source: String,
    trace: Option<String>,
}

fn restoration(cluster: &Cluster, before: Epoch) -> Option<Restoration> {
    // A coordinator that restarted late has joined the others, and reports `peers`.
    let coordinators = local::coordinators(&cluster.data_dir).ok()?;
    let source = |url: &str| {
        let ask = AskArgs { url: url.to_owned(), ..coordinators.clone() };
        let status = exchange(&ask, "/v1/status", &Sent::Nothing, ATTEMPT).ok()?.document;
        Some(status["bootstrap"]["source"].as_str()?.to_owned())
    };
    let sources = coordinators.url.split(',').filter_map(source);
    let source = sources.min_by_key(|source| matches!(source.as_str(), "peers" | "deciding"))?;
    Some(Restoration { source, trace: cluster.trace_link(before) })
}

fn kind_of(row: &ProcessRow) -> &str {
    row.service.rsplit_once('-').map_or(&row.service, |(kind, _)| kind)
}

/// The process that is meant: of a kind, the one that has something to do.
fn chosen<'a>(
    target: &str,
    fault: Fault,
    rows: &'a [ProcessRow],
    at_work: &BTreeSet<String>,
) -> Option<&'a ProcessRow> {
    let name = |row: &ProcessRow| format!("{}@{}", row.service, row.node);
    let is_meant = |row: &&ProcessRow| {
        let is_node = fault == Fault::PowerCut && row.node.as_str() == target;
        is_node || kind_of(row) == target || row.service == target || name(row) == target
    };
    let has_work = |row: &ProcessRow| {
        matches!(&*row.role, "active" | "leader") || at_work.contains(&name(row))
    };
    let mut meant: Vec<&ProcessRow> = rows.iter().filter(is_meant).collect();
    meant.sort_by_key(|row| !has_work(row));
    meant.first().copied()
}

fn report(
    args: &LocalClusterArgs,
    fault: Fault,
    victims: &[Handle],
    outage: Option<Outage>,
    restored: Option<Restoration>,
    transaction: Option<&FailedTransaction>,
) {
    let (name, done) = match fault {
        Fault::Kill => ("kill", "killed".to_owned()),
        Fault::Freeze(time) => ("freeze", format!("froze for {} s", time.as_secs())),
        Fault::PowerCut => ("power-cut", "killed".to_owned()),
        Fault::Wipe => ("wipe", "killed and wiped".to_owned()),
        Fault::SystemTransaction => ("system-transaction", "froze".to_owned()),
    };
    let longest_ms = outage.map(|outage| outage.longest_wait.as_millis());
    if args.json {
        return say(&json!({
            "fault": name,
            "processes": victims.iter().map(|handle| &handle.row).collect::<Vec<_>>(),
            "next_commit_ms": outage.map(|outage| outage.next_commit.as_millis()),
            "longest_wait_ms": longest_ms,
            "bootstrap": restored,
            "system_transaction": transaction,
        }));
    }
    for Handle { row: ProcessRow { service, node, os_pid, .. }, is_node, .. } in victims {
        let all = if *is_node { format!(", which runs all of {node}") } else { String::new() };
        say(&format_args!("{done}: {service}@{node}, process {os_pid}{all}"));
    }
    if let Some(Restoration { source, trace }) = restored {
        say(&format_args!("the coordinators restored the configuration; source: {source}"));
        if let Some(trace) = trace {
            say(&format_args!("trace: {trace}{FIND_BOOTSTRAP_STEPS}"));
        }
    }
    if let Some(transaction) = transaction {
        transaction.print();
    }
    if let Some(ms) = longest_ms {
        say(&format_args!("the longest wait for a commit was {ms} ms"));
    }
    if fault == Fault::PowerCut {
        say(&NO_POWER_CUT);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn of_a_kind_the_one_at_work_is_meant() {
        let row = |service: &str, node: &str, role: &str| ProcessRow {
            service: service.to_owned(),
            node: node.parse().unwrap(),
            os_pid: 1,
            url: String::new(),
            role: role.to_owned(),
        };
        let rows = [
            row("director-1", "node-1", "standby"),
            row("sequencer-1", "node-1", "serving"),
            row("director-1", "node-2", "active"),
            row("sequencer-1", "node-2", "serving"),
        ];
        let at_work = BTreeSet::from(["sequencer-1@node-2".to_owned()]);
        let meant = |target, fault| {
            chosen(target, fault, &rows, &at_work).map(|row| (&*row.service, row.node.as_str()))
        };
        assert_eq!(meant("sequencer", Fault::Kill), Some(("sequencer-1", "node-2")));
        assert_eq!(meant("director", Fault::Kill), Some(("director-1", "node-2")));
        assert_eq!(meant("director-1@node-1", Fault::Kill), Some(("director-1", "node-1")));
        assert_eq!(meant("node-1", Fault::Kill), None);
        assert_eq!(meant("node-1", Fault::PowerCut), Some(("director-1", "node-1")));
        assert_eq!(meant("log", Fault::Kill), None);
    }
}
