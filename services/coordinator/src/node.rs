//! Connects the parts of a coordinator.

use std::sync::Arc;
use std::time::Duration;

use plinth_api::Target;
use plinth_service::Context;
use tokio::sync::mpsc;

use crate::config::ClusterFile;
use crate::consensus::Consensus;
use crate::env::Env;
use crate::epochs::{Appointer, Event};
use crate::founding::{ColdStartGuard, Founder, Identity, MonitorFactory};
use crate::membership::{MemberRequests, Membership, monitor_membership};
use crate::registry::Registry;
use crate::startup::Startup;

/// The parts of a coordinator, for the handlers and tasks that need several. It has no state of its own.
pub(crate) struct Node {
    pub(crate) env: Arc<Env>,
    pub(crate) startup: Arc<Startup>,
    pub(crate) consensus: Arc<Consensus>,
    pub(crate) registry: Arc<Registry>,
    pub(crate) founder: Arc<Founder>,
    pub(crate) guard: ColdStartGuard,
    pub(crate) membership: Arc<Membership>,
    pub(crate) member_requests: Arc<MemberRequests>,
    pub(crate) appointer: Appointer,
}

impl Node {
    /// Creates the parts. It starts neither Raft nor any task.
    #[must_use]
    pub(crate) fn new(
        context: Context,
        cluster: ClusterFile,
        foreman: Option<Target>,
        first_failure_timeout: Duration,
        identity: Identity,
        events: mpsc::Sender<Event>,
    ) -> Arc<Node> {
        let env = Arc::new(Env::new(context.clone(), cluster, foreman, first_failure_timeout));
        let startup = Arc::new(Startup::new(context));
        let consensus = Arc::new(Consensus::new(env.clone(), startup.clone()));
        let registry = Arc::new(Registry::new(env.clone(), consensus.clone()));
        let appointer = Appointer::new(env.clone(), registry.clone(), events);
        let guard = ColdStartGuard::new(env.clone(), consensus.clone());
        let membership = Arc::new(Membership::new(env.clone()));
        let member_requests = Arc::new(MemberRequests::new(env.clone(), membership.clone()));

        let monitor: MonitorFactory = Box::new({
            let membership = membership.clone();
            move |founder, group| Box::pin(monitor_membership(founder, membership.clone(), group))
        });
        let founder = Arc::new(Founder::new(
            env.clone(),
            startup.clone(),
            consensus.clone(),
            registry.clone(),
            identity,
            monitor,
        ));

        Arc::new(Node {
            env,
            startup,
            consensus,
            registry,
            founder,
            guard,
            membership,
            member_requests,
            appointer,
        })
    }
}
