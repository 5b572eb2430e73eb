//! Gathers the inputs of the bootstrap's decision. Services are asked concurrently, each with a timeout. A missing
//! response means unknown, never none (invariant 11).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{join, join_all};
use plinth_api::coordinator::{BOOTSTRAP, BootstrapReport};
use plinth_api::foreman::{HEALTH, HealthQuery, NodeReport, WORKERS, Worker, WorkersQuery};
use plinth_api::{CallError, ErrorCode, Nothing, Target, log, storage};
use plinth_service::{Context, Failure};
use plinth_system_config::bootstrap::{
    ForemanReport, Held, Inputs, Kept, Known, Manifest, RaftReport, RaftState, WorkerReport,
};
use plinth_system_config::{Recorded, ShardMap, recorded_from_rows, shards_from_rows};
use plinth_telemetry::{record_error, tolerate_failures};
use plinth_types::{ClusterId, Epoch, NodeId, ServiceKind, ServiceRef, StoreId, Version};
use tokio::time::Instant;
use tracing::Instrument as _;

use super::founder::Founder;
use crate::config::{ASK_LIMIT, FOREMAN_PATIENCE};
use crate::env::Env;
use crate::faults;
use crate::traces::BootstrapTrace;

/// Asks the coordinators, foremen, storages and logs. `since` is the start of the wait for slow foremen.
///
/// # Errors
/// This coordinator's store cannot be read.
pub(crate) async fn gather(
    founder: &Founder,
    since: Instant,
    trace: &BootstrapTrace,
) -> Result<Inputs, Failure> {
    let env = founder.env();
    let own = founder.report().await?;
    let me = env.context.service().clone();
    let (mut peers, own_workers) = join(ask_peers(env, &own), own_workers(env)).await;
    let reports = merge_reports(peers.values().flatten().chain([&own]), since);

    // Ask each storage and log in those reports for its configuration.
    let mut durable: BTreeMap<StoreId, (ServiceRef, Option<Target>)> = BTreeMap::new();
    for report in reports.values() {
        add_durable(&mut durable, &report.node, &report.workers);
    }
    add_durable(&mut durable, &me.node, &own_workers);
    let responses = join_all(durable.iter().map(|(store, (service, target))| async {
        Some((*store, ask_worker(&env.context, service, target.as_ref()?, trace).await))
    }));
    let responses: BTreeMap<StoreId, WorkerResponse> =
        responses.await.into_iter().flatten().collect();

    // Those configurations may name coordinators that have not been asked yet.
    for heard in responses.values() {
        if let Known::Has(Kept::Readable(recorded)) = &heard.kept {
            env.contacts.learn_all(recorded);
        }
    }
    let is_known = |service: &ServiceRef| *service == me || peers.contains_key(service);
    let named = env.contacts.everybody().into_iter().filter(|(service, _)| !is_known(service));
    let asked = named.map(|(service, addresses)| async move {
        let report = ask_peer(env, &service, addresses).await;
        (service, report)
    });
    let more = join_all(asked).await;
    peers.extend(more);

    // Assemble the inputs. A silent peer is unknown.
    let cluster_id = env.cluster.cluster_id;
    let foremen = reports
        .into_values()
        .map(|report| {
            let workers = manifests(&report, &responses, cluster_id);
            (report.node, ForemanReport { cluster_id: report.cluster, workers })
        })
        .collect();
    let workers = responses
        .into_iter()
        .filter_map(|(store, heard)| {
            let (service, _) = durable.get(&store)?;
            let (kept, spoiled) = (heard.kept, heard.spoiled);
            Some((store, WorkerReport { service: service.clone(), kept, spoiled }))
        })
        .collect();
    let responding: Vec<u64> =
        peers.values().flatten().chain([&own]).map(|report| report.raft_id).collect();
    let state_of = |report: &BootstrapReport| raft_state(report, &responding);
    let mut inputs = Inputs {
        cluster_id,
        own: state_of(&own),
        cluster_file: env.cluster.names(),
        leaderless: peers.values().flatten().chain([&own]).filter_map(leaderless).collect(),
        peers: peers
            .into_iter()
            .map(|(service, report)| (service, report.as_ref().map_or(Known::Unknown, state_of)))
            .collect(),
        initial_nodes: env.cluster.initial_nodes.clone(),
        foremen,
        workers,
        me,
        is_patient: since.elapsed() <= FOREMAN_PATIENCE,
    };
    faults::on_inputs(env.context.runtime(), &mut inputs);
    Ok(inputs)
}

