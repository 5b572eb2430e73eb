//! The side that calls.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use parking_lot::{Mutex, MutexGuard};
use plinth_api::{LinkedAnswer, Payload, TransportError};
use plinth_types::Incarnation;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite};
use tokio::sync::{Notify, OnceCell, oneshot};
use tokio::time::{Instant, timeout_at};

use super::frame::{self, Call, Kind};
use super::outbox::Outbox;
use super::{ANSWER_LIMIT, make_room};

/// A link on which nothing comes for so long, while a call waits, is given up.
const SILENCE: Duration = Duration::from_millis(400);
/// A one-way call is refused while this many bytes are unsent. No response slows down its caller, so they could pile up.
const ONE_WAY_BACKLOG: usize = 16 << 20;

/// One link. A clone is the same one.
#[derive(Clone)]
pub(crate) struct Link(Arc<State>);

struct State {
    peer: String,
    outbox: Outbox,
    calls: Mutex<Calls>,
    /// How often something has come.
    heard: AtomicU64,
    given_up: Notify,
}

#[derive(Default)]
struct Calls {
    last: u64,
    waiting: BTreeMap<u64, oneshot::Sender<LinkedAnswer>>,
    /// Why nothing travels here any more.
    ended: Option<String>,
}

impl State {
    fn calls(&self) -> MutexGuard<'_, Calls> {
        self.calls.lock()
    }

    fn broken(&self) -> TransportError {
        let detail = self.calls().ended.clone().unwrap_or_else(|| "the link ended".to_owned());
        TransportError::Broken { peer: self.peer.clone(), detail }
    }
}

/// Tells everybody who waits, however the task of a link ends.
struct EndOnDrop(Arc<State>);

impl Drop for EndOnDrop {
    fn drop(&mut self) {
        let mut calls = self.0.calls();
        calls.ended.get_or_insert_with(|| "the link was given up".to_owned());
        calls.waiting.clear();
    }
}

/// A call that is waited for. Dropped before its answer, it tells the other side.
struct Pending<'a> {
    state: &'a State,
    call: u64,
}

impl Drop for Pending<'_> {
    fn drop(&mut self) {
        if self.state.calls().waiting.remove(&self.call).is_some() {
            self.state.outbox.add(|to| frame::put(to, Kind::Cancelled, self.call, &[]));
        }
    }
}

impl Link {
    /// A link to `peer`, and what has to run for it to work.
    pub(crate) fn new<C: AsyncRead + AsyncWrite + Send>(
        peer: &str,
        connection: C,
    ) -> (Link, impl Future<Output = ()> + Send + use<C>) {
        let state = Arc::new(State {
            peer: peer.to_owned(),
            outbox: Outbox::default(),
            calls: Mutex::default(),
            heard: AtomicU64::new(0),
            given_up: Notify::new(),
        });
        let link = Link(Arc::clone(&state));
        let run = async move {
            let state = EndOnDrop(state);
            let state = &*state.0;
            let (reader, writer) = tokio::io::split(connection);
            let error = tokio::select! {
                biased;
                error = read(state, reader) => error.to_string(),
                error = state.outbox.write_to(writer) => error.to_string(),
                () = state.given_up.notified() => "nothing was heard in time".to_owned(),
            };
            state.calls().ended = Some(error);
        };
        (link, run)
    }

    pub(super) fn has_ended(&self) -> bool {
        self.0.calls().ended.is_some()
    }

    /// Queues a call that gets no response, and returns the encoding of an empty one.
    pub(crate) fn send(
        &self,
        route: [&str; 2],
        traceparent: &str,
        request: &[u8],
    ) -> Result<LinkedAnswer, TransportError> {
        let state = &*self.0;
        if self.has_ended() {
            return Err(state.broken());
        }
        if state.outbox.len() >= ONE_WAY_BACKLOG {
            return Err(TransportError::Timeout { peer: state.peer.clone(), after_ms: 0 });
        }

        state.outbox.add(|to| Call::put(to, frame::ONE_WAY, route, traceparent, request));
        Ok(LinkedAnswer::Done(Payload::Encoded(Bytes::new())))
    }

