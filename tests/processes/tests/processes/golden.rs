//! Every golden data directory starts, with its data and its configuration, and can be raised to the
//! newest format level. Its first recovery raises an older directory to level 27, and survives a kill in any phase.

use std::path::{Path, PathBuf};
use std::slice;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use plinth_api::Problem;
use plinth_api::coordinator::Nodes;
use plinth_api::director::LiveLayout;
use plinth_api::gateway::ClusterStatus;
use plinth_api::storage::{RangeContent, RangeRead};
use plinth_storage::format::large_values::ValueStore;
use plinth_storage::format::page::RangePage;
use plinth_storage::format::records::{self, TABLES, USER};
use plinth_storage::format::value_files::FileLimits;
use plinth_storage::shard::stream::Stream;
use plinth_store::{Batch, Disk as _, Durability, Store};
use plinth_store_rocksdb::RocksDisk;
use plinth_system_config::{
    Envelope, FORMAT_LEVEL, NodeState, Parameters, RecoveryPhase, SERVED_LEVEL,
};
use plinth_test_processes::added::{self, operate};
use plinth_test_processes::cluster::{Starting, free_port, own_findings, up, with_own_findings};
use plinth_test_processes::golden::{Expected, config};
use plinth_test_processes::{Cluster, PATIENCE, eventually, golden, processes_of, signal, stores};
use plinth_types::{KeyRange, LARGE_VALUE_LIMIT, Tag};
use rustix::process::Signal;
use serde_json::json;
use tokio::time::Instant;

use crate::Outcome;
use crate::nodes::{ADDED, done, is_listed, left, ordered, start_added};

const NODES: [&str; 3] = ["node-1", "node-2", "node-3"];

/// Returns the format level at which a directory serves until an operator raises it.
fn served_level(expected: &Expected) -> u32 {
    expected.config.format_level.max(SERVED_LEVEL)
}

/// Returns the parameters with which a directory serves. Only an older one forbids standbys or appended versionstamps.
fn served_parameters(expected: &Expected) -> Parameters {
    let forbid_standbys = u32::from(expected.config.format_level < 22);
    let mut parameters = Parameters { forbid_standbys, ..expected.config.parameters.clone() };
    if expected.config.format_level < 5 {
        parameters.legacy_versionstamps = 1;
    }
    parameters
}

