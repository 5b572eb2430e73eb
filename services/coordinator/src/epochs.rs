//! Keeps a director running: the leader watches the director of the latest epoch, and appoints another when that epoch ends.
//!
//! A new leader adopts a director that is alive. Each appointment has a new epoch, which is durable in Raft before the
//! director hears of it (invariant 1). A director that has been replaced is never appointed again.
//!
//! # Layers
//!
//! Each layer imports only from those below it.
//!
//! | modules | own |
//! |---|---|
//! | this one | `Appointer`: the state that the handlers share with the leader's task |
//! | `term` | `Term`: the leader's loop, which watches a director, ends its epoch, and appoints the next |
//! | `director`, `candidates` | nothing: they call the appointed director, and choose the next one |
//! | `reachability` | nothing: it probes the appointed director |
//! | `succession`; `past` | `Succession`: the cause, suspects and author that an epoch passes on; `PastDirectors`: the spent directors |
//! | `context` | nothing: it holds a term's handles, and finds the silent nodes |
//! | `ending`; `view`; `faults`; `backoff` | `ExitReport`: the director's last report; `SharedView`: the epoch's status; `FaultTable`: the nodes' faults; `Backoff`: the delay after failed epochs |
//! | `preference`, `restart` | nothing: they rank the nodes, and recognize a restart of the cluster |

mod backoff;
mod candidates;
mod context;
mod director;
mod ending;
mod faults;
mod past;
mod preference;
mod reachability;
mod restart;
mod succession;
mod term;
mod view;

use std::sync::Arc;
use std::time::Duration;

use plinth_api::ErrorCode;
use plinth_api::coordinator::{Begun, EpochEnded};
use plinth_service::{Author, Failure};
use plinth_types::{Epoch, Version};
use tokio::sync::{mpsc, watch};

use self::context::TermContext;
use self::ending::ExitReport;
use self::faults::FaultTable;
use self::term::Term;
use self::view::{EpochView, SharedView};
use crate::consensus::Group;
use crate::env::Env;
use crate::registry::Registry;
use crate::state::{ClusterState, Command};

pub(crate) use self::ending::Event;
pub(crate) use self::past::PastDirectors;

/// Owns the appointment of directors, the nodes' faults, and the requests that end an epoch.
pub(crate) struct Appointer {
    env: Arc<Env>,
    registry: Arc<Registry>,
    view: SharedView,
    events: mpsc::Sender<Event>,
    faults: FaultTable,
    exit_report: ExitReport,
    /// The version that new epochs must begin above, at an import's request. It is not replicated, because the importer
    /// checks the result and the recorded layout then keeps later epochs above it.
    requested_floor: watch::Sender<Version>,
}

impl Appointer {
    pub(crate) fn new(
        env: Arc<Env>,
        registry: Arc<Registry>,
        events: mpsc::Sender<Event>,
    ) -> Appointer {
        Appointer {
            env,
            registry,
            view: SharedView::new(),
            events,
            faults: FaultTable::new(),
            exit_report: ExitReport::new(),
            requested_floor: watch::Sender::new(Version::ZERO),
        }
    }

    pub(crate) fn view(&self) -> EpochView {
        self.view.get()
    }

    pub(crate) fn requested_floor(&self) -> Version {
        *self.requested_floor.borrow()
    }

    /// Makes later epochs begin above a version.
    pub(crate) fn raise_floor(&self, above: Version) {
        self.requested_floor.send_modify(|floor| *floor = above.max(*floor));
    }

    pub(crate) const fn faults(&self) -> &FaultTable {
        &self.faults
    }

    /// Keeps a director's report of why it exits, if that director is the appointed one.
    pub(crate) fn report_exit(&self, state: &ClusterState, report: &EpochEnded) {
        self.exit_report.store(state, report);
    }

    /// Requests a new epoch in place of the current one, without waiting for it.
    ///
    /// # Errors
    /// `no_quorum`, or `overloaded` if the queue is full.
    pub(crate) async fn begin_epoch(
        &self,
        group: &Group,
        reason: String,
    ) -> Result<Begun, Failure> {
        let superseded = group.read().await?.epoch;
        tracing::info!(epoch = %superseded, reason, "a new epoch is asked for");
        let author = Author::current().name();
        if self.events.try_send(Event::Begin { superseded, reason, author }).is_err() {
            return Err(Failure::new(ErrorCode::Overloaded, "too many requests at once"));
        }
        Ok(Begun { superseded })
    }

    /// Requests a new epoch in place of `superseded`, and waits for space in the queue if it is full.
    pub(crate) async fn supersede(&self, superseded: Epoch, reason: String) {
        let author = Author::current().name();

        // Sending fails only if the leader's task has ended, which leaves no epoch to end.
        drop(self.events.send(Event::Begin { superseded, reason, author }).await);
    }

    /// Appoints and watches directors, after committing `adopt` if there is one. Never returns: when the leadership ends,
    /// the caller drops the future and calls [`Appointer::step_down`].
    pub(crate) async fn lead(
        &self,
        group: &Group,
        adopt: Option<Arc<Command>>,
        past: &mut PastDirectors,
        events: &mut mpsc::Receiver<Event>,
    ) {
        let ctx =
            TermContext { env: &self.env, registry: &self.registry, faults: &self.faults, group };
        Term::new(ctx, &self.view, &self.exit_report, past).run(adopt.as_deref(), events).await;
    }

    /// Clears the view and the verdicts, since a follower watches no director.
    pub(crate) fn step_down(&self) {
        self.faults.reset();
        self.env.meters.show_backoff(Duration::ZERO);
        self.view.clear();
    }
}
