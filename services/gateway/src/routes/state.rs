//! The state that handlers share. It gives no access to the database except through [`Engine::scoped`].

use std::sync::Arc;
use std::time::Duration;

use plinth_client::{Database, Topology};
use plinth_service::{Context, Failure};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::access::Gatekeeper;
use crate::cluster::{Coordinators, Readiness};
use crate::config::Config;
use crate::execute::{Engine, ResponseBudget};

/// How long an administrative request waits for a starting gateway to learn the configuration.
const START: Duration = Duration::from_secs(1);

#[derive(Clone)]
pub(crate) struct Gateway(Arc<Inner>);

struct Inner {
    context: Context,
    config: Config,
    gatekeeper: Arc<Gatekeeper>,
    engine: Engine,
    coordinators: Coordinators,
    readiness: Arc<Readiness>,
    requests: Arc<Semaphore>,
    /// Separate from the engine's budget, so that two gateways that forward to each other cannot deadlock.
    forwarded: ResponseBudget,
}

impl Gateway {
    pub(crate) fn start(context: Context, database: Database, config: Config) -> Gateway {
        let gatekeeper =
            Arc::new(Gatekeeper::start(&context, database.clone(), config.download_jwks));
        Gateway(Arc::new(Inner {
            engine: Engine::start(
                context.clone(),
                database.clone(),
                Arc::clone(&gatekeeper),
                &config,
            ),
            coordinators: Coordinators::new(context.peers().clone(), config.coordinators.clone()),
            readiness: Readiness::start(context.clone(), database),
            requests: Arc::new(Semaphore::new(config.requests)),
            forwarded: ResponseBudget::new(config.answer_bytes),
            gatekeeper,
            context,
            config,
        }))
    }

    pub(super) fn context(&self) -> &Context {
        &self.0.context
    }

    pub(super) fn config(&self) -> &Config {
        &self.0.config
    }

    pub(super) fn gatekeeper(&self) -> &Gatekeeper {
        &self.0.gatekeeper
    }

    pub(super) fn engine(&self) -> &Engine {
        &self.0.engine
    }

    pub(super) fn coordinators(&self) -> &Coordinators {
        &self.0.coordinators
    }

    pub(super) fn readiness(&self) -> &Readiness {
        &self.0.readiness
    }

    pub(super) fn forwarding_budget(&self) -> &ResponseBudget {
        &self.0.forwarded
    }

    /// Returns a permit for one request for data, unless too many are in flight.
    pub(super) fn request_permit(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.0.requests).try_acquire_owned().ok()
    }

    /// Returns the topology, waiting briefly if the gateway has just started.
    pub(super) async fn started(&self) -> Result<Arc<Topology>, Failure> {
        self.0.gatekeeper.topology(START).await
    }
}
