//! `plinth bench`: loads a cluster, or another store for comparison, and says how it did.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context as _;
use comfy_table::{CellAlignment, Table, presets};
use plinth_client::{Database, Secret};
use plinth_load::{Amount, Keys, Load, Mix, OperationReport, Pace, Protocol, Report, drive};
use plinth_runtime::Runtime;
use plinth_tls::Plaintext;
use plinth_types::ServiceKind;

use crate::cli::{BenchArgs, BenchTarget};
use crate::launch::Tls;
use crate::process::{self, FAILURE};
use crate::{certificates, data_dir, endpoints};

/// Drives the load that the flags describe and prints its report.
pub(crate) fn bench(args: &BenchArgs) -> ExitCode {
    let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => return process::failure(&error.into()),
    };
    let (world, load) = match prepare(args) {
        Ok(prepared) => prepared,
        Err(error) => return process::usage(&error),
    };
    match runtime.block_on(run(&world, load, args.fill)) {
        Ok(report) => {
            let text = if args.json {
                serde_json::to_string(&report).unwrap_or_default()
            } else {
                describe(&report)
            };
            process::say(&text);
            if report.succeeded > 0 { ExitCode::SUCCESS } else { ExitCode::from(FAILURE) }
        }
        Err(error) => process::usage(&error),
    }
}

/// The load, and the network that it is sent over.
fn prepare(args: &BenchArgs) -> anyhow::Result<(Runtime, Load)> {
    let mut load = load(args);
    if let Some(file) = &args.token_file {
        let shown = file.display();
        let token = std::fs::read_to_string(file);
        let token = token.with_context(|| format!("--token-file {shown} can't be read"))?;
        load.token = Some(token.trim().to_owned());
    }
    if load.protocol == Protocol::RustClient {
        let file = args
            .secret_file
            .clone()
            .unwrap_or_else(|| data_dir::secret_path(&data_dir::meant(None)));
        load.secret =
            Some(Secret::from_file(&file).context("the Rust client needs --secret-file")?);
    }
    let world = Runtime::real();
    if !load.urls.iter().any(|url| url.starts_with("https://")) {
        return Ok((world, load));
    }
    for url in &mut load.urls {
        *url = url.replacen("https://", "http://", 1);
    }
    let own = || data_dir::tls_path(&data_dir::meant(None));
    let directory = args.tls_dir.clone().unwrap_or_else(own);
    let directory = certificates::of_node(&directory, None);
    certificates::check(&directory)?;
    let tls = Tls { directory, plaintext: Plaintext::Refused };
    Ok((tls.encrypt(world, ServiceKind::Gateway)?, load))
}

async fn run(world: &Runtime, load: Load, fill: bool) -> anyhow::Result<Report> {
    if load.protocol == Protocol::RustClient {
        // The report would only count a wrong secret as lost connections.
        Database::connect(world, &load.urls, load.secret.clone(), load.timeout).await?;
    }
    if fill {
        let report = drive(world, load.filling()).await?;
        if report.failed > 0 {
            eprintln!(
                "plinth: while filling, {} writes failed: {:?}",
                report.failed,
                report.errors()
            );
        }
    }
    Ok(drive(world, load).await?)
}

fn load(args: &BenchArgs) -> Load {
    let protocol = match args.target {
        BenchTarget::Plinth => Protocol::Plinth,
        BenchTarget::RustClient => Protocol::RustClient,
        BenchTarget::Zookeeper => Protocol::Zookeeper,
        BenchTarget::Etcd => Protocol::Etcd,
    };
    let BenchArgs { get, put, transaction, range, update, .. } = *args;
    let mix = Mix { get, put, transaction, range, update };
    // What is no address is refused by the load itself, which names it.
    let urls = endpoints::parse(&args.url.join(",")).unwrap_or_else(|_| args.url.clone());
    Load {
        connections: args.connections,
        pace: args.rate.map_or(Pace::Closed, Pace::Open),
        amount: Amount::Time(Duration::from_secs_f64(args.duration)),
        warm_up: Duration::from_secs_f64(args.warm_up),
        key_choice: args.zipf.map_or(Keys::Uniform, Keys::Zipfian),
        keys: args.keys,
        value_size: args.value_size,
        timeout: Duration::from_secs_f64(args.timeout),
        seed: args.seed,
        server_processes: args.server_pids.clone(),
        ..Load::new(protocol, urls, mix)
    }
}

/// A report for people.
fn describe(report: &Report) -> String {
    let mut table = Table::new();
    table.load_preset(presets::NOTHING);
    table.set_header([
        "operation",
        "done",
        "failed",
        "mean ms",
        "p50",
        "p90",
        "p99",
        "p99.9",
        "max",
    ]);
    for column in table.column_iter_mut().skip(1) {
        column.set_cell_alignment(CellAlignment::Right);
    }
    for (operation, OperationReport { succeeded, errors, latency }) in &report.operations {
        let failed: u64 = errors.values().sum();
        let mut row =
            vec![operation.as_str().to_owned(), succeeded.to_string(), failed.to_string()];
        if let Some(latency) = latency {
            row.extend(
                [
                    latency.mean_ms,
                    latency.p50_ms,
                    latency.p90_ms,
                    latency.p99_ms,
                    latency.p999_ms,
                    latency.max_ms,
                ]
                .map(|ms| format!("{ms:.2}")),
            );
        }
        table.add_row(row);
    }
    let mut text = format!("{table}\n\n");
    let mut line = |name: &str, value: String| text.push_str(&format!("{name:<24} {value}\n"));
    line("requests a second", format!("{:.0}", report.per_second));
    line("seconds", format!("{:.1}", report.seconds));
    line("longest gap", format!("{:.0} ms without a success", report.longest_gap_ms));
    for (code, count) in report.errors() {
        line(&format!("failed: {code}"), count.to_string());
    }
    if report.unanswered > 0 {
        line("unanswered at the end", report.unanswered.to_string());
    }
    let cpu = |us: Option<f64>| us.map(|us| format!("{us:.0} µs a request"));
    if let Some(cpu) = cpu(report.server_cpu_us) {
        line("processor, servers", cpu);
    }
    if let Some(cpu) = cpu(report.generator_cpu_us) {
        line("processor, generator", cpu);
    }
    text.truncate(text.trim_end().len());
    text
}