/// All that was written is there.
fn is_complete(cluster: &Cluster, expected: &Expected) -> Outcome {
    for (key, value) in &expected.values {
        let found = eventually("a read", || cluster.get(cluster.gateway()?, key))?;
        ensure!(found == *value, "{key}: {found:?}");
    }
    let counter = cluster.http().get(format!("{}/v1/keys/counter", cluster.gateway()?));
    let counter = counter.send()?.error_for_status()?.bytes()?;
    ensure!(*counter == 3u64.to_le_bytes(), "{counter:?}");
    for (key, tag) in &expected.tags {
        let found = golden::tag(cluster, key)?;
        ensure!(found == *tag, "{key}: the ETag is {found}, and was {tag}");
    }
    for (key, fields) in &expected.fields {
        let found = crate::fields::fields(cluster, key)?;
        ensure!(found == *fields, "{key} has {found:?}, and had {fields:?}");
    }

    ensure!(expected.renewals.is_empty() == (expected.config.format_level < 21));
    for (id, version) in &expected.renewals {
        let found = golden::last_renewal(cluster, id)?;
        ensure!(found == *version, "lease {id} was renewed at {version}, not at {found}");
    }

    if expected.config.format_level < SERVED_LEVEL {
        let raised =
            format!("format level from {} to {SERVED_LEVEL}", expected.config.format_level);
        let changes = golden::changes(cluster)?;
        let count = changes.iter().filter(|change| change.message.starts_with(&raised)).count();
        ensure!(count == 1, "{changes:#?}");
    }
    if expected.config.format_level >= 17 {
        let (changes, holders) = (golden::changes(cluster)?, golden::holders(cluster)?);
        ensure!(expected.changes.iter().all(|it| changes.contains(it)), "{changes:#?}");
        ensure!(holders == expected.holders, "{holders:?}");
    }
    if expected.config.format_level >= 18 {
        let (config, owners) = (config(cluster)?, golden::owners(cluster)?);
        ensure!(config.parameters.require_credentials == 1, "{config:#?}");
        ensure!(config.users.values().all(|user| user.salt.is_some()), "{config:#?}");
        ensure!(owners.contains("anonymous") && owners == expected.owners, "{owners:?}");
    }
    if expected.config.format_level >= 19 {
        let config = config(cluster)?;
        ensure!(config.roles.values().any(|role| !role.grants.is_empty()), "{config:#?}");
        ensure!(config.users.values().any(|user| user.password.is_some()), "{config:#?}");
    }
    if expected.config.format_level >= 26 {
        let config = config(cluster)?;
        ensure!(config.parameters.default_watches > 0, "{config:#?}");
        ensure!(config.users.values().any(|user| user.watches.is_some()), "{config:#?}");
        ensure!(config.tenancy == expected.config.tenancy, "{config:#?}");
        ensure!(!config.tenancy.history_starts.is_empty(), "{config:#?}");
    }
    if expected.config.format_level >= 28 {
        for (op, _, result) in golden::SIGNED {
            let found = cluster.get(cluster.gateway()?, &format!("signed/{op}?as=counter"))?;
            ensure!(found == Some(result.to_string()), "{op}: {found:?}");
        }
    }
    Ok(())
}

/// The versions of keys are kept from format level 7 on. Before that, an entity tag is a hash.
fn is_versioned(cluster: &Cluster, key: &str) -> anyhow::Result<bool> {
    Ok(golden::tag(cluster, key)?.trim_matches('"').len() < 32)
}

/// Checks that status recommends the newest level to a cluster below it, without calling that a problem.
fn advises_to_raise(cluster: &Cluster, level: u32) -> Outcome {
    eventually("the notice about the format level", || {
        let status: ClusterStatus = cluster.get_json("/v1/status")?;
        ensure!(
            status.health == "ready" && own_findings(&status).is_empty(),
            "{:?}",
            status.problems
        );
        ensure!(status.notices.len() == usize::from(level < FORMAT_LEVEL), "{:?}", status.notices);
        let (succeeded, text) = operate(cluster, &["status"])?;
        ensure!(succeeded && !with_own_findings(&text).contains("problem"), "{text}");
        let command = format!("`plinth config raise {FORMAT_LEVEL}`");
        ensure!(text.contains(&command) == (level < FORMAT_LEVEL), "level {level}: {text}");
        Ok(())
    })
}

#[test]
fn status_recommends_a_higher_level_only_while_every_node_supports_it() -> Outcome {
    let directory = tempfile::tempdir()?;
    let (at, _) = golden::unpack(&golden::of_level(7), directory.path())?;
    let cluster = Cluster::start(&at)?;
    advises_to_raise(&cluster, SERVED_LEVEL)?;

    // A node that does not report may come back with an older release.
    let nodes: Nodes = cluster.get_json("/v1/nodes")?;
    let silent = nodes.nodes.iter().find(|it| it.node.as_str() == "node-3").context("node-3")?;
    signal(silent.foreman.os_pid, Signal::STOP)?;
    let withheld = eventually("the command is withheld", || {
        let (_, text) = operate(&cluster, &["status"])?;
        ensure!(text.contains("start or upgrade every process on node-3"), "{text}");
        ensure!(!text.contains("config raise"), "{text}");
        Ok(())
    });
    signal(silent.foreman.os_pid, Signal::CONT)?;
    withheld?;

    advises_to_raise(&cluster, SERVED_LEVEL)?;
    let newest = FORMAT_LEVEL.to_string();
    eventually("the level is raised", || raise(&cluster, &[&newest], true, "format level"))?;
    advises_to_raise(&cluster, FORMAT_LEVEL)?;
    cluster.stop()
}

