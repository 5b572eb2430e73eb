//! `plinth lease`: grants, renews, revokes and shows leases.

pub(crate) mod flags;
mod list;

use std::io::Write as _;

use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use plinth_api::ErrorCode;
use plinth_api::gateway::ReadVersionAnswer;
use plinth_api::leases::{LeaseId, LeaseStatus};
use plinth_types::Version;
use reqwest::Method;
use serde_json::json;
use tokio::time::Instant;

use self::flags::{LeaseAction, LeaseArgs};
use crate::connection::confirm::confirm;
use crate::connection::request::{Refused, Sent, insist};
use crate::flags::AskArgs;
use crate::output;
use crate::output::escapes::escape;
use crate::shared::leases::{Renewer, grant, path_of, renew};
use crate::shared::stop::Stop;

/// Carries out an operation on a lease, and prints its result.
pub(crate) fn lease(args: &LeaseArgs) -> Result<(), Stop> {
    let (ask, mut stdout) = (&args.ask, output::stdout());
    match args.action {
        LeaseAction::Grant { ttl } => {
            let granted = grant(ask, ttl)?;
            let text =
                if ask.json { json!(granted).to_string() } else { granted.lease.to_string() };
            writeln!(stdout, "{text}")?;
        }
        LeaseAction::Renew { lease, keep_alive } => {
            let sent_at = Instant::now();
            let renewed = renew(ask, lease)?;
            if ask.json {
                writeln!(stdout, "{}", json!(renewed))?;
            }
            if keep_alive {
                return Err(keep_renewing(Renewer::new(ask, &renewed, sent_at)).into());
            }
        }
        LeaseAction::Revoke { lease, confirm: flags } => {
            confirm(ask, flags, || loss_by_revocation(ask, lease))?;
            match insist(ask, &path_of(lease), &Sent::Idempotent(Method::DELETE)) {
                // The attempt whose response was lost has ended the lease.
                Err(refused) if refused.is(ErrorCode::NotFound) && refused.follows_unknown => {}
                result => drop(result?),
            }
            if !ask.json {
                output::note!("plinth: revoked lease {lease}, and deleted its keys");
            }
        }
        LeaseAction::List(ref flags) => list::list(ask, flags)?,
        LeaseAction::Show { lease } => {
            let status = status(ask, lease)?;
            if ask.json {
                writeln!(stdout, "{}", json!(status))?;
                return Ok(());
            }
            writeln!(stdout, "ttl\t{}\nrenewed\t{}", status.ttl, status.renewed)?;
            for key in &status.keys {
                writeln!(stdout, "key\t{}", escape(key.as_bytes()))?;
            }
        }
    }
    Ok(())
}

/// Reads a lease with all of its keys, as they were at one version.
fn status(ask: &AskArgs, lease: LeaseId) -> Result<LeaseStatus, Refused> {
    let first: LeaseStatus = insist(ask, &path_of(lease), &Sent::Nothing)?.read()?;
    if !first.more {
        return Ok(first);
    }

    // A page does not name its version, so the first one is read again.
    let latest: ReadVersionAnswer = insist(ask, "/v1/read_version", &Sent::Nothing)?.read()?;
    all_pages(ask, lease, Some(latest.version)).map_err(|refused| {
        if !refused.is(ErrorCode::HistoryGone) {
            return refused;
        }
        refused.reworded(format!(
            "cannot list the keys of lease {lease} at one version, because that version expired \
             before the last page; try again, or list the keys by their prefix with `plinth list`"
        ))
    })
}

