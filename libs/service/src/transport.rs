//! Requests to other services: one pool of connections a service, over the runtime's network.
//!
//! Every request bears who sends it and the proof, the cluster, the request id that it is part of
//! and the trace. It takes no longer than its [`TimeLimit`], connecting included.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context as Task, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, Uri, header};
use http_body_util::{BodyExt as _, Full, LengthLimitError, Limited};
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use plinth_api::{
    ErrorCode, HEADER_CLUSTER, HEADER_EPOCH, HEADER_FROM, HEADER_INCARNATION, HEADER_REQUEST_ID,
    HEADER_SECRET, LINK_LEVEL, LINK_PATH, LINK_PROTOCOL, LinkedAnswer, LinkedCall, Links, Payload,
    Problem, Route, Target, TimeLimit, TransportError,
};
use plinth_runtime::{Runtime, Scope};
use plinth_telemetry::ClientCall;
use plinth_types::{Epoch, Incarnation, ServiceRef};
use tokio::time::{Instant, sleep, timeout_at};
use tracing::{Instrument as _, Span};

use crate::Secrets;
use crate::author::{Author, HEADER_AUTHOR};
use crate::cluster_cell::ClusterCell;
use crate::link::{Link, LinkPool, LinkServer, REQUEST_LIMIT, neighbour};
use crate::pool::{Connection, Pool, detail};
use crate::relay::{self, PeerRoute, RouteTable};
use crate::request_info::current_request_id;

/// The time a request may take that does not say.
const DEFAULT_LIMIT: Duration = Duration::from_secs(10);
/// No caller waits longer for a response.
const LONGEST_CALL: Duration = Duration::from_secs(60);
/// How often a request is tried on another connection because the one at hand had ended before it
/// was sent.
const SEND_ATTEMPTS: usize = 3;
/// The largest answer that is taken, in bytes.
const ANSWER_LIMIT: usize = 64 << 20;

/// What a program that is no service is called in traces.
const OUTSIDE: &str = "client";

/// The sender's identity.
#[derive(Clone, Debug, Default)]
pub struct Sender {
    /// The service; none for a program from outside: a person's command, or a client.
    pub service: Option<ServiceRef>,
    /// Sent as proof with every request. A service sends the cluster's alone.
    pub secrets: Secrets,
}

struct Identity {
    name: String,
    from: Option<HeaderValue>,
    secrets: Secrets,
    cluster: Arc<ClusterCell>,
    uses_links: AtomicBool,
}

/// Sends requests and collects their answers. Cheap to clone; clones share the connections.
#[derive(Clone)]
pub struct Transport {
    pool: Pool,
    links: Arc<LinkPool>,
    routes: Arc<RouteTable>,
    runtime: Runtime,
    identity: Arc<Identity>,
}

impl Transport {
    /// A transport whose connections live in this scope.
    #[must_use]
    pub fn new(runtime: Runtime, scope: Scope, sender: &Sender) -> Transport {
        Transport::in_cluster(runtime, scope, sender, Arc::default())
    }

    pub(crate) fn in_cluster(
        runtime: Runtime,
        scope: Scope,
        sender: &Sender,
        cluster: Arc<ClusterCell>,
    ) -> Transport {
        let pool = Pool::new(runtime.clone(), scope);
        let identity = Arc::new(Identity::new(sender, cluster));
        Transport { pool, links: Arc::default(), routes: Arc::default(), runtime, identity }
    }

    /// Sends all later calls as HTTP and JSON, even to services in the same process.
    pub fn disable_links(&self) {
        self.identity.uses_links.store(false, Ordering::Relaxed);
    }

    /// Returns a count that grows while bytes arrive on the link to a peer. It tells a slow response from a silent peer. It
    /// begins again with each new link, and is 0 without one.
    #[must_use]
    pub fn arrivals_from(&self, peer: &Target) -> u64 {
        self.links.arrivals(&self.routes.current(&peer.address).key())
    }

    pub(crate) fn routes(&self) -> &RouteTable {
        &self.routes
    }

    /// Closes the link of a route that has been replaced, once its calls have had time to finish.
    pub(crate) fn retire(&self, replaced: &PeerRoute<'_>) {
        let (links, routes) = (Arc::clone(&self.links), Arc::clone(&self.routes));
        let peer = replaced.peer.to_owned();
        let key = replaced.key().into_owned();

        self.pool.spawn("retiring a route", async move {
            sleep(LONGEST_CALL).await;
            if routes.current(&peer).key() != key.as_str() {
                links.give_up(&key);
            }
        });
    }

