//! Reads of keys, sent together: while one request to a storage is under way, the next reads for it
//! collect, and go in one request. A lone read goes at once. Each storage has a queue of its own,
//! so that one that is slow or gone holds up nobody who asks another one.
//!
//! A storage ends its response at 4 MiB. Readers that got nothing stay first in the queue, so a client holds one such
//! response per storage at a time, however many read large values.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::join;
use parking_lot::Mutex;
use plinth_api::storage::{KeyRows, KeyRowsRead, KeyRowsRequest, READ_BATCH_KEYS, READ_KEY_ROWS};
use plinth_api::{CallError, ErrorCode, Problem, Target, TransportError};
use plinth_runtime::Scope;
use plinth_service::Peers;
use plinth_types::{Epoch, Key, Row, Tag, Version};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout_at};
use tracing::{Instrument as _, Span};

use crate::batching::{Overlap, collect, drain};

/// Reads that may wait for one storage. Further reads go to another replica.
const QUEUE: usize = 4_096;

/// What is read for one reader: at most [`READ_BATCH_KEYS`] keys.
#[derive(Clone, Debug)]
pub(crate) struct KeyRead {
    pub(crate) epoch: Epoch,
    /// The shard of all the keys.
    pub(crate) tag: Tag,
    pub(crate) version: Version,
    /// Rather at the newest version that the storage knows to be committed.
    pub(crate) newest: bool,
    pub(crate) keys: Vec<Key>,
    pub(crate) value_limit: u32,
}

/// The version that was read at, and the rows of one or more of the first keys.
pub(crate) type RowsAt = (Version, Vec<Option<Row>>);
type Answer = Result<RowsAt, CallError>;

struct Request {
    read: KeyRead,
    /// Nobody waits any longer than this.
    until: Instant,
    span: Span,
    answer: oneshot::Sender<Answer>,
}

/// Asks storages on behalf of many. Cheap to clone.
#[derive(Clone)]
pub(crate) struct KeyBatches {
    scope: Scope,
    peers: Peers,
    queues: Arc<Mutex<BTreeMap<Target, mpsc::Sender<Request>>>>,
}

impl KeyBatches {
    pub(super) fn new(scope: &Scope, peers: Peers) -> KeyBatches {
        KeyBatches { scope: scope.clone(), peers, queues: Arc::default() }
    }

    /// Asks one storage.
    ///
    /// # Errors
    /// The storage's, for this read alone; `overloaded` where too many wait for it already.
    pub(crate) async fn get(&self, storage: Target, read: &KeyRead, limit: Duration) -> Answer {
        let until = Instant::now() + limit;
        let (answer, answered) = oneshot::channel();
        let request = Request { read: read.clone(), until, span: Span::current(), answer };
        if self.queue(&storage).try_send(request).is_err() {
            let detail = format!("{QUEUE} reads wait for {} already", storage.address);
            return Err(Problem::new(ErrorCode::Overloaded, detail).into());
        }
        match timeout_at(until, answered).await {
            // A batch does not wait long for a version. Boxed, so that the common case has a small future.
            // A batch also shares its errors, and a damaged key may be another reader's.
            Ok(Ok(Err(error)))
                if matches!(error.code(), Some(ErrorCode::FutureVersion | ErrorCode::Damaged)) =>
            {
                self.get_alone(&storage, read, until).boxed().await
            }
            Ok(Ok(answer)) => answer,
            // The task ends with the service.
            Ok(Err(_)) | Err(_) => {
                let after_ms = u64::try_from(limit.as_millis()).unwrap_or(u64::MAX);
                Err(TransportError::Timeout { peer: storage.address, after_ms }.into())
            }
        }
    }

