//! The limits of etcd's port. Connections are in memory and the clock is paused, so that time limits pass at once.

mod monitoring;
mod websocket;

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::{self, BoxStream};
use futures::{FutureExt as _, StreamExt as _};
use http::{Request, Response};
use http_body::Frame;
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::Incoming;
use hyper::client::conn::http2::{self, SendRequest};
use hyper_util::rt::{TokioExecutor, TokioIo};
use plinth_etcd::{Code, Compare, Encoding, MemberListRequest, MemberListResponse, TxnRequest};
use plinth_gateway::{Config, EtcdConfig, EtcdPort};
use plinth_runtime::{Accept, Runtime, Scope, ScopeGuard, Stream};
use plinth_service::{Context, Host, HostOptions, Secrets};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};

const MEMBER_LIST: &str = "/etcdserverpb.Cluster/MemberList";
const KEEP_ALIVE: &str = "/etcdserverpb.Lease/LeaseKeepAlive";
const HEALTH_CHECK: &str = "/grpc.health.v1.Health/Check";
const SERVING: &[u8] = &[0, 0, 0, 0, 2, 8, 1];
const LEFT_OPEN: Option<Duration> = Some(Duration::from_secs(3_600));
const EMPTY_MESSAGE: &[u8] = &[0; 5];
const ADDRESS: SocketAddr =
    SocketAddr::new(std::net::IpAddr::V4(std::net::Ipv4Addr::LOCALHOST), 2379);

type Body = StreamBody<BoxStream<'static, io::Result<Frame<Bytes>>>>;

struct Pipes(mpsc::UnboundedReceiver<DuplexStream>);

impl Accept for Pipes {
    fn accept(&mut self) -> BoxFuture<'_, io::Result<(Stream, SocketAddr)>> {
        async {
            Ok((Box::new(self.0.recv().await.ok_or(io::ErrorKind::BrokenPipe)?) as Stream, ADDRESS))
        }
        .boxed()
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(ADDRESS)
    }
}

/// A gateway that knows no coordinator. It permits two short calls and eight streams.
struct Gateway {
    context: Context,
    pipes: mpsc::UnboundedSender<DuplexStream>,
    scope: Scope,
    _end: ScopeGuard,
}

impl Gateway {
    /// The member list repeats `url` twice, which is the only way to a large response without a cluster.
    async fn start(url: &str) -> Gateway {
        Gateway::with(url, EtcdConfig { streams: 8, ..EtcdConfig::default() }).await
    }

    async fn with(url: &str, etcd: EtcdConfig) -> Gateway {
        let options = HostOptions {
            service: "gateway-1@node-1".parse().unwrap(),
            bind: "127.0.0.1:0".to_owned(),
            advertise: None,
            cluster: None,
            secrets: Secrets::default(),
        };
        let host = Host::bind(Runtime::real(), options).await.unwrap();
        let ((scope, _end), (pipes, accepted), context) =
            (Scope::new(), mpsc::unbounded_channel(), host.context());
        let port = EtcdPort {
            listener: Box::new(Pipes(accepted)),
            url: url.to_owned(),
            tls: None,
            requires_credentials: false,
        };
        let config =
            Config { requests: 1, etcd, answer_bytes: 1 << 20, ..Config::new(Vec::new(), None) };
        drop(scope.spawn("gateway", plinth_gateway::serve_with_etcd(host, config, Some(port))));
        Gateway { context, pipes, scope, _end }
    }

    fn connect(&self) -> DuplexStream {
        let (ours, theirs) = tokio::io::duplex(64 << 10);
        self.pipes.send(theirs).unwrap();
        ours
    }

    async fn client(&self) -> Client {
        self.client_with_window(64 << 10).await
    }

    async fn client_with_window(&self, bytes: u32) -> Client {
        let mut builder = http2::Builder::new(TokioExecutor::new());
        let handshake =
            builder.initial_stream_window_size(bytes).handshake(TokioIo::new(self.connect()));
        let (sender, connection) = handshake.await.unwrap();
        drop(self.scope.spawn("client", connection));
        Client(sender)
    }

