//! Access through etcd's API follows changes of users and roles at every gateway, also under faults.

use std::time::Duration;

use futures::future::{join, join_all, join3};
use plinth_simulation::When;
use plinth_test_simulation::Shape;
use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::harness::{Client, Reply, Testbed, simulate, simulate_on};

const SECOND: Duration = Duration::from_secs(1);
const NODES: [&str; 3] = ["node-1", "node-2", "node-3"];
/// Keeps the director's layouts from a gateway that cannot reach it directly.
const NO_RELAYS: &str = "client.uses_no_relays";

// These use the key `a`.
const READ: &str = r#"POST /v3/kv/range {"key": "YQ=="}"#;
const WATCH: &str = r#"POST /v3/watch {"create_request": {"key": "YQ=="}}"#;
/// This read and the watch need only storages, so they do not depend on where the proxy runs.
const STALE_READ: &str = r#"POST /v3/kv/range {"key": "YQ==", "serializable": true}"#;
const PUT: &str = r#"POST /v3/kv/put {"key": "YQ==", "value": "c2VjcmV0"}"#;
const GRANT: &str = r#"POST /v3/auth/role/grant {"name": "reader", "perm": {"key": "YQ=="}}"#;
const REVOKE: &str = r#"POST /v3/auth/role/revoke {"role": "reader", "key": "YQ=="}"#;
const DISABLE: &str = "POST /v3/auth/disable {}";

/// What happens to one node while access is taken away.
#[derive(Clone, Copy, Debug)]
enum Fault {
    PowerLoss,
    Partition,
}

impl Fault {
    async fn set(self, bed: &Testbed, node: usize, is_on: bool) {
        let others = NODES.into_iter().filter(|other| *other != NODES[node]);
        match (self, is_on) {
            (Fault::PowerLoss, true) => bed.power_off(node).await,
            (Fault::PowerLoss, false) => bed.power_on(node).await,
            (Fault::Partition, true) => {
                others.for_each(|other| turmoil::partition(NODES[node], other))
            }
            (Fault::Partition, false) => {
                others.for_each(|other| turmoil::repair(NODES[node], other))
            }
        }
    }
}

fn login(name: &str, password: &str) -> String {
    format!("POST /v3/auth/authenticate {}", json!({"name": name, "password": password}))
}

fn set_password(password: &str) -> String {
    format!("POST /v3/auth/user/changepw {}", json!({"name": "ann", "password": password}))
}

async fn log_in(bed: &Testbed, name: &str, password: &str) -> Client {
    let anonymous = bed.anonymous.etcd();
    let token = anonymous.until(200, &login(name, password)).await.field("token");
    anonymous.with("authorization", &token)
}

/// Runs etcd's usual set-up script without credentials, and returns the session of `root`.
async fn set_up(bed: &Testbed) -> Client {
    for request in [
        r#"POST /v3/auth/user/add {"name": "root", "password": "top"}"#,
        r#"POST /v3/auth/user/grant {"user": "root", "role": "root"}"#,
        r#"POST /v3/auth/user/add {"name": "ann", "password": "first"}"#,
        r#"POST /v3/auth/role/add {"name": "reader"}"#,
        GRANT,
        r#"POST /v3/auth/user/grant {"user": "ann", "role": "reader"}"#,
        "POST /v3/auth/enable {}",
    ] {
        bed.anonymous.etcd().send(request).await.json();
    }
    log_in(bed, "root", "top").await
}

async fn until_all(client: &Client, status: u16) {
    for gateway in 0..NODES.len() {
        client.at(gateway).until(status, READ).await;
    }
}

/// Repeats a change until it is in force. An attempt with an unknown outcome may have made it.
async fn change(root: &Client, request: &str) {
    root.until_json(request, |it| {
        it["header"].is_object() || it.to_string().contains("is not granted")
    })
    .await;
}

/// Reads until the gateway refuses with `status`. It may be unavailable meanwhile, but must not serve.
async fn until_refused(client: &Client, status: u16) {
    let deadline = Instant::now() + 60 * SECOND;
    loop {
        let reply = client.send(READ).await;
        if reply.status == status {
            return;
        }
        assert!(reply.status != 200 && Instant::now() < deadline, "{reply:?}");
        sleep(SECOND / 10).await;
    }
}

