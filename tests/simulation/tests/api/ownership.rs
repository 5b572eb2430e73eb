//! Leases, idempotency keys and interactive transactions belong to a user, and only administrators see the users.

use plinth_system_config::Parameters;
use serde_json::json;

use crate::harness::{Client, Testbed, simulate};

async fn two_users(bed: &Testbed) -> (Client, Client) {
    (
        bed.add_user("a", "a/", &["read", "write"]).await,
        bed.add_user("b", "b/", &["read", "write"]).await,
    )
}

#[test]
fn each_user_has_its_own_idempotency_keys_at_every_gateway() {
    let result = simulate(1, None, async |bed| {
        let (a, b) = two_users(bed).await;
        for (user, key) in [(&a, "a/k"), (&b, "b/k")] {
            for (name, request) in [
                ("put", format!("PUT /v1/keys/{key}?ttl=1h v")),
                ("grant", r#"POST /v1/leases {"ttl":"1h"}"#.to_owned()),
            ] {
                let named = user.with("idempotency-key", name);
                let first = named.send(&request).await;
                assert_eq!(named.at(1).send(&request).await, first);
                user.send(&format!("PUT /v1/leases/{}", first.field("lease"))).await.json();
                assert_eq!(named.send(&format!("DELETE /v1/keys/{key}")).await.status, 422);
            }
            let id = user.send("POST /v1/transactions/begin").await.field("transaction");
            user.at(1).send(&format!("PUT /v1/transactions/{id}/keys/{key} v")).await.json();
            let (named, commit) = (
                user.with("idempotency-key", "commit"),
                format!("POST /v1/transactions/{id}/commit"),
            );
            assert_eq!(named.at(2).send(&commit).await.json(), named.send(&commit).await.json());
        }
        assert_eq!(
            bed.anonymous.with("idempotency-key", "put").send("PUT /v1/keys/a/k v").await.status,
            401
        );
        let claims_to_forward = b.with("plinth-on-behalf-of", "a");
        assert_eq!(claims_to_forward.send("GET /v1/keys/a/k").await.status, 403);
        Ok(())
    });
    result.expect("separate keys");
}

/// A cluster without users stores the same rows as earlier releases did for every caller.
#[test]
fn records_without_an_owner_keep_working_within_the_callers_grants() {
    let result = simulate(2, None, async |bed| {
        let put = async |client: &Client| {
            client.with("idempotency-key", "old").send("PUT /v1/keys/a/k?ttl=1h v").await
        };
        let first = put(&bed.anonymous).await;
        let (a, b) = two_users(bed).await;
        assert_eq!(put(&a).await, first);
        assert_eq!(put(&b).await.status, 403);
        let lease = async |client: &Client, method: &str| {
            client.send(&format!("{method} /v1/leases/{}", first.field("lease"))).await
        };
        assert_eq!(lease(&b, "GET").await.json()["keys"], json!([]));
        assert_eq!(lease(&b, "DELETE").await.status, 403);
        assert_eq!(lease(&a, "GET").await.json()["keys"], json!(["a/k"]));
        lease(&a, "PUT").await.json();
        lease(&a, "DELETE").await.json();
        assert_eq!(a.send("GET /v1/keys/a/k").await.status, 404);
        Ok(())
    });
    result.expect("old records");
}

#[test]
fn leases_count_towards_the_quota() {
    let result = simulate(3, None, async |bed| {
        let (a, _) = two_users(bed).await;
        for _ in 0..12 {
            a.send(r#"POST /v1/leases {"ttl":"1h"}"#).await.json();
        }
        bed.service.until(200, r#"PATCH /v1/users/a {"storage_bytes":400}"#).await;

        // The write passes until the gateway knows the quota, and must not fill it.
        let large = format!("PUT /v1/keys/a/large {}", "x".repeat(5_000));
        while a.send(&large).await.status != 413 {
            a.send("DELETE /v1/keys/a/large").await.json();
        }
        let refusal = a.send("PUT /v1/keys/a/new v").await;
        assert_eq!(refusal.status, 413);
        assert!(refusal.body.contains("has reached"), "{refusal:?}");
        assert!(refusal.body.contains("with 0 in keys"), "{refusal:?}");
        Ok(())
    });
    result.expect("quotas");
}

#[test]
fn a_new_user_inherits_nothing_from_a_removed_namesake() {
    let result = simulate(4, None, async |bed| {
        let other = bed.add_user("b", "b/", &["read", "write"]).await;
        let mut leases: Vec<String> = Vec::new();

        // The third user must not get the leases of the second one either.
        for round in 0..3 {
            let user = bed.add_user("a", "a/", &["read", "write"]).await;
            assert_eq!(user.at(1).send("GET /v1/leases").await.json()["leases"], json!([]));

            // With the predecessor's record, another request under the same key would be a mismatch.
            let named = user.with("idempotency-key", "grant");
            let grant = format!(r#"POST /v1/leases {{"ttl":"{}h"}}"#, round + 1);
            let lease = named.send(&grant).await.field("lease");
            let renew = format!("PUT /v1/leases/{lease}");
            assert_eq!(other.send(&renew).await.status, 403);
            leases.push(lease);

            // A change of the user takes nothing away from it.
            bed.service.send(r#"PATCH /v1/users/a {"requests_per_second":1000}"#).await.json();
            assert_eq!(Some(&named.at(2).send(&grant).await.field("lease")), leases.last());

            let all = bed.service.send("GET /v1/leases").await.json();
            let listed = all["leases"].as_array().expect("leases");
            let owned = listed.iter().filter(|it| it["user"] == "a").map(|it| &it["lease"]);
            assert_eq!(Vec::from_iter(owned), [&json!(leases.last())], "{all}");
            assert_eq!(listed.len(), leases.len(), "a lease has ended with its owner");

            bed.service.send("DELETE /v1/users/a").await.json();
        }
        Ok(())
    });
    result.expect("separate leases");
}

#[test]
fn an_observer_gets_every_parameter_but_no_user_from_the_configuration_or_a_recovery_plan() {
    let result = simulate(5, None, async |bed| {
        bed.add_user("payroll", "a/", &["read"]).await;
        let config = bed.anonymous.send("GET /v1/config").await.json();
        assert_eq!(config.get("users"), None);
        for parameter in Parameters::default().all() {
            assert_eq!(config["parameters"][parameter.name], parameter.value, "{}", parameter.name);
        }

        bed.power(1).await;
        for (caller, sees_users) in [(&bed.service, true), (&bed.anonymous, false)] {
            let plan = caller.until(200, "GET /v1/recovery_plan").await;
            assert!(plan.json()["recorded"].is_object(), "{plan:?}");
            assert_eq!(plan.body.contains("payroll"), sees_users, "{plan:?}");
        }
        Ok(())
    });
    result.expect("redacted responses");
}

#[test]
fn a_commit_needs_the_read_grant_for_an_operation_that_compares_a_value() {
    let result = simulate(1, None, async |bed| {
        let user = bed.add_user("a", "a/", &["read", "write"]).await;
        user.until(200, "PUT /v1/keys/a/k secret").await;

        let mut commits = Vec::new();
        for mutation in [
            json!({"compare_and_clear": {"key": "a/k", "operand": "secret"}}),
            json!({"set": {"key": "a/other", "value": "v"}}),
        ] {
            let id = user.send("POST /v1/transactions/begin").await.field("transaction");
            let step = json!({"mutations": [mutation]});
            user.send(&format!("POST /v1/transactions/{id}/operations {step}")).await.json();
            commits.push(format!("POST /v1/transactions/{id}/commit"));
        }

        let change = json!({"revoke": [{"permission": "read", "prefix": "a/"}]});
        bed.service.until(200, &format!("PATCH /v1/users/a {change}")).await;
        user.until(403, "GET /v1/keys/a/k").await;
        assert_eq!(user.send(&commits[0]).await.status, 403);
        assert_eq!(user.send(&commits[1]).await.status, 200);
        Ok(())
    });
    result.expect("a refused comparison");
}
