//! An HTTP/1.1 connection.
//!
//! The generator may share its cores with the servers. This client therefore uses the socket directly, where hyper's
//! would pass every request to a second task and build header maps.

use std::io::Write as _;

use bytes::{Buf as _, BytesMut};
use http::{HeaderValue, StatusCode};
use httparse::Status;
use plinth_api::HEADER_CLUSTER;
use plinth_runtime::Stream;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::Disconnected;
use super::http_api::HttpRequest;
use crate::Load;

pub(super) struct Connection {
    stream: Stream,
    /// The header lines that every request has.
    headers: String,
    output: Vec<u8>,
    input: BytesMut,
    /// The server has announced that it closes the connection.
    pub(super) is_closing: bool,
}

impl Connection {
    pub(super) fn new(
        stream: Stream,
        address: &str,
        load: &Load,
    ) -> Result<Connection, Disconnected> {
        let mut headers = format!("host: {address}\r\n");
        if let Some(cluster) = load.cluster {
            headers += &format!("{HEADER_CLUSTER}: {cluster}\r\n");
        }
        if let Some(token) = &load.token {
            HeaderValue::from_str(token)?;
            headers += &format!("authorization: Bearer {token}\r\n");
        }
        let (output, input) = Default::default();
        Ok(Connection { stream, headers, output, input, is_closing: false })
    }

    /// Returns the response's status and body.
    pub(super) async fn send(
        &mut self,
        request: HttpRequest,
    ) -> Result<(StatusCode, BytesMut), Disconnected> {
        let HttpRequest { method, path, content_type, body } = request;
        self.output.clear();
        write!(self.output, "{method} {path} HTTP/1.1\r\n{}", self.headers)?;
        if let Some(kind) = content_type {
            write!(self.output, "content-type: {kind}\r\ncontent-length: {}\r\n", body.len())?;
        }
        self.output.extend_from_slice(b"\r\n");
        self.output.extend_from_slice(&body);
        self.stream.write_all(&self.output).await?;
        self.stream.flush().await?;
        loop {
            self.read().await?;
            match self.parse_head()? {
                Some((status, Some(length))) => return Ok((status, self.take(length).await?)),
                Some((status, None)) => return Ok((status, self.take_chunks().await?)),
                None => {}
            }
        }
    }

    /// Consumes the response's head if it is complete. The length is `None` for a chunked body.
    fn parse_head(&mut self) -> Result<Option<(StatusCode, Option<usize>)>, Disconnected> {
        let mut headers = [httparse::EMPTY_HEADER; 48];
        let mut response = httparse::Response::new(&mut headers);
        let Status::Complete(size) = response.parse(&self.input)? else { return Ok(None) };
        let status = StatusCode::from_u16(response.code.ok_or(Disconnected)?)?;
        let mut length = Some(0);
        for header in response.headers {
            if header.name.eq_ignore_ascii_case("content-length") {
                length = Some(str::from_utf8(header.value)?.parse()?);
            } else if header.name.eq_ignore_ascii_case("transfer-encoding") {
                length = None;
            } else if header.name.eq_ignore_ascii_case("connection") {
                self.is_closing = header.value.eq_ignore_ascii_case(b"close");
            }
        }
        self.input.advance(size);
        Ok(Some((status, length)))
    }

    async fn take_chunks(&mut self) -> Result<BytesMut, Disconnected> {
        let mut body = BytesMut::new();
        loop {
            let line = self.take_line().await?;
            let Ok(Status::Complete((_, size))) = httparse::parse_chunk_size(&line) else {
                return Err(Disconnected);
            };
            if size == 0 {
                // Skip the trailers, which etcd sends with errors.
                while self.take_line().await? != "\r\n" {}
                return Ok(body);
            }
            body.unsplit(self.take(usize::try_from(size)?).await?);
            self.take_line().await?;
        }
    }

    async fn take_line(&mut self) -> Result<BytesMut, Disconnected> {
        loop {
            if let Some(end) = self.input.iter().position(|byte| *byte == b'\n') {
                return Ok(self.input.split_to(end + 1));
            }
            self.read().await?;
        }
    }

    async fn take(&mut self, length: usize) -> Result<BytesMut, Disconnected> {
        while self.input.len() < length {
            self.read().await?;
        }
        Ok(self.input.split_to(length))
    }

    async fn read(&mut self) -> Result<(), Disconnected> {
        self.input.reserve(16 << 10);
        match self.stream.read_buf(&mut self.input).await? {
            0 => Err(Disconnected),
            _ => Ok(()),
        }
    }
}
