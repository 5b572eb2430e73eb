//! Golden bytes of every message that travels on links.
//!
//! Postcard identifies fields and variants by position, which the schemas in `linked.rs` do not show. Each sample here
//! gives its fields by name and with distinct values, so that any reordering changes the bytes.

use std::fmt::Write as _;

use plinth_api::{Endpoint, LINK_LEVEL, commit_proxy, log, resolver, sequencer, storage};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

/// One line of hexadecimal digits for each sample.
#[derive(Default)]
struct Table(String);

impl Table {
    fn add<Req, Resp>(
        &mut self,
        endpoint: &Endpoint<Req, Resp>,
        requests: &[Value],
        response: Value,
    ) where
        Req: Serialize + DeserializeOwned,
        Resp: Serialize + DeserializeOwned,
    {
        let route = format!("{} {}", endpoint.method, endpoint.path);
        for request in requests {
            self.line::<Req>(&format!("{route} request"), request);
        }
        self.line::<Resp>(&format!("{route} response"), &response);
    }

    fn line<T: Serialize + DeserializeOwned>(&mut self, name: &str, sample: &Value) {
        let message: T = serde_json::from_value(sample.clone()).expect(name);
        let bytes = postcard::to_vec(&message).expect(name);
        let decoded: T = postcard::from_bytes(&bytes).expect(name);
        assert_eq!(json!(decoded), *sample, "{name}: the sample must give every field");
        let hex: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
        writeln!(self.0, "{name}: {hex}").expect("a string");
    }
}

fn range(from: &str, to: &str) -> Value {
    json!({"from": from, "to": to})
}

fn row() -> Value {
    json!({"value": "y", "changed": "2", "created": "1", "count": 3, "lease": format!("{:032x}", 4), "omitted_bytes": 5})
}

fn mutations() -> Vec<Value> {
    let ops = [
        "add",
        "min",
        "max",
        "and",
        "or",
        "xor",
        "append_if_fits",
        "compare_and_clear",
        "add_to_counter",
        "counter_add",
        "counter_min",
        "counter_max",
        "counter_and",
        "counter_or",
        "counter_xor",
    ];
    assert_eq!(ops.len(), plinth_types::AtomicOp::ALL.len());
    let mut all = vec![
        json!({"set": {"key": "k", "value": "v"}}),
        json!({"clear": {"key": "c"}}),
        json!({"clear_range": range("e", "f")}),
        json!({"restore": {"key": "r", "value": "w", "changed": "9"}}),
        json!({"set_leased": {"key": "l", "value": "x", "lease": format!("{:032x}", 7)}}),
        json!({"restore_row": {"key": "s", "row": row()}}),
        json!({"clear_leased": {"key": "m", "lease": format!("{:032x}", 8)}}),
    ];
    all.extend(ops.map(|op| json!({"atomic": {"key": "n", "op": op, "operand": "o"}})));
    all
}

fn add_commit_path(table: &mut Table) {
    // Three flags need two samples to be told apart.
    let commits = [(true, false), (false, true)].map(|(system, begins)| {
        json!({
            "epoch": 1, "read_version": "2", "reads": [range("a", "b")], "writes": [{"from": "d", "to": null}],
            "mutations": mutations(),
            "stamps": [
                {"mutation": 3, "part": "key", "offset": 4},
                {"mutation": 5, "part": "value", "offset": 6},
                {"mutation": 7, "part": "text_key", "offset": 8},
            ],
            "system": system, "begins": begins, "has_attempt": false,
        })
    });
    table.add(&commit_proxy::COMMIT, &commits, json!({"version": "1", "index": 2}));
    table.add(
        &commit_proxy::READ_VERSION,
        &[json!({"epoch": 1, "count": 2, "confirming_log": "0000000000000003"})],
        json!({"version": "1", "granted": 2, "last_change": "3"}),
    );
    table.add(&commit_proxy::EMPTY_BATCH, &[json!({"epoch": 1})], json!({}));
    table.add(
        &sequencer::COMMIT_VERSION,
        &[json!({"epoch": 1, "proxy": "0000000000000002", "request": 3, "reserve": 4})],
        json!({"prev": "1", "version": "2", "reserved": "3"}),
    );
    table.add(
        &sequencer::COMMITTED,
        &[json!({"epoch": 1, "version": "2", "prev": "3", "last_change": "4"})],
        json!({"version": "3"}),
    );
    table.add(
        &sequencer::READ_VERSION,
        &[json!({"epoch": 1})],
        json!({"version": "2", "last_change": "3"}),
    );
    let footprint =
        json!({"read_version": "4", "reads": [range("a", "b")], "writes": [range("c", "d")]});
    table.add(
        &resolver::RESOLVE,
        &[json!({"epoch": 1, "prev": "2", "version": "3", "transactions": [footprint]})],
        json!({"verdicts": ["too_old", "conflict", "commit"]}),
    );
}

