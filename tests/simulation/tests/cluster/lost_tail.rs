//! One log is behind, another loses the end of what it has synced, and the node with the third starts late or never.
//!
//! The two logs cannot tell that commits are missing, but a storage may. The controls switch on `director.ignores_storages`.

use std::time::Duration;

use plinth_api::coordinator::{CARRY_OUT, CarryOut, RECOVERY_PLAN, RecoveryPlan};
use plinth_api::gateway::ClusterStatus;
use plinth_api::{Nothing, Target};
use plinth_simulation::{NO_INCOMING, UNRESPONSIVE, When};
use plinth_system_config::Parameters;
use plinth_test_simulation::{Fate, Shape};
use plinth_types::{NodeId, ServiceKind, ServiceName, ServiceRef, Version};

use crate::testbed::{PATIENCE, Testbed};
use crate::trial::{NEAR, live_layout, ms};

const PUTS: usize = 30;
/// Well above `start_grace_ms`.
const ABSENCE: Duration = ms(15_000);
const IGNORES_STORAGES: &str = "director.ignores_storages";

fn start_cluster() -> Testbed {
    let parameters = Parameters { majority_commit: 1, ..Parameters::default() };
    Testbed::of_shape(1, NEAR, &Shape { parameters, ..Shape::default() })
}

fn service(kind: ServiceKind, node: &NodeId) -> ServiceRef {
    ServiceRef::new(ServiceName::new(kind, 1), node.clone())
}

/// Three nodes without power, after commits that only one log still has.
struct Accident {
    testbed: Testbed,
    /// The node that has missed the commits.
    behind: NodeId,
    /// The node whose disk has lost them.
    cut: NodeId,
    intact: NodeId,
    last_commit: Version,
}

impl Accident {
    /// `rolled_back` are the services of the node `cut` that lose the commits.
    fn happen(rolled_back: &[ServiceKind]) -> Accident {
        let mut testbed = start_cluster();
        let first = testbed.nodes().remove(0);
        let cut = testbed.leadership(&first).node;
        let intact = live_layout(&mut testbed, &first).recorded.config.layout.director.node;
        let behind = testbed.other_than(&cut).into_iter().find(|node| *node != intact);
        let behind = behind.expect("a third node");

        testbed.set_cut_off(&behind, true);
        let mut images = Vec::new();
        for kind in rolled_back {
            let service = service(*kind, &cut);
            images.push((testbed.cluster.image(&service).expect("a directory"), service));
        }

        let last_commit = testbed.as_user(&intact, async |gateway| {
            let mut last = Version::ZERO;
            for number in 0..PUTS {
                let fate = gateway.put(&format!("late/{number}"), "v").await;
                let Fate::Committed(version) = fate else { panic!("{fate:?}") };
                last = version;
            }
            last
        });

        // The storages flush meanwhile.
        testbed.pass(ms(2_500));
        for node in testbed.nodes() {
            testbed.cluster.power_loss(&mut testbed.sim, &node, false);
        }
        for (image, service) in images {
            assert!(testbed.cluster.put_back(&service, &image));
        }
        Accident { testbed, behind, cut, intact, last_commit }
    }

    /// Starts the two nodes whose logs lack the commits, and lets every grace expire.
    fn start_two(&mut self) {
        for node in [&self.behind, &self.cut] {
            assert!(self.testbed.cluster.power_back(&mut self.testbed.sim, node));
        }
        self.testbed.pass(ABSENCE);
    }

    fn start_intact(&mut self) {
        assert!(self.testbed.cluster.power_back(&mut self.testbed.sim, &self.intact));
    }

    fn status(&mut self) -> ClusterStatus {
        let status = self.testbed.as_user(&self.behind, async |gateway| gateway.status().await);
        status.expect("a status")
    }

    /// Returns true if status says that the recovery waits for the intact log, because of a known commit.
    fn waits_for_intact_log(&mut self) -> bool {
        let status = self.status();
        println!("{}: {:?}", status.phase, status.problems);

        let awaited = format!("log-1@{} has not answered", self.intact);
        status.phase == "locking"
            && status.findings.iter().any(|finding| {
                finding.kind == "recovery_stalled"
                    && finding.cause.contains(&awaited)
                    && finding.cause.contains("below the committed version")
            })
    }

