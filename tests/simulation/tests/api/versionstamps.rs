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
