//! The history of events is complete, true, private and bounded.

use std::time::Duration;

use plinth_api::events::{ClusterEvent, ClusterEvents};
use plinth_simulation::When;
use plinth_test_simulation::Shape;
use serde_json::json;
use tokio::time::sleep;

use crate::harness::{Client, Reply, Testbed, simulate_on};

/// Long enough for a finding to begin or to end.
const SETTLE: Duration = Duration::from_secs(45);

fn on_nodes(nodes: u32, test: impl AsyncFnOnce(&Testbed, Client) + 'static) {
    let mut shape = Shape { nodes, ..Shape::default() };
    // A move waits for a part of the history.
    shape.parameters.history_ms = 10_000;
    let result = simulate_on(&shape, 1, None, async move |bed| {
        test(bed, bed.add_user("ada", "", &["administer"]).await).await;
        Ok(())
    });
    result.expect("the test's own checks");
}

/// Reads all pages, and returns the events oldest first.
async fn events(client: &Client, query: &str) -> Vec<ClusterEvent> {
    let (mut events, mut before) = (Vec::new(), String::new());
    loop {
        let reply = client.until(200, &format!("GET /v1/events?{query}{before}")).await;
        let page: ClusterEvents = serde_json::from_str(&reply.body).expect("events");
        events.extend(page.events);
        let Some(next) = page.next else { return events.into_iter().rev().collect() };
        before = format!("&before={next}");
    }
}

#[track_caller]
fn only<'a>(events: &'a [ClusterEvent], text: &str) -> &'a ClusterEvent {
    let found: Vec<_> = events.iter().filter(|event| event.message.contains(text)).collect();
    assert_eq!(found.len(), 1, "{text}: {events:#?}");
    found[0]
}

fn is_by_ada(event: &ClusterEvent) -> bool {
    event.author.as_ref().is_some_and(|author| author.starts_with("user ada at "))
}

async fn set_grace(client: &Client, ms: u64) -> Reply {
    let version = client.until(200, "GET /v1/config").await.json()["config_version"].to_string();
    let client = client.with("if-match", &format!("\"{}\"", version.trim_matches('"')));
    client
        .send(&format!("PATCH /v1/config {}", json!({"parameters": {"rejoin_grace_ms": ms}})))
        .await
}

async fn findings(client: &Client, kind: &str) -> Vec<ClusterEvent> {
    let mut events = events(client, "kind=finding").await;
    events.retain(|event| event.finding.as_ref().is_some_and(|finding| finding.kind == kind));
    events
}

#[test]
fn an_administrator_reads_the_stored_configuration_as_text() {
    on_nodes(3, async |bed, ada| {
        set_grace(&ada, 321).await.json();
        let text = ada.until(200, "GET /v1/config/stored").await.body;
        let value = |name: &str| {
            let start = format!("\\xff/system/{name}\t");
            text.lines().find_map(|line| line.strip_prefix(&start)).expect(&text).to_owned()
        };
        assert_eq!(value("parameters/rejoin_grace_ms"), "321");
        assert!(value("layout/sequencer").contains("sequencer-1@node-"), "{text}");
        assert!(!text.contains("~events"), "{text}");

        let bob = bed.add_user("bob", "", &["read"]).await;
        assert_eq!(bob.send("GET /v1/config/stored").await.status, 403);
    });
}

