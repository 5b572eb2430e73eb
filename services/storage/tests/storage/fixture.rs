//! Logs that hold what a test puts into them.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::State;
use parking_lot::Mutex;
use plinth_api::log::{
    Entry, Generation, PopRequest, PullAnswer, PullQuery, SharedPull, SharedPullAnswer,
    TagMutations,
};
use plinth_api::{ErrorCode, Nothing};
use plinth_runtime::{Faults, Runtime, Scope, ScopeGuard};
use plinth_service::{Answer, Exit, Failure, Host, HostOptions, Json, Query, Routes, Secrets};
use plinth_types::{ClusterId, Epoch, Mutation, Pid, Tag, VERSION_GAP, Version};
use tokio::sync::watch;
use utoipa_axum::routes;

pub(crate) const CLUSTER: ClusterId = ClusterId(0xc1);

/// Records the rare paths that a storage has taken.
#[derive(Default)]
pub(crate) struct Marks(Mutex<Vec<String>>);

impl Marks {
    pub(crate) fn of(&self, mark: &str) -> usize {
        self.0.lock().iter().filter(|passed| *passed == mark).count()
    }
}

impl Faults for Marks {
    fn fires(&self, _point: &'static str) -> bool {
        false
    }

    fn passed(&self, mark: &dyn std::fmt::Display) {
        self.0.lock().push(mark.to_string());
    }
}

pub(crate) fn generation(epoch: u64, recovery_version: Version) -> Generation {
    let first_version = Version(epoch * VERSION_GAP);
    Generation { epoch: Epoch(epoch), recovery_version, first_version }
}

