//! What a service's code can reach: the runtime, its own identity, its peers, and what it shows of
//! itself.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use futures::future::BoxFuture;
use http::{HeaderMap, header};
use parking_lot::Mutex;
use plinth_api::common::{Check, DiskSpace, Info, MonitorLine, Readiness};
use plinth_api::foreman::CertificateStatus;
use plinth_runtime::{Runtime, Scope};
use plinth_telemetry::Metrics;
use plinth_types::{ClusterId, Epoch, Pid, ServiceRef, Version};
use tokio::sync::{Semaphore, watch};
use tokio::time::Instant;

use crate::caller::{FindUser, RefreshKeys, bearer};
use crate::cluster_cell::ClusterCell;
use crate::connections::Connections;
use crate::{Exit, Failure, KnownUser, Peers, Secrets, Transport};

/// Monitor streams that a service serves at a time.
const MONITOR_LIMIT: usize = 512;

/// Updates checks or metrics just before they are reported.
type Trial = Box<dyn Fn() -> BoxFuture<'static, ()> + Send + Sync>;

/// A service's surroundings. Cheap to clone.
#[derive(Clone)]
pub struct Context(Arc<Inner>);

struct Inner {
    runtime: Runtime,
    scope: Scope,
    service: ServiceRef,
    pid: Pid,
    peers: Peers,
    transport: Transport,
    metrics: Metrics,
    secrets: Secrets,
    find_user: OnceLock<FindUser>,
    refresh_keys: OnceLock<RefreshKeys>,
    cluster: Arc<ClusterCell>,
    started: Instant,
    line: watch::Sender<MonitorLine>,
    version: AtomicU64,
    checks: Mutex<BTreeMap<&'static str, Result<(), String>>>,
    liveness: Mutex<Result<(), String>>,
    trial: OnceLock<Trial>,
    before_metrics: Mutex<Vec<Trial>>,
    trace_ui: OnceLock<String>,
    certificate: Mutex<Option<CertificateStatus>>,
    stop: watch::Sender<bool>,
    stop_is_awaited: AtomicBool,
    monitors: Arc<Semaphore>,
    directory: OnceLock<PathBuf>,
    connections: Connections,
}

/// What a context is made of.
pub(crate) struct Parts {
    pub(crate) runtime: Runtime,
    pub(crate) scope: Scope,
    pub(crate) service: ServiceRef,
    pub(crate) pid: Pid,
    pub(crate) peers: Peers,
    pub(crate) transport: Transport,
    pub(crate) metrics: Metrics,
    pub(crate) secrets: Secrets,
    pub(crate) cluster: Arc<ClusterCell>,
}

impl Context {
    pub(crate) fn new(parts: Parts) -> Context {
        let Parts { runtime, scope, service, pid, peers, transport, metrics, secrets, cluster } =
            parts;
        let line = MonitorLine::new(Epoch::ZERO, "starting");
        Context(Arc::new(Inner {
            runtime,
            scope,
            service,
            pid,
            peers,
            transport,
            metrics,
            secrets,
            find_user: OnceLock::new(),
            refresh_keys: OnceLock::new(),
            cluster,
            started: Instant::now(),
            line: watch::Sender::new(line),
            version: AtomicU64::new(0),
            checks: Mutex::default(),
            liveness: Mutex::new(Ok(())),
            trial: OnceLock::new(),
            before_metrics: Mutex::default(),
            trace_ui: OnceLock::new(),
            certificate: Mutex::default(),
            stop: watch::Sender::new(false),
            stop_is_awaited: AtomicBool::new(false),
            monitors: Arc::new(Semaphore::new(MONITOR_LIMIT)),
            directory: OnceLock::new(),
            connections: Connections::default(),
        }))
    }

    /// The connections that others have made.
    pub(crate) fn connections(&self) -> &Connections {
        &self.0.connections
    }

    /// The world.
    #[must_use]
    pub fn runtime(&self) -> &Runtime {
        &self.0.runtime
    }

    /// Where the service spawns its tasks. They die with it; a panic in one of them ends it.
    #[must_use]
    pub fn scope(&self) -> &Scope {
        &self.0.scope
    }

    /// Which service this is.
    #[must_use]
    pub fn service(&self) -> &ServiceRef {
        &self.0.service
    }

    /// Which process this is.
    #[must_use]
    pub fn pid(&self) -> &Pid {
        &self.0.pid
    }

    /// Calls other services.
    #[must_use]
    pub fn peers(&self) -> &Peers {
        &self.0.peers
    }