/// Merges the node reports that the coordinators have, preferring settled ones.
fn merge_reports<'a>(
    coordinators: impl Iterator<Item = &'a BootstrapReport>,
    since: Instant,
) -> BTreeMap<NodeId, NodeReport> {
    let mut reports: BTreeMap<NodeId, NodeReport> = BTreeMap::new();
    for report in coordinators.flat_map(|coordinator| &coordinator.nodes) {
        let better = reports.get(&report.node).is_none_or(|known| !known.settled);
        if better {
            reports.insert(report.node.clone(), report.clone());
        }
    }

    // A foreman that still waits for its workers may be about to name more.
    reports.retain(|_, report| report.settled || since.elapsed() > FOREMAN_PATIENCE);
    reports
}

fn leaderless(report: &BootstrapReport) -> Option<(ServiceRef, Duration)> {
    Some((report.service.clone(), Duration::from_millis(report.leaderless_ms?)))
}

/// Derives the state of a coordinator's Raft store from its report. `responding` has the Raft ids of all that reported.
fn raft_state(report: &BootstrapReport, responding: &[u64]) -> Known<RaftState> {
    let has_majority = |voters: &Vec<u64>| {
        voters.iter().filter(|id| responding.contains(id)).count() > voters.len() / 2
    };

    // A group that was renounced before it ever ran does not count.
    let group = report.group.filter(|_| report.running || !report.renounced);
    match (group, report.formatted) {
        (Some(group_id), accepted) if report.running => {
            Known::Has(RaftState::Running(RaftReport {
                group_id,
                members: report.members.iter().cloned().collect(),
                next_members: report.next_members.iter().cloned().collect(),
                has_quorum_by_id: report.voter_ids.iter().all(has_majority),
                epoch: report.epoch,
                recorded: report.configuration.clone().map(Arc::new),
                is_renounced: report.renounced,
                accepted,
            }))
        }
        (Some(group), _) | (None, Some(group)) => Known::Has(RaftState::Formatted(group)),
        (None, None) => Known::None,
    }
}

/// Asks every coordinator in the cluster file and in Raft's membership, and then the ones that they name.
async fn ask_peers(
    env: &Env,
    own: &BootstrapReport,
) -> BTreeMap<ServiceRef, Option<BootstrapReport>> {
    let mut peers = BTreeMap::new();
    own.configuration.iter().for_each(|recorded| env.contacts.learn_all(recorded));
    loop {
        let mut unasked = env.contacts.everybody();
        unasked
            .retain(|service, _| service != env.context.service() && !peers.contains_key(service));
        if unasked.is_empty() {
            return peers;
        }

        let asked = unasked.into_iter().map(|(service, addresses)| async move {
            let report = ask_peer(env, &service, addresses).await;
            (service, report)
        });
        peers.extend(join_all(asked).await);
        let heard = peers
            .values()
            .flatten()
            .filter_map(|report: &BootstrapReport| report.configuration.as_ref());
        heard.for_each(|recorded| env.contacts.learn_all(recorded));
    }
}

/// Asks a coordinator at all of its addresses, and remembers the one at which it responds.
pub(crate) async fn ask_peer(
    env: &Env,
    service: &ServiceRef,
    addresses: Vec<String>,
) -> Option<BootstrapReport> {
    let responses = addresses.iter().map(|address| async move {
        let peers = env.context.peers();
        let target = Target::address(address);
        let response = peers.call(&target, &BOOTSTRAP, &Nothing {}, None, ASK_LIMIT).await.ok()?;
        // A wrong address must not make one coordinator count as two.
        (response.service == *service).then_some((address, response))
    });
    let (address, report) = join_all(responses).await.into_iter().flatten().next()?;
    env.contacts.found(service, address);
    Some(report)
}

