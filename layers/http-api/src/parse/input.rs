//! The head of a request, with a record of the parts that parsing has consumed.

use std::fmt::Display;
use std::str::FromStr;

use axum::extract::FromRequestParts;
use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE};
use http::request::Parts;
use http::{HeaderName, header};
use percent_encoding::percent_decode_str;
use plinth_data::errors::invalid;
use plinth_service::Failure;
use plinth_types::{Key, KeyRange};

use super::conditions::condition;
use crate::request::{Expected, bounded};

/// The header that carries an idempotency key.
pub(crate) const IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static("idempotency-key");

/// A type that is built from the head of a request.
pub(crate) trait Parse: Sized {
    fn parse(input: &mut Input<'_>) -> Result<Self, Failure>;
}

/// A request without parameters or conditions.
impl Parse for () {
    fn parse(_: &mut Input<'_>) -> Result<(), Failure> {
        Ok(())
    }
}

/// Extracts a `T`, and refuses the request if `T` leaves a parameter or condition unused.
pub(crate) struct Parsed<T>(pub(crate) T);

impl<S: Sync, T: Parse> FromRequestParts<S> for Parsed<T> {
    type Rejection = Failure;
    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Failure> {
        parse(parts).map(Parsed)
    }
}

pub(super) fn parse<T: Parse>(parts: &Parts) -> Result<T, Failure> {
    let pairs = parts.uri.query().unwrap_or_default().split('&').filter(|pair| !pair.is_empty());
    let decode = |text: &str| percent_decode_str(&text.replace('+', " ")).collect();
    let pairs = pairs.map(|pair| pair.split_once('=').unwrap_or((pair, "")));
    let parameters = pairs.map(|(name, value)| (decode(name), decode(value))).collect();
    let mut input = Input { parts, parameters, known: Vec::new(), took_conditions: false };
    let parsed = T::parse(&mut input)?;
    input.finish().map(|()| parsed)
}

pub(crate) struct Input<'a> {
    pub(super) parts: &'a Parts,
    /// The decoded names and values that have not been consumed. Values may be keys, which need not be UTF-8.
    pub(super) parameters: Vec<(Vec<u8>, Vec<u8>)>,
    /// The names that parsing has looked for, to be listed in an error.
    known: Vec<&'static str>,
    took_conditions: bool,
}

impl<'a> Input<'a> {
    pub(super) fn bytes(&mut self, name: &'static str) -> Option<Vec<u8>> {
        // A request without a query allocates nothing.
        if self.parameters.is_empty() {
            return None;
        }
        if !self.known.contains(&name) {
            self.known.push(name);
        }
        let index = self.parameters.iter().position(|(given, _)| given == name.as_bytes())?;
        Some(self.parameters.remove(index).1)
    }

    pub(super) fn value<T: FromStr<Err: Display>>(
        &mut self,
        name: &'static str,
    ) -> Result<Option<T>, Failure> {
        let parsed = self.bytes(name).map(|bytes| String::from_utf8_lossy(&bytes).parse::<T>());
        parsed
            .transpose()
            .map_err(|error| invalid(name, format!("query parameter {name}: {error}")))
    }

    /// Consumes `true` or `false`. The name alone means `true`.
    pub(super) fn flag(&mut self, name: &'static str) -> Result<bool, Failure> {
        let query = self.parts.uri.query().unwrap_or_default();
        if query.split('&').any(|pair| pair == name) {
            return Ok(self.bytes(name).is_some());
        }
        Ok(self.value(name)?.unwrap_or(false))
    }

    /// Consumes those of the flags that are `false`. Generated clients send defaults even if they do not apply.
    pub(super) fn skip_unset(&mut self, flags: &[&str]) {
        self.parameters.retain(|(name, value)| {
            value != b"false" || !flags.iter().any(|flag| flag.as_bytes() == name)
        });
    }

    pub(super) fn base64(&mut self, name: &'static str) -> Result<Option<Vec<u8>>, Failure> {
        let Some(mut text) = self.bytes(name) else { return Ok(None) };
        // An unescaped `+` was decoded as a space.
        text.iter_mut().filter(|byte| **byte == b' ').for_each(|byte| *byte = b'+');
        let bytes = STANDARD.decode(&text).or_else(|_| URL_SAFE.decode(&text));
        bytes.map(Some).map_err(|error| invalid(name, format!("{name} is not base64: {error}")))
    }

