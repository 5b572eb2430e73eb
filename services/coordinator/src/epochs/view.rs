//! The current epoch's status, which the leader's task writes and the handlers read.

use plinth_types::Incarnation;
use tokio::sync::watch;

/// The leader's view of the current epoch, for `/v1/status`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct EpochView {
    /// The director's phase, from its monitor stream.
    pub(crate) phase: Option<String>,
    /// The director that is watched.
    pub(crate) watched: Option<Incarnation>,
    /// The reason why no epoch can begin.
    pub(crate) problem: Option<String>,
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

    /// Names the watched director, and clears the phase and the problem.
    pub(super) fn show_director(&self, director: Incarnation) {
        self.0.send_replace(EpochView { watched: Some(director), ..EpochView::default() });
    }

    pub(super) fn show_phase(&self, phase: String) {
        self.0.send_if_modified(|view| {
            let is_new = view.phase.as_ref() != Some(&phase);
            view.phase = Some(phase);
            is_new
        });
    }

    /// Sets or clears the reason why no epoch can begin, and logs it if it is new.
    pub(super) fn show_problem(&self, problem: Option<String>) {
        self.0.send_if_modified(|view| {
            let is_new = view.problem != problem;
            if is_new && let Some(problem) = &problem {
                tracing::warn!(problem, "no epoch can be begun");
            }
            view.problem = problem;
            is_new
        });
    }
}
