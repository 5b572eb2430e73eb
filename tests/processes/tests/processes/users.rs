//! Users: what they may do, from when on, and after what befalls a cluster.

use std::io::{BufRead as _, BufReader, Read as _};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use plinth_runtime::Runtime;
use plinth_test_processes::{Cluster, PATIENCE, eventually, executable};
use reqwest::Method;
use ring::signature::{Ed25519KeyPair, KeyPair as _};
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::Outcome;
use crate::bootstrap::wipe_coordinators;

/// Asks a gateway with this token, and gives the status and the answer.
fn ask(
    cluster: &Cluster,
    gateway: usize,
    token: Option<&str>,
    method: Method,
    path: &str,
    body: Option<&Value>,
) -> anyhow::Result<(u16, String)> {
    let url = format!("{}{path}", cluster.ready.gateways[gateway]);
    let mut request = cluster.http().request(method, url);
    if let Some(token) = token {
        request = request.bearer_auth(token);
    }
    if let Some(body) = body {
        request = request.json(body);
    }
    let answer = request.send()?;
    Ok((answer.status().as_u16(), answer.text()?))
}

fn administrator(cluster: &Cluster) -> anyhow::Result<String> {
    Ok(std::fs::read_to_string(cluster.directory().join("admin-token"))?.trim().to_owned())
}

/// Runs `plinth users` and gives what it prints.
fn users(cluster: &Cluster, arguments: &[&str]) -> anyhow::Result<String> {
    let mut command = std::process::Command::new(executable()?);
    command.arg("users").args(arguments).args(["--url", cluster.gateway()?]);
    command.arg("--admin-token-file").arg(cluster.directory().join("admin-token"));
    let output = command.output()?;
    ensure!(output.status.success(), "{output:?}");
    Ok(String::from_utf8(output.stdout)?.trim().to_owned())
}

/// Waits until every gateway answers so, and says how long the last one took.
fn everywhere(
    cluster: &Cluster,
    token: Option<&str>,
    path: &str,
    expected: u16,
) -> anyhow::Result<Duration> {
    let began = Instant::now();
    for gateway in 0..cluster.ready.gateways.len() {
        eventually(&format!("{expected} from gateway {gateway} for {path}"), || {
            let (status, text) = ask(cluster, gateway, token, Method::GET, path, None)?;
            ensure!(status == expected, "{status}: {text}");
            Ok(())
        })?;
    }
    Ok(began.elapsed())
}

/// Whether any file below a directory has these bytes.
fn is_in(directory: &Path, bytes: &[u8]) -> anyhow::Result<bool> {
    for entry in std::fs::read_dir(directory)? {
        let entry = entry?;
        let kind = entry.file_type()?;
        let found = if kind.is_dir() {
            is_in(&entry.path(), bytes)?
        } else {
            // What is deleted meanwhile is not stolen.
            kind.is_file()
                && std::fs::read(entry.path())
                    .is_ok_and(|text| text.windows(bytes.len()).any(|part| part == bytes))
        };
        if found {
            return Ok(true);
        }
    }
    Ok(false)
}

#[test]
fn an_escaped_prefix_grants_its_bytes() -> Outcome {
    let directory = tempfile::tempdir()?;
    let cluster = Cluster::start(directory.path())?;
    let token = users(&cluster, &["add", "worker", "-e", r"--read=\x02job\x00", "--read=a"])?;
    everywhere(&cluster, Some(&token), "/v1/keys/%02job%001", 404)?;
    everywhere(&cluster, Some(&token), "/v1/keys/%02jobs", 403)?;
    users(&cluster, &["grant", "worker", r"--read=\x03"])?;
    everywhere(&cluster, Some(&token), "/v1/keys/%5Cx03", 404)?;
    everywhere(&cluster, Some(&token), "/v1/keys/%03", 403)?;
    cluster.stop()
}

