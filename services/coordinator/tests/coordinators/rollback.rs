//! Disks of coordinators that were put back to an earlier time, and copies of disks that are in use.

use plinth_api::Nothing;
use plinth_api::coordinator::{MEMBERS, Members};
use plinth_types::Epoch;

use crate::played::Played;
use crate::scenarios::{is_appointed, ready_world, with_director, within_limit};
use crate::world::World;

/// The director ends, and another one is appointed for this epoch.
async fn next_epoch(world: &World, last: Played, epoch: u64) -> Played {
    let (next, _) = with_director(world, epoch as usize % 3 + 1).await;
    world.remove(&last.service.clone());
    last.kill().await;
    let status = world.until(1, "followed", |status| is_appointed(status, &next)).await;
    assert_eq!(status.epoch, Epoch(epoch));
    next
}

/// The coordinator that leads, and one that does not.
pub(crate) async fn leader_and_follower(world: &World) -> (usize, usize) {
    let status = world.until(1, "led", |status| status.leader.is_some()).await;
    let leader = status.leader.unwrap().node;
    let leader = (1..=3).find(|on| leader == crate::world::node(*on)).unwrap();
    (leader, leader % 3 + 1)
}

async fn identity(world: &World, on: usize) -> u64 {
    let members: Members = world.ask(on, &MEMBERS, &Nothing {}).await.unwrap();
    let node = crate::world::node(on);
    members.members.iter().find(|member| member.service.node == node).unwrap().raft_id
}

/// Waits until a coordinator has joined under another identity, and knows the latest epoch.
async fn has_joined_anew(world: &World, on: usize, before: u64, epoch: u64) {
    let is_in = |status: &plinth_api::coordinator::Status| {
        status.bootstrap.source == "peers"
            && status.epoch == Epoch(epoch)
            && status.members.len() == 3
    };
    world.until(on, "a member again", is_in).await;
    assert_ne!(identity(world, on).await, before);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_whose_disk_was_put_back_joins_anew_whether_it_led_or_not() {
    within_limit(async {
        let (mut world, mut director, _told, _) = ready_world().await;
        let mut epoch = 1;
        for is_leader in [true, false] {
            let (leader, follower) = leader_and_follower(&world).await;
            let on = if is_leader { leader } else { follower };
            let (image, before) = (world.image(on), identity(&world, on).await);
            epoch += 1;
            director = next_epoch(&world, director, epoch).await;
            world.kill(on).await;
            world.put_back(on, &image);
            world.restart(on).await;
            has_joined_anew(&world, on, before, epoch).await;
        }
        epoch += 1;
        next_epoch(&world, director, epoch).await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rolled_back_disk_that_is_full_does_not_resume_under_its_old_id() {
    within_limit(async {
        let (mut world, director, _told, _) = ready_world().await;
        let (_, on) = leader_and_follower(&world).await;
        let (image, before) = (world.image(on), identity(&world, on).await);
        let _director = next_epoch(&world, director, 2).await;
        world.until(on, "in epoch 2", |status| status.epoch == Epoch(2)).await;

        world.kill(on).await;
        world.put_back(on, &image);
        world.set_full(on, true);
        world.restart(on).await;
        let is_stopped = |status: &plinth_api::coordinator::Status| {
            status.bootstrap.waiting_for.as_ref().is_some_and(|it| it.contains("a new Raft id"))
        };
        world.until(on, "stopped", is_stopped).await;

        world.set_full(on, false);
        has_joined_anew(&world, on, before, 2).await;
    })
    .await;
}

/// A leader that is started again leads on in its term. Put back, it would enter other things in the places of those
/// that it has forgotten.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_leader_of_before_is_found_out_where_all_are_started_again() {
    within_limit(async {
        let (mut world, director, _told, _) = ready_world().await;
        let (leader, _) = leader_and_follower(&world).await;
        let (image, before) = (world.image(leader), identity(&world, leader).await);
        let director = next_epoch(&world, director, 2).await;
        for on in 1..=3 {
            world.kill(on).await;
        }
        world.put_back(leader, &image);
        for on in 1..=3 {
            world.restart(on).await;
        }
        has_joined_anew(&world, leader, before, 2).await;
        next_epoch(&world, director, 3).await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_copy_of_one_that_lives_ends_and_says_why() {
    within_limit(async {
        let (world, director, _told, _) = ready_world().await;
        let (leader, follower) = leader_and_follower(&world).await;
        for on in [leader, follower] {
            let before = identity(&world, on).await;
            let exit = world.run_copy(on, &world.image(on)).await;
            assert!(exit.status != 0 && exit.reason.contains("is running as process"), "{exit:?}");
            assert_eq!(identity(&world, on).await, before);
        }
        next_epoch(&world, director, 2).await;
    })
    .await;
}
