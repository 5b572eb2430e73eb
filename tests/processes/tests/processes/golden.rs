//! Every golden data directory starts, with its data and its configuration, and can be raised to the
//! newest format level.

use std::slice;
use std::sync::Arc;

use anyhow::{Context as _, ensure};
use plinth_api::Problem;
use plinth_api::coordinator::Nodes;
use plinth_api::director::LiveLayout;
use plinth_api::gateway::ClusterStatus;
use plinth_api::storage::{RangeContent, RangeRead};
use plinth_storage::compat::row_store::RowStore;
use plinth_storage::large_values::ValueStore;
use plinth_storage::page::RangePage;
use plinth_storage::records::{self, TABLES};
use plinth_storage::stream::Stream;
use plinth_store::Disk as _;
use plinth_store_rocksdb::RocksDisk;
use plinth_system_config::{Envelope, FORMAT_LEVEL, NodeState, Parameters};
use plinth_test_processes::added::operate;
use plinth_test_processes::cluster::{own_findings, with_own_findings};
use plinth_test_processes::golden::{Expected, config};
use plinth_test_processes::{Cluster, eventually, golden, signal, stores};
use plinth_types::{KeyRange, LARGE_VALUE_LIMIT, Tag};
use rustix::process::Signal;
use serde_json::json;

use crate::Outcome;
use crate::nodes::{ADDED, done, is_listed, left, ordered, refused, start_added};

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
        ensure!(text.contains("If-Match can lose updates") == (level < 9), "level {level}: {text}");
        Ok(())
    })
}

#[test]
fn status_recommends_a_higher_level_only_while_every_node_supports_it() -> Outcome {
    let directory = tempfile::tempdir()?;
    let (at, _) = golden::unpack(&golden::of_level(7), directory.path())?;
    let cluster = Cluster::start(&at)?;
    advises_to_raise(&cluster, 7)?;

    // A node that does not report may come back with an older release.
    let nodes: Nodes = cluster.get_json("/v1/nodes")?;
    let silent = nodes.nodes.iter().find(|it| it.node.as_str() == "node-3").context("node-3")?;
    signal(silent.foreman.os_pid, Signal::STOP)?;
    let withheld = eventually("the command is withheld", || {
        let (_, text) = operate(&cluster, &["status"])?;
        ensure!(text.contains("start or upgrade every process on node-3"), "{text}");
        ensure!(text.contains("If-Match") && !text.contains("config raise"), "{text}");
        Ok(())
    });
    signal(silent.foreman.os_pid, Signal::CONT)?;
    withheld?;

    advises_to_raise(&cluster, 7)?;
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
            ensure!(config.coordinators == expected.config.coordinators, "{config:#?}");
            ensure!(config.parameters == expected.config.parameters, "{config:#?}");
            ensure!(config.users == expected.config.users, "{config:#?}");
            ensure!(config.issuers == expected.config.issuers, "{config:#?}");
            ensure!(config.client_trust == expected.config.client_trust, "{config:#?}");
            ensure!(config.client_trust.is_some() == (level >= 23), "{config:#?}");
            ensure!(config.roles == expected.config.roles, "{config:#?}");
            ensure!(config.authentication == expected.config.authentication, "{config:#?}");
            // An upgraded cluster keeps waiting for all logs.
            ensure!(config.layout.majority == (level >= 20), "{config:#?}");
            // It is the operator who raises it.
            ensure!(config.format_level == level && level <= FORMAT_LEVEL, "{config:#?}");
            ensure!(cluster.stores()? == expected.stores, "other logs or storages");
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
            advises_to_raise(&cluster, level)?;
            cluster.put(cluster.gateway()?, "written", "by a later release")?;
            epoch = config.epoch;
            cluster.kill_all()?;
        }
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
        let path = stores::store(&at, "storage-1", "node-1");
        let rows = RowStore::open(RocksDisk::default().open(&path, &TABLES).await?)?;
        let store = ValueStore::open(Arc::new(rows))?;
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

/// Returns the number of storages that are converting their rows.
fn converting(cluster: &Cluster) -> anyhow::Result<usize> {
    let mut count = 0;
    for storage in cluster.storages()?.values() {
        let metrics =
            cluster.as_service(cluster.http().get(format!("{storage}/metrics")))?.send()?.text()?;
        count += metrics
            .lines()
            .filter(|it| it.starts_with("plinth_storage_converting_rows") && it.ends_with(" 1"))
            .count();
    }
    Ok(count)
}

