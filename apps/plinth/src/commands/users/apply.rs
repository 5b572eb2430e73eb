//! `plinth users apply`: makes the cluster's users match a file. A run that fails halfway can simply be repeated.

mod plan;

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use plinth_api::coordinator::CONFIG;
use plinth_api::users::{AuthenticationSwitch, NewUser};
use plinth_node::cluster_file::token_hash;
use plinth_system_config::Authentication;
use plinth_types::UserName;
use reqwest::Method;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::json;
use tokio::time::Instant;

use self::plan::{Action, Step, Users, closing_step, is_omitted, plan};
use super::{ROLES_TAKE_EFFECT, SWITCHED_OFF, list, warn_about_users};
use crate::connection::confirm::confirm;
use crate::connection::request::{Refused, Sent, exchange, insist};
use crate::connection::token;
use crate::files::users_file::{self, Declarations};
use crate::flags::{AskArgs, ConfirmArgs};
use crate::output::{FAILURE, USAGE, note, say};
use crate::shared::change::{CHANGE, send};
use crate::signals::on_interrupt;

/// How long changes are retried, for example during a recovery.
const TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
const REPEAT: &str = "repeat the command to finish";
const PASSWORDS_REMAIN: &str = "these users came from etcd's API, and their passwords get the file's grants; change any \
    that you did not set with `etcdctl user passwd`";

/// The users in `/v1/config`, which comes from the coordinators. A gateway's own list may lag.
#[derive(Deserialize)]
struct Configuration {
    #[serde(default)]
    users: Users,
    #[serde(default)]
    authentication: Authentication,
    /// True if the caller may not see the users.
    #[serde(default)]
    redacted: bool,
}

impl Configuration {
    /// Returns true if authentication was switched off for existing users, so that adding more does not switch it on.
    fn stays_off(&self) -> bool {
        self.authentication == Authentication::Off
            && self.users.values().any(|user| !user.from_etcd)
    }

    /// Returns the declared users, each with those of its current limits that the file leaves out.
    fn with_kept_limits(&self, declarations: &Declarations) -> Users {
        let users = declarations.iter().map(|(name, declaration)| match self.users.get(name) {
            Some(current) => (name.clone(), declaration.applied_to(current)),
            None => (name.clone(), declaration.user()),
        });
        users.collect()
    }
}

pub(super) fn apply(
    args: &AskArgs,
    file: &Path,
    prune: bool,
    flags: ConfirmArgs,
) -> Result<(), Refused> {
    let invalid = |why: &str| Refused::new(USAGE, format!("{}: {why}", file.display()));
    let declarations = users_file::read(file).map_err(|why| invalid(&why))?;
    let declared = users_file::users(&declarations).map_err(|error| invalid(&error.to_string()))?;
    if prune && declared.is_empty() {
        return Err(invalid(
            "it has no user, so --prune would remove all; use `plinth users remove` for that",
        ));
    }
    let caller = token::named(args).map_err(|why| Refused::new(USAGE, why))?;
    let caller = caller.map(|token| token_hash(token.as_bytes()));
    if prune {
        confirm(args, flags, || pruning(args, &declared))?;
    }
    on_interrupt(|| format!("interrupted; {REPEAT}"));

    let deadline = Instant::now() + TIMEOUT;
    let mut removed = BTreeSet::new();
    let mut refused: Option<(Step, Refused)> = None;
    let mut has_warned = false;
    let mut is_switched_off;
    loop {
        let current = configuration(args)?;
        is_switched_off = current.stays_off();
        let declared = current.with_kept_limits(&declarations);
        let mut steps = plan(&current.users, &declared, prune, caller)
            .map_err(|why| Refused::new(FAILURE, format!("{}: {why}", file.display())))?;
        if current.authentication != Authentication::On
            && let Some(step) = closing_step(&current.users, &declared)
        {
            steps.insert(0, step);
        }

        // Warn before the first change, because the repetition of an interrupted run finds the cluster closed.
        if !std::mem::replace(&mut has_warned, true) {
            warn_about_etcd_users(args, &current, &declared);
        }
        let removals = steps.iter().filter(|(_, action)| *action == Action::Remove);
        removed.extend(removals.map(|(name, _)| name.clone()));

        // A late request, such as that of a killed run, may have taken the step first. Otherwise its refusal stands.
        if let Some((_, error)) = refused.take().filter(|(step, _)| steps.contains(step)) {
            return Err(unfinished(error));
        }

        let failure = steps.into_iter().find_map(|step| {
            let error = execute(args, &step, &declarations).err()?;
            Some((step, error))
        });
        match failure {
            None => break,
            Some((_, error)) if Instant::now() >= deadline => return Err(unfinished(error)),
            Some((_, error)) if error.may_pass() || error.is_unknown() => {
                std::thread::park_timeout(RETRY_INTERVAL);
            }
            Some(failure) => refused = Some(failure),
        }
    }

    if is_switched_off {
        note!("{SWITCHED_OFF}");
    }
    if args.json {
        say(&json!({"applied": Vec::from_iter(declared.keys()), "removed": removed}));
    } else {
        declared.keys().for_each(|name| say(&format_args!("applied {name}")));
        removed.iter().for_each(|name| say(&format_args!("removed {name}")));
    }
    Ok(())
}

