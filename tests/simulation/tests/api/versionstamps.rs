//! The meaning of a versionstamp without an offset.

use serde_json::json;

use crate::harness::{Client, simulate};

/// Writes a versionstamped value in each of the three ways, and returns the lengths of the results.
async fn lengths(client: &Client) -> Vec<usize> {
    let mutations = |key| json!({"mutations": [{"set_versionstamped_value": {"key": key, "value": "0123456789!"}}]});
    client.send(&format!("POST /v1/transactions {}", mutations("s/1"))).await.json();
    let atomic = json!({"op": "set_versionstamped_value", "operand": "0123456789!"});
    client.send(&format!("POST /v1/keys/s/2/atomic {atomic}")).await.json();
    let id = client.send("POST /v1/transactions/begin").await.field("transaction");
    client
        .send(&format!("POST /v1/transactions/{id}/operations {}", mutations("s/3")))
        .await
        .json();
    client.send(&format!("POST /v1/transactions/{id}/commit")).await.json();
    let page = client.send("GET /v1/keys?prefix=s/").await.json();
    let page: plinth_api::gateway::Page = serde_json::from_value(page).expect("a page");
    page.items.iter().map(|item| item.value.0.len()).collect()
}

#[test]
fn a_versionstamp_is_appended() -> Result<(), String> {
    simulate(1, None, async |bed| {
        assert_eq!(lengths(&bed.anonymous).await, [21; 3]);
        Ok(())
    })
}

#[test]
fn a_cluster_whose_clients_may_expect_the_old_meaning_asks_for_an_offset() -> Result<(), String> {
    simulate(1, None, async |bed| {
        let client = &bed.anonymous;
        let set_parameter = async |value: u32, status: u16| {
            let patch = json!({"parameters": {"legacy_versionstamps": value}});
            let operator = bed.service.with("if-match", "*");
            operator.until(200, &format!("PATCH /v1/config {patch}")).await;

            // The gateway has learnt of the change once it treats a missing offset accordingly.
            let probe = json!({"op": "set_versionstamped_value", "operand": "0123456789!"});
            client.until(status, &format!("POST /v1/keys/probe/atomic {probe}")).await;
        };
        set_parameter(1, 400).await;

        let id = client.send("POST /v1/transactions/begin").await.field("transaction");
        let key =
            json!({"mutations": [{"set_versionstamped_key": {"key": "0123456789", "value": "v"}}]});
        let value = json!({"op": "set_versionstamped_value", "operand": "0123456789!"});
        for request in [
            format!("POST /v1/transactions {key}"),
            format!("POST /v1/transactions/{id}/operations {key}"),
            format!("POST /v1/keys/a/atomic {value}"),
        ] {
            assert_eq!(client.send(&request).await.status, 400, "{request}");
        }
        let placed =
            json!({"op": "set_versionstamped_value", "operand": "0123456789!", "offset": 0});
        client.until(200, &format!("POST /v1/keys/a/atomic {placed}")).await;

        set_parameter(0, 200).await;
        assert_eq!(lengths(client).await, [21; 3]);
        Ok(())
    })
}