    /// Sends raw bytes, and returns everything until the gateway closes the connection.
    async fn exchange(&self, request: &str) -> String {
        let (mut stream, mut response) = (self.connect(), Vec::new());
        stream.write_all(request.as_bytes()).await.unwrap();
        timeout(Duration::from_secs(61), stream.read_to_end(&mut response))
            .await
            .expect("closed")
            .unwrap();
        String::from_utf8_lossy(&response).into_owned()
    }
}

struct Client(SendRequest<Body>);

impl Client {
    /// With `cancel_after`, the request stays open for that time and is then reset.
    fn send(
        &self,
        path: &str,
        headers: &[(&str, &str)],
        body: &'static [u8],
        cancel_after: Option<Duration>,
    ) -> BoxFuture<'static, Response<Incoming>> {
        let request =
            Request::post(format!("http://etcd{path}")).header("content-type", "application/grpc");
        let request =
            headers.iter().fold(request, |request, (name, value)| request.header(*name, *value));
        let rest =
            stream::iter(cancel_after).then(sleep).map(|()| Err(io::Error::other("cancelled")));
        let frames = stream::iter([Ok(Frame::data(Bytes::from_static(body)))]).chain(rest);
        self.0
            .clone()
            .send_request(request.body(StreamBody::new(frames.boxed())).unwrap())
            .map(Result::unwrap)
            .boxed()
    }

    async fn call(&self, path: &str) -> (Code, String) {
        status(self.send(path, &[], EMPTY_MESSAGE, None).await).await
    }

    async fn open_stream(&self, headers: &[(&str, &str)]) -> Response<Incoming> {
        self.send(KEEP_ALIVE, headers, b"", LEFT_OPEN).await
    }
}

/// Reads a call to its end.
async fn status(response: Response<Incoming>) -> (Code, String) {
    let (head, body) = response.into_parts();
    let body =
        timeout(Duration::from_secs(60), body.collect()).await.expect("the call ends").unwrap();
    let status = tonic::Status::from_header_map(body.trailers().unwrap_or(&head.headers)).unwrap();
    (status.code(), status.message().to_owned())
}

#[tokio::test(start_paused = true)]
async fn authentication_cannot_be_enabled_without_a_cluster_secret() {
    let gateway = Gateway::start("url").await;
    let (code, message) = gateway.client().await.call("/etcdserverpb.Auth/AuthEnable").await;
    assert!(code == Code::FailedPrecondition && message.contains("--secret-file"), "{message}");
}

