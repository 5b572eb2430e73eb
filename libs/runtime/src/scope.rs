//! A service's task tree: everything that it spawns dies with it, and a panic in any of its tasks
//! is the service's failure, nobody else's.

use std::any::Any;
use std::fmt;
use std::future::Future;
use std::panic::AssertUnwindSafe;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::closer::Closer;
use crate::event_loop::{self, EventLoop, Home, Placement};

tokio::task_local! {
    static CURRENT: Scope;
}

/// A task that panicked.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("task {task} panicked: {message}")]
pub struct TaskFailure {
    /// The name it was spawned under.
    pub task: &'static str,
    /// What the panic said.
    pub message: String,
}

/// Where a service spawns its tasks. Cheap to clone; the [`ScopeGuard`] decides its end.
#[derive(Clone, Debug)]
pub struct Scope(Arc<Shared>);

/// Behind one pointer, because every task clones its scope, and cloning a token takes a lock.
struct Shared {
    name: OnceLock<String>,
    /// The name of the scope in which this one was made. It applies until this one has its own.
    inherited_name: Option<String>,
    end: CancellationToken,
    failure: watch::Sender<Option<TaskFailure>>,
    /// The event loop of its tasks. Without one, they run on the runtime that spawns them.
    home: Option<Arc<Home>>,
    closer: Closer,
}

impl fmt::Debug for Shared {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Shared").field("name", &self.name).finish_non_exhaustive()
    }
}

/// Ends the scope's tasks when it is dropped.
#[derive(Debug)]
pub struct ScopeGuard(Scope);

impl Scope {
    /// Returns a new scope and the guard that ends it. It has the event loop of the calling task's scope, if there is one.
    #[must_use]
    pub fn new() -> (Scope, ScopeGuard) {
        Scope::at(CURRENT.try_with(|scope| scope.0.home.clone()).ok().flatten())
    }

    /// Returns the first scope of a service that runs on an event loop, and the guard that ends it.
    #[must_use]
    pub fn on(event_loop: &EventLoop, placement: Placement) -> (Scope, ScopeGuard) {
        Scope::at(Some(event_loop.home(placement)))
    }

    fn at(home: Option<Arc<Home>>) -> (Scope, ScopeGuard) {
        let shared = Shared {
            name: OnceLock::new(),
            inherited_name: Scope::current_name(),
            end: CancellationToken::new(),
            failure: watch::Sender::new(None),
            home,
            closer: Closer::default(),
        };
        let scope = Scope(Arc::new(shared));
        (scope.clone(), ScopeGuard(scope))
    }

    /// The scope of the task that asks, if it was spawned in one.
    #[must_use]
    pub fn current() -> Option<Scope> {
        CURRENT.try_with(Clone::clone).ok()
    }

    /// Names the scope after its service, for the log. Only the first name is kept.
    pub fn set_name(&self, name: String) {
        self.0.name.get_or_init(|| name);
    }

    /// Returns the name of the calling task's scope, or else of the scope in which that was made.
    #[must_use]
    pub fn current_name() -> Option<String> {
        CURRENT
            .try_with(|scope| scope.0.name.get().or(scope.0.inherited_name.as_ref()).cloned())
            .ok()?
    }

    /// Starts a task. It is dropped, wherever it stands, when the scope ends.
    pub fn spawn<F>(
        &self,
        name: &'static str,
        task: F,
    ) -> tokio::task::JoinHandle<Option<F::Output>>
    where
        F: Future + Send + 'static,
        F::Output: Send + 'static,
    {
        self.spawn_boxed(name, task.boxed())
    }

