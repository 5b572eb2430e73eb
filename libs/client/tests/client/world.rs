//! A cluster that is played over HTTP, with parts that fall silent.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::State;
use parking_lot::Mutex;
use plinth_api::commit_proxy::{CommitRequest, Committed, ReadVersion, ReadVersionRequest};
use plinth_api::coordinator::{
    Appointed, Bootstrap, BootstrapReport, ProcessRow, Processes, Status,
};
use plinth_api::director::{LiveLayout, Placed};
use plinth_api::layout_updates::{ConfigUpdate, LayoutChange, LayoutUpdate, LayoutUpdateQuery};
use plinth_api::storage::{
    ChangesRequest, KeyRows, KeyRowsAnswer, KeyRowsRead, KeyRowsRequest, RangeContent, RangeRead,
    RangeRows, RangeRowsRequest, ReadAnswer, ReadRequest, RowChanges, RowWatchAnswer,
    RowWatchRequest,
};
use plinth_api::{ErrorCode, Problem, Target};
use plinth_client::Database;
use plinth_runtime::{Runtime, Scope, ScopeGuard};
use plinth_service::{
    Answer, Failure, Host, HostOptions, Json, Peers, Query, Routes, Secrets, Sender, Transport,
};
use plinth_system_config::{
    Layout, Parameters, Policies, Recorded, ResolverEntry, SERVED_LEVEL, Service, ShardMap,
    StorageMember, StorageTeam, SystemConfig,
};
use plinth_types::{
    ClusterId, ConfigVersion, Epoch, GroupId, Key, KeyRange, KeyRow, Pid, Row, ServiceRef, StoreId,
    Value, Version,
};
use utoipa_axum::routes;

use crate::memory::FakeStore;

/// Long enough for any machine; what is asserted of time stays far below.
pub(crate) const WITHIN: Duration = Duration::from_secs(20);

/// A process that plays coordinator, director, commit proxy and storage: their paths differ.
#[derive(Clone)]
pub(crate) struct Played(Arc<Mutex<Script>>);

#[derive(Default)]
pub(crate) struct Script {
    pub(crate) status: Option<Status>,
    row: Option<ProcessRow>,
    pub(crate) layout: Option<LiveLayout>,
    /// The director answers no poll.
    pub(crate) director_silent: bool,
    /// A poll for news fails after a moment, so that the client asks the coordinator for the latest epoch.
    pub(crate) director_ends_polls: bool,
    /// The proxy and the storage answer nothing.
    pub(crate) proxy_silent: bool,
    pub(crate) storage_silent: bool,
    /// Watches get no response, as from a storage that stands still. Reads are served, as by another replica.
    pub(crate) watches_silent: bool,
    /// The epoch of each watch that was requested.
    pub(crate) watched_epochs: Vec<Epoch>,
    /// How long the proxy's responses take to arrive.
    pub(crate) proxy_delay: Duration,
    /// What the proxy answers to the next commits, before it commits.
    pub(crate) refusals: Vec<ErrorCode>,
    pub(crate) commits: Vec<CommitRequest>,
    pub(crate) read_versions: usize,
    /// For how many transactions each of those was.
    pub(crate) asked_for: Vec<u32>,
    /// How many of them the proxy lets begin; all if absent.
    pub(crate) granted: Option<u32>,
    /// How many keys each batch of reads had, except for probes.
    pub(crate) batches: Vec<usize>,
    /// No batch is answered before this is true.
    pub(crate) hold: Option<tokio::sync::watch::Receiver<bool>>,
    /// How many parts of ranges were asked for.
    pub(crate) range_reads: usize,
    /// After so many of them, none is answered before this is true.
    pub(crate) hold_ranges: Option<(usize, tokio::sync::watch::Receiver<bool>)>,
    /// How long each of them takes to arrive.
    pub(crate) range_delay: Duration,
    /// No version that a batch asks for has arrived.
    pub(crate) batches_are_early: bool,
    /// The keys of ranges, in order. If there are none, ranges are read from `memory`.
    pub(crate) listed: Vec<Key>,
    /// The keys that this storage cannot read. If there are any, it cannot read changes either.
    pub(crate) damaged: Vec<Key>,
    /// A whole cluster's data, where there is to be some.
    pub(crate) memory: Option<FakeStore>,
}

