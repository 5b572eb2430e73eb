//! Many small requests on one stream, sent without waiting for their responses.
//!
//! etcd's Go client renews all its leases, and reopens all its watches, in this way, with one HTTP/2 frame for each.

use anyhow::Context as _;
use bytes::{Buf as _, Bytes, BytesMut};
use etcd_client::LeaseGrantOptions;
use http::Request;
use tokio::net::TcpSocket;
use tokio::task::JoinSet;

use crate::Outcome;
use crate::bad_input::{field, frame};
use crate::cases::Session;

pub(crate) async fn every_renewal_of_a_burst_gets_a_response(session: Session) -> Outcome {
    // A short ID gives the smallest frames, and so the most of them in a stream's window.
    session.client.lease_client().grant(600, Some(LeaseGrantOptions::new().with_id(7))).await?;
    send_burst(&session, "etcdserverpb.Lease/LeaseKeepAlive", b"\x08\x07", 35_000).await
}

pub(crate) async fn every_watch_of_a_burst_gets_a_response(session: Session) -> Outcome {
    let create = field(1, &field(1, b"bursts"));
    send_burst(&session, "etcdserverpb.Watch/Watch", &create, 5_000).await
}

/// Sends `count` copies of a request, and waits for as many responses.
async fn send_burst(session: &Session, method: &str, request: &[u8], count: usize) -> Outcome {
    let address = session.url.trim_start_matches("http://").parse()?;
    let socket = TcpSocket::new_v4()?.connect(address).await?;
    // Only the server's limit on small frames is under test.
    let (sender, connection) =
        h2::client::Builder::new().data_frame_budget(1 << 30).handshake(socket).await?;
    let mut tasks = JoinSet::new();
    tasks.spawn(connection);
    let head = Request::post(format!("{}/{method}", session.url))
        .header("content-type", "application/grpc")
        .header("te", "trailers");
    let (response, mut requests) = sender.ready().await?.send_request(head.body(())?, false)?;
    for _ in 0..count {
        requests.send_data(Bytes::from(frame(request)), false)?;
    }

    let mut body = response.await?.into_body();
    let (mut unparsed, mut received) = (BytesMut::new(), 0);
    while received < count {
        let chunk = body.data().await.context("the stream ended");
        let chunk = chunk?.with_context(|| format!("after {received} responses"))?;
        body.flow_control().release_capacity(chunk.len())?;
        unparsed.extend_from_slice(&chunk);
        while let Some(length) = unparsed.get(1..5).map(|mut it| 5 + it.get_u32() as usize)
            && length <= unparsed.len()
        {
            unparsed.advance(length);
            received += 1;
        }
    }
    assert_eq!(received, count);
    Ok(())
}
