//! Orders the changes of `plinth users apply`, so that the command may end after any of them. No I/O.
//!
//! After each step:
//!
//! - A cluster that had users still has some, because users are added before any is removed.
//! - The same plan, made again, finishes the work.
//! - The caller's own token still works, unless that was the last step.
//!
//! Clients get their tokens before any grant is revoked. Only a token that moves between users is invalid in between.

use std::collections::{BTreeMap, BTreeSet};

use plinth_system_config::{ANONYMOUS, Amendment, TokenHash, User, UserError};
use plinth_types::UserName;

pub(super) type Users = BTreeMap<UserName, User>;

/// One request, for one user.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Action {
    /// Switches authentication on, which this user does not do because it came from etcd's API.
    Enable,
    /// Adds the user with its declared grants and limits, and a token that nobody knows.
    Add,
    /// Replaces the user's tokens by the declared one.
    SetToken,
    /// Replaces the user's tokens by one that nobody knows, so that another user can have them.
    ReleaseTokens,
    Amend(Amendment),
    Remove,
}

pub(super) type Step = (UserName, Action);

/// Returns the steps from the `current` users to the `declared` ones. A declared user without a token keeps those that it
/// has. `caller` is the token with which the steps will be sent.
///
/// # Errors
/// The steps would fail halfway.
pub(super) fn plan(
    current: &Users,
    declared: &Users,
    prune: bool,
    caller: Option<TokenHash>,
) -> Result<Vec<Step>, String> {
    let is_pruned = |name: &UserName| prune && is_omitted(name, current, declared);

    // The first user closes the cluster, so callers without a token must have their grants by then.
    let mut added: Vec<_> = declared.keys().filter(|name| !current.contains_key(*name)).collect();
    added.sort_by_key(|name| name.as_str() != ANONYMOUS);
    let mut steps: Vec<Step> = added.into_iter().map(|name| (name.clone(), Action::Add)).collect();

    // Tokens that no other user holds come first. Setting them may release those that the others need.
    let holders: BTreeMap<&TokenHash, &UserName> = current
        .iter()
        .flat_map(|(name, user)| user.tokens.iter().map(move |token| (token, name)))
        .collect();
    let mut new_tokens = Vec::new();
    for (name, user) in declared {
        let Some(token) = user.tokens.first() else { continue };
        if current.get(name).is_none_or(|it| it.tokens != user.tokens) {
            new_tokens.push((holders.get(token).copied().filter(|holder| *holder != name), name));
        }
    }
    new_tokens.sort();

    let caller = caller.and_then(|token| Some((*holders.get(&token)?, token)));
    let mut released = BTreeSet::new();
    for (holder, name) in new_tokens {
        if let Some(holder) = holder {
            let is_retained = declared.get(holder).is_none_or(|it| it.tokens.is_empty());
            if is_retained && !is_pruned(holder) {
                return Err(format!("{name}: {}", UserError::TokenInUse(holder.clone())));
            }
            if caller.is_some_and(|(caller, _)| caller == holder) {
                return Err(locks_out(holder));
            }
            if released.insert(holder) {
                let action = if is_pruned(holder) { Action::Remove } else { Action::ReleaseTokens };
                steps.push((holder.clone(), action));
            }
        }
        steps.push((name.clone(), Action::SetToken));
        released.insert(name);
    }

    for (name, user) in current {
        if let Some(amendment) = declared.get(name).and_then(|it| amendment(user, it)) {
            steps.push((name.clone(), Action::Amend(amendment)));
        }
    }
    let removed = current.keys().filter(|name| is_pruned(name) && !released.contains(*name));
    steps.extend(removed.map(|name| (name.clone(), Action::Remove)));

    match caller {
        Some((name, token)) => with_own_exit_last(steps, name, token, declared.get(name)),
        None => Ok(steps),
    }
}

/// Returns true if `--prune` removes this user. Users from etcd's API belong to the tool that added them, such as Kamaji.
pub(super) fn is_omitted(name: &UserName, current: &Users, declared: &Users) -> bool {
    !declared.contains_key(name) && current.get(name).is_some_and(|user| !user.from_etcd)
}

