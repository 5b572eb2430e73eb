use http::{Request, Response};
use http_body_util::Empty;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::task::JoinSet;

use super::frames::{PREFACE, PROTOCOL_ERROR};
use super::*;

fn frame(kind: u8, flags: u8, payload: &[u8]) -> Vec<u8> {
    [&(payload.len() as u32).to_be_bytes()[1..], &[kind, flags, 0, 0, 0, 1], payload].concat()
}

fn connection(frames: &[Vec<u8>]) -> Vec<u8> {
    [PREFACE, &frames.concat()].concat()
}

/// Returns what a server reads if the bytes arrive in chunks of this size.
async fn filtered(sent: &[u8], chunk: usize) -> Vec<u8> {
    let (mut client, server) = tokio::io::duplex(chunk);
    let (mut server, mut seen) = (WithoutAuthority::new(Box::new(server)), Vec::new());
    let send = async move { client.write_all(sent).await };
    tokio::try_join!(send, server.read_to_end(&mut seen)).unwrap();
    seen
}

#[tokio::test]
async fn every_form_of_the_authority_is_removed_however_bytes_arrive() {
    let blocks: [(&[u8], &[u8]); 6] = [
        // gRPC's C core spells out names. The table is then: te, :authority, :path.
        (
            b"\x40\x05:path\x01/\x40\x0a:authority\x07a:1,b:2\x83\x40\x02te\x01t",
            b"\x40\x05:path\x01/\x83\x40\x02te\x01t",
        ),
        (b"\xc0\xbf\x83\xbe", b"\xbf\x83\xbe"),
        // Go's client takes the name from the static table, here after a change of the table's size.
        (b"\x3f\xe1\x1f\x83\x41\x01#\xc1\xbf", b"\x3f\xe1\x1f\x83\xbf\xbe"),
        // Names from the dynamic table. The index of :path falls from 66 to 63.
        (b"\x7e\x00\x1f\x33\x02/a", b"\x1f\x30\x02/a"),
        (b"\x00\x88\xb8\x3b\x53\x39\xec\x32\x7d\x7f\x01\xff\x01\x01[\x11\x00\x83", b"\x83"),
        (b"", b""),
    ];
    let request =
        |block: &[u8]| [frame(1, 4, block), frame(0, 1, b"\x41\x01#"), frame(4, 1, b"")].concat();
    let sent = connection(&blocks.map(|(block, _)| request(block)));
    let expected = connection(&blocks.map(|(_, block)| request(block)));

    for chunk in 1..=sent.len() {
        assert_eq!(filtered(&sent, chunk).await, expected, "{chunk}");
    }
}

#[tokio::test]
async fn a_block_may_have_padding_a_priority_and_continuations() {
    let sent = [
        frame(1, 0x29, b"\x02\0\0\0\0\x10\x83\x41\x02#\0\0"),
        frame(9, 0, b""),
        frame(9, 4, b"#\x86"),
    ];
    assert_eq!(filtered(&connection(&sent), 7).await, connection(&[frame(1, 5, b"\x83\x86")]));

    let long = [frame(1, 1, &[0x83; 16 << 10]), frame(9, 4, b"\x86")];
    assert_eq!(filtered(&connection(&long), 1_000).await, connection(&long));
}

#[tokio::test]
async fn a_malformed_or_endless_block_ends_the_connection() {
    for frames in [
        vec![frame(1, 4, b"\x41\x05#")],
        vec![frame(1, 4, b"\xff\xff\xff\xff\xff\xff\x01")],
        vec![frame(1, 4, b"\xff\x7f")],
        vec![frame(1, 0x0c, b"\x05\x83")],
        vec![frame(1, 0, b"\x83"), frame(0, 0, b"")],
        vec![frame(1, 0, b"\x83"), frame(9, 0, b"").repeat(8_000)],
    ] {
        let seen = filtered(&connection(&frames), 100).await;
        assert!(seen.starts_with(&connection(&[PROTOCOL_ERROR.to_vec()])), "{:?}", frames[0]);
    }
}

#[test]
fn requests_that_arrive_whole_are_filtered_in_their_buffer() {
    let request = |block: &[u8]| [frame(1, 4, block), frame(0, 1, b"message")].concat();
    let mut bytes =
        connection(&[request(b"\x83\x41\x01#"), request(b"\x83\xbe"), request(b"\x83")]);

    let (length, overflow) = FrameFilter::default().process(&mut bytes);
    assert_eq!(bytes[..length], connection(&[request(b"\x83").repeat(3)]));
    assert_eq!(overflow.capacity(), 0);
}

#[tokio::test]
async fn http1_is_unchanged() {
    let sent = [b"POST / HTTP/1.1\r\n\r\n", &connection(&[frame(1, 4, b"\x41\x01#")])[..]].concat();
    assert_eq!(filtered(&sent, 1).await, sent);
}

/// A proxy sends many authorities on one connection, so both tables evict entries, each at its own times.
#[tokio::test]
async fn other_headers_survive_evictions_from_the_table() {
    let (client, server) = tokio::io::duplex(4_096);
    let echo = service_fn(|request: Request<Incoming>| async move {
        assert_eq!(request.uri().authority(), None);
        let mut response = Response::new(Empty::<Bytes>::new());
        *response.headers_mut() = request.headers().clone();
        io::Result::Ok(response)
    });
    let server = TokioIo::new(WithoutAuthority::new(Box::new(server)));
    let server = hyper::server::conn::http2::Builder::new(TokioExecutor::new())
        .serve_connection(server, echo);
    let mut tasks = JoinSet::new();
    tasks.spawn(server);
    let handshake =
        hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(client));
    let (mut sender, connection) = handshake.await.unwrap();
    tasks.spawn(connection);

    for number in 0..1_000_usize {
        let (token, user) =
            (format!("token-{}", number % 31), format!("user-{}", number * number % 101));
        let request = Request::get(format!("http://{}/", "h".repeat(1 + number % 47)))
            .header("token", &token)
            .header("user", &user);
        let response =
            sender.send_request(request.body(Empty::<Bytes>::new()).unwrap()).await.unwrap();
        assert_eq!(response.headers()["token"], token);
        assert_eq!(response.headers()["user"], user);
    }
}
