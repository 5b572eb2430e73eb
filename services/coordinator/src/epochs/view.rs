//! The current epoch's status, which the leader's task writes and the handlers read.

use std::collections::BTreeSet;

use plinth_api::diagnosis::Blocker;
use plinth_types::{Incarnation, NodeId};
use tokio::sync::watch;

use super::ending::Blame;

/// The leader's view of the current epoch, for `/v1/status`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct EpochView {
    /// The director's phase, from its monitor stream.
    pub(crate) phase: Option<String>,
    /// The director that is watched.
    pub(crate) watched: Option<Incarnation>,
    /// The reason why no epoch can begin.
    pub(crate) problem: Option<Blocker>,
    /// The blame for the end of the previous epoch, if it ended in this term and no epoch has been ready since.
    last_end: Blame,
    /// The nodes that ended the last ready epoch, under the same conditions.
    outage_nodes: BTreeSet<NodeId>,
}

impl EpochView {
    /// Returns the nodes that ended the previous epoch or began the outage.
    pub(crate) fn suspects(&self) -> BTreeSet<NodeId> {
        &self.last_end.nodes | &self.outage_nodes
    }

    /// Returns the blocker for epochs that keep failing. It has the same nodes and advice during an attempt and between two,
    /// because an alert's timer begins again when its nodes change.
    pub(crate) fn failing(&self, description: String) -> Blocker {
        let suggests_recovery = self.last_end.suggests_recovery;
        Blocker { description, nodes: self.suspects(), suggests_recovery }
    }
}

/// Owns the view. It is empty on a follower.
pub(super) struct SharedView(watch::Sender<EpochView>);

impl SharedView {
    pub(super) fn new() -> SharedView {
        SharedView(watch::Sender::new(EpochView::default()))
    }

    pub(super) fn get(&self) -> EpochView {
        self.0.borrow().clone()
    }

    pub(super) fn clear(&self) {
        self.0.send_replace(EpochView::default());
    }

    /// Replaces the view of an epoch with the blame for its end. If the epoch `was_ready`, its end begins an outage.
    pub(super) fn show_end(&self, last_end: Blame, was_ready: bool) {
        let outage_nodes = if was_ready { last_end.nodes.clone() } else { self.get().outage_nodes };
        self.0.send_replace(EpochView { last_end, outage_nodes, ..EpochView::default() });
    }

    /// Clears the blame for an outage that is over.
    pub(super) fn show_ready(&self) {
        self.0.send_modify(|view| {
            view.last_end = Blame::default();
            view.outage_nodes.clear();
        });
    }

    /// Names the watched director, and clears the phase and the problem.
    pub(super) fn show_director(&self, director: Incarnation) {
        self.0.send_replace(EpochView {
            watched: Some(director),
            phase: None,
            problem: None,
            ..self.get()
        });
    }

    pub(super) fn show_phase(&self, phase: String) {
        self.0.send_if_modified(|view| {
            let is_new = view.phase.as_ref() != Some(&phase);
            view.phase = Some(phase);
            is_new
        });
    }

    /// Sets or clears the reason why no epoch can begin, and logs it if it is new.
    pub(super) fn show_problem(&self, problem: Option<Blocker>) {
        self.0.send_if_modified(|view| {
            let is_new = view.problem != problem;
            if is_new && let Some(problem) = &problem {
                tracing::warn!(problem = problem.description, "no epoch can be begun");
            }
            view.problem = problem;
            is_new
        });
    }
}

#[cfg(test)]
mod tests {
    use plinth_api::coordinator::EpochEnded;
    use serde_json::json;

    use super::*;
    use crate::epochs::ending::{Ending, EndingKind};

    fn nodes(numbers: &[u32]) -> BTreeSet<NodeId> {
        numbers.iter().map(|number| format!("node-{number}").parse().unwrap()).collect()
    }

    /// Returns the blame for the end of an epoch whose director ran on node-1.
    fn blame(kind: EndingKind) -> Blame {
        Ending { cause: String::new(), kind }.blame(&"node-1".parse().unwrap())
    }

    /// Returns a report with only the required fields, which suspects a log on node-2.
    fn report() -> EpochEnded {
        let report = json!({"epoch": 7, "director": "00000000000000ff", "reason": "", "suspects": ["log-1@node-2"]});
        serde_json::from_value(report).unwrap()
    }

    #[test]
    fn failing_epochs_keep_their_nodes_and_advice_during_the_next_attempt() {
        let view = SharedView::new();
        let report = EpochEnded { blamed_nodes: nodes(&[3]), suggests_recovery: true, ..report() };
        let director = report.director;
        let expected = Blocker::new("").blaming(&nodes(&[2, 3])).suggesting_recovery();

        view.show_end(blame(EndingKind::Reported(Box::new(report))), false);
        assert_eq!(view.get().failing(String::new()), expected);

        view.show_director(director);
        assert_eq!(view.get().failing(String::new()), expected);
    }

    #[test]
    fn the_first_cause_of_an_outage_is_blamed_until_an_epoch_is_ready() {
        let view = SharedView::new();
        view.show_end(blame(EndingKind::Reported(Box::new(report()))), true);
        view.show_end(blame(EndingKind::Excluded), false);
        assert_eq!(view.get().suspects(), nodes(&[1, 2]));

        view.show_end(blame(EndingKind::Blameless), false);
        assert_eq!(view.get().suspects(), nodes(&[2]));

        view.show_ready();
        assert_eq!(view.get().suspects(), nodes(&[]));
    }
}
