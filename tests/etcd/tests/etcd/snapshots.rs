//! Snapshots take a cluster to a real etcd, and back.

use std::process::Command;

use anyhow::ensure;
use etcd_client::{GetOptions, Txn, TxnOp, WatchOptions};
use plinth_test_etcd::{Etcd, Plinth, etcdctl};
use plinth_test_processes::kills::{Ending, Killer};
use plinth_test_processes::{eventually, rounds};
use serde_json::Value;
use tonic::Code;

use crate::Outcome;
use crate::cases::{Session, assert_refused, block_on, fields, next};
use crate::kv::COMPACTED;

type Rows = Vec<(Vec<u8>, Vec<u8>, [i64; 4])>;

/// The write with which an import sends its first keys. It follows a dry run and the beginning.
const FIRST_BATCH: u32 = 3;

#[test]
fn every_node_of_a_protected_cluster_gives_snapshots_only_to_administrators() -> Outcome {
    let plinth = Plinth::start(&["up", "--nodes", "3", "--one-process", "--tls"])?;
    let directory = tempfile::tempdir()?;
    plinth.cli.run(&["put", "a", "1"])?;
    plinth.cli.run(&["put", "z", "2"])?;
    let operator = plinth.cli.run(&["users", "add", "operator", "--administer"])?;
    let reader = plinth.cli.run(&["users", "add", "reader", "--read"])?;
    plinth.cli.run(&["shards", "split", "m"])?;
    let authority = plinth.cluster.directory().join("tls/ca.pem").display().to_string();

    assert_eq!(plinth.cluster.ready.etcd.len(), 3);
    for (node, url) in plinth.cluster.ready.etcd.iter().enumerate() {
        let path = directory.path().join(format!("{node}.db"));
        let file = path.display().to_string();
        let save = ["snapshot", "save", &file];
        let anonymous = etcdctl(url)?.with(&["--cacert", &authority]);
        let as_reader = anonymous.with(&["--user", "reader", "--password", &reader]);
        eventually("the users are known", || {
            anonymous.fails(&["get", "a"], "user name is empty")?;
            as_reader.run(&["get", "a"])
        })?;

        // Even the grant to read every key does not suffice, because the file has the ids of all leases.
        as_reader.fails(&save, "permission denied")?;
        anonymous.fails(&save, "user name is empty")?;
        assert!(!path.exists());

        anonymous.with(&["--user", "operator", "--password", &operator]).run(&save)?;
        let etcd = Etcd::restore(&file)?;
        let restored = etcdctl(&etcd.url)?;
        restored.fails(&["get", "a"], "user name is empty")?;

        // The saver's token has become its password, and the reader's grant a role.
        let as_operator = restored.with(&["--user", "operator", "--password", &operator]);
        assert_eq!(as_operator.run(&["get", "--from-key", "a"])?, "a\n1\nz\n2");
        as_operator.run(&["role", "get", "plinth:reader"])?;
        assert!(as_operator.run(&["user", "get", "root"])?.contains("Roles: root"));
    }
    Ok(())
}

