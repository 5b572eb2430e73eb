//! `plinth export` and `plinth import`.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context as _, ensure};
use plinth_test_processes::{Cluster, eventually, executable};
use serde_json::{Value, json};

use crate::Outcome;

/// Runs commands in a directory for their files.
struct Shell<'a> {
    gateway: &'a str,
    directory: &'a Path,
}

impl Shell<'_> {
    /// Returns standard output if the command succeeds, and otherwise standard error.
    fn run(&self, line: &str) -> anyhow::Result<Result<String, String>> {
        let mut command = Command::new(executable()?);
        command.args(line.split(' ')).env("PLINTH_URL", self.gateway).current_dir(self.directory);
        let output = command.output()?;
        Ok(match output.status.success() {
            true => Ok(String::from_utf8(output.stdout)?),
            false => Err(String::from_utf8(output.stderr)?),
        })
    }

    fn succeeds(&self, line: &str) -> anyhow::Result<String> {
        self.run(line)?.map_err(|error| anyhow::anyhow!("{line}: {error}"))
    }

    fn fails(&self, line: &str, phrases: &[&str]) -> Outcome {
        let error = self.run(line)?.err().with_context(|| format!("{line} succeeded"))?;
        ensure!(phrases.iter().all(|phrase| error.contains(phrase)), "{line}: {error}");
        Ok(())
    }

    fn export(&self, arguments: &str) -> anyhow::Result<Vec<Value>> {
        let lines = self.succeeds(&format!("export {arguments}"))?;
        Ok(lines.lines().map(serde_json::from_str).collect::<Result<_, _>>()?)
    }

    fn save(&self, name: &str, records: impl IntoIterator<Item = Value>) -> Outcome {
        let lines: String = records.into_iter().map(|record| format!("{record}\n")).collect();
        Ok(fs::write(self.directory.join(name), lines)?)
    }
}

#[test]
fn exports_are_consistent_and_imports_reproduce_them() -> Outcome {
    let (data, files) = (tempfile::tempdir()?, tempfile::tempdir()?);
    let cluster = Cluster::start_with(data.path(), &["--no-jaeger"])?;
    let shell = Shell { gateway: cluster.gateway()?, directory: files.path() };
    an_export_of_no_keys_is_imported_but_an_empty_snapshot_is_not(&shell)?;
    bytes_and_leases_survive(&shell)?;
    the_last_record_of_a_key_wins(&shell)?;
    large_values_are_kept(&shell)?;
    an_export_has_one_version(&shell, &cluster)?;
    an_import_continues_after_a_bad_record(&shell)?;
    fs::copy(data.path().join("admin-token"), files.path().join("admin"))?;
    grants_apply(&shell)?;
    cluster.stop()
}

fn an_export_of_no_keys_is_imported_but_an_empty_snapshot_is_not(shell: &Shell<'_>) -> Outcome {
    for file in ["none", "none.jsonl.gz", "none.csv", "none.csv.gz"] {
        shell.succeeds(&format!("export --output {file}"))?;
        shell.succeeds(&format!("import {file}"))?;
    }

    fs::write(shell.directory.join("cut.db"), "")?;
    let mut gzip = Command::new("gzip");
    ensure!(gzip.args(["--keep", "cut.db"]).current_dir(shell.directory).status()?.success());
    for file in ["cut.db", "cut.db.gz"] {
        shell.fails(&format!("import {file}"), &["is empty", "nothing was imported"])?;
        shell.fails(&format!("import {file} --dry-run"), &["is empty"])?;
        shell.succeeds(&format!("import {file} --format jsonl"))?;
    }
    Ok(())
}

fn bytes_and_leases_survive(shell: &Shell<'_>) -> Outcome {
    let records = [
        json!({"key": "", "value": ""}),
        json!({"key": "a\n\"b\",", "value": "{\"b64\": \"AA==\"}\r\n\\x00"}),
        json!({"key": "lock", "value": "ada", "ttl": "600s"}),
        json!({"key": "session/1", "value": "", "ttl": "3600s", "lease": "s"}),
        json!({"key": "session/2", "value": "", "ttl": "3600s", "lease": "s"}),
        json!({"key": {"b64": "/gA="}, "value": {"b64": "/8Mo"}}),
    ];
    shell.save("original", records.clone())?;
    shell.succeeds("import original --dry-run")?;
    ensure!(shell.export("--format jsonl")?.is_empty());
    shell.succeeds("import original")?;
    for file in ["all.jsonl", "all.csv.gz"] {
        shell.succeeds(&format!("export --output {file}"))?;
        shell.succeeds("delete --all --yes")?;
        shell.succeeds(&format!("import {file}"))?;
        let mut exported = shell.export("--format jsonl")?;
        ensure!(exported[3]["lease"].is_string() && exported[3]["lease"] == exported[4]["lease"]);
        (exported[3]["lease"], exported[4]["lease"]) = ("s".into(), "s".into());
        ensure!(exported == records, "{file}: {exported:?}");
    }
    shell.succeeds("import all.jsonl --prefix session/ --into copy/")?;
    ensure!(shell.succeeds("list copy/ --keys-only")? == "copy/1\ncopy/2\n");
    Ok(())
}