    /// Asks one storage in a request of its own, which waits for the version if necessary.
    pub(super) async fn get_alone(
        &self,
        storage: &Target,
        read: &KeyRead,
        until: Instant,
    ) -> Answer {
        let KeyRead { epoch, version, newest, keys, value_limit, .. } = read.clone();
        let reads = vec![KeyRowsRead { version, newest, keys, value_limit }];
        let request = KeyRowsRequest { epoch, reads, is_patient: true };
        match send(&self.peers, storage, &request, until).await?.pop() {
            Some(KeyRows { problem: Some(problem), .. }) => Err(problem.into()),
            Some(KeyRows { version, rows, .. }) if !rows.is_empty() => Ok((version, rows)),
            _ => Err(incomplete(storage)),
        }
    }

    /// Forgets storages that are in no layout any more.
    pub(super) fn keep_only(&self, storages: &BTreeSet<Target>) {
        let mut queues = self.queues.lock();
        queues.retain(|storage, _| storages.contains(storage));
    }

    fn queue(&self, storage: &Target) -> mpsc::Sender<Request> {
        let mut queues = self.queues.lock();
        if let Some(queue) = queues.get(storage) {
            return queue.clone();
        }
        let (queue, receiver) = mpsc::channel(QUEUE);
        let serving = serve(self.peers.clone(), storage.clone(), receiver);
        drop(self.scope.spawn("reads of a storage", serving));
        queues.insert(storage.clone(), queue.clone());
        queue
    }
}

async fn serve(peers: Peers, storage: Target, mut queue: mpsc::Receiver<Request>) {
    let (mut waiting, mut replies) = (Vec::new(), Replies::default());
    let (mut most_keys, mut is_patient) = (READ_BATCH_KEYS, false);
    let mut overlap = Overlap::default();
    loop {
        drain(&mut queue, &mut waiting, QUEUE);
        let mut limit = most_keys;
        if waiting.is_empty() || !overlap.is_worthwhile() {
            std::mem::take(&mut replies).deliver();
            if !collect(&mut queue, &mut waiting, QUEUE).await {
                return;
            }
            if overlap.halves(waiting.len()) {
                limit = limit.min(waiting.iter().map(|it| it.read.keys.len()).sum::<usize>() / 2);
            }
        }
        // Drop reads that another replica has already served.
        waiting.retain(|request: &Request| !request.answer.is_closed());
        let Some(batch) = Batch::take(&mut waiting, limit) else { continue };
        let (asked, sent) = (batch.groups.values().flatten().count(), Instant::now());
        // The request goes first, or it would wait for all the tasks that the previous replies wake.
        let deliver = async { std::mem::take(&mut replies).deliver() };
        let ((new_replies, postponed), ()) =
            join(batch.ask(&peers, &storage, is_patient), deliver).await;
        replies = new_replies;
        // A broken link fails at once, which says nothing about the storage's distance.
        if replies.0.iter().any(|(_, answer)| answer.is_ok()) {
            overlap.record(asked, sent.elapsed());
        }
        // A storage may fetch every requested row from its disk before it finds that they do not fit. So batches
        // shrink to what a response has held, and grow again while everything fits.
        most_keys = match postponed.len() {
            0 => (most_keys * 2).min(READ_BATCH_KEYS),
            postponed => (asked - postponed).max(1),
        };
        // If the storage was short of memory, one request waits there on behalf of all readers.
        is_patient = !postponed.is_empty();
        waiting.splice(..0, postponed);
    }
}

/// Results that their readers have yet to get.
#[derive(Default)]
struct Replies(Vec<(oneshot::Sender<Answer>, Answer)>);

impl Replies {
    fn deliver(self) {
        for (reader, answer) in self.0 {
            // The reader may have stopped waiting.
            let _ = reader.send(answer);
        }
    }
}

async fn send(
    peers: &Peers,
    storage: &Target,
    request: &KeyRowsRequest,
    until: Instant,
) -> Result<Vec<KeyRows>, CallError> {
    let limit = until.saturating_duration_since(Instant::now());
    Ok(peers.call(storage, &READ_KEY_ROWS, request, Some(request.epoch), limit).await?.reads)
}