impl Played {
    pub(crate) fn script<T>(&self, act: impl FnOnce(&mut Script) -> T) -> T {
        act(&mut self.0.lock())
    }
}

async fn silence(silent: bool) {
    if silent {
        std::future::pending::<()>().await;
    }
}

async fn delay_proxy_response(played: &Played) {
    let delay = played.script(|script| script.proxy_delay);
    if !delay.is_zero() {
        tokio::time::sleep(delay).await;
    }
}

fn not_ready() -> Failure {
    Failure::new(ErrorCode::NotReady, "not played")
}

#[utoipa::path(get, path = "/v1/status", responses((status = 200)))]
async fn status(State(played): State<Played>) -> Answer<Status> {
    played.script(|script| script.status.clone()).map(Json).ok_or_else(not_ready)
}

/// The one who is asked is the coordinator.
#[utoipa::path(get, path = "/v1/processes", responses((status = 200)))]
async fn processes(State(played): State<Played>) -> Answer<Processes> {
    let row = played.script(|script| script.row.clone()).ok_or_else(not_ready)?;
    Ok(Json(Processes { processes: vec![row] }))
}

#[utoipa::path(get, path = "/v1/bootstrap", responses((status = 200)))]
async fn bootstrap() -> Answer<BootstrapReport> {
    Err(not_ready())
}

#[utoipa::path(get, path = "/v1/layout/updates", responses((status = 200)))]
async fn layout(
    State(played): State<Played>,
    Query(query): Query<LayoutUpdateQuery>,
) -> Answer<LayoutUpdate> {
    silence(played.script(|script| script.director_silent)).await;
    let layout = played.script(|script| script.layout.clone()).ok_or_else(not_ready)?;
    let is_poll = query.has(&layout) && query.wait_ms > 0;
    if is_poll && played.script(|script| script.director_ends_polls) {
        tokio::time::sleep(Duration::from_millis(100)).await;
        return Err(not_ready());
    }
    // Nothing changes in a played layout: a poll for news waits for ever.
    silence(is_poll).await;

    let change = LayoutChange {
        index: layout.index,
        accepting_commits: layout.accepting_commits,
        directory: layout.directory,
        config: ConfigUpdate::Whole(Box::new(layout.recorded)),
        epoch_format_level: None,
    };
    Ok(Json(LayoutUpdate { change: Some(change) }))
}

#[utoipa::path(post, path = "/v1/read_versions", responses((status = 200)))]
async fn read_version(
    State(played): State<Played>,
    Json(request): Json<ReadVersionRequest>,
) -> Answer<ReadVersion> {
    let silent = played.script(|script| {
        script.read_versions += 1;
        script.proxy_silent
    });
    silence(silent).await;
    let version = played.script(|script| script.memory.as_ref().map(FakeStore::version));
    let version = version.unwrap_or(Version(request.epoch.0 * 100));
    let granted = played.script(|script| {
        script.asked_for.push(request.count);
        script.granted
    });
    delay_proxy_response(&played).await;
    Ok(Json(ReadVersion { version, granted, last_change: None }))
}

#[utoipa::path(post, path = "/v1/commits", responses((status = 200)))]
async fn commit(
    State(played): State<Played>,
    Json(request): Json<CommitRequest>,
) -> Answer<Committed> {
    let (silent, refusal, remembered) = played.script(|script| {
        script.commits.push(request.clone());
        let remembered = script.memory.as_mut().map(|memory| memory.commit(request));
        (script.proxy_silent, script.refusals.pop(), remembered)
    });
    silence(silent).await;
    delay_proxy_response(&played).await;
    if let Some(result) = remembered {
        return result.map(Json).map_err(|code| Failure::new(code, "played"));
    }
    match refusal {
        Some(code) => Err(Failure::from(Problem::new(code, "played"))),
        None => Ok(Json(Committed { version: Version(900), index: 0 })),
    }
}