#[test]
fn a_user_may_do_what_it_was_granted_and_nobody_else_anything() -> Outcome {
    let directory = tempfile::tempdir()?;
    let cluster = Cluster::start(directory.path())?;
    let gateway = cluster.gateway()?.to_owned();
    cluster.put(&gateway, "jobs/1", "open")?;
    cluster.put(&gateway, "other", "secret")?;

    let token = users(&cluster, &["add", "worker", "--read=jobs/", "--write=jobs/"])?;
    let took = everywhere(&cluster, None, "/v1/keys/jobs/1", 401)?;
    ensure!(took < Duration::from_secs(1) + PATIENCE / 20, "{took:?}");
    everywhere(&cluster, Some(&token), "/v1/keys/jobs/1", 200)?;

    let get = |path: &str| ask(&cluster, 0, Some(&token), Method::GET, path, None);
    let post =
        |path: &str, body: Value| ask(&cluster, 1, Some(&token), Method::POST, path, Some(&body));
    let put = |key: &str| {
        ask(&cluster, 2, Some(&token), Method::PUT, &format!("/v1/keys/{key}"), Some(&json!(1)))
    };
    let set = |key: &str| json!({"mutations": [{"set": {"key": key, "value": "v"}}]});
    for (what, (status, text), expected) in [
        ("a key", get("/v1/keys/jobs/1")?, 200),
        ("its prefix", get("/v1/keys?prefix=jobs/")?, 200),
        ("another key", get("/v1/keys/other")?, 403),
        ("all keys", get("/v1/keys")?, 403),
        ("a watch", get("/v1/keys?prefix=jobs/&watch&wait=1s")?, 403),
        ("the system's keys", get("/v1/keys?prefix=%ff")?, 403),
        ("a write", put("jobs/2")?, 200),
        ("a write elsewhere", put("other")?, 403),
        ("a transaction", post("/v1/transactions", set("jobs/3"))?, 200),
        ("one that writes elsewhere", post("/v1/transactions", set("x"))?, 403),
        (
            "one that looks elsewhere",
            post("/v1/transactions", json!({"checks": [{"key": "other", "absent": true}]}))?,
            403,
        ),
        ("an order", post("/v1/recoveries", json!({"reason": "none"}))?, 403),
        ("the users", get("/v1/users")?, 403),
    ] {
        ensure!(status == expected, "{what}: {status}: {text}");
    }

    users(&cluster, &["grant", "worker", "--watch=jobs/"])?;
    everywhere(&cluster, Some(&token), "/v1/keys?prefix=jobs/&watch&wait=10ms", 200)?;
    users(&cluster, &["revoke", "worker", "--read=jobs/"])?;
    everywhere(&cluster, Some(&token), "/v1/keys/jobs/1", 403)?;
    users(&cluster, &["add", "anonymous", "--read=jobs/"])?;
    everywhere(&cluster, None, "/v1/keys/jobs/1", 200)?;
    everywhere(&cluster, None, "/v1/keys/other", 403)?;

    let second = users(&cluster, &["token", "worker", "--keep-last"])?;
    let writes = "/v1/keys?prefix=jobs/&watch&wait=10ms";
    everywhere(&cluster, Some(&second), writes, 200)?;
    everywhere(&cluster, Some(&token), writes, 200)?;
    let third = users(&cluster, &["token", "worker"])?;
    everywhere(&cluster, Some(&token), writes, 401)?;
    everywhere(&cluster, Some(&third), writes, 200)?;

    let listed = users(&cluster, &[])?;
    ensure!(listed.contains("worker") && !listed.contains(&third), "{listed}");
    ensure!(!is_in(directory.path(), third.as_bytes())?, "a token is on disk");
    users(&cluster, &["remove", "worker"])?;
    everywhere(&cluster, Some(&third), writes, 401)?;
    cluster.stop()
}

