//! The meaning of a versionstamp without an offset.

use serde_json::json;

use crate::harness::{Client, simulate};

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
        tokio::time::sleep(std::time::Duration::from_secs(1)).await;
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
