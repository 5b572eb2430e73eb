//! `plinth drill`: has a part of a cluster on this machine fail, and measures how long commits wait.

mod handle;

use std::collections::BTreeSet;
use std::process::ExitCode;
use std::sync::mpsc;
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail};
use plinth_api::coordinator::ProcessRow;
use plinth_api::director::LiveLayout;
use plinth_api::gateway::{Change, Operand, Operating, TransactionRequest};
use plinth_runtime::Runtime;
use plinth_types::{Key, Value};
use rustix::process::Signal;
use serde_json::json;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::cli::{AskArgs, DrillAction, DrillArgs, FaultArgs};
use crate::connection::local;
use crate::connection::request::{Answer, Sent, exchange};
use crate::files::data_dir;
use crate::output::{self, say};
use crate::signals;

use handle::Handle;

/// How long commits may wait.
const PATIENCE: Duration = Duration::from_secs(60);
/// How long one attempt to commit may take: longer than a gateway tries.
const ATTEMPT: Duration = Duration::from_secs(8);
/// The pause before the next attempt.
const PAUSE: Duration = Duration::from_millis(5);

/// What a kill does not show.
const NO_POWER_CUT: &str = "This is not what a loss of power does to a disk: what the processes had written and not \
                            synced is still there. `make test-power` cuts the power of a real file system's disk.";

