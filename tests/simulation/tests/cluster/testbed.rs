//! A simulated cluster that a test drives step by step.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use http::HeaderValue;
use plinth_api::Target;
use plinth_api::config::{ConfigPatch, PATCH_CONFIG, ParameterChanges};
use plinth_runtime::Scope;
use plinth_service::{Peers, Sender, Transport};
use plinth_simulation::{MessageCost, Options, Simulation};
use plinth_test_simulation::{Cluster, Fate, Gateway, Shape, User, log_if_asked};
use plinth_types::{Epoch, NodeId};
use tokio::time::{Instant, sleep};

pub(crate) const PATIENCE: Duration = Duration::from_secs(60);

/// What a message costs a starved node, on every port. Its queue soon outlasts every timeout, but it never stops responding.
const STARVED: MessageCost =
    MessageCost { per_message: Duration::from_millis(100), per_byte: Duration::ZERO, free_port: 0 };

/// The coordinators' leader, its term and the epoch, as the status reports them.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Leadership {
    pub(crate) node: NodeId,
    pub(crate) term: u64,
    pub(crate) epoch: Epoch,
}

/// Nodes with the same round-trip time between any two, and users that are next to their gateway.
pub(crate) struct Testbed {
    pub(crate) world: Simulation,
    pub(crate) sim: turmoil::Sim<'static>,
    pub(crate) cluster: Cluster,
    users: u32,
}

impl Testbed {
    pub(crate) fn start(seed: u64, round_trip: Duration) -> Testbed {
        Testbed::of_shape(seed, round_trip, &Shape::default())
    }

    pub(crate) fn of_shape(seed: u64, round_trip: Duration, shape: &Shape) -> Testbed {
        Testbed::with_nodes_off(seed, round_trip, shape, &[])
    }

    pub(crate) fn with_nodes_off(
        seed: u64,
        round_trip: Duration,
        shape: &Shape,
        off: &[NodeId],
    ) -> Testbed {
        log_if_asked();
        let options = Options {
            latency: round_trip / 2..=round_trip / 2,
            duration: Duration::from_secs(600),
            counts_requests: true,
            ..Options::default()
        };
        let world = Simulation::new(seed, options);
        let mut sim = world.sim();
        let mut cluster = Cluster::new(&world, shape).expect("a cluster");
        // A process gets its processor when it starts. Messages are free until `starve` is called.
        for node in cluster.nodes() {
            drop(world.limit_processor(node.id.as_str(), STARVED));
        }
        cluster.power_on(&mut sim);
        for node in off {
            cluster.power_loss(&mut sim, node, false);
        }
        let mut testbed = Testbed { world, sim, cluster, users: 0 };
        testbed.time_to_commit(&testbed.nodes()[0]);
        // Nodes that reported late may still be given their roles.
        testbed.pass(Duration::from_secs(10));
        testbed
    }

    pub(crate) fn nodes(&self) -> Vec<NodeId> {
        self.cluster.nodes().iter().map(|node| node.id.clone()).collect()
    }

    pub(crate) fn other_than(&self, node: &NodeId) -> Vec<NodeId> {
        self.nodes().into_iter().filter(|other| other != node).collect()
    }

    pub(crate) fn pass(&mut self, time: Duration) {
        let end = self.sim.elapsed() + time;
        while self.sim.elapsed() < end {
            self.sim.step().expect("no host fails");
        }
    }

    /// Runs the simulation until a user of the node's gateway has finished.
    pub(crate) fn as_user<T: 'static>(
        &mut self,
        node: &NodeId,
        work: impl AsyncFnOnce(Gateway) -> T + 'static,
    ) -> T {
        self.users += 1;
        let host = format!("user-{}", self.users);
        let runtime = self.world.runtime(&host);
        let address = self.cluster.node(node).expect("a node").gateway();
        let result = Rc::new(Cell::new(None));
        let slot = Rc::clone(&result);
        self.sim.client(host.as_str(), async move {
            let (scope, _guard) = Scope::new();
            slot.set(Some(work(User::new(runtime, scope).gateway(&address)).await));
            Ok(())
        });
        self.sim.set_link_latency(host.as_str(), node.as_str(), Duration::ZERO);
        self.sim.run().expect("the user finishes");
        result.take().expect("a result")
    }

    /// Runs the simulation until a client with the cluster secret has finished. It is given the first node's gateway.
    pub(crate) fn as_operator<T: 'static>(
        &mut self,
        work: impl AsyncFnOnce(Peers, Target) -> T + 'static,
    ) -> T {
        let (runtime, secrets) = (self.world.runtime("operator"), self.cluster.secrets().clone());
        self.as_user(&self.nodes()[0], async move |gateway| {
            let (scope, _guard) = Scope::new();
            let sender = Sender { service: "gateway-99@operator".parse().ok(), secrets };
            let client = Peers::new(Transport::new(runtime, scope, &sender));
            work(client, Target::address(gateway.address())).await
        })
    }

    /// Sets parameters to one value, as the administrator.
    pub(crate) fn set_parameters(&mut self, names: &[&str], value: u64) {
        let values = names.iter().map(|name| ((*name).to_owned(), value));
        let patch = ConfigPatch { parameters: ParameterChanges(values.collect()) };
        self.as_operator(async move |client, target| {
            let any = HeaderValue::from_static("*");
            let path = PATCH_CONFIG.path;
            client
                .conditional(&target, &PATCH_CONFIG, path, &any, &patch, PATIENCE)
                .await
                .expect("an accepted change");
        });
    }

    pub(crate) fn leadership(&mut self, through: &NodeId) -> Leadership {
        self.as_user(through, async |gateway| {
            let status = gateway.ready(PATIENCE).await.expect("a ready cluster");
            let coordinator = status.coordinator.expect("the coordinators' status");
            let node = coordinator.leader.expect("a leader").node;
            Leadership { node, term: coordinator.term, epoch: status.epoch }
        })
    }

    /// Returns how long it takes until a write succeeds.
    pub(crate) fn time_to_commit(&mut self, through: &NodeId) -> Duration {
        self.as_user(through, async |gateway| {
            let began = Instant::now();
            while !matches!(gateway.put("key", "value").await, Fate::Committed(_)) {
                assert!(began.elapsed() < PATIENCE, "nothing commits");
                sleep(Duration::from_millis(10)).await;
            }
            began.elapsed()
        })
    }

    /// Leaves a node with hardly any processor time from now on.
    pub(crate) fn starve(&self, node: &NodeId) {
        self.world.limit_processor(node.as_str(), STARVED).start();
    }

    pub(crate) fn set_cut_off(&mut self, node: &NodeId, is_cut_off: bool) {
        for other in self.other_than(node) {
            if is_cut_off {
                self.sim.partition(node.as_str(), other.as_str());
            } else {
                self.sim.repair(node.as_str(), other.as_str());
            }
        }
    }
}
