//! The operations that a service offers on links and to the other services of its process.

use std::sync::Arc;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use http::Method;
use plinth_api::{Endpoint, ErrorCode, Payload, decode_linked, encode_linked};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::request_metrics::SuccessSeries;
use crate::{Answer, Failure, Json};

type Handling = BoxFuture<'static, Result<Payload, Failure>>;
type Handler<S> = Arc<dyn Fn(S, Payload) -> Handling + Send + Sync>;

/// The linked operations of a service, which has only a few. `S` is the state that their handlers still lack.
#[derive(Clone)]
pub(crate) struct LinkRoutes<S>(Vec<LinkRoute<S>>);

pub(super) struct LinkRoute<S> {
    pub(super) method: Method,
    pub(super) path: &'static str,
    pub(super) handler: Handler<S>,
    pub(super) successes: SuccessSeries,
}

impl<S> LinkRoute<S> {
    fn new(method: Method, path: &'static str, handler: Handler<S>) -> Self {
        LinkRoute { method, path, handler, successes: SuccessSeries::default() }
    }
}

impl<S> Clone for LinkRoute<S> {
    fn clone(&self) -> Self {
        LinkRoute::new(self.method.clone(), self.path, Arc::clone(&self.handler))
    }
}

impl<S> Default for LinkRoutes<S> {
    fn default() -> Self {
        LinkRoutes(Vec::new())
    }
}

impl<S: Clone + Send + Sync + 'static> LinkRoutes<S> {
    /// Adds an operation.
    pub(crate) fn add<Req, Resp, F>(
        &mut self,
        endpoint: &Endpoint<Req, Resp>,
        handler: impl Fn(S, Req) -> F + Clone + Send + Sync + 'static,
    ) where
        Req: DeserializeOwned + Send + 'static,
        Resp: Serialize + Send + 'static,
        F: Future<Output = Answer<Resp>> + Send + 'static,
    {
        let handler: Handler<S> = Arc::new(move |state, request: Payload| {
            let handler = handler.clone();
            async move {
                let is_typed = matches!(request, Payload::Typed(_));
                let request = decode_linked(request).map_err(|error| {
                    let detail = format!("the request is not of this operation: {error}");
                    Failure::new(ErrorCode::InvalidRequest, detail)
                })?;

                let Json(response) = handler(state, request).await?;
                if is_typed { Ok(Payload::Typed(Box::new(response))) } else { encode(&response) }
            }
            .boxed()
        });
        self.0.push(LinkRoute::new(endpoint.method.clone(), endpoint.path, handler));
    }

    /// Adds the operations of another set.
    pub(crate) fn merge(&mut self, mut other: LinkRoutes<S>) {
        self.0.append(&mut other.0);
    }

    /// Gives the handlers their state.
    pub(crate) fn with_state(self, state: &S) -> LinkRoutes<()> {
        let routes = self.0.into_iter().map(|route| {
            let (state, inner) = (state.clone(), route.handler);
            let handler: Handler<()> = Arc::new(move |(), request| inner(state.clone(), request));
            LinkRoute::new(route.method, route.path, handler)
        });
        LinkRoutes(routes.collect())
    }

    pub(super) fn find(&self, [method, path]: [&str; 2]) -> Option<&LinkRoute<S>> {
        self.0.iter().find(|route| route.path == path && route.method.as_str() == method)
    }
}

fn encode(response: &impl Serialize) -> Result<Payload, Failure> {
    match encode_linked(response) {
        Ok(bytes) => Ok(Payload::Encoded(bytes.into())),
        Err(error) => {
            Err(Failure::new(ErrorCode::Internal, format!("cannot encode the response: {error}")))
        }
    }
}
