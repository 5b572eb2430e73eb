//! Traces, as a receiver outside of the cluster gets them.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use opentelemetry_proto::tonic::trace::v1::span::SpanKind;
use plinth_api::activity::SlowRequests;
use plinth_api::coordinator::ProcessRow;
use plinth_system_config::RecoveryPhase;
use plinth_test_processes::cluster::reference;
use plinth_test_processes::otlp::{Receiver, Span, Trace};
use plinth_test_processes::{Cluster, eventually, executable, signal};
use rustix::process::Signal;

use crate::Outcome;
use crate::majority::require_all_logs;

/// The levels that the Jaeger UI can indent at 1,440 pixels, and still show each name.
const MAX_DEPTH: usize = 10;

/// What all spans of a trace must be like, whatever it is about.
fn check_spans(trace: &Trace, processes: &[ProcessRow]) -> Outcome {
    let listed: BTreeMap<String, u32> =
        processes.iter().map(|row| (reference(row), row.os_pid)).collect();
    for span in trace.spans() {
        ensure!(
            listed.get(&span.instance) == Some(&span.os_pid),
            "no such process is listed: {span:?}"
        );
        let service = span.attribute("plinth.service");
        ensure!(service == Some(span.instance.as_str()), "of another service: {span:?}");
    }
    trace.check_calls()
}

/// Every span has its parent, but for the root; a call that was answered was served by somebody.
/// What was killed, such as who answered at `lost`, has taken its last spans with it.
fn is_whole(trace: &Trace, root: &Span, lost: Option<&str>) -> Outcome {
    for span in trace.spans().filter(|span| span.id != root.id) {
        ensure!(trace.parent(span).is_some(), "without its parent: {span:?}");
        let is_lost = lost.is_some() && span.attribute("plinth.peer") == lost;
        if span.kind == SpanKind::Client
            && !is_lost
            && span.attribute("http.response.status_code").is_some()
        {
            let is_served = |other: &Span| {
                let is_callee = other.kind == SpanKind::Server || other.name == "config_change";
                is_callee && other.parent.as_deref() == Some(&span.id)
            };
            ensure!(trace.spans().any(is_served), "nobody served: {span:?}");
        }
    }
    Ok(())
}

fn instances<'a>(spans: impl Iterator<Item = &'a Span>) -> BTreeSet<&'a str> {
    spans.map(|span| span.instance.as_str()).collect()
}

/// What a commit consists of below a span: proxy, resolver, every log with its fsync, and every storage's application;
/// all of one epoch and version. The system transaction also asks the sequencer, which it proves.
fn check_commit(trace: &Trace, above: &Span, epoch: u64, is_system: bool) -> Outcome {
    let epoch = epoch.to_string();
    let below: Vec<&Span> = trace.below(above).collect();
    let with = |kind: &str, name: &str| {
        let found = below.iter().filter(|span| span.is_at(kind) && span.name == name);
        let found: Vec<&Span> =
            found.copied().filter(|span| span.kind != SpanKind::Client).collect();
        found
    };
    let batches = with("commit-proxy", "commit_batch");
    ensure!(!batches.is_empty(), "no batch below {above:?}");
    let version = batches
        .iter()
        .find_map(|batch| {
            trace
                .parent(batch)
                .filter(|parent| parent.kind == SpanKind::Server)
                .and(batch.attribute("plinth.version"))
        })
        .with_context(|| format!("a batch without a version: {batches:?}"))?;
    let of_version = |span: &&&Span| span.attribute("plinth.version") == Some(version);
    for (kind, name, services) in [
        ("commit-proxy", "POST /v1/commits", 1),
        ("sequencer", "POST /v1/commit_versions", 1),
        ("resolver", "POST /v1/resolutions", 1),
        ("log", "POST /v1/entries", 3),
        ("log", "fsync", 3),
        ("sequencer", "POST /v1/committed_versions", 1),
        ("storage", "apply", 3),
    ] {
        if kind == "sequencer" && !is_system {
            continue;
        }
        let found = with(kind, name);
        let found: Vec<&&Span> = found.iter().filter(of_version).collect();
        let who = instances(found.iter().map(|span| **span));
        ensure!(who.len() == services, "{name} of version {version} at {who:?}: {below:#?}");
        for span in &found {
            ensure!(span.attribute("plinth.epoch") == Some(&epoch), "of another epoch: {span:?}");
            ensure!(span.error.is_none(), "{span:?}");
            if name == "fsync" {
                let push = trace.parent(span).context("no push")?;
                ensure!(push.name == "POST /v1/entries" && push.kind == SpanKind::Server);
            }
        }
    }
    Ok(())
}

