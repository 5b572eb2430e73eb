//! A task that can move between the threads of an event loop.
//!
//! Tokio cannot move a task to another runtime, but a boxed future can move to another task. The task that was spawned
//! first keeps the join handle. While the future is elsewhere, that task only waits for it to finish or to move again.
//! A task moves when it is woken, so one that waits costs nothing whatever the load does.

use std::cell::Cell;
use std::future::poll_fn;
use std::ops::ControlFlow;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::task::{JoinHandle, yield_now};
use tokio_util::task::AbortOnDropHandle;

use super::meter::Step;
use super::threads::{LOOP, Threads};

thread_local! {
    /// The permit of the task that this thread is polling, or `None` if that is no task of an event loop.
    static PERMIT: Cell<Option<Weak<()>>> = const { Cell::new(None) };
}

/// Whether a service's tasks may move to the helper threads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Placement {
    /// They stay on the loop, which they have to themselves under load. For services whose steps are always short.
    Pinned,
    /// They move for bulk work, and while the loop is overloaded.
    Movable,
}

/// Keeps a task on a thread of its own until it is dropped.
#[derive(Debug)]
pub struct BlockingPermit {
    _held: Arc<()>,
}

/// Moves the calling task to a thread of its own, where it may wait for a disk without stopping its event loop.
///
/// This suits a phase with many blocking calls, such as the opening of a store. For a single call, use
/// [`Runtime::unblock`](crate::Runtime::unblock). Outside an event loop, as in a simulation, nothing happens.
pub async fn allow_blocking() -> BlockingPermit {
    let Some(current) = PERMIT.take() else { return BlockingPermit { _held: Arc::new(()) } };

    // All permits of a task share one count, so it returns to the loop only after the last.
    let held = current.upgrade().unwrap_or_default();
    PERMIT.set(Some(Arc::downgrade(&held)));
    yield_now().await;
    BlockingPermit { _held: held }
}

/// One service's use of an event loop. All scopes of the service share it.
pub(crate) struct Home {
    threads: Arc<Threads>,
    placement: Placement,
}

impl Home {
    pub(super) fn new(threads: Arc<Threads>, placement: Placement) -> Home {
        Home { threads, placement }
    }

    fn id(&self) -> usize {
        std::ptr::from_ref(self).addr()
    }

    /// Returns the age of the oldest step that holds this service up: any step on the loop, or its own on a helper.
    pub(crate) fn blocked_for(&self) -> Duration {
        let steps = self.threads.running_steps();
        let blocking = steps.filter(|(thread, step)| *thread == LOOP || step.owner == self.id());
        match blocking.map(|(_, step)| step.began).min() {
            Some(began) => self.threads.now().saturating_sub(began),
            None => Duration::ZERO,
        }
    }

    fn runtime_of(&self, place: Place) -> &Handle {
        let helpers = if place == Place::Helpers { self.threads.helpers() } else { None };
        helpers.unwrap_or(&self.threads.event_loop)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Place {
    Loop,
    Helpers,
    OwnThread,
}

struct Task<T> {
    home: Arc<Home>,
    name: &'static str,
    future: BoxFuture<'static, Option<T>>,
    /// The time until which the task counts as bulk work.
    is_bulk_until: Duration,
    permit: Weak<()>,
    relay: Arc<Relay>,
}

/// Passes a future's wake-ups on to the Tokio task that has it now.
///
/// Spawned tasks normally keep one waker for life, so code that stores only the first one works elsewhere, and would
/// lose its wake-ups after a move. A wake-up during a move may miss, because the future is polled when it arrives.
struct Relay(Mutex<Waker>);

impl Wake for Relay {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.0.lock().wake_by_ref();
    }
}

/// How a task's stay in one place has ended.
enum Departure<T> {
    Finished(Option<T>),
    Moves(Task<T>, Place),
}

/// Starts a task on a service's event loop. Any thread may call this.
pub(crate) fn spawn<T: Send + 'static>(
    home: &Arc<Home>,
    name: &'static str,
    future: BoxFuture<'static, Option<T>>,
) -> JoinHandle<Option<T>> {
    let task = Task {
        home: Arc::clone(home),
        name,
        future,
        is_bulk_until: Duration::ZERO,
        permit: Weak::new(),
        relay: Arc::new(Relay(Mutex::new(Waker::noop().clone()))),
    };
    let origin = task.place(home.threads.now());
    home.runtime_of(origin).spawn(task.run(origin))
}

impl<T: Send + 'static> Task<T> {
    /// Returns where the next step belongs.
    fn place(&self, now: Duration) -> Place {
        if self.permit.strong_count() > 0 {
            return Place::OwnThread;
        }

        let Home { threads, placement } = &*self.home;
        let should_leave = now < self.is_bulk_until || threads.is_overloaded(now);
        if *placement == Placement::Movable && should_leave && threads.helpers().is_some() {
            Place::Helpers
        } else {
            Place::Loop
        }
    }

    async fn run(self, origin: Place) -> Option<T> {
        let mut departure = Departure::Moves(self, origin);
        loop {
            departure = match departure {
                Departure::Finished(output) => return output,
                Departure::Moves(task, place) if place == origin => task.stay(place).await,
                // The visit fails only if the process is exiting, or a destructor has panicked.
                Departure::Moves(task, place) => task.visit(place).await.ok()?,
            };
        }
    }

    fn visit(self, place: Place) -> AbortOnDropHandle<Departure<T>> {
        let runtime = self.home.runtime_of(place).clone();
        AbortOnDropHandle::new(match place {
            Place::Loop | Place::Helpers => runtime.spawn(self.stay(place)),
            Place::OwnThread => {
                let event_loop = runtime.clone();
                runtime.spawn_blocking(move || event_loop.block_on(self.stay(place)))
            }
        })
    }

    async fn stay(mut self, here: Place) -> Departure<T> {
        let host = poll_fn(|context| Poll::Ready(context.waker().clone())).await;
        *self.relay.0.lock() = host;

        let waker = Waker::from(Arc::clone(&self.relay));
        let end = poll_fn(|_| self.poll(here, &mut Context::from_waker(&waker))).await;
        match end {
            ControlFlow::Break(output) => Departure::Finished(output),
            ControlFlow::Continue(next) => Departure::Moves(self, next),
        }
    }

    /// Takes a step, unless that belongs in another place.
    fn poll(
        &mut self,
        here: Place,
        context: &mut Context<'_>,
    ) -> Poll<ControlFlow<Option<T>, Place>> {
        let began = self.home.threads.now();
        let place = self.place(began);
        if place != here {
            return Poll::Ready(ControlFlow::Continue(place));
        }

        // The helpers have no sockets, timers or blocking threads, and use those of the loop.
        let threads = &self.home.threads;
        let _entered = (here == Place::Helpers).then(|| threads.event_loop.enter());
        let is_measured = here != Place::OwnThread;
        if is_measured {
            threads.begin_step(Step { task: self.name, owner: self.home.id(), began });
        }

        // A scope catches its tasks' panics, but not those of their destructors. The step must end in any case.
        PERMIT.set(Some(std::mem::take(&mut self.permit)));
        let polled = catch_unwind(AssertUnwindSafe(|| self.future.as_mut().poll(context)));
        self.permit = PERMIT.take().unwrap_or_default();

        if is_measured && let Some(until) = threads.end_step(began) {
            self.is_bulk_until = until;
        }
        polled.unwrap_or_else(|panic| resume_unwind(panic)).map(ControlFlow::Break)
    }
}
