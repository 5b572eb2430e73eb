//! A user's salt tells it from every namesake, and survives all changes and restores.

use std::collections::{BTreeMap, BTreeSet};

use plinth_system_config::backup::BackupChange;
use plinth_system_config::{Amendment, Recorded, TokenHash, User, UserChange};
use plinth_types::{ClusterId, UserName, Version};

use crate::samples;

fn name(text: &str) -> UserName {
    text.parse().unwrap()
}

fn change(recorded: &Recorded, change: &UserChange) -> Recorded {
    recorded.with_user(&name("ada"), change).unwrap().unwrap()
}

fn add(recorded: &Recorded) -> Recorded {
    change(recorded, &UserChange::Add(User::default()))
}

fn salt(recorded: &Recorded, user: &str) -> Option<u32> {
    recorded.config.users[&name(user)].salt
}

#[test]
fn every_namesake_gets_another_salt() {
    let first = samples::recorded(2, 5);
    let mut other_cluster = first.clone();
    other_cluster.config.cluster_id = ClusterId(0xc2);
    let after_removal = change(&add(&first), &UserChange::Remove);

    // A manual recovery can use a configuration's number again, but in another epoch.
    let before = [first, after_removal, other_cluster, samples::recorded(3, 5)];
    let salts: BTreeSet<u32> = before.iter().map(|it| salt(&add(it), "ada").unwrap()).collect();
    assert_eq!(salts.len(), before.len());
}

#[test]
fn a_user_keeps_its_salt_or_its_lack_of_one() {
    let mut upgraded = samples::recorded(2, 5);
    upgraded.config.users.insert(name("ada"), User::default());

    let amend = UserChange::Amend(Amendment { storage_bytes: Some(1), ..Amendment::default() });
    let rotate = UserChange::Token { hash: TokenHash([1; 32]), keep_last: false };
    for before in [upgraded, add(&samples::recorded(2, 5))] {
        let after = change(&change(&before, &amend), &rotate);
        assert_eq!(salt(&after, "ada"), salt(&before, "ada"));
    }
}

#[test]
fn restored_leases_belong_to_the_users_of_the_backup_only() {
    let users = |salts: &[(&str, Option<u32>)]| -> BTreeMap<UserName, User> {
        let entry = |&(user, salt): &(&str, _)| (name(user), User { salt, ..User::default() });
        salts.iter().map(entry).collect()
    };
    let mut recorded = samples::recorded(2, 5);
    recorded.config.backups.fence = Some(crate::backup::whole_restore());
    recorded.config.users = users(&[("founding", None), ("added", Some(1)), ("new", None)]);
    let end = BackupChange::EndRestore {
        id: "a".to_owned(),
        completed: Version(10),
        users: users(&[("founding", Some(2)), ("added", None), ("restored", Some(3))]),
        issuers: BTreeMap::new(),
        client_trust: None,
        roles: BTreeMap::new(),
        authentication: Default::default(),
        require_credentials: false,
    };

    let open = recorded.with_backup(&end).unwrap().unwrap();
    let salts = ["founding", "added", "restored"].map(|user| salt(&open, user));
    assert_eq!(salts, [Some(2), None, Some(3)]);
    assert!(salt(&open, "new").is_some(), "it would inherit from a removed user without a salt");
}
