//! The task of one watch stream.
//!
//! Changes are read from the shared buffers only when the client has taken the previous responses, and memory has been
//! reserved for the next. They are encoded at once. A client that stops reading therefore holds only bytes that the
//! budget of unsent responses counts and takes back. The feed drops its watches, which catch up when it resumes.

use std::collections::{BTreeMap, VecDeque};
use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{BoxFuture, Either, OptionFuture};
use futures::stream::{self, FuturesUnordered};
use futures::{FutureExt as _, StreamExt as _};
use plinth_api::ErrorCode;
use plinth_data::watch::WatchGroup;
use plinth_etcd::{Code, Encoding, Status, WatchRequest, WatchResponse};
use plinth_service::Failure;
use plinth_types::Version;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, sleep, sleep_until};

use super::faults::Faults;
use super::machine::Machine;
use super::open::{Command, cancel_reason, prepare};
use super::pieces;
use super::slot::{Slot, Stop, Woken};
use crate::call::{Call, Requests, Responses};
use crate::error::{Error, cut_off};
use crate::output::Room;
use crate::patience::PATIENCE;

/// Requests that are prepared at a time.
const REQUESTS: usize = 64;
/// No further request is read while this many responses are unsent.
const BACKLOG: usize = 1_024;
/// Watches that contribute to one batch of responses.
const BATCH_WATCHES: usize = 128;
/// Bytes of changes in one batch of responses, about. A revision is never split, so a batch may be larger.
const BATCH_BYTES: usize = 128 << 10;
/// The longest that a progress request holds events back.
const HOLD: Duration = Duration::from_millis(500);
/// The time within which every gateway obeys a change of users.
const USERS_SPREAD: Duration = Duration::from_secs(1);

/// Encoded responses, or a stream that encodes them piece by piece.
type Batch = Either<stream::Iter<std::vec::IntoIter<Result<Bytes, Error>>>, Responses<Bytes>>;
type Batches = mpsc::Sender<Batch>;

/// Each watch has one [`Slot`], which is in `waiting`, `ready` or `held`.
pub(super) struct Driver {
    call: Call,
    encoding: Encoding,
    machine: Machine,
    group: WatchGroup,
    handles: BTreeMap<i64, oneshot::Sender<()>>,
    waiting: FuturesUnordered<BoxFuture<'static, Option<Woken>>>,
    ready: VecDeque<Woken>,
    /// Slots whose next changes lie above the machine's horizon.
    held: Vec<Slot>,
    goals: watch::Sender<Version>,
    /// The machine's horizon, and when to release it.
    hold: Option<(Version, Instant)>,
    /// When to end the stream, while none of its watches can be served.
    give_up: Option<Instant>,
}

impl Driver {
    pub(super) fn new(call: Call, encoding: Encoding) -> Driver {
        Driver {
            call,
            encoding,
            machine: Machine::default(),
            group: WatchGroup::default(),
            handles: BTreeMap::new(),
            waiting: FuturesUnordered::new(),
            ready: VecDeque::new(),
            held: Vec::new(),
            goals: watch::Sender::default(),
            hold: None,
            give_up: None,
        }
    }

    /// Serves the stream until the client leaves or an error ends it.
    pub(super) async fn run(self, requests: Requests<WatchRequest>, batches: Batches) {
        let Err(error) = self.serve(requests, &batches).await else { return };

        // The client may log in at another gateway, which must not tell it that authentication is still off.
        if *error.status() == log_in_first() {
            sleep(USERS_SPREAD).await;
        }
        let _ = batches.send(Either::Left(stream::iter(vec![Err(error)]))).await;
    }