/// Returns the phases that clients wait for.
fn traced_phases() -> impl Iterator<Item = RecoveryPhase> {
    RecoveryPhase::ALL.into_iter().filter(|phase| *phase != RecoveryPhase::FullyRecovered)
}

/// Checks that a successful recovery opens with exactly its phases, and has no errors and no probes.
fn check_phases(trace: &Trace, root: &Span) -> Outcome {
    let children = trace.spans().filter(|span| span.parent.as_ref() == Some(&root.id));
    let names: BTreeSet<&str> = children.map(|span| span.name.as_str()).collect();
    let phases: BTreeSet<&str> = traced_phases().map(RecoveryPhase::as_str).collect();
    ensure!(names == phases, "the root's children are {names:?}");

    let failed: Vec<&Span> = trace.spans().filter(|span| span.error.is_some()).collect();
    ensure!(failed.is_empty(), "{failed:#?}");
    for probe in ["GET /v1/info", "GET /v1/status", "GET /v1/monitor"] {
        ensure!(trace.named(probe).next().is_none(), "{probe} is traced");
    }
    Ok(())
}

#[test]
fn the_recovery_of_the_first_epoch_is_one_trace_through_every_service() -> Outcome {
    let receiver = Receiver::start()?;
    let directory = tempfile::tempdir()?;
    let cluster = Cluster::start_with(directory.path(), &["--otlp", receiver.url()])?;
    ensure!(cluster.ready.jaeger.is_none(), "two receivers: {:?}", cluster.ready.jaeger);
    let epoch = cluster.epoch()?;
    ensure!(epoch == 1, "a cold start took {epoch} epochs");
    let processes = cluster.ready.processes.clone();
    ensure!(processes == cluster.processes()?, "other processes than at the start");
    let leader = processes.iter().find(|row| row.role == "leader").context("no leader")?;
    let active = processes.iter().find(|row| row.role == "active").context("no director")?;
    eventually("the trace of the first recovery", || {
        let (root, trace) = receiver.recovery(epoch)?;
        is_whole(&trace, &root, None)?;
        ensure!(root.parent.is_none() && root.error.is_none(), "{root:?}");
        ensure!(root.instance == reference(leader), "begun by {root:?}");
        check_spans(&trace, &processes)?;
        let elsewhere: Vec<&Span> =
            trace.spans().filter(|span| span.attribute("plinth.epoch") != Some("1")).collect();
        ensure!(elsewhere.is_empty(), "of no or another epoch: {elsewhere:#?}");

        for phase in traced_phases() {
            let span = trace.the(phase.as_str())?;
            ensure!(span.instance == reference(active), "{span:?}");
        }
        check_phases(&trace, &root)?;
        ensure!(root.attribute("plinth.cause") == Some("cold start"), "{root:?}");
        let is_last_phase = |span: &Span| span.name == "recovery.fully_recovered";
        let last = receiver.spans()?.into_iter().find(is_last_phase).context("no last phase")?;
        ensure!(last.parent.is_none() && last.trace != root.trace, "{last:?}");
        check_commit(&trace, trace.the("system_transaction")?, epoch, true)?;
        let recording = trace.the("recording_layout")?;
        let mut below = trace.below(recording).filter(|span| span.name == "PUT /v1/holding");
        ensure!(
            below.any(|span| span.kind == SpanKind::Server && span.instance == reference(leader)),
            "not recorded at the coordinators"
        );
        let pids: BTreeSet<u32> = trace.spans().map(|span| span.os_pid).collect();
        ensure!(pids.len() >= 11, "only {} processes: {:?}", pids.len(), instances(trace.spans()));
        Ok(())
    })?;
    cluster.stop()
}

