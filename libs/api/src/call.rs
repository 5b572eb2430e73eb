//! A typed call over HTTP.

use std::any::Any;
use std::marker::PhantomData;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt as _;
use http::{HeaderValue, Method, Request, Response, header};
use plinth_types::Epoch;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tower::{Service, ServiceExt as _};

use crate::transport::{Route, Target, TimeLimit, TransportError};
use crate::{ErrorCode, LinkedAnswer, LinkedCall, Links, Payload, Problem};

/// The cluster that the request belongs to.
pub const HEADER_CLUSTER: &str = "plinth-cluster";
/// The sender's epoch.
pub const HEADER_EPOCH: &str = "plinth-epoch";
/// The process that the request is meant for.
pub const HEADER_INCARNATION: &str = "plinth-incarnation";
/// The sender's service reference.
pub const HEADER_FROM: &str = "plinth-from";
/// The cluster secret, which proves that a service calls.
pub const HEADER_SECRET: &str = "plinth-secret";
/// The request's id.
pub const HEADER_REQUEST_ID: &str = "x-request-id";
/// The service that served a forwarded request.
pub const HEADER_SERVED_BY: &str = "served-by";
/// The URL at which the trace of a sampled request is shown.
pub const HEADER_TRACE: &str = "plinth-trace";
/// The version of what is answered.
pub const HEADER_VERSION: &str = "plinth-version";

/// An empty request or response.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Nothing {}

/// One operation of a service: method, path, what goes in and what comes out.
pub struct Endpoint<Req, Resp> {
    /// The method. GET carries the request as its query, every other one as a JSON body.
    pub method: Method,
    /// The path.
    pub path: &'static str,
    /// How it travels on a link; none where it can't be called on one. See [`Links`].
    link: Option<LinkCodec<Req, Resp>>,
    types: PhantomData<fn(Req) -> Resp>,
}

/// How a request and its answer travel on a link. Only endpoints that do have one, so that no other type is compiled for
/// it.
struct LinkCodec<Req, Resp> {
    encode: fn(&Req) -> Result<Vec<u8>, String>,
    /// Clones a request for a service of this process.
    share: fn(&Req) -> Box<dyn Any + Send>,
    decode: fn(Payload) -> Result<Resp, String>,
    /// See [`Endpoint::always_encoded`].
    is_always_encoded: bool,
    /// See [`Endpoint::one_way_post`].
    is_one_way: bool,
}

impl<Req: Serialize + Clone + Send + 'static, Resp: DeserializeOwned + 'static>
    LinkCodec<Req, Resp>
{
    const fn new() -> Self {
        LinkCodec {
            encode: encode_linked,
            share: share::<Req>,
            decode: decode_linked,
            is_always_encoded: false,
            is_one_way: false,
        }
    }
}

impl<Req: Serialize + Clone + Send + 'static> Endpoint<Req, Nothing> {
    /// A POST that gets no response on a link. The call succeeds there once its request is queued, so the request may still be
    /// lost or refused. By HTTP, and within a process, it is an ordinary call.
    #[must_use]
    pub const fn one_way_post(path: &'static str) -> Self {
        let link = LinkCodec { is_one_way: true, ..LinkCodec::new() };
        Endpoint { method: Method::POST, path, link: Some(link), types: PhantomData }
    }
}

fn share<T: Clone + Send + 'static>(message: &T) -> Box<dyn Any + Send> {
    Box::new(message.clone())
}

/// Returns the request or the response in a payload.
///
/// # Errors
/// The payload has a message of another type.
pub fn decode_linked<T: DeserializeOwned + 'static>(payload: Payload) -> Result<T, String> {
    match payload {
        Payload::Encoded(bytes) => {
            postcard::from_bytes(&bytes).map_err(|error| format!("{error:?}"))
        }
        Payload::Typed(message) => match message.downcast::<T>() {
            Ok(message) => Ok(*message),
            Err(_) => Err("the message has another type".to_owned()),
        },
    }
}

/// Encodes a request or a response for a link.
///
/// # Errors
/// The type has a form that postcard cannot express, which is a bug.
pub fn encode_linked<T: Serialize>(message: &T) -> Result<Vec<u8>, String> {
    // Measure first. A buffer that grows would copy large values again each time it doubles.
    postcard::serialized_size(message)
        .and_then(|bytes| postcard::serialize_with_flavor(message, Vec::with_capacity(bytes)))
        .map_err(|error| error.to_string())
}

