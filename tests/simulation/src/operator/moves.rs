//! Moves from a model of etcd during the usual faults, and keeps a ledger (invariant 19).
//!
//! Every gateway forwards quick writes, and slow ones that reach etcd seconds late. The operator
//! cancels some switches, and disarms etcd's alarm as soon as one has succeeded. etcd then accepts
//! the late writes, so only the gateways' own rule protects them.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::{join, join_all};
use http::Method;
use plinth_etcd::EventType;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::{Shift, persist};
use crate::cluster::ETCD_PORT;
use crate::etcd_model::Etcd;
use crate::report::COMMITS;
use crate::user::{Fate, Gateway};

const FOLLOW: &str = "/v1/follow";
const SWITCH: &str = "/v1/follow/switch";
/// The keys that etcd has before the move. They fill several pages.
const OLD_KEYS: usize = 100;
/// The acknowledged writes before a request for the switch, and after its end.
const WRITES: usize = 30;
/// The writers that run side by side once the cluster serves its own API.
const LATER_WRITERS: u64 = 10;
/// Outlasts the model's slow writes.
const LATE_WRITES: Duration = Duration::from_secs(4);

/// The keys that must exist after the switch, in base64.
#[derive(Default)]
struct Ledger {
    keys: RefCell<BTreeSet<String>>,
    is_closed: Cell<bool>,
}

impl Ledger {
    /// Writes new keys through one gateway, and sends each once.
    async fn write(&self, shift: &Shift<'_>, writer: usize) {
        let gateways = &shift.scene.gateways;
        let gateway = gateways[writer % gateways.len()].1.at_port(ETCD_PORT);
        let value = if writer < gateways.len() { "" } else { "slow" };

        let mut number = 0;
        while !self.is_closed.get() {
            // Eight digits are the base64 of a key.
            number += 1;
            let key = format!("{writer:02}{number:06}");
            let put = json!({"key": key, "value": value});
            if send(&gateway, Method::POST, "/v3/kv/put", Some(put)).await.is_ok() {
                self.keys.borrow_mut().insert(key);
            }
            shift.pause(20, 200).await;
        }
    }

    async fn until_more(&self) -> anyhow::Result<()> {
        let wanted = self.keys.borrow().len() + WRITES;
        persist("write through etcd's API", async || {
            ensure!(self.keys.borrow().len() >= wanted, "too few writes are acknowledged");
            Ok(())
        })
        .await
    }

    async fn check(&self, shift: &Shift<'_>) -> anyhow::Result<()> {
        let listed = persist("list the keys", async || {
            let gateway = shift.scene.any_gateway().at_port(ETCD_PORT);
            let all = json!({"key": "AA==", "range_end": "AA=="});
            send(&gateway, Method::POST, "/v3/kv/range", Some(all)).await
        });
        let listed = listed.await?;

        let (mut missing, mut old_keys) = (self.keys.take(), 0);
        for pair in listed["kvs"].as_array().context("there are no keys")? {
            ensure!(pair["version"] == "1", "a write has run twice: {pair}");
            let key = pair["key"].as_str().context("a key has no name")?;
            missing.remove(key);
            // This is the base64 of "old".
            old_keys += usize::from(key.starts_with("b2xk"));
        }
        ensure!(missing.is_empty(), "acknowledged writes are lost: {missing:?}");
        ensure!(old_keys == OLD_KEYS - 1, "the cluster has {old_keys} of etcd's old keys");
        Ok(())
    }
}

/// Returns the response to a request that has succeeded.
async fn send(
    gateway: &Gateway,
    method: Method,
    path: &str,
    body: Option<Value>,
) -> anyhow::Result<Value> {
    let body = body.map_or_else(Bytes::new, |body| body.to_string().into());
    let response = gateway.request(method, path, body).await?;
    ensure!(response.status().is_success(), "{path}: {}", String::from_utf8_lossy(response.body()));
    Ok(serde_json::from_slice(response.body())?)
}

