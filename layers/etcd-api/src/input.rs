//! Reads a request's body as messages, within limits of time and memory.

use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt as _;
use http_body_util::BodyExt as _;
use plinth_data::pool::Claim;
use plinth_etcd::{Code, Encoding, Message, Status, StreamDecoder};
use plinth_service::{Failure, RequestBody, Share};
use plinth_telemetry::Counter;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout, timeout_at};

use super::call::{Call, Requests};
use super::error::Error;

/// The time in which a message must arrive once it has begun.
const MESSAGE_TIME: Duration = Duration::from_secs(30);

/// The unread body of a request.
pub(super) struct Input {
    pub(super) encoding: Encoding,
    pub(super) body: Source,
    /// Counts the bytes that arrive.
    pub(super) received: Counter,
}

/// The origin of a request's bytes.
pub(super) enum Source {
    Http(RequestBody),
    /// The payloads of a WebSocket's messages.
    WebSocket(mpsc::Receiver<Bytes>),
    /// A request that was read for forwarding, and then encoded again to run in this cluster.
    Decoded(Option<Bytes>),
}

/// The memory of a request, as the server and as the caller's tenant count it.
pub(super) struct BodyMemory {
    share: Share,
    claim: Option<Claim>,
}

impl BodyMemory {
    fn hold(&mut self, call: &Call, bytes: usize) -> Result<(), Failure> {
        call.server().gateway.engine.admissions().hold_body(
            &mut self.claim,
            call.tenant(),
            bytes,
        )?;
        self.share.hold(bytes)
    }
}

impl Input {
    /// Reads the only message. Its memory must be kept until the handler has returned.
    pub(super) async fn single<T: Message>(
        mut self,
        call: &Call,
    ) -> Result<(T, BodyMemory), Error> {
        let mut memory = BodyMemory { share: call.server().shell.body_share(), claim: None };
        let mut body = Vec::new();
        // Memory is charged as bytes arrive, so that announcing a large message costs others nothing.
        let receive = async {
            while let Some(chunk) = self.next_chunk().await? {
                call.tenant().charge(chunk.len());
                body.extend_from_slice(&chunk);
                self.encoding.check_partial(&body)?;
                memory.hold(call, body.capacity())?;
            }
            Ok::<_, Error>(())
        };
        if let Err(error) = timeout(MESSAGE_TIME, receive).await.map_err(|_| too_slow())? {
            if let Source::Http(body) = self.body {
                body.refuse();
            }
            return Err(error);
        }

        let decoded = self.encoding.decode(body.into())?;
        memory.hold(call, decoded.memory)?;
        Ok((decoded.message, memory))
    }

    /// Reads messages as the handler asks for them. The client may pause between messages for any time.
    pub(super) fn stream<T: Message>(mut self) -> Requests<T> {
        Box::pin(async_stream::try_stream! {
            let mut decoder = StreamDecoder::new(self.encoding);
            let mut deadline = None;
            loop {
                while let Some(message) = decoder.next_message()? {
                    deadline = None;
                    yield message;
                }
                let chunk = if decoder.check_end().is_ok() {
                    self.next_chunk().await?
                } else {
                    let deadline = *deadline.get_or_insert_with(|| Instant::now() + MESSAGE_TIME);
                    timeout_at(deadline, self.next_chunk()).await.map_err(|_| too_slow())??
                };
                match chunk {
                    Some(chunk) => decoder.push(&chunk),
                    None => break,
                }
            }
            decoder.check_end()?;
        })
    }

    /// Reads one message within the limits of a stream.
    pub(super) async fn first<T: Message>(self) -> Result<T, Error> {
        let first = timeout(MESSAGE_TIME, self.stream().next()).await.map_err(|_| too_slow())?;
        first.unwrap_or_else(|| Ok(T::default()))
    }

    async fn next_chunk(&mut self) -> Result<Option<Bytes>, Status> {
        let chunk = match &mut self.body {
            Source::Decoded(request) => return Ok(request.take()),
            Source::WebSocket(payloads) => payloads.recv().await,
            Source::Http(body) => match body.frame().await {
                None => None,
                // Trailers end the body.
                Some(Ok(frame)) => frame.into_data().ok(),
                Some(Err(error)) => {
                    let message = format!("plinth: cannot read the request: {error}");
                    return Err(Status::new(Code::Cancelled, message));
                }
            },
        };

        self.received.inc_by(chunk.as_ref().map_or(0, Bytes::len) as u64);
        Ok(chunk)
    }
}

fn too_slow() -> Status {
    Status::new(
        Code::Cancelled,
        format!("plinth: a message took more than {} s to arrive", MESSAGE_TIME.as_secs()),
    )
}