/// Returns the step that must precede the [`plan`] in a cluster whose switch is not on, if no user would close it.
pub(super) fn closing_step(current: &Users, declared: &Users) -> Option<Step> {
    let stays_open = current.values().all(|user| user.from_etcd)
        && declared.keys().all(|name| current.contains_key(name));
    declared.keys().next().filter(|_| stays_open).map(|name| (name.clone(), Action::Enable))
}

fn amendment(current: &User, declared: &User) -> Option<Amendment> {
    let is_equal = current.grants == declared.grants
        && current.requests_per_second == declared.requests_per_second
        && current.storage_bytes == declared.storage_bytes
        && current.bytes_per_second == declared.bytes_per_second
        && current.watches == declared.watches
        && current.exempt == declared.exempt;

    (!is_equal).then(|| Amendment {
        grant: &declared.grants - &current.grants,
        revoke: &current.grants - &declared.grants,
        requests_per_second: Some(declared.requests_per_second.unwrap_or(0)),
        storage_bytes: Some(declared.storage_bytes.unwrap_or(0)),
        bytes_per_second: Some(declared.bytes_per_second.unwrap_or(0)),
        watches: Some(declared.watches.unwrap_or(0)),
        exempt: Some(declared.exempt.clone()),
    })
}

/// Moves the step after which the caller can send no other to the end. Fails if there are several.
fn with_own_exit_last(
    steps: Vec<Step>,
    caller: &UserName,
    token: TokenHash,
    declared: Option<&User>,
) -> Result<Vec<Step>, String> {
    let ends_access = |action: &Action| match action {
        Action::SetToken => declared.is_none_or(|it| !it.tokens.contains(&token)),
        Action::Amend(_) => declared.is_none_or(|it| !it.administers()),
        Action::Add | Action::ReleaseTokens | Action::Remove => true,
        Action::Enable => false,
    };

    let (exits, mut steps): (Vec<Step>, Vec<Step>) =
        steps.into_iter().partition(|(name, action)| name == caller && ends_access(action));
    if exits.len() > 1 {
        return Err(locks_out(caller));
    }
    steps.extend(exits);
    Ok(steps)
}

fn locks_out(caller: &UserName) -> String {
    format!(
        "the command runs as {caller}, whose access would end before the last change; use --admin-token-file FILE instead of --token-file"
    )
}

#[cfg(test)]
mod tests {
    use plinth_node::cluster_file::token_hash;
    use plinth_system_config::{Grant, Permission};
    use plinth_types::Key;

    use super::*;

    fn user(token: Option<&str>, administers: bool) -> User {
        let grant = Grant { permission: Permission::Administer, prefix: Key::default() };
        User {
            tokens: Vec::from_iter(token.map(|it| token_hash(it.as_bytes()))),
            grants: BTreeSet::from_iter(administers.then_some(grant)),
            ..User::default()
        }
    }

    /// Returns every set of the users `a`, `b` and `c` with the tokens `1` and `2`. Only `a` may lack its grant.
    fn every_set() -> Vec<Users> {
        let mut sets = vec![Users::new()];
        for (name, grants) in [("a", &[true, false][..]), ("b", &[true][..]), ("c", &[true][..])] {
            for set in sets.clone() {
                for token in [None, Some("1"), Some("2")] {
                    for administers in grants {
                        let mut larger = set.clone();
                        larger.insert(name.parse().unwrap(), user(token, *administers));
                        sets.push(larger);
                    }
                }
            }
        }
        sets.retain(|set| plinth_system_config::check_users(set).is_ok());
        sets
    }

    /// Takes a step as the cluster would. The tokens that nobody knows are left out.
    fn take(users: &mut Users, declared: &Users, (name, action): &Step) {
        match action {
            Action::Enable => panic!("only `closing_step` switches authentication on"),
            Action::Add => {
                let user = User { tokens: Vec::new(), ..declared[name].clone() };
                assert_eq!(users.insert(name.clone(), user), None);
            }
            Action::SetToken => {
                users.get_mut(name).unwrap().tokens.clone_from(&declared[name].tokens)
            }
            Action::ReleaseTokens => users.get_mut(name).unwrap().tokens.clear(),
            Action::Amend(Amendment { grant, revoke, .. }) => {
                let user = users.get_mut(name).unwrap();
                user.grants = &(&user.grants - revoke) | grant;
            }
            Action::Remove => assert!(users.remove(name).is_some()),
        }
        plinth_system_config::check_users(users).unwrap();
    }

