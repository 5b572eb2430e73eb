//! A node founds a cluster only on request, with all of its settings, and keeps it private.

use std::fs::{File, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::ensure;
use plinth_test_launcher::{Process, client, eventually};
use rustix::process::Signal;

use crate::Outcome;

const HOST: &str = "127.0.0.83";
const NODE: &str =
    "node --node a --data-dir node --secret-file cluster/secret --one-process --parent-pipe";

/// Returns a command that runs in `directory`, without variables.
fn plinth(directory: &Path, line: &str) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_plinth"));
    command.args(line.split(' ')).current_dir(directory).env_clear();
    command
}

fn run(directory: &Path, line: &str) -> Outcome {
    let output = plinth(directory, line).output()?;
    ensure!(output.status.success(), "{line}: {output:?}");
    Ok(())
}

/// Runs a node that must exit with status 2 and these words. One that starts exits with 0, because its input is closed.
fn refused(directory: &Path, flags: &str, words: &str) -> Outcome {
    let output = plinth(directory, &format!("{NODE} {flags}")).stdin(Stdio::piped()).output()?;
    let said = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.code() == Some(2) && said.contains(words), "{flags}: {output:?}");
    Ok(())
}

/// Starts a node with `--join`, whose log replaces the file `log`.
fn start(directory: &Path) -> anyhow::Result<Process> {
    let mut command = plinth(directory, &format!("{NODE} --join {HOST} --bind {HOST}"));
    Process::spawn(command.stdin(Stdio::piped()).stderr(File::create(directory.join("log"))?))
}

fn waits_for_an_operator(directory: &Path) -> Outcome {
    eventually("the request for an operator", || {
        let log = std::fs::read_to_string(directory.join("log"))?;
        ensure!(log.contains("`plinth init --data-dir DIR`"), "{log}");
        Ok(())
    })
}

fn mode(path: &Path) -> anyhow::Result<u32> {
    Ok(path.metadata()?.permissions().mode() & 0o777)
}

#[test]
fn a_node_without_its_volume_waits_and_its_data_is_private() -> Outcome {
    let directory = tempfile::tempdir()?;
    let (here, http) = (directory.path(), client()?);
    let (data, key) = (here.join("node"), format!("http://{HOST}:4000/v1/keys/balance"));
    run(here, "init --dir cluster --nodes a")?;

    let mut node = start(here)?;
    waits_for_an_operator(here)?;
    run(here, "init --data-dir node")?;
    eventually("a write", || Ok(http.put(&key).body("100").send()?.error_for_status()?))?;
    node.stop_with(Signal::TERM)?;
    ensure!(mode(&data)? == 0o700 && mode(&data.join("storage-1"))? == 0o700);
    ensure!(mode(&data.join("cluster"))? & 0o007 == 0);

    // Preparing a directory that has a cluster changes nothing.
    run(here, "init --data-dir node")?;
    ensure!(!data.join("new-cluster").exists());

    std::fs::rename(&data, here.join("unmounted"))?;
    let mut node = start(here)?;
    waits_for_an_operator(here)?;
    ensure!(http.get(&key).send().is_err(), "a gateway runs");
    node.stop_with(Signal::TERM)?;

    // The volume returns, with the mode that earlier releases gave it.
    std::fs::remove_dir_all(&data)?;
    std::fs::rename(here.join("unmounted"), &data)?;
    std::fs::set_permissions(&data, Permissions::from_mode(0o755))?;
    let _node = start(here)?;
    let value = eventually("a read", || Ok(http.get(&key).send()?.error_for_status()?.text()?))?;
    ensure!(value == "100" && mode(&data)? == 0o700);
    Ok(())
}

#[test]
fn settings_that_would_expose_or_misconfigure_a_new_cluster_are_refused() -> Outcome {
    let directory = tempfile::tempdir()?;
    let here = directory.path();
    run(
        here,
        &format!("init --dir cluster --nodes a --coordinators coordinator-1@a=http://{HOST}:4400"),
    )?;
    let with_file = "--cluster-file cluster/cluster.json";

    // This address is reserved for documentation, so a node that is not refused cannot listen there.
    for way in [with_file, &format!("--join {HOST}")] {
        for flag in ["--bind", "--gateway-bind", "--etcd-bind"] {
            let local =
                if flag == "--bind" { String::new() } else { format!(" --bind {HOST}:4500") };
            refused(here, &format!("{way} {flag} 192.0.2.1:4500{local}"), "--insecure")?;
        }
    }

    refused(here, &format!("{with_file} --from file:///backup"), "`plinth init --dir`")?;

    let path = here.join("cluster/cluster.json");
    let mut file: serde_json::Value = serde_json::from_slice(&std::fs::read(&path)?)?;
    file["parameters"] = serde_json::json!({"require_credential": 1});
    std::fs::write(&path, file.to_string())?;
    refused(here, with_file, "parameters.require_credential;")?;

    // Spelt correctly, the setting would protect nothing at a node without a secret.
    file["parameters"] = serde_json::json!({"require_credentials": 1});
    std::fs::write(&path, file.to_string())?;
    let mut node =
        plinth(here, &format!("node --node a --data-dir node --parent-pipe {with_file}"));
    let output = node.stdin(Stdio::piped()).output()?;
    ensure!(String::from_utf8_lossy(&output.stderr).contains("add --secret-file"), "{output:?}");
    Ok(())
}