    /// Fails the calls that wait on a route which has been replaced.
    pub(crate) fn interrupt(&self, replaced: &PeerRoute<'_>) {
        self.links.give_up(&replaced.key());
        self.routes.interrupt();
    }

    /// Sends a request and gives its answer's head as soon as it is there. The body streams; the
    /// [`TimeLimit`] is for the head alone.
    ///
    /// # Errors
    /// Any [`TransportError`].
    pub async fn open(
        &self,
        mut request: Request<Bytes>,
    ) -> Result<Response<Incoming>, TransportError> {
        let limit = Limit::of(&request);
        let peer = address(request.uri());
        let span = self.stamp(&mut request, &peer);
        let route = self.routes.current(&peer);
        let exchange = pin!(self.exchange(request, &route, limit).instrument(span.clone()));
        // The connection is not kept: it ends with the answer.
        let result =
            self.routes.unless_interrupted(&route, exchange).await.map(|(answer, _)| answer);
        note(&span, result.as_ref().map(Response::status));
        result
    }

    /// Sends a request and collects its answer.
    async fn send(&self, request: Request<Bytes>) -> Result<Response<Bytes>, TransportError> {
        let peer = address(request.uri());
        let route = self.routes.current(&peer);
        let sending = pin!(self.send_on(request, &route));
        self.routes.unless_interrupted(&route, sending).await
    }

    /// Sends a request on a given route, which need not be the current one.
    pub(crate) async fn send_on(
        &self,
        mut request: Request<Bytes>,
        route: &PeerRoute<'_>,
    ) -> Result<Response<Bytes>, TransportError> {
        let limit = Limit::of(&request);
        let peer = route.peer;
        let span = self.stamp(&mut request, peer);
        let exchange = async {
            let (answer, connection) = self.exchange(request, route, limit).await?;
            let (head, body) = answer.into_parts();
            let body = Limited::new(body, ANSWER_LIMIT).collect();
            match timeout_at(limit.deadline, body).await {
                Ok(Ok(body)) => {
                    let response = Response::from_parts(head, body.to_bytes());
                    if !may_be_misdirected(&response) {
                        self.pool.park(&route.key(), connection);
                    }
                    Ok(response)
                }
                Ok(Err(error)) => Err(broken(peer, body_detail(&*error))),
                Err(_) => Err(limit.timeout(peer)),
            }
        };
        let result = exchange.instrument(span.clone()).await;
        note(&span, result.as_ref().map(Response::status));
        result
    }

    /// Makes a link to a process. None where it takes none.
    async fn open_link(
        &self,
        route: &PeerRoute<'_>,
        process: Incarnation,
        epoch: Option<Epoch>,
        limit: Limit,
    ) -> Result<Option<Link>, TransportError> {
        let peer = route.peer;
        let refused = |error: http::Error| broken(peer, error.to_string());
        let mut request = Request::get(format!("http://{peer}{LINK_PATH}"))
            .header(header::CONNECTION, "upgrade")
            .header(header::UPGRADE, format!("{LINK_PROTOCOL}/{LINK_LEVEL}"))
            .header(HEADER_INCARNATION, process.to_string())
            .body(Bytes::new())
            .map_err(refused)?;
        if let Some(epoch) = epoch {
            request.headers_mut().insert(HEADER_EPOCH, HeaderValue::from(epoch.0));
        }
        let span = self.stamp(&mut request, peer);
        let exchange = pin!(self.exchange(request, route, limit).instrument(span));
        let (answer, _connection) = self.routes.unless_interrupted(route, exchange).await?;
        if answer.status() != StatusCode::SWITCHING_PROTOCOLS {
            return Ok(None);
        }
        let upgraded = hyper::upgrade::on(answer).await;
        let upgraded = upgraded.map_err(|error| broken(peer, detail(&error)))?;
        let (link, run) = Link::new(peer, TokioIo::new(upgraded));
        self.pool.spawn("link", run);
        Ok(Some(link))
    }

    /// Returns a connection on a route. The caller bounds the time.
    async fn connection(&self, route: &PeerRoute<'_>, limit: Limit) -> Result<Connection, String> {
        let Some(relay) = route.relay.as_deref() else {
            return self.pool.connection(route.peer).await;
        };
        match self.pool.kept(&route.key()).await {
            Some(kept) => Ok(kept),
            None => self.open_tunnel(route.peer, relay, limit).await,
        }
    }