#[test]
fn every_golden_directory_starts_with_its_data_and_configuration() -> Outcome {
    let archives = golden::archives()?;
    for known in [
        "level-1", "level-3", "level-4", "journal", "level-5", "level-6", "level-7", "level-8",
        "level-9", "level-10", "level-11", "level-12", "level-13", "level-14", "level-15",
        "level-16", "level-17", "level-18", "level-20", "level-21", "level-22", "level-23",
        "level-24", "level-25", "level-26", "level-27", "level-28",
    ] {
        ensure!(archives.contains_key(known), "{known} is missing: {archives:?}");
    }
    for (name, archive) in archives {
        let directory = tempfile::tempdir()?;
        let (cluster, expected) = golden::unpack(&archive, directory.path())?;
        let level = expected.config.format_level;
        let named = name.strip_prefix("level-").map(str::parse).transpose()?;
        ensure!(named.is_none_or(|named: u32| named == level), "{name} has level {level}");
        // Once from what the release has left, and once from what this one has made of it.
        let mut epoch = expected.config.epoch;
        for _ in 0..2 {
            let cluster = Cluster::start(&cluster)?;
            let config = config(&cluster)?;
            ensure!(cluster.source()? == "raft");
            ensure!(config.epoch > epoch, "epoch {} after {epoch}", config.epoch);
            ensure!(config.cluster_id == expected.config.cluster_id);
            ensure!(config.group_id == expected.config.group_id);
            // Below level 4, the configuration did not have the coordinators' addresses.
            let mut coordinators = config.coordinators.clone();
            if level < 4 {
                coordinators.iter_mut().for_each(|coordinator| coordinator.address = None);
            }
            ensure!(coordinators == expected.config.coordinators, "{config:#?}");
            ensure!(config.parameters == served_parameters(&expected), "{config:#?}");
            ensure!(config.users == expected.config.users, "{config:#?}");
            ensure!(config.issuers == expected.config.issuers, "{config:#?}");
            ensure!(config.client_trust == expected.config.client_trust, "{config:#?}");
            ensure!(config.client_trust.is_some() == (level >= 23), "{config:#?}");
            ensure!(config.roles == expected.config.roles, "{config:#?}");
            ensure!(config.authentication == expected.config.authentication, "{config:#?}");
            // An upgraded cluster keeps waiting for all logs.
            ensure!(config.layout.majority == (level >= 20), "{config:#?}");
            // Only the operator raises it further.
            ensure!(config.format_level == served_level(&expected), "{config:#?}");
            // A directory with several shards and no service shard gets one, which may take another recovery.
            let stores = eventually("the layout", || cluster.stores())?;
            ensure!(stores == expected.stores, "other logs or storages");
            // The summary of expired changes tells a quiet prefix from one with a deletion.
            for (prefix, status) in
                [("quiet", 200), ("expired", 410)].into_iter().filter(|_| level >= 16)
            {
                let watch =
                    format!("{}/v1/keys?prefix={prefix}&watch&after=1&wait=0s", cluster.gateway()?);
                let response = cluster.http().get(watch).send()?;
                ensure!(response.status() == status, "{name}: {prefix}: {}", response.text()?);
            }
            is_complete(&cluster, &expected)?;
            advises_to_raise(&cluster, served_level(&expected))?;
            cluster.put(cluster.gateway()?, "written", "by a later release")?;
            epoch = config.epoch;
            cluster.kill_all()?;
        }
    }
    Ok(())
}

/// Returns the directors' logs, which may not exist yet.
fn director_logs(at: &Path) -> [PathBuf; 3] {
    NODES.map(|node| at.join(node).join("director-1.log"))
}

