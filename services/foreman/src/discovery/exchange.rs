//! Sends and receives greetings, and records what they say.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::State;
use futures::future::join_all;
use parking_lot::{Mutex, MutexGuard};
use plinth_api::common::INFO;
use plinth_api::coordinator::BOOTSTRAP;
use plinth_api::{CallError, Endpoint, ErrorCode, Nothing, Target};
use plinth_service::{
    Answer, Context, Exit, Fails as _, Failure, Json, Peers, Routes, Sender, Transport,
};
use plinth_types::{Incarnation, NodeId};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use utoipa_axum::routes;

use super::Config;
use super::conflicts::{Conflict, Conflicts};
use super::files::JoinFiles;
use super::founding::{Direction, OWN_ADDRESSES, Survey, faults, may_adopt};
use super::greeting::{ClusterDocument, Greeting, Intent, Seed};
use crate::config::ALIVE_LIMIT;
use crate::directory::DirectoryError;
use crate::preparation::Preparation;

const GREET: Endpoint<Greeting, Greeting> = Endpoint::post("/v1/greeting");

/// The timeout of a greeting, including the DNS lookup.
const TIMEOUT: Duration = Duration::from_secs(2);
/// The pause after a failed greeting, and between all greetings of a node without a cluster file.
const RETRY_INTERVAL: Duration = Duration::from_millis(400);
/// The pause between greetings of a host that might found a cluster if it lost its disk.
const SEED_INTERVAL: Duration = Duration::from_secs(1);
/// The pause between greetings of another host. A node that has moved does not wait for it, but sends its own.
const PEER_INTERVAL: Duration = Duration::from_secs(5);
/// The silence after which an unlisted host is no longer greeted, because its address may be given to a stranger.
const FORGET_AFTER: Duration = Duration::from_secs(20);
/// How long a starting node waits for a peer to confirm that no running node has its name.
const NAME_CHECK: Duration = Duration::from_secs(1);

/// How far a starting node has come.
pub(super) enum Progress {
    Waiting(String),
    /// This node creates the cluster file, with these initial nodes.
    Founder(Vec<NodeId>),
    /// Another running node has this node's name, there is a [`Conflict`], or this founder lacks the others' settings.
    Refused(Exit),
    Joined,
}

/// Owns all that this node knows about the others.
pub(super) struct Exchange {
    context: Context,
    sender: Sender,
    seeds: Vec<Seed>,
    host: String,
    port: String,
    /// The part of this node's intent that its flags decide.
    flags: Intent,
    started_at: Instant,
    knowledge: Mutex<Knowledge>,
    /// The exit that the first [`Conflict`] demands.
    conflict: watch::Sender<Option<Exit>>,
}

struct Knowledge {
    files: JoinFiles,
    survey: Survey,
    conflicts: Conflicts,
    /// The advertised hosts that a task is greeting, each with the time of its last greeting.
    greeted: BTreeMap<String, Option<Instant>>,
    /// The peers' verdict on this node's name. A refusal prevails.
    name_check: Option<Result<(), String>>,
    /// The errors that have been logged. Each greeting would repeat them.
    logged: BTreeSet<String>,
}

impl Knowledge {
    /// Records an address. A failure does not stop the node, and the next greeting tries again.
    fn set_host(&mut self, node: &NodeId, host: &str) {
        if let Err(error) = self.files.set_host(node, host) {
            self.log_once(&format!("cannot record that node {node} is at {host}: {error}"));
        }
    }

    /// Records whether a process with this node's identity may run at a host. A failure does not stop the node.
    fn set_former(&mut self, host: &str, is_former: bool) {
        if let Err(error) = self.files.set_former(host, is_former) {
            self.log_once(&format!("cannot record this node's former address {host}: {error}"));
        }
    }

    /// Takes a cluster file if this node has none, and the survey selects one.
    fn try_adopt(&mut self, fresh: Option<&Greeting>) -> Result<(), DirectoryError> {
        if self.files.cluster_file().is_some() {
            return Ok(());
        }
        let Some(peer) = self.survey.select_offer(fresh) else { return Ok(()) };

        // An earlier attempt may have bound the directory before it failed.
        if self.files.membership()?.0.is_none_or(|bound| peer.cluster() == Some(bound)) {
            self.files.adopt(&peer)?;
            tracing::info!(from = %peer.node, "received the cluster file");
        }
        Ok(())
    }

