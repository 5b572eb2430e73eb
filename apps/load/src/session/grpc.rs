//! Unary gRPC calls, multiplexed over one HTTP/2 connection (RFC 9113) as etcd's own client does.
//!
//! CPU time spent here would count against etcd on a small machine, so this is the least that the protocol allows:
//! concurrent calls share a write, request headers take one byte each, and response headers are not decoded. A unary
//! call has succeeded if the server sent a message; the status code of a failed one is not known.

use std::collections::{BTreeMap, VecDeque};

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use plinth_runtime::{Scope, Stream};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::{mpsc, oneshot};

use super::Disconnected;

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const GOAWAY: u8 = 7;
const WINDOW_UPDATE: u8 = 8;

const ACK: u8 = 1;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;
const PADDED: u8 = 8;

const SETTINGS_INITIAL_WINDOW_SIZE: u16 = 4;
const FRAME_HEADER: usize = 9;
const MAX_FRAME: i64 = 16_384;
const DEFAULT_WINDOW: i64 = 65_535;
/// Large enough that the server never waits for this client.
const RECEIVE_WINDOW: u32 = 1 << 30;
/// A compression flag and a length precede each gRPC message.
const MESSAGE_PREFIX: usize = 5;
/// The index of the newest entry in HPACK's dynamic table (RFC 7541).
const NEWEST_HEADER: usize = 62;

/// A handle of a connection, which a task of its own drives.
#[derive(Clone)]
pub(super) struct Channel(mpsc::UnboundedSender<Call>);

struct Call {
    path: &'static str,
    /// The part of the request that has not been sent.
    unsent: Bytes,
    reply: oneshot::Sender<BytesMut>,
}

impl Channel {
    pub(super) fn open(scope: &Scope, stream: Stream) -> Channel {
        let (sender, calls) = mpsc::unbounded_channel();
        // Callers notice a failure when their reply channels are dropped.
        drop(scope.spawn("grpc", drive(stream, calls)));
        Channel(sender)
    }

    pub(super) fn is_open(&self) -> bool {
        !self.0.is_closed()
    }

    /// Returns the response, or `None` if the server returned an error.
    pub(super) async fn call<R: prost::Message + Default>(
        &self,
        path: &'static str,
        request: impl prost::Message,
    ) -> Result<Option<R>, Disconnected> {
        let length = request.encoded_len();
        let mut body = Vec::with_capacity(MESSAGE_PREFIX + length);
        body.put_u8(0);
        body.put_u32(length.try_into()?);
        request.encode(&mut body)?;
        let (reply, response) = oneshot::channel();
        self.0.send(Call { path, unsent: body.into(), reply })?;
        Ok(response.await?.get(MESSAGE_PREFIX..).map(R::decode).transpose()?)
    }
}

async fn drive(
    mut stream: Stream,
    mut calls: mpsc::UnboundedReceiver<Call>,
) -> Result<(), Disconnected> {
    let (mut connection, mut input, mut batch) = (Connection::new(), BytesMut::new(), Vec::new());
    loop {
        connection.send_data()?;
        stream.write_all_buf(&mut connection.output).await?;
        stream.flush().await?;
        input.reserve(64 << 10);
        tokio::select! {
            count = calls.recv_many(&mut batch, 1_024) => {
                if count == 0 {
                    return Ok(());
                }
                batch.drain(..).try_for_each(|call| connection.begin(call))?;
            }
            count = stream.read_buf(&mut input) => {
                if count? == 0 {
                    return Err(Disconnected);
                }
                connection.receive(&mut input)?;
            }
        }
    }
}

/// The protocol state, without I/O.
struct Connection {
    output: BytesMut,
    streams: BTreeMap<u32, OpenStream>,
    /// Streams with unsent data, oldest first.
    sending: VecDeque<u32>,
    next_stream: u32,
    /// Bytes that the connection may still send.
    window: i64,
    initial_stream_window: i64,
    /// Bytes received since the last window update.
    received: u32,
    /// The server's HPACK table, oldest first. The few headers in use never cause an eviction.
    headers: Vec<(&'static str, &'static str)>,
}

struct OpenStream {
    call: Call,
    /// The send window, relative to the initial one, which the server can change at any time.
    credit: i64,
    response: BytesMut,
}

impl Connection {
    fn new() -> Connection {
        let mut output = BytesMut::from("PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n");
        let window = RECEIVE_WINDOW.to_be_bytes();
        let setting = [&SETTINGS_INITIAL_WINDOW_SIZE.to_be_bytes()[..], &window].concat();
        put_frame(&mut output, SETTINGS, 0, 0, &setting);
        put_frame(&mut output, WINDOW_UPDATE, 0, 0, &window);
        Connection {
            output,
            streams: BTreeMap::new(),
            sending: VecDeque::new(),
            next_stream: 1,
            window: DEFAULT_WINDOW,
            initial_stream_window: DEFAULT_WINDOW,
            received: 0,
            headers: Vec::new(),
        }
    }

    fn begin(&mut self, call: Call) -> Result<(), Disconnected> {
        let id = self.next_stream;
        // Stream identifiers have 31 bits. A new connection starts over.
        i32::try_from(id)?;
        self.next_stream += 2;
        let mut block = Vec::new();
        for header in [
            (":method", "POST"),
            (":scheme", "http"),
            (":path", call.path),
            (":authority", "etcd"),
            ("content-type", "application/grpc"),
            ("te", "trailers"),
        ] {
            if let Some(age) = self.headers.iter().rev().position(|known| *known == header) {
                block.put_u8(0x80 | u8::try_from(NEWEST_HEADER + age)?);
                continue;
            }
            // A literal that the server adds to its table. All strings are under 127 bytes.
            block.put_u8(0x40);
            for text in [header.0, header.1] {
                block.put_u8(text.len().try_into()?);
                block.put_slice(text.as_bytes());
            }
            self.headers.push(header);
        }
        put_frame(&mut self.output, HEADERS, END_HEADERS, id, &block);
        self.streams.insert(id, OpenStream { call, credit: 0, response: BytesMut::new() });
        self.sending.push_back(id);
        self.send_data()
    }

