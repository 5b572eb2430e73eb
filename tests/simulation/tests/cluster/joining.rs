//! There is never a second cluster, with `--join` or a cluster file. With `--join`, nodes that move do not wait for DNS.

use std::collections::BTreeSet;
use std::time::Duration;

use plinth_api::coordinator::STATUS;
use plinth_api::members::{ORDER_MEMBER, OrderMember};
use plinth_api::{Nothing, Target};
use plinth_simulation::{DROP_REPLY, When};
use plinth_test_simulation::Fate;
use tokio::time::{Instant, sleep};

use crate::machines::{BALANCER, Joining, Machines};
use crate::testbed::PATIENCE;

/// Restarts, moves, empties and isolates nodes around the time of the founding, with stale DNS and lost responses. Three
/// of the five are listed. Returns false if two clusters ever exist together.
fn founds_one_cluster(seed: u64, ignores_silence: bool) -> bool {
    let mut machines = Machines::new(seed, false);
    let random = machines.world.random("faults of the founding");
    let below = |bound: usize| usize::try_from(random.next_u64() % bound as u64).expect("small");
    let is_single = |machines: &Machines| {
        machines.clusters().iter().flatten().collect::<BTreeSet<_>>().len() <= 1
    };
    machines.world.faults().switch_on(DROP_REPLY, When::OneIn(200));
    if ignores_silence {
        machines.world.faults().switch_on("discovery.ignores_silence", When::Always);
    }

    (0..5).for_each(|node| machines.start(node, node, 3));
    machines.pass(500);
    machines.update_dns();
    for _ in 0..10 {
        // Strike as soon as a node stores the cluster file, when the others may not have it yet.
        let before = machines.clusters();
        for _ in 0..below(400) {
            machines.pass(20);
            if machines.clusters() != before {
                break;
            }
        }
        if !is_single(&machines) {
            return false;
        }

        // The founder, n0, is hit most often.
        for node in [0, below(5), below(5)] {
            match below(4) {
                0 => machines.wipe(node),
                1 => machines.crash(node),
                _ => {}
            }
        }
        for node in 0..5 {
            if machines.machine_of(node).is_none() && below(4) > 0 {
                let free = machines.free_machines();
                machines.start(node, free[below(free.len())], 3);
            }
        }
        let isolated = below(16);
        isolate(&mut machines, Some(isolated));
        if below(3) > 0 {
            machines.update_dns();
        }
    }

    // Without faults, the listed nodes come to agree.
    machines.world.faults().switch_off(DROP_REPLY);
    isolate(&mut machines, None);
    (0..5).for_each(|node| machines.crash(node));
    (0..5).for_each(|node| machines.start(node, node, 3));
    machines.update_dns();
    machines.pass(8_000);
    assert!(ignores_silence || machines.clusters()[..3].iter().all(Option::is_some), "seed {seed}");
    is_single(&machines)
}

/// Cuts off one machine, if there is one of that number, and reconnects the others.
fn isolate(machines: &mut Machines, isolated: Option<usize>) {
    for (a, b) in (0..8).flat_map(|a| (0..a).map(move |b| (a, b))) {
        if isolated == Some(a) || isolated == Some(b) {
            machines.sim.partition(format!("m{a}"), format!("m{b}"));
        } else {
            machines.sim.repair(format!("m{a}"), format!("m{b}"));
        }
    }
}

#[test]
fn faults_during_the_founding_never_leave_two_clusters() {
    for seed in 0..30 {
        assert!(founds_one_cluster(seed, false), "seed {seed}");
    }
    assert!((0..30).any(|seed| !founds_one_cluster(seed, true)), "the control went unnoticed");
}

#[test]
fn neither_different_lists_nor_a_stale_name_found_a_cluster() {
    let mut machines = Machines::new(1, false);
    [3, 3, 5].into_iter().enumerate().for_each(|(node, listed)| machines.start(node, node, listed));
    machines.update_dns();
    machines.pass(10_000);
    assert_eq!(machines.clusters(), [None; 5]);

    // The name of n2, which may have data, now leads to the empty n3.
    machines.crash(2);
    machines.start(3, 2, 3);
    machines.pass(10_000);
    assert_eq!(machines.clusters(), [None; 5]);

    machines.start(2, 3, 3);
    machines.update_dns();
    machines.pass(5_000);
    assert!(machines.clusters()[2].is_some());
}

