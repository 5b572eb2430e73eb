//! `plinth users`: who may use the cluster.

mod apply;
pub(crate) mod flags;
mod issuers;
mod limits;
mod usage;

use std::collections::BTreeSet;
use std::process::ExitCode;

use plinth_api::users::{AuthenticationSwitch, ListedUser, NewUser, UserToken, Users};
use plinth_runtime::Runtime;
use plinth_system_config::{Amendment, Authentication, Grant, Permission, Role, User};
use plinth_types::{Key, UserName};
use reqwest::Method;

use self::flags::{GrantArgs, UserAction, UsersArgs};
use crate::connection::confirm::confirm;
use crate::connection::request::{ANSWER, Refused, Sent, exchange, failed};
use crate::flags::AskArgs;
use crate::output::escapes::unescape;
use crate::output::{USAGE, listing, note, say};
use crate::shared::change::{CHANGE, send};

const SWITCHED_OFF: &str =
    "plinth: warning: authentication is off, so no grants are checked; run `plinth users enable`";

/// Anyone can add such users to an open cluster, so the operator must see who keeps access.
const ROLES_TAKE_EFFECT: &str = "authentication begins, so these users from etcd's API can log in and use their roles; \
    remove any that you do not know";

/// Shows users or changes one, and prints what became of it.
pub(crate) fn users(args: &UsersArgs) -> ExitCode {
    match act(&args.ask, args.action.as_ref().unwrap_or(&UserAction::List)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(refused) => failed(refused),
    }
}

fn show(args: &AskArgs) -> Result<(), Refused> {
    let answer = exchange(args, "/v1/users", &Sent::Nothing, ANSWER)?;
    if args.json {
        say(&answer.document);
        return Ok(());
    }
    let listed: Users = answer.read()?;
    let access = access(&listed);

    if listed.users.is_empty() {
        say(&format_args!("there are no users: {access}"));
    } else {
        show_users(&listed.users);
    }
    if !listed.default_limits.is_unlimited() {
        say(&format_args!("\ndefault limits: {}", limits::describe(&listed.default_limits)));
    }
    if !listed.roles.is_empty() {
        let rows = listed
            .roles
            .iter()
            .map(|(name, role)| [name.escape_debug().to_string(), role_grants(role)]);
        say(&format_args!("\n{}", listing(["role", "grants"], rows)));
    }
    if !listed.users.is_empty() && !listed.are_checked() {
        say(&format_args!(
            "\nauthentication is off: {access}; `plinth users enable` switches it on"
        ));
    }
    Ok(())
}

/// Says who may use the keys, apart from the users.
fn access(listed: &Users) -> &'static str {
    if listed.are_checked() {
        "keys need the administrator's token"
    } else if !listed.is_open() {
        "keys need the administrator's token or a client certificate"
    } else if listed.authentication == Authentication::Off {
        "anyone who reaches a gateway may read and write all keys"
    } else {
        "anyone who reaches this gateway may read and write all keys"
    }
}

fn show_users(users: &[ListedUser]) {
    let rows = users.iter().map(|user| {
        let [rate, bytes, storage, watches] = limits::cells(user);
        let expires = expiry(user).unwrap_or_else(|| "-".to_owned());
        [user.name.to_string(), grants(user), rate, bytes, storage, watches, expires]
    });
    let header = ["user", "grants", "rate limit", "bytes", "storage", "watches", "expires"];
    say(&listing(header, rows));
}

fn role_grants(role: &Role) -> String {
    let words: Vec<String> = role.grants.iter().map(ToString::to_string).collect();
    if words.is_empty() { "nothing".to_owned() } else { words.join(", ") }
}

/// What a user may do, for people.
fn grants(user: &ListedUser) -> String {
    let one = |grant: &Grant| match (grant.permission, grant.prefix.as_bytes()) {
        (Permission::Administer, _) => "administer".to_owned(),
        (permission, []) => format!("{} all", permission.as_str()),
        (permission, _) => format!("{} {}*", permission.as_str(), grant.prefix),
    };
    let roles = user.roles.iter().map(|role| format!("act in role {}", role.escape_debug()));
    let words: Vec<String> = user.grants.iter().map(one).chain(roles).collect();
    if words.is_empty() { "nothing".to_owned() } else { words.join(", ") }
}