#[test]
fn a_watch_ends_with_the_token_it_was_begun_with() -> Outcome {
    let directory = tempfile::tempdir()?;
    let cluster = Cluster::start(directory.path())?;
    cluster.put(cluster.gateway()?, "a", "before")?;
    let administrator = administrator(&cluster)?;
    for (user, grant) in [("reader", "--watch"), ("operator", "--administer")] {
        let token = users(&cluster, &["add", user, grant])?;
        everywhere(&cluster, Some(&token), "/v1/keys/a/watch?wait=10ms", 200)?;
        let url = format!("{}/v1/keys/a/watch", cluster.gateway()?);
        let stream = cluster.http().get(url).header("accept", "text/event-stream");
        let mut stream = BufReader::new(stream.bearer_auth(&token).send()?);
        let mut first = String::new();
        while !first.contains("data:") {
            ensure!(stream.read_line(&mut first)? > 0, "it has ended: {first}");
        }
        users(&cluster, &["token", user])?;
        everywhere(&cluster, Some(&token), "/v1/keys/a", 401)?;
        let write = cluster.http().put(format!("{}/v1/keys/a", cluster.gateway()?));
        write
            .bearer_auth(&administrator)
            .body(format!("after {user}"))
            .send()?
            .error_for_status()?;
        let mut rest = String::new();
        stream.read_to_string(&mut rest)?;
        ensure!(!rest.contains("after"), "{user}: {rest}");
    }
    cluster.stop()
}

#[test]
fn users_outlive_recoveries_and_the_loss_of_every_coordinator() -> Outcome {
    let directory = tempfile::tempdir()?;
    let cluster = Cluster::start(directory.path())?;
    cluster.put(cluster.gateway()?, "a", "1")?;
    let token = users(&cluster, &["add", "reader", "--read"])?;
    let check = |cluster: &Cluster| -> Outcome {
        everywhere(cluster, None, "/v1/keys/a", 401)?;
        everywhere(cluster, Some(&token), "/v1/keys/a", 200)?;
        Ok(())
    };
    check(&cluster)?;
    let epoch = cluster.epoch()?;
    cluster.begin_recovery("a test of users")?;
    cluster.ready_above(epoch)?;
    check(&cluster)?;
    cluster.kill_all()?;
    let cluster = Cluster::start(directory.path())?;
    check(&cluster)?;
    // What the coordinators had is in storage too.
    cluster.kill_all()?;
    wipe_coordinators(directory.path(), &["node-1", "node-2", "node-3"])?;
    let cluster = Cluster::start(directory.path())?;
    ensure!(cluster.source()? == "storage", "{:?}", cluster.source()?);
    check(&cluster)?;
    cluster.stop()
}

/// A token that an issuer has signed with this key.
fn signed(key: &Ed25519KeyPair, claims: &Value) -> String {
    let encoded = |value: &Value| URL_SAFE_NO_PAD.encode(value.to_string());
    let message = format!("{}.{}", encoded(&json!({"alg": "EdDSA"})), encoded(claims));
    format!("{message}.{}", URL_SAFE_NO_PAD.encode(key.sign(message.as_bytes())))
}

