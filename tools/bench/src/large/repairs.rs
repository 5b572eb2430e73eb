//! Checks a cluster's health, and restarts, replaces and defragments its nodes as an operator would.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use plinth_api::coordinator::Recoveries;
use serde_json::{Value, json};

use super::cluster::{Cluster, Node, Server};
use super::results::Results;
use crate::http::client;
use crate::status::{StatusClient, wait_for};

pub(super) const START_TIMEOUT: Duration = Duration::from_secs(120);
pub(super) const REBUILD_TIMEOUT: Duration = Duration::from_secs(3_600);
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// etcd never responds to a change of members that it has forwarded to a dead leader, so such a call must be repeated.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(15);

pub(super) async fn ensure_healthy(cluster: &Cluster) -> anyhow::Result<()> {
    for node in &cluster.nodes {
        if cluster.server == Server::Etcd {
            // The probe makes a linearizable read, so the member has caught up.
            probe(node, "/health").await?;
            continue;
        }

        let status = StatusClient::new(&node.url)?.status().await?;
        let copies = status.director.map(|director| director.copies).unwrap_or_default();
        let copied: u64 = copies.iter().map(|copy| copy.keys).sum();
        ensure!(copies.is_empty(), "{copied} keys copied");
        ensure!(status.health == "ready", "{}: {}", status.health, status.problems.join("; "));
    }
    Ok(())
}

/// Checks that Plinth has had no recovery and has replaced no storage since a time. Returns the number of recoveries.
pub(super) async fn check_stability(
    cluster: &Cluster,
    results: &mut Results,
    name: &str,
    since_unix_ms: u64,
) -> anyhow::Result<usize> {
    let status = StatusClient::new(&cluster.nodes[0].url)?;
    let Recoveries { recoveries } = status.get("/v1/recoveries").await?;
    let new = recoveries.iter().filter(|recovery| recovery.started_unix_ms >= since_unix_ms);
    let causes: Vec<_> = new.map(|recovery| &recovery.cause).collect();
    let changes = recoveries.iter().flat_map(|recovery| &recovery.changes);
    let changes = changes.filter(|it| it.unix_ms >= since_unix_ms).map(|it| &it.what).collect();
    let count = causes.len();
    for (kind, events) in [("recoveries", causes), ("storage replacements", changes)] {
        let result = events
            .first()
            .map_or("0".to_owned(), |event| format!("{}, such as: {event}", events.len()));
        results.check(&format!("{name}, {kind}"), result, "none", events.is_empty());
    }
    Ok(count)
}

/// Kills a node, starts it again, and waits until it takes part.
pub(super) async fn restart(cluster: &Cluster, node: &Node) -> anyhow::Result<()> {
    node.kill().await?;
    node.start()?;
    wait_for("the node to return", REBUILD_TIMEOUT, async || {
        if cluster.server == Server::Plinth {
            probe(node, "/rejoined").await?;
        }
        ensure_healthy(cluster).await
    })
    .await
}

/// Kills a node other than the first, starts it with an empty disk, and waits until it has all data again.
pub(super) async fn replace(cluster: &Cluster, node: &Node) -> anyhow::Result<()> {
    match cluster.server {
        Server::Plinth => replace_plinth_node(cluster, node).await,
        Server::Etcd => replace_etcd_member(cluster, node).await,
    }
}

/// Defragments etcd's members in turn.
pub(super) async fn defragment(cluster: &Cluster) -> anyhow::Result<()> {
    for node in &cluster.nodes {
        call_etcd(node, "/v3/maintenance/defragment", &json!({}), REBUILD_TIMEOUT).await?;
        wait_for("the member to catch up", REBUILD_TIMEOUT, async || ensure_healthy(cluster).await)
            .await?;
    }
    Ok(())
}

async fn replace_plinth_node(cluster: &Cluster, node: &Node) -> anyhow::Result<()> {
    let lost = stores_on(cluster, node).await?;
    ensure!(!lost.is_empty(), "{} has no copy to lose", node.name);
    node.wipe().await?;
    node.start()?;

    wait_for("the rebuild", REBUILD_TIMEOUT, async || {
        ensure_healthy(cluster).await?;
        // The cluster also looks healthy until it has noticed the loss.
        let stores = stores_on(cluster, node).await?;
        let new = stores.iter().filter(|store| !lost.contains(store)).count();
        ensure!(new >= lost.len(), "{} has {new} of {} new copies", node.name, lost.len());
        Ok(())
    })
    .await
}

/// The store id of each full team member on a node.
async fn stores_on(cluster: &Cluster, node: &Node) -> anyhow::Result<Vec<Value>> {
    let config: Value = StatusClient::new(&cluster.nodes[0].url)?.get("/v1/config").await?;
    let teams = config["layout"]["storage_teams"].as_array().context("no storage teams")?;
    let members = teams.iter().filter_map(|team| team["members"].as_array()).flatten();
    let on_node = members.filter(|member| member["service"].to_string().contains(node.name));
    Ok(on_node.map(|member| member["store"].clone()).collect())
}

async fn replace_etcd_member(cluster: &Cluster, node: &Node) -> anyhow::Result<()> {
    let first = &cluster.nodes[0];
    let listing = call_etcd(first, "/v3/cluster/member/list", &json!({}), MEMBER_TIMEOUT).await?;
    let members = listing["members"].as_array().context("etcd lists no members")?;
    let member = members.iter().find(|member| member["name"] == node.name);
    let member = member.with_context(|| format!("{} is not a member", node.name))?;
    node.wipe().await?;

    // etcd refuses these changes during an election, and until its members have been connected for five seconds.
    for (path, request) in [
        ("/v3/cluster/member/remove", json!({ "ID": member["ID"] })),
        ("/v3/cluster/member/add", json!({ "peerURLs": member["peerURLs"] })),
    ] {
        wait_for(path, START_TIMEOUT, async || {
            call_etcd(first, path, &request, MEMBER_TIMEOUT).await.map(drop)
        })
        .await?;
    }

    node.join_etcd()?;
    wait_for("the rebuild", REBUILD_TIMEOUT, async || ensure_healthy(cluster).await).await
}

async fn call_etcd(
    node: &Node,
    path: &str,
    request: &Value,
    timeout: Duration,
) -> anyhow::Result<Value> {
    let call = client(timeout)?.post(format!("{}{path}", node.url)).json(request);
    Ok(call.send().await?.error_for_status()?.json().await?)
}

async fn probe(node: &Node, path: &str) -> anyhow::Result<()> {
    client(PROBE_TIMEOUT)?.get(format!("{}{path}", node.url)).send().await?.error_for_status()?;
    Ok(())
}
