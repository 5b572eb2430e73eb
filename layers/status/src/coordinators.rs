//! Sends queries and orders to whichever coordinator responds.

use std::time::Duration;

use futures::StreamExt as _;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use plinth_api::config::PatchQuery;
use plinth_api::diagnosis::Blocker;
use plinth_api::{Answered, CallError, Endpoint, ErrorCode, Nothing, Target, coordinator};
use plinth_service::{Condition, Failure, KnownCoordinators, Peers};
use plinth_types::{ConfigVersion, Epoch, ServiceRef};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::{Instant, sleep_until};

/// The time limit for a query to a coordinator or director.
pub const ASK: Duration = Duration::from_millis(700);
/// The time limit for a configuration change.
pub const CHANGE: Duration = Duration::from_secs(19);
/// The delay before a query is also sent to the next coordinator.
const STAGGER: Duration = Duration::from_millis(100);

/// A client of the coordinators.
pub struct Coordinators {
    peers: Peers,
    known: KnownCoordinators,
}

impl Coordinators {
    pub(crate) fn new(peers: Peers, known: KnownCoordinators) -> Coordinators {
        Coordinators { peers, known }
    }

    /// Returns the first response to a hedged query. Coordinators named only by the cluster file may have left the
    /// group, so they are tried last.
    pub async fn ask<T: DeserializeOwned>(
        &self,
        endpoint: &Endpoint<Nothing, T>,
    ) -> Result<Answered<T>, Failure> {
        self.ask_until(endpoint, |_| true).await
    }

    /// Returns the status of a coordinator that has heard of `epoch`, if there is one. A coordinator whose disk has
    /// stalled still responds, but with the epoch and the director of the moment it stalled.
    pub async fn status(&self, epoch: Epoch) -> Result<coordinator::Status, Failure> {
        // A coordinator that is still starting reports epoch 0, and a gateway that has started with it knows no better.
        let epoch = epoch.max(Epoch(1));
        Ok(self.ask_until(&coordinator::STATUS, |status| status.body.epoch >= epoch).await?.body)
    }

    /// Returns the number of the recorded configuration. `known` is the caller's.
    pub(super) async fn config_version(
        &self,
        known: ConfigVersion,
    ) -> Result<ConfigVersion, Failure> {
        // A coordinator that is cut off from its leader reports an old number, and a problem or that no epoch is ready.
        let is_current = |status: &Answered<coordinator::Status>| {
            let status = &status.body;
            (status.ready && status.problem.is_none()) || status.config_version > known
        };
        Ok(self.ask_until(&coordinator::STATUS, is_current).await?.body.config_version)
    }

    /// Asks all coordinators for that number, and returns the highest of the first majority, or else of all that respond.
    pub(super) async fn config_version_of_majority(&self) -> ConfigVersion {
        let (named, _) = self.known.likely();
        let (endpoint, request) = (coordinator::STATUS, Nothing {});
        let mut asked = FuturesUnordered::new();
        for target in &named {
            asked.push(self.peers.answered(target, &endpoint, &request, ASK));
        }

        let (mut highest, mut responses) = (ConfigVersion::default(), 0);
        while responses <= named.len() / 2 {
            let Some(response) = asked.next().await else { break };
            if let Ok(status) = response {
                highest = highest.max(status.body.config_version);
                responses += 1;
            }
        }
        highest
    }

    /// Returns Raft's leader and its term, if any coordinator that has heard of `epoch` knows one.
    pub(super) async fn leader(&self, epoch: Epoch) -> Option<(ServiceRef, u64)> {
        // A leader without a majority still names itself, and so does a follower whose leader does not respond. Both report
        // a problem.
        let is_led = |status: &Answered<coordinator::Status>| {
            let status = &status.body;
            status.epoch >= epoch && status.leader.is_some() && status.problem.is_none()
        };
        let status = self.ask_until(&coordinator::STATUS, is_led).await.ok().filter(is_led)?.body;
        Some((status.leader?, status.term))
    }

    /// Returns the report of any coordinator that cannot start without a manual recovery.
    ///
    /// Only a coordinator that is starting examines the disks. One that has kept running knows only that it has no majority.
    pub(super) async fn request_for_operator(&self) -> Option<Blocker> {
        let request = |response: &Answered<coordinator::Status>| {
            let status = &response.body;
            let mut blocker =
                status.bootstrap.blocker.clone().filter(|blocker| blocker.suggests_recovery)?;
            blocker.nodes.insert(status.service.node.clone());
            Some(blocker.prefixed(&format!("{} is waiting for ", status.service)))
        };
        request(&self.ask_until(&coordinator::STATUS, |it| request(it).is_some()).await.ok()?)
    }

