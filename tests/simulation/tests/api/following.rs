//! Invariant 19: a cluster takes over from a model of etcd, and has every write that a gateway has acknowledged.
//!
//! Every gateway forwards quick writes, and slow ones that reach etcd seconds late. An operator disarms etcd's alarm right
//! after the switch, so etcd accepts the late ones, and only the gateways' own rule protects them.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::ensure;
use futures::future::{join, join_all};
use plinth_etcd::EventType;
use plinth_test_simulation::Shape;
use plinth_test_simulation::etcd_model::Etcd;
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::harness::{Testbed, simulate_on};

const SECOND: Duration = Duration::from_secs(1);
const STATE: &str = "GET /v1/follow";
const SWITCH: &str = r#"POST /v1/follow/switch {"force":true}"#;
const OLD_KEYS: usize = 100;
const LEASE: i64 = 9;

/// The failure that occurs while etcd is being fenced.
#[derive(Clone, Copy, Debug)]
enum Fault {
    None,
    Cancellation,
    GatewayCutOff,
    HolderDies,
    PowerCut,
    EtcdRestarts,
}

fn is_in(state: &'static str) -> impl Fn(&Value) -> bool {
    move |response| response["etcd"]["state"] == state && response["etcd"]["error"].is_null()
}

async fn begin_following(bed: &Testbed) {
    let request = json!({"source": {"endpoints": ["http://user:1", "http://user:2380"]}});
    bed.service.until(200, &format!("POST /v1/follow {request}")).await;
    bed.service.until_json(STATE, is_in("following")).await;
}

/// Follows etcd through a compaction and a restore that it misses, and for longer than its lease lasts.
async fn follow(bed: &Testbed, etcd: &Etcd) {
    for number in 0..OLD_KEYS {
        etcd.change(EventType::Put, format!("old/{number}").into(), 0);
    }
    etcd.leases.borrow_mut().insert(LEASE, 30);
    etcd.change(EventType::Put, "leased".into(), LEASE);

    begin_following(bed).await;

    etcd.is_down.set(true);
    bed.service.until_json(STATE, |state| !state["etcd"]["error"].is_null()).await;
    etcd.change(EventType::Delete, "old/7".into(), 0);
    etcd.change(EventType::Put, "missed".into(), 0);
    etcd.compacted.set(etcd.revision());
    etcd.is_down.set(false);

    // The restored etcd is at the copied revision again when the job returns.
    etcd.change(EventType::Put, "undone".into(), 0);
    let copied = json!(etcd.revision().to_string());
    let has_copied =
        |state: &Value| is_in("following")(state) && state["etcd"]["revision"] == copied;
    bed.service.until_json(STATE, has_copied).await;
    etcd.is_down.set(true);
    bed.service.until_json(STATE, |state| !state["etcd"]["error"].is_null()).await;
    etcd.undo();
    etcd.change(EventType::Put, "redone".into(), 0);
    etcd.is_down.set(false);

    sleep(35 * SECOND).await;
    etcd.change(EventType::Put, "direct".into(), 0);
    bed.service.until_json(STATE, |state| state["etcd"]["has_direct_writers"] == true).await;
    let refusal = bed.service.send("POST /v1/follow/switch {}").await;
    assert!(refusal.body.contains("directly, lately to 'direct'"), "{refusal:?}");
}

