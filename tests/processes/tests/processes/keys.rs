//! Keys from the command line, as a shell's user and a script have them.

mod json_errors;
mod lock;
mod reports;
mod scripting;
mod terminal;
mod watch_outages;

use std::ffi::{OsStr, OsString};
use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::ffi::OsStrExt as _;
use std::process::{Command, Output, Stdio};

use anyhow::{Context as _, ensure};
use plinth_test_processes::cluster::{Cluster, free_port};
use plinth_test_processes::executable;
use serde_json::{Value, json};

use crate::Outcome;

/// Runs a command with this standard input.
fn run<S: AsRef<OsStr>>(cluster: &Cluster, line: &[S], input: &[u8]) -> anyhow::Result<Output> {
    let mut command = Command::new(executable()?);
    command.args(line).env("PLINTH_URL", cluster.gateway()?.trim_start_matches("http://"));
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn()?;
    // A command that does not read it has ended.
    let _ = child.stdin.take().context("no standard input")?.write_all(input);
    Ok(child.wait_with_output()?)
}

/// What a command prints that succeeds.
fn printed(cluster: &Cluster, line: &[&str]) -> anyhow::Result<String> {
    let output = run(cluster, line, b"")?;
    ensure!(output.status.success(), "{line:?}: {output:?}");
    Ok(String::from_utf8(output.stdout)?)
}

/// A command that ends with this status and says this.
fn fails(cluster: &Cluster, line: &[&str], status: i32, words: &str) -> Outcome {
    let output = run(cluster, line, b"")?;
    let said = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.code() == Some(status) && said.contains(words), "{line:?}: {output:?}");
    ensure!(output.stdout.is_empty(), "{line:?}: {output:?}");
    Ok(())
}

#[test]
fn keys_are_written_read_listed_and_removed() -> Outcome {
    let directory = tempfile::tempdir()?;
    let cluster = Cluster::start_with(directory.path(), &["--no-jaeger"])?;
    let printed = |line: &[&str]| printed(&cluster, line);
    ensure!(printed(&["put", "fruit/apple", "red"])?.is_empty());
    ensure!(printed(&["get", "fruit/apple"])? == "red");
    ensure!(printed(&["put", "fruit/plum", "-5"])?.is_empty());
    ensure!(printed(&["put", "fruit/kiwi", "a\tb\n"])?.is_empty());
    let all = "fruit/apple\tred\nfruit/kiwi\ta\\tb\\n\nfruit/plum\t-5\n";
    ensure!(printed(&["list", "fruit/", "--escaped"])? == all);
    ensure!(printed(&["list", "fruit/", "--keys-only", "--limit", "1"])? == "fruit/apple\n");
    ensure!(printed(&["list", "fruit/", "--reverse", "--limit", "1"])? == "fruit/plum\t-5\n");
    let line = printed(&["list", "fruit/", "--json", "--limit", "1"])?;
    let item: Value = serde_json::from_str(&line)?;
    ensure!(item["key"] == "fruit/apple" && item["value"] == "red" && item["change_count"] == 1);
    let line = printed(&["get", "fruit/apple", "--json"])?;
    ensure!(serde_json::from_str::<Value>(&line)?["value"] == "red");
    fails(&cluster, &["get", "fruit/pear"], 3, "there is no key fruit/pear")?;
    fails(&cluster, &["delete", "fruit/pear"], 3, "there is no key fruit/pear")?;
    ensure!(printed(&["delete", "fruit/apple"])?.is_empty());
    fails(&cluster, &["get", "fruit/apple"], 3, "there is no key")?;
    let preview = printed(&["delete", "--prefix", "fruit/", "--dry-run"])?;
    ensure!(preview.starts_with("2 keys would be removed"), "{preview}");
    ensure!(printed(&["delete", "--prefix", "fruit/"])?.is_empty());
    ensure!(printed(&["list"])?.is_empty());
    scripting::conditions_guard_writes(&cluster)?;
    scripting::ranges_are_listed(&cluster)?;
    scripting::leases_own_keys(&cluster)?;
    cluster.stop()
}

