//! What happens around every handler: request id, span, identity checks, caller, time limit,
//! problem documents, metrics.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Extension, Request, State};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse as _, Response};
use axum::routing::future::RouteFuture;
use axum::routing::{MethodRouter, Router, any};
use futures::future::Either;
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, header};
use http_body::Body as _;
use http_body_util::{BodyExt as _, Limited};
use plinth_api::{
    ErrorCode, HEADER_CLUSTER, HEADER_EPOCH, HEADER_INCARNATION, HEADER_REQUEST_ID,
    HEADER_SERVED_BY, HEADER_TRACE, Problem,
};
use plinth_telemetry::{Sampling, ServerCall};
use plinth_types::{ClusterId, Incarnation, ServiceKind};
use tokio::time::{Instant, timeout};
use tower::Service as _;
use tracing::{Instrument as _, Span};

use crate::audit::{Asked, Audit};
use crate::author::{Author, HEADER_AUTHOR};
use crate::budget::{Budget, Share};
use crate::caller::{Access, Identity, StateIsOpen, identify};
use crate::failure::{PROBLEM_JSON, code_of_status, document};
use crate::rebinding::refuse_foreign_page;
use crate::request_info::{REQUEST_ID, RequestId, RequestInfo};
use crate::request_metrics::{LongPoll, RequestMetrics};
use crate::router::{Operation, Route, unhandled};
use crate::serve::{Handler, Peer, RequestBody};
use crate::{Caller, Context, Failure, SMALL_BODY};

/// The time a handler may take until its answer begins: more than any long poll waits.
const HANDLER_LIMIT: Duration = Duration::from_secs(60);
/// How much of a plain-text error becomes a problem's detail, in bytes.
const DETAIL_LIMIT: usize = 1 << 10;

/// The shell's access rules and limits.
#[derive(Clone, Copy)]
pub(crate) struct ShellOptions {
    pub(crate) state: StateIsOpen,
    /// Bytes of users' request bodies held at a time.
    pub(crate) body_bytes: usize,
}

/// What the shell knows while it serves.
pub(crate) struct Shell {
    pub(crate) context: Context,
    service: String,
    served_by: Option<HeaderValue>,
    pub(crate) metrics: Arc<RequestMetrics>,
    options: ShellOptions,
    /// What users' bodies may hold.
    pub(crate) budget: Budget,
    pub(crate) audit: Audit,
}

/// The address of a request's sender, among its extensions.
#[derive(Clone, Copy, Debug)]
pub struct PeerAddress(pub SocketAddr);

/// Among a request's extensions if its connection is beyond the port's limit: see [`Peer::is_excess`].
#[derive(Clone, Copy, Debug)]
pub struct ExcessConnection;

impl Handler for Router {
    type Body = axum::body::Body;
    type Future = RouteFuture<Infallible>;

    fn respond(&self, peer: &Arc<Peer>, mut request: Request<RequestBody>) -> Self::Future {
        request.extensions_mut().insert(PeerAddress(peer.address));
        if peer.is_excess {
            request.extensions_mut().insert(ExcessConnection);
        }
        self.clone().call(request)
    }
}

/// The state of the layer around one route, or around the fallback for unknown paths.
struct RouteShell {
    shell: Arc<Shell>,
    route: Option<Route>,
}

impl RouteShell {
    async fn answer(
        State(this): State<Arc<RouteShell>>,
        Extension(PeerAddress(from)): Extension<PeerAddress>,
        request: Request,
        next: Next,
    ) -> Response {
        this.shell.answer(this.route.as_ref(), request, from, next).await
    }
}

impl Shell {
    pub(crate) fn new(
        context: Context,
        metrics: Arc<RequestMetrics>,
        options: ShellOptions,
    ) -> Shell {
        let service = context.service().to_string();
        let served_by = HeaderValue::try_from(&service).ok();
        let (budget, audit) = (Budget::new(options.body_bytes), Audit::new());
        Shell { context, service, served_by, metrics, options, budget, audit }
    }

