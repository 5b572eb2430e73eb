//! Why a director ends.

use std::collections::BTreeSet;
use std::fmt;

use plinth_api::commit_proxy::Peer;
use plinth_api::diagnosis::Blocker;
use plinth_api::node_faults::is_gone;
use plinth_api::{CallError, ErrorCode, TransportError};
use plinth_types::{Epoch, NodeId, ServiceRef, Version};
use tokio::sync::watch;

/// Why a director ends. Everything that can go wrong in an epoch comes to this, since nothing is
/// repaired in place. The reason names services by what survives them: the next epoch persists it
/// as its cause.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{reason}")]
pub(crate) struct Fatal {
    pub(crate) reason: String,
    /// The services that did not answer.
    pub(crate) suspects: Vec<ServiceRef>,
    /// The nodes that status blames, in addition to those of `suspects`. Unlike suspects, they change neither locking nor placement.
    pub(crate) blamed_nodes: BTreeSet<NodeId>,
    /// The way out may be a manual recovery.
    pub(crate) suggests_recovery: bool,
    /// The sign, if any, that a node is at fault.
    pub(crate) evidence: Option<Box<Evidence>>,
    /// Nothing is wrong, but a later epoch or another director has taken over.
    pub(crate) superseded: bool,
    /// A later epoch that somebody has served or was locked at. The coordinators may not know it:
    /// those of before have lost their disks, and nobody has told them.
    pub(crate) later: Option<Epoch>,
    /// Somebody was asked for something and may still be doing it.
    pub(crate) is_late: bool,
    /// The director ends the epoch by choice, and nothing has failed.
    pub(crate) is_planned: bool,
    /// A version that a storage or a late log knows to be committed, and that the locked logs may lack.
    pub(crate) missing_commit: Option<Version>,
}

/// A sign that a node, and not just one process, has ended the epoch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Evidence {
    /// These nodes are at fault. `reason` is a clause such as `it was silent for 400 ms`.
    Nodes { nodes: Vec<NodeId>, reason: String },
    /// A process has died, perhaps together with its node.
    Died(ServiceRef),
    /// A process does not respond, but nothing else points to its node.
    Unresponsive(ServiceRef),
    /// The component `caller` has exited because `peer` failed it.
    FailedPeer { caller: ServiceRef, peer: ServiceRef },
}

impl Fatal {
    /// Adds evidence, and blames the nodes that it shows to be at fault.
    pub(crate) fn with(mut self, evidence: Evidence) -> Fatal {
        if let Evidence::Nodes { nodes, .. } = &evidence {
            self = self.blaming(nodes);
        }
        Fatal { evidence: Some(Box::new(evidence)), ..self }
    }

    /// Adds nodes for status to blame.
    pub(crate) fn blaming<'a>(mut self, nodes: impl IntoIterator<Item = &'a NodeId>) -> Fatal {
        self.blamed_nodes.extend(nodes.into_iter().cloned());
        self
    }

    /// Ends an epoch that has waited too long for `blocker`, with the same nodes and advice.
    pub(crate) fn blocked(blocker: Blocker) -> Fatal {
        let Blocker { description, nodes, suggests_recovery } = blocker;
        Fatal { blamed_nodes: nodes, suggests_recovery, ..Fatal::new(description) }
    }

    pub(crate) fn new(reason: impl Into<String>) -> Fatal {
        Fatal {
            reason: reason.into(),
            suspects: Vec::new(),
            blamed_nodes: BTreeSet::new(),
            suggests_recovery: false,
            evidence: None,
            superseded: false,
            later: None,
            is_late: false,
            is_planned: false,
            missing_commit: None,
        }
    }

    /// Ends a working epoch for a change that takes effect only in the next one, such as a split.
    pub(crate) fn planned(reason: impl Into<String>) -> Fatal {
        Fatal { is_planned: true, ..Fatal::new(reason) }
    }

    /// Ends a working epoch so that the next one does without its failed logs, and does not wait for them.
    pub(crate) fn without_logs(reason: impl fmt::Display, logs: Vec<ServiceRef>) -> Fatal {
        let names: Vec<String> = logs.iter().map(ToString::to_string).collect();
        let reason = format!("{} failed, and {reason}", names.join(" and "));
        Fatal { suspects: logs, ..Fatal::planned(reason) }
    }

    /// A later epoch, or another director of this one, has taken over.
    pub(crate) fn superseded(by: impl fmt::Display) -> Fatal {
        Fatal { superseded: true, ..Fatal::new(format!("superseded: {by}")) }
    }

    /// The same, as somebody's refusal says.
    pub(crate) fn superseded_says(error: &CallError, by: impl fmt::Display) -> Fatal {
        Fatal { later: error.latest_epoch(), ..Fatal::superseded(by) }
    }

    /// A component of the epoch failed.
    pub(crate) fn of(service: &ServiceRef, what: impl fmt::Display) -> Fatal {
        let suspects = vec![service.clone()];
        Fatal { suspects, ..Fatal::new(format!("{service} {what}")) }
    }

    /// A component of the epoch ended itself. The peers that had not answered it are suspected with it: either end may
    /// be cut off.
    pub(crate) fn exited(service: &ServiceRef, reason: &str, suspects: Vec<ServiceRef>) -> Fatal {
        let mut fatal = Fatal::of(service, format_args!("exited: {reason}"));
        if let Some(peer) = suspects.first().cloned() {
            fatal = fatal.with(Evidence::FailedPeer { caller: service.clone(), peer });
        }
        fatal.suspects.extend(suspects);
        fatal
    }

    /// A component could not be made to do something.
    pub(crate) fn call(peer: &Peer, doing: &str, error: &CallError) -> Fatal {
        tracing::warn!(service = %peer.service, pid = %peer.pid, %error, "{doing} failed");
        if is_superseded(error) {
            let by = format_args!("{} serves a later epoch", peer.service);
            return Fatal::superseded_says(error, by);
        }
        let fatal =
            Fatal::of(&peer.service, format_args!("failed at {doing}: {}", RedactedError(error)));
        let fatal = Fatal { is_late: error.is_late(), ..fatal };
        if error.is_late() || error.code() == Some(ErrorCode::PeerUnavailable) {
            fatal.with(Evidence::Unresponsive(peer.service.clone()))
        } else if is_gone(error) {
            fatal.with(Evidence::Died(peer.service.clone()))
        } else {
            fatal
        }
    }
}