/// Returns the furthest phase of a recovery that the directors' logs show.
fn furthest_phase(at: &Path) -> Option<RecoveryPhase> {
    let mut furthest = None;
    for log in director_logs(at) {
        // The last line may be incomplete.
        for line in std::fs::read_to_string(log).unwrap_or_default().lines() {
            let Ok(event) = serde_json::from_str::<serde_json::Value>(line) else { continue };
            let Some(phase) = event["fields"]["phase"].as_str() else { continue };
            furthest = furthest.max(phase.parse().ok());
        }
    }
    furthest
}

/// Returns the process ids of the directors, once every node has one.
fn directors(at: &Path) -> anyhow::Result<Vec<u32>> {
    let mut directors = processes_of(at)?;
    directors.retain(|os_pid| {
        let command = std::fs::read_to_string(format!("/proc/{os_pid}/cmdline"));
        command.unwrap_or_default().split('\0').nth(1) == Some("director")
    });
    ensure!(directors.len() >= NODES.len(), "only {directors:?} are running");
    Ok(directors)
}

/// Starts a cluster, and kills all its processes as soon as the recovery enters a phase. Returns the phase that it had
/// reached, which is a later one if the director was faster than the test.
fn kill_in_phase(at: &Path, phase: RecoveryPhase) -> anyhow::Result<RecoveryPhase> {
    for log in director_logs(at) {
        std::fs::write(log, "")?;
    }
    let mut command = up(at, 3)?;
    command.args(["--gateway-port", &free_port()?.to_string()]);
    command.args(["--log-format", "json", "--no-jaeger"]);
    let starting = Starting::run(command, at)?;
    let directors = eventually("the directors", || directors(at))?;

    // Most phases take a few milliseconds, which is less than `eventually` pauses.
    let deadline = Instant::now() + PATIENCE;
    while furthest_phase(at) < Some(phase) {
        ensure!(Instant::now() < deadline, "the recovery stays in {:?}", furthest_phase(at));
        std::thread::park_timeout(Duration::from_micros(200));
    }

    // Killing every process takes longer too, so the recovery is stopped first. A director may have ended by itself.
    for director in directors {
        let _ = signal(director, Signal::STOP);
    }
    starting.kill_all()?;
    furthest_phase(at).context("the logs are gone")
}

/// Each start continues from what the previous kill has left, and gets one phase further.
#[test]
fn the_first_recovery_of_an_old_directory_survives_a_kill_in_every_phase() -> Outcome {
    let mut reached = Vec::new();
    for level in [4, 7, 11, 17, 22] {
        let directory = tempfile::tempdir()?;
        let (at, expected) = golden::unpack(&golden::of_level(level), directory.path())?;
        for phase in RecoveryPhase::ALL {
            let killed = kill_in_phase(&at, phase).context(format!("level {level}, {phase}"))?;
            println!("level {level}: aimed at {phase}, killed in {killed}");
            reached.push(killed);
        }

        let cluster = Cluster::start(&at).context(format!("level {level}"))?;
        let config = config(&cluster)?;
        ensure!(config.format_level == SERVED_LEVEL, "level {level}: {config:#?}");
        ensure!(config.parameters == served_parameters(&expected), "level {level}: {config:#?}");
        is_complete(&cluster, &expected).context(format!("level {level}"))?;
        eventually("a write", || cluster.put(cluster.gateway()?, "written", "after the kills"))?;
        is_stored_at(&cluster, SERVED_LEVEL)?;
        cluster.kill_all()?;
    }

    // A busy machine may miss single phases. The level changes when the layout is recorded, so both sides of that must occur.
    let before = RecoveryPhase::Locking..RecoveryPhase::RecordingLayout;
    let after = RecoveryPhase::RecordingLayout..RecoveryPhase::FullyRecovered;
    for phases in [before, after] {
        ensure!(reached.iter().any(|phase| phases.contains(phase)), "no kill in {phases:?}");
    }
    Ok(())
}

