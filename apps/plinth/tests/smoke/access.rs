//! A cluster is open only if somebody has asked for that.

use std::path::Path;
use std::process::Stdio;

use anyhow::{Context as _, ensure};
use plinth_test_launcher::cluster::Cluster;
use plinth_test_launcher::{Process, client, eventually, free_port};
use rustix::process::Signal;

use crate::Outcome;
use crate::command_line::{plinth, printed, start};

/// The public key of the issuer `idp`, and its tokens for two subjects. They expire in the year 2286.
const KEY: &str =
    r#"{"kty": "OKP", "crv": "Ed25519", "x": "T9BgT6GuKpEb_0ZL4i_u3MlTqLewxPOhwWUqv1Zy-Yg"}"#;
const OPS: &str = "eyJhbGciOiJFZERTQSJ9.eyJpc3MiOiJpZHAiLCJhdWQiOiJwbGludGgiLCJzdWIiOiJvcHMiLCJleHAiOjk5OTk5OTk5OTl9.ewshNlxgXUTTp4I3mWExlzFPfPPMIYPyG3mCdKowBGs1fw7-kHL5Os83ivPOCU7IJOvKI23yA8Fsp-cCQykUDA";
const READER: &str = "eyJhbGciOiJFZERTQSJ9.eyJpc3MiOiJpZHAiLCJhdWQiOiJwbGludGgiLCJzdWIiOiJyZWFkZXIiLCJleHAiOjk5OTk5OTk5OTl9.ZOHPKS_fXsF9WGnwbK7BSodxLqR2ixZycdvpR5YwgAPzG0Ok1vsvTV27Xfyy5ik8anzO7U3Vv_lBvxP_OZcfAg";

/// Waits until a read of a missing key has this status, and a body with this text.
fn until_read(gateway: &str, token: Option<&str>, status: u16, text: &str) -> Outcome {
    let http = client()?;
    eventually(&format!("{status} and {text:?} for {token:?}"), || {
        let mut request = http.get(format!("{gateway}/v1/keys/missing"));
        if let Some(token) = token {
            request = request.bearer_auth(token);
        }
        let response = request.send()?;
        let (actual, body) = (response.status(), response.text()?);
        ensure!(actual == status && body.contains(text), "{actual}: {body}");
        Ok(())
    })
}

fn is_refused(here: &Path, line: &str, text: &str) -> Outcome {
    let refusal = printed(here, line).err().with_context(|| format!("{line} has succeeded"))?;
    ensure!(refusal.to_string().contains(text), "{refusal}");
    Ok(())
}

#[test]
fn no_change_of_users_widens_access_unasked() -> Outcome {
    let directory = tempfile::tempdir()?;
    let here = directory.path();
    let cluster = start(here, &["--one-process"])?;

    only_the_switch_opens_a_cluster(here, cluster.gateway()?)?;
    a_subject_needs_a_mapping(here, cluster.gateway()?)?;
    a_file_keeps_the_limits_that_it_leaves_out(here)?;
    a_coordinator_ignores_no_dry_run(&cluster)?;
    cluster.stop()
}

fn only_the_switch_opens_a_cluster(here: &Path, gateway: &str) -> Outcome {
    until_read(gateway, None, 404, "")?;
    printed(here, "users add app --read")?;
    printed(here, "users remove app --yes")?;
    until_read(gateway, None, 401, "plinth users disable")?;

    printed(here, "users disable --yes")?;
    until_read(gateway, None, 404, "")?;
    printed(here, "users add reader --read")?;
    until_read(gateway, None, 401, "this cluster has users")
}

fn a_subject_needs_a_mapping(here: &Path, gateway: &str) -> Outcome {
    std::fs::write(here.join("key.json"), KEY)?;
    let add = "users issuer add idp --audience plinth --key key.json";
    printed(here, "users add ops --administer")?;
    printed(here, add)?;
    until_read(gateway, Some(READER), 404, "")?;
    until_read(gateway, Some(OPS), 401, "--map ops=ops")?;

    printed(here, &format!("{add} --map ops=ops"))?;
    until_read(gateway, Some(OPS), 404, "")?;
    until_read(gateway, Some(READER), 401, "mapped to no user")?;
    is_refused(here, add, "repeat them with --map")
}

