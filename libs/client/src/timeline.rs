//! Divides the time of one request among the stages that it waits in.
//!
//! A server runs a request inside [`record`], and code that waits calls [`enter`]. The timeline is local to the task, so
//! no signature carries it, and nothing is allocated. Outside [`record`], the functions here do nothing.

use std::cell::RefCell;
use std::time::Duration;

use plinth_types::Key;
use tokio::time::Instant;

/// Something that a request waits for. Time spent in several stages at once counts for the one that is listed first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Stage {
    /// The request is being received and authenticated.
    Admission,
    /// Other responses hold the memory that this one needs.
    Memory,
    /// No epoch accepts commits, or the attempt's epoch has ended.
    Recovery,
    /// The pause after a service did not serve an attempt.
    Retry,
    /// The cluster holds writes back.
    Throttled,
    /// Attempts that conflicted, and waits for contended keys.
    Conflicts,
    /// Another gateway serves the request.
    Forward,
    /// A commit proxy confirms the latest version with the logs.
    ReadVersion,
    /// A storage reads keys.
    Read,
    /// A commit is resolved and made durable.
    Commit,
    /// The time outside all other stages.
    Gateway,
}

const STAGES: usize = Stage::ALL.len();

impl Stage {
    /// All stages, in the order of their declaration.
    pub const ALL: [Stage; 11] = [
        Stage::Admission,
        Stage::Memory,
        Stage::Recovery,
        Stage::Retry,
        Stage::Throttled,
        Stage::Conflicts,
        Stage::Forward,
        Stage::ReadVersion,
        Stage::Read,
        Stage::Commit,
        Stage::Gateway,
    ];

    /// The stages of an attempt at a transaction.
    pub const OF_ATTEMPT: &[Stage] =
        &[Stage::Retry, Stage::ReadVersion, Stage::Read, Stage::Commit];

    /// Returns the stage's name in the API, in metrics and in traces.
    #[must_use]
    pub const fn name(self) -> &'static str {
        self.texts().0
    }

    /// Returns a phrase that completes "the time was spent".
    #[must_use]
    pub const fn description(self) -> &'static str {
        self.texts().1
    }

    const fn texts(self) -> (&'static str, &'static str) {
        match self {
            Stage::Admission => ("admission", "receiving and authenticating the request"),
            Stage::Memory => ("memory", "waiting for memory that other responses hold"),
            Stage::Recovery => ("recovery", "waiting for a recovery"),
            Stage::Retry => ("retry", "waiting for an unavailable service"),
            Stage::Throttled => ("throttled", "waiting while the cluster limits writes"),
            Stage::Conflicts => ("conflicts", "competing with other writers of the same keys"),
            Stage::Forward => ("forward", "waiting for the gateway that holds the transaction"),
            Stage::ReadVersion => ("read_version", "getting a read version"),
            Stage::Read => ("read", "reading from the storages"),
            Stage::Commit => ("commit", "committing to the logs"),
            Stage::Gateway => ("gateway", "in the gateway itself"),
        }
    }
}

struct Timeline {
    /// The end of the time that `micros` accounts for.
    charged_until: Instant,
    micros: [u32; STAGES],
    /// The number of live guards of each stage. A request may make many reads concurrently.
    guards: [u16; STAGES],
    contended_key: Option<Key>,
    /// True during [`exclude`].
    is_excluding: bool,
    excluded: Duration,
}

tokio::task_local! {
    static TIMELINE: RefCell<Timeline>;
}

/// Charges the time since the last change to the current stage, and then applies `change`.
fn update<T>(change: impl FnOnce(&mut Timeline) -> T) -> Option<T> {
    let updated = TIMELINE.try_with(|timeline| {
        let (timeline, now) = (&mut *timeline.borrow_mut(), Instant::now());
        let elapsed = now - std::mem::replace(&mut timeline.charged_until, now);

        if timeline.is_excluding {
            timeline.excluded += elapsed;
            return change(timeline);
        }

        let current = timeline.guards.iter().position(|guards| *guards > 0);
        let micros = &mut timeline.micros[current.unwrap_or(Stage::Gateway as usize)];
        *micros = micros.saturating_add(u32::try_from(elapsed.as_micros()).unwrap_or(u32::MAX));

        change(timeline)
    });
    updated.ok()
}

/// Runs a request with a timeline that starts at `began`. The timeline is also available while `request` is dropped.
pub fn record<F: Future>(began: Instant, request: F) -> impl Future<Output = F::Output> {
    let timeline = Timeline {
        charged_until: began,
        micros: [0; STAGES],
        guards: [0; STAGES],
        contended_key: None,
        is_excluding: false,
        excluded: Duration::ZERO,
    };
    TIMELINE.scope(RefCell::new(timeline), request)
}

