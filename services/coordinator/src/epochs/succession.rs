//! Carries the circumstances of one epoch's end to the next appointment. Pure.

use plinth_api::coordinator::Appointed;
use plinth_types::{Epoch, ServiceRef};

use super::ending::{Ending, EndingKind};
use super::restart;
use crate::state::ClusterState;

/// The facts that the epochs which ended in this term pass on to their successors. A new leader begins without them.
#[derive(Default)]
pub(super) struct Succession {
    /// The reason why the last epoch ended.
    cause: Option<String>,
    /// The reason why the last ready epoch ended.
    outage: Option<String>,
    /// The services that the last director blamed for its exit.
    suspects: Vec<ServiceRef>,
    /// True if the next epoch was requested, and therefore skips the backoff.
    is_requested: bool,
    /// The last epoch that its director has ended by choice.
    ended_by_plan: Option<Epoch>,
    /// The last epoch that a request has ended, with the caller. Every attempt has that author until a later epoch is ready.
    requester: Option<(Epoch, String)>,
    /// The highest epoch that a director has met and this group does not know, such as one of a lost group.
    above: Option<Epoch>,
}

impl Succession {
    /// Records the end of an appointment.
    pub(super) fn record_end(
        &mut self,
        appointed: &Appointed,
        ending: &Ending,
        state: &ClusterState,
    ) {
        self.suspects.clear();
        match &ending.kind {
            EndingKind::Reported(report) => {
                self.above = self.above.max(report.later);
                self.ended_by_plan = report.planned.then_some(report.epoch);
                self.suspects.clone_from(&report.suspects);
            }
            EndingKind::Requested { author } => {
                self.requester = author.clone().map(|author| (appointed.epoch, author));
                self.is_requested = true;
            }
            // The next recovery follows from a change, which may be another caller's.
            EndingKind::Voided => self.requester = None,
            EndingKind::Lost(_) | EndingKind::Excluded | EndingKind::Blameless => {}
        }

        // A leader may appoint one more director while the cluster is stopping, which is no failure to report later.
        if state.ready_epoch == appointed.epoch || ending.cause == restart::CAUSE {
            self.outage = Some(ending.cause.clone());
        } else if self.outage.is_none() {
            // The outage began before this term, so only the appointment knows its cause.
            self.outage = Some(state.outage.as_ref().unwrap_or(&appointed.cause).clone());
        }

        self.cause = Some(ending.cause.clone());
    }

    /// Records a request that arrives after the epoch has ended.
    pub(super) fn record_request(&mut self) {
        self.is_requested = true;
    }

    /// Records that the next epoch is appointed, which fulfils any request for it.
    pub(super) fn record_appointment(&mut self) {
        self.is_requested = false;
    }

    pub(super) const fn is_requested(&self) -> bool {
        self.is_requested
    }

    /// Returns true if the director of `epoch` has ended it by choice.
    pub(super) fn has_ended_by_plan(&self, epoch: Epoch) -> bool {
        self.ended_by_plan == Some(epoch)
    }

    /// Returns true if `epoch` directly follows one that its director has ended by choice.
    pub(super) fn is_planned(&self, epoch: Epoch) -> bool {
        self.ended_by_plan.is_some_and(|ended| ended.next() == epoch)
    }

    pub(super) fn suspects(&self) -> &[ServiceRef] {
        &self.suspects
    }

    /// Returns the caller who has requested the current recovery, if any.
    pub(super) fn author(&self, state: &ClusterState) -> Option<String> {
        let requester = self.requester.clone();
        requester.filter(|(ended, _)| state.ready_epoch <= *ended).map(|(_, name)| name)
    }

    /// Returns an epoch that the next one must exceed, if it is above the group's latest.
    pub(super) fn above(&self, state: &ClusterState) -> Option<Epoch> {
        self.above.filter(|above| *above > state.epoch)
    }

    /// Returns the reason why the last epoch ended, if it ended in this term.
    pub(super) fn observed_cause(&self) -> Option<&str> {
        self.cause.as_deref()
    }

    /// Returns the reason why the last epoch ended. If it ended before this term, the reason is derived from `state`.
    pub(super) fn last_cause(&self, state: &ClusterState) -> String {
        let cause = self.cause.clone().or_else(|| state.voided.clone());
        cause.unwrap_or_else(|| first_cause(state))
    }

    /// Returns the failure that began the outage, if an attempt to end it has failed since. After an operator's request or
    /// change, there is none.
    pub(super) fn earlier_cause(&self, state: &ClusterState) -> Option<&String> {
        if self.is_requested || state.voided.is_some() {
            return None;
        }
        self.outage.as_ref().filter(|first| **first != self.last_cause(state))
    }

    /// Returns the cause to record for the next epoch. Only recoveries that succeed are listed, so it includes the
    /// [earlier cause](Succession::earlier_cause).
    pub(super) fn next_cause(&self, state: &ClusterState) -> String {
        let cause = self.last_cause(state);
        match self.earlier_cause(state) {
            Some(first) => format!("{cause} (the outage began with: {first})"),
            None => cause,
        }
    }
}

/// Returns the cause of an epoch whose predecessor did not end during this term.
fn first_cause(state: &ClusterState) -> String {
    match (&state.appointed, &state.recorded) {
        (Some(appointed), _) => format!("{} is gone", appointed.service),
        (None, None) if state.source != "manifests" => "cold start".to_owned(),
        // Without a reason, only `Command::Adopt` removes the appointment of a group that has been ready.
        (None, _) if state.ready_epoch > Epoch::ZERO => {
            "the coordinators' state was out of date, and they adopted the stored configuration"
                .to_owned()
        }
        (None, _) => format!(
            "the coordinators' group was lost, and was founded again from {}{}",
            state.source,
            if state.loss_floor.is_some() { "; commits may have been lost" } else { "" }
        ),
    }
}