/// Holds the first failure of any task that runs beside the phases. A clone refers to the same failure.
#[derive(Clone)]
pub(super) struct FirstFailure(watch::Sender<Option<Fatal>>);

impl FirstFailure {
    pub(super) fn new() -> FirstFailure {
        FirstFailure(watch::Sender::new(None))
    }

    /// Records a failure, unless there has been one.
    pub(super) fn set(&self, fatal: Fatal) {
        self.0.send_if_modified(|first| {
            let is_first = first.is_none();
            first.get_or_insert(fatal);
            is_first
        });
    }

    pub(super) async fn wait(&self) -> Fatal {
        let mut failure = self.0.subscribe();
        loop {
            let first = failure.borrow_and_update().clone();
            if let Some(fatal) = first {
                return fatal;
            }
            if failure.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    }
}

/// Whether the other side serves a later epoch or another director of this one.
pub(crate) fn is_superseded(error: &CallError) -> bool {
    matches!(error.code(), Some(ErrorCode::StaleEpoch | ErrorCode::Superseded))
}

/// An error without addresses and process ids, which must not be persisted.
pub(crate) struct RedactedError<'a>(pub(crate) &'a CallError);

impl fmt::Display for RedactedError<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            CallError::Transport(TransportError::Connect { .. }) => f.write_str("can't be reached"),
            CallError::Transport(TransportError::Timeout { after_ms, .. }) => {
                write!(f, "no answer within {after_ms} ms")
            }
            CallError::Transport(TransportError::Broken { .. }) => {
                f.write_str("the connection broke")
            }
            CallError::Problem(problem) => f.write_str(problem.code.as_str()),
            CallError::Answer { .. } => f.write_str("its response is malformed"),
            CallError::Request(_) => f.write_str("cannot encode the request"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::samples::service;
    use plinth_api::Problem;

    #[test]
    fn a_peer_that_did_not_answer_an_exiting_component_is_suspected_too() {
        let (proxy, log) = (service("commit-proxy-1@node-2"), service("log-1@node-3"));
        let fatal = Fatal::exited(&proxy, "no answer", vec![log.clone()]);
        assert_eq!(fatal.suspects, [proxy, log]);
    }

    #[test]
    fn blaming_a_node_makes_no_suspect() {
        let node = service("storage-1@node-3").node;
        let blocker = Blocker::new("no majority confirms").blaming([&node]);
        let blocked = Fatal::blocked(blocker.suggesting_recovery());
        assert!(blocked.suggests_recovery);

        let evidence =
            Evidence::Nodes { nodes: vec![node.clone()], reason: "it was cut off".into() };
        let cut_off = Fatal::new("silence").with(evidence);
        for fatal in [blocked, cut_off, Fatal::new("lost packets").blaming([&node])] {
            assert_eq!(fatal.blamed_nodes, BTreeSet::from([node.clone()]));
            assert!(fatal.suspects.is_empty(), "{fatal:?}");
        }
    }

    #[test]
    fn words_bear_no_address() {
        let peer = || "10.0.0.1:4000".to_owned();
        let detail = peer;
        for error in [
            CallError::Transport(TransportError::Connect { peer: peer(), detail: detail() }),
            CallError::Transport(TransportError::Timeout { peer: peer(), after_ms: 5 }),
            CallError::Transport(TransportError::Broken { peer: peer(), detail: detail() }),
            CallError::Problem(Box::new(Problem::new(ErrorCode::Internal, detail()))),
            CallError::Answer { peer: peer(), detail: detail() },
            CallError::Request(detail()),
        ] {
            let words = RedactedError(&error).to_string();
            assert!(!words.contains("10.0.0.1"), "{words}");
        }
    }
}