#[test]
fn a_founder_without_the_users_file_of_the_others_founds_no_cluster() {
    let mut machines = Machines::new(10, false);
    machines.start(0, 0, 3);
    machines.has_users = true;
    (1..3).for_each(|node| machines.start(node, node, 3));
    machines.update_dns();

    let exit = machines.until_exit(0);
    assert!(exit.reason.contains("n1 has users in --users-file"), "{exit:?}");
    assert_eq!(machines.clusters(), [None; 5]);

    machines.start(0, 0, 3);
    machines.pass(10_000);
    assert!(machines.clusters()[..3].iter().all(Option::is_some));
}

#[test]
fn a_founder_without_the_backup_of_the_others_founds_no_cluster() {
    let mut machines = Machines::new(10, false);
    machines.start(0, 0, 3);
    machines.has_backup = true;
    (1..3).for_each(|node| machines.start(node, node, 3));
    machines.update_dns();

    let exit = machines.until_exit(0);
    assert!(exit.reason.contains("n1 is set to start from a backup"), "{exit:?}");
    assert_eq!(machines.clusters(), [None; 5]);

    machines.start(0, 0, 3);
    machines.pass(10_000);
    assert!(machines.clusters()[..3].iter().all(Option::is_some));
}

#[test]
fn a_backup_that_is_prepared_beside_waiting_nodes_founds_no_empty_cluster() {
    let mut machines = Machines::new(12, false);
    machines.prepares_all = false;
    (0..3).for_each(|node| machines.start(node, node, 3));
    machines.update_dns();
    machines.pass(10_000);

    machines.prepare(2, true);
    let exit = machines.until_exit(0);
    assert!(exit.reason.contains("n2 is set to start from a backup"), "{exit:?}");
    assert_eq!(machines.clusters(), [None; 5]);

    machines.prepare(0, true);
    machines.start(0, 0, 3);
    machines.pass(10_000);
    assert!(machines.clusters()[..3].iter().all(Option::is_some));
}

#[test]
fn a_founder_without_the_parameters_of_the_others_founds_no_cluster() {
    let mut machines = Machines::new(13, false);
    machines.start(0, 0, 3);
    machines.parameters.insert("require_credentials".to_owned(), 1);
    (1..3).for_each(|node| machines.start(node, node, 3));
    machines.update_dns();

    let exit = machines.until_exit(0);
    assert!(exit.reason.contains("n1 has --set require_credentials=1"), "{exit:?}");
    assert_eq!(machines.clusters(), [None; 5]);
}

/// Checks that three empty nodes have founded nothing after a long wait.
fn assert_nothing_is_founded(machines: &mut Machines) {
    machines.pass(20_000);
    assert_eq!(machines.clusters(), [None; 5]);
    if machines.joining == Joining::ClusterFile {
        let status = machines.as_user(0, async |_, peers| {
            let coordinator = Target::address("m0:4400");
            peers.call(&coordinator, &STATUS, &Nothing {}, None, PATIENCE).await.expect("a status")
        });
        let reason = status.bootstrap.waiting_for.unwrap_or_default();
        assert!(status.group.is_none() && reason.contains("plinth init --data-dir"), "{reason}");
    }
}

#[test]
fn a_cluster_is_founded_only_once_for_each_preparation() {
    for joining in [Joining::ClusterFile, Joining::List] {
        let mut machines = Machines::new(14, true);
        (machines.joining, machines.prepares_all) = (joining, false);
        (0..3).for_each(|node| machines.start(node, node, 3));
        machines.update_dns();
        assert_nothing_is_founded(&mut machines);

        // Any one node is enough, and it need not restart.
        machines.prepare(2, false);
        machines.pass(5_000);
        commit(&mut machines, 0, "first");

        // A single node that loses its disk rejoins without a preparation.
        machines.pass(10_000);
        machines.wipe(2);
        machines.start(2, 2, 3);
        commit(&mut machines, 2, "key");

        // All volumes are missing, and a forgotten permission lies below one mount point.
        (0..3).for_each(|node| machines.wipe(node));
        machines.prepare_long_ago(0);
        (0..3).for_each(|node| machines.start(node, node, 3));
        assert_nothing_is_founded(&mut machines);
    }
}