fn add_logs(table: &mut Table) {
    let entry = json!({
        "epoch": 1, "prev": "2", "version": "3", "known_committed": "4",
        "messages": [{"tag": 5, "mutations": mutations(), "earlier": [{"version": "6", "mutations": 7}]}],
        "traceparent": "t", "row_fields": true,
    });
    table.add(&log::PUSH, std::slice::from_ref(&entry), json!({"durable": "1"}));
    let generation = json!({"epoch": 8, "recovery_version": "9", "first_version": "10"});
    let query = json!({"tag": 1, "epoch": 2, "after": "3", "known_committed": "4", "wait_ms": 5, "limit_bytes": 6});
    let pulled =
        json!({"entries": [entry], "end": "6", "known_committed": "7", "generation": generation});
    table.add(&log::PULL, std::slice::from_ref(&query), pulled.clone());
    let pop = json!({"epoch": 1, "tag": 2, "store": format!("{:032x}", 3), "version": "4"});
    table.add(&log::POP, std::slice::from_ref(&pop), json!({}));
    table.add(
        &log::SHARED_PULL,
        &[json!({"pulls": [{"query": query, "is_lazy": true}]})],
        json!({"answers": [pulled, null]}),
    );
    table.add(&log::SHARED_POP, &[json!({"pops": [pop]})], json!({"accepted": [true, false]}));
    table.add(&log::COMMIT_NOTICE, &[json!({"epoch": 1, "version": "2"})], json!({}));
    table.add(&log::CONFIRM, &[json!({"epoch": 1})], json!({}));
    let extent = json!({"tag": 8, "popped": "9", "bytes": 10});
    table.add(
        &log::CATCH_UP,
        &[json!({"generation": generation, "tags": [2], "after": "3", "is_survivor": true, "limit_bytes": 4})],
        json!({"entries": [entry], "end": "6", "known_committed": "7", "tags": [extent]}),
    );
}

fn add_storages(table: &mut Table) {
    let read = json!({"range": range("a", "b"), "limit": 3, "reverse": true});
    let page = json!({"items": [{"key": "a", "value": "x"}], "more": true});
    table.add(
        &storage::READ,
        &[json!({"epoch": 4, "version": "2", "newest": true, "keys": ["k"], "ranges": [read]})],
        json!({"version": "3", "values": ["v", null], "ranges": [page]}),
    );
}

fn add_rows(table: &mut Table) {
    let keys = json!({"version": "2", "newest": true, "keys": ["k"], "value_limit": 4});
    table.add(
        &storage::READ_KEY_ROWS,
        &[json!({"epoch": 3, "reads": [keys], "is_patient": false})],
        json!({"reads": [{"version": "3", "rows": [row(), null], "problem": null}]}),
    );
    let read = json!({"range": range("a", "b"), "limit": 3, "reverse": true});
    let requests = [json!({"rows": {"value_limit": 6}}), json!("count")].map(|content| {
        json!({"epoch": 4, "version": "2", "read": read, "limit_bytes": 5, "content": content, "is_past": false})
    });
    let page = json!({"rows": [{"key": "a", "row": row()}], "count": 7, "rest": range("c", "d")});
    table.add(&storage::READ_RANGE_ROWS, &requests, page);
    let change = json!({"version": "6", "key": "a", "row": row(), "previous": null, "is_previous_lost": true, "to": "z"});
    table.add(
        &storage::ROW_CHANGES,
        &[json!({"epoch": 1, "ranges": [range("a", "b")], "after": "2", "read_version": "3", "wait_ms": 4, "is_prompt": true})],
        json!({"changes": [change], "version": "7", "more": true}),
    );
}

fn add_copies(table: &mut Table) {
    let page = json!({
        "epoch": 1, "source": format!("{:032x}", 2), "newcomer": format!("{:032x}", 3), "tag": 4, "range": range("a", "b"),
        "at_least": "5", "limit_bytes": 6, "wait_ms": 7, "with_versions": true, "with_rows": false,
    });
    table.add(&storage::PACKED_PAGE, &[page], json!({"record": "r"}));
    let history = json!({"epoch": 1, "tag": 2, "through": "3", "cursor": "c", "limit_bytes": 4});
    table.add(&storage::HISTORY_PAGE, &[history], json!({"record": "r"}));
}

/// Never edit the snapshot of a released level: raise `LINK_LEVEL`, and replace the file with the new level's.
#[test]
fn messages_have_the_bytes_of_their_link_level() {
    let mut table = Table::default();
    add_commit_path(&mut table);
    add_logs(&mut table);
    add_storages(&mut table);
    add_rows(&mut table);
    add_copies(&mut table);
    let Table(bytes) = table;
    insta::assert_snapshot!(format!("level-{LINK_LEVEL}"), bytes);
}