/// Reads a lease with all pages of its keys. Without `at`, each page has its own version.
fn all_pages(ask: &AskArgs, lease: LeaseId, at: Option<Version>) -> Result<LeaseStatus, Refused> {
    let at = at.map(|version| format!("at={version}&")).unwrap_or_default();
    let first = format!("{}?{at}", path_of(lease));

    let mut status: LeaseStatus =
        insist(ask, first.trim_end_matches(['?', '&']), &Sent::Nothing)?.read()?;
    while let Some(last) = status.keys.last().filter(|_| status.more) {
        let after = percent_encode(last.as_bytes(), NON_ALPHANUMERIC);
        let path = format!("{first}after={after}");
        let page: LeaseStatus = insist(ask, &path, &Sent::Nothing)?.read()?;
        status.keys.extend(page.keys);
        status.more = page.more;
    }
    Ok(status)
}

fn loss_by_revocation(ask: &AskArgs, lease: LeaseId) -> Result<Option<String>, Refused> {
    // The keys can change until the revocation anyway, and an expired version must not prevent it.
    Ok(match all_pages(ask, lease, None)?.keys.as_slice() {
        [] => None,
        [key] => Some(format!("delete the key '{}'", escape(key.as_bytes()))),
        keys => Some(format!("delete the {} keys of lease {lease}", keys.len())),
    })
}

/// Renews through any outage or read-only period, because the cluster extends leases by its duration. Returns the refusal that ends it.
fn keep_renewing(mut renewer: Renewer) -> Refused {
    loop {
        match renewer.renew_when_due() {
            Err(refused) if !refused.may_pass() && !refused.is_read_only() => return refused,
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead as _, BufReader};
    use std::net::TcpListener;

    use plinth_types::Key;
    use serde_json::Value;

    use super::*;

    const LEASE: LeaseId = LeaseId(1);

    /// Starts a gateway whose lease has the keys `a` and `b` at version 7, in a page each. Before
    /// the second page is read, one transaction replaces both by `c`.
    fn changing_lease(keeps_version: bool) -> AskArgs {
        let page = |key: &str, more: bool| -> Value {
            json!({"lease": LEASE, "ttl": "10s", "renewed": "5", "keys": [key], "more": more})
        };
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = listener.local_addr().unwrap().to_string();

        std::thread::spawn(move || {
            for mut connection in listener.incoming().flatten() {
                let lines = BufReader::new(&connection).lines().map_while(Result::ok);
                let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
                let (code, body) = match &head[0] {
                    line if line.contains("/v1/read_version") => (200, json!({"version": "7"})),
                    line if !line.contains("after=a") => (200, page("a", true)),
                    line if !line.contains("at=7") => (200, page("c", false)),
                    _ if keeps_version => (200, page("b", false)),
                    _ => (410, json!({"code": "history_gone"})),
                };

                let body = body.to_string();
                let head = format!("HTTP/1.1 {code} x\r\ncontent-length: {}\r\n", body.len());
                write!(connection, "{head}connection: close\r\n\r\n{body}").unwrap();
            }
        });
        AskArgs { url, ..AskArgs::default() }
    }

    #[test]
    fn renewals_continue_after_the_errors_of_a_proxy() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let ask = AskArgs { url: listener.local_addr().unwrap().to_string(), ..AskArgs::default() };
        let page = |status| Some((status, json!("no upstream")));
        let responses =
            [page(502), page(503), page(504), Some((404, json!({"code": "not_found"})))];
        std::thread::spawn(move || crate::connection::request::tests::serve(&listener, &responses));

        let lease =
            serde_json::from_value(json!({"lease": LEASE, "ttl": "2s", "version": "1"})).unwrap();
        let refused = keep_renewing(Renewer::new(&ask, &lease, tokio::time::Instant::now()));
        assert!(refused.is(plinth_api::ErrorCode::NotFound), "{refused}");
    }

    #[test]
    fn a_lease_is_shown_at_one_version_or_not_at_all() {
        let shown = status(&changing_lease(true), LEASE).unwrap();
        assert_eq!(shown.keys, [Key::from("a"), Key::from("b")]);

        let refused = status(&changing_lease(false), LEASE).unwrap_err();
        assert!(refused.message.contains("at one version"), "{}", refused.message);
    }
}