#[test]
fn changes_name_their_author_and_only_administrators_read_them() {
    on_nodes(3, async |bed, ada| {
        set_grace(&ada.at(2).with("plinth-author", "somebody else"), 321).await.json();
        let bob = bed.add_user("bob", "", &["read"]).await;
        ada.until(200, "DELETE /v1/members/coordinator-1@node-3").await;

        let all = events(&ada, "limit=1000").await;
        assert!(only(&all, "cold start").duration_ms.is_some());
        let change = only(&all, "rejoin_grace_ms from 200 to 321");
        assert!(is_by_ada(change), "{change:?}");
        assert!(is_by_ada(only(&all, "coordinator-1@node-3")), "{all:#?}");
        assert_eq!(only(&all, "bob").message, r#"user bob is added; grants: read """#);

        assert_eq!(events(&ada, "limit=1").await, all);
        let period =
            format!("kind=config,shard&since={}&until={}", change.unix_ms, change.unix_ms + 1);
        assert_eq!(events(&ada, &period).await, std::slice::from_ref(change));
        for query in ["kind=moves", "limit=0", "since=yesterday", "before=1700000000000"] {
            assert_eq!(ada.send(&format!("GET /v1/events?{query}")).await.status, 400, "{query}");
        }

        let row = format!("/v1/keys/%ff/system/~events/{}", change.id);
        assert_eq!(ada.send(&format!("GET {row}")).await.status, 200);
        assert_eq!(ada.send(&format!("DELETE {row}")).await.status, 403);
        assert_eq!(bob.send(&format!("GET {row}")).await.status, 403);
        assert_eq!(bob.send("GET /v1/events").await.status, 403);
        assert_eq!(bed.anonymous.send("GET /v1/events").await.status, 401);
    });
}

#[test]
fn the_history_survives_every_coordinator_and_a_clock_that_goes_back() {
    on_nodes(3, async |bed, ada| {
        let before = events(&ada, "kind=recovery,config").await;
        bed.power(0).await;
        for node in ["node-1", "node-2", "node-3"] {
            bed.wipe(node, "coordinator");
            bed.world.set_clock(node, -3_600_000);
        }
        bed.power(3).await;

        let after = events(&ada, "kind=recovery,config").await;
        assert!(after.starts_with(&before), "{after:#?}");
        assert!(only(&after, "the coordinators' group was lost").unix_ms < before[0].unix_ms);
    });
}

#[test]
fn the_next_director_stores_a_change_that_was_only_recorded() {
    on_nodes(3, async |bed, ada| {
        bed.world.faults().switch_on("director.exits_after_recording", When::Always);
        assert_ne!(set_grace(&ada, 321).await.status, 200);
        bed.world.faults().switch_off("director.exits_after_recording");
        sleep(Duration::from_secs(5)).await;

        // During a slow recovery, the coordinators' leader makes the change.
        bed.world.faults().switch_on("director.lingers", When::Always);
        bed.world.faults().switch_on("coordinator.impatient", When::Always);
        ada.send(r#"POST /v1/recoveries {"reason": "a test"}"#).await;
        sleep(Duration::from_millis(500)).await;
        assert_eq!(set_grace(&ada, 322).await.status, 202);
        sleep(Duration::from_secs(10)).await;

        let changes = events(&ada, "kind=config").await;
        let [first, second] = ["to 321", "to 322"].map(|text| only(&changes, text));
        assert!(is_by_ada(first) && is_by_ada(second) && first.id < second.id, "{changes:#?}");
    });
}

#[test]
fn a_finding_is_stored_once_across_gateways_and_recoveries() {
    on_nodes(3, async |bed, ada| {
        bed.power(2).await;
        sleep(SETTLE).await;
        ada.send(r#"POST /v1/recoveries {"reason": "a test"}"#).await;
        sleep(SETTLE).await;
        only(&events(&ada, "kind=recovery").await, "a test");
        assert!(!only(&findings(&ada, "node_down").await, "node-3 is down").ended);

        bed.power(3).await;
        sleep(SETTLE * 2).await;
        let found = findings(&ada, "node_down").await;
        assert_eq!(found.len(), 2, "{found:#?}");
        assert!(
            found[1].ended && matches!(found[1].duration_ms, Some(75_000..105_000)),
            "{found:#?}"
        );

        // A healthy cluster then commits nothing.
        let version = ada.until(200, "GET /v1/read_version").await;
        sleep(SETTLE).await;
        assert_eq!(ada.until(200, "GET /v1/read_version").await, version);
    });
}

#[test]
fn the_findings_of_an_outage_are_stored_after_it() {
    on_nodes(4, async |bed, ada| {
        bed.world.set_clock("node-4", 3_600_000);
        bed.switch(0b1001).await;
        sleep(SETTLE).await;
        bed.power(4).await;
        sleep(SETTLE * 2).await;

        let found = findings(&ada, "no_quorum").await;
        assert_eq!(found.len(), 2, "{found:#?}");
        assert!(found[0].message.starts_with("as seen from node-"), "{found:#?}");
        assert!(
            found[1].ended && matches!(found[1].duration_ms, Some(30_000..60_000)),
            "{found:#?}"
        );
    });
}

#[test]
fn the_latest_events_can_be_read_during_an_outage() {
    on_nodes(3, async |bed, ada| {
        assert_eq!(set_grace(&ada, 7_000).await.status, 200);
        sleep(SETTLE).await;
        let stored = events(&ada, "kind=config").await;
        assert!(is_by_ada(only(&stored, "rejoin_grace_ms")));

        bed.switch(0b001).await;
        sleep(SETTLE).await;
        assert_eq!(ada.send("GET /v1/events").await.status, 503);
        assert_eq!(events(&ada, "kind=config&cached=true&limit=1").await, stored);
        assert_eq!(bed.anonymous.send("GET /v1/events?cached=true").await.status, 401);
    });
}

#[test]
fn a_recovery_tells_the_length_of_a_short_outage() {
    on_nodes(3, async |bed, ada| {
        sleep(Duration::from_secs(1)).await;
        bed.power(1).await;
        let repair = async {
            sleep(Duration::from_secs(10)).await;
            bed.power(3).await;
        };
        tokio::join!(ada.send("GET /v1/read_version"), repair);
        sleep(Duration::from_secs(30)).await;

        let recoveries = events(&ada, "kind=recovery").await;
        let longest = recoveries.iter().filter_map(|event| event.unavailable_ms).max();
        assert!(matches!(longest, Some(9_000..20_000)), "{recoveries:#?}");
    });
}

#[test]
fn splits_merges_and_moves_are_described() {
    on_nodes(4, async |_, ada| {
        let expect = async |text: &str| {
            ada.until_json("GET /v1/events?kind=shard", |it| it.to_string().contains(text)).await;
        };
        ada.until(200, "PUT /v1/shards/pause").await;
        ada.until(200, r#"POST /v1/shards/split {"keys": ["m"]}"#).await;
        expect(r#"shard 1 is split into 2 (from \"\"), 3 (from \"m\")"#).await;
        ada.until(200, r#"POST /v1/shards/move {"shard": 3, "from": "node-1", "to": "node-4"}"#)
            .await;
        expect("shard 3 has moved from node-1 to node-4").await;
        ada.until(200, r#"POST /v1/shards/merge {"keys": ["m"]}"#).await;
        expect("shards 2, 3 are merged").await;

        assert!(is_by_ada(only(&events(&ada, "kind=shard").await, "boundaries to add")));

        // A recovery that follows a failed attempt is not planned, and its cause ends differently.
        let recoveries = events(&ada, "kind=recovery").await;
        assert!(recoveries.iter().any(|event| event.planned), "{recoveries:#?}");
        for event in recoveries {
            assert_eq!(event.planned, event.message.ends_with("boundaries change"), "{event:?}");
        }
    });
}

#[test]
fn many_events_of_one_kind_displace_no_others() {
    on_nodes(3, async |_, ada| {
        for method in ["PUT", "DELETE"].repeat(300) {
            ada.until(200, &format!("{method} /v1/shards/pause")).await;
        }
        sleep(Duration::from_secs(15)).await;

        let kept = events(&ada, "kind=shard&limit=1000").await.len();
        assert!((500..550).contains(&kept), "{kept}");
        let others = events(&ada, "kind=recovery,config").await;
        only(&others, "cold start");
        only(&others, "user ada is added");
    });
}

#[test]
fn a_requested_recovery_keeps_its_author_if_an_attempt_fails() {
    on_nodes(3, async |bed, ada| {
        let last_recovery = async || {
            sleep(Duration::from_secs(10)).await;
            events(&ada, "kind=recovery").await.pop().expect("a recovery")
        };

        bed.world.faults().switch_on("director.exits_before_locking", When::Once);
        ada.until(200, r#"POST /v1/recoveries {"reason": "a test"}"#).await;
        let requested = last_recovery().await;
        assert!(requested.message.contains("a deliberate fault"), "{requested:?}");
        assert!(requested.message.contains("a test") && is_by_ada(&requested), "{requested:?}");

        // The recovery from a later failure has no author.
        bed.world.faults().switch_on("director.exits_after_recording", When::Once);
        set_grace(&ada, 321).await;
        let failure = last_recovery().await;
        assert!(failure.epoch > requested.epoch && failure.author.is_none(), "{failure:?}");
    });
}

#[test]
fn a_recovery_names_its_true_cause_and_its_author() {
    on_nodes(3, async |bed, ada| {
        let last_recovery = async || {
            sleep(Duration::from_secs(5)).await;
            events(&ada, "kind=recovery").await.pop().expect("a recovery")
        };

        ada.at(1).until(200, r#"POST /v1/recoveries {"reason": "a test"}"#).await;
        let requested = last_recovery().await;
        assert!(requested.message == "a test" && is_by_ada(&requested), "{requested:?}");

        bed.shut_down().await;
        bed.power(3).await;
        let restart = last_recovery().await;
        assert_eq!(
            (&*restart.message, restart.author.as_deref()),
            ("the cluster was restarted", None)
        );

        // One node that returns at once is no restart of the cluster, even if it had the leader and the director.
        let layout = ada.until(200, "GET /v1/layout").await.json();
        let director =
            layout["recorded"]["config"]["layout"]["director"].as_str().expect("a director");
        let node = (0..3).find(|node| director.ends_with(&format!("node-{}", node + 1)));
        bed.power_off(node.expect("a node")).await;
        bed.power(3).await;
        let failure = last_recovery().await;
        assert!(
            failure.epoch > restart.epoch && !failure.message.contains(&restart.message),
            "{failure:?}"
        );
    });
}
