"""A small gRPC client, which leaves most of the processors to the servers. It never retries a call."""

import asyncio
import itertools
import ssl
import struct
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Self
from urllib.parse import unquote

from . import hpack
from .checks import CheckError

# gRPC's status codes.
UNKNOWN, DEADLINE_EXCEEDED, INTERNAL, UNAVAILABLE = 2, 4, 13, 14

# HTTP/2's frames, flags and settings.
DATA, HEADERS, RST_STREAM, SETTINGS, PING, GOAWAY, WINDOW_UPDATE = 0, 1, 3, 4, 6, 7, 8
END_STREAM, ACK, END_HEADERS = 1, 1, 4
INITIAL_WINDOW_SIZE = 4
CANCEL = 8
FRAME_HEAD = struct.Struct(">IBI")
FRAME_BYTES = 16_384
DEFAULT_WINDOW = 65_535
POST_OVER_HTTP, POST_OVER_HTTPS = b"\x83\x86", b"\x83\x87"

MESSAGE_HEAD = struct.Struct(">BI")
# Only the connection's window is renewed, so this limits what one stream can receive in all.
RECEIVE_WINDOW = 2_000_000_000
TIMEOUT_SECONDS = 120


class CallError(CheckError):
    """The status with which a stream has ended."""

    def __init__(self, code: int, message: str) -> None:
        super().__init__(f"gRPC status {code}: {message}")
        self.code = code


# Gets each message of a stream, and then its status.
Receiver = Callable[[bytes | CallError], None]


@dataclass(slots=True)
class Stream:
    receive: Receiver
    is_unary: bool = False
    unread: bytearray = field(default_factory=bytearray)
    credit: int = 0  # the send window, relative to its initial size


@dataclass(frozen=True)
class Endpoint:
    port: int
    host: str = "127.0.0.1"
    tls: ssl.SSLContext | None = None
    token: str | None = None  # sent with every call, as etcd's clients do
    deadline_ms: int | None = None  # of each unary call; the server is told


