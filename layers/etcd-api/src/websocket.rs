//! Carries the streams of the JSON API over WebSocket, as etcd does.
//!
//! An accepted connection becomes one ordinary POST. The client's messages form its body, and each line of the response becomes
//! a text message. Limits, credentials and metrics are therefore those of any other stream. An error is the last message.
//!
//! `frames` has the wire format. It passes a response's bytes on without a copy, so that they stay within their memory budget.

mod frames;

use std::io;
use std::net::IpAddr;
use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::{Buf as _, Bytes};
use futures::{Stream, StreamExt as _, stream};
use http::{
    HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode, Uri, header,
};
use http_body::Body as _;
use http_body_util::BodyExt as _;
use plinth_access::gatekeeper::TokenIdentity;
use plinth_access::sessions::is_session;
use plinth_etcd::Encoding;
use plinth_service::{Peer, StallPolicy, Upgrade, Urgency};
use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, BufReader};
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::dispatch::Dispatcher;
use super::input::Source;
use super::methods::{self, METHODS, Shape};
use super::output::Body;
use super::server::Server;
use frames::{Frame, Incoming, NORMAL_CLOSURE, Opcode, PROTOCOL_ERROR};

/// The constant of the handshake, from RFC 6455.
const KEY_SUFFIX: &[u8] = b"258EAFA5-E914-47DA-95CA-C5AB0DC85B11";
/// The silence after which a client is pinged. Without any traffic, a vanished client's watches would stay open.
const PING_AFTER: Duration = Duration::from_secs(60);
/// How long a write may make no progress while other responses wait for its memory.
const URGENT_STALL_LIMIT: Duration = Duration::from_secs(5);
/// How long the client has to confirm a close. Closing a socket with unread data could discard the last message.
const CLOSE_WAIT: Duration = Duration::from_secs(1);
/// Tens of thousands of connections may be idle, and requests are small.
const READ_BUFFER: usize = 512;

/// The policy of a connection's response, once that has begun.
type Policy = OnceLock<Arc<dyn StallPolicy>>;

/// A valid request for a WebSocket.
pub(super) struct WebSocket {
    upgrade: Upgrade,
    /// The value of `Sec-WebSocket-Accept`.
    proof: HeaderValue,
}

impl WebSocket {
    /// Recognizes a request to open a streaming method as a WebSocket. Any other request remains an ordinary one.
    pub(super) fn requested<B>(peer: &Peer, request: &mut Request<B>) -> Option<WebSocket> {
        let headers = request.headers();
        let is_handshake =
            headers.get(header::UPGRADE)?.as_bytes().eq_ignore_ascii_case(b"websocket")
                && headers.get(header::SEC_WEBSOCKET_VERSION)? == "13"
                && request.method() == Method::GET;
        let index = methods::find(Encoding::Json, request.uri().path()).ok()?;
        if !is_handshake || METHODS[index].shape == Shape::Unary {
            return None;
        }
        let proof = proof(headers.get(header::SEC_WEBSOCKET_KEY)?.as_bytes()).parse().ok()?;

        // A full port must not keep the connection. It refuses the POST with the reason.
        *request.method_mut() = Method::POST;
        if peer.is_excess {
            return None;
        }
        Some(WebSocket { upgrade: Upgrade::take(request)?, proof })
    }

    /// Starts the task that serves the connection, and returns the response that completes the handshake.
    pub(super) fn accept(
        self,
        server: Arc<Server>,
        calls: Dispatcher,
        peer: Arc<Peer>,
        mut request: Request<()>,
    ) -> Response<Body> {
        let mut response = Response::new(Body::Whole { data: None, has_trailers: false });
        *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
        let headers = response.headers_mut();
        headers.insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
        headers.insert(header::UPGRADE, HeaderValue::from_static("websocket"));
        headers.insert(header::SEC_WEBSOCKET_ACCEPT, self.proof);

        request.headers_mut().remove(header::CONTENT_TYPE);
        if let Some(token) = subprotocol_token(request.headers()) {
            request.headers_mut().insert(header::AUTHORIZATION, token);
            headers.insert(header::SEC_WEBSOCKET_PROTOCOL, HeaderValue::from_static("Bearer"));
        }

        let scope = server.gateway.context.scope().clone();
        let (requests, body) = mpsc::channel(1);
        let responding = Box::pin(async move {
            check_origin(&server, request.headers_mut()).await;
            calls.dispatch(peer, request.map(|()| Source::WebSocket(body))).await
        });
        let serving = self.upgrade.serve(move |socket| serve(socket, requests, responding));
        drop(scope.spawn("WebSocket", serving));
        response
    }
}

fn proof(key: &[u8]) -> String {
    STANDARD.encode(digest(&SHA1_FOR_LEGACY_USE_ONLY, &[key, KEY_SUFFIX].concat()))
}