/// Returns the workers of this node's foreman, or none unless that foreman is healthy.
async fn own_workers(env: &Env) -> Vec<Worker> {
    let Some(foreman) = &env.foreman else { return Vec::new() };
    let peers = env.context.peers();
    let query = HealthQuery { wait: Some(format!("{}ms", ASK_LIMIT.as_millis() / 2)) };
    let health = peers.call(foreman, &HEALTH, &query, None, ASK_LIMIT).await;
    if !health.is_ok_and(|health| health.healthy) {
        return Vec::new();
    }

    let all = WorkersQuery { kind: None };
    let workers = peers.call(foreman, &WORKERS, &all, None, ASK_LIMIT).await;
    workers.map(|workers| workers.workers).unwrap_or_default()
}

pub(super) fn keeps_configuration(kind: ServiceKind) -> bool {
    matches!(kind, ServiceKind::Log | ServiceKind::Storage)
}

/// Adds a node's storages and logs to `durable`, each with its address if it has a process.
fn add_durable(
    durable: &mut BTreeMap<StoreId, (ServiceRef, Option<Target>)>,
    node: &NodeId,
    workers: &[Worker],
) {
    for worker in workers.iter().filter(|worker| keeps_configuration(worker.name.kind)) {
        let Some(store) = worker.store else { continue };
        let target = worker.pid.as_ref().map(Target::from);
        let service = ServiceRef::new(worker.name, node.clone());
        let known = durable.entry(store).or_insert((service, None));
        known.1 = target.or(known.1.take());
    }
}

fn manifests(
    report: &NodeReport,
    responses: &BTreeMap<StoreId, WorkerResponse>,
    cluster_id: ClusterId,
) -> Vec<Manifest> {
    let durable = report.workers.iter().filter(|worker| keeps_configuration(worker.name.kind));
    durable
        .filter_map(|worker| {
            let store = worker.store?;
            Some(Manifest {
                store,
                service: ServiceRef::new(worker.name, report.node.clone()),
                // A foreman takes in no worker of another cluster than its own.
                cluster_id: report.cluster.unwrap_or(cluster_id),
                held: responses.get(&store).and_then(|heard| heard.held.clone()),
            })
        })
        .collect()
}

/// The response of a storage or log.
struct WorkerResponse {
    /// The worker's newest configuration.
    kept: Known<Kept>,
    /// The damage to one of a storage's two copies, if the other is readable.
    spoiled: Option<String>,
    /// The epochs, versions and tags of the worker's data.
    held: Option<Held>,
}

async fn ask_worker(
    context: &Context,
    service: &ServiceRef,
    target: &Target,
    trace: &BootstrapTrace,
) -> WorkerResponse {
    let peers = context.peers();
    let nothing = Nothing {};
    let kept = async {
        let kept = peers.call(target, &log::KEPT, &nothing, None, ASK_LIMIT).await;
        known(kept.map(|kept| kept.recorded.map(Ok)))
    };

    // A log has one copy of the configuration.
    if service.kind() == ServiceKind::Log {
        let status = async { peers.call(target, &log::STATUS, &nothing, None, ASK_LIMIT).await };
        let (kept, status) = join(kept, status).await;
        let held = status.ok().map(|status| Held {
            epoch: status.locked,
            generation: status.generations.last().map_or(Epoch::ZERO, |last| last.epoch),
            version: status.end,
            tags: status.tags.iter().map(|extent| extent.tag).collect(),
            ..Held::default()
        });
        return WorkerResponse { kept, spoiled: None, held };
    }

    // A storage may have a second copy, in the rows of the system shard.
    let shard = read_system_shard(context, service, target, trace);
    let status = async { peers.call(target, &storage::STATUS, &nothing, None, ASK_LIMIT).await };
    let (kept, ((shard, shards), status)) = join(kept, join(shard, status)).await;

    let held = status.ok().map(|status| held_by_storage(&status, shards));
    let (kept, spoiled) = newer(kept, shard);
    WorkerResponse { kept, spoiled, held }
}