    /// Builds the router. The shell is its only layer, because each layer clones and boxes what it wraps for every
    /// request: see "Routing" in ARCHITECTURE.md.
    pub(crate) fn around(self: &Arc<Self>, routes: Vec<(Route, MethodRouter)>) -> Router {
        let wrap = |route, handlers: MethodRouter| -> MethodRouter {
            let state = Arc::new(RouteShell { shell: Arc::clone(self), route });
            handlers.layer(from_fn_with_state(state, RouteShell::answer))
        };
        // The shell answers unknown paths itself. `any` keeps axum from adding an empty `Allow` header.
        let mut router = Router::new().fallback_service(wrap(None, any(|| async {})));
        for (route, handlers) in routes {
            let path = route.path.clone();
            router = router.route(&path, wrap(Some(route), handlers));
        }
        // Without this, axum would build the layer again for every request.
        router.with_state(())
    }

    /// The span of a request that belongs to a trace or begins one.
    pub(crate) fn span(
        &self,
        method: &Method,
        headers: &HeaderMap,
        route: &str,
        request_id: &str,
        is_system: bool,
    ) -> Span {
        let service = self.service.as_str();
        let span = plinth_telemetry::server_span(ServerCall { method, route, service, request_id });
        if is_system {
            plinth_telemetry::begin_system_trace(&span);
        }
        plinth_telemetry::set_parent(&span, headers);
        // The request's epoch, if it has one: the service may be about to take it up.
        let sender = headers.get(HEADER_EPOCH).and_then(|value| value.to_str().ok());
        let epoch = sender.and_then(|text| text.parse().ok());
        let epoch = epoch.unwrap_or_else(|| self.context.epoch().0);
        if epoch > 0 {
            plinth_telemetry::record_epoch(&span, epoch);
        }
        span
    }

    /// Answers a request. `next` runs only for a declared operation that the caller may use.
    async fn answer(
        &self,
        route: Option<&Route>,
        request: Request,
        from: SocketAddr,
        next: Next,
    ) -> Response {
        let (started, context) = (Instant::now(), &self.context);
        let id = RequestId::of(request.headers(), context.runtime());
        let method = request.method().clone();
        let operation = route.and_then(|route| route.operation(&method));
        // Routes are few; paths are as many as callers like to make up.
        let name = route.map_or("unknown", |route| &route.path);
        let random = || context.runtime().random_u64();
        let sampling = match operation.map(|operation| operation.access) {
            Some(Access::User) => Sampling::Share,
            Some(Access::Administrator) if !method.is_safe() => Sampling::Always,
            _ => Sampling::Never,
        };
        let asked = Asked::new(&request, from, operation.map(|operation| operation.access));
        let mut identity = admit(context, request.headers(), started);
        if identity.is_err()
            && let Some(refreshed) = context.refresh_keys(request.headers())
        {
            refreshed.await;
            identity = admit(context, request.headers(), started);
        }
        let (caller, user) = identity.as_ref().ok().cloned().unzip();
        let is_forwarded = caller.is_some_and(|caller| self.is_forwarded_change(&request, caller));
        let span =
            if !is_forwarded && plinth_telemetry::is_traced(request.headers(), sampling, random) {
                // Anyone can send refused requests, so they must not evict the traces of recoveries.
                let is_admitted = |it| Access::Administrator.admit(it, self.options.state).is_ok();
                let is_system = sampling == Sampling::Always && caller.is_some_and(is_admitted);
                self.span(&method, request.headers(), name, id.as_str(), is_system)
            } else {
                Span::none()
            };
        let mut response = match (identity, operation) {
            (Err(failure), _) => failure.into_response(),
            (Ok(_), None) => unhandled(route, &method, request.uri().path()),
            (Ok((caller, user)), Some(operation)) => {
                let share = self.share(&request, caller);
                let parameter = route.map_or(0..0, |it| it.first_parameter(request.uri().path()));
                let info = RequestInfo { id: id.clone(), caller, user, share, parameter };
                let author = Author::of(&request, operation.access, &info, from.ip());
                author.scope(self.handle(operation, request, info, &span, next)).await
            }
        };
        self.audit.note(&asked, caller, user.flatten().as_ref(), response.status(), id.as_str());
        if response.status().is_client_error() || response.status().is_server_error() {
            self.metrics.count_unknown_commit(&method, name, response.extensions().get());
            response = with_problem(context, response, &id, &span).await;
        }
        self.add_headers(&mut response, id, &span);

        // Services retry a peer that is not ready, so only the caller's span can tell whether that was an error.
        let is_retried =
            caller == Some(Caller::Service) && response.status() == StatusCode::SERVICE_UNAVAILABLE;
        if !span.is_none() && !is_retried {
            plinth_telemetry::record_status(&span, response.status(), false);
        }

        if response.extensions().get::<LongPoll>().is_some() {
            self.metrics.count_untimed(&method, name, response.status());
            return response;
        }

        // HEAD is answered by GET's operation, and counted apart.
        let successes = operation.filter(|it| it.method == method).map(|it| &it.successes);
        self.metrics.observe(&method, name, successes, response.status(), started.elapsed());
        response
    }

