//! Connections that send, each a task.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use plinth_runtime::{Runtime, Scope, ScopeGuard};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, sleep_until};

use crate::cpu::CpuMeter;
use crate::recorder::Recorder;
use crate::session::{CONNECTION, Request, Session, Setup, TIMEOUT, Verdict};
use crate::workload::Workload;
use crate::{Amount, Load, LoadError, Pace, Report};

/// The pause before a connection that was lost or refused is tried again.
const RECONNECT: Duration = Duration::from_millis(5);

/// What all connections share.
struct Shared {
    load: Load,
    recorder: Mutex<Recorder>,
    begun: Instant,
    /// The number of the next request.
    next: AtomicU64,
    finished: Notify,
}

impl Shared {
    fn recorder(&self) -> MutexGuard<'_, Recorder> {
        self.recorder.lock()
    }

    /// When the next request is due: none once there have been enough.
    fn next_due(&self) -> Option<Instant> {
        let number = self.next.fetch_add(1, Ordering::Relaxed);
        if let Amount::Requests(most) = self.load.amount
            && number >= most
        {
            return None;
        }
        match self.load.pace {
            Pace::Closed => Some(Instant::now()),
            #[expect(clippy::cast_precision_loss, reason = "requests stay far below 2^53")]
            Pace::Open(rate) => Some(self.begun + Duration::from_secs_f64(number as f64 / rate)),
        }
    }

    fn is_finished(&self) -> bool {
        match self.load.amount {
            Amount::Time(_) => false,
            Amount::Requests(most) => {
                let recorder = self.recorder();
                recorder.answered >= most
            }
        }
    }
}

/// A load that is being driven. Dropping it ends it.
pub struct Driving {
    shared: Arc<Shared>,
    servers: CpuMeter,
    generator: CpuMeter,
    _guard: ScopeGuard,
}

/// Begins to drive a load.
///
/// # Errors
/// The load is out of its bounds.
pub fn start(runtime: &Runtime, load: Load) -> Result<Driving, LoadError> {
    let addresses = load.check()?;
    let workloads = Workload::of_connections(&load)?;
    let now = Instant::now();
    let servers = CpuMeter::start(&load.server_processes);
    let shared = Arc::new(Shared {
        load: load.clone(),
        recorder: Mutex::new(Recorder::new(now)),
        begun: now,
        next: AtomicU64::new(0),
        finished: Notify::new(),
    });
    let (scope, guard) = Scope::new();
    let setup = Arc::new(Setup::new(runtime, &scope, load, addresses));
    for (number, workload) in workloads.into_iter().enumerate() {
        let session = Session::new(Arc::clone(&setup), number);
        drop(scope.spawn("sending", Sender { shared: Arc::clone(&shared), session }.run(workload)));
    }
    let generator = CpuMeter::start(&[std::process::id()]);
    Ok(Driving { shared, servers, generator, _guard: guard })
}

/// Drives a load to its end.
///
/// # Errors
/// The load is out of its bounds.
pub async fn drive(runtime: &Runtime, load: Load) -> Result<Report, LoadError> {
    let (warm_up, amount) = (load.warm_up, load.amount);
    let mut driving = start(runtime, load)?;
    if !warm_up.is_zero() {
        sleep(warm_up).await;
        driving.reset();
    }
    match amount {
        Amount::Time(time) => sleep(time).await,
        Amount::Requests(_) => driving.shared.finished.notified().await,
    }
    Ok(driving.report())
}

impl Driving {
    /// Forgets what was measured so far and begins anew.
    pub fn reset(&mut self) {
        self.shared.recorder().reset(Instant::now());
        self.servers = CpuMeter::start(&self.shared.load.server_processes);
        self.generator = CpuMeter::start(&[std::process::id()]);
    }

    /// How many requests have succeeded since the start or the last reset.
    #[must_use]
    pub fn succeeded(&self) -> u64 {
        self.shared.recorder().operations.values().map(|counts| counts.latencies.len()).sum()
    }

    /// The longest time without a success since then, up to now.
    #[must_use]
    pub fn longest_gap(&self) -> Duration {
        self.shared.recorder().longest_gap(Instant::now())
    }

    /// What it came to since then.
    pub fn report(&mut self) -> Report {
        let (generator, servers) = (self.generator.read(), self.servers.read());
        let recorder = self.shared.recorder();
        Report::of(self.shared.load.clone(), &recorder, Instant::now(), generator, servers)
    }
}

/// One connection's work.
struct Sender {
    shared: Arc<Shared>,
    session: Session,
}

impl Sender {
    async fn run(mut self, mut workload: Workload) {
        while let Some(due) = self.shared.next_due() {
            if due > Instant::now() {
                sleep_until(due).await;
            }
            let (operation, key) = workload.next();
            self.shared.recorder().sent();
            let verdict = self.session.send(Request::One(operation, key)).await;
            let now = Instant::now();
            let lost = match verdict {
                Verdict::Done => {
                    self.shared.recorder().succeeded(operation, now - due, now);
                    false
                }
                Verdict::Failed(code) => {
                    let lost = code == CONNECTION || code == TIMEOUT;
                    self.shared.recorder().failed(operation, code);
                    lost
                }
            };
            if self.shared.is_finished() {
                self.shared.finished.notify_one();
            }
            if lost {
                sleep(RECONNECT).await;
            }
        }
    }
}
