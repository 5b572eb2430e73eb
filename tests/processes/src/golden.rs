//! Golden data directories: what a release has left behind, kept for ever, and started by every later
//! one.
//!
//! An archive holds the directory of a `plinth up` that was killed, and `expected.json` with what a
//! later release must find in it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use plinth_api::events::{ClusterEvent, ClusterEvents};
use plinth_api::gateway::{KeyFields, KeyPage};
use plinth_api::leases::LeaseList;
use plinth_client::{Database, LeaseId, RenewalBatch, Runtime, Secret, Ttl};
use plinth_system_config::SystemConfig;
use plinth_types::{LARGE_VALUE_LIMIT, ServiceRef, Version};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::Frozen;
use crate::cluster::Cluster;

/// The coordinators' ports: they are on the coordinators' disks. Below what the system gives to
/// outgoing connections, and no other test takes them.
const PORTS: [u16; 3] = [19_701, 19_702, 19_703];
/// The name of the cluster's directory in an archive.
const CLUSTER: &str = "cluster";
/// What is to be found, in an archive.
const EXPECTED: &str = "expected.json";

/// From level 28 on, the key `signed/OP` was `SIGNED_START` before it got the operation: its name, operand and result.
pub const SIGNED: [(&str, i64, i64); 6] = [
    ("add", -20, -8),
    ("min", -1, -1),
    ("max", -1, 12),
    ("and", -7, 8),
    ("or", -7, -3),
    ("xor", -7, -11),
];
const SIGNED_START: i64 = 12;

/// What a later release must find.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Expected {
    /// The release that made it.
    pub release: String,
    /// The configuration in force.
    pub config: SystemConfig<ServiceRef>,
    /// The directories of its logs and storages.
    pub stores: BTreeSet<String>,
    /// Keys with their values; none where the key was removed.
    pub values: BTreeMap<String, Option<String>>,
    /// Keys with their entity tags. A hash of the value, as before level 7, is the same in every release, too.
    #[serde(default)]
    pub tags: BTreeMap<String, String>,
    /// Keys with their fields, from level 13 on.
    #[serde(default)]
    pub fields: BTreeMap<String, KeyFields>,
    /// The events of configuration changes, from level 17 on.
    #[serde(default)]
    pub changes: Vec<ClusterEvent>,
    /// The addresses of the leases' holders, from level 17 on.
    #[serde(default)]
    pub holders: BTreeSet<String>,
    /// The users who own leases, from level 18 on. A lease's id then depends on its owner's salt.
    #[serde(default)]
    pub owners: BTreeSet<String>,
    /// Leases whose last renewal is only in a batch, with its version, from level 21 on.
    #[serde(default)]
    pub renewals: BTreeMap<String, Version>,
}

/// The archive that a release of this format level has left.
#[must_use]
pub fn of_level(level: u32) -> PathBuf {
    directory().join(format!("level-{level}.tar.gz"))
}

fn directory() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("golden")
}

/// Returns the archives of data directories by name. Backups are left out.
///
/// # Errors
/// The directory can't be read.
pub fn archives() -> anyhow::Result<BTreeMap<String, PathBuf>> {
    let mut archives = BTreeMap::new();
    for entry in std::fs::read_dir(directory())? {
        let entry = entry?;
        let name = entry.file_name();
        let name = name.to_str().and_then(|name| name.strip_suffix(".tar.gz"));
        let name = name.filter(|name| !name.starts_with("backup-"));
        archives.extend(name.map(|name| (name.to_owned(), entry.path())));
    }
    Ok(archives)
}

fn tar(arguments: &[&str], at: &Path) -> anyhow::Result<()> {
    let done = Command::new("tar").args(arguments).current_dir(at).output()?;
    ensure!(done.status.success(), "tar {arguments:?}: {done:?}");
    Ok(())
}

/// Unpacks an archive. Returns the cluster's directory, and what must be found in it.
///
/// # Errors
/// It is not there, or is no such archive.
pub fn unpack(archive: &Path, to: &Path) -> anyhow::Result<(PathBuf, Expected)> {
    let archive = archive.to_str().context("a path that is no text")?;
    tar(&["-xzf", archive], to)?;
    let expected = std::fs::read(to.join(EXPECTED))?;
    Ok((to.join(CLUSTER), serde_json::from_slice(&expected)?))
}

