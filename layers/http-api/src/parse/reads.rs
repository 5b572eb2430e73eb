//! Reads and watches.

use std::time::Duration;

use http::{HeaderMap, header};
use plinth_data::Freshness;
use plinth_data::errors::invalid;
use plinth_data::view::Moment;
use plinth_data::watch::Detail;
use plinth_service::Failure;
use plinth_types::{Key, KeyRange, Value, Version, parse_duration};

use super::input::{Input, Parse};
use crate::request::{Expected, Listing};

/// The default and longest wait of a long poll.
const LONGEST: Duration = Duration::from_secs(30);
/// The most prefixes of one watch.
const MAX_PREFIXES: usize = 16;
pub(super) const EVENT_STREAM: &str = "text/event-stream";

/// The request for a page of a lease's keys.
pub(crate) struct GetLease {
    /// The key after which the listing continues.
    pub(crate) after: Option<Key>,
    /// The version to read at, instead of the latest.
    pub(crate) at: Option<Version>,
}

impl Parse for GetLease {
    fn parse(input: &mut Input<'_>) -> Result<GetLease, Failure> {
        Ok(GetLease { after: input.bytes("after").map(Key::from), at: at(input)? })
    }
}

/// The form in which a value is returned, and the conditions for returning it.
#[derive(Default)]
pub(crate) struct Format {
    pub(crate) is_json: bool,
    /// True if the value is a counter, which is returned as a decimal number.
    pub(crate) is_counter: bool,
    pub(crate) if_match: Option<Expected>,
    pub(crate) if_none_match: HeaderMap,
}

impl Parse for Format {
    fn parse(input: &mut Input<'_>) -> Result<Format, Failure> {
        let mut if_none_match = HeaderMap::new();
        for tags in input.parts.headers.get_all(header::IF_NONE_MATCH) {
            if_none_match.append(header::IF_NONE_MATCH, tags.clone());
        }
        let is_counter = match input.bytes("as").as_deref() {
            None => false,
            Some(b"counter") => true,
            Some(_) => return Err(invalid("as", "as must be counter")),
        };
        Ok(Format {
            is_counter,
            is_json: input.accepts("application/json"),
            if_match: input.if_match()?,
            if_none_match,
        })
    }
}

impl Parse for Freshness {
    fn parse(input: &mut Input<'_>) -> Result<Freshness, Failure> {
        match input.bytes("consistency").as_deref() {
            None | Some(b"strict") => Ok(Freshness::Strict),
            Some(b"snapshot") => Ok(Freshness::Snapshot),
            Some(b"stale") => Ok(Freshness::Stale),
            Some(_) => Err(invalid("consistency", "consistency must be strict, snapshot or stale")),
        }
    }
}

impl Parse for Listing {
    fn parse(input: &mut Input<'_>) -> Result<Listing, Failure> {
        let cursor: Option<String> = input.value("cursor")?;
        Listing::new(
            input.range()?,
            input.value("limit")?,
            input.flag("reverse")?,
            cursor.as_deref(),
        )
    }
}

pub(crate) struct KeyRead {
    pub(crate) key: Key,
    pub(crate) freshness: Freshness,
    /// The version to read at, instead of the latest.
    pub(crate) at: Option<Version>,
    pub(crate) format: Format,
}

pub(crate) struct KeyWatchRequest {
    pub(crate) key: Key,
    /// The value or absence that the caller knows, if any.
    pub(crate) seen: Option<Option<Value>>,
    /// The wait of a long poll, or `None` for an event stream.
    pub(crate) wait: Option<Duration>,
}

pub(crate) struct RangeWatchRequest {
    pub(crate) ranges: Vec<KeyRange>,
    pub(crate) after: Option<Version>,
    /// True if the stream begins with the present keys, unless it can resume.
    pub(crate) initial: bool,
    pub(crate) detail: Detail,
    /// The wait of a long poll, or `None` for an event stream.
    pub(crate) wait: Option<Duration>,
}

/// `GET /v1/keys/{key}` and `GET /v1/keys/{key}/watch`.
pub(crate) enum GetKey {
    Read(KeyRead),
    Watch(KeyWatchRequest),
}

impl Parse for GetKey {
    fn parse(input: &mut Input<'_>) -> Result<GetKey, Failure> {
        input.skip_unset(&["absent"]);
        // Watches are always strict, which satisfies every level.
        let freshness = Freshness::parse(input)?;
        let Some(key) = input.suffixed_key("watch")? else {
            return Ok(GetKey::Read(KeyRead {
                key: input.key()?,
                freshness,
                at: at(input)?,
                format: Format::parse(input)?,
            }));
        };
        let seen = match (input.bytes("value"), input.base64("value_b64")?, input.flag("absent")?) {
            (None, None, absent) => absent.then_some(None),
            (Some(bytes), None, false) | (None, Some(bytes), false) => {
                Some(Some(Value::from(bytes)))
            }
            _ => return Err(invalid("value", "give only one of value, value_b64 and absent")),
        };
        Ok(GetKey::Watch(KeyWatchRequest { key, seen, wait: wait(input)? }))
    }
}