fn expiry(user: &ListedUser) -> Option<String> {
    let left = user.expires_unix_ms?.checked_sub(Runtime::real().unix_ms());
    let Some(minutes) = left.map(|ms| ms / 60_000) else { return Some("expired".to_owned()) };
    Some(match minutes {
        0..=119 => format!("in {minutes} min"),
        120..=2_879 => format!("in {} h", minutes / 60),
        _ => format!("in {} days", minutes / 1_440),
    })
}

/// A size as people read it.
fn bytes(bytes: u64) -> String {
    let unit = [("TB", 1_000_000_000_000), ("GB", 1_000_000_000), ("MB", 1_000_000), ("kB", 1_000)];
    let unit = unit.into_iter().find(|(_, unit)| bytes.is_multiple_of(*unit) && bytes > 0);
    unit.map_or_else(|| format!("{bytes} B"), |(name, unit)| format!("{} {name}", bytes / unit))
}

fn act(args: &AskArgs, action: &UserAction) -> Result<(), Refused> {
    match action {
        UserAction::List => show(args),
        UserAction::Usage => usage::show(args),
        UserAction::Add { name, grants, expires_in, rate, storage } => {
            let expires = expires_in.map(|time| {
                let ms = u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
                Runtime::real().unix_ms().saturating_add(ms)
            });
            let user = User {
                grants: granted(grants)?,
                expires_unix_ms: expires,
                requests_per_second: *rate,
                storage_bytes: storage.filter(|bytes| *bytes > 0),
                ..User::default()
            };
            let new = NewUser::like(name.clone(), user);
            let added: UserToken = send(args, Method::POST, "/v1/users", &new)?;
            told(args, &added)?;
            warn_after_adding(args, name);
            Ok(())
        }
        UserAction::Token { name, keep_last, confirm: flags } => {
            if !keep_last {
                confirm(args, *flags, || Ok(Some(format!("invalidate the tokens of {name}"))))?;
            }
            let query = if *keep_last { "?keep_last=true" } else { "" };
            let path = format!("/v1/users/{name}/token{query}");
            told(args, &send(args, Method::POST, &path, &serde_json::json!({}))?)
        }
        UserAction::Grant { name, grants } => {
            let amendment = Amendment { grant: wanted(grants)?, ..Amendment::default() };
            amend(args, name, &amendment)
        }
        UserAction::Revoke { name, grants } => {
            let amendment = Amendment { revoke: wanted(grants)?, ..Amendment::default() };
            amend(args, name, &amendment)
        }
        UserAction::Limit(flags) => limits::set(args, flags),
        UserAction::Remove { name, confirm: flags } => {
            let effect = format!("remove the user {name}, and invalidate its tokens");
            confirm(args, *flags, || Ok(Some(effect)))?;
            exchange(args, &format!("/v1/users/{name}"), &Sent::Delete, CHANGE)?;
            if !args.json {
                say(&format_args!("removed {name}; its tokens are no longer valid"));
            }
            Ok(())
        }
        UserAction::Apply { file, prune, confirm } => apply::apply(args, file, *prune, *confirm),
        UserAction::Enable => switch(args, true),
        UserAction::Disable(flags) => {
            let effect = "switch authentication off, so that no grants are checked";
            confirm(args, *flags, || Ok(Some(effect.to_owned())))?;
            switch(args, false)
        }
        UserAction::Issuer { action } => issuers::issuers(args, action.as_ref()),
    }
}

