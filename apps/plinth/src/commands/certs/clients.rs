//! `plinth certs check` and `plinth certs clients`: the certificates of etcd's clients.

use std::path::PathBuf;
use std::process::ExitCode;

use plinth_api::client_trust::{ClientTrustChanged, ClientTrustReport, SetClientTrust};
use plinth_runtime::{Runtime, read_user_file};
use plinth_system_config::ClientTrust;
use plinth_tls::{CertificateInfo, ClientPolicy, ClientVerifier, format_time};
use reqwest::Method;
use serde::Serialize;

use super::flags::{ClientFileArgs, ClientsAction};
use crate::connection::confirm::confirm_even_in_scripts;
use crate::connection::request::{ANSWER, Refused, Sent, exchange};
use crate::files::certificates::client_policy;
use crate::flags::{AskArgs, ConfirmArgs};
use crate::output::{FAILURE, USAGE, fail, listing, say};
use crate::shared::change::{CHANGE, send};

const PATH: &str = "/v1/client_trust";

fn usage(message: impl Into<String>) -> Refused {
    Refused::new(USAGE, message.into())
}

fn read(files: &ClientFileArgs) -> Result<ClientPolicy, Refused> {
    client_policy(&files.files()).map_err(|error| usage(format!("{error:#}")))
}

fn current(args: &AskArgs) -> Result<Option<ClientTrust>, Refused> {
    let report: ClientTrustReport = exchange(args, PATH, &Sent::Nothing, ANSWER)?.read()?;
    Ok(report.client_trust)
}

/// The result for one certificate.
#[derive(Serialize)]
struct Verdict {
    path: String,
    /// The common name of an accepted certificate, which is empty if it has none.
    user: Option<String>,
    problem: Option<String>,
}

/// Verifies each certificate as a gateway's handshake does, and prints its user or the cause of its refusal.
pub(super) fn check(
    args: &AskArgs,
    files: &ClientFileArgs,
    certificates: &[PathBuf],
) -> Result<ExitCode, Refused> {
    let mut policy = read(files)?;
    if files.etcd_client_ca.is_none() {
        let trust = current(args)?.ok_or_else(|| {
            usage("the cluster has no authority for etcd's clients; name one with --etcd-client-ca")
        })?;
        policy.authorities = trust.authorities;
        policy.revoked.extend(trust.revoked);
    }
    let verifier = ClientVerifier::new(policy).map_err(|error| usage(error.to_string()))?;

    let mut verdicts = Vec::new();
    for file in certificates {
        let path = file.display().to_string();
        let pem =
            read_user_file(file).map_err(|error| usage(format!("cannot read {path}: {error}")))?;
        verdicts.push(match verifier.check(&pem, Runtime::real().unix_ms()) {
            Ok(user) => Verdict { path, user: Some(user), problem: None },
            Err(refusal) => Verdict { path, user: None, problem: Some(refusal.to_string()) },
        });
    }

    if args.json {
        say(&serde_json::json!({ "certificates": verdicts }));
    }
    let mut status = ExitCode::SUCCESS;
    for Verdict { path, user, problem } in &verdicts {
        match (problem, user.as_deref()) {
            (Some(problem), _) => status = fail(FAILURE, &format!("{path} is refused: {problem}")),
            _ if args.json => {}
            (None, None | Some("")) => {
                say(&format!("{path} is accepted, but has no common name, so it names no user"));
            }
            (None, Some(user)) => say(&format!("{path} is accepted as the user {user}")),
        }
    }
    Ok(status)
}

/// Makes the change, if there is one, and shows the cluster's settings.
pub(super) fn clients(args: &AskArgs, action: Option<&ClientsAction>) -> Result<(), Refused> {
    match action {
        None => {}
        Some(ClientsAction::Set { files, confirm }) => set(args, files, *confirm)?,
        Some(ClientsAction::Remove { confirm }) => {
            if let Some(trust) = current(args)? {
                let effect = format!(
                    "lock out the clients that have only a certificate, let a password be enough, and forget {} revoked \
                     certificates",
                    trust.revoked.len()
                );
                confirm_even_in_scripts(args, *confirm, || Ok(effect))?;
            }
            exchange(args, PATH, &Sent::Delete, CHANGE)?;
        }
    }

    let response = exchange(args, PATH, &Sent::Nothing, ANSWER)?;
    if args.json {
        say(&response.document);
    } else {
        say(&describe(response.read::<ClientTrustReport>()?.client_trust.as_ref()));
    }
    Ok(())
}

fn set(args: &AskArgs, files: &ClientFileArgs, confirm: ConfirmArgs) -> Result<(), Refused> {
    if files.etcd_client_ca.is_none() && files.etcd_client_crl.is_none() {
        return Err(usage("name a file with --etcd-client-ca, --etcd-client-crl or both"));
    }
    let policy = read(files)?;
    let request = SetClientTrust {
        authorities: files.etcd_client_ca.as_ref().map(|_| policy.authorities),
        revoked: files.etcd_client_crl.as_ref().map(|_| policy.revoked),
    };

    if let Some(trust) = current(args)? {
        let losses = losses(&trust, &request);
        if !losses.is_empty() {
            confirm_even_in_scripts(args, confirm, || Ok(losses.join(", and ")))?;
        }
    }
    send::<ClientTrustChanged>(args, Method::PUT, PATH, &request).map(drop)
}

/// Describes what a request takes away, as a wrong or outdated file would.
fn losses(trust: &ClientTrust, request: &SetClientTrust) -> Vec<String> {
    let mut losses = Vec::new();
    if let Some(authorities) = &request.authorities {
        for dropped in trust.authorities.iter().filter(|pem| !authorities.contains(pem)) {
            for authority in CertificateInfo::all(dropped.as_bytes()) {
                losses.push(format!("lock out the clients of {}", authority.subject));
            }
        }
    }

    if let Some(revoked) = &request.revoked {
        let count = trust.revoked.difference(revoked).count();
        if count > 0 {
            losses.push(format!("make {count} of the revoked certificates valid again"));
        }
    }
    losses
}

fn describe(trust: Option<&ClientTrust>) -> String {
    let Some(trust) = trust else {
        return "the configuration requires no certificates of etcd's clients".to_owned();
    };

    let authorities = trust.authorities.iter().flat_map(|pem| CertificateInfo::all(pem.as_bytes()));
    let rows = authorities.map(|info| [info.subject, format_time(info.expires_unix_ms)]);
    let source =
        if trust.set_by_administrator { "an administrator" } else { "a node's --etcd-client-ca" };
    format!(
        "{}\nset by {source}; revoked certificates: {}",
        listing(["authority", "expires"], rows),
        trust.revoked.len()
    )
}