#[tokio::test(start_paused = true)]
async fn one_port_serves_grpc_and_json_and_counts_both() {
    let gateway = Gateway::start("http://here:2379").await;
    let client = gateway.client().await;
    let body = client
        .send(MEMBER_LIST, &[], EMPTY_MESSAGE, None)
        .await
        .collect()
        .await
        .unwrap()
        .to_bytes();
    let listed: MemberListResponse = Encoding::Grpc.decode(body).unwrap().message;
    assert_eq!(listed.members[0].client_urls, ["http://here:2379"]);

    let post = |path: &str, header: &str| {
        format!("POST {path} HTTP/1.1\r\n{header}connection: close\r\n\r\n")
    };
    let json = gateway.exchange(&post("/v3beta/cluster/member/list", "")).await;
    assert!(json.ends_with(&serde_json::to_string(&listed).unwrap()), "{json}");
    let from_page = gateway
        .exchange(&post("/v3/cluster/member/list", "origin: http://other.example\r\n"))
        .await;
    assert!(from_page.starts_with("HTTP/1.1 403"), "{from_page}");
    let series = gateway.context.metrics().series("http_requests_total");
    let counts: Vec<_> =
        series.iter().map(|it| (&*it.labels["route"], &*it.labels["status"], it.count)).collect();
    assert_eq!(
        counts,
        [("/v3/cluster/member/list", "200", 2), ("/v3/cluster/member/list", "403", 1)]
    );

    let health = gateway.exchange("GET /health HTTP/1.0\r\n\r\n").await;
    assert!(health.contains(" 503 ") && health.contains(r#""health":"false""#), "{health}");
    let (code, message) = client.call("/etcdserverpb.Maintenance/Downgrade").await;
    assert!(code == Code::Unimplemented && message.contains("plinth config"), "{message}");
}

#[tokio::test(start_paused = true)]
async fn streams_are_limited_apart_from_short_calls() {
    let gateway = Gateway::start("url").await;
    let client = gateway.client().await;
    let _brief = client.send(KEEP_ALIVE, &[], b"", Some(Duration::from_secs(10))).await;
    let open = futures::future::join_all((0..7).map(|_| client.open_stream(&[]))).await;
    assert!(open.iter().all(|response| !response.headers().contains_key("grpc-status")));
    assert_eq!(status(client.open_stream(&[]).await).await.0, Code::ResourceExhausted);
    assert_eq!(client.call(MEMBER_LIST).await.0, Code::Ok);
    // A cancelled stream returns its permit. The paused clock moves only once the gateway is idle.
    sleep(Duration::from_secs(11)).await;
    assert_eq!(
        status(client.open_stream(&[("grpc-timeout", "2S")]).await).await.0,
        Code::DeadlineExceeded
    );
}

#[tokio::test(start_paused = true)]
async fn slow_senders_lose_their_calls_and_connections() {
    let gateway = Gateway::start("url").await;
    let (client, began) = (gateway.client().await, Instant::now());
    let slow = [MEMBER_LIST, MEMBER_LIST, KEEP_ALIVE]
        .map(|path| client.send(path, &[], &[0, 0, 0, 0, 9], LEFT_OPEN));
    assert_eq!(gateway.client().await.call(MEMBER_LIST).await.0, Code::ResourceExhausted);
    assert_eq!(client.call(HEALTH_CHECK).await.0, Code::Ok, "a probe needs no permit");
    for call in slow {
        assert_eq!(status(call.await).await.0, Code::Cancelled);
    }
    assert_eq!(began.elapsed().as_secs(), 30);
    assert_eq!(client.call(MEMBER_LIST).await.0, Code::Ok);
    for start in
        ["", "PRI * HTTP", "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", "POST /v3/kv/put HTTP/1.1\r\n"]
    {
        assert!(!gateway.exchange(start).await.contains("200"), "{start}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_preface_of_http2_may_arrive_in_pieces() {
    const SETTINGS: u8 = 4;
    let gateway = Gateway::start("url").await;
    for bytes in 1..=24 {
        let mut stream = gateway.connect();
        for piece in b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".chunks(bytes) {
            stream.write_all(piece).await.unwrap();
            sleep(Duration::from_millis(1)).await;
        }
        let mut frame_header = [0; 9];
        stream.read_exact(&mut frame_header).await.unwrap();
        assert_eq!(frame_header[3], SETTINGS, "pieces of {bytes} bytes");
    }
}

#[tokio::test(start_paused = true)]
async fn a_client_that_does_not_read_is_disconnected_and_frees_its_memory() {
    // One response takes more than half of the budget.
    let gateway = Gateway::start(&"u".repeat(300 << 10)).await;
    let (stalled, other, began) = (gateway.client().await, gateway.client().await, Instant::now());
    let unread = stalled.send(MEMBER_LIST, &[], EMPTY_MESSAGE, None).await;
    assert_eq!(other.call(MEMBER_LIST).await.0, Code::Ok);
    assert_eq!(began.elapsed().as_secs(), 2, "the memory was needed");
    assert!(unread.collect().await.is_err());
    for (pause, is_served) in [(29, true), (31, false)] {
        let unread = other.send(MEMBER_LIST, &[], EMPTY_MESSAGE, None).await;
        sleep(Duration::from_secs(pause)).await;
        assert_eq!(unread.collect().await.is_ok(), is_served, "after {pause} s");
    }
}

#[tokio::test(start_paused = true)]
async fn streams_end_when_they_lack_a_required_leader_or_the_gateway_stops() {
    let gateway = Gateway::start("url").await;
    let (client, required) = (gateway.client().await, [("hasleader", "true")]);
    let (patient, impatient) = (client.open_stream(&[]).await, client.open_stream(&required).await);
    let no_leader = (Code::Unavailable, "etcdserver: no leader".to_owned());
    assert!(!impatient.headers().contains_key("grpc-status"), "the first probe has not failed yet");
    assert_eq!(status(impatient).await, no_leader);
    let request = Encoding::Grpc.encode(&MemberListRequest::default()).leak();
    assert_eq!(status(client.send(MEMBER_LIST, &required, request, None).await).await, no_leader);
    gateway.context.request_stop();
    assert_eq!(status(patient).await, (Code::Unavailable, "etcdserver: server stopped".to_owned()));
}

#[tokio::test(start_paused = true)]
async fn a_full_port_refuses_calls_at_once_and_serves_probes() {
    let gateway =
        Gateway::with("url", EtcdConfig { connections: 1, ..EtcdConfig::default() }).await;
    let (admitted, began) = (gateway.client().await, Instant::now());
    let mut silent: Vec<_> = (0..300).map(|_| gateway.connect()).collect();

    assert!(gateway.exchange("GET /livez HTTP/1.1\r\n\r\n").await.starts_with("HTTP/1.1 200"));
    assert_eq!(gateway.client().await.call(HEALTH_CHECK).await.0, Code::Ok);
    let (code, message) = gateway.client().await.call(MEMBER_LIST).await;
    assert!(code == Code::Unavailable && message.contains("--etcd-max-connections"), "{message}");
    assert_eq!(admitted.call(MEMBER_LIST).await.0, Code::Ok);

    // The oldest silent connections have been displaced, and the others end soon.
    assert!(silent[0].read_u8().await.is_err());
    assert_eq!(began.elapsed().as_secs(), 0);
    assert!(silent[299].read_u8().await.is_err());
    assert_eq!(began.elapsed().as_secs(), 10);

    drop(admitted);
    sleep(Duration::from_secs(1)).await;
    assert_eq!(gateway.client().await.call(MEMBER_LIST).await.0, Code::Ok);
}

#[tokio::test(start_paused = true)]
async fn an_http1_client_that_does_not_read_gives_way_too() {
    let gateway = Gateway::start(&"u".repeat(300 << 10)).await;
    let (mut stalled, began) = (gateway.connect(), Instant::now());
    stalled.write_all(b"POST /v3/cluster/member/list HTTP/1.1\r\n\r\n").await.unwrap();
    stalled.read_u8().await.unwrap();

    assert_eq!(gateway.client().await.call(MEMBER_LIST).await.0, Code::Ok);
    assert_eq!(began.elapsed().as_secs(), 2);
}

#[tokio::test(start_paused = true)]
async fn a_slow_reader_keeps_its_connection_while_others_wait() {
    let gateway = Gateway::start(&"u".repeat(300 << 10)).await;
    let (slow, other) = (gateway.client().await, gateway.client().await);
    let mut body = slow.send(MEMBER_LIST, &[], EMPTY_MESSAGE, None).await.into_body();

    // The client opens its window only after several frames, which takes longer than a stalled client would get.
    let reading = async {
        let mut bytes = 0;
        while let Some(frame) = body.frame().await {
            bytes += frame.unwrap().data_ref().map_or(0, Bytes::len);
            sleep(Duration::from_millis(1_500)).await;
        }
        bytes
    };
    let waiting = async {
        sleep(Duration::from_secs(10)).await;
        other.call(MEMBER_LIST).await.0
    };

    let (bytes, code) = tokio::join!(reading, waiting);
    assert!(bytes > 600 << 10);
    assert_eq!(code, Code::Unavailable, "the memory was wanted for a whole timeout");
    assert_eq!(other.call(MEMBER_LIST).await.0, Code::Ok);
}

#[tokio::test(start_paused = true)]
async fn idle_connections_and_unread_streams_of_small_messages_stay_open() {
    let gateway = Gateway::start("url").await;
    let (idle, paused) = (gateway.client().await, gateway.client_with_window(4).await);
    assert_eq!(idle.call(MEMBER_LIST).await.0, Code::Ok);
    let mut unread = paused.send("/grpc.health.v1.Health/Watch", &[], EMPTY_MESSAGE, None).await;
    sleep(Duration::from_secs(100)).await;

    assert_eq!(idle.call(MEMBER_LIST).await.0, Code::Ok);
    for part in SERVING.chunks(4) {
        assert_eq!(unread.frame().await.unwrap().unwrap().into_data().unwrap(), part);
    }
}

#[tokio::test(start_paused = true)]
async fn a_refused_upload_is_drained_and_a_refused_stream_is_not() {
    let gateway = Gateway::start("url").await;
    let mut client = gateway.client().await;

    // The body takes 5 s to send. The second one is refused when it exceeds 3 MiB.
    for (path, has_length, seconds) in
        [("/v3/unknown", true, 5), ("/v3/kv/put", true, 5), ("/v3/unknown", false, 0)]
    {
        let mut request = Request::post(format!("http://etcd{path}"));
        if has_length {
            request = request.header("content-length", 5 << 20);
        }
        let pauses = stream::iter([Duration::from_secs(1); 5]).then(sleep);
        let frames = pauses.map(|()| Ok(Frame::data(Bytes::from(vec![b' '; 1 << 20]))));
        let request = request.body(StreamBody::new(frames.boxed())).unwrap();

        let began = Instant::now();
        assert!(client.0.send_request(request).await.unwrap().status().is_client_error());
        assert_eq!(began.elapsed().as_secs(), seconds, "{path}");
    }
}

#[tokio::test(start_paused = true)]
async fn liveness_probes_pass_without_a_cluster() {
    let gateway = Gateway::start("url").await;
    sleep(Duration::from_secs(10)).await;
    for (query, status) in
        [("exclude=NOSPACE&serializable=true", " 200 "), ("serializable=false", " 503 ")]
    {
        let response = gateway.exchange(&format!("GET /health?{query} HTTP/1.0\r\n\r\n")).await;
        assert!(response.contains(status), "{query}: {response}");
    }

    let client = gateway.client().await;
    let checked = client.send(HEALTH_CHECK, &[], EMPTY_MESSAGE, None).await;
    assert_eq!(checked.collect().await.unwrap().to_bytes(), SERVING);
    let unknown = client.send(HEALTH_CHECK, &[], b"\0\0\0\0\x03\x0a\x01x", None).await;
    assert_eq!(status(unknown).await.0, Code::NotFound);
}

#[tokio::test(start_paused = true)]
async fn the_version_and_the_size_of_a_txn_can_be_set() {
    let changed =
        EtcdConfig { version: "3.6.5".to_owned(), txn_operations: 1_024, ..EtcdConfig::default() };
    for (config, versions, limit) in
        [(EtcdConfig::default(), ["3.7.5", "3.7.0"], 128), (changed, ["3.6.5", "3.6.0"], 1_024)]
    {
        let gateway = Gateway::with("url", config).await;
        let expected = serde_json::json!({"etcdserver": versions[0], "etcdcluster": versions[1]});
        let response = gateway.exchange("GET /version HTTP/1.0\r\n\r\n").await;
        assert!(response.ends_with(&expected.to_string()), "{response}");

        // An admitted Txn fails only because there is no cluster.
        let client = gateway.client().await;
        for (count, code) in [(limit, Code::Unavailable), (limit + 1, Code::InvalidArgument)] {
            let compare = vec![Compare { key: "a".into(), ..Compare::default() }; count];
            let txn = Encoding::Grpc.encode(&TxnRequest { compare, ..TxnRequest::default() });
            let response = client.send("/etcdserverpb.KV/Txn", &[], txn.leak(), None).await;
            assert_eq!(status(response).await.0, code, "{count} compares");
        }
    }
}
