//! `plinth bench`: loads a cluster, or another store for comparison, and says how it did.

pub(crate) mod flags;

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use plinth_api::ErrorCode;
use plinth_client::{Database, Secret};
use plinth_load::{
    Amount, Import, Keys, Load, LoadError, Mix, Operation, OperationReport, Order, Pace, Protocol,
    Report, drive, has_keys,
};
use plinth_node::tls::Tls;
use plinth_runtime::Runtime;
use plinth_tls::{Callers, Credentials, Plaintext};
use tokio::time::{Instant, timeout};

use self::flags::{BenchArgs, BenchTarget, FillOrder};
use crate::connection::request::{Refused, failed, find_token};
use crate::connection::{tls, token};
use crate::files::{certificates, data_dir};
use crate::flags::AskArgs;
use crate::output::{self, ErrorKind, FAILURE, columns, listing, note};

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
    let is_plinth = matches!(args.target, BenchTarget::Plinth | BenchTarget::RustClient);
    ensure!(
        is_plinth || args.cluster_id.is_none(),
        "this --target cannot check a cluster's id; drop --cluster-id and PLINTH_CLUSTER_ID"
    );
    ensure!(
        is_plinth || args.overwrite || !writes(args),
        "this --target cannot be searched for keys that the load would replace; add --overwrite"
    );

    let mut load = load(args);
    load.token = token_for(args)?;
    let has_authority = args.ca.is_some() || args.tls_dir.is_some();
    let has_credential = load.token.is_some() || load.protocol == Protocol::RustClient;
    load.urls = tls::choose_schemes(&args.url.join(","), has_authority, has_credential)
        .map_err(|error| anyhow::anyhow!("--url: {error}"))?;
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
        cluster_id: args.cluster_id,
        ca: args.ca.clone(),
        token_file: args.token_file.clone(),
        admin_token_file: args.admin_token_file.clone().filter(|_| is_gateway),
        ..AskArgs::default()
    };

    let named = token::named(&ask).map_err(anyhow::Error::msg)?;
    Ok(if named.is_none() && is_gateway { find_token(&ask, "/v1/keys?limit=1") } else { named })
}

const fn writes(args: &BenchArgs) -> bool {
    args.fill || args.fill_only || args.put > 0 || args.transaction > 0 || args.update > 0
}

/// Returns true if a load that may write would otherwise read only absent keys. Call it after [`check_vacancy`].
async fn needs_filling(world: &Runtime, load: &Load, args: &BenchArgs) -> bool {
    let reads = args.get > 0 || args.range > 0 || args.transaction > 0 || args.update > 0;
    let can_search = matches!(load.protocol, Protocol::Plinth | Protocol::RustClient);
    if !reads || !writes(args) || !can_search {
        return false;
    }

    let is_vacant = !args.overwrite || matches!(has_keys(world, load).await, Ok(false));
    if is_vacant {
        note!("plinth: there are no keys to read yet, so {} are written first", load.keys);
    }
    is_vacant
}

/// Refuses a load that would replace keys. They may be a user's, which look no different from those of an earlier run.
async fn check_vacancy(world: &Runtime, load: &Load) -> Result<(), Refused> {
    let (kind, reason) = match has_keys(world, load).await {
        Ok(false) => return Ok(()),
        Ok(true) => (
            ErrorKind::ConditionFailed,
            "there are keys below bench/; to let the load replace them, add --overwrite".to_owned(),
        ),
        Err(error @ LoadError::Search { is_transient: true, .. }) => {
            (ErrorKind::Unavailable, error.to_string())
        }
        Err(error @ LoadError::Search { .. }) => (ErrorKind::Refused, error.to_string()),
        Err(error) => (ErrorKind::Usage, error.to_string()),
    };
    Err(Refused::of_kind(kind, reason))
}

