//! Requests a report from a gateway, and points out what the report lacks.

use std::ffi::OsStr;

use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use plinth_api::activity::MissingGateway;
use serde::de::DeserializeOwned;

use super::arguments::bytes_of;
use super::stop::{Stop, require_complete};
use crate::connection::request::{Refused, Sent, insist};
use crate::flags::{AskArgs, KeyArgs};
use crate::output::cells::text;
use crate::output::note;

/// The most events or leases that a gateway returns at a time.
pub(crate) const PAGE_ROWS: usize = 1_000;

/// The path and parameters of a report.
#[derive(Clone)]
pub(crate) struct Query {
    path: &'static str,
    parameters: Vec<String>,
}

impl Query {
    pub(crate) const fn new(path: &'static str) -> Query {
        Query { path, parameters: Vec::new() }
    }

    /// Adds a parameter, if it has a value.
    pub(crate) fn with(self, name: &str, value: Option<impl ToString>) -> Query {
        self.with_bytes(name, value.map(|value| value.to_string().into_bytes()))
    }

    /// Adds a key from the command line, if one was given.
    pub(crate) fn with_key(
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

    pub(crate) fn fetch<T: DeserializeOwned>(&self, ask: &AskArgs) -> Result<T, Refused> {
        let path = format!("{}?{}", self.path, self.parameters.join("&"));
        insist(ask, &path, &Sent::Nothing)?.read()
    }
}

pub(crate) fn require_all_gateways(missing: &[MissingGateway]) -> Result<(), Stop> {
    require_complete(missing.iter().map(|MissingGateway { gateway, reason }| {
        format!("the requests of {} are missing: {}", text(gateway), text(reason))
    }))
}

pub(crate) fn note_redaction(is_redacted: bool) {
    if is_redacted {
        note!(
            "plinth: keys that you may not read and other users are hidden; the administrator's token shows them"
        );
    }
}
