//! Read versions, in rounds: while one request is under way, the next ones collect, and the next
//! round serves them all. A round serves only who asked before it was sent, so that what it answers
//! is not older than the question.

mod first_attempts;
mod own_log;
mod spans;

use std::ops::RangeInclusive;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use plinth_api::commit_proxy::ReadVersion;
use plinth_api::{CallError, ErrorCode, Problem};
use plinth_runtime::Scope;
use plinth_types::{Epoch, NodeId, Version};
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;
use tracing::Instrument as _;

pub(crate) use self::first_attempts::CACHED_AGE;
use self::first_attempts::FirstAttempts;
use self::own_log::OwnLog;
use self::spans::Spans;
use crate::attempts::{Attempt, Attempts, Deadline, PEER, retry_read};
use crate::batching::collect;
use crate::env::Env;
use crate::error::ClientError;
use crate::faults;
use crate::timeline::{self, Stage};
use crate::topology::Topology;

/// How old a version may be that a snapshot is read at.
pub(crate) const SNAPSHOT_AGE: Duration = Duration::from_secs(1);
/// Waiting readers, at most. More wait in line for a place.
const QUEUE: usize = 4_096;

type Answer = Result<Version, CallError>;

struct Request {
    topology: Arc<Topology>,
    /// Nobody waits any longer than this.
    until: Instant,
    span: tracing::Span,
    answer: oneshot::Sender<Answer>,
}

/// A version that is known to be committed, of which epoch, and since when it is known.
#[derive(Clone, Copy)]
struct Learnt {
    epoch: Epoch,
    version: Version,
    at: Instant,
    /// When the request that returned it was sent. It covers every commit acknowledged before then. `at` proves no
    /// such thing, because the response may have waited for any time in the network or for a paused process.
    sent: Instant,
    /// Whether the last request for a version brought nothing new.
    is_steady: bool,
}

/// Asks for read versions on behalf of many, and remembers the newest version that is known to be committed. Cheap to clone.
#[derive(Clone)]
pub(crate) struct ReadVersions {
    env: Env,
    requests: mpsc::Sender<Request>,
    newest: Arc<Mutex<Option<Learnt>>>,
    /// The last change up to each recent read version.
    spans: Spans,
    node: Arc<OnceLock<NodeId>>,
    first_attempts: Arc<Mutex<FirstAttempts>>,
}

impl ReadVersions {
    /// Starts the task that asks this client's commit proxy. It lives in `scope`.
    pub(crate) fn start(env: &Env, scope: &Scope) -> ReadVersions {
        let (requests, mut queue) = mpsc::channel::<Request>(QUEUE);
        let versions = ReadVersions {
            env: env.clone(),
            requests,
            newest: Arc::default(),
            spans: Spans::default(),
            node: Arc::default(),
            first_attempts: Arc::default(),
        };
        let (learning, spans) = (Arc::clone(&versions.newest), versions.spans.clone());
        let mut own_log = OwnLog::new(Arc::clone(&versions.node));
        let env = env.clone();

        drop(scope.spawn("read versions", async move {
            let mut waiting = Vec::new();
            // Requests left over from the last round go first in the next one.
            while collect(&mut queue, &mut waiting, QUEUE).await {
                let sent = Instant::now();
                let served = serve(&env, &spans, &mut own_log, &mut waiting).await;
                if let Some((epoch, version)) = served {
                    learn(&learning, epoch, version, sent, true);
                }
            }
        }));
        versions
    }

    /// Names the node on which this client runs, whose log then confirms read versions.
    pub(crate) fn set_node(&self, node: NodeId) {
        self.node.get_or_init(|| node);
    }

    /// Returns a version that covers every commit acknowledged before the call.
    pub(crate) async fn latest(&self, deadline: Deadline) -> Result<Version, ClientError> {
        let mut attempts = Attempts::new(&self.env.followed, deadline);
        loop {
            let (topology, left) = attempts.next().await?;
            match self.try_latest(&topology, left).await? {
                Attempt::Done(version) => return Ok(version),
                Attempt::Again(why) => attempts.failed(why),
            }
        }
    }

    /// Makes one attempt at [`ReadVersions::latest`].
    pub(crate) async fn try_latest(
        &self,
        topology: &Arc<Topology>,
        left: Duration,
    ) -> Result<Attempt<Version>, ClientError> {
        let recent = || self.recent(topology.epoch(), SNAPSHOT_AGE);
        if let Some(version) = faults::old_read_version(&self.env.runtime, recent) {
            return Ok(Attempt::Done(version));
        }
        match self.join_round(topology, left.min(PEER)).await {
            Some(Ok(version)) => Ok(Attempt::Done(version)),
            Some(Err(error)) => retry_read(error),
            None => Ok(Attempt::Again("no commit proxy runs".to_owned())),
        }
    }

    /// Notes the version of a commit that was sent at `sent`.
    pub(crate) fn learn(&self, epoch: Epoch, version: Version, sent: Instant) {
        learn(&self.newest, epoch, version, sent, false);
    }

    /// The newest version of an epoch that is known to be committed, if it was learnt so recently.
    pub(crate) fn recent(&self, epoch: Epoch, age: Duration) -> Option<Version> {
        let newest = *self.newest.lock();
        let Learnt { epoch: of, version, at, .. } = newest?;
        (of == epoch && at.elapsed() <= age).then_some(version)
    }

    /// As [`ReadVersions::recent`], for the current epoch.
    pub(crate) fn cached(&self, age: Duration) -> Option<Version> {
        self.recent(self.env.topology()?.epoch(), age)
    }

