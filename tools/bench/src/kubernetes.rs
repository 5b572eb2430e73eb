//! A load like that of a Kubernetes API server: conditional updates of objects, a watch on each namespace, and paged lists.
//!
//! Each writer has its own objects, so every update must succeed and must reach its watch.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use bytes::{Buf as _, Bytes};
use futures::TryStreamExt as _;
use futures::stream::FuturesUnordered;
use plinth_etcd::{
    Compare, CompareTarget, Operand, PutRequest, PutResponse, RangeRequest, RangeResponse, Request,
    RequestOp, TxnRequest, TxnResponse, WatchAction, WatchCreateRequest, WatchRequest,
    WatchResponse,
};
use plinth_grpc::{Connection, Responses};
use plinth_runtime::Scope;
use serde::Serialize;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::Bench;
use crate::contender::{Contender, grpc_url};
use crate::table::Table;

/// Large enough that flow control never limits a server.
const WINDOW_BYTES: u32 = 64 << 20;
const NAMESPACES: usize = 1_000;
const OBJECTS: usize = 20 * NAMESPACES;
const OBJECT_BYTES: usize = 2_000;
const WRITERS: usize = 64;
const PAGE: i64 = 500;
/// All objects are listed this often, so that a faster system does not get more work.
const LIST_PERIOD: Duration = Duration::from_secs(2);
/// The time in which the last events must arrive.
const EVENT_PATIENCE: Duration = Duration::from_secs(30);
/// The time that a run may take besides its measurement. Single calls have no timeout.
const OVERHEAD_LIMIT: Duration = Duration::from_secs(180);

/// The result of one run.
#[derive(Clone, Debug, Serialize)]
struct MixResult {
    updates_per_second: f64,
    /// The median and the 99th percentile of the time from sending an update to its response.
    update_ms: [f64; 2],
    /// The same for the time from sending an update to its event.
    event_ms: [f64; 2],
    /// The median time for a whole list.
    list_ms: f64,
}

struct Mix<'a> {
    bench: &'a Bench,
    connection: Connection,
    /// Values carry the time from here to their update.
    origin: Instant,
    /// Updates that were sent and whose events have not arrived.
    unreported: Cell<i64>,
    updates: RefCell<Vec<Duration>>,
    events: RefCell<Vec<Duration>>,
}

fn namespace(index: usize) -> String {
    format!("/registry/pods/namespace-{:04}/", index % NAMESPACES)
}

/// Returns the bounds of the keys below a prefix that ends with a slash.
fn below(prefix: &str) -> (Bytes, Bytes) {
    (prefix.to_owned().into(), format!("{}0", prefix.trim_end_matches('/')).into())
}

/// Unlike the function of `futures`, this returns an error without waiting for the tasks before the one that failed.
async fn try_join_all<T>(
    tasks: impl Iterator<Item = impl Future<Output = anyhow::Result<T>>>,
) -> anyhow::Result<Vec<T>> {
    tasks.collect::<FuturesUnordered<_>>().try_collect().await
}

fn percentiles(mut times: Vec<Duration>) -> anyhow::Result<[f64; 2]> {
    ensure!(!times.is_empty(), "nothing was measured");
    times.sort_unstable();
    Ok([50, 99].map(|percent| times[times.len() * percent / 100].as_secs_f64() * 1e3))
}

