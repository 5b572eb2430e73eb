//! `logs`, `commit_proxies` and `config_team` follow the number of nodes unless they were set.

use plinth_system_config::{NodeEntry, NodeState, Parameters, Recorded};
use plinth_types::{ServiceKind, Zone};

use crate::change::{changes, nodes};
use crate::samples::{self, node};

const fn sizes(parameters: &Parameters) -> [u32; 3] {
    [parameters.logs, parameters.commit_proxies, parameters.config_team]
}

/// Returns a cluster that was founded on this many nodes.
fn cluster(count: u32) -> Recorded {
    let mut recorded = samples::recorded(2, 5);
    recorded.config.parameters = Parameters::of_new_cluster().sized_for(&nodes(count));
    let entry = |on| NodeEntry::new(Zone::of_node(&node(on)), vec![ServiceKind::Storage]);
    recorded.config.nodes = (1..=count).map(|on| (node(on), entry(on))).collect();
    recorded
}

fn order(recorded: &mut Recorded, on: u32, standing: NodeState) {
    recorded.config.nodes.get_mut(&node(on)).unwrap().standing = standing;
}

#[test]
fn sizes_grow_with_the_nodes_that_report() {
    for (count, expected) in [
        (1, [3, 1, 3]),
        (4, [3, 1, 3]),
        (5, [4, 1, 5]),
        (6, [4, 2, 5]),
        (12, [6, 4, 5]),
        (500, [16, 12, 5]),
    ] {
        assert_eq!(sizes(&cluster(count).config.parameters), expected, "{count} new nodes");
        assert_eq!(sizes(&cluster(1).resized(&nodes(count))), expected, "grown to {count}");
    }
    let mut by_hand = nodes(12);
    for node in &mut by_hand.0 {
        node.runs = std::mem::take(&mut node.makes).into_iter().map(|kind| (kind, 1)).collect();
    }
    assert_eq!(sizes(&cluster(3).resized(&by_hand)), [3, 1, 5], "no foreman could replace a log");
}

#[test]
fn majority_gets_a_fourth_log_only_if_foremen_can_start_it() {
    let mut by_hand = nodes(6);
    for (position, node) in by_hand.0.iter_mut().enumerate() {
        node.makes.remove(&ServiceKind::Log);
        node.runs.insert(ServiceKind::Log, u64::from(position < 3));
    }
    assert_eq!(sizes(&Parameters::of_new_cluster().sized_for(&by_hand)), [3, 2, 5]);

    let mut upgraded = cluster(6);
    (upgraded.config.parameters.majority_commit, upgraded.config.parameters.logs) = (0, 3);
    for (supply, logs) in [(by_hand, 3), (nodes(6), 4)] {
        assert_eq!(upgraded.resized(&supply).logs, 3);

        let switch = upgraded.propose(&changes(&[("majority_commit", 1)]), &supply).unwrap();
        let switched = upgraded.with_parameters(switch.parameters);
        assert_eq!(switched.config.parameters.logs, logs);
        assert_eq!(switched.resized(&supply).logs, logs);
        assert_eq!(switched.resized(&nodes(0)).logs, logs, "failures shrink nothing");
    }
}

#[test]
fn sizes_shrink_only_by_orders() {
    let mut recorded = cluster(12);
    for reporting in 0..=12 {
        assert_eq!(recorded.resized(&nodes(reporting)), recorded.config.parameters);
    }
    order(&mut recorded, 12, NodeState::Draining);
    assert_eq!(sizes(&recorded.resized(&nodes(12))), [6, 4, 5]);
    order(&mut recorded, 12, NodeState::Removed);
    assert_eq!(sizes(&recorded.resized(&nodes(12))), [4, 3, 5]);
}

#[test]
fn automatic_config_team_makes_way_for_a_drain() {
    let mut recorded = cluster(6);
    order(&mut recorded, 6, NodeState::Draining);
    assert_eq!(recorded.resized(&nodes(6)).config_team, 5);
    let mut supply = nodes(6);
    supply.0[0].makes.extend([ServiceKind::Sequencer, ServiceKind::Director]);
    let drain = |it: &Recorded| it.ordered(&node(5), NodeState::Draining, None, &supply);
    assert_eq!(drain(&recorded).unwrap().unwrap().resized(&nodes(6)).config_team, 3);
    recorded.config.parameters.automatic_config_team = 0;
    assert!(drain(&recorded).is_err());
}

