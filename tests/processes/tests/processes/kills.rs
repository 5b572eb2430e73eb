//! Long commands are killed at each of their steps. Afterwards the cluster is right, or it refuses and says how to continue.
//!
//! `PLINTH_TEST_ROUNDS` adds rounds. `recover` kills its own command, and so do the tests of etcd's snapshots.

use std::path::Path;

use anyhow::{Context as _, ensure};
use plinth_api::backup::BackupStatus;
use plinth_test_processes::added::{done, operate};
use plinth_test_processes::cluster::{coordinator_ports, free_port, up};
use plinth_test_processes::kills::{Ending, Killer};
use plinth_test_processes::{Added, Cluster, eventually, rounds};
use serde_json::{Value, json};

use crate::Outcome;
use crate::replicas::is_everywhere;

fn start_one_node(directory: &Path) -> anyhow::Result<(Cluster, Killer)> {
    let mut command = up(directory, 1)?;
    command.args(["--one-process", "--no-jaeger", "--gateway-port", &free_port()?.to_string()]);
    let cluster = Cluster::run(command, directory)?;
    let killer = Killer::new(cluster.gateway()?, directory)?;
    Ok((cluster, killer))
}

fn token(name: &str) -> String {
    format!("plinth-{name:0>32}")
}

/// Returns the status of a GET with the token of this name, or without any.
fn status_of(cluster: &Cluster, name: Option<&str>, path: &str) -> anyhow::Result<u16> {
    let request = cluster.http().get(format!("{}{path}", cluster.gateway()?));
    let request = match name {
        Some(name) => request.bearer_auth(token(name)),
        None => request,
    };
    Ok(request.send()?.status().as_u16())
}

/// Checks that the cluster has exactly the declared users, and that each one's token reads the key with its name.
fn has_users(cluster: &Cluster, declarations: &Value) -> Outcome {
    let declarations = declarations.as_object().context("no users")?;
    eventually("the declared users", || {
        let (_, listed) = operate(cluster, &["users", "--json"])?;
        let listed: Value = serde_json::from_str(&listed)?;
        let users = listed["users"].as_array().context("no list")?;
        let is_declared = |user: &Value| declarations.keys().any(|name| user["name"] == *name);
        ensure!(users.len() == declarations.len() && users.iter().all(is_declared), "{listed}");

        for (name, declaration) in declarations {
            let token = declaration["token_file"].as_str();
            let status = status_of(cluster, token, &format!("/v1/keys/{name}"))?;
            ensure!(status == 404, "{name} gets {status}");
        }
        Ok(())
    })
}

#[test]
fn a_killed_users_apply_neither_opens_the_cluster_nor_locks_its_caller_out() -> Outcome {
    let (directory, files) = (tempfile::tempdir()?, tempfile::tempdir()?);
    let (cluster, mut killer) = start_one_node(directory.path())?;
    let path = |name: &str| files.path().join(name).display().to_string();
    for name in ["1", "2", "3", "own"] {
        std::fs::write(path(name), token(name))?;
    }

    // Between these, two users swap their tokens, one is renamed, and one comes or goes.
    let reader = |name: &str, token: &str| json!({"read": [name], "token_file": token});
    let operator = json!({"administer": true, "token_file": "own"});
    let versions = [
        json!({"a": reader("a", "1"), "b": reader("b", "2"), "old": reader("old", "3"), "operator": operator,
            "anonymous": {"read": ["anonymous"]}}),
        json!({"a": reader("a", "2"), "b": reader("b", "1"), "new": reader("new", "3"), "operator": operator}),
    ];
    let (file, own) = (path("users.json"), path("own"));

    std::fs::write(&file, versions[0].to_string())?;
    killer.repeat_until_done(1, &["users", "apply", &file], || {
        let status = status_of(&cluster, None, "/v1/keys/anonymous")?;
        ensure!(status == 404, "callers without a token get {status}");
        Ok(())
    })?;
    has_users(&cluster, &versions[0])?;

    for round in 1..=rounds()? {
        let declarations = &versions[round as usize % 2];
        std::fs::write(&file, declarations.to_string())?;
        let apply = ["users", "apply", &file, "--prune", "--token-file", &own];
        killer.repeat_until_done(round.min(3), &apply, || {
            for name in [None, Some("1"), Some("2"), Some("3")] {
                let status = status_of(&cluster, name, "/v1/keys/secret")?;
                ensure!(matches!(status, 401 | 403), "{name:?} gets {status}");
            }
            Ok(())
        })?;
        has_users(&cluster, declarations)?;
    }
    cluster.stop()
}

