//! Turmoil's network behind the seam, with every connection and every byte in the trace.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use plinth_runtime::{Accept, Faults, Listener, Network, Stream};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Sleep, sleep};
use turmoil::net::{TcpListener, TcpStream};

use crate::processor::Processor;
use crate::trace::Trace;
use crate::traffic::Traffic;

/// The fault point of answers that are lost: at a process where it fires, a connection ends just as
/// something is to be written to who made it.
pub const DROP_REPLY: &str = "network.drop_reply";
/// The fault point of a process that accepts connections, reads, and never answers.
pub const UNRESPONSIVE: &str = "network.unresponsive";

/// The fault point of a process that can be called, but whose connections to other hosts are refused.
pub const NO_OUTGOING: &str = "network.no_outgoing";

/// The fault point of a process behind a firewall: it can call others, but no request reaches it.
pub const NO_INCOMING: &str = "network.no_incoming";

/// The fault point of a process behind a wrong MTU: a connection with another host hangs at the first large packet that arrives.
pub const DROP_LARGE: &str = "network.drop_large";
/// The fault point at which strangers can reach a service that starts. Otherwise the simulated network stands for the
/// loopback of one machine.
const PUBLIC: &str = "network.public";
/// The most bytes that pass [`DROP_LARGE`] at once.
const SMALL_PACKET: usize = 1_400;

/// The fault point of a process whose requests do not reach any process with [`CUT_CALLEE`]. Together, the two points cut
/// some processes off from others, and leave the rest of their hosts connected.
pub const CUT_CALLER: &str = "network.cut_caller";
/// The fault point of a process that gets no request from any process with [`CUT_CALLER`].
pub const CUT_CALLEE: &str = "network.cut_callee";

/// The fault points of the process that last listened at each address.
pub(crate) type Listeners = Arc<Mutex<BTreeMap<SocketAddr, Arc<dyn Faults>>>>;

/// The network as one process of a host sees it.
pub(crate) struct SimulatedNetwork {
    host: String,
    faults: Arc<dyn Faults>,
    trace: Trace,
    traffic: Option<Traffic>,
    processor: Option<Processor>,
    listeners: Listeners,
}

impl SimulatedNetwork {
    pub(crate) fn new(
        host: &str,
        faults: Arc<dyn Faults>,
        trace: Trace,
        traffic: Option<Traffic>,
        processor: Option<Processor>,
        listeners: Listeners,
    ) -> Self {
        SimulatedNetwork { host: host.to_owned(), faults, trace, traffic, processor, listeners }
    }

    fn register_listener(&self, address: SocketAddr) {
        let mut listeners = self.listeners.lock();
        listeners.insert(address, Arc::clone(&self.faults));
    }

    fn listener_at(&self, address: SocketAddr) -> Option<Arc<dyn Faults>> {
        self.listeners.lock().get(&address).cloned()
    }

    /// The address to bind and, if that is not what was asked for, the one that was: turmoil binds a
    /// host's own address only as "any".
    async fn resolve_for_bind(&self, address: &str) -> io::Result<(SocketAddr, Option<IpAddr>)> {
        let wanted = resolve(address).await?;
        if !wanted.is_ipv4() {
            return Err(io::Error::new(
                ErrorKind::AddrNotAvailable,
                format!("{address} is not an IPv4 address"),
            ));
        }
        if wanted.ip().is_unspecified() || wanted.ip().is_loopback() {
            return Ok((wanted, None));
        }
        if wanted.ip() == turmoil::lookup(self.host.as_str()) {
            return Ok((
                SocketAddr::new(Ipv4Addr::UNSPECIFIED.into(), wanted.port()),
                Some(wanted.ip()),
            ));
        }
        Err(io::Error::new(
            ErrorKind::AddrNotAvailable,
            format!("{address} is not an address of {}", self.host),
        ))
    }
}