#[test]
fn rows_are_converted_while_the_cluster_serves_and_across_a_crash() -> Outcome {
    let directory = tempfile::tempdir()?;
    let (at, expected) = golden::unpack(&golden::of_level(7), directory.path())?;
    let cluster = Cluster::start(&at)?;
    let (key, value) = (|number: usize| format!("bulk/{number:05}"), "v".repeat(2_000));
    for batch in 0..40 {
        let sets: Vec<_> = (0..500)
            .map(|it| json!({"set": {"key": key(500 * batch + it), "value": value}}))
            .collect();
        let request = || {
            cluster
                .http()
                .post(format!("{}/v1/transactions", cluster.gateway().unwrap_or_default()))
        };
        eventually("a commit", || {
            Ok(request().json(&json!({"mutations": sets})).send()?.error_for_status()?)
        })?;
    }
    let tags = |cluster: &Cluster| -> anyhow::Result<Vec<String>> {
        (0..20_000)
            .step_by(499)
            .map(|it| eventually("a read", || golden::tag(cluster, &key(it))))
            .collect()
    };
    let (before, epoch) = (tags(&cluster)?, cluster.epoch()?);
    eventually("the level is raised", || raise(&cluster, &[], true, "is durable"))?;
    cluster.ready_above(epoch)?;
    cluster.put(cluster.gateway()?, "written", "during the conversion")?;
    cluster.kill_all()?;

    let cluster = Cluster::start(&at)?;
    ensure!(tags(&cluster)? == before, "versions have changed");
    eventually("the end of the conversion", || {
        ensure!(converting(&cluster)? == 0);
        Ok(())
    })?;
    ensure!(tags(&cluster)? == before);
    is_complete(&cluster, &expected)?;
    ensure!(cluster.get(cluster.gateway()?, &key(19_999))? == Some(value));
    ensure!(cluster.get(cluster.gateway()?, "written")?.is_some());
    // The history reaches back across the change of format.
    let first = before[0].trim_matches('"');
    let page: serde_json::Value = cluster.get_json(&format!("/v1/keys?prefix=bulk/&at={first}"))?;
    ensure!(page["items"].as_array().map(Vec::len) == Some(500), "{}", page["cursor"]);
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
        let put =
            || cluster.http().put(format!("{url}/v1/format_level")).json(&json!({"level": 2}));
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
fn a_directory_of_level_1_is_raised_to_the_newest_level_and_takes_an_order_that_level_1_refuses()
-> Outcome {
    let directory = tempfile::tempdir()?;
    let (at, expected) = golden::unpack(&golden::of_level(1), directory.path())?;
    let newest = FORMAT_LEVEL.to_string();
    let cluster = Cluster::start(&at)?;
    let added = start_added(&cluster)?;
    is_listed(&cluster)?;
    // The director reads the coordinators' list of nodes once in a while.
    eventually("a refusal for the level", || {
        refused(&cluster, &["drain", "node-3"], "level 2 knows no orders about nodes")
    })?;
    asks_for_what_it_needs(&cluster)?;
    raise(&cluster, &["0"], false, "never goes back")?;
    let above = (FORMAT_LEVEL + 1).to_string();
    raise(&cluster, &[&above], false, "this release knows no format level")?;
    raise(&cluster, &[&newest, "--without", "node-9"], false, "no node node-9 is known")?;
    // Until all of the added node's processes have started, it reads less for all that is known.
    eventually("every process says what it reads", || {
        raise(&cluster, &[&newest, "--dry-run"], true, "nothing was done")
    })?;
    ensure!(config(&cluster)?.format_level == 1);
    is_stored_at(&cluster, 1)?;
    cluster.put(cluster.gateway()?, "written", "at level 1")?;
    ensure!(!is_versioned(&cluster, "written")?);
    let epoch = cluster.epoch()?;
    raise(&cluster, &[&newest], true, "is durable")?;
    cluster.ready_above(epoch)?;
    is_stored_at(&cluster, FORMAT_LEVEL)?;
    raise(&cluster, &[&newest], true, "already")?;
    raise(&cluster, &["1"], false, "never goes back")?;

    done(&cluster, &["drain", "node-3"], "is durable")?;
    left(&cluster, "node-3", &["coordinator-1@node-3"])?;
    is_complete(&cluster, &expected)?;
    ensure!(!is_versioned(&cluster, "written")?, "it has not changed since");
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
    // The old level's meaning of versionstamps has become a parameter.
    let parameters = Parameters { legacy_versionstamps: 1, ..expected.config.parameters.clone() };
    ensure!(config.parameters == parameters && !config.layout.majority, "{config:#?}");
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
