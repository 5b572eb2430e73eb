//! Chooses the log from which a tag is pulled.
//!
//! A puller stays with a log until that fails. If commits wait for only a majority, a log may also be silently behind. Once a
//! request has waited for a version for some milliseconds, the puller therefore asks the other logs too, and stays with the
//! one that responds first. It returns to its first choice once that is as fast again.
//!
//! Writers wait for most members of a team, even if nobody reads. Several members may be pulling from one log on another node, so
//! such a puller also asks the other logs when its stream of mutations pauses.

use std::future::pending;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use plinth_api::log::{POP, PULL, PopRequest, PullAnswer, PullQuery, ShardPull};
use plinth_api::{CallError, Target};
use plinth_service::Context;
use plinth_types::{StoreId, Version};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};

use super::shared_calls::SharedCalls;
use crate::faults;
use crate::support::transfer::TransferLimit;

/// The bounds of the time after which another log is asked. It doubles whenever that was in vain, so that a storage whose logs
/// are all busy or distant does not double their work.
const LEAST_DELAY: Duration = Duration::from_millis(10);
const MAX_DELAY: Duration = Duration::from_millis(160);
/// The time between two attempts to return to the first log.
const RETURN_PERIOD: Duration = Duration::from_millis(500);
/// A version that no log has supplied in this time may not exist, and causes no further pulls.
const FORGET_AFTER: Duration = Duration::from_secs(2);
/// The bounds of the pause in a stream of mutations after which other logs are asked. The proxies let storages lag for 300 ms.
const LEAST_PAUSE: Duration = Duration::from_millis(100);
const MAX_PAUSE: Duration = Duration::from_millis(1_600);

/// Returns the positions of an epoch's logs in the order in which a storage prefers them.
///
/// All shards of a storage use this order, so that they share their pulls. It is a shuffle and not a rotation, because a tag's
/// logs are often adjacent, and most rotations would reach the same one first.
pub(super) fn preferred_order(store: StoreId, logs: usize) -> Vec<usize> {
    // The storage's id is random, so its digits serve as the draws of a Fisher-Yates shuffle.
    let (mut order, mut draws) = (Vec::from_iter(0..logs), 0);
    for last in 1..logs {
        let choices = last as u128 + 1;
        if draws < choices {
            draws = store.0;
        }
        order.swap(last, (draws % choices) as usize);
        draws /= choices;
    }
    order
}

/// A log, as one tag calls it.
#[derive(Clone)]
pub(super) struct LogRoute {
    pub(super) target: Target,
    /// Present if the tag is one of several shards.
    pub(super) shared: Option<SharedCalls>,
}

impl LogRoute {
    async fn pull(
        &self,
        context: &Context,
        mut query: PullQuery,
        is_lazy: bool,
        usual: Duration,
        time_limit: &mut TransferLimit,
    ) -> Result<PullAnswer, CallError> {
        // A shared pull always has the usual time limit.
        let shared = self.shared.as_ref().filter(|_| !time_limit.is_extended());
        let call = |limit| async move {
            if let Some(shared) = shared {
                let part = ShardPull { query: query.clone(), is_lazy };
                if let Some(answer) = shared.pull(part).await? {
                    return Ok(answer);
                }
                // The waiting is over; this call only fetches the entries or the error.
                query.wait_ms = 0;
            }
            context.peers().call(&self.target, &PULL, &query, Some(query.epoch), limit).await
        };
        time_limit.run(usual, call).await
    }

    pub(super) async fn pop(
        &self,
        context: &Context,
        request: PopRequest,
        timeout: Duration,
    ) -> Result<(), CallError> {
        if let Some(shared) = &self.shared
            && shared.pop(request.clone()).await?.is_some()
        {
            return Ok(());
        }
        let epoch = Some(request.epoch);
        context.peers().call(&self.target, &POP, &request, epoch, timeout).await.map(drop)
    }
}

/// A tag's logs, in order of preference, and the one that is being pulled.
pub(super) struct LogChoice {
    routes: Vec<LogRoute>,
    time_limits: Vec<TransferLimit>,
    current: usize,
    /// When the current log was chosen, or last compared with the first.
    last_change: Instant,
    /// `None` if no log can be behind.
    demand: Option<Demand>,
    /// True if none of the logs is on this node.
    is_remote: bool,
    flow: Flow,
}

impl LogChoice {
    pub(super) fn new(
        routes: Vec<LogRoute>,
        awaited: Option<watch::Sender<Version>>,
        is_remote: bool,
    ) -> LogChoice {
        assert!(!routes.is_empty(), "a tag has a log");
        let time_limits = vec![TransferLimit::default(); routes.len()];
        let demand = awaited.map(|awaited| Demand { awaited, oldest: None, delay: LEAST_DELAY });
        let last_change = Instant::now();
        LogChoice {
            routes,
            time_limits,
            current: 0,
            last_change,
            demand,
            is_remote,
            flow: Flow { expected_pulls: 0, pause: LEAST_PAUSE },
        }
    }

    pub(super) fn len(&self) -> usize {
        self.routes.len()
    }

    pub(super) fn target(&self) -> &Target {
        &self.routes[self.current].target
    }

    pub(super) fn switch(&mut self) {
        self.current = (self.current + 1) % self.routes.len();
    }

