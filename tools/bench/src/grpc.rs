//! A gRPC connection to etcd's API, for loads that need whole messages or streams. `plinth_load` has neither.

use anyhow::{Context as _, bail, ensure};
use bytes::{Buf as _, Bytes, BytesMut};
use h2::client::{Builder, SendRequest};
use h2::{RecvStream, SendStream};
use plinth_etcd::{Encoding, Message};
use plinth_runtime::{Runtime, Scope};

/// The flag and the length that precede a message.
const PREFIX: usize = 5;
/// Large enough that flow control never limits a server.
const WINDOW: u32 = 64 << 20;

pub(crate) struct Connection {
    url: String,
    requests: SendRequest<Bytes>,
}

/// The responses to one call.
pub(crate) struct Responses {
    /// Dropping this would end the client's side of a stream.
    _requests: SendStream<Bytes>,
    body: RecvStream,
    buffer: BytesMut,
}

impl Connection {
    /// Connects to `http://host:port`. The connection lasts as long as `scope`.
    pub(crate) async fn open(
        world: &Runtime,
        scope: &Scope,
        url: &str,
    ) -> anyhow::Result<Connection> {
        let stream = world.network().connect(url.trim_start_matches("http://")).await?;
        let mut builder = Builder::new();
        builder.initial_window_size(WINDOW).initial_connection_window_size(WINDOW);
        let (requests, connection) = builder.handshake(stream).await?;
        drop(scope.spawn("gRPC connection", connection));
        Ok(Connection { url: url.to_owned(), requests })
    }

    pub(crate) async fn call<T: Message>(
        &self,
        path: &str,
        request: &impl Message,
    ) -> anyhow::Result<T> {
        let mut responses = self.send(path, request, true).await?;
        let response = responses.next().await.context(path.to_owned())?;
        // A stream that is dropped before its trailers is reset, which costs the server extra work.
        while responses.body.data().await.transpose()?.is_some() {}
        responses.body.trailers().await?;
        Ok(response)
    }

    /// Opens a stream with its first request.
    pub(crate) async fn stream(
        &self,
        path: &str,
        request: &impl Message,
    ) -> anyhow::Result<Responses> {
        self.send(path, request, false).await
    }

    async fn send(
        &self,
        path: &str,
        request: &impl Message,
        is_last: bool,
    ) -> anyhow::Result<Responses> {
        let head = http::Request::post(format!("{}{path}", self.url))
            .header("content-type", "application/grpc")
            .header("te", "trailers");
        let (response, mut requests) =
            self.requests.clone().ready().await?.send_request(head.body(())?, false)?;
        requests.send_data(Encoding::Grpc.encode(request).into(), is_last)?;
        let (head, body) = response.await?.into_parts();
        let error = head.headers.get("grpc-message");
        ensure!(error.is_none(), "{path} failed: {error:?}");
        Ok(Responses { _requests: requests, body, buffer: BytesMut::new() })
    }
}

impl Responses {
    /// Returns the next message. The end of the call is an error.
    pub(crate) async fn next<T: Message>(&mut self) -> anyhow::Result<T> {
        loop {
            let length = self.buffer.get(1..PREFIX).map(|mut length| length.get_u32() as usize);
            if let Some(length) = length.filter(|length| PREFIX + length <= self.buffer.len()) {
                self.buffer.advance(PREFIX);
                return Ok(T::decode(self.buffer.split_to(length).freeze())?);
            }
            let Some(data) = self.body.data().await.transpose()? else {
                bail!("the call has ended: {:?}", self.body.trailers().await?);
            };
            self.body.flow_control().release_capacity(data.len())?;
            self.buffer.extend_from_slice(&data);
        }
    }
}