fn incomplete(storage: &Target) -> CallError {
    let detail = "the response lacks rows that were requested".to_owned();
    CallError::Answer { peer: storage.address.clone(), detail }
}

/// The reads of one request.
struct Batch {
    epoch: Epoch,
    /// Readers by version, by whether a newer one is welcome, by shard, and by value limit. A shard that lags or has
    /// moved away then affects only its own readers.
    groups: BTreeMap<(Version, bool, Tag, u32), Vec<Request>>,
}

impl Batch {
    /// Takes the first waiting read, and those from the same epoch that fit in its batch, in order.
    fn take(waiting: &mut Vec<Request>, most_keys: usize) -> Option<Batch> {
        let epoch = waiting.first()?.read.epoch;
        let mut groups: BTreeMap<_, Vec<Request>> = BTreeMap::new();
        let mut keys = 0;
        let fitting = waiting.iter().take_while(|Request { read, .. }| {
            let is_first = keys == 0;
            keys += read.keys.len();
            read.epoch == epoch && (is_first || keys <= most_keys)
        });
        let count = fitting.count();
        for request in waiting.drain(..count) {
            let KeyRead { version, newest, tag, value_limit, .. } = request.read;
            groups.entry((version, newest, tag, value_limit)).or_default().push(request);
        }
        Some(Batch { epoch, groups })
    }

    fn reads(&self) -> Vec<KeyRowsRead> {
        let groups =
            self.groups.iter().map(|(&(version, newest, _, value_limit), requests)| KeyRowsRead {
                version,
                newest,
                keys: requests
                    .iter()
                    .flat_map(|request| request.read.keys.iter().cloned())
                    .collect(),
                value_limit,
            });
        groups.collect()
    }

    /// Sends the request. Returns the results, and the reads that did not fit into the response.
    async fn ask(
        self,
        peers: &Peers,
        storage: &Target,
        is_patient: bool,
    ) -> (Replies, Vec<Request>) {
        let requests = || self.groups.values().flatten();
        let until = requests().map(|request| request.until).max().unwrap_or_else(Instant::now);
        let span = requests().next().map_or_else(Span::none, |request| request.span.clone());
        let request = KeyRowsRequest { epoch: self.epoch, reads: self.reads(), is_patient };
        let error = match send(peers, storage, &request, until).instrument(span).await {
            Ok(reads) if self.is_served_by(&reads) => return self.distribute(reads, is_patient),
            Ok(_) => incomplete(storage),
            Err(error) => error,
        };
        let failed = self.groups.into_values().flatten().map(|it| (it.answer, Err(error.clone())));
        (Replies(failed.collect()), Vec::new())
    }

    /// Returns true if a response settles at least one read. Otherwise the same request would be sent without end.
    fn is_served_by(&self, reads: &[KeyRows]) -> bool {
        reads.len() == self.groups.len()
            && reads.iter().any(|read| read.problem.is_some() || !read.rows.is_empty())
    }

