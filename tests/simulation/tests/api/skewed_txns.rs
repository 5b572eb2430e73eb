//! Bounds the reads and commits of wide Txns, hot keys, renewals and large deletions, and shows that no Txn starves.
//!
//! The keys and values of etcd's requests are written as the base64 that its JSON requires.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::ensure;
use futures::future::{join_all, try_join_all};
use plinth_client::{ClientError, Lease};
use plinth_runtime::Scope;
use plinth_simulation::{Options, When};
use plinth_test_simulation::Shape;
use plinth_test_simulation::campaign::control_seeds;
use plinth_types::{KeyRange, Mutation};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::harness::{Client, Testbed, simulate_with};

const SECOND: Duration = Duration::from_secs(1);
/// The key `hot`.
const HOT: &str = "aG90";

const READS: &str = "POST /v1/key_rows";
const COMMITS: &str = "POST /v1/commits";

fn run(
    seed: u64,
    fault: Option<&str>,
    test: impl AsyncFnOnce(&Testbed) -> anyhow::Result<()> + 'static,
) -> Result<(), String> {
    let mut shape = Shape::default();
    (shape.parameters.commit_proxies, shape.parameters.resolvers) = (2, 2);
    let options = Options { counts_requests: true, ..Options::default() };
    simulate_with(options, &shape, seed, fault, test)
}

/// Asserts that `test` passes, and that it fails with the given text under the control.
fn check(
    control: Option<(&str, &str)>,
    test: impl AsyncFnOnce(&Testbed) -> anyhow::Result<()> + Copy + 'static,
) {
    for seed in control_seeds() {
        run(seed, None, test).expect("no control is on");
        if let Some((control, finding)) = control {
            let error = run(seed, Some(control), test).expect_err(control);
            assert!(error.contains(finding), "{control}: {error}");
        }
    }
}

async fn call(bed: &Testbed, client: usize, path: &str, body: Value) -> anyhow::Result<Value> {
    let reply = bed.anonymous.etcd().at(client % 3).send(&format!("POST /v3/{path} {body}")).await;
    ensure!(reply.status == 200, "{path}: {reply:?}");
    Ok(reply.json())
}