    /// Tokio's code for a task is large. This way it is compiled for each type of output, not for each task.
    #[expect(clippy::disallowed_methods, reason = "this is what the others shall use")]
    fn spawn_boxed<T: Send + 'static>(
        &self,
        name: &'static str,
        task: BoxFuture<'static, T>,
    ) -> tokio::task::JoinHandle<Option<T>> {
        let scope = self.clone();
        let task = async move { scope.run(name, task).await };
        match &self.0.home {
            Some(home) => event_loop::spawn(home, name, Box::pin(task)),
            None => tokio::spawn(task),
        }
    }

    /// Starts a task on another runtime than the scope's own, so that it runs even while that one is busy.
    pub fn spawn_on(&self, runtime: &Handle, name: &'static str, task: BoxFuture<'static, ()>) {
        let scope = self.clone();
        drop(runtime.spawn(async move { scope.run(name, task).await }));
    }

    /// Returns for how long one step of a task has been holding up this scope's service. A long queue does not count, so
    /// this tells a stuck service from a busy one. Any thread may ask. Without an event loop, the result is zero.
    #[must_use]
    pub fn blocked_for(&self) -> Duration {
        self.0.home.as_ref().map_or(Duration::ZERO, |home| home.blocked_for())
    }

    /// Keeps a resource whose destructor blocks, such as a store, and drops it on another thread once the scope has ended and
    /// all other references are gone. Without an event loop, the last of those references drops it as usual.
    pub fn close_at_end<T: ?Sized + Send + Sync + 'static>(&self, resource: &Arc<T>) {
        if self.0.home.is_some() {
            self.0.closer.add(Arc::clone(resource));
        }
    }

    /// Waits until the scope has ended, and the resources of [`Scope::close_at_end`] have been dropped.
    pub async fn closed(&self) {
        self.0.closer.closed().await;
    }

    /// Runs work on the calling task as if it had been spawned in this scope: it is dropped when the scope ends, and its
    /// panic is the scope's failure. Returns `None` in both cases.
    pub async fn run<F: Future + Unpin>(&self, name: &'static str, work: F) -> Option<F::Output> {
        let work = CURRENT.scope(self.clone(), AssertUnwindSafe(work).catch_unwind());
        tokio::select! {
            biased;
            () = self.0.end.cancelled() => None,
            result = work => result.inspect_err(|panic| self.fail(name, &**panic)).ok(),
        }
    }

    /// Runs a future as part of this scope, on the task that asks.
    pub async fn enter<F: Future>(&self, future: F) -> F::Output {
        CURRENT.scope(self.clone(), future).await
    }

    fn fail(&self, task: &'static str, panic: &(dyn Any + Send)) {
        let message = panic
            .downcast_ref::<&str>()
            .map(|text| (*text).to_owned())
            .or_else(|| panic.downcast_ref::<String>().cloned())
            .unwrap_or_else(|| "no message".to_owned());
        self.0.failure.send_if_modified(|first| {
            let is_first = first.is_none();
            if is_first {
                *first = Some(TaskFailure { task, message });
            }
            is_first
        });
    }

    /// Waits for the first panic among the scope's tasks.
    pub async fn failed(&self) -> TaskFailure {
        let mut failure = self.0.failure.subscribe();
        loop {
            if let Some(first) = failure.borrow_and_update().clone() {
                return first;
            }
            if failure.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    }

    /// Waits for the scope's end.
    pub async fn ended(&self) {
        self.0.end.cancelled().await;
    }
}

impl Drop for ScopeGuard {
    fn drop(&mut self) {
        let ScopeGuard(Scope(shared)) = self;
        shared.end.cancel();
        shared.closer.close();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_panic_is_reported_and_the_end_drops_every_task() {
        let (scope, guard) = Scope::new();
        let held = Arc::new(());
        let inner = Arc::clone(&held);
        let waiting = scope.spawn("waiting", async move {
            let _held = inner;
            std::future::pending::<()>().await;
        });
        let _ = scope.spawn("panicking", async { panic!("on purpose") }).await;
        assert_eq!(
            scope.failed().await,
            TaskFailure { task: "panicking", message: "on purpose".to_owned() }
        );
        drop(guard);
        assert_eq!(waiting.await.expect("not aborted"), None);
        assert_eq!(Arc::strong_count(&held), 1);
    }

    #[tokio::test]
    async fn work_on_the_calling_task_fails_and_ends_with_its_own_scope() {
        let (scope, guard) = Scope::new();
        let panicking = async { panic!("on purpose") }.boxed();
        assert_eq!(scope.run("call", panicking).await, None::<()>);
        assert_eq!(scope.failed().await.message, "on purpose");

        let waiting = scope.run("call", std::future::pending::<()>());
        let (result, ()) = futures::join!(waiting, async { drop(guard) });
        assert_eq!(result, None);
    }

    #[tokio::test]
    async fn a_scope_has_its_makers_name_until_it_gets_its_own() {
        let (outer, _outer_guard) = Scope::new();
        outer.set_name("outer".to_owned());
        let (inner, _inner_guard) = outer.enter(async { Scope::new() }).await;
        let name = || inner.enter(async { Scope::current_name() });

        assert_eq!(name().await.as_deref(), Some("outer"));
        inner.set_name("inner".to_owned());
        assert_eq!(name().await.as_deref(), Some("inner"));
    }

    #[tokio::test]
    async fn tasks_know_their_scope() {
        let (scope, _guard) = Scope::new();
        assert!(Scope::current().is_none());
        let nested = scope.spawn("outer", async { Scope::current().is_some() }).await;
        assert_eq!(nested.expect("ran"), Some(true));
    }
}
