//! Extractors that answer bad input with a problem naming the field.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt::Display;
use std::str::FromStr;
use std::time::Duration;

use axum::extract::{FromRequest, FromRequestParts, OptionalFromRequest, Request};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use http::request::Parts;
use http::{HeaderMap, HeaderValue, header};
use http_body::Body as _;
use http_body_util::BodyExt as _;
use plinth_api::{ErrorCode, HEADER_EPOCH};
use plinth_types::{Epoch, normalize_whole_numbers};
use serde::Serialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use tokio::time::timeout;

use crate::budget::Share;
use crate::fields::field_names;
use crate::request_info::RequestInfo;
use crate::{BODY_LIMIT, Caller, Failure, Json, SERVICE_BODY_LIMIT, decode_text};

/// The time a body may take to arrive.
pub(crate) const BODY_TIME: Duration = Duration::from_secs(20);

/// How much of a refused body is read to its end, in bytes.
const DISCARD_LIMIT: usize = 2 * BODY_LIMIT;

/// The field with which some routes only validate a change.
const DRY_RUN: &str = "dry_run";

/// Headers that an answer has in the end.
const USUAL_HEADERS: usize = 8;

/// A body of any bytes. A request has at most [`BODY_LIMIT`] bytes, of services [`SERVICE_BODY_LIMIT`].
#[derive(Clone, Debug, Default)]
pub struct Body(pub Bytes);

/// The body of a request that takes none. Refuses one with content, which would be ignored. Clients that always send a
/// body may send `{}`, `null` and the like.
#[derive(Clone, Copy, Debug)]
pub struct NoBody;

/// The query. Parameters that it does not know are refused, unless a service sends them: services
/// of two releases understand each other.
#[derive(Clone, Copy, Debug, Default)]
pub struct Query<T>(pub T);

/// The first parameter of the path.
#[derive(Clone, Copy, Debug)]
pub struct Path<T>(pub T);

/// The sender's epoch, where it acts in one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SenderEpoch(pub Option<Epoch>);

fn invalid(detail: impl Into<String>) -> Failure {
    Failure::new(ErrorCode::InvalidRequest, detail)
}

impl<S: Sync> FromRequest<S> for Body {
    type Rejection = Failure;
    fn from_request(request: Request, _: &S) -> impl Future<Output = Result<Self, Failure>> {
        Body::read(request)
    }
}

impl<S: Sync> FromRequest<S> for NoBody {
    type Rejection = Failure;
    async fn from_request(request: Request, _: &S) -> Result<NoBody, Failure> {
        if request.body().is_end_stream() {
            return Ok(NoBody);
        }
        let is_service = Caller::of(request.extensions()) == Caller::Service;
        let Body(body) = Body::read(request).await?;

        // Services of two releases must understand each other, but no dry run may make a change.
        match ignored_field(&body) {
            Some(field) if !is_service || field == DRY_RUN => {
                let detail = format!(
                    "this request takes no body, so {field} would be ignored; see /openapi.json for its parameters"
                );
                Err(invalid(detail).with("field", field))
            }
            _ => Ok(NoBody),
        }
    }
}

/// Names a part of a body that says something, if there is one.
fn ignored_field(body: &[u8]) -> Option<String> {
    if body.windows(DRY_RUN.len()).any(|word| word == DRY_RUN.as_bytes()) {
        return Some(DRY_RUN.to_owned());
    }
    match serde_json::from_slice::<BTreeMap<String, IgnoredAny>>(body) {
        Ok(fields) => fields.into_keys().next(),
        Err(_) if matches!(body.trim_ascii(), b"" | b"null" | b"[]" | b"\"\"") => None,
        Err(_) => Some("body".to_owned()),
    }
}

