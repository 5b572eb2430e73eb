//! Connections to peers, kept for the next request.
//!
//! A pool of its own rather than hyper-util's: that one walks a hash map when it closes idle
//! connections, in an order that differs from run to run, and a simulation would see it on the
//! network. It also doesn't say whether a request that failed was ever sent.
//!
//! A TLS handshake costs more than many requests. If each caller that gives up took its connection with it, a slow
//! machine would spend its time on handshakes, and so make further callers give up. Handshakes therefore finish without
//! their callers, and so do the requests of services.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use http::{Request, Response};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::client::conn::{TrySendError, http1};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use plinth_runtime::{Runtime, Scope, Stream};
use tokio::sync::{Notify, Semaphore, oneshot};
use tokio::time::{Instant, timeout};

/// Connections that nobody uses are not used again after this time: well before the server closes
/// them, or a request could meet a connection that is just being closed.
const IDLE_LIMIT: Duration = Duration::from_secs(10);
/// Idle connections kept to one peer.
const IDLE_PER_PEER: usize = 64;
/// How long a handshake may continue without its caller. A slow peer works on it for this long, so giving up sooner would only
/// waste that work and add another handshake. The network allows far less time for the connection itself.
const HANDSHAKE: Duration = Duration::from_secs(30);
/// Handshakes with one peer at a time.
const HANDSHAKES: usize = 4;
/// How long a request may continue without its caller, so that its connection can be kept.
const LATE_RESPONSE: Duration = HANDSHAKE;
/// The number of such requests at a time, to all peers.
const LATE_REQUESTS: usize = 64;

/// One connection. A request needs it alone.
pub(crate) type Connection = http1::SendRequest<Full<Bytes>>;

/// The head of a response or an error, and the connection that carried the request.
type Exchange = (Result<Response<Incoming>, TrySendError<Request<Full<Bytes>>>>, Connection);

/// The pool of one service. Clones share the connections.
#[derive(Clone)]
pub(crate) struct Pool {
    runtime: Runtime,
    scope: Scope,
    idle: Arc<Mutex<Idle>>,
    /// Something was parked, or a handshake is over.
    news: Arc<Notify>,
    /// Permits for requests that continue without their callers.
    late_requests: Arc<Semaphore>,
}

#[derive(Default)]
struct Idle {
    /// The connection that was used last is the last one.
    peers: BTreeMap<String, Vec<Parked>>,
    handshakes: BTreeMap<String, Handshakes>,
    swept: Option<Instant>,
}

/// The attempts to connect to one peer that are in flight.
#[derive(Default)]
struct Handshakes {
    all: usize,
    /// The attempts that the peer's machine has accepted, and that wait for its process.
    accepted: usize,
}

struct Parked {
    connection: Connection,
    since: Instant,
}

impl Parked {
    fn is_usable(&self) -> bool {
        !self.connection.is_closed() && self.since.elapsed() < IDLE_LIMIT
    }
}

/// A request that passes to a task of the pool if its caller leaves.
struct InFlight<'a> {
    pool: &'a Pool,
    peer: &'a str,
    /// `None` once the response has begun.
    exchange: Option<BoxFuture<'static, Exchange>>,
}

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        // A process that is exiting may have left its runtime already.
        if let Some(exchange) = self.exchange.take()
            && tokio::runtime::Handle::try_current().is_ok()
        {
            self.pool.finish_aside(self.peer, exchange);
        }
    }
}

impl Pool {
    pub(crate) fn new(runtime: Runtime, scope: Scope) -> Pool {
        let late_requests = Arc::new(Semaphore::new(LATE_REQUESTS));
        Pool { runtime, scope, idle: Arc::default(), news: Arc::default(), late_requests }
    }

