//! `plinth import --from-etcd`.

use etcd_client::{GetOptions, Txn, TxnOp, WatchOptions};
use plinth_test_etcd::{Certificates, Defect, Etcd, Plinth, etcdctl};
use plinth_test_processes::eventually;
use serde_json::{Value, json};
use tonic::Code;

use crate::Outcome;
use crate::cases::{Session, assert_refused, block_on, events, fields, next};
use crate::kv::COMPACTED;

/// More keys than a page of etcd or a batch of the import has.
const MANY: usize = 1_200;

#[test]
fn an_import_keeps_revisions_and_leases() -> Outcome {
    let plinth = Plinth::dev()?;
    reads_an_etcd_with_certificates_and_users(&plinth)?;
    let etcd = Etcd::start(&["--max-request-bytes=2000000"])?;
    let import = ["import", "--from-etcd", &etcd.url, "--json"];
    refuses_what_plinth_cannot_hold(&plinth, &etcd, &import)?;
    an_abandoned_import_is_superseded(&plinth, &import)?;

    let (kept, brief) = block_on(fill(&etcd.url))?;
    let report: Value = serde_json::from_str(&plinth.cli.run(&import)?)?;
    let counts = (&report["keys"], &report["leases"], &report["outdated"]);
    assert_eq!(counts, (&json!(MANY + 5), &json!(3), &json!(false)));
    let revision = report["revision"].as_str().unwrap().parse()?;
    let url = plinth.url();
    block_on(async {
        let (source, target) =
            (Session::connect(&etcd.url, "").await?, Session::connect(&url, "").await?);
        assert!(rows(&source).await? == rows(&target).await?, "the rows differ");
        revisions_continue(&target, revision).await?;
        leases_continue(&target, kept, brief).await
    })?;
    a_dry_run_lists_all_obstacles(&plinth, &etcd)
}

/// The cluster must have keys.
fn a_dry_run_lists_all_obstacles(plinth: &Plinth, etcd: &Etcd) -> Outcome {
    let backup = tempfile::tempdir()?;
    plinth.cli.run(&["backup", "start", &format!("file://{}", backup.path().display())])?;
    let dry_run = ["import", "--from-etcd", &etcd.url, "--dry-run"];
    eventually("the gateway knows of the backup", || {
        plinth.cli.fails(&dry_run, "plinth backup stop")
    })?;
    plinth.cli.fails(&dry_run, "etcd's data fits")?;
    etcdctl(&etcd.url)?.run(&["put", &"k".repeat(10_001), "1"])?;
    let message = plinth.cli.fails(&dry_run, "10001 bytes")?;
    assert!(message.contains("backup stop") && message.contains("already has keys"), "{message}");
    Ok(())
}

fn reads_an_etcd_with_certificates_and_users(plinth: &Plinth) -> Outcome {
    let certificates = Certificates::new()?;
    let (authority, (certificate, key)) = (certificates.authority(), certificates.issue("nobody")?);
    let server = ["--cert-file", &certificate, "--key-file", &key];
    let etcd = Etcd::start(
        &[&server[..], &["--trusted-ca-file", &authority, "--client-cert-auth"]].concat(),
    )?;
    let etcdctl =
        etcdctl(&etcd.url)?.with(&["--cacert", &authority, "--cert", &certificate, "--key", &key]);
    for command in ["put a 1", "user add root:secret", "user grant-role root root", "auth enable"] {
        etcdctl.run(&Vec::from_iter(command.split(' ')))?;
    }
    let import = ["import", "--from-etcd", &etcd.url, "--dry-run"];
    plinth.cli.fails(&import, "--etcd-cacert")?;
    let (old, old_key) = certificates.issue_with("old", Some(Defect::Version1))?;
    let with_old = plinth.cli.with(&[
        "--etcd-cacert",
        &authority,
        "--etcd-cert",
        &old,
        "--etcd-key",
        &old_key,
    ]);
    with_old.fails(&import, &format!("{old} is an X.509 v1 certificate"))?;
    let cli = plinth.cli.with(&[
        "--etcd-cacert",
        &authority,
        "--etcd-cert",
        &certificate,
        "--etcd-key",
        &key,
    ]);
    cli.fails(&import, "permission denied")?;
    let password = certificates.write("password", "secret\n")?;
    let report =
        cli.with(&["--etcd-user", "root", "--etcd-password-file", &password]).run(&import)?;
    assert!(report.starts_with("would import 1 key"), "{report}");

    // etcd does not list its leases to a user who may not read the keys of all of them.
    let root = etcdctl.with(&["--user=root:secret"]);
    let granted = root.run(&["lease", "grant", "600"])?;
    let leased = format!("put z 1 --lease={}", granted.split(' ').nth(1).expect("an id"));
    for command in [
        &leased,
        "role add reader",
        "role grant-permission reader read a --prefix",
        "user add reader:secret",
        "user grant-role reader reader",
    ] {
        root.run(&Vec::from_iter(command.split(' ')))?;
    }
    let reader = cli.with(&["--etcd-user", "reader", "--etcd-password-file", &password]);
    let report = reader.with(&["--prefix=a", "--no-users"]).run(&import)?;
    assert!(report.starts_with("would import 1 key"), "{report}");
    Ok(())
}

