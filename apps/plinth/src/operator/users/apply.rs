//! `plinth users apply`: makes the cluster's users match a file. A run that fails halfway can simply be repeated.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use plinth_api::users::{ListedUser, NewUser};
use plinth_system_config::{Amendment, User};
use plinth_types::UserName;
use reqwest::Method;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::json;
use tokio::time::Instant;

use crate::cli::AskArgs;
use crate::connection::request::{Refused, Sent, exchange, insist};
use crate::files::users_file::{self, Declarations};
use crate::operator::change::{CHANGE, send};
use crate::output::{FAILURE, USAGE, say};

/// How long changes are retried, for example during a recovery.
const TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// The users in `/v1/config`, which comes from the coordinators. A gateway's own list may lag.
#[derive(Deserialize)]
struct Configuration {
    #[serde(default)]
    users: BTreeMap<UserName, User>,
    /// True if the caller may not see the users.
    #[serde(default)]
    redacted: bool,
}

pub(super) fn apply(args: &AskArgs, file: &Path, prune: bool) -> Result<(), Refused> {
    let invalid = |why: &str| Refused::new(USAGE, format!("{}: {why}", file.display()));
    let declarations = users_file::read(file).map_err(|why| invalid(&why))?;
    if prune && declarations.is_empty() {
        return Err(invalid("it has no user, so --prune would open the cluster to everyone"));
    }

    let deadline = Instant::now() + TIMEOUT;
    let mut removed = BTreeSet::new();
    loop {
        let Configuration { users, redacted } =
            insist(args, "/v1/config", &Sent::Nothing)?.read()?;
        if redacted {
            let message = "only the administrator may change users; use --admin-token-file FILE";
            return Err(Refused::new(FAILURE, message.to_owned()));
        }
        removed.extend(users.keys().filter(|it| prune && !declarations.contains_key(*it)).cloned());

        match converge(args, &users, &declarations, &removed) {
            Ok(()) => break,
            Err(error) if (error.may_pass() || error.is_unknown()) && Instant::now() < deadline => {
                std::thread::park_timeout(RETRY_INTERVAL);
            }
            Err(error) => return Err(error),
        }
    }

    if args.json {
        say(&json!({"applied": Vec::from_iter(declarations.keys()), "removed": removed}));
    } else {
        declarations.keys().for_each(|name| say(&format_args!("applied {name}")));
        removed.iter().for_each(|name| say(&format_args!("removed {name}")));
    }
    Ok(())
}

/// Sends the changes. The cluster ignores those that change nothing.
fn converge(
    args: &AskArgs,
    current: &BTreeMap<UserName, User>,
    declarations: &Declarations,
    removed: &BTreeSet<UserName>,
) -> Result<(), Refused> {
    for (name, declaration) in declarations {
        let grants = declaration.grants();
        let requests_per_second = Some(declaration.requests_per_second);
        let storage_bytes = Some(declaration.storage_bytes);

        if let Some(user) = current.get(name) {
            let revoke = &user.grants - &grants;
            let amendment = Amendment { grant: grants, revoke, requests_per_second, storage_bytes };
            send::<ListedUser>(args, Method::PATCH, &format!("/v1/users/{name}"), &amendment)?;
        } else {
            let user = NewUser {
                name: name.clone(),
                grants,
                expires_unix_ms: None,
                requests_per_second: requests_per_second.filter(|rate| *rate > 0),
                storage_bytes: storage_bytes.filter(|bytes| *bytes > 0),
            };
            send::<IgnoredAny>(args, Method::POST, "/v1/users", &user)?;
        }
    }

    // Remove only after adding, because a cluster without users is open to everyone.
    for name in removed.iter().filter(|name| current.contains_key(*name)) {
        exchange(args, &format!("/v1/users/{name}"), &Sent::Delete, CHANGE)?;
    }

    // Tokens come last, so that a renamed user can keep its own.
    for (name, declaration) in declarations {
        if let Some(token) = &declaration.token {
            send::<ListedUser>(args, Method::PUT, &format!("/v1/users/{name}/token"), token)?;
        }
    }
    Ok(())
}
