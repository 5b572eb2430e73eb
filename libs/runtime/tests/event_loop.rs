//! The threads on which the tasks of an event loop run.

#![allow(clippy::unwrap_used, clippy::expect_used)]

use std::future::poll_fn;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::task::Poll;
use std::time::Duration;

use plinth_runtime::{EventLoop, Placement, Scope, ScopeGuard, allow_blocking};
use rustix::time::{ClockId, clock_gettime};
use tokio::sync::oneshot;
use tokio::task::yield_now;
use tokio::time::{sleep, timeout};

const DEADLINE: Duration = Duration::from_secs(60);
const MOMENT: Duration = Duration::from_millis(5);

async fn within<F: Future>(future: F) -> F::Output {
    timeout(DEADLINE, future).await.expect("the deadline has passed")
}

fn scopes() -> (EventLoop, [(Scope, ScopeGuard); 2]) {
    let event_loop = EventLoop::start("loop", 2).unwrap();
    let scopes = [Placement::Pinned, Placement::Movable].map(|place| Scope::on(&event_loop, place));
    (event_loop, scopes)
}

fn thread() -> String {
    std::thread::current().name().unwrap_or_default().to_owned()
}

/// Uses the processor for a moment, without yielding.
fn compute() {
    let used = || Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap();
    let end = used() + MOMENT;
    while used() < end {}
}

/// Does bulk work until the calling task has left the loop.
async fn work_until_moved() {
    while thread() == "loop" {
        compute();
        yield_now().await;
    }
}

#[tokio::test]
async fn tasks_run_on_their_loop_whichever_thread_spawns_them() {
    let (_, [(pinned, _guard), _]) = scopes();

    let nested = pinned.spawn("outer", async {
        let (inner, guard) = Scope::new();
        (inner, guard, thread())
    });
    let (inner, _inner_guard, outer_thread) = within(nested).await.unwrap().unwrap();
    let inner_thread = within(inner.spawn("inner", async { thread() })).await.unwrap().unwrap();
    assert_eq!([outer_thread, inner_thread], ["loop", "loop"]);
}

#[tokio::test]
async fn bulk_work_leaves_the_loop_and_returns() {
    let (_, [(pinned, _pinned_guard), (movable, _movable_guard)]) = scopes();

    let bulk = movable.spawn("bulk", async {
        work_until_moved().await;
        let away = thread();
        // The timer is set on a helper, which has none of its own.
        while thread() != "loop" {
            sleep(MOMENT).await;
        }
        away
    });
    let staying = pinned.spawn("staying", async {
        for _ in 0..40 {
            compute();
            yield_now().await;
            assert_eq!(thread(), "loop");
        }
    });

    assert_eq!(within(bulk).await.unwrap().as_deref(), Some("helper"));
    assert_eq!(within(staying).await.unwrap(), Some(()));
}

#[tokio::test]
async fn an_overloaded_loop_keeps_only_pinned_tasks() {
    let (_, [(pinned, pinned_guard), (movable, _guard)]) = scopes();
    // Together these make a turn long, even on a machine that has no whole core to spare.
    for _ in 0..30 {
        drop(pinned.spawn("load", async {
            while thread() == "loop" {
                compute();
                yield_now().await;
            }
        }));
    }

    let light = movable.spawn("light", async {
        while thread() == "loop" {
            sleep(MOMENT).await;
        }
        drop(pinned_guard);
        while thread() != "loop" {
            sleep(MOMENT).await;
        }
    });
    assert_eq!(within(light).await.unwrap(), Some(()));
}

#[tokio::test]
async fn a_task_that_has_moved_is_still_aborted_and_its_panic_reported() {
    let (_, [_, (movable, _guard)]) = scopes();

    let (moved, has_moved) = oneshot::channel();
    let (held, released) = oneshot::channel::<()>();
    let waiting = movable.spawn("waiting", async move {
        let _held = held;
        work_until_moved().await;
        moved.send(()).unwrap();
        std::future::pending::<()>().await;
    });
    within(has_moved).await.unwrap();
    waiting.abort();
    assert!(within(released).await.is_err());

    drop(movable.spawn("panicking", async {
        work_until_moved().await;
        panic!("on purpose");
    }));
    assert_eq!(within(movable.failed()).await.task, "panicking");
}

