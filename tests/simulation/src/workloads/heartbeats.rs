//! Writes one key twice a second, and checks that every kind of watcher keeps up ([`watches_do_not_stall`]).
//!
//! Unlike the model's watches, these stay open, because opening a new watch can hide a stall. The model checks the
//! contents of events.

use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use bytes::Bytes;
use futures::future::join_all;
use http::{Request, header};
use http_body_util::BodyExt as _;
use parking_lot::{Mutex, MutexGuard};
use plinth_api::backup::BackupStatus;
use plinth_api::{Endpoint, Nothing};
use plinth_etcd::WatchCreateRequest;
use plinth_runtime::Scope;
use plinth_types::{KeyRange, NodeId, Version};
use serde_json::{Value as Json, json};
use tokio::time::{sleep, timeout};

use crate::cluster::ETCD_PORT;
use crate::invariants::watches_do_not_stall::{self, Commit, WatcherState};
use crate::scene::{Scene, Stage};
use crate::user::{Fate, Gateway};

const PREFIX: &str = "heartbeat/";
const KEY: &str = "heartbeat/key";
/// The pause between two writes, reads or attempts to watch.
const INTERVAL: Duration = Duration::from_millis(500);
/// A read that takes longer does not show that a replica is current.
const READ_TIMEOUT: Duration = Duration::from_secs(1);
/// The timeout of a request for the change feed.
const FEED_TIMEOUT: Duration = Duration::from_secs(5);
/// The number of gateways that have watchers.
const GATEWAYS: usize = 3;
const BACKUP: Endpoint<Nothing, BackupStatus> = Endpoint::get("/v1/backup");

/// A way to learn of commits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WatchKind {
    /// The event stream of a range.
    Range,
    /// The event stream of one key.
    Key,
    /// A watch stream of etcd's API.
    Etcd,
    /// The backup's newest restorable version. Only scenarios have a bucket that is reliable enough for this.
    Backup,
    /// The client's change feed, polled without waiting, as the backup does.
    Feed,
}

impl WatchKind {
    /// Returns the longest that an outage may go unreported.
    fn silence(self) -> Duration {
        // etcd's streams are ended only after about 20 s without the cluster: docs/internals/etcd.md.
        Duration::from_secs(if self == WatchKind::Etcd { 30 } else { 15 })
    }
}

struct Watcher {
    kind: WatchKind,
    state: Mutex<WatcherState>,
}

impl Watcher {
    fn new(kind: WatchKind) -> Watcher {
        Watcher { kind, state: Mutex::default() }
    }

    fn state(&self) -> MutexGuard<'_, WatcherState> {
        self.state.lock()
    }
}

struct Heartbeats {
    scene: Scene,
    commits: Mutex<Vec<Commit>>,
}

/// Runs watchers of these kinds at several gateways, and one reader of the change feed.
pub(super) async fn run(scene: Scene, kinds: Vec<WatchKind>) {
    let this = Heartbeats { scene, commits: Mutex::default() };
    let gateways = this.scene.gateways.iter().rev().take(GATEWAYS);
    let watching = join_all(gateways.map(|(node, gateway)| this.watch_at(node, gateway, &kinds)));

    tokio::select! {
        biased;
        () = this.scene.until(Stage::Healed) => {}
        () = this.write() => {}
        () = this.watch_feed() => {}
        _ = watching => {}
    }
}

impl Heartbeats {
    async fn write(&self) {
        for number in 0..u64::MAX {
            let fate = self.scene.any_gateway().put(KEY, number.to_string()).await;
            if let Fate::Committed(version) = fate {
                self.commits.lock().push(Commit { version, acknowledged: self.scene.now() });
            }
            sleep(INTERVAL).await;
        }
    }

    async fn watch_at(&self, node: &NodeId, gateway: &Gateway, kinds: &[WatchKind]) {
        let watchers: Vec<Watcher> = kinds.iter().copied().map(Watcher::new).collect();
        let watching = watchers.iter().map(|watcher| {
            self.keep_watching(watcher, move |first| async move {
                match watcher.kind {
                    WatchKind::Backup => self.follow_backup(watcher, gateway).await,
                    _ => self.follow_stream(watcher, node, gateway, first).await,
                }
            })
        });

        let read = || async { gateway.get(KEY).await.is_ok() };
        tokio::join!(biased; join_all(watching), self.monitor(node.as_str(), &watchers, read));
    }

    async fn watch_feed(&self) {
        let (scope, _guard) = Scope::new();
        let database = &self.scene.database(&scope);
        let watchers = [Watcher::new(WatchKind::Feed)];
        let (watcher, ranges) = (&watchers[0], &[KeyRange::of_prefix(&PREFIX.into())]);
        let watching = self.keep_watching(watcher, move |first| async move {
            let mut after = first.minus(1);
            loop {
                after = database
                    .row_changes(ranges, after, Duration::ZERO, FEED_TIMEOUT)
                    .await?
                    .version;
                self.deliver(watcher, after);
                sleep(INTERVAL).await;
            }
        });

        let read = || async { database.get(&KEY.into(), READ_TIMEOUT).await.is_ok() };
        tokio::join!(biased; watching, self.monitor("the client", &watchers, read));
    }

