//! One thread that runs the tasks of several services, and lends work to helper threads only when it must.
//!
//! A request that passes through five services costs least if all five run on one thread, because nothing is woken and the
//! caches stay warm. But one thread is also one queue: a list of a million keys would delay every commit, and a busy node
//! would use one core. So the loop measures each *step*, which is one poll of a task, and moves tasks between their steps:
//!
//! | a task runs on | while |
//! |---|---|
//! | the loop | nothing below applies |
//! | the helpers | it is [movable](Placement::Movable), and does bulk work or the loop is overloaded; `load` decides both |
//! | a thread of its own | it holds a [`BlockingPermit`] |
//!
//! Bulk work therefore needs no annotation. It only has to await something every few milliseconds, since a step cannot be
//! interrupted. Sockets and timers always belong to the loop, so a task that has returned leaves nothing at the helpers.
//!
//! A simulation has no event loops. Its steps take no time, and all its tasks stay on its only thread.

mod load;
mod meter;
mod task;
mod threads;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use tokio::runtime::{Builder, Handle};

pub use self::task::{BlockingPermit, Placement, allow_blocking};
pub(crate) use self::task::{Home, spawn};
pub use self::threads::STACK_BYTES;
use self::threads::Threads;

/// An event loop and its helper threads, which last as long as the process. A clone is the same loop.
///
/// Tasks get there through [`Scope::on`](crate::Scope::on).
#[derive(Clone)]
pub struct EventLoop(Arc<Threads>);

/// A step that has not ended yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RunningStep {
    /// The name under which its task was spawned.
    pub task: &'static str,
    /// The time since it began.
    pub elapsed: Duration,
}

impl EventLoop {
    /// Starts a loop on a new thread. Up to `helpers` further threads start when they are first needed.
    ///
    /// # Errors
    /// The system refuses the thread or its descriptors.
    pub fn start(name: &str, helpers: usize) -> io::Result<EventLoop> {
        let mut builder = Builder::new_current_thread();
        builder.enable_all().thread_name("blocking").thread_stack_size(STACK_BYTES);

        // Dropping a runtime would panic in the calling task, so it must survive a failure to start its thread.
        let runtime: &'static _ = Box::leak(Box::new(builder.build()?));
        let thread = std::thread::Builder::new().name(name.to_owned()).stack_size(STACK_BYTES);
        thread.spawn(move || runtime.block_on(std::future::pending::<()>()))?;
        Ok(EventLoop(Arc::new(Threads::new(runtime.handle().clone(), helpers))))
    }

    /// Makes a loop of the calling thread, which must be running Tokio's runtime for the current thread.
    #[must_use]
    pub fn current(helpers: usize) -> EventLoop {
        EventLoop(Arc::new(Threads::new(Handle::current(), helpers)))
    }

    /// Returns the oldest step that is running on the loop or on a helper. Any thread may ask.
    #[must_use]
    pub fn longest_step(&self) -> Option<RunningStep> {
        let (_, step) = self.0.running_steps().min_by_key(|(_, step)| step.began)?;
        Some(RunningStep { task: step.task, elapsed: self.0.now().saturating_sub(step.began) })
    }

    pub(crate) fn home(&self, placement: Placement) -> Arc<Home> {
        Arc::new(Home::new(Arc::clone(&self.0), placement))
    }
}
