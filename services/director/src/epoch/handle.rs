//! What the director's routes and its recovery share.

use std::sync::{Arc, OnceLock};

use plinth_api::Nothing;
use plinth_api::director::{Appointment, Dismissal};
use plinth_api::events::FindingsReport;
use plinth_service::{Context, Mailbox, Reply};
use plinth_types::Epoch;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::epoch::change_queue::ChangeQueue;
use crate::epoch::check_state::CheckState;
use crate::epoch::health::NodeHealth;
use crate::epoch::live::Live;
use crate::epoch::progress::Progress;
use crate::epoch::registry::Registry;

/// An appointment as it was accepted.
#[derive(Clone, Debug)]
pub(crate) struct Accepted {
    pub(crate) appointment: Appointment,
    /// The parent of the phases' spans, if the recovery is traced.
    pub(crate) traceparent: Option<String>,
    pub(crate) at: Instant,
    pub(crate) unix_ms: u64,
}

impl Accepted {
    /// Returns the id of the recovery's trace, which is the second field of a `traceparent`.
    pub(crate) fn trace_id(&self) -> Option<String> {
        self.traceparent.as_ref()?.split('-').nth(1).map(str::to_owned)
    }
}

/// Carries the gateways' reports to the historian, once it has loaded the history.
pub(crate) type FindingsMailbox = Arc<OnceLock<Mailbox<(FindingsReport, Reply<Nothing>)>>>;

/// What the director's routes and its recovery share. Cheap to clone.
#[derive(Clone)]
pub(crate) struct DirectorHandle {
    pub(crate) context: Context,
    pub(crate) progress: Arc<Progress>,
    pub(crate) live: Live,
    pub(crate) changes: ChangeQueue,
    pub(crate) health: NodeHealth,
    /// The nodes' reports; empty before the appointment.
    pub(crate) registry: watch::Sender<Arc<Registry>>,
    pub(crate) check: CheckState,
    pub(crate) findings: FindingsMailbox,
    appointed: watch::Sender<Option<Accepted>>,
    /// The highest epoch that it was asked to serve.
    highest: watch::Sender<Epoch>,
    dismissed: watch::Sender<Option<Dismissal>>,
    is_exiting: watch::Sender<bool>,
}

impl DirectorHandle {
    pub(crate) fn new(context: Context) -> DirectorHandle {
        DirectorHandle {
            context,
            progress: Arc::default(),
            live: Live::new(),
            changes: ChangeQueue::new(),
            health: NodeHealth::new(),
            registry: watch::Sender::new(Arc::default()),
            check: CheckState::new(),
            findings: Arc::default(),
            appointed: watch::Sender::new(None),
            highest: watch::Sender::new(Epoch::ZERO),
            dismissed: watch::Sender::new(None),
            is_exiting: watch::Sender::new(false),
        }
    }

    /// Ends the long polls. Their callers should look for the next director, and they would delay the exit.
    pub(crate) fn begin_exit(&self) {
        self.is_exiting.send_replace(true);
    }

    pub(crate) async fn exiting(&self) {
        // This handle is a sender, so the channel stays open.
        let _ = self.is_exiting.subscribe().wait_for(|is_exiting| *is_exiting).await;
    }

    /// Accepts the first appointment. Returns the epoch that the director serves: a later
    /// appointment is not accepted, and one of a later epoch ends the director.
    pub(crate) fn appoint(&self, accepted: Accepted) -> Epoch {
        let asked = accepted.appointment.epoch;
        let mut serving = asked;
        self.appointed.send_if_modified(|first| match first {
            Some(first) => {
                serving = first.appointment.epoch;
                false
            }
            None => {
                *first = Some(accepted);
                true
            }
        });
        self.highest.send_if_modified(|highest| {
            let is_higher = asked > *highest;
            *highest = asked.max(*highest);
            is_higher
        });
        serving
    }

    /// Waits for the appointment.
    pub(crate) async fn appointed(&self) -> Accepted {
        let mut appointed = self.appointed.subscribe();
        loop {
            if let Some(accepted) = appointed.borrow_and_update().clone() {
                return accepted;
            }
            if appointed.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    }

    /// The coordinators say that an epoch is over.
    pub(crate) fn dismiss(&self, dismissal: Dismissal) {
        self.dismissed.send_replace(Some(dismissal));
    }

    /// Waits until the coordinators say that this epoch is over, or whichever, and for their reason.
    pub(crate) async fn dismissed(&self, serving: Option<Epoch>) -> String {
        let mut dismissed = self.dismissed.subscribe();
        let is_meant = |given: &Option<Dismissal>| {
            // With an epoch all before it are over, too.
            given
                .as_ref()
                .is_some_and(|dismissal| serving.is_none_or(|serving| dismissal.epoch >= serving))
        };
        let given = dismissed.wait_for(is_meant).await.map(|given| given.clone());
        match given {
            Ok(Some(dismissal)) => dismissal.reason,
            Ok(None) | Err(_) => std::future::pending().await,
        }
    }

    /// Waits for an appointment to a later epoch than this.
    pub(crate) async fn superseded(&self, serving: Epoch) -> Epoch {
        let mut highest = self.highest.subscribe();
        let later = highest.wait_for(|highest| *highest > serving).await.map(|epoch| *epoch);
        match later {
            Ok(epoch) => epoch,
            Err(_) => std::future::pending().await,
        }
    }
}
