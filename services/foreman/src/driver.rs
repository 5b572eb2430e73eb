//! Owns the machine: carries out its commands, keeps its records, and publishes what it knows.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::pin::pin;
use std::sync::Arc;

use futures::FutureExt as _;
use plinth_api::Target;
use plinth_api::foreman::{AnnounceResponse, NodeOrders, NodeReport};
use plinth_service::{Context, STOPPING_CHECK};
use plinth_store::{Disk, StoreError};
use plinth_system_config::{FORMAT_LEVEL, NodeState, Stamp};
use plinth_types::{ClusterId, Epoch, NodeId, ServiceKind, ServiceName, ServiceRef, StoreId};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, sleep_until};

use crate::config::{Config, GATEWAY_GRACE, LAST_REPORT, STOP_GRACE};
use crate::coordinators::{Heard, Targets};
use crate::directory::{DirectoryError, NodeDirectory};
use crate::handle::{Message, Snapshot};
use crate::planned_stop::PlannedStop;
use crate::preparation::Preparation;
use crate::records_file::RecordsFile;
use crate::removal_names::{is_set_aside, set_aside};
use crate::spawner::{Ending, Process, Spawner, WorkerOrder};
use crate::stop_wait;
use crate::workers::{Command, Refusal, WorkerRecord, Workers};

/// Bytes that are written to find out whether the disk accepts a new worker's data.
const ROOM: usize = 1 << 20;
/// The free space that a node needs for a third log. A log allocates 16 MiB at once. On a fuller disk, each recovery would
/// add a log that soon fills up too, and take the space that the storages need to empty the logs. A second log is always
/// allowed, because the cluster needs one to outlast the loss of a node.
const LEAST_FREE_BYTES: u64 = 64 << 20;

/// Sends the response to a message.
type Reply = Box<dyn FnOnce() + Send>;

fn deferred<T: Send + 'static>(caller: oneshot::Sender<T>, response: T) -> Reply {
    // The caller may have gone.
    Box::new(move || drop(caller.send(response)))
}

pub(crate) struct Driver {
    context: Context,
    config: Config,
    directory: NodeDirectory,
    records: RecordsFile,
    spawner: Arc<dyn Spawner>,
    machine: Workers,
    processes: BTreeMap<ServiceName, (u64, mpsc::Sender<()>)>,
    snapshot: watch::Sender<Arc<Snapshot>>,
    messages: mpsc::Sender<Message>,
    epoch: Instant,
    /// What is ordered about the node, by the newest configuration that was heard of.
    node_state: (Stamp, NodeState),
    /// The coordinators that were heard of.
    heard: Heard,
    /// Whether the next foreman will know them.
    is_heard_kept: bool,
    /// Where they answer.
    targets: watch::Sender<Vec<Target>>,
    /// True while the health check reports a full disk.
    is_full: bool,
    /// Why the coordinators refuse the node, while they do.
    refusal: Option<String>,
    /// The same once this foreman ends for it.
    last_refusal: Option<String>,
    planned_stop: Option<PlannedStop>,
    /// True once the signal to stop has arrived, if `--stop-wait` delays it.
    waits_to_stop: bool,
    /// True while the node may found a cluster.
    is_prepared: bool,
}