    /// Connects to `peer` through the service at `through`, which is itself reached directly.
    fn open_tunnel<'a>(
        &'a self,
        peer: &'a str,
        through: &'a str,
        limit: Limit,
    ) -> BoxFuture<'a, Result<Connection, String>> {
        let encoded: String = form_urlencoded::byte_serialize(peer.as_bytes()).collect();
        let request = Request::get(format!("http://{through}{}?peer={encoded}", relay::PATH))
            .header(header::CONNECTION, "upgrade")
            .header(header::UPGRADE, relay::PROTOCOL)
            .body(Bytes::new());

        Box::pin(async move {
            let mut request = request.map_err(|error| error.to_string())?;
            let span = self.stamp(&mut request, through);
            let route = PeerRoute::direct(through);
            let exchange = self.exchange(request, &route, limit).instrument(span).await;
            let (response, _connection) = exchange.map_err(|error| error.to_string())?;
            if response.status() != StatusCode::SWITCHING_PROTOCOLS {
                return Err(format!("the relay {through} responds {}", response.status()));
            }

            let tunnel = hyper::upgrade::on(response).await.map_err(|error| detail(&error))?;
            self.pool.speak_http(Box::new(TokioIo::new(tunnel))).await
        })
    }

    /// One request on one connection, which carries nothing else until the answer is read.
    async fn exchange(
        &self,
        request: Request<Bytes>,
        route: &PeerRoute<'_>,
        limit: Limit,
    ) -> Result<(Response<Incoming>, Connection), TransportError> {
        let peer = route.peer;
        let key = route.key();
        let refused = |detail: String| TransportError::Connect { peer: peer.to_owned(), detail };
        let mut request = request.map(Full::new);
        for _ in 0..SEND_ATTEMPTS {
            let connection = timeout_at(limit.deadline, self.connection(route, limit))
                .await
                .map_err(|_| self.still_connecting(peer, "connection", limit))?
                .map_err(refused)?;

            // A user's program cancels a request, such as one that waits for a lock, by closing its connection.
            let is_service = self.identity.from.is_some();
            let sending = self.pool.send(&key, connection, request, is_service);
            match timeout_at(limit.deadline, sending).await {
                Ok((Ok(answer), connection)) => return Ok((answer, connection)),
                Err(_) => return Err(limit.timeout(peer)),
                Ok((Err(mut error), _)) => match error.take_message() {
                    // The connection had ended before the request went out.
                    Some(unsent) => request = unsent,
                    None => return Err(broken(peer, detail(error.error()))),
                },
            }
        }
        Err(refused("connections end as soon as they are made".to_owned()))
    }

    /// Returns the error of a call whose time has passed before it had a connection or a link.
    ///
    /// Services take a failed connection for a dead process, and only a timeout makes them wait longer the next time. Without
    /// TLS, a slow process causes a timeout, because its machine accepts the connection. A slow handshake must do the same.
    /// A user's program gains more from knowing that its request was never sent.
    fn still_connecting(&self, peer: &str, what: &str, limit: Limit) -> TransportError {
        if self.identity.from.is_some() && self.pool.awaits_handshake(peer) {
            return limit.timeout(peer);
        }

        let detail = format!("no {what} within {} ms", limit.as_ms());
        TransportError::Connect { peer: peer.to_owned(), detail }
    }

    /// Adds the headers that every request bears, and begins its span.
    fn stamp(&self, request: &mut Request<Bytes>, peer: &str) -> Span {
        // What nobody traces costs no span.
        let span = if Span::current().is_disabled() {
            Span::none()
        } else {
            let route = request.extensions().get::<Route>();
            plinth_telemetry::client_span(ClientCall {
                method: request.method(),
                route: route.map_or_else(|| request.uri().path(), |route| route.0),
                service: &self.identity.name,
                peer,
                address: peer,
            })
        };
        let origin = request.uri().path_and_query().cloned().map(Uri::from);
        *request.uri_mut() = origin.unwrap_or_default();
        let headers = request.headers_mut();
        if let Ok(host) = HeaderValue::try_from(peer) {
            headers.insert(header::HOST, host);
        }
        self.identity.prove(headers);
        if let Some(cluster) = self.identity.cluster.get()
            && let Ok(value) = HeaderValue::try_from(cluster.to_string())
        {
            headers.insert(HEADER_CLUSTER, value);
        }
        if let Author(Some(author)) = Author::current() {
            headers.insert(HEADER_AUTHOR, author);
        }
        if !headers.contains_key(HEADER_REQUEST_ID) {
            let made = || HeaderValue::try_from(format!("{:016x}", self.runtime.random_u64()));
            if let Some(id) = current_request_id().or_else(|| made().ok()) {
                headers.insert(HEADER_REQUEST_ID, id);
            }
        }
        let epoch = headers.get(HEADER_EPOCH).and_then(|value| value.to_str().ok());
        if let Some(epoch) = epoch.and_then(|text| text.parse().ok()) {
            plinth_telemetry::record_epoch(&span, epoch);
        }
        if span.is_none() {
            // A forwarded change has no span here, but stays in its trace.
            plinth_telemetry::inject(headers);
        } else {
            plinth_telemetry::inject_from(&span, headers);
        }
        span
    }
}

