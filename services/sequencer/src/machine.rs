//! The sequencer's state: which versions have been handed out and which one was committed last.
//!
//! Each response names the version before its own, so the batches of all proxies form one chain. Resolvers and logs follow that
//! chain, and thus agree on the order of commits without talking to each other.

use std::collections::BTreeMap;
use std::time::Duration;

use plinth_api::sequencer::{
    Assignment, BatchReport, CommitVersion, CommitVersionRequest, LatestCommit, Status,
};
use plinth_api::{Acceptance, ChangeTracker, EpochFence, ErrorCode, FenceError, Problem};
use plinth_types::{Epoch, Incarnation, VERSION_GAP, Version, version_step};

use crate::Limits;

/// Why a request is refused; nothing has changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// It does not belong to the epoch served.
    #[error(transparent)]
    EpochFence(#[from] FenceError),
    /// The assignment's versions are not above everything handed out before.
    #[error(
        "first_version {first} must be above recovery_version {recovery} and above {handed_out}, \
         which was handed out before"
    )]
    Backwards {
        /// The first version of the assignment.
        first: Version,
        /// Its RV.
        recovery: Version,
        /// The newest version handed out in an earlier epoch.
        handed_out: Version,
    },
    /// The same director assigns the same epoch with other versions.
    #[error("epoch {0} is assigned already, with other versions")]
    Reassigned(Epoch),
    /// Requests are numbered from 1.
    #[error("request numbers start at 1")]
    Unnumbered,
    /// The answer to this request is no longer kept.
    #[error("request {request} is too far behind request {newest}, its answer is not kept")]
    Forgotten {
        /// The request's number.
        request: u64,
        /// The newest number of the same proxy.
        newest: u64,
    },
    /// More proxies ask than an epoch can have.
    #[error("{0} proxies have asked already, which is the limit")]
    Proxies(usize),
    /// Nothing is left below the next epoch's versions until something is committed.
    #[error("no version is left below {0} until a batch is committed")]
    Exhausted(Version),
    /// The version reported as committed was never handed out.
    #[error("version {reported} was never handed out, the newest one is {handed_out}")]
    NeverHandedOut {
        /// The version reported.
        reported: Version,
        /// The newest version handed out.
        handed_out: Version,
    },
}

impl From<Refusal> for Problem {
    fn from(refusal: Refusal) -> Problem {
        let code = match refusal {
            Refusal::EpochFence(error) => return error.into(),
            Refusal::Backwards { .. }
            | Refusal::Unnumbered
            | Refusal::Forgotten { .. }
            | Refusal::NeverHandedOut { .. } => ErrorCode::InvalidRequest,
            Refusal::Reassigned(_) => ErrorCode::Superseded,
            Refusal::Proxies(_) | Refusal::Exhausted(_) => ErrorCode::Overloaded,
        };
        Problem::new(code, refusal.to_string())
    }
}

/// The answers given to one proxy, by request number.
#[derive(Clone, Debug, Default)]
struct Answers {
    newest: u64,
    kept: BTreeMap<u64, CommitVersion>,
}

/// The state that ends with an epoch.
#[derive(Clone, Debug)]
struct ServedEpoch {
    recovery_version: Version,
    first_version: Version,
    /// When the newest version was handed out; none before the first.
    handed_out_at: Option<Duration>,
    proxies: BTreeMap<Incarnation, Answers>,
}

/// The sequencer's state machine.
#[derive(Clone, Debug)]
pub struct Sequencer {
    limits: Limits,
    fence: EpochFence,
    served: Option<ServedEpoch>,
    /// The newest version handed out, or RV before the epoch's first.
    handed_out: Version,
    /// The newest version that a proxy has reported as committed. It never exceeds `handed_out`.
    committed: Version,
    changes: ChangeTracker,
}

impl Sequencer {
    /// Serves no epoch yet.
    #[must_use]
    pub fn new(limits: Limits) -> Sequencer {
        Sequencer {
            limits,
            fence: EpochFence::default(),
            served: None,
            handed_out: Version::ZERO,
            committed: Version::ZERO,
            changes: ChangeTracker::new(Version::ZERO),
        }
    }

