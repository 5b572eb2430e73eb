//! Calls to the peers of an epoch, which all take a repeated request for the same request.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, try_join_all};
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use plinth_api::commit_proxy::{Assignment, Peer};
use plinth_api::log::{COMMIT_NOTICE, CONFIRM, CommitNotice, ConfirmQuery, PUSH, PushAnswer};
use plinth_api::resolver::{RESOLVE, Resolution, Verdict};
use plinth_api::sequencer::{
    BatchReport, COMMIT_VERSION, COMMITTED, CommitVersion, CommitVersionRequest, LatestCommit,
    READ_VERSION, ReadVersionQuery,
};
use plinth_api::{Endpoint, ErrorCode, Target};
use plinth_service::Peers;
use plinth_system_config::LogQuorums;
use plinth_types::{Epoch, Incarnation, NodeId, Version};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::{Instant, sleep, timeout};

use crate::command::{PeerFailure, Work};
use crate::quorum::{Notice, Push};

/// The first pause before a request is repeated; doubled each time.
const PAUSE: Duration = Duration::from_millis(1);
/// How long a read round waits for the logs that were fastest in the last one, before it asks the others too.
const CONFIRMATION_DELAY: Duration = Duration::from_millis(2);
/// A log gets no notice for this long after one has failed. It may be of a release without notices.
const NOTICE_PAUSE: Duration = Duration::from_millis(250);
/// A call gets another `peer_timeout_ms` for this many bytes in flight to a log.
const BYTES_PER_TIMEOUT: usize = 512 << 10;
/// The longest time limit of a call, as a multiple of `peer_timeout_ms`.
const MAX_TIMEOUTS: usize = 3;

/// The calls that have not ended yet.
pub(crate) type InFlight = FuturesUnordered<BoxFuture<'static, Done>>;

/// What a call has brought.
pub(crate) enum Done {
    Versioned(Work, CommitVersion),
    Resolved(Work, Vec<Vec<Verdict>>),
    /// One log's durable version after a push.
    Pushed(Push, Result<Version, PeerFailure>),
    /// The log at this position may get another notice.
    Notified(Epoch, usize),
    Logged(Work),
    Reported(Work),
    /// The sequencer's version if it was asked, and the logs that confirmed the epoch if a quorum was enough.
    Read(Work, Option<LatestCommit>, Option<Arc<[usize]>>),
    Failed(Work, PeerFailure),
}

fn done<T>(work: Work, result: Result<T, PeerFailure>, make: impl FnOnce(Work, T) -> Done) -> Done {
    match result {
        Ok(brought) => make(work, brought),
        Err(failure) => Done::Failed(work, failure),
    }
}

pub(crate) async fn ask_version(
    caller: Caller,
    members: Arc<Assignment>,
    batch: Work,
    request: CommitVersionRequest,
) -> Done {
    let result = caller.call(&members.sequencer, &COMMIT_VERSION, &request).await;
    done(batch, result, Done::Versioned)
}

pub(crate) async fn resolve(
    caller: Caller,
    members: Arc<Assignment>,
    batch: Work,
    requests: Vec<Resolution>,
) -> Done {
    let asked = members.resolvers.iter().zip(&requests).map(async |(resolver, request)| {
        let answer = caller.call(&resolver.peer, &RESOLVE, request).await?;
        Ok(answer.verdicts)
    });
    done(batch, try_join_all(asked).await, Done::Resolved)
}

pub(crate) async fn push(caller: Caller, members: Arc<Assignment>, push: Push) -> Done {
    let (peer, version) = (&members.logs[push.log].peer, push.entry.version);
    let response = caller.call(peer, &PUSH, &push.entry).await;
    let result = response.and_then(|PushAnswer { durable }| {
        if durable >= version {
            return Ok(durable);
        }
        let detail = format!("acknowledged {version} while only {durable} is durable");
        Err(PeerFailure { peer: peer.service.clone(), detail, is_superseded: false })
    });
    Done::Pushed(push, result)
}