impl Body {
    /// Boxed, so that it is compiled here and not into every handler.
    fn read(request: Request) -> BoxFuture<'static, Result<Body, Failure>> {
        Body::read_in_time(request).boxed()
    }

    async fn read_in_time(request: Request) -> Result<Body, Failure> {
        let (head, mut body) = request.into_parts();
        // A client that sends `Expect` is answered at once: it has not sent the body yet.
        let asks_first = head.headers.contains_key(header::EXPECT);
        let share = RequestInfo::of(&head)?.share.as_ref();
        let is_service = Caller::of(&head.extensions) == Caller::Service;
        let limit = if is_service { SERVICE_BODY_LIMIT } else { BODY_LIMIT };
        let reading = async {
            let announced = body.size_hint().lower();
            let result = match usize::try_from(announced) {
                Ok(announced) if announced <= limit => {
                    collect(&mut body, announced, limit, share).await
                }
                Ok(_) | Err(_) => Err(Uncollected::Large { seen: announced, is_whole: true }),
            };
            match result {
                Ok(body) => Ok(body),
                Err(why) => {
                    let more = if asks_first { 0 } else { discard(&mut body).await };
                    Err(why.into_failure(limit, more))
                }
            }
        };
        timeout(BODY_TIME, reading).await.unwrap_or_else(|_| {
            Err(invalid(format!("the body did not arrive within {} s", BODY_TIME.as_secs())))
        })
    }
}

/// Why a body is not taken.
enum Uncollected {
    /// Its size as far as it was seen, which is the whole where its head says it.
    Large {
        seen: u64,
        is_whole: bool,
    },
    Refused(Failure),
    BrokenOff,
}

impl Uncollected {
    /// `more` bytes were read after it was refused.
    fn into_failure(self, limit: usize, more: u64) -> Failure {
        match self {
            Uncollected::Large { seen, is_whole } => {
                let actual = if is_whole { seen } else { seen.saturating_add(more) };
                let detail = format!(
                    "the body has {actual} bytes; the limit is {limit}: send less at a time"
                );
                let failure = Failure::new(ErrorCode::LimitExceeded, detail);
                failure.with("limit_bytes", limit).with("actual_bytes", actual)
            }
            Uncollected::Refused(failure) => failure,
            Uncollected::BrokenOff => invalid("the body is incomplete"),
        }
    }
}

/// Reads a body to its end. Only what it turns out to have is held of the budget.
async fn collect(
    body: &mut axum::body::Body,
    announced: usize,
    limit: usize,
    share: Option<&Share>,
) -> Result<Body, Uncollected> {
    let hold = |bytes| match share {
        Some(share) => share.hold(bytes).map_err(Uncollected::Refused),
        None => Ok(()),
    };
    hold(announced)?;
    let mut frames = Vec::new();
    let mut size = 0;
    while let Some(frame) = body.frame().await {
        let Ok(frame) = frame else { return Err(Uncollected::BrokenOff) };
        let Ok(data) = frame.into_data() else { continue };
        size += data.len();
        if size > limit {
            return Err(Uncollected::Large { seen: size as u64, is_whole: false });
        }
        hold(size)?;
        frames.push(data);
    }
    Ok(Body(match frames.len() {
        1 => frames.pop().unwrap_or_default(),
        _ => Bytes::from(frames.concat()),
    }))
}

/// Reads on for a while, and counts. Were the connection closed with unread bytes in it, the sender
/// would see it break and never read the answer.
pub(crate) async fn discard(body: &mut axum::body::Body) -> u64 {
    let mut read = 0;
    while let Some(Ok(frame)) = body.frame().await {
        read += frame.data_ref().map_or(0, Bytes::len);
        if read > DISCARD_LIMIT {
            break;
        }
    }
    read as u64
}

impl<S: Sync, T: DeserializeOwned> FromRequest<S> for Json<T> {
    type Rejection = Failure;
    async fn from_request(request: Request, state: &S) -> Result<Self, Failure> {
        if !is_json(request.headers()) {
            return Err(Failure::new(
                ErrorCode::UnsupportedMediaType,
                "the body must be JSON: send `Content-Type: application/json`",
            ));
        }
        let is_service = Caller::of(request.extensions()) == Caller::Service;
        let Body(body) = Body::from_request(request, state).await?;
        let body = unmarked(body)?;
        // A list would be taken for the fields of a structure in their order, and an empty one for
        // all defaults.
        if body.trim_ascii_start().first() == Some(&b'[') {
            return Err(invalid("the body must be a JSON object"));
        }
        let mut unknown = None;
        let mut note = |path: serde_ignored::Path<'_>| {
            unknown.get_or_insert_with(|| path.to_string());
        };