impl Identity {
    fn new(sender: &Sender, cluster: Arc<ClusterCell>) -> Identity {
        let name = sender.service.as_ref().map(ToString::to_string);
        let from = name.as_ref().and_then(|name| HeaderValue::try_from(name).ok());
        let name = name.unwrap_or_else(|| OUTSIDE.to_owned());
        Identity { name, from, secrets: sender.secrets.clone(), cluster, uses_links: true.into() }
    }

    /// Says who sends, with the proof as it is now.
    fn prove(&self, headers: &mut HeaderMap) {
        let Secrets { cluster, administrator } = &self.secrets;
        let proofs = [
            (HEADER_SECRET, cluster.as_ref().map(crate::Secret::header)),
            match &self.from {
                Some(from) => (HEADER_FROM, Some(from.clone())),
                None => ("authorization", administrator.as_ref().and_then(crate::Secret::bearer)),
            },
        ];
        for (name, value) in proofs {
            if let Some(value) = value {
                headers.insert(name, value);
            }
        }
    }
}

impl Links for Transport {
    fn is_neighbour(&self, target: &Target) -> bool {
        self.neighbour(target).is_some()
    }

    fn linked<'a>(
        &'a self,
        call: LinkedCall<'a>,
    ) -> BoxFuture<'a, Option<Result<LinkedAnswer, TransportError>>> {
        match self.neighbour(call.target) {
            Some(server) => self.call_neighbour(server, call).boxed(),
            None => self.call_on_link(call).boxed(),
        }
    }
}

impl Transport {
    /// Returns the target if it runs in this process. A service that has restarted has another incarnation.
    fn neighbour(&self, target: &Target) -> Option<Arc<LinkServer>> {
        self.runtime.neighbours().find(self.linked_process(target)?.0)
    }

    /// Returns the target's incarnation, unless the target must be called by HTTP.
    fn linked_process(&self, target: &Target) -> Option<Incarnation> {
        target.incarnation.filter(|_| self.identity.uses_links.load(Ordering::Relaxed))
    }

    async fn call_neighbour(
        &self,
        server: Arc<LinkServer>,
        call: LinkedCall<'_>,
    ) -> Option<Result<LinkedAnswer, TransportError>> {
        let (span, traceparent) = self.linked_span(call.target, call.method, call.path, call.epoch);
        let answer = neighbour::call(server, call, traceparent).await;
        note_linked(&span, &answer);
        Some(answer)
    }

    async fn call_on_link(
        &self,
        call: LinkedCall<'_>,
    ) -> Option<Result<LinkedAnswer, TransportError>> {
        let LinkedCall { target, method, path, body, epoch, limit, is_one_way } = call;
        let process = self.linked_process(target)?;
        let body = match body {
            Payload::Encoded(body) if body.len() <= REQUEST_LIMIT => body,
            // A typed request is for a neighbour that has just ended.
            Payload::Encoded(_) | Payload::Typed(_) => return None,
        };

        let (peer, limit) = (target.address.as_str(), Limit::new(limit));
        let peer_route = self.routes.current(peer);
        let key = peer_route.key();
        // Rare and large: boxed, it is no part of every call.
        let connect = || self.open_link(&peer_route, process, epoch, limit).boxed();
        let link = match timeout_at(limit.deadline, self.links.link(&key, process, connect)).await {
            Ok(Ok(link)) => link?,
            Ok(Err(error)) => return Some(Err(error)),
            Err(_) => return Some(Err(self.still_connecting(peer, "link", limit))),
        };

        let route = [method.as_str(), path];
        let (span, traceparent) = self.linked_span(target, method, path, epoch);
        let answer = if is_one_way {
            link.send(route, &traceparent, &body)
        } else {
            link.call(route, &traceparent, &body, limit.deadline, limit.given).await
        };
        note_linked(&span, &answer);
        Some(answer)
    }

