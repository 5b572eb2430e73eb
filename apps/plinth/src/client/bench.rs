//! `plinth bench`: loads a cluster, or another store for comparison, and says how it did.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context as _;
use comfy_table::{CellAlignment, Table, presets};
use plinth_client::{Database, Secret};
use plinth_load::{
    Amount, Import, Keys, Load, LoadError, Mix, OperationReport, Order, Pace, Protocol, Report,
    drive,
};
use plinth_node::tls::Tls;
use plinth_runtime::Runtime;
use plinth_tls::{Callers, Credentials, Plaintext};
use tokio::time::{Instant, timeout};

use crate::cli::{AskArgs, BenchArgs, BenchTarget, FillOrder};
use crate::connection::request::find_token;
use crate::connection::{endpoints, token};
use crate::files::{certificates, data_dir};
use crate::output::{self, FAILURE, note};

const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// Drives the load that the flags describe and prints its report.
pub(crate) fn bench(args: &BenchArgs) -> ExitCode {
    let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => return output::failure(&error.into()),
    };
    let (world, load) = match prepare(args) {
        Ok(prepared) => prepared,
        Err(error) => return output::usage(&error),
    };
    runtime.block_on(run(&world, load, args)).unwrap_or_else(|error| output::usage(&error))
}

/// The load, and the network that it is sent over.
fn prepare(args: &BenchArgs) -> anyhow::Result<(Runtime, Load)> {
    let mut load = load(args);
    load.token = token_for(args)?;
    if load.protocol == Protocol::RustClient {
        let file = args
            .secret_file
            .clone()
            .unwrap_or_else(|| data_dir::secret_path(&data_dir::local_cluster()));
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
    let own = || data_dir::tls_path(&data_dir::local_cluster());
    let directory = args.tls_dir.clone().unwrap_or_else(own);
    let directory = certificates::of_node(&directory, None);
    let credentials = Credentials::read(&directory, Callers::Anyone)
        .with_context(|| format!("--tls-dir {} can't be used", directory.display()))?;
    Ok((Tls { credentials, plaintext: Plaintext::Refused }.encrypt(world), load))
}

/// Finds the token as other commands do. Only Plinth's gateways get the administrator's, because any other target may be
/// a different store.
fn token_for(args: &BenchArgs) -> anyhow::Result<Option<String>> {
    let is_gateway = args.target == BenchTarget::Plinth;
    let ask = AskArgs {
        url: args.url.join(","),
        token_file: args.token_file.clone(),
        admin_token_file: args.admin_token_file.clone().filter(|_| is_gateway),
        ..AskArgs::default()
    };

    let named = token::named(&ask).map_err(anyhow::Error::msg)?;
    Ok(if named.is_none() && is_gateway { find_token(&ask, "/v1/keys?limit=1") } else { named })
}

async fn run(world: &Runtime, load: Load, args: &BenchArgs) -> anyhow::Result<ExitCode> {
    if load.protocol == Protocol::RustClient {
        // The report would only count a wrong secret as lost connections.
        Database::connect(world, &load.urls, load.secret.clone(), load.timeout).await?;
    }
    if args.fill || args.fill_only {
        match fill(world, &load, args).await {
            Ok(()) if args.fill_only => return Ok(ExitCode::SUCCESS),
            Ok(()) => {}
            Err(error @ LoadError::Import { .. }) if args.fill_only => {
                return Ok(output::failure(&error.into()));
            }
            Err(error @ LoadError::Import { .. }) => note!("plinth: {error}"),
            Err(error) => return Err(error.into()),
        }
    }
    let report = drive(world, load).await?;
    output::say(&if args.json { serde_json::to_string(&report)? } else { describe(&report) });
    Ok(if report.succeeded > 0 {
        ExitCode::SUCCESS
    } else {
        output::fail(FAILURE, "no request succeeded")
    })
}

/// Writes every key, with progress on standard error.
async fn fill(world: &Runtime, load: &Load, args: &BenchArgs) -> Result<(), LoadError> {
    let order = match args.fill_order {
        FillOrder::Sorted => Order::Sorted,
        FillOrder::Random => Order::Random,
    };
    let (keys, started) = (load.keys, Instant::now());
    let import = Import::new(keys, order);
    let mut writing = Box::pin(import.write_until(world, load, keys));
    loop {
        match timeout(PROGRESS_INTERVAL, &mut writing).await {
            Ok(result) => break result?,
            Err(_) => note!("plinth: filled {} of {keys} keys", import.written()),
        }
    }
    let (seconds, retries) = (started.elapsed().as_secs_f64(), import.retries());
    if !retries.is_empty() {
        note!("plinth: writes retried while filling: {retries:?}");
    }
    if args.fill_only {
        output::say(&if args.json {
            serde_json::json!({ "keys": keys, "seconds": seconds, "retries": retries }).to_string()
        } else {
            format!("filled {keys} keys in {seconds:.1} s")
        });
    }
    Ok(())
}

fn load(args: &BenchArgs) -> Load {
    let protocol = match args.target {
        BenchTarget::Plinth => Protocol::Plinth,
        BenchTarget::RustClient => Protocol::RustClient,
        BenchTarget::Zookeeper => Protocol::Zookeeper,
        BenchTarget::Etcd => Protocol::Etcd,
        BenchTarget::EtcdGrpc => Protocol::EtcdGrpc,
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
