//! Explores every order of the steps of two calls, the job, an operator and etcd.
//!
//! Any step may be delayed for good, which covers a gateway that is killed or cut off. The job may
//! lose its memory at any point, and anybody may raise or disarm etcd's alarm at any time, which
//! covers late requests of earlier jobs. Gateways send calls in every stage, as stale ones do.

use std::collections::BTreeSet;

use super::{Event, Outcome, Stage, Verdict, advance, judge};

const ATTEMPTS: u8 = 2;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    Put,
    /// A change that has no revision in its response. The model counts it as one all the same.
    Revoke,
    Read,
    Renew,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Progress {
    Unsent,
    Responded(Outcome),
    Acknowledged,
    RanHere,
    Failed,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Call {
    kind: Kind,
    progress: Progress,
    /// The position of its change in etcd's history.
    applied: Option<i64>,
    /// True if etcd served it after the opening, when the cluster may have had newer data.
    is_late: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct World {
    stage: Stage,
    attempt: u8,
    revision: i64,
    has_alarm: bool,
    /// The attempt that the job has read, and the revision that it has read from etcd afterwards.
    found: Option<(u8, i64)>,
    calls: [Call; 2],
}

struct Rules<'a> {
    advance: &'a dyn Fn(Stage, Event) -> Option<Stage>,
    judge: &'a dyn Fn(Stage, Outcome) -> Verdict,
    /// False if the job's compare-and-set ignores the attempt.
    compares_attempts: bool,
}

const RULES: Rules<'static> = Rules { advance: &advance, judge: &judge, compares_attempts: true };

impl World {
    fn successors(self, rules: &Rules<'_>) -> Vec<World> {
        let mut next =
            vec![World { has_alarm: !self.has_alarm, ..self }, World { found: None, ..self }];
        if self.stage == Stage::Closing {
            next.push(World { found: Some((self.attempt, self.revision)), ..self });
        }

        let mut events = vec![Event::Close, Event::Cancel, Event::Stop];
        if self.attempt < ATTEMPTS {
            events.push(Event::Request);
        }
        if let Some((attempt, revision)) = self.found
            && (attempt == self.attempt || !rules.compares_attempts)
        {
            events.push(Event::Open(revision));
        }
        for event in events {
            let attempt = self.attempt + u8::from(event == Event::Request);
            let stage = (rules.advance)(self.stage, event);
            next.extend(stage.map(|stage| World { stage, attempt, ..self }));
        }

        next.extend((0..self.calls.len()).map(|index| self.with_step_of(index, rules)));
        next
    }

    fn with_step_of(mut self, index: usize, rules: &Rules<'_>) -> World {
        let call = &mut self.calls[index];
        call.progress = match call.progress {
            Progress::Unsent => {
                call.is_late = matches!(self.stage, Stage::Opened(_));
                Progress::Responded(match call.kind {
                    Kind::Read => Outcome::Repeatable,
                    Kind::Renew => Outcome::Renewed,
                    Kind::Put | Kind::Revoke if self.has_alarm => Outcome::Fenced,
                    Kind::Put | Kind::Revoke => {
                        self.revision += 1;
                        call.applied = Some(self.revision);
                        match call.kind {
                            Kind::Put => Outcome::Changed(self.revision),
                            _ => Outcome::Unrepeatable,
                        }
                    }
                })
            }
            Progress::Responded(outcome) => match (rules.judge)(self.stage, outcome) {
                Verdict::Deliver if outcome == Outcome::Fenced => Progress::Failed,
                Verdict::Deliver => Progress::Acknowledged,
                Verdict::Wait => call.progress,
                Verdict::Resend => Progress::Unsent,
                Verdict::RunHere => Progress::RanHere,
                Verdict::Unknown => Progress::Failed,
            },
            ended => ended,
        };
        self
    }

    fn violation(&self) -> Option<&'static str> {
        let last = match self.stage {
            Stage::Opened(last) => Some(last),
            _ => None,
        };
        self.calls.iter().find_map(|call| {
            let is_copied = call.applied.is_some_and(|at| last.is_none_or(|last| at <= last));
            match call.progress {
                Progress::Acknowledged if call.applied.is_some() && !is_copied => Some("lost"),
                Progress::Acknowledged if call.is_late => Some("stale"),
                Progress::RanHere if last.is_none() => Some("lost"),
                Progress::RanHere if is_copied => Some("twice"),
                Progress::Failed if call.kind != Kind::Revoke && self.stage != Stage::Stopped => {
                    Some("failed")
                }
                _ => None,
            }
        })
    }
}

