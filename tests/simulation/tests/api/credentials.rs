//! Strangers can use the keys only if somebody has opened the cluster, and no gateway requires credentials.

use std::time::Duration;

use plinth_system_config::Feature;
use plinth_test_simulation::Shape;
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::harness::{PUBLIC, simulate, simulate_on};

const CHANGES: &str = "GET /v1/events?kind=config";
const READ: &str = "GET /v1/keys?prefix=";
const ETCD_READ: &str = r#"POST /v3/kv/range {"key": "YQ=="}"#;

const OPEN: &str = r#"PUT /v1/authentication {"enabled": false}"#;

/// Returns true if the events show that a change of the running cluster has set the parameter.
fn was_set_later(events: &Value) -> bool {
    events.to_string().contains("require_credentials")
}

fn set_parameter(value: u32) -> String {
    format!("PATCH /v1/config {}", json!({"parameters": {"require_credentials": value}}))
}

fn open_nodes(status: &Value) -> Option<&Value> {
    let finding = status["findings"].as_array()?.iter().find(|it| it["kind"] == "gateway_open")?;
    Some(&finding["nodes"])
}

#[test]
fn a_cluster_is_founded_closed_whichever_node_requires_credentials() -> Result<(), String> {
    // The founding director runs on at most one of these.
    for protected in [&["node-1"], &["node-3"]] {
        simulate_on(&Shape { protected, ..Shape::default() }, 1, None, async |bed| {
            for gateway in 0..3 {
                let anonymous = bed.anonymous.at(gateway);
                assert_eq!(anonymous.send(READ).await.status, 401);
                let refusal = anonymous.etcd().send(ETCD_READ).await;
                assert!(refusal.body.contains("user name is empty"), "{refusal:?}");
            }

            // The parameter overrules the switch.
            bed.add_user("a", "a/", &["read"]).await;
            bed.service.send(OPEN).await.json();
            let other = bed.anonymous.at(1);
            other.until_json(READ, |it| it.to_string().contains("require_credentials=1")).await;

            let has_all = |it: &Value| it["events"].as_array().is_some_and(|all| all.len() >= 2);
            let events = bed.service.until_json(CHANGES, has_all).await;
            assert!(!was_set_later(&events), "the first epoch began open: {events}");
            Ok(())
        })?;
    }
    Ok(())
}

#[test]
fn a_protected_gateway_closes_all_gateways_of_old_data() -> Result<(), String> {
    // Level 17 had no `require_credentials`.
    let shape = Shape { protected: &["node-3"], recorded_level: Some(17), ..Shape::default() };
    simulate_on(&shape, 1, None, async move |bed| {
        let (admin, anonymous) = (&bed.service, &bed.anonymous);
        assert_eq!(anonymous.at(2).send(READ).await.status, 401);
        anonymous.until(401, READ).await;
        admin.until_json(CHANGES, was_set_later).await;
        assert_eq!(open_nodes(&admin.send("GET /v1/status").await.json()), None);
        let changer = admin.with("if-match", "*");
        let refusal = changer.send(&set_parameter(0)).await;
        assert!(refusal.body.contains("while node-3 runs with --etcd-client-ca"), "{refusal:?}");

        // The protection outlasts its gateway, until the administrator lifts it.
        let epoch = admin.send("GET /v1/status").await.json()["epoch"].as_u64();
        bed.power_off(2).await;
        let has_recovered = |it: &Value| it["ready"] == true && it["epoch"].as_u64() > epoch;
        admin.until_json("GET /v1/status", has_recovered).await;
        assert_eq!(anonymous.send(READ).await.status, 401);
        changer.until(200, &set_parameter(0)).await;
        anonymous.until(200, READ).await;

        bed.power_on(2).await;
        anonymous.until(401, READ).await;
        Ok(())
    })
}

#[test]
fn a_node_with_a_users_file_never_serves_a_cluster_as_open() -> Result<(), String> {
    let mut shape = Shape::default();
    shape.tuning.expects_users = true;
    simulate_on(&shape, 1, None, async |bed| {
        let refusal = bed.anonymous.until(401, READ).await;
        assert!(refusal.body.contains("plinth users apply"), "{refusal:?}");
        let refusal = bed.anonymous.etcd().send(ETCD_READ).await;
        assert!(refusal.body.contains("user name is empty"), "{refusal:?}");

        // The administrator can add users, and their grants then decide.
        let user = json!({"name": "anonymous", "grants": [{"permission": "read"}]});
        bed.service.until(200, &format!("POST /v1/users {user}")).await;
        bed.anonymous.until(200, READ).await;

        bed.service.until(200, "DELETE /v1/users/anonymous").await;
        bed.service.until(200, OPEN).await;
        bed.anonymous.until_json(READ, |it| it.to_string().contains("--users-file")).await;
        Ok(())
    })
}

