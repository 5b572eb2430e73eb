//! Roles, passwords and the switch: only an explicit order opens a cluster.

use std::collections::BTreeMap;

use plinth_system_config::backup::BackupChange;
use plinth_system_config::{
    Account, AccountChange, Authentication, PasswordHash, RangeAccess, RangeGrant, Recorded, Role,
    TokenHash, User, UserChange, UserError,
};
use plinth_types::{Key, UserName, Version};

use crate::samples;

const ENABLE: AccountChange = AccountChange::Enable { needs_root: true };

fn name(text: &str) -> UserName {
    text.parse().unwrap()
}

fn hash(digit: &str) -> Option<PasswordHash> {
    Some(format!("$2a$04${}", digit.repeat(53)).parse().unwrap())
}

fn add(user: &str) -> AccountChange {
    let account = Account { password: hash("a"), ..Account::default() };
    AccountChange::AddUser { user: name(user), account }
}

fn remove(user: &str) -> AccountChange {
    AccountChange::RemoveUser { user: name(user) }
}

fn add_role(role: &str) -> AccountChange {
    AccountChange::AddRole { role: role.to_owned() }
}

fn grant_role(user: &str, role: &str) -> AccountChange {
    AccountChange::GrantRole { user: name(user), role: role.to_owned() }
}

fn grant(access: RangeAccess, key: &str, end: &str) -> RangeGrant {
    RangeGrant { access, key: key.into(), range_end: end.into() }
}

fn after(recorded: &Recorded, changes: &[AccountChange]) -> Recorded {
    let step = |recorded: Recorded, change| recorded.with_accounts(change).unwrap().unwrap();
    changes.iter().fold(recorded.clone(), step)
}

fn after_own(recorded: &Recorded, user: &str, change: &UserChange) -> Recorded {
    recorded.with_user(&name(user), change).unwrap().unwrap()
}

/// Returns a cluster that is protected by the user `billing`, as `plinth users add` leaves it.
fn with_own_user() -> Recorded {
    let user = User { tokens: vec![TokenHash([1; 32])], ..User::default() };
    after_own(&samples::recorded(2, 5), "billing", &UserChange::Add(user))
}

fn enabled() -> Recorded {
    after(&samples::recorded(2, 5), &[add("root"), grant_role("root", "root"), ENABLE])
}

#[test]
fn etcds_users_are_checked_only_once_root_can_undo_it() {
    let empty = samples::recorded(2, 5);
    assert_eq!(empty.with_accounts(&ENABLE), Err(UserError::NoRoot));
    let prepared = after(&empty, &[add("root")]);
    assert!(prepared.config.is_open());
    assert_eq!(prepared.with_accounts(&ENABLE), Err(UserError::RootLacksRole));

    let enabled = enabled();
    assert!(enabled.config.checks_users());
    assert_eq!(enabled.with_accounts(&ENABLE), Ok(None));
    for change in [
        remove("root"),
        AccountChange::RevokeRole { user: name("root"), role: "root".to_owned() },
        AccountChange::RemoveRole { role: "root".to_owned() },
    ] {
        assert_eq!(enabled.with_accounts(&change), Err(UserError::RootNeeded));
    }
}

#[test]
fn no_removal_opens_a_cluster() {
    let (own, mixed) = (with_own_user(), after(&with_own_user(), &[add("ann")]));
    assert!(mixed.config.checks_users());
    assert!(after_own(&own, "billing", &UserChange::Remove).config.checks_users());

    assert!(after_own(&mixed, "billing", &UserChange::Remove).config.checks_users());
    assert!(after(&own, &[remove("billing")]).config.checks_users());
    assert!(after_own(&enabled(), "root", &UserChange::Remove).config.checks_users());
}

#[test]
fn a_user_of_plinths_closes_the_cluster_unless_such_users_were_switched_off() {
    let add_own = UserChange::Add(User::default());
    let disabled = after(&enabled(), &[AccountChange::Disable]);
    assert!(disabled.config.is_open());
    assert!(after_own(&disabled, "billing", &add_own).config.checks_users());

    let switched_off = after(&with_own_user(), &[AccountChange::Disable]);
    assert!(after_own(&switched_off, "other", &add_own).config.is_open());
    let emptied = after_own(&switched_off, "billing", &UserChange::Remove);
    assert!(after_own(&emptied, "other", &add_own).config.checks_users());
}

#[test]
fn a_cluster_that_was_opened_without_users_stays_open_until_its_first_own_user() {
    let new = samples::recorded(2, 5);
    assert!(new.config.is_undecided());

    let opened = after(&new, &[AccountChange::Disable, add("ann"), remove("ann")]);
    assert_eq!(opened.config.authentication, Authentication::Off);
    assert!(after_own(&opened, "billing", &UserChange::Add(User::default())).config.checks_users());
}

#[test]
fn sessions_end_with_a_new_password_and_when_authentication_returns() {
    let generation = |changes: &[AccountChange]| {
        after(&enabled(), changes).config.users[&name("root")].session_generation
    };
    let same_password = AccountChange::SetPassword { user: name("root"), password: hash("a") };

    assert_eq!(generation(&[add_role("r"), grant_role("root", "r")]), generation(&[]));
    assert_ne!(generation(&[same_password]), generation(&[]));
    assert_ne!(generation(&[AccountChange::Disable, ENABLE]), generation(&[]));
}

