//! The whole API works at a gateway that reaches the director's node only through a relay, and relays serve only the cluster.

use std::time::Duration;

use anyhow::ensure;
use futures::future::join;
use plinth_test_simulation::Shape;
use tokio::time::{Instant, sleep};

use crate::harness::{simulate, simulate_on};

const SECOND: Duration = Duration::from_secs(1);

fn serve_during_a_cut(control: Option<&str>) -> Result<(), String> {
    simulate_on(&Shape { nodes: 4, joining: 1, ..Shape::default() }, 8, control, async |bed| {
        // The fourth node joins a running epoch, so it has no role, and its partition causes no recovery.
        bed.power(4).await;
        let ann = bed.add_user("ann", "", &["read", "write", "watch"]).await.at(3);
        let lease = ann.send(r#"POST /v1/leases {"ttl":"5s"}"#).await.field("lease");
        let before = bed.service.coordinator().until(200, "GET /v1/status").await.json();
        let director = before["director"]["service"].as_str().expect("a director");
        let (_, node) = director.split_once('@').expect("its node");

        // The watch is open before the cut, and the first request after it may not fail.
        let write = async {
            sleep(SECOND).await;
            turmoil::hold("node-4", node);
            let began = Instant::now();
            (ann.send("PUT /v1/keys/a/during v").await, began.elapsed())
        };
        let listener = ann.listening(4 * SECOND);
        let (watch, (put, took)) = join(listener.send("GET /v1/keys?prefix=a&watch"), write).await;
        ensure!(put.status == 200 && took <= 3 * SECOND, "not served: {put:?} after {took:?}");
        ensure!(watch.body.contains("a/during"), "{watch:?}");

        // Renewals keep a lease beyond its TTL, and a key without them expires.
        ann.send("PUT /v1/keys/lock?ttl=2s v").await.json();
        for _ in 0..8 {
            ann.send(&format!("PUT /v1/leases/{lease}")).await.json();
            sleep(SECOND).await;
        }
        assert_eq!(ann.send("GET /v1/keys/lock").await.status, 404);

        // A value that is too large for a link travels by HTTP.
        let value = "v".repeat(1_200_000);
        ann.send(&format!("PUT /v1/keys/large {value}")).await.json();

        // A new user is accepted, and the gateway considers itself and the cluster ready.
        bed.add_user("bob", "", &["read"]).await;
        assert_eq!(bed.anonymous.at(3).send("GET /v1/keys/a/during").await.status, 401);
        assert_eq!(bed.anonymous.at(3).send("GET /readyz").await.status, 200);
        let status = bed.service.at(3).send("GET /v1/status").await.json();
        assert!(status["ready"] == true && status["epoch"] == before["epoch"], "{status}");
        Ok(())
    })
}

#[test]
fn a_gateway_that_cannot_reach_the_director_serves_through_a_relay() -> Result<(), String> {
    serve_during_a_cut(None)
}

#[test]
fn a_gateway_without_relays_does_not_serve() {
    let error = serve_during_a_cut(Some("client.uses_no_relays")).expect_err("the control");
    assert!(error.contains("not served"), "{error}");
}

#[test]
fn a_tunnel_is_only_for_services_and_leads_only_to_services() -> Result<(), String> {
    simulate(1, None, async |bed| {
        let status = bed.service.coordinator().until(200, "GET /v1/status").await.json();
        let director = status["director"]["pid"]["address"].as_str().expect("an address");
        let [service, anonymous] = [&bed.service, &bed.anonymous].map(|client| {
            client.coordinator().with("connection", "upgrade").with("upgrade", "plinth-tunnel/1")
        });
        let to = |peer: &str| format!("GET /v1/tunnel?peer={peer}");

        assert_eq!(service.send(&to(director)).await.status, 101);
        assert_eq!(anonymous.send(&to(director)).await.status, 401);
        assert_eq!(bed.service.coordinator().send(&to(director)).await.status, 404);

        // The port for etcd's API accepts connections, but is no service's address.
        let refusal = service.send(&to("node-2:2379")).await;
        assert!(refusal.body.contains("no node reports"), "{refusal:?}");
        Ok(())
    })
}