/// A running storage would expire this history at once, so the test reads the store itself.
#[tokio::test]
async fn the_history_in_golden_directories_is_readable() -> Outcome {
    // The directories of levels 15 and 17 are those of releases 0.2.0 and 0.3.0.
    for level in [15, 17, FORMAT_LEVEL] {
        let directory = tempfile::tempdir()?;
        let (at, _) = golden::unpack(&golden::of_level(level), directory.path())?;
        // These limits matter only to writes.
        let limits = FileLimits { value_bytes: usize::MAX, file_bytes: 0 };
        let store = ValueStore::open(open_rows(&at, "node-1").await?, limits)?;
        let found = records::read(&store)?;

        // The first round wrote this key before any split, so every shard has inherited that change.
        let range = KeyRange::single(&"largest".into());
        let mut values = Vec::new();
        for (tag, position) in found.tags.iter().filter(|(tag, _)| **tag != Tag::SYSTEM) {
            let stream = Stream::restore(*tag, *position).with_archive(found.archives[tag].clone());
            let feed = stream.archived_changes(stream.archive().floor())?;
            let changes = feed.changes(&store, slice::from_ref(&range), position.version)?.changes;
            let Some(first) = changes.into_iter().next() else { continue };

            let read = RangeRead { range: range.clone(), limit: 1, reverse: false };
            let page = RangePage::new(&read, RangeContent::Rows { value_limit: u32::MAX }, 1);
            let old = stream.archived_range(&range, first.version)?.range(&store, page)?.rows.pop();
            values.extend(old.map(|it| it.row).filter(|row| first.row.as_ref() == Some(row)));
        }

        let expected = "0".repeat(LARGE_VALUE_LIMIT);
        ensure!(!values.is_empty(), "level {level}: no shard reads the replaced value");
        ensure!(values.iter().all(|row| row.value.0 == expected), "level {level}: another value");
    }
    Ok(())
}

/// Opens the rows of a node's storage, which must not be running.
async fn open_rows(at: &Path, node: &str) -> anyhow::Result<Arc<dyn Store>> {
    let path = stores::store(at, "storage-1", node);
    Ok(RocksDisk::default().open(&path, &TABLES).await?)
}

/// Gives every storage the same further rows in the format from before level 9, which no cluster writes any more.
async fn add_old_rows(at: &Path, keys: &[String], value: &str) -> Outcome {
    let mut batch = Batch::new();
    for key in keys {
        batch.put(USER, key.clone(), value.to_owned());
    }
    for node in NODES {
        let store = open_rows(at, node).await?;
        store.write(batch.clone(), Durability::Synced).await?;
    }
    Ok(())
}

#[test]
fn rows_are_converted_before_they_are_served_and_across_a_crash() -> Outcome {
    let directory = tempfile::tempdir()?;
    let (at, expected) = golden::unpack(&golden::of_level(7), directory.path())?;
    let runtime = tokio::runtime::Runtime::new()?;

    // The directory's own rows would be converted by a single write. These sort before them, so those come last.
    let keys: Vec<String> = (0..15_000).map(|number| format!("bulk/{number:05}")).collect();
    let value = "v".repeat(2_000);
    runtime.block_on(add_old_rows(&at, &keys, &value))?;

    // The storages may still be converting when the directors begin.
    kill_in_phase(&at, RecoveryPhase::Locking)?;

    let cluster = Cluster::start(&at)?;
    is_complete(&cluster, &expected)?;
    let last = &keys[keys.len() - 1];
    let before = crate::fields::put(&cluster, "written", b"after the conversion")?;
    cluster.put(cluster.gateway()?, last, "overwritten")?;
    cluster.kill_all()?;

    // A second start must not convert any row again.
    let cluster = Cluster::start(&at)?;
    is_complete(&cluster, &expected)?;
    let read = |key: &str| eventually("a read", || cluster.get(cluster.gateway()?, key));
    for key in keys.iter().step_by(499) {
        ensure!(read(key)?.as_ref() == Some(&value), "{key} has another value");
    }
    ensure!(read("written")?.as_deref() == Some("after the conversion"));
    ensure!(read(last)?.as_deref() == Some("overwritten"));
    // The history has the converted row that was replaced.
    ensure!(read(&format!("{last}?at={before}"))? == Some(value));
    cluster.stop()
}

