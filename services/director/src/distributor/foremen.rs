//! Asks the foremen to create and remove workers, and remembers which requests have failed.

use std::collections::{BTreeMap, BTreeSet};

use plinth_api::common::INFO;
use plinth_api::foreman::{CREATE, CreateWorker, RETIRE, RetireWorker};
use plinth_api::{Nothing, Target};
use plinth_types::{Incarnation, NodeId, Pid, ServiceRef, StoreId};
use tokio::time::Instant;

use crate::config::{MAKE_LIMIT, PROBE_LIMIT, REPLICATION_PAUSE};
use crate::epoch::context::EpochContext;
use crate::epoch::registry::Registry;
use crate::epoch::standby::{Standby, standby};

/// The outcomes of this epoch's requests for workers.
#[derive(Default)]
pub(super) struct Foremen {
    /// Nodes on which a request has failed, with the end of their backoff.
    backoffs: BTreeMap<NodeId, Instant>,
    /// Damaged logs, which are treated as absent.
    damaged: BTreeSet<Incarnation>,
    /// Workers whose removal was ordered. Such a storage never joins a team.
    retired: BTreeSet<StoreId>,
}

impl Foremen {
    /// Returns the nodes that must not be asked now.
    pub(super) fn unable(&self, now: Instant) -> BTreeSet<NodeId> {
        let waiting = self.backoffs.iter().filter(|(_, until)| **until > now);
        waiting.map(|(node, _)| node.clone()).collect()
    }

    pub(super) fn damaged(&self) -> &BTreeSet<Incarnation> {
        &self.damaged
    }

    pub(super) fn has_retired(&self, store: StoreId) -> bool {
        self.retired.contains(&store)
    }

    /// Creates a worker. A later round finds it in its foreman's report.
    pub(super) async fn create(
        &mut self,
        ctx: &EpochContext,
        nodes: &Registry,
        service: ServiceRef,
    ) {
        let Some(report) = nodes.node(&service.node) else { return };
        let foreman = Target::from(&report.foreman);
        let wait_ms = u64::try_from(MAKE_LIMIT.as_millis()).unwrap_or(u64::MAX);
        let request = CreateWorker { name: service.name, epoch: ctx.epoch, wait_ms };

        // The probe keeps a frozen foreman from holding up the round for the long timeout.
        let (peers, epoch) = (ctx.service.peers(), Some(ctx.epoch));
        let created = async {
            peers.call(&foreman, &INFO, &Nothing {}, epoch, PROBE_LIMIT).await?;
            peers.call(&foreman, &CREATE, &request, epoch, MAKE_LIMIT + PROBE_LIMIT).await
        };
        let reason = match created.await {
            Ok(worker)
                if worker.pid.is_some()
                    && worker.store.is_some() == service.kind().is_durable() =>
            {
                tracing::info!(%service, store = ?worker.store, "made");
                return;
            }
            Ok(_) => "it did not come up".to_owned(),
            Err(error) => error.to_string(),
        };

        tracing::warn!(%service, reason, "could not be made");
        self.back_off(service.node);
    }

    /// Returns true if a worker confirms that the next epoch can use it.
    pub(super) async fn stands_by(
        &mut self,
        ctx: &EpochContext,
        service: &ServiceRef,
        pid: &Pid,
    ) -> bool {
        let standby = standby(ctx, service, pid).await;
        if standby == Standby::Ready {
            return true;
        }

        if standby == Standby::Damaged {
            self.damaged.insert(pid.incarnation);
        }
        self.back_off(service.node.clone());
        false
    }

    /// Removes a storage or log, and its directory.
    pub(super) async fn retire(
        &mut self,
        ctx: &EpochContext,
        nodes: &Registry,
        store: StoreId,
        service: ServiceRef,
    ) {
        let Some(report) = nodes.node(&service.node) else { return };
        self.retired.insert(store);
        let foreman = Target::from(&report.foreman);
        let request = RetireWorker { name: service.name, store, epoch: ctx.epoch };

        let (peers, epoch) = (ctx.service.peers(), Some(ctx.epoch));
        let retired = async {
            peers.call(&foreman, &INFO, &Nothing {}, epoch, PROBE_LIMIT).await?;
            peers.call(&foreman, &RETIRE, &request, epoch, MAKE_LIMIT + PROBE_LIMIT).await
        };
        match retired.await {
            Ok(_) => {
                ctx.mark(format_args!("director.retired_a_{}", service.kind()));
                tracing::info!(%service, %store, "is removed: no layout names it any more");
            }
            Err(error) => {
                tracing::warn!(%service, %store, %error, "can't be removed now");
                self.back_off(service.node);
            }
        }
    }

    fn back_off(&mut self, node: NodeId) {
        self.backoffs.insert(node, Instant::now() + REPLICATION_PAUSE);
    }
}