/// Writes a key through a node, and checks that the cluster's first key is still there. Returns the time to the commit.
fn commit(machines: &mut Machines, node: usize, key: &'static str) -> Duration {
    machines.as_user(node, async move |gateway, _| {
        let began = Instant::now();
        while !matches!(gateway.put(key, "value").await, Fate::Committed(_)) {
            assert!(began.elapsed() < PATIENCE, "nothing commits: {:?}", gateway.status().await);
            sleep(Duration::from_millis(50)).await;
        }

        let elapsed = began.elapsed();
        assert!(gateway.get("first").await.expect("a read").1.is_some(), "the first key is lost");
        elapsed
    })
}

/// Makes the coordinators of n1 and n2 members, through n0. Each node must run on the machine with its number.
fn add_two_coordinators(machines: &mut Machines) {
    for node in [1, 2] {
        let service = format!("coordinator-1@n{node}").parse().expect("a service");
        let request =
            OrderMember { service, address: Some(format!("m{node}:4400")), dry_run: false };
        machines.as_user(0, async move |_, peers| {
            peers
                .call(&Target::address("m0:4400"), &ORDER_MEMBER, &request, None, PATIENCE)
                .await
                .expect("added");
        });
    }
}

#[test]
fn a_cluster_survives_changing_lists_and_moves_without_dns() {
    let mut machines = Machines::new(2, true);
    machines.start(0, 0, 1);
    machines.update_dns();
    commit(&mut machines, 0, "first");

    // Two nodes join, one of them with the old list, and become coordinators under their present addresses.
    machines.start(1, 1, 3);
    machines.start(2, 2, 1);
    machines.update_dns();
    machines.pass(20_000);
    add_two_coordinators(&mut machines);

    // DNS is never updated again. Each node takes the address of the one before, and each stop leaves a majority only if
    // the previous node has been found.
    for (listed, targets) in [(5, [5, 0, 1]), (3, [6, 7, 3])] {
        for (node, machine) in targets.into_iter().enumerate() {
            machines.crash(node);
            let pause = commit(&mut machines, (node + 2) % 3, "key");
            assert!(pause < Duration::from_secs(10), "{pause:?} without n{node}");
            machines.start(node, machine, listed);
            machines.pass(4_000);
        }
    }

    // The only initial node returns empty, and lists only itself.
    let clusters = machines.clusters();
    machines.wipe(0);
    machines.start(0, 0, 1);
    commit(&mut machines, 0, "key");
    assert_eq!(machines.clusters(), clusters);
}

#[test]
fn an_unlisted_member_prevents_a_second_founding_and_a_second_cold_start() {
    let mut machines = Machines::new(3, true);
    (0..2).for_each(|node| machines.start(node, node, 1));
    machines.update_dns();
    commit(&mut machines, 1, "first");

    // n1 disappears as soon as the emptied n0 has heard from it, before n0's coordinator can.
    machines.wipe(0);
    machines.start(0, 0, 1);
    while machines.clusters()[0].is_none() {
        machines.pass(1);
    }
    machines.crash(1);
    machines.pass(10_000);

    assert_eq!(machines.clusters()[0], machines.clusters()[1]);
    let status = machines.as_user(0, async |_, peers| {
        peers
            .call(&Target::address("m0:4400"), &STATUS, &Nothing {}, None, PATIENCE)
            .await
            .expect("a status")
    });
    assert_eq!(status.bootstrap.source, "deciding");
}