/// Reads and decodes a storage's rows of `\xff/system`. Returns the configuration, and the shards with their version, which may be
/// readable even if the configuration is not.
async fn read_system_shard(
    context: &Context,
    service: &ServiceRef,
    target: &Target,
    trace: &BootstrapTrace,
) -> (Known<Kept>, Option<(Version, ShardMap)>) {
    let span = trace.begin_read(service);
    let query = storage::ShardConfigQuery::default();
    let read = async {
        let peers = context.peers();
        let call =
            async { peers.call(target, &storage::SHARD_CONFIG, &query, None, ASK_LIMIT).await };
        tolerate_failures(call).await
    };
    let shard = match read.instrument(span.clone()).await {
        Ok(shard) => shard,
        Err(error) => return (known(Err(error)), None),
    };
    trace.record_response(service);

    let rows = || shard.shards.iter().map(|row| (row.key.as_bytes(), &row.value.0));
    let shards = shards_from_rows(rows()).ok().filter(|shards| !shards.0.is_empty());
    let recorded = shard.config.as_ref().map(|config| {
        let decoding = trace.step(&span, "decode_configuration");
        let decoded = decoding.in_scope(|| recorded_from_rows(&config.0, rows()));
        decoded.map_err(|error| {
            // The error may quote the configuration, and a trace store has no access control.
            record_error(
                &decoding,
                &"the configuration is unreadable; see `rejected` in /v1/status",
            );
            error.to_string()
        })
    });
    (known(Ok(recorded)), shards.map(|shards| (shard.version, shards)))
}

fn held_by_storage(status: &storage::Status, shards: Option<(Version, ShardMap)>) -> Held {
    let version = |tag: &storage::TagStatus| tag.version.max(tag.durable);
    let durable = status.tags.iter().map(|tag| tag.durable_epoch).max().unwrap_or_default();
    let (shards_version, shards) = shards.unzip();
    let complete = status.tags.iter().filter(|tag| tag.copying.is_none());

    Held {
        epoch: durable.max(status.epoch),
        generation: durable,
        version: status.tags.iter().map(version).max().unwrap_or_default(),
        tags: complete.map(|tag| tag.tag).collect(),
        tag_versions: status.tags.iter().map(|tag| (tag.tag, version(tag))).collect(),
        released: status.released.iter().copied().collect(),
        shards,
        shards_version: shards_version.unwrap_or_default(),
        format_level: status.format_level,
        epoch_start: status.epoch_start,
    }
}

fn known(response: Result<Option<Result<Recorded, String>>, CallError>) -> Known<Kept> {
    match response {
        Ok(None) => Known::None,
        Ok(Some(Ok(recorded))) => Known::Has(Kept::Readable(Arc::new(recorded))),
        Ok(Some(Err(reason))) => Known::Has(Kept::Corrupt(reason)),
        Err(error) if error.code() == Some(ErrorCode::Damaged) => {
            Known::Has(Kept::Corrupt(error.to_string()))
        }
        Err(_) => Known::Unknown,
    }
}

/// Returns the newer of a storage's two configurations, and the damage to the other. A readable copy always counts,
/// whereas the result is none only if both are known to be absent.
fn newer(first: Known<Kept>, second: Known<Kept>) -> (Known<Kept>, Option<String>) {
    match (first, second) {
        (Known::Has(Kept::Readable(a)), Known::Has(Kept::Readable(b))) => {
            let newest = if b.stamp() > a.stamp() { b } else { a };
            (Known::Has(Kept::Readable(newest)), None)
        }
        (readable @ Known::Has(Kept::Readable(_)), other)
        | (other, readable @ Known::Has(Kept::Readable(_))) => {
            let spoiled = match other {
                Known::Has(Kept::Corrupt(reason)) => Some(reason),
                _ => None,
            };
            (readable, spoiled)
        }
        (Known::Unknown, _) | (_, Known::Unknown) => (Known::Unknown, None),
        (corrupt @ Known::Has(_), _) | (Known::None, corrupt) => (corrupt, None),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn silence_is_never_taken_for_none() {
        let corrupt = || Known::Has(Kept::Corrupt("bad".to_owned()));
        let newer = |first, second| newer(first, second).0;
        assert_eq!(newer(Known::None, Known::None), Known::None);
        assert_eq!(newer(Known::None, Known::Unknown), Known::Unknown);
        assert_eq!(newer(Known::Unknown, Known::None), Known::Unknown);
        assert_eq!(newer(Known::None, corrupt()), corrupt());
        assert_eq!(newer(corrupt(), Known::None), corrupt());
        assert_eq!(newer(corrupt(), Known::Unknown), Known::Unknown);
    }
}
