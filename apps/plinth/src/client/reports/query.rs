//! Requests a report from a gateway.

use std::ffi::OsStr;

use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use plinth_api::ErrorCode;
use serde::de::DeserializeOwned;

use crate::cli::{AskArgs, KeyArgs};
use crate::client::arguments::bytes_of;
use crate::client::stop::Stop;
use crate::connection::request::{Refused, Sent, insist};
use crate::output::ErrorKind;

/// The most events or leases that a gateway returns at a time.
pub(super) const PAGE_ROWS: usize = 1_000;

/// The path and parameters of a report.
#[derive(Clone)]
pub(super) struct Query {
    path: &'static str,
    parameters: Vec<String>,
}

impl Query {
    pub(super) const fn new(path: &'static str) -> Query {
        Query { path, parameters: Vec::new() }
    }

    /// Adds a parameter, if it has a value.
    pub(super) fn with(self, name: &str, value: Option<impl ToString>) -> Query {
        self.with_bytes(name, value.map(|value| value.to_string().into_bytes()))
    }

    /// Adds a key from the command line, if one was given.
    pub(super) fn with_key(
        self,
        name: &str,
        key: Option<&OsStr>,
        common: &KeyArgs,
    ) -> Result<Query, Stop> {
        Ok(self.with_bytes(name, key.map(|key| bytes_of(key, common)).transpose()?))
    }

    fn with_bytes(mut self, name: &str, value: Option<Vec<u8>>) -> Query {
        self.parameters.extend(
            value.map(|bytes| format!("{name}={}", percent_encode(&bytes, NON_ALPHANUMERIC))),
        );
        self
    }

    pub(super) fn fetch<T: DeserializeOwned>(&self, ask: &AskArgs) -> Result<T, Refused> {
        let path = self.path;
        match insist(ask, &format!("{path}?{}", self.parameters.join("&")), &Sent::Nothing) {
            // A report without rows is a success, so these codes mean that the route is missing.
            Err(refused)
                if refused.is(ErrorCode::NotFound) || refused.is(ErrorCode::MethodNotAllowed) =>
            {
                let message = format!(
                    "this command needs a gateway of Plinth 0.3.0 or later, but the service has no GET {path}; upgrade it, or select another with --url"
                );
                Err(Refused::of_kind(ErrorKind::Refused, message))
            }
            response => response?.read(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use plinth_api::Problem;
    use serde_json::{Value, json};

    use super::*;
    use crate::connection::request::tests::serve;

    #[test]
    fn a_gateway_without_the_route_is_reported_as_too_old() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let ask = AskArgs { url: listener.local_addr().unwrap().to_string(), ..AskArgs::default() };
        for code in [ErrorCode::NotFound, ErrorCode::MethodNotAllowed] {
            let responses = [Some((code.status().as_u16(), json!(Problem::new(code, ""))))];
            let refused = std::thread::scope(|scope| {
                scope.spawn(|| serve(&listener, &responses));
                Query::new("/v1/leases").fetch::<Value>(&ask).unwrap_err()
            });
            assert!(refused.message.contains("0.3.0 or later"), "{refused}");
            assert_eq!(refused.kind(), ErrorKind::Refused);
        }
    }
}
