//! A cluster that is larger costs no commit more than it must: what a commit waits for does not grow
//! with storages or nodes, and a recovery grows no worse than they do.

use plinth_simulation::child;
use plinth_test_simulation::scale::{
    Cost, Load, Requests, Size, beside, measure, pipeline, throughput,
};
use serde::de::DeserializeOwned;

const SMALL: Size = Size {
    nodes: 5,
    coordinators: 3,
    logs: 3,
    commit_proxies: 1,
    resolvers: 1,
    shards: 1,
    automatic: false,
};

/// In a process of its own, as every simulation.
fn cost<T: DeserializeOwned>(test: &str, number: u64) -> T {
    let outcome = child::run(&format!("scale::{test}"), number).expect("it starts");
    assert!(outcome.status.success(), "{}", outcome.output);
    let line = outcome.output.lines().find_map(|line| line.strip_prefix("cost: "));
    serde_json::from_str(line.expect("it tells its cost")).expect("a cost")
}

/// Heartbeats and reports are left out: in so short a time they don't average out.
fn for_data(requests: &Requests) -> f64 {
    let paths =
        ["/keys", "/read", "/confirmation", "/commit", "/resolutions", "entries", "pops", "pulls"];
    let is_for_data = |kind: &str| paths.iter().any(|path| kind.contains(path));
    requests.iter().filter(|(kind, _)| is_for_data(kind)).map(|(_, count)| count).sum()
}

fn recovery(cost: &Cost) -> f64 {
    cost.recovery.values().sum()
}

#[test]
fn what_a_commit_waits_for_grows_with_no_storage_and_no_node() {
    let test = "what_a_commit_waits_for_grows_with_no_storage_and_no_node";
    let sizes = [SMALL, Size { shards: 20, ..SMALL }, Size { nodes: 10, ..SMALL }];
    if let Some(number) = child::seed() {
        let index = usize::try_from(number).expect("a small number");
        let cost = measure(1, &sizes[index]).expect("a cost");
        println!("\ncost: {}", serde_json::to_string(&cost).expect("JSON"));
        return;
    }
    let [small, storages, nodes]: [Cost; 3] = [0, 1, 2].map(|number| cost(test, number));
    assert_eq!((small.storages, storages.storages), (3, 5));
    // One request each to the gateway, the proxy and the resolver; then a push and a notice to each of three logs.
    assert_eq!(pipeline(&small).round(), 9.0, "{:?}", small.commit);
    // The user's own request is one of each. A lone read asks the proxy, three logs and a storage.
    for (requests, most) in [(&small.read, 6.5), (&small.busy_read, 2.0), (&small.busy_commit, 3.0)]
    {
        let count = for_data(requests);
        println!("{count:.2} requests, of at most {most}");
        assert!((1.0..most).contains(&count), "{count} requests: {requests:?}");
    }
    // A commit wakes only the storages of its own shard, not those of all twenty.
    assert!(beside(&storages) < beside(&small) * 2.5, "{:?}", storages.commit);
    for (larger, times) in [(&storages, 5.0), (&nodes, 2.0)] {
        assert_eq!(pipeline(larger).round(), 9.0, "{:?}", larger.commit);
        assert!(beside(larger) < beside(&small) * times, "{:?}", larger.commit);
        assert!(recovery(larger) < recovery(&small) * times, "{:?}", larger.recovery);
        assert!(larger.recovery_ms < small.recovery_ms * 2 + 100, "{:?}", larger.phases);
    }
}

#[test]
fn default_parameters_write_three_times_as_fast_on_twelve_nodes_as_on_three() {
    let test = "default_parameters_write_three_times_as_fast_on_twelve_nodes_as_on_three";
    if let Some(nodes) = child::seed() {
        let nodes = u32::try_from(nodes).expect("a small number");
        let shards = if nodes == 3 { 1 } else { 32 };
        let size = Size { nodes, shards, automatic: true, ..SMALL };
        let rates = throughput(&size, Load { write_seconds: 1, read_seconds: 0 }).expect("rates");
        println!("\ncost: {}", rates.writes.per_second);
        return;
    }
    let [three, twelve]: [u64; 2] = [3, 12].map(|nodes| cost(test, nodes));
    println!("{three} and {twelve} writes per second");
    assert!(twelve >= 3 * three, "{three} and {twelve} writes per second");
}