impl Driver {
    /// A driver whose machine knows what the directory tells, and has taken over or begun to start
    /// all that should run.
    ///
    /// # Errors
    /// The directory can't be read or written.
    pub(crate) async fn begin(
        context: Context,
        config: Config,
        directory: NodeDirectory,
        disk: &Arc<dyn Disk>,
        spawner: Arc<dyn Spawner>,
        messages: mpsc::Sender<Message>,
    ) -> Result<(Driver, watch::Receiver<Arc<Snapshot>>, Targets), DirectoryError> {
        let node = context.service().node.clone();
        let machine =
            Workers::new(node, config.kinds.iter().copied().collect(), directory.cluster());
        let first = Arc::new(snapshot(&context, &config, &machine));
        let (snapshot, receiver) = watch::channel(first);
        let records =
            RecordsFile::new(context.runtime().clone(), Arc::clone(disk), &config.directory);
        let heard = directory.coordinators(&**disk)?;
        let (targets, coordinators) = watch::channel(heard.targets(&config.coordinators));
        let mut driver = Driver {
            context,
            config,
            directory,
            records,
            spawner,
            machine,
            processes: BTreeMap::new(),
            snapshot,
            messages,
            epoch: Instant::now(),
            node_state: (Stamp::default(), NodeState::InUse),
            heard,
            is_heard_kept: true,
            targets,
            is_full: false,
            refusal: None,
            last_refusal: None,
            planned_stop: None,
            waits_to_stop: false,
            is_prepared: false,
        };
        driver.read_preparation(&**disk)?;
        driver.take_stock(&**disk)?;
        // What can't be noted must not be started first: the next life of this foreman would start it again.
        driver.records.keep(driver.machine.records()).await?;
        driver.after_step().await?;
        Ok((driver, receiver, coordinators))
    }

    /// Makes a planned stop wait until the cluster can spare this node, if the configuration asks for that.
    pub(crate) fn delay_planned_stop(&mut self, coordinators: &Targets) {
        let limit = self.config.stop_wait;
        if let Some(signal) = self.config.planned_stop.take_if(|_| !limit.is_zero()) {
            let (coordinators, messages) = (coordinators.clone(), self.messages.clone());
            let delayed = stop_wait::delay(&self.context, signal, limit, coordinators, messages);
            self.config.planned_stop = Some(delayed);
        }
    }

    fn take_stock(&mut self, disk: &dyn Disk) -> Result<(), DirectoryError> {
        let found = self.directory.durable_workers(disk, self.node())?;
        let lost = self.recall(disk, &found)?;
        for (name, store) in &found {
            if let Some(store) = store {
                self.machine.know(*name, *store);
            }
        }
        let now = self.epoch.elapsed();
        // What is lost starts anew, as it does under a foreman that runs.
        let durable = found.into_iter().map(|(name, _)| name).chain(lost);
        let statics = self.config.statics.clone();
        // A coordinator's directory alone is no order to run one: it may have moved elsewhere.
        let kinds = self.config.kinds.clone();
        for name in statics.into_iter().chain(durable.filter(|name| kinds.contains(&name.kind))) {
            self.machine.want(now, name);
        }
        Ok(())
    }

    /// Takes up what the foreman before knew, and answers whose directories are gone. Their old stores
    /// are told until the new ones are there: a caller must not conclude that there was nothing.
    fn recall(
        &mut self,
        disk: &dyn Disk,
        found: &[(ServiceName, Option<StoreId>)],
    ) -> Result<Vec<ServiceName>, DirectoryError> {
        let entries = disk.list(&self.config.directory)?;
        let mut lost = Vec::new();
        for record in self.directory.records(disk)? {
            let lives = self.take_over(&record);
            let Some(store) = record.store else { continue };
            let is_here = lives || found.iter().any(|(name, _)| *name == record.name);
            if !is_here && is_set_aside(&entries, record.name, store) {
                // The foreman before ended while it removed it.
                continue;
            }
            self.machine.know(record.name, store);
            if !is_here && !record.announced {
                lost.push(record.name);
            }
        }
        Ok(lost)
    }

    /// Takes over a worker that the foreman before started. Whether it lives.
    fn take_over(&mut self, record: &WorkerRecord) -> bool {
        let Some(process) = record.process else { return false };
        let Some(handle) = self.spawner.adopt(process, &self.log(record.name)) else {
            return false;
        };
        tracing::info!(worker = %record.name, os_pid = process.os_pid, "a living worker is taken over");
        let now = self.epoch.elapsed();
        let number = self.machine.adopt(now, record.name, process, record.incarnation);
        self.watch(record.name, number, handle);
        true
    }