fn refuses_what_plinth_cannot_hold(plinth: &Plinth, etcd: &Etcd, import: &[&str]) -> Outcome {
    let lease = block_on(async {
        let mut source = Session::connect(&etcd.url, "").await?;
        source.put("fine", "1").await?;
        source.put(&"k".repeat(10_001), "1").await?;
        source.put("large", &"v".repeat(1_600_000)).await?;
        source.client.put(b"\xffsystem", "1", None).await?;
        source.grant(400 * 86_400).await
    })?;
    let message = plinth.cli.fails(import, "Plinth cannot hold 4 items")?;
    for reason in ["10001 bytes", "1600000 bytes", "reserved", "TTL", "nothing was imported"] {
        assert!(message.contains(reason), "{message}");
    }
    assert_eq!(plinth.cli.run(&["list"])?, "");
    let etcdctl = etcdctl(&etcd.url)?;
    etcdctl.run(&["lease", "revoke", &format!("{lease:x}")])?;
    etcdctl.run(&["del", "--prefix", ""]).map(drop)
}

/// Also covers a revision in a later era, as in the snapshot of a cluster that has lost commits.
fn an_abandoned_import_is_superseded(plinth: &Plinth, import: &[&str]) -> Outcome {
    const REVISION: u64 = 2_000_070_000_000_000;
    let cluster = &plinth.cluster;
    let token = std::fs::read_to_string(cluster.directory().join("admin-token"))?;
    let post = |path: &str, body: &Value| {
        let request = cluster.http().post(format!("{}/v1/import{path}", cluster.gateway()?));
        anyhow::Ok(request.bearer_auth(token.trim()).json(body).send()?.json::<Value>()?)
    };
    let batch = |changed: u64| {
        let changed = changed.to_string();
        let key =
            json!({"key": "partial", "value": "1", "created": "2", "changed": changed, "count": 2});
        let lease = json!({"id": 7, "ttl": "600s", "remaining": "600s"});
        json!({"id": "abandoned", "keys": [key], "leases": [lease]})
    };
    assert_eq!(post("/batch", &batch(REVISION))?["code"], "unsatisfiable");
    let begun = post("", &json!({"id": "abandoned", "revision": REVISION.to_string()}))?;
    assert!(
        begun["version"].as_str().is_some_and(|it| it.parse::<u64>().unwrap() > REVISION),
        "{begun}"
    );
    assert_eq!(post("/batch", &batch(REVISION + 1))?["code"], "invalid_request");
    assert_eq!(post("/batch", &batch(REVISION))?["code"], Value::Null);

    let etcdctl = etcdctl(&plinth.url())?;
    assert!(etcdctl.run(&["endpoint", "status"])?.contains("has not finished"));
    let snapshot = cluster.directory().join("snapshot.db").display().to_string();
    etcdctl.fails(&["snapshot", "save", &snapshot], "plinth import --abandon")?;
    plinth.cli.run(import)?;
    assert_eq!(plinth.cli.run(&["list"])?, "");
    assert_eq!(etcdctl.run(&["lease", "list"])?, "found 0 leases");
    assert!(!etcdctl.run(&["endpoint", "status"])?.contains("has not finished"));
    assert_eq!(post("/batch", &batch(REVISION))?["code"], "unsatisfiable");
    Ok(())
}