/// A failure ends nothing, because the next batch carries the same version.
pub(crate) async fn notify(caller: Caller, members: Arc<Assignment>, notice: Notice) -> Done {
    let request = CommitNotice { epoch: members.epoch, version: notice.version };
    if caller.call(&members.logs[notice.log].peer, &COMMIT_NOTICE, &request).await.is_err() {
        sleep(NOTICE_PAUSE).await;
    }
    Done::Notified(members.epoch, notice.log)
}

pub(crate) async fn report(
    caller: Caller,
    members: Arc<Assignment>,
    batch: Work,
    request: BatchReport,
) -> Done {
    let result = caller.call(&members.sequencer, &COMMITTED, &request).await;
    done(batch, result, |batch, _| Done::Reported(batch))
}

/// The logs that must confirm the epoch for a read version.
pub(crate) enum Confirmers {
    All,
    /// A quorum of one tag. These logs are asked first.
    Quorum(Arc<LogQuorums>, Arc<[usize]>),
    /// These logs form a quorum with the log that each caller asks itself. If one fails or is late, any whole quorum will do.
    Partial(Arc<LogQuorums>, Vec<usize>),
}

impl Confirmers {
    /// Chooses the logs for a round. `named` has the log that each of its callers asks, and `fastest` the last whole quorum.
    /// If every caller's log completes a quorum with the fastest logs on the proxy's `node`, no call leaves that node.
    pub(crate) fn choose(
        members: &Assignment,
        node: &NodeId,
        quorums: Arc<LogQuorums>,
        fastest: Arc<[usize]>,
        mut named: impl Iterator<Item = Option<Incarnation>>,
    ) -> Confirmers {
        let pid = |log: usize| &members.logs[log].peer.pid;
        let near: Vec<usize> =
            fastest.iter().copied().filter(|log| pid(*log).node == *node).collect();

        let is_enough = named.all(|named| {
            quorums.cover_some_tag(|log| near.contains(&log) || Some(pid(log).incarnation) == named)
        });
        if is_enough && near.len() < fastest.len() {
            Confirmers::Partial(quorums, near)
        } else {
            Confirmers::Quorum(quorums, fastest)
        }
    }
}

/// Asks the logs for their confirmation and, at the same time, the sequencer for the version, unless this is the
/// epoch's only proxy.
pub(crate) async fn read_version(
    caller: Caller,
    members: Arc<Assignment>,
    round: Work,
    confirmers: Confirmers,
) -> Done {
    let query = ReadVersionQuery { epoch: members.epoch };
    let version = async {
        if members.is_only_proxy {
            return Ok(None);
        }
        let answer = caller.call(&members.sequencer, &READ_VERSION, &query).await?;
        Ok(Some(answer))
    };

    let logs = 0..members.logs.len();
    let ask = |log: usize| caller.confirm(&members.logs[log].peer);
    let confirmed = async {
        match confirmers {
            Confirmers::All => try_join_all(logs.map(ask)).await.map(|_| None),
            Confirmers::Quorum(quorums, first) => {
                confirm_by_quorum(&quorums, first, logs.len(), ask).await.map(Some)
            }
            Confirmers::Partial(quorums, near) => {
                confirm_partly(&quorums, &near, logs.len(), ask).await
            }
        }
    };

    let result = futures::try_join!(version, confirmed);
    done(round, result, |round, (version, fastest)| Done::Read(round, version, fastest))
}

/// Asks the `near` logs. If one fails or is late, asks all logs too. Returns the logs of a whole quorum if that came first.
async fn confirm_partly<F: Future<Output = Result<(), PeerFailure>>>(
    quorums: &LogQuorums,
    near: &[usize],
    logs: usize,
    ask: impl Fn(usize) -> F,
) -> Result<Option<Arc<[usize]>>, PeerFailure> {
    let calls: Vec<F> = near.iter().copied().map(&ask).collect();
    let mut calls = pin!(try_join_all(calls));
    let is_late = match timeout(CONFIRMATION_DELAY, &mut calls).await {
        Ok(Ok(_)) => return Ok(None),
        Ok(Err(failure)) if failure.is_superseded => return Err(failure),
        Ok(Err(_)) => false,
        Err(_) => true,
    };

    let all: Arc<[usize]> = (0..logs).collect();
    tokio::select! {
        biased;
        Ok(_) = calls, if is_late => Ok(None),
        whole = confirm_by_quorum(quorums, all, logs, ask) => whole.map(Some),
    }
}

