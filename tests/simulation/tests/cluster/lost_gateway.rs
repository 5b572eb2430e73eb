//! Commits do not depend on any gateway but the client's. The control kills the commit proxy instead.

use std::time::Duration;

use plinth_system_config::Parameters;
use plinth_test_simulation::Shape;

use crate::trial::{NEAR, Role, Trial, gaps, ms};

/// How much longer than in the healthy cluster a commit may take.
const UNNOTICED: Duration = ms(5);

/// Kills a service on each node but the writer's, where it runs. Returns by how much the longest gap between commits grows.
fn added_pause(service: &str) -> Duration {
    let parameters = Parameters { majority_commit: 1, ..Parameters::default() };
    let mut trial =
        Trial::of_shape(&Shape { parameters, ..Shape::default() }, NEAR, Role::Log, None);
    trial.testbed.pass(ms(3_000));
    let (since, healthy) = (trial.testbed.sim.elapsed(), trial.pauses()[0]);

    let mut kills = 0;
    for node in trial.testbed.other_than(&trial.entry) {
        let victim = format!("{service}@{node}").parse().expect("a service");
        kills += u32::from(trial.testbed.cluster.kill(&victim));
        trial.testbed.pass(ms(3_000));
    }
    assert!(kills > 0, "no {service} was running");

    let longest = gaps(&trial.commits, since, trial.testbed.sim.elapsed())[0];
    println!("{service}: {longest:?} between commits, and {healthy:?} without a fault");
    longest.saturating_sub(healthy)
}

#[test]
fn killing_another_gateway_pauses_no_commit() {
    assert!(added_pause("gateway-1") <= UNNOTICED);
    assert!(added_pause("commit-proxy-1") > UNNOTICED);
}
