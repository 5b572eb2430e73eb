//! The ways in which an epoch ends, and the requests and reports that end one.

use std::collections::BTreeSet;

use plinth_api::coordinator::{Appointed, EpochEnded};
use plinth_types::{Epoch, NodeId};
use tokio::sync::watch;

use crate::state::ClusterState;

/// A message from a handler to the leader's task.
#[derive(Debug)]
pub(crate) enum Event {
    /// A request for a new epoch.
    Begin {
        /// The epoch to end. The request is ignored if this is no longer the latest.
        superseded: Epoch,
        reason: String,
        author: Option<String>,
    },
}

/// The end of an epoch, as the leader has observed it.
pub(super) struct Ending {
    /// The text for the log and the next appointment.
    pub(super) cause: String,
    pub(super) kind: EndingKind,
}

pub(super) enum EndingKind {
    /// The director has reported why it exits.
    Reported(Box<EpochEnded>),
    /// A caller has requested a new epoch.
    Requested { author: Option<String> },
    /// A change of the replicated state has voided the appointment.
    Voided,
    /// The director was lost without a report. Its node may be at fault.
    Lost(Loss),
    /// The director is alive but cannot serve, and its node has been excluded for that.
    Excluded,
    /// The director has exited or cannot serve, and nothing suggests that its node is at fault.
    Blameless,
}

#[derive(Clone, Copy)]
pub(super) enum Loss {
    Gone,
    Silent,
}

/// The facts that status reports about the end of an epoch. No decision depends on them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Blame {
    /// The nodes that may have caused the end.
    pub(super) nodes: BTreeSet<NodeId>,
    /// True if the way out may be a manual recovery.
    pub(super) suggests_recovery: bool,
}

impl Ending {
    pub(super) fn lost(cause: String, loss: Loss) -> Ending {
        Ending { cause, kind: EndingKind::Lost(loss) }
    }

    pub(super) fn blameless(cause: String) -> Ending {
        Ending { cause, kind: EndingKind::Blameless }
    }

    /// Returns the blame for the end of an epoch whose director ran on `director_node`.
    pub(super) fn blame(&self, director_node: &NodeId) -> Blame {
        match &self.kind {
            EndingKind::Reported(report) => {
                let suspects = report.suspects.iter().map(|service| &service.node);
                let nodes = suspects.chain(&report.blamed_nodes).cloned().collect();
                Blame { nodes, suggests_recovery: report.suggests_recovery }
            }
            EndingKind::Lost(_) | EndingKind::Excluded => {
                Blame { nodes: BTreeSet::from([director_node.clone()]), suggests_recovery: false }
            }
            EndingKind::Requested { .. } | EndingKind::Voided | EndingKind::Blameless => {
                Blame::default()
            }
        }
    }
}

/// Owns the appointed director's report of its exit. A follower keeps it too, since it may be about to be elected.
pub(super) struct ExitReport(watch::Sender<Option<EpochEnded>>);

impl ExitReport {
    pub(super) fn new() -> ExitReport {
        ExitReport(watch::Sender::new(None))
    }

    /// Keeps a report if it is from the appointed director.
    pub(super) fn store(&self, state: &ClusterState, report: &EpochEnded) {
        if state.appointed.as_ref().is_some_and(|appointed| is_report_of(report, appointed)) {
            self.0.send_replace(Some(report.clone()));
        }
    }

    /// Returns the report of this appointment's director, if it has sent one.
    pub(super) fn of(&self, appointed: &Appointed) -> Option<EpochEnded> {
        self.0.borrow().clone().filter(|it| is_report_of(it, appointed))
    }

    pub(super) fn subscribe(&self) -> watch::Receiver<Option<EpochEnded>> {
        self.0.subscribe()
    }
}

fn is_report_of(report: &EpochEnded, appointed: &Appointed) -> bool {
    report.epoch == appointed.epoch && report.director == appointed.pid.incarnation
}
