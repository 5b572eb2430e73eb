//! Chooses the log from which a tag is pulled.
//!
//! A puller stays with a log until that fails. If commits wait for only a majority, a log may also be silently behind. Once a
//! request has waited for a version for some milliseconds, the puller therefore asks the other logs too, and stays with the
//! one that responds first.

use std::future::pending;
use std::time::Duration;

use plinth_api::log::{POP, PULL, PopRequest, PullAnswer, PullQuery, ShardPull};
use plinth_api::{CallError, Target};
use plinth_service::Context;
use plinth_types::Version;
use tokio::sync::watch;
use tokio::time::sleep;

use super::shared_calls::SharedCalls;
use crate::transfer::TransferLimit;

/// The bounds of the time after which another log is asked. It doubles whenever that was in vain, so that a storage whose logs
/// are all busy or distant does not double their work.
const LEAST_DELAY: Duration = Duration::from_millis(10);
const MAX_DELAY: Duration = Duration::from_millis(160);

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
    /// The newest version that a request has waited for since other logs were last asked. `None` if no log can be behind.
    awaited: Option<watch::Sender<Version>>,
    delay: Duration,
}

impl LogChoice {
    pub(super) fn new(routes: Vec<LogRoute>, awaited: Option<watch::Sender<Version>>) -> LogChoice {
        assert!(!routes.is_empty(), "a tag has a log");
        let time_limits = vec![TransferLimit::default(); routes.len()];
        LogChoice { routes, time_limits, current: 0, awaited, delay: LEAST_DELAY }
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
        let (routes, current, delay) = (&self.routes, self.current, self.delay);
        let time_limit = &mut self.time_limits[current];
        let own = routes[current].pull(context, query.clone(), is_lazy, usual, time_limit);
        let Some(awaited) = &self.awaited else { return own.await };

        let mut has_asked_others = false;
        let other = async {
            // The sender is held here, so the wait cannot fail.
            let _ = awaited.subscribe().wait_for(|it| *it > query.after).await.is_ok();
            sleep(delay).await;
            if context.runtime().fault("storage.never_switches_logs") {
                return pending().await;
            }

            // A version that no log has must not cause a second pull for ever.
            awaited.send_replace(Version::ZERO);
            has_asked_others = true;
            for (index, route) in routes.iter().enumerate().filter(|(index, _)| *index != current) {
                let mut time_limit = TransferLimit::default();
                let pull = route.pull(context, query.clone(), false, usual, &mut time_limit);
                if let Ok(answer) = Box::pin(pull).await {
                    return (index, answer);
                }
            }
            pending().await
        };

        let (index, result) = tokio::select! {
            biased;
            result = own => (current, result),
            (index, answer) = other => (index, Ok(answer)),
        };
        if index != current {
            context.runtime().mark("storage.switched_logs");
            self.current = index;
        } else if has_asked_others {
            self.delay = (2 * delay).min(MAX_DELAY);
        } else {
            self.delay = (delay - delay / 8).max(LEAST_DELAY);
        }
        result
    }
}