    /// Returns each reader's rows, and the readers for which the response has none.
    fn distribute(self, reads: Vec<KeyRows>, is_patient: bool) -> (Replies, Vec<Request>) {
        let (mut replies, mut postponed) = (Vec::new(), Vec::new());
        for (requests, KeyRows { version, rows, problem }) in self.groups.into_values().zip(reads) {
            let mut rows = rows.into_iter();
            let problem = problem.filter(|it| is_patient || it.code != ErrorCode::Overloaded);
            for request in requests {
                let answer = match &problem {
                    Some(problem) => Err(problem.clone().into()),
                    None if rows.len() == 0 => {
                        postponed.push(request);
                        continue;
                    }
                    None => Ok((version, rows.by_ref().take(request.read.keys.len()).collect())),
                };
                replies.push((request.answer, answer));
            }
        }
        (Replies(replies), postponed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(epoch: u64, version: u64, keys: &[&str]) -> (Request, oneshot::Receiver<Answer>) {
        let (answer, answered) = oneshot::channel();
        let read = KeyRead {
            tag: Tag(1),
            value_limit: u32::MAX,
            epoch: Epoch(epoch),
            version: Version(version),
            newest: false,
            keys: keys.iter().map(|key| Key::from(*key)).collect(),
        };
        (Request { read, until: Instant::now(), span: Span::none(), answer }, answered)
    }

    fn rows(texts: &[&str]) -> Vec<Option<Row>> {
        texts.iter().map(|text| Some(Row::new((*text).into(), None))).collect()
    }

    #[tokio::test]
    async fn readers_of_one_version_are_asked_for_together_and_each_is_given_its_own() {
        let (first, first_answer) = request(3, 20, &["a", "b"]);
        let (second, second_answer) = request(3, 10, &["c"]);
        let (third, _third_answer) = request(3, 20, &["d"]);
        let (later, _later_answer) = request(4, 20, &["e"]);
        let mut waiting = Vec::from([first, second, third, later]);
        let batch = Batch::take(&mut waiting, READ_BATCH_KEYS).expect("somebody waits");
        assert_eq!((batch.epoch, waiting.len()), (Epoch(3), 1), "another epoch waits");
        let reads = batch.reads();
        let asked: Vec<_> = reads.iter().map(|read| (read.version.0, read.keys.len())).collect();
        assert_eq!(asked, [(10, 1), (20, 3)]);
        let problem = Problem::new(ErrorCode::TransactionTooOld, "forgotten");
        let mut reads = vec![KeyRows { version: Version(20), rows: vec![], problem: None }; 2];
        assert!(!batch.is_served_by(&reads), "an empty response is an error");
        (reads[0].problem, reads[1].rows) = (Some(problem), rows(&["1"]));
        let (replies, postponed) = batch.distribute(reads, false);
        replies.deliver();
        assert_eq!(first_answer.await.unwrap(), Ok((Version(20), rows(&["1"]))));
        let code = second_answer.await.unwrap().unwrap_err().code();
        assert_eq!(code, Some(ErrorCode::TransactionTooOld));
        assert_eq!(Vec::from_iter(postponed.iter().map(|it| &it.read.keys[0])), [&Key::from("d")]);
    }

    #[tokio::test]
    async fn a_read_that_finds_no_memory_is_refused_only_after_a_patient_request() {
        let problem = Some(Problem::new(ErrorCode::Overloaded, "no memory"));
        let reads = vec![KeyRows { version: Version(1), rows: vec![], problem }];
        let (request, answered) = request(3, 1, &["a"]);
        let mut waiting = vec![request];
        for is_patient in [false, true] {
            let batch = Batch::take(&mut waiting, 1).expect("the read waits");
            let replies;
            (replies, waiting) = batch.distribute(reads.clone(), is_patient);
            replies.deliver();
        }
        assert_eq!(answered.await.unwrap().unwrap_err().code(), Some(ErrorCode::Overloaded));
    }

    #[tokio::test]
    async fn a_batch_is_bounded_and_a_large_read_goes_all_the_same() {
        let many: Vec<&str> = vec!["k"; READ_BATCH_KEYS - 1];
        let requests = [request(3, 1, &many), request(3, 1, &["a"]), request(3, 1, &["b"])];
        let mut waiting: Vec<_> = requests.into_iter().map(|(request, _)| request).collect();
        let sizes: Vec<usize> = std::iter::from_fn(|| Batch::take(&mut waiting, READ_BATCH_KEYS))
            .map(|batch| batch.reads().iter().map(|read| read.keys.len()).sum())
            .collect();
        assert_eq!(sizes, [READ_BATCH_KEYS, 1]);
        let mut waiting = Vec::from([request(3, 1, &vec!["k"; READ_BATCH_KEYS + 1]).0]);
        assert!(Batch::take(&mut waiting, READ_BATCH_KEYS).is_some() && waiting.is_empty());
    }
}
