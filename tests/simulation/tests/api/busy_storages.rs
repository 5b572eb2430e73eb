//! Renewals and plain writes continue while no storage applies anything, as during a large deletion.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use plinth_simulation::When;
use tokio::time::timeout;

use crate::harness::{Client, Reply, Testbed, simulate};

const SECOND: Duration = Duration::from_secs(1);
const STANDS_STILL: &str = "storage.stands_still";

async fn within_a_second(client: &Client, request: &str) -> anyhow::Result<Reply> {
    let reply = timeout(SECOND, client.send(request)).await;
    let reply = reply.with_context(|| format!("no response to {request}"))?;
    ensure!(reply.status == 200, "{request}: {reply:?}");
    Ok(reply)
}

async fn stall_storages(bed: &Testbed) -> anyhow::Result<()> {
    stall_storages_as(bed, &bed.anonymous).await
}

/// Returns once no storage serves the latest version. A pull that is already waiting still brings its commits.
async fn stall_storages_as(bed: &Testbed, client: &Client) -> anyhow::Result<()> {
    bed.world.faults().switch_on(STANDS_STILL, When::Always);
    for _ in 0..10 {
        within_a_second(client, "PUT /v1/keys/plain v").await?;
        if timeout(SECOND, client.send("GET /v1/keys/plain")).await.is_err() {
            return Ok(());
        }
    }
    anyhow::bail!("the storages keep serving reads")
}

async fn grant(client: &Client, ttl: &str) -> String {
    client.send(&format!(r#"POST /v1/leases {{"ttl":"{ttl}"}}"#)).await.field("lease")
}

#[test]
fn renewals_and_plain_writes_need_no_storage() {
    let result = simulate(1, None, async |bed| {
        let (http, etcd) = (&bed.anonymous, bed.anonymous.etcd());
        let lease = grant(http, "3s").await;
        within_a_second(http, &format!("PUT /v1/keys/lock?lease={lease} v")).await?;
        within_a_second(&etcd, r#"POST /v3/lease/grant {"ID": 7, "TTL": 3}"#).await?;
        stall_storages(bed).await?;

        // This outlasts both the TTL and the resolvers' memory of the grants.
        for _ in 0..6 {
            within_a_second(http, &format!("PUT /v1/leases/{lease}")).await?;
            let renewed = within_a_second(&etcd, r#"POST /v3/lease/keepalive {"ID": 7}"#).await?;
            ensure!(renewed.json()["result"]["TTL"] == "3", "{renewed:?}");
            within_a_second(&etcd, r#"POST /v3/kv/put {"key": "YQ=="}"#).await?;

            let read = timeout(SECOND, http.send("GET /v1/keys/plain")).await;
            ensure!(read.is_err(), "the storages serve reads: {read:?}");
        }

        bed.world.faults().switch_off(STANDS_STILL);
        http.until(200, "GET /v1/keys/lock").await;

        // The records have the right `due/` rows, so the lease still expires.
        http.until(404, "GET /v1/keys/lock").await;
        Ok(())
    });
    result.expect("they get through");
}

#[test]
fn only_known_holders_renew_while_the_keys_of_their_leases_cannot_be_checked() -> Result<(), String>
{
    const RENEW: &str = r#"POST /v3/lease/keepalive {"ID": 7}"#;

    simulate(1, None, async |bed| {
        // This lease has no owner, so only its key `plain2` protects it.
        let anonymous = bed.anonymous.etcd();
        anonymous.send(r#"POST /v3/lease/grant {"ID": 7, "TTL": 60}"#).await.json();
        anonymous.send(r#"POST /v3/kv/put {"key": "cGxhaW4y", "lease": 7}"#).await.json();
        let holder = bed.add_user("holder", "plain", &["read", "write"]).await;
        let stranger = bed.add_user("stranger", "other", &["read", "write"]).await;

        let own = grant(&holder, "60s").await;
        holder.etcd().send(RENEW).await.json();
        holder.etcd().send(r#"POST /v3/lease/grant {"ID": 8, "TTL": 60}"#).await.json();
        stall_storages_as(bed, &holder).await?;

        within_a_second(&holder, &format!("PUT /v1/leases/{own}")).await?;
        let renew = "PUT /v1/leases/00000000000065330000000000000007";
        within_a_second(&holder, renew).await?;
        let renewed = timeout(SECOND, stranger.send(renew)).await;
        ensure!(renewed.is_err(), "{renewed:?}");

        // A lease that this gateway has granted needs no check, and one that does holds up no other.
        let etcd = holder.etcd();
        within_a_second(&etcd, r#"POST /v3/lease/keepalive {"ID": 8}"#).await?;
        let both = r#"POST /v3/lease/keepalive {"ID": 9} {"ID": 8}"#;
        let heard = etcd.listening(SECOND).send(both).await.body;
        ensure!(heard.contains(r#""ID":"8""#) && !heard.contains(r#""ID":"9""#), "{heard}");

        bed.world.faults().switch_off(STANDS_STILL);
        stranger.until(403, renew).await;
        Ok(())
    })
}

#[test]
fn a_lease_that_has_ended_at_another_gateway_is_not_renewed_without_a_read() {
    let result = simulate(1, None, async |bed| {
        let (holder, other) = (bed.anonymous.at(0), bed.anonymous.at(1));
        let lease = grant(&holder, "60s").await;
        let revoked = other.send(&format!("DELETE /v1/leases/{lease}")).await;
        ensure!(revoked.status < 300 && revoked.status != 0, "{revoked:?}");
        stall_storages(bed).await?;

        let renew = format!("PUT /v1/leases/{lease}");
        let renewed = timeout(SECOND, holder.send(&renew)).await;
        ensure!(renewed.is_err(), "{renewed:?}");

        bed.world.faults().switch_off(STANDS_STILL);
        let renewed = holder.send(&renew).await;
        ensure!(renewed.status == 404, "{renewed:?}");
        Ok(())
    });
    result.expect("it stays ended");
}
