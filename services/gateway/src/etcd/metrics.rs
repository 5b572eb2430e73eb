//! Serves the gateway's metrics where etcd has its own. As at the HTTP port, they need no credentials, and a full port
//! still serves them.

use std::convert::Infallible;
use std::sync::Arc;

use futures::future::BoxFuture;
use http::{HeaderValue, Method, Request, Response, StatusCode, header};
use plinth_etcd::{Code, Encoding, Status};
use plinth_service::{Handler, Peer, RequestBody, SharedShell};

use super::dispatch::Dispatcher;
use super::output::{Body, error_response};

/// Responds to `/metrics`, and passes other requests on.
pub(super) struct WithMetrics {
    pub(super) shell: SharedShell,
    pub(super) calls: Dispatcher,
}

impl Handler for WithMetrics {
    type Body = Body;
    type Future = BoxFuture<'static, Result<Response<Body>, Infallible>>;

    fn respond(&self, peer: &Arc<Peer>, request: Request<RequestBody>) -> Self::Future {
        if request.uri().path() != "/metrics" {
            return self.calls.respond(peer, request);
        }

        let (shell, method) = (self.shell.clone(), request.method().clone());
        Box::pin(async move { Ok(scrape(&shell, &method).await) })
    }
}

async fn scrape(shell: &SharedShell, method: &Method) -> Response<Body> {
    if method != Method::GET && method != Method::HEAD {
        let error = Status::new(Code::Unimplemented, "plinth: this path takes only GET");
        let mut response = error_response(Encoding::Json, &error.into());
        *response.status_mut() = StatusCode::METHOD_NOT_ALLOWED;
        response.headers_mut().insert(header::ALLOW, HeaderValue::from_static("GET,HEAD"));
        return response;
    }

    shell.scrape().await.map(|text| Body::Whole {
        data: (method == Method::GET).then(|| text.into()),
        has_trailers: false,
    })
}