#[test]
fn a_grant_replaces_the_one_for_the_same_keys_and_a_removed_role_leaves_its_users() {
    let to_role = |access, key, end| AccountChange::GrantRange {
        role: "r".to_owned(),
        grant: grant(access, key, end),
    };
    let changes = [
        add_role("r"),
        grant_role("root", "r"),
        to_role(RangeAccess::Read, "b", ""),
        to_role(RangeAccess::ReadWrite, "b", "c"),
        to_role(RangeAccess::Write, "a", "\0"),
        to_role(RangeAccess::Read, "b", "c"),
    ];
    let recorded = after(&enabled(), &changes);
    let shown = Vec::from_iter(recorded.config.roles["r"].grants.iter().map(ToString::to_string));
    assert_eq!(shown, ["write from a on", "read b", "read b*"]);
    for (key, end) in [("", ""), ("b", "a"), ("b", "b")] {
        let empty = to_role(RangeAccess::Read, key, end);
        assert_eq!(recorded.with_accounts(&empty), Err(UserError::EmptyRange));
    }

    let removed = after(&recorded, &[AccountChange::RemoveRole { role: "r".to_owned() }]);
    assert_eq!(removed.config.users, enabled().config.users);
}

#[test]
fn a_whole_set_is_installed_by_one_change_that_can_be_repeated() {
    let role = Role { grants: vec![grant(RangeAccess::Read, "a", "b")] };
    let account =
        Account { roles: ["r".to_owned()].into(), password: hash("b"), no_password: false };
    let by_certificate = Account { no_password: true, ..Account::default() };
    let install = |roles: BTreeMap<String, Role>| AccountChange::Install {
        users: [(name("billing"), account.clone()), (name("kube"), by_certificate.clone())].into(),
        roles,
        enable: true,
    };
    let (before, whole) = (with_own_user(), install([("r".to_owned(), role)].into()));
    let dangling = before.with_accounts(&install(BTreeMap::new()));
    assert_eq!(dangling, Err(UserError::UnknownRole("r".to_owned())));

    let installed = before.with_accounts(&whole).unwrap().unwrap();
    let config = &installed.config;
    assert_eq!(config.config_version, before.config.config_version.next());
    assert_eq!(config.authentication, Authentication::On);
    let (billing, kube) = (&config.users[&name("billing")], &config.users[&name("kube")]);
    assert_eq!(
        (billing.tokens.len(), &billing.password, billing.from_etcd),
        (1, &hash("b"), false)
    );
    assert!(kube.no_password && kube.from_etcd);
    assert_eq!(installed.with_accounts(&whole), Ok(None));
}

#[test]
fn the_checksum_follows_access_and_nothing_else() {
    let before = enabled();
    let mut later = before.clone();
    later.config.config_version = later.config.config_version.next();
    assert_eq!(later.config.access_checksum(), before.config.access_checksum());

    for change in [add("ann"), add_role("r"), AccountChange::Disable] {
        assert_ne!(
            after(&before, &[change]).config.access_checksum(),
            before.config.access_checksum()
        );
    }
}

#[test]
fn the_size_is_limited() {
    let key = Key::from(vec![b'k'; 2 << 20]);
    let grant = RangeGrant { access: RangeAccess::Read, key, range_end: Key::default() };
    let huge = AccountChange::GrantRange { role: "r".to_owned(), grant };
    let refusal = after(&enabled(), &[add_role("r")]).with_accounts(&huge).err();
    assert!(matches!(refusal, Some(UserError::TooMany { .. })), "{refusal:?}");
}

#[test]
fn a_restore_brings_roles_and_can_close_a_cluster_but_never_opens_one() {
    let restore = |mut new: Recorded, original: &Recorded| {
        new.config.backups.fence = Some(crate::backup::whole_restore());
        new.with_backup(&BackupChange::EndRestore {
            id: "a".to_owned(),
            completed: Version(10),
            users: original.config.users.clone(),
            issuers: BTreeMap::new(),
            client_trust: None,
            require_credentials: false,
            roles: original.config.roles.clone(),
            authentication: original.config.authentication,
        })
    };

    let protected = after(&enabled(), &[add_role("r")]);
    let restored = restore(samples::recorded(2, 5), &protected).unwrap().unwrap().config;
    assert!(restored.checks_users() && restored.roles == protected.config.roles);
    assert_eq!(restored.users[&name("root")].password, hash("a"));

    let switched_off = after(&with_own_user(), &[AccountChange::Disable]);
    let new = samples::recorded(2, 5);
    let open = after(&new, &[AccountChange::Disable]);
    for (founded, original, expected) in [
        (&new, &switched_off, (true, Authentication::Automatic)),
        (&new, &open, (false, Authentication::Automatic)),
        (&with_own_user(), &switched_off, (true, Authentication::Automatic)),
        (&open, &with_own_user(), (true, Authentication::Automatic)),
        (&open, &protected, (true, Authentication::On)),
        (&open, &switched_off, (false, Authentication::Off)),
        (&open, &new, (false, Authentication::Off)),
    ] {
        let config = restore(founded.clone(), original).unwrap().unwrap().config;
        assert_eq!((config.checks_users(), config.authentication), expected);
    }
}
