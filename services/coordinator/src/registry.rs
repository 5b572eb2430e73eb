//! The nodes that are running, as their foremen report them.
//!
//! Two foremen may claim one node name: a second machine was given the name by mistake, or a copy of the node's directory
//! was started beside the original. Usually, though, the earlier foreman has merely exited, so it is asked first. If it is
//! alive, the leader prefers the foreman with more directories in the recorded layout, and in a tie the earlier one. The
//! real node thus keeps its name even if all coordinators have just restarted and heard from the other foreman first.
//!
//! A dead foreman's workers keep running, and keep the name for it. A copy would otherwise take their place in the next
//! recovery, with a log that lacks the latest commits. Only one process can lock a directory, so a second living process
//! with the same store proves that there is a copy. The leader decides this too, because a coordinator that was cut off may
//! know only the workers that a moved node has left behind.

pub(crate) mod health;
mod holders;
mod reports;

use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures::future::join_all;
use parking_lot::Mutex;
use plinth_api::common::INFO;
use plinth_api::config_change::ReportedNodes;
use plinth_api::coordinator::{ProcessRow, REPORT};
use plinth_api::foreman::{NodeOrders, NodeReport};
use plinth_api::{ErrorCode, Nothing, Target};
use plinth_service::Failure;
use plinth_types::{Pid, ServiceRef};
use tokio::sync::Notify;
use tokio::sync::futures::Notified;
use tokio::time::{Instant, timeout_at};

use crate::config::ALIVE_LIMIT;
use crate::consensus::{Consensus, Route};
use crate::env::Env;
use crate::state::ClusterState;

pub(crate) use reports::{Candidate, Reports};

/// The result of a foreman's report.
pub(crate) enum Registration {
    Accepted,
    /// Two running nodes claim the name, and there is no leader to choose between them. The report is ignored.
    Undecided,
}

/// Owns the nodes' reports.
pub(crate) struct Registry {
    env: Arc<Env>,
    consensus: Arc<Consensus>,
    reports: Mutex<Reports>,
    changed: Notify,
    /// Notified of every report that is stored or withdrawn, even if only its measurements are new.
    updated: Notify,
    has_seen_director: AtomicBool,
}

impl Registry {
    pub(crate) fn new(env: Arc<Env>, consensus: Arc<Consensus>) -> Registry {
        Registry {
            env,
            consensus,
            reports: Mutex::default(),
            changed: Notify::new(),
            updated: Notify::new(),
            has_seen_director: AtomicBool::new(false),
        }
    }

    /// Returns a read-only view of the reports. No report is stored until the view is dropped.
    pub(crate) fn reports(&self) -> impl Deref<Target = Reports> {
        self.reports.lock()
    }

