//! The same load on every system, and the ratios.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use plinth_load::{Amount, Load, Mix, Operation, Protocol, Report, drive};
use serde_json::{Value, json};

use crate::system::{System, kinds};
use crate::table::{Table, median};
use crate::{Bench, processes};

/// A row of the table for each number of connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Case {
    name: &'static str,
    operation: Operation,
    value_size: usize,
    connections: &'static [usize],
}

const fn case(
    name: &'static str,
    operation: Operation,
    value_size: usize,
    connections: &'static [usize],
) -> Case {
    Case { name, operation, value_size, connections }
}

const ALL: &[usize] = &[1, 16, 64, 256];

/// In this order: what writes less comes first, since etcd's reads get slower after writes.
const CASES: [Case; 6] = [
    case("get", Operation::Get, 100, ALL),
    case("range of 100 keys", Operation::Range, 100, &[64]),
    case("transaction", Operation::Transaction, 100, ALL),
    case("update of 10 keys", Operation::Update, 100, &[64]),
    case("put", Operation::Put, 100, ALL),
    case("put of 10 kB", Operation::Put, 10_000, &[64]),
];

/// How many times as many requests a second as etcd Plinth is to serve.
const GOALS: [(Operation, usize, f64); 5] = [
    (Operation::Get, 1, 1.0),
    (Operation::Get, 64, 4.0),
    (Operation::Transaction, 64, 2.5),
    (Operation::Put, 1, 1.0),
    (Operation::Put, 64, 2.0),
];
/// Answers that say that a server has no such operation.
const NOT_THERE: [&str; 5] =
    ["not_found", "method_not_allowed", "not_implemented", "http_404", "http_501"];

/// The reports of one system, by case and connections.
type Figures = BTreeMap<(Case, usize), Vec<Report>>;

struct Measured {
    kind: Protocol,
    system: System,
    directory: PathBuf,
    figures: Figures,
    missing: Vec<&'static str>,
    resident_mib: u64,
}

/// How long ZooKeeper is loaded before a case is measured: Java compiles what runs often.
const JAVA_WARM_UP: Duration = Duration::from_secs(10);

/// All systems run at once and take turns under load, so that a machine whose speed drifts treats them alike.
pub(crate) async fn run(bench: &Bench) -> anyhow::Result<Value> {
    let zookeeper = bench.zookeeper.as_ref().map(|_| Protocol::Zookeeper);
    let mut all = Vec::new();
    for kind in kinds(bench).iter().copied().chain([Protocol::RustClient]).chain(zookeeper) {
        all.push(Measured::start(bench, kind).await.context(kind.as_str())?);
    }
    for case in CASES {
        for measured in &mut all {
            measured.prepare(bench, case).await.context(measured.kind.as_str())?;
        }
        for connections in case.connections.iter().copied() {
            eprintln!("bench: {} with {connections}", case.name);
            for _ in 0..bench.extent.runs {
                for measured in all.iter_mut().filter(|it| !it.missing.contains(&case.name)) {
                    let load =
                        load(bench, measured.kind, &measured.system, case, connections).await?;
                    let report = drive(&bench.world, load).await?;
                    measured.figures.entry((case, connections)).or_default().push(report);
                }
            }
        }
    }
    for measured in &mut all {
        measured.system.stop().await?;
        std::fs::remove_dir_all(&measured.directory).ok();
    }
    println!("## The same load\n\n{}", show(&all));
    Ok(json!({ "figures": all.iter().flat_map(figures).collect::<Vec<_>>() }))
}

impl Measured {
    /// Starts a system, fills it, and starts it again.
    async fn start(bench: &Bench, kind: Protocol) -> anyhow::Result<Measured> {
        eprintln!("bench: {}: filling {} keys", kind.as_str(), bench.extent.keys);
        let directory = bench.fresh(&format!("compare-{}", kind.as_str()))?;
        let mut system = System::start(bench, kind, &directory)?;
        system.settled().await?;
        let filling = load(bench, kind, &system, CASES[0], 64).await?.filling();
        let filled = drive(&bench.world, filling).await?;
        ensure!(filled.failed == 0, "filling: {:?}", filled.errors());
        let (figures, missing) = Default::default();
        let mut measured = Measured { kind, system, directory, figures, missing, resident_mib: 0 };
        measured.restart(bench).await?;
        measured.resident_mib = processes::resident(&measured.system.processes()?) >> 20;
        Ok(measured)
    }

    async fn restart(&mut self, bench: &Bench) -> anyhow::Result<()> {
        self.system.stop().await?;
        self.system = System::start(bench, self.kind, &self.directory)?;
        self.system.settled().await
    }

    async fn prepare(&mut self, bench: &Bench, case: Case) -> anyhow::Result<()> {
        if !is_there(bench, self.kind, &self.system, case).await? {
            self.missing.push(case.name);
        } else if self.kind == Protocol::Zookeeper {
            let load =
                load(bench, self.kind, &self.system, Case { value_size: 100, ..case }, 64).await?;
            drive(&bench.world, Load { amount: Amount::Time(JAVA_WARM_UP), ..load }).await?;
        } else if case.operation == Operation::Update {
            // It reads, and follows a case that writes.
            self.restart(bench).await?;
        }
        Ok(())
    }
}