    /// The service's metrics, shown at `/metrics`.
    #[must_use]
    pub fn metrics(&self) -> &Metrics {
        &self.0.metrics
    }

    /// The cluster, once it is known.
    #[must_use]
    pub fn cluster(&self) -> Option<ClusterId> {
        self.0.cluster.get()
    }

    /// Makes the cluster known: from now on requests bear it, and those of another are refused.
    pub fn set_cluster(&self, cluster: ClusterId) {
        self.0.cluster.set(cluster);
    }

    /// The epoch that the service acts in; 0 outside of one.
    #[must_use]
    pub fn epoch(&self) -> Epoch {
        self.0.line.borrow().epoch
    }

    /// Sets the epoch that `/v1/info`, the monitor stream and spans show.
    pub fn set_epoch(&self, epoch: Epoch) {
        self.0.line.send_if_modified(|line| {
            let changed = line.epoch != epoch;
            line.epoch = epoch;
            changed
        });
    }

    /// What the service says it is doing.
    #[must_use]
    pub fn state(&self) -> String {
        self.0.line.borrow().state.clone()
    }

    /// Says what the service is doing, such as a recovery phase. Monitors hear of it at once.
    pub fn set_state(&self, state: impl Into<String>) {
        let state = state.into();
        self.0.line.send_if_modified(|line| {
            let changed = line.state != state;
            line.state = state;
            changed
        });
    }

    /// Sets the newest commit version that the service knows, shown by `/v1/info`.
    pub fn set_version(&self, version: Version) {
        self.0.version.store(version.0, Ordering::Relaxed);
    }

    /// Sets a named check of `/readyz`; the error says why it does not hold. The service is ready
    /// when every check holds.
    pub fn set_check(&self, name: &'static str, result: Result<(), String>) {
        self.0.checks.lock().insert(name, result);
    }

    /// Sets the result of `/livez`. A supervisor kills what fails it, so an error must be one that only a restart cures.
    pub fn set_liveness(&self, result: Result<(), String>) {
        *self.0.liveness.lock() = result;
    }

    /// Returns the result of `/livez`.
    ///
    /// # Errors
    /// The reason why a restart is needed.
    pub fn liveness(&self) -> Result<(), String> {
        self.0.liveness.lock().clone()
    }

    pub(crate) fn remove_check(&self, name: &str) {
        self.0.checks.lock().remove(name);
    }

    /// Returns the condition of the service's TLS certificate, if it has one.
    #[must_use]
    pub fn certificate(&self) -> Option<CertificateStatus> {
        self.0.certificate.lock().clone()
    }

    /// Records the condition of the service's TLS certificate. A foreman reports it to the coordinators.
    pub fn set_certificate(&self, status: CertificateStatus) {
        *self.0.certificate.lock() = Some(status);
    }

    /// Has `/v1/info` tell the room on the disk of this directory, which may not be there yet.
    pub fn set_directory(&self, directory: impl Into<PathBuf>) {
        // It is set once, when the service starts.
        let _ = self.0.directory.set(directory.into());
    }

    fn disk(&self) -> Option<DiskSpace> {
        let runtime = &self.0.runtime;
        let space =
            self.0.directory.get()?.ancestors().find_map(|path| runtime.disk_space(path))?;
        Some(DiskSpace { free_bytes: space.free, total_bytes: space.total })
    }

    /// Has something tried each time that `/readyz` is asked, before it answers: where what a check says
    /// may change without a word. It must take a limited time, and must not keep this context alive. Only
    /// the first one counts.
    pub fn try_before_readiness(
        &self,
        trial: impl Fn() -> BoxFuture<'static, ()> + Send + Sync + 'static,
    ) {
        let _ = self.0.trial.set(Box::new(trial));
    }

    pub(crate) async fn try_checks(&self) {
        if let Some(trial) = self.0.trial.get() {
            trial().await;
        }
    }

    /// Runs `update` before each response of `/metrics`. It must take a limited time, and must not keep this context
    /// alive.
    pub fn before_metrics(
        &self,
        update: impl Fn() -> BoxFuture<'static, ()> + Send + Sync + 'static,
    ) {
        self.0.before_metrics.lock().push(Box::new(update));
    }

    pub(crate) async fn update_metrics(&self) {
        let updates: Vec<_> = {
            let callbacks = self.0.before_metrics.lock();
            callbacks.iter().map(|update| update()).collect()
        };
        futures::future::join_all(updates).await;
    }

    /// Sets the base URL of the Jaeger UI, so that responses link to their traces. Only the first call has an effect.
    pub fn set_trace_ui(&self, url: &str) {
        let _ = self.0.trace_ui.set(url.trim_end_matches('/').to_owned());
    }