        // Few clients write integers as `30.0`, so only a refused body is searched for them.
        let parsed = match parse(&body, &mut note) {
            Ok(parsed) => parsed,
            Err(failure) => parse(&normalize_whole_numbers(&body).ok_or(failure)?, &mut note)?,
        };
        match unknown.filter(|_| !is_service) {
            Some(field) => Err(unknown_field(&field)),
            None => Ok(Json(parsed)),
        }
    }
}

/// A JSON body that may be left out.
impl<S: Sync, T: DeserializeOwned> OptionalFromRequest<S> for Json<T> {
    type Rejection = Failure;
    async fn from_request(request: Request, state: &S) -> Result<Option<Self>, Failure> {
        if request.body().is_end_stream() {
            return Ok(None);
        }
        <Json<T> as FromRequest<S>>::from_request(request, state).await.map(Some)
    }
}

/// The body in UTF-8 and without a byte-order mark.
fn unmarked(body: Bytes) -> Result<Bytes, Failure> {
    // No JSON begins with one of these but after a mark.
    if !matches!(body.first(), Some(0xef | 0xfe | 0xff)) {
        return Ok(body);
    }
    let text = decode_text(&body).map(|text| Bytes::from(text.into_owned()));
    text.ok_or_else(|| invalid("the body is not text: send JSON in UTF-8"))
}