    /// Notes a committed version that a watch has reached.
    pub(crate) fn learn_watched(&self, version: Version) {
        self.first_attempts.lock().watched(version);
    }

    /// Returns the cached version at which a transaction should make its first attempt, if any.
    pub(crate) fn for_first_attempt(&self) -> Option<Version> {
        let (epoch, first) = self
            .env
            .followed
            .look(|topology| (topology.epoch(), topology.live.config.layout.first_version))?;
        let learnt = self.recent(epoch, CACHED_AGE);
        self.first_attempts.lock().begin(learnt, first)
    }

    /// Notes whether the resolvers have accepted an attempt at such a version.
    pub(crate) fn first_attempt_ended(&self, has_won: bool) {
        self.first_attempts.lock().ended(has_won);
    }

    /// Returns a committed version of an epoch that covers every commit acknowledged more than `age` ago.
    pub(crate) fn no_staler_than(&self, epoch: Epoch, age: Duration) -> Option<Version> {
        let newest = *self.newest.lock();
        newest.filter(|it| it.epoch == epoch && it.sent.elapsed() <= age).map(|it| it.version)
    }

    /// The version that the next request is likely to bring, if nothing was committed lately.
    pub(crate) fn expected(&self, epoch: Epoch) -> Option<Version> {
        let newest = *self.newest.lock();
        newest.filter(|it| it.epoch == epoch && it.is_steady).map(|it| it.version)
    }

    /// Notes that no user's key has changed after `start`, up to `through`.
    pub(crate) fn learn_span(&self, start: Version, through: Version) {
        self.spans.insert(start, through);
    }

    /// Returns the last known span that begins at or before a version. It may also end before that version.
    pub(crate) fn nearest_span(&self, version: Version) -> Option<RangeInclusive<Version>> {
        self.spans.nearest_in_history(&self.env.followed, version)
    }

    /// Returns the span that contains a version, if it is known.
    pub(crate) fn unchanged_span(&self, version: Version) -> Option<RangeInclusive<Version>> {
        self.nearest_span(version).filter(|span| span.contains(&version))
    }

    /// A version to read at, in the epoch of `topology`. None where no proxy of it runs or the
    /// service ends.
    async fn join_round(&self, topology: &Arc<Topology>, limit: Duration) -> Option<Answer> {
        let _stage = timeline::enter(Stage::ReadVersion);
        let (answer, answered) = oneshot::channel();
        let topology = Arc::clone(topology);
        let span = tracing::Span::current();
        let until = Instant::now() + limit;
        self.requests.send(Request { topology, until, span, answer }).await.ok()?;
        answered.await.ok()
    }
}

fn learn(
    newest: &Mutex<Option<Learnt>>,
    epoch: Epoch,
    version: Version,
    sent: Instant,
    was_asked: bool,
) {
    let mut newest = newest.lock();
    let known = newest.map(|known| (known.epoch, known.version));
    if known.is_none_or(|known| known <= (epoch, version)) {
        let is_steady = was_asked && known == Some((epoch, version));
        *newest = Some(Learnt { epoch, version, at: Instant::now(), sent, is_steady });
    }
}

/// One round: everybody who waits gets what a proxy of the newest topology says. Where that lets
/// only some begin, the others are left for the next round.
async fn serve(
    env: &Env,
    spans: &Spans,
    own_log: &mut OwnLog,
    waiting: &mut Vec<Request>,
) -> Option<(Epoch, Version)> {
    let now = Instant::now();
    let (waits, late): (Vec<_>, Vec<_>) = waiting
        .drain(..)
        .filter(|request| !request.answer.is_closed())
        .partition(|request| request.until > now);
    *waiting = waits;
    for request in late {
        let detail = "others were let begin first: /v1/status says what limits them";
        let _ = request.answer.send(Err(Problem::new(ErrorCode::Overloaded, detail).into()));
    }
    let newest = waiting.iter().max_by_key(|request| request.topology.epoch());
    let (topology, span) =
        newest.map(|request| (Arc::clone(&request.topology), request.span.clone()))?;
    let until = waiting.iter().map(|request| request.until).max().unwrap_or(now);
    let Some(proxy) = topology.commit_proxy(env.affinity) else {
        waiting.clear();
        return None;
    };
    let epoch = topology.epoch();
    let count = u32::try_from(waiting.len()).unwrap_or(u32::MAX);
    let call = own_log.read_version(env, &topology, proxy, count, Deadline::at(until));
    let answer = tokio::select! {
        biased;
        answer = call.instrument(span) => answer,
        // Nobody waits for a proxy that can't answer any more.
        () = env.followed.superseded(epoch) => {
            let detail = format!("epoch {epoch} is over");
            Err(CallError::Problem(Box::new(Problem::new(ErrorCode::StaleEpoch, detail))))
        }
    };

    // Those who wait look up the last change as soon as they have the version.
    if let Ok(response) = &answer {
        spans.learn(&topology, response);
    }

    let granted = match &answer {
        Ok(ReadVersion { granted: Some(granted), .. }) => {
            usize::try_from(*granted).unwrap_or(usize::MAX).clamp(1, waiting.len())
        }
        Ok(ReadVersion { granted: None, .. }) | Err(_) => waiting.len(),
    };
    let answer = answer.map(|answer| answer.version);
    for request in waiting.drain(..granted) {
        let _ = request.answer.send(answer.clone());
    }
    answer.ok().map(|version| (epoch, version))
}