#[test]
fn a_snapshot_goes_to_etcd_and_back() -> Outcome {
    let (plinth, directory) = (Plinth::dev()?, tempfile::tempdir()?);
    let file = directory.path().join("snapshot.db").display().to_string();
    plinth.cli.run(&["put", "ttl", "1", "--ttl", "900"])?;
    plinth.cli.run(&["lease", "grant", "900"])?;
    let lease = block_on(fill(&plinth.url()))?;
    let saved = block_on(rows(&plinth.url()))?;
    let revision = block_on(save_beside_a_writer(&plinth.url(), &file))?;

    // This command also checks the structure of the database.
    let status = etcdctl(&plinth.url())?.run(&["snapshot", "status", &file, "-w", "json"])?;
    assert_eq!(serde_json::from_str::<Value>(&status)?["revision"], revision);
    let etcd = Etcd::restore(&file)?;
    assert!(block_on(rows(&etcd.url))? == saved, "the restored rows differ");
    block_on(etcd_continues(&etcd.url, revision, lease))?;

    // Give etcd's own snapshot free pages, a history with deletions, and users.
    let source = etcdctl(&etcd.url)?;
    let run = |commands: &[&str]| {
        commands.iter().try_for_each(|it| source.run(&Vec::from_iter(it.split(' '))).map(drop))
    };
    let compact = format!("compact --physical {}", revision + 2);
    run(&[
        "del --prefix k/large/",
        &compact,
        "del --prefix k/1",
        "put k/10 again",
        "put k/20 new",
    ])?;
    let changed = block_on(rows(&etcd.url))?;
    run(&[
        "user add root:secret",
        "user grant-role root root",
        "user add ann:secret",
        "role add reader",
    ])?;
    run(&[
        "role grant-permission reader --prefix read k/",
        "user grant-role ann reader",
        "auth enable",
    ])?;

    // Only the file has this lease, which is too long for Plinth.
    let root = source.with(&["--user=root:secret"]);
    let granted = root.run(&["lease", "grant", "40000000"])?;
    root.run(&["snapshot", "save", &file])?;
    root.run(&["lease", "revoke", granted.split(' ').nth(1).unwrap()])?;

    plinth.cli.run(&["delete", "--all", "--yes"])?;
    damaged_files_store_nothing(&plinth, &file)?;
    dry_runs_report_users(&plinth, &etcd, &file)?;
    an_import_keeps_the_protection(&plinth, &file)?;
    assert!(block_on(rows(&plinth.url()))? == changed, "the imported rows differ");
    let lease =
        etcdctl(&plinth.url())?.run(&["lease", "timetolive", "--keys", &format!("{lease:x}")])?;
    assert!(lease.contains("TTL(600s)") && lease.contains("k/leased"), "{lease}");

    a_reader_imports_only_into_a_closed_cluster(&plinth, &etcd, &file)?;
    eventually("a cluster with users gets no warning", || {
        let message = plinth.cli.fails(&["import", &file, "--no-users"], "already has keys")?;
        ensure!(
            !message.contains("open to anyone") && message.contains("leaving out 1 lease"),
            "{message}"
        );
        Ok(())
    })
}

#[test]
fn a_killed_import_is_never_served_and_versions_do_not_go_back() -> Outcome {
    let (original, directory) = (Plinth::dev()?, tempfile::tempdir()?);
    let file = directory.path().join("snapshot.db").display().to_string();
    block_on(fill_to_the_limits(&original.url()))?;
    let saved = block_on(rows(&original.url()))?;
    etcdctl(&original.url())?.run(&["snapshot", "save", &file])?;

    // The original goes on for as many versions as five minutes bring.
    for _ in 0..3 {
        let epoch = original.cluster.epoch()?;
        original.cluster.begin_recovery("test")?;
        original.cluster.ready_above(epoch)?;
    }
    let last_seen =
        block_on(async { Session::connect(&original.url(), "").await?.put("lost", "").await })?;
    original.cluster.stop()?;

    let plinth = kill_imports(Plinth::dev()?, &file, &saved)?;
    plinth.cli.run(&["import", &file])?;
    assert!(block_on(rows(&plinth.url()))? == saved, "the imported rows differ");
    block_on(resumed_watch_is_told(&plinth.url(), last_seen))?;

    let far = last_seen + 5_000_000_000_000;
    plinth.cli.run(&["delete", "--all", "--yes"])?;
    plinth.cli.run(&["import", &file, "--min-version", &far.to_string()])?;
    block_on(resumed_watch_is_told(&plinth.url(), far))
}