    /// Returns the first response to a hedged query that satisfies `is_current`, or else the first of any kind.
    pub(super) async fn ask_until<T: DeserializeOwned>(
        &self,
        endpoint: &Endpoint<Nothing, T>,
        is_current: impl Fn(&Answered<T>) -> bool,
    ) -> Result<Answered<T>, Failure> {
        let mut last = Failure::new(ErrorCode::NoQuorum, "no coordinator is known");
        let mut stale = None;
        let peers = &self.peers;
        let (named, others) = self.known.likely();
        let (mut left, mut others) = (named.iter(), others.iter());
        let mut asked = FuturesUnordered::new();
        let mut next_at = Instant::now();
        loop {
            // Even a timer that is already due waits for the next millisecond.
            if asked.is_empty() {
                let Some(target) = left.next().or_else(|| others.next()) else {
                    return stale.ok_or(last);
                };
                asked.push(peers.answered(target, endpoint, &Nothing {}, ASK));
                next_at = Instant::now() + STAGGER;
            }
            tokio::select! {
                biased;
                Some(answer) = asked.next() => match answer {
                    Ok(answer) if is_current(&answer) => return Ok(answer),
                    Ok(answer) => stale = stale.or(Some(answer)),
                    Err(error) if goes_on(&error) => last = no_answer(&error),
                    Err(error) => return Err(error.into()),
                },
                () = sleep_until(next_at) => {
                    next_at = Instant::now() + STAGGER;
                    if let Some(target) = left.next() {
                        asked.push(peers.answered(target, endpoint, &Nothing {}, ASK));
                    }
                }
            }
        }
    }

    /// Probes a coordinator. An order is not resent once it may have been received, so a frozen one must not get it.
    async fn is_there(&self, target: &Target, tried: &mut Tried) -> bool {
        let peers = &self.peers;
        let told = peers.answered(target, &coordinator::STATUS, &Nothing {}, ASK).await;
        let Err(error @ CallError::Transport(_)) = told else { return true };
        tried.0 = no_answer(&error);
        false
    }

    /// Sends an order to the first coordinator that accepts it, and to no other once it may have had an effect.
    pub async fn order<Req: Serialize, T: DeserializeOwned>(
        &self,
        endpoint: &Endpoint<Req, T>,
        request: &Req,
        limit: Duration,
    ) -> Result<Answered<T>, Failure> {
        let mut tried = Tried::default();
        for target in &self.known.targets() {
            if !self.is_there(target, &mut tried).await {
                continue;
            }
            let answer = self.peers.answered(target, endpoint, request, limit).await;
            if let Some(answer) = tried.note(answer) {
                return answer;
            }
        }
        Err(tried.0)
    }

    /// Returns the plans that abandon a group without a leader, each with the coordinator that offers it.
    ///
    /// Only a coordinator that reaches enough of the others offers such a plan, so one refusal does not settle the question.
    /// Other plans are ignored: a coordinator that is cut off offers to replace a group that is healthy.
    pub async fn abandonments(
        &self,
        limit: Duration,
    ) -> Vec<(Target, Answered<coordinator::RecoveryPlan>)> {
        if self.leader(Epoch::ZERO).await.is_some() {
            return Vec::new();
        }

        let asked = self.known.targets().into_iter().map(|target| async move {
            if !self.is_there(&target, &mut Tried::default()).await {
                return None;
            }
            let endpoint = coordinator::RECOVERY_PLAN;
            let plan = self.peers.answered(&target, &endpoint, &Nothing {}, limit).await.ok()?;
            plan.body.abandoned_group.is_some().then_some((target, plan))
        });
        join_all(asked).await.into_iter().flatten().collect()
    }

    /// Sends an order that takes effect only if `condition` holds.
    pub async fn change<Req: Serialize, T: DeserializeOwned>(
        &self,
        endpoint: &Endpoint<Req, T>,
        query: PatchQuery,
        condition: &Condition,
        request: &Req,
    ) -> Result<Answered<T>, Failure> {
        let (path, tag) = (query.path(endpoint), condition.header());
        let peers = &self.peers;
        let mut tried = Tried::default();
        for target in &self.known.targets() {
            if !self.is_there(target, &mut tried).await {
                continue;
            }
            let answer = peers.conditional(target, endpoint, &path, tag, request, CHANGE).await;
            if let Some(answer) = tried.note(answer) {
                return answer;
            }
        }
        Err(tried.0)
    }
}

/// Returns true if another coordinator may succeed after this error.
fn goes_on(error: &CallError) -> bool {
    match error.code() {
        Some(code) => matches!(
            code,
            ErrorCode::NoQuorum | ErrorCode::PeerUnavailable | ErrorCode::DeadlineExceeded
        ),
        None => true,
    }
}

fn no_answer(error: &CallError) -> Failure {
    let detail = format!("no coordinator responds (last error: {error})");
    Failure::new(ErrorCode::NoQuorum, detail)
}

/// The last failure among the coordinators that an order was sent to.
struct Tried(Failure);

impl Default for Tried {
    fn default() -> Tried {
        Tried(Failure::new(ErrorCode::NoQuorum, "no coordinator is known"))
    }
}

impl Tried {
    /// Returns the order's result, or `None` if it is safe to try the next coordinator.
    fn note<T>(
        &mut self,
        answer: Result<Answered<T>, CallError>,
    ) -> Option<Result<Answered<T>, Failure>> {
        match answer {
            Err(error) if goes_on(&error) && error.had_no_effect() => {
                self.0 = no_answer(&error);
                None
            }
            answer => Some(answer.map_err(Failure::from)),
        }
    }
}
