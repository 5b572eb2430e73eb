//! A node stays away for longer than `storage_lost_ms`. The others must keep bounded logs and one copy each, and commits must
//! continue when it returns as another one fails.

use std::collections::BTreeSet;
use std::time::Duration;

use plinth_api::coordinator::HEALTH;
use plinth_simulation::{UNRESPONSIVE, When};
use plinth_system_config::{Layout, Parameters};
use plinth_test_simulation::{Fate, Shape};
use plinth_types::{NodeId, ServiceKind, ServiceName, ServiceRef, Tag};

use crate::testbed::Testbed;
use crate::trial::{NEAR, live_layout};

const DATA: Tag = Tag(1);
const LOST: Duration = Duration::from_secs(2);
const MIB: usize = 1 << 20;

fn start(nodes: u32) -> Testbed {
    let parameters = Parameters {
        storage_lost_ms: 2_000,
        max_log_backlog_bytes: MIB as u64,
        ..Parameters::of_new_cluster()
    };
    let coordinators = if nodes >= 5 { 5 } else { 3 };
    Testbed::of_shape(1, NEAR, &Shape { nodes, coordinators, parameters, ..Shape::default() })
}

fn layout(testbed: &mut Testbed, through: &NodeId) -> Layout<ServiceRef> {
    live_layout(testbed, through).recorded.config.layout
}

fn holders(layout: &Layout<ServiceRef>, tag: Tag) -> BTreeSet<NodeId> {
    let nodes: BTreeSet<NodeId> =
        layout.team(tag).iter().map(|it| it.service.node.clone()).collect();
    assert_eq!(nodes.len(), layout.team(tag).len(), "two copies share a node: {layout:?}");
    nodes
}

fn switch_off(testbed: &mut Testbed, node: &NodeId) {
    assert!(testbed.cluster.power_loss(&mut testbed.sim, node, true));
}

fn switch_on(testbed: &mut Testbed, node: &NodeId) {
    assert!(testbed.cluster.power_back(&mut testbed.sim, node));
}

fn write(testbed: &mut Testbed, through: &NodeId, count: usize) {
    testbed.time_to_commit(through);
    testbed.as_user(through, async move |gateway| {
        for number in 0..count {
            let key = format!("large/{number}");
            while !matches!(gateway.put(&key, vec![b'v'; MIB / 10]).await, Fate::Committed(_)) {}
        }
    });
}

fn assert_written(testbed: &mut Testbed, through: &NodeId, count: usize) {
    testbed.as_user(through, async move |gateway| {
        for number in 0..count {
            let (_, value) = gateway.get(&format!("large/{number}")).await.expect("a read");
            assert_eq!(value.map(|it| it.len()), Some(MIB / 10));
        }
    });
}

/// Returns the number of nodes that may fail without stopping commits, and without losing data.
fn tolerated(testbed: &mut Testbed, through: &NodeId) -> (Option<u32>, Option<u32>) {
    let health = testbed.as_user(through, async |gateway| gateway.ask(&HEALTH).await);
    let health = health.expect("the cluster's health");
    (health.may_lose_for_availability, health.may_lose_for_data)
}

#[test]
fn two_of_three_commit_when_an_absent_node_returns_as_another_fails() {
    // The smaller amount stays in the logs, and the larger one exceeds even the limit for a busy storage.
    for (values, is_dropped) in [(5, false), (45, true)] {
        let mut testbed = start(3);
        let [failing, staying, absent] = <[NodeId; 3]>::try_from(testbed.nodes()).expect("three");
        let before = layout(&mut testbed, &staying);

        switch_off(&mut testbed, &absent);
        write(&mut testbed, &staying, values);
        testbed.pass(4 * LOST);
        let during = layout(&mut testbed, &staying);
        assert_eq!(during.config_team(), before.config_team());
        assert_eq!(holders(&during, DATA).contains(&absent), !is_dropped);

        let status = testbed.as_user(&staying, async |gateway| gateway.status().await);
        let problems = status.expect("a status").problems.join("; ");
        assert!(problems.contains("the missing copies wait"), "{problems}");

        switch_off(&mut testbed, &failing);
        switch_on(&mut testbed, &absent);
        let pause = testbed.time_to_commit(&staying);
        assert!(pause < Duration::from_secs(5), "{pause:?}");
        testbed.pass(4 * LOST);

        // The node has its old storage in both teams, and can serve the data alone.
        let after = layout(&mut testbed, &staying);
        let stores = |layout: &Layout<ServiceRef>| {
            layout.team(DATA).iter().map(|it| it.store).collect::<BTreeSet<_>>()
        };
        assert_eq!(stores(&after), stores(&before));
        assert_eq!(testbed.world.faults().marks().contains_key("director.teams.join"), is_dropped);
        switch_off(&mut testbed, &staying);
        switch_on(&mut testbed, &failing);
        testbed.time_to_commit(&absent);
        assert_written(&mut testbed, &absent, values);
    }
}