    /// Waits for commits to resume, and counts the surviving puts.
    fn count_kept(&mut self) -> usize {
        self.testbed.time_to_commit(&self.behind);
        self.testbed.as_user(&self.behind, async |gateway| {
            let mut kept = 0;
            for number in 0..PUTS {
                let (_, value) = gateway.get(&format!("late/{number}")).await.expect("a read");
                kept += usize::from(value.is_some());
            }
            kept
        })
    }

    /// Returns the plan, which must stay the same for several seconds.
    fn stable_plan(&mut self) -> RecoveryPlan {
        let target = self.gateway();
        let plan = self.testbed.as_operator(async move |peers, _| {
            let ask = async || {
                let plan = peers.call(&target, &RECOVERY_PLAN, &Nothing {}, None, PATIENCE).await;
                plan.expect("a plan")
            };
            let first = ask().await;
            for _ in 0..20 {
                tokio::time::sleep(ms(230)).await;
                let next = ask().await;
                assert_eq!((&first.id, &first.problem), (&next.id, &next.problem), "{next:?}");
            }
            first
        });
        println!("{}\n{}\n{:#?}", plan.problem, plan.action, plan.risks);
        plan
    }

    fn apply(&mut self, plan: &RecoveryPlan) {
        let (target, request) = (self.gateway(), CarryOut { id: plan.id.clone(), without: None });
        self.testbed.as_operator(async move |peers, _| {
            peers.call(&target, &CARRY_OUT, &request, None, PATIENCE).await.expect("the same plan");
        });
    }

    fn gateway(&self) -> Target {
        Target::address(&self.testbed.cluster.node(&self.behind).expect("a node").gateway())
    }

    /// Waits until every copy is back, and checks that nothing continues from before the loss.
    fn assert_healed_with_loss_floor(&mut self) {
        let deadline = self.testbed.sim.elapsed() + ms(120_000);
        loop {
            let status = self.status();
            if status.health == "ready" {
                break;
            }
            assert!(self.testbed.sim.elapsed() < deadline, "{:?}", status.problems);
            self.testbed.pass(ms(1_000));
        }

        let versions = live_layout(&mut self.testbed, &self.behind).recorded.config.versions;
        assert!(versions.loss_floor > Some(self.last_commit), "{versions:?}");
    }
}

#[test]
fn a_recovery_waits_for_the_log_with_the_commits_that_a_storage_has() {
    let mut accident = Accident::happen(&[ServiceKind::Log]);
    accident.start_two();
    assert!(accident.waits_for_intact_log());

    accident.start_intact();
    assert_eq!(accident.count_kept(), PUTS);
}

#[test]
fn a_director_that_ignores_the_storages_does_not_wait() {
    let mut accident = Accident::happen(&[ServiceKind::Log]);
    accident.testbed.world.faults().switch_on(IGNORES_STORAGES, When::Always);
    accident.start_two();
    assert!(!accident.waits_for_intact_log());
}

#[test]
fn the_next_director_waits_too_although_the_storage_is_gone() {
    // In the second trial, the director learns of the commits only when the logs have joined its epoch.
    for is_heard_late in [false, true] {
        let mut accident = Accident::happen(&[ServiceKind::Log]);
        let world = accident.testbed.world.clone();
        if is_heard_late {
            world.faults().switch_on("director.misses_testimony", When::Always);
        }
        accident.start_two();
        let marks = world.faults().marks();
        assert_eq!(marks.contains_key("director.storage_refused_recovery"), is_heard_late);

        for node in [&accident.behind, &accident.cut] {
            accident.testbed.cluster.power_loss(&mut accident.testbed.sim, node, false);
        }
        let witness = service(ServiceKind::Storage, &accident.cut).to_string();
        world.faults().switch_on_at(&witness, NO_INCOMING, When::Always);
        accident.start_two();
        assert!(accident.waits_for_intact_log());

        accident.start_intact();
        assert_eq!(accident.count_kept(), PUTS);
    }
}

