//! The handlers of Range and RangeStream, which send a response of any size in bounded memory.
//!
//! Both read the first rows as one ordinary response, which is usually all. RangeStream sends each further part as a
//! message. Range must send one message, whose length comes first, so it measures all rows and then reads them again.

use plinth_api::ErrorCode;
use plinth_etcd::{
    Encoding, KeyValue, RangeEncoder, RangeRequest, RangeResponse, RangeStreamResponse, SortTarget,
};
use plinth_types::KeyRange;

use super::overlay::Overlay;
use super::range::{self, Snapshot};
use super::range_parts::{PART_BYTES, Remainder};
use super::scan::select;
use super::selection::{Selection, size};
use crate::core::engine::Scoped;
use crate::core::memory::Reservation;
use crate::core::reader::{At, Reader};
use crate::etcd::call::{Call, Effect, Responses};
use crate::etcd::convert::etcd_revision;
use crate::etcd::error::Error;
use crate::etcd::output::{Output, piece};
use crate::etcd::patience::patiently;

/// A Range up to this size is read only once.
const WHOLE_BYTES: usize = 8 << 20;

pub(crate) async fn range(
    call: &Call,
    encoding: Encoding,
    request: RangeRequest,
) -> Result<Output, Error> {
    let scoped = call.admit(Effect::Read).await?;
    let mut reader = Reader::new(&scoped).await?;
    let (mut first, remainder) =
        read_first(call, &scoped, &mut reader, request, WHOLE_BYTES).await?;
    if let Some(mut remainder) = remainder {
        // Measuring may take seconds, during which other requests need the memory of the first rows.
        first.kvs = Vec::new();
        drop(reader);
        remainder.include_first_rows();
        return Box::pin(in_pieces(call, &scoped, encoding, first, remainder)).await;
    }

    call.keep(reader.finish());
    drop(scoped);
    Output::single(call, encoding, first).await
}

/// Sends the rows of `remainder` in a response with the header and count of `summary`.
async fn in_pieces(
    call: &Call,
    scoped: &Scoped<'_>,
    encoding: Encoding,
    summary: RangeResponse,
    mut remainder: Box<Remainder>,
) -> Result<Output, Error> {
    call.context().runtime().mark("gateway.etcd_range_in_pieces");
    let (size, more) = remainder.measure(scoped).await?;
    let mut encoder = RangeEncoder::new(encoding, RangeResponse { more, ..summary }, size)?;

    let call = call.clone();
    Ok(Output::Pieces(Box::pin(async_stream::try_stream! {
        while !remainder.is_empty() {
            let (kvs, memory) = next_part(&call, &mut remainder).await?;
            if !kvs.is_empty() {
                let encoded = encoder.rows(kvs)?;
                yield piece(&call, encoded, memory);
            }
        }
        yield encoder.finish()?.into();
    })))
}

/// A response may take minutes, so each part checks that the caller still has its grant.
async fn next_part(
    call: &Call,
    remainder: &mut Remainder,
) -> Result<(Vec<KeyValue>, Reservation), Error> {
    let scoped = call.server().gateway.engine().scoped(patiently(|| call.authenticate()).await?);
    scoped.authorize_read(remainder.range())?;
    remainder.next(&scoped).await
}

/// As in etcd, only the last message has the header, `more` and `count`.
pub(crate) async fn range_stream(
    call: Call,
    request: RangeRequest,
) -> Result<Responses<RangeStreamResponse>, Error> {
    let scoped = call.admit(Effect::Read).await?;
    let mut reader = Reader::new(&scoped).await?;
    let (mut last, remainder) =
        read_first(&call, &scoped, &mut reader, request, PART_BYTES).await?;
    call.keep(reader.finish());

    let call = call.clone();
    Ok(Box::pin(async_stream::try_stream! {
        if let Some(mut remainder) = remainder {
            while !remainder.is_empty() {
                if !last.kvs.is_empty() {
                    let part = RangeResponse { kvs: std::mem::take(&mut last.kvs), ..RangeResponse::default() };
                    yield RangeStreamResponse { range_response: Some(part) };
                }
                let (kvs, memory) = next_part(&call, &mut remainder).await?;
                last.kvs = kvs;
                call.keep(memory);
            }
            last.more = remainder.more();
        }
        yield RangeStreamResponse { range_response: Some(last) };
    }))
}

/// Reads about the first `bytes` of a response. If there is a remainder, it determines the field `more`.
async fn read_first<'a>(
    call: &Call,
    scoped: &'a Scoped<'a>,
    reader: &mut Reader<'a>,
    request: RangeRequest,
    bytes: usize,
) -> Result<(RangeResponse, Option<Box<Remainder>>), Error> {
    let Snapshot { range, at, latest } = range::begin(scoped, reader, &request).await?;

    // In any other order, the first rows are known only after all have been read.
    let bytes = match request.sort_target() {
        SortTarget::Key if call.context().runtime().fault("gateway.small_parts") => 0,
        SortTarget::Key => bytes,
        _ => usize::MAX,
    };
    let selection = Selection::new(&request).with_byte_limit(bytes);
    let (first, remainder) = match select(reader, selection, &range, at, &Overlay::default()).await
    {
        Ok(first) if first.more && first.kvs.iter().map(size).sum::<usize>() > bytes => {
            let remainder = Remainder::after(request, &range, at, &first.kvs);
            (first, Some(Box::new(remainder)))
        }
        Err(error)
            if error.has_cause(ErrorCode::LimitExceeded) && is_sorted_by_header(&request) =>
        {
            *reader = Reader::new(scoped).await?;
            Box::pin(sort_without_values(scoped, reader, request, &range, at)).await?
        }
        whole => (whole?, None),
    };
    Ok((RangeResponse { header: call.header(etcd_revision(latest)), ..first }, remainder))
}

fn is_sorted_by_header(request: &RangeRequest) -> bool {
    !matches!(request.sort_target(), SortTarget::Key | SortTarget::Value)
}

async fn sort_without_values(
    scoped: &Scoped<'_>,
    reader: &Reader<'_>,
    request: RangeRequest,
    range: &KeyRange,
    at: At,
) -> Result<(RangeResponse, Option<Box<Remainder>>), Error> {
    let count = reader.count(range, 0, range, at).await? as i64;
    let remainder = Remainder::sorted(scoped, request, range, at).await?;
    Ok((RangeResponse { count, ..RangeResponse::default() }, Some(Box::new(remainder))))
}
