//! The cost of TLS and users, for reads and writes of one key over HTTP.

use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use plinth_test_launcher::{Process, adjacent_ports, cluster_command};
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::plinth::UP;
use crate::processes::tree;
use crate::table::{Table, median};
use crate::{Bench, Extent};

/// How long a cluster may take until it serves.
const START: Duration = Duration::from_secs(120);
/// After it serves the first request, what stands by still starts.
const SETTLE: Duration = Duration::from_secs(2);

/// A cluster that is compared with the others.
struct Variant {
    name: &'static str,
    tls: bool,
    users: bool,
}

/// A request, and over how many connections it is sent.
const LOADS: [(&str, u32); 4] = [("get", 1), ("get", 64), ("put", 1), ("put", 64)];

pub(crate) async fn run(bench: &Bench) -> anyhow::Result<Value> {
    let plinth = |name, tls, users| Variant { name, tls, users };
    let variants = [
        plinth("plinth", false, false),
        plinth("plinth with users", false, true),
        plinth("plinth with TLS and users", true, true),
    ];
    let mut found = vec![vec![Vec::new(); LOADS.len()]; variants.len()];
    // One after the other, and all of them again: a slow minute of the machine is everybody's.
    for run in 1..=bench.extent.runs {
        for (variant, found) in variants.iter().zip(&mut found) {
            eprintln!("bench: {}, run {run}", variant.name);
            let directory = bench.fresh("costs")?;
            let figures = measure(bench, variant, &directory).await.context(variant.name)?;
            for (found, figures) in found.iter_mut().zip(figures) {
                found.push(figures);
            }
            std::fs::remove_dir_all(directory).ok();
        }
    }
    let mut table = Table::new([
        "cluster",
        "operation",
        "connections",
        "a second",
        "p50 ms",
        "p99 ms",
        "µs CPU",
    ]);
    let mut all = Vec::new();
    for (variant, found) in variants.iter().zip(&found) {
        for ((operation, connections), runs) in LOADS.iter().zip(found) {
            let of =
                |figure: usize| median(&runs.iter().map(|run| run[figure]).collect::<Vec<_>>());
            let figures = [0, 1, 2, 3].map(|figure| of(figure).unwrap_or(f64::NAN));
            let [per_second, p50, p99, cpu] = figures;
            table.row([
                variant.name.to_owned(),
                (*operation).to_owned(),
                connections.to_string(),
                format!("{per_second:.0}"),
                format!("{p50:.2}"),
                format!("{p99:.2}"),
                format!("{cpu:.0}"),
            ]);
            all.push(json!({
                "cluster": variant.name, "operation": operation, "connections": connections,
                "per_second": per_second, "p50_ms": p50, "p99_ms": p99, "server_cpu_us": cpu,
            }));
        }
    }
    println!("## What it costs\n\n{table}\nProcessor time is a request's, over all servers.\n");
    Ok(Value::Array(all))
}

/// Requests a second, p50, p99 and processor time of each load.
async fn measure(
    bench: &Bench,
    variant: &Variant,
    directory: &Path,
) -> anyhow::Result<Vec<[f64; 4]>> {
    let port = adjacent_ports(3)?;
    let log = directory.with_extension("log");
    let mut up = cluster_command(&bench.plinth, directory, &UP);
    up.args(["--gateway-port", &port.to_string()]).args(variant.tls.then_some("--tls"));
    let mut up = Process::spawn_logged(&mut up, &log)?;
    up.wait_until_ready(START)?;

    let cluster = Running {
        plinth: &bench.plinth,
        directory,
        url: format!("{}://localhost:{port}", if variant.tls { "https" } else { "http" }),
        token: variant.users.then(|| directory.with_extension("token")),
    };
    if let Some(token) = &cluster.token {
        let added = cluster.ask(&["users", "add", "bench", "--read", "--write"])?;
        ensure!(added.status.success(), "{added:?}");
        std::fs::write(token, added.stdout)?;
    }
    sleep(SETTLE).await;
    let servers: Vec<String> = tree(up.id())?.iter().map(u32::to_string).collect();
    let mut figures = Vec::new();
    for (index, (operation, connections)) in LOADS.into_iter().enumerate() {
        let report = cluster.load(bench.extent, operation, connections, index == 0, &servers)?;
        let figure = |pointer: &str| {
            let found = report.pointer(pointer).and_then(Value::as_f64);
            found.with_context(|| format!("no {pointer} in {report}"))
        };
        ensure!(report["failed"] == 0, "{report}");
        figures.push([
            figure("/per_second")?,
            figure(&format!("/operations/{operation}/latency/p50_ms"))?,
            figure(&format!("/operations/{operation}/latency/p99_ms"))?,
            figure("/server_cpu_us")?,
        ]);
    }
    up.stop().await?;
    Ok(figures)
}

/// A running cluster, and the executable that sends its requests.
struct Running<'a> {
    plinth: &'a Path,
    directory: &'a Path,
    url: String,
    token: Option<PathBuf>,
}

impl Running<'_> {
    fn ask(&self, arguments: &[&str]) -> anyhow::Result<Output> {
        let mut command = Command::new(self.plinth);
        command.args(arguments).args(["--url", &self.url]);
        command.env("PLINTH_ADMIN_TOKEN_FILE", self.directory.join("admin-token"));
        if self.url.starts_with("https") {
            command.arg("--ca").arg(self.directory.join("tls/ca.pem"));
        }
        Ok(command.output()?)
    }

    /// The report of a load, as JSON.
    fn load(
        &self,
        extent: Extent,
        operation: &str,
        connections: u32,
        fills: bool,
        servers: &[String],
    ) -> anyhow::Result<Value> {
        let weight = |of: &str| if of == operation { "1" } else { "0" };
        let mut command = Command::new(self.plinth);
        command.args(["bench", "--json", "--overwrite", "--url", &self.url]);
        command.args(["--get", weight("get"), "--put", weight("put")]);
        command.args(["--connections", &connections.to_string()]);
        command.args(["--keys", &extent.keys.to_string()]);
        command.args(["--duration", &extent.measure.as_secs_f64().to_string()]);
        command.args(["--warm-up", &extent.warm_up.as_secs_f64().to_string()]);
        command.args(["--server-pids", &servers.join(",")]).args(fills.then_some("--fill"));
        command.arg("--tls-dir").arg(self.directory.join("tls"));
        if let Some(token) = &self.token {
            command.arg("--token-file").arg(token);
        }
        let output = command.output()?;
        ensure!(output.status.success(), "{output:?}");
        Ok(serde_json::from_slice(&output.stdout)?)
    }
}
