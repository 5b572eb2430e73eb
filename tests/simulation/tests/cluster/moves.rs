//! A shard with a single copy returns to a storage that still has its earlier copy, and the assignment arrives late.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use plinth_api::shards::{self, Boundaries, MoveShard, Shard, ShardsChanged};
use plinth_api::{Endpoint, Nothing, Target};
use plinth_runtime::Scope;
use plinth_service::{Peers, Sender, Transport};
use plinth_simulation::{Options, Simulation, When};
use plinth_system_config::Parameters;
use plinth_test_simulation::{Cluster, Fate, Gateway, Shape, User, log_if_asked};
use plinth_types::{Key, NodeId};
use serde::Serialize;
use tokio::time::{Instant, sleep};

const PATIENCE: Duration = Duration::from_secs(30);
const POLL: Duration = Duration::from_millis(20);
const ROUND_TRIPS: usize = 3;
/// The fault points that make an earlier copy look complete. A copy that fetches history flushes afterwards. That leaves
/// the earlier copy behind the logs, and the director would reject it for that reason alone.
const LATE_RETURN: [&str; 3] =
    ["director.late_join", "director.postpones_sweeps", "storage.copies_no_history"];

struct Operator {
    gateway: Gateway,
    peers: Peers,
}

impl Operator {
    async fn order<T: Serialize + Sync>(&self, endpoint: &Endpoint<T, ShardsChanged>, body: &T) {
        let target = Target::address(self.gateway.address());
        self.peers.call(&target, endpoint, body, None, PATIENCE).await.expect("an accepted order");
    }

    /// Waits until the shard that begins at `m` exists and meets a condition.
    async fn shard_when(&self, condition: impl Fn(&Shard) -> bool) -> Shard {
        let deadline = Instant::now() + PATIENCE;
        loop {
            let listing = self.gateway.ask(&shards::LIST).await;
            let mut listed = listing.iter().flat_map(|it| &it.shards);
            if let Some(shard) = listed.find(|it| it.from == Key::from("m") && condition(it)) {
                return shard.clone();
            }
            assert!(Instant::now() < deadline, "{listing:?}");
            sleep(POLL).await;
        }
    }

    async fn move_shard(&self, from: &NodeId, to: &NodeId) {
        let shard = self.shard_when(|_| true).await.shard;
        self.order(&shards::MOVE, &MoveShard { shard, from: from.clone(), to: to.clone() }).await;
        self.shard_when(|it| it.nodes == [to.clone()]).await;
    }
}

/// Moves a shard there and back with these fault points on. Returns true if its key stays readable.
fn survives_round_trips(faults: &[&str]) -> bool {
    log_if_asked();
    let latency = Duration::ZERO..=Duration::from_millis(2);
    let world =
        Simulation::new(1, Options { duration: 10 * PATIENCE, latency, ..Options::default() });
    let mut sim = world.sim();
    let parameters = Parameters { replication: 1, history_ms: 0, ..Parameters::default() };
    let shape = Shape { parameters, ..Shape::default() };
    let mut cluster = Cluster::new(&world, &shape).expect("a cluster");
    cluster.power_on(&mut sim);
    faults.iter().for_each(|fault| world.faults().switch_on(fault, When::Always));
    let nodes: Vec<NodeId> = cluster.nodes().iter().map(|node| node.id.clone()).collect();
    let (address, secrets) = (cluster.nodes()[0].gateway(), cluster.secrets().clone());
    let survives = Arc::new(AtomicBool::new(false));
    let (runtime, outcome) = (world.runtime("user"), Arc::clone(&survives));
    sim.client("user", async move {
        let (scope, _guard) = Scope::new();
        let gateway = User::new(runtime.clone(), scope.clone()).gateway(&address);
        let sender = Sender { service: Some("gateway-99@user".parse()?), secrets };
        let peers = Peers::new(Transport::new(runtime, scope, &sender));
        let operator = Operator { gateway, peers };
        operator.gateway.ready(PATIENCE).await?;
        assert!(matches!(operator.gateway.put("m/key", "value").await, Fate::Committed(_)));
        operator.order(&shards::PAUSE, &Nothing {}).await;
        operator.order(&shards::SPLIT, &Boundaries { keys: vec!["m".into(), "n".into()] }).await;
        let home = operator.shard_when(|it| it.nodes.len() == 1).await.nodes.remove(0);
        let away = nodes.iter().find(|node| **node != home).expect("another node");
        for _ in 0..ROUND_TRIPS {
            operator.move_shard(&home, away).await;
            operator.move_shard(away, &home).await;
            // By now every late assignment has arrived.
            sleep(Duration::from_secs(3)).await;
            let state = operator.shard_when(|_| true).await.state;
            let Ok((_, value)) = operator.gateway.get("m/key").await else {
                assert_eq!(state, "unavailable");
                return Ok(());
            };
            assert_eq!((value.as_deref(), state.as_str()), (Some(&b"value"[..]), "healthy"));
        }
        outcome.store(true, Ordering::Relaxed);
        Ok(())
    });
    sim.run().expect("it ends");
    assert!(faults.iter().all(|fault| world.faults().fired(fault) > 0));
    survives.load(Ordering::Relaxed)
}

#[test]
fn a_shard_survives_moving_back_with_a_late_assignment() {
    assert!(survives_round_trips(&LATE_RETURN));
}

/// The negative control.
#[test]
fn a_director_that_trusts_stale_reports_loses_the_shard() {
    let faults = [&LATE_RETURN[..], &["director.trusts_stale_reports"]].concat();
    assert!(!survives_round_trips(&faults));
}