    /// Begins the span of a linked call, and returns it with its `traceparent`. Both are empty unless the caller is sampled.
    fn linked_span(
        &self,
        target: &Target,
        method: &Method,
        route: &str,
        epoch: Option<Epoch>,
    ) -> (Span, String) {
        if plinth_telemetry::current_traceparent().is_none() {
            return (Span::none(), String::new());
        }

        let (service, peer) = (self.identity.name.as_str(), target.address.as_str());
        let span = plinth_telemetry::client_span(ClientCall {
            method,
            route,
            service,
            peer,
            address: peer,
        });
        if let Some(epoch) = epoch {
            plinth_telemetry::record_epoch(&span, epoch.0);
        }
        let traceparent = plinth_telemetry::traceparent(&span).unwrap_or_default();
        (span, traceparent)
    }
}

fn note_linked(span: &Span, answer: &Result<LinkedAnswer, TransportError>) {
    match answer {
        _ if span.is_none() => {}
        Ok(LinkedAnswer::Done(_)) => plinth_telemetry::record_status(span, StatusCode::OK, true),
        Ok(LinkedAnswer::Unlinked) => {}
        Ok(LinkedAnswer::Refused(_)) => plinth_telemetry::record_error(span, &"refused"),
        Err(error) => plinth_telemetry::record_error(span, error),
    }
}

impl tower::Service<Request<Bytes>> for Transport {
    type Response = Response<Bytes>;
    type Error = TransportError;
    type Future = BoxFuture<'static, Result<Response<Bytes>, TransportError>>;

    fn poll_ready(&mut self, _: &mut Task<'_>) -> Poll<Result<(), TransportError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Bytes>) -> Self::Future {
        let this = self.clone();
        async move { this.send(request).await }.boxed()
    }
}

/// The time that a request has.
#[derive(Clone, Copy)]
struct Limit {
    given: Duration,
    deadline: Instant,
}

impl Limit {
    fn new(given: Duration) -> Limit {
        Limit { given, deadline: Instant::now() + given }
    }

    fn of(request: &Request<Bytes>) -> Limit {
        Limit::new(request.extensions().get::<TimeLimit>().map_or(DEFAULT_LIMIT, |limit| limit.0))
    }

    fn as_ms(self) -> u64 {
        u64::try_from(self.given.as_millis()).unwrap_or(u64::MAX)
    }

    fn timeout(self, peer: &str) -> TransportError {
        TransportError::Timeout { peer: peer.to_owned(), after_ms: self.as_ms() }
    }
}

/// `host:port`, as the network takes it.
fn address(uri: &Uri) -> String {
    match uri.authority() {
        Some(authority) if authority.port().is_some() => authority.as_str().to_owned(),
        Some(authority) => format!("{authority}:80"),
        None => String::new(),
    }
}

/// Returns true if a response suggests that it comes from another process than the intended one.
///
/// The peer's name may have moved to another address, as when containers are reconnected. Only a new connection resolves
/// it again, and a caller that keeps retrying would never let the old one become idle.
fn may_be_misdirected(response: &Response<Bytes>) -> bool {
    use ErrorCode::{InvalidRequest, NotFound, WrongCluster, WrongGroup, WrongIncarnation};

    // Another kind of service lacks the route, and another node's foreman finds an announcement invalid.
    let codes = [WrongIncarnation, WrongCluster, WrongGroup, NotFound, InvalidRequest];
    response.status().is_client_error()
        && serde_json::from_slice::<Problem>(response.body())
            .is_ok_and(|problem| codes.contains(&problem.code))
}

fn broken(peer: &str, detail: String) -> TransportError {
    TransportError::Broken { peer: peer.to_owned(), detail }
}

fn body_detail(error: &(dyn std::error::Error + Send + Sync + 'static)) -> String {
    if error.is::<LengthLimitError>() {
        format!("the answer is larger than {ANSWER_LIMIT} bytes")
    } else {
        error.to_string()
    }
}

fn note(span: &Span, result: Result<http::StatusCode, &TransportError>) {
    match result {
        Ok(status) => plinth_telemetry::record_status(span, status, true),
        Err(error) => plinth_telemetry::record_error(span, error),
    }
}
