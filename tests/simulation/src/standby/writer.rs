//! Commits at a cluster whenever that lets it. Each cluster has one writer, which knows nothing of the roles.

use std::time::Duration;

use anyhow::Context as _;
use plinth_api::gateway::{
    Change, Checking, Clearing, Page, RangeClearing, Setting, TransactionAnswer, TransactionRequest,
};
use plinth_api::leases::{LeaseAnswer, LeaseRequest, Ttl};
use plinth_api::{CallError, Endpoint, Nothing};
use plinth_types::{Key, Value};
use tokio::time::sleep;

use super::ledger::{HEAD, ROOT};
use super::site::{REQUEST, Site};
use super::trial::{STATE, Trial, now};
use crate::backup::LIMITS;

/// The prefix of the keys whose leases outlast the run.
pub(super) const LONG_LEASES: &str = "kept/";
/// The prefix of the keys whose leases end after [`SHORT_TTL`].
pub(super) const SHORT_LEASES: &str = "lease/";

const READ_HEAD: Endpoint<Nothing, Page> = Endpoint::get("/v1/keys?prefix=head");
const TRANSACT: Endpoint<TransactionRequest, TransactionAnswer> =
    Endpoint::post("/v1/transactions");
const GRANT: Endpoint<LeaseRequest, LeaseAnswer> = Endpoint::post("/v1/leases");

/// In seconds. A short lease is granted about every second, so nearly every promoted state has one.
const SHORT_TTL: u64 = 2;
const LONG_TTL: u64 = 3_600;
/// Sixteen values of this size exceed four of a standby's commits, so the standby must stage them.
const LARGE_BYTES: usize = LIMITS.commit_bytes / 4;
/// The bound on the pause between two commits, in milliseconds.
const PAUSE_MS: usize = 100;
/// The pause after a failure.
const RETRY: Duration = Duration::from_millis(250);

pub(super) async fn run(trial: &Trial, site: &Site) {
    while !trial.is_idle.get() {
        if commit(trial, site).await.is_err() {
            write_blindly(trial, site).await;
            sleep(RETRY).await;
        }
        sleep(Duration::from_millis(trial.below(PAUSE_MS) as u64)).await;
    }
}

/// Reads the head, and commits its successor.
pub(super) async fn commit(trial: &Trial, site: &Site) -> anyhow::Result<()> {
    let began = now();
    let page = site.call(&READ_HEAD, &Nothing {}, REQUEST).await?;
    site.note_served("a strict read", began, page.version);
    let read = trial.ledger().listed_state(page);
    let (parent, version) = trial.judge(STATE, trial.ledger().head(&read.rows))?;

    let number = trial.ledger().begin(parent);
    let mut changes = if parent == ROOT { ballast() } else { draw(trial, number) };
    match number % 48 {
        2 => changes.push(lease(trial, site, LONG_LEASES, number, LONG_TTL).await?),
        3 | 15 | 27 | 39 => {
            changes.push(lease(trial, site, SHORT_LEASES, number, SHORT_TTL).await?)
        }
        _ => {}
    }
    let mod_version = Some(version);
    let request = TransactionRequest {
        checks: vec![Checking {
            key: HEAD.into(),
            value: None,
            mod_version,
            op: None,
            absent: None,
        }],
        mutations: trial.ledger().propose(number, changes),
        ..TransactionRequest::default()
    };

    let began = now();
    match site.call(&TRANSACT, &request, REQUEST).await {
        Ok(answer) => {
            site.note_served("a commit", began, answer.version);
            site.commits.set(site.commits.get() + 1);
            trial.judge(STATE, trial.ledger().acknowledge(number, answer.version))
        }
        Err(error) => {
            if error.had_no_effect() {
                trial.ledger().refuse(number, error.to_string());
            }
            Err(error.into())
        }
    }
}

/// Sends a write that needs no read first, which a standby must refuse too. It changes no row.
async fn write_blindly(trial: &Trial, site: &Site) {
    let mutations = vec![Change::Clear(Clearing { key: "absent".into() })];
    let (request, began) = (TransactionRequest { mutations, ..Default::default() }, now());
    match site.call(&TRANSACT, &request, REQUEST).await {
        Ok(answer) => site.note_served("a blind write", began, answer.version),
        Err(CallError::Problem(problem)) if problem.is_from_standby() => {
            trial.runtime.mark("standby.refused");
        }
        Err(_) => {}
    }
}

/// Returns rows that never change. They fill the first page of every snapshot, so that a reload has several steps.
fn ballast() -> Vec<Change> {
    let rows = LIMITS.object_bytes / LARGE_BYTES + 1;
    (0..rows).map(|row| set(&format!("ballast/{row:02}"), vec![b'b'; LARGE_BYTES].into())).collect()
}

/// Returns changes in several shards of either cluster. Their kinds take turns, so that a short run has them all.
fn draw(trial: &Trial, number: usize) -> Vec<Change> {
    let value = Value::from(number.to_string().as_str());
    let mut changes = Vec::new();
    for prefix in ["a", "m", "t"] {
        let key = format!("{prefix}/{}", trial.below(6));
        changes.push(match trial.below(6) {
            0 => Change::Clear(Clearing { key: key.as_str().into() }),
            _ => set(&key, value.clone()),
        });
    }

    let clear = |from: &str, to: &str| RangeClearing { from: from.into(), to: to.into() };
    match number % 12 {
        0 => {
            let large = Value::from(format!("{number:.<LARGE_BYTES$}").as_str());
            changes.extend((0..16).map(|row| set(&format!("large/{row:02}"), large.clone())));
        }
        4 => changes.push(Change::ClearRange(clear("large/04", "large/12"))),
        // Keys of this range are often written before it is cleared, or afterwards.
        8 => changes.insert(trial.below(4), Change::ClearRange(clear("m/2", "t/3"))),
        _ => {}
    }
    changes
}

/// Grants a lease, and returns the write of a new key with it.
async fn lease(
    trial: &Trial,
    site: &Site,
    prefix: &str,
    number: usize,
    seconds: u64,
) -> anyhow::Result<Change> {
    let (request, began) = (LeaseRequest { ttl: Ttl::new(seconds).context("no TTL")? }, now());
    let granted = site.call(&GRANT, &request, REQUEST).await?;
    site.note_served("the grant of a lease", began, granted.version);

    let key = Key::from(format!("{prefix}{number}").as_str());
    trial.ledger().lease(key.clone(), granted.lease, began + Duration::from_secs(seconds));
    Ok(Change::Set(Setting { lease: Some(granted.lease), ..Setting::new(key, "leased".into()) }))
}

fn set(key: &str, value: Value) -> Change {
    Change::Set(Setting::new(key.into(), value))
}