    /// Records the outcome of greeting a listed host, which may settle the choice of a cluster.
    fn note_seed(&mut self, own: &NodeId, seed: &Seed, response: Result<&Greeting, &String>) {
        self.survey.note(seed, response.map_err(String::clone), Instant::now());

        let fresh = response.ok().filter(|peer| may_adopt(own, peer, Direction::Response));
        if let Err(error) = self.try_adopt(fresh) {
            self.log_once(&format!("cannot store the cluster file: {error}"));
        }
    }

    fn log_once(&mut self, error: &str) {
        if self.logged.insert(error.to_owned()) {
            tracing::error!("{error}");
        }
    }
}

impl Exchange {
    /// Begins to greet the listed hosts, and the hosts that were known before the restart.
    pub(super) fn start(context: Context, files: JoinFiles, config: &Config) -> Arc<Exchange> {
        let (seeds, founding_wait) = (&config.seeds, config.founding_wait);
        assert!(founding_wait > TIMEOUT, "a response must not outlast the founder's wait");

        let started_at = Instant::now();
        let known: Vec<String> =
            files.hosts().values().chain(files.former_hosts()).cloned().collect();
        let node = context.service().node.clone();
        let previous = files.hosts().get(&node).cloned();
        let survey = Survey::new(node, seeds, config.lists_only_itself, founding_wait, started_at);
        let (host, port) = context.pid().address.rsplit_once(':').unwrap_or_default();
        let exchange = Arc::new(Exchange {
            sender: Sender {
                service: Some(context.service().clone()),
                secrets: config.secrets.clone(),
            },
            seeds: seeds.clone(),
            host: host.to_owned(),
            port: port.to_owned(),
            flags: Intent {
                is_prepared: false,
                has_users: config.has_users,
                has_backup: config.has_backup,
                parameters: config.parameters.clone(),
            },
            started_at,
            knowledge: Mutex::new(Knowledge {
                files,
                survey,
                conflicts: Conflicts::default(),
                greeted: BTreeMap::new(),
                name_check: None,
                logged: BTreeSet::new(),
            }),
            conflict: watch::Sender::new(None),
            context,
        });

        // If the directory is a copy, its original runs at the previous address. The new address is about to replace that
        // one, and a copy that was refused must be refused again at its next start.
        if let Some(previous) = previous.filter(|previous| *previous != exchange.host) {
            exchange.lock().set_former(&previous, true);
        }
        exchange.lock().set_former(&exchange.host, false);

        for seed in seeds.iter().cloned() {
            drop(exchange.context.scope().spawn("seed", Arc::clone(&exchange).follow_seed(seed)));
        }
        known.iter().for_each(|host| exchange.add_peer(host));
        exchange
    }

    pub(super) fn routes(self: &Arc<Self>) -> Routes {
        let refusals = &[ErrorCode::DuplicateName, ErrorCode::NotReady];
        Routes::new()
            .describe("Plinth discovery", "Exchanges the addresses of nodes and the cluster file.")
            .service(routes!(greeting).fails(refusals))
            .with_state(Arc::clone(self))
    }

    /// Refuses a copy whose original has lost its foreman, and with it discovery. The original's workers continue, and the
    /// copy's coordinator would adopt their director.
    pub(super) async fn check_former_hosts(&self, coordinator_port: u16) -> Result<(), Exit> {
        let hosts = self.lock().files.former_hosts().clone();
        let cluster = self.lock().files.cluster_file().map(|file| file.cluster);
        let asked = hosts.iter().map(|host| async move {
            let target = Target::address(&format!("{host}:{coordinator_port}"));
            let peers = self.context.peers();
            let report =
                peers.call(&target, &BOOTSTRAP, &Nothing {}, None, ALIVE_LIMIT).await.ok()?;
            let is_same_cluster = Some(report.configuration?.config.cluster_id) == cluster;
            (is_same_cluster && report.service.node == *self.node()).then_some(host)
        });

        let original = join_all(asked).await.into_iter().flatten().next();
        original.map_or(Ok(()), |host| Err(Exit::failure(already_running(self.node(), host))))
    }

