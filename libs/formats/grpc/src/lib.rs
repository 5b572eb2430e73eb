//! A small gRPC client for etcd's API: unary calls and response streams on one HTTP/2 connection.
//!
//! The caller supplies the socket, and so decides on TLS, timeouts and reconnection. The import from etcd and the benchmark
//! use this client. `plinth_load` has a cheaper connection of its own, without whole messages or streams.
//!
//! The executable takes only status codes from `tonic`, and builds it without a transport. Its
//! client would add that transport, with a load balancer and buffers, and a codec to every first
//! build, and would still need a connector for the caller's socket.

use anyhow::{Context as _, anyhow};
use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use h2::client::{Builder, SendRequest};
use h2::{RecvStream, SendStream};
use http::{HeaderMap, Request};
use percent_encoding::percent_decode;
use prost::Message;
use tokio::io::{AsyncRead, AsyncWrite};

/// The bytes before each message: a flag for compression, and the message's length.
const FRAME_HEADER: usize = 5;
const MALFORMED: &str = "the response is malformed";

/// Why a call failed.
#[derive(Debug, thiserror::Error)]
pub enum CallError {
    /// The server responded with a gRPC status other than OK.
    #[error("{message}")]
    Status {
        /// The status code, such as 14 for `UNAVAILABLE`.
        code: u32,
        /// The server's explanation.
        message: String,
    },
    /// The connection failed, or the response was not valid gRPC.
    #[error("{0:#}")]
    Transport(#[from] anyhow::Error),
}

/// A connection to one server. Calls may run concurrently.
pub struct Connection {
    origin: String,
    sender: SendRequest<Bytes>,
}

impl Connection {
    /// Starts HTTP/2 on a socket to `origin`, such as `http://host:2379`. The server may send `window_bytes` ahead of the reader.
    ///
    /// Also returns the future that drives the socket, which the caller must spawn.
    ///
    /// # Errors
    /// The handshake fails.
    pub async fn handshake<Socket: AsyncRead + AsyncWrite + Unpin>(
        socket: Socket,
        origin: &str,
        window_bytes: u32,
    ) -> anyhow::Result<(Connection, h2::client::Connection<Socket, Bytes>)> {
        let mut builder = Builder::new();
        // A stream that nobody reads must leave room for other calls.
        let shared_bytes = window_bytes.saturating_mul(2).min(i32::MAX.unsigned_abs());
        builder.initial_window_size(window_bytes).initial_connection_window_size(shared_bytes);
        let (sender, driver) = builder.handshake(socket).await?;
        Ok((Connection { origin: origin.to_owned(), sender }, driver))
    }

    /// Calls a unary method such as `/etcdserverpb.KV/Range`, with etcd's authentication token if there is one.
    ///
    /// # Errors
    /// The server refuses the call, or no valid response arrives.
    pub async fn call<Response: Message + Default>(
        &self,
        method: &str,
        token: Option<&str>,
        request: &impl Message,
    ) -> Result<Response, CallError> {
        let mut responses = self.send(method, token, frame(request)?, true).await?;

        // The status follows the message.
        while responses.receive().await? {}
        check_status(&responses.metadata)?;

        let body = responses.buffer.freeze();
        let message = body.slice(FRAME_HEADER.min(body.len())..);
        Ok(Response::decode(message).context(MALFORMED)?)
    }

    /// Opens a stream with its first request.
    ///
    /// # Errors
    /// The connection fails. [`Responses::next`] reports a refusal.
    pub async fn stream(&self, method: &str, request: &impl Message) -> anyhow::Result<Responses> {
        self.stream_with_token(method, None, request).await
    }

    /// As [`Connection::stream`], with etcd's authentication token if there is one.
    ///
    /// # Errors
    /// The connection fails.
    pub async fn stream_with_token(
        &self,
        method: &str,
        token: Option<&str>,
        request: &impl Message,
    ) -> anyhow::Result<Responses> {
        self.send(method, token, frame(request)?, false).await
    }

