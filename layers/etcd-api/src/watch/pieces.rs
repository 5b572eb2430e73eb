//! Sends responses whose previous values must still be read, in bounded memory.
//!
//! One revision can replace gigabytes of values, and only a client that allows fragments may get it in several messages. A gRPC
//! message also begins with its length. An event therefore has a *placeholder* of the right length in place of such a value, so
//! that responses are measured and divided as usual. The values are read as fast as the client takes them.

use std::sync::LazyLock;

use bytes::{BufMut as _, Bytes};
use plinth_api::ErrorCode;
use plinth_api::storage::RowChange;
use plinth_data::watch::piece_length;
use plinth_etcd::{Encoding, Event, KeyValue, WatchResponse};
use plinth_types::{Key, LARGE_VALUE_LIMIT, Version};
use prost::Message as _;

use crate::call::{Call, Effect, Responses};
use crate::error::{Error, cut_off};
use crate::output::{EVENTS_FIELD, Room};
use crate::patience::patiently;

/// Every placeholder is a prefix of this buffer, and is recognized by its address.
static PLACEHOLDERS: LazyLock<Bytes> = LazyLock::new(|| vec![0; LARGE_VALUE_LIMIT].into());

/// Returns the placeholder for a value of `length` bytes, which is not empty.
pub(super) fn placeholder(length: usize) -> Bytes {
    PLACEHOLDERS.slice(..length.min(LARGE_VALUE_LIMIT))
}

fn has_placeholder(event: &Event) -> bool {
    let (Some(previous), Some(buffer)) = (&event.prev_kv, LazyLock::get(&PLACEHOLDERS)) else {
        return false;
    };
    !previous.value.is_empty() && previous.value.as_ptr() == buffer.as_ptr()
}

/// Returns true if some responses must be sent by [`send`].
pub(super) fn lack_values(responses: &[WatchResponse]) -> bool {
    responses.iter().flat_map(|response| &response.events).any(has_placeholder)
}

/// Returns the encoded responses. `room` covers their events and one piece, and is kept until the last has been taken.
pub(super) fn send(
    call: Call,
    encoding: Encoding,
    responses: Vec<WatchResponse>,
    room: Room,
) -> Responses<Bytes> {
    let memory = room.hold(&call);
    Box::pin(async_stream::try_stream! {
        let _memory = memory;
        for mut response in responses {
            if response.events.is_empty() {
                yield Bytes::from(encoding.encode_streamed(&response));
                continue;
            }

            let (mut piece, events) = begin(encoding, &mut response);
            let mut events = events.into_iter();
            while events.len() > 0 {
                let length = piece_length(events.as_slice().iter().map(Event::encoded_len));
                let mut part: Vec<Event> = events.by_ref().take(length).collect();
                fill(&call, &mut part).await?;
                append(encoding, &mut piece, &part, events.len() == 0);
                yield Bytes::from(std::mem::take(&mut piece));
            }
        }
    })
}

/// Takes the events out of a response, and returns them with the part of the message that precedes them.
fn begin(encoding: Encoding, response: &mut WatchResponse) -> (Vec<u8>, Vec<Event>) {
    let length = u32::try_from(response.encoded_len()).unwrap_or(u32::MAX);
    let events = std::mem::take(&mut response.events);

    let mut start = Vec::new();
    match encoding {
        Encoding::Grpc => {
            start.put_u8(0);
            start.put_u32(length);
            response.encode_raw(&mut start);
        }
        Encoding::Json => {
            let fields = encoding.encode(response);
            start.extend(b"{\"result\":");
            start.extend(fields.strip_suffix(b"}").unwrap_or(&fields));
            start.extend((fields != b"{}").then_some(b','));
            start.extend(b"\"events\":[");
        }
    }
    (start, events)
}

/// Encodes further events of a message, and its end if they are the last.
fn append(encoding: Encoding, piece: &mut Vec<u8>, events: &[Event], is_last: bool) {
    if encoding == Encoding::Grpc {
        return prost::encoding::message::encode_repeated(EVENTS_FIELD, events, piece);
    }

    for event in events {
        piece.extend(encoding.encode(event));
        piece.push(b',');
    }
    if is_last {
        piece.pop();
        piece.extend(b"]}}\n");
    }
}

/// Replaces the placeholders of some events by their values.
///
/// A failure ends the stream, perhaps within a message. The client resumes before that message, and its watch is then
/// cancelled if the values have expired. A damaged value would fail again, so its error is final.
async fn fill(call: &Call, events: &mut [Event]) -> Result<(), Error> {
    let (mut changes, mut lacking) = (Vec::new(), Vec::<&mut KeyValue>::new());
    for event in events {
        if has_placeholder(event)
            && let Event { kv: Some(kv), prev_kv: Some(previous), .. } = event
        {
            changes.push(RowChange {
                version: Version(kv.mod_revision.unsigned_abs()),
                key: Key(kv.key.clone()),
                row: None,
                previous: None,
                is_previous_lost: true,
                to: None,
            });
            lacking.push(previous);
        }
    }
    if changes.is_empty() {
        return Ok(());
    }

    let scoped = patiently(|| call.admit(Effect::Read)).await?;
    match scoped.watches().previous_values(scoped.principal()).read(&mut changes).await {
        Ok(()) => {}
        Err(failure) if failure.0.code == ErrorCode::Damaged => return Err(failure.into()),
        Err(_) => return Err(cut_off()),
    }
    for (previous, change) in lacking.into_iter().zip(changes) {
        match change.previous {
            Some(row) if row.value.0.len() == previous.value.len() => previous.value = row.value.0,
            _ => return Err(cut_off()),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::convert::header;

    fn event(previous: Bytes) -> Event {
        let kv = KeyValue { key: "k".into(), mod_revision: 7, ..KeyValue::default() };
        let prev_kv = Some(KeyValue { value: previous, ..kv.clone() });
        Event { kv: Some(kv), prev_kv, ..Event::default() }
    }

    #[test]
    fn a_value_of_zeros_is_no_placeholder() {
        assert!(has_placeholder(&event(placeholder(300))));
        assert!(!has_placeholder(&event(vec![0; 300].into())));
    }

    #[test]
    fn pieces_add_up_to_the_whole_message() {
        for encoding in [Encoding::Grpc, Encoding::Json] {
            for header in [header(Version(7)), None] {
                let events = vec![event(vec![b'v'; 300].into()); 3];
                let whole = WatchResponse { header, events, ..WatchResponse::default() };
                let events = vec![event(placeholder(300)); 3];

                let (mut text, _) = begin(encoding, &mut WatchResponse { events, ..whole.clone() });
                append(encoding, &mut text, &whole.events[..2], false);
                append(encoding, &mut text, &whole.events[2..], true);
                assert_eq!(text, encoding.encode_streamed(&whole));
            }
        }
    }
}