    /// Completes when a node's report differs from its previous one. Expiry does not count as a change.
    pub(crate) fn changed(&self) -> Notified<'_> {
        self.changed.notified()
    }

    /// Waits until the unexpired reports differ from `known`.
    pub(crate) async fn until_other_than(&self, known: &[NodeReport]) {
        loop {
            let updated = self.updated.notified();
            let expiry = {
                let (reports, now) = (self.reports.lock(), Instant::now());
                if reports.nodes(now).ne(known) {
                    return;
                }
                reports.next_expiry(now)
            };
            let _ = timeout_at(expiry, updated).await;
        }
    }

    /// Returns the unexpired reports, ordered by node.
    pub(crate) fn nodes(&self) -> Vec<NodeReport> {
        self.reports.lock().nodes(Instant::now()).cloned().collect()
    }

    /// Summarizes the reports for the validation of a configuration change.
    pub(crate) fn summary(&self) -> ReportedNodes {
        self.reports.lock().nodes(Instant::now()).collect()
    }

    /// Lists the running processes, each with the role that `role` gives it.
    pub(crate) fn processes(
        &self,
        role: &dyn Fn(&ServiceRef, &Pid) -> &'static str,
    ) -> Vec<ProcessRow> {
        let scheme = self.env.context.runtime().network().scheme();
        self.reports.lock().processes(Instant::now(), scheme, role)
    }

    pub(crate) fn certificate_problems(&self) -> Vec<String> {
        self.reports.lock().certificate_problems(Instant::now())
    }

    /// Returns true if this process has ever seen an appointed director running.
    pub(crate) fn has_seen_director(&self) -> bool {
        self.has_seen_director.load(Ordering::Relaxed)
    }

    /// Records that an appointed director is running.
    pub(crate) fn note_director(&self) {
        self.has_seen_director.store(true, Ordering::Relaxed);
    }

    /// Returns true if every running node has had the time to report.
    pub(crate) fn has_listened(&self) -> bool {
        self.reports.lock().has_listened(Instant::now())
    }

    /// Returns true if every node of the recorded layout has reported, and at least one node has.
    pub(crate) fn has_all_of_layout(&self) -> bool {
        let state = self.consensus.active().map(|group| group.state());
        let (reports, now) = (self.reports.lock(), Instant::now());
        // A coordinator without a state, for example after the loss of its disk, does not know whom to expect.
        let has_all = state.is_some_and(|state| {
            let mut services = state.recorded.iter().flat_map(|it| it.config.layout.services());
            services.all(|(_, service)| reports.has_reported(now, &service.node))
        });
        has_all && reports.nodes(now).next().is_some()
    }

    /// Stores a report, unless another foreman holds the node's name.
    ///
    /// # Errors
    /// `duplicate_name`, or the leader cannot be asked.
    pub(crate) async fn register(
        &self,
        report: &NodeReport,
        forwarded: bool,
    ) -> Result<Registration, Failure> {
        match self.check_name(report, forwarded).await {
            Ok(Registration::Accepted) => {}
            Ok(Registration::Undecided) => return Ok(Registration::Undecided),
            Err(failure) => {
                // A copy is accepted while its workers start. It must not stay a rival to the original's next foreman.
                if failure.0.code == ErrorCode::DuplicateName
                    && self.reports.lock().withdraw(report)
                {
                    self.changed.notify_waiters();
                    self.updated.notify_waiters();
                }
                return Err(failure);
            }
        }

        let state = self.consensus.active().map(|group| group.state());
        if let Some(appointed) = state.as_ref().and_then(|state| state.appointed.as_ref())
            && report.workers.iter().any(|worker| worker.pid.as_ref() == Some(&appointed.pid))
        {
            self.note_director();
        }

        let is_new = self.reports.lock().report(Instant::now(), report.clone());
        self.updated.notify_waiters();
        if is_new {
            self.changed.notify_waiters();
        }
        Ok(Registration::Accepted)
    }

    /// Decides whether a foreman may use its node's name.
    ///
    /// # Errors
    /// `duplicate_name`: another running foreman has the name, or the workers of a dead one do.
    async fn check_name(
        &self,
        report: &NodeReport,
        forwarded: bool,
    ) -> Result<Registration, Failure> {
        let rival = self.reports.lock().rival(Instant::now(), report).cloned();
        let Some((role, holder)) = self.living_holder(report, rival.as_ref()).await else {
            return Ok(Registration::Accepted);
        };

        // Both nodes are running, so the leader decides.
        match self.consensus.route(forwarded) {
            Ok(Route::Local(group)) => {
                if let Some(rival) = rival.filter(|rival| rival.foreman == holder)
                    && stores_in_use(&group.state(), report) > stores_in_use(&group.state(), &rival)
                {
                    tracing::warn!(
                        node = %report.node, foreman = %report.foreman, second = %rival.foreman,
                        "two foremen have the node's name: the recorded layout names the directories of the first"
                    );
                    return Ok(Registration::Accepted);
                }
                Err(self.refuse(report, &role, &holder))
            }
            Ok(Route::Remote(leader)) => {
                let NodeOrders { .. } = self.consensus.forward(&leader, &REPORT, report).await?;
                Ok(Registration::Accepted)
            }
            Err(_) => Ok(Registration::Undecided),
        }
    }

    /// Returns a running process that contests a report, with its role: the rival's foreman, or else another foreman's
    /// worker that has one of the report's stores.
    async fn living_holder(
        &self,
        report: &NodeReport,
        rival: Option<&NodeReport>,
    ) -> Option<(String, Pid)> {
        let mut holders =
            Vec::from_iter(rival.map(|it| ("foreman".to_owned(), it.foreman.clone())));
        let displaced = self.reports.lock().displaced_by(report);
        holders.extend(displaced.into_iter().map(|(service, pid)| (service.name.to_string(), pid)));

        // The old address of a moved node may be silent. Two timeouts in a row would outlast the foreman's request.
        let living = join_all(holders.iter().map(|(_, process)| self.is_alive(process))).await;
        holders.into_iter().zip(living).find_map(|(holder, is_alive)| is_alive.then_some(holder))
    }

    /// The call names the incarnation, so it fails if another process now has that address.
    async fn is_alive(&self, process: &Pid) -> bool {
        let (peers, target) = (self.env.context.peers(), Target::from(process));
        peers.call(&target, &INFO, &Nothing {}, None, ALIVE_LIMIT).await.is_ok()
    }

    /// `role` describes `holder`, the process that has the name.
    fn refuse(&self, report: &NodeReport, role: &str, holder: &Pid) -> Failure {
        let name = &report.node;
        if self.reports.lock().refuse(report) {
            tracing::warn!(node = %name, %holder, second = %report.foreman, "a second foreman claims the node's name, and is refused");
            self.env.context.runtime().mark("coordinator.refused_second_foreman");
        }

        let detail = format!(
            "the name {name} is taken: its {role} is running as process {} at {}. Stop that one first, or give this node another name and an empty directory; a copy of a data directory can't run beside the original",
            holder.os_pid, holder.address
        );
        Failure::new(ErrorCode::DuplicateName, detail)
    }
}

/// Counts the node's directories that the recorded layout names.
fn stores_in_use(state: &ClusterState, report: &NodeReport) -> usize {
    let Some(recorded) = &state.recorded else { return 0 };
    let stores = report.workers.iter().filter_map(|worker| worker.store);
    stores.filter(|store| recorded.config.layout.names_store(*store)).count()
}