/// Writes several batches of an import, with the longest keys and the values that grow most as JSON.
async fn fill_to_the_limits(url: &str) -> Outcome {
    let mut session = Session::connect(url, "").await?;
    for round in 0..40 {
        let puts = (0..100).map(|n| TxnOp::put(format!("k/{round}/{n}"), "v", None));
        session.client.txn(Txn::new().and_then(Vec::from_iter(puts))).await?;
    }

    let lease = session.grant(366 * 86_400).await?;
    session.put(&format!("k/{}", "a".repeat(9_998)), &"\0".repeat(1_500_000)).await?;
    session.put_leased(&format!("k/{}", "b".repeat(9_898)), "", lease).await.map(drop)
}

/// Kills an import at each of its writes, and leaves the cluster with the last one unfinished.
fn kill_imports(mut plinth: Plinth, file: &str, saved: &Rows) -> anyhow::Result<Plinth> {
    let mut killer = Killer::new(plinth.cluster.gateway()?, plinth.cluster.directory())?;
    for _ in 0..rounds()?.div_ceil(3) {
        let mut write = 1;
        let (status, output) = loop {
            if let Ending::Exited(status, output) = killer.kill_at(write, &["import", file])? {
                break (status, output);
            }
            let count = served_keys(&plinth)?;
            assert!([None, Some(0), Some(saved.len())].contains(&count), "{write}: {count:?} keys");

            // Otherwise the next run takes the import over.
            if count.is_some_and(|count| count > 0) || write % 3 == 0 {
                empty(&plinth)?;
            }
            write += 1;
        };

        // The last request of the previous run may have finished the import meanwhile.
        let was_finished =
            ["already has keys", "had already finished"].map(|it| output.contains(it));
        ensure!(status.success() || was_finished.contains(&true), "{output}");
        assert!(write > FIRST_BATCH + 1, "the import has ended at write {write}: {output}");
        eventually("all keys", || {
            ensure!(served_keys(&plinth)? == Some(saved.len()));
            Ok(())
        })?;
        empty(&plinth)?;
    }

    // A fenced cluster starts again, and is still fenced.
    let ending = killer.kill_at(FIRST_BATCH, &["import", file])?;
    ensure!(matches!(ending, Ending::Killed), "{ending:?}");
    assert_eq!(served_keys(&plinth)?, None);

    let port = plinth.url().rsplit(':').next().unwrap().to_owned();
    plinth = plinth.restart(&["dev", "--nodes", "1", "--etcd-port", &port])?;
    assert!(plinth.cli.run(&["status"])?.contains("plinth import --abandon"));
    Ok(plinth)
}

/// Returns the number of keys, or `None` if the cluster is fenced and says how to continue.
fn served_keys(plinth: &Plinth) -> anyhow::Result<Option<usize>> {
    let url = format!("{}/v1/keys?prefix=&keys_only=true&limit=5000", plinth.cluster.gateway()?);

    // A request of the dead command may still be running, so the state can change between two looks.
    eventually("keys, or a refusal with its finding", || {
        let response = plinth.cluster.http().get(&url).send()?.json::<Value>()?;
        let is_refused = response.to_string().contains("plinth import --abandon");
        let findings = plinth.cluster.status()?.findings;
        let is_fenced = findings.iter().any(|it| it.kind == "import_unfinished");
        ensure!(response["keys"].is_array() || is_refused && is_fenced, "{response}");
        Ok(response["keys"].as_array().map(Vec::len))
    })
}

/// Abandons an unfinished import, or deletes the keys of a finished one.
fn empty(plinth: &Plinth) -> Outcome {
    let output = plinth.cli.command(&["import", "--abandon"]).output()?;
    if !output.status.success() {
        let message = String::from_utf8(output.stderr)?;
        ensure!(message.contains("keeps those that it has"), "{message}");
        plinth.cli.run(&["delete", "--all", "--yes"])?;
    }
    ensure!(plinth.cli.run(&["list"])?.is_empty(), "keys are left");
    Ok(())
}

async fn resumed_watch_is_told(url: &str, last_seen: i64) -> Outcome {
    let session = Session::connect(url, "").await?;
    let mut resumed = session.watch(WatchOptions::new().with_start_revision(last_seen + 1)).await?;
    let end = next(&mut resumed).await?;
    assert!(end.canceled() && end.compact_revision() > last_seen, "{end:?}");
    assert!(session.put("new", "").await? > last_seen);
    Ok(())
}