#[test]
fn a_recovery_after_a_killed_process_shows_no_errors() -> Outcome {
    let receiver = Receiver::start()?;
    let directory = tempfile::tempdir()?;
    let cluster = Cluster::start_with(directory.path(), &["--otlp", receiver.url()])?;

    // A recovery probes the dead proxy. With the majority it begins after the log's restart, and otherwise it tries to lock
    // the dead log.
    for (kind, is_majority) in [("commit-proxy", true), ("log", true), ("log", false)] {
        let before = if is_majority { cluster.epoch()? } else { require_all_logs(&cluster)? };
        cluster.kill(cluster.serving(kind)?.pid.os_pid)?;
        let epoch = cluster.ready_above(before)?;

        eventually("the trace of the recovery", || {
            let (root, trace) = receiver.recovery(epoch)?;
            is_whole(&trace, &root, None)?;
            trace.check_calls()?;
            check_phases(&trace, &root)?;
            ensure!(trace.below(trace.the("locking")?).any(|span| span.is_at("log")), "no lock");
            check_commit(&trace, trace.the("system_transaction")?, epoch, true)
        })?;
    }
    cluster.stop()
}

/// Starts a cluster that exports to `receiver`, and runs a drill. Returns the id of the trace to which the drill links.
fn drill(receiver: &Receiver, directory: &Path, name: &str) -> anyhow::Result<(Cluster, String)> {
    let flags = ["--otlp", receiver.url(), "--trace-ui", "http://ui.example"];
    let cluster = Cluster::start_with(directory, &flags)?;
    let output =
        Command::new(executable()?).args(["drill", name, "--data-dir"]).arg(directory).output()?;
    ensure!(output.status.success(), "{output:?}");

    let printed = String::from_utf8(output.stdout)?;
    let (_, link) = printed.split_once("http://ui.example/trace/").context(printed.clone())?;
    let id = link.get(..32).context("a short trace id")?;
    Ok((cluster, id.to_owned()))
}

#[test]
fn one_trace_leads_from_empty_coordinators_to_the_first_commit() -> Outcome {
    let receiver = Receiver::start()?;
    let directory = tempfile::tempdir()?;
    let (cluster, id) = drill(&receiver, directory.path(), "wipe")?;
    let epoch = cluster.epoch()?;

    eventually("the trace of the bootstrap", || {
        let trace = receiver.trace(&id)?;
        let root = trace.root()?;
        ensure!(root.name == "bootstrap" && root.is_at("coordinator"), "{root:?}");
        ensure!(trace.depth() <= MAX_DEPTH, "{} levels", trace.depth());
        trace.check_calls()?;

        let children = trace.spans().filter(|span| span.parent.as_ref() == Some(&root.id));
        let steps: BTreeSet<&str> = children.map(|span| span.name.as_str()).collect();
        let expected = ["find_storages", "read_stored_configuration", "found_group", "recovery"];
        ensure!(steps == BTreeSet::from(expected), "{steps:?}");

        // A majority of the config team is read, and each storage only until it responds.
        let reads = trace.named("read_stored_configuration").flat_map(|read| trace.below(read));
        let storages = instances(reads.filter(|span| span.is_at("storage")));
        let decoded = trace.named("decode_configuration").count();
        ensure!(storages.len() >= 2 && decoded == storages.len(), "{decoded} of {storages:?}");
        let mut causes =
            trace.named("found_group").filter_map(|span| span.attribute("plinth.cause"));
        ensure!(causes.any(|cause| cause.contains("came from storage-")), "no storage is named");

        let (recovery, phases) = receiver.recovery(epoch)?;
        ensure!(recovery.trace == id, "{recovery:?}");
        check_phases(&phases, &recovery)?;
        check_commit(&phases, phases.the("system_transaction")?, epoch, true)
    })?;
    cluster.stop()
}

#[test]
fn one_trace_shows_a_failed_system_transaction_and_the_next_director() -> Outcome {
    let receiver = Receiver::start()?;
    let directory = tempfile::tempdir()?;
    let (cluster, id) = drill(&receiver, directory.path(), "system-transaction")?;
    let epoch = cluster.epoch()?;

    eventually("the trace of both attempts", || {
        let trace = receiver.trace(&id)?;
        let blames_proxy =
            |span: &Span| span.error.as_ref().is_some_and(|why| why.contains("commit-proxy"));
        ensure!(trace.named("system_transaction").any(blames_proxy), "no transaction has failed");
        ensure!(trace.named("director_exited").any(blames_proxy), "no director has exited");

        let (recovery, phases) = receiver.recovery(epoch)?;
        ensure!(recovery.trace == id && recovery.parent.is_some(), "{recovery:?}");
        check_phases(&phases, &recovery)
    })?;

    // The outage is over, so the next recovery has a trace of its own.
    cluster.begin_recovery("another outage")?;
    let next = cluster.ready_above(epoch)?;
    let (recovery, _) = eventually("the next recovery", || receiver.recovery(next))?;
    ensure!(recovery.trace != id, "{recovery:?}");
    cluster.stop()
}