#[test]
fn without_the_intact_log_a_plan_names_the_loss_and_keeps_what_the_storage_has() {
    let mut accident = Accident::happen(&[ServiceKind::Log]);
    accident.start_two();

    let plan = accident.stable_plan();
    let [loss] = plan.losses.as_slice() else { panic!("{:?}", plan.losses) };
    assert!(loss.kept_through >= Some(accident.last_commit), "{loss:?}");
    for kind in [ServiceKind::Log, ServiceKind::Storage] {
        let absent = service(kind, &accident.intact).to_string();
        let names = |risk: &String| risk.starts_with(&absent) && risk.contains("commits");
        assert!(plan.risks.iter().any(names), "no risk names {absent}");
    }

    accident.apply(&plan);
    assert_eq!(accident.count_kept(), PUTS);
    accident.start_intact();
    accident.assert_healed_with_loss_floor();
}

#[test]
fn a_storage_that_brings_lost_commits_too_late_is_reported_and_replaced_by_a_plan() {
    // After a further recovery, the recovery version is above the lost commits.
    for further_recoveries in [0, 2] {
        let mut accident = Accident::happen(&[ServiceKind::Log, ServiceKind::Storage]);
        accident.start_two();
        assert_eq!(accident.count_kept(), 0, "no running service has any evidence");

        for _ in 0..further_recoveries {
            let layout =
                live_layout(&mut accident.testbed, &accident.behind).recorded.config.layout;
            assert!(accident.testbed.cluster.kill(&layout.sequencer));
            accident.testbed.pass(ms(3_000));
            accident.testbed.time_to_commit(&accident.behind);
        }
        let fate = accident.testbed.as_user(&accident.behind, async |it| it.put("new", "v").await);
        assert!(matches!(fate, Fate::Committed(_)), "{fate:?}");

        accident.start_intact();
        accident.testbed.pass(ABSENCE);
        let status = accident.status();
        let late = service(ServiceKind::Storage, &accident.intact).to_string();
        let is_reported = status.findings.iter().any(|finding| {
            finding.severity == "critical"
                && finding.cause.contains(&late)
                && finding.cause.contains("they are lost")
        });
        assert!(is_reported && status.ready, "{:?}", status.findings);

        let plan = accident.stable_plan();
        let [loss] = plan.losses.as_slice() else { panic!("{:?}", plan.losses) };
        assert!(loss.kept_through < Some(accident.last_commit), "{loss:?}");
        accident.apply(&plan);
        accident.testbed.pass(ms(2_000));
        accident.assert_healed_with_loss_floor();

        // This gateway prefers the replica on its own node.
        let (lost, new) = accident.testbed.as_user(&accident.intact, async |gateway| {
            (
                gateway.get("late/0").await.expect("a read").1,
                gateway.get("new").await.expect("a read").1,
            )
        });
        assert!(lost.is_none() && new.is_some(), "{lost:?}, {new:?}");
    }
}

/// Returns the duration of the recovery after a power loss, from which one storage returns frozen.
fn recovery_ms_with_frozen_storage(control: Option<&str>) -> u64 {
    let mut testbed = start_cluster();
    let nodes = testbed.nodes();
    let frozen = service(ServiceKind::Storage, &nodes[2]).to_string();
    testbed.world.faults().switch_on_at(&frozen, UNRESPONSIVE, When::Always);
    if let Some(control) = control {
        testbed.world.faults().switch_on(control, When::Always);
    }

    for node in &nodes {
        testbed.cluster.power_loss(&mut testbed.sim, node, false);
    }
    for node in &nodes {
        testbed.cluster.power_back(&mut testbed.sim, node);
    }
    testbed.time_to_commit(&nodes[0]);

    let status = testbed.as_user(&nodes[0], async |gateway| gateway.ready(PATIENCE).await);
    let phases = status.expect("a status").director.expect("a director").phases;
    phases
        .iter()
        .filter(|phase| phase.name != "fully_recovered")
        .filter_map(|phase| phase.duration_ms)
        .sum()
}

#[test]
fn a_frozen_storage_is_not_awaited() {
    let [asking, not_asking] = [None, Some(IGNORES_STORAGES)].map(recovery_ms_with_frozen_storage);
    println!("{asking} ms, and {not_asking} ms without asking the storages");
    assert!(asking <= not_asking + 30, "{asking} ms against {not_asking} ms");
}