#[test]
fn any_bytes_pass_unchanged() -> Outcome {
    let directory = tempfile::tempdir()?;
    let cluster = Cluster::start_with(directory.path(), &["--no-jaeger"])?;
    let value: Vec<u8> = (0..=255).rev().collect();
    let key = OsStr::from_bytes(b"bin/\xfe\x80/watch").to_owned();
    let line = |words: &[&str], key: &OsStr| -> Vec<OsString> {
        let words = words.iter().map(OsString::from);
        words.chain([key.to_owned()]).collect()
    };
    let mut put = line(&["put"], &key);
    put.push("-".into());
    ensure!(run(&cluster, &put, &value)?.status.success());
    ensure!(run(&cluster, &line(&["get"], &key), b"")?.stdout == value);
    let listed = run(&cluster, &line(&["list", "--keys-only"], OsStr::new("bin/")), b"")?;
    ensure!(listed.stdout == b"bin/\xfe\x80/watch\n", "{listed:?}");
    // No argument can have a zero byte; its escape can.
    let file = directory.path().join("value");
    std::fs::write(&file, &value)?;
    let file = file.to_str().context("a path that is no text")?;
    printed(&cluster, &["put", "--escaped", r"bin/\x00", "--file", file])?;
    let read = run(&cluster, &["get", "-e", r"bin/\x00"], b"")?;
    let text = String::from_utf8(read.stdout)?;
    printed(&cluster, &["put", "-e", r"bin/\x01", text.trim_end_matches('\n')])?;
    let copied = run(&cluster, &["list", "--json", "-e", r"bin/\x01"], b"")?;
    let original = run(&cluster, &["list", "--json", "-e", r"bin/\x00"], b"")?;
    let value = |output: &Output| -> anyhow::Result<Value> {
        Ok(serde_json::from_slice::<Value>(&output.stdout)?["value"].clone())
    };
    ensure!(value(&copied)? == value(&original)? && value(&copied)?["b64"].is_string());
    cluster.stop()
}

#[test]
fn a_long_list_comes_whole() -> Outcome {
    let directory = tempfile::tempdir()?;
    let cluster = Cluster::start_with(directory.path(), &["--no-jaeger"])?;
    let keys: Vec<String> = (0..2_500).map(|number| format!("many/{number:04}")).collect();
    let set = |key: &String| json!({ "set": { "key": key, "value": "" } });
    let transaction = json!({ "mutations": keys.iter().map(set).collect::<Vec<_>>() });
    let done = run(&cluster, &["transaction", "-"], transaction.to_string().as_bytes())?;
    ensure!(done.status.success(), "{done:?}");
    let listed = printed(&cluster, &["list", "many/", "--keys-only"])?;
    ensure!(listed.lines().eq(keys.iter()), "{} keys", listed.lines().count());
    let listed = printed(&cluster, &["list", "many/", "--keys-only", "--reverse", "--limit=1001"])?;
    ensure!(listed.lines().eq(keys.iter().rev().take(1_001)), "{}", listed.lines().count());
    cluster.stop()
}

#[test]
fn counters_and_transactions() -> Outcome {
    let directory = tempfile::tempdir()?;
    let cluster = Cluster::start_with(directory.path(), &["--no-jaeger"])?;
    ensure!(printed(&cluster, &["add", "debt", "-5"])? == "-5\n");
    printed(&cluster, &["put", "text", "10"])?;
    fails(&cluster, &["add", "text", "1"], 4, "text is not a counter")?;
    ensure!(printed(&cluster, &["add", "hits", "5"])? == "5\n");
    ensure!(printed(&cluster, &["add", "hits", "-2"])? == "3\n");
    ensure!(printed(&cluster, &["get", "hits", "--number"])? == "3\n");
    let transaction = json!({
        "checks": [{"key": "hits", "value": 3}],
        "reads": [{"key": "hits"}],
        "mutations": [{"set": {"key": "owner", "value": "ada"}}, {"add": {"key": "hits", "operand": 1}}],
    });
    let transaction = transaction.to_string();
    let done = run(&cluster, &["transaction", "-"], transaction.as_bytes())?;
    ensure!(done.status.success(), "{done:?}");
    ensure!(serde_json::from_slice::<Value>(&done.stdout)?["reads"][0]["key"] == "hits");
    let again = run(&cluster, &["transaction", "-"], transaction.as_bytes())?;
    ensure!(again.status.code() == Some(4) && again.stdout.is_empty(), "{again:?}");
    fails(&cluster, &["transaction", "/nowhere"], 2, "/nowhere")?;
    fails(&cluster, &["get", "owner", "--number"], 1, "3 bytes")?;
    scripting::large_values_are_read(&cluster)?;
    cluster.stop()
}