    /// Runs until a stop is asked for, or the node's name turns out to be another one's; then ends the workers.
    /// Answers why the node was refused, if it was.
    ///
    /// # Errors
    /// The directory can't be written any more.
    pub(crate) async fn run(
        mut self,
        disk: &dyn Disk,
        mut inbox: mpsc::Receiver<Message>,
    ) -> Result<Option<String>, DirectoryError> {
        let context = self.context.clone();
        let stopping = context.stopping();
        tokio::pin!(stopping);
        let mut signal = pin!(until_signalled(self.config.planned_stop.clone()).fuse());

        let (mut stopped_at, mut stop_rest_at) = (None, None);
        while !(stopped_at.is_some() && self.machine.all_ended()) {
            let stop_asked = stopped_at.is_some();
            let handover_ends = self.planned_stop.as_ref().map(PlannedStop::stop_at);
            let tick = self.machine.next_tick().filter(|_| !stop_asked);
            let tick = tick.map(|after| self.epoch + after);
            let mut reply = None;
            tokio::select! {
                biased;
                written = self.records.finish(), if self.records.is_writing() => {
                    written?;
                    // The next step tries again.
                    if self.records.is_full() {
                        self.report_full_disk();
                        continue;
                    }
                }
                () = &mut stopping, if !stop_asked => {
                    stopped_at = Some(Instant::now());
                    stop_rest_at = Some(Instant::now() + GATEWAY_GRACE);
                    self.machine.stop_gateways();
                }
                () = &mut signal, if !stop_asked => self.begin_handover(),
                () = until(handover_ends), if !stop_asked => self.end_handover(),
                () = until(stop_rest_at) => {}
                message = inbox.recv() => match message {
                    Some(message) => reply = self.take(disk, message)?,
                    None => return Ok(self.last_refusal),
                },
                () = until(tick) => self.machine.tick(self.epoch.elapsed()),
            }
            if stop_rest_at
                .take_if(|at| *at <= Instant::now() || !self.machine.has_gateway())
                .is_some()
            {
                self.machine.stop();
            }
            self.after_step().await?;

            // The caller may rely on the report and on the recorded stores as soon as it has its response.
            if let Some(send) = reply {
                send();
            }
        }
        self.records.finish().await?;

        if let (Some(stopped_at), Some(stop)) = (stopped_at, &self.planned_stop)
            && stop.obstacle().is_none()
        {
            let latest = stopped_at + GATEWAY_GRACE + STOP_GRACE;
            sleep_until(latest.min(Instant::now() + LAST_REPORT)).await;
        }
        Ok(self.last_refusal)
    }

    fn begin_handover(&mut self) {
        // A node that has never been part of a cluster has nothing to hand over.
        if self.machine.cluster().is_none() {
            return self.context.request_stop();
        }

        tracing::info!("stopping: handing over to the other nodes");
        self.context.set_check(STOPPING_CHECK, Err("this node is stopping".to_owned()));
        self.planned_stop = Some(PlannedStop::begin(Instant::now()));
    }

    fn end_handover(&self) {
        if let Some(reason) = self.planned_stop.as_ref().and_then(PlannedStop::obstacle) {
            tracing::info!(reason, "stopping without a handover");
        } else {
            tracing::info!("the handover is complete");
        }
        self.context.request_stop();
    }