fn a_file_keeps_the_limits_that_it_leaves_out(here: &Path) -> Outcome {
    printed(here, "users limit reader --rate 77")?;
    std::fs::write(here.join("users.json"), r#"{"reader": {"read": true, "watch": ["jobs/"]}}"#)?;
    printed(here, "users apply users.json")?;

    let listed = eventually("the new grant", || {
        let listed = printed(here, "users --json")?;
        ensure!(listed.contains("jobs/"), "{listed}");
        Ok(listed)
    })?;
    ensure!(listed.contains(r#""requests_per_second":77"#), "{listed}");
    Ok(())
}

fn a_coordinator_ignores_no_dry_run(cluster: &Cluster) -> Outcome {
    let coordinators = cluster.of_kind("coordinator")?;
    let url = &coordinators.first().context("no coordinator")?.url;
    let token = std::fs::read_to_string(cluster.directory().join("admin-token"))?;

    let (http, dry_run) = (cluster.http(), r#"{"dry_run": true}"#);
    let order = r#"{"node": "node-9", "standing": "draining"}"#;
    for request in [
        http.delete(format!("{url}/v1/members/coordinator-1@node-9")).body(dry_run),
        http.delete(format!("{url}/v1/nodes/node-9")).body(dry_run),
        http.post(format!("{url}/v1/nodes/node-9/drain")).body(dry_run),
        http.put(format!("{url}/v1/standing?dry_run=true")).body(order),
    ] {
        let response = request.bearer_auth(token.trim()).send()?;
        let (status, body) = (response.status(), response.text()?);
        ensure!(status == 400 && body.contains("dry_run"), "{status}: {body}");
    }
    Ok(())
}

#[test]
fn a_node_without_a_secret_never_looks_closed() -> Outcome {
    let directory = tempfile::tempdir()?;
    let here = directory.path();
    std::fs::write(here.join("secret"), "the-secret-of-this-test")?;
    std::fs::write(here.join("token"), "the-administrator-of-this-test")?;
    std::fs::write(here.join("key.json"), KEY)?;

    let address = format!("127.0.0.82:{}", free_port()?);
    let gateway = format!("http://{address}");
    let run = |flags: &str| {
        let node =
            "node --node a --join 127.0.0.82 --bind 127.0.0.82 --data-dir node --one-process";
        let line = format!("{node} --gateway-bind {address} --parent-pipe{flags}");
        Process::spawn(plinth(here, &line).stdin(Stdio::piped()))
    };
    let as_administrator = |line: &str| format!("{line} --url {address} --admin-token-file token");

    printed(here, "init --data-dir node")?;
    let mut node = run("")?;
    until_read(&gateway, None, 404, "")?;
    for line in [
        "users add app --read",
        "users enable",
        "users issuer add idp --audience plinth --key key.json",
        "config set require_credentials=1",
    ] {
        is_refused(here, &as_administrator(line), "--secret-file")?;
    }
    node.stop_with(Signal::TERM)?;

    let mut node = run(" --secret-file secret --admin-token-file token")?;
    until_read(&gateway, None, 404, "")?;
    let token = printed(here, &as_administrator("users add app --read"))?;
    node.stop_with(Signal::TERM)?;

    // The user outlasts the secret, and its token is the only one that passes.
    let mut node = run("")?;
    until_read(&gateway, Some(token.trim()), 404, "")?;
    until_read(&gateway, Some("made-up"), 401, "--admin-token-file")?;
    is_refused(here, &as_administrator("users disable --yes"), "the token is not valid")?;
    node.stop_with(Signal::TERM)?;
    Ok(())
}