/// Returns the token in `Sec-WebSocket-Protocol: Bearer, TOKEN`, which is the only header that a browser can set. etcd also
/// accepts a cookie, but a browser would send that on behalf of any page.
fn subprotocol_token(headers: &HeaderMap) -> Option<HeaderValue> {
    let protocols = headers.get(header::SEC_WEBSOCKET_PROTOCOL)?.as_bytes();
    HeaderValue::from_bytes(protocols.strip_prefix(b"Bearer,")?.trim_ascii()).ok()
}

/// Prepares the headers for the dispatcher, which refuses a request that has an origin and no token.
async fn check_origin(server: &Server, headers: &mut HeaderMap) {
    if !headers.contains_key(header::ORIGIN) {
        return;
    }
    if is_own_origin(headers, &server.url) {
        headers.remove(header::ORIGIN);
        return;
    }

    // Unlike with a POST, any page can send a token here, and a cluster without secrets accepts any token as the
    // administrator's. Only a user's token shows that the page is trusted.
    let Some(token) = headers.get(header::AUTHORIZATION).cloned() else { return };
    let token = token.as_bytes();
    let token = token.strip_prefix(b"Bearer ").unwrap_or(token);
    let has_user = if is_session(token) {
        let (gatekeeper, within) = (&server.gateway.gatekeeper, server.gateway.engine.deadline());
        matches!(gatekeeper.find_session(token, None, within).await, Ok(TokenIdentity::Proven(..)))
    } else {
        matches!(server.shell.identify(token).await, Ok((_, Some(_))))
    };
    if !has_user {
        headers.remove(header::AUTHORIZATION);
    }
}

/// Returns true if the origin is this port itself, which serves no page. Many libraries send that origin. A foreign host name
/// does not qualify, since a page can point its own name at this address.
fn is_own_origin(headers: &HeaderMap, own_url: &str) -> bool {
    let text = |name: HeaderName| headers.get(name).and_then(|value| value.to_str().ok());
    let origin = text(header::ORIGIN).and_then(|origin| origin.parse::<Uri>().ok());
    let Some(authority) = origin.as_ref().and_then(Uri::authority) else { return false };

    let host = authority.host();
    let is_own_host = host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok()
        || host == "localhost"
        || own_url.parse::<Uri>().is_ok_and(|own| own.host() == Some(host));
    is_own_host && text(header::HOST) == Some(authority.as_str())
}

/// Serves a connection until either side closes it. Returning drops the response, which cancels the call.
async fn serve(
    socket: plinth_runtime::Stream,
    requests: mpsc::Sender<Bytes>,
    responding: impl Future<Output = Response<Body>>,
) {
    let (reader, writer) = tokio::io::split(socket);
    let (replies, mut unsent_replies) = mpsc::channel(1);
    let policy = Policy::new();

    let unsent_replies = stream::poll_fn(move |task| unsent_replies.poll_recv(task));
    let outgoing = stream::select(unsent_replies, response_frames(responding, &policy));
    let mut receiving = pin!(receive(reader, requests, replies));
    let sent = tokio::select! {
        biased;
        sent = send(writer, outgoing, &policy) => sent,
        _ = &mut receiving => return,
    };

    match sent {
        Ok(()) => drop(timeout(CLOSE_WAIT, receiving).await),
        // Clients that leave or are slow are routine.
        Err(error) => tracing::debug!(
            target: crate::LOG_TARGET,
            %error,
            "a WebSocket ended with an error"
        ),
    }
}

/// Reads frames until the connection ends. Data goes to `requests`, and the responses to control frames go to `replies`.
async fn receive(
    reader: impl AsyncRead + Unpin,
    requests: mpsc::Sender<Bytes>,
    replies: mpsc::Sender<Frame>,
) -> io::Result<()> {
    let mut reader = BufReader::with_capacity(READ_BUFFER, reader);

    // Either receiver may be gone: most methods read only one message, and this gateway may have closed first.
    let code = loop {
        let Some(mut frame) = Incoming::read(&mut reader).await? else { break PROTOCOL_ERROR };
        match frame.opcode {
            // Requests are JSON objects, which need no boundaries between them.
            Opcode::Text | Opcode::Binary | Opcode::Continuation => {
                while let Some(chunk) = frame.next_chunk(&mut reader).await? {
                    let _ = requests.send(chunk).await;
                }
            }
            Opcode::Ping => {
                let payload = frame.next_chunk(&mut reader).await?.unwrap_or_default();
                let _ = replies.send(Frame::control(Opcode::Pong, payload)).await;
            }
            Opcode::Pong => drop(frame.next_chunk(&mut reader).await?),
            Opcode::Close => break NORMAL_CLOSURE,
        }
    };

    let _ = replies.send(Frame::close(code)).await;
    tokio::io::copy(&mut reader, &mut tokio::io::sink()).await.map(drop)
}