impl Network for SimulatedNetwork {
    fn bind<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Listener>> {
        async move {
            let (to_bind, asked_for) = self.resolve_for_bind(address).await?;
            let inner = TcpListener::bind(to_bind).await?;
            let bound = inner.local_addr()?;
            let local = SocketAddr::new(asked_for.unwrap_or(bound.ip()), bound.port());
            self.trace.record(&self.host, "listen", &[local.to_string().as_bytes()]);
            self.register_listener(local);
            let (host, trace) = (self.host.clone(), self.trace.clone());
            let (faults, processor) = (Arc::clone(&self.faults), self.processor.clone());
            Ok(Box::new(SimulatedListener { inner, local, host, faults, trace, processor })
                as Listener)
        }
        .boxed()
    }

    fn connect<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Stream>> {
        async move {
            let target = resolve(address).await?;
            if self.faults.fires(NO_OUTGOING) && target.ip() != turmoil::lookup(self.host.as_str())
            {
                return Err(ErrorKind::ConnectionRefused.into());
            }
            let stream = TcpStream::connect(target).await;
            let outcome: &[u8] = if stream.is_ok() { b"ok" } else { b"refused" };
            self.trace.record(&self.host, "connect", &[address.as_bytes(), outcome]);
            TracedStream::boxed(
                stream?,
                (Arc::clone(&self.faults), Side::Made(self.listener_at(target))),
                self.traffic.clone(),
                self.processor.clone(),
                &self.trace,
            )
        }
        .boxed()
    }
}

async fn resolve(address: &str) -> io::Result<SocketAddr> {
    let mut found = turmoil::net::lookup_host(address).await?;
    found
        .next()
        .ok_or_else(|| io::Error::new(ErrorKind::NotFound, format!("{address} has no address")))
}

struct SimulatedListener {
    inner: TcpListener,
    local: SocketAddr,
    host: String,
    faults: Arc<dyn Faults>,
    trace: Trace,
    processor: Option<Processor>,
}

impl Accept for SimulatedListener {
    fn accept(&mut self) -> BoxFuture<'_, io::Result<(Stream, SocketAddr)>> {
        async move {
            let (stream, from) = self.inner.accept().await?;
            self.trace.record(&self.host, "accept", &[from.to_string().as_bytes()]);
            let faults = (Arc::clone(&self.faults), Side::Accepted);
            Ok((
                TracedStream::boxed(stream, faults, None, self.processor.clone(), &self.trace)?,
                from,
            ))
        }
        .boxed()
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.local)
    }

    fn public_addr(&self) -> Option<SocketAddr> {
        self.faults.fires(PUBLIC).then_some(self.local)
    }
}

/// How a process came by its end of a connection.
enum Side {
    /// The process has connected to a listener with these fault points.
    Made(Option<Arc<dyn Faults>>),
    Accepted,
}

/// A connection whose bytes are traced, as they are handed to the network and as they are taken from it.
struct TracedStream {
    inner: TcpStream,
    ends: String,
    faults: Arc<dyn Faults>,
    side: Side,
    is_lost: bool,
    is_remote: bool,
    /// True once a packet has been dropped. Nothing after it is delivered.
    is_stuck: bool,
    /// Where the requests of one that was made are counted.
    traffic: Option<Traffic>,
    trace: Trace,
    processor: Option<Processor>,
    /// Ends when the processor has reached the pending write.
    turn: Option<Pin<Box<Sleep>>>,
    /// The delay before the next read.
    read_turn: Option<Pin<Box<Sleep>>>,
}

impl TracedStream {
    fn boxed(
        inner: TcpStream,
        (faults, side): (Arc<dyn Faults>, Side),
        traffic: Option<Traffic>,
        processor: Option<Processor>,
        trace: &Trace,
    ) -> io::Result<Stream> {
        let ends = format!("{} - {}", inner.local_addr()?, inner.peer_addr()?);
        let ports = [inner.local_addr()?.port(), inner.peer_addr()?.port()];
        let processor = processor.filter(|it| ports.iter().all(|port| it.charges_for(*port)));
        let is_remote = inner.local_addr()?.ip() != inner.peer_addr()?.ip();
        let trace = trace.clone();
        Ok(Box::new(TracedStream {
            inner,
            ends,
            faults,
            side,
            is_lost: false,
            is_remote,
            is_stuck: false,
            traffic,
            trace,
            processor,
            turn: None,
            read_turn: None,
        }))
    }