/// Describes the removal of the users that the file leaves out, if there are any.
fn pruning(args: &AskArgs, declared: &Users) -> Result<Option<String>, Refused> {
    let current = configuration(args)?.users;
    let omitted = current.keys().filter(|name| is_omitted(name, &current, declared));
    let names: Vec<&str> = omitted.map(UserName::as_str).collect();
    if names.is_empty() {
        return Ok(None);
    }
    Ok(Some(format!("remove these users: {}", names.join(", "))))
}

fn configuration(args: &AskArgs) -> Result<Configuration, Refused> {
    let configuration: Configuration = insist(args, CONFIG.path, &Sent::Nothing)?.read()?;
    if configuration.redacted {
        let message = "only the administrator may change users; use --admin-token-file FILE";
        return Err(Refused::new(FAILURE, message.to_owned()));
    }
    Ok(configuration)
}

/// Names the users from etcd's API whose passwords gain access. Anyone may have added them while the cluster was open.
fn warn_about_etcd_users(args: &AskArgs, current: &Configuration, declared: &Users) {
    let Configuration { users, authentication, .. } = current;
    let is_unchecked =
        *authentication != Authentication::On && users.values().all(|user| user.from_etcd);
    if is_unchecked && !declared.is_empty() {
        let with_roles = users.iter().filter(|(_, user)| !user.roles.is_empty());
        warn_about_users(ROLES_TAKE_EFFECT, with_roles.map(|(name, _)| name));
    }

    let is_namesake = |name: &&UserName| users.get(*name).is_some_and(|user| user.from_etcd);
    let mut namesakes = Vec::from_iter(declared.keys().filter(is_namesake));
    if namesakes.is_empty() {
        return;
    }

    // Only the gateway's list shows who has a password. If it is unavailable or lags, assume one.
    let listed = list(args).map(|it| it.users).unwrap_or_default();
    namesakes.retain(|name| !listed.iter().any(|it| it.name == **name && !it.has_password));
    warn_about_users(PASSWORDS_REMAIN, namesakes.into_iter());
}

fn unfinished(error: Refused) -> Refused {
    let message = format!("{error}\nhint: the file may be partly applied; {REPEAT}");
    error.reworded(message)
}

fn execute(args: &AskArgs, (name, action): &Step, all: &Declarations) -> Result<(), Refused> {
    let (path, token_path) = (format!("/v1/users/{name}"), format!("/v1/users/{name}/token"));
    let response = match action {
        Action::Enable => {
            send(args, Method::PUT, "/v1/authentication", &AuthenticationSwitch { enabled: true })
        }
        Action::Add => {
            let user = NewUser::like(name.clone(), all[name].user());
            send::<IgnoredAny>(args, Method::POST, "/v1/users", &user)
        }
        Action::SetToken => send(args, Method::PUT, &token_path, &all[name].token),
        Action::ReleaseTokens => send(args, Method::POST, &token_path, &json!({})),
        Action::Amend(amendment) => send(args, Method::PATCH, &path, amendment),
        Action::Remove => exchange(args, &path, &Sent::Delete, CHANGE)?.read(),
    };
    response.map(drop)
}
