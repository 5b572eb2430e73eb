//! The steps of `plinth nodes keep` grow, shrink and regrow a cluster under load, while its nodes restart in turn.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use plinth_api::Target;
use plinth_api::coordinator::{CONFIG, HEALTH, NODES};
use plinth_api::members::{ORDER_MEMBER, OrderMember};
use plinth_api::nodes::{ORDER_NODE, OrderNode};
use plinth_node::keep::{Action, Goal, Step, Survey};
use plinth_runtime::Scope;
use plinth_service::{Peers, Sender, Transport};
use plinth_store::Disk as _;
use plinth_system_config::{Parameters, ShardMap};
use plinth_test_simulation::{Fate, Gateway, Shape, User};
use plinth_types::{NodeId, ServiceRef, Tag};
use tokio::time::sleep;

use crate::testbed::{PATIENCE, Testbed};

const PAUSE: Duration = Duration::from_millis(200);
const REQUEST_LIMIT: Duration = Duration::from_secs(10);

fn node(number: u32) -> NodeId {
    format!("node-{number}").parse().expect("a name")
}

/// A cluster that was founded on node-1 alone, with four more nodes that are switched off.
struct Trial {
    testbed: Testbed,
    seed: u64,
    rounds: u32,
    /// For each key whose last write was acknowledged, whether it exists.
    ledger: Rc<RefCell<BTreeMap<String, bool>>>,
}

impl Trial {
    fn start(seed: u64, shards: ShardMap) -> Trial {
        let parameters = Parameters::of_new_cluster();
        let mut shape = Shape {
            nodes: 5,
            coordinators: 1,
            waiting: 4,
            joining: 4,
            parameters,
            ..Shape::default()
        };
        shape.tuning.first_shards = shards;
        let testbed = Testbed::with_nodes_off(
            seed,
            Duration::from_millis(2),
            &shape,
            &[2, 3, 4, 5].map(node),
        );
        Trial { testbed, seed, rounds: 0, ledger: Rc::default() }
    }

    fn switch_on(&mut self, numbers: &[u32]) {
        for number in numbers {
            assert!(self.testbed.cluster.power_back(&mut self.testbed.sim, &node(*number)));
        }
    }

    fn switch_off(&mut self, numbers: &[u32]) {
        for number in numbers {
            assert!(self.testbed.cluster.power_loss(&mut self.testbed.sim, &node(*number), false));
        }
    }

    /// Runs the command's steps beside a writer, and meanwhile cuts the power of the `restarted` nodes in turn.
    fn keep(&mut self, kept: &[u32], restarted: &[u32]) {
        self.rounds += 1;
        let (round, ledger) = (self.rounds, Rc::clone(&self.ledger));
        let goal = Goal::new(kept.iter().copied().map(node).collect(), false).expect("a goal");
        let Testbed { world, sim, cluster, .. } = &mut self.testbed;
        let host = format!("operator-{round}");
        let (runtime, secrets) = (world.runtime(&host), cluster.secrets().clone());
        let (address, (_, coordinator)) =
            (cluster.nodes()[0].gateway(), cluster.coordinators().remove(0));

        sim.client(host, async move {
            let (scope, _guard) = Scope::new();
            let gateway = User::new(runtime.clone(), scope.clone()).gateway(&address);
            let sender = Sender { service: "gateway-99@operator".parse().ok(), secrets };
            let peers = Peers::new(Transport::new(runtime, scope, &sender));
            let is_done = Cell::new(false);
            let operate = async {
                let began = tokio::time::Instant::now();
                while let Err(obstacle) = take_steps(&goal, &gateway, &peers, &coordinator).await {
                    assert!(began.elapsed() < 2 * PATIENCE, "{goal:?}: {obstacle}");
                    sleep(PAUSE).await;
                }
                is_done.set(true);
            };
            futures::future::join(operate, write(&gateway, round, &ledger, &is_done)).await;
            Ok(())
        });

        // The seed decides which steps the restarts interrupt.
        for number in restarted {
            let delay = self.seed * 379 * u64::from(number + round) % 4_000;
            self.testbed.pass(Duration::from_millis(delay));
            self.switch_off(&[*number]);
            self.testbed.pass(Duration::from_secs(1));
            self.switch_on(&[*number]);
        }
        self.testbed.sim.run().expect("the operator finishes");
    }

    /// Asserts that each of these nodes has one coordinator, one log and one storage with all tags, and that no other has any.
    fn assert_copies_on(&mut self, numbers: &[u32]) {
        let config = self.testbed.as_user(&node(1), async |gateway| {
            gateway.ready(PATIENCE).await.expect("a ready cluster");
            gateway.ask(&CONFIG).await.expect("a configuration")
        });
        let assert_on = |services: BTreeSet<&ServiceRef>| {
            let mut nodes: Vec<NodeId> = services.iter().map(|it| it.node.clone()).collect();
            nodes.sort();
            assert!(nodes.into_iter().eq(numbers.iter().copied().map(node)), "{services:?}");
        };

        let teams = &config.layout.storage_teams;
        assert!(teams.iter().all(|team| team.members.len() == numbers.len()), "{teams:?}");
        assert_on(teams.iter().flat_map(|it| &it.members).map(|it| &it.service).collect());
        assert_on(config.layout.logs.iter().map(|it| &it.service).collect());
        assert_on(config.coordinators.iter().map(|it| &it.service).collect());
    }