    fn take(&mut self, disk: &dyn Disk, message: Message) -> Result<Option<Reply>, DirectoryError> {
        let now = self.epoch.elapsed();
        match message {
            Message::Announce(announcement, answer) => {
                let response = self.machine.announce(now, &announcement);
                if let Ok(Some(lost)) = response {
                    tracing::warn!(worker = %announcement.name, %lost, "the worker's directory was lost, and it has begun a new one");
                }
                let may_wait = self.machine.is_task(announcement.name);
                let response = response.map(|_| self.announce_response(may_wait));
                if let Err(refusal) = &response {
                    tracing::warn!(worker = %announcement.name, pid = %announcement.pid, %refusal, "an announcement is refused");
                }
                return Ok(Some(deferred(answer, response)));
            }
            Message::Create(request, answer) => {
                let created = match self.has_room_for(disk, request.name)? {
                    true => self.machine.create(now, &request),
                    false => Err(Refusal::Full { name: request.name, node: self.node().clone() }),
                };
                return Ok(Some(deferred(answer, created)));
            }
            Message::Remove(name, answer) => {
                return Ok(Some(deferred(answer, self.machine.remove(name))));
            }
            Message::Retire(name, store, answer) => {
                return Ok(Some(deferred(answer, self.machine.retire(name, store))));
            }
            Message::Discard(name, store, answer) => {
                let discarded = self.discard(disk, name, store)?;
                return Ok(Some(deferred(answer, discarded)));
            }
            Message::Resume(name, answer) => {
                self.machine.want(now, name);
                return Ok(Some(deferred(answer, Ok(()))));
            }
            Message::Refused { reason, is_final } => self.note_refusal(reason, is_final),
            // A node that has never been part of a cluster has nobody to wait for.
            Message::WaitsToStop if self.machine.cluster().is_none() => self.context.request_stop(),
            Message::WaitsToStop => self.waits_to_stop = true,
            Message::Orders(orders) => self.apply_orders(disk, orders)?,
            Message::Ended { name, number, last_words } => {
                tracing::info!(worker = %name, %last_words, "a worker has ended");
                if self.processes.get(&name).is_some_and(|(current, _)| *current == number) {
                    self.processes.remove(&name);
                }
                self.machine.ended(now, name, number, last_words);
            }
        }
        Ok(None)
    }

    fn announce_response(&self, may_wait: bool) -> AnnounceResponse {
        AnnounceResponse {
            stopping: self.planned_stop.is_some(),
            cluster: self.machine.cluster(),
            coordinators: self.heard.coordinators.clone(),
            may_wait,
        }
    }

    /// Applies a coordinator's response to this node's report.
    fn apply_orders(&mut self, disk: &dyn Disk, orders: NodeOrders) -> Result<(), DirectoryError> {
        if let (Some(stop), Some(progress)) = (&mut self.planned_stop, orders.handover) {
            stop.record(Instant::now(), progress);
        }

        self.note_acceptance(orders.epoch);
        self.machine.set_epoch(orders.epoch);
        self.heed(orders.stamp, orders.standing);

        if self.heard.hear(orders.stamp, &orders.coordinators) {
            self.is_heard_kept = false;
            let names = self.heard.coordinators.iter().map(|one| one.service.to_string());
            let names: Vec<String> = names.collect();
            tracing::info!(coordinators = names.join(", "), "these are the coordinators");
            self.targets.send_replace(self.heard.targets(&self.config.coordinators));
        }
        if !self.is_heard_kept {
            // Where there is no room, the next orders bring it here again.
            self.is_heard_kept = unless_full(self.directory.keep_coordinators(disk, &self.heard))?;
        }

        if let Some(cluster) = orders.cluster
            && self.bind_to(disk, cluster)?
        {
            tracing::info!(%cluster, "this node now belongs to the cluster");
            self.machine.set_cluster(cluster);
            self.context.set_cluster(cluster);
        }
        self.read_preparation(disk)
    }

    /// An operator may prepare the directory at any time while the node waits for a cluster.
    fn read_preparation(&mut self, disk: &dyn Disk) -> Result<(), DirectoryError> {
        self.is_prepared = self.directory.cluster().is_none()
            && Preparation::read(disk, &self.config.directory)?
                .permits(self.context.runtime().unix_ms());
        Ok(())
    }

    /// The coordinators refuse the node. Once that is final, this foreman ends.
    fn note_refusal(&mut self, reason: String, is_final: bool) {
        if self.refusal.as_ref() != Some(&reason) {
            tracing::warn!(reason, "the coordinators refuse this node");
            self.context.set_check("name", Err(reason.clone()));
        }
        if is_final {
            self.last_refusal = Some(reason.clone());
            self.context.request_stop();
        }
        self.refusal = Some(reason);
    }