    /// Waits until a greeting shows that this node must stop, and returns its exit.
    pub(super) async fn until_conflict(&self) -> Exit {
        let mut conflict = self.conflict.subscribe();
        loop {
            if let Some(exit) = conflict.borrow_and_update().clone() {
                return exit;
            }
            // This cannot fail, because `self` has the sender.
            let _ = conflict.changed().await;
        }
    }

    /// Records this node's own address, and returns what its start depends on.
    pub(super) fn progress(&self) -> Result<Progress, DirectoryError> {
        let mut knowledge = self.lock();
        knowledge.set_host(self.node(), &self.host);
        if let Some(exit) = self.conflict.borrow().clone() {
            return Ok(Progress::Refused(exit));
        }
        if let Some(Err(reason)) = &knowledge.name_check {
            // The other node may be the impostor, so a supervisor must keep restarting one that may have data.
            let is_empty = knowledge.files.cluster_file().is_none();
            return Ok(Progress::Refused(if is_empty {
                Exit::usage(reason)
            } else {
                Exit::failure(reason)
            }));
        }

        if knowledge.files.cluster_file().is_some() {
            let is_checked =
                knowledge.name_check.is_some() || self.started_at.elapsed() >= NAME_CHECK;
            return Ok(if is_checked {
                Progress::Joined
            } else {
                Progress::Waiting("no peer has responded".to_owned())
            });
        }

        let decision = self.decide(&knowledge)?;
        if decision.is_ok()
            && let Some(ignored) = knowledge.survey.ignored_by(&self.intent(&knowledge)?)
        {
            // A supervisor must restart this node, whose settings may have been updated since they were read.
            return Ok(Progress::Refused(Exit::failure(format!(
                "node {} would found the cluster with its own settings, but {ignored}",
                self.node()
            ))));
        }
        Ok(decision.map_or_else(Progress::Waiting, Progress::Founder))
    }

    /// Stores a new cluster's file, unless the decision has changed while the file was prepared.
    pub(super) fn found(&self, file: ClusterDocument) -> Result<(), DirectoryError> {
        let mut knowledge = self.lock();
        if knowledge.files.cluster_file().is_none()
            && self.decide(&knowledge)?.is_ok_and(|nodes| nodes == file.initial_nodes)
        {
            tracing::info!(cluster = %file.cluster, "all listed nodes are empty: founding a new cluster");
            knowledge.files.set_cluster_file(file)?;
        }
        Ok(())
    }

    fn decide(&self, knowledge: &Knowledge) -> Result<Result<Vec<NodeId>, String>, DirectoryError> {
        if let (Some(cluster), _) = knowledge.files.membership()? {
            return Ok(Err(format!(
                "join/cluster.json is missing, and no member of cluster {cluster} has responded"
            )));
        }
        Ok(faults::on_survey(self.context.runtime(), &knowledge.survey).decide())
    }

    /// Greets a listed host for as long as the node runs.
    async fn follow_seed(self: Arc<Self>, seed: Seed) {
        let mut client = self.new_client();
        let (mut responded_at, mut has_warned) = (Instant::now(), false);
        loop {
            self.lock().set_host(self.node(), &self.host);
            let response =
                self.greet(&client, &seed.host).await.and_then(|peer| match &seed.node {
                    Some(node) if *node != peer.node => Err(format!(
                        "is node {0}, not {node}; unless DNS is out of date, list it as {0}={1}",
                        peer.node, seed.host
                    )),
                    _ => Ok(peer),
                });
            self.lock().note_seed(self.node(), &seed, response.as_ref());

            match &response {
                Ok(peer) => {
                    (responded_at, has_warned) = (Instant::now(), false);
                    // A load balancer chooses a node for each connection, and may have led this one back here.
                    // It looks like this node's own address if this node advertises it, which matters until the founding.
                    let may_found = seed.is_anonymous()
                        && peer.node == *self.node()
                        && peer.cluster().is_none();
                    if seed.is_indirect(peer) || may_found {
                        client = self.new_client();
                    }
                }
                Err(reason) => {
                    // Only a new connection resolves the name again.
                    client = self.new_client();
                    if !has_warned && responded_at.elapsed() >= FORGET_AFTER {
                        tracing::warn!("--join: {} {reason}", seed.host);
                        has_warned = true;
                    }
                }
            }
            sleep(self.pause(response.is_ok(), SEED_INTERVAL)).await;
        }
    }

