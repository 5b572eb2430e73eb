//! Requests for the slow requests and the busiest keys.

use std::ops::RangeInclusive;

use plinth_access::activity::WINDOW_SECONDS;
use plinth_api::activity::TopOrder;
use plinth_data::errors::invalid;
use plinth_service::Failure;
use plinth_types::Key;

use super::input::{Input, Parse};

const ROWS: RangeInclusive<u32> = 1..=500;

pub(crate) struct GetSlowRequests {
    pub(crate) limit: u32,
}

impl Parse for GetSlowRequests {
    fn parse(input: &mut Input<'_>) -> Result<Self, Failure> {
        Ok(GetSlowRequests { limit: bounded(input, "limit", &ROWS)?.unwrap_or(50) })
    }
}

pub(crate) struct GetTop {
    pub(crate) prefix: Key,
    pub(crate) order: TopOrder,
    pub(crate) limit: u32,
    pub(crate) seconds: u32,
}

impl Parse for GetTop {
    fn parse(input: &mut Input<'_>) -> Result<Self, Failure> {
        let order = match input.bytes("by").as_deref() {
            None | Some(b"total") => TopOrder::Total,
            Some(b"reads") => TopOrder::Reads,
            Some(b"writes") => TopOrder::Writes,
            Some(b"conflicts") => TopOrder::Conflicts,
            Some(_) => return Err(invalid("by", "by must be total, reads, writes or conflicts")),
        };
        Ok(GetTop {
            prefix: input.bytes("prefix").unwrap_or_default().into(),
            order,
            limit: bounded(input, "limit", &ROWS)?.unwrap_or(10),
            seconds: bounded(input, "seconds", &WINDOW_SECONDS)?.unwrap_or(30),
        })
    }
}

fn bounded(
    input: &mut Input<'_>,
    name: &'static str,
    bounds: &RangeInclusive<u32>,
) -> Result<Option<u32>, Failure> {
    match input.value(name)? {
        Some(value) if !bounds.contains(&value) => Err(invalid(
            name,
            format!("{name} must be {} to {}, not {value}", bounds.start(), bounds.end()),
        )),
        value => Ok(value),
    }
}