    /// Joins an epoch. A repeated assignment changes nothing.
    ///
    /// # Errors
    /// The epoch is not above the one served, or its versions would come twice.
    pub fn assign(&mut self, assignment: &Assignment) -> Result<(), Refusal> {
        let Assignment { epoch, director, recovery_version, first_version } = *assignment;

        // Advance a copy of the fence, so that a refused assignment leaves the current epoch in place.
        let mut fence = self.fence;
        if fence.take(epoch, director)? == Acceptance::Again {
            if let Some(served) = &self.served
                && served.recovery_version == recovery_version
                && served.first_version == first_version
            {
                return Ok(());
            }
            return Err(Refusal::Reassigned(epoch));
        }

        // No version may belong to two epochs (invariant 7).
        if first_version <= recovery_version || first_version <= self.handed_out {
            return Err(Refusal::Backwards {
                first: first_version,
                recovery: recovery_version,
                handed_out: self.handed_out,
            });
        }

        // The new chain continues from the last version that the recovery has kept.
        self.fence = fence;
        self.handed_out = recovery_version;
        self.committed = recovery_version;
        self.changes = ChangeTracker::new(recovery_version);
        self.served = Some(ServedEpoch {
            recovery_version,
            first_version,
            handed_out_at: None,
            proxies: BTreeMap::new(),
        });
        Ok(())
    }

    /// Hands out the next version, or repeats what this request was answered before. `now` is
    /// monotonic, from any origin.
    ///
    /// # Errors
    /// The request belongs to another epoch or is beyond a limit.
    pub fn commit_version(
        &mut self,
        now: Duration,
        request: &CommitVersionRequest,
    ) -> Result<CommitVersion, Refusal> {
        let CommitVersionRequest { epoch, proxy, request, reserve } = *request;
        self.fence.serves(epoch)?;
        let Some(served) = &mut self.served else {
            return Err(FenceError::NotBegun { asked: epoch, serving: Epoch::ZERO }.into());
        };
        if request == 0 {
            return Err(Refusal::Unnumbered);
        }

        // Responses are kept for each proxy, so the number of proxies bounds the memory.
        let known = served.proxies.len();
        if known >= self.limits.proxies && !served.proxies.contains_key(&proxy) {
            return Err(Refusal::Proxies(known));
        }

        // A proxy repeats a request whose response was lost. A fresh version would leave the first as a hole in the chain, at
        // which every later batch would wait. It gets the same response, or none if that is no longer kept.
        let answers = served.proxies.entry(proxy).or_default();
        if let Some(answer) = answers.kept.get(&request) {
            return Ok(*answer);
        }
        let forgotten = answers.newest.saturating_sub(self.limits.kept_answers);
        if request <= forgotten {
            return Err(Refusal::Forgotten { request, newest: answers.newest });
        }

        // The next epoch begins a gap above this one's last commit, or above its first version. Stay below that (invariant 7).
        let end = served.first_version.max(self.committed).plus(VERSION_GAP);
        let newest = end.minus(1);

        // Versions advance with the clock, so that a span of time can be expressed in versions. Safety needs only that they rise.
        let prev = self.handed_out;
        let version = match served.handed_out_at {
            None => served.first_version,
            Some(_) if prev >= newest => return Err(Refusal::Exhausted(end)),
            Some(last) => prev.plus(version_step(now.saturating_sub(last))).min(newest),
        };
        assert!(version > prev, "versions only go up: {version} after {prev}");

        // The epoch's only proxy reserves further versions, and numbers its next batches without asking.
        served.handed_out_at = Some(now);
        let reserved = version.plus(reserve).min(newest);
        self.handed_out = reserved;

        // Keep the response for a repetition, and drop the oldest ones.
        let answer = CommitVersion { prev, version, reserved };
        answers.newest = answers.newest.max(request);
        answers.kept.insert(request, answer);
        let forgotten = answers.newest.saturating_sub(self.limits.kept_answers);
        answers.kept = answers.kept.split_off(&(forgotten + 1));
        Ok(answer)
    }

    /// Notes a batch as committed, and answers with the latest committed version.
    ///
    /// # Errors
    /// The report belongs to another epoch or names a version that was never handed out.
    pub fn report(&mut self, report: &BatchReport) -> Result<Version, Refusal> {
        let BatchReport { epoch, version, .. } = *report;
        self.fence.serves(epoch)?;
        if version > self.handed_out {
            return Err(Refusal::NeverHandedOut { reported: version, handed_out: self.handed_out });
        }

        // Reports may overtake each other. A batch commits only with all earlier ones, so the highest counts.
        self.committed = self.committed.max(version);
        self.changes.record(report);
        Ok(self.committed)
    }

    /// The latest committed version, and the last change up to it.
    ///
    /// # Errors
    /// The request belongs to another epoch.
    pub fn committed(&self, epoch: Epoch) -> Result<LatestCommit, Refusal> {
        self.fence.serves(epoch)?;
        let version = self.committed;
        Ok(LatestCommit { version, last_change: self.changes.last_change(version) })
    }

