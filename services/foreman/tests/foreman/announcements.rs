//! Announcements that wait for news.

use plinth_api::foreman::{ANNOUNCE, Announcement};
use plinth_runtime::Runtime;
use plinth_types::{Incarnation, Pid, StoreId};

use crate::world::{World, live};

#[tokio::test]
async fn a_task_of_the_foreman_gets_its_response_once_there_is_news() {
    let world = World::start(Runtime::real(), true).await;
    world.make("storage-1", StoreId(7)).await;
    let pid = Pid { incarnation: Incarnation(7), ..world.foreman.clone() };
    let mut announcement = Announcement::new("storage-1".parse().unwrap(), pid, Some(StoreId(7)));
    let first = world.ask(ANNOUNCE, &announcement).await.unwrap();
    assert!(first.may_wait && first.coordinators.is_empty(), "{first:?}");

    // The foreman learns the coordinators from its next report, long after it has this request.
    announcement.known = Some(first);
    let (news, ()) = tokio::join!(
        biased;
        world.ask(ANNOUNCE, &announcement),
        async { world.name_coordinators() },
    );
    assert_eq!(news.unwrap().coordinators.len(), 1);
}

#[tokio::test]
async fn a_worker_in_another_process_may_not_wait() {
    let world = World::start(Runtime::real(), true).await;
    let (pid, _life) = live("director-1@node-1").await;
    let announcement = Announcement::new("director-1".parse().unwrap(), pid, None);
    assert!(!world.ask(ANNOUNCE, &announcement).await.unwrap().may_wait);
}