/// Makes an archive with the release at hand: several epochs, all kinds of writes, and then
/// `kill -9` of everything, so that not everything that is in the logs is in the storages too.
///
/// # Errors
/// The cluster does not do what it should, or the archive can't be written.
pub fn make(archive: &Path) -> anyhow::Result<()> {
    let work = tempfile::tempdir()?;
    let directory = work.path().join(CLUSTER);
    std::fs::create_dir(&directory)?;
    let coordinator = |(number, port): (usize, &u16)| {
        let service = format!("coordinator-1@node-{}", number + 1);
        json!({ "service": service, "url": format!("http://127.0.0.1:{port}") })
    };
    let file = json!({
        "cluster": "601d".repeat(8),
        "coordinators": PORTS.iter().enumerate().map(coordinator).collect::<Vec<_>>(),
        "initial_nodes": ["node-1", "node-2", "node-3"],
    });
    std::fs::write(directory.join("cluster.json"), file.to_string())?;
    let cluster = Cluster::start_with(&directory, &["--no-jaeger"])?;
    // This comes first, so that the lease clock is saved before the end.
    let grant = cluster.http().post(format!("{}/v1/leases", cluster.gateway()?));
    grant.json(&json!({"ttl": "24h"})).send()?.error_for_status()?;
    expire_a_deletion(&cluster)?;
    let mut values = BTreeMap::new();
    for round in 0..3 {
        write(&cluster, round, &mut values)?;
        if round < 2 {
            let epoch = cluster.epoch()?;
            crate::added::done(
                &cluster,
                &["shards", "split", ["overwritten", "round-1/10"][round as usize]],
                "ordered",
            )?;
            cluster.ready_above(epoch)?;
        }
    }
    let leased = format!("{}/v1/keys/leased?ttl=24h", cluster.gateway()?);
    cluster.http().put(leased).body("for a day").send()?.error_for_status()?;
    values.insert("leased".to_owned(), Some("for a day".to_owned()));
    add_users_and_issuer(&cluster)?;
    add_accounts(&cluster)?;
    add_tenants(&cluster)?;
    crate::added::done(
        &cluster,
        &["config", "set", "require_credentials=1"],
        "require_credentials",
    )?;
    add_client_trust(&cluster)?;
    // Now that there are users, the lease and the idempotency key have an owner.
    let owned = cluster.http().put(format!("{}/v1/keys/owned?ttl=24h", cluster.gateway()?));
    owned.header("Idempotency-Key", "golden").body("by a user").send()?.error_for_status()?;
    values.insert("owned".to_owned(), Some("by a user".to_owned()));
    let mut tags = BTreeMap::new();
    for key in ["round-0/00", "overwritten", "counter", "leased"] {
        tags.insert(key.to_owned(), tag(&cluster, key)?);
    }
    let mut expected = Expected {
        release: env!("CARGO_PKG_VERSION").to_owned(),
        config: config(&cluster)?,
        stores: cluster.stores()?,
        values,
        tags,
        fields: fields(&cluster)?,
        changes: changes(&cluster)?,
        holders: holders(&cluster)?,
        renewals: renew_in_a_batch(&cluster)?,
        owners: owners(&cluster)?,
    };
    ensure!(!expected.changes.is_empty() && !expected.holders.is_empty());
    ensure!(expected.config.layout.majority, "commits wait for all logs");
    kill_with_log_behind(cluster, &mut expected.values)?;
    without_output(&directory)?;
    std::fs::write(work.path().join(EXPECTED), serde_json::to_vec_pretty(&expected)?)?;
    let archive = archive.to_str().context("a path that is no text")?;
    let owner = ["--owner=0", "--group=0", "--numeric-owner", "--sort=name"];
    // Most of a journal's segment is not written yet.
    tar(&[&owner[..], &["--sparse", "-czf", archive, CLUSTER, EXPECTED]].concat(), work.path())
}