/// A coordinator's store of a release that had no journals can't be read: it joins anew, the others go on.
#[test]
fn a_damaged_coordinator_of_an_earlier_release_joins_anew() -> Outcome {
    let archives = golden::archives()?;
    let directory = tempfile::tempdir()?;
    let archive = archives.get("level-4").context("level-4 is missing")?;
    let (cluster, expected) = golden::unpack(archive, directory.path())?;
    let store = stores::directory(&cluster, "coordinator-1", "node-2").join("store");
    let mut damaged = 0;
    for file in std::fs::read_dir(&store)? {
        let path = file?.path();
        if path.file_name().is_some_and(|name| name.to_string_lossy().starts_with("MANIFEST")) {
            std::fs::write(path, "no manifest of RocksDB")?;
            damaged += 1;
        }
    }
    ensure!(damaged == 1, "{damaged} manifests in {}", store.display());
    let cluster = Cluster::start(&cluster)?;
    is_complete(&cluster, &expected)?;
    eventually("the coordinator is a member again", || {
        let coordinators = cluster.coordinators()?;
        let status = coordinators.get("coordinator-1@node-2").context("it is not back")?;
        ensure!(status.bootstrap.source == "peers" && status.members.len() == 3, "{status:?}");
        Ok(())
    })?;
    cluster.stop()
}

/// `plinth config raise …`, which is to be done or refused with these words.
fn raise(cluster: &Cluster, arguments: &[&str], is_to_be: bool, words: &str) -> Outcome {
    let (is_done, said) = operate(cluster, &[&["config", "raise"], arguments].concat())?;
    ensure!(is_done == is_to_be && said.contains(words), "{arguments:?}: {said}");
    Ok(())
}

/// Every storage of the config team has the configuration written at a level.
fn is_stored_at(cluster: &Cluster, level: u32) -> Outcome {
    let storages = cluster.storages()?;
    let live: LiveLayout = cluster.get_json("/v1/layout")?;
    for member in live.recorded.config.layout.config_team() {
        let url = storages.get(&member.service.to_string()).context("it does not run")?;
        eventually("the level on each storage", || {
            let held = cluster.shard_config(url)?.config.context("none")?;
            let held = Envelope::open(held.as_bytes(), "plinth.system-config", FORMAT_LEVEL)?;
            ensure!(held.level() == level, "{} has level {}", member.service, held.level());
            Ok(())
        })?;
    }
    Ok(())
}

/// What has to be said, and by whom.
fn asks_for_what_it_needs(cluster: &Cluster) -> Outcome {
    let token = std::fs::read_to_string(cluster.directory().join("admin-token"))?;
    for url in [cluster.gateway()?, &cluster.of_kind("coordinator")?[0].url] {
        let put = || {
            cluster
                .http()
                .put(format!("{url}/v1/format_level"))
                .json(&json!({"level": FORMAT_LEVEL}))
        };
        let answer = put().header("If-Match", "*").send()?;
        ensure!(answer.status() == 401, "{}", answer.status());
        let answer: Problem = put().bearer_auth(token.trim()).send()?.json()?;
        ensure!(answer.code.as_str() == "precondition_required", "{answer:?}");
        let stale = put().bearer_auth(token.trim()).header("If-Match", "\"1\"");
        let answer: Problem = stale.send()?.json()?;
        ensure!(answer.code.as_str() == "precondition_failed", "{answer:?}");
    }
    Ok(())
}

