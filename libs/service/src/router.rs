//! Finds a request's handler, and who may call it.
//!
//! Handlers and extractors are axum's. Its router is not used: it tells the route only to layers inside it, and each
//! layer clones and boxes all that it wraps, for every request.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::ops::Range;
use std::sync::{Mutex, PoisonError};

use axum::response::{IntoResponse as _, Response};
use axum::routing::MethodRouter;
use axum::routing::future::RouteFuture;
use http::{Method, Request, StatusCode, header};
use hyper::body::Incoming;
use plinth_api::ErrorCode;
use tower::Service as _;

use crate::Failure;
use crate::caller::Access;
use crate::request_metrics::SuccessSeries;

/// An operation as a service declares it. `S` is the state that it still lacks.
#[derive(Clone)]
pub(crate) struct Handler<S> {
    pub(crate) path: String,
    pub(crate) method: Method,
    pub(crate) access: Access,
    pub(crate) service: MethodRouter<S>,
}

/// An operation that is served.
pub(crate) struct Operation {
    pub(crate) method: Method,
    pub(crate) access: Access,
    pub(crate) successes: SuccessSeries,
    /// Locked only to make the future, not while that runs.
    service: Mutex<MethodRouter>,
}

impl Operation {
    pub(crate) fn call(&self, request: Request<Incoming>) -> RouteFuture<Infallible> {
        self.service.lock().unwrap_or_else(PoisonError::into_inner).call(request)
    }
}

/// The operations of one path.
pub(crate) struct Route {
    /// With its parameters' names.
    pub(crate) path: String,
    operations: Vec<Operation>,
}

impl Route {
    pub(crate) fn operation(&self, method: &Method) -> Option<&Operation> {
        let method = if method == Method::HEAD { &Method::GET } else { method };
        self.operations.iter().find(|operation| operation.method == method)
    }
}

/// All routes of a service.
pub(crate) struct Router(matchit::Router<Route>);

impl Router {
    /// # Errors
    /// Two handlers are for the same requests.
    pub(crate) fn new(handlers: Vec<Handler<()>>) -> Result<Router, String> {
        let mut by_path = BTreeMap::<String, Vec<Operation>>::new();
        for Handler { path, method, access, service } in handlers {
            let operations = by_path.entry(path.clone()).or_default();
            if operations.iter().any(|other| other.method == method) {
                return Err(format!("{method} {path} has two handlers"));
            }
            operations.push(Operation {
                method,
                access,
                successes: SuccessSeries::default(),
                service: Mutex::new(service),
            });
        }
        let mut router = matchit::Router::new();
        for (path, operations) in by_path {
            router
                .insert(path.clone(), Route { path, operations })
                .map_err(|error| error.to_string())?;
        }
        Ok(Router(router))
    }

    /// The route of a path, and where in the path its first parameter stands.
    pub(crate) fn find(&self, path: &str) -> Option<(&Route, Range<usize>)> {
        let found = self.0.at(path).ok()?;
        let start = found.value.path.find('{').unwrap_or(0);
        let length = found.params.iter().next().map_or(0, |(_, value)| value.len());
        Some((found.value, start..start + length))
    }
}

/// The answer to a request that no operation is for.
pub(crate) fn unhandled(route: Option<&Route>, method: &Method, path: &str) -> Response {
    let Some(route) = route else {
        let detail = format!("there is no {path}: see /openapi.json");
        return Failure::new(ErrorCode::NotFound, detail).into_response();
    };
    let methods = route.operations.iter().map(|operation| match operation.method.as_str() {
        "GET" => "GET,HEAD",
        other => other,
    });
    let allow = [(header::ALLOW, methods.collect::<Vec<_>>().join(","))];
    if method == Method::OPTIONS {
        return (StatusCode::NO_CONTENT, allow).into_response();
    }
    let detail = format!("{path} does not support {method}; the Allow header lists its methods");
    (allow, Failure::new(ErrorCode::MethodNotAllowed, detail)).into_response()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn router(routes: &[(Method, &str, Access)]) -> Result<Router, String> {
        let handlers = routes.iter().cloned().map(|(method, path, access)| Handler {
            path: path.to_owned(),
            method,
            access,
            service: MethodRouter::new(),
        });
        Router::new(handlers.collect())
    }

    #[test]
    fn each_method_of_a_path_has_its_own_callers() {
        let path = "/v1/users/{name}/tokens";
        let router = router(&[
            (Method::GET, path, Access::Observer),
            (Method::PUT, path, Access::Administrator),
        ])
        .unwrap();
        let asked = "/v1/users/a%2Fb/tokens";
        let (route, parameter) = router.find(asked).unwrap();
        assert_eq!(&asked[parameter], "a%2Fb");
        let access = |method| route.operation(&method).map(|operation| operation.access);
        assert_eq!(access(Method::HEAD), Some(Access::Observer));
        assert_eq!(access(Method::PUT), Some(Access::Administrator));
        assert_eq!(access(Method::POST), None);
        assert_eq!(
            unhandled(Some(route), &Method::POST, asked).headers()[header::ALLOW],
            "GET,HEAD,PUT"
        );
        assert!(router.find("/v1/users/a").is_none());
    }

    #[test]
    fn two_handlers_for_the_same_requests_are_refused() {
        let get = |path| (Method::GET, path, Access::Anyone);
        assert!(router(&[get("/a"), get("/a")]).is_err());
        assert!(router(&[get("/{a}"), get("/{b}")]).is_err());
    }
}