/// Measures new clusters in turn, and returns each system's runs.
pub(crate) async fn run(bench: &Bench) -> anyhow::Result<Value> {
    let mut all = BTreeMap::<&str, Vec<MixResult>>::new();
    for _ in 0..bench.extent.runs {
        for contender in Contender::available(bench) {
            let name = contender.name();
            let directory = bench.fresh(&format!("kubernetes-{name}"))?;
            let mut system = contender.start(bench, &directory).await.context(name)?;
            let url = grpc_url(&system).await?;

            let outcome =
                timeout(bench.extent.measure + OVERHEAD_LIMIT, measure(bench, &url)).await;
            let mix = outcome.context("the load did not finish").context(name)?.context(name)?;
            eprintln!("bench: {name}: {mix:.1?}");
            all.entry(name).or_default().push(mix);

            system.stop().await?;
            std::fs::remove_dir_all(directory)?;
        }
    }

    let head = ["system", "updates/s", "update, ms: p50, p99", "event, ms: p50, p99", "list, ms"];
    let (mut table, results) = (Table::new(head), json!(all));
    let pair = |[median, p99]: [f64; 2]| format!("{median:.1}, {p99:.1}");
    for (name, mut runs) in all {
        runs.sort_by(|a, b| a.updates_per_second.total_cmp(&b.updates_per_second));
        let mix = &runs[(runs.len() - 1) / 2];
        let [rate, list] = [mix.updates_per_second, mix.list_ms].map(|it| format!("{it:.0}"));
        table.row([name.to_owned(), rate, pair(mix.update_ms), pair(mix.event_ms), list]);
    }
    println!("## Like Kubernetes\n\nThe run with the median rate.\n\n{table}");
    Ok(results)
}

async fn measure(bench: &Bench, url: &str) -> anyhow::Result<MixResult> {
    let (scope, _guard) = Scope::new();
    let socket = bench.world.network().connect(url.trim_start_matches("http://")).await?;
    let (connection, driver) = Connection::handshake(socket, url, WINDOW_BYTES).await?;
    drop(scope.spawn("gRPC connection", driver));

    let (unreported, updates, events) = Default::default();
    let mix = Mix { bench, connection, origin: Instant::now(), unreported, updates, events };
    let objects = try_join_all((0..WRITERS).map(|writer| mix.create(writer))).await?;
    let watches = try_join_all((0..NAMESPACES).map(|index| mix.watch(index))).await?;

    let start = Instant::now() + bench.extent.warm_up;
    let end = start + bench.extent.measure;
    let load = async {
        let writers = try_join_all(objects.into_iter().map(|own| mix.update(own, start, end)));
        let (_, lists) = futures::try_join!(writers, mix.keep_listing(start, end))?;
        mix.await_events().await?;
        anyhow::Ok(lists)
    };
    let lists = tokio::select! {
        biased;
        lists = load => lists?,
        result = try_join_all(watches.into_iter().map(|it| mix.follow(it, start))) => {
            bail!("the watches have ended: {result:?}")
        }
    };
    let updates = mix.updates.take();
    Ok(MixResult {
        updates_per_second: updates.len() as f64 / bench.extent.measure.as_secs_f64(),
        update_ms: percentiles(updates)?,
        event_ms: percentiles(mix.events.take())?,
        list_ms: percentiles(lists)?[0],
    })
}