    /// Returns the epoch and its versions.
    #[must_use]
    pub fn status(&self) -> Status {
        Status { epoch: self.fence.epoch(), handed_out: self.handed_out, committed: self.committed }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use plinth_types::MAX_VERSION_STEP;
    use proptest::prelude::*;

    const RV: Version = Version(500);
    const FIRST: Version = Version(500 + VERSION_GAP);
    const DIRECTOR: Incarnation = Incarnation(9);
    const PROXY: Incarnation = Incarnation(1);
    const EPOCH: Epoch = Epoch(4);

    fn assignment(epoch: Epoch, recovery_version: Version) -> Assignment {
        let first_version = recovery_version.plus(VERSION_GAP);
        Assignment { epoch, director: DIRECTOR, recovery_version, first_version }
    }

    fn serving() -> Sequencer {
        let mut sequencer = Sequencer::new(Limits { proxies: 3, kept_answers: 8 });
        sequencer.assign(&assignment(EPOCH, RV)).unwrap();
        sequencer
    }

    fn ask(
        sequencer: &mut Sequencer,
        now: Duration,
        epoch: Epoch,
        proxy: Incarnation,
        request: u64,
    ) -> Result<CommitVersion, Refusal> {
        let request = CommitVersionRequest { epoch, proxy, request, reserve: 0 };
        sequencer.commit_version(now, &request)
    }

    fn report_batch(
        sequencer: &mut Sequencer,
        epoch: Epoch,
        version: Version,
    ) -> Result<Version, Refusal> {
        sequencer.report(&BatchReport { epoch, version, prev: RV, last_change: None })
    }

    fn committed(sequencer: &Sequencer, epoch: Epoch) -> Result<Version, Refusal> {
        sequencer.committed(epoch).map(|latest| latest.version)
    }

    fn at(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    #[test]
    fn the_first_batch_follows_the_recovery_version() {
        let mut sequencer = serving();
        assert_eq!(committed(&sequencer, EPOCH), Ok(RV));
        let first = ask(&mut sequencer, at(7), EPOCH, PROXY, 1);
        assert_eq!(first, Ok(CommitVersion { prev: RV, version: FIRST, reserved: FIRST }));
        let second = ask(&mut sequencer, at(9), EPOCH, PROXY, 2);
        assert_eq!(
            second,
            Ok(CommitVersion {
                prev: FIRST,
                version: FIRST.plus(2_000),
                reserved: FIRST.plus(2_000)
            })
        );
    }

    #[test]
    fn a_repeated_request_gets_the_same_answer_until_it_is_forgotten() {
        let mut sequencer = serving();
        let first = ask(&mut sequencer, at(0), EPOCH, PROXY, 1).unwrap();
        let other = ask(&mut sequencer, at(0), EPOCH, Incarnation(2), 1).unwrap();
        assert_ne!(first, other);
        assert_eq!(ask(&mut sequencer, at(90), EPOCH, PROXY, 1), Ok(first));
        for request in 2..=9 {
            ask(&mut sequencer, at(90), EPOCH, PROXY, request).unwrap();
        }
        let forgotten = ask(&mut sequencer, at(90), EPOCH, PROXY, 1);
        assert_eq!(forgotten, Err(Refusal::Forgotten { request: 1, newest: 9 }));
        assert_eq!(ask(&mut sequencer, at(90), EPOCH, PROXY, 0), Err(Refusal::Unnumbered));
    }

    #[test]
    fn requests_may_overtake_each_other() {
        let mut sequencer = serving();
        let second = ask(&mut sequencer, at(0), EPOCH, PROXY, 2).unwrap();
        let first = ask(&mut sequencer, at(0), EPOCH, PROXY, 1).unwrap();
        assert_eq!(first.prev, second.version);
    }

    #[test]
    fn other_epochs_are_refused() {
        let mut sequencer = serving();
        let stale = ask(&mut sequencer, at(0), Epoch(3), PROXY, 1);
        assert!(matches!(stale, Err(Refusal::EpochFence(FenceError::Over { .. }))));
        assert!(report_batch(&mut sequencer, Epoch(5), RV).is_err());
        assert!(committed(&sequencer, Epoch(3)).is_err());
        let rival = Assignment { director: Incarnation(8), ..assignment(EPOCH, RV) };
        assert!(matches!(
            sequencer.assign(&rival),
            Err(Refusal::EpochFence(FenceError::OtherDirector { .. }))
        ));
        assert_eq!(sequencer.assign(&assignment(EPOCH, RV)), Ok(()));
        assert_eq!(
            sequencer.assign(&assignment(EPOCH, RV.plus(1))),
            Err(Refusal::Reassigned(EPOCH))
        );
    }

    #[test]
    fn a_new_epoch_starts_above_everything_handed_out() {
        let mut sequencer = serving();
        let handed_out = ask(&mut sequencer, at(0), EPOCH, PROXY, 1).unwrap().version;
        let low = Assignment { first_version: handed_out, ..assignment(EPOCH.next(), RV) };
        assert!(matches!(sequencer.assign(&low), Err(Refusal::Backwards { .. })));
        assert_eq!(sequencer.status().epoch, EPOCH);
        sequencer.assign(&assignment(EPOCH.next(), handed_out)).unwrap();
        assert_eq!(committed(&sequencer, EPOCH.next()), Ok(handed_out));
    }

    #[test]
    fn only_versions_handed_out_can_be_committed_and_the_latest_stays() {
        let mut sequencer = serving();
        assert!(report_batch(&mut sequencer, EPOCH, FIRST).is_err());
        let first = ask(&mut sequencer, at(0), EPOCH, PROXY, 1).unwrap().version;
        let second = ask(&mut sequencer, at(5), EPOCH, PROXY, 2).unwrap().version;
        assert_eq!(report_batch(&mut sequencer, EPOCH, second), Ok(second));
        assert_eq!(report_batch(&mut sequencer, EPOCH, first), Ok(second));
        assert_eq!(committed(&sequencer, EPOCH), Ok(second));
    }

    #[test]
    fn versions_stay_below_the_next_epochs() {
        let mut sequencer = Sequencer::new(Limits { proxies: 1, kept_answers: 1_000 });
        sequencer.assign(&assignment(EPOCH, RV)).unwrap();
        let mut now = Duration::ZERO;
        let mut newest = Version::ZERO;
        let mut refused = false;
        for request in 1..=250 {
            now += Duration::from_secs(60);
            match ask(&mut sequencer, now, EPOCH, PROXY, request) {
                Ok(answer) => newest = answer.version,
                Err(refusal) => {
                    assert_eq!(refusal, Refusal::Exhausted(FIRST.plus(VERSION_GAP)));
                    refused = true;
                }
            }
        }
        assert!(refused);
        assert_eq!(newest, FIRST.plus(VERSION_GAP - 1));
        report_batch(&mut sequencer, EPOCH, newest).unwrap();
        assert!(ask(&mut sequencer, now, EPOCH, PROXY, 251).unwrap().version > newest);
    }

    #[test]
    fn what_is_reserved_is_handed_out_to_nobody_else() {
        let mut sequencer = serving();
        let request = CommitVersionRequest { epoch: EPOCH, proxy: PROXY, request: 1, reserve: 500 };
        let first = sequencer.commit_version(at(0), &request).unwrap();
        assert_eq!((first.version, first.reserved), (FIRST, FIRST.plus(500)));
        assert_eq!(report_batch(&mut sequencer, EPOCH, FIRST.plus(499)), Ok(FIRST.plus(499)));
        let next = ask(&mut sequencer, at(1), EPOCH, PROXY, 2).unwrap();
        assert_eq!((next.prev, next.version), (first.reserved, first.reserved.plus(1_000)));
        let all = CommitVersionRequest { request: 3, reserve: u64::MAX, ..request };
        let all = sequencer.commit_version(at(2), &all).unwrap();
        assert_eq!(all.reserved, FIRST.plus(499 + VERSION_GAP - 1), "the next epoch's are not");
    }

    #[test]
    fn the_number_of_proxies_is_bounded() {
        let mut sequencer = serving();
        for proxy in 1..=3 {
            ask(&mut sequencer, at(0), EPOCH, Incarnation(proxy), 1).unwrap();
        }
        let fourth = ask(&mut sequencer, at(0), EPOCH, Incarnation(4), 1);
        assert_eq!(fourth, Err(Refusal::Proxies(3)));
    }

    proptest! {
        #[test]
        fn versions_form_one_chain(steps in proptest::collection::vec((0u64..10_000_000, 1u64..4, any::<bool>()), 1..60)) {
            let mut sequencer = Sequencer::new(Limits { proxies: 10, kept_answers: 100 });
            sequencer.assign(&assignment(EPOCH, RV)).unwrap();
            let (mut now, mut prev) = (Duration::ZERO, RV);
            let mut requests = [0u64; 4];
            for (index, (micros, proxy, report)) in steps.into_iter().enumerate() {
                now += Duration::from_micros(micros);
                let slot = &mut requests[usize::try_from(proxy).unwrap()];
                *slot += 1;
                let Ok(answer) = ask(&mut sequencer, now, EPOCH, Incarnation(proxy), *slot) else {
                    prop_assert_eq!(sequencer.status().handed_out, FIRST.max(sequencer.status().committed).plus(VERSION_GAP - 1));
                    break;
                };
                prop_assert_eq!(answer.prev, prev);
                prop_assert!(answer.version > prev);
                prop_assert!(index == 0 || answer.version.0 - prev.0 <= MAX_VERSION_STEP);
                prop_assert!(answer.version < FIRST.max(sequencer.status().committed).plus(VERSION_GAP));
                prev = answer.version;
                if report {
                    prop_assert_eq!(report_batch(&mut sequencer, EPOCH, prev), Ok(prev));
                }
            }
        }
    }
}