    /// Sends a request, and waits for the head of its response.
    ///
    /// Dropping the future closes the connection, which cancels the request at the peer. With `may_continue` and TLS, the
    /// request continues for a while instead, and its connection serves later ones.
    pub(crate) async fn send(
        &self,
        peer: &str,
        mut connection: Connection,
        request: Request<Full<Bytes>>,
        may_continue: bool,
    ) -> Exchange {
        if !may_continue || self.runtime.network().scheme() == "http" {
            let response = connection.try_send_request(request).await;
            return (response, connection);
        }

        let exchange: BoxFuture<'static, Exchange> = Box::pin(async move {
            let response = connection.try_send_request(request).await;
            (response, connection)
        });
        let mut in_flight = InFlight { pool: self, peer, exchange: Some(exchange) };
        let result = poll_fn(|task| {
            in_flight.exchange.as_mut().map_or(Poll::Pending, |it| it.poll_unpin(task))
        })
        .await;
        in_flight.exchange = None;
        result
    }

    /// Discards the response to a request whose caller has left, and keeps the connection.
    fn finish_aside(&self, peer: &str, exchange: BoxFuture<'static, Exchange>) {
        let Ok(permit) = Arc::clone(&self.late_requests).try_acquire_owned() else { return };
        let (pool, peer) = (self.clone(), peer.to_owned());

        let finish = async move {
            let (Ok(mut response), connection) = exchange.await else { return };
            // A client error may come from another process than the intended one, and an upgrade ends HTTP. A server error
            // is the usual response of a service that is still starting.
            if !response.status().is_success() && !response.status().is_server_error() {
                return;
            }
            while let Some(frame) = response.body_mut().frame().await {
                if frame.is_err() {
                    return;
                }
            }
            pool.park(&peer, connection);
        };
        self.spawn("late response", async move {
            let _ = timeout(LATE_RESPONSE, finish).await;
            drop(permit);
        });
    }

    /// Returns the first connection to `peer` on which a request can be sent: a kept one, or else a new one.
    pub(crate) async fn connection(&self, peer: &str) -> Result<Connection, String> {
        let mut handshake = None;
        loop {
            let news = self.news.notified();
            if let Some(kept) = self.kept(peer).await {
                return Ok(kept);
            }

            if self.runtime.network().scheme() == "http" {
                let stream = self.runtime.network().connect(peer).await;
                return self.speak_http(stream.map_err(|e| e.to_string())?).await;
            }

            if handshake.is_none() && self.begins_handshake(peer) {
                handshake = Some(self.connect_aside(peer));
            }
            let Some(own) = &mut handshake else {
                news.await;
                continue;
            };

            // A slow peer finishes an earlier request or handshake sooner than this one, which then serves a later caller.
            tokio::select! {
                biased;
                made = own => return made.unwrap_or_else(|_| Err("the service ends".to_owned())),
                () = news => {}
            }
        }
    }

    /// Returns a connection that was [parked](Pool::park) under this name, if one is still usable.
    pub(crate) async fn kept(&self, peer: &str) -> Option<Connection> {
        while let Some(mut kept) = self.take(peer) {
            if kept.ready().await.is_ok() {
                return Some(kept);
            }
        }
        None
    }

    /// Returns true if the machine of `peer` has accepted a connection, and its process has yet to complete the handshake.
    pub(crate) fn awaits_handshake(&self, peer: &str) -> bool {
        self.idle.lock().handshakes.get(peer).is_some_and(|handshakes| handshakes.accepted > 0)
    }

    /// Connects with a handshake that is finished even if its caller gives up: some wait for 50 ms, which a busy machine
    /// may not do it in, and each would begin again.
    fn connect_aside(&self, peer: &str) -> oneshot::Receiver<Result<Connection, String>> {
        let (done, connection) = oneshot::channel();
        let (pool, peer) = (self.clone(), peer.to_owned());
        self.spawn("handshake", async move {
            let mut is_accepted = false;
            let made = timeout(HANDSHAKE, pool.shake_hands(&peer, &mut is_accepted)).await;
            let made = made.unwrap_or_else(|_| Err("the handshake takes too long".to_owned()));
            pool.ends_handshake(&peer, is_accepted);

            if let Err(Ok(unclaimed)) = done.send(made) {
                pool.park(&peer, unclaimed);
            }
            pool.news.notify_waiters();
        });
        connection
    }

    async fn shake_hands(&self, peer: &str, is_accepted: &mut bool) -> Result<Connection, String> {
        let handshake = self.runtime.network().begin_connect(peer).await;
        let handshake = handshake.map_err(|e| e.to_string())?;
        self.idle.lock().handshakes.entry(peer.to_owned()).or_default().accepted += 1;
        *is_accepted = true;

        let stream = handshake.await.map_err(|e| e.to_string())?;
        self.speak_http(stream).await
    }

    fn begins_handshake(&self, peer: &str) -> bool {
        let mut idle = self.idle.lock();
        let handshakes = idle.handshakes.entry(peer.to_owned()).or_default();
        let may = handshakes.all < HANDSHAKES;
        handshakes.all += usize::from(may);
        may
    }

    fn ends_handshake(&self, peer: &str, was_accepted: bool) {
        let mut idle = self.idle.lock();
        if let Some(handshakes) = idle.handshakes.get_mut(peer) {
            handshakes.all -= 1;
            handshakes.accepted -= usize::from(was_accepted);
            if handshakes.all == 0 {
                idle.handshakes.remove(peer);
            }
        }
    }

    pub(crate) async fn speak_http(&self, stream: Stream) -> Result<Connection, String> {
        let (mut connection, driver) =
            http1::handshake(TokioIo::new(stream)).await.map_err(|e| detail(&e))?;
        let driver = async move {
            // A caller waiting for an answer gets the error.
            let _ = driver.with_upgrades().await;
        };
        drop(self.scope.spawn("outgoing connection", driver));
        connection.ready().await.map_err(|e| detail(&e))?;
        Ok(connection)
    }

    /// Starts what a connection needs to work.
    pub(crate) fn spawn(
        &self,
        name: &'static str,
        task: impl Future<Output = ()> + Send + 'static,
    ) {
        drop(self.scope.spawn(name, task));
    }

    /// Keeps a connection whose answer has been read to its end.
    pub(crate) fn park(&self, peer: &str, connection: Connection) {
        let now = Instant::now();
        let mut idle = self.idle.lock();
        let kept = idle.peers.entry(peer.to_owned()).or_default();
        if kept.len() < IDLE_PER_PEER {
            kept.push(Parked { connection, since: now });
        }
        if idle.swept.is_none_or(|swept| now.duration_since(swept) >= IDLE_LIMIT) {
            idle.swept = Some(now);
            idle.peers.retain(|_, kept| {
                kept.retain(Parked::is_usable);
                !kept.is_empty()
            });
        }
        drop(idle);
        self.news.notify_waiters();
    }

    fn take(&self, peer: &str) -> Option<Connection> {
        let mut idle = self.idle.lock();
        let kept = idle.peers.get_mut(peer)?;
        while let Some(parked) = kept.pop() {
            if parked.is_usable() {
                return Some(parked.connection);
            }
        }
        None
    }
}

/// The innermost cause: the outer ones only say that there was an error.
pub(crate) fn detail(error: &hyper::Error) -> String {
    let mut cause: &dyn std::error::Error = error;
    while let Some(inner) = cause.source() {
        cause = inner;
    }
    cause.to_string()
}