/// A caller that samples decides for the whole commit, and its trace goes on in the cluster.
#[test]
fn a_users_commit_is_traced_through_the_pipeline() -> Outcome {
    let receiver = Receiver::start()?;
    let directory = tempfile::tempdir()?;
    let cluster = Cluster::start_with(directory.path(), &["--otlp", receiver.url()])?;
    let epoch = cluster.epoch()?;
    let (id, caller) = ("0af7651916cd43dd8448eb211c80319c", "b7ad6b7169203331");
    let url = format!("{}/v1/keys/traced", cluster.gateway()?);
    let answer = cluster
        .http()
        .put(url)
        .header("traceparent", format!("00-{id}-{caller}-01"))
        .body("value")
        .send()?;
    ensure!(answer.status().is_success(), "{answer:?}");
    let link = answer.headers().get(plinth_api::HEADER_TRACE);
    ensure!(link.is_none(), "a link to a receiver, which shows no traces: {link:?}");
    eventually("the trace of the commit", || {
        let trace = receiver.trace(id)?;
        let mut requests = trace.spans().filter(|span| span.parent.as_deref() == Some(caller));
        let request = requests.next().context("no span of the caller's")?;
        ensure!(request.is_at("gateway") && request.kind == SpanKind::Server, "{request:?}");
        ensure!(request.name.starts_with("PUT /v1/keys/"), "{request:?}");
        is_whole(&trace, request, None)?;
        check_spans(&trace, &cluster.ready.processes)?;
        check_commit(&trace, request, epoch, false)
    })?;
    cluster.stop()
}

#[test]
fn a_slow_request_has_a_trace_although_it_was_not_sampled() -> Outcome {
    let receiver = Receiver::start()?;
    let directory = tempfile::tempdir()?;
    let cluster = Cluster::start_with(directory.path(), &["--otlp", receiver.url()])?;

    // The client gives up on a commit that waits for frozen logs.
    let logs = cluster.of_kind("log")?;
    logs.iter().try_for_each(|log| signal(log.os_pid, Signal::STOP))?;
    let put = cluster.http().put(format!("{}/v1/keys/private", cluster.gateway()?));
    let unsampled = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-00";
    let response = put.header("traceparent", unsampled).timeout(Duration::from_secs(1)).send();
    ensure!(response.is_err(), "{response:?}");

    let request = eventually("the slow request", || {
        let slow: SlowRequests = cluster.get_json("/v1/slow_requests")?;
        slow.requests.into_iter().find(|it| it.operation == "put").context("no put is listed")
    })?;
    logs.iter().try_for_each(|log| signal(log.os_pid, Signal::CONT))?;
    ensure!(request.outcome == "cancelled", "{request:?}");

    eventually("its trace", || {
        let trace = receiver.trace(request.trace_id.as_deref().context("no trace id")?)?;
        let root = trace.root()?;
        let stage = trace.the(&format!("stage {}", request.stage))?;
        ensure!(root.name == "slow put" && trace.is_below(stage, root));
        ensure!(
            trace.spans().all(|span| !format!("{span:?}").contains("private")),
            "the key is traced"
        );
        Ok(())
    })?;
    cluster.stop()
}