/// Takes access away while a node has a fault. A request is waiting at its gateway when the fault ends.
async fn revoke_during(
    bed: &Testbed,
    fault: Fault,
    [root, ann]: [&Client; 2],
    request: &str,
    status: u16,
) {
    until_all(ann, 200).await;
    let node = bed.below(NODES.len());
    fault.set(bed, node, true).await;
    change(&root.at((node + 1) % NODES.len()), request).await;

    sleep(SECOND).await;
    for gateway in (0..NODES.len()).filter(|it| *it != node) {
        let reply = ann.at(gateway).send(READ).await;
        assert_eq!(reply.status, status, "{fault:?} of node {node}, at {gateway}: {reply:?}");
    }

    let repair = async {
        sleep(SECOND).await;
        fault.set(bed, node, false).await;
    };
    join(until_refused(&ann.at(node), status), repair).await;
}

#[test]
fn a_revoked_grant_or_changed_password_is_refused_at_every_gateway() -> Result<(), String> {
    for (seed, fault) in [(1, Fault::PowerLoss), (2, Fault::Partition)] {
        simulate(seed, None, async move |bed| {
            let (root, ann) = (set_up(bed).await, log_in(bed, "ann", "first").await);
            revoke_during(bed, fault, [&root, &ann], REVOKE, 403).await;
            root.until(200, GRANT).await;
            revoke_during(bed, fault, [&root, &ann], &set_password("second"), 401).await;

            let old = bed.anonymous.etcd().send(&login("ann", "first")).await;
            assert!(old.body.contains("invalid user ID or password"), "{old:?}");
            until_all(&log_in(bed, "ann", "second").await, 200).await;
            Ok(())
        })?;
    }
    Ok(())
}

#[test]
fn a_gateway_that_is_cut_off_only_from_the_director_obeys_changes_within_a_second()
-> Result<(), String> {
    simulate_on(
        &Shape { nodes: 4, joining: 1, ..Shape::default() },
        8,
        Some(NO_RELAYS),
        async |bed| {
            // The fourth node joins a running epoch, so it has no role, and its partition causes no recovery.
            let (root, ann) = (set_up(bed).await, log_in(bed, "ann", "first").await.at(3));
            bed.power(4).await;
            ann.until(200, READ).await;

            let coordinator = bed.service.coordinator();
            let before = coordinator.until(200, "GET /v1/status").await.json();
            let director = before["director"]["service"].as_str().expect("a director");
            let node = NODES.into_iter().find(|it| director.ends_with(*it)).expect("its node");

            // The watch is open before the cut, and the put follows the revocation by a second.
            let revoke = async {
                sleep(SECOND).await;
                turmoil::partition("node-4", node);
                root.send(REVOKE).await.json();
                sleep(SECOND).await;
                root.send(PUT).await.json();
                ann.send(STALE_READ).await
            };
            let (watch, read) = join(ann.listening(5 * SECOND).send(WATCH), revoke).await;
            assert!(
                watch.body.contains("created") && !watch.body.contains("c2VjcmV0"),
                "{watch:?}"
            );
            assert_eq!(read.status, 403, "{read:?}");

            root.send(GRANT).await.json();
            ann.until(200, STALE_READ).await;
            root.send(&set_password("second")).await.json();
            sleep(SECOND).await;
            assert_eq!(ann.send(STALE_READ).await.status, 401);

            let after = coordinator.send("GET /v1/status").await.json();
            assert_eq!(after["epoch"], before["epoch"], "a new director has ended the cut");
            Ok(())
        },
    )
}