const SAVED_KEYS: usize = 10;
const LATER_KEYS: usize = 3;

/// Returns the number of keys below `r/`, or `None` while a restore has fenced them. Fails if only a part is served.
fn served_keys(cluster: &Cluster) -> anyhow::Result<Option<usize>> {
    let url = format!("{}/v1/keys?prefix=r/&keys_only=true", cluster.gateway()?);
    let response: Value = cluster.http().get(url).send()?.json()?;
    let count = response["keys"].as_array().map(Vec::len);

    let has_advice = response.to_string().contains("plinth backup status");
    ensure!(count.map_or(has_advice, |it| it == SAVED_KEYS || it == LATER_KEYS), "{response}");
    Ok(count)
}

/// Checks the keys until no restore is running, and returns their number.
fn keys_after_restore(cluster: &Cluster) -> anyhow::Result<usize> {
    eventually("the end of the restore", || {
        let job = cluster.get_json::<BackupStatus>("/v1/backup")?.restore;
        let is_running = job.as_ref().is_some_and(|job| job.state == "running");
        match served_keys(cluster) {
            Ok(count) => count.filter(|_| !is_running).map(Ok).context(format!("{job:?}")),
            // A wrong response is final.
            Err(error) => Ok(Err(error)),
        }
    })?
}

#[test]
fn a_killed_restore_is_finished_or_undone_and_never_served_in_part() -> Outcome {
    let (directory, backup) = (tempfile::tempdir()?, tempfile::tempdir()?);
    let (cluster, mut killer) = start_one_node(directory.path())?;
    let fill = |name: &str, count: usize| -> Outcome {
        done(&cluster, &["delete", "--prefix", "r/"], "")?;
        (0..count).try_for_each(|n| cluster.put(cluster.gateway()?, &format!("r/{name}{n}"), ""))
    };
    let url = format!("file://{}", backup.path().display());
    fill("saved", SAVED_KEYS)?;
    done(&cluster, &["backup", "create", &url], "has the state of")?;

    let restore = ["restore", &url, "--prefix", "r/", "--overwrite"];
    for round in 0..rounds()? {
        fill("later", LATER_KEYS)?;
        let ending = killer.kill_at(1, &restore)?;
        ensure!(matches!(ending, Ending::Killed), "{ending:?}");
        served_keys(&cluster)?;

        if round % 2 == 0 {
            let (is_done, output) = operate(&cluster, &restore)?;
            ensure!(is_done || output.contains("plinth restore --cancel"), "{output}");
            ensure!(keys_after_restore(&cluster)? == SAVED_KEYS, "the restore has not finished");
        } else {
            if let Ending::Exited(_, output) = killer.kill_at(1, &["restore", "--cancel"])? {
                ensure!(output.contains("no such job is in progress"), "{output}");
            }
            keys_after_restore(&cluster)?;
        }
    }
    cluster.stop()
}

#[test]
fn a_killed_nodes_keep_continues_where_it_was() -> Outcome {
    let directory = tempfile::tempdir()?;
    let (cluster, mut killer) = start_one_node(directory.path())?;
    let mut machines = Vec::new();
    for (node, port) in ["node-2", "node-3", "node-4"].into_iter().zip(coordinator_ports(3)?) {
        let flags = ["--one-process", "--coordinator", &format!("127.0.0.1:{port}")];
        machines.push(Added::start(directory.path(), node, &flags)?);
    }
    eventually("all nodes report", || {
        done(&cluster, &["nodes", "keep", "node-1,node-2,node-3", "--dry-run"], "node-4 would be")
    })?;

    // The first round grows the cluster. Each later one readmits a node, and moves the copies and a coordinator to it.
    let mut keys = Vec::new();
    for round in 0..=rounds()?.div_ceil(3) {
        let third = ["node-3", "node-4"][round as usize % 2];
        let keep = ["nodes", "keep", "node-1", "node-2", third, "--wait"];
        let output = killer.repeat_until_done(round.clamp(1, 2), &keep, || {
            let key = format!("key-{}", keys.len());
            eventually("a write", || cluster.put(cluster.gateway()?, &key, "value"))?;
            keys.push(key);
            Ok(())
        })?;

        let expected = format!("coordinators: node-1, node-2, {third}\ncopies: 3");
        ensure!(output.contains(&expected), "{output}");
        is_everywhere(&cluster, &keys)?;
    }
    drop(machines);
    cluster.stop()
}