/// Fails if the cluster sends more requests of a kind during `work`. The bounds allow for a few of its own.
async fn bounded<T>(
    bed: &Testbed,
    bounds: [(&str, u64); 2],
    work: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<T> {
    let traffic = bed.world.traffic().expect("requests are counted");
    let counts = || bounds.map(|(kind, _)| traffic.requests().get(kind).copied().unwrap_or(0));

    let before = counts();
    let result = work.await?;
    ensure!(counts() != before, "nothing was counted");

    for (((kind, bound), before), after) in bounds.into_iter().zip(before).zip(counts()) {
        println!("{kind}: {}, of at most {bound}", after - before);
        ensure!(after - before <= bound, "{kind}: {} exceeds {bound}", after - before);
    }
    Ok(result)
}

/// Returns a Txn with one operation for each of 128 keys.
fn wide(group: usize, kind: &str, fields: &Value) -> Value {
    let operations = (0..128).map(|number| {
        let mut fields = fields.clone();
        fields["key"] = format!("wide{group:04}{number:04}").into();
        json!({kind: fields})
    });
    json!({"success": Vec::from_iter(operations)})
}

fn put_hot_if(mut compare: Value) -> Value {
    compare["key"] = HOT.into();
    json!({"compare": [compare], "success": [{"request_put": {"key": HOT, "prev_kv": true}}]})
}

fn put_hot_if_it_exists() -> Value {
    put_hot_if(json!({"target": "VERSION", "result": "GREATER", "version": 0}))
}

/// Runs `test` while clients at all gateways repeat requests of the HTTP API, none of which may fail.
async fn beside<T>(
    writer: &Client,
    clients: usize,
    requests: &[&str],
    test: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<T> {
    let is_done = Cell::new(false);
    let write = async |client: usize| {
        for request in requests.iter().cycle().take_while(|_| !is_done.get()) {
            let reply = writer.at(client % 3).send(request).await;
            ensure!(reply.status == 200, "{request}: {reply:?}");
        }
        Ok(())
    };
    let test = async {
        sleep(SECOND / 5).await;
        test.await.inspect(|_| is_done.set(true))
    };
    Ok(futures::try_join!(try_join_all((0..clients).map(write)), test)?.1)
}

#[test]
fn a_wide_txn_reads_its_keys_together() {
    check(None, async |bed| {
        call(bed, 0, "lease/grant", json!({"ID": 7, "TTL": 600})).await?;
        let (old, new) = ("old0".repeat(700), "new0".repeat(700));
        for (kind, fields, shown) in [
            ("request_put", json!({"value": old, "lease": 7}), "response_put"),
            ("request_put", json!({"ignore_value": true, "ignore_lease": true}), "response_put"),
            ("request_range", json!({}), old.as_str()),
            ("request_put", json!({"value": new, "prev_kv": true}), old.as_str()),
            ("request_delete_range", json!({"prev_kv": true}), new.as_str()),
        ] {
            let txn = call(bed, 0, "kv/txn", wide(0, kind, &fields));
            let response = bounded(bed, [(READS, 10), (COMMITS, 4)], txn).await?;
            ensure!(response.to_string().matches(shown).count() == 128, "{kind} lacks results");
        }
        Ok(())
    });
}

#[test]
fn txns_that_need_a_hot_key_to_exist_commit_at_their_first_attempt() {
    check(None, async |bed| {
        call(bed, 0, "kv/put", json!({"key": HOT})).await?;
        let txns = (0..90).map(|client| call(bed, client, "kv/txn", put_hot_if_it_exists()));
        let responses = bounded(bed, [(READS, 90), (COMMITS, 93)], try_join_all(txns)).await?;

        // Each has its own revision, and shows the row that it has replaced rather than the one that it compared.
        for field in ["/header/revision", "/responses/0/response_put/prev_kv/version"] {
            let values = responses.iter().filter_map(|it| it.pointer(field)?.as_str());
            ensure!(BTreeSet::from_iter(values).len() == 90, "{field} repeats");
        }
        Ok(())
    });
}

async fn put_beside_removals(bed: &Testbed) -> anyhow::Result<()> {
    let successes = Cell::new(0);
    let put = async |client| {
        for _ in 0..12 {
            let response = call(bed, client, "kv/txn", put_hot_if_it_exists()).await?;
            let had_key = response.pointer("/responses/0/response_put/prev_kv").is_some();
            ensure!(had_key == (response["succeeded"] == true), "a removed key was put again");
            successes.set(successes.get() + u32::from(had_key));
        }
        Ok(())
    };

    let set = "PUT /v1/keys/hot v";
    let clear_range =
        r#"POST /v1/transactions {"mutations": [{"clear_range": {"from": "h", "to": "i"}}]}"#;
    for removal in ["DELETE /v1/keys/hot", clear_range] {
        beside(&bed.anonymous, 1, &[set, set, set, removal], try_join_all((0..4).map(&put)))
            .await?;
        ensure!(successes.take() > 0, "no compare held");
    }
    Ok(())
}

#[test]
fn no_txn_misses_the_removal_of_a_compared_key() {
    check(Some(("commit_proxy.untracked_removals", "put again")), put_beside_removals);
}

#[test]
fn no_leased_put_misses_the_end_of_its_lease() {
    check(Some(("commit_proxy.untracked_removals", "outlived")), async |bed| {
        for lease in 1..=3 {
            call(bed, 0, "lease/grant", json!({"ID": lease, "TTL": 600})).await?;
            let put = async |client| {
                let mut last = 0;
                let request = json!({"key": HOT, "lease": lease});
                while let Ok(response) = call(bed, client, "kv/put", request.clone()).await {
                    last = revision(&response);
                }
                last
            };
            // A blind removal of the record, because a revocation would also sweep up the late keys.
            let end = async {
                sleep(SECOND / 5).await;
                let clears = Lease::rows_of(&[]).map(Mutation::ClearRange);
                bed.database().write(clears.into(), 5 * SECOND).await
            };
            let (lasts, ended) = futures::join!(join_all((0..6).map(put)), end);
            let (last, ended) = (lasts.into_iter().max().unwrap_or(0), ended?.version.0);
            ensure!((1..ended).contains(&last), "a put at {last} outlived its lease at {ended}");
        }
        Ok(())
    });
}

fn revision(response: &Value) -> u64 {
    response["header"]["revision"].as_str().and_then(|it| it.parse().ok()).expect("a revision")
}

#[test]
fn compares_of_values_and_ranges_do_not_starve() {
    check(Some(("gateway.etcd_never_reserve", "timed out")), async |bed| {
        let compares = [
            json!({"target": "VALUE", "result": "NOT_EQUAL", "value": "none"}),
            json!({"target": "LEASE", "lease": 0, "range_end": "aG91"}),
        ];
        let txns = (0..12).map(|it| call(bed, it, "kv/txn", put_hot_if(compares[it % 2].clone())));
        let responses =
            beside(&bed.anonymous, 12, &["PUT /v1/keys/hot v"], try_join_all(txns)).await?;
        ensure!(responses.iter().all(|it| it["succeeded"] == true), "{responses:?}");
        Ok(())
    });
}

#[test]
fn queued_compares_of_a_value_need_about_one_commit_each() {
    check(None, async |bed| {
        call(bed, 0, "kv/put", json!({"key": HOT})).await?;
        let txn = put_hot_if(json!({"target": "VALUE", "result": "NOT_EQUAL", "value": "none"}));
        let repeat = async |client| {
            for _ in 0..10 {
                call(bed, client, "kv/txn", txn.clone()).await?;
            }
            anyhow::Ok(())
        };

        // Three gateways also probe three storages each: at first, and then every second or two, with up to two reads.
        let bounds = [(READS, 200 + 3 * 3 * 3 * 2), (COMMITS, 200)];
        bounded(bed, bounds, try_join_all((0..12).map(repeat))).await?;
        Ok(())
    });
}

#[test]
fn a_compare_of_a_key_that_the_user_may_only_read_does_not_starve() {
    check(Some(("gateway.etcd_never_reserve", "timed out")), async |bed| {
        let writer = bed.add_user("writer", "hot", &["read", "write"]).await;
        let grants =
            json!([{"permission": "read", "prefix": ""}, {"permission": "write", "prefix": "own"}]);
        let user = format!("POST /v1/users {}", json!({"name": "reader", "grants": grants}));
        let token = bed.service.until(200, &user).await.field("token");
        let reader = bed.anonymous.with("authorization", &format!("Bearer {token}"));
        reader.until_served().await;

        let txn = json!({
            "compare": [{"key": HOT, "target": "VALUE", "result": "NOT_EQUAL", "value": "none"}],
            "success": [{"request_put": {"key": "b3du"}}],
        });
        let put_own = async |client: usize| {
            let reply = reader.etcd().at(client % 3).send(&format!("POST /v3/kv/txn {txn}")).await;
            ensure!(reply.status == 200 && reply.json()["succeeded"] == true, "{reply:?}");
            Ok(())
        };
        beside(&writer, 12, &["PUT /v1/keys/hot v"], try_join_all((0..9).map(put_own))).await?;
        Ok(())
    });
}

#[test]
fn readers_that_keep_reserving_a_key_leave_its_writer_most_of_the_time() {
    check(None, async |bed| {
        let (database, (scope, _guard)) = (bed.database(), Scope::new());
        database.read_version(5 * SECOND).await?;
        let end = Instant::now() + 10 * SECOND;

        // Their reservations overlap in time, so without pacing there would always be one.
        let reserve = async |reader: u32| {
            sleep(reader * SECOND / 8).await;
            while Instant::now() < end {
                let (owner, hot) = (database.begin(5 * SECOND), KeyRange::single(&"hot".into()));
                let _reservation = owner.reserve(&scope, vec![hot], Vec::new(), true).await?;
                sleep(SECOND / 2).await;
            }
            anyhow::Ok(())
        };
        let write = async |key: &str| {
            let mut puts = 0;
            while Instant::now() < end {
                bed.anonymous.send(&format!("PUT /v1/keys/{key} v")).await.json();
                puts += 1;
            }
            puts
        };

        let (reserved, hot, cold) =
            futures::join!(try_join_all((0..4).map(reserve)), write("hot"), write("cold"));
        reserved?;
        ensure!((70..95).contains(&(100 * hot / cold)), "{hot} puts, and {cold} of another key");
        Ok(())
    });
}

#[test]
fn a_txn_in_pieces_has_the_same_response() {
    check(None, async |bed| {
        let whole = mixed_response(bed).await?;
        for fault in ["gateway.txn_in_pieces", "gateway.small_parts"] {
            bed.world.faults().switch_on(fault, When::Always);
        }
        let pieces = mixed_response(bed).await?;
        ensure!(pieces == whole, "{pieces}\n{whole}");
        Ok(())
    });
}

/// Runs a Txn with Ranges of every kind among its writes. Returns the response, with names in place of the revisions.
async fn mixed_response(bed: &Testbed) -> anyhow::Result<String> {
    let put = |key: usize, value: usize| json!({"request_put": {"key": format!("key{key}"), "value": format!("val{value}"), "prev_kv": true}});
    let delete = |from: &str, to: &str| json!({"request_delete_range": {"key": from, "range_end": to, "prev_kv": true}});
    let fill = json!({"success": Vec::from_iter((0..8).map(|key| put(key, key % 3)))});
    let filled = revision(&call(bed, 0, "kv/txn", fill).await?);

    let ranges = [
        json!({}),
        json!({"count_only": true}),
        json!({"revision": filled, "limit": 7}),
        json!({"max_mod_revision": 1}),
        json!({"sort_order": "DESCEND", "limit": 3, "keys_only": true}),
        json!({"sort_target": "VALUE", "sort_order": "DESCEND", "keys_only": true}),
        json!({"sort_target": "VALUE", "limit": 5}),
        json!({"sort_target": "MOD", "sort_order": "DESCEND", "limit": 7}),
    ];
    let ranges = ranges.map(|mut range| {
        (range["key"], range["range_end"]) = ("key0".into(), "key9".into());
        json!({"request_range": range})
    });
    let reads = json!({"request_txn": {"success": ranges}});
    let operations = json!([reads, put(1, 9), put(8, 0),
        {"request_put": {"key": "key6", "ignore_value": true}}, delete("key3", "key5"), reads, delete("key2", "key6")]);
    let response = call(bed, 0, "kv/txn", json!({"success": operations})).await?;
    call(bed, 0, "kv/txn", json!({"success": [delete("key0", "key9")]})).await?;

    let after = revision(&response);
    let names = [(filled, "filled"), (after - 1, "before"), (after, "after")];
    Ok(names
        .iter()
        .fold(response.to_string(), |text, (it, name)| text.replace(&it.to_string(), name)))
}

#[test]
fn an_abandoned_reservation_delays_only_its_keys_and_only_briefly() {
    check(None, async |bed| {
        let (database, (scope, _guard)) = (bed.database(), Scope::new());
        database.read_version(5 * SECOND).await?;
        let (owner, hot) = (database.begin(5 * SECOND), "hot".into());
        let _reservation =
            owner.reserve(&scope, vec![KeyRange::single(&hot)], Vec::new(), false).await?;
        owner.get(&hot).await?;

        let began = Instant::now();
        bed.anonymous.send("PUT /v1/keys/cold v").await.json();
        ensure!(began.elapsed() < SECOND / 2, "another key was delayed");
        bed.anonymous.send("PUT /v1/keys/hot v").await.json();
        ensure!((SECOND / 2..SECOND * 3 / 2).contains(&began.elapsed()), "{:?}", began.elapsed());

        owner.set(&hot, &"late".into())?;
        ensure!(matches!(owner.commit().await, Err(ClientError::Conflict)), "a lost update");
        Ok(())
    });
}

#[test]
fn streams_share_the_commits_of_their_renewals() {
    check(None, async |bed| {
        let grants =
            (1..=100).map(|id| call(bed, 0, "lease/grant", json!({"ID": id, "TTL": 600 + id})));
        try_join_all(grants).await?;

        // The last lease does not exist.
        let renewals = (1..=101).map(|id| call(bed, 0, "lease/keepalive", json!({"ID": id})));
        let responses = bounded(bed, [(READS, 20), (COMMITS, 10)], try_join_all(renewals)).await?;
        for (id, response) in (1..).zip(responses) {
            let ttl = json!((id <= 100).then(|| (600 + id).to_string()));
            ensure!(response["result"]["TTL"] == ttl, "{id}: {response}");
        }

        // The same leases at all gateways make the shared commits conflict.
        let renewals =
            (0..60).map(|it| call(bed, it, "lease/keepalive", json!({"ID": 1 + it / 3})));
        let responses = try_join_all(renewals).await?;
        ensure!(responses.iter().all(|it| it["result"]["TTL"].is_string()), "{responses:?}");
        Ok(())
    });
}

#[test]
fn a_shared_commit_renews_no_lease_of_another_user() {
    check(None, async |bed| {
        let ada = bed.add_user("ada", "a/", &["read", "write"]).await.etcd();
        let bob = bed.add_user("bob", "b/", &["read", "write"]).await.etcd();
        let reader = bed.add_user("eve", "a/", &["read"]).await.etcd();
        ada.send(r#"POST /v3/lease/grant {"ID": 7, "TTL": 600}"#).await.json();

        let renew = r#"POST /v3/lease/keepalive {"ID": 7}"#;
        let (own, foreign, refused) =
            futures::join!(ada.send(renew), bob.send(renew), reader.send(renew));
        ensure!(own.json()["result"]["TTL"] == "600", "{own:?}");
        let result = &foreign.json()["result"];
        ensure!(result["ID"] == "7" && result["TTL"].is_null(), "{foreign:?}");
        ensure!(refused.body.contains("permission denied"), "{refused:?}");
        Ok(())
    });
}

#[test]
fn large_deletions_take_few_requests_and_have_an_event_for_each_key() {
    check(None, async |bed| {
        call(bed, 0, "lease/grant", json!({"ID": 7, "TTL": 600})).await?;
        let all = json!({"key": "AA==", "range_end": "AA=="});
        for (path, request, lease, bounds) in [
            ("kv/deleterange", all, 0, [("POST /v1/range_rows", 3), (COMMITS, 4)]),
            ("lease/revoke", json!({"ID": 7}), 7, [(READS, 40), (COMMITS, 8)]),
        ] {
            let puts = |group| wide(group, "request_put", &json!({"lease": lease}));
            let filled = try_join_all((0..25).map(|it| call(bed, 0, "kv/txn", puts(it)))).await?;
            let start = filled.iter().map(revision).max().unwrap_or(0) + 1;

            let response = bounded(bed, bounds, call(bed, 0, path, request)).await?;
            ensure!(lease != 0 || response["deleted"] == "3200", "{response}");

            let watch = json!({"key": "AA==", "range_end": "AA==", "start_revision": start});
            let watch = format!("POST /v3/watch {}", json!({"create_request": watch}));
            let events = bed.anonymous.etcd().send(&watch).await.body.matches("DELETE").count();
            ensure!(events == 3_200, "{path}: {events} events");
        }
        Ok(())
    });
}
