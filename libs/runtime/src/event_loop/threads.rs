//! The threads of an event loop, and the measurements that they share.

use std::cell::Cell;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::runtime::{Builder, Handle};
use tokio::task::yield_now;
use tokio::time::Instant;

use super::load::{LONG_STEP, Load};
use super::meter::{Meter, Step};

/// The stack of a thread that runs services. Their futures are large in builds without optimisation.
pub const STACK_BYTES: usize = 8 << 20;

/// The index of the loop's own meter.
pub(super) const LOOP: usize = 0;

thread_local! {
    /// The index of this thread's meter.
    static THREAD: Cell<usize> = const { Cell::new(LOOP) };
}

pub(super) struct Threads {
    pub(super) event_loop: Handle,
    /// `None` if the system has refused them.
    helpers: OnceLock<Option<Handle>>,
    /// The loop's meter, and then one for each helper.
    meters: Box<[Meter]>,
    started: Instant,
    load: Mutex<Load>,
    /// A copy of the load's value in microseconds, because every step reads it.
    overloaded_until: AtomicU64,
}

impl Threads {
    pub(super) fn new(event_loop: Handle, helpers: usize) -> Threads {
        Threads {
            event_loop,
            helpers: OnceLock::new(),
            meters: (0..=helpers).map(|_| Meter::default()).collect(),
            started: Instant::now(),
            load: Mutex::default(),
            overloaded_until: AtomicU64::new(0),
        }
    }

    /// Returns the time since the loop's start.
    pub(super) fn now(&self) -> Duration {
        self.started.elapsed()
    }

    pub(super) fn is_overloaded(&self, now: Duration) -> bool {
        now < Duration::from_micros(self.overloaded_until.load(Ordering::Relaxed))
    }

    /// Returns the helpers' runtime, which starts at the first call. Without one, tasks stay on the loop.
    pub(super) fn helpers(&self) -> Option<&Handle> {
        let count = self.meters.len() - 1;
        let start = || {
            let started = AtomicUsize::new(0);
            let mut builder = Builder::new_multi_thread();
            builder.worker_threads(count).thread_name("helper").thread_stack_size(STACK_BYTES);
            builder.on_thread_start(move || {
                THREAD.set(1 + started.fetch_add(1, Ordering::Relaxed) % count);
            });
            let runtime: &'static _ = Box::leak(Box::new(builder.build().ok()?));
            Some(runtime.handle().clone())
        };

        if count == 0 {
            return None;
        }
        self.helpers.get_or_init(start).as_ref()
    }

    /// Returns the step that each thread is running, with the thread's index.
    pub(super) fn running_steps(&self) -> impl Iterator<Item = (usize, Step)> {
        let meters = self.meters.iter().enumerate();
        meters.filter_map(|(thread, meter)| Some((thread, meter.running_step()?)))
    }

    /// Records that the calling thread, which is the loop or a helper, begins a step.
    pub(super) fn begin_step(self: &Arc<Self>, step: Step) {
        if let Some(cpu) = self.meters[THREAD.get()].record(step.began, Some(step)) {
            self.record_cpu(step.began, cpu);
        }
    }

    /// Records the end of that step. Returns the time until which its task should be on the helpers, if it does bulk work.
    pub(super) fn end_step(self: &Arc<Self>, began: Duration) -> Option<Duration> {
        let now = self.now();
        let cpu = self.meters[THREAD.get()].record(now, None)?;
        self.record_cpu(now, cpu);

        // The reading may include earlier steps, and the elapsed time may include other threads.
        let cpu = cpu.min(now.saturating_sub(began));
        if cpu < LONG_STEP {
            return None;
        }
        self.update_load(|load| load.record_long_step(now, cpu))
    }

    fn record_cpu(self: &Arc<Self>, now: Duration, cpu: Duration) {
        let has_helpers = self.meters.len() > 1;
        let is_loop = THREAD.get() == LOOP;
        if has_helpers && self.update_load(|load| load.record_cpu(now, cpu, is_loop)) {
            self.measure_wait(now);
        }
    }

    /// Measures the queue in which movable tasks are waiting.
    fn measure_wait(self: &Arc<Self>, began: Duration) {
        let helpers = if self.is_overloaded(began) { self.helpers() } else { None };
        let threads = Arc::clone(self);
        drop(helpers.unwrap_or(&self.event_loop).spawn(async move {
            // A helper runs a task that it has just spawned before all others.
            yield_now().await;
            let now = threads.now();
            threads.update_load(|load| load.record_wait(now, now.saturating_sub(began)));
        }));
    }

    fn update_load<T>(&self, update: impl FnOnce(&mut Load) -> T) -> T {
        let mut load = self.load.lock();
        let before = load.overloaded_until();
        let result = update(&mut load);

        let until = load.overloaded_until();
        if until != before {
            self.overloaded_until.store(until.as_micros() as u64, Ordering::Relaxed);
        }
        result
    }
}