    fn is_admitted(users: &Users, caller: Option<TokenHash>) -> bool {
        caller.is_none_or(|token| {
            users.values().any(|user| user.administers() && user.tokens.contains(&token))
        })
    }

    /// Follows a plan to its end, and plans again after each step, as a command that is killed and repeated.
    fn check(mut users: Users, declared: &Users, prune: bool, caller: Option<TokenHash>) {
        let Ok(steps) = plan(&users, declared, prune, caller) else { return };

        for (index, step) in steps.iter().enumerate() {
            assert!(is_admitted(&users, caller), "locked out before {step:?} of {steps:?}");
            take(&mut users, declared, step);
            assert!(!users.is_empty(), "open after {step:?} of {steps:?}");

            let rest = plan(&users, declared, prune, caller).unwrap();
            assert!(rest.len() < steps.len() - index, "{rest:?} after {step:?} of {steps:?}");
        }

        assert!(!prune || users.keys().eq(declared.keys()), "{steps:?}");
        for (name, user) in declared {
            assert_eq!(users[name].grants, user.grants, "{steps:?}");
            assert!(user.tokens.is_empty() || users[name].tokens == user.tokens, "{steps:?}");
        }
    }

    #[test]
    fn a_command_that_ends_after_any_step_can_be_repeated() {
        let (sets, callers) = (every_set(), [None, Some(token_hash(b"1"))]);
        for current in &sets {
            for declared in sets.iter().filter(|it| !it.is_empty()) {
                for caller in callers.into_iter().filter(|it| is_admitted(current, *it)) {
                    check(current.clone(), declared, false, caller);
                    check(current.clone(), declared, true, caller);
                }

                // The administrator is refused only a token that another user keeps.
                if declared.values().all(|it| !it.tokens.is_empty()) {
                    plan(current, declared, true, None).unwrap();
                }
            }
        }
    }

    #[test]
    fn anonymous_comes_first_and_a_caller_is_not_renamed() {
        let set = |names: &[&str], token| -> Users {
            names.iter().map(|name| (name.parse().unwrap(), user(token, false))).collect()
        };

        let steps = plan(&Users::new(), &set(&["a", ANONYMOUS], None), false, None).unwrap();
        assert_eq!(steps[0].0.as_str(), ANONYMOUS);

        let (old, new) = (set(&["old"], Some("1")), set(&["new"], Some("1")));
        let error = plan(&old, &new, true, Some(token_hash(b"1"))).unwrap_err();
        assert!(error.contains("runs as old") && error.contains("--admin-token-file"), "{error}");
    }

    #[test]
    fn pruning_keeps_the_users_from_etcds_api() {
        let entry =
            |name: &str, from_etcd| (name.parse().unwrap(), User { from_etcd, ..User::default() });
        let current =
            Users::from([entry("kept", false), entry("old", false), entry("tenant", true)]);

        let steps = plan(&current, &[entry("kept", false)].into(), true, None).unwrap();
        assert_eq!(steps, [("old".parse().unwrap(), Action::Remove)]);
    }

    #[test]
    fn the_switch_is_needed_only_if_no_user_closes_the_cluster() {
        let set = |names: &[&str]| -> Users {
            let user = |name: &str| User { from_etcd: name == "etcds", ..User::default() };
            names.iter().map(|name| (name.parse().unwrap(), user(name))).collect()
        };
        let is_needed = |current: &[&str], declared: &[&str]| {
            closing_step(&set(current), &set(declared)).is_some()
        };

        assert!(is_needed(&["etcds"], &["etcds"]));
        assert!(!is_needed(&["etcds"], &[]));
        assert!(!is_needed(&["etcds"], &["etcds", "own"]));
        assert!(!is_needed(&["etcds", "own"], &["etcds"]));
    }
}
