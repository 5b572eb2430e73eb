//! `plinth compare`, after an import and while the cluster follows etcd.

use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::ensure;
use etcd_client::{Txn, TxnOp};
use plinth_test_etcd::{Etcd, Plinth, Program, etcdctl};
use plinth_test_processes::eventually;
use serde_json::{Value, json};

use crate::Outcome;
use crate::cases::{Session, block_on};

/// More keys than a page has.
const MANY: usize = 12_000;
const DIFFERENT: i32 = 4;
const INCOMPLETE: i32 = 5;

/// Returns the exit status and the report.
fn compare(cli: &Program, flags: &[&str]) -> anyhow::Result<(i32, Value)> {
    let output = cli.command(&[&["compare", "--json"], flags].concat()).output()?;
    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(!output.stdout.is_empty(), "there is no report: {errors}");
    Ok((output.status.code().unwrap_or(-1), serde_json::from_slice(&output.stdout)?))
}

/// Returns each difference as its kind, name and field.
fn differences(cli: &Program, flags: &[&str]) -> anyhow::Result<Vec<String>> {
    let (status, report) = compare(cli, flags)?;
    let mut found = Vec::new();
    for difference in report["differences"].as_array().unwrap() {
        let words = ["kind", "name", "field"].map(|name| difference[name].as_str().unwrap());
        found.push(words.join(" "));
    }
    assert_eq!(status, if found.is_empty() { 0 } else { DIFFERENT }, "{report}");
    Ok(found)
}

fn run(etcdctl: &Program, commands: &[&str]) -> Outcome {
    commands.iter().try_for_each(|line| etcdctl.run(&Vec::from_iter(line.split(' '))).map(drop))
}

/// Returns a lease without keys.
async fn fill(url: &str) -> anyhow::Result<i64> {
    let mut etcd = Session::connect(url, "").await?;
    for first in (0..MANY).step_by(100) {
        let puts: Vec<_> =
            (first..first + 100).map(|n| TxnOp::put(format!("many/{n:05}"), "v", None)).collect();
        etcd.client.txn(Txn::new().and_then(puts)).await?;
    }
    etcd.client.put(b"\0binary\xfe", b"\xff\0", None).await?;
    etcd.put_leased("leased", "v", etcd.grant(3_600).await?).await?;
    etcd.grant(3_600).await
}

#[test]
fn spoiling_one_key_lease_or_grant_fails_the_comparison() -> Outcome {
    let (plinth, etcd, directory) = (Plinth::dev()?, Etcd::start(&[])?, tempfile::tempdir()?);
    let lease = format!("{:016x}", block_on(fill(&etcd.url))?);
    run(
        &etcdctl(&etcd.url)?,
        &[
            "user add root:secret",
            "user grant-role root root",
            "role add reader",
            "role grant-permission reader read many/ --prefix",
            "user add ann:secret",
            "user grant-role ann reader",
            "auth enable",
        ],
    )?;
    let password = directory.path().join("password").display().to_string();
    std::fs::write(&password, "secret")?;

    // Nothing listens at the first endpoint.
    let endpoints = format!("http://127.0.0.1:{},{}", plinth_test_launcher::free_port()?, etcd.url);
    let source = plinth.cli.with(&["--from-etcd", &endpoints, "--etcd-password-file", &password]);
    let cli = source.with(&["--etcd-user", "root"]);
    cli.run(&["import"])?;

    let (status, report) = compare(&cli, &[])?;
    let counts = ["equal", "keys", "leases", "users"].map(|name| report[name].clone());
    assert_eq!((status, counts), (0, [json!(true), json!(MANY + 2), json!(2), json!(2)]));
    let (status, report) = compare(&source, &["--etcd-user", "ann", "--prefix", "many/"])?;
    assert_eq!((status, &report["keys"]), (INCOMPLETE, &json!(MANY)), "{report}");

    let source = etcdctl(&etcd.url)?.with(&["--user=root:secret"]);
    let target = etcdctl(&plinth.url())?.with(&["--user=root:secret"]);
    eventually("etcd's root is known", || target.run(&["get", "leased"]))?;

    run(&target, &["role grant-permission reader write leased"])?;
    eventually("the grant differs", || {
        let found = differences(&cli, &["--prefix", "leased"])?;
        ensure!(found == ["role reader may write 'leased'"], "{found:?}");
        Ok(())
    })?;

    target.run(&["lease", "revoke", &lease])?;
    assert_eq!(differences(&cli, &["--no-users"])?, [format!("lease {lease} exists")]);
    source.run(&["lease", "revoke", &lease])?;

    run(&target, &["put many/06000 w"])?;
    assert_eq!(differences(&cli, &["--no-users"])?, ["key many/06000 value"]);
    run(&target, &["put many/06000 v", "del many/00000", "put zz v"])?;
    assert_eq!(
        differences(&cli, &["--no-users"])?,
        ["key many/00000 exists", "key many/06000 mod_revision", "key zz exists"]
    );

    // The output is bounded, and the count is not.
    run(&target, &["del --prefix many/"])?;
    let (_, report) = compare(&cli, &["--no-users", "--limit", "3"])?;
    assert_eq!(report["differences"].as_array().map(Vec::len), Some(3));
    assert_eq!(report["difference_count"], MANY + 1);
    Ok(())
}