#[test]
fn reachable_gateways_refuse_strangers_until_the_cluster_is_opened() -> Result<(), String> {
    simulate(2, Some(PUBLIC), async |bed| {
        for gateway in 0..3 {
            let anonymous = bed.anonymous.at(gateway);
            let refusal = anonymous.until(401, READ).await;
            assert!(refusal.body.contains("plinth users disable"), "{refusal:?}");

            let add = r#"POST /v3/auth/user/add {"name": "early", "password": "mine"}"#;
            for request in [ETCD_READ, add, "POST /v3/auth/disable {}"] {
                let refusal = anonymous.etcd().send(request).await;
                assert!(refusal.body.contains("user name is empty"), "{request}: {refusal:?}");
            }
        }
        let listed = bed.service.send("GET /v1/users").await.json();
        assert_eq!(listed, json!({"users": [], "refuses_anonymous": true}));

        // The switch outlasts a restart of everything, although there are no users.
        bed.service.until(200, OPEN).await;
        bed.power(0).await;
        bed.power(3).await;
        bed.anonymous.until_served().await;

        bed.add_user("a", "a/", &["read"]).await;
        bed.service.until(200, "DELETE /v1/users/a").await;
        bed.anonymous.until_json(READ, |it| it.to_string().contains("there are no users")).await;
        Ok(())
    })
}

#[test]
fn the_administrators_token_sets_up_etcds_users_at_a_reachable_gateway() -> Result<(), String> {
    simulate(3, Some(PUBLIC), async |bed| {
        const STATUS: &str = "POST /v3/auth/status {}";
        let (anonymous, administrator) = (bed.anonymous.etcd(), bed.administrator.etcd());
        assert_eq!(anonymous.send(STATUS).await.json()["enabled"], true);
        assert_ne!(administrator.send(STATUS).await.json()["enabled"], true);

        for request in [
            r#"POST /v3/auth/user/add {"name": "root", "password": "secret"}"#,
            r#"POST /v3/auth/user/grant {"user": "root", "role": "root"}"#,
            "POST /v3/auth/enable {}",
        ] {
            assert_eq!(bed.anonymous.send(READ).await.status, 401);
            administrator.until(200, request).await;
        }

        let login = r#"POST /v3/auth/authenticate {"name": "root", "password": "secret"}"#;
        let token = anonymous.until(200, login).await.field("token");
        anonymous.with("authorization", &token).until(200, ETCD_READ).await;
        Ok(())
    })
}

#[test]
fn raising_the_level_locks_no_anonymous_caller_out_unasked() -> Result<(), String> {
    let level = Feature::ClosedByDefault.level();
    let mut shape = Shape::default();
    shape.tuning.first_level = level - 1;

    // Only another gateway than the one that gets the order is reachable.
    for (enabled, expected) in [(false, 200), (true, 401)] {
        let fault = format!("{PUBLIC}@gateway-1@node-3");
        simulate_on(&shape, 4, Some(&fault), async move |bed| {
            let says_why = |it: &Value| it.to_string().contains("the gateways of node-3 would");
            bed.service.until_json("GET /v1/status", says_why).await;

            let changer = bed.service.with("if-match", "*");
            let raise = format!("PUT /v1/format_level {}", json!({"level": level}));
            let refusal = changer.send(&raise).await;
            assert!(refusal.body.contains("`plinth users disable`"), "{refusal:?}");
            bed.anonymous.until_served().await;

            let switch = format!("PUT /v1/authentication {}", json!({"enabled": enabled}));
            bed.service.until(200, &switch).await;
            changer.until(200, &raise).await;

            let has_level = |it: &Value| it["config"]["format_level"] == level;
            bed.service.at(2).until_json("GET /v1/layout", has_level).await;
            sleep(Duration::from_secs(2)).await;
            assert_eq!(bed.anonymous.at(2).send(READ).await.status, expected);
            Ok(())
        })?;
    }
    Ok(())
}

#[test]
fn below_level_28_a_gateway_does_not_rely_on_the_director_to_close_the_cluster()
-> Result<(), String> {
    let mut shape = Shape::default();
    shape.tuning.first_level = Feature::ClosedByDefault.level() - 1;
    simulate_on(&shape, 5, None, async |bed| {
        // The directors of this release would leave the switch at `automatic` in both cases.
        let is_on = |it: &Value| it["authentication"] == "on";
        for name in ["a", "b"] {
            bed.add_user(name, "a/", &["read"]).await;
        }
        for name in ["a", "b"] {
            bed.service.until(200, &format!("DELETE /v1/users/{name}")).await;
            bed.service.until_json("GET /v1/users", is_on).await;
        }

        bed.service.until(200, OPEN).await;
        bed.add_user("c", "a/", &["read"]).await;
        bed.service.until_json("GET /v1/users", is_on).await;
        Ok(())
    })
}