async fn run(world: &Runtime, load: Load, args: &BenchArgs) -> anyhow::Result<ExitCode> {
    if load.protocol == Protocol::RustClient {
        // The report would only count a wrong secret as lost connections.
        let database =
            Database::connect(world, &load.urls, load.secret.clone(), load.timeout).await?;
        if let Some(meant) = load.cluster {
            database.begin(load.timeout).read_version().await?;
            if database.topology().is_none_or(|topology| topology.live.config.cluster_id != meant) {
                let message = format!("--url does not lead to cluster {meant}");
                return Ok(failed(Refused::of_kind(ErrorKind::Refused, message)));
            }
        }
    }
    if writes(args)
        && !args.overwrite
        && let Err(refused) = check_vacancy(world, &load).await
    {
        return Ok(failed(refused));
    }

    if args.fill || args.fill_only || needs_filling(world, &load, args).await {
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
    if let Some(notice) = output::slow_build_notice() {
        note!("plinth: {notice}");
    }
    let report = drive(world, load).await?;
    output::say(&if args.json { serde_json::to_string(&report)? } else { describe(&report) });
    let absent = ErrorCode::KeyNotFound.as_str();
    if report.operations.values().any(|operation| operation.errors.contains_key(absent)) {
        note!("hint: some of the keys that were read do not exist; --fill writes them all first");
    }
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
    let mut writing = Box::pin(plinth_load::import_until(world, load, &import, keys));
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
    Load {
        connections: args.connections,
        pace: args.rate.map_or(Pace::Closed, Pace::Open),
        amount: Amount::Time(args.duration),
        warm_up: args.warm_up,
        key_choice: args.zipf.map_or(Keys::Uniform, Keys::Zipfian),
        keys: args.keys,
        value_size: usize::try_from(args.value_size).unwrap_or(usize::MAX),
        timeout: args.timeout,
        seed: args.seed,
        cluster: args.cluster_id,
        server_processes: args.server_pids.clone(),
        ..Load::new(protocol, args.url.clone(), mix)
    }
}

/// A report for people.
fn describe(report: &Report) -> String {
    let row = |(operation, result): (&Operation, &OperationReport)| {
        let failed: u64 = result.errors.values().sum();
        let [mean, p50, p90, p99, p999, max] = match &result.latency {
            Some(ms) => [ms.mean_ms, ms.p50_ms, ms.p90_ms, ms.p99_ms, ms.p999_ms, ms.max_ms]
                .map(|ms| format!("{ms:.2}")),
            None => Default::default(),
        };
        let name = operation.as_str().to_owned();
        [name, result.succeeded.to_string(), failed.to_string(), mean, p50, p90, p99, p999, max]
    };
    let header = ["operation", "done", "failed", "mean ms", "p50", "p90", "p99", "p99.9", "max"];
    let operations = listing(header, report.operations.iter().map(row));

    let mut totals = Vec::new();
    let mut line = |name: &str, value: String| totals.push([name.to_owned(), value]);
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

    // Scripts find these lines by their first word, so they are not indented.
    let totals = columns(totals);
    let totals: Vec<&str> = totals.lines().map(str::trim_start).collect();
    format!("{operations}\n\n{}", totals.join("\n"))
}

#[cfg(test)]
mod tests {
    use plinth_load::Distribution;

    use super::*;

    #[test]
    fn a_report_has_a_row_for_each_operation_and_total() {
        let latency = Distribution {
            mean_ms: 1.0,
            p50_ms: 0.5,
            p90_ms: 2.0,
            p99_ms: 3.0,
            p999_ms: 4.0,
            max_ms: 12.345,
        };
        let gets = OperationReport { succeeded: 20, errors: [].into(), latency: Some(latency) };
        let errors = [("conflict".to_owned(), 3)].into();
        let puts = OperationReport { succeeded: 0, errors, latency: None };
        let mix = Mix { get: 1, put: 1, transaction: 0, range: 0, update: 0 };
        let report = Report {
            load: Load::new(Protocol::Plinth, Vec::new(), mix),
            seconds: 2.0,
            succeeded: 20,
            failed: 3,
            unanswered: 1,
            per_second: 10.0,
            operations: [(Operation::Get, gets), (Operation::Put, puts)].into(),
            longest_gap_ms: 7.0,
            generator_cpu_us: Some(30.0),
            server_cpu_us: None,
        };

        let expected = [
            " operation  done  failed  mean ms  p50   p90   p99   p99.9  max",
            " get        20    0       1.00     0.50  2.00  3.00  4.00   12.35",
            " put        0     3",
            "",
            "requests a second      10",
            "seconds                2.0",
            "longest gap            7 ms without a success",
            "failed: conflict       3",
            "unanswered at the end  1",
            "processor, generator   30 µs a request",
        ];
        assert_eq!(describe(&report), expected.join("\n"));
    }
}