    /// Begins to greet a host, unless a task already does.
    fn add_peer(self: &Arc<Self>, host: &str) {
        let mut knowledge = self.lock();
        if host != self.host && !knowledge.greeted.contains_key(host) {
            knowledge.greeted.insert(host.to_owned(), None);
            drop(self.context.scope().spawn("peer", Arc::clone(self).follow_peer(host.to_owned())));
        }
    }

    async fn follow_peer(self: Arc<Self>, host: String) {
        let mut responded_at = Instant::now();
        while responded_at.elapsed() < FORGET_AFTER || self.is_unlisted_key_node(&host) {
            let has_responded = self.greet(self.context.peers(), &host).await.is_ok();
            if has_responded {
                responded_at = Instant::now();
                self.lock().set_former(&host, false);
            }

            let usual =
                if self.is_unlisted_key_node(&host) { SEED_INTERVAL } else { PEER_INTERVAL };
            sleep(self.pause(has_responded, usual)).await;
        }

        let mut knowledge = self.lock();
        knowledge.greeted.remove(&host);
        knowledge.set_former(&host, false);
    }

    /// Returns true if the founder or a coordinator was last seen at a host, and `--join` omits it. Such a node may list
    /// only itself, so it must hear of the cluster in time if it returns empty. Greeting it forever shows the secret to no
    /// further host, because the foreman also keeps reporting there.
    fn is_unlisted_key_node(&self, host: &str) -> bool {
        let knowledge = self.lock();
        let files = &knowledge.files;
        let Some((node, _)) = files.hosts().iter().find(|(_, known)| *known == host) else {
            return false;
        };
        if self.seeds.iter().any(|seed| seed.host == host || seed.node.as_ref() == Some(node)) {
            return false;
        }

        files.cluster_file().is_some_and(|file| file.initial_nodes.first() == Some(node))
            || files.membership().is_ok_and(|(_, heard)| {
                heard.coordinators.iter().any(|contact| contact.service.node == *node)
            })
    }

    fn pause(&self, has_responded: bool, usual: Duration) -> Duration {
        if has_responded && self.lock().files.cluster_file().is_some() {
            usual
        } else {
            RETRY_INTERVAL
        }
    }

    /// Exchanges greetings with a host. An error completes a sentence that begins with the host.
    async fn greet(self: &Arc<Self>, client: &Peers, host: &str) -> Result<Greeting, String> {
        let own = self.describe(&self.lock()).map_err(|error| format!("was not asked: {error}"))?;
        let peer = match client.call(&self.target(host), &GREET, &own, None, TIMEOUT).await {
            Ok(peer) => peer,
            Err(CallError::Problem(problem)) => {
                if problem.code == ErrorCode::DuplicateName {
                    let mut knowledge = self.lock();
                    knowledge.log_once(&problem.detail);
                    knowledge.name_check = Some(Err(problem.detail.clone()));
                }
                // A node never refuses its own greeting, so another node has responded at its address.
                if problem.code == ErrorCode::InvalidRequest && host == self.host {
                    self.lock().survey.note_shared_host(host);
                }
                return Err(format!("refuses this node ({})", problem.detail));
            }
            Err(error) => return Err(format!("does not respond ({error})")),
        };

        let received = self.receive(&peer, Direction::Response).await;
        received.map_err(|failure| format!("is ignored ({})", failure.0.detail))?;
        if peer.node != own.node {
            self.lock().name_check.get_or_insert(Ok(()));
        }
        Ok(peer)
    }