    /// Checks the watchers at one place after each read there.
    async fn monitor<F: Future<Output = bool>>(
        &self,
        place: &str,
        watchers: &[Watcher],
        read: impl Fn() -> F,
    ) {
        let mut readable_since = self.scene.now();
        loop {
            sleep(INTERVAL).await;
            if timeout(READ_TIMEOUT, read()).await != Ok(true) {
                readable_since = self.scene.now();
            }

            let readable = readable_since..self.scene.now();
            for watcher @ Watcher { kind, .. } in watchers {
                let stall = watches_do_not_stall::check(
                    &self.commits.lock(),
                    *watcher.state(),
                    &readable,
                    kind.silence(),
                );
                let stall = stall.map(|stall| format!("the {kind:?} watcher at {place} {stall}"));
                self.scene.findings.report_all(watches_do_not_stall::NAME, stall);
            }
        }
    }

    /// Calls `watch` again after each error. Every watch begins with the latest commit, so that it needs little history.
    async fn keep_watching<F>(&self, watcher: &Watcher, watch: impl Fn(Version) -> F)
    where
        F: Future<Output = anyhow::Result<()>>,
    {
        loop {
            let latest = self.commits.lock().last().copied();
            if let Some(latest) = latest
                && let Err(error) = watch(latest.version).await
            {
                tracing::info!(kind = ?watcher.kind, "a watch of heartbeats failed: {error:#}");
                self.fail(watcher);
            }
            sleep(INTERVAL).await;
        }
    }

    /// Reads a stream from the version `first` on, until it fails.
    async fn follow_stream(
        &self,
        watcher: &Watcher,
        node: &NodeId,
        gateway: &Gateway,
        first: Version,
    ) -> anyhow::Result<()> {
        let opened = self.scene.now();
        let (gateway, request) = stream_request(watcher.kind, gateway, first)?;
        let reading = async {
            let mut response = gateway.open(request).await?;
            ensure!(response.status().is_success(), "the status is {}", response.status());

            let (mut buffer, mut is_unavailable) = (Vec::new(), false);
            let separator: &[u8] = if watcher.kind == WatchKind::Etcd { b"\n" } else { b"\n\n" };
            loop {
                if let Ok(frame) = timeout(INTERVAL, response.frame()).await {
                    buffer.extend(
                        frame.context("the stream has ended")??.into_data().unwrap_or_default(),
                    );
                }
                while let Some(end) = buffer.windows(separator.len()).position(|it| it == separator)
                {
                    let message =
                        String::from_utf8(buffer.drain(..end + separator.len()).collect())?;
                    let fields =
                        message.lines().filter(|it| !it.is_empty() && !it.starts_with(':'));
                    if fields.clone().next().is_some() {
                        is_unavailable = fields.clone().any(|it| it == "event: unavailable");
                    }
                    for field in fields {
                        self.deliver(
                            watcher,
                            event_version(watcher.kind, field)?.unwrap_or_default(),
                        );
                    }
                }

                // The event `unavailable` holds until the next event.
                if is_unavailable {
                    self.fail(watcher);
                }
            }
        };

        // A node that loses power may leave its connections open. A real client finds that out by keepalives.
        let disturbance = async {
            while !self.scene.weather.disturbed(node, opened) {
                sleep(INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            () = disturbance => bail!("a fault has hit the gateway"),
            result = reading => result,
        }
    }

    async fn follow_backup(&self, watcher: &Watcher, gateway: &Gateway) -> anyhow::Result<()> {
        let status = gateway.ask(&BACKUP).await?.continuous.context("no backup runs")?;
        self.deliver(watcher, status.latest.context("the backup has no snapshot")?.version);
        ensure!(status.error.is_none(), "{:?}", status.error);
        Ok(())
    }

    fn deliver(&self, watcher: &Watcher, version: Version) {
        let mut state = watcher.state();
        if version > state.delivered {
            state.delivered = version;
            self.scene.runtime.mark("heartbeats.delivered");
        }
    }

    fn fail(&self, watcher: &Watcher) {
        let mut state = watcher.state();
        state.failed_at = self.scene.now();
        if self.scene.history.record().threats.has_faults {
            state.excused_at = state.failed_at;
        }
    }
}

fn stream_request(
    kind: WatchKind,
    gateway: &Gateway,
    first: Version,
) -> anyhow::Result<(Gateway, Request<Bytes>)> {
    if kind == WatchKind::Etcd {
        let start_revision = first.0.try_into()?;
        let create = WatchCreateRequest { key: KEY.into(), start_revision, ..Default::default() };
        let head = Request::post("/v3/watch").header(header::CONTENT_TYPE, "application/json");
        let request = head.body(json!({"create_request": create}).to_string().into())?;
        return Ok((gateway.at_port(ETCD_PORT), request));
    }

    let head = Request::get(match kind {
        WatchKind::Key => format!("/v1/keys/{KEY}/watch"),
        _ => format!("/v1/keys?prefix={PREFIX}&watch&after={}", first.minus(1)),
    });
    Ok((gateway.clone(), head.header(header::ACCEPT, "text/event-stream").body(Bytes::new())?))
}

/// Returns the version of the last change in a line of a stream, or fails if the line cancels the watch.
fn event_version(kind: WatchKind, line: &str) -> anyhow::Result<Option<Version>> {
    let data: Json = serde_json::from_str(line.trim_start_matches("data:")).unwrap_or_default();
    ensure!(data["result"]["canceled"] != true, "the watch was cancelled: {line}");

    let last = |list: &Json| list.as_array().and_then(|it| it.last().cloned()).unwrap_or_default();
    let version = match kind {
        WatchKind::Etcd => last(&data["result"]["events"])["kv"]["mod_revision"].clone(),
        WatchKind::Range => last(&data["changes"])["version"].clone(),
        _ => data["version"].clone(),
    };
    Ok(version.as_u64().or_else(|| version.as_str()?.parse().ok()).map(Version))
}
