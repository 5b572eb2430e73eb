//! HTTP/2 connections, over pipes in memory and with a paused clock.

use std::convert::Infallible;
use std::future::{pending, poll_fn, ready};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::body::Body;
use axum::extract::Path;
use axum::routing::get;
use axum::{Extension, Router};
use bytes::Bytes;
use futures::{StreamExt as _, stream};
use h2::client::{ResponseFuture, SendRequest};
use http::{Method, Request, StatusCode};
use plinth_runtime::{Scope, ScopeGuard};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, duplex};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use super::activity::STALL_LIMIT;
use super::connection::{IDLE_LIMIT, Protocols};
use super::{PortSettings, StallPolicy, Urgency};
use crate::connections::Connections;
use crate::extract::BODY_TIME;

const LARGE: usize = 1 << 20;

/// Lets a response pause until its memory is needed.
#[derive(Default)]
struct ListPolicy {
    is_needed: AtomicBool,
}

impl StallPolicy for ListPolicy {
    fn urgency(&self) -> Urgency {
        if self.is_needed.load(Ordering::Relaxed) { Urgency::High } else { Urgency::None }
    }

    fn prefers_reset(&self) -> bool {
        true
    }
}

struct Server {
    protocols: Arc<Protocols<Router>>,
    /// The policy of `/list/{pieces}`.
    lists: Arc<ListPolicy>,
    scope: Scope,
    _guard: ScopeGuard,
}

impl Server {
    fn new() -> Server {
        let events = || stream::iter([Ok::<_, Infallible>("first")]).chain(stream::pending());
        let pieces = || stream::iter((0..16).map(|_| Ok::<_, Infallible>(vec![0; LARGE / 16])));
        let lists = Arc::new(ListPolicy::default());
        let policy = Arc::downgrade(&lists);
        let list = move |Path(count): Path<usize>| {
            let policy: Arc<dyn StallPolicy> = policy.upgrade().unwrap();
            ready((Extension(policy), Body::from_stream(pieces().take(count))))
        };
        let router = Router::new()
            .route("/list/{pieces}", get(list))
            .route("/small", get(async || "hello"))
            .route("/large", get(async move || Body::from_stream(pieces())))
            .route("/events", get(async move || Body::from_stream(events())))
            .route("/never", get(pending::<()>));
        let (scope, guard) = Scope::new();
        let protocols =
            Arc::new(Protocols::new(scope.clone(), PortSettings::default(), None, router));
        Server { protocols, lists, scope, _guard: guard }
    }

    /// Returns the client's end of a connection, and the task that serves it.
    fn accept(&self) -> (DuplexStream, JoinHandle<Option<()>>) {
        let (near, far) = duplex(1 << 16);
        let protocols = Arc::clone(&self.protocols);
        let serving = self.scope.spawn("server", async move {
            let from = ([127, 0, 0, 1], 1).into();
            protocols.serve(Box::new(far), from, false, &Connections::default()).await;
        });
        (near, serving)
    }

    async fn connect(&self, stream_window: u32) -> (SendRequest<Bytes>, JoinHandle<Option<()>>) {
        let (stream, serving) = self.accept();
        let mut builder = h2::client::Builder::new();
        let (client, connection) =
            builder.initial_window_size(stream_window).handshake(stream).await.unwrap();
        drop(self.scope.spawn("client", connection));
        (client, serving)
    }
}

async fn send(client: &SendRequest<Bytes>, method: Method, path: &str) -> ResponseFuture {
    let request = Request::builder().method(method).uri(format!("http://localhost{path}"));
    let mut client = client.clone().ready().await.unwrap();
    client.send_request(request.body(()).unwrap(), true).unwrap().0
}

/// Reads a body, pausing before each frame. Returns its length.
async fn read(response: ResponseFuture, pause: Duration) -> usize {
    let (mut body, mut bytes) = (response.await.unwrap().into_body(), 0);
    while let Some(data) = body.data().await {
        let data = data.unwrap();
        sleep(pause).await;
        body.flow_control().release_capacity(data.len()).unwrap();
        bytes += data.len();
    }
    bytes
}

