//! Groups a service's handlers by path for axum's router, and records who may call each.

use std::collections::BTreeMap;
use std::ops::Range;

use axum::response::{IntoResponse as _, Response};
use axum::routing::MethodRouter;
use http::{Method, StatusCode, header};
use plinth_api::ErrorCode;

use crate::Failure;
use crate::caller::Access;
use crate::request_metrics::SuccessSeries;

/// Operations of one path as a service declares them. `S` is the state that they still lack.
#[derive(Clone)]
pub(crate) struct Handler<S> {
    pub(crate) path: String,
    /// The methods that `service` handles.
    pub(crate) methods: Vec<Method>,
    pub(crate) access: Access,
    pub(crate) service: MethodRouter<S>,
}

/// An operation that is served.
pub(crate) struct Operation {
    pub(crate) method: Method,
    pub(crate) access: Access,
    pub(crate) successes: SuccessSeries,
}

/// The operations of one path.
pub(crate) struct Route {
    /// The path's template, such as `/v1/users/{name}`.
    pub(crate) path: String,
    operations: Vec<Operation>,
}

impl Route {
    pub(crate) fn operation(&self, method: &Method) -> Option<&Operation> {
        let method = if method == Method::HEAD { &Method::GET } else { method };
        self.operations.iter().find(|operation| operation.method == method)
    }

    /// Locates the first parameter in a path that matches this route. axum's `Path` cannot be used, because it fails
    /// if any parameter is not UTF-8, and a key need not be.
    pub(crate) fn first_parameter(&self, path: &str) -> Range<usize> {
        let Some(start) = self.path.find('{') else { return 0..0 };
        let is_wildcard = self.path[start..].starts_with("{*");
        let length = path.get(start..).and_then(|rest| rest.find('/')).filter(|_| !is_wildcard);
        start..length.map_or(path.len(), |length| start + length)
    }
}

/// Merges the handlers of each path.
///
/// # Errors
/// Two handlers have the same method and path.
pub(crate) fn by_path(handlers: Vec<Handler<()>>) -> Result<Vec<(Route, MethodRouter)>, String> {
    let mut routes = BTreeMap::new();
    for Handler { path, methods, access, service } in handlers {
        let (route, merged) = routes
            .entry(path.clone())
            .or_insert_with(|| (Route { path, operations: Vec::new() }, MethodRouter::new()));
        for method in methods {
            if route.operations.iter().any(|other| other.method == method) {
                return Err(format!("{method} {} has two handlers", route.path));
            }
            route.operations.push(Operation {
                method,
                access,
                successes: SuccessSeries::default(),
            });
        }
        *merged = std::mem::take(merged).merge(service);
    }
    Ok(routes.into_values().collect())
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

    fn route(path: &str, operations: &[(Method, Access)]) -> Result<Route, String> {
        let handlers = operations.iter().cloned().map(|(method, access)| Handler {
            path: path.to_owned(),
            methods: vec![method],
            access,
            service: MethodRouter::new(),
        });
        Ok(by_path(handlers.collect())?.remove(0).0)
    }

    #[test]
    fn each_method_of_a_path_has_its_own_callers() {
        let operations = [(Method::GET, Access::Observer), (Method::PUT, Access::Administrator)];
        let route = route("/a", &operations).unwrap();
        let access = |method| route.operation(&method).map(|operation| operation.access);
        assert_eq!(access(Method::HEAD), Some(Access::Observer));
        assert_eq!(access(Method::PUT), Some(Access::Administrator));
        assert_eq!(access(Method::POST), None);
        let refusal = unhandled(Some(&route), &Method::POST, "/a");
        assert_eq!(refusal.headers()[header::ALLOW], "GET,HEAD,PUT");
    }

    #[test]
    fn the_first_parameter_is_a_segment_or_the_rest_of_the_path() {
        for (template, path, expected) in [
            ("/users/{name}/tokens", "/users/a%2Fb/tokens", "a%2Fb"),
            ("/users/{name}", "/users/a", "a"),
            ("/keys/{*key}", "/keys/a/%FF/", "a/%FF/"),
            ("/transactions/{id}/keys/{*key}", "/transactions/7/keys/a/b", "7"),
            ("/status", "/status", ""),
        ] {
            let route = route(template, &[(Method::GET, Access::Anyone)]).unwrap();
            assert_eq!(&path[route.first_parameter(path)], expected);
        }
    }

    #[test]
    fn two_handlers_for_the_same_requests_are_refused() {
        assert!(
            route("/a", &[(Method::GET, Access::Anyone), (Method::GET, Access::User)]).is_err()
        );
    }
}