class Connection(asyncio.Protocol):
    def __init__(self, endpoint: Endpoint) -> None:
        self._endpoint = endpoint
        self._loop = asyncio.get_running_loop()
        self._encoder, self._decoder = hpack.Encoder(), hpack.Decoder()
        self._streams: dict[int, Stream] = {}
        self._stream_ids = itertools.count(1, 2)
        self._is_draining = False
        self._has_responded = asyncio.Event()

        self._unread = b""
        self._received_bytes = 0  # since the window was renewed
        self._frames: list[bytes] = []
        self._unsent: deque[tuple[int, bytes, bool]] = deque()
        self._window = self._initial_stream_window = DEFAULT_WINDOW

    @classmethod
    async def to(cls, port: int) -> Self:
        return await cls.to_endpoint(Endpoint(port))

    @classmethod
    async def to_endpoint(cls, endpoint: Endpoint) -> Self:
        connect = asyncio.get_running_loop().create_connection
        _, connection = await connect(lambda: cls(endpoint), endpoint.host, endpoint.port, ssl=endpoint.tls)
        return connection

    @property
    def is_usable(self) -> bool:
        """Whether the server accepts new streams."""
        return not (self._is_draining or self._transport.is_closing())

    async def await_preface(self) -> None:
        """Waits for the server's settings. Raises ConnectionError if it refuses the connection."""
        await self._has_responded.wait()
        if not self.is_usable:
            raise ConnectionError("the server has refused the connection")

    def close(self) -> None:
        self._transport.abort()

    async def call(self, method: str, request: bytes) -> bytes:
        """Makes a unary call. Raises CallError if it ends without a response."""
        outcome: asyncio.Future[bytes | CallError] = self._loop.create_future()

        def receive(message: bytes | CallError) -> None:
            if not outcome.done():
                outcome.set_result(message)

        def expire() -> None:
            if self._streams.pop(stream_id, None):
                self._send_frame(RST_STREAM, 0, stream_id, CANCEL.to_bytes(4))
            receive(CallError(DEADLINE_EXCEEDED, method))

        stream_id = self.open(method, receive, is_unary=True)
        self.send(stream_id, request, is_last=True)
        deadline_ms = self._endpoint.deadline_ms
        timer = self._loop.call_later(deadline_ms / 1000 if deadline_ms else TIMEOUT_SECONDS, expire)
        response = await outcome
        timer.cancel()

        if isinstance(response, CallError):
            raise response
        return response

    def open(self, method: str, receive: Receiver, is_unary: bool = False) -> int:
        """Opens a stream, and returns its id. Raises ConnectionError unless the connection is usable."""
        if not self.is_usable:
            raise ConnectionError("the server has closed the connection")

        stream_id = next(self._stream_ids)
        self._streams[stream_id] = Stream(receive, is_unary)
        headers = {":path": method, ":authority": "localhost", "content-type": "application/grpc", "te": "trailers"}
        if self._endpoint.token:
            headers["token"] = self._endpoint.token
        if is_unary and self._endpoint.deadline_ms:
            headers["grpc-timeout"] = f"{self._endpoint.deadline_ms}m"

        start = POST_OVER_HTTPS if self._endpoint.tls else POST_OVER_HTTP
        block = b"".join(itertools.starmap(self._encoder.encode, headers.items()))
        self._send_frame(HEADERS, END_HEADERS, stream_id, start + block)
        return stream_id

    def send(self, stream_id: int, message: bytes, is_last: bool = False) -> None:
        """Queues a message. It is dropped if the stream has ended."""
        self._unsent.append((stream_id, MESSAGE_HEAD.pack(0, len(message)) + message, is_last))
        self._send_within_windows()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self._transport = transport
        transport.write(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")
        self._send_frame(SETTINGS, 0, 0, struct.pack(">HI", INITIAL_WINDOW_SIZE, RECEIVE_WINDOW))
        self._send_frame(WINDOW_UPDATE, 0, 0, RECEIVE_WINDOW.to_bytes(4))

    def connection_lost(self, exc: Exception | None) -> None:
        self._has_responded.set()
        while self._streams:
            self._streams.popitem()[1].receive(CallError(UNAVAILABLE, "the connection was closed"))

    def data_received(self, data: bytes) -> None:
        data, at = self._unread + data, 0
        while (body := at + FRAME_HEAD.size) <= len(data):
            length_and_kind, flags, stream_id = FRAME_HEAD.unpack_from(data, at)
            kind, end = length_and_kind & 0xFF, body + (length_and_kind >> 8)
            if end > len(data):
                break

            if kind == DATA:
                self._received_bytes += end - body
            if stream_id:
                self._on_stream_frame(kind, flags, stream_id, data[body:end])
            else:
                self._on_connection_frame(kind, flags, data[body:end])
            at = end

        if self._received_bytes > RECEIVE_WINDOW // 2:
            self._send_frame(WINDOW_UPDATE, 0, 0, self._received_bytes.to_bytes(4))
            self._received_bytes = 0

        self._unread = data[at:]
        self._send_within_windows()

    def _on_connection_frame(self, kind: int, flags: int, body: bytes) -> None:
        if kind == SETTINGS and not flags & ACK:
            settings = dict(struct.iter_unpack(">HI", body))
            self._initial_stream_window = settings.get(INITIAL_WINDOW_SIZE, self._initial_stream_window)
            self._send_frame(SETTINGS, ACK, 0, b"")
            self._has_responded.set()
        elif kind == PING and not flags & ACK:
            self._send_frame(PING, ACK, 0, body)
        elif kind == WINDOW_UPDATE:
            self._window += int.from_bytes(body)
        elif kind == GOAWAY:
            self._is_draining = True

    def _on_stream_frame(self, kind: int, flags: int, stream_id: int, body: bytes) -> None:
        # The headers of a finished stream still change the decoder's table.
        headers = self._decoder.decode(body) if kind == HEADERS else []
        stream = self._streams.get(stream_id)
        if stream is None:
            return

        if kind == DATA:
            stream.unread += body
            while len(stream.unread) >= (end := MESSAGE_HEAD.size + int.from_bytes(stream.unread[1:5])):
                stream.receive(bytes(stream.unread[MESSAGE_HEAD.size : end]))
                del stream.unread[:end]
                if stream.is_unary:
                    del self._streams[stream_id]
        elif kind == WINDOW_UPDATE:
            stream.credit += int.from_bytes(body)
        elif kind == HEADERS and flags & END_STREAM:
            trailers = {hpack.expand(name): hpack.expand(value) for name, value in headers}
            status = CallError(int(trailers.get("grpc-status", UNKNOWN)), unquote(trailers.get("grpc-message", "")))
            self._streams.pop(stream_id).receive(status)
        elif kind == RST_STREAM:
            self._streams.pop(stream_id).receive(CallError(INTERNAL, f"reset with error {int.from_bytes(body)}"))

    def _send_within_windows(self) -> None:
        while self._unsent:
            stream_id, data, is_last = self._unsent.popleft()
            stream = self._streams.get(stream_id)
            if stream is None:
                continue

            size = max(0, min(len(data), FRAME_BYTES, self._window, self._initial_stream_window + stream.credit))
            if size < len(data):
                self._unsent.appendleft((stream_id, data[size:], is_last))
            if size == 0:
                return

            self._window -= size
            stream.credit -= size
            self._send_frame(DATA, END_STREAM if is_last and size == len(data) else 0, stream_id, data[:size])

    def _send_frame(self, kind: int, flags: int, stream_id: int, body: bytes) -> None:
        # The frames of one turn of the event loop share a system call.
        if not self._frames:
            self._loop.call_soon(self._flush)
        self._frames.append(FRAME_HEAD.pack(len(body) << 8 | kind, flags, stream_id) + body)

    def _flush(self) -> None:
        if not self._transport.is_closing():
            self._transport.write(b"".join(self._frames))
        self._frames.clear()