#[test]
fn a_change_of_the_configuration_is_one_trace_through_the_pipeline() -> Outcome {
    let receiver = Receiver::start()?;
    let directory = tempfile::tempdir()?;
    // In one process too, each span must belong to its own service.
    let flags = ["--one-process", "--otlp", receiver.url(), "--trace-ui", "http://ui.example"];
    let cluster = Cluster::start_with(directory.path(), &flags)?;
    let token = std::fs::read_to_string(directory.path().join("admin-token"))?;
    let request = cluster.http().patch(format!("{}/v1/config", cluster.gateway()?));
    let body = serde_json::json!({"parameters": {"storage_lost_ms": 31_000}});
    let response = request.bearer_auth(token.trim()).header("if-match", "*").json(&body).send()?;
    let link = response.error_for_status_ref()?.headers().get(plinth_api::HEADER_TRACE);
    let link = link.context("no link")?.to_str()?;
    let id = link.strip_prefix("http://ui.example/trace/").context("a link to another place")?;
    let epoch = cluster.epoch()?;
    eventually("the trace of the change", || {
        let trace = receiver.trace(id)?;
        let root = trace.root()?;
        ensure!(root.is_at("gateway"), "{root:?}");
        is_whole(&trace, root, None)?;
        ensure!(trace.depth() <= MAX_DEPTH, "{} levels", trace.depth());
        ensure!(
            trace.named("PATCH /v1/config").all(|span| span.is_at("gateway")),
            "forwarding is traced"
        );
        check_spans(&trace, &cluster.ready.processes)?;
        check_commit(&trace, trace.the("system_transaction")?, epoch, false)
    })?;
    let spans = receiver.spans()?;
    let roots = spans.iter().filter(|span| span.parent.is_none());
    let expected =
        ["bootstrap", "recovery", "recovery.fully_recovered", "config_change", "PATCH /v1/config"];
    let others: Vec<&Span> = roots.filter(|span| !expected.contains(&&*span.name)).collect();
    ensure!(others.is_empty(), "heartbeats began traces: {others:#?}");

    // Trace stores keep the ids with this mark longer. A refused request must not get it.
    ensure!(id.get(8..16) == Some("5e57e000"), "{id}");
    let request = cluster.http().patch(format!("{}/v1/config", cluster.gateway()?));
    let refused = request.header("if-match", "*").json(&body).send()?;
    let link = refused.headers().get(plinth_api::HEADER_TRACE).context("no link")?.to_str()?;
    ensure!(refused.status() == 401 && !link.contains("5e57e000"), "{link}");
    cluster.stop()
}

/// Two of the three storages are frozen, so that the next recovery stops in `system_transaction`;
/// there a component is killed. So the failure comes at a known step, however fast the machine is.
#[test]
fn a_failing_directors_trace_names_the_step() -> Outcome {
    let receiver = Receiver::start()?;
    let directory = tempfile::tempdir()?;
    let cluster = Cluster::start_with(directory.path(), &["--otlp", receiver.url()])?;
    cluster.put(cluster.gateway()?, "kept", "through a failed recovery")?;
    let before = cluster.epoch()?;
    let storages = cluster.of_kind("storage")?;
    let frozen = &storages[..2];
    for storage in frozen {
        signal(storage.os_pid, Signal::STOP)?;
    }
    cluster.begin_recovery("the storages are frozen")?;
    let failing = eventually("a recovery that waits for the storages", || {
        let status = cluster.status()?;
        let director = status.director.context("no director")?;
        let waits = director.epoch.0 > before && director.phase == "system_transaction";
        ensure!(waits, "{director:?}");
        let reason = director.stalled.context("it does not wait")?;
        ensure!(frozen.iter().any(|row| reason.contains(&reference(row))), "{reason}");
        Ok(director.epoch.0)
    })?;
    let resolver = cluster.serving_in("resolver", failing)?;
    cluster.kill(resolver.pid.os_pid)?;
    eventually("the end of the failed recovery", || receiver.recovery(failing))?;

    // The next attempt has the same trace, which is whole only once that attempt has ended.
    for storage in frozen {
        signal(storage.os_pid, Signal::CONT)?;
    }
    cluster.ready_above(failing)?;

    eventually("the trace of the failed recovery", || {
        let (root, trace) = receiver.recovery(failing)?;
        is_whole(&trace, &root, Some(&resolver.pid.address))?;
        let failed: Vec<&Span> = RecoveryPhase::ALL
            .iter()
            .flat_map(|phase| trace.named(phase.as_str()))
            .filter(|span| span.error.is_some())
            .collect();
        ensure!(failed.len() == 1 && failed[0].name == "system_transaction", "{failed:#?}");
        let who = resolver.service.to_string();
        let names = |text: &Option<String>| text.as_ref().is_some_and(|text| text.contains(&who));
        ensure!(names(&failed[0].error), "{:?} does not name {who}", failed[0]);
        let why = root.error.as_ref().context("the root has not failed")?;
        ensure!(why.contains("system_transaction") && why.contains(&who), "{why}");
        Ok(())
    })?;

    let kept = cluster.get(cluster.gateway()?, "kept")?;
    ensure!(kept.as_deref() == Some("through a failed recovery"), "{kept:?}");
    cluster.stop()
}