/// `GET /v1/keys`.
pub(crate) enum GetKeys {
    Read(KeyRead),
    List(Listing, Moment),
    /// A page without values.
    KeysOnly(Listing, Moment),
    Count(KeyRange, Moment),
    /// A page of the keys that have a lease.
    Leases(Listing),
    Watch(RangeWatchRequest),
}

impl Parse for GetKeys {
    fn parse(input: &mut Input<'_>) -> Result<GetKeys, Failure> {
        input.skip_unset(&[
            "reverse",
            "previous",
            "watch",
            "leases",
            "keys_only",
            "count",
            "initial",
        ]);
        // A primary reads ranges strictly, which satisfies every level.
        let freshness = Freshness::parse(input)?;
        if let Some(key) = input.optional_key()? {
            return Ok(GetKeys::Read(KeyRead {
                key,
                freshness,
                at: at(input)?,
                format: Format::parse(input)?,
            }));
        }
        let Some(watch) = input.bytes("watch") else {
            if input.flag("leases")? {
                return Ok(GetKeys::Leases(Listing::parse(input)?));
            }
            if input.flag("count")? {
                let range = input.range()?.unwrap_or_else(KeyRange::user_keys);
                return Ok(GetKeys::Count(range, Moment { at: at(input)?, freshness }));
            }
            let (listing, at) = (Listing::parse(input)?, at(input)?);
            if listing.version.zip(at).is_some_and(|(of_cursor, at)| of_cursor != at) {
                return Err(invalid("at", "the cursor belongs to a listing at another version"));
            }
            let kind = if input.flag("keys_only")? { GetKeys::KeysOnly } else { GetKeys::List };
            return Ok(kind(listing, Moment { at, freshness }));
        };
        let ranges = input.ranges()?;
        if ranges.len() > MAX_PREFIXES {
            return Err(invalid(
                "prefix",
                format!("a watch takes at most {MAX_PREFIXES} prefixes"),
            ));
        }
        if !ranges.iter().all(|range| KeyRange::user_keys().covers(range)) {
            return Err(invalid("watch", "only users' keys can be watched by range"));
        }
        // A reconnecting browser repeats the original URL, so its header takes precedence.
        let in_query = input.bytes("after");
        let in_header = input.parts.headers.get("last-event-id").filter(|id| !id.is_empty());
        let after = in_header.map(|id| id.as_bytes()).or(in_query.as_deref());
        let after = after.map(|text| String::from_utf8_lossy(text).parse::<Version>()).transpose();
        let after = after
            .map_err(|_| invalid("after", "after must be a version from an earlier response"))?;
        let detail = detail(&watch, input.flag("previous")?)?;
        let (initial, wait) = (input.flag("initial")?, wait(input)?);
        if initial && wait.is_some() {
            let detail = "initial needs `Accept: text/event-stream`; before a long poll, list the keys and pass their version as after";
            return Err(invalid("initial", detail));
        }
        Ok(GetKeys::Watch(RangeWatchRequest { ranges, after, initial, detail, wait }))
    }
}

/// Interprets the values of `watch` and `previous`.
fn detail(watch: &[u8], previous: bool) -> Result<Detail, Failure> {
    match (watch == b"ranges", previous) {
        (false, false) => Ok(Detail::Keys),
        (false, true) => Ok(Detail::Previous),
        (true, false) => Ok(Detail::Ranges),
        (true, true) => Err(invalid(
            "previous",
            "a removed range has no previous values: give either watch=ranges or previous=true",
        )),
    }
}

fn at(input: &mut Input<'_>) -> Result<Option<Version>, Failure> {
    let at = input.value::<String>("at")?.map(|text| text.parse()).transpose();
    at.map_err(|_| invalid("at", "at must be a version from an earlier response"))
}

fn wait(input: &mut Input<'_>) -> Result<Option<Duration>, Failure> {
    let wait = longest_wait(input)?;
    Ok((!input.accepts(EVENT_STREAM)).then_some(wait))
}

/// Consumes `wait`.
pub(super) fn longest_wait(input: &mut Input<'_>) -> Result<Duration, Failure> {
    let Some(text) = input.value::<String>("wait")? else { return Ok(LONGEST) };
    match parse_duration(&text, "s") {
        Some(wait) if wait <= LONGEST => Ok(wait),
        _ => Err(invalid("wait", "wait must be such as 30s or 500ms, and at most 30s")),
    }
}
