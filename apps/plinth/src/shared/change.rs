//! Sends changes that do not depend on the current configuration.

use std::time::Duration;

use reqwest::Method;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::connection::request::{Refused, Sent, exchange};
use crate::flags::AskArgs;
use crate::output::FAILURE;

/// How long a change may take: the director waits until it is in storage.
pub(crate) const CHANGE: Duration = Duration::from_secs(25);

pub(crate) fn send<T: DeserializeOwned>(
    args: &AskArgs,
    method: Method,
    path: &str,
    body: &impl Serialize,
) -> Result<T, Refused> {
    let body = serde_json::to_value(body)
        .map_err(|error| Refused::new(FAILURE, format!("cannot encode the request: {error}")))?;
    // None of them depends on what the configuration is.
    exchange(args, path, &Sent::Change { method: &method, tag: "*", body: &body }, CHANGE)?.read()
}