/// Returns every reachable state, or the first violation.
fn explore(rules: &Rules<'_>) -> Result<BTreeSet<World>, &'static str> {
    let call = |kind| Call { kind, progress: Progress::Unsent, applied: None, is_late: false };
    let start = |other| World {
        stage: Stage::Forwarding,
        attempt: 0,
        revision: 0,
        has_alarm: false,
        found: None,
        calls: [call(Kind::Put), call(other)],
    };

    let mut open = [Kind::Put, Kind::Revoke, Kind::Read, Kind::Renew].map(start).to_vec();
    let mut seen = BTreeSet::new();
    while let Some(world) = open.pop() {
        if let Some(violation) = world.violation() {
            return Err(violation);
        }
        if seen.insert(world) {
            open.extend(world.successors(rules));
        }
    }
    Ok(seen)
}

#[test]
fn no_acknowledged_call_is_lost_stale_or_repeated() {
    let worlds = explore(&RULES).unwrap();
    for progress in [Progress::Acknowledged, Progress::RanHere, Progress::Failed] {
        let is_reached = |world: &World| {
            matches!(world.stage, Stage::Opened(_)) && world.calls[1].progress == progress
        };
        assert!(worlds.iter().any(is_reached), "{progress:?}");
    }
}

#[test]
fn an_interrupted_switch_can_be_completed_or_cancelled() {
    let worlds = explore(&RULES).unwrap();
    let is_switching = |world: &World| {
        world.found.is_none() && matches!(world.stage, Stage::Requested | Stage::Closing)
    };
    for world in worlds.into_iter().filter(is_switching) {
        let mut reached = BTreeSet::from([world]);
        for _ in 0..3 {
            reached = reached.iter().flat_map(|world| world.successors(&RULES)).collect();
        }
        assert!(reached.iter().any(|it| matches!(it.stage, Stage::Opened(_))), "{world:?}");
        assert_eq!(advance(world.stage, Event::Cancel), Some(Stage::Forwarding));
    }
}

#[test]
fn each_rule_is_needed() {
    type Case = fn(Stage, Outcome) -> bool;
    let spoilt: [(Case, Verdict, &str); 7] = [
        (
            |at, it| matches!((at, it), (Stage::Closing, Outcome::Changed(_))),
            Verdict::Deliver,
            "lost",
        ),
        (
            |at, it| matches!((at, it), (Stage::Opened(_), Outcome::Changed(_))),
            Verdict::Deliver,
            "lost",
        ),
        (
            |at, it| matches!((at, it), (Stage::Opened(_), Outcome::Changed(_))),
            Verdict::RunHere,
            "twice",
        ),
        (
            |at, it| matches!((at, it), (Stage::Opened(_), Outcome::Unrepeatable)),
            Verdict::RunHere,
            "twice",
        ),
        (
            |at, it| matches!((at, it), (Stage::Opened(_), Outcome::Repeatable)),
            Verdict::Deliver,
            "stale",
        ),
        (
            |at, it| matches!((at, it), (Stage::Opened(_), Outcome::Renewed)),
            Verdict::Deliver,
            "stale",
        ),
        (|at, it| (at, it) == (Stage::Forwarding, Outcome::Fenced), Verdict::Deliver, "failed"),
    ];
    for (index, (applies, verdict, violation)) in spoilt.into_iter().enumerate() {
        let spoilt = |at, outcome| if applies(at, outcome) { verdict } else { judge(at, outcome) };
        assert_eq!(explore(&Rules { judge: &spoilt, ..RULES }).err(), Some(violation), "{index}");
    }

    let late_cancel = |stage, event| match (stage, event) {
        (Stage::Opened(_), Event::Cancel) => Some(Stage::Forwarding),
        _ => advance(stage, event),
    };
    assert!(explore(&Rules { advance: &late_cancel, ..RULES }).is_err());
    assert_eq!(explore(&Rules { compares_attempts: false, ..RULES }).err(), Some("lost"));
}