/// Keeps the request in a stage until it is dropped.
#[derive(Debug)]
#[must_use]
pub struct StageGuard(Stage);

/// Puts the request in a stage.
pub fn enter(stage: Stage) -> StageGuard {
    update(|it| it.guards[stage as usize] = it.guards[stage as usize].saturating_add(1));
    StageGuard(stage)
}

impl Drop for StageGuard {
    fn drop(&mut self) {
        update(|it| it.guards[self.0 as usize] = it.guards[self.0 as usize].saturating_sub(1));
    }
}

/// Waits for something that is not part of the request's duration, such as a client that reads its response slowly.
pub async fn exclude<T>(wait: impl Future<Output = T>) -> T {
    update(|it| it.is_excluding = true);
    let output = wait.await;
    update(|it| it.is_excluding = false);
    output
}

/// Returns the time that the request has spent in [`exclude`] until `now`.
#[must_use]
pub fn excluded_time(now: Instant) -> Duration {
    let excluded = TIMELINE.try_with(|timeline| {
        let Timeline { is_excluding, excluded, charged_until, .. } = *timeline.borrow();
        if is_excluding { excluded + (now - charged_until) } else { excluded }
    });
    excluded.unwrap_or_default()
}

/// Moves the time spent so far in the stages `from` to the stage `to`, once the true reason for the wait is known.
pub fn reassign(from: &[Stage], to: Stage) {
    update(|Timeline { micros, .. }| {
        for stage in from {
            let moved = std::mem::take(&mut micros[*stage as usize]);
            micros[to as usize] = micros[to as usize].saturating_add(moved);
        }
    });
}

/// Returns the time spent so far in each stage.
#[must_use]
pub fn stage_times() -> [(Stage, Duration); STAGES] {
    let micros = update(|it| it.micros).unwrap_or_default();
    Stage::ALL.map(|stage| (stage, Duration::from_micros(micros[stage as usize].into())))
}

/// Moves time from the stage `from` to the stages in which another task has waited while it worked for this request.
pub(crate) fn adopt(from: Stage, times: &[(Stage, Duration)]) {
    update(|Timeline { micros, .. }| {
        for (stage, time) in times.iter().filter(|(stage, _)| *stage != Stage::Gateway) {
            let time = u32::try_from(time.as_micros()).unwrap_or(u32::MAX);
            let moved = time.min(micros[from as usize]);
            micros[from as usize] -= moved;
            micros[*stage as usize] = micros[*stage as usize].saturating_add(moved);
        }
    });
}

/// Returns true if the request has spent any time in a stage.
#[must_use]
pub fn has_waited_in(stage: Stage) -> bool {
    TIMELINE.try_with(|it| it.borrow().micros[stage as usize] > 0).unwrap_or(false)
}

/// Records that the request has lost to another writer of `key`. The last call counts.
pub fn note_contention(key: &Key) {
    update(|it| it.contended_key = Some(key.clone()));
}

/// Withdraws [`note_contention`] after an attempt at a cached version, which may only have missed the caller's own write.
pub(crate) fn forget_contention() {
    update(|it| it.contended_key = None);
}

/// Returns the key of the last call of [`note_contention`].
#[must_use]
pub fn contended_key() -> Option<Key> {
    TIMELINE.try_with(|it| it.borrow().contended_key.clone()).ok().flatten()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn overlapping_and_repeated_stages_add_up_to_the_duration() {
        let wait = async |stage, ms| {
            let _stage = enter(stage);
            tokio::time::sleep(Duration::from_millis(ms)).await;
        };
        let times = record(Instant::now(), async {
            wait(Stage::Commit, 7).await;
            reassign(Stage::OF_ATTEMPT, Stage::Conflicts);
            tokio::join!(
                wait(Stage::Read, 30),
                wait(Stage::Read, 50),
                wait(Stage::ReadVersion, 10)
            );
            tokio::time::sleep(Duration::from_millis(3)).await;
            exclude(tokio::time::sleep(Duration::from_secs(9))).await;
            assert_eq!(excluded_time(Instant::now()), Duration::from_secs(9));
            stage_times()
        });

        let mut times = times.await.map(|(stage, time)| (stage.name(), time.as_millis())).to_vec();
        times.retain(|(_, ms)| *ms > 0);
        assert_eq!(times, [("conflicts", 7), ("read_version", 10), ("read", 40), ("gateway", 3)]);
    }
}