#[test]
fn a_watch_tells_each_value() -> Outcome {
    let directory = tempfile::tempdir()?;
    let cluster = Cluster::start_with(directory.path(), &["--no-jaeger"])?;
    // It waits for the first one too.
    let mut watch = Command::new(executable()?)
        .args(["watch", "leader", "--count", "2", "--url", cluster.gateway()?])
        .stdout(Stdio::piped())
        .spawn()?;
    printed(&cluster, &["put", "leader", "ada"])?;
    let output = BufReader::new(watch.stdout.take().context("no standard output")?);
    let mut lines = output.lines();
    ensure!(lines.next().context("no value")?? == "ada");
    printed(&cluster, &["put", "leader", "bert"])?;
    ensure!(lines.next().context("no second value")?? == "bert");
    ensure!(lines.next().is_none() && watch.wait()?.success());
    scripting::watches_start_in_the_past(&cluster)?;
    cluster.stop()
}

#[test]
fn the_next_gateway_is_asked_where_one_does_not_answer() -> Outcome {
    let directory = tempfile::tempdir()?;
    let cluster = Cluster::start_with(directory.path(), &["--no-jaeger"])?;
    let nobody = free_port()?;
    let urls = format!("localhost:{nobody},{}", cluster.gateway()?);
    printed(&cluster, &["put", "hello", "world", "--url", &urls])?;
    ensure!(printed(&cluster, &["get", "hello", "--url", &urls])? == "world");
    for command in ["status", "layout", "nodes", "members", "config", "health"] {
        let said = printed(&cluster, &[command, "--url", &urls])?;
        ensure!(!said.is_empty(), "{command} says nothing");
    }
    let nobody = format!("localhost:{nobody}");
    fails(&cluster, &["get", "hello", "--url", &nobody], 5, "is the cluster up?")?;
    fails(&cluster, &["get", "hello", "--url", "nonsense"], 2, "http://host:port")?;
    fails(&cluster, &["--url", &nobody, "get", "hello"], 5, "is the cluster up?")?;
    scripting::the_configuration_is_read(&cluster)?;
    scripting::lost_output_is_no_panic(&cluster)?;
    cluster.stop()
}

#[test]
fn older_versions_are_read_after_a_crash_until_they_expire() -> Outcome {
    let directory = tempfile::tempdir()?;
    let cluster = Cluster::start(directory.path())?;
    printed(&cluster, &["put", "past/a", "1"])?;
    let written: Value =
        serde_json::from_str(&printed(&cluster, &["put", "past/b", "2", "--json"])?)?;
    let at = written["version"].as_str().context("no version")?;
    let page: Value = cluster.get_json("/v1/keys?prefix=past/&limit=1")?;
    let next_page = format!("/v1/keys?cursor={}", page["cursor"].as_str().context("no cursor")?);
    printed(&cluster, &["delete", "--prefix", "past/"])?;
    printed(&cluster, &["put", "past/c", "3"])?;
    cluster.kill_all()?;

    let cluster = Cluster::start(directory.path())?;
    ensure!(printed(&cluster, &["get", "past/a", "--at", at])? == "1");
    ensure!(printed(&cluster, &["list", "past/", "--at", at])? == "past/a\t1\npast/b\t2\n");
    let items = cluster.get_json::<Value>(&next_page)?["items"].take();
    ensure!(items[0]["key"] == "past/b" && items[0]["value"] == "2" && items[1].is_null());
    let watch: Value = cluster.get_json(&format!("/v1/keys?prefix=past/&watch&after={at}"))?;
    ensure!(watch["changes"][0]["key"] == "past/a", "{watch}");
    let code = |path: &str| -> anyhow::Result<Value> {
        Ok(cluster.http().get(format!("{}{path}", cluster.gateway()?)).send()?.json::<Value>()?["code"].take())
    };
    ensure!(code(&format!("/v1/keys/past/a?at={}", u64::MAX))? == "invalid_request");

    plinth_test_processes::added::operate(&cluster, &["config", "set", "history_ms=0"])?;
    plinth_test_processes::eventually("expiry", || {
        ensure!(code(&format!("/v1/keys?prefix=past/&at={at}"))? == "history_gone");
        Ok(())
    })?;
    ensure!(code(&next_page)? == "transaction_too_old");
    // A deleted value also expires while no further commit advances the versions.
    let written: Value =
        serde_json::from_str(&printed(&cluster, &["put", "secret", "x", "--json"])?)?;
    printed(&cluster, &["delete", "secret"])?;
    let path = format!("/v1/keys/secret?at={}", written["version"].as_str().context("no version")?);
    plinth_test_processes::eventually("expiry on a quiet cluster", || {
        ensure!(code(&path)? == "history_gone");
        Ok(())
    })?;
    cluster.stop()
}