/// Takes access away while a gateway learns nothing, as if it were frozen. Requests and an event are waiting when it resumes.
fn revoke_during_a_pause(control: Option<&str>) -> Result<(), String> {
    const PAUSED: &str = "gateway.comparisons_paused";

    simulate_on(&Shape { nodes: 4, joining: 1, ..Shape::default() }, 8, control, async |bed| {
        bed.world.faults().switch_on(NO_RELAYS, When::Always);
        let (root, ann) = (set_up(bed).await, log_in(bed, "ann", "first").await.at(3));
        bed.power(4).await;
        ann.until(200, READ).await;
        let billing = bed.add_user("billing", "", &["read"]).await.at(3);
        billing.etcd().until(200, READ).await;

        let status = bed.service.coordinator().until(200, "GET /v1/status").await.json();
        let director = status["director"]["service"].as_str().expect("a director");
        let node = NODES.into_iter().find(|it| director.ends_with(*it)).expect("its node");

        let revoke = async {
            sleep(SECOND).await;
            turmoil::partition("node-4", node);
            bed.world.faults().switch_on_at("gateway-1@node-4", PAUSED, When::Always);
            sleep(SECOND).await;
            assert!(bed.world.faults().fired(PAUSED) > 0, "the gateway has not paused");

            root.send(REVOKE).await.json();
            root.send(r#"POST /v3/auth/user/delete {"name": "billing"}"#).await.json();
            sleep(SECOND).await;
            root.send(PUT).await.json();

            let resume = async {
                sleep(SECOND / 2).await;
                bed.world.faults().switch_off(PAUSED);
            };
            join3(ann.send(STALE_READ), billing.send("GET /v1/keys/a"), resume).await
        };
        let (watch, (by_session, by_token, ())) =
            join(ann.listening(8 * SECOND).send(WATCH), revoke).await;

        anyhow::ensure!(by_session.status == 403, "not refused: {by_session:?}");
        anyhow::ensure!(by_token.status == 401, "not refused: {by_token:?}");
        assert!(watch.body.contains("created") && !watch.body.contains("c2VjcmV0"), "{watch:?}");
        Ok(())
    })
}

#[test]
fn a_gateway_that_was_paused_learns_the_users_before_it_serves() -> Result<(), String> {
    revoke_during_a_pause(None)
}

#[test]
fn a_gateway_that_trusts_its_users_after_a_pause_is_found() {
    let error = revoke_during_a_pause(Some("gateway.fresh_after_pause")).expect_err("the control");
    assert!(error.contains("not refused"), "{error}");
}

#[test]
fn monitoring_needs_a_user_and_compaction_needs_root() -> Result<(), String> {
    simulate(9, None, async |bed| {
        let (root, anonymous) = (set_up(bed).await, bed.anonymous.etcd());
        let ann = log_in(bed, "ann", "first").await;
        for path in
            ["maintenance/status", "maintenance/alarm", "cluster/member/list", "lease/leases"]
        {
            let request = format!("POST /v3/{path} {{}}");
            assert_eq!(anonymous.send(&request).await.status, 400, "{path}");
            ann.send(&request).await.json();
        }

        let revision = root.send(PUT).await.json()["header"]["revision"].clone();
        let compact = format!("POST /v3/kv/compaction {}", json!({"revision": revision}));
        assert_eq!(anonymous.send(&compact).await.status, 400);
        assert_eq!(ann.send(&compact).await.status, 403);
        root.send(&compact).await.json();
        Ok(())
    })
}

#[test]
fn an_open_watch_outlasts_the_switch_but_not_its_grant_or_password() -> Result<(), String> {
    simulate(3, None, async |bed| {
        let root = set_up(bed).await;
        let (same_password, new_password) = (set_password("first"), set_password("second"));
        for (request, undo, ending) in [
            (REVOKE, GRANT, Some("permission denied")),
            (DISABLE, "POST /v3/auth/enable {}", None),
            (same_password.as_str(), GRANT, None),
            (new_password.as_str(), GRANT, Some("invalid auth token")),
        ] {
            let (root, ann) = (log_in(bed, "root", "top").await, log_in(bed, "ann", "first").await);
            until_all(&ann, 200).await;

            // The values are `before` and `after!`.
            let put =
                |value: &str| format!("POST /v3/kv/put {}", json!({"key": "YQ==", "value": value}));
            let write = async {
                sleep(SECOND).await;
                root.send(&put("YmVmb3Jl")).await.json();
                sleep(SECOND).await;
                root.send(request).await.json();
                sleep(SECOND).await;
                root.send(&put("YWZ0ZXIh")).await.json();
            };
            let (Reply { body, .. }, ()) =
                join(ann.at(1).listening(5 * SECOND).send(WATCH), write).await;
            assert!(body.contains("YmVmb3Jl"), "{request}: {body}");
            assert_eq!(body.contains("YWZ0ZXIh"), ending.is_none(), "{request}: {body}");
            assert!(ending.is_none_or(|it| body.contains(it)), "{request}: {body}");
            root.send(undo).await.json();
        }

        assert_eq!(root.send(READ).await.status, 401, "a session has outlasted the switch");
        Ok(())
    })
}

#[test]
fn a_watch_that_begins_while_authentication_is_off_continues_only_with_a_user() -> Result<(), String>
{
    simulate(10, None, async |bed| {
        let (root, ann) = (set_up(bed).await, log_in(bed, "ann", "first").await);
        let anonymous = bed.anonymous.etcd();
        root.send(DISABLE).await.json();
        until_all(&anonymous, 200).await;

        let close = async {
            sleep(SECOND).await;
            anonymous.send("POST /v3/auth/enable {}").await.json();
            sleep(SECOND).await;
            log_in(bed, "root", "top").await.send(PUT).await.json();
        };
        let watch =
            async |client: &Client| client.at(1).listening(8 * SECOND).send(WATCH).await.body;
        let (of_ann, of_stranger, ()) = join3(watch(&ann), watch(&anonymous), close).await;

        assert!(of_ann.contains("c2VjcmV0"), "{of_ann}");
        assert!(
            of_stranger.contains("log in") && !of_stranger.contains("c2VjcmV0"),
            "{of_stranger}"
        );
        Ok(())
    })
}

#[test]
fn users_roles_and_sessions_survive_the_loss_of_every_coordinator() -> Result<(), String> {
    simulate(4, None, async |bed| {
        let (root, ann) = (set_up(bed).await, log_in(bed, "ann", "first").await);
        let before = bed.service.send("GET /v1/users").await.json();
        assert_eq!(
            before["roles"],
            json!({"reader": {"grants": [{"access": "read", "key": "a"}]}})
        );
        assert!(!before.to_string().contains("$2a$"), "{before}");

        bed.power(0).await;
        NODES.iter().for_each(|node| bed.wipe(node, "coordinator"));
        bed.power(3).await;

        for gateway in 0..NODES.len() {
            until_refused(&bed.anonymous.etcd().at(gateway), 400).await;
        }
        until_all(&ann, 200).await;
        until_all(&log_in(bed, "ann", "first").await, 200).await;
        assert_eq!(bed.service.send("GET /v1/users").await.json(), before);
        assert_eq!(ann.send(DISABLE).await.status, 403);
        assert_eq!(root.send(DISABLE).await.status, 200);
        until_all(&bed.anonymous.etcd(), 200).await;
        Ok(())
    })
}

#[test]
fn only_root_opens_a_cluster_with_plinths_users() -> Result<(), String> {
    simulate(5, None, async |bed| {
        let anonymous = bed.anonymous.etcd();
        let user = bed.add_user("billing", "", &["read", "write"]).await.etcd();
        let operator = bed.add_user("ops", "", &["administer"]).await.etcd();
        for request in [DISABLE, r#"POST /v3/auth/user/add {"name": "root"}"#] {
            assert_eq!(anonymous.send(request).await.status, 400);
            assert_eq!(user.send(request).await.status, 403);
        }

        operator.send(DISABLE).await.json();
        bed.anonymous.until_served().await;
        let takeover = anonymous
            .send(r#"POST /v3/auth/user/changepw {"name": "ops", "password": "mine"}"#)
            .await;
        assert_eq!(takeover.status, 403, "{takeover:?}");

        bed.service.send(r#"PUT /v1/authentication {"enabled": true}"#).await.json();
        until_all(&anonymous, 400).await;
        until_all(&user, 200).await;
        Ok(())
    })
}

#[test]
fn with_the_switch_off_a_token_manages_users_only_in_an_open_cluster() -> Result<(), String> {
    simulate(7, None, async |bed| {
        const LIST: &str = "POST /v3/auth/user/list {}";
        let user = bed.add_user("billing", "billing/", &["read"]).await.etcd();
        bed.service.send(r#"PUT /v1/authentication {"enabled": false}"#).await.json();
        user.until(200, LIST).await;

        let require = r#"PATCH /v1/config {"parameters": {"require_credentials": 1}}"#;
        bed.service.with("if-match", "*").until(200, require).await;
        user.until(403, LIST).await;
        let promotion = r#"POST /v3/auth/user/grant {"user": "billing", "role": "root"}"#;
        assert_eq!(user.send(promotion).await.status, 403);

        user.until(200, r#"POST /v3/kv/put {"key": "YQ=="}"#).await;
        user.until(200, READ).await;
        Ok(())
    })
}

#[test]
fn a_flood_of_wrong_passwords_is_slowed_and_delays_nobody_else() -> Result<(), String> {
    simulate(6, None, async |bed| {
        let (root, anonymous) = (set_up(bed).await, bed.anonymous.etcd());

        // A name that no user has must not be told from one that exists.
        for name in ["ann", "nobody"] {
            let (began, guess) = (Instant::now(), login(name, "guess"));
            let flood = join_all((0..20).map(|_| anonymous.send(&guess)));
            let others = async {
                sleep(SECOND).await;
                root.send(READ).await.json();
                log_in(bed, "root", "top").await;
                assert!(began.elapsed() < 2 * SECOND);
            };

            let (replies, ()) = join(flood, others).await;
            assert!(replies.iter().all(|it| it.body.contains("invalid user ID")), "{replies:?}");
            assert!(began.elapsed() >= 14 * SECOND, "{name}");
        }
        Ok(())
    })
}
