//! Every data operation of both APIs obeys every rule: grants, quotas, rates, the start of a
//! user's history, the fence of an import, the role of a standby, and a read-only cluster.
//!
//! `table.txt` has a row for each operation and a column for each condition. Each test runs one
//! column on a cluster of its own, and reports all cells that differ.

mod conditions;
mod routes;
mod table;
mod trial;
mod verdict;

use std::sync::Arc;

use futures::future::{join, join_all};
use plinth_backup::MemoryBucket;
use plinth_system_config::Parameters;
use plinth_test_simulation::Shape;
use plinth_test_simulation::harness::{Client, Testbed, simulate_on};
use serde_json::{Value, json};

use self::conditions::{Callers, Condition};
use self::trial::{Outcome, TENANT_PREFIX, Trial};

#[test]
fn every_operation_serves_a_permitted_caller() {
    check(Condition::Control);
}

#[test]
fn every_operation_obeys_grants() {
    check(Condition::Grant);
}

#[test]
fn every_operation_obeys_a_full_quota() {
    check(Condition::Quota);
}

#[test]
fn every_operation_obeys_a_rate_limit() {
    check(Condition::Rate);
}

#[test]
fn every_operation_obeys_the_start_of_the_history() {
    check(Condition::History);
}

#[test]
fn every_operation_obeys_the_import_of_an_etcd() {
    check(Condition::Import);
}

#[test]
fn every_operation_obeys_the_import_of_a_prefix() {
    check(Condition::Prefix);
}

#[test]
fn every_operation_obeys_the_role_of_a_standby() {
    check(Condition::Standby);
}

#[test]
fn every_operation_obeys_a_read_only_cluster() {
    check(Condition::ReadOnly);
}

fn check(condition: Condition) {
    let parameters = Parameters::of_new_cluster();
    let mut shape = Shape { nodes: 1, coordinators: 1, parameters, ..Shape::default() };
    shape.tuning.destinations = Arc::new(MemoryBucket::default());

    // Otherwise an update would join a group only under load.
    let result = simulate_on(&shape, 1, Some("client.groups_eagerly"), async move |bed| {
        let mismatches = run_column(bed, condition).await;
        assert!(
            mismatches.is_empty(),
            "{} cells differ in the column `{}` of table.txt:\nline  expected  actual    request\n{}",
            mismatches.len(),
            condition.column(),
            mismatches.join("\n")
        );
        Ok(())
    });
    result.expect("a cluster");
}

/// Sends every request under the condition, and describes each result that differs from its cell.
async fn run_column(bed: &Testbed, condition: Condition) -> Vec<String> {
    let (admin, callers) = (&bed.service, Callers::add(bed).await);
    let mut trials = Vec::from_iter(table::rows().into_iter().map(Trial::new));

    let mutations = Vec::from_iter(trials.iter().flat_map(Trial::first_keys));
    let filling = format!("POST /v1/transactions {}", json!({"mutations": mutations}));
    let old_version = admin.until(200, &filling).await.field("version");
    for trial in &mut trials {
        trial.define("$old", old_version.clone());
    }
    join_all(trials.iter_mut().map(|trial| trial.prepare(&callers.tenant))).await;
    condition.prepare(admin).await;
    let before = stored_keys(admin).await;

    // An interactive transaction lasts for 5 s, so its request cannot wait for the administrator.
    let (mut early, late): (Vec<_>, Vec<_>) = trials.into_iter().partition(Trial::is_short_lived);
    join_all(early.iter_mut().map(|trial| trial.prepare_short_lived(&callers.tenant))).await;
    let send_early = async {
        condition.until_noticed(&callers.tenant, &old_version).await;
        send_all(&early, condition, &callers).await
    };
    let ((), mut outcomes) = join(condition.begin(admin, &callers), send_early).await;
    outcomes.extend(send_all(&late, condition, &callers).await);

    condition.end(admin).await;
    let after = stored_keys(admin).await;

    let mut mismatches = Vec::new();
    for (trial, outcome) in early.iter().chain(&late).zip(outcomes) {
        let has_written = in_folder(&before, trial) != in_folder(&after, trial);
        mismatches.extend(mismatch(trial, condition, outcome, has_written));
    }
    mismatches.sort();
    mismatches
}

async fn send_all(trials: &[Trial], condition: Condition, callers: &Callers) -> Vec<Outcome> {
    let mut requests = Vec::new();
    for trial in trials {
        requests.push(trial.send(condition.caller(&trial.row, callers), condition.stream_time()));
    }
    join_all(requests).await
}

/// Returns the keys of all folders, with their values and versions. A standby serves this too.
async fn stored_keys(admin: &Client) -> Vec<Value> {
    let request = format!("GET /v1/keys?prefix={TENANT_PREFIX}&consistency=stale");
    let page = admin.until(200, &request).await.json();
    assert!(page["cursor"].is_null(), "the keys need more than one page");
    page["items"].as_array().expect("items").clone()
}

fn in_folder<'a>(items: &'a [Value], trial: &Trial) -> Vec<&'a Value> {
    let is_inside = |item: &&Value| trial.has_key(&item["key"]);
    items.iter().filter(is_inside).collect()
}

/// Returns a line of the report, unless the outcome is the expected one.
fn mismatch(
    trial: &Trial,
    condition: Condition,
    Outcome { verdict, reply }: Outcome,
    has_written: bool,
) -> Option<String> {
    let actual = match has_written {
        false => verdict,
        true if verdict == verdict::SERVED => "wrote".to_owned(),
        true => format!("{verdict}, but wrote"),
    };
    let row = &trial.row;
    let expected = row.results[condition.column()];
    if actual == expected {
        return None;
    }

    let request = format!("{} {}", row.modifiers.join(" "), row.request);
    let body: String = reply.body.chars().take(400).collect();
    Some(format!(
        "{:>4}  {expected:<8}  {actual:<8}  {}\n{:26}{} {}",
        row.line,
        request.trim_start(),
        "",
        reply.status,
        body.replace(char::is_control, " ")
    ))
}
