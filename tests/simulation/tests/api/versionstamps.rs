//! The meaning of a versionstamp without an offset.

use std::time::Duration;

use plinth_test_simulation::Shape;
use serde_json::json;
use tokio::time::sleep;

use crate::harness::{Client, simulate, simulate_on};

/// Writes a versionstamped value in each of the three ways, and returns the lengths of the results.
async fn lengths(client: &Client) -> Vec<usize> {
    let mutations = |key| json!({"mutations": [{"set_versionstamped_value": {"key": key, "value": "0123456789!"}}]});
    client.send(&format!("POST /v1/transactions {}", mutations("s/1"))).await.json();
    let atomic = json!({"op": "versionstamped_value", "operand": "0123456789!"});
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
fn the_stored_parameter_decides_whether_a_versionstamp_is_appended() {
    let result = simulate(1, None, async |bed| {
        let client = &bed.anonymous;
        assert_eq!(lengths(client).await, [21; 3]);
        let patch = r#"PATCH /v1/config {"parameters":{"legacy_versionstamps":1}}"#;
        bed.service.with("if-match", "*").until(200, patch).await;
        // Gateways learn a change within a second.
        sleep(Duration::from_secs(1)).await;
        assert_eq!(lengths(client).await, [11; 3]);

        // Grants apply to the key that results, whose prefix is now the versionstamp.
        let user = bed.add_user("a", "a/", &["read", "write"]).await;
        let key =
            json!({"mutations": [{"set_versionstamped_key": {"key": "a/23456789", "value": "v"}}]});
        assert_eq!(user.send(&format!("POST /v1/transactions {key}")).await.status, 403);
        Ok(())
    });
    result.expect("both meanings");
}

#[test]
fn a_gateway_that_has_missed_the_change_overwrites_no_bytes() {
    let result = simulate_on(&Shape { nodes: 4, ..Shape::default() }, 1, None, async |bed| {
        let (client, operator) = (bed.anonymous.at(3), bed.service.with("if-match", "*"));
        let patch = |value: u32| {
            format!("PATCH /v1/config {}", json!({"parameters": {"legacy_versionstamps": value}}))
        };
        operator.until(200, &patch(1)).await;
        sleep(Duration::from_secs(1)).await;
        assert_eq!(lengths(&client).await, [11; 3]);

        // The request arrives while the gateway is cut off, and commits once it is back.
        let others = ["node-1", "node-2", "node-3"];
        others.iter().for_each(|other| turmoil::hold("node-4", *other));
        operator.until(200, &patch(0)).await;
        let repair = async {
            sleep(Duration::from_millis(300)).await;
            others.iter().for_each(|other| turmoil::release("node-4", *other));
        };
        assert_eq!(futures::future::join(lengths(&client), repair).await.0, [21; 3]);
        Ok(())
    });
    result.expect("appended");
}