/// Writes more than a gateway sorts in memory, not in the order of the keys. Returns a lease.
async fn fill(url: &str) -> anyhow::Result<i64> {
    let mut session = Session::connect(url, "").await?;
    for round in 0..12 {
        let puts =
            (0..100).map(|n| TxnOp::put(format!("k/{}", n * 11 + round), "v".repeat(n * 20), None));
        session.client.txn(Txn::new().and_then(Vec::from_iter(puts))).await?;
        session.put(&format!("k/large/{round}"), &"v".repeat(1_500_000)).await?;
    }
    session.client.put(b"k/\0\xff", b"\xff\0", None).await?;

    let lease = session.grant(600).await?;
    session.put_leased("k/leased", "1", lease).await?;
    Ok(lease)
}

/// Saves a snapshot while the first and the last key change together and the history is compacted. Returns its revision.
async fn save_beside_a_writer(url: &str, file: &str) -> anyhow::Result<i64> {
    let mut client = Session::connect(url, "").await?.client;
    let mut writer = client.clone();
    let mut write = async || {
        let written = writer
            .txn(Txn::new().and_then(["a", "z"].map(|key| TxnOp::put(key, "", None))))
            .await?;
        writer.compact(written.header().unwrap().revision(), None).await
    };
    write().await?;

    // A client that leaves must not keep the gateway's turn.
    drop(client.snapshot().await?);
    let saving = async {
        let (mut stream, mut bytes, mut revision) = (client.snapshot().await?, Vec::new(), 0);
        while let Some(part) = stream.message().await? {
            bytes.extend_from_slice(part.blob());
            revision = part.header().unwrap().revision();
        }
        std::fs::write(file, bytes)?;
        Ok(revision)
    };
    tokio::select! {
        revision = saving => revision,
        error = async { loop { if let Err(error) = write().await { break error } } } => Err(error.into()),
    }
}

async fn rows(url: &str) -> anyhow::Result<Rows> {
    let mut keys =
        Session::connect(url, "").await?.client.kv_client().max_decoding_message_size(64 << 20);
    let all = keys.get("k/", Some(GetOptions::new().with_prefix())).await?;
    assert!(all.kvs().len() > 500);
    Ok(all
        .kvs()
        .iter()
        .map(|it| (it.key().to_vec(), it.value().to_vec(), fields(Some(it)).into()))
        .collect())
}

async fn etcd_continues(url: &str, revision: i64, lease: i64) -> Outcome {
    let mut etcd = Session::connect(url, "").await?;
    let (created, changed, count, _) = fields(etcd.get("a").await?.as_ref());
    assert_eq!(fields(etcd.get("z").await?.as_ref()), (created, changed, count, 0));

    let older = Some(GetOptions::new().with_revision(revision - 1));
    assert_refused(etcd.client.get("a", older).await, Code::OutOfRange, COMPACTED);
    etcd.put("a", "1").await?;
    assert_eq!(fields(etcd.get("a").await?.as_ref()), (created, revision + 1, count + 1, 0));

    assert_eq!(etcd.client.leases().await?.leases().len(), 3);
    assert_eq!(etcd.client.lease_time_to_live(lease, None).await?.granted_ttl(), 600);
    let (.., of_http) = fields(etcd.get("ttl").await?.as_ref());
    let ttl = etcd.client.lease_time_to_live(of_http, None).await?.granted_ttl();
    assert!(of_http > 0 && (600..=901).contains(&ttl), "lease {of_http} has {ttl} s");
    Ok(())
}