    /// Returns true for a traced change on its way through the coordinators to the director. These hops get no spans: each
    /// would push the steps of the change two levels deeper in the trace.
    fn is_forwarded_change(&self, request: &Request, caller: Caller) -> bool {
        caller == Caller::Service
            && matches!(
                self.context.service().kind(),
                ServiceKind::Coordinator | ServiceKind::Director
            )
            && !request.method().is_safe()
            && request.headers().contains_key(HEADER_AUTHOR)
            && request.headers().contains_key("traceparent")
    }

    /// Services bound what they send by themselves, and must not wait for users.
    fn share(&self, request: &Request, caller: Caller) -> Option<Share> {
        let is_small =
            request.body().size_hint().upper().is_some_and(|size| size <= SMALL_BODY as u64);
        (caller != Caller::Service && !is_small).then(|| self.budget.share())
    }

    /// Runs the handler, if this caller may call it.
    async fn handle(
        &self,
        operation: &Operation,
        mut request: Request,
        info: RequestInfo,
        span: &Span,
        next: Next,
    ) -> Response {
        if let Err(code) = operation.access.admit(info.caller, self.options.state) {
            return Failure::new(code, operation.access.refusal()).into_response();
        }
        // Without a cluster secret, a page could claim any role by sending a header.
        let is_unproven =
            info.caller == Caller::Anonymous || self.context.secrets().cluster.is_none();
        if is_unproven
            && operation.access != Access::Anyone
            && let Err(failure) = refuse_foreign_page(&request, &self.context.pid().address)
        {
            return failure.into_response();
        }
        // Held until the answer: what a body was parsed into is as large as the body.
        let _share = info.share.clone();
        let id = info.id.0.clone();
        let is_forwarded = self.is_forwarded_change(&request, info.caller);
        let origin = is_forwarded.then(|| plinth_telemetry::extract(request.headers()));
        request.extensions_mut().insert(info);

        let handling = REQUEST_ID.scope(id, next.run(request));
        let handling = match origin {
            Some(origin) => Either::Left(plinth_telemetry::in_context(origin, handling)),
            None => Either::Right(handling.instrument(span.clone())),
        };
        match timeout(HANDLER_LIMIT, handling).await {
            Ok(response) => response,
            Err(_) => {
                let detail = format!("no answer within {} s", HANDLER_LIMIT.as_secs());
                Failure::new(ErrorCode::DeadlineExceeded, detail).into_response()
            }
        }
    }