/// Sends a request, or with `None` only a question, and returns the follower's state afterwards.
async fn administer(shift: &Shift<'_>, path: &str, body: Option<Value>) -> anyhow::Result<Value> {
    let gateway = shift.scene.any_gateway().through(&shift.scene.peers);
    let method = if body.is_some() { Method::POST } else { Method::GET };
    Ok(send(&gateway, method, path, body).await?["etcd"]["state"].take())
}

/// Runs the whole move, while the model serves on the users' host.
pub(super) async fn move_from_etcd(shift: &Shift<'_>) -> anyhow::Result<()> {
    let (etcd, ledger) = (Etcd::default(), Ledger::default());
    let listener = shift.scene.runtime.network().bind("0.0.0.0:2380").await?;

    let moving = async {
        follow(shift, &etcd).await?;
        let writers = (0..2 * shift.scene.gateways.len()).map(|writer| ledger.write(shift, writer));
        let switching = async {
            let result = switch(shift, &etcd, &ledger).await;
            ledger.is_closed.set(true);
            result
        };
        join(join_all(writers), switching).await.1?;
        ledger.check(shift).await
    };
    tokio::select! {
        biased;
        () = etcd.serve(listener) => bail!("the model of etcd has stopped"),
        result = moving.boxed_local() => result?,
    }

    // The checks at the end of every seed need commits of their own.
    for result in join_all((0..LATER_WRITERS).map(|writer| write_natively(shift, writer))).await {
        result?;
    }
    shift.scene.runtime.mark("operator.moved_from_etcd");
    shift.finish();
    Ok(())
}

/// Makes the cluster follow etcd, which then compacts a deletion that the cluster has missed.
async fn follow(shift: &Shift<'_>, etcd: &Etcd) -> anyhow::Result<()> {
    for number in 0..OLD_KEYS {
        etcd.change(EventType::Put, format!("old/{number}").into(), 0);
    }
    let request = json!({"source": {"endpoints": ["http://users:2380"]}});
    persist("begin to follow", async || administer(shift, FOLLOW, Some(request.clone())).await)
        .await?;
    shift.note("the cluster follows etcd");

    shift.pause(0, 3_000).await;
    etcd.is_down.set(true);
    shift.pause(200, 1_000).await;
    etcd.change(EventType::Delete, "old/7".into(), 0);
    etcd.compacted.set(etcd.revision());
    etcd.is_down.set(false);

    persist("load etcd's keys", async || {
        let state = administer(shift, FOLLOW, None).await?;
        ensure!(state == "following", "the cluster is {state}");
        Ok(())
    })
    .await
}

async fn switch(shift: &Shift<'_>, etcd: &Etcd, ledger: &Ledger) -> anyhow::Result<()> {
    // Writes whose reports a fault has lost count as direct ones.
    let request = async || administer(shift, SWITCH, Some(json!({"force": true}))).await;
    ledger.until_more().await?;

    // A cancellation may come too late, or be lost.
    if shift.scene.below(2) == 0 {
        persist("request the switch", &request).await?;
        shift.pause(0, 2_000).await;
        let cancelled = administer(shift, SWITCH, Some(json!({"cancel": true}))).await;
        shift.note(format!("the cancellation returns {cancelled:?}"));
        ledger.until_more().await?;
    }

    shift.note("the switch is requested");
    persist("complete the switch", async || {
        let state = request().await?;
        ensure!(state == "switched", "the cluster is {state}");
        Ok(())
    })
    .await?;
    shift.note("the cluster has taken over");

    ensure!(!etcd.alarms.take().is_empty(), "etcd is not fenced after the switch");
    sleep(LATE_WRITES).await;
    ledger.until_more().await
}

async fn write_natively(shift: &Shift<'_>, writer: u64) -> anyhow::Result<()> {
    for number in 0..COMMITS.div_ceil(LATER_WRITERS) {
        let key = format!("moved/{writer}/{number}");
        persist("write after the move", async || {
            let gateway = shift.scene.any_gateway();
            match shift.scene.history.put(&gateway, &key, key.clone()).await {
                Fate::Committed(_) => Ok(()),
                fate => bail!("the write of {key} is {fate:?}"),
            }
        })
        .await?;
    }
    Ok(())
}
