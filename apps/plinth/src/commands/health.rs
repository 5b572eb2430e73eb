//! `plinth health`: checks whether one service is ready.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use plinth_types::ClusterId;
use serde_json::Value;

use crate::connection::client::client_builder;
use crate::connection::request::{Refused, failed};
use crate::connection::tls;
use crate::flags::durations::seconds;
use crate::flags::{CONNECTION, GATEWAY};
use crate::output::{FAILURE, USAGE, say};

/// The flags of `plinth health`.
#[derive(Args, Clone, Debug)]
pub struct HealthArgs {
    /// Address of the service
    #[arg(long, value_name = "URL", default_value = GATEWAY, env = "PLINTH_URL", help_heading = CONNECTION)]
    pub url: String,
    /// Id of the intended cluster. A service of any other cluster counts as not ready
    #[arg(long, value_name = "ID", env = "PLINTH_CLUSTER_ID", help_heading = CONNECTION)]
    pub cluster_id: Option<ClusterId>,
    /// PEM file with the trusted certificate authorities
    #[arg(long, value_name = "FILE", env = "PLINTH_CA", help_heading = CONNECTION)]
    pub ca: Option<PathBuf>,
    /// Directory with a node's certificate, for services that require one
    #[arg(long, value_name = "DIR", env = "PLINTH_TLS_DIR", help_heading = CONNECTION)]
    pub tls_dir: Option<PathBuf>,
    /// How long to wait for a response
    #[arg(long, value_name = "TIME", default_value_t = 2, value_parser = seconds(1..=60))]
    pub timeout: u64,
}

/// Asks one service whether it can do its work, and says what is in its way if not. Where several are named, it is
/// the first that answers.
pub(crate) fn health(args: &HealthArgs) -> ExitCode {
    let has_authority = args.ca.is_some() || args.tls_dir.is_some();
    let bases = match tls::base_urls(&args.url, has_authority) {
        Ok(bases) => bases,
        Err(error) => return failed(Refused::new(USAGE, format!("--url: {error}"))),
    };
    let trusted = match &args.tls_dir {
        Some(directory) => tls::as_node(directory),
        None => tls::trusting(args.ca.as_deref(), &bases),
    };
    let client = trusted.and_then(|trusted| {
        let client = client_builder(args.cluster_id).timeout(Duration::from_secs(args.timeout));
        Ok(client.tls_backend_preconfigured(trusted).build()?)
    });
    let client = match client {
        Ok(client) => client,
        Err(error) => return failed(Refused::new(USAGE, format!("{error:#}"))),
    };
    let mut last = (String::new(), String::new());
    for base in bases {
        match ready(&client, &base) {
            Ok(words) => {
                say(&format_args!("{base}: {}", words.as_deref().unwrap_or("ready")));
                return ExitCode::from(if words.is_none() { 0 } else { FAILURE });
            }
            Err(error) => last = (base, crate::output::with_sources(&error.without_url())),
        }
    }
    say(&format_args!("{}: no response: {}", last.0, last.1));
    ExitCode::from(FAILURE)
}

/// What is in a service's way; none where it is ready.
fn ready(client: &reqwest::blocking::Client, base: &str) -> reqwest::Result<Option<String>> {
    let answer = client.get(format!("{base}/readyz")).send()?;
    let status = answer.status();
    let text = answer.text()?;
    Ok((!status.is_success()).then(|| refusal(status.as_u16(), &text)))
}

/// What a problem document says, or the status where the answer is none.
fn refusal(status: u16, text: &str) -> String {
    let document = serde_json::from_str::<Value>(text).ok();
    let detail = document.as_ref().and_then(|problem| problem.get("detail")?.as_str());
    format!("returned {status}: {}", detail.unwrap_or("no detail"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_says_what_the_problem_says() {
        assert_eq!(refusal(503, r#"{"detail": "not open yet"}"#), "returned 503: not open yet");
        assert_eq!(refusal(404, "<html>"), "returned 404: no detail");
    }
}
