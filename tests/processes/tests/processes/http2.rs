//! The native API over HTTP/2, with `curl` as the client.

use std::process::Command;

use anyhow::ensure;
use plinth_test_processes::Cluster;

use crate::Outcome;

/// Returns the body, followed by the status and the HTTP version.
fn curl(cluster: &Cluster, path: &str, options: &[&str]) -> anyhow::Result<String> {
    let mut command = Command::new("curl");
    command.args(["--silent", "--show-error", "--noproxy", "*", "--max-time", "60"]);
    command.args(["--write-out", " %{http_code} %{http_version}"]).args(options);
    let gateway = cluster.gateway()?;
    if gateway.starts_with("https") {
        command.arg("--cacert").arg(cluster.directory().join("tls").join(plinth_tls::CA_FILE));
    }
    let output = command.arg(format!("{gateway}{path}")).output()?;
    ensure!(output.status.success(), "{path}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8(output.stdout)?)
}

fn check_both_protocols(flags: &[&str], http2: &str) -> Outcome {
    let directory = tempfile::tempdir()?;
    let cluster = Cluster::start_with(directory.path(), flags)?;
    cluster.put(cluster.gateway()?, "small", "1")?;
    let ends_with = |path: &str, options: &[&str], end: &str| {
        let output = curl(&cluster, path, options)?;
        ensure!(output.ends_with(end), "{path} with {options:?}: {output:.300}");
        Ok(())
    };
    ends_with("/v1/keys/small", &[http2], "1 200 2")?;
    ends_with("/v1/keys/small", &["--http1.1"], "1 200 1.1")?;
    ends_with("/v1/keys/small", &["--http1.0"], "1 200 1")?;
    ends_with("/v1/keys/missing", &[http2], "} 404 2")?;
    ends_with("/v1/keys/missing", &[http2, "--head"], " 404 2")?;

    // The value is larger than the windows of flow control in both directions.
    let (value, file) = ("v".repeat(1 << 20), tempfile::NamedTempFile::new()?);
    std::fs::write(&file, &value)?;
    let file = file.path().to_string_lossy();
    ends_with("/v1/keys/large", &[http2, "--upload-file", &file], " 200 2")?;
    ends_with("/v1/keys/large", &[http2], &format!("{value} 200 2"))?;
    cluster.stop()
}

#[test]
fn a_plain_port_serves_http1_and_http2() -> Outcome {
    check_both_protocols(&[], "--http2-prior-knowledge")
}

#[test]
fn a_tls_port_negotiates_http1_or_http2() -> Outcome {
    check_both_protocols(&["--tls"], "--http2")
}