    /// A coordinator takes the node's reports. Before there is an epoch that says nothing about its name.
    fn note_acceptance(&mut self, epoch: Epoch) {
        if epoch > Epoch::ZERO && self.refusal.take().is_some() {
            tracing::info!("the coordinators take this node's reports again");
            self.context.set_check("name", Ok(()));
        }
    }

    /// Says what is ordered about the node, when it has changed.
    fn heed(&mut self, stamp: Stamp, node_state: NodeState) {
        let (heard, before) = self.node_state;
        if stamp < heard {
            return;
        }
        self.node_state = (stamp, node_state);
        if node_state == before {
            return;
        }
        let removed = "this node was removed from the cluster: its services are not used; `plinth nodes undrain` returns it to service";
        match node_state {
            NodeState::InUse => tracing::info!("this node is in use again"),
            NodeState::Draining => tracing::warn!("this node is being drained"),
            NodeState::Removed => tracing::error!("{removed}"),
        }
        let is_removed = node_state == NodeState::Removed;
        let check = if is_removed { Err(removed.to_owned()) } else { Ok(()) };
        self.context.set_check("standing", check);
    }

    fn discard(
        &mut self,
        disk: &dyn Disk,
        name: ServiceName,
        store: StoreId,
    ) -> Result<Result<(), Refusal>, DirectoryError> {
        if let Err(refusal) = self.machine.discard(name, store) {
            if matches!(refusal, Refusal::Running { .. }) {
                // It stays, so it is kept running.
                self.machine.want(self.epoch.elapsed(), name);
            }
            return Ok(Err(refusal));
        }
        let unix_ms = self.context.runtime().unix_ms();
        set_aside(disk, &self.config.directory, name, store, unix_ms)?;
        tracing::info!(worker = %name, %store, "its directory is set aside: no layout names it");
        Ok(Ok(()))
    }

    /// Whether there is room for a worker that is new and keeps data. One that can't make its store would be
    /// started again and again, and each recovery would wait for it.
    fn has_room_for(&self, disk: &dyn Disk, name: ServiceName) -> Result<bool, DirectoryError> {
        if !name.kind.is_durable() || self.machine.knows(name) {
            return Ok(true);
        }
        let space = self.context.runtime().disk_space(&self.config.directory);
        let is_short = space.is_some_and(|space| space.free < LEAST_FREE_BYTES);
        if is_short && name.kind == ServiceKind::Log && self.machine.count(ServiceKind::Log) >= 2 {
            return Ok(false);
        }
        // A quota does not show in the free space.
        let probe = self.config.directory.join("room");
        let has_room = unless_full(disk.write_file(&probe, &vec![0; ROOM]).map_err(Into::into))?;
        if has_room {
            disk.remove(&probe)?;
        }
        Ok(has_room)
    }

    /// Where there is no room for it, the next orders bring it again.
    fn bind_to(&mut self, disk: &dyn Disk, cluster: ClusterId) -> Result<bool, DirectoryError> {
        let mut is_new = false;
        unless_full(self.directory.bind_to(disk, cluster).map(|bound| is_new = bound))?;
        Ok(is_new)
    }

    fn report_full_disk(&mut self) {
        let is_full = self.records.is_full();
        if is_full != self.is_full {
            self.is_full = is_full;
            let full = "the node's disk is full: free some space, or the running workers will be forgotten at the next restart";
            if is_full {
                tracing::warn!("{full}");
            }
            self.context
                .set_check("directory", if is_full { Err(full.to_owned()) } else { Ok(()) });
        }
    }

