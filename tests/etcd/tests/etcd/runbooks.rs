//! The steps of etcd's runbooks: probes, a script that watches over WebSocket, and maintenance with `etcdctl`.

use std::collections::BTreeSet;
use std::process::Command;

use anyhow::ensure;
use plinth_test_etcd::{Plinth, Program, etcdctl};
use plinth_test_launcher::{client, eventually};
use plinth_test_processes::python;
use serde_json::Value;

use crate::Outcome;

/// Watches a key with the library websocket-client, which sends an origin. The values need each form of a frame's length.
const WATCHER: &str = r#"
import base64, http.client, json, sys
import websocket

address, key = sys.argv[1], base64.b64encode(b"socket/key").decode()
socket = websocket.create_connection(f"ws://{address}/v3/watch", timeout=60, http_no_proxy=["*"])
socket.send(json.dumps({"create_request": {"key": key}}))
assert json.loads(socket.recv())["result"]["created"]

writer = http.client.HTTPConnection(address, timeout=60)
for size in 1, 1_000, 200_000:
    value = base64.b64encode(b"v" * size).decode()
    writer.request("POST", "/v3/kv/put", json.dumps({"key": key, "value": value}))
    assert "header" in json.load(writer.getresponse())
    socket.ping("alive")
    assert json.loads(socket.recv())["result"]["events"][0]["kv"]["value"] == value

socket.send(json.dumps({"cancel_request": {}}))
assert json.loads(socket.recv())["result"]["canceled"]
socket.close()
"#;

/// Logs in as `root`, and watches as a web page would, before and after authentication is switched off.
const PAGE: &str = r#"
import http.client, json, sys
import websocket

def post(path, body, headers):
    connection = http.client.HTTPConnection(sys.argv[1], timeout=60)
    connection.request("POST", path, json.dumps(body), headers)
    return json.load(connection.getresponse())

def watch(token):
    options = {"origin": "http://page.example", "header": [f"Authorization: {token}"]}
    socket = websocket.create_connection(f"ws://{sys.argv[1]}/v3/watch", timeout=60, http_no_proxy=["*"], **options)
    socket.send(json.dumps({"create_request": {"key": "YQ=="}}))
    return socket.recv()

token = post("/v3/auth/authenticate", {"name": "root", "password": "secret"}, {})["token"]
created = json.loads(watch(token))["result"]
assert created["created"] and not created.get("canceled"), created
assert "a web page may not use" in watch(token + "A")

assert "header" in post("/v3/auth/disable", {}, {"Authorization": token})
assert "a web page may not use" in watch(token)
"#;

pub(crate) fn watches_work_over_websocket(url: &str) -> Outcome {
    run_script(WATCHER, url)
}

fn run_script(script: &str, url: &str) -> Outcome {
    let output = Command::new(python()?)
        .args(["-B", "-c", script, url.trim_start_matches("http://")])
        .env("no_proxy", "*")
        .output()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}

pub(crate) fn probes_respond_in_text(url: &str) -> Outcome {
    // etcd lists its checks in random order, and has `non_learner` only in later releases.
    let one_check = "exclude=serializable_read&exclude=linearizable_read&exclude=non_learner";
    let http = client()?;
    for (path, expected) in [
        ("/livez", "ok\n"),
        ("/livez?verbose", "[+]serializable_read ok\nok\n"),
        ("/readyz", "ok\n"),
        ("/readyz/linearizable_read?verbose", "[+]linearizable_read ok\nok\n"),
        (format!("/readyz?verbose&{one_check}").as_str(), "[+]data_corruption ok\nok\n"),
    ] {
        let get = || Ok(http.get(format!("{url}{path}")).send()?.error_for_status()?);
        let response = eventually(path, get)?;
        assert_eq!(response.headers()["content-type"], "text/plain; charset=utf-8");
        assert_eq!(response.text()?, expected, "{path}");
    }

    assert_eq!(http.get(format!("{url}/livez/unknown")).send()?.status(), 404);
    Ok(())
}