/// Parses a body, and calls `unknown` for each field that `T` does not have.
///
/// All bodies use one type of deserializer, hence the `dyn`. Every further type compiles the deserialization of `T` and
/// of all its fields again, and that code is the largest part of most services.
fn parse<T: DeserializeOwned>(
    body: &[u8],
    mut unknown: &mut dyn FnMut(serde_ignored::Path<'_>),
) -> Result<T, Failure> {
    let mut json = serde_json::Deserializer::from_slice(body);
    let noting = serde_ignored::Deserializer::new(&mut json, &mut unknown);
    let parsed = serde_path_to_error::deserialize(noting).map_err(|error| json_failure(&error))?;
    json.end().map_err(|_| invalid("the body has trailing characters after its JSON value"))?;
    Ok(parsed)
}

fn unknown_field(field: &str) -> Failure {
    invalid(format!("field {field} is unknown: see /openapi.json")).with("field", field)
}

fn json_failure(error: &serde_path_to_error::Error<serde_json::Error>) -> Failure {
    if error.inner().is_data() && error.path().iter().next().is_some() {
        let field = error.path().to_string();
        invalid(format!("field {field}: {}", error.inner())).with("field", field)
    } else {
        invalid(format!("the body is not valid: {}", error.inner()))
    }
}

/// A body without a type counts as JSON, as do the default types of `curl -d` and of JavaScript's `fetch`. That does not
/// hold for a web page, because a browser lets any page send those without asking.
fn is_json(headers: &HeaderMap) -> bool {
    let is_from_page = headers.contains_key(header::ORIGIN);
    let Some(value) = headers.get(header::CONTENT_TYPE) else {
        return !is_from_page;
    };
    let Ok(text) = value.to_str() else {
        return false;
    };
    let essence = text.split(';').next().unwrap_or_default().trim().to_ascii_lowercase();
    match essence.as_str() {
        "application/json" => true,
        "application/x-www-form-urlencoded" | "text/plain" => !is_from_page,
        other => other.starts_with("application/") && other.ends_with("+json"),
    }
}

impl<T: Serialize> IntoResponse for Json<T> {
    fn into_response(self) -> Response {
        json_response(serde_json::to_vec(&self.0))
    }
}

fn json_response(body: serde_json::Result<Vec<u8>>) -> Response {
    match body {
        Ok(body) => typed(const { HeaderValue::from_static("application/json") }, body.into()),
        Err(error) => {
            tracing::error!(%error, "an answer can't be written as JSON");
            Failure::new(ErrorCode::Internal, "cannot encode the response").into_response()
        }
    }
}

impl IntoResponse for Body {
    fn into_response(self) -> Response {
        typed(const { HeaderValue::from_static("application/octet-stream") }, self.0)
    }
}

fn typed(content_type: HeaderValue, body: Bytes) -> Response {
    let mut response = Response::new(body.into());
    *response.headers_mut() = HeaderMap::with_capacity(USUAL_HEADERS);
    response.headers_mut().insert(header::CONTENT_TYPE, content_type);
    response
}

impl<S: Sync, T: DeserializeOwned> FromRequestParts<S> for Query<T> {
    type Rejection = Failure;
    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Failure> {
        let query = parts.uri.query().unwrap_or_default();
        if !query.is_empty()
            && Caller::of(&parts.extensions) != Caller::Service
            && let Some(known) = field_names::<T>()
        {
            only_known(query, known)?;
        }

        let mut query = Cow::Borrowed(query);
        loop {
            let pairs = form_urlencoded::parse(query.as_bytes());
            let pairs = serde_urlencoded::Deserializer::new(pairs);
            let error = match serde_path_to_error::deserialize(pairs) {
                Ok(parsed) => return Ok(Query(parsed)),
                Err(error) => error,
            };

            // A boolean without a value is true. Only the refusal shows that it is no empty text.
            let field = error.path().to_string();
            let Some(completed) = with_flag_set(&query, &field) else {
                let detail = format!("query parameter {field}: {}", error.inner());
                return Err(invalid(detail).with("field", field));
            };
            query = Cow::Owned(completed);
        }
    }
}

/// Gives the parameter `name` the value `true`, if the query has it without a value.
fn with_flag_set(query: &str, name: &str) -> Option<String> {
    let set = format!("{name}=true");
    let mut pairs: Vec<&str> = query.split('&').collect();
    let bare = pairs.iter().position(|pair| *pair == name)?;
    pairs[bare] = &set;
    Some(pairs.join("&"))
}

fn only_known(query: &str, known: &[&str]) -> Result<(), Failure> {
    let mut names = form_urlencoded::parse(query.as_bytes()).map(|(name, _)| name);
    let Some(name) = names.find(|name| !known.contains(&name.as_ref())) else { return Ok(()) };
    let detail = match known {
        [] => format!("unknown parameter {name:?}: this request takes none"),
        _ => format!("unknown parameter {name:?}; known: {}", known.join(", ")),
    };
    Err(invalid(detail).with("field", name))
}

impl<S: Sync, T: FromStr<Err: Display>> FromRequestParts<S> for Path<T> {
    type Rejection = Failure;
    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Failure> {
        let raw =
            parts.uri.path().get(RequestInfo::of(parts)?.parameter.clone()).unwrap_or_default();
        let refused =
            |error: &dyn Display| invalid(format!("{raw} in the path is not valid: {error}"));
        let text = percent_encoding::percent_decode_str(raw).decode_utf8();
        text.map_err(|error| refused(&error))?.parse().map(Path).map_err(|error| refused(&error))
    }
}

impl<S: Sync> FromRequestParts<S> for SenderEpoch {
    type Rejection = Failure;
    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Failure> {
        let Some(value) = parts.headers.get(HEADER_EPOCH) else {
            return Ok(SenderEpoch(None));
        };
        let epoch = value.to_str().ok().and_then(|text| text.parse().ok());
        epoch.map(|epoch| SenderEpoch(Some(epoch))).ok_or_else(|| {
            invalid(format!("header {HEADER_EPOCH} is not a number")).with("field", HEADER_EPOCH)
        })
    }
}