    async fn after_step(&mut self) -> Result<(), DirectoryError> {
        loop {
            let commands = self.machine.take_commands();
            if commands.is_empty() {
                break;
            }
            for command in commands {
                match command {
                    Command::Start { name, number } => self.start(name, number),
                    Command::End { name, number } => {
                        if let Some((current, end)) = self.processes.get(&name)
                            && *current == number
                        {
                            // Full: it has been asked already.
                            let _ = end.try_send(());
                        }
                    }
                }
            }
        }
        self.records.keep(self.machine.records()).await?;
        self.report_full_disk();
        let mut next = snapshot(&self.context, &self.config, &self.machine);
        next.report.stopping = self.planned_stop.is_some();
        next.report.waits_to_stop = self.waits_to_stop;
        next.report.is_prepared = self.is_prepared;
        next.news = self.announce_response(true);
        self.snapshot.send_if_modified(|current| {
            let differs = **current != next;
            if differs {
                *current = Arc::new(next);
            }
            differs
        });
        Ok(())
    }

    fn start(&mut self, name: ServiceName, number: u64) {
        let order = WorkerOrder {
            service: ServiceRef::new(name, self.node().clone()),
            directory: self.config.directory.join(name.to_string()),
            log: self.log(name),
            foreman: self.context.pid().address.clone(),
        };
        match self.spawner.start(&order) {
            Ok(process) => {
                let id = process.id();
                tracing::info!(worker = %name, os_pid = id.map(|id| id.os_pid), "a worker is started");
                self.machine.started(name, number, id);
                self.watch(name, number, process);
            }
            Err(error) => {
                tracing::error!(worker = %name, %error, "a worker can't be started");
                let last_words = format!("it could not be started: {error}");
                self.machine.ended(self.epoch.elapsed(), name, number, last_words);
            }
        }
    }

    fn watch(&mut self, name: ServiceName, number: u64, process: Box<dyn Process>) {
        let (end, end_asked) = mpsc::channel(1);
        self.processes.insert(name, (number, end));
        let messages = self.messages.clone();
        self.context.scope().spawn("worker", async move {
            let last_words = attend(process, end_asked).await;
            // The driver is gone only when the foreman is.
            let _ = messages.send(Message::Ended { name, number, last_words }).await;
        });
    }

    fn node(&self) -> &NodeId {
        &self.context.service().node
    }

    fn log(&self, name: ServiceName) -> PathBuf {
        self.config.directory.join(format!("{name}.log"))
    }
}

/// Waits for a process' end. When it is told to end it, it asks, and after a grace it kills.
async fn attend(mut process: Box<dyn Process>, mut end: mpsc::Receiver<()>) -> String {
    let mut kill_at: Option<Instant> = None;
    loop {
        tokio::select! {
            biased;
            last_words = process.ended() => return last_words,
            Some(()) = end.recv(), if kill_at.is_none() => {
                process.end(Ending::Asked);
                kill_at = Some(Instant::now() + STOP_GRACE);
            }
            () = until(kill_at) => {
                process.end(Ending::Killed);
                kill_at = Some(Instant::now() + STOP_GRACE);
            }
        }
    }
}

async fn until_signalled(signal: Option<watch::Receiver<bool>>) {
    if let Some(mut signal) = signal
        && signal.wait_for(|is_set| *is_set).await.is_ok()
    {
        return;
    }
    std::future::pending().await
}

async fn until(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => sleep_until(deadline).await,
        None => std::future::pending().await,
    }
}

fn snapshot(context: &Context, config: &Config, machine: &Workers) -> Snapshot {
    Snapshot {
        report: NodeReport {
            node: context.service().node.clone(),
            zone: config.zone.clone(),
            foreman: context.pid().clone(),
            cluster: machine.cluster(),
            kinds: config.kinds.clone(),
            workers: machine.list(),
            settled: machine.settled(),
            format_level: Some(FORMAT_LEVEL),
            requires_credentials: config.requires_credentials,
            certificate: None,
            stopping: false,
            waits_to_stop: false,
            is_prepared: false,
            resources: None,
        },
        missing: machine.health().missing,
        news: AnnounceResponse::default(),
    }
}

/// Whether something was written; not where the disk is full, which clears by itself.
fn unless_full(written: Result<(), DirectoryError>) -> Result<bool, DirectoryError> {
    match written {
        Ok(()) => Ok(true),
        Err(DirectoryError::Disk(StoreError::Full { .. })) => Ok(false),
        Err(error) => Err(error),
    }
}