#[test]
fn a_token_of_an_issuer_counts_for_as_long_as_the_issuer_and_its_user_do() -> Outcome {
    let directory = tempfile::tempdir()?;
    let cluster = Cluster::start(directory.path())?;
    cluster.put(cluster.gateway()?, "a", "1")?;
    let key = Ed25519KeyPair::from_seed_unchecked(&[7; 32]).ok().context("a key")?;
    let x = URL_SAFE_NO_PAD.encode(key.public_key());
    let keys = json!({"keys": [{"kty": "OKP", "crv": "Ed25519", "x": x}]}).to_string();
    let file = directory.path().join("issuer.json");
    std::fs::write(&file, keys)?;
    let file = file.to_str().context("a path")?;
    let issuer = "https://login.example/of us";
    let expires = Runtime::real().unix_ms() / 1_000 + 600;
    let claims =
        json!({"iss": issuer, "aud": ["plinth"], "sub": "4711", "name": "billing", "exp": expires});
    let token = signed(&key, &claims);
    users(&cluster, &["add", "billing", "--read"])?;
    everywhere(&cluster, Some(&token), "/v1/keys/a", 401)?;
    let add = ["issuer", "add", issuer, "--key", file, "--audience", "plinth", "--claim", "name"];
    users(&cluster, &add)?;
    everywhere(&cluster, Some(&token), "/v1/keys/a", 200)?;
    ensure!(users(&cluster, &["issuer"])?.contains(issuer));
    let (status, text) =
        ask(&cluster, 0, Some(&token), Method::PUT, "/v1/keys/a", Some(&json!(1)))?;
    ensure!(status == 403, "{status}: {text}");
    let other = Ed25519KeyPair::from_seed_unchecked(&[8; 32]).ok().context("a key")?;
    everywhere(&cluster, Some(&signed(&other, &claims)), "/v1/keys/a", 401)?;

    cluster.kill_all()?;
    let cluster = Cluster::start(directory.path())?;
    everywhere(&cluster, Some(&token), "/v1/keys/a", 200)?;
    users(&cluster, &["issuer", "remove", issuer])?;
    everywhere(&cluster, Some(&token), "/v1/keys/a", 401)?;
    cluster.stop()
}

#[test]
fn the_delete_command_needs_only_a_write_grant() -> Outcome {
    let directory = tempfile::tempdir()?;
    let cluster = Cluster::start(directory.path())?;
    cluster.put(cluster.gateway()?, "a", "1")?;
    let token = users(&cluster, &["add", "writer", "--write"])?;
    everywhere(&cluster, Some(&token), "/v1/keys/a", 403)?;
    let file = directory.path().join("writer-token");
    std::fs::write(&file, token)?;
    let mut delete = std::process::Command::new(executable()?);
    let output = delete
        .args(["delete", "a", "--url", cluster.gateway()?, "--token-file"])
        .arg(file)
        .output()?;
    ensure!(output.status.success(), "{output:?}");
    everywhere(&cluster, Some(&administrator(&cluster)?), "/v1/keys/a", 404)?;
    cluster.stop()
}

#[test]
fn a_user_stores_no_more_than_it_may_until_it_removes_something() -> Outcome {
    let directory = tempfile::tempdir()?;
    let cluster = Cluster::start(directory.path())?;
    cluster.put(cluster.gateway()?, "others", &"x".repeat(90_000))?;
    let grants = ["--read=jobs/", "--write=jobs/"];
    let token = users(&cluster, &[&["add", "worker", "--storage", "100kB"], &grants[..]].concat())?;
    let ask = |method: Method, path: &str, bytes: usize| {
        ask(&cluster, 0, Some(&token), method, path, Some(&json!("x".repeat(bytes))))
    };
    everywhere(&cluster, Some(&token), "/v1/keys?prefix=jobs/", 200)?;
    for path in ["/v1/keys/jobs/1", "/v1/keys/jobs/2"] {
        let (status, text) = ask(Method::PUT, path, 60_000)?;
        ensure!(status == 200, "{status}: {text}");
    }
    let (status, text) = ask(Method::PUT, "/v1/keys/jobs/3", 60_000)?;
    ensure!(status == 413 && text.contains("reached its storage quota"), "{status}: {text}");
    let (status, text) = ask(Method::DELETE, "/v1/keys/jobs/1", 0)?;
    ensure!(status == 200, "{status}: {text}");
    eventually("room", || {
        let (status, text) = ask(Method::PUT, "/v1/keys/jobs/3", 60_000)?;
        ensure!(status == 200, "{status}: {text}");
        Ok(())
    })?;
    cluster.stop()
}

