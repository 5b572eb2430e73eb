//! The current epoch's status, which the leader's task writes and the handlers read.

use std::collections::BTreeSet;

use plinth_api::diagnosis::Blocker;
use plinth_types::{Incarnation, NodeId};
use tokio::sync::watch;

/// The leader's view of the current epoch, for `/v1/status`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct EpochView {
    /// The director's phase, from its monitor stream.
    pub(crate) phase: Option<String>,
    /// The director that is watched.
    pub(crate) watched: Option<Incarnation>,
    /// The reason why no epoch can begin.
    pub(crate) problem: Option<Blocker>,
    /// The nodes that ended the previous epoch, if it ended in this term.
    pub(crate) suspects: BTreeSet<NodeId>,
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

    /// Clears the view of an epoch that the `suspects` have ended.
    pub(super) fn show_end(&self, suspects: BTreeSet<NodeId>) {
        self.0.send_replace(EpochView { suspects, ..EpochView::default() });
    }

    /// Names the watched director, and clears the phase and the problem.
    pub(super) fn show_director(&self, director: Incarnation) {
        let suspects = self.get().suspects;
        self.0.send_replace(EpochView {
            watched: Some(director),
            suspects,
            ..EpochView::default()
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