    /// Sends request bodies as far as flow control allows.
    fn send_data(&mut self) -> Result<(), Disconnected> {
        while let Some(&id) = self.sending.front() {
            let stream = self.streams.get_mut(&id).filter(|stream| !stream.call.unsent.is_empty());
            let Some(OpenStream { call, credit, .. }) = stream else {
                self.sending.pop_front();
                continue;
            };
            let allowed = MAX_FRAME.min(self.window).min(self.initial_stream_window + *credit);
            let length = allowed.min(call.unsent.len().try_into()?);
            if length <= 0 {
                break;
            }
            self.window -= length;
            *credit -= length;
            let data = call.unsent.split_to(length.try_into()?);
            let flags = if call.unsent.is_empty() { END_STREAM } else { 0 };
            put_frame(&mut self.output, DATA, flags, id, &data);
        }
        Ok(())
    }

    /// Consumes every complete frame.
    fn receive(&mut self, input: &mut BytesMut) -> Result<(), Disconnected> {
        while let Some(mut header) = input.get(..FRAME_HEADER) {
            let end = FRAME_HEADER + usize::try_from(header.get_uint(3))?;
            let Some(payload) = input.get(FRAME_HEADER..end) else { break };
            self.handle(header.get_u8(), header.get_u8(), header.get_u32(), payload)?;
            input.advance(end);
        }
        if self.received >= RECEIVE_WINDOW / 2 {
            let increment = std::mem::take(&mut self.received).to_be_bytes();
            put_frame(&mut self.output, WINDOW_UPDATE, 0, 0, &increment);
        }
        Ok(())
    }

    fn handle(
        &mut self,
        kind: u8,
        flags: u8,
        id: u32,
        mut payload: &[u8],
    ) -> Result<(), Disconnected> {
        match kind {
            // gRPC servers do not pad.
            DATA if flags & PADDED != 0 => return Err(Disconnected),
            DATA => {
                self.received += u32::try_from(payload.len())?;
                if let Some(stream) = self.streams.get_mut(&id) {
                    stream.response.put_slice(payload);
                }
            }
            HEADERS if flags & END_STREAM != 0 => {
                if let Some(stream) = self.streams.remove(&id) {
                    // The caller may have timed out.
                    let _ = stream.call.reply.send(stream.response);
                }
            }
            RST_STREAM => drop(self.streams.remove(&id)),
            SETTINGS if flags & ACK == 0 => {
                while !payload.is_empty() {
                    let (setting, value) = (payload.try_get_u16()?, payload.try_get_u32()?);
                    if setting == SETTINGS_INITIAL_WINDOW_SIZE {
                        self.initial_stream_window = value.into();
                    }
                }
                put_frame(&mut self.output, SETTINGS, ACK, 0, &[]);
            }
            PING if flags & ACK == 0 => put_frame(&mut self.output, PING, ACK, 0, payload),
            WINDOW_UPDATE if id == 0 => self.window += i64::from(payload.try_get_u32()?),
            WINDOW_UPDATE => {
                if let Some(stream) = self.streams.get_mut(&id) {
                    stream.credit += i64::from(payload.try_get_u32()?);
                }
            }
            GOAWAY => return Err(Disconnected),
            _ => {}
        }
        Ok(())
    }
}

fn put_frame(output: &mut BytesMut, kind: u8, flags: u8, stream: u32, payload: &[u8]) {
    output.put_uint(payload.len() as u64, 3);
    output.put_slice(&[kind, flags]);
    output.put_u32(stream);
    output.put_slice(payload);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn begin(connection: &mut Connection, size: usize) -> oneshot::Receiver<BytesMut> {
        let (reply, response) = oneshot::channel();
        connection.begin(Call { path: "/a", unsent: vec![0; size].into(), reply }).expect("begun");
        response
    }

    /// Delivers a frame one byte at a time.
    fn deliver(connection: &mut Connection, kind: u8, flags: u8, id: u32, payload: &[u8]) {
        let (mut frame, mut input) = (BytesMut::new(), BytesMut::new());
        put_frame(&mut frame, kind, flags, id, payload);
        for byte in frame {
            input.put_u8(byte);
            connection.receive(&mut input).expect("valid");
        }
        connection.send_data().expect("sent");
    }

    #[test]
    fn a_large_request_waits_for_both_windows() {
        let mut connection = Connection::new();
        begin(&mut connection, 65_535 + 100);
        for (id, increment, unsent) in [(0, 60_u32, 100), (1, 100, 40), (0, 40, 0)] {
            deliver(&mut connection, WINDOW_UPDATE, 0, id, &increment.to_be_bytes());
            assert_eq!(connection.streams[&1].call.unsent.len(), unsent);
        }
    }

    #[test]
    fn responses_reach_their_callers_once_the_trailers_arrive() {
        let mut connection = Connection::new();
        let (mut first, mut second) = (begin(&mut connection, 5), begin(&mut connection, 5));
        deliver(&mut connection, HEADERS, END_HEADERS, 3, b"");
        deliver(&mut connection, DATA, 0, 3, b"message");
        assert!(second.try_recv().is_err());
        for id in [3, 1] {
            deliver(&mut connection, HEADERS, END_HEADERS | END_STREAM, id, b"");
        }
        assert_eq!(second.try_recv().expect("complete"), "message");
        assert_eq!(first.try_recv().expect("complete"), "");
    }
}
