//! The automatic sizes give a larger cluster more logs, proxies and copies of its configuration, and failures leave them alone.

use std::time::Duration;

use plinth_api::director::LiveLayout;
use plinth_api::{Endpoint, Nothing};
use plinth_system_config::{Parameters, ShardMap, SystemConfig};
use plinth_test_simulation::{Fate, Shape};
use plinth_types::{NodeId, ServiceRef, Tag};

use crate::testbed::Testbed;

const LAYOUT: Endpoint<Nothing, LiveLayout> = Endpoint::get("/v1/layout");
const ROUND_TRIP: Duration = Duration::from_millis(2);
/// Longer than the director waits before it changes a size.
const SETTLED: Duration = Duration::from_secs(14);

fn config(testbed: &mut Testbed, through: &NodeId) -> SystemConfig<ServiceRef> {
    let live = testbed.as_user(through, async |gateway| gateway.ask(&LAYOUT).await);
    live.expect("a layout").recorded.config
}

/// Returns the numbers of logs, commit proxies and members of the config team.
fn sizes(config: &SystemConfig<ServiceRef>) -> [usize; 3] {
    let layout = &config.layout;
    [layout.logs.len(), layout.commit_proxies.len(), layout.config_team().len()]
}

#[test]
fn six_nodes_survive_two_failures_and_keep_their_sizes() {
    let parameters = Parameters::of_new_cluster();
    let shape = Shape { nodes: 6, coordinators: 5, parameters, ..Shape::default() };
    let mut testbed = Testbed::of_shape(1, ROUND_TRIP, &shape);
    let survivor = testbed.nodes().remove(5);
    let first = config(&mut testbed, &survivor);
    assert_eq!(sizes(&first), [4, 2, 5]);

    // A config team of three would have lost its majority with these two.
    let team = first.layout.config_team().iter();
    let failed: Vec<NodeId> = team.take(2).map(|member| member.service.node.clone()).collect();
    for node in &failed {
        assert!(testbed.cluster.power_loss(&mut testbed.sim, node, true));
    }
    testbed.time_to_commit(&survivor);
    let epoch = testbed.leadership(&survivor).epoch;
    testbed.pass(SETTLED);
    for node in &failed {
        assert!(testbed.cluster.power_back(&mut testbed.sim, node));
    }
    testbed.pass(SETTLED);
    let last = config(&mut testbed, &survivor);
    assert_eq!((last.epoch, last.parameters), (epoch, first.parameters));
}

#[test]
fn existing_cluster_grows_in_one_recovery_once_its_sizes_are_automatic() {
    const STARTS: [&str; 4] = ["", "g", "m", "s"];
    let mut shape = Shape { nodes: 9, ..Shape::default() };
    let shards = STARTS.into_iter().zip(1..).map(|(start, tag)| (start.into(), Tag(tag)));
    shape.tuning.first_shards = ShardMap::of_users(shards.collect());
    let mut testbed = Testbed::of_shape(1, ROUND_TRIP, &shape);
    let node = testbed.nodes().remove(0);
    testbed.as_user(&node, async |gateway| {
        for start in STARTS {
            assert!(matches!(gateway.put(&format!("{start}a"), "v").await, Fate::Committed(_)));
        }
    });
    let before = config(&mut testbed, &node);
    assert_eq!(sizes(&before), [3, 1, 3]);

    testbed.set_parameters(
        &["automatic_logs", "automatic_commit_proxies", "automatic_config_team"],
        1,
    );
    testbed.pass(SETTLED);
    let after = config(&mut testbed, &node);
    assert_eq!((sizes(&after), after.epoch), ([4, 3, 5], before.epoch.next()));
    assert!(after.layout.logs.iter().all(|log| log.tags.len() >= 4), "{:?}", after.layout.logs);
    testbed.as_user(&node, async |gateway| {
        for start in STARTS {
            assert!(gateway.get(&format!("{start}a")).await.expect("a read").1.is_some());
        }
    });
}