#[utoipa::path(post, path = "/v1/reads", responses((status = 200)))]
async fn read(
    State(played): State<Played>,
    Json(request): Json<ReadRequest>,
) -> Answer<ReadAnswer> {
    silence(played.script(|script| script.storage_silent)).await;
    let damaged = played.script(|script| script.damaged.clone());
    if let Some(key) = request.keys.iter().find(|key| damaged.contains(key)) {
        return Err(corrupt(key));
    }
    if !request.ranges.is_empty() {
        let hold = played.script(|script| {
            script.range_reads += 1;
            script.hold_ranges.clone().filter(|(free, _)| script.range_reads > *free)
        });
        if let Some((_, mut hold)) = hold {
            hold.wait_for(|open| *open).await.unwrap();
        }
        let delay = played.script(|script| script.range_delay);
        if !delay.is_zero() {
            tokio::time::sleep(delay).await;
        }
    }
    if let Some(result) =
        played.script(|script| script.memory.as_ref().map(|memory| memory.read(&request)))
    {
        return result.map(Json).map_err(|code| Failure::new(code, "played"));
    }
    let values =
        request.keys.iter().map(|key| (key.as_bytes() != b"none").then(|| Value::from("v")));
    let version = request.version;
    Ok(Json(ReadAnswer { version, values: values.collect(), ranges: vec![] }))
}

#[utoipa::path(post, path = "/v1/key_rows", responses((status = 200)))]
async fn key_rows(
    State(played): State<Played>,
    Json(batch): Json<KeyRowsRequest>,
) -> Answer<KeyRowsAnswer> {
    // A read that is made alone, such as a probe, does not count as a batch.
    let is_batch = !batch.is_patient || batch.reads.len() > 1;
    if is_batch {
        let keys = batch.reads.iter().map(|read| read.keys.len()).sum();
        let hold = played.script(|script| {
            script.batches.push(keys);
            script.hold.clone()
        });
        if let Some(mut hold) = hold {
            hold.wait_for(|open| *open).await.unwrap();
        }
    }

    let mut reads = Vec::new();
    for KeyRowsRead { version, newest, keys, value_limit } in batch.reads {
        if is_batch && played.script(|script| script.batches_are_early) {
            let problem = Some(Problem::new(ErrorCode::FutureVersion, "played"));
            reads.push(KeyRows { version, rows: vec![], problem });
            continue;
        }
        let request = ReadRequest { epoch: batch.epoch, version, newest, keys, ranges: vec![] };
        reads.push(match read(State(played.clone()), Json(request)).await {
            Ok(Json(ReadAnswer { version, values, .. })) => {
                let row = |value| Row::new(value, None).limited(value_limit);
                let rows = values.into_iter().map(|value| value.map(row)).collect();
                KeyRows { version, rows, problem: None }
            }
            Err(Failure(problem)) => KeyRows { version, rows: vec![], problem: Some(*problem) },
        });
    }
    Ok(Json(KeyRowsAnswer { reads }))
}

fn corrupt(key: &Key) -> Failure {
    Problem::new(ErrorCode::Damaged, "played").with_corruption(Some(key)).into()
}

/// Reads the `listed` keys. Like a storage that reads ahead, it meets damage beyond the limit.
fn list(script: &Script, part: &RangeRead) -> Answer<RangeRows> {
    let mut keys = script.listed.clone();
    keys.retain(|key| part.range.contains(key.as_bytes()));
    if part.reverse {
        keys.reverse();
    }
    if let Some(key) = keys.iter().find(|key| script.damaged.contains(key)) {
        return Err(corrupt(key));
    }

    let unread = keys.split_off(keys.len().min(part.limit as usize));
    let last = keys.last().filter(|_| !unread.is_empty());
    let rest = last.and_then(|last| part.range.after(last, part.reverse));
    let count = keys.len() as u64;
    let rows = keys.into_iter().map(|key| KeyRow { key, row: Row::new("v".into(), None) });
    Ok(Json(RangeRows { rows: rows.collect(), count, rest }))
}

