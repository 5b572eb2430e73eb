//! `plinth bench` against a real cluster.

use std::process::Command;

use anyhow::ensure;
use plinth_test_processes::{Cluster, executable};
use serde_json::Value;

use crate::Outcome;

#[test]
fn every_operation_succeeds_by_http_and_through_the_rust_client() -> Outcome {
    let directory = tempfile::tempdir()?;
    let cluster = Cluster::start(directory.path())?;
    let operations = ["get", "put", "transaction", "range", "update"];
    let bench = |target: &str, secret: &str| {
        let mut command = Command::new(executable()?);
        command.args([
            "bench",
            "--json",
            "--fill",
            "--overwrite",
            "--keys=200",
            "--connections=8",
            "--warm-up=0",
            "--duration=2",
        ]);
        command.args(["--target", target, "--url", &cluster.ready.gateways[0]]);
        command.args(operations.map(|operation| format!("--{operation}=1")));
        anyhow::Ok(command.arg("--secret-file").arg(cluster.directory().join(secret)).output()?)
    };

    // Without --fill, a first run writes its keys by itself.
    let mut first = Command::new(executable()?);
    first.args(["bench", "--json", "--keys=200", "--warm-up=0", "--duration=1"]);
    let first = first.args(["--url", &cluster.ready.gateways[0]]).output()?;
    let report: Value = serde_json::from_slice(&first.stdout)?;
    let gets = report["operations"]["get"]["succeeded"].as_u64();
    ensure!(report["failed"] == 0 && gets > Some(0), "{report}");

    for target in ["rust-client", "plinth"] {
        let report: Value = serde_json::from_slice(&bench(target, "secret")?.stdout)?;
        let succeeded = |operation| report["operations"][operation]["succeeded"].as_u64() > Some(0);
        ensure!(report["failed"] == 0 && operations.into_iter().all(succeeded), "{report}");
    }
    let mut import = Command::new(executable()?);
    import.args(["bench", "--fill-only", "--fill-order=random", "--keys=2500", "--overwrite"]);
    let imported = import.args(["--url", &cluster.ready.gateways[0]]).output()?;
    ensure!(imported.status.success(), "{imported:?}");
    let mut list = Command::new(executable()?);
    list.args(["list", "bench/", "--keys-only", "--url", &cluster.ready.gateways[0]]);
    ensure!(String::from_utf8(list.output()?.stdout)?.lines().count() == 2_500);
    let refused = bench("rust-client", "admin-token")?;
    let said = String::from_utf8_lossy(&refused.stderr);
    ensure!(!refused.status.success() && said.contains("secret"), "{said}");
    cluster.stop()
}