    /// Calls a method that takes one request and streams its responses, such as Snapshot.
    ///
    /// # Errors
    /// The connection fails. [`Responses::try_next`] reports a refusal.
    pub async fn download(
        &self,
        method: &str,
        token: Option<&str>,
        request: &impl Message,
    ) -> anyhow::Result<Responses> {
        self.send(method, token, frame(request)?, true).await
    }

    async fn send(
        &self,
        method: &str,
        token: Option<&str>,
        frame: Bytes,
        is_last: bool,
    ) -> anyhow::Result<Responses> {
        let mut head = Request::post(format!("{}{method}", self.origin))
            .header("content-type", "application/grpc")
            .header("te", "trailers");
        if let Some(token) = token {
            head = head.header("token", token);
        }

        let mut sender = self.sender.clone().ready().await?;
        let (response, mut requests) = sender.send_request(head.body(())?, false)?;
        requests.send_data(frame, is_last)?;

        let (head, body) = response.await?.into_parts();
        Ok(Responses { requests, body, buffer: BytesMut::new(), metadata: head.headers })
    }
}

/// The responses to one call. Dropping them cancels the call.
pub struct Responses {
    /// Keeps the client's side of the stream open.
    requests: SendStream<Bytes>,
    body: RecvStream,
    buffer: BytesMut,
    /// The headers, until trailers replace them. A response without a message may carry its status in the headers.
    metadata: HeaderMap,
}

impl Responses {
    /// Queues another request on a stream that [`Connection::stream`] has opened.
    ///
    /// # Errors
    /// The call has ended, or takes only one request.
    pub fn send(&mut self, request: &impl Message) -> anyhow::Result<()> {
        Ok(self.requests.send_data(frame(request)?, false)?)
    }

    /// Waits for the next message.
    ///
    /// # Errors
    /// The call ends, even with the status OK, or the message is malformed.
    pub async fn next<Response: Message + Default>(&mut self) -> Result<Response, CallError> {
        self.try_next().await?.ok_or_else(|| anyhow!("the server ended the stream").into())
    }

    /// Waits for the next message. Returns `None` if the call ends with the status OK.
    ///
    /// # Errors
    /// The call fails, or the message is malformed.
    pub async fn try_next<Response: Message + Default>(
        &mut self,
    ) -> Result<Option<Response>, CallError> {
        loop {
            let length = self.buffer.get(1..FRAME_HEADER).map(|mut bytes| bytes.get_u32() as usize);
            if let Some(length) = length.filter(|it| FRAME_HEADER + it <= self.buffer.len()) {
                self.buffer.advance(FRAME_HEADER);
                let message = self.buffer.split_to(length).freeze();
                return Ok(Some(Response::decode(message).context(MALFORMED)?));
            }

            if !self.receive().await? {
                return check_status(&self.metadata).map(|()| None);
            }
        }
    }

    /// Buffers the body's next chunk. At the end of the body, reads the trailers and returns false.
    async fn receive(&mut self) -> anyhow::Result<bool> {
        let Some(chunk) = self.body.data().await.transpose()? else {
            if let Some(trailers) = self.body.trailers().await? {
                self.metadata = trailers;
            }
            return Ok(false);
        };
        self.body.flow_control().release_capacity(chunk.len())?;
        self.buffer.extend_from_slice(&chunk);
        Ok(true)
    }
}

/// Encodes a message as one uncompressed frame.
fn frame(message: &impl Message) -> anyhow::Result<Bytes> {
    let length = message.encoded_len();
    let mut frame = BytesMut::with_capacity(FRAME_HEADER + length);
    frame.put_u8(0);
    frame.put_u32(u32::try_from(length)?);
    message.encode(&mut frame)?;
    Ok(frame.freeze())
}

fn check_status(trailers: &HeaderMap) -> Result<(), CallError> {
    let code = trailers.get("grpc-status").and_then(|code| code.to_str().ok()?.parse().ok());
    match code.context("the server does not speak gRPC")? {
        0 => Ok(()),
        code => {
            let message = trailers.get("grpc-message").map_or(&[][..], |it| it.as_bytes());
            let message = percent_decode(message).decode_utf8_lossy().into_owned();
            Err(CallError::Status { code, message })
        }
    }
}