    /// Pulls from the current log, or from another one that is faster. An error is that of the current log.
    pub(super) async fn pull(
        &mut self,
        context: &Context,
        query: PullQuery,
        is_lazy: bool,
        usual: Duration,
    ) -> Result<PullAnswer, CallError> {
        let (routes, current) = (&self.routes, self.current);
        let time_limit = &mut self.time_limits[current];
        let own = routes[current].pull(context, query.clone(), is_lazy, usual, time_limit);
        let Some(demand) = &mut self.demand else { return own.await };

        // Watches wait for no particular version, so they notice a silent log late. The first choice is normally on this node.
        let tries_first = current != 0
            && self.last_change.elapsed() >= RETURN_PERIOD
            && !context.transport().is_relayed(&routes[0].target.address);
        let first = async {
            if tries_first {
                let mut time_limit = TransferLimit::default();
                let pull = routes[0].pull(context, query.clone(), is_lazy, usual, &mut time_limit);
                if let Ok(answer) = Box::pin(pull).await
                    && answer.end > query.after
                {
                    return answer;
                }
            }
            pending().await
        };

        // A lazy pull is that of an idle tag, for which no writer waits.
        let flow = (!is_lazy && (self.is_remote || current != 0)).then_some(self.flow);
        let mut cause = None;
        let other = async {
            cause = Some(tokio::select! {
                biased;
                () = demand.until_overdue(query.after) => Cause::Overdue,
                () = Flow::until_paused(flow) => Cause::Paused,
            });
            faults::before_switching_logs(context.runtime()).await;
            pull_from_others(context, routes, current, &query, usual).await
        };

        let (index, result) = tokio::select! {
            biased;
            answer = first => (0, Ok(answer)),
            result = own => (current, result),
            (index, answer) = other => (index, Ok(answer)),
        };
        if cause == Some(Cause::Overdue) {
            demand.asked_others(index != current);
        }
        let was_in_vain = cause == Some(Cause::Paused) && index == current;
        self.flow.record(result.as_ref().is_ok_and(|it| !it.entries.is_empty()), was_in_vain);
        if tries_first || index != current {
            self.last_change = Instant::now();
        }
        if index != current {
            context.runtime().mark("storage.switched_logs");
            self.current = index;
        }
        result
    }
}

/// Pulls from every log but the current one, and returns the first response with its log. Never returns if all of them fail.
async fn pull_from_others(
    context: &Context,
    routes: &[LogRoute],
    current: usize,
    query: &PullQuery,
    usual: Duration,
) -> (usize, PullAnswer) {
    let others = routes.iter().enumerate().filter(|(index, _)| *index != current);
    let pulls = others.map(|(index, route)| async move {
        let mut time_limit = TransferLimit::default();
        (index, route.pull(context, query.clone(), false, usual, &mut time_limit).await)
    });

    let mut pulls: FuturesUnordered<_> = pulls.collect();
    while let Some((index, result)) = pulls.next().await {
        if let Ok(answer) = result {
            return (index, answer);
        }
    }
    pending().await
}

/// Why other logs were asked.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Cause {
    Overdue,
    Paused,
}

/// Decides when a stream of mutations has paused for so long that other logs are asked.
#[derive(Clone, Copy)]
struct Flow {
    /// The pulls for which the stream still counts as flowing. Even a busy one has responses that only announce a commit.
    expected_pulls: u8,
    pause: Duration,
}

impl Flow {
    async fn until_paused(flow: Option<Flow>) {
        match flow.filter(|it| it.expected_pulls > 0) {
            Some(flow) => sleep(flow.pause).await,
            None => pending().await,
        }
    }

    /// Records a pull. If all logs are slow, asking the others is in vain and multiplies their work, so the pause grows.
    fn record(&mut self, has_mutations: bool, was_in_vain: bool) {
        self.expected_pulls = if has_mutations { 2 } else { self.expected_pulls.saturating_sub(1) };
        let pause = if was_in_vain { 2 * self.pause } else { self.pause - self.pause / 8 };
        self.pause = pause.clamp(LEAST_PAUSE, MAX_PAUSE);
    }
}

/// Decides when a request has waited so long that other logs are asked.
struct Demand {
    /// The newest version that a request has waited for.
    awaited: watch::Sender<Version>,
    /// The oldest such version that has not been applied. It outlasts a pull, because a log that is steadily behind still
    /// responds often.
    oldest: Option<AwaitedVersion>,
    delay: Duration,
}

#[derive(Clone, Copy)]
struct AwaitedVersion {
    version: Version,
    since: Instant,
    due: Instant,
}

impl Demand {
    async fn until_overdue(&mut self, applied: Version) {
        if self
            .oldest
            .take_if(|it| it.since.elapsed() >= FORGET_AFTER && it.version > applied)
            .is_some()
        {
            self.awaited.send_replace(Version::ZERO);
        }
        if self.oldest.take_if(|it| it.version <= applied).is_some() {
            self.delay = (self.delay - self.delay / 8).max(LEAST_DELAY);
        }

        if self.oldest.is_none() {
            // The sender is held here, so the wait cannot fail.
            let mut awaited = self.awaited.subscribe();
            let version = awaited.wait_for(|it| *it > applied).await.map_or(applied, |it| *it);
            let since = Instant::now();
            self.oldest = Some(AwaitedVersion { version, since, due: since + self.delay });
        }
        if let Some(oldest) = self.oldest {
            sleep_until(oldest.due).await;
        }
    }

    fn asked_others(&mut self, was_faster: bool) {
        if !was_faster {
            self.delay = (2 * self.delay).min(MAX_DELAY);
        }
        if let Some(oldest) = &mut self.oldest {
            oldest.due = Instant::now() + self.delay;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn adjacent_logs_are_preferred_equally_often() {
        let mut firsts = [0; 4];
        for number in 1..=4_000_u128 {
            let store = StoreId(number.wrapping_mul(0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835));
            let order = preferred_order(store, 12);
            assert!((0..12).all(|log| order.contains(&log)), "{order:?}");

            let first = order.into_iter().find(|log| *log < firsts.len()).unwrap();
            firsts[first] += 1;
        }
        assert!(firsts.iter().all(|count| (850..1_150).contains(count)), "{firsts:?}");
    }
}