async fn load(
    bench: &Bench,
    kind: Protocol,
    system: &System,
    case: Case,
    connections: usize,
) -> anyhow::Result<Load> {
    let url = system.best_url().await?;
    Ok(Load {
        connections,
        amount: Amount::Time(bench.extent.measure),
        warm_up: bench.extent.warm_up,
        keys: bench.extent.keys,
        value_size: case.value_size,
        secret: match system {
            System::Plinth(plinth) => Some(plinth.secret()?),
            System::Etcd(_) | System::Zookeeper(_) => None,
        },
        server_processes: system.processes()?,
        ..Load::new(kind, vec![url], Mix::only(case.operation))
    })
}

/// Whether the system knows the operation at all.
async fn is_there(
    bench: &Bench,
    kind: Protocol,
    system: &System,
    case: Case,
) -> anyhow::Result<bool> {
    let one = Load {
        amount: Amount::Requests(1),
        warm_up: Duration::ZERO,
        ..load(bench, kind, system, case, 1).await?
    };
    let report = drive(&bench.world, one).await?;
    let errors = report.errors();
    if errors.keys().any(|code| NOT_THERE.contains(&code.as_str())) {
        return Ok(false);
    }
    ensure!(errors.is_empty(), "{}: {errors:?}", case.name);
    Ok(true)
}

/// The medians of one cell.
struct Cell {
    per_second: f64,
    p50_ms: f64,
    p99_ms: f64,
    server_us: Option<f64>,
    generator_us: Option<f64>,
}

impl Cell {
    fn of(reports: &[Report], operation: Operation) -> Option<Cell> {
        let of = |figure: &dyn Fn(&Report) -> Option<f64>| {
            median(&reports.iter().filter_map(figure).collect::<Vec<_>>())
        };
        let latency = |report: &Report| report.operations.get(&operation)?.latency.clone();
        Some(Cell {
            per_second: of(&|report| Some(report.per_second))?,
            p50_ms: of(&|report| Some(latency(report)?.p50_ms))?,
            p99_ms: of(&|report| Some(latency(report)?.p99_ms))?,
            server_us: of(&|report| report.server_cpu_us),
            generator_us: of(&|report| report.generator_cpu_us),
        })
    }

    fn show(&self) -> String {
        let Cell { per_second, p50_ms, p99_ms, .. } = self;
        format!("{per_second:.0} ({p50_ms:.2} / {p99_ms:.2})")
    }
}

/// Every cell of one system.
fn figures(measured: &Measured) -> Vec<Value> {
    let cells = measured.figures.iter().filter_map(|((case, connections), reports)| {
        let cell = Cell::of(reports, case.operation)?;
        Some(json!({
            "system": measured.kind.as_str(), "operation": case.name,
            "connections": connections, "per_second": cell.per_second, "p50_ms": cell.p50_ms,
            "p99_ms": cell.p99_ms, "server_cpu_us": cell.server_us,
        }))
    });
    cells.collect()
}

fn show(all: &[Measured]) -> String {
    let find = |kind: Protocol| all.iter().find(|measured| measured.kind == kind);
    let (etcd, plinth) = (find(Protocol::Etcd), find(Protocol::Plinth));
    let mut table = Table::new([
        "operation",
        "connections",
        "etcd",
        "plinth",
        "plinth / etcd",
        "goal",
        "etcd, µs CPU",
        "plinth, µs CPU",
        "generator, µs CPU",
        "rust client",
        "zookeeper",
    ]);
    let absent = || "–".to_owned();
    let number = |number: Option<f64>| number.map_or_else(absent, |number| format!("{number:.0}"));
    for case in CASES {
        for connections in case.connections.iter().copied() {
            let cell = |measured: Option<&Measured>| {
                Cell::of(measured?.figures.get(&(case, connections))?, case.operation)
            };
            let goal = GOALS.iter().find(|(operation, of, _)| {
                (*operation, *of) == (case.operation, connections) && case.value_size == 100
            });
            let (etcd, plinth) = (cell(etcd), cell(plinth));
            let ratio = match (&etcd, &plinth) {
                (Some(etcd), Some(plinth)) => {
                    format!("{:.2}", plinth.per_second / etcd.per_second)
                }
                _ => absent(),
            };
            let show = |cell: &Option<Cell>| cell.as_ref().map_or_else(absent, Cell::show);
            let server = |cell: &Option<Cell>| number(cell.as_ref().and_then(|c| c.server_us));
            table.row([
                case.name.to_owned(),
                connections.to_string(),
                show(&etcd),
                show(&plinth),
                ratio,
                goal.map_or_else(absent, |(_, _, times)| times.to_string()),
                server(&etcd),
                server(&plinth),
                number(plinth.as_ref().and_then(|cell| cell.generator_us)),
                show(&cell(find(Protocol::RustClient))),
                show(&cell(find(Protocol::Zookeeper))),
            ]);
        }
    }
    let mut text = format!(
        "{table}\nRequests a second (p50 / p99 in ms), a closed loop on one server: the leader, or \
         Plinth's first gateway. Processor time is a request's, over all servers. Reads are \
         linearizable, but for ZooKeeper's, which follow a sync; they and transactions (compare, put) are measured after a restart.\n"
    );
    for measured in all {
        let name = measured.kind.as_str();
        text.push_str(&format!(
            "\n- {name}: {} MiB resident after the restart, shared pages counted once",
            measured.resident_mib
        ));
        for case in &measured.missing {
            text.push_str(&format!("\n- {name} has no {case}; it was left out"));
        }
        for ((case, connections), reports) in &measured.figures {
            let errors: Vec<_> = reports.iter().flat_map(Report::errors).collect();
            if !errors.is_empty() {
                let case = case.name;
                text.push_str(&format!("\n- {name}, {case}, {connections}: failed {errors:?}"));
            }
        }
    }
    text.push('\n');
    text
}