/// Grants leases, and renews them in one commit. Returns the version of each one's renewal.
fn renew_in_a_batch(cluster: &Cluster) -> anyhow::Result<BTreeMap<String, Version>> {
    let secret = Secret::from_file(&cluster.directory().join("secret"))?;
    let (ids, within) = (BTreeSet::from([1, 2, 3, 4].map(LeaseId)), Duration::from_secs(20));
    let ttl = Ttl::new(RenewalBatch::LONGEST_TTL).context("an invalid TTL")?;

    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        let (runtime, gateways) = (Runtime::real(), &cluster.ready.gateways);
        let database = Database::connect(&runtime, gateways, Some(secret), within).await?;
        let grant = database.begin(within);
        ids.iter().try_for_each(|id| grant.grant_lease(*id, ttl))?;
        grant.commit().await?;

        let renewal = database.begin(within);
        renewal.renew_open_leases(&ids).await?;
        renewal.commit().await?;
        let version = renewal.versionstamp().context("no versionstamp")?.version;

        let record = database.begin(within).lease(LeaseId(1)).await?.context("no lease")?;
        ensure!(record.renewed.version < version, "the renewal has rewritten the record");
        Ok(ids.iter().map(|id| (id.to_string(), version)).collect())
    })
}

/// Returns the version of a lease's last renewal.
///
/// # Errors
/// There is no such lease.
pub fn last_renewal(cluster: &Cluster, id: &str) -> anyhow::Result<Version> {
    let mut lease: serde_json::Value = get_as_administrator(cluster, &format!("/v1/leases/{id}"))?;
    Ok(serde_json::from_value(lease["renewed"].take())?)
}

/// Writes keys that only two of the three logs get, and kills everything before the third can catch up.
fn kill_with_log_behind(
    cluster: Cluster,
    values: &mut BTreeMap<String, Option<String>>,
) -> anyhow::Result<()> {
    let log = Frozen::new(&[cluster.serving("log")?.pid.os_pid])?;
    for number in 0..5 {
        let (key, value) = (format!("on-two-logs/{number}"), format!("value {number}"));
        cluster.put(cluster.gateway()?, &key, &value)?;
        values.insert(key, Some(value));
    }

    // These come last, so that the storages have yet to apply them from the logs.
    operate_on_counters(&cluster)?;

    // The end of `plinth up` would resume the log, which has the pushes in its socket.
    log.kill();
    cluster.kill_all()
}

/// Commits the operations of [`SIGNED`].
fn operate_on_counters(cluster: &Cluster) -> anyhow::Result<()> {
    let mut mutations = Vec::new();
    for (op, operand, _) in SIGNED {
        let key = format!("signed/{op}");
        mutations.push(json!({"add": {"key": key, "operand": SIGNED_START}}));
        mutations.push(json!({op: {"key": key, "operand": operand}}));
    }
    let commit = cluster.http().post(format!("{}/v1/transactions", cluster.gateway()?));
    commit.json(&json!({"mutations": mutations})).send()?.error_for_status()?;
    Ok(())
}

/// Deletes the key `expired`, and lets that change pass from the history into its summary.
fn expire_a_deletion(cluster: &Cluster) -> anyhow::Result<()> {
    let url = format!("{}/v1/keys/expired", cluster.gateway()?);
    let written: serde_json::Value = cluster.http().put(&url).send()?.error_for_status()?.json()?;
    let version = written["version"].as_str().context("no version")?;
    cluster.http().delete(&url).send()?.error_for_status()?;

    let keep_for = |ms: u64| {
        let epoch = cluster.epoch()?;
        crate::added::done(cluster, &["config", "set", &format!("history_ms={ms}")], "history_ms")?;
        cluster.ready_above(epoch).map(drop)
    };
    keep_for(1_000)?;
    crate::eventually("the deletion expires", || {
        ensure!(cluster.http().get(format!("{url}?at={version}")).send()?.status() == 410);
        Ok(())
    })?;
    keep_for(600_000)
}