/// Runs an `endpoint` command, and returns one field of each endpoint's result.
fn endpoints(etcdctl: &Program, command: &str, field: &str) -> anyhow::Result<Vec<u64>> {
    let results: Vec<Value> =
        serde_json::from_str(&etcdctl.run(&["endpoint", command, "-w", "json"])?)?;
    let values: Vec<u64> = results.iter().filter_map(|it| it.pointer(field)?.as_u64()).collect();
    ensure!(values.len() == results.len(), "{field} is missing: {results:?}");
    Ok(values)
}

#[test]
fn etcdctl_moves_the_leader_and_compares_the_members() -> Outcome {
    let plinth = Plinth::start(&["up", "--nodes", "3", "--one-process"])?;
    let etcdctl = etcdctl(&plinth.cluster.ready.etcd.join(","))?;
    let ids = endpoints(&etcdctl, "status", "/Status/header/member_id")?;

    for id in ids {
        // The gateways learn of each other within seconds, and a busy machine may get a node excluded for a while.
        eventually("the leader moves", || etcdctl.run(&["move-leader", &format!("{id:x}")]))?;
        assert_eq!(endpoints(&etcdctl, "status", "/Status/leader")?, [id; 3]);
    }
    etcdctl.fails(&["move-leader", "7"], "bad leader transferee")?;
    eventually("the moves are audited", || {
        let mut logs = String::new();
        for node in ["node-1", "node-2", "node-3"] {
            logs += &std::fs::read_to_string(
                plinth.cluster.directory().join(node).join("foreman-1.log"),
            )?;
        }
        let is_entry = |line: &str| {
            line.contains("administrative act") && line.contains("transfer-leadership")
        };
        ensure!(logs.lines().any(is_entry), "no entry in the audit log");
        Ok(())
    })?;

    let mut seen = BTreeSet::new();
    for value in ["1", "2"] {
        etcdctl.run(&["put", "key", value])?;
        let hashes = endpoints(&etcdctl, "hashkv", "/HashKV/hash")?;
        assert_eq!(hashes, [hashes[0]; 3]);
        assert!(seen.insert(hashes[0]), "a write has not changed the hash");
    }

    assert_eq!(etcdctl.run(&["alarm", "list"])?, "");
    etcdctl.run(&["alarm", "disarm"])?;
    Ok(())
}

#[test]
fn a_web_page_watches_with_a_valid_session() -> Outcome {
    let plinth = Plinth::dev()?;
    let etcdctl = etcdctl(&plinth.url())?;
    for command in ["user add root:secret", "user grant-role root root", "auth enable"] {
        etcdctl.run(&Vec::from_iter(command.split(' ')))?;
    }
    run_script(PAGE, &plinth.url())
}

#[test]
fn closing_a_cluster_names_the_users_from_etcds_api() -> Outcome {
    let (plinth, directory) = (Plinth::dev()?, tempfile::tempdir()?);
    let anonymous = etcdctl(&plinth.url())?;
    for command in ["user add app:old", "user add stranger:secret", "user grant-role stranger root"]
    {
        anonymous.run(&Vec::from_iter(command.split(' ')))?;
    }
    let warnings = |arguments: &[&str]| {
        let output = plinth.cli.command(arguments).output()?;
        let text = String::from_utf8(output.stderr)?;
        ensure!(output.status.success(), "{arguments:?}: {text}");
        anyhow::Ok(text)
    };

    // The file's only user exists already, so adding it cannot close the cluster.
    let file = directory.path().join("users.json").display().to_string();
    std::fs::write(&file, r#"{"app": {"read": ["app/"]}}"#)?;
    let applied = warnings(&["users", "apply", &file])?;
    assert!(applied.contains("do not know: stranger\n"), "{applied}");
    assert!(applied.contains("user passwd`: app\n"), "{applied}");
    eventually("the cluster is closed", || anonymous.fails(&["get", "a"], "user name is empty"))?;

    anonymous.with(&["--user=stranger:secret"]).run(&["auth", "disable"])?;
    let first = warnings(&["users", "add", "first"])?;
    assert!(first.contains("do not know: stranger\n"), "{first}");
    eventually("the cluster is closed", || anonymous.fails(&["get", "a"], "user name is empty"))?;
    assert!(!warnings(&["users", "add", "second"])?.contains("stranger"));
    Ok(())
}
