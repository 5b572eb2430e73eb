//! The requests of Kubernetes' API servers: their shares, their sizes and their periodic calls.
//!
//! `docs/internals/benchmarks.md` says which of these were observed, which come from Kubernetes' documents, and which are assumed.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use plinth_etcd::{
    CompactionRequest, CompactionResponse, LeaseGrantRequest, LeaseGrantResponse, Status,
};
use plinth_grpc::CallError;
use plinth_runtime::Runtime;
use tokio::sync::Mutex;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep};

use super::contents::{Contents, Filler};
use super::resource::{Release, Resource};
use super::tally::{Failure, Tally};

#[derive(Clone, Copy)]
pub(super) enum Kind {
    RenewLease,
    UpdateNode,
    CreatePod,
    UpdatePod,
    GetPod,
    DeletePod,
    CreateEvent,
    ListPodsFromCache,
    ListQuietFromCache,
}

/// The requests in one second of a cluster with 5,000 nodes, in which ten pods start and ten end.
pub(super) const SHARES: [(Kind, usize); 9] = [
    (Kind::RenewLease, 500),
    (Kind::UpdateNode, 17),
    (Kind::CreatePod, 10),
    (Kind::UpdatePod, 70),
    (Kind::GetPod, 60),
    (Kind::DeletePod, 10),
    (Kind::CreateEvent, 50),
    (Kind::ListPodsFromCache, 10),
    (Kind::ListQuietFromCache, 3),
];

const LEASE_BYTES: usize = 530;
const EVENT_BYTES: usize = 670;
const NODE_BYTES: usize = 8_000;
pub(crate) const POD_BYTES: usize = 10_000;
const NAMESPACES: u64 = 50;
/// The resources that are watched and never change.
const QUIET_RESOURCES: usize = 53;

/// An API server attaches Events to one lease for this long, or until it has [`EVENTS_PER_LEASE`].
const LEASE_REUSE: Duration = Duration::from_secs(60);
const EVENTS_PER_LEASE: u32 = 1_000;
const COUNT_PERIOD: Duration = Duration::from_secs(60);
/// Full lists begin this often, so that a faster system does not get more work.
const LIST_PERIOD: Duration = Duration::from_secs(5);

/// The lease to which an API server attaches new Events.
struct EventLease {
    id: i64,
    granted: Instant,
    events: u32,
}

/// One API server for each node.
pub(super) struct ApiServers {
    world: Runtime,
    /// The time for which revisions stay readable at most. Compactions and the life of Events take half of it.
    retention: Duration,
    pub(super) tally: Rc<RefCell<Tally>>,
    pub(super) pods: Rc<Resource>,
    pub(super) nodes: Rc<Resource>,
    /// The nodes' Lease objects, which have nothing to do with etcd's leases.
    pub(super) leases: Rc<Resource>,
    pub(super) quiet: Vec<Rc<Resource>>,
    /// The only resource without a cache, and so without watches.
    events: Rc<Resource>,
    event_leases: Vec<Mutex<Option<EventLease>>>,
}

impl ApiServers {
    pub(super) fn new(
        world: &Runtime,
        urls: &[String],
        release: Release,
        retention: Duration,
    ) -> ApiServers {
        let tally = Rc::default();
        let filler = Filler::new(world);
        let resource = |name: &str, namespaces, value_bytes| {
            let contents = Contents::new(name, namespaces, value_bytes, &filler);
            Rc::new(Resource::new(world, urls, release, contents, &tally))
        };
        let quiet = |number| resource(&format!("quiet-{number}"), 1, LEASE_BYTES);

        ApiServers {
            world: world.clone(),
            retention,
            pods: resource("pods", NAMESPACES, POD_BYTES),
            nodes: resource("minions", 1, NODE_BYTES),
            leases: resource("leases", 1, LEASE_BYTES),
            quiet: (0..QUIET_RESOURCES).map(quiet).collect(),
            events: resource("events", NAMESPACES, EVENT_BYTES),
            event_leases: urls.iter().map(|_| Mutex::default()).collect(),
            tally,
        }
    }

    /// Returns the resources that both change and are watched.
    pub(super) fn busy(&self) -> [&Rc<Resource>; 3] {
        [&self.pods, &self.nodes, &self.leases]
    }

