//! `plinth users apply`: makes the cluster's users match a file. A run that fails halfway can simply be repeated.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use plinth_api::users::{ListedUser, NewUser, SetToken};
use plinth_system_config::{Amendment, Grant, Permission, User};
use plinth_types::{Key, UserName};
use reqwest::Method;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::json;
use tokio::time::Instant;

use crate::cli::AskArgs;
use crate::connection::request::{Refused, Sent, exchange, insist};
use crate::connection::token;
use crate::operator::change::{CHANGE, send};
use crate::output::{USAGE, say};

/// How long changes are retried, for example during a recovery.
const TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// One user of the file. A limit of 0 is no limit.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Declaration {
    read: Vec<Key>,
    write: Vec<Key>,
    watch: Vec<Key>,
    administer: bool,
    requests_per_second: u32,
    storage_bytes: u64,
    token_file: Option<PathBuf>,
    /// The contents of `token_file`.
    #[serde(skip)]
    token: Option<SetToken>,
}

impl Declaration {
    fn grants(&self) -> BTreeSet<Grant> {
        let administered = Vec::from_iter(self.administer.then(Key::default));
        let mut grants = BTreeSet::new();
        for (permission, prefixes) in [
            (Permission::Read, &self.read),
            (Permission::Write, &self.write),
            (Permission::Watch, &self.watch),
            (Permission::Administer, &administered),
        ] {
            grants.extend(prefixes.iter().cloned().map(|prefix| Grant { permission, prefix }));
        }
        grants
    }
}

type Declarations = BTreeMap<UserName, Declaration>;

/// The users in `/v1/config`, which comes from the coordinators. A gateway's own list may lag.
#[derive(Deserialize)]
struct Configuration {
    #[serde(default)]
    users: BTreeMap<UserName, User>,
}

pub(super) fn apply(args: &AskArgs, file: &Path, prune: bool) -> Result<(), Refused> {
    let invalid = |why: &str| Refused::new(USAGE, format!("{}: {why}", file.display()));
    let declarations = read(file).map_err(|why| invalid(&why))?;
    if prune && declarations.is_empty() {
        return Err(invalid("it has no user, so --prune would open the cluster to everyone"));
    }

    let deadline = Instant::now() + TIMEOUT;
    let mut removed = BTreeSet::new();
    loop {
        let Configuration { users } = insist(args, "/v1/config", &Sent::Nothing)?.read()?;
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

/// Reads the file and its tokens, so that a mistake in them is found before anything changes.
fn read(file: &Path) -> Result<Declarations, String> {
    let text = std::fs::read(file).map_err(|error| error.to_string())?;
    let mut declarations: Declarations =
        serde_json::from_slice(&text).map_err(|error| error.to_string())?;

    let mut owners = BTreeMap::new();
    for (name, declaration) in &mut declarations {
        let Some(path) = &declaration.token_file else { continue };
        let request = SetToken { token: token::read(&file.with_file_name("").join(path))? };
        request.check(name)?;
        if let Some(other) = owners.insert(request.token.clone(), name.clone()) {
            return Err(format!("{other} and {name} have the same token"));
        }
        declaration.token = Some(request);
    }
    Ok(declarations)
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
