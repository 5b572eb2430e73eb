//! `plinth users issuer`: the identity providers whose tokens authenticate users.

use std::collections::BTreeMap;
use std::path::Path;

use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use plinth_api::issuers::{Issuers, KeyReport};
use plinth_api::users::Users;
use plinth_jwt::KeySet;
use plinth_runtime::read_user_text;
use plinth_system_config::{Issuer, JwksSource};
use reqwest::Method;

use super::flags::{AddIssuerArgs, IssuerAction};
use crate::connection::confirm::confirm;
use crate::connection::request::{ANSWER, Refused, Sent, exchange};
use crate::flags::AskArgs;
use crate::output::{USAGE, listing, note, say};
use crate::shared::change::{CHANGE, send};

/// Shows issuers, or changes one.
pub(crate) fn issuers(args: &AskArgs, action: Option<&IssuerAction>) -> Result<(), Refused> {
    let path = |issuer: &str| {
        format!("/v1/issuers/{}", percent_encode(issuer.as_bytes(), NON_ALPHANUMERIC))
    };
    let done = match action {
        None => return show(args),
        Some(IssuerAction::Add(add)) => {
            let AddIssuerArgs { issuer, audience, claim, .. } = add;
            let settings = settings(add).map_err(|message| Refused::new(USAGE, message))?;
            let report: KeyReport = send(args, Method::PUT, &path(issuer), &settings)?;
            print_notes(issuer, &report);
            warn_if_open(args);
            format!(
                "tokens from {issuer} for {audience} are accepted; the claim {claim} identifies the user"
            )
        }
        Some(IssuerAction::Remove { issuer, confirm: flags }) => {
            confirm(args, *flags, || Ok(Some(format!("refuse all tokens from {issuer}"))))?;
            exchange(args, &path(issuer), &Sent::Delete, CHANGE)?;
            format!("tokens from {issuer} are no longer accepted")
        }
    };
    if !args.json {
        say(&done);
    }
    Ok(())
}

fn show(args: &AskArgs) -> Result<(), Refused> {
    let answer = exchange(args, "/v1/issuers", &Sent::Nothing, ANSWER)?;
    if args.json {
        say(&answer.document);
        return Ok(());
    }
    let Issuers { issuers, keys } = answer.read()?;
    if issuers.is_empty() {
        say(&"there are no issuers: only tokens from `plinth users` are accepted");
        return Ok(());
    }
    let rows = issuers.into_iter().map(|(name, issuer)| {
        let count = keys.get(&name).map_or(issuer.keys.len(), |report| report.used.len());
        let url = issuer.jwks.map_or_else(|| "-".to_owned(), |jwks| jwks.url);
        let mappings = issuer.subjects.iter().map(|(subject, user)| format!("{subject}={user}"));
        let mappings = mappings.collect::<Vec<_>>().join(", ");
        [name, count.to_string(), issuer.audience, issuer.claim, url, mappings]
    });
    say(&listing(["issuer", "keys", "audience", "claim", "JWKS URL", "mappings"], rows));
    keys.iter().for_each(|(issuer, report)| print_notes(issuer, report));
    Ok(())
}

/// An issuer alone protects nothing.
fn warn_if_open(args: &AskArgs) {
    let answer = exchange(args, "/v1/users", &Sent::Nothing, ANSWER);
    if answer.and_then(|answer| answer.read::<Users>()).is_ok_and(|users| users.is_open()) {
        note!(
            "plinth: warning: the cluster checks no users, so it stays open; close it with `plinth users add` or `plinth users enable`"
        );
    }
}

fn print_notes(issuer: &str, report: &KeyReport) {
    for refused in &report.refused {
        note!("plinth: {issuer}: not used: {refused}");
    }
    if let Some(error) = &report.fetch_error {
        note!("plinth: {issuer}: {error}");
    }
}

/// Builds and validates the settings locally, so that a private key never leaves this machine.
fn settings(args: &AddIssuerArgs) -> Result<Issuer, String> {
    let mut keys = Vec::new();
    for file in &args.key {
        keys.extend(read_keys(file)?);
    }
    let mut subjects = BTreeMap::new();
    for (subject, user) in &args.map {
        if subjects.insert(subject.clone(), user.clone()).is_some() {
            return Err(format!("--map names the subject {subject:?} twice"));
        }
    }
    let ca = args.jwks_ca.as_deref().map(read_text).transpose()?;
    let jwks = args.jwks_url.clone().map(|url| JwksSource { url, ca });
    let issuer =
        Issuer { keys, audience: args.audience.clone(), claim: args.claim.clone(), jwks, subjects };
    issuer.check(&args.issuer).map_err(|error| error.to_string())?;
    Ok(issuer)
}

fn read_text(file: &Path) -> Result<String, String> {
    read_user_text(file).map_err(|error| format!("{}: {error}", file.display()))
}

/// Returns the usable keys of a file. A JWK set may also have keys for other purposes, which are reported and skipped.
fn read_keys(file: &Path) -> Result<Vec<String>, String> {
    let text = read_text(file)?;
    let is_json = text.trim_start().starts_with('{');
    let set = KeySet::parse(&[text]);
    let checked = if is_json { set.check() } else { set.check_all_usable() };
    checked.map_err(|error| format!("{}: {error}", file.display()))?;
    for refused in &set.refused {
        note!("plinth: {}: not used: {refused}", file.display());
    }
    Ok(set.usable.into_iter().map(|key| key.text).collect())
}
