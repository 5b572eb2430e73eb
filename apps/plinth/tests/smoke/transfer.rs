//! Imports, exports and backups replace and disclose nothing unasked.

use std::fs;
use std::path::Path;
use std::process::{Command, Output};

use anyhow::ensure;
use plinth_test_launcher::cluster::{Cluster, up};
use plinth_test_launcher::{eventually, executable, free_port};
use serde_json::{Value, json};

use crate::Outcome;

/// A cluster of one node, whose administrator runs commands in a directory for their files.
struct Site<'a> {
    cluster: Cluster,
    files: &'a Path,
}

impl<'a> Site<'a> {
    fn start(files: &'a Path, name: &str, flags: &[&str]) -> anyhow::Result<Site<'a>> {
        let (data, port) = (files.join(name), free_port()?.to_string());
        let mut command = up(&data, 1)?;
        command.args(["--no-jaeger", "--one-process", "--gateway-port", &port]).args(flags);
        Ok(Site { cluster: Cluster::run(command, &data)?, files })
    }

    fn run(&self, line: &str) -> anyhow::Result<Output> {
        let mut command = Command::new(executable()?);
        command.args(line.split(' ')).current_dir(self.files).env_clear();
        command.env("PLINTH_URL", self.cluster.gateway()?);
        command.env("PLINTH_ADMIN_TOKEN_FILE", self.cluster.directory().join("admin-token"));
        Ok(command.output()?)
    }

    fn succeeds(&self, line: &str) -> anyhow::Result<String> {
        let output = self.run(line)?;
        ensure!(output.status.success(), "{line}: {output:?}");
        Ok(String::from_utf8(output.stdout)?)
    }

    fn fails(&self, line: &str, phrase: &str) -> Outcome {
        let output = self.run(line)?;
        let is_named = String::from_utf8_lossy(&output.stderr).contains(phrase);
        ensure!(!output.status.success() && is_named, "{line}: {output:?}");
        Ok(())
    }

    /// Writes the file `keys`.
    fn save(&self, records: &[(&str, &str)]) -> Outcome {
        let line =
            |(key, value): &(&str, &str)| format!("{}\n", json!({"key": key, "value": value}));
        Ok(fs::write(self.files.join("keys"), records.iter().map(line).collect::<String>())?)
    }

    /// Returns the keys with a prefix, each with its value and the version that created it.
    fn creations(&self, prefix: &str) -> anyhow::Result<Vec<[Value; 3]>> {
        let creation = |line| {
            let item: Value = serde_json::from_str(line)?;
            Ok(["key", "value", "create_version"].map(|field| item[field].clone()))
        };
        self.succeeds(&format!("list {prefix} --json"))?.lines().map(creation).collect()
    }

    /// Returns the status and body of the administrator's request.
    fn post(&self, path: &str, body: &Value) -> anyhow::Result<(u16, String)> {
        let token = fs::read_to_string(self.cluster.directory().join("admin-token"))?;
        let request = self.cluster.http().post(format!("{}{path}", self.cluster.gateway()?));
        let response = request.bearer_auth(token.trim()).json(body).send()?;
        Ok((response.status().as_u16(), response.text()?))
    }

    fn until_restorable(&self) -> Outcome {
        eventually("a snapshot", || {
            let status: Value = serde_json::from_str(&self.succeeds("backup status --json")?)?;
            ensure!(!status["continuous"]["earliest"].is_null());
            Ok(())
        })
    }
}

#[test]
fn an_import_replaces_no_value_unasked() -> Outcome {
    let files = tempfile::tempdir()?;
    let site = Site::start(files.path(), "data", &[])?;

    // A repeated import completes the keys, and leaves the others as they are.
    site.save(&[("a", "1")])?;
    site.succeeds("import keys")?;
    let first = site.succeeds("list a --json")?;
    site.save(&[("a", "1"), ("b", "2"), ("b", "2")])?;
    site.succeeds("import keys")?;
    ensure!(site.succeeds("list")? == "a\t1\nb\t2\n" && site.succeeds("list a --json")? == first);

    site.succeeds("put b newer")?;
    site.fails("import keys", "another value for the key 'b'")?;
    ensure!(site.succeeds("get b")? == "newer");
    site.succeeds("import keys --overwrite")?;
    ensure!(site.succeeds("get b")? == "2");

    site.save(&[("c", "1"), ("c", "2")])?;
    site.fails("import keys", "an earlier record")?;
    site.fails("import keys --prefix typo/", "selects no record")?;
    site.fails("import -", "standard input is empty")?;

    let lock = json!({"count": 1, "kvs": [{"key": "am9i", "lease": 77}]});
    fs::write(files.path().join("etcd.json"), lock.to_string())?;
    site.fails("import etcd.json", "--etcd-ttl")?;
    ensure!(site.succeeds("list --keys-only")? == "a\nb\n");
    site.succeeds("import etcd.json --etcd-ttl 1h")?;
    ensure!(site.succeeds("export job")?.contains(r#""ttl":"3600s""#));

    // An equal value is no conflict only if both or neither expire.
    site.succeeds("import etcd.json --etcd-ttl 1h")?;
    site.save(&[("job", "")])?;
    site.fails("import keys", "has a TTL for the key 'job'")?;
    site.succeeds("import keys --overwrite")?;
    site.fails("import etcd.json --etcd-ttl 1h", "has no TTL for the key 'job'")?;
    site.cluster.stop()
}

#[test]
fn an_export_keeps_the_last_good_file_and_leaves_out_other_tenants() -> Outcome {
    let files = tempfile::tempdir()?;
    let site = Site::start(files.path(), "data", &[])?;
    site.succeeds("put /acme/key own")?;

    for output in ["-o a.jsonl", "-o a.csv.gz", "-o a.db --format etcd-snapshot"] {
        // A file without keys is replaced, also by another such file.
        for prefix in ["/typo/", "/typo/", "/acme"] {
            site.succeeds(&format!("export {prefix} {output}"))?;
        }
        let path = files.path().join(output.split(' ').nth(1).unwrap_or_default());
        let good = fs::read(&path)?;
        site.fails(&format!("export /typo/ {output}"), "the existing file is kept")?;
        ensure!(fs::read(&path)? == good, "{output}");
    }

    let snapshot = "export /acme --format etcd-snapshot -o a.db";
    for neighbour in ["/acme-corp/key", "/acme2/key"] {
        site.succeeds(&format!("put {neighbour} foreign"))?;
        site.fails(snapshot, &format!("also covers '{neighbour}'"))?;
        site.succeeds("export --format etcd-snapshot -o all.db")?;
        site.succeeds(&format!("delete {neighbour}"))?;
    }
    site.succeeds("delete /acme/key")?;
    site.fails("import all.db --prefix /acme --tenant", "also covers '/acme2/key'")?;

    // The user's grant gives the neighbour away, although it has no keys.
    site.succeeds("users add corp --read=/acme-corp/")?;
    site.fails(snapshot, "also covers '/acme-corp/'")?;

    let (status, body) = site.post("/v1/export", &json!({"prefix": ""}))?;
    ensure!(status == 400 && body.contains("leave it out"), "{status}: {body}");
    let (status, body) =
        site.post("/v1/backup/restore", &json!({"prefix": "", "overwrite": true}))?;
    ensure!(status == 400 && body.contains("every key"), "{status}: {body}");
    site.cluster.stop()
}

#[test]
fn an_imported_tenant_keeps_the_order_of_its_queues_also_in_a_backup() -> Outcome {
    let files = tempfile::tempdir()?;
    let backup = format!("file://{}/backup", files.path().display());
    let site = Site::start(files.path(), "data", &[])?;
    for ticket in [3, 1, 2, 3] {
        site.succeeds(&format!("put /acme/lock/{ticket} waiter"))?;
    }
    let queue = site.creations("/acme/")?;
    site.succeeds("export /acme/ --format etcd-snapshot -o acme.db")?;
    site.succeeds("delete --prefix /acme/")?;

    // The backup gets the keys as changes, and not in its snapshot.
    site.succeeds(&format!("backup start {backup}"))?;
    site.until_restorable()?;
    site.succeeds("import acme.db --prefix /acme/ --tenant")?;
    ensure!(queue.len() == 3 && site.creations("/acme/")? == queue);
    site.succeeds("backup stop")?;
    site.cluster.stop()?;

    let restored = Site::start(files.path(), "restored", &["--from", &backup])?;
    ensure!(restored.creations("/acme/")? == queue);
    restored.cluster.stop()
}

#[test]
fn a_backup_needs_its_own_url_and_in_a_closed_cluster_a_choice_of_encryption() -> Outcome {
    let files = tempfile::tempdir()?;
    let url = |name: &str| format!("file://{}/{name}", files.path().display());
    let (main, once, other) = (url("main"), url("once"), url("other"));

    let original = Site::start(files.path(), "original", &[])?;
    original.succeeds(&format!("backup start {main}"))?;
    original.until_restorable()?;
    original.succeeds("users add app --read")?;
    original.succeeds(&format!("backup start {main} --retention 30d"))?;
    for command in ["start", "create"] {
        original.fails(&format!("backup {command} {once}"), "--no-encryption")?;
    }
    ensure!(!files.path().join("once").exists());
    original.succeeds(&format!("backup create {once} --no-encryption"))?;
    original.cluster.stop()?;

    let empty = Site::start(files.path(), "empty", &[])?;
    for command in ["start", "create"] {
        empty.fails(&format!("backup {command} {main}"), "back up to another prefix")?;
    }
    empty.succeeds(&format!("backup create {other}"))?;
    empty.cluster.stop()?;

    // A successor may use each of its original's destinations, and no other cluster's.
    let restored = Site::start(files.path(), "restored", &["--from", &once])?;
    restored
        .fails(&format!("backup start {other} --no-encryption"), "back up to another prefix")?;
    restored.succeeds(&format!("backup start {main} --no-encryption"))?;
    restored.succeeds(&format!("backup create {once} --no-encryption"))?;
    restored.succeeds(&format!("up --from {once} --data-dir next --dry-run"))?;
    restored.cluster.stop()
}