fn damaged_files_store_nothing(plinth: &Plinth, file: &str) -> Outcome {
    let (mut bytes, copy) = (std::fs::read(file)?, format!("{file}.damaged"));
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;

    for (contents, reason) in
        [(&bytes[..middle], "cut off"), (&bytes[..], "checksum does not match")]
    {
        std::fs::write(&copy, contents)?;
        assert!(plinth.cli.fails(&["import", &copy], reason)?.contains("nothing was imported"));
    }

    // Only the stated size of a compressed file is unpacked.
    std::fs::write(&copy, [std::fs::read(file)?, vec![0; 1 << 20]].concat())?;
    ensure!(Command::new("gzip").args(["-1", &copy]).status()?.success());
    plinth.cli.fails(&["import", &format!("{copy}.gz")], "longer than")?;

    plinth.cli.fails(&["import", file, "--into", "copy/"], "do not apply")?;
    plinth.cli.fails(&["import", file, "--prefix", "typo/"], "selects none")?;
    plinth.cli.fails(&["import", file, "--prefix", "typo/", "--dry-run"], "selects none")?;
    assert_eq!(plinth.cli.run(&["list"])?, "");
    Ok(())
}

fn dry_runs_report_users(plinth: &Plinth, etcd: &Etcd, file: &str) -> Outcome {
    let (password, compressed) = (format!("{file}.password"), format!("{file}.gz"));
    std::fs::write(&password, "secret")?;
    ensure!(Command::new("gzip").args(["-1", "--keep", file]).status()?.success());

    let live = [
        "import",
        "--dry-run",
        "--from-etcd",
        &etcd.url,
        "--etcd-user=root",
        "--etcd-password-file",
        &password,
    ];
    for import in [&live[..], &["import", "--dry-run", &compressed]] {
        let (report, warnings) = outputs(plinth, import)?;
        assert!(
            report.contains("would import 2 users and 1 role, with authentication on"),
            "{report}"
        );
        assert!(
            !warnings.contains("open to anyone") && !warnings.contains("password"),
            "{warnings}"
        );

        let (report, warnings) = outputs(plinth, &[import, &["--no-users"][..]].concat())?;
        assert!(!report.contains("users") && warnings.contains("open to anyone"), "{warnings}");
    }
    assert_eq!(etcdctl(&plinth.url())?.run(&["user", "list"])?, "");
    Ok(())
}

/// Closes the cluster, which must have keys.
fn a_reader_imports_only_into_a_closed_cluster(
    plinth: &Plinth,
    etcd: &Etcd,
    file: &str,
) -> Outcome {
    let password = format!("{file}.password");
    let reader = plinth.cli.with(&["--etcd-user=ann", "--etcd-password-file", &password]);
    let import = ["import", "--from-etcd", &etcd.url, "--prefix", "k/", "--dry-run"];
    reader.fails(&import, "the keys would be open to anyone")?;

    plinth.cli.run(&["users", "add", "bob"])?;
    let message =
        eventually("the cluster is closed", || reader.fails(&import, "etcd's data fits"))?;
    assert!(message.contains("users and roles are NOT imported"), "{message}");
    Ok(())
}

/// Returns the standard output and the standard error of a command that must succeed.
fn outputs(plinth: &Plinth, arguments: &[&str]) -> anyhow::Result<(String, String)> {
    let output = plinth.cli.command(arguments).output()?;
    let warnings = String::from_utf8(output.stderr)?;
    ensure!(output.status.success(), "{arguments:?}: {warnings}");
    Ok((String::from_utf8(output.stdout)?, warnings))
}

/// Leaves the cluster open again.
fn an_import_keeps_the_protection(plinth: &Plinth, file: &str) -> Outcome {
    plinth.cli.run(&["import", file])?;
    let anonymous = etcdctl(&plinth.url())?;
    anonymous.fails(&["get", "k/20"], "user name is empty")?;

    let ann = anonymous.with(&["--user=ann:secret"]);
    assert_eq!(ann.run(&["get", "k/20"])?, "k/20\nnew");
    ann.fails(&["put", "k/20", "mine"], "permission denied")?;
    anonymous.with(&["--user=root:secret"]).run(&["auth", "disable"]).map(drop)
}
