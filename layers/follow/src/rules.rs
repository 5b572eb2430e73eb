//! The stages of the switch, and what a gateway does with etcd's response in each. No I/O.
//!
//! A gateway reads the stage *after* etcd has responded. If no switch has begun by then, any later
//! one finds the write in etcd, because the job asks for etcd's last revision only after it has
//! committed [`Stage::Closing`]. So the job needs no list of gateways, and waits for none: one that
//! is cut off cannot read the stage, and acknowledges nothing.

#[cfg(test)]
mod check;

use serde::{Deserialize, Serialize};

/// The progress of the switch. Each change is a compare-and-set of one row.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Stage {
    /// etcd serves.
    Forwarding,
    /// etcd still serves, while the job checks an operator's request.
    Requested,
    /// Calls wait, while the job fences etcd and copies its last changes.
    Closing,
    /// The cluster has etcd's state at this revision, and serves. This is final.
    Opened(i64),
    /// The move was given up, and only etcd serves. This is final.
    Stopped,
}

/// A reason to change the stage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Event {
    /// An operator asks for the switch.
    Request,
    /// The job has found no obstacle.
    Close,
    /// The job has copied this revision, which it read from etcd during the current closing.
    Open(i64),
    /// An operator or the job gives the switch up.
    Cancel,
    /// An operator gives the whole move up.
    Stop,
}

/// Returns the next stage, or `None` if the event is refused.
pub(crate) const fn advance(stage: Stage, event: Event) -> Option<Stage> {
    match (stage, event) {
        (Stage::Forwarding, Event::Request) => Some(Stage::Requested),
        (Stage::Requested, Event::Close) => Some(Stage::Closing),
        (Stage::Closing, Event::Open(revision)) => Some(Stage::Opened(revision)),
        (Stage::Requested | Stage::Closing, Event::Cancel) => Some(Stage::Forwarding),
        (Stage::Forwarding | Stage::Requested | Stage::Closing, Event::Stop) => {
            Some(Stage::Stopped)
        }
        _ => None,
    }
}

/// The effect of a forwarded call in etcd.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Outcome {
    /// It has changed keys, at this revision.
    Changed(i64),
    /// It has changed nothing, or running it again does no harm.
    Repeatable,
    /// It has renewed a lease.
    Renewed,
    /// It may have changed something, and no revision tells whether the cluster has that.
    Unrepeatable,
    /// etcd's alarm has refused it.
    Fenced,
}

/// A gateway's decision about etcd's response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// Pass it to the client.
    Deliver,
    /// Read the stage again.
    Wait,
    /// Send the call to etcd again. A cancelled switch has left its alarm for a moment.
    Resend,
    /// Discard it, and run the call in this cluster.
    RunHere,
    /// Report an unknown outcome.
    Unknown,
}

/// Decides by a stage that was read after etcd had responded.
pub(crate) const fn judge(stage: Stage, outcome: Outcome) -> Verdict {
    match (stage, outcome) {
        (Stage::Forwarding | Stage::Requested, Outcome::Fenced) => Verdict::Resend,
        (Stage::Forwarding | Stage::Requested | Stage::Stopped, _) => Verdict::Deliver,
        // Every lease begins its full TTL at the opening, which is yet to come.
        (Stage::Closing, Outcome::Renewed) => Verdict::Deliver,
        (Stage::Closing, _) => Verdict::Wait,
        (Stage::Opened(last), Outcome::Changed(revision)) if revision <= last => Verdict::Deliver,
        (Stage::Opened(_), Outcome::Unrepeatable) => Verdict::Unknown,
        (Stage::Opened(_), _) => Verdict::RunHere,
    }
}
