//! Sends changes of the configuration, and prints their results.

use std::process::ExitCode;
use std::time::Duration;

use reqwest::Method;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::connection::request::{Answer, Refused, Sent, exchange, failed};
use crate::flags::AskArgs;
use crate::output::{FAILURE, FIND_SYSTEM_TRANSACTION, say};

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

/// Prints the result of a change, with a link to the trace of its system transaction.
pub(crate) fn report(
    args: &AskArgs,
    result: Result<Answer, Refused>,
    describe: fn(&Value) -> String,
) -> ExitCode {
    match result {
        Ok(Answer { document, .. }) if args.json => say(&document),
        Ok(Answer { document, trace, .. }) => {
            say(&describe(&document));
            if let Some(trace) = trace.filter(|_| document["state"] == "durable") {
                say(&format_args!("trace: {trace}{FIND_SYSTEM_TRANSACTION}"));
            }
        }
        Err(refused) => return failed(refused),
    }
    ExitCode::SUCCESS
}

/// Returns the query of a change that can be a dry run.
pub(crate) fn dry_run_query(dry_run: bool) -> &'static str {
    if dry_run { "?dry_run=true" } else { "" }
}
