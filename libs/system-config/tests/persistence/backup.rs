//! Changes to the configuration of backups.

use plinth_system_config::backup::{
    BackupChange, BackupError, Backups, Continuous, Fence, Location, Origin, Point, Restore, Target,
};
use plinth_system_config::{Recorded, TokenHash, User};
use plinth_types::{ConfigVersion, Version};

use crate::samples;

/// Has every field of format level 10.
pub(crate) fn sample() -> Backups {
    let location = Location {
        url: "s3://b/p".to_owned(),
        endpoint: Some("https://s3.example".to_owned()),
        region: Some("r".to_owned()),
        credentials_file: Some("/c".to_owned()),
        instance_credentials: true,
        key_file: Some("/k".to_owned()),
    };
    let point = Point { version: Version(5), unix_ms: 6 };
    let restore = Restore {
        id: "a".to_owned(),
        location: location.clone(),
        timeline: "t".to_owned(),
        snapshot: 1,
        last_segment: 2,
        point,
        config_object: "o".to_owned(),
        version_floor: Version(9),
        target: Some(Target {
            prefix: "x/".into(),
            into: "y/".into(),
            overwrite: true,
            range: None,
        }),
    };
    Backups {
        continuous: Some(Continuous {
            since: ConfigVersion(3),
            location,
            retention_ms: 1_000,
            interval_ms: None,
        }),
        fence: Some(Fence::Restore(restore)),
        origin: Some(Origin {
            url: "file:///b".to_owned(),
            timeline: "u".to_owned(),
            point,
            completed: Version(7),
            promoted: None,
        }),
        has_standby: false,
        imported: Vec::new(),
        followed: None,
        unfenced: None,
        is_role_unknown: false,
        etcd: None,
        read_only: None,
    }
}

/// Returns the fence of a new cluster that restores the sample's backup.
pub(crate) fn whole_restore() -> Fence {
    Fence::Restore(Restore { target: None, ..sample().restore().unwrap().clone() })
}

fn start(
    recorded: &Recorded,
    url: &str,
    retention_ms: u64,
) -> Result<Option<Recorded>, BackupError> {
    let location = Location { url: url.to_owned(), ..Location::default() };
    recorded.with_backup(&BackupChange::Start { location, retention_ms, interval_ms: None })
}

#[test]
fn only_a_new_destination_begins_a_timeline() {
    let since = |recorded: &Recorded| recorded.config.backups.continuous.as_ref().unwrap().since;
    let first = start(&samples::recorded(2, 5), "s3://a", 5_000).unwrap().unwrap();
    assert_eq!(start(&first, "s3://a", 5_000), Ok(None));
    assert_eq!(since(&start(&first, "s3://a", 9_000).unwrap().unwrap()), since(&first));
    assert!(since(&start(&first, "s3://b", 5_000).unwrap().unwrap()) > since(&first));
}

#[test]
fn a_backup_can_go_to_google_and_azure() {
    for url in ["gs://b/p", "az://c/p"] {
        assert!(start(&samples::recorded(2, 5), url, 5_000).unwrap().is_some());
    }
}

#[test]
fn the_interval_is_bounded() {
    let change = |interval_ms| BackupChange::Start {
        location: Location { url: "s3://a".to_owned(), ..Location::default() },
        retention_ms: 5_000,
        interval_ms: Some(interval_ms),
    };
    let recorded = samples::recorded(2, 5);
    let accepted = [999, 1_000, 30_000, 30_001].map(|it| recorded.with_backup(&change(it)).is_ok());
    assert_eq!(accepted, [false, true, true, false]);
}

#[test]
fn secrets_and_relative_paths_are_refused() {
    let recorded = samples::recorded(2, 5);
    for url in [
        "s3://key:secret@bucket",
        "s3://bucket?token=secret",
        "s3://",
        "file://relative",
        "/path",
        "ftp://b",
        "gs://key:secret@bucket",
        "az://container?sig=secret",
    ] {
        let error = start(&recorded, url, 5_000).unwrap_err();
        assert!(
            matches!(&error, BackupError::Invalid(why) if !why.contains("secret")),
            "{url}: {error}"
        );
    }
}

#[test]
fn a_restored_cluster_gets_its_users_as_it_opens_and_only_once() {
    let mut recorded = samples::recorded(2, 5);
    recorded.config.backups.fence = Some(whole_restore());
    assert!(matches!(start(&recorded, "s3://a", 5_000), Err(BackupError::Restoring(_))));
    let users = [("ada".parse().unwrap(), User::default())].into();
    let end = BackupChange::EndRestore {
        id: "a".to_owned(),
        completed: Version(10),
        users,
        issuers: Default::default(),
        client_trust: Some(crate::golden::client_trust()),
        roles: Default::default(),
        authentication: Default::default(),
        require_credentials: true,
    };
    let mut open = recorded.with_backup(&end).unwrap().unwrap();
    assert_eq!(open.config.client_trust, Some(crate::golden::client_trust()));
    assert_eq!((open.config.users.len(), &open.config.backups.fence), (1, &None));
    open.config.users.clear();
    assert_eq!(open.with_backup(&end), Ok(None), "a late order must not bring a removed user back");
}

#[test]
fn a_founding_user_without_a_token_keeps_its_restored_ones() {
    let with_token = |byte| User { tokens: vec![TokenHash([byte; 32])], ..User::default() };
    let named = |users: [User; 2]| {
        ["ada", "bob"].map(|name| name.parse().unwrap()).into_iter().zip(users).collect()
    };

    let mut recorded = samples::recorded(2, 5);
    recorded.config.backups.fence = Some(whole_restore());
    recorded.config.users = named([User::default(), with_token(3)]);
    let end = BackupChange::EndRestore {
        id: "a".to_owned(),
        completed: Version(10),
        users: named([with_token(1), with_token(2)]),
        issuers: Default::default(),
        client_trust: None,
        roles: Default::default(),
        authentication: Default::default(),
        require_credentials: false,
    };

    let open = recorded.with_backup(&end).unwrap().unwrap();
    assert_eq!(open.config.users, named([with_token(1), with_token(3)]));
}