    /// Calls, and waits for the answer.
    pub(crate) async fn call(
        &self,
        route: [&str; 2],
        traceparent: &str,
        request: &[u8],
        deadline: Instant,
        limit: Duration,
    ) -> Result<LinkedAnswer, TransportError> {
        let state = &*self.0;
        let (reply, answer) = oneshot::channel();
        let call = {
            let mut calls = state.calls();
            if calls.ended.is_some() {
                drop(calls);
                return Err(state.broken());
            }
            calls.last += 1;
            let call = calls.last;
            calls.waiting.insert(call, reply);
            call
        };
        let _pending = Pending { state, call };
        let heard = state.heard.load(Ordering::Relaxed);
        state.outbox.add(|to| Call::put(to, call, route, traceparent, request));
        match timeout_at(deadline, answer).await {
            Ok(Ok(answer)) => Ok(answer),
            Ok(Err(_)) => Err(state.broken()),
            Err(_) => {
                // Where a machine is gone, the system would go on trying for minutes. A call that had hardly any time
                // left says nothing about the link, which others use too.
                if limit >= SILENCE && state.heard.load(Ordering::Relaxed) == heard {
                    state.given_up.notify_one();
                }
                let after_ms = u64::try_from(limit.as_millis()).unwrap_or(u64::MAX);
                Err(TransportError::Timeout { peer: state.peer.clone(), after_ms })
            }
        }
    }
}

/// Hands answers out until the connection ends.
async fn read(state: &State, mut connection: impl AsyncRead + Unpin) -> io::Error {
    let mut buffer = BytesMut::new();
    loop {
        make_room(&mut buffer);
        match connection.read_buf(&mut buffer).await {
            Ok(0) => return io::ErrorKind::UnexpectedEof.into(),
            Ok(_) => {}
            Err(error) => return error,
        }
        state.heard.fetch_add(1, Ordering::Relaxed);
        loop {
            let frame = match frame::take(&mut buffer, ANSWER_LIMIT) {
                Ok(Some(frame)) => frame,
                Ok(None) => break,
                Err(error) => return io::Error::new(io::ErrorKind::InvalidData, error),
            };
            let answer = match frame.kind {
                Kind::Done => LinkedAnswer::Done(Payload::Encoded(frame.body)),
                Kind::Refused => LinkedAnswer::Refused(frame.body),
                Kind::Unlinked => LinkedAnswer::Unlinked,
                Kind::Call | Kind::Cancelled => continue,
            };
            let waiting = state.calls().waiting.remove(&frame.call);
            if let Some(reply) = waiting {
                // The caller may have just stopped waiting.
                let _ = reply.send(answer);
            }
        }
    }
}

/// How long a process that takes no links is not asked again for one: it may only have been unable to answer.
const UNLINKED: Duration = Duration::from_secs(10);

/// A link that is being made, is there, or was refused at a time.
type Slot = Arc<OnceCell<Result<Link, Instant>>>;

/// A service's links, one to each process.
#[derive(Default)]
pub(crate) struct LinkPool(Mutex<BTreeMap<String, (Incarnation, Slot)>>);

impl LinkPool {
    /// The link to a process, made with `connect` where there is none. None where the process takes no links.
    pub(crate) async fn link<F: Future<Output = Result<Option<Link>, TransportError>>>(
        &self,
        peer: &str,
        process: Incarnation,
        connect: impl FnOnce() -> F,
    ) -> Result<Option<Link>, TransportError> {
        let slot = self.slot(peer, process);
        let connect = async || Ok(connect().await?.ok_or_else(Instant::now));
        Ok(slot.get_or_try_init(connect).await?.clone().ok())
    }

    /// Returns how often bytes have arrived on the current link to an address.
    pub(crate) fn arrivals(&self, peer: &str) -> u64 {
        let slots = self.0.lock();
        let link = slots.get(peer).and_then(|(_, slot)| slot.get()?.as_ref().ok());
        link.map_or(0, |link| link.0.heard.load(Ordering::Relaxed))
    }

    /// Ends the current link to an address, and fails the calls that wait on it.
    pub(crate) fn give_up(&self, peer: &str) {
        let slots = self.0.lock();
        if let Some((_, slot)) = slots.get(peer)
            && let Some(Ok(link)) = slot.get()
        {
            link.0.given_up.notify_one();
        }
    }

    fn slot(&self, peer: &str, process: Incarnation) -> Slot {
        let mut slots = self.0.lock();
        let is_usable = |slot: &Slot| match slot.get() {
            None => true,
            Some(Ok(link)) => !link.has_ended(),
            Some(Err(refused)) => refused.elapsed() < UNLINKED,
        };
        if let Some((known, slot)) = slots.get(peer)
            && *known == process
            && is_usable(slot)
        {
            return Arc::clone(slot);
        }
        slots.retain(|_, (_, slot)| is_usable(slot));
        let slot = Slot::default();
        slots.insert(peer.to_owned(), (process, Arc::clone(&slot)));
        slot
    }
}
