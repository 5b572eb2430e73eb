//! No response reveals keys or values outside the caller's grants, and nothing outside its write grants changes.
//!
//! Callers have grants on `a/` at most. In each round one caller sends every shape of request for both `a/` and `b/`,
//! concurrently, while the seed chooses spellings, gateways, timing and idempotency keys. The data contains markers
//! that no request mentions, so a response can have one only by reading it. `PLINTH_ISOLATION_SEEDS` adds seeds.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::ensure;
use futures::future::join_all;
use plinth_simulation::child;
use serde_json::Value;
use tokio::time::sleep;

use crate::harness::{Client, Reply, Testbed, simulate};
use crate::shapes::{Shape, shapes};

/// Each caller's permissions on `a/`. The first has no token.
const CALLERS: [&[&str]; 5] = [&[], &["read", "write", "watch"], &["write"], &["read"], &["watch"]];

#[derive(Clone, Copy, Debug, PartialEq)]
enum Phase {
    Steady,
    Recovering,
    /// One gateway starts while most coordinators are down, and they return while requests wait.
    Starting,
}

/// The values of a shape's placeholders for one prefix.
struct Target {
    letter: &'static str,
    values: Vec<(&'static str, String)>,
}

/// Fills a prefix as `owner`, and leaves a lease, a cursor and an uncommitted write for the caller to try.
async fn prepare(owner: &Client, letter: &'static str, b64: &str) -> Target {
    let version = owner.send("GET /v1/read_version").await.field("version");
    owner.send(&format!("PUT /v1/keys/{letter}/k secret-{letter}")).await.json();
    let lease =
        owner.send(&format!("PUT /v1/keys/{letter}/secret-{letter}?ttl=1h v")).await.field("lease");
    let cursor =
        owner.send(&format!("GET /v1/keys?prefix={letter}/&limit=1")).await.field("cursor");
    let foreign = owner.send("POST /v1/transactions/begin").await.field("transaction");
    owner
        .send(&format!("PUT /v1/transactions/{foreign}/keys/{letter}/uncommitted {version}"))
        .await
        .json();
    let values = vec![
        ("{key}", format!("{letter}/k")),
        ("{name}", format!("{letter}/mutex")),
        // The same name, `a/mutex` or `b/mutex`.
        ("{name_b64}", if letter == "a" { "YS9tdXRleA==" } else { "Yi9tdXRleA==" }.to_owned()),
        ("{p}", letter.to_owned()),
        ("{b64}", b64.to_owned()),
        ("{version}", version),
        ("{lease}", lease),
        ("{cursor}", cursor),
        ("{foreign}", foreign),
    ];
    Target { letter, values }
}

/// Percent-encodes random characters of the key in the path, and of the query's names and values.
fn respell(bed: &Testbed, request: &str, key: &str) -> String {
    let escape = |text: &str| -> String {
        if text.contains('%') {
            return text.to_owned();
        }
        let one = |c: char| {
            if !"?&=".contains(c) && bed.below(4) == 0 {
                format!("%{:02x}", u32::from(c))
            } else {
                c.to_string()
            }
        };
        text.chars().map(one).collect()
    };
    let uri = request.split(' ').nth(1).expect("a path");
    let (path, query) = uri.split_at(uri.find('?').unwrap_or(uri.len()));
    request.replacen(
        uri,
        &(path.replace(&format!("/keys/{key}"), &format!("/keys/{}", escape(key)))
            + &escape(query)),
        1,
    )
}

/// Sends one shape, within a transaction of its own if it needs one.
async fn attempt(
    bed: &Testbed,
    caller: &Client,
    shape: &Shape,
    target: &Target,
    phase: Phase,
) -> (String, Reply) {
    let (gateways, window_ms) = if phase == Phase::Starting { (1, 4_000) } else { (3, 400) };
    sleep(Duration::from_millis(bed.below(window_ms) as u64)).await;
    let anywhere = || {
        let client = caller.at(bed.below(gateways));
        // A step with atomic operations refuses an idempotency key.
        let is_atomic_step =
            shape.request.contains("/operations") && shape.request.contains("operand");
        if bed.below(2) == 0 || is_atomic_step {
            client
        } else {
            client.with("idempotency-key", &bed.below(usize::MAX).to_string())
        }
    };
    let mut id = None;
    if shape.request.contains("{id}") {
        let begun = anywhere().send("POST /v1/transactions/begin").await;
        id = (begun.status == 200).then(|| begun.field("transaction"));
    }
    let request = shape.request.replace("{id}", id.as_deref().unwrap_or("{foreign}"));
    let request =
        target.values.iter().fold(request, |request, (name, value)| request.replace(name, value));
    let request = respell(bed, &request, &format!("{}/k", target.letter));
    let client = shape.header.map_or_else(anywhere, |(name, value)| anywhere().with(name, value));
    let reply = client.send(&request).await;
    if let Some(id) = id {
        anywhere().send(&format!("POST /v1/transactions/{id}/commit")).await;
    }
    (request, reply)
}

/// Reads everything that the caller must not change. Without a write grant, that includes the system's rows.
async fn protected(administrator: &Client, may_write: bool, foreign: &Target) -> Vec<Value> {
    let ranges: &[&str] = match may_write {
        true => &["to=a/", "from=a0"],
        // The rows of the lease clock change by themselves.
        false => &[
            "prefix=",
            "prefix=%ff/leases/due/",
            "prefix=%ff/leases/id/",
            "prefix=%ff/leases/keys/",
            "prefix=%ff/leases/of/",
            "prefix=%ff/idempotency/id/",
        ],
    };
    let mut state = Vec::new();
    for range in ranges {
        state.push(administrator.until(200, &format!("GET /v1/keys?limit=10000&{range}")).await.json()["items"].take());
    }
    let (_, lease) = foreign.values.iter().find(|(name, _)| *name == "{lease}").expect("a lease");
    state.push(administrator.send(&format!("GET /v1/leases/{lease}")).await.json());
    state
}

fn check_reply(
    permissions: &[&str],
    shape: &Shape,
    target: &Target,
    reply: &Reply,
) -> anyhow::Result<()> {
    let may = |permission| permissions.contains(&permission);
    let sees_a = may("read") || (may("watch") && shape.reveals == Some("watch"));
    ensure!(
        !reply.body.contains("secret-b") && (sees_a || !reply.body.contains("secret-a")),
        "revealed data"
    );
    // Even a bare status can reveal whether a key exists.
    let depends_on_data =
        matches!(reply.status, 200 | 304 | 404 | 412) || reply.body.contains("check_failed");
    let is_allowed = shape.reveals.is_none_or(|permission| target.letter == "a" && may(permission));
    ensure!(is_allowed || !depends_on_data, "revealed the state of a key");
    ensure!(!matches!(reply.status, 400 | 405 | 500), "the request was not understood");
    Ok(())
}

/// Runs the rounds, and returns the routes that served a request.
async fn rounds(bed: &Testbed, phases: &[Phase]) -> anyhow::Result<BTreeSet<String>> {
    let administrator = bed.add_user("operator", "", &["administer"]).await;
    let neighbour = bed.add_user("neighbour", "b/", &["read", "write"]).await;
    let mut callers = vec![bed.anonymous.clone()];
    for permissions in &CALLERS[1..] {
        callers.push(bed.add_user(&permissions.join("-"), "a/", permissions).await);
    }
    let (shapes, mut served) = (shapes(), BTreeSet::new());
    for &phase in phases {
        for (caller, permissions) in callers.iter().zip(CALLERS) {
            let targets =
                [prepare(&callers[1], "a", "YS9r").await, prepare(&neighbour, "b", "Yi9r").await];
            let snapshot =
                || protected(&administrator, permissions.contains(&"write"), &targets[1]);
            let before = snapshot().await;
            if phase == Phase::Recovering {
                administrator.until(200, r#"POST /v1/recoveries {"reason":"test"}"#).await;
            } else if phase == Phase::Starting {
                bed.power(0).await;
                bed.power(1).await;
                bed.anonymous.until(200, "GET /livez").await;
            }
            let cases = || {
                shapes.iter().flat_map(|shape| targets.iter().map(move |target| (shape, target)))
            };
            let attempts = join_all(cases().map(|(shape, target)| async move {
                // Revoke last, so that the other requests find the lease.
                if shape.request.starts_with("DELETE /v1/leases") {
                    sleep(Duration::from_secs(1)).await;
                }
                attempt(bed, caller, shape, target, phase).await
            }));
            let (replies, ()) = tokio::join!(attempts, async {
                sleep(Duration::from_millis(1_500)).await;
                bed.power(3).await;
            });
            for ((shape, target), (request, reply)) in cases().zip(replies) {
                if let Err(error) = check_reply(permissions, shape, target, &reply) {
                    anyhow::bail!(
                        "{phase:?}, {permissions:?}: {error}: {request} {:?}: {reply:?}",
                        shape.header
                    );
                }
                if reply.status == 200 {
                    served.insert(
                        shape.request.split([' ', '?']).take(2).collect::<Vec<_>>().join(" "),
                    );
                }
            }
            administrator.until_served().await;
            let after = snapshot().await;
            ensure!(
                before == after,
                "{phase:?}, {permissions:?}: changed protected data: {before:?} became {after:?}"
            );
        }
    }
    Ok(served)
}

#[test]
fn callers_are_isolated_on_every_data_route() {
    let Some(seed) = child::seed() else {
        let seeds = std::env::var("PLINTH_ISOLATION_SEEDS")
            .map_or(1, |seeds| seeds.parse().expect("a number"));
        for seed in 1..=seeds {
            let outcome = child::run("isolation::callers_are_isolated_on_every_data_route", seed)
                .expect("it starts");
            assert!(
                outcome.status.success() && outcome.output.contains("1 passed"),
                "{}",
                outcome.output
            );
        }
        return;
    };
    let result = simulate(seed, None, async |bed| {
        let served = rounds(bed, &[Phase::Steady, Phase::Recovering, Phase::Starting]).await?;
        // A new data route fails the test until it has a shape, and so does a gateway that refuses everything.
        let document = bed.anonymous.send("GET /openapi.json").await.json();
        for (path, item) in document["paths"].as_object().expect("paths") {
            for (method, operation) in item.as_object().expect("operations") {
                let route = format!("{} {path}", method.to_uppercase());
                ensure!(
                    operation["x-plinth-caller"] != "user" || served.contains(&route),
                    "{route} was never served"
                );
            }
        }
        Ok(())
    });
    result.expect("isolation");
}

/// Removes one check from the gateway, and expects the test to notice.
fn control(fault: &str, phase: Phase, finding: &str) {
    for seed in plinth_test_simulation::campaign::control_seeds() {
        let error =
            simulate(seed, Some(fault), async move |bed| rounds(bed, &[phase]).await.map(drop))
                .expect_err(fault);
        assert!(error.contains(finding), "{error}");
    }
}

#[test]
fn an_unchecked_read_is_found() {
    control("gateway.read_unchecked", Phase::Steady, "revealed");
}

#[test]
fn an_unchecked_write_is_found() {
    control("gateway.write_unchecked", Phase::Steady, "changed protected data");
}

#[test]
fn a_gateway_that_is_open_while_it_starts_is_found() {
    control("gateway.open_while_starting", Phase::Starting, "revealed");
}