    fn add_headers(&self, response: &mut Response, id: RequestId, span: &Span) {
        let headers = response.headers_mut();
        headers.insert(const { HeaderName::from_static(HEADER_REQUEST_ID) }, id.0);
        // The answer may be different in a moment.
        headers
            .entry(header::CACHE_CONTROL)
            .or_insert(const { HeaderValue::from_static("no-store") });
        if let Some(service) = &self.served_by {
            // A handler that has passed the request on says who has served it.
            headers
                .entry(const { HeaderName::from_static(HEADER_SERVED_BY) })
                .or_insert_with(|| service.clone());
        }
        if span.is_none() {
            return;
        }
        let traceparent = plinth_telemetry::traceparent(span);
        if let Some(value) = traceparent.and_then(|text| HeaderValue::try_from(text).ok()) {
            headers.insert("traceparent", value);
            let link = self.context.trace_ui().zip(plinth_telemetry::trace_id(span));
            let link = link.map(|(ui, id)| HeaderValue::try_from(format!("{ui}/trace/{id}")));
            if let Some(Ok(link)) = link {
                headers.insert(HEADER_TRACE, link);
            }
        }
    }
}

/// Refuses what is meant for another cluster or process, then tells who calls.
fn admit(context: &Context, headers: &HeaderMap, arrived: Instant) -> Result<Identity, Failure> {
    if let Some(meant) = header::<ClusterId>(headers, HEADER_CLUSTER)?
        && let Some(own) = context.cluster()
        && meant != own
    {
        return Err(Failure::new(
            ErrorCode::WrongCluster,
            format!("this is {} of cluster {own}, not of {meant}", context.service()),
        )
        .with("cluster", own));
    }
    if let Some(meant) = header::<Incarnation>(headers, HEADER_INCARNATION)?
        && meant != context.pid().incarnation
    {
        let own = context.pid().incarnation;
        return Err(Failure::new(
            ErrorCode::WrongIncarnation,
            format!("this is {} in incarnation {own}, not {meant}", context.service()),
        )
        .with("incarnation", own));
    }
    identify(headers, arrived, context.secrets(), context.find_user())
}

fn header<T: std::str::FromStr>(
    headers: &HeaderMap,
    name: &'static str,
) -> Result<Option<T>, Failure> {
    let Some(value) = headers.get(name) else {
        return Ok(None);
    };
    let parsed = value.to_str().ok().and_then(|text| text.parse().ok());
    parsed.map(Some).ok_or_else(|| {
        Failure::new(ErrorCode::InvalidRequest, format!("header {name} is malformed"))
            .with("field", name)
    })
}

/// Every error is a problem document with the request's and the trace's id.
async fn with_problem(
    context: &Context,
    mut response: Response,
    id: &RequestId,
    span: &Span,
) -> Response {
    let status = response.status();
    let mut problem = match response.extensions_mut().remove::<Failure>() {
        Some(failure) => *failure.0,
        None if is_problem(&response) => return response,
        None => {
            let body = std::mem::take(response.body_mut());
            let text = Limited::new(body, DETAIL_LIMIT).collect().await;
            let text = text.map(http_body_util::Collected::to_bytes).unwrap_or_default();
            Problem::new(code_of_status(status), String::from_utf8_lossy(&text))
        }
    };
    let kind = context.service().kind();
    context.runtime().mark(format_args!("{kind}.answers.{}", problem.code.as_str()));
    problem.request_id = Some(id.as_str().to_owned());
    problem.trace_id = plinth_telemetry::trace_id(span);
    let mut answer = document(&problem);
    // What the handler added, such as `Allow`, stays; what describes the old body goes.
    for (name, value) in response.headers() {
        if name != header::CONTENT_TYPE && name != header::CONTENT_LENGTH {
            answer.headers_mut().insert(name, value.clone());
        }
    }
    answer
}

fn is_problem(response: &Response) -> bool {
    response.headers().get(header::CONTENT_TYPE).is_some_and(|kind| kind == PROBLEM_JSON)
}