#[test]
fn a_leftover_disk_does_not_pull_an_empty_node_into_its_cluster() {
    // n3 keeps the disk of an earlier cluster.
    let mut machines = Machines::new(4, true);
    machines.start(0, 0, 1);
    machines.start(3, 3, 1);
    machines.update_dns();
    commit(&mut machines, 3, "first");
    machines.crash(3);
    machines.wipe(0);

    (0..3).for_each(|node| machines.start(node, node, 3));
    machines.update_dns();
    commit(&mut machines, 0, "first");
    machines.pass(2_000);
    let [live, _, _, dead, _] = machines.clusters();
    assert!(live.is_some() && dead.is_some() && live != dead);

    // With one node of each cluster, the empty n4 waits, even after the live one has stopped.
    (0..3).for_each(|node| machines.crash(node));
    machines.runs_services = false;
    machines.start(0, 0, 5);
    machines.start(3, 3, 5);
    machines.pass(500);
    machines.start(4, 4, 5);
    machines.update_dns();
    machines.pass(3_000);
    machines.crash(0);
    machines.pass(3_000);
    assert_eq!(machines.clusters()[4], None);

    (0..3).for_each(|node| machines.start(node, node, 5));
    machines.pass(4_000);
    assert_eq!(machines.clusters(), [live, live, live, dead, live]);

    machines.wipe(3);
    machines.start(3, 3, 5);
    machines.pass(2_000);
    assert_eq!(machines.clusters(), [live; 5]);
}

#[test]
fn a_leftover_disk_does_not_start_with_the_file_of_a_new_cluster() {
    let mut machines = Machines::new(5, true);
    machines.joining = Joining::ClusterFile;
    machines.start(0, 0, 1);
    machines.update_dns();
    commit(&mut machines, 0, "first");

    machines.file_id.0 += 1;
    machines.start(0, 0, 1);
    let exit = machines.until_exit(0);
    assert!(exit.status == 2 && exit.reason.contains("belongs to cluster"), "{exit:?}");
}

#[test]
fn a_load_balancer_founds_no_cluster_but_leads_to_one() {
    let mut machines = Machines::new(6, false);
    let start = |machines: &mut Machines, node, entry: &str| {
        machines.start_with(node, node, vec![entry.to_owned()]);
    };

    // The balancer leads a node to itself, as when it is the only one that runs.
    for node in 0..3 {
        machines.balance(&[node]);
        start(&mut machines, node, BALANCER);
        machines.pass(6_000);
    }
    assert_eq!(machines.clusters(), [None; 5]);

    // An entry with a name selects the only founder.
    machines.balance(&[0]);
    start(&mut machines, 0, &format!("n0={BALANCER}"));
    machines.pass(6_000);
    let founded = machines.clusters()[0];
    assert!(founded.is_some());
}

#[test]
fn nodes_that_advertise_one_load_balancer_found_no_cluster() {
    let mut machines = Machines::new(11, false);
    machines.advertise = Some(BALANCER);

    // n1 sees a greeting of n0, which sees only the refusal. Afterwards each is led to itself for longer than the wait.
    machines.balance(&[1]);
    (0..2).for_each(|node| machines.start_with(node, node, vec![BALANCER.to_owned()]));
    machines.pass(6_000);
    machines.crash(1);
    machines.balance(&[0]);
    machines.pass(10_000);
    assert_eq!(machines.clusters(), [None; 5]);

    // The remedy in the message founds one cluster.
    machines.advertise = None;
    (0..2).for_each(|node| machines.start(node, node, 2));
    machines.update_dns();
    machines.pass(10_000);
    let [first, second, ..] = machines.clusters();
    assert!(first.is_some() && first == second);
}

#[test]
fn a_node_joins_through_a_load_balancer_that_first_leads_it_to_itself() {
    let mut machines = Machines::new(7, true);
    machines.start(0, 0, 1);
    machines.update_dns();
    commit(&mut machines, 0, "first");

    machines.balance(&[1]);
    machines.start_with(1, 1, vec![BALANCER.to_owned()]);
    machines.pass(1_000);
    machines.balance(&[0, 1]);
    machines.pass(3_000);
    commit(&mut machines, 1, "key");
}

