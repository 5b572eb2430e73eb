//! Combines the pulls and pops that a storage's shards send to one log at the same moment.
//!
//! Each shard keeps its own puller and poppers, with their retries. The driver releases them together, and a combined
//! response wakes them together, so they usually share the next request too. The log may decline a part of a request, which
//! its sender then repeats alone.

use std::time::Duration;

use futures::StreamExt as _;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use plinth_api::log::{
    PopRequest, PullAnswer, SHARED_POP, SHARED_PULL, ShardPull, SharedPop, SharedPull,
};
use plinth_api::{CallError, Target};
use plinth_service::Context;
use plinth_types::Epoch;
use tokio::sync::{mpsc, oneshot};

/// The result of one part. `Ok(None)` means that it must be sent alone.
type PartResult<A> = Result<Option<A>, CallError>;
type Part<Q, A> = (Q, oneshot::Sender<PartResult<A>>);

/// The queues of the combined requests to one log. Each shard has at most one live part in each.
#[derive(Clone)]
pub(super) struct SharedCalls {
    pulls: mpsc::UnboundedSender<Part<ShardPull, PullAnswer>>,
    pops: mpsc::UnboundedSender<Part<PopRequest, ()>>,
}

impl SharedCalls {
    /// Returns the queues, and the future that serves them.
    pub(super) fn new(
        context: Context,
        log: Target,
        epoch: Epoch,
        timeout: Duration,
    ) -> (SharedCalls, impl Future<Output = ()>) {
        let (pulls, queued_pulls) = mpsc::unbounded_channel();
        let (pops, queued_pops) = mpsc::unbounded_channel();
        let serve = async move {
            let (peers, log) = (context.peers(), &log);
            let pull = |pulls: Vec<ShardPull>| async move {
                let wait_ms = pulls.iter().map(|pull| pull.query.wait_ms).min().unwrap_or(0);
                let limit = Duration::from_millis(wait_ms) + timeout;
                let request = SharedPull { pulls };
                Ok(peers.call(log, &SHARED_PULL, &request, Some(epoch), limit).await?.answers)
            };
            let pop = |pops| async move {
                let request = SharedPop { pops };
                let response = peers.call(log, &SHARED_POP, &request, Some(epoch), timeout).await?;
                Ok(response.accepted.into_iter().map(|it| it.then_some(())).collect())
            };
            futures::join!(combine(queued_pulls, pull), combine(queued_pops, pop));
        };
        (SharedCalls { pulls, pops }, serve)
    }

    pub(super) async fn pull(&self, pull: ShardPull) -> PartResult<PullAnswer> {
        submit(&self.pulls, pull).await
    }

    pub(super) async fn pop(&self, pop: PopRequest) -> PartResult<()> {
        submit(&self.pops, pop).await
    }
}

async fn submit<Q, A>(queue: &mpsc::UnboundedSender<Part<Q, A>>, request: Q) -> PartResult<A> {
    let (reply, result) = oneshot::channel();
    drop(queue.send((request, reply)));
    result.await.unwrap_or(Ok(None))
}

/// Sends the parts that arrive together as one request. Requests overlap, because a pull may wait for seconds.
async fn combine<Q, A, F: Future<Output = Result<Vec<Option<A>>, CallError>>>(
    mut queue: mpsc::UnboundedReceiver<Part<Q, A>>,
    send: impl Fn(Vec<Q>) -> F,
) {
    let mut calls = FuturesUnordered::new();
    loop {
        let first = tokio::select! {
            biased;
            Some(()) = calls.next() => continue,
            part = queue.recv() => part,
        };
        let Some(first) = first else { return };
        let mut parts = vec![first];
        // Let the other shards' tasks run, until none of them adds a part.
        loop {
            tokio::task::yield_now().await;
            if queue.is_empty() {
                break;
            }
            parts.extend(std::iter::from_fn(|| queue.try_recv().ok()));
        }
        let (requests, replies) = parts.into_iter().unzip();
        calls.push(distribute(send(requests), replies));
    }
}

/// Hands out a response. Cancels the call once all senders have lost interest.
async fn distribute<A>(
    call: impl Future<Output = Result<Vec<Option<A>>, CallError>>,
    mut replies: Vec<oneshot::Sender<PartResult<A>>>,
) {
    let response = tokio::select! {
        biased;
        _ = join_all(replies.iter_mut().map(oneshot::Sender::closed)) => return,
        response = call => response,
    };
    match response {
        Ok(answers) => {
            replies.into_iter().zip(answers).for_each(|(it, answer)| drop(it.send(Ok(answer))))
        }
        Err(error) => replies.into_iter().for_each(|reply| drop(reply.send(Err(error.clone())))),
    }
}