    /// Takes the sender's address and cluster file from a greeting, and greets the hosts in it.
    async fn receive(
        self: &Arc<Self>,
        peer: &Greeting,
        direction: Direction,
    ) -> Result<(), Failure> {
        if peer.incarnation == self.context.pid().incarnation {
            return Ok(());
        }
        // The delayed greeting of this node's previous process is no conflict.
        if peer.node != *self.node()
            || self.ask_process(&peer.node, &peer.host).await == Some(peer.incarnation)
        {
            self.check_conflicts(peer)?;
        }
        let rival = self.find_rival(peer).await;
        self.record(peer, direction, rival)?;

        std::iter::once(&peer.host).chain(&peer.peers).for_each(|host| self.add_peer(host));
        // Of two nodes that start together, the later one thus hears of the earlier one in its first response.
        if let Some(seen_at) = self.lock().greeted.get_mut(&peer.host) {
            *seen_at = Some(Instant::now());
        }
        Ok(())
    }

    /// Stops this node if the greeting shows that it should not have started.
    fn check_conflicts(self: &Arc<Self>, peer: &Greeting) -> Result<(), DirectoryError> {
        let own = self.describe(&self.lock())?;
        if peer.node == own.node && own.cluster().is_some() && peer.cluster() == own.cluster() {
            // The sender may be the one to stop, and learns that from a greeting.
            self.add_peer(&peer.host);
        }

        let mut knowledge = self.lock();
        if self.conflict.borrow().is_some() {
            return Ok(());
        }
        let is_alone = knowledge.files.is_alone();
        let exit = match knowledge.conflicts.note(&own, peer, is_alone) {
            None => return Ok(()),
            Some(Conflict::Copy) => {
                knowledge.set_former(&peer.host, true);
                Exit::failure(already_running(&own.node, &peer.host))
            }
            Some(Conflict::SecondFounding(nodes)) => {
                let nodes: Vec<&str> = nodes.iter().map(NodeId::as_str).collect();
                let reason = format!(
                    "node {} has founded a second cluster, probably after losing its disk: nodes {} belong to the first",
                    own.node,
                    nodes.join(" and ")
                );
                crate::exit(&knowledge.files.mark_second_founding(reason))
            }
        };
        self.conflict.send_replace(Some(exit));
        Ok(())
    }

    /// Returns the host of another running node with the sender's name. The sender is then a misconfigured machine, or a
    /// dead process whose greeting was delayed, and must not divert that node's traffic.
    async fn find_rival(&self, peer: &Greeting) -> Option<String> {
        if peer.node == *self.node() {
            return Some(self.host.clone());
        }

        let known = self.lock().files.hosts().get(&peer.node).cloned();
        let known = known.filter(|known| *known != peer.host)?;
        let running = self.ask_process(&peer.node, &known).await?;
        (running != peer.incarnation).then_some(known)
    }

    /// Returns the process that responds as `node` at a host.
    async fn ask_process(&self, node: &NodeId, host: &str) -> Option<Incarnation> {
        let (peers, target) = (self.context.peers(), self.target(host));
        let info = peers.call(&target, &INFO, &Nothing {}, None, ALIVE_LIMIT).await.ok()?;
        (info.service.node == *node).then_some(info.pid.incarnation)
    }