#[test]
fn an_import_is_compared_at_its_revision_even_after_a_compaction() -> Outcome {
    let (plinth, etcd) = (Plinth::dev()?, Etcd::start(&[])?);
    let source = etcdctl(&etcd.url)?;
    run(&source, &["put changed 1", "put deleted 1", "put same 1", "put spoiled 1"])?;
    let cli = plinth.cli.with(&["--from-etcd", &etcd.url]);
    let imported: Value = serde_json::from_str(&cli.run(&["import", "--json"])?)?;
    let revision = imported["revision"].as_str().unwrap();
    let at_import = ["--revision", revision];

    run(&source, &["put changed 2", "del deleted", "put new 1"])?;
    let left_behind = ["key changed value", "key deleted exists", "key new exists"];
    assert_eq!(differences(&cli, &[])?, left_behind);
    assert!(differences(&cli, &at_import)?.is_empty());

    // The keys that etcd has not changed are still compared, and the others are not passed as equal.
    source.run(&["compact", &(revision.parse::<u64>()? + 3).to_string()])?;
    let (status, report) = compare(&cli, &at_import)?;
    assert_eq!((status, &report["keys"]), (INCOMPLETE, &json!(2)), "{report}");
    assert!(report["gaps"][0].as_str().unwrap().contains("2 keys"), "{report}");
    plinth.cli.run(&["put", "spoiled", "2"])?;
    assert_eq!(differences(&cli, &at_import)?, ["key spoiled value"]);
    Ok(())
}

/// Writes, deletes, grants, revokes and compacts until the flag is set.
fn churn(etcdctl: &Program, is_done: &AtomicBool) -> Outcome {
    let mut earlier_revision = None;
    for round in 0.. {
        let granted = etcdctl.run(&["lease", "grant", "600"])?;
        let lease = granted.split(' ').nth(1).unwrap();
        for step in 0..10 {
            let key = format!("many/{:05}", (round * 10 + step) * 997 % MANY);
            etcdctl.run(&["put", &key, "changed", "--lease", lease])?;
        }
        etcdctl.run(&["lease", "revoke", lease])?;

        let put: Value = serde_json::from_str(&etcdctl.run(&["put", "round", "", "-w", "json"])?)?;
        if let Some(revision) = earlier_revision.replace(put["header"]["revision"].to_string()) {
            etcdctl.run(&["compact", &revision])?;
        }
        if is_done.load(Ordering::Relaxed) {
            break;
        }
    }
    Ok(())
}

#[test]
fn a_follower_equals_an_etcd_that_changes_and_compacts() -> Outcome {
    let (plinth, etcd, directory) = (Plinth::dev()?, Etcd::start(&[])?, tempfile::tempdir()?);
    block_on(fill(&etcd.url))?;
    let (source, cli) = (etcdctl(&etcd.url)?, plinth.cli.with(&["--from-etcd", &etcd.url]));
    cli.run(&["follow"])?;

    let is_done = AtomicBool::new(false);
    let results = std::thread::scope(|scope| {
        let writer = scope.spawn(|| churn(&source, &is_done));
        let results: anyhow::Result<Vec<_>> = (0..3).map(|_| compare(&cli, &[])).collect();
        is_done.store(true, Ordering::Relaxed);
        writer.join().unwrap().and(results)
    })?;
    for (status, report) in results {
        assert_eq!((status, &report["equal"]), (0, &json!(true)), "{report}");
    }

    // Nobody can write to a follower's copy, so a twin of etcd gets another value at the same revision.
    let file = directory.path().join("snapshot.db").display().to_string();
    source.run(&["snapshot", "save", &file])?;
    let twin = Etcd::restore(&file)?;
    etcdctl(&twin.url)?.run(&["put", "round", "spoiled"])?;
    // The follower cannot reach the twin's revision yet, and an equal past does not count.
    plinth.cli.fails(&["compare", "--from-etcd", &twin.url], "behind etcd")?;
    source.run(&["put", "round", "last"])?;
    eventually("the key differs", || {
        let found = differences(&plinth.cli, &["--from-etcd", &twin.url])?;
        ensure!(found == ["key round value"], "{found:?}");
        Ok(())
    })
}
