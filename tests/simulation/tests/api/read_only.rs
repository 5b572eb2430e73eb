//! A read-only cluster commits nothing, whichever gateway has not heard of it, and its leases stand still.

use std::cell::Cell;
use std::time::Duration;

use futures::future::{join, join_all};
use plinth_test_simulation::Shape;
use serde_json::Value;
use tokio::time::sleep;

use crate::harness::{Client, simulate, simulate_on};

const SECOND: Duration = Duration::from_secs(1);

async fn keys(client: &Client) -> Value {
    client.until(200, "GET /v1/keys?prefix=").await.json()["items"].clone()
}

fn is_refused(problem: &Value) -> bool {
    problem["code"] == "not_ready" && problem["facts"]["read_only"] == "true"
}

#[test]
fn nothing_commits_once_the_cluster_is_read_only() -> Result<(), String> {
    // The fourth node joins a running epoch, so it has no role, and its partition causes no recovery.
    simulate_on(&Shape { nodes: 4, joining: 1, ..Shape::default() }, 8, None, async |bed| {
        bed.power(4).await;
        bed.anonymous.at(3).until(200, "PUT /v1/keys/3 0").await;

        let is_done = Cell::new(false);
        let write = async |gateway: usize| {
            let mut number = 0;
            while !is_done.get() {
                number += 1;
                bed.anonymous.at(gateway).send(&format!("PUT /v1/keys/{gateway} {number}")).await;
                sleep(SECOND / 50).await;
            }
        };
        let operate = async {
            sleep(SECOND).await;

            // The commits of this gateway wait in the network, and arrive after the switch.
            let others = ["node-1", "node-2", "node-3"];
            for other in others {
                turmoil::hold("node-4", other);
            }
            sleep(SECOND / 10).await;
            bed.service.until(200, "PUT /v1/read_only").await;
            let frozen = keys(&bed.anonymous).await;
            for other in others {
                turmoil::release("node-4", other);
            }

            sleep(15 * SECOND).await;
            is_done.set(true);
            frozen
        };
        let (_, frozen) = join(join_all((0..4).map(write)), operate).await;
        assert_eq!(frozen.as_array().map(Vec::len), Some(4));
        assert_eq!(keys(&bed.anonymous).await, frozen);

        for gateway in 0..4 {
            bed.anonymous.at(gateway).until_json("PUT /v1/keys/late v", is_refused).await;
        }
        bed.service.until(200, "DELETE /v1/read_only").await;
        for gateway in 0..4 {
            bed.anonymous.at(gateway).until(200, "PUT /v1/keys/late v").await;
        }
        Ok(())
    })
}

#[test]
fn leases_stand_still_and_the_switch_outlasts_a_restart() -> Result<(), String> {
    simulate(1, None, async |bed| {
        let (admin, client) = (&bed.service, &bed.anonymous);
        let is_reported = |status: &Value| status["findings"].to_string().contains("read_only");
        client.until(200, "PUT /v1/keys/abandoned?ttl=10s v").await;
        let lease = client.until(200, r#"POST /v1/leases {"ttl":"10s"}"#).await.field("lease");
        client.until(200, &format!("PUT /v1/keys/held?lease={lease} v")).await;

        admin.until(200, "PUT /v1/read_only").await;
        admin.until_json("GET /v1/status", is_reported).await;
        let renewal = format!("PUT /v1/leases/{lease}");
        for request in [renewal.as_str(), r#"POST /v1/users {"name":"ann"}"#] {
            let reply = admin.send(request).await;
            assert!(reply.body.contains("plinth read-only off"), "{request}: {reply:?}");
        }
        let import = admin.send(r#"POST /v1/import {"id":"i","revision":"9","prefix":"p/"}"#).await;
        assert!(import.body.contains("plinth read-only off"), "{import:?}");

        sleep(30 * SECOND).await;
        bed.power(0).await;
        bed.power(3).await;
        client.until_json("PUT /v1/keys/late v", is_refused).await;
        sleep(30 * SECOND).await;

        // Both leases have most of their time left, and then only the one without renewals ends.
        admin.until(200, "DELETE /v1/read_only").await;
        sleep(5 * SECOND).await;
        assert_eq!(keys(client).await.as_array().map(Vec::len), Some(2));
        for _ in 0..15 {
            client.until(200, &renewal).await;
            sleep(SECOND).await;
        }
        client.until(404, "GET /v1/keys/abandoned").await;
        client.until(200, "GET /v1/keys/held").await;
        assert!(!is_reported(&admin.until(200, "GET /v1/status").await.json()));
        Ok(())
    })
}

#[test]
fn a_request_with_an_idempotency_key_gets_its_true_outcome() -> Result<(), String> {
    simulate(1, None, async |bed| {
        let (client, put) = (&bed.anonymous, "PUT /v1/keys/k v");
        let committed = client.with("idempotency-key", "early").until(200, put).await.json();
        bed.service.until(200, "PUT /v1/read_only").await;

        for request in [put, r#"POST /v1/leases {"ttl":"10s"}"#] {
            client.with("idempotency-key", "late").until_json(request, is_refused).await;
        }
        assert_eq!(client.with("idempotency-key", "early").until(200, put).await.json(), committed);
        Ok(())
    })
}