fn switch(args: &AskArgs, enabled: bool) -> Result<(), Refused> {
    let wanted = AuthenticationSwitch { enabled };
    let position: AuthenticationSwitch = send(args, Method::PUT, "/v1/authentication", &wanted)?;
    if args.json {
        say(&serde_json::to_string(&position).unwrap_or_default());
    } else {
        say(&format_args!("authentication is {}", if position.enabled { "on" } else { "off" }));
    }

    if !enabled
        && let Ok(listed) = list(args)
        && listed.authentication == Authentication::Off
        && !listed.is_open()
    {
        let remedy = match listed.require_credentials {
            true => "run `plinth config set require_credentials=0`",
            false => "restart its node without --users-file and --etcd-client-ca",
        };
        note!("plinth: this gateway still refuses anonymous callers; to serve them, {remedy}");
    }
    Ok(())
}

fn list(args: &AskArgs) -> Result<Users, Refused> {
    exchange(args, "/v1/users", &Sent::Nothing, ANSWER)?.read()
}

/// Whoever adds a user expects the cluster to be closed to all others afterwards.
fn warn_after_adding(args: &AskArgs, added: &UserName) {
    let Ok(mut listed) = list(args) else { return };

    // The gateway may not know the new user yet.
    listed.users.retain(|user| user.name != *added);
    let was_first = listed.users.iter().all(|user| user.from_etcd);
    if listed.authentication == Authentication::Off && !was_first {
        note!("{SWITCHED_OFF}");
    } else if !listed.are_checked() {
        let with_roles = listed.users.iter().filter(|user| !user.roles.is_empty());
        warn_about_users(ROLES_TAKE_EFFECT, with_roles.map(|user| &user.name));
    }
}

/// Prints a warning with the names, unless there are none.
fn warn_about_users<'a>(text: &str, names: impl Iterator<Item = &'a UserName>) {
    let names: Vec<&str> = names.map(UserName::as_str).collect();
    if !names.is_empty() {
        note!("plinth: warning: {text}: {}", names.join(", "));
    }
}

/// The token alone to standard output, so that it can be written to a file; what goes with it beside.
fn told(args: &AskArgs, added: &UserToken) -> Result<(), Refused> {
    if args.json {
        say(&serde_json::to_string(added).unwrap_or_default());
        return Ok(());
    }
    let user = &added.user;
    match &added.token {
        Some(token) => {
            note!("plinth: {} may {}; its token is shown only once:", user.name, grants(user));
            say(token);
        }
        None => say(&format_args!("a client without a token may {}", grants(user))),
    }
    Ok(())
}

fn amend(args: &AskArgs, name: &UserName, amendment: &Amendment) -> Result<(), Refused> {
    let user: ListedUser = send(args, Method::PATCH, &format!("/v1/users/{name}"), amendment)?;
    if args.json {
        say(&serde_json::to_string(&user).unwrap_or_default());
    } else {
        say(&format_args!("{name} may {}", grants(&user)));
        let own_limits = limits::describe(&limits::own(&user));
        if !own_limits.is_empty() {
            say(&format_args!("its own limits: {own_limits}"));
        }
    }
    Ok(())
}

fn granted(args: &GrantArgs) -> Result<BTreeSet<Grant>, Refused> {
    let mut grants = BTreeSet::new();
    for (permission, prefixes) in [
        (Permission::Read, &args.read),
        (Permission::Write, &args.write),
        (Permission::Watch, &args.watch),
    ] {
        for text in prefixes {
            let prefix = if args.escaped {
                Key::from(unescape(text.as_bytes()).map_err(|why| Refused::new(USAGE, why))?)
            } else {
                if text.contains("\\x") {
                    note!(
                        "plinth: warning: {text} is taken literally; add --escaped if \\xNN means a byte"
                    );
                }
                Key::from(text.as_str())
            };
            grants.insert(Grant { permission, prefix });
        }
    }
    if args.administer {
        grants.insert(Grant { permission: Permission::Administer, prefix: Key::default() });
    }
    Ok(grants)
}

fn wanted(args: &GrantArgs) -> Result<BTreeSet<Grant>, Refused> {
    let grants = granted(args)?;
    if grants.is_empty() {
        let words = "specify --read, --write or --watch, optionally with =PREFIX, or --administer";
        return Err(Refused::new(USAGE, words.to_owned()));
    }
    Ok(grants)
}