#[tokio::test]
async fn a_waker_from_before_a_move_still_wakes_the_task() {
    let (_, [_, (movable, _guard)]) = scopes();
    let (waits, is_waiting) = oneshot::channel();
    let was_woken = Arc::new(AtomicBool::new(false));

    let seen = Arc::clone(&was_woken);
    let waiting = movable.spawn("waiting", async move {
        let first = poll_fn(|context| Poll::Ready(context.waker().clone())).await;
        let _permit = allow_blocking().await;

        let mut unsent = Some((waits, first));
        poll_fn(|_| {
            if let Some((waits, first)) = unsent.take() {
                waits.send(first).unwrap();
                return Poll::Pending;
            }
            if seen.load(Ordering::SeqCst) { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
    });

    let first = within(is_waiting).await.unwrap();
    was_woken.store(true, Ordering::SeqCst);
    first.wake();
    assert_eq!(within(waiting).await.unwrap(), Some(()));
}

#[tokio::test]
async fn a_task_with_a_permit_blocks_only_itself() {
    let (_, [(pinned, _guard), _]) = scopes();
    let (began, has_begun) = oneshot::channel();
    let (release, released) = mpsc::channel();

    let blocking = pinned.spawn("blocking", async move {
        let first = allow_blocking().await;
        let permit = allow_blocking().await;
        drop(first);
        yield_now().await;
        began.send(()).unwrap();
        released.recv_timeout(DEADLINE).unwrap();
        drop(permit);
        yield_now().await;
        thread()
    });
    within(has_begun).await.unwrap();
    within(pinned.spawn("releasing", async move { release.send(()).unwrap() })).await.unwrap();

    assert_eq!(within(blocking).await.unwrap().as_deref(), Some("loop"));
}

#[tokio::test]
async fn a_stuck_helper_blocks_its_service_and_a_stuck_loop_blocks_all() {
    let (event_loop, [(pinned, _pinned_guard), (movable, _movable_guard)]) = scopes();
    let long = Duration::from_secs(1);

    let (release_helper, released) = mpsc::channel::<()>();
    drop(movable.spawn("stuck on a helper", async move {
        work_until_moved().await;
        let _ = released.recv_timeout(DEADLINE);
    }));
    within(async {
        while movable.blocked_for() < long {
            sleep(MOMENT).await;
        }
    })
    .await;
    assert_eq!(event_loop.longest_step().unwrap().task, "stuck on a helper");
    assert!(pinned.blocked_for() < long);
    drop(release_helper);

    let (_release_loop, released) = mpsc::channel::<()>();
    drop(pinned.spawn("stuck on the loop", async move { released.recv_timeout(DEADLINE) }));
    within(async {
        while pinned.blocked_for() < long {
            sleep(MOMENT).await;
        }
    })
    .await;
    assert!(movable.blocked_for() >= long);
}

#[tokio::test]
async fn a_resource_is_closed_off_the_loop_after_its_last_use() {
    struct Store(mpsc::Sender<String>);
    impl Drop for Store {
        fn drop(&mut self) {
            self.0.send(thread()).unwrap();
        }
    }

    let (_, [(pinned, guard), _]) = scopes();
    let (closed, closed_on) = mpsc::channel();
    let store = Arc::new(Store(closed));
    pinned.close_at_end(&store);
    drop(pinned.spawn("user", async move {
        let _store = store;
        std::future::pending::<()>().await;
    }));

    drop(guard);
    within(pinned.closed()).await;
    assert_eq!(closed_on.try_recv().as_deref(), Ok("closing"));
}
