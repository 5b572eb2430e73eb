//! The bootstrap's outcome: whether this coordinator has decided what to start from.
//!
//! A coordinator begins to lead only after the decision. The decision is withdrawn when the coordinator leaves its group,
//! or suspects that another group has replaced it.

use std::sync::Arc;

use plinth_api::coordinator::Bootstrap;
use plinth_api::diagnosis::Blocker;
use plinth_service::Context;
use plinth_types::{ConfigVersion, Epoch};
use tokio::sync::watch;

use crate::state::Command;

/// The status's `source` until the bootstrap has decided.
const DECIDING: &str = "deciding";

/// The progress of the bootstrap.
#[derive(Clone, Debug)]
pub(crate) enum StartupPhase {
    /// This coordinator does not begin to appoint directors, even if Raft elects it.
    Deciding,
    /// Holds a [`Command::Adopt`] if the bootstrap found a configuration that is newer than the group's.
    Decided(Option<Arc<Command>>),
}

/// Returns the status of a bootstrap that has not decided.
#[must_use]
pub(crate) fn deciding() -> Bootstrap {
    Bootstrap {
        source: DECIDING.to_owned(),
        storage: None,
        epoch: Epoch::ZERO,
        config_version: ConfigVersion(0),
        rejected: Vec::new(),
        waiting_for: None,
        blocker: None,
    }
}

/// Owns the decision, together with the status and the readiness check that report it.
pub(crate) struct Startup {
    context: Context,
    /// The `bootstrap` section of `/v1/status`.
    status: watch::Sender<Bootstrap>,
    /// Changes only while `status` is locked, so that the two agree.
    phase: watch::Sender<StartupPhase>,
}

impl Startup {
    pub(crate) fn new(context: Context) -> Startup {
        Startup {
            context,
            status: watch::Sender::new(deciding()),
            phase: watch::Sender::new(StartupPhase::Deciding),
        }
    }

    pub(crate) fn status(&self) -> Bootstrap {
        self.status.borrow().clone()
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<StartupPhase> {
        self.phase.subscribe()
    }

    #[must_use]
    pub(crate) fn is_decided(&self) -> bool {
        matches!(*self.phase.borrow(), StartupPhase::Decided(_))
    }

    /// Records a decision, unless there is one already or the group was left meanwhile. `has_group` is called under the
    /// lock, so that a concurrent [`Startup::undecide`] cannot be overwritten.
    pub(crate) fn decide_first(
        &self,
        bootstrap: Bootstrap,
        adopt: Option<Arc<Command>>,
        has_group: &dyn Fn() -> bool,
    ) {
        self.status.send_if_modified(|status| {
            let is_first = status.source == DECIDING && has_group();
            if is_first {
                self.publish_decision(&bootstrap, adopt);
                *status = bootstrap;
            }
            is_first
        });
    }

    /// Records the decision of a founding, which replaces any earlier one.
    pub(crate) fn decide(&self, bootstrap: Bootstrap, adopt: Option<Arc<Command>>) {
        self.status.send_modify(|status| {
            self.publish_decision(&bootstrap, adopt);
            *status = bootstrap;
        });
    }

    /// Must be called while `status` is locked.
    fn publish_decision(&self, bootstrap: &Bootstrap, adopt: Option<Arc<Command>>) {
        tracing::info!(source = bootstrap.source, epoch = %bootstrap.epoch, "bootstrap decided");
        self.context.runtime().mark(format_args!("coordinator.bootstrap.{}", bootstrap.source));
        self.phase.send_replace(StartupPhase::Decided(adopt));
        self.context.set_check("bootstrap", Ok(()));
    }

    /// Withdraws the decision, which makes the bootstrap run again.
    pub(crate) fn undecide(&self, why: &str) {
        self.status.send_modify(|status| {
            *status = deciding();
            self.phase.send_replace(StartupPhase::Deciding);
            self.context.set_check("bootstrap", Err(why.to_owned()));
        });
    }

    /// Reports what an undecided bootstrap is waiting for, and which configurations it could not use.
    pub(crate) fn report_waiting(&self, blocker: &Blocker, rejected: &[String]) {
        let what = blocker.description.as_str();
        self.status.send_if_modified(|bootstrap| {
            if bootstrap.source != DECIDING {
                return false;
            }
            let is_new = bootstrap.blocker.as_ref() != Some(blocker);
            if is_new {
                tracing::info!(waiting_for = what, "bootstrap");
                bootstrap.waiting_for = Some(what.to_owned());
                bootstrap.blocker = Some(blocker.clone());
            }
            bootstrap.rejected = rejected.to_vec();

            // Under the lock, so that this cannot overwrite the result of a concurrent decision.
            self.context.set_check("bootstrap", Err(format!("waiting for {what}")));
            is_new
        });
    }
}
