//! The shortcuts to a read version: the confirmation by a client's own log, and the cached version (ADR 16).

use std::time::Duration;

use anyhow::{Context as _, ensure};
use futures::future::join;
use plinth_test_simulation::Shape;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, sleep_until};

use crate::groups::{call, check, number, requests};
use crate::harness::{Testbed, simulate_on};
use crate::updates::update;

const SECOND: Duration = Duration::from_secs(1);
const WRITES: u32 = 40;

/// Cuts the proxy off from the other logs, so that only a client's log can complete its quorum.
fn read_at_an_isolated_proxy(control: Option<&str>) -> Result<(), String> {
    let mut shape = Shape::default();
    (shape.parameters.commit_proxies, shape.parameters.peer_timeout_ms) = (1, 10_000);
    shape.parameters.majority_commit = 1;

    simulate_on(&shape, 3, control, async |bed| {
        let clients = [bed.database(), bed.database()];
        for client in &clients {
            client.read_version(5 * SECOND).await?;
        }
        let topology = clients[0].topology().context("a layout")?;
        ensure!(topology.live.config.layout.majority, "the layout needs all logs");
        let proxy = topology.commit_proxy(0).context("a proxy")?.node.to_string();
        let others: Vec<&str> =
            ["node-1", "node-2", "node-3"].into_iter().filter(|node| *node != proxy).collect();

        for (client, node) in clients.iter().zip(&others) {
            client.set_node(node.parse().expect("a node"));
            turmoil::hold(proxy.as_str(), *node);
        }
        turmoil::hold("user", others[1]);

        // For all that the second client can know, a later epoch has locked both other logs and committed on them.
        let (confirmed, unconfirmed) =
            join(clients[0].read_version(SECOND), clients[1].read_version(SECOND)).await;
        ensure!(confirmed.is_ok(), "the own log did not count: {confirmed:?}");
        let has_moved_on = clients[1].topology().is_some_and(|now| now.epoch() > topology.epoch());
        ensure!(
            unconfirmed.is_err() || has_moved_on,
            "a version without a quorum: {unconfirmed:?}"
        );
        Ok(())
    })
}

#[test]
fn the_own_log_completes_the_quorum_only_if_it_confirms() -> Result<(), String> {
    read_at_an_isolated_proxy(None)
}

#[test]
fn a_client_that_ignores_its_own_log_reads_without_a_quorum() {
    let error = read_at_an_isolated_proxy(Some("client.ignores_own_log")).expect_err("the control");
    assert!(error.contains("without a quorum"), "{error}");
}

/// Writes the key `hot` through the gateways in turn, at a fixed pace. `txn` makes each request from the previous one's
/// revision. Returns the requests for read versions in that time.
async fn read_versions_of(
    bed: &Testbed,
    revision: &mut u64,
    txn: impl Fn(u64) -> Value,
) -> anyhow::Result<u64> {
    let (before, began) = (requests(bed, "/v1/read_versions"), Instant::now());
    for turn in 1..=WRITES {
        let response = call(bed, turn as usize, "kv/txn", txn(*revision)).await?;
        ensure!(response["succeeded"] == true, "{response}");
        *revision = number(&response["header"]["revision"]);
        sleep_until(began + SECOND / 5 * turn).await;
    }
    Ok(requests(bed, "/v1/read_versions") - before)
}

#[test]
fn updates_through_gateways_that_watch_need_no_read_versions() {
    check(None, async |bed| {
        // The gateways' periodic work asks for more versions than there are writes, so blind puts give the baseline.
        let writing = async {
            sleep(SECOND).await;
            let put = |_| json!({"success": [{"request_put": {"key": "aG90"}}]});
            let mut revision = 0;
            let blind = read_versions_of(bed, &mut revision, put).await?;
            let compare = |revision| update("aG90", revision, "", 0);
            anyhow::Ok((blind, read_versions_of(bed, &mut revision, compare).await?))
        };
        let watching = (0..3).map(async |gateway| {
            let listener = bed.anonymous.at(gateway).listening(20 * SECOND);
            listener.send("GET /v1/keys?prefix=h&watch").await
        });
        let (counts, _) = join(writing, futures::future::join_all(watching)).await;

        let (blind, conditional) = counts?;
        ensure!(
            conditional < blind + u64::from(WRITES) / 2,
            "{conditional} read versions beside {WRITES} updates, and {blind} beside as many puts"
        );
        Ok(())
    });
}

/// After a lost update, Kubernetes 1.38 waits until its cache has reached the header's revision, and reads the key there.
#[test]
fn a_lost_update_without_a_get_has_the_revision_of_the_write_that_won() {
    check(None, async |bed| {
        for client in 0..12 {
            // The second gateway caches a version at which the compare still holds.
            let first = call(bed, client + 1, "kv/put", json!({"key": "aG90"})).await?;
            let winner = call(bed, client, "kv/put", json!({"key": "aG90"})).await?;

            let mut request = update("aG90", number(&first["header"]["revision"]), "", 0);
            request["failure"] = json!([]);
            let lost = call(bed, client + 1, "kv/txn", request).await?;
            let [seen, won] =
                [&lost, &winner].map(|response| number(&response["header"]["revision"]));
            ensure!(lost["succeeded"] != true && seen >= won, "{lost} after {winner}");
        }
        Ok(())
    });
}