#[utoipa::path(post, path = "/v1/range_rows", responses((status = 200)))]
async fn range_rows(
    State(played): State<Played>,
    Json(request): Json<RangeRowsRequest>,
) -> Answer<RangeRows> {
    let RangeRowsRequest { epoch, version, read: part, content, .. } = request;
    if played.script(|script| !script.listed.is_empty()) {
        return played.script(|script| list(script, &part));
    }

    let ranges = vec![part.clone()];
    let request = ReadRequest { epoch, version, newest: false, keys: vec![], ranges };
    let answer = read(State(played), Json(request)).await?.0.ranges.remove(0);

    let last = answer.items.last().filter(|_| answer.more);
    let rest = last.and_then(|last| part.range.after(&last.key, part.reverse));
    let count = answer.items.len() as u64;
    let mut rows = Vec::new();
    if let RangeContent::Rows { value_limit } = content {
        for item in answer.items {
            rows.push(KeyRow {
                key: item.key,
                row: Row::new(item.value, None).limited(value_limit),
            });
        }
    }
    Ok(Json(RangeRows { rows, count, rest }))
}

#[utoipa::path(post, path = "/v1/row_watches", responses((status = 200)))]
async fn watch(
    State(played): State<Played>,
    Json(request): Json<RowWatchRequest>,
) -> Answer<RowWatchAnswer> {
    played.script(|script| script.watched_epochs.push(request.epoch));
    silence(played.script(|script| script.storage_silent || script.watches_silent)).await;
    if played.script(|script| script.damaged.contains(&request.key)) {
        return Err(corrupt(&request.key));
    }
    let row = (request.key.as_bytes() != b"none").then(|| Row::new("v".into(), None));
    let answer = request.answer(row, request.from.plus(1));
    if !answer.changed {
        tokio::time::sleep(Duration::from_millis(request.wait_ms.min(20))).await;
    }
    Ok(Json(answer))
}

#[utoipa::path(post, path = "/v1/row_changes", responses((status = 200)))]
async fn row_changes(
    State(played): State<Played>,
    Json(request): Json<ChangesRequest>,
) -> Answer<RowChanges> {
    if played.script(|script| !script.damaged.is_empty()) {
        return Err(Problem::new(ErrorCode::Damaged, "played").with_corruption(None).into());
    }
    Ok(Json(RowChanges { version: request.read_version, ..RowChanges::default() }))
}

/// Two played processes and a client. The first one is the coordinator.
pub(crate) struct World {
    _end: ScopeGuard,
    pub(crate) first: Played,
    pub(crate) second: Played,
    pids: [Pid; 2],
    pub(crate) database: Database,
}

/// How the coordinator stands among the processes.
fn row_of(pid: &Pid) -> ProcessRow {
    ProcessRow {
        service: "coordinator-1".to_owned(),
        node: pid.node.clone(),
        os_pid: pid.os_pid,
        url: format!("http://{}", pid.address),
        role: "leader".to_owned(),
    }
}

fn service(name: &str) -> ServiceRef {
    name.parse().unwrap()
}

/// Returns the one name under which a played process has all its roles.
fn name_of(pid: &Pid) -> ServiceRef {
    service(&format!("director-1@{}", pid.node))
}

async fn play(scope: &Scope, name: &str, secrets: Secrets) -> (Played, Pid) {
    let options = HostOptions {
        service: service(name),
        bind: "127.0.0.1:0".to_owned(),
        advertise: None,
        cluster: None,
        secrets,
    };
    let host = Host::bind(Runtime::real(), options).await.unwrap();
    let pid = host.context().pid().clone();
    let played = Played(Arc::default());
    played.script(|script| script.row = Some(row_of(&pid)));
    let routes = Routes::new()
        .anyone(routes!(processes))
        .service(routes!(status))
        .service(routes!(bootstrap))
        .service(routes!(layout))
        .service(routes!(read_version))
        .service(routes!(commit))
        .service(routes!(read))
        .service(routes!(key_rows))
        .service(routes!(range_rows))
        .service(routes!(watch))
        .service(routes!(row_changes))
        .with_state(played.clone());
    drop(scope.spawn("played", host.run(routes, std::future::pending())));
    (played, pid)
}

impl World {
    pub(crate) async fn new() -> World {
        World::with(Secrets::default()).await
    }

