//! The handlers of Range and RangeStream, which send a response of any size in bounded memory.
//!
//! Both read the first rows as one ordinary response, which is usually all. RangeStream sends each further part as a
//! message. Range must send one message, whose length comes first, so it measures all rows and then reads them again.

use plinth_data::reader::Reader;
use plinth_etcd::{
    Encoding, RangeRequest, RangeResponse, RangeStreamResponse, Response, SortTarget,
};
use plinth_types::KeyRange;

use super::overlay::Overlay;
use super::pieces::DeferredRows;
use super::range::{self, Snapshot};
use super::range_cursor::{PART_BYTES, Query, Source};
use super::range_parts::{End, Remainder};
use super::scan::select;
use super::selection::{Selection, size};
use super::validate::validate_range;
use crate::call::{Call, Effect, Responses};
use crate::convert::etcd_revision;
use crate::error::Error;
use crate::output::Output;
use crate::patience::through_outages;

/// A Range up to this size is read only once.
const WHOLE_BYTES: usize = 8 << 20;

pub(crate) async fn range(
    call: &Call,
    encoding: Encoding,
    request: RangeRequest,
) -> Result<Output, Error> {
    call.server().health_checks.note_read(call.peer().address, &request.key);

    let scoped = call.admit(Effect::Read).await?;
    let keys = validate_range(&request)?;
    let view = range::view_of(&scoped, &request, &keys).await?;
    let mut reader = Reader::new(&view).await?;

    // Only pieces wait for a limit on bytes. Many lists that begin together would read far more than that limit before them.
    let whole_bytes = if call.tenant().has_byte_limit() { PART_BYTES } else { WHOLE_BYTES };
    let (mut first, unfinished) =
        read_first(call, &mut reader, request, &keys, whole_bytes).await?;
    if let Some(query) = unfinished {
        // Measuring may take seconds, during which other requests need the memory of the first rows.
        first.kvs = Vec::new();
        drop(reader);

        let mut rows = DeferredRows::new(None);
        first.more = Box::pin(rows.add_operation(&view, Some(*query))).await?;
        return rows.send(call, encoding, Response::Range(first));
    }

    call.keep(reader.finish());
    drop(scoped);
    Output::single(call, encoding, first).await
}

/// As in etcd, only the last message has the header, `more` and `count`. That message also has the last key, because
/// Kubernetes stops reading once it has as many keys as it asked for.
pub(crate) async fn range_stream(
    call: Call,
    request: RangeRequest,
) -> Result<Responses<RangeStreamResponse>, Error> {
    // Go's client repeats a Range after an outage, but never a RangeStream.
    let (mut last, unfinished) = through_outages(|| begin_stream(&call, request.clone())).await?;

    Ok(Box::pin(async_stream::try_stream! {
        if let Some(query) = unfinished {
            // It is not known whether another row follows these, so the last one is left to the next part.
            last.kvs.pop();
            let (mut remainder, overlay) = (Remainder::after(&query, &last.kvs), Overlay::default());
            while !remainder.is_empty() {
                if !last.kvs.is_empty() {
                    let part = RangeResponse { kvs: std::mem::take(&mut last.kvs), ..RangeResponse::default() };
                    yield RangeStreamResponse { range_response: Some(part) };
                }
                let (kvs, memory) = remainder.next(&call, Source { query: &query, overlay: &overlay }, End::WithLastRow).await?;
                last.kvs = kvs;
                call.keep(memory);
            }
            last.more = remainder.more();
        }
        yield RangeStreamResponse { range_response: Some(last) };
    }))
}

/// Reads the first part of a stream, as [`read_first`] does, and keeps its memory for the first message.
async fn begin_stream(
    call: &Call,
    request: RangeRequest,
) -> Result<(RangeResponse, Option<Box<Query>>), Error> {
    let scoped = call.admit(Effect::Read).await?;
    let keys = validate_range(&request)?;
    let view = range::view_of(&scoped, &request, &keys).await?;
    let mut reader = Reader::new(&view).await?;

    let first = read_first(call, &mut reader, request, &keys, PART_BYTES).await?;
    call.keep(reader.finish());
    Ok(first)
}

/// Reads about the first `bytes` of a response. If that is not all, also returns its query, and the field `more` is not final.
async fn read_first(
    call: &Call,
    reader: &mut Reader<'_>,
    request: RangeRequest,
    range: &KeyRange,
    bytes: usize,
) -> Result<(RangeResponse, Option<Box<Query>>), Error> {
    let Snapshot { at, revision } = range::begin(reader, &request, range).await?;

    // In any other order, the first rows are known only after all have been read.
    let bytes = match request.sort_target() {
        SortTarget::Key if call.context().runtime().fault("gateway.small_parts") => 0,
        SortTarget::Key => bytes,
        _ => usize::MAX,
    };
    let selection = Selection::new(&request).with_byte_limit(bytes);
    let (first, is_whole) = match select(reader, selection, range, at, &Overlay::default()).await {
        Ok(first) if first.more && first.kvs.iter().map(size).sum::<usize>() > bytes => {
            (first, false)
        }
        Err(error) if error.is_response_too_large() => {
            *reader = Reader::new(reader.view()).await?;
            let count = Box::pin(reader.count(range, 0, range, at)).await? as i64;
            (RangeResponse { count, ..RangeResponse::default() }, false)
        }
        whole => (whole?, true),
    };

    let unfinished = (!is_whole).then(|| Box::new(Query { request, range: range.clone(), at }));
    Ok((RangeResponse { header: call.header(etcd_revision(revision)), ..first }, unfinished))
}