    /// Switches off the founding node, and checks the ledger against the copies of node-2 and node-3.
    fn assert_ledger_without_founder(mut self) {
        self.switch_off(&[1]);
        self.testbed.time_to_commit(&node(2));

        let ledger = self.ledger.take();
        assert!(ledger.values().any(|exists| *exists) && ledger.values().any(|exists| !exists));
        self.testbed.as_user(&node(2), async move |gateway| {
            for (key, exists) in ledger {
                assert_eq!(gateway.get(&key).await.expect("a read").1.is_some(), exists, "{key}");
            }
        });
    }
}

/// Takes steps until the goal is reached. Fails at the first obstacle.
async fn take_steps(
    goal: &Goal,
    gateway: &Gateway,
    peers: &Peers,
    coordinator: &Target,
) -> anyhow::Result<()> {
    loop {
        let (config, nodes) = (gateway.ask(&CONFIG).await?, gateway.ask(&NODES).await?);
        let survey = Survey::new(&config, &nodes, &gateway.ask(&HEALTH).await?);
        let (service, address) = match goal.next_step(&survey) {
            Step::Done => return Ok(()),
            step @ (Step::Wait(_) | Step::Refuse(_) | Step::Impossible(_)) => {
                anyhow::bail!("{step}")
            }
            Step::Act(Action::SetState(node, standing)) => {
                let order = OrderNode { node, standing, dry_run: false };
                peers.call(coordinator, &ORDER_NODE, &order, None, REQUEST_LIMIT).await?;
                continue;
            }
            Step::Act(Action::AddMember(service, address)) => (service, Some(address)),
            Step::Act(Action::RemoveMember(service)) => (service, None),
        };
        let order = OrderMember { service, address, dry_run: false };
        peers.call(coordinator, &ORDER_MEMBER, &order, None, REQUEST_LIMIT).await?;
    }
}

/// Writes new keys, and deletes some of the previous round's, which a stale copy would bring back.
async fn write(
    gateway: &Gateway,
    round: u32,
    ledger: &RefCell<BTreeMap<String, bool>>,
    is_done: &Cell<bool>,
) {
    for number in (0..usize::MAX).take_while(|_| !is_done.get()) {
        let prefix = ["a", "z"][number % 2];
        let key = format!("{prefix}-{round}-{number}");
        if let Fate::Committed(_) = gateway.put(&key, "value").await {
            ledger.borrow_mut().insert(key, true);
        }

        let old = format!("{prefix}-{}-{number}", round - 1);
        let deletes = number % 3 == 0 && ledger.borrow_mut().remove(&old).is_some();
        if deletes && let Fate::Committed(_) = gateway.delete(&old).await {
            ledger.borrow_mut().insert(old, false);
        }
        sleep(PAUSE).await;
    }
}

fn grow_shrink_and_readmit(seed: u64, shards: ShardMap) {
    let mut trial = Trial::start(seed, shards);
    trial.assert_copies_on(&[1]);
    trial.switch_on(&[2, 3]);
    trial.keep(&[1, 2, 3], &[3, 2, 1]);
    trial.assert_copies_on(&[1, 2, 3]);

    // node-2 misses its removal, so its disk keeps a stale storage, log and Raft vote. node-3 returns with an empty disk.
    trial.switch_on(&[4, 5]);
    trial.switch_off(&[2]);
    trial.keep(&[1, 4, 5], &[5, 4]);
    trial.assert_copies_on(&[1, 4, 5]);
    trial.switch_off(&[3]);
    trial.testbed.cluster.nodes()[2].disk.remove(Path::new("/data/node-3")).expect("a directory");

    trial.switch_on(&[2, 3]);
    trial.keep(&[1, 2, 3], &[1, 4]);
    trial.switch_off(&[4, 5]);
    trial.assert_copies_on(&[1, 2, 3]);
    trial.assert_ledger_without_founder();
}

/// `PLINTH_SCALING_SEED` tries other timings. Even seeds have several shards.
#[test]
fn removed_nodes_return_without_stale_data() {
    let seed = std::env::var("PLINTH_SCALING_SEED").map_or(1, |it| it.parse().expect("a number"));
    let split = ShardMap::of_users(vec![("".into(), Tag(1)), ("m".into(), Tag(2))]);
    grow_shrink_and_readmit(seed, if seed.is_multiple_of(2) { split } else { ShardMap::initial() });
}

#[test]
fn cluster_grows_one_node_at_a_time() {
    let mut trial = Trial::start(1, ShardMap::initial());
    for (added, kept) in [(&[][..], &[1][..]), (&[2], &[1, 2]), (&[3], &[1, 2, 3])] {
        trial.switch_on(added);
        trial.keep(kept, &[]);
        trial.testbed.pass(Duration::from_secs(2));

        let (status, health) = trial.testbed.as_user(&node(1), async |gateway| {
            (gateway.status().await.expect("a status"), gateway.ask(&HEALTH).await.expect("health"))
        });
        let is_noticed = status.notices.iter().any(|notice| notice.kind == "single_copy");
        assert!(status.health == "ready" && is_noticed == (kept.len() == 2), "{status:?}");
        assert!(health.healthy, "{health:?}");
        // The latest commits may be on only two of three logs.
        assert_eq!(health.may_lose_for_data, Some(u32::from(kept.len() == 3)));
    }
    trial.assert_copies_on(&[1, 2, 3]);
    trial.assert_ledger_without_founder();
}