async fn switch(bed: &Testbed, etcd: &Etcd, fault: Fault) {
    let (admin, others) = (&bed.service, ["node-1", "node-2", "node-3"]);
    let state = admin.until(200, SWITCH).await.json();
    while etcd.alarms.borrow().is_empty() {
        sleep(SECOND / 100).await;
    }

    // The model's response to the fence takes a second, so some faults follow the opening.
    if !matches!(fault, Fault::Cancellation) {
        sleep(SECOND / 10 * bed.below(12) as u32).await;
    }
    match fault {
        Fault::None => {}
        Fault::Cancellation => {
            admin.until(200, r#"POST /v1/follow/switch {"cancel":true}"#).await;
            assert!(etcd.alarms.borrow().is_empty());
            sleep(2 * SECOND).await;
        }
        Fault::GatewayCutOff => others.iter().for_each(|other| turmoil::hold("node-4", *other)),
        Fault::HolderDies => {
            let holder = state["etcd"]["gateway"].as_str().expect("a gateway");
            let node = (0..4).find(|node| holder.ends_with(&format!("node-{}", node + 1)));
            bed.power_off(node.expect("a node")).await;
            sleep(10 * SECOND).await;
            bed.power(4).await;
        }
        Fault::PowerCut => {
            bed.power(0).await;
            bed.power(4).await;
        }
        Fault::EtcdRestarts => {
            etcd.is_down.set(true);
            sleep(2 * SECOND).await;
            etcd.is_down.set(false);
        }
    }

    // A job that has given the switch up, or was told to, needs another request.
    while !is_in("switched")(&admin.until(200, SWITCH).await.json()) {
        sleep(SECOND / 10).await;
    }
    assert!(!etcd.alarms.take().is_empty(), "etcd is not fenced");
    bed.anonymous.until(200, "GET /v1/keys/leased").await;

    sleep(5 * SECOND).await;
    if matches!(fault, Fault::GatewayCutOff) {
        others.iter().for_each(|other| turmoil::release("node-4", *other));
    }
    sleep(5 * SECOND).await;
}

async fn move_under_load(bed: &Testbed, etcd: &Etcd, fault: Fault) -> anyhow::Result<()> {
    bed.power(4).await;
    bed.anonymous.at(3).until(200, "GET /v1/read_version").await;
    follow(bed, etcd).await;

    // Eight digits are the base64 of a key.
    let (acknowledged, is_done) = (RefCell::new(BTreeSet::new()), Cell::new(false));
    let write = async |writer: usize| {
        let value = if writer < 4 { "" } else { "slow" };
        sleep(SECOND * 3 / 4 * (writer % 4) as u32).await;
        let mut number = 0;
        while !is_done.get() {
            number += 1;
            let key = format!("{writer}{number:07}");
            let put = format!("POST /v3/kv/put {}", json!({"key": key, "value": value}));
            if bed.anonymous.etcd().at(writer % 4).send(&put).await.status == 200 {
                acknowledged.borrow_mut().insert(key);
            }
            sleep(SECOND / 20).await;
        }
    };
    let operate = async {
        sleep(6 * SECOND).await;
        assert!(acknowledged.borrow().len() > 100, "the gateways do not forward");
        switch(bed, etcd, fault).await;
        is_done.set(true);
    };
    join(join_all((0..8).map(write)), operate).await;

    let all = r#"POST /v3/kv/range {"key":"AA==","range_end":"AA=="}"#;
    let listed = bed.anonymous.etcd().until(200, all).await.json();
    let mut missing = acknowledged.take();
    for pair in listed["kvs"].as_array().expect("keys") {
        ensure!(pair["version"] == "1", "a write has run twice: {pair}");
        missing.remove(pair["key"].as_str().expect("a key"));
    }
    ensure!(missing.is_empty(), "acknowledged writes are lost: {missing:?}");

    let old = bed.anonymous.until(200, "GET /v1/keys?prefix=old/").await.json();
    assert_eq!(old["items"].as_array().map(Vec::len), Some(OLD_KEYS - 1));
    bed.anonymous.until(200, "GET /v1/keys/missed").await;
    bed.anonymous.until(200, "GET /v1/keys/redone").await;
    bed.anonymous.until(404, "GET /v1/keys/undone").await;
    bed.anonymous.until(404, "GET /v1/keys/leased").await;

    etcd.change(EventType::Put, "later".into(), 0);
    let is_reported = |status: &Value| status["findings"].to_string().contains("etcd_changed");
    bed.service.until_json("GET /v1/status", is_reported).await;
    Ok(())
}

fn simulate_with_etcd(
    seed: u64,
    bug: Option<&str>,
    test: impl AsyncFnOnce(&Testbed, &Etcd) -> anyhow::Result<()> + 'static,
) -> Result<(), String> {
    // The fourth node joins a running epoch, so it has no role, and its partition causes no recovery.
    simulate_on(&Shape { nodes: 4, joining: 1, ..Shape::default() }, seed, bug, async move |bed| {
        let (etcd, runtime) = (Etcd::default(), bed.world.runtime("user"));
        let listener = runtime.network().bind("0.0.0.0:2380").await?;
        tokio::select! {
            biased;
            () = etcd.serve(listener) => unreachable!("the model has stopped"),
            result = test(bed, &etcd) => result,
        }
    })
}

fn run(seed: u64, bug: Option<&str>, fault: Fault) -> Result<(), String> {
    simulate_with_etcd(seed, bug, async move |bed, etcd| move_under_load(bed, etcd, fault).await)
}

#[test]
fn a_switch_loses_nothing_and_can_be_cancelled_first() -> Result<(), String> {
    run(1, None, Fault::Cancellation)
}

#[test]
fn a_gateway_that_is_cut_off_acknowledges_nothing_that_is_lost() -> Result<(), String> {
    run(2, None, Fault::GatewayCutOff)
}

#[test]
fn another_gateway_completes_the_switch() -> Result<(), String> {
    run(3, None, Fault::HolderDies)
}

#[test]
fn a_switch_outlasts_a_power_cut() -> Result<(), String> {
    run(4, None, Fault::PowerCut)
}

#[test]
fn a_switch_outlasts_a_restart_of_etcd() -> Result<(), String> {
    run(5, None, Fault::EtcdRestarts)
}

#[test]
fn a_gateway_that_does_not_confirm_is_caught() {
    let error = run(6, Some("follow.acknowledges_unconfirmed"), Fault::None).unwrap_err();
    assert!(error.contains("acknowledged writes are lost"), "{error}");
}

#[test]
fn gateways_forward_nothing_once_a_change_of_users_is_missing_for_a_minute() -> Result<(), String> {
    simulate_with_etcd(7, None, async |bed, etcd| {
        let (client, put) = (bed.anonymous.etcd(), r#"POST /v3/kv/put {"key":"a2V5"}"#);
        begin_following(bed).await;
        client.until(200, put).await;

        etcd.hides_users.set(true);
        etcd.auth_revision.set(2);
        sleep(30 * SECOND).await;
        assert_eq!(client.send(put).await.status, 200);

        // The other gateways get their first call only now.
        sleep(30 * SECOND).await;
        let revision = etcd.revision();
        for gateway in 0..3 {
            let refusal = client.at(gateway).send(put).await;
            assert!(refusal.body.contains("users are not copied"), "{refusal:?}");
        }
        assert_eq!(etcd.revision(), revision);

        etcd.hides_users.set(false);
        client.until(200, put).await;
        Ok(())
    })
}

/// Ends a switch whose request for the alarm is under way, and lets that arrive ten seconds later.
fn late_alarm_is_disarmed(seed: u64, ending: &'static str) -> Result<(), String> {
    const REAL_ALARM: u64 = 1;
    simulate_with_etcd(seed, None, async move |bed, etcd| {
        begin_following(bed).await;
        etcd.holds_alarms.set(true);
        bed.service.until(200, SWITCH).await;
        while etcd.held_alarms.borrow().is_empty() {
            sleep(SECOND / 10).await;
        }
        bed.service.until(200, ending).await;

        // No gateway remembers the attempt.
        bed.power(0).await;
        bed.power(3).await;
        bed.service.until(200, STATE).await;
        sleep(10 * SECOND).await;

        etcd.alarms.replace(etcd.held_alarms.take());
        etcd.alarms.borrow_mut().insert(REAL_ALARM);
        sleep(10 * SECOND).await;
        assert_eq!(etcd.alarms.take(), BTreeSet::from([REAL_ALARM]));
        Ok(())
    })
}

#[test]
fn an_alarm_that_arrives_after_a_cancellation_is_disarmed() -> Result<(), String> {
    late_alarm_is_disarmed(8, r#"POST /v1/follow/switch {"cancel":true}"#)
}

#[test]
fn an_alarm_that_arrives_after_the_move_was_given_up_is_disarmed() -> Result<(), String> {
    late_alarm_is_disarmed(9, "DELETE /v1/follow")
}
