//! The decisions of a succession, as one table of states and events. No I/O.
//!
//! A job reads the bucket, names what it has found as an [`Event`], and carries out the [`Action`] that [`decide`] returns.
//! `check` runs the table against every order of requests and failures.

#[cfg(test)]
mod check;

use serde::{Deserialize, Serialize};

/// The part that a cluster has in a succession.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum State {
    /// A primary that backs up to the bucket.
    Primary,
    /// A primary whose backup is stopped or has moved, so that a planned switch waits until the backup is back.
    WithoutBackup,
    /// A primary with the parameter `forbid_standbys`.
    Forbidding,
    /// A primary of release 0.5.0 below format level 27, which ignores a [`Verdict`]. A standby may
    /// follow one, so `check` has its rules.
    #[cfg(test)]
    Earlier,
    /// A standby in a planned promotion.
    Planned,
    /// A standby in a forced promotion.
    Forced,
    /// A cluster that was restored from the bucket and backs up to it, once an operator has said that the primary is gone.
    Restored,
}

/// The result of a look at the bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Event {
    /// The bucket has failed, or has not responded in time.
    Unreachable,
    Nothing,
    /// A standby asks for a planned switch.
    Requested,
    /// The other cluster has given no sign of life: the standby that asks, or the primary that a restored cluster would replace.
    Abandoned,
    Accepted,
    Cancelled,
    /// The primary has named its last commits.
    HandedOver,
    /// Another cluster has taken this one's place.
    Replaced,
    /// The primary that a restored cluster would replace is alive.
    Contested,
}

/// A cluster's next step. Each can be repeated.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Action {
    Wait,
    /// Propose [`Verdict::Accepted`].
    Accept,
    /// Propose [`Verdict::Cancelled`].
    Cancel,
    /// Become a standby, and upload the last commits.
    HandOver,
    /// Continue the tenure after the cancelled claim, so that a standby can ask again.
    Reclaim,
    /// Become a standby, and keep the last commits.
    StepDown,
    /// Become the primary.
    Open,
    /// Give the promotion up.
    Withdraw,
    /// Claim the succession without a handover.
    Succeed,
    /// Stay outside the succession, and keep a finding.
    Report,
}

/// The decision about a planned switch. The primary accepts it or either cluster cancels it, whichever comes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Verdict {
    Accepted,
    Cancelled,
}

type Rule = (&'static [State], Event, Action);

/// A cluster waits in every case that has no rule.
#[rustfmt::skip]
const RULES: &[Rule] = {
    use State::{Forbidding, Forced, Planned, Primary, Restored, WithoutBackup};
    &[
        (&[Primary],                            Event::Requested,   Action::Accept),
        (&[Primary],                            Event::Abandoned,   Action::Cancel),
        (&[Primary],                            Event::Accepted,    Action::HandOver),
        (&[Forbidding],                         Event::Requested,   Action::Cancel),
        (&[Primary, WithoutBackup, Forbidding], Event::Cancelled,   Action::Reclaim),
        (&[Primary, WithoutBackup],             Event::Replaced,    Action::StepDown),
        (&[Planned],                            Event::HandedOver,  Action::Open),
        (&[Planned, Forced],                    Event::Replaced,    Action::Withdraw),
        (&[Forced],                             Event::Nothing,     Action::Open),
        (&[Forced],                             Event::Unreachable, Action::Open),
        (&[Restored],                           Event::Abandoned,   Action::Succeed),
        (&[Restored],                           Event::Contested,   Action::Report),
    ]
};

pub(crate) fn decide(state: State, event: Event) -> Action {
    look_up(RULES, state, event)
}

fn look_up(rules: &[Rule], state: State, event: Event) -> Action {
    let rule = rules.iter().find(|(states, on, _)| states.contains(&state) && *on == event);
    rule.map_or(Action::Wait, |(_, _, action)| *action)
}

impl Event {
    /// Returns the event of a primary whose tenure has claims. `verdict` is that on the first of them.
    pub(super) const fn of_claims(
        has_ended: bool,
        is_any_forced: bool,
        verdict: Option<Verdict>,
    ) -> Event {
        match verdict {
            _ if has_ended || is_any_forced => Event::Replaced,
            Some(Verdict::Accepted) => Event::Accepted,
            Some(Verdict::Cancelled) => Event::Cancelled,
            None => Event::Requested,
        }
    }

    /// Returns the event of a standby that is being promoted. `is_handed_over` is `None` unless it waits for a tenure, and that
    /// has ended.
    pub(super) const fn of_promotion(has_successor: bool, is_handed_over: Option<bool>) -> Event {
        match is_handed_over {
            _ if has_successor => Event::Replaced,
            Some(false) => Event::Replaced,
            Some(true) => Event::HandedOver,
            None => Event::Nothing,
        }
    }
}
