//! Decides whether one class of requests is persistently slow. No I/O.
//!
//! A period is slow if a tenth of its requests are. Slowness begins with [`SLOW_PERIODS`] such periods that no fast one
//! interrupts, which a single stall cannot cause. It ends only after [`CALM_PERIODS`] without one, so it does not flap.

use std::time::Duration;

use plinth_client::timeline::Stage;
use plinth_types::Epoch;
use serde::{Deserialize, Serialize};

use super::slow_log::millis;

const PERIOD_SECONDS: u64 = 5;
const SLOW_PERIODS: u32 = 4;
const CALM_PERIODS: u64 = 6;

/// The latest five seconds in which a gateway's reads or writes were persistently slow.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Slowness {
    /// The class of requests: `reads` or `writes`.
    pub class: String,
    /// The number of requests of this class.
    pub requests: u32,
    /// The number of requests of this class that were slow.
    pub slow: u32,
    /// The mean duration of the slow requests, in milliseconds.
    pub mean_ms: u64,
    /// The name of the stage that delayed the slow requests most.
    pub stage: String,
}

#[derive(Clone, Copy, Default)]
struct Period {
    number: u64,
    requests: u32,
    slow: u32,
    /// The durations of the slow requests, summed by their longest stage.
    ms: [u64; Stage::ALL.len()],
}

impl Period {
    fn longest_stage(&self) -> Stage {
        Stage::ALL
            .into_iter()
            .max_by_key(|stage| self.ms[*stage as usize])
            .unwrap_or(Stage::Gateway)
    }
}

/// Times are measured from the gateway's start.
#[derive(Default)]
pub(super) struct Detector {
    epoch: Epoch,
    current: Period,
    last_slow: Period,
    /// The number of the last period in which a tenth of the requests were slow, even if it did not count.
    last_candidate: u64,
    slow_periods: u32,
}

impl Detector {
    /// Starts afresh in a new epoch. The requests that timed out before it say nothing about its services.
    pub(super) fn in_epoch(&mut self, epoch: Epoch) -> &mut Detector {
        if epoch > self.epoch {
            *self = Detector { epoch, ..Detector::default() };
        }
        self
    }

    /// Counts a request. A slow one comes with its longest stage.
    pub(super) fn add(&mut self, now: Duration, duration: Duration, slow_in: Option<Stage>) {
        self.advance(now);
        match slow_in {
            // An outage has its own findings, and a slow upload is not the cluster's fault.
            Some(Stage::Recovery | Stage::Retry | Stage::Admission) => return,
            Some(stage) => {
                self.current.slow += 1;
                self.current.ms[stage as usize] += millis(duration);
            }
            None => {}
        }
        self.current.requests += 1;
    }

    pub(super) fn slowness(&mut self, now: Duration, class: &str) -> Option<Slowness> {
        self.advance(now);
        let Period { requests, slow, ms, .. } = self.last_slow;

        (self.slow_periods >= SLOW_PERIODS).then(|| Slowness {
            class: class.to_owned(),
            requests,
            slow,
            mean_ms: ms.iter().sum::<u64>() / u64::from(slow),
            stage: self.last_slow.longest_stage().name().to_owned(),
        })
    }

    /// Judges the current period if it has ended.
    fn advance(&mut self, now: Duration) {
        let number = now.as_secs() / PERIOD_SECONDS;
        if number <= self.current.number {
            return;
        }

        let ended = std::mem::replace(&mut self.current, Period { number, ..Period::default() });
        if ended.slow >= ended.requests.div_ceil(10).max(1) {
            // Large listings are slow by nature. An occasional one on a quiet gateway neither begins nor prolongs slowness.
            let is_occasional = matches!(ended.longest_stage(), Stage::Read | Stage::Gateway)
                && (ended.slow == 1 || ended.number > self.last_candidate + 1);
            self.last_candidate = ended.number;

            if !is_occasional {
                (self.last_slow, self.slow_periods) = (ended, self.slow_periods + 1);
            } else if self.slow_periods < SLOW_PERIODS {
                self.slow_periods = 0;
            }
        } else if ended.requests > 0 && self.slow_periods < SLOW_PERIODS {
            self.slow_periods = 0;
        }

        if number > self.last_slow.number + CALM_PERIODS {
            self.slow_periods = 0;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Plays periods that are slow (`S`), fast (`f`), recovering (`R`), spent listing (`L`) or idle, and
    /// marks those that end with slowness.
    fn play(periods: &str) -> String {
        let mut detector = Detector::default();
        let at = |period| Duration::from_secs(period * PERIOD_SECONDS);
        let verdicts = periods.chars().zip(0..).map(|(kind, period)| {
            let (stage, slow, all) = match kind {
                'S' => (Stage::Commit, 10, 100),
                'f' => (Stage::Commit, 9, 100),
                'L' => (Stage::Read, 3, 3),
                'R' => (Stage::Recovery, 100, 100),
                _ => (Stage::Commit, 0, 0),
            };
            for request in 0..all {
                detector.add(at(period), Duration::from_secs(1), (request < slow).then_some(stage));
            }
            if detector.slowness(at(period + 1), "writes").is_some() { '!' } else { '.' }
        });
        verdicts.collect()
    }

    #[test]
    fn slowness_must_last_and_does_not_flap() {
        assert_eq!(play("SSSfSSSf"), "........");
        assert_eq!(play("SRRRRRSf"), "........");
        assert_eq!(play("SSSSffSffffffS"), "...!!!!!!!!!..");
        assert_eq!(play("S S S S      "), "......!!!!!!.");
        assert_eq!(play(" L LL LL L LLLLL"), "...............!");
        assert_eq!(play("SSS      S"), "..........");
    }
}