impl Mix<'_> {
    /// Returns a put of an incompressible value that begins with the time.
    fn put(&self, key: &Bytes) -> PutRequest {
        let now = u64::try_from(self.origin.elapsed().as_micros()).unwrap_or(u64::MAX);
        let words =
            std::iter::once(now).chain(std::iter::repeat_with(|| self.bench.world.random_u64()));
        let value: Vec<_> = words.take(OBJECT_BYTES / 8).map(u64::to_be_bytes).collect();
        PutRequest {
            key: key.clone(),
            value: value.into_flattened().into(),
            ..PutRequest::default()
        }
    }

    /// Writes a writer's objects, and returns their keys and revisions.
    async fn create(&self, writer: usize) -> anyhow::Result<Vec<(Bytes, i64)>> {
        let mut objects = Vec::new();
        for index in (writer..OBJECTS).step_by(WRITERS) {
            let key = Bytes::from(format!("{}pod-{index}", namespace(index)));
            let response: PutResponse =
                self.connection.call("/etcdserverpb.KV/Put", None, &self.put(&key)).await?;
            objects.push((key, response.header.context("no header")?.revision));
        }
        Ok(objects)
    }

    async fn update(
        &self,
        mut objects: Vec<(Bytes, i64)>,
        start: Instant,
        end: Instant,
    ) -> anyhow::Result<()> {
        while Instant::now() < end {
            let index = self.bench.world.random_u64() as usize % objects.len();
            let (key, revision) = &mut objects[index];
            let only = |request| vec![RequestOp { request: Some(request) }];
            let request = TxnRequest {
                compare: vec![Compare {
                    target: CompareTarget::Mod.into(),
                    key: key.clone(),
                    operand: Some(Operand::ModRevision(*revision)),
                    ..Compare::default()
                }],
                success: only(Request::Put(self.put(key))),
                failure: only(Request::Range(RangeRequest {
                    key: key.clone(),
                    ..RangeRequest::default()
                })),
            };
            self.unreported.set(self.unreported.get() + 1);
            let sent = Instant::now();
            let response: TxnResponse =
                self.connection.call("/etcdserverpb.KV/Txn", None, &request).await?;
            ensure!(response.succeeded, "the update of {key:?} at revision {revision} has failed");
            *revision = response.header.context("no header")?.revision;
            if sent >= start {
                self.updates.borrow_mut().push(sent.elapsed());
            }
        }
        Ok(())
    }

    async fn watch(&self, index: usize) -> anyhow::Result<Responses> {
        let (key, range_end) = below(&namespace(index));
        let create =
            WatchCreateRequest { key, range_end, prev_kv: true, ..WatchCreateRequest::default() };
        let request = WatchRequest { request: Some(WatchAction::Create(create)) };
        let mut responses = self.connection.stream("/etcdserverpb.Watch/Watch", &request).await?;
        let first: WatchResponse = responses.next().await?;
        ensure!(first.created && !first.canceled, "a watch was refused: {}", first.cancel_reason);
        Ok(responses)
    }

    /// Times a watch's events. Returns only with an error.
    async fn follow(&self, mut watch: Responses, start: Instant) -> anyhow::Result<()> {
        loop {
            let response: WatchResponse = watch.next().await?;
            ensure!(!response.canceled, "a watch was cancelled: {}", response.cancel_reason);
            for event in response.events {
                ensure!(event.prev_kv.is_some(), "an event lacks the previous value");
                let micros = event.kv.context("an event lacks its key")?.value.try_get_u64()?;
                let sent = self.origin + Duration::from_micros(micros);
                self.unreported.set(self.unreported.get() - 1);
                if sent >= start {
                    self.events.borrow_mut().push(sent.elapsed());
                }
            }
        }
    }

    async fn await_events(&self) -> anyhow::Result<()> {
        let deadline = Instant::now() + EVENT_PATIENCE;
        while self.unreported.get() > 0 && Instant::now() < deadline {
            sleep(Duration::from_millis(10)).await;
        }
        let missing = self.unreported.get();
        ensure!(missing == 0, "there were {missing} more updates than events");
        Ok(())
    }

    /// Returns the duration of each list.
    async fn keep_listing(&self, mut next: Instant, end: Instant) -> anyhow::Result<Vec<Duration>> {
        let mut times = Vec::new();
        while next < end {
            sleep_until(next).await;
            let began = Instant::now();
            self.list().await?;
            times.push(began.elapsed());
            next = Instant::now().max(next + LIST_PERIOD);
        }
        Ok(times)
    }

    /// Reads all objects at the revision of the first page.
    async fn list(&self) -> anyhow::Result<()> {
        let (key, range_end) = below("/registry/pods/");
        let (mut request, mut count) =
            (RangeRequest { key, range_end, limit: PAGE, ..RangeRequest::default() }, 0);
        loop {
            let page: RangeResponse =
                self.connection.call("/etcdserverpb.KV/Range", None, &request).await?;
            count += page.kvs.len();
            let Some(last) = page.kvs.last().filter(|_| page.more) else { break };
            request.key = [&last.key[..], &[0]].concat().into();
            if request.revision == 0 {
                request.revision = page.header.context("no header")?.revision;
            }
        }
        ensure!(count == OBJECTS, "a list has {count} of {OBJECTS} objects");
        Ok(())
    }
}