    async fn serve(
        mut self,
        requests: Requests<WatchRequest>,
        batches: &Batches,
    ) -> Result<(), Error> {
        // The watches outlive the client's half of the stream.
        let mut requests = requests.ready_chunks(REQUESTS).fuse();
        let mut preparing = None::<BoxFuture<'static, Result<Vec<Command>, Error>>>;
        // Kept across iterations, so that it keeps its place among those that wait for memory.
        let mut reserving = None::<BoxFuture<'_, _>>;
        let mut closed = pin!(batches.closed());
        loop {
            let takes_requests = preparing.is_none() && self.machine.backlog() < BACKLOG;
            let has_output = self.machine.backlog() > 0 || !self.ready.is_empty();
            let hold_ends = OptionFuture::from(self.hold.map(|(_, end)| sleep_until(end)));
            tokio::select! {
                biased;
                () = &mut closed => return Ok(()),
                Some(()) = hold_ends => self.machine.release(),
                Some(woken) = self.waiting.next() => {
                    self.ready.extend(woken);
                    if reserving.is_none() {
                        self.send_without_waiting(batches)?;
                    }
                }
                Some(commands) = OptionFuture::from(preparing.as_mut()) => {
                    preparing = None;
                    self.apply_all(commands)?;
                }
                Some(requests) = requests.next(), if takes_requests => {
                    preparing = Some(prepare(self.call.clone(), self.group.clone(), requests).boxed());
                }
                // Memory is reserved only when the batch can be passed on at once.
                Ok(permit) = batches.reserve(), if has_output && reserving.is_none() => {
                    let (call, encoding, bytes) = (self.call.clone(), self.encoding, self.ready_bytes());
                    reserving = Some(async move { (permit, Room::reserve(&call, encoding, bytes).await) }.boxed());
                }
                Some((permit, room)) = OptionFuture::from(reserving.as_mut()) => {
                    reserving = None;
                    self.send(permit, room?)?;
                }
                // Slots that are ready may have regained contact.
                Some(()) = OptionFuture::from(self.give_up.map(sleep_until)), if !has_output => {
                    return Err(cut_off());
                }
            }
            self.follow_machine();
        }
    }

    /// Sends a batch if no other watch could join it, and both the client and the memory are ready. That is the usual case
    /// on a stream with one watch, and halves the turns of the loop for each event.
    fn send_without_waiting(&mut self, batches: &Batches) -> Result<(), Error> {
        if !self.waiting.is_empty() {
            return Ok(());
        }

        let Ok(permit) = batches.try_reserve() else { return Ok(()) };
        let room = Room::reserve(&self.call, self.encoding, self.ready_bytes()).now_or_never();
        room.map_or(Ok(()), |room| self.send(permit, room?))
    }

    fn send(&mut self, permit: mpsc::Permit<'_, Batch>, room: Room) -> Result<(), Error> {
        let responses = self.next_batch(room.bytes)?;
        if pieces::lack_values(&responses) {
            let pieces = pieces::send(self.call.clone(), self.encoding, responses, room);
            permit.send(Either::Right(pieces));
        } else if !responses.is_empty() {
            let chunks = Vec::from_iter(room.fill(&self.call, &responses).into_iter().map(Ok));
            permit.send(Either::Left(stream::iter(chunks)));
        }
        Ok(())
    }

    fn apply_all(&mut self, commands: Result<Vec<Command>, Error>) -> Result<(), Error> {
        let is_refused = match &commands {
            Ok(commands) => commands.iter().any(|command| matches!(command, Command::Refuse(..))),
            Err(error) => error.refusal().is_some(),
        };
        if is_refused && self.call.needs_login() {
            return Err(log_in_first().into());
        }

        commands?.into_iter().for_each(|command| self.apply(command));
        Ok(())
    }

    fn apply(&mut self, command: Command) {
        match command {
            Command::Create(new, watch) => {
                if let Some(id) = self.machine.create(new) {
                    let (slot, handle) = Slot::new(id, watch);
                    self.handles.insert(id, handle);
                    self.resume(slot);
                }
            }
            Command::Compacted(new, oldest) => {
                if let Some(id) = self.machine.create(new) {
                    self.machine.compact(id, oldest);
                }
            }
            Command::Refuse(reason, revision) => self.machine.refuse(reason, revision),
            Command::Cancel(id) => {
                self.handles.remove(&id);
                self.machine.cancel(id, String::new());
            }
            Command::Progress(revision) => {
                let faults = Faults::choose(self.call.context().runtime());
                if !faults.sends_progress_ahead(&mut self.machine, revision) {
                    self.machine.request_progress(revision);
                }
            }
        }
    }

    fn resume(&mut self, slot: Slot) {
        self.waiting.push(slot.wait(self.goals.subscribe()).boxed());
    }

    /// Returns the room that the next batch needs.
    fn ready_bytes(&self) -> usize {
        let mut bytes = 0;
        for (slot, _) in self.ready.iter().take(BATCH_WATCHES) {
            bytes += slot.watch.pending_bytes();
            if bytes >= BATCH_BYTES {
                break;
            }
        }
        bytes
    }

