//! WebSockets to gRPC's health stream, which needs no cluster.

use plinth_gateway::EtcdConfig;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream};
use tokio::time::Instant;

use super::Gateway;

/// The first bytes of frames.
const TEXT: u8 = 0x81;
const FIRST_FRAGMENT: u8 = 0x01;
const LAST_FRAGMENT: u8 = 0x80;
const CLOSE: u8 = 0x88;
const PING: u8 = 0x89;
const PONG: u8 = 0x8a;

const SERVING: &str = r#"{"result":{"status":"SERVING"}}"#;

struct Socket {
    stream: DuplexStream,
    /// The head of the response to the handshake.
    head: String,
}

impl Socket {
    async fn open(gateway: &Gateway, path: &str, headers: &str) -> Socket {
        let mut stream = gateway.connect();
        let request = format!(
            "GET {path} HTTP/1.1\r\nHost: 127.0.0.1:2379\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\
             Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n{headers}\r\n"
        );
        stream.write_all(request.as_bytes()).await.unwrap();

        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            head.push(char::from(stream.read_u8().await.unwrap()));
        }
        Socket { stream, head }
    }

    /// Opens the health stream, and sends its request.
    async fn watch(gateway: &Gateway, headers: &str) -> Socket {
        let mut socket = Socket::open(gateway, "/v3/health/watch", headers).await;
        assert!(socket.head.starts_with("HTTP/1.1 101"), "{}", socket.head);
        socket.send(TEXT, "{}").await;
        socket
    }

    /// Sends a short frame. A mask of zeros leaves the payload unchanged.
    async fn send(&mut self, first: u8, payload: &str) {
        let mut frame = vec![first, 0x80 | payload.len() as u8, 0, 0, 0, 0];
        frame.extend_from_slice(payload.as_bytes());
        self.stream.write_all(&frame).await.unwrap();
    }

    async fn receive(&mut self) -> (u8, Vec<u8>) {
        let first = self.stream.read_u8().await.unwrap();
        let length = match self.stream.read_u8().await.unwrap() {
            126 => self.stream.read_u16().await.unwrap(),
            short => u16::from(short),
        };
        let mut payload = vec![0; usize::from(length)];
        self.stream.read_exact(&mut payload).await.unwrap();
        (first, payload)
    }

    async fn message(&mut self) -> String {
        let (first, payload) = self.receive().await;
        assert_eq!(first, TEXT);
        String::from_utf8(payload).unwrap()
    }

    async fn expect_close(mut self, code: u16) {
        assert_eq!(self.receive().await, (CLOSE, code.to_be_bytes().to_vec()));
        assert!(self.stream.read_u8().await.is_err());
    }
}

#[tokio::test(start_paused = true)]
async fn a_stream_takes_fragments_and_pings_and_stays_open_until_it_is_closed() {
    let gateway = Gateway::start("url").await;
    let mut socket = Socket::open(&gateway, "/v3beta/health/watch", "").await;
    assert!(socket.head.contains("s3pPLMBiTxaQ9kYGzzhZRbK+xOo="), "{}", socket.head);

    socket.send(FIRST_FRAGMENT, "{").await;
    socket.send(PING, "hello").await;
    assert_eq!(socket.receive().await, (PONG, b"hello".to_vec()));
    socket.send(LAST_FRAGMENT, "}").await;
    assert_eq!(socket.message().await, SERVING);

    let began = Instant::now();
    assert_eq!(socket.receive().await, (PING, Vec::new()));
    assert_eq!(began.elapsed().as_secs(), 60);

    socket.send(CLOSE, "").await;
    socket.expect_close(1000).await;
}

#[tokio::test(start_paused = true)]
async fn an_error_is_the_last_message() {
    let gateway = Gateway::start("url").await;
    assert!(Socket::open(&gateway, "/v3/kv/put", "").await.head.starts_with("HTTP/1.1 405"));

    let mut malformed = Socket::open(&gateway, "/v3/health/watch", "").await;
    malformed.send(TEXT, r#"{"service": 1}"#).await;
    assert!(malformed.message().await.contains("malformed request"));
    malformed.expect_close(1000).await;

    let mut unmasked = Socket::open(&gateway, "/v3/health/watch", "").await;
    unmasked.stream.write_all(&[TEXT, 0]).await.unwrap();
    unmasked.expect_close(1002).await;

    let mut stopped = Socket::watch(&gateway, "").await;
    assert_eq!(stopped.message().await, SERVING);
    gateway.context.request_stop();
    assert!(stopped.message().await.contains("etcdserver: server stopped"));
    stopped.expect_close(1000).await;
}

#[tokio::test(start_paused = true)]
async fn a_web_page_is_refused_without_a_users_token() {
    let gateway = Gateway::start("url").await;
    let mut library = Socket::watch(&gateway, "Origin: http://127.0.0.1:2379\r\n").await;
    assert_eq!(library.message().await, SERVING);

    // This gateway has no secrets, so it takes any token for the administrator's.
    for token in ["", "Sec-WebSocket-Protocol: Bearer, any-token\r\n"] {
        let headers = format!("Origin: http://page.example\r\n{token}");
        let mut page = Socket::watch(&gateway, &headers).await;
        assert_eq!(page.head.contains("sec-websocket-protocol: Bearer\r\n"), !token.is_empty());
        assert!(page.message().await.contains("a web page may not use"));
    }
}

#[tokio::test(start_paused = true)]
async fn a_socket_counts_as_a_connection_and_a_stream_until_it_ends() {
    let limits = EtcdConfig { connections: 1, streams: 1, ..EtcdConfig::default() };
    let gateway = Gateway::with("url", limits).await;
    let mut first = Socket::watch(&gateway, "").await;
    assert_eq!(first.message().await, SERVING);

    let refused = Socket::open(&gateway, "/v3/health/watch", "").await;
    assert!(refused.head.starts_with("HTTP/1.1 503"), "{}", refused.head);

    // The paused clock moves only once the gateway is idle.
    drop(first);
    tokio::time::sleep(std::time::Duration::from_secs(1)).await;
    assert_eq!(Socket::watch(&gateway, "").await.message().await, SERVING);
}