#[test]
fn a_copy_that_started_while_its_original_was_unreachable_stops_and_stays_refused() {
    let mut machines = Machines::new(8, false);
    machines.start(0, 0, 1);
    machines.update_dns();
    machines.pass(6_000);
    let copy = machines.copy_disk(0);
    let start_copy = |machines: &mut Machines| {
        machines.start_disk(0, copy.clone(), 1, vec!["n0=m1".to_owned()]);
    };

    isolate(&mut machines, Some(0));
    start_copy(&mut machines);
    machines.pass(5_000);
    isolate(&mut machines, None);

    for _ in 0..3 {
        let exit = machines.until_exit(1);
        assert!(exit.reason.contains("n0 is already running at m0"), "{exit:?}");
        start_copy(&mut machines);
    }

    // Alone the copy runs, and then it is the original that is refused.
    machines.crash(0);
    machines.pass(5_000);
    machines.start_disk(0, machines.copy_disk(0), 0, vec!["n0=m0".to_owned()]);
    let exit = machines.until_exit(0);
    assert!(exit.reason.contains("n0 is already running at m1"), "{exit:?}");
    assert!(exit.reason.contains("stop the copy"), "{exit:?}");
    machines.pass(5_000);
}

/// Founds a cluster on n0, which lists only itself, and grows it to three nodes. With `--join`, the others stop listing n0.
fn grown_cluster(joining: Joining, has_three_coordinators: bool) -> Machines {
    let mut machines = Machines::new(9, true);
    machines.joining = joining;
    (0..3).for_each(|node| machines.start(node, node, 1));
    machines.update_dns();
    commit(&mut machines, 0, "first");
    machines.pass(15_000);

    if joining == Joining::List {
        for node in [1, 2] {
            machines.start_with(node, node, vec!["n1.example".to_owned(), "n2.example".to_owned()]);
            machines.pass(3_000);
        }
    }
    if has_three_coordinators {
        add_two_coordinators(&mut machines);
    }
    commit(&mut machines, 0, "key");
    machines
}

#[test]
fn a_founder_that_loses_its_disk_rejoins_the_cluster_that_it_has_grown_into() {
    for joining in [Joining::ClusterFile, Joining::List] {
        for has_three_coordinators in [false, true] {
            let mut machines = grown_cluster(joining, has_three_coordinators);

            // The others have the time to give up on an ordinary host.
            machines.wipe(0);
            machines.pass(25_000);
            machines.start(0, 0, 1);
            commit(&mut machines, 0, "key");
        }
    }
}

#[test]
fn a_second_founding_is_stopped_by_nodes_that_are_still_opening_their_stores() {
    for joining in [Joining::ClusterFile, Joining::List] {
        let mut machines = grown_cluster(joining, false);
        machines.crash(1);
        machines.crash(2);
        machines.wipe(0);
        machines.start(0, 0, 1);
        machines.pass(10_000);

        machines.start(1, 1, 1);
        machines.start(2, 2, 1);
        let exit = machines.until_exit(0);
        assert!(exit.status == 2 && exit.reason.contains("founded a second cluster"), "{exit:?}");

        // The first cluster's data is intact.
        machines.wipe(0);
        machines.start(0, 0, 1);
        commit(&mut machines, 0, "key");
    }
}

#[test]
fn a_second_founding_out_of_the_clusters_reach_is_stopped_when_they_meet() {
    for joining in [Joining::ClusterFile, Joining::List] {
        for has_three_coordinators in [false, true] {
            let mut machines = grown_cluster(joining, has_three_coordinators);
            machines.wipe(0);
            isolate(&mut machines, Some(0));
            machines.start(0, 0, 1);
            machines.pass(10_000);

            isolate(&mut machines, None);
            let exit = machines.until_exit(0);
            assert!(
                exit.status == 2 && exit.reason.contains("founded a second cluster"),
                "{exit:?}"
            );

            // With `--join`, the node remembers the verdict.
            if joining == Joining::List {
                isolate(&mut machines, Some(0));
                machines.start(0, 0, 1);
                assert_eq!(machines.until_exit(0), exit);
                isolate(&mut machines, None);
            }

            // The remedy in the message restores the first cluster.
            machines.wipe(0);
            machines.start(0, 0, 1);
            commit(&mut machines, 0, "key");
        }
    }
}