    /// Returns responses with at most `room` bytes of changes. A slot that does not fit is first in the next batch.
    fn next_batch(&mut self, room: usize) -> Result<Vec<WatchResponse>, Error> {
        let faults = Faults::choose(self.call.context().runtime());
        let mut bytes = 0;
        for _ in 0..BATCH_WATCHES {
            let next = self.ready.pop_front_if(|(slot, _)| {
                bytes < BATCH_BYTES && bytes + slot.watch.pending_bytes() <= room
            });
            let Some((mut slot, stop)) = next else { break };
            if slot.has_ended() {
                continue;
            }
            let id = slot.id;
            match stop.map_or_else(|| self.deliver(slot, room - bytes), Err) {
                Ok(delivered) => bytes += delivered,
                Err(Stop::Compacted(oldest)) => self.machine.compact(id, oldest),
                Err(Stop::Unavailable) => self.machine.cancel(id, cut_off().status().to_string()),
                Err(Stop::Failed(failure)) => self.fail(id, failure)?,
            }
            if !self.machine.is_watching(id) {
                self.handles.remove(&id);
            }
        }
        let responses = faults.on_responses(self.machine.take_responses());
        let responses = responses.into_iter().map(|response| {
            let header = response.header.as_ref().and_then(|it| self.call.header(it.revision));
            WatchResponse { header, ..response }
        });
        Ok(responses.collect())
    }

    /// Passes what a slot has to the machine, and returns the bytes of its changes.
    fn deliver(&mut self, mut slot: Slot, room: usize) -> Result<usize, Stop> {
        let horizon = self.machine.horizon();
        let (changes, bytes) = match slot.watch.read_versions(horizon, BATCH_BYTES, room) {
            Ok(read) => read,
            // The next wait meets the same error, and finds the revision to report.
            Err(Failure(problem)) if problem.code == ErrorCode::HistoryGone => {
                self.resume(slot);
                return Ok(0);
            }
            Err(failure) => return Err(Stop::Failed(failure)),
        };
        let position = slot.watch.version();
        self.machine.set_lost(slot.id, slot.is_lost());
        self.machine.advance(slot.id, &changes, position);
        if slot.take_tick() {
            self.machine.learn_revision(slot.watch.known_last_change().unwrap_or_default());
            self.machine.tick(slot.id);
        }
        // A horizon that `follow_machine` has not seen might end unnoticed, so only the recorded one holds slots.
        let hold = self.hold.map(|(version, _)| version);
        if slot.watch.has_pending() && hold.is_some_and(|version| version <= position) {
            self.held.push(slot);
        } else {
            self.resume(slot);
        }
        Ok(bytes)
    }

    /// A lost grant ends one watch. Any other failure, such as a revoked token, ends the stream.
    fn fail(&mut self, id: i64, failure: Failure) -> Result<(), Error> {
        if self.call.needs_login() {
            return Err(log_in_first().into());
        }
        if failure.0.code != ErrorCode::Forbidden {
            return Err(if failure.0.is_transient() { cut_off() } else { failure.into() });
        }
        self.machine.cancel(id, cancel_reason(&self.call, failure));
        Ok(())
    }

    /// Brings the goal of the slots and the timers in line with the machine.
    fn follow_machine(&mut self) {
        if let Some(goal) = self.machine.goal() {
            self.goals.send_if_modified(|last| std::mem::replace(last, goal) != goal);
        }
        let horizon = self.machine.horizon();
        if horizon != self.hold.map(|(version, _)| version) {
            self.hold = horizon.map(|version| (version, Instant::now() + HOLD));
            self.ready.extend(self.held.drain(..).map(|slot| (slot, None)));
        }
        let give_up = self.give_up.unwrap_or_else(|| Instant::now() + PATIENCE);
        self.give_up = self.machine.is_cut_off().then_some(give_up);
    }
}

/// Returns the error that ends a stream which was opened without a token before authentication was switched on.
///
/// A client that has a password gets no token while authentication is off, so it cannot be told from a stranger. After
/// `Unavailable`, it logs in and resumes its watches where they were, unnoticed by its program. A stranger is then refused.
fn log_in_first() -> Status {
    let message = "plinth: the cluster now requires a user; log in, and resume the watches";
    Status::new(Code::Unavailable, message)
}