/// Returns the fields of the keys that have other than the default ones.
fn fields(cluster: &Cluster) -> anyhow::Result<BTreeMap<String, KeyFields>> {
    let keys = cluster.get_json::<KeyPage>("/v1/keys?keys_only=true")?.keys.into_iter();
    let keys = keys.filter(|it| it.fields.change_count > Some(1) || it.fields.lease_hash.is_some());
    Ok(keys.map(|it| (it.key.to_string(), it.fields)).collect())
}

/// Returns the events of configuration changes.
///
/// # Errors
/// The events cannot be read.
pub fn changes(cluster: &Cluster) -> anyhow::Result<Vec<ClusterEvent>> {
    Ok(get_as_administrator::<ClusterEvents>(cluster, "/v1/events?kind=config")?.events)
}

/// Returns the addresses of the leases' holders.
///
/// # Errors
/// The leases cannot be listed.
pub fn holders(cluster: &Cluster) -> anyhow::Result<BTreeSet<String>> {
    let list: LeaseList = get_as_administrator(cluster, "/v1/leases")?;
    Ok(list.leases.into_iter().filter_map(|lease| lease.address).collect())
}

/// Returns the names of the users who own leases.
///
/// # Errors
/// The leases cannot be listed.
pub fn owners(cluster: &Cluster) -> anyhow::Result<BTreeSet<String>> {
    let list: LeaseList = get_as_administrator(cluster, "/v1/leases")?;
    Ok(list.leases.into_iter().filter_map(|lease| lease.user).collect())
}

fn get_as_administrator<T: DeserializeOwned>(cluster: &Cluster, path: &str) -> anyhow::Result<T> {
    let token = std::fs::read_to_string(cluster.directory().join("admin-token"))?;
    let request = cluster.http().get(format!("{}{path}", cluster.gateway()?));
    Ok(request.bearer_auth(token.trim()).send()?.error_for_status()?.json()?)
}

/// Returns the whole configuration, including the users and issuers that other callers do not see.
///
/// # Errors
/// The gateway does not return it.
pub fn config(cluster: &Cluster) -> anyhow::Result<SystemConfig<ServiceRef>> {
    let request = cluster.http().get(format!("{}/v1/config", cluster.gateway()?));
    Ok(cluster.as_service(request)?.send()?.error_for_status()?.json()?)
}

fn add_users_and_issuer(cluster: &Cluster) -> anyhow::Result<()> {
    let token = std::fs::read_to_string(cluster.directory().join("admin-token"))?;
    // Every caller keeps the permissions that it had.
    let all = ["read", "write", "watch"].map(|permission| json!({ "permission": permission }));
    let named = ["worker", "Ann@example.com"].map(|name| json!({ "name": name }));
    for user in [json!({"name": "anonymous", "grants": all})].into_iter().chain(named) {
        let add = cluster.http().post(format!("{}/v1/users", cluster.gateway()?));
        add.bearer_auth(token.trim()).json(&user).send()?.error_for_status()?;
    }
    // No JWKS URL: every later test of this directory would fetch it.
    let key =
        json!({"kty": "OKP", "crv": "Ed25519", "x": "Gb9ECWmEzf6FQbrBZ9w7lshQhqowtrbLDFw4rXAxZuE"});
    let issuer =
        json!({"keys": [key.to_string()], "audience": "plinth", "subjects": {"auth0|*": "worker"}});
    let put = cluster.http().put(format!("{}/v1/issuers/login", cluster.gateway()?));
    put.bearer_auth(token.trim()).json(&issuer).send()?.error_for_status()?;
    Ok(())
}

/// Sets limits, and grants `worker` the keys of a removed user. The tests call as `anonymous`, which stays unlimited.
fn add_tenants(cluster: &Cluster) -> anyhow::Result<()> {
    for line in [
        "users limit anonymous --exempt all",
        "users limit --default --rate 500 --bytes 50MB --storage 2GB --watches 5000",
        "users limit worker --bytes 10MB --watches 100",
        "users add leaver --write=left/",
        "users remove leaver --yes",
        "users grant worker --read=left/",
    ] {
        let arguments: Vec<&str> = line.split(' ').collect();
        crate::added::done(cluster, &arguments, "")?;
    }
    Ok(())
}