/// Has something fail, and says how long it took until the next commit was acknowledged.
pub(crate) fn drill(args: &DrillArgs) -> ExitCode {
    let result = match &args.action {
        DrillAction::Kill(fault) => fail(fault, Fault::Kill),
        DrillAction::Freeze(freeze) => {
            fail(&freeze.fault, Fault::Freeze(Duration::from_secs(freeze.seconds)))
        }
        DrillAction::PowerCut(fault) => fail(fault, Fault::PowerCut),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => output::failure(&error),
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Fault {
    Kill,
    Freeze(Duration),
    PowerCut,
}

fn fail(args: &FaultArgs, fault: Fault) -> anyhow::Result<()> {
    let data_dir = data_dir::meant(args.data_dir.as_deref());
    let shown = data_dir.display();
    let rows = local::processes(&data_dir)
        .with_context(|| format!("the cluster of {shown} does not say what runs"))?;
    let gateways: Vec<AskArgs> = rows
        .iter()
        .filter(|row| kind_of(row) == "gateway")
        .map(|row| AskArgs {
            url: row.url.clone(),
            admin_token_file: Some(data_dir::token_path(&data_dir)),
            ca: data_dir::authority(&data_dir),
            ..AskArgs::default()
        })
        .collect();
    // A cluster that does not work now would show nothing.
    next_commit(&gateways).recv_timeout(ATTEMPT).map_err(|_| {
        anyhow!("the cluster of {shown} does not accept commits now, so nothing was done")
    })?;
    let at_work = at_work(&gateways);
    let row = chosen(&args.target, fault, &rows, &at_work).ok_or_else(|| {
        let kinds: BTreeSet<&str> = rows.iter().map(kind_of).collect();
        let kinds = kinds.into_iter().collect::<Vec<_>>().join(", ");
        anyhow!("no {} runs in {shown}; there are: {kinds}", args.target)
    })?;
    let failing = rows.iter().filter(|other| match fault {
        Fault::PowerCut => other.node == row.node,
        Fault::Kill | Fault::Freeze(_) => *other == row,
    });
    let mut failing = failing
        .map(|row| Handle::new(row.clone(), &data_dir))
        .collect::<anyhow::Result<Vec<Handle>>>()?;
    // The foreman first, or it would start others again meanwhile.
    failing.sort_by_key(|handle| kind_of(&handle.row) != "foreman");
    let waited = match fault {
        Fault::Kill | Fault::PowerCut => {
            failing.iter().try_for_each(|handle| handle.signal(Signal::KILL))?;
            next_commit(&gateways).recv_timeout(PATIENCE).ok()
        }
        Fault::Freeze(time) => freeze(&failing, time, &gateways)?,
    };
    tell(args, fault, &failing, waited)
}

/// Freezes processes for this time, or until the command is asked to stop: none is left frozen.
fn freeze(
    failing: &[Handle],
    time: Duration,
    gateways: &[AskArgs],
) -> anyhow::Result<Option<Duration>> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let (stop, mut stopped) = watch::channel(false);
    runtime.block_on(async { signals::stop_on_signals(stop) })?;
    failing.iter().try_for_each(|handle| handle.signal(Signal::STOP))?;
    let commit = next_commit(gateways);
    let was_stopped = runtime.block_on(async {
        tokio::select! {
            biased;
            _ = stopped.wait_for(|stop| *stop) => true,
            () = tokio::time::sleep(time) => false,
        }
    });
    // One that was killed meanwhile, because it did not answer, is gone.
    let _ = failing.iter().try_for_each(|handle| handle.signal(Signal::CONT));
    if was_stopped {
        bail!("stopped early; what was frozen goes on");
    }
    Ok(commit.recv_timeout(PATIENCE).ok())
}

/// Tells how long it took from now until a gateway has acknowledged a commit. All are asked at once, since any may be
/// what has failed. The commit changes nothing.
fn next_commit(gateways: &[AskArgs]) -> mpsc::Receiver<Duration> {
    let (done, first) = mpsc::channel();
    let started = Instant::now();
    let operand = Runtime::real().random_u128().to_le_bytes();
    let nothing = Change::CompareAndClear(Operating {
        key: Key::from("plinth/drill"),
        operand: Operand::Bytes(Value::from(&operand[..])),
    });
    let transaction = TransactionRequest { mutations: vec![nothing], ..Default::default() };
    let body = serde_json::to_value(transaction).unwrap_or_default();
    for gateway in gateways {
        let (gateway, done, body) = (gateway.clone(), done.clone(), body.clone());
        std::thread::spawn(move || {
            while started.elapsed() < PATIENCE {
                let sent = Sent::Post(&body);
                if exchange(&gateway, "/v1/transactions", &sent, ATTEMPT).is_ok() {
                    // Only the first is waited for.
                    let _ = done.send(started.elapsed());
                    return;
                }
                std::thread::park_timeout(PAUSE);
            }
        });
    }
    first
}

/// The services that the latest epoch works with, as `service@node`; others of their kinds stand by.
fn at_work(gateways: &[AskArgs]) -> BTreeSet<String> {
    let ask = |gateway| exchange(gateway, "/v1/layout", &Sent::Nothing, ATTEMPT).ok();
    let layout = gateways.iter().find_map(ask).and_then(|answer: Answer| answer.read().ok());
    let directory = layout.map(|layout: LiveLayout| layout.directory).unwrap_or_default();
    directory.into_iter().map(|placed| placed.service.to_string()).collect()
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

/// Says what was done, and how long commits have waited.
fn tell(
    args: &FaultArgs,
    fault: Fault,
    failed: &[Handle],
    waited: Option<Duration>,
) -> anyhow::Result<()> {
    let name = match fault {
        Fault::Kill => "kill",
        Fault::Freeze(_) => "freeze",
        Fault::PowerCut => "power-cut",
    };
    let ms = waited.map(|waited| waited.as_millis());
    if args.json {
        let rows: Vec<&ProcessRow> = failed.iter().map(|handle| &handle.row).collect();
        say(&json!({ "fault": name, "processes": rows, "next_commit_ms": ms }));
    } else {
        let done = match fault {
            Fault::Kill | Fault::PowerCut => "killed".to_owned(),
            Fault::Freeze(time) => format!("froze for {} s", time.as_secs()),
        };
        for Handle { row: ProcessRow { service, node, os_pid, .. }, is_node, .. } in failed {
            let all =
                if *is_node { format!(", in which all of {node} runs") } else { String::new() };
            say(&format_args!("{done}: {service}@{node}, process {os_pid}{all}"));
        }
        if let Some(ms) = ms {
            say(&format_args!("the next commit was acknowledged after {ms} ms"));
        }
        if fault == Fault::PowerCut {
            say(&NO_POWER_CUT);
        }
    }
    waited.map(drop).with_context(|| {
        format!("no commit was acknowledged for {} s: see `plinth status`", PATIENCE.as_secs())
    })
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
