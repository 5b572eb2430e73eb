//! Asks the storages what they know to be committed, if a locked log may have lost synced writes.
//!
//! With the majority, such a log looks like one that is behind. But a storage may have applied the lost commits, and the recovery
//! must then wait for a log that has them. A disk loses writes only while its log is down, so nobody is asked unless a locked
//! log has restarted, or an interrupted recovery has hidden whether it has.
//!
//! The storage may be gone by the next recovery. The locked logs therefore store its version as their own known committed one.

use std::collections::BTreeSet;
use std::future::pending;

use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use plinth_api::Nothing;
use plinth_api::commit_proxy::Peer;
use plinth_api::storage::{STATUS, Status};
use plinth_system_config::{Recorded, StorageTeam};
use plinth_telemetry::untraced;
use plinth_types::{Epoch, ServiceRef, StoreId, Version};
use tokio::time::sleep;

use super::machine::{LockSet, Testimony};
use crate::config::{ASSIGN_LIMIT, OPENING_LOOK, PROBE_LIMIT};
use crate::epoch::context::EpochContext;
use crate::epoch::registry::{Registry, WorkerStatus};
use crate::epoch::storages::report_commit;

/// The result of one call.
pub(super) enum Response {
    Storage(StoreId, Option<Testimony>),
    /// A log has stored this version, or has failed to.
    Log(StoreId, Option<Version>),
}

/// The calls of one recovery to the storages, and to the logs that must remember their testimony.
pub(super) struct Witnesses<'a> {
    ctx: &'a EpochContext,
    recorded: &'a Recorded,
    /// The versions that logs have stored.
    stored: BTreeSet<(StoreId, Version)>,
    in_flight: BTreeSet<StoreId>,
    calls: FuturesUnordered<BoxFuture<'a, Response>>,
}

impl<'a> Witnesses<'a> {
    pub(super) fn new(ctx: &'a EpochContext, recorded: &'a Recorded) -> Witnesses<'a> {
        Witnesses {
            ctx,
            recorded,
            stored: BTreeSet::new(),
            in_flight: BTreeSet::new(),
            calls: FuturesUnordered::new(),
        }
    }

    /// Begins the calls that are due, and records in `set` whether the config team may still respond.
    pub(super) fn begin_calls(&mut self, set: &mut LockSet<'_>, nodes: &Registry) {
        self.ask_storages(set, nodes);
        self.inform_logs(set, nodes);
    }

    fn ask_storages(&mut self, set: &mut LockSet<'_>, nodes: &Registry) {
        let (ctx, layout) = (self.ctx, &self.recorded.config.layout);
        let mut expected = BTreeSet::new();
        for (store, service) in layout.storage_teams.iter().flat_map(StorageTeam::everybody) {
            if set.has_heard(store) {
                continue;
            }
            match nodes.find(service, store) {
                WorkerStatus::Up(pid) => {
                    expected.insert(store);
                    if self.in_flight.insert(store) {
                        let peer = Peer { service: service.clone(), pid: pid.clone() };
                        self.calls.push(ask(ctx, store, peer).boxed());
                    }
                }
                WorkerStatus::Coming => drop(expected.insert(store)),
                WorkerStatus::Lost(_) | WorkerStatus::Unknown => {}
            }
        }
        set.expect_storages(expected);
    }

    fn inform_logs(&mut self, set: &LockSet<'_>, nodes: &Registry) {
        let Some(version) = set.unreached_testimony().map(|testimony| testimony.version) else {
            return;
        };

        let ctx = self.ctx;
        for (store, service) in set.unaware_of(version) {
            if let WorkerStatus::Up(pid) = nodes.find(service, store)
                && !self.stored.contains(&(store, version))
                && self.in_flight.insert(store)
            {
                let peer = Peer { service: service.clone(), pid: pid.clone() };
                let call = async move {
                    if report_commit(ctx, &peer, version).await {
                        return Response::Log(store, Some(version));
                    }
                    sleep(PROBE_LIMIT).await;
                    Response::Log(store, None)
                };
                self.calls.push(call.boxed());
            }
        }
    }

    /// Drives the calls until one has ended. Cancelling this loses nothing.
    pub(super) async fn next_response(&mut self) -> Response {
        match self.calls.next().await {
            Some(response) => response,
            None => pending().await,
        }
    }

    pub(super) fn record(&mut self, set: &mut LockSet<'_>, response: Response) {
        match response {
            Response::Storage(store, testimony) => {
                self.in_flight.remove(&store);
                if let Some(testimony) = testimony {
                    set.heard(store, testimony);
                }
            }
            Response::Log(store, version) => {
                self.in_flight.remove(&store);
                self.stored.extend(version.map(|version| (store, version)));
            }
        }
    }
}

async fn ask(ctx: &EpochContext, store: StoreId, peer: Peer) -> Response {
    match untraced(ctx.call(&peer, STATUS, &Nothing {}, ASSIGN_LIMIT)).await {
        Ok(status) if status.store == store => {
            Response::Storage(store, Some(testimony(peer.service, &status)))
        }
        // The storage is probably still opening its store.
        Ok(_) | Err(_) => {
            sleep(OPENING_LOOK).await;
            Response::Storage(store, None)
        }
    }
}

fn testimony(storage: ServiceRef, status: &Status) -> Testimony {
    let epochs = status.tags.iter().map(|tag| tag.durable_epoch);
    let versions = status.tags.iter().map(|tag| tag.durable.max(tag.known_committed));
    Testimony {
        storage,
        epoch: epochs.fold(status.epoch, Epoch::max),
        version: versions.max().unwrap_or_default(),
    }
}
