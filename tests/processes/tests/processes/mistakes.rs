//! A plausible mistake in a request or command changes nothing in a real cluster.

use std::path::Path;
use std::process::{Command, Output};

use anyhow::{Context as _, ensure};
use plinth_test_processes::cluster::{Cluster, free_port, up};
use plinth_test_processes::{eventually, executable};
use reqwest::blocking::RequestBuilder;
use serde_json::{Value, json};

use crate::Outcome;

fn start(directory: &Path) -> anyhow::Result<Cluster> {
    let mut command = up(directory, 1)?;
    command.args(["--one-process", "--no-jaeger", "--gateway-port", &free_port()?.to_string()]);
    Cluster::run(command, directory)
}

fn plinth(cluster: &Cluster, line: &str) -> anyhow::Result<Output> {
    let mut command = Command::new(executable()?);
    command.args(line.split(' ')).env("PLINTH_URL", cluster.gateway()?);
    Ok(command.env("PLINTH_DATA_DIR", cluster.directory()).output()?)
}

fn printed(cluster: &Cluster, line: &str) -> anyhow::Result<String> {
    let output = plinth(cluster, line)?;
    ensure!(output.status.success(), "{line}: {output:?}");
    Ok(String::from_utf8(output.stdout)?)
}

fn request(cluster: &Cluster, method: &str, url: &str) -> anyhow::Result<RequestBuilder> {
    let token = std::fs::read_to_string(cluster.directory().join("admin-token"))?;
    Ok(cluster.http().request(method.to_uppercase().parse()?, url).bearer_auth(token.trim()))
}

/// Returns the field that the cluster blames for refusing a request, or else its whole response.
fn refused_field(request: RequestBuilder) -> anyhow::Result<String> {
    let response = request.send()?.text()?;
    let problem: Value = serde_json::from_str(&response)?;
    Ok(problem["facts"]["field"].as_str().map_or(response.clone(), str::to_owned))
}

/// Returns the method, path and description of each operation that changes the cluster's settings.
fn administrative_changes(document: &Value) -> Vec<(&str, String, &Value)> {
    let mut changes = Vec::new();
    for (template, operations) in document["paths"].as_object().into_iter().flatten() {
        let path = template.replace("{service}", "coordinator-1@none").replace(['{', '}'], "");
        for (method, operation) in operations.as_object().into_iter().flatten() {
            if method != "get" && operation["x-plinth-caller"] == "administrator" {
                changes.push((method.as_str(), path.clone(), operation));
            }
        }
    }
    changes
}

#[test]
fn no_change_ignores_a_dry_run() -> Outcome {
    let directory = tempfile::tempdir()?;
    let cluster = start(directory.path())?;
    let gateway = cluster.gateway()?;
    let document: Value = cluster.get_json("/openapi.json")?;
    let changes = administrative_changes(&document);
    ensure!(changes.len() > 30, "only {} changes were found", changes.len());

    let mut ignoring = Vec::new();
    for (method, path, operation) in changes {
        let mut parameters = operation["parameters"].as_array().into_iter().flatten();
        if !parameters.any(|parameter| parameter["name"] == "dry_run") {
            let in_query = request(&cluster, method, &format!("{gateway}{path}?dry_run=true"))?;
            if !refused_field(in_query)?.contains("dry_run") {
                ignoring.push(format!("{method} {path}?dry_run=true"));
            }
        }

        // A body that is parsed has its unknown fields refused.
        if operation["requestBody"].is_null() {
            let in_body = request(&cluster, method, &format!("{gateway}{path}"))?;
            if refused_field(in_body.json(&json!({"dry_run": true})))? != "dry_run" {
                ignoring.push(format!("{method} {path} with a body"));
            }
        }
    }
    ensure!(ignoring.is_empty(), "these ignore a dry run: {ignoring:#?}");

    let range = request(&cluster, "delete", &format!("{gateway}/v1/keys?prefix=a"))?;
    ensure!(refused_field(range.body("dry_run=true"))? == "dry_run");
    cluster.stop()
}

#[test]
fn all_keys_are_replaced_or_deleted_only_on_request_and_in_the_intended_cluster() -> Outcome {
    let directory = tempfile::tempdir()?;
    let cluster = start(&directory.path().join("data"))?;
    let backup = format!("file://{}/backup", directory.path().display());
    printed(&cluster, "put users/1 old")?;
    printed(&cluster, &format!("backup create {backup}"))?;
    printed(&cluster, "put users/1 new")?;

    let url = format!("{}/v1/backup/restore", cluster.gateway()?);
    let body = json!({"prefix": "", "from": backup, "overwrite": true});
    let refused = refused_field(request(&cluster, "post", &url)?.json(&body))?;
    ensure!(refused == "from", "{refused}");

    let other = "f".repeat(32);
    let refused = plinth(&cluster, &format!("delete --all --yes --cluster-id {other}"))?;
    let error = String::from_utf8(refused.stderr)?;
    ensure!(!refused.status.success() && error.contains(&format!("not of {other}")), "{error}");
    ensure!(printed(&cluster, "list")? == "users/1\tnew\n");

    printed(&cluster, &format!("restore {backup} --all --overwrite --yes"))?;
    eventually("the restored key", || {
        ensure!(printed(&cluster, "list")? == "users/1\told\n");
        Ok(())
    })?;

    let status = printed(&cluster, "status")?;
    let own = status.lines().find_map(|row| row.trim().strip_prefix("cluster "));
    let own = own.context(status.clone())?.trim();
    printed(&cluster, &format!("delete --all --yes --cluster-id {own}"))?;
    ensure!(printed(&cluster, "list")?.is_empty());
    cluster.stop()
}