fn the_last_record_of_a_key_wins(shell: &Shell<'_>) -> Outcome {
    let record =
        |n: u32| json!({"key": format!("dup/{}", n % 700), "value": (n / 700).to_string()});
    shell.save("duplicates", (0..4_200).map(record))?;
    shell.fails("import duplicates", &["an earlier record", "--overwrite"])?;
    shell.succeeds("import duplicates --overwrite")?;
    let exported = shell.export("dup/")?;
    ensure!(exported.len() == 700 && exported.iter().all(|record| record["value"] == "5"));
    Ok(())
}

/// One request cannot read the present values of the batch's keys.
fn large_values_are_kept(shell: &Shell<'_>) -> Outcome {
    for (file, value) in [("large", "v".repeat(1 << 20)), ("small", String::new())] {
        shell
            .save(file, (0..24).map(|n| json!({"key": format!("large/{n:02}"), "value": value})))?;
    }
    shell.succeeds("import large")?;
    shell
        .fails("import small", &["another value for the key 'large/00'", "nothing was imported"])?;
    shell.succeeds("import large")?;
    shell.succeeds("delete --prefix large/").map(drop)
}

/// A writer keeps the first and last key equal, and the export reads them in different pages.
fn an_export_has_one_version(shell: &Shell<'_>, cluster: &Cluster) -> Outcome {
    shell.save("many", (0..6_000).map(|n| json!({"key": format!("n/{n:04}"), "value": "0"})))?;
    shell.succeeds("import many")?;
    let (http, url) = (cluster.http(), format!("{}/v1/transactions", shell.gateway));
    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            for round in (1_u64..).take_while(|_| !is_done.load(Ordering::Relaxed)) {
                let set = |key| json!({"set": {"key": key, "value": round.to_string()}});
                let body = json!({"mutations": [set("n/0000"), set("n/5999")]});
                http.post(&url).json(&body).send().unwrap();
            }
        });
        let mut seen = BTreeSet::new();
        let mut compare = || {
            while seen.len() < 3 {
                let exported = shell.export("n/")?;
                ensure!(
                    exported.len() == 6_000 && exported[0]["value"] == exported[5_999]["value"]
                );
                seen.insert(exported[0]["value"].to_string());
            }
            Ok(())
        };
        let outcome = compare();
        is_done.store(true, Ordering::Relaxed);
        outcome
    })?;
    let summary: Value = serde_json::from_str(&shell.succeeds("export n/ -o before --json")?)?;
    shell.succeeds("put n/0001 later")?;
    let version = summary["version"].as_str().context("no version")?;
    let before = fs::read_to_string(shell.directory.join("before"))?;
    ensure!(shell.succeeds(&format!("export n/ --at {version}"))? == before);
    Ok(())
}

fn an_import_continues_after_a_bad_record(shell: &Shell<'_>) -> Outcome {
    let row = |n| if n == 1_500 { "bad/x,1,soon\n".to_owned() } else { format!("bad/{n},1,\n") };
    let rows: String = (1..=1_600).map(row).collect();
    fs::write(shell.directory.join("bad.csv"), format!("key,value,ttl\n{rows}"))?;
    shell.fails("import bad.csv --dry-run", &["line 1501", "1599 valid records"])?;
    shell.fails("import bad.csv", &["line 1501", "imported 1499 keys", "--skip 1499"])?;
    ensure!(shell.export("bad/")?.len() == 1_499);
    shell.succeeds("import bad.csv --skip 1500")?;
    ensure!(shell.export("bad/")?.len() == 1_599);

    shell.save("limited", [json!({"count": 2, "kvs": [{"key": "YQ=="}], "more": true})])?;
    shell.fails("import limited --dry-run", &["incomplete", "--limit"])
}

fn grants_apply(shell: &Shell<'_>) -> Outcome {
    let token =
        shell.succeeds("users add ann --read=ann/ --write=ann/ --admin-token-file admin")?;
    fs::write(shell.directory.join("ann"), token)?;
    eventually("the user is known", || {
        shell.succeeds("import original --into ann/ --token-file ann")
    })?;
    let exported = shell.export("ann/ --token-file ann")?;
    ensure!(exported.len() == 6 && exported[2]["ttl"] == "600s", "{exported:?}");
    shell.fails("import many --token-file ann", &["ann", "403", "nothing was imported"])?;

    // A failed export leaves the previous file, and no other.
    let files = || {
        anyhow::Ok((
            fs::read_dir(shell.directory)?.count(),
            fs::read(shell.directory.join("before"))?,
        ))
    };
    let before = files()?;
    shell.fails("export n/ -o before --token-file ann", &["ann", "403"])?;
    ensure!(files()? == before);
    Ok(())
}