pub(crate) fn options(service: &str) -> HostOptions {
    HostOptions {
        service: service.parse().unwrap(),
        bind: "127.0.0.1:0".to_owned(),
        advertise: None,
        cluster: Some(CLUSTER),
        secrets: Secrets::default(),
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Held {
    pub(crate) generation: Generation,
    pub(crate) entries: Vec<Entry>,
    pub(crate) end: Version,
    pub(crate) known_committed: Version,
    pub(crate) pops: Vec<PopRequest>,
    pub(crate) pulls: usize,
    /// The tags that were asked for.
    pub(crate) pulled: BTreeSet<Tag>,
    pub(crate) broken: bool,
    /// Entries are of format level 13.
    pub(crate) row_fields: bool,
    /// What is up to here has been dropped.
    pub(crate) popped: Version,
    /// Pages end here at the latest, as where there is more than fits into one.
    pub(crate) page_end: Version,
    /// The time that a response with entries takes to arrive.
    pub(crate) transfer: Duration,
}

impl Held {
    /// How far a page can go.
    fn end(&self) -> Version {
        self.end.min(self.page_end)
    }

    fn answer(&self, query: &PullQuery) -> PullAnswer {
        let (after, end) = (query.after, self.end());
        let is_in = |entry: &&Entry| entry.version > after && entry.version <= end;
        let entries = self.entries.iter().filter(is_in).cloned();
        PullAnswer {
            entries: entries
                .filter_map(|mut entry| {
                    entry.messages.retain(|message| message.tag == query.tag);
                    (!entry.messages.is_empty()).then_some(entry)
                })
                .collect(),
            end: end.max(after),
            known_committed: self.known_committed,
            generation: Some(self.generation),
        }
    }
}

/// A faked log.
pub(crate) struct Log {
    pub(crate) pid: Pid,
    pub(crate) held: Arc<watch::Sender<Held>>,
    _end: ScopeGuard,
}

impl Log {
    pub(crate) async fn start(service: &str, generation: Generation) -> Log {
        let held = Held {
            generation,
            entries: Vec::new(),
            end: generation.recovery_version,
            known_committed: generation.recovery_version,
            pops: Vec::new(),
            pulls: 0,
            pulled: BTreeSet::new(),
            broken: false,
            row_fields: false,
            popped: Version::ZERO,
            page_end: Version(u64::MAX),
            transfer: Duration::ZERO,
        };
        let held = Arc::new(watch::Sender::new(held));
        let (scope, end) = Scope::new();
        let host = Host::bind(Runtime::real(), options(service)).await.unwrap();
        let pid = host.context().pid().clone();
        let routes = Routes::new().service(routes!(pull)).service(routes!(shared_pull));
        let routes = routes.service(routes!(pop)).with_state(held.clone());
        drop(scope.spawn("log", host.run(routes, std::future::pending::<Exit>())));
        Log { pid, held, _end: end }
    }

    /// Adds a batch, which answers its version.
    pub(crate) fn push(&self, tag: Tag, mutations: Vec<Mutation>) -> Version {
        self.held.send_modify(|held| {
            let prev = held.end;
            let version = prev.plus(10).max(held.generation.first_version);
            let (epoch, known_committed) = (held.generation.epoch, held.known_committed);
            let messages = vec![TagMutations::new(tag, mutations)];
            let traceparent =
                Some("00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01".to_owned());
            held.entries.push(Entry {
                epoch,
                prev,
                version,
                known_committed,
                messages,
                traceparent,
                row_fields: held.row_fields,
            });
            held.end = version;
        });
        self.held.borrow().end
    }

    /// Everything pushed so far becomes known to be committed.
    pub(crate) fn commit(&self) {
        self.held.send_modify(|held| held.known_committed = held.end);
    }

    /// A recovery: what is above RV is gone.
    pub(crate) fn begin(&self, generation: Generation) {
        self.held.send_modify(|held| {
            held.entries.retain(|entry| entry.version <= generation.recovery_version);
            held.end = generation.recovery_version;
            held.generation = generation;
        });
    }

    /// Everything that is known to be committed is dropped, as once all members have it.
    pub(crate) fn drop_all(&self) {
        self.held.send_modify(|held| {
            held.popped = held.known_committed;
            held.entries.retain(|entry| entry.version > held.popped);
        });
    }

    pub(crate) async fn wait_for(&self, condition: impl FnMut(&Held) -> bool) {
        let mut held = self.held.subscribe();
        let waiting = held.wait_for(condition);
        tokio::time::timeout(Duration::from_secs(10), waiting).await.unwrap().unwrap();
    }
}

type Shared = Arc<watch::Sender<Held>>;

#[utoipa::path(get, path = "/v1/entries", params(PullQuery), responses((status = 200, body = PullAnswer)))]
async fn pull(State(held): State<Shared>, Query(query): Query<PullQuery>) -> Answer<PullAnswer> {
    held.send_modify(|held| {
        held.pulls += 1;
        held.pulled.insert(query.tag);
    });
    let mut watching = held.subscribe();
    let news = |held: &Held| {
        held.broken
            || query.after < held.popped
            || held.end() > query.after
            || held.known_committed > query.known_committed
            || held.generation.epoch > query.epoch
    };
    let wait = Duration::from_millis(query.wait_ms);
    let _ = tokio::time::timeout(wait, watching.wait_for(news)).await;
    let held = held.borrow().clone();
    if query.after < held.popped {
        return Err(Failure::new(ErrorCode::TransactionTooOld, "dropped by the test"));
    }
    if held.broken {
        return Err(Failure::new(ErrorCode::NotReady, "broken by the test"));
    }

    let answer = held.answer(&query);
    if !answer.entries.is_empty() && !held.transfer.is_zero() {
        tokio::time::sleep(held.transfer).await;
    }
    Ok(Json(answer))
}

/// Has each shard send its pull alone. Such a pull does not wait, so this one pauses in its place.
#[utoipa::path(post, path = "/v1/shared_pulls", request_body = SharedPull, responses((status = 200, body = SharedPullAnswer)))]
async fn shared_pull(Json(request): Json<SharedPull>) -> Answer<SharedPullAnswer> {
    tokio::time::sleep(Duration::from_millis(5)).await;
    Ok(Json(SharedPullAnswer { answers: request.pulls.iter().map(|_| None).collect() }))
}

#[utoipa::path(post, path = "/v1/pops", request_body = PopRequest, responses((status = 200, body = Nothing)))]
async fn pop(State(held): State<Shared>, Json(request): Json<PopRequest>) -> Answer<Nothing> {
    held.send_modify(|held| held.pops.push(request));
    Ok(Json(Nothing {}))
}