    pub(crate) fn trace_ui(&self) -> Option<&str> {
        self.0.trace_ui.get().map(String::as_str)
    }

    /// Waits until the service is asked to stop. A service that waits here is given
    /// [`crate::STOP_GRACE`] to end by itself; any other service ends at once.
    pub async fn stopping(&self) {
        self.0.stop_is_awaited.store(true, Ordering::Relaxed);
        self.stop_requested().await;
    }

    pub(crate) async fn stop_requested(&self) {
        let mut stop = self.0.stop.subscribe();
        // The sender lives as long as this borrow, so the wait can't fail.
        let _ = stop.wait_for(|asked| *asked).await;
    }

    /// Asks the service to stop.
    pub fn request_stop(&self) {
        self.0.stop.send_replace(true);
    }

    /// Sends the last line of the monitor streams, with the reason, and ends them. Only the first
    /// reason counts.
    pub(crate) fn set_exit(&self, exit: &Exit) {
        self.0.line.send_if_modified(|line| {
            let first = line.exit.is_none();
            if first {
                line.exit = Some(exit.reason.clone());
                line.suspects.clone_from(&exit.suspects);
            }
            first
        });
    }

    /// The service's identity and state, as `/v1/info` tells it.
    #[must_use]
    pub fn info(&self) -> Info {
        let version = self.0.version.load(Ordering::Relaxed);
        Info {
            service: self.0.service.clone(),
            node: self.0.service.node.clone(),
            pid: self.0.pid.clone(),
            epoch: self.epoch(),
            version: (version > 0).then_some(Version(version)),
            release: env!("CARGO_PKG_VERSION").to_owned(),
            uptime_ms: u64::try_from(self.0.started.elapsed().as_millis()).unwrap_or(u64::MAX),
            disk: self.disk(),
        }
    }

    /// The checks, as `/readyz` tells them.
    #[must_use]
    pub fn readiness(&self) -> Readiness {
        let checks: Vec<Check> = self
            .0
            .checks
            .lock()
            .iter()
            .map(|(name, result)| Check {
                name: (*name).to_owned(),
                ok: result.is_ok(),
                detail: result.as_ref().err().cloned(),
            })
            .collect();
        Readiness { ready: checks.iter().all(|check| check.ok), checks }
    }

    /// Sends requests whose answers stream, or that no endpoint describes.
    #[must_use]
    pub fn transport(&self) -> &Transport {
        &self.0.transport
    }

    /// Returns the secrets by which this service tells callers apart.
    #[must_use]
    pub fn secrets(&self) -> &Secrets {
        &self.0.secrets
    }

    /// Takes users' tokens as well: `find` gets a token and the time at which its request arrived, and returns the user.
    /// It must not keep this context alive. Only the first one counts.
    pub fn know_users(
        &self,
        find: impl Fn(&[u8], Instant) -> Result<Option<KnownUser>, Failure> + Send + Sync + 'static,
    ) {
        let _ = self.0.find_user.set(Box::new(find));
    }

    /// Gives refused tokens a second chance: if `refresh` returns a future, the request waits for it and is authenticated
    /// once more. The future must take a limited time. Only the first call has an effect.
    pub fn on_refused_token(
        &self,
        refresh: impl Fn(&[u8]) -> Option<BoxFuture<'static, ()>> + Send + Sync + 'static,
    ) {
        let _ = self.0.refresh_keys.set(Box::new(refresh));
    }

    pub(crate) fn refresh_keys(&self, headers: &HeaderMap) -> Option<BoxFuture<'static, ()>> {
        self.refresh_keys_for(bearer(headers.get(header::AUTHORIZATION)?.as_bytes())?)
    }

    pub(crate) fn refresh_keys_for(&self, token: &[u8]) -> Option<BoxFuture<'static, ()>> {
        self.0.refresh_keys.get()?(token)
    }

    pub(crate) fn find_user(&self) -> Option<&FindUser> {
        self.0.find_user.get()
    }

    pub(crate) fn lines(&self) -> watch::Receiver<MonitorLine> {
        self.0.line.subscribe()
    }

    pub(crate) fn monitors(&self) -> Arc<Semaphore> {
        Arc::clone(&self.0.monitors)
    }

    /// Whether the service has ever waited for [`Context::stopping`].
    pub(crate) fn stop_is_awaited(&self) -> bool {
        self.0.stop_is_awaited.load(Ordering::Relaxed)
    }
}