#[tokio::test(start_paused = true)]
async fn a_stalled_stream_closes_its_connection() {
    // With a window of one byte, the connection takes the whole small body and drops it.
    for (path, window) in [("/large", 1 << 14), ("/small", 0), ("/small", 1)] {
        let (server, began) = (Server::new(), Instant::now());
        let (client, serving) = server.connect(window).await;
        let _unread = send(&client, Method::GET, path).await.await.unwrap();
        assert_eq!(serving.await.unwrap(), Some(()));
        assert_eq!(began.elapsed().as_secs(), STALL_LIMIT.as_secs(), "{path} with {window}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_response_that_prefers_a_reset_pauses_until_its_memory_is_needed() {
    // With one piece, hyper has taken the whole body when the client pauses.
    for pieces in [1, 16] {
        let (server, path) = (Server::new(), format!("/list/{pieces}"));
        let (client, serving) = server.connect(1 << 14).await;
        let resumed = send(&client, Method::GET, &path).await;
        let mut unread = send(&client, Method::GET, &path).await.await.unwrap().into_body();
        sleep(10 * STALL_LIMIT).await;
        assert_eq!(read(resumed, Duration::ZERO).await, pieces * LARGE / 16);

        // The client that has just resumed counts as a slow reader, but its other stream has long stalled.
        server.lists.is_needed.store(true, Ordering::Relaxed);
        sleep(Duration::from_secs(1)).await;
        assert_eq!(Arc::strong_count(&server.lists), 1, "the response is freed");
        let error = loop {
            if let Err(error) = unread.data().await.expect("the stream ended normally") {
                break error;
            }
        };
        assert_eq!(error.reason(), Some(h2::Reason::CANCEL));

        assert_eq!(read(send(&client, Method::GET, "/small").await, Duration::ZERO).await, 5);
        assert!(!serving.is_finished());
    }
}

#[tokio::test(start_paused = true)]
async fn slow_readers_and_quiet_watches_keep_their_connection() {
    let server = Server::new();
    let (client, serving) = server.connect(1 << 14).await;
    let mut events = send(&client, Method::GET, "/events").await.await.unwrap().into_body();
    assert_eq!(events.data().await.unwrap().unwrap(), "first");
    assert_eq!(read(send(&client, Method::GET, "/large").await, STALL_LIMIT / 10).await, LARGE);
    sleep(10 * IDLE_LIMIT).await;
    assert!(!serving.is_finished());
    assert_eq!(read(send(&client, Method::GET, "/small").await, Duration::ZERO).await, 5);
    assert_eq!(read(send(&client, Method::HEAD, "/small").await, Duration::ZERO).await, 0);
}

#[tokio::test(start_paused = true)]
async fn idle_and_silent_connections_are_closed() {
    let (server, began) = (Server::new(), Instant::now());
    let (_silent, serving) = server.accept();
    assert_eq!(serving.await.unwrap(), Some(()));
    assert_eq!(began.elapsed(), IDLE_LIMIT);

    let (client, serving) = server.connect(1 << 14).await;
    read(send(&client, Method::GET, "/small").await, Duration::ZERO).await;
    assert_eq!(serving.await.unwrap(), Some(()));
    assert_eq!(began.elapsed(), 3 * IDLE_LIMIT);
}

/// A TCP socket that is closed too early responds to a late frame with a reset, which discards unsent responses.
#[tokio::test(start_paused = true)]
async fn a_finished_connection_takes_late_frames_until_its_client_closes() {
    const SETTINGS: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
    const GET_SMALL: &[u8] = b"\0\0\x0a\x01\x05\0\0\0\x01\x82\x86\x04\x06/small";
    const GOAWAY: &[u8] = b"\0\0\x08\x07\0\0\0\0\0\0\0\0\0\0\0\0\0";
    const WINDOW_UPDATE: &[u8] = b"\0\0\x04\x08\0\0\0\0\0\0\0\0\x05";

    for does_close in [true, false] {
        let server = Server::new();
        let (mut client, serving) = server.accept();
        client.write_all(&[SETTINGS, GET_SMALL].concat()).await.unwrap();
        let mut received = Vec::new();
        while !received.windows(5).any(|bytes| bytes == b"hello") {
            assert_ne!(client.read_buf(&mut received).await.unwrap(), 0);
        }

        client.write_all(GOAWAY).await.unwrap();
        client.read_to_end(&mut received).await.unwrap();
        let finished = Instant::now();
        sleep(IDLE_LIMIT / 2).await;
        client.write_all(WINDOW_UPDATE).await.expect("the server has closed its socket");

        if does_close {
            client.shutdown().await.unwrap();
        }
        assert_eq!(serving.await.unwrap(), Some(()));
        assert_eq!(finished.elapsed(), if does_close { IDLE_LIMIT / 2 } else { IDLE_LIMIT });
    }
}

#[tokio::test(start_paused = true)]
async fn streams_are_limited_across_connections() {
    let server = Server::new();
    let (mut clients, mut waiting) = (Vec::new(), Vec::new());
    let PortSettings { streams, connection_streams, .. } = PortSettings::default();
    for _ in 0..streams / connection_streams as usize {
        let (client, _) = server.connect(1 << 14).await;
        for _ in 0..connection_streams {
            waiting.push(send(&client, Method::GET, "/never").await);
        }
        clients.push(client);
    }
    let (late, _) = server.connect(1 << 14).await;
    sleep(Duration::from_secs(1)).await;
    let refused = send(&late, Method::GET, "/small").await.await.unwrap_err();
    assert_eq!(refused.reason(), Some(h2::Reason::REFUSED_STREAM));

    // Cancelling all at once costs neither the connection nor any permit.
    drop(waiting);
    sleep(Duration::from_secs(1)).await;
    for client in clients.into_iter().chain([late]) {
        assert_eq!(read(send(&client, Method::GET, "/small").await, Duration::ZERO).await, 5);
    }
}

#[tokio::test(start_paused = true)]
async fn a_refused_upload_is_read_before_the_response() {
    let server = Server::new();
    let (client, _) = server.connect(1 << 14).await;
    let start_upload = async |method: Method| {
        let request = Request::builder().method(method).uri("http://localhost/small");
        client
            .clone()
            .ready()
            .await
            .unwrap()
            .send_request(request.body(()).unwrap(), false)
            .unwrap()
    };

    // Like httpx, this client sends the whole body before it looks at the response.
    let ((response, mut upload), mut sent) = (start_upload(Method::PUT).await, 0);
    while sent < LARGE {
        upload.reserve_capacity(LARGE - sent);
        let capacity = poll_fn(|task| upload.poll_capacity(task)).await;
        let bytes = capacity.expect("the server reset the stream").unwrap();
        sent += bytes;
        upload.send_data(vec![0; bytes].into(), sent == LARGE).unwrap();
    }
    assert_eq!(response.await.unwrap().status(), StatusCode::METHOD_NOT_ALLOWED);

    // A body that never ends delays the response by no more than its time limit.
    let (began, (response, _upload)) = (Instant::now(), start_upload(Method::PUT).await);
    assert_eq!(response.await.unwrap().status(), StatusCode::METHOD_NOT_ALLOWED);
    assert_eq!(began.elapsed().as_secs(), BODY_TIME.as_secs());

    let (began, (response, _upload)) = (Instant::now(), start_upload(Method::GET).await);
    assert_eq!(response.await.unwrap().status(), StatusCode::OK);
    assert_eq!(began.elapsed().as_secs(), 0, "a success does not wait");
}