#[test]
fn a_user_that_sends_too_much_is_slowed_down_and_others_are_not_held_up() -> Outcome {
    let directory = tempfile::tempdir()?;
    let cluster = Cluster::start(directory.path())?;
    cluster.put(cluster.gateway()?, "a", "1")?;
    let flood = users(&cluster, &["add", "flood", "--read", "--rate", "20"])?;
    let other = users(&cluster, &["add", "other", "--read"])?;
    everywhere(&cluster, Some(&other), "/v1/keys/a", 200)?;
    let count = |token: &str| -> anyhow::Result<(usize, usize)> {
        let (mut taken, mut refused) = (0, 0);
        let end = Instant::now() + Duration::from_secs(3);
        while Instant::now() < end {
            match ask(&cluster, 0, Some(token), Method::GET, "/v1/keys/a", None)?.0 {
                200 => taken += 1,
                429 => refused += 1,
                status => anyhow::bail!("{status}"),
            }
        }
        Ok((taken, refused))
    };
    let (taken, refused) = count(&flood)?;
    // A second's worth at once, then so many a second. A client that waits for its responses is never refused.
    ensure!(taken <= 20 * 5 && refused == 0, "{taken} taken, {refused} refused");
    let (_, refused) = count(&other)?;
    ensure!(refused == 0, "{refused} refused");
    let administrator = administrator(&cluster)?;
    let users = ask(&cluster, 0, Some(&administrator), Method::GET, "/v1/users", None)?.1;
    let users: Value = serde_json::from_str(&users)?;
    let flood =
        users["users"].as_array().context("users")?.iter().find(|user| user["name"] == "flood");
    ensure!(flood.is_some_and(|user| user["requests_per_second"] == 20), "{users}");
    cluster.stop()
}

#[test]
fn applying_a_file_sets_grants_and_tokens_and_can_be_repeated() -> Outcome {
    let (directory, files) = (tempfile::tempdir()?, tempfile::tempdir()?);
    let cluster = Cluster::start(directory.path())?;
    let token = format!("plinth-{}", "0123456789abcdef".repeat(2));
    std::fs::write(files.path().join("token"), format!("{token}\n"))?;
    std::fs::write(files.path().join("weak"), "plinth-password")?;

    let file = files.path().join("users.json");
    let apply = |declarations: Value, flags: &[&str]| {
        std::fs::write(&file, declarations.to_string())?;
        users(&cluster, &[&["apply", file.to_str().unwrap()][..], flags].concat())
    };
    let reader = |prefix: &str| json!({"read": [prefix], "token_file": "token"});

    let manual = users(&cluster, &["add", "manual", "--read"])?;
    for _ in 0..2 {
        ensure!(apply(json!({"app": reader("a")}), &[])? == "applied app");
        everywhere(&cluster, Some(&token), "/v1/keys/a", 404)?;
    }
    apply(json!({"app": reader("b")}), &[])?;
    everywhere(&cluster, Some(&token), "/v1/keys/a", 403)?;

    for (declarations, flags, expected) in [
        (json!({}), &["--prune"][..], "would remove all"),
        (json!({"app": {"raed": [""]}}), &["--prune"], "unknown field"),
        (json!({"app": {"token_file": "weak"}}), &["--prune"], "random letters"),
        (json!({"app": reader("")}), &["--prune"], "empty prefix"),
        (json!({"anonymous": reader("a")}), &["--prune"], "without a token"),
        (json!({"x": reader("a"), "y": reader("a")}), &["--prune"], "the same token"),
        (json!({"manual": reader("a")}), &[], "already belongs to app"),
    ] {
        let error = apply(declarations, flags).unwrap_err().to_string();
        ensure!(error.contains(expected), "{error}");
    }
    everywhere(&cluster, Some(&manual), "/v1/keys/a", 404)?;

    apply(json!({"renamed": reader("c")}), &["--prune"])?;
    everywhere(&cluster, Some(&token), "/v1/keys/c", 404)?;
    everywhere(&cluster, Some(&manual), "/v1/keys/a", 401)?;
    cluster.stop()
}
