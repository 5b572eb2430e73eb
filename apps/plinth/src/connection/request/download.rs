//! Requests a response that is too large for memory.

use std::time::Duration;

use reqwest::blocking::Response;
use serde_json::Value;

use super::{Asked, Refused, Sent, refusal, unreachable, with_token};
use crate::flags::AskArgs;
use crate::output::USAGE;

/// The longest wait for the next bytes. A gateway may read gigabytes before it sends the first.
const SILENCE: Duration = Duration::from_secs(1_800);

/// Posts a query to the first gateway that responds, and returns the response with its body unread.
pub(crate) fn download(args: &AskArgs, path: &str, query: &Value) -> Result<Response, Refused> {
    let asked = Asked::new(args, SILENCE)?;
    let mut failure = Refused::new(USAGE, "--url is empty".to_owned());
    for base in &asked.bases {
        let url = asked.url(base, path)?;
        let open = |token: Option<&str>| {
            let response =
                with_token(asked.request(url.clone(), &Sent::Query(query)), token).send();
            let response = response.map_err(|error| unreachable(base, false, error))?;

            let status = response.status();
            if status.is_success() {
                return Ok(response);
            }
            let problem = serde_json::from_str(&response.text().unwrap_or_default());
            Err(refusal(args, status, problem.unwrap_or_default()))
        };

        match asked.authenticated(base, open, |_| false) {
            Err(refused) if refused.silence.is_some() => failure = refused,
            result => return result,
        }
    }
    Err(failure)
}