/// Returns the ids of a lease that is to be renewed, and of one that is to expire.
async fn fill(url: &str) -> anyhow::Result<(i64, i64)> {
    let mut source = Session::connect(url, "").await?;
    let (kept, _without_keys) = (source.grant(600).await?, source.grant(600).await?);
    for first in (0..MANY).step_by(100) {
        let puts: Vec<_> =
            (first..first + 100).map(|n| TxnOp::put(format!("many/{n}"), "", None)).collect();
        source.client.txn(Txn::new().and_then(puts)).await?;
    }
    source.client.put(b"\0binary\xfe", b"\xff\0\\x41", None).await?;
    source.put("large", &"v".repeat(1_500_000)).await?;
    source.put("changed", "1").await?;
    source.put("changed", "2").await?;
    source.put_leased("kept", "1", kept).await?;
    while source.client.lease_time_to_live(kept, None).await?.ttl() > 598 {
        tokio::time::sleep(std::time::Duration::from_millis(100)).await;
    }
    let brief = source.grant(5).await?;
    source.put_leased("\u{7f}brief", "1", brief).await?;
    Ok((kept, brief))
}

/// Returns all rows but the one that expires.
async fn rows(session: &Session) -> anyhow::Result<Vec<(Vec<u8>, Vec<u8>, [i64; 4])>> {
    let options = Some(GetOptions::new().with_range("\u{7f}"));
    let all = session.client.kv_client().get("\0", options).await?;
    assert_eq!(all.kvs().len(), MANY + 4);
    Ok(all
        .kvs()
        .iter()
        .map(|it| (it.key().to_vec(), it.value().to_vec(), fields(Some(it)).into()))
        .collect())
}

async fn revisions_continue(target: &Session, imported: i64) -> Outcome {
    let old = Some(GetOptions::new().with_revision(imported));
    assert_refused(
        target.client.kv_client().get("changed", old).await,
        Code::OutOfRange,
        COMPACTED,
    );

    // A client that has missed etcd's last change is told to list again.
    let mut resumed = target.watch(WatchOptions::new().with_start_revision(imported)).await?;
    let end = next(&mut resumed).await?;
    assert!(end.canceled() && end.compact_revision() > imported, "{end:?}");

    let (created, ..) = fields(target.get("changed").await?.as_ref());
    let written = target.put("changed", "3").await?;
    assert!(written > imported);
    assert_eq!(fields(target.get("changed").await?.as_ref()), (created, written, 3, 0));
    Ok(())
}

async fn leases_continue(target: &Session, kept: i64, brief: i64) -> Outcome {
    let mut leases = target.client.lease_client();
    let remaining = leases.time_to_live(kept, None).await?.ttl();
    assert!((500..600).contains(&remaining), "{remaining}");
    let (mut keeper, mut renewals) = leases.keep_alive(kept).await?;
    keeper.keep_alive().await?;
    assert_eq!(renewals.message().await?.map(|renewal| renewal.ttl()), Some(600));

    let mut stream = target.watch(WatchOptions::new()).await?;
    if target.get("\u{7f}brief").await?.is_some() {
        assert_eq!(target.show_events(&events(&mut stream, 1).await?), r"-\x7fbrief=");
    }
    assert_eq!(leases.time_to_live(brief, None).await?.ttl(), -1);
    leases.revoke(kept).await?;
    assert!(target.get("kept").await?.is_none());
    Ok(())
}