#[test]
fn node_that_reboots_keeps_its_copies_although_another_could_take_them() {
    for is_announced in [true, false] {
        let mut testbed = start(4);
        let first = testbed.nodes().remove(0);
        let before = layout(&mut testbed, &first);
        let node = holders(&before, DATA).pop_last().expect("a member");

        if is_announced {
            let foreman = ServiceRef::new(ServiceName::new(ServiceKind::Foreman, 1), node.clone());
            assert!(testbed.cluster.stop(&foreman));
            while testbed.cluster.is_stopping(&foreman) {
                testbed.pass(Duration::from_millis(5));
            }
        }
        switch_off(&mut testbed, &node);
        write(&mut testbed, &first, 2);
        testbed.pass(8 * LOST);

        let has_copy = holders(&layout(&mut testbed, &first), DATA).contains(&node);
        assert_eq!(has_copy, is_announced);
    }
}

#[test]
fn any_two_of_five_nodes_may_fail() {
    let mut testbed = start(5);
    let nodes = testbed.nodes();
    write(&mut testbed, &nodes[0], 2);

    for (position, first) in nodes.iter().enumerate() {
        for second in &nodes[position + 1..] {
            let survivor = nodes.iter().find(|it| *it != first && *it != second).expect("a node");
            let is_whole = (0..60).any(|_| {
                testbed.pass(Duration::from_secs(1));
                tolerated(&mut testbed, survivor) == (Some(2), Some(2))
            });
            assert!(is_whole, "{:?}", layout(&mut testbed, survivor));

            switch_off(&mut testbed, first);
            switch_off(&mut testbed, second);
            let pause = testbed.time_to_commit(survivor);
            assert!(pause < Duration::from_secs(5), "{pause:?} without {first} and {second}");
            assert_written(&mut testbed, survivor, 2);
            switch_on(&mut testbed, first);
            switch_on(&mut testbed, second);
        }
    }
}

#[test]
fn lost_log_of_five_nodes_is_replaced_on_the_fifth() {
    let mut testbed = start(5);
    let first = testbed.nodes().remove(0);
    let lost = layout(&mut testbed, &first).logs.pop().expect("a log").service.node;
    let survivor = testbed.other_than(&lost).remove(0);

    switch_off(&mut testbed, &lost);
    testbed.pass(6 * LOST);

    let after = layout(&mut testbed, &survivor);
    let logs: BTreeSet<NodeId> = after.logs_of(DATA).map(|it| it.service.node.clone()).collect();
    assert_eq!((Vec::from_iter(logs), after.majority), (testbed.other_than(&lost), true));
    assert_eq!(tolerated(&mut testbed, &survivor), (Some(1), Some(2)));
}

#[test]
fn frozen_storages_are_not_counted_as_tolerated_failures() {
    let parameters = Parameters::of_new_cluster();
    let mut testbed = Testbed::of_shape(1, NEAR, &Shape { parameters, ..Shape::default() });
    let node = testbed.nodes().remove(0);
    assert_eq!(tolerated(&mut testbed, &node), (Some(1), Some(1)));

    let team = layout(&mut testbed, &node).team(DATA).to_vec();
    for (member, expected) in team.iter().zip([(Some(0), Some(1)), (Some(0), Some(0))]) {
        let storage = member.service.to_string();
        testbed.world.faults().switch_on_at(&storage, UNRESPONSIVE, When::Always);
        testbed.pass(Duration::from_secs(3));
        assert_eq!(tolerated(&mut testbed, &node), expected);
    }
}

#[test]
fn cluster_that_is_founded_on_two_nodes_has_two_copies() {
    let parameters = Parameters::of_new_cluster();
    let shape = Shape { nodes: 2, coordinators: 1, parameters, ..Shape::default() };
    let mut testbed = Testbed::of_shape(1, NEAR, &shape);
    let node = testbed.nodes().remove(0);

    let layout = layout(&mut testbed, &node);
    assert_eq!([Tag::SYSTEM, DATA].map(|tag| holders(&layout, tag).len()), [2, 2]);
}
