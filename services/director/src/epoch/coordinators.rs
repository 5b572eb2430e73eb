//! The coordinators as the director calls them: all of them in turn until one answers.

use std::future::pending;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use plinth_api::{CallError, Endpoint, ErrorCode, Nothing, Target};
use plinth_service::{Context, KnownCoordinators};
use plinth_types::Epoch;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::{Instant, sleep, timeout};

use crate::config::{COORDINATOR_LIMIT, RECORD_LIMIT, RETRY};

/// The time for which calls prefer the appointing leader. If it is later removed from the group, it keeps responding
/// with a list of nodes that no foreman updates.
const LEADER_PREFERENCE: Duration = Duration::from_secs(3);
/// The least time that a message has to reach the other coordinators, once one of them has confirmed it.
const STRAGGLER_WAIT: Duration = Duration::from_millis(20);

/// The coordinators. Any of them answers for the group, or says that it can't.
pub(crate) struct Coordinators {
    context: Context,
    known: KnownCoordinators,
    /// The leader that made the appointment. It comes first, since any other may be down and cost a timeout.
    leader: Option<Target>,
    appointed_at: Instant,
    /// The one that answered last.
    favourite: AtomicUsize,
    /// The last one that has missed a time limit, and when. Calls skip it for [`COORDINATOR_LIMIT`]: the others pass them on if
    /// it still leads, and may be about to elect its successor.
    late: Mutex<Option<(Target, Instant)>>,
}

impl Coordinators {
    pub(crate) fn new(
        context: Context,
        known: KnownCoordinators,
        leader: Option<Target>,
    ) -> Coordinators {
        Coordinators {
            context,
            known,
            leader,
            appointed_at: Instant::now(),
            favourite: AtomicUsize::new(0),
            late: Mutex::default(),
        }
    }

    /// Returns the coordinators through which a peer can be called.
    pub(crate) fn relays(&self) -> Vec<Target> {
        self.known.likely().0
    }

    fn was_just_late(&self, target: &Target) -> bool {
        matches!(&*self.late.lock(), Some((late, at)) if late == target && at.elapsed() < COORDINATOR_LIMIT)
    }

    /// Asks one coordinator after the other, beginning with the one that answered last, each within
    /// `limit`.
    ///
    /// # Errors
    /// The group's refusal, or, where nobody speaks for the group, the last error. After an error
    /// that is not a refusal, a write may still take effect.
    pub(crate) async fn call<Req: Serialize, Resp: DeserializeOwned>(
        &self,
        endpoint: Endpoint<Req, Resp>,
        request: &Req,
        epoch: Epoch,
        limit: Duration,
    ) -> Result<Resp, CallError> {
        let first = self.favourite.load(Ordering::Relaxed);
        self.call_from(first, &endpoint, request, epoch, limit).await
    }

    /// Sends a write that the group may receive more than once.
    ///
    /// A write may wait for slow disks, so it gets [`RECORD_LIMIT`]. But the coordinator may also have fallen silent and
    /// been replaced as leader. After [`COORDINATOR_LIMIT`], the others therefore get the write too.
    ///
    /// # Errors
    /// As for [`Coordinators::call`].
    pub(crate) async fn write<Req: Serialize, Resp: DeserializeOwned>(
        &self,
        endpoint: Endpoint<Req, Resp>,
        request: &Req,
        epoch: Epoch,
    ) -> Result<Resp, CallError> {
        let first = self.favourite.load(Ordering::Relaxed);
        let hedge = async {
            sleep(COORDINATOR_LIMIT).await;
            if self.context.runtime().fault("director.never_hedges_writes") {
                return pending().await;
            }
            loop {
                let call = self.call_from(first + 1, &endpoint, request, epoch, COORDINATOR_LIMIT);
                // A refusal may come from a stale address, so it must not override the pending call.
                if let Ok(response) = call.await {
                    return Ok(response);
                }
                sleep(RETRY).await;
            }
        };

        tokio::select! {
            biased;
            response = self.call_from(first, &endpoint, request, epoch, RECORD_LIMIT) => response,
            response = hedge => response,
        }
    }