    /// Delays a write by the host's queue.
    fn poll_turn(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if let Some(processor) = self.processor.as_ref().filter(|_| self.turn.is_none()) {
            self.turn = wait_for_queue(processor.charge(1, 0));
        }
        if let Some(turn) = &mut self.turn {
            ready!(turn.poll_unpin(cx));
            self.turn = None;
        }
        Poll::Ready(())
    }

    /// Checks a fault point that affects only accepted connections.
    fn fires(&self, point: &'static str) -> bool {
        matches!(self.side, Side::Accepted) && self.faults.fires(point)
    }

    /// Returns true if this process's requests do not reach the other end.
    fn is_cut(&self) -> bool {
        let Side::Made(Some(callee)) = &self.side else { return false };
        callee.fires(CUT_CALLEE) && self.faults.fires(CUT_CALLER)
    }
}

/// Timers have a grain of 1 ms, so shorter queues delay nothing.
fn wait_for_queue(queue: Duration) -> Option<Pin<Box<Sleep>>> {
    queue.checked_sub(Duration::from_millis(2)).map(|wait| Box::pin(sleep(wait)))
}

impl AsyncRead for TracedStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.is_stuck {
            return Poll::Pending;
        }
        if let Some(turn) = &mut self.read_turn {
            ready!(turn.poll_unpin(cx));
        }
        let before = buffer.filled().len();
        let outcome = ready!(Pin::new(&mut self.inner).poll_read(cx, buffer));
        let is_large = buffer.filled().len() - before > SMALL_PACKET;
        let is_dropped = is_large && self.is_remote && self.faults.fires(DROP_LARGE);
        if is_dropped || self.fires(NO_INCOMING) {
            buffer.set_filled(before);
            self.is_stuck = true;
            return Poll::Pending;
        }

        // A busy host returns to a connection only after its queue, and then reads all that has arrived at once.
        let queue = self.processor.as_ref().map(|it| it.charge(1, buffer.filled().len() - before));
        self.read_turn = queue.and_then(wait_for_queue);
        match &outcome {
            Ok(()) => self.trace.record(&self.ends, "received", &[&buffer.filled()[before..]]),
            Err(error) => self.trace.record(
                &self.ends,
                "receive failed",
                &[error.kind().to_string().as_bytes()],
            ),
        }
        Poll::Ready(outcome)
    }
}

impl AsyncWrite for TracedStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        if self.fires(UNRESPONSIVE) || self.is_cut() {
            // Nobody wakes the task: it is as if the answer were never ready.
            return Poll::Pending;
        }
        self.is_lost |= self.fires(DROP_REPLY);
        if self.is_lost {
            return Poll::Ready(Err(ErrorKind::ConnectionReset.into()));
        }
        ready!(self.poll_turn(cx));
        let outcome = ready!(Pin::new(&mut self.inner).poll_write(cx, bytes));
        if let (Some(processor), Ok(sent)) = (&self.processor, &outcome) {
            processor.charge(0, *sent);
        }
        if let (Some(traffic), Ok(sent)) = (&self.traffic, &outcome) {
            traffic.sent(&bytes[..*sent]);
        }
        match &outcome {
            Ok(sent) => self.trace.record(&self.ends, "sent", &[&bytes[..*sent]]),
            Err(error) => {
                self.trace.record(&self.ends, "send failed", &[error.kind().to_string().as_bytes()])
            }
        }
        Poll::Ready(outcome)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let outcome = ready!(Pin::new(&mut self.inner).poll_shutdown(cx));
        self.trace.record(&self.ends, "shut down", &[]);
        Poll::Ready(outcome)
    }
}

impl Drop for TracedStream {
    fn drop(&mut self) {
        self.trace.record(&self.ends, "closed", &[]);
    }
}