    pub(super) fn any_server(&self) -> usize {
        self.world.random_u64() as usize % self.event_leases.len()
    }

    /// Sends one request through any API server, and counts its outcome.
    pub(super) async fn request(self: Rc<Self>, kind: Kind, due: Instant) {
        let server = self.any_server();
        let outcome = match kind {
            Kind::RenewLease => self.leases.update(server, due).await,
            Kind::UpdateNode => self.nodes.update(server, due).await,
            Kind::CreatePod => self.pods.create(server, due).await,
            Kind::UpdatePod => self.pods.update(server, due).await,
            Kind::GetPod => self.pods.get(server).await,
            Kind::DeletePod => self.pods.delete(server).await,
            Kind::CreateEvent => self.create_event(server, due).await,
            Kind::ListPodsFromCache => self.pods.list_from_cache(server).await,
            Kind::ListQuietFromCache => {
                let resource = &self.quiet[self.world.random_u64() as usize % self.quiet.len()];
                resource.list_from_cache(server).await
            }
        };

        if self.check(outcome).is_some() {
            self.tally.borrow_mut().requests += 1;
        }
    }

    /// At each interval, compacts the revision that was current one interval earlier.
    pub(super) async fn keep_compacting(self: Rc<Self>) {
        let mut ticks = interval(self.retention / 2);
        let mut noted: Option<i64> = None;
        loop {
            ticks.tick().await;
            let Some(current) = self.check(self.events.current_revision(0).await) else { continue };
            // Compacting a revision twice is an error, so one that is still current waits.
            let Some(revision) = noted.replace(current).filter(|noted| *noted < current) else {
                continue;
            };

            let request = CompactionRequest { revision, physical: false };
            let response = self.events.links[0].call("/etcdserverpb.KV/Compact", &request).await;
            // A real API server on the same cluster may just have compacted a later revision.
            let is_overtaken = matches!(
                &response,
                Err(Failure::Call(CallError::Status { message, .. })) if *message == Status::COMPACTED.message
            );
            if is_overtaken || self.check::<CompactionResponse>(response).is_some() {
                self.tally.borrow_mut().compactions += 1;
            }
        }
    }

    /// Counts the Events, as each API server does for its metrics.
    pub(super) async fn keep_counting(self: Rc<Self>, server: usize) {
        loop {
            sleep(COUNT_PERIOD).await;
            self.check(self.events.count(server).await);
        }
    }

    /// Lists all pods past the cache.
    pub(super) async fn keep_listing(self: Rc<Self>) {
        let mut ticks = interval(LIST_PERIOD);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            let began = Instant::now();
            if self.check(self.pods.list(self.any_server()).await).is_some() {
                self.tally.borrow_mut().lists.push(began.elapsed());
            }
        }
    }

    /// Counts the failure, if there is one.
    pub(super) fn check<T>(&self, outcome: Result<T, Failure>) -> Option<T> {
        outcome.inspect_err(|failure| self.tally.borrow_mut().failed(failure)).ok()
    }

    async fn create_event(&self, server: usize, due: Instant) -> Result<(), Failure> {
        let lease = self.event_lease(server).await?;
        self.events.create_leased(server, due, lease).await
    }

    /// Returns the lease for one more Event. As in the API server, other Events wait while a new one is granted.
    async fn event_lease(&self, server: usize) -> Result<i64, Failure> {
        let life = self.retention / 2;
        let reuse = LEASE_REUSE.min(life);

        let mut current = self.event_leases[server].lock().await;
        if let Some(lease) = &mut *current
            && lease.events < EVENTS_PER_LEASE
            && lease.granted.elapsed() < reuse
        {
            lease.events += 1;
            return Ok(lease.id);
        }

        let granted = Instant::now();
        let request = LeaseGrantRequest { ttl: (life + reuse).as_secs() as i64, id: 0 };
        let LeaseGrantResponse { id, .. } =
            self.events.links[server].call("/etcdserverpb.Lease/LeaseGrant", &request).await?;
        *current = Some(EventLease { id, granted, events: 1 });
        Ok(id)
    }
}