#[test]
fn node_that_is_down_must_be_drained_before_the_config_team_can_spare_another() {
    let (mut recorded, mut supply) = (cluster(6), nodes(4));
    supply.0[0].makes.extend([ServiceKind::Sequencer, ServiceKind::Director]);
    let drain = |it: &Recorded, on| it.ordered(&node(on), NodeState::Draining, None, &supply);
    assert!(drain(&recorded, 4).unwrap_err().to_string().contains("config_team is 5"));
    recorded = drain(&recorded, 6).unwrap().unwrap();
    assert!(drain(&recorded, 4).is_ok());
}

#[test]
fn config_team_grows_only_if_it_still_survives_the_loss_of_a_zone() {
    for (zones, team) in
        [("aabbcc", 5), ("aaabbc", 5), ("aaabbb", 5), ("aaaabc", 3), ("aaaaaabc", 3)]
    {
        let mut supply = nodes(zones.len().try_into().unwrap());
        let mut recorded = cluster(3);
        for (node, zone) in supply.0.iter_mut().zip(zones.chars()) {
            node.zone = zone.to_string().parse().unwrap();
            let entry = NodeEntry::new(node.zone.clone(), vec![ServiceKind::Storage]);
            recorded.config.nodes.insert(node.node.clone(), entry);
        }
        assert_eq!(Parameters::of_new_cluster().sized_for(&supply).config_team, team, "{zones}");
        recorded.config.parameters = recorded.resized(&supply);
        assert_eq!(recorded.config.parameters.config_team, team, "{zones}");
        supply.0.pop();
        assert_eq!(recorded.resized(&supply).config_team, team, "{zones} without the last node");
    }
}

#[test]
fn size_that_was_set_stays_until_it_is_made_automatic_again() {
    let changed = |recorded: &Recorded, of: &[(&str, u64)]| {
        recorded.with_parameters(recorded.propose(&changes(of), &nodes(5)).unwrap().parameters)
    };
    let grown = |recorded: &Recorded| sizes(&recorded.resized(&nodes(12)));
    let fixed = changed(&cluster(4), &[("logs", 3)]);
    assert_eq!(grown(&fixed), [3, 4, 5]);
    assert_eq!(grown(&changed(&fixed, &[("automatic_logs", 1)])), [6, 4, 5]);
    // What was read is sent back, unchanged or with another size.
    assert_eq!(grown(&changed(&cluster(4), &[("logs", 3), ("automatic_logs", 1)])), [6, 4, 5]);
    assert_eq!(grown(&changed(&cluster(4), &[("logs", 4), ("automatic_logs", 1)])), [4, 4, 5]);

    let copies = changed(&cluster(5), &[("replication", 5)]);
    assert_eq!(sizes(&copies.resized(&nodes(5))), [5, 1, 5]);
}

#[test]
fn existing_cluster_keeps_its_sizes() {
    let recorded = samples::recorded(2, 5);
    assert_eq!(recorded.resized(&nodes(12)), recorded.config.parameters);
}

#[test]
fn single_node_keeps_one_copy_until_there_are_three() {
    let copies = |it: &Parameters| [it.replication, it.logs, it.config_team];
    let new = Parameters::of_new_cluster;
    let fixed = |replication| Parameters { replication, automatic_replication: 0, ..new() };
    let one_log = Parameters { automatic_logs: 0, ..new().founded_on(1) };

    for (settings, alone, grown) in [
        (new(), [1, 1, 1], [3, 3, 3]),
        (new().founded_on(1), [1, 1, 1], [3, 3, 3]),
        (fixed(1), [1, 1, 1], [1, 3, 3]),
        (fixed(3), [3, 3, 3], [3, 3, 3]),
        (one_log, [1, 1, 1], [1, 1, 3]),
        (Parameters::default(), [3, 3, 3], [3, 3, 3]),
    ] {
        let mut recorded = cluster(1).with_parameters(settings.founded_on(1).sized_for(&nodes(1)));
        for (count, expected) in [(1, alone), (2, alone), (3, grown), (1, grown)] {
            recorded.config.parameters = recorded.resized(&nodes(count));
            assert_eq!(copies(&recorded.config.parameters), expected, "{count} of {settings:?}");
        }
        assert_eq!(copies(&settings.founded_on(2).sized_for(&nodes(1))), grown, "{settings:?}");
    }
}

#[test]
fn replication_that_was_set_stays() {
    let mut recorded = cluster(1).with_parameters(Parameters::of_new_cluster().founded_on(1));
    let set = recorded.propose(&changes(&[("replication", 1)]), &nodes(1)).unwrap();
    recorded.config.parameters = set.parameters;
    assert_eq!(recorded.resized(&nodes(3)).replication, 1);
}
