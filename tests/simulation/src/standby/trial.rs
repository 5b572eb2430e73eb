//! The state that the clients share, and the names of the checks. All clients run in one task.

use std::cell::{Cell, RefCell, RefMut};
use std::sync::mpsc;
use std::time::Duration;

use anyhow::Context as _;
use plinth_backup::MemoryBucket;
use plinth_runtime::Runtime;
use plinth_simulation::Simulation;
use plinth_system_config::backup::Location;
use plinth_types::Epoch;
use tokio::time::{Instant, sleep};

use super::ledger::Ledger;
use super::plan::{Plan, below};
use super::regions::Directive;
use crate::backup::states::State;
use crate::findings::{self, Findings};

/// A cluster serves, and is promoted with, only the state of a primary at the version that it reports.
pub(super) const STATE: &str = "standby: state";
/// A planned switch loses no commit, user or parameter.
pub(super) const SWITCH: &str = "standby: switch";
/// A promoted cluster reuses no version, and tells watchers that it lacks their history.
pub(super) const VERSIONS: &str = "standby: versions";
/// Leases outlast the grace period of a promotion, and then expire.
pub(super) const LEASES: &str = "standby: leases";
/// A standby or a replaced primary serves no write and no strict read.
pub(super) const ROLE: &str = "standby: role";
/// Each event ends, the standby catches up, and its lag is small while the primary is idle.
pub(super) const PROGRESS: &str = "standby: progress";

/// How long the operator waits for a step, during faults or after them.
pub(super) const TIMEOUT: Duration = Duration::from_secs(60);
/// The pause between two attempts at a step.
pub(super) const POLL: Duration = Duration::from_millis(200);
/// Exceeds one step of the simulation.
const STEP: Duration = Duration::from_millis(2);

pub(super) struct Trial {
    pub(super) world: Simulation,
    pub(super) runtime: Runtime,
    pub(super) plan: Plan,
    /// The bucket, without its faults.
    pub(super) bucket: MemoryBucket,
    pub(super) findings: Findings,
    /// True once the writers must stop.
    pub(super) is_idle: Cell<bool>,
    /// The highest epoch of either cluster.
    pub(super) newest_epoch: Cell<Epoch>,
    ledger: RefCell<Ledger>,
    directives: mpsc::Sender<Directive>,
}

impl Trial {
    pub(super) fn new(
        world: &Simulation,
        plan: Plan,
        bucket: MemoryBucket,
        findings: &Findings,
        directives: mpsc::Sender<Directive>,
    ) -> Trial {
        Trial {
            world: world.clone(),
            runtime: world.runtime("user"),
            plan,
            bucket,
            findings: findings.clone(),
            is_idle: Cell::new(false),
            newest_epoch: Cell::new(Epoch::ZERO),
            ledger: RefCell::new(Ledger::new()),
            directives,
        }
    }

    pub(super) fn ledger(&self) -> RefMut<'_, Ledger> {
        self.ledger.borrow_mut()
    }

    pub(super) fn location(&self) -> Location {
        let key_file = self.plan.is_encrypted.then(|| "/key".to_owned());
        Location { url: "s3://backup".to_owned(), key_file, ..Location::default() }
    }

    pub(super) fn below(&self, bound: usize) -> usize {
        below(&*self.runtime.random(), bound)
    }

    /// Returns once the regions have carried out a directive.
    pub(super) async fn direct(&self, directive: Directive) {
        self.send(directive);
        sleep(STEP).await;
    }

    /// Adds a line to the account of the run.
    pub(super) fn note(&self, text: String) {
        self.send(Directive::Note(text));
    }

    fn send(&self, directive: Directive) {
        // The receiver lives as long as the simulation takes steps.
        let _ = self.directives.send(directive);
    }

    /// Reports an error as a violation of a check, and passes the result on.
    pub(super) fn judge<T>(&self, check: &str, result: anyhow::Result<T>) -> anyhow::Result<T> {
        result.inspect_err(|error| self.findings.report(check, format!("{error:#}")))
    }

    /// Compares a state that was just read with the ledger.
    pub(super) fn check_state(&self, source: &str, state: &State) -> anyhow::Result<()> {
        let (mut ledger, now) = (self.ledger(), now());
        let context = || format!("{source}, at version {}", state.version);
        self.judge(STATE, ledger.check_state(source, state, now).with_context(context))?;
        self.judge(LEASES, ledger.check_grace(state, now).with_context(context))
    }
}

/// Returns the simulated time.
pub(super) fn now() -> Duration {
    findings::now().unwrap_or_default()
}

/// Repeats an attempt until it succeeds. After [`TIMEOUT`], returns its last error.
pub(super) async fn until<T>(
    goal: &str,
    attempt: impl AsyncFn() -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    within(TIMEOUT, goal, attempt).await
}

/// As [`until`], with another time limit.
pub(super) async fn within<T>(
    limit: Duration,
    goal: &str,
    attempt: impl AsyncFn() -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let deadline = Instant::now() + limit;
    loop {
        let result = attempt().await;
        if result.is_ok() || Instant::now() >= deadline {
            return result.with_context(|| format!("waited {limit:?} for {goal}"));
        }
        sleep(POLL).await;
    }
}