    /// One whose processes go by these secrets.
    pub(crate) async fn with(secrets: Secrets) -> World {
        let (scope, end) = Scope::new();
        let (first, first_pid) = play(&scope, "director-1@node-1", secrets.clone()).await;
        let (second, second_pid) = play(&scope, "director-1@node-2", secrets.clone()).await;
        let sender = Sender { service: Some(service("gateway-1@node-1")), secrets };
        let peers = Peers::new(Transport::new(Runtime::real(), scope.clone(), &sender));
        let database =
            Database::new(&Runtime::real(), &scope, peers, vec![Target::from(&first_pid)]);
        World { _end: end, first, second, pids: [first_pid, second_pid], database }
    }

    /// Where the coordinator answers.
    pub(crate) fn url(&self) -> String {
        format!("http://{}", self.pids[0].address)
    }

    /// Begins an epoch whose director and proxy are one of the two; both are storages.
    pub(crate) fn appoint(&self, epoch: Epoch, who: usize) {
        let pid = self.pids[who].clone();
        let up = || Service::Up(pid.clone());
        let member = |index: usize| StorageMember {
            store: StoreId(index as u128),
            service: Service::Up(self.pids[index].clone()),
        };
        let team = |tag, members| StorageTeam { tag, members, joining: vec![] };
        let remembers = self.first.script(|script| script.memory.is_some());
        // Only the first one keeps data.
        let (shards, members) = if remembers {
            (crate::memory::shards(), vec![member(0)])
        } else {
            (ShardMap::initial(), vec![member(0), member(1)])
        };
        let teams = shards.tags().into_iter().map(|tag| team(tag, members.clone())).collect();
        let layout = Layout {
            epoch,
            recovery_version: Version(1),
            first_version: Version(2),
            director: up(),
            sequencer: up(),
            commit_proxies: vec![up()],
            resolvers: vec![ResolverEntry { service: up(), range: KeyRange::all() }],
            logs: vec![],
            majority: false,
            storage_teams: teams,
        };
        let config = SystemConfig {
            cluster_id: ClusterId(1),
            group_id: GroupId(1),
            format_level: SERVED_LEVEL,
            epoch,
            config_version: ConfigVersion(1),
            coordinators: vec![],
            next_coordinators: vec![],
            parameters: Parameters::default(),
            policies: Policies::default(),
            users: BTreeMap::new(),
            issuers: BTreeMap::new(),
            client_trust: None,
            tenancy: Default::default(),
            roles: BTreeMap::new(),
            authentication: Default::default(),
            backups: Default::default(),
            sharding: Default::default(),
            versions: Default::default(),
            nodes: BTreeMap::new(),
            layout,
            shards: shards.summary(),
        };
        let written = config.map_services(|process| match process {
            Service::Up(pid) => name_of(pid),
            Service::Down(_) => unreachable!("every played service runs"),
        });
        let placed = |pid: &Pid| Placed { service: name_of(pid), pid: pid.clone() };
        let live = LiveLayout {
            index: 1,
            accepting_commits: true,
            config,
            recorded: Recorded::new(written, shards),
            directory: self.pids.iter().map(placed).collect(),
            epoch_format_level: None,
        };
        [&self.first, &self.second][who].script(|script| script.layout = Some(live));
        let status = status_of(epoch, pid);
        self.first.script(|script| script.status = Some(status));
    }
}

/// What a coordinator says while an epoch is served.
fn status_of(epoch: Epoch, pid: Pid) -> Status {
    let appointed =
        Appointed { epoch, service: service("director-1@node-1"), pid, cause: "played".to_owned() };
    Status {
        service: service("coordinator-1@node-1"),
        cluster: ClusterId(1),
        group: None,
        leader: None,
        is_leader: true,
        term: 1,
        members: vec![],
        epoch,
        director: Some(appointed),
        ready_epoch: epoch,
        phase: "accepting_commits".to_owned(),
        ready: true,
        config_version: ConfigVersion(1),
        problem: None,
        blocker: None,
        suspects: None,
        warnings: vec![],
        bootstrap: Bootstrap {
            source: "default".to_owned(),
            storage: None,
            epoch: Epoch::ZERO,
            config_version: ConfigVersion(0),
            rejected: vec![],
            waiting_for: None,
            blocker: None,
        },
    }
}
