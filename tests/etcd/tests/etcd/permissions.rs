//! Makes every call of etcd's API as each kind of caller, at a real etcd and at Plinth, and compares who is refused.

use std::io::{BufRead as _, BufReader};

use anyhow::{Context as _, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use plinth_test_etcd::{Etcd, Plinth, etcdctl};
use plinth_test_launcher::{client, eventually};
use serde_json::{Value, json};

use crate::Outcome;

const ALLOWED: &str = "allowed";
const DENIED: &str = "permission denied";

/// The users besides `root`, with the arguments that grant their only role its permission. `guest` has no role.
const USERS: [(&str, Option<&str>); 6] = [
    ("guest", None),
    ("single", Some("read a")),
    ("reader", Some("read a --prefix")),
    ("writer", Some("write a --prefix")),
    ("tenant", Some("readwrite a --prefix")),
    ("everything", Some("readwrite ! --from-key")),
];

/// This lease has the key `z`, which only `everything` and `root` may use.
const FOREIGN_LEASE: i64 = 1;
/// The keys of this lease begin with `a`.
const TENANT_LEASE: i64 = 2;
const EMPTY_LEASE: i64 = 3;

/// A path below `/v3/`, and a request.
type Call = (&'static str, Value);

fn key(text: &str) -> String {
    STANDARD.encode(text)
}

/// A server with authentication on.
struct Server {
    url: String,
    /// The callers' names and tokens, from the least rights to the most.
    callers: Vec<(&'static str, String)>,
    /// The leader of the election `a/election`.
    leader: Value,
}

impl Server {
    fn prepare(url: &str) -> anyhow::Result<Server> {
        let etcdctl = etcdctl(url)?;
        let run = |command: String| etcdctl.run(&Vec::from_iter(command.split(' ')));
        for (name, grant) in USERS.into_iter().chain([("root", None)]) {
            run(format!("user add {name}:secret"))?;
            if let Some(grant) = grant {
                run(format!("role add {name}"))?;
                run(format!("role grant-permission {name} {grant}"))?;
                run(format!("user grant-role {name} {name}"))?;
            }
        }
        run("user grant-role root root".to_owned())?;

        let mut server = Server { url: url.to_owned(), callers: Vec::new(), leader: Value::Null };
        for id in [FOREIGN_LEASE, TENANT_LEASE, EMPTY_LEASE] {
            server.send("", &("lease/grant", json!({"ID": id, "TTL": 600})))?;
        }
        let campaign = json!({"name": key("a/election"), "lease": TENANT_LEASE});
        server.leader = server.send("", &("election/campaign", campaign))?["leader"].take();
        server.send("", &("kv/put", json!({"key": key("z"), "lease": FOREIGN_LEASE})))?;
        run("auth enable".to_owned())?;

        server.callers.push(("nobody", String::new()));
        for (name, _) in USERS.into_iter().chain([("root", None)]) {
            let login = ("auth/authenticate", json!({"name": name, "password": "secret"}));
            let response = server.send("", &login)?;
            server.callers.push((name, response["token"].as_str().context("no token")?.to_owned()));
        }
        Ok(server)
    }

    /// Returns the first message of a response.
    fn send(&self, token: &str, (path, body): &Call) -> anyhow::Result<Value> {
        let mut request = client()?.post(format!("{}/v3/{path}", self.url)).json(body);
        if !token.is_empty() {
            request = request.header("Grpc-Metadata-Authorization", token);
        }
        let mut line = String::new();
        BufReader::new(request.send()?).read_line(&mut line)?;
        serde_json::from_str(&line).with_context(|| format!("{path} responded {line:?}"))
    }

    /// Makes a call as each caller. An error is given without the prefix of its text, which varies in etcd.
    fn verdicts(&self, call: &Call) -> anyhow::Result<Vec<(&'static str, String)>> {
        let mut verdicts = Vec::new();
        for (name, token) in &self.callers {
            let response = self.send(token, call)?;
            let places = ["/message", "/error/message", "/result/cancel_reason"];
            let error = places.iter().find_map(|place| response.pointer(place)?.as_str());
            let verdict = error.and_then(|text| text.rsplit(": ").next()).unwrap_or(ALLOWED);
            verdicts.push((*name, verdict.to_owned()));
        }
        Ok(verdicts)
    }

    /// Returns the calls that etcd 3.5.30 judges as the newest release does. The last one switches authentication off.
    fn calls(&self) -> Vec<Call> {
        let election = json!({"name": key("a/election"), "lease": TENANT_LEASE});
        let leader = json!({"leader": self.leader});
        let maintenance = [
            ("lock/lock", json!({"name": key("a/lock"), "lease": TENANT_LEASE})),
            ("lock/lock", json!({"name": key("a/other"), "lease": FOREIGN_LEASE})),
            ("lock/unlock", json!({"key": key("a/lock/2")})),
            ("election/campaign", election.clone()),
            ("election/leader", election),
            ("election/proclaim", leader.clone()),
            ("election/resign", leader),
            ("kv/compaction", json!({"revision": self.leader["rev"]})),
            ("cluster/member/list", json!({})),
            ("maintenance/alarm", json!({})),
            ("maintenance/alarm", json!({"action": "DEACTIVATE", "alarm": "NOSPACE"})),
            ("maintenance/defragment", json!({})),
            ("maintenance/hash", json!({})),
            ("maintenance/hashkv", json!({})),
            ("maintenance/snapshot", json!({})),
            ("maintenance/transfer-leadership", json!({"targetID": 7})),
        ];
        [key_calls(), maintenance.into(), lease_calls(), auth_calls()].concat()
    }
}

fn key_calls() -> Vec<Call> {
    let single = json!({"key": key("a")});
    let range = json!({"key": key("a1"), "range_end": key("a2")});
    let foreign = json!({"key": key("y")});
    let previous = json!({"key": key("a"), "prev_kv": true});
    let leased = |lease: i64| json!({"key": key("a"), "lease": lease});

    let mut calls = vec![
        ("watch", json!({"create_request": single})),
        ("watch", json!({"create_request": range})),
        ("watch", json!({"create_request": previous})),
        ("kv/txn", json!({"compare": [single]})),
        ("kv/txn", json!({"failure": [{"request_txn": {"compare": [foreign]}}]})),
    ];
    for (path, field, requests) in [
        ("kv/range", "request_range", vec![&single, &range, &foreign]),
        ("kv/put", "request_put", vec![&single, &previous, &foreign]),
        ("kv/put", "request_put", vec![&leased(FOREIGN_LEASE), &leased(TENANT_LEASE)]),
        ("kv/deleterange", "request_delete_range", vec![&range, &previous, &foreign]),
    ] {
        // An operation needs the same grants alone, in a Txn, and nested in a branch that is not taken.
        for request in requests {
            let txn = json!({"success": [{field: request}]});
            let nested = json!({"failure": [{"request_txn": txn}]});
            calls.extend([(path, request.clone()), ("kv/txn", txn), ("kv/txn", nested)]);
        }
    }
    calls
}

fn lease_calls() -> Vec<Call> {
    let mut calls = vec![("lease/grant", json!({"TTL": 600}))];
    // Each revocation lets more users list the remaining leases.
    for id in [FOREIGN_LEASE, TENANT_LEASE, EMPTY_LEASE] {
        calls.extend([
            ("kv/put", json!({"key": key(&format!("a{id}")), "lease": TENANT_LEASE})),
            ("lease/leases", json!({})),
            ("lease/keepalive", json!({"ID": id})),
            ("lease/timetolive", json!({"ID": id})),
            ("lease/timetolive", json!({"ID": id, "keys": true})),
            ("lease/revoke", json!({"ID": id})),
        ]);
    }
    calls
}

fn auth_calls() -> Vec<Call> {
    vec![
        ("auth/authenticate", json!({"name": "guest", "password": "wrong"})),
        ("auth/user/add", json!({"name": "new", "password": "first"})),
        ("auth/user/changepw", json!({"name": "new", "password": "second"})),
        ("auth/user/get", json!({"name": "guest"})),
        ("auth/user/list", json!({})),
        ("auth/role/add", json!({"name": "new"})),
        ("auth/role/grant", json!({"name": "new", "perm": {"key": key("a")}})),
        ("auth/role/get", json!({"role": "tenant"})),
        ("auth/role/list", json!({})),
        ("auth/user/grant", json!({"user": "new", "role": "new"})),
        ("auth/user/revoke", json!({"name": "new", "role": "new"})),
        ("auth/role/revoke", json!({"role": "new", "key": key("a")})),
        ("auth/role/delete", json!({"role": "new"})),
        ("auth/user/delete", json!({"name": "new"})),
        ("auth/enable", json!({})),
        ("auth/disable", json!({})),
    ]
}

/// Returns the calls for which etcd 3.5.30 is no model, each with another call that has the rule of etcd 3.7.5.
fn calls_with_a_stand_in() -> [(Call, Call); 5] {
    let endless = json!({"key": key("a"), "range_end": key("\0")});
    let election = json!({"name": key("a/election")});
    [
        // 3.5.30 requires the role root for these two. An empty Txn needs no user.
        (("maintenance/status", json!({})), ("cluster/member/list", json!({}))),
        (("auth/status", json!({})), ("kv/txn", json!({}))),
        // It checks only the first key of a watch without an end.
        (("watch", json!({"create_request": endless})), ("kv/range", endless)),
        // It has no RangeStream.
        (("kv/rangestream", json!({"key": key("a")})), ("kv/range", json!({"key": key("a")}))),
        // etcd refuses an observer by ending its stream without an error.
        (("election/observe", election.clone()), ("election/leader", election)),
    ]
}

#[test]
fn every_call_is_refused_to_the_same_callers_as_in_etcd() -> Outcome {
    let servers = (Etcd::start(&[])?, Plinth::dev()?);
    let etcd = Server::prepare(&servers.0.url)?;
    let plinth = Server::prepare(&servers.1.url())?;

    // Members and releases are not changed through this API, not even by root.
    for path in [
        "cluster/member/add",
        "cluster/member/remove",
        "cluster/member/update",
        "cluster/member/promote",
        "maintenance/downgrade",
    ] {
        for (name, verdict) in plinth.verdicts(&(path, json!({})))? {
            ensure!(verdict.contains("is not supported"), "{path} as {name}: {verdict}");
        }
    }

    let mut differences = Vec::new();
    let pairs = plinth.calls().into_iter().zip(etcd.calls());
    for (call, model) in calls_with_a_stand_in().into_iter().chain(pairs) {
        let expected = etcd.verdicts(&model)?;
        for ((name, actual), (_, expected)) in plinth.verdicts(&call)?.into_iter().zip(expected) {
            if actual != expected {
                differences.push(format!("{call:?} as {name}: {actual}, but in etcd {expected}"));
            }
        }
    }
    ensure!(differences.is_empty(), "{}", differences.join("\n"));
    Ok(())
}

/// Before 3.7.5, etcd authorized such a range as one key, and served it as all keys from there on.
#[test]
fn an_explicitly_empty_range_end_selects_one_key() -> Outcome {
    let plinth = Plinth::dev()?;
    let server = Server::prepare(&plinth.url())?;
    let (_, tenant) =
        server.callers.iter().find(|(name, _)| *name == "tenant").context("tenant")?;
    let send = |call: Call| server.send(tenant, &call);
    send(("kv/put", json!({"key": key("a")})))?;

    // The keys `a/election/2` and `z` follow, and neither has the lease 0.
    let range = json!({"key": key("a"), "range_end": ""});
    assert_eq!(send(("kv/range", range.clone()))?["count"], "1");
    let streamed = send(("kv/rangestream", range.clone()))?;
    assert_eq!(streamed["result"]["range_response"]["count"], "1", "{streamed}");
    let compare = json!({"key": key("a"), "range_end": "", "target": "LEASE", "lease": 0});
    assert_eq!(send(("kv/txn", json!({"compare": [compare]})))?["succeeded"], true);
    assert_eq!(send(("kv/deleterange", range))?["deleted"], "1");
    Ok(())
}

#[test]
fn plinths_users_and_routes_follow_the_same_rules() -> Outcome {
    let plinth = Plinth::dev()?;
    let server = Server::prepare(&plinth.url())?;
    let verdict = |token: &str, call: &Call| anyhow::Ok(server.send(token, call)?.to_string());

    // A lease without an owner has this id in the HTTP API.
    let lease = |id: i64| format!("0000000000006533{id:016x}");
    let http = |token: &str, path: &str| {
        let url = format!("{}/v1/{path}", plinth.cluster.gateway()?);
        anyhow::Ok(client()?.put(url).bearer_auth(token).send()?.status().as_u16())
    };

    // One user has its grant from a role, the other has its own. A third has too many grants to search between them.
    let many = Vec::from_iter((0..40).map(|number| format!("--write=b{number}/")));
    let many = Vec::from_iter(many.iter().map(String::as_str));
    for token in [
        plinth.cli.run(&["users", "token", "tenant"])?,
        plinth.cli.run(&["users", "add", "own", "--write=a"])?,
        plinth.cli.with(&many).run(&["users", "add", "scattered", "--write=a"])?,
    ] {
        eventually("the token is known", || {
            ensure!(http(&token, &format!("leases/{}", lease(TENANT_LEASE)))? == 200);
            Ok(())
        })?;
        assert_eq!(http(&token, &format!("keys/a?lease={}", lease(TENANT_LEASE)))?, 200);
        assert_eq!(http(&token, &format!("keys/a?lease={}", lease(FOREIGN_LEASE)))?, 403);
        assert_eq!(http(&token, &format!("leases/{}", lease(FOREIGN_LEASE)))?, 403);

        for call in [
            ("lease/keepalive", json!({"ID": FOREIGN_LEASE})),
            ("kv/put", json!({"key": key("a"), "lease": FOREIGN_LEASE})),
            ("kv/compaction", json!({"revision": server.leader["rev"]})),
            ("maintenance/defragment", json!({})),
        ] {
            let response = verdict(&token, &call)?;
            ensure!(response.contains(DENIED), "{call:?}: {response}");
        }
    }

    // A refused lease does not keep the stream's other leases from being renewed.
    let (_, tenant) =
        server.callers.iter().find(|(name, _)| *name == "tenant").context("tenant")?;
    let renewals = format!("{}\n{}", json!({"ID": TENANT_LEASE}), json!({"ID": FOREIGN_LEASE}));
    let request = client()?.post(format!("{}/v3/lease/keepalive", server.url));
    let responses = request.header("authorization", tenant).body(renewals).send()?.text()?;
    let (first, second) = responses.split_once('\n').context("one response")?;
    ensure!(first.contains(r#""TTL":"600""#) && second.contains(DENIED), "{responses}");

    // This is the grant that Kubernetes' API server needs instead of the role root.
    plinth.cli.run(&["users", "grant", "tenant", "--write=compact_rev_key"])?;
    eventually("the grant allows Compact", || {
        let response =
            verdict(tenant, &("kv/compaction", json!({"revision": server.leader["rev"]})))?;
        ensure!(response.contains("header"), "{response}");
        Ok(())
    })
}