    /// Sends a message to all coordinators at once, and waits for each of them.
    pub(crate) async fn tell_each<Req: Serialize>(
        &self,
        endpoint: Endpoint<Req, Nothing>,
        message: &Req,
        epoch: Epoch,
        limit: Duration,
    ) {
        let mut calls = self.call_each(&endpoint, message, epoch, limit);
        while calls.next().await.is_some() {}
    }

    /// Sends a message to all coordinators at once, so that a silent one delays nothing. Returns true shortly after one of
    /// them has responded for the group.
    pub(crate) async fn tell_any<Req: Serialize>(
        &self,
        endpoint: Endpoint<Req, Nothing>,
        message: &Req,
        epoch: Epoch,
        limit: Duration,
    ) -> bool {
        let began = Instant::now();
        let mut calls = self.call_each(&endpoint, message, epoch, limit);
        while let Some(is_ok) = calls.next().await {
            if is_ok {
                // Dropping the other calls would cancel those that are still connecting.
                let rest = async { while calls.next().await.is_some() {} };
                let _ = timeout(began.elapsed().max(STRAGGLER_WAIT), rest).await;
                return true;
            }
        }
        false
    }

    fn call_each<Req: Serialize>(
        &self,
        endpoint: &Endpoint<Req, Nothing>,
        message: &Req,
        epoch: Epoch,
        limit: Duration,
    ) -> FuturesUnordered<impl Future<Output = bool>> {
        let (peers, calls) = (self.context.peers(), FuturesUnordered::new());
        for target in self.known.targets_after(self.leader.clone()) {
            calls.push(async move {
                peers.call(&target, endpoint, message, Some(epoch), limit).await.is_ok()
            });
        }
        calls
    }

    /// Asks each coordinator once, beginning at the position `first`, until one speaks for the group.
    async fn call_from<Req: Serialize, Resp: DeserializeOwned>(
        &self,
        first: usize,
        endpoint: &Endpoint<Req, Resp>,
        request: &Req,
        epoch: Epoch,
        limit: Duration,
    ) -> Result<Resp, CallError> {
        let mut last = CallError::Request("no coordinator is known".to_owned());

        // Positions stay the same when the preference ends, because `favourite` is one of them.
        let leader =
            self.leader.clone().filter(|_| self.appointed_at.elapsed() < LEADER_PREFERENCE);
        let mut targets = vec![leader.clone()];
        targets.extend(
            self.known.targets().into_iter().map(|it| (leader.as_ref() != Some(&it)).then_some(it)),
        );

        let has_choice = targets.iter().flatten().count() > 1;
        for offset in 0..targets.len() {
            let index = (first + offset) % targets.len();
            let Some(Some(target)) = targets.get(index) else { continue };
            if has_choice && self.was_just_late(target) {
                continue;
            }

            let answer =
                self.context.peers().call(target, endpoint, request, Some(epoch), limit).await;
            match answer {
                Err(error) if !is_refusal(&error) => {
                    if error.is_late() {
                        *self.late.lock() = Some((target.clone(), Instant::now()));
                    }
                    last = error;
                }
                answer => {
                    self.favourite.store(index, Ordering::Relaxed);
                    return answer;
                }
            }
        }
        Err(last)
    }
}

/// Whether the group itself has said no. Otherwise another coordinator, or the same one later, may
/// say yes.
pub(crate) fn is_refusal(error: &CallError) -> bool {
    match error.code() {
        None => false,
        Some(
            ErrorCode::NoQuorum
            | ErrorCode::NotReady
            | ErrorCode::PeerUnavailable
            | ErrorCode::Overloaded
            | ErrorCode::DeadlineExceeded
            | ErrorCode::Internal,
        ) => false,
        Some(_) => true,
    }
}