#[test]
fn a_directory_of_level_1_is_raised_to_the_newest_level() -> Outcome {
    let directory = tempfile::tempdir()?;
    let (at, expected) = golden::unpack(&golden::of_level(1), directory.path())?;
    let newest = FORMAT_LEVEL.to_string();
    let cluster = Cluster::start(&at)?;
    let added = start_added(&cluster)?;
    is_listed(&cluster)?;
    let use_majority = ["config", "set", "majority_commit=1"];
    added::done(&cluster, &[&use_majority[..], &["--dry-run"]].concat(), "majority_commit")?;
    asks_for_what_it_needs(&cluster)?;
    raise(&cluster, &["1"], false, "never goes back")?;
    raise(&cluster, &[&SERVED_LEVEL.to_string()], true, "already")?;
    let above = (FORMAT_LEVEL + 1).to_string();
    raise(&cluster, &[&above], false, "this release knows no format level")?;
    raise(&cluster, &[&newest, "--without", "node-9"], false, "no node node-9 is known")?;
    // Until all of the added node's processes have started, it reads less for all that is known.
    eventually("every process says what it reads", || {
        raise(&cluster, &[&newest, "--dry-run"], true, "nothing was done")
    })?;
    ensure!(config(&cluster)?.format_level == SERVED_LEVEL);
    is_stored_at(&cluster, SERVED_LEVEL)?;
    ensure!(!is_versioned(&cluster, "overwritten")?);
    cluster.put(cluster.gateway()?, "written", "after the first recovery")?;
    ensure!(is_versioned(&cluster, "written")?);
    raise(&cluster, &[&newest], true, "is durable")?;
    is_stored_at(&cluster, FORMAT_LEVEL)?;
    raise(&cluster, &[&newest], true, "already")?;
    raise(&cluster, &[&SERVED_LEVEL.to_string()], false, "never goes back")?;

    done(&cluster, &["drain", "node-3"], "is durable")?;
    left(&cluster, "node-3", &["coordinator-1@node-3"])?;
    is_complete(&cluster, &expected)?;
    ensure!(!is_versioned(&cluster, "overwritten")?, "it has not changed since");
    cluster.put(cluster.gateway()?, "written", "at the newest level")?;
    let tag = golden::tag(&cluster, "written")?;
    ensure!(is_versioned(&cluster, "written")?, "{tag}");
    cluster.kill_all()?;
    drop(added);

    let cluster = Cluster::start(&at)?;
    let _added = start_added(&cluster)?;
    is_listed(&cluster)?;
    let config = config(&cluster)?;
    ensure!(config.format_level == FORMAT_LEVEL, "{config:#?}");
    ensure!(config.parameters == served_parameters(&expected), "{config:#?}");
    ensure!(!config.layout.majority, "{config:#?}");
    let listed = ordered(&cluster, "node-3")?.context("the order is forgotten")?;
    ensure!(listed.standing == NodeState::Draining, "{listed:?}");
    is_complete(&cluster, &expected)?;
    let written = cluster.get(cluster.gateway()?, "written")?;
    ensure!(written.as_deref() == Some("at the newest level"), "{written:?}");
    ensure!(golden::tag(&cluster, "written")? == tag);
    left(&cluster, "node-3", &["coordinator-1@node-3"])?;
    is_stored_at(&cluster, FORMAT_LEVEL)?;
    // A worker that was just started has not said yet what it reads.
    eventually("what every node reads", || {
        let nodes: Nodes = cluster.get_json("/v1/nodes")?;
        let reads: Vec<_> =
            nodes.nodes.iter().map(|report| (&report.node, report.reads())).collect();
        ensure!(reads.iter().all(|(_, reads)| *reads == Some(FORMAT_LEVEL)), "{reads:?}");
        ensure!(reads.iter().any(|(node, _)| node.as_str() == ADDED), "{reads:?}");
        Ok(())
    })?;
    cluster.stop()
}
