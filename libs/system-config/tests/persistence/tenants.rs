//! Default limits bind the right users, and whoever is granted vacated keys is found in any order of changes.

use plinth_system_config::{
    Account, AccountChange, Amendment, Grant, LimitKind, Permission, ROOT_ROLE, RangeAccess,
    RangeGrant, Recorded, User, UserChange, UserLimits,
};
use plinth_types::{KeyRange, UserName, Version};

use crate::samples;

fn name(text: &str) -> UserName {
    text.parse().unwrap()
}

#[test]
fn a_default_binds_users_without_their_own_limit_or_an_exemption() {
    let mut config = samples::recorded(2, 5).config;
    assert!(config.limits_of(&User::default()).is_unlimited());

    config.parameters.default_requests_per_second = 1;
    config.parameters.default_bytes_per_second = 2;
    config.parameters.default_storage_bytes = 3;
    config.parameters.default_watches = 4;
    let defaults = UserLimits {
        requests_per_second: Some(1),
        bytes_per_second: Some(2),
        storage_bytes: Some(3),
        watches: Some(4),
    };
    assert_eq!(config.limits_of(&User::default()), defaults);

    let exempt = [LimitKind::StorageBytes, LimitKind::Watches].into();
    let large = User { requests_per_second: Some(9), watches: Some(8), exempt, ..User::default() };
    let expected = User { bytes_per_second: Some(2), ..large.clone() };
    assert_eq!(config.with_resolved_limits(&large), expected);
    assert_eq!(config.storage_quota(&large), None);

    let administer = Grant { permission: Permission::Administer, prefix: "".into() };
    for user in [
        User { grants: [administer].into(), ..User::default() },
        User { roles: [ROOT_ROLE.to_owned()].into(), watches: Some(7), ..User::default() },
    ] {
        assert_eq!(config.with_resolved_limits(&user), user);
    }
}

#[test]
fn an_amendment_limits_the_watches() {
    let add = UserChange::Add(User::default());
    let added = samples::recorded(2, 5).with_user(&name("ada"), &add).unwrap().unwrap();

    let limit = UserChange::Amend(Amendment { watches: Some(5), ..Amendment::default() });
    let limited = added.with_user(&name("ada"), &limit).unwrap().unwrap();
    assert_eq!(limited.config.users[&name("ada")].watches, Some(5));
}

/// Makes changes as the director does, and returns the successors.
fn apply(recorded: &mut Recorded, changes: &[AccountChange]) -> Vec<UserName> {
    let mut all = Vec::new();
    for change in changes {
        let mut next = recorded.with_accounts(change).unwrap().unwrap();
        for successor in next.config.settle_tenancy(&recorded.config) {
            next.config.tenancy.history_starts.insert(successor.clone(), Version(1));
            all.push(successor);
        }
        *recorded = next;
    }
    all
}

/// Kamaji's calls for a tenant whose user and role have one name.
fn creation(tenant: &str, prefix: &str) -> [AccountChange; 4] {
    let KeyRange { from, to } = KeyRange::of_prefix(&prefix.into());
    let grant = RangeGrant { access: RangeAccess::ReadWrite, key: from, range_end: to.unwrap() };
    [
        AccountChange::AddUser { user: name(tenant), account: Account::default() },
        AccountChange::AddRole { role: tenant.to_owned() },
        AccountChange::GrantRange { role: tenant.to_owned(), grant },
        AccountChange::GrantRole { user: name(tenant), role: tenant.to_owned() },
    ]
}

#[test]
fn a_successor_is_found_in_every_order() {
    let user = AccountChange::RemoveUser { user: name("old") };
    let role = AccountChange::RemoveRole { role: "old".to_owned() };
    let cases = [
        (vec![user.clone(), role.clone()], "old"),
        (vec![role.clone(), user.clone()], "old"),
        (vec![user], "new"),
        (vec![role], "new"),
    ];

    for (deletion, tenant) in cases {
        for order in [[0, 1, 2, 3], [1, 2, 0, 3], [0, 1, 3, 2]] {
            let mut recorded = samples::recorded(2, 5);
            assert!(apply(&mut recorded, &creation("old", "a/")).is_empty());
            assert!(apply(&mut recorded, &deletion).is_empty());
            assert!(apply(&mut recorded, &creation("unrelated", "b/")).is_empty());

            let steps = creation(tenant, "a/");
            let successors = apply(&mut recorded, &order.map(|step: usize| steps[step].clone()));
            assert_eq!(successors, [name(tenant)], "{deletion:?}, {order:?}");

            apply(&mut recorded, &[AccountChange::RemoveUser { user: name(tenant) }]);
            assert!(recorded.config.tenancy.history_starts.is_empty());
        }
    }
}

#[test]
fn a_user_who_had_the_keys_before_the_removal_keeps_their_history() {
    let mut recorded = samples::recorded(2, 5);
    apply(&mut recorded, &creation("old", "a/"));
    assert!(apply(&mut recorded, &creation("new", "a/")).is_empty());

    let later = [
        AccountChange::RemoveUser { user: name("old") },
        AccountChange::GrantRole { user: name("new"), role: "old".to_owned() },
    ];
    assert!(apply(&mut recorded, &later).is_empty());
    assert_eq!(recorded.config.tenancy.vacated, [KeyRange::of_prefix(&"a/".into())]);
}

#[test]
fn a_user_gets_its_keys_back_with_their_history_unless_another_has_vacated_them() {
    let mut recorded = samples::recorded(2, 5);
    let steps = creation("old", "a/");
    apply(&mut recorded, &steps);
    let revoke = AccountChange::RevokeRole { user: name("old"), role: "old".to_owned() };
    assert!(apply(&mut recorded, &[revoke.clone(), steps[3].clone()]).is_empty());
    assert!(recorded.config.tenancy.revoked.is_empty());

    apply(&mut recorded, &[revoke]);
    assert_eq!(apply(&mut recorded, &creation("new", "a/")), [name("new")]);
    let later = [AccountChange::RemoveUser { user: name("new") }, steps[3].clone()];
    assert_eq!(apply(&mut recorded, &later), [name("old")]);
}
