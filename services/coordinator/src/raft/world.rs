//! The world as openraft sees it: tasks in the service's scope, tokio's clock, and the runtime's
//! randomness, so that a simulation decides all three.

use std::convert::Infallible;
use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use openraft::async_runtime::watch::{RecvError, SendError, Watch, WatchReceiver, WatchSender};
use openraft::{AsyncRuntime, OptionalSend, OptionalSync};
use openraft_rt_tokio::{TokioInstant, TokioMpsc, TokioMutex, TokioOneshot, TokioRuntime};
use plinth_runtime::{Random, Runtime, Scope};
use rand::TryRng;
use tokio::sync::watch;

use crate::config::RAFT_TRANSFER_LIMIT;

tokio::task_local! {
    static RANDOM: Arc<dyn Random>;
}

/// Runs a future, and whatever openraft spawns from it, with this source of randomness.
pub(crate) async fn with_random<F: Future>(random: Arc<dyn Random>, future: F) -> F::Output {
    RANDOM.scope(random, future).await
}

/// A source of randomness. Outside of [`with_random`] it is the operating system's.
fn random() -> Arc<dyn Random> {
    RANDOM.try_with(Arc::clone).unwrap_or_else(|_| Runtime::real().random())
}

/// The runtime's randomness in the form that openraft takes.
pub(crate) struct WorldRng(Arc<dyn Random>);

impl TryRng for WorldRng {
    type Error = Infallible;

    fn try_next_u32(&mut self) -> Result<u32, Infallible> {
        Ok((self.0.next_u64() >> 32) as u32)
    }

    fn try_next_u64(&mut self) -> Result<u64, Infallible> {
        Ok(self.0.next_u64())
    }

    fn try_fill_bytes(&mut self, bytes: &mut [u8]) -> Result<(), Infallible> {
        bytes.fill_with(|| self.0.next_u64().to_le_bytes()[0]);
        Ok(())
    }
}

/// Why a task gave no result.
#[derive(Debug, thiserror::Error)]
pub(crate) enum JoinError {
    /// Its scope has ended, or it panicked; the scope reports which.
    #[error("the task's scope has ended")]
    Ended,
    /// The runtime has ended it.
    #[error(transparent)]
    Runtime(#[from] tokio::task::JoinError),
}

/// A task's result.
pub(crate) struct JoinHandle<T>(tokio::task::JoinHandle<Option<T>>);

impl<T> Future for JoinHandle<T> {
    type Output = Result<T, JoinError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.0).poll(context).map(|result| result?.ok_or(JoinError::Ended))
    }
}

/// Our [`AsyncRuntime`]. Raft uses only its associated functions, so a coordinator never creates a value.
#[derive(Debug)]
pub(crate) struct World(TokioRuntime);

impl AsyncRuntime for World {
    type JoinError = JoinError;
    type JoinHandle<T: OptionalSend + 'static> = JoinHandle<T>;
    type Sleep = tokio::time::Sleep;
    type Instant = TokioInstant;
    type TimeoutError = tokio::time::error::Elapsed;
    type Timeout<R, T: Future<Output = R> + OptionalSend> = tokio::time::Timeout<T>;
    type ThreadLocalRng = WorldRng;
    type Mpsc = TokioMpsc;
    type Watch = World;
    type Oneshot = TokioOneshot;
    type Mutex<T: OptionalSend + 'static> = TokioMutex<T>;

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        let task = with_random(random(), future);
        JoinHandle(match Scope::current() {
            Some(scope) => scope.spawn("raft", task),
            // Outside of a service a task has a scope of its own, which ends with it.
            None => {
                let (scope, guard) = Scope::new();
                scope.spawn("raft", async move {
                    let _guard = guard;
                    task.await
                })
            }
        })
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        tokio::time::sleep(duration)
    }

    fn sleep_until(deadline: Self::Instant) -> Self::Sleep {
        TokioRuntime::sleep_until(deadline)
    }

    fn timeout<R, F: Future<Output = R> + OptionalSend>(
        duration: Duration,
        future: F,
    ) -> Self::Timeout<R, F> {
        // openraft warns of each call that takes longer than a heartbeat interval. That is less than a round trip
        // between regions or a sync on a busy disk, so the limits in `network.rs` apply instead.
        tokio::time::timeout(duration.max(RAFT_TRANSFER_LIMIT), future)
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(
        deadline: Self::Instant,
        future: F,
    ) -> Self::Timeout<R, F> {
        TokioRuntime::timeout_at(deadline, future)
    }

    fn is_panic(error: &Self::JoinError) -> bool {
        matches!(error, JoinError::Runtime(error) if error.is_panic())
    }

    fn thread_rng() -> Self::ThreadLocalRng {
        WorldRng(random())
    }

    fn new(threads: usize) -> World {
        World(TokioRuntime::new(threads))
    }

    fn block_on<F: Future<Output = T>, T>(&mut self, future: F) -> T {
        self.0.block_on(future)
    }
}

/// Gives Raft's metrics tokio's own receivers. openraft's wrappers hide most of their methods.
impl Watch for World {
    type Sender<T: OptionalSend + OptionalSync> = watch::Sender<T>;
    type Receiver<T: OptionalSend + OptionalSync> = watch::Receiver<T>;
    type Ref<'a, T: OptionalSend + 'a> = watch::Ref<'a, T>;

    fn channel<T: OptionalSend + OptionalSync>(value: T) -> (Self::Sender<T>, Self::Receiver<T>) {
        watch::channel(value)
    }
}

impl<T: OptionalSend + OptionalSync> WatchSender<World, T> for watch::Sender<T> {
    fn send(&self, value: T) -> Result<(), SendError<T>> {
        watch::Sender::send(self, value).map_err(|error| SendError(error.0))
    }

    fn send_if_modified<F: FnOnce(&mut T) -> bool>(&self, modify: F) -> bool {
        watch::Sender::send_if_modified(self, modify)
    }

    fn borrow_watched(&self) -> watch::Ref<'_, T> {
        self.borrow()
    }

    fn subscribe(&self) -> watch::Receiver<T> {
        watch::Sender::subscribe(self)
    }
}

impl<T: OptionalSend + OptionalSync> WatchReceiver<World, T> for watch::Receiver<T> {
    async fn changed(&mut self) -> Result<(), RecvError> {
        watch::Receiver::changed(self).await.map_err(|_| RecvError(()))
    }

    fn borrow_watched(&self) -> watch::Ref<'_, T> {
        self.borrow()
    }

    fn borrow_and_update(&mut self) -> watch::Ref<'_, T> {
        watch::Receiver::borrow_and_update(self)
    }
}

impl fmt::Debug for WorldRng {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("WorldRng")
    }
}