/// Adds an authority for etcd's clients, and a revoked certificate. It asks a coordinator, because the cluster has no TLS.
fn add_client_trust(cluster: &Cluster) -> anyhow::Result<()> {
    let authority = plinth_tls::Authority::new("clients", &Runtime::real())?.certificate()?;
    let set = json!({"authorities": [authority.certificate], "revoked": ["1f"]});
    let put = cluster.http().put(format!("http://127.0.0.1:{}/v1/client_trust", PORTS[0]));
    cluster.as_service(put)?.json(&json!({"change": {"set": set}})).send()?.error_for_status()?;
    Ok(())
}

/// Adds a role with a range, and a user whose password is `secret`. It asks a coordinator, because `plinth up` would remember
/// a port for etcd's API, and every later test of this directory would need that port.
fn add_accounts(cluster: &Cluster) -> anyhow::Result<()> {
    let password = "$2a$04$bcI06wvhJuYJiTuKvG.7cu6vxfdQnd9NKeT8cW4B/4sFyxEGEW5Nq";
    let install = json!({
        "users": {"tenant": {"roles": ["rounds"], "password": password}},
        "roles": {"rounds": {"grants": [{"access": "read_write", "key": "round-0/", "range_end": "round-2/"}]}},
        "enable": true,
    });
    let put = cluster.http().put(format!("http://127.0.0.1:{}/v1/accounts", PORTS[0]));
    let order = json!({"change": {"install": install}});
    cluster.as_service(put)?.json(&order).send()?.error_for_status()?;
    Ok(())
}

/// A key's entity tag.
///
/// # Errors
/// The key has no value, or can't be read.
pub fn tag(cluster: &Cluster, key: &str) -> anyhow::Result<String> {
    let read = cluster.http().get(format!("{}/v1/keys/{key}", cluster.gateway()?)).send()?;
    let read = read.error_for_status()?;
    Ok(read.headers().get("etag").context("no ETag")?.to_str()?.to_owned())
}

fn write(
    cluster: &Cluster,
    round: u32,
    values: &mut BTreeMap<String, Option<String>>,
) -> anyhow::Result<()> {
    let gateway = cluster.gateway()?;
    let mut put = |key: String, value: String| -> anyhow::Result<()> {
        cluster.put(gateway, &key, &value)?;
        values.insert(key, Some(value));
        Ok(())
    };
    for number in 0..20 {
        put(format!("round-{round}/{number:02}"), format!("value {number} of round {round}"))?;
    }
    put("overwritten".to_owned(), format!("in round {round}"))?;
    // The longest value that stays in its row, and the shortest that goes to a file.
    for length in [256, 257] {
        put(format!("length-{length}"), format!("{round}").repeat(length))?;
    }
    put(format!("large-{round}"), format!("{round}").repeat(20_000))?;
    put("largest".to_owned(), format!("{round}").repeat(LARGE_VALUE_LIMIT))?;
    let removed = format!("removed-{round}");
    put(removed.clone(), "for a moment".to_owned())?;
    cluster.delete(gateway, &removed)?;
    values.insert(removed, None);
    let answer = cluster
        .http()
        .post(format!("{gateway}/v1/keys/counter/atomic"))
        .json(&json!({ "op": "add", "operand": 1 }))
        .send()?;
    let status = answer.status();
    ensure!(status.is_success(), "{status}: {}", answer.text()?);
    Ok(())
}

/// Removes the processes' output and the ballast, which are large and which nothing reads.
fn without_output(directory: &Path) -> anyhow::Result<()> {
    for entry in std::fs::read_dir(directory)? {
        let entry = entry?;
        let path = entry.path();
        if entry.file_type()?.is_dir() {
            without_output(&path)?;
            continue;
        }
        let name = entry.file_name();
        let name = name.to_string_lossy();
        // A worker's output is named for it; RocksDB's write-ahead logs are numbers.
        let is_output = name.ends_with(".log") && name.contains('-');
        if is_output || name.starts_with("LOG") || name == ".plinth-ballast" {
            std::fs::remove_file(&path)?;
        }
    }
    Ok(())
}