impl<Req, Resp> Endpoint<Req, Resp> {
    /// A GET.
    #[must_use]
    pub const fn get(path: &'static str) -> Self {
        Endpoint { method: Method::GET, path, link: None, types: PhantomData }
    }
    /// A GET that can be called on a link.
    #[must_use]
    pub const fn linked_get(path: &'static str) -> Self
    where
        Req: Serialize + Clone + Send + 'static,
        Resp: DeserializeOwned + 'static,
    {
        Endpoint { method: Method::GET, path, link: Some(LinkCodec::new()), types: PhantomData }
    }
    /// A POST that can be called on a link.
    #[must_use]
    pub const fn linked_post(path: &'static str) -> Self
    where
        Req: Serialize + Clone + Send + 'static,
        Resp: DeserializeOwned + 'static,
    {
        Endpoint { method: Method::POST, path, link: Some(LinkCodec::new()), types: PhantomData }
    }

    /// Encodes the requests even within a process, so that the service gets its own copies of their keys and values.
    ///
    /// Use this if the service keeps them, and callers may pass slices of larger buffers. A key of 30 bytes would otherwise keep
    /// the whole buffer of a client's connection alive, where no budget counts it.
    #[must_use]
    pub const fn always_encoded(mut self) -> Self {
        if let Some(link) = &mut self.link {
            link.is_always_encoded = true;
        }
        self
    }

    /// Whether it can be called on a link.
    #[must_use]
    pub const fn is_linked(&self) -> bool {
        self.link.is_some()
    }
    /// A POST.
    #[must_use]
    pub const fn post(path: &'static str) -> Self {
        Endpoint { method: Method::POST, path, link: None, types: PhantomData }
    }
    /// A PUT.
    #[must_use]
    pub const fn put(path: &'static str) -> Self {
        Endpoint { method: Method::PUT, path, link: None, types: PhantomData }
    }
    /// A PATCH.
    #[must_use]
    pub const fn patch(path: &'static str) -> Self {
        Endpoint { method: Method::PATCH, path, link: None, types: PhantomData }
    }
    /// A DELETE.
    #[must_use]
    pub const fn delete(path: &'static str) -> Self {
        Endpoint { method: Method::DELETE, path, link: None, types: PhantomData }
    }
}

/// A call that did not bring what it should.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum CallError {
    /// It did not get through.
    #[error(transparent)]
    Transport(#[from] TransportError),
    /// The other side says no.
    #[error("{0}")]
    Problem(Box<Problem>),
    /// The answer does not have the agreed format.
    #[error("unexpected response from {peer}: {detail}")]
    Answer {
        /// `host:port`.
        peer: String,
        /// What is wrong with it.
        detail: String,
    },
    /// The request can't be written.
    #[error("cannot encode the request: {0}")]
    Request(String),
}

impl From<Problem> for CallError {
    fn from(problem: Problem) -> CallError {
        CallError::Problem(Box::new(problem))
    }
}

impl CallError {
    /// The problem code, where the other side answered with one.
    #[must_use]
    pub fn code(&self) -> Option<ErrorCode> {
        match self {
            CallError::Problem(problem) => Some(problem.code),
            CallError::Transport(_) | CallError::Answer { .. } | CallError::Request(_) => None,
        }
    }

    /// The latest epoch, where the other side answered that the request's is over, and says it.
    #[must_use]
    pub fn latest_epoch(&self) -> Option<Epoch> {
        match self {
            CallError::Problem(problem) => problem.latest_epoch(),
            CallError::Transport(_) | CallError::Answer { .. } | CallError::Request(_) => None,
        }
    }

    /// Whether the call timed out, on either side.
    #[must_use]
    pub fn is_late(&self) -> bool {
        matches!(self, CallError::Transport(TransportError::Timeout { .. }))
            || self.code() == Some(ErrorCode::DeadlineExceeded)
    }

    /// Whether the other side says no only for now, and the same request may succeed in a moment. A connection that
    /// broke may have been an old one; a process that refuses connections is dead.
    #[must_use]
    pub fn may_pass(&self) -> bool {
        match self {
            CallError::Transport(error) => matches!(error, TransportError::Broken { .. }),
            CallError::Answer { .. } | CallError::Request(_) => false,
            CallError::Problem(problem) => matches!(
                problem.code,
                ErrorCode::NotReady | ErrorCode::Overloaded | ErrorCode::DiskFull
            ),
        }
    }

    /// Whether the request surely had no effect.
    #[must_use]
    pub fn had_no_effect(&self) -> bool {
        match self {
            CallError::Transport(TransportError::Connect { .. }) | CallError::Request(_) => true,
            CallError::Problem(problem) => problem.outcome == crate::Outcome::NotCommitted,
            CallError::Transport(_) | CallError::Answer { .. } => false,
        }
    }
}

/// An answer with who has served it.
#[derive(Clone, Debug)]
pub struct Answered<T> {
    /// The answer.
    pub body: T,
    /// The service that answered, if the other side says so.
    pub served_by: Option<HeaderValue>,
}

impl<T> Answered<T> {
    /// The same with another body.
    pub fn map<U>(self, change: impl FnOnce(T) -> U) -> Answered<U> {
        Answered { body: change(self.body), served_by: self.served_by }
    }
}

/// Calls endpoints through a transport.
#[derive(Clone)]
pub struct Client<S> {
    transport: S,
}

impl<S> Client<S>
where
    S: Service<Request<Bytes>, Response = Response<Bytes>, Error = TransportError>
        + Links
        + Clone
        + Send
        + Sync,
    S::Future: Send,
{
    /// A client over this transport.
    pub const fn new(transport: S) -> Self {
        Client { transport }
    }

    /// Calls an endpoint. `epoch` is the sender's, where it acts in one.
    ///
    /// # Errors
    /// Any [`CallError`].
    pub async fn call<Req: Serialize, Resp: DeserializeOwned>(
        &self,
        target: &Target,
        endpoint: &Endpoint<Req, Resp>,
        request: &Req,
        epoch: Option<Epoch>,
        limit: Duration,
    ) -> Result<Resp, CallError> {
        self.call_at(target, endpoint, endpoint.path, request, epoch, limit).await
    }

    /// The same, and tells who has served it.
    ///
    /// # Errors
    /// Any [`CallError`].
    pub async fn answered<Req: Serialize, Resp: DeserializeOwned>(
        &self,
        target: &Target,
        endpoint: &Endpoint<Req, Resp>,
        request: &Req,
        limit: Duration,
    ) -> Result<Answered<Resp>, CallError> {
        self.answered_at(target, endpoint, (endpoint.path, None), request, None, limit).await
    }

    /// The same at a path made from the endpoint's, as a write that takes effect only under this
    /// `If-Match`.
    ///
    /// # Errors
    /// Any [`CallError`].
    pub async fn conditional<Req: Serialize, Resp: DeserializeOwned>(
        &self,
        target: &Target,
        endpoint: &Endpoint<Req, Resp>,
        path: &str,
        condition: &HeaderValue,
        request: &Req,
        limit: Duration,
    ) -> Result<Answered<Resp>, CallError> {
        self.answered_at(target, endpoint, (path, Some(condition)), request, None, limit).await
    }

    /// The same, at a path made from the endpoint's.
    ///
    /// # Errors
    /// Any [`CallError`].
    pub async fn call_at<Req: Serialize, Resp: DeserializeOwned>(
        &self,
        target: &Target,
        endpoint: &Endpoint<Req, Resp>,
        path: &str,
        request: &Req,
        epoch: Option<Epoch>,
        limit: Duration,
    ) -> Result<Resp, CallError> {
        Ok(self.answered_at(target, endpoint, (path, None), request, epoch, limit).await?.body)
    }

    async fn answered_at<Req: Serialize, Resp: DeserializeOwned>(
        &self,
        target: &Target,
        endpoint: &Endpoint<Req, Resp>,
        (path, condition): (&str, Option<&HeaderValue>),
        request: &Req,
        epoch: Option<Epoch>,
        limit: Duration,
    ) -> Result<Answered<Resp>, CallError> {
        let unexpected =
            |detail: String| CallError::Answer { peer: target.address.clone(), detail };
        let (method, route) = (&endpoint.method, endpoint.path);
        if let Some(codec) = &endpoint.link {
            let body = if !codec.is_always_encoded && self.transport.is_neighbour(target) {
                Payload::Typed((codec.share)(request))
            } else {
                Payload::Encoded((codec.encode)(request).map_err(CallError::Request)?.into())
            };
            let is_one_way = codec.is_one_way;
            let call = LinkedCall { target, method, path: route, body, epoch, limit, is_one_way };
            if let Some(answer) = self.on_link(call).await {
                let body = (codec.decode)(answer?).map_err(unexpected)?;
                return Ok(Answered { body, served_by: None });
            }
        }
        let encoded = if *method == Method::GET {
            serde_urlencoded::to_string(request).map_err(|error| error.to_string())
        } else {
            serde_json::to_string(request).map_err(|error| error.to_string())
        };
        let body = encoded.map_err(CallError::Request)?;
        let call = HttpCall { target, method, path, route, condition, body, epoch, limit };
        let Answered { body, served_by } = self.by_http(call).boxed().await?;
        let bytes: &[u8] = if body.is_empty() { b"{}" } else { &body };
        let body = serde_json::from_slice(bytes).map_err(|error| unexpected(error.to_string()))?;
        Ok(Answered { body, served_by })
    }

    /// Calls on a link; none where there is none.
    async fn on_link(&self, call: LinkedCall<'_>) -> Option<Result<Payload, CallError>> {
        let peer = &call.target.address;
        Some(match self.transport.linked(call).await? {
            Ok(LinkedAnswer::Done(answer)) => Ok(answer),
            Ok(LinkedAnswer::Refused(problem)) => Err(refusal(peer, &problem, "a refusal")),
            Ok(LinkedAnswer::Unlinked) => return None,
            Err(error) => Err(error.into()),
        })
    }

    /// Calls by HTTP. Apart from what depends on the types, of which there are many: it is compiled once.
    async fn by_http(&self, call: HttpCall<'_>) -> Result<Answered<Bytes>, CallError> {
        let HttpCall { target, method, path, route, condition, body, epoch, limit } = call;
        let request_error = |error: &dyn std::fmt::Display| CallError::Request(error.to_string());
        let is_query = *method == Method::GET;
        let mut uri = format!("http://{}{}", target.address, path);
        if is_query && !body.is_empty() {
            uri.push('?');
            uri.push_str(&body);
        }
        let body = if is_query { Bytes::new() } else { Bytes::from(body) };
        let mut message = Request::builder()
            .method(method.clone())
            .uri(uri)
            .body(body)
            .map_err(|error| request_error(&error))?;
        let headers = message.headers_mut();
        if !is_query {
            headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
        }
        if let Some(condition) = condition {
            headers.insert(header::IF_MATCH, condition.clone());
        }
        if let Some(incarnation) = target.incarnation {
            let value = HeaderValue::from_str(&incarnation.to_string());
            headers.insert(HEADER_INCARNATION, value.map_err(|error| request_error(&error))?);
        }
        if let Some(epoch) = epoch {
            headers.insert(HEADER_EPOCH, HeaderValue::from(epoch.0));
        }
        message.extensions_mut().insert(TimeLimit(limit));
        message.extensions_mut().insert(Route(route));
        let answer = self.transport.clone().oneshot(message).await?;
        let status = answer.status();
        let served_by = answer.headers().get(HEADER_SERVED_BY).cloned();
        let body = answer.into_body();
        if status.is_success() {
            return Ok(Answered { body, served_by });
        }
        Err(refusal(&target.address, &body, &format!("status {status}")))
    }
}

/// A call by HTTP, its request written already.
struct HttpCall<'a> {
    target: &'a Target,
    method: &'a Method,
    path: &'a str,
    route: &'static str,
    condition: Option<&'a HeaderValue>,
    /// JSON, or of a GET its query.
    body: String,
    epoch: Option<Epoch>,
    limit: Duration,
}

/// The problem that somebody has answered with.
fn refusal(peer: &str, problem: &[u8], what: &str) -> CallError {
    match serde_json::from_slice::<Problem>(problem) {
        Ok(problem) => problem.into(),
        Err(_) => {
            let detail = format!("{what} without a problem document");
            CallError::Answer { peer: peer.to_owned(), detail }
        }
    }
}