/// Asks the `first` logs, and the others too if one of those fails or is late. Returns the logs that made the quorum.
async fn confirm_by_quorum<F: Future<Output = Result<(), PeerFailure>>>(
    quorums: &LogQuorums,
    first: Arc<[usize]>,
    logs: usize,
    ask: impl Fn(usize) -> F,
) -> Result<Arc<[usize]>, PeerFailure> {
    let ask = |log: usize| ask(log).map(move |result| (log, result));
    let mut calls: FuturesUnordered<_> = first.iter().copied().map(&ask).collect();
    let (mut confirmed, mut failed) = (Vec::new(), Vec::new());
    let mut has_asked_all = first.len() == logs;
    let mut late = pin!(sleep(CONFIRMATION_DELAY));

    while !quorums.cover_some_tag(|log| confirmed.contains(&log)) {
        // One branch is always enabled: without a call in flight or a log to ask, the last failure was returned.
        let response = tokio::select! {
            biased;
            Some(response) = calls.next() => Some(response),
            () = &mut late, if !has_asked_all => None,
        };
        match response {
            Some((log, Ok(()))) => {
                confirmed.push(log);
                continue;
            }
            Some((log, Err(failure))) => {
                failed.push(log);
                if failure.is_superseded || !quorums.cover_some_tag(|log| !failed.contains(&log)) {
                    return Err(failure);
                }
            }
            None => {}
        }

        if !std::mem::replace(&mut has_asked_all, true) {
            calls.extend((0..logs).filter(|log| !first.contains(log)).map(&ask));
        }
    }

    let is_unchanged =
        confirmed.len() == first.len() && confirmed.iter().all(|it| first.contains(it));
    Ok(if is_unchanged { first } else { confirmed.into() })
}

/// Calls an epoch's peers, within one time limit.
pub(crate) struct Caller {
    peers: Peers,
    epoch: Epoch,
    limit: Duration,
}

impl Caller {
    /// `backlog` is the number of bytes in flight to a log. A call may wait behind them, on its connection and for the
    /// processors that handle them. That must slow the writers down, and not end the epoch.
    pub(crate) fn new(peers: Peers, members: &Assignment, backlog: usize) -> Caller {
        let factor = (1 + backlog / BYTES_PER_TIMEOUT).min(MAX_TIMEOUTS) as u64;
        let limit = Duration::from_millis(members.peer_timeout_ms.saturating_mul(factor));
        Caller { peers, epoch: members.epoch, limit }
    }

    async fn confirm(&self, log: &Peer) -> Result<(), PeerFailure> {
        self.call(log, &CONFIRM, &ConfirmQuery { epoch: self.epoch }).await.map(drop)
    }

    /// Calls a peer, and again while it is busy or a connection breaks, until its time is over.
    async fn call<Req: Serialize, Resp: DeserializeOwned>(
        &self,
        peer: &Peer,
        endpoint: &Endpoint<Req, Resp>,
        request: &Req,
    ) -> Result<Resp, PeerFailure> {
        let end = Instant::now() + self.limit;
        let target = Target::from(&peer.pid);
        let mut pause = PAUSE;
        loop {
            let left = end.saturating_duration_since(Instant::now());
            let answer = self.peers.call(&target, endpoint, request, Some(self.epoch), left).await;
            match answer {
                Ok(answer) => return Ok(answer),
                Err(error) if error.may_pass() && Instant::now() + pause < end => {
                    sleep(pause).await;
                    pause *= 2;
                }
                Err(error) => {
                    return Err(PeerFailure {
                        peer: peer.service.clone(),
                        detail: error.to_string(),
                        is_superseded: matches!(
                            error.code(),
                            Some(ErrorCode::StaleEpoch | ErrorCode::Superseded)
                        ),
                    });
                }
            }
        }
    }
}

#[cfg(test)]
mod tests;
