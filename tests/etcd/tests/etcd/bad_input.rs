//! Messages and behaviour that no client library produces.

use bytes::Bytes;
use etcd_client::WatchOptions;
use h2::SendStream;
use h2::client::ResponseFuture;
use http::Request;
use tokio::net::TcpSocket;
use tokio::task::JoinSet;
use tonic::Code;

use crate::Outcome;
use crate::cases::{Session, events};

const PUT: &str = "etcdserverpb.KV/Put";

/// A call whose request is sent as given, on a connection of its own.
struct RawCall {
    response: ResponseFuture,
    _request: SendStream<Bytes>,
    _connection: JoinSet<Result<(), h2::Error>>,
}

impl RawCall {
    async fn send(
        session: &Session,
        method: &str,
        body: Vec<u8>,
        is_last: bool,
    ) -> anyhow::Result<RawCall> {
        let address = session.url.trim_start_matches("http://").parse()?;
        let (sender, connection) =
            h2::client::handshake(TcpSocket::new_v4()?.connect(address).await?).await?;
        let mut tasks = JoinSet::new();
        tasks.spawn(connection);
        let head = Request::post(format!("{}/{method}", session.url))
            .header("content-type", "application/grpc")
            .header("te", "trailers");
        let (response, mut request) = sender.ready().await?.send_request(head.body(())?, false)?;
        request.send_data(body.into(), is_last)?;
        Ok(RawCall { response, _request: request, _connection: tasks })
    }

    async fn status(mut self) -> anyhow::Result<Code> {
        let (head, mut body) = (&mut self.response).await?.into_parts();
        let trailers = match head.headers.contains_key("grpc-status") {
            true => head.headers,
            false => {
                while body.data().await.transpose()?.is_some() {}
                body.trailers().await?.unwrap_or_default()
            }
        };
        Ok(Code::from_bytes(trailers["grpc-status"].as_bytes()))
    }
}

/// Prefixes a message with gRPC's header.
pub(crate) fn frame(message: &[u8]) -> Vec<u8> {
    [&[0][..], &(message.len() as u32).to_be_bytes(), message].concat()
}

/// Encodes a protobuf field of bytes or of a message.
pub(crate) fn field(number: u8, contents: &[u8]) -> Vec<u8> {
    let (mut encoded, mut length) = (vec![number << 3 | 2], contents.len());
    while length >= 0x80 {
        encoded.push(length as u8 | 0x80);
        length >>= 7;
    }
    [&encoded[..], &[length as u8], contents].concat()
}

pub(crate) async fn oversized_and_malformed_messages_are_refused(session: Session) -> Outcome {
    let status = async |method, body, is_last| {
        RawCall::send(&session, method, body, is_last).await?.status().await
    };
    let put = frame(&field(1, session.key("a").as_bytes()));
    // The announced length is refused without waiting for the bytes.
    assert_eq!(status(PUT, b"\0\x7f\xff\xff\xff".to_vec(), false).await?, Code::ResourceExhausted);
    // etcd passes on its gRPC library's code, and Plinth blames the request.
    let undecodable = status(PUT, frame(b"\x0a\x7fshort"), true).await?;
    assert!(matches!(undecodable, Code::Internal | Code::InvalidArgument), "{undecodable:?}");
    assert_ne!(status(PUT, put[..put.len() - 1].to_vec(), true).await?, Code::Ok);
    assert_eq!(status("etcdserverpb.KV/Missing", put.clone(), true).await?, Code::Unimplemented);
    assert!(session.get("a").await?.is_none());
    // A field of a later release is ignored.
    let extended = [&put[5..], &field(15, b"unknown")].concat();
    assert_eq!(status(PUT, frame(&extended), true).await?, Code::Ok);
    assert!(session.get("a").await?.is_some());
    Ok(())
}

pub(crate) async fn a_deeply_nested_transaction_is_refused(session: Session) -> Outcome {
    // Field 2 of a Txn is its success branch. Fields 2 and 4 of an operation are a Put and a Txn.
    let put = field(2, &field(2, &field(1, session.key("a").as_bytes())));
    for (depth, is_accepted) in [(5_000, false), (40, false), (8, true)] {
        let nested = (0..depth).fold(put.clone(), |inner, _| field(2, &field(4, &inner)));
        let call = RawCall::send(&session, "etcdserverpb.KV/Txn", frame(&nested), true).await?;
        assert_eq!(call.status().await? == Code::Ok, is_accepted, "depth {depth}");
        assert_eq!(session.get("a").await?.is_some(), is_accepted, "depth {depth}");
    }
    Ok(())
}

pub(crate) async fn a_watcher_that_does_not_read_delays_nobody(session: Session) -> Outcome {
    // Its window of 64 KiB is full after the first event.
    let create = frame(&field(1, &field(1, session.key("a").as_bytes())));
    let mut stalled = RawCall::send(&session, "etcdserverpb.Watch/Watch", create, false).await?;
    let mut responses = (&mut stalled.response).await?.into_body();
    responses.data().await.expect("the confirmation")?;

    let mut stream = session.watch(WatchOptions::new()).await?;
    let value = "x".repeat(500_000);
    for _ in 0..20 {
        let written = session.put("a", &value).await?;
        assert_eq!(
            events(&mut stream, 1).await?[0].kv().map(|row| row.mod_revision()),
            Some(written)
        );
    }
    Ok(())
}
