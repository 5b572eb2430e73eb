//! Frames: a length, what it is, the number of its call, and a body. Numbers are little endian.

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};

/// The length, which counts everything after itself.
const LENGTH: usize = 4;
/// The kind and the call's number.
const HEAD: usize = 1 + 8;

/// The number of every call that gets no response. The others count from 1.
pub(super) const ONE_WAY: u64 = 0;

/// What a frame is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// A request: see [`Call`].
    Call,
    /// Its answer.
    Done,
    /// A problem in place of its answer.
    Refused,
    /// The operation is not called on links here: nothing was done.
    Unlinked,
    /// Nobody waits for the answer any more.
    Cancelled,
}

impl Kind {
    const ALL: [Kind; 5] = [Kind::Call, Kind::Done, Kind::Refused, Kind::Unlinked, Kind::Cancelled];
}

/// One frame.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Frame {
    pub(super) kind: Kind,
    pub(super) call: u64,
    pub(super) body: Bytes,
}

/// The other side does not speak the protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum FrameError {
    #[error("a frame of {0} bytes, which is not possible")]
    Length(usize),
    #[error("a frame of unknown kind {0}")]
    Kind(u8),
    #[error("a call that breaks off")]
    Call,
}

/// Appends a frame whose body is these parts.
pub(super) fn put(to: &mut BytesMut, kind: Kind, call: u64, body: &[&[u8]]) {
    let length = HEAD + body.iter().map(|part| part.len()).sum::<usize>();
    to.reserve(LENGTH + length);
    // Bodies are bounded far below 4 GiB.
    to.put_u32_le(u32::try_from(length).unwrap_or(u32::MAX));
    to.put_u8(kind as u8);
    to.put_u64_le(call);
    body.iter().for_each(|part| to.extend_from_slice(part));
}

/// Takes the next frame, once it is whole.
pub(super) fn take(from: &mut BytesMut, most: usize) -> Result<Option<Frame>, FrameError> {
    let Some(length) = from.first_chunk::<LENGTH>() else { return Ok(None) };
    let length = u32::from_le_bytes(*length) as usize;
    if !(HEAD..=most).contains(&length) {
        return Err(FrameError::Length(length));
    }
    if from.len() < LENGTH + length {
        from.reserve(LENGTH + length - from.len());
        return Ok(None);
    }
    from.advance(LENGTH);
    let mut frame = from.split_to(length).freeze();
    let kind = frame.get_u8();
    let found = Kind::ALL.into_iter().find(|known| *known as u8 == kind);
    let kind = found.ok_or(FrameError::Kind(kind))?;
    let call = frame.get_u64_le();
    Ok(Some(Frame { kind, call, body: frame }))
}

/// The body of a [`Kind::Call`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Call {
    /// The method and the path, such as `POST /v1/entries`.
    pub(super) route: Bytes,
    /// The W3C trace context, where the caller is sampled; else empty.
    pub(super) traceparent: Bytes,
    /// The request.
    pub(super) request: Bytes,
}

impl Call {
    /// Appends a call.
    pub(super) fn put(to: &mut BytesMut, call: u64, route: [&str; 2], trace: &str, request: &[u8]) {
        let [method, path] = route;
        // Paths of operations and trace contexts are short.
        let length = |length: usize| [u8::try_from(length).unwrap_or(u8::MAX)];
        let route = length(method.len() + 1 + path.len());
        let parts: [&[u8]; 7] = [
            &route,
            method.as_bytes(),
            b" ",
            path.as_bytes(),
            &length(trace.len()),
            trace.as_bytes(),
            request,
        ];
        put(to, Kind::Call, call, &parts);
    }

    pub(super) fn read(mut body: Bytes) -> Result<Call, FrameError> {
        let mut text = || {
            let length = usize::from(*body.first().ok_or(FrameError::Call)?);
            body.advance(1);
            if body.len() < length { Err(FrameError::Call) } else { Ok(body.split_to(length)) }
        };
        let (route, traceparent) = (text()?, text()?);
        Ok(Call { route, traceparent, request: body })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const MOST: usize = 1 << 10;

    proptest! {
        #[test]
        fn frames_are_read_as_they_were_written_however_they_are_cut(
            calls in prop::collection::vec((any::<u64>(), "[a-z/]{0,9}", "[0-9]{0,9}", prop::collection::vec(any::<u8>(), 0..99)), 1..9),
            piece in 1usize..64,
        ) {
            let mut sent = BytesMut::new();
            for (call, path, trace, request) in &calls {
                Call::put(&mut sent, *call, ["GET", path], trace, request);
                put(&mut sent, Kind::Done, *call, &[request]);
            }
            let (mut buffer, mut heard) = (BytesMut::new(), Vec::new());
            for bytes in sent.chunks(piece) {
                buffer.extend_from_slice(bytes);
                while let Some(frame) = take(&mut buffer, MOST).unwrap() {
                    heard.push(frame);
                }
            }
            prop_assert!(buffer.is_empty());
            prop_assert_eq!(heard.len(), 2 * calls.len());
            for (pair, (call, path, trace, request)) in heard.chunks(2).zip(calls) {
                prop_assert_eq!((pair[0].kind, pair[0].call), (Kind::Call, call));
                let read = Call::read(pair[0].body.clone()).unwrap();
                prop_assert_eq!(read.route, format!("GET {path}"));
                prop_assert_eq!(read.traceparent, trace);
                prop_assert_eq!(&read.request, &request);
                prop_assert_eq!(&pair[1], &Frame { kind: Kind::Done, call, body: request.into() });
            }
        }

        #[test]
        fn whatever_comes_is_read_or_refused(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            let mut buffer = BytesMut::from(&bytes[..]);
            while let Ok(Some(frame)) = take(&mut buffer, MOST) {
                let _ = Call::read(frame.body);
            }
        }
    }
}
