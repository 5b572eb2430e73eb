//! An empty, misspelt or ambiguous setting selects no other cluster, user or keys, and sends no token astray.

use std::fs::File;
use std::path::Path;

use anyhow::ensure;
use rustix::fs::{FlockOperation, flock};
use serde_json::json;

use crate::Outcome;
use crate::gateway::Gateway;

fn committing() -> anyhow::Result<Gateway> {
    let committed = json!({"version": "9", "versionstamp": "0".repeat(20), "reads": []});
    Gateway::start(&json!({"POST /v1/transactions": committed}))
}

/// Makes `directory` look like that of a cluster with this gateway, which runs until the result is dropped.
fn run_in(directory: &Path, gateway: &Gateway) -> anyhow::Result<File> {
    let coordinator =
        json!({"service": "coordinator-1@node-1", "url": format!("http://{}", gateway.address)});
    let cluster = json!({"cluster": "1".repeat(32), "coordinators": [coordinator], "initial_nodes": ["node-1"]});
    std::fs::create_dir(directory)?;
    std::fs::write(directory.join("cluster.json"), cluster.to_string())?;
    std::fs::write(directory.join("url"), format!("http://{}\n", gateway.address))?;

    let held = File::create(directory.join("up.pid"))?;
    flock(&held, FlockOperation::NonBlockingLockExclusive)?;
    Ok(held)
}

#[test]
fn an_empty_or_misspelt_setting_is_a_usage_error() -> Outcome {
    let gateway = committing()?;
    let _running = run_in(&gateway.directory.path().join("data"), &gateway)?;

    for (line, advice) in [
        ("PLINTH_URL= plinth put a 1", "PLINTH_URL is empty"),
        ("PLINTH_TOKEN_FILE= plinth put a 1", "PLINTH_TOKEN_FILE is empty"),
        ("PLINTH_DATA_DIR= plinth put a 1 --json", r#"{"error":"usage""#),
        ("PLINTH_TOKEN=secret plinth put a 1", "PLINTH_TOKEN_FILE"),
        ("PLINTH_LOCK_TICKETS= plinth lock a true", "PLINTH_LOCK_TICKETS is empty"),
        ("PLINTH_LOCK_TICKETS=off plinth lock a true", "0 or required"),
        ("PLINTH_BIND= plinth node --node a --cluster-file f", "PLINTH_BIND is empty"),
        ("plinth node --node a --cluster-file f --bind ''", "--bind is empty"),
        ("plinth config --url '' set logs=3", "--url is empty"),
        ("plinth put a 1 --token-file ''", "--token-file"),
        ("plinth backup list ''", "BACKUP is empty"),
        ("plinth list ''", "omit it"),
        ("plinth list --from '' --to b", "omit it"),
        ("plinth du --prefix=", "omit it"),
        ("plinth top ''", "omit it"),
        ("plinth lease list --prefix ''", "omit it"),
        ("plinth get --prefix ''", "plinth list"),
        ("plinth watch --prefix ''", "plinth watch --all"),
    ] {
        let (status, text) = gateway.script(line)?;
        ensure!(status == 2 && text.contains(advice), "{line}: {status}: {text}");
        ensure!(gateway.changes().is_empty(), "{line}");
    }

    for line in ["plinth put '' ''", "PLINTH_BIND= plinth list", "PLINTH_URL= plinth get --help"] {
        let (status, text) = gateway.script(line)?;
        ensure!(status == 0, "{line}: {text}");
    }
    Ok(())
}

#[test]
fn a_command_never_guesses_between_local_clusters() -> Outcome {
    let (first, second) = (committing()?, committing()?);
    let here = first.directory.path();
    let _running = run_in(&here.join("data"), &first)?;
    let second_running = run_in(&here.join("plinth-dev"), &second)?;
    let put =
        |variable: &str| first.script(&format!("unset PLINTH_URL; {variable} plinth put a 1"));

    let (status, text) = put("")?;
    let names_both = text.contains(&first.address) && text.contains(&second.address);
    ensure!(status == 2 && names_both && text.contains("--url"), "{text}");

    // The child of a lock, and a command that needs no cluster, have nothing to choose.
    for line in ["lock --child-of $$ -- - true", "backup list file://$PWD/data"] {
        let (_, text) = first.script(&format!("unset PLINTH_URL; plinth {line}"))?;
        ensure!(!text.contains("several clusters"), "{line}: {text}");
    }

    ensure!(put("PLINTH_DATA_DIR=plinth-dev")?.0 == 0 && second.changes().len() == 1);

    // No other cluster stands in for the named one. A child of another test may share the file, so dropping it is not enough.
    flock(&second_running, FlockOperation::Unlock)?;
    for directory in ["plinth-dev", "misspelt"] {
        let (status, text) = put(&format!("PLINTH_DATA_DIR={directory}"))?;
        ensure!(status == 5 && text.contains(directory), "{text}");
    }
    ensure!(first.changes().is_empty() && second.changes().is_empty());
    Ok(())
}

#[test]
fn a_drill_checks_the_id_of_the_cluster() -> Outcome {
    let gateway = committing()?;
    let _running = run_in(&gateway.directory.path().join("data"), &gateway)?;

    for command in ["drill wipe", "down"] {
        let line = format!("PLINTH_CLUSTER_ID={} plinth {command}", "2".repeat(32));
        let (status, text) = gateway.script(&line)?;
        ensure!(status == 7 && text.contains("does not hold cluster"), "{command}: {text}");
    }
    Ok(())
}

#[test]
fn an_authority_rules_out_plaintext_unless_the_url_asks_for_it() -> Outcome {
    let gateway = committing()?;
    let (status, text) = gateway.script("plinth init --dir cluster --tls --nodes a")?;
    ensure!(status == 0, "{text}");
    let variables = "PLINTH_CA=cluster/tls/ca.pem PLINTH_ADMIN_TOKEN_FILE=cluster/admin-token";

    for command in ["put a 1", "bench --fill-only --keys 1 --overwrite"] {
        let (status, text) = gateway.script(&format!("{variables} plinth {command}"))?;
        ensure!(status != 0 && gateway.changes().is_empty(), "{command}: {text}");
    }

    let (status, text) =
        gateway.script(&format!("{variables} plinth put a 1 --url http://$PLINTH_URL"))?;
    ensure!(status == 0, "{text}");
    Ok(())
}

#[test]
fn neither_a_redirect_nor_a_proxy_gets_a_request() -> Outcome {
    let other = committing()?;
    let location = format!("http://{}/v1/transactions", other.address);
    let gateway = Gateway::start(
        &json!({"POST /v1/transactions": {"http_status": 307, "location": location}}),
    )?;

    let (status, text) =
        gateway.script(&format!("HTTP_PROXY=http://{} plinth put a 1", other.address))?;
    ensure!(status == 1 && text.contains(&format!("redirects to {location}")), "{text}");
    ensure!(gateway.changes().len() == 1 && other.changes().is_empty());
    Ok(())
}