    fn record(
        &self,
        peer: &Greeting,
        direction: Direction,
        rival: Option<String>,
    ) -> Result<(), Failure> {
        let mut knowledge = self.lock();
        let own = self.describe(&knowledge)?;
        if peer.cluster().is_some() {
            knowledge.survey.note_cluster(Instant::now());
        }

        if let Some((ours, theirs)) = own.cluster().zip(peer.cluster())
            && ours != theirs
        {
            let detail = format!(
                "node {} belongs to cluster {ours}, and node {} to cluster {theirs}",
                own.node, peer.node
            );
            knowledge.log_once(&format!("two clusters with the same secret have met: {detail}; if one is obsolete or was founded by mistake, stop its nodes and move their data directories away"));
            return Err(Failure::new(ErrorCode::WrongCluster, detail));
        }
        if let Some(host) = rival {
            return Err(Failure::new(ErrorCode::DuplicateName, already_running(&peer.node, &host)));
        }
        if peer.host == self.host {
            knowledge.survey.note_shared_host(&self.host);
            let detail = format!(
                "nodes {} and {} both advertise {}; {OWN_ADDRESSES}",
                own.node, peer.node, self.host
            );
            return Err(Failure::new(ErrorCode::InvalidRequest, detail));
        }
        let is_loopback = |host: &str| {
            host.trim_matches(['[', ']']).parse().ok().map(|ip: IpAddr| ip.is_loopback())
        };
        let is_one_way = is_loopback(&self.host)
            .zip(is_loopback(&peer.host))
            .is_some_and(|(ours, theirs)| ours != theirs);
        if is_one_way {
            let detail = format!(
                "node {} at {} and node {} at {} cannot reach each other; set --advertise",
                own.node, self.host, peer.node, peer.host
            );
            return Err(Failure::new(ErrorCode::InvalidRequest, detail));
        }

        knowledge.set_host(&peer.node, &peer.host);
        if may_adopt(&own.node, peer, direction) {
            knowledge.try_adopt(Some(peer))?;
        }
        Ok(())
    }

    fn describe(&self, knowledge: &Knowledge) -> Result<Greeting, DirectoryError> {
        let (member_of, coordinators) = knowledge.files.membership()?;
        let is_recent =
            |at: &Option<Instant>| at.is_some_and(|at| at.elapsed() < 2 * PEER_INTERVAL);
        let recent = knowledge.greeted.iter().filter(|(_, at)| is_recent(at));
        Ok(Greeting {
            node: self.node().clone(),
            incarnation: self.context.pid().incarnation,
            host: self.host.clone(),
            seeds: self.seeds.iter().map(|seed| seed.host.clone()).collect(),
            cluster_file: knowledge.files.cluster_file().cloned(),
            member_of,
            coordinators,
            peers: recent.map(|(host, _)| host.clone()).collect(),
            uptime_ms: u64::try_from(self.started_at.elapsed().as_millis()).unwrap_or(u64::MAX),
            intent: self.intent(knowledge)?,
        })
    }

    fn intent(&self, knowledge: &Knowledge) -> Result<Intent, DirectoryError> {
        let mut intent = self.flags.clone();
        if knowledge.files.cluster_file().is_none()
            && let preparation @ Preparation::Prepared { has_backup, .. } =
                knowledge.files.preparation()?
        {
            intent.is_prepared = preparation.permits(self.context.runtime().unix_ms());
            intent.has_backup |= has_backup;
        }
        Ok(intent)
    }

    fn new_client(&self) -> Peers {
        let (runtime, scope) = (self.context.runtime().clone(), self.context.scope().clone());
        Peers::new(Transport::new(runtime, scope, &self.sender))
    }

    fn target(&self, host: &str) -> Target {
        Target::address(&format!("{host}:{}", self.port))
    }

    fn node(&self) -> &NodeId {
        &self.context.service().node
    }

    fn lock(&self) -> MutexGuard<'_, Knowledge> {
        self.knowledge.lock()
    }
}

fn already_running(node: &NodeId, host: &str) -> String {
    format!(
        "node {node} is already running at {host}. If one data directory is a copy of the other, stop the copy, whichever started first, and run only the original. Otherwise stop that node, or give a new node another name with --node"
    )
}

impl From<DirectoryError> for Failure {
    fn from(error: DirectoryError) -> Failure {
        Failure::new(ErrorCode::NotReady, error.to_string())
    }
}

#[utoipa::path(
    post,
    path = "/v1/greeting",
    tag = "discovery",
    summary = "Exchanges addresses and the cluster file with another node",
    request_body = Object,
    responses((status = 200, body = Object))
)]
async fn greeting(
    State(exchange): State<Arc<Exchange>>,
    Json(peer): Json<Greeting>,
) -> Answer<Greeting> {
    exchange.receive(&peer, Direction::Request).await?;
    let own = exchange.describe(&exchange.lock())?;
    Ok(Json(own))
}