    /// Consumes `prefix`, `from` and `to`.
    pub(super) fn range(&mut self) -> Result<Option<KeyRange>, Failure> {
        match ["prefix", "from", "to"].map(|name| self.bytes(name).map(Key::from)) {
            [None, None, None] => Ok(None),
            [prefix, from, to] => ordered(bounded(prefix, from, to)).map(Some),
        }
    }

    /// As [`Input::range`], but `prefix` may be repeated. Returns at least one range.
    pub(super) fn ranges(&mut self) -> Result<Vec<KeyRange>, Failure> {
        let [from, to] = ["from", "to"].map(|name| self.bytes(name).map(Key::from));
        let mut ranges = Vec::new();
        while let Some(prefix) = self.bytes("prefix") {
            ranges.push(ordered(bounded(Some(Key::from(prefix)), from.clone(), to.clone()))?);
        }
        if ranges.is_empty() {
            ranges.push(ordered(bounded(None, from, to))?);
        }
        Ok(ranges)
    }

    /// Consumes `If-Match` and `If-None-Match` as checks on the key that a request writes.
    pub(super) fn conditions(&mut self, key: &Key) -> Result<Vec<(Key, Expected)>, Failure> {
        let both = [self.if_match()?, condition(&self.parts.headers, &header::IF_NONE_MATCH)?];
        Ok(both.into_iter().flatten().map(|expected| (key.clone(), expected)).collect())
    }

    /// Consumes the conditions and returns `If-Match`. The caller must also honour `If-None-Match`.
    pub(super) fn if_match(&mut self) -> Result<Option<Expected>, Failure> {
        self.took_conditions = true;
        condition(&self.parts.headers, &header::IF_MATCH)
    }

    pub(super) fn idempotency_key(&self) -> Result<Option<&'a str>, Failure> {
        let mut values = self.parts.headers.get_all(IDEMPOTENCY_KEY).iter();
        let Some(first) = values.next() else { return Ok(None) };
        let key = first.to_str().ok().filter(|_| values.all(|other| other == first));
        key.map(Some)
            .ok_or_else(|| invalid("Idempotency-Key", "send one Idempotency-Key, in ASCII"))
    }

    pub(super) fn accepts(&self, media_type: &str) -> bool {
        let accept = self.parts.headers.get(header::ACCEPT).and_then(|accept| accept.to_str().ok());
        accept.is_some_and(|accept| accept.contains(media_type))
    }

    fn finish(self) -> Result<(), Failure> {
        if let Some((name, _)) = self.parameters.first() {
            let name = String::from_utf8_lossy(name);
            let detail = match self.known.as_slice() {
                [] => format!("unknown parameter {name:?}: this request takes none"),
                known if known.contains(&&*name) => format!("parameter {name:?} is given twice"),
                known => format!(
                    "unknown parameter {name:?} for this kind of request; known: {}",
                    known.join(", ")
                ),
            };
            return Err(invalid(&name, detail));
        }

        // Ignoring these would replace a value with a part of it, or change a key despite a failed condition.
        for (name, remedy) in [
            (header::CONTENT_RANGE, "send the whole value"),
            (header::IF_UNMODIFIED_SINCE, "send the key's ETag as If-Match"),
        ] {
            if !self.parts.method.is_safe() && self.parts.headers.contains_key(&name) {
                return Err(invalid(name.as_str(), format!("{name} is not supported: {remedy}")));
            }
        }

        if self.took_conditions {
            return Ok(());
        }
        // On a read without an entity tag, `If-None-Match` holds and the full response honours it.
        let if_none_match = (!self.parts.method.is_safe()).then_some(header::IF_NONE_MATCH);
        match [header::IF_MATCH]
            .into_iter()
            .chain(if_none_match)
            .find(|name| self.parts.headers.contains_key(name))
        {
            Some(name) => Err(invalid(
                name.as_str(),
                format!("{name} is for requests that read or write one key"),
            )),
            None => Ok(()),
        }
    }
}

pub(super) fn ordered(range: KeyRange) -> Result<KeyRange, Failure> {
    if range.to.as_ref().is_some_and(|to| *to < range.from) {
        return Err(invalid("to", "the range ends before it begins"));
    }
    Ok(range)
}
