//! Accepts the connections of a port, and bounds their number.
//!
//! A full port keeps accepting. Clients that were left in the system's queue would hang, and so would the probes behind
//! them, whose failure restarts a busy but healthy process. Instead, an *excess* connection lives just long enough for a
//! probe or a refusal.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use plinth_runtime::{Listener, Scope, Stream};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

use super::connection::Protocols;
use super::port::{Handler, Port};
use crate::Context;
use crate::connections::Connections;
use crate::heartbeat_thread::serve_movable;

/// The pause after an error of accepting, such as too many open files.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);
/// The maximum number of excess connections.
const EXCESS_CONNECTIONS: usize = 256;
/// The longest life of an excess connection.
const EXCESS_TIME: Duration = Duration::from_secs(10);
/// The shortest pause between two warnings about a full port.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// A port that is being served. Its tasks end with the service's scope.
pub struct PortServer {
    accepting: JoinHandle<Option<()>>,
    connections: Connections,
}

impl PortServer {
    /// Serves a further port of a service.
    pub fn start(context: &Context, port: Port, handler: impl Handler) -> PortServer {
        PortServer::counting_in(Connections::default(), context, port, handler)
    }

    /// Serves a port whose limit also covers other `connections`, such as those that have become links.
    pub(crate) fn counting_in(
        connections: Connections,
        context: &Context,
        port: Port,
        handler: impl Handler,
    ) -> PortServer {
        let (Port { listener, handshake, mut settings }, scope) = (port, context.scope());
        settings.sends_date &= context.runtime().is_real();

        let acceptor = Acceptor {
            listener,
            scope: scope.clone(),
            protocols: Arc::new(Protocols::new(scope.clone(), settings, handshake, handler)),
            connections: connections.clone(),
            limit: settings.connections,
            has_threads: context.runtime().is_real(),
            excess: VecDeque::new(),
            warned_at: None,
        };
        PortServer { accepting: scope.spawn("accepting connections", acceptor.run()), connections }
    }

    /// Returns a function that reports how many connections count against the port's limit.
    pub fn connection_counter(&self) -> Box<dyn Fn() -> usize + Send + Sync> {
        let connections = self.connections.clone();
        Box::new(move || connections.count())
    }

    /// Closes the socket, and waits up to `limit` for the requests in flight.
    pub async fn drain(self, limit: Duration) {
        self.connections.close();
        let finished = async {
            // The socket is closed once this task has ended, whichever way it did.
            let _ = self.accepting.await;
            self.connections.closed().await;
        };
        // Connections that take longer end with the scope.
        let _ = timeout(limit, finished).await;
    }
}

struct Acceptor<H> {
    listener: Listener,
    scope: Scope,
    protocols: Arc<Protocols<H>>,
    connections: Connections,
    limit: usize,
    /// False in a simulation, where no connection can move to the heartbeat thread.
    has_threads: bool,
    /// The tasks of excess connections, oldest first.
    excess: VecDeque<JoinHandle<Option<()>>>,
    warned_at: Option<Instant>,
}

impl<H: Handler> Acceptor<H> {
    async fn run(mut self) {
        let mut is_failing = false;
        loop {
            let accepted = tokio::select! {
                biased;
                () = self.connections.closing() => return,
                accepted = self.listener.accept() => accepted,
            };
            let was_failing = std::mem::replace(&mut is_failing, accepted.is_err());

            match accepted {
                Ok((stream, from)) if self.connections.count() < self.limit => {
                    self.admit(stream, from);
                }
                Ok((stream, from)) => {
                    self.admit_excess(stream, from);
                    // Let the connection run before a burst of newer ones displaces it.
                    tokio::task::yield_now().await;
                }
                Err(error) => {
                    if !was_failing {
                        tracing::warn!(%error, "connections can't be accepted now");
                    }
                    sleep(ACCEPT_PAUSE).await;
                }
            }
        }
    }

    fn admit(&self, stream: Stream, from: SocketAddr) {
        let (protocols, connections) = (Arc::clone(&self.protocols), self.connections.clone());
        let slot = connections.slot();
        let connection: BoxFuture<'static, ()> = Box::pin(async move {
            protocols.serve(stream, from, false, &connections).await;
            drop(slot);
        });

        if self.has_threads {
            drop(self.scope.spawn("connection", serve_movable(self.scope.clone(), connection)));
        } else {
            drop(self.scope.spawn("connection", connection));
        }
    }

    fn admit_excess(&mut self, stream: Stream, from: SocketAddr) {
        if self.warned_at.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL) {
            self.warned_at = Some(Instant::now());
            let port = self.listener.local_addr().map_or(0, |address| address.port());
            tracing::warn!(
                port,
                limit = self.limit,
                "the port has reached its limit of connections"
            );
        }

        // Close the oldest rather than the newest, or silent clients could keep probes out.
        self.excess.retain(|task| !task.is_finished());
        if self.excess.len() >= EXCESS_CONNECTIONS
            && let Some(oldest) = self.excess.pop_front()
        {
            oldest.abort();
        }

        let (protocols, connections) = (Arc::clone(&self.protocols), self.connections.clone());
        self.excess.push_back(self.scope.spawn("excess connection", async move {
            let _ = timeout(EXCESS_TIME, protocols.serve(stream, from, true, &connections)).await;
        }));
    }
}