/// Runs the call, and yields its response as frames. The last one closes the connection.
fn response_frames(
    responding: impl Future<Output = Response<Body>>,
    policy: &Policy,
) -> impl Stream<Item = Frame> {
    async_stream::stream! {
        let (mut head, mut body) = responding.await.into_parts();
        if let Some(own) = head.extensions.remove::<Arc<dyn StallPolicy>>() {
            let _ = policy.set(own);
        }
        drop(head);

        // Streams put each message into one chunk, and thus into one frame. Some clients cannot join frames.
        let mut opcode = Opcode::Text;
        while let Some(Ok(chunk)) = body.frame().await {
            let Ok(mut payload) = chunk.into_data() else { continue };
            let ends_line = payload.ends_with(b"\n");
            payload.truncate(payload.len() - usize::from(ends_line));

            let is_final = ends_line || body.is_end_stream();
            yield Frame { opcode, is_final, payload };
            opcode = if is_final { Opcode::Text } else { Opcode::Continuation };
        }
        yield Frame::close(NORMAL_CLOSURE);
    }
}

/// Writes frames up to the first one that closes the connection.
async fn send(
    mut writer: impl AsyncWrite + Unpin,
    frames: impl Stream<Item = Frame>,
    policy: &Policy,
) -> io::Result<()> {
    let mut frames = pin!(frames);
    loop {
        let frame = match timeout(PING_AFTER, frames.next()).await {
            Ok(frame) => frame.unwrap_or_else(|| Frame::close(NORMAL_CLOSURE)),
            Err(_) => Frame::control(Opcode::Ping, Bytes::new()),
        };
        let is_last = frame.opcode == Opcode::Close;

        let mut unsent = frame.encode();
        while unsent.has_remaining() {
            if unless_stalled(writer.write_buf(&mut unsent), policy).await? == 0 {
                return Err(io::ErrorKind::WriteZero.into());
            }
        }
        drop(unsent);
        unless_stalled(writer.flush(), policy).await?;

        if is_last {
            return writer.shutdown().await;
        }
    }
}

/// Awaits a write, and fails if the client stalls it while others need the response's memory. The socket itself limits
/// other stalls.
async fn unless_stalled<T>(
    write: impl Future<Output = io::Result<T>>,
    policy: &Policy,
) -> io::Result<T> {
    let mut write = pin!(write);
    loop {
        if let Ok(result) = timeout(URGENT_STALL_LIMIT, &mut write).await {
            return result;
        }
        if policy.get().is_some_and(|policy| policy.urgency() == Urgency::High) {
            tracing::warn!(
                target: crate::LOG_TARGET,
                "closing the WebSocket of a client that does not read its responses"
            );
            return Err(io::ErrorKind::TimedOut.into());
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;

    #[test]
    fn the_proof_matches_the_example_of_the_standard() {
        assert_eq!(proof(b"dGhlIHNhbXBsZSBub25jZQ=="), "s3pPLMBiTxaQ9kYGzzhZRbK+xOo=");
    }

    #[test]
    fn only_an_origin_that_cannot_be_a_page_is_the_ports_own() {
        for (origin, host, is_own) in [
            ("http://10.0.0.1:2379", "10.0.0.1:2379", true),
            ("http://[::1]:2379", "[::1]:2379", true),
            ("http://localhost:2379", "localhost:2379", true),
            ("https://db.example:2379", "db.example:2379", true),
            ("http://localhost:8080", "localhost:2379", false),
            ("http://page.example:2379", "page.example:2379", false),
            ("null", "localhost:2379", false),
        ] {
            let headers = [(header::ORIGIN, origin), (header::HOST, host)];
            let headers = headers.map(|(name, value)| (name, HeaderValue::from_static(value)));
            let headers = HeaderMap::from_iter(headers);
            assert_eq!(is_own_origin(&headers, "https://db.example:2379"), is_own, "{origin}");
        }
    }

    struct NeededAfter(Instant);

    impl StallPolicy for NeededAfter {
        fn urgency(&self) -> Urgency {
            if Instant::now() >= self.0 { Urgency::High } else { Urgency::None }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_that_does_not_read_is_dropped_once_its_memory_is_needed() {
        let (began, patience) = (Instant::now(), 4 * URGENT_STALL_LIMIT);
        let policy = Policy::from(Arc::new(NeededAfter(began + patience)) as Arc<dyn StallPolicy>);
        let (socket, _client) = tokio::io::duplex(16);
        let frame = Frame { opcode: Opcode::Text, is_final: true, payload: vec![b'x'; 100].into() };

        let error = send(socket, stream::iter([frame]), &policy).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
        assert_eq!(began.elapsed().as_secs(), patience.as_secs());
    }
}
