//! The rules for demoting a primary, following one, and promoting a standby.

use plinth_system_config::backup::{
    BackupChange, BackupError, Fence, Location, Point, PrimarySettings, Promoted, Promotion,
    Restore, Standby, StandbyChange, Tenure,
};
use plinth_system_config::{Recorded, User};
use plinth_types::{Epoch, Version};

use crate::{client_trust, samples};

/// The name of the standby's restore.
const ID: &str = "a";

/// Applies a change that must take effect, and only once.
fn changed(recorded: &Recorded, change: &BackupChange) -> Recorded {
    let next = recorded.with_backup(change).unwrap().expect("nothing has changed");
    assert_eq!(next.with_backup(change), Ok(None), "{change:?} is not idempotent");
    next
}

fn start(url: &str) -> BackupChange {
    let location = Location { url: url.to_owned(), ..Location::default() };
    BackupChange::Start { location, retention_ms: 9_000, interval_ms: Some(3_000) }
}

fn primary() -> Recorded {
    changed(&samples::recorded(2, 5), &start("s3://a"))
}

fn note_standby(primary: &Recorded) -> BackupChange {
    let since = primary.config.backups.continuous.as_ref().unwrap().since;
    BackupChange::NoteStandby { since, has_standby: true }
}

fn demote(tenure: Tenure, keeps_backup: bool) -> BackupChange {
    BackupChange::Demote { tenure, id: ID.to_owned(), keeps_backup, backup: None }
}

/// Returns a former primary whose backup is off.
fn demoted() -> Recorded {
    let primary = primary();
    changed(&primary, &demote(primary.config.tenure(), false))
}

fn standby(recorded: &Recorded) -> &Standby {
    recorded.config.backups.standby().unwrap()
}

fn plan(standby: &Recorded) -> &Restore {
    standby.config.backups.fence.as_ref().unwrap().whole_restore().unwrap()
}

fn of_standby(change: StandbyChange) -> BackupChange {
    BackupChange::Standby { id: ID.to_owned(), change }
}

/// Returns the change that copies a primary with only this user.
fn follow(at: u64, user: &str) -> BackupChange {
    let mut primary = primary().config;
    primary.users = [(user.parse().unwrap(), User::default())].into();
    let settings = Box::new(PrimarySettings::of(&primary));
    of_standby(StandbyChange::Follow { at: Version(at), settings })
}

fn request(name: &str, is_forced: bool) -> BackupChange {
    let name = name.to_owned();
    let promotion = Promotion { name, is_forced, lease_grace_ms: 0, min_version: Version::ZERO };
    of_standby(StandbyChange::RequestPromotion(promotion))
}

fn promote(name: &str) -> BackupChange {
    let replaced = primary().config.tenure();
    of_standby(StandbyChange::Promote {
        timeline: "t".to_owned(),
        point: Point { version: Version(5), unix_ms: 6 },
        completed: Version(7),
        promoted: Promoted { name: name.to_owned(), replaced, leases_held_until_ms: 8 },
    })
}

#[test]
fn a_demoted_primary_keeps_its_backup_only_for_a_successor_that_waits() {
    let primary = primary();
    let attached = changed(&primary, &note_standby(&primary));

    for keeps_backup in [true, false] {
        let next = changed(&attached, &demote(primary.config.tenure(), keeps_backup));
        assert_eq!(next.config.backups.continuous.is_some(), keeps_backup);
        assert_eq!(standby(&next).demoted_in, Some(Epoch(2)));
        assert_eq!(standby(&next).primary, primary.config.tenure());

        assert!(!next.config.backups.has_standby);
        assert_eq!(next.with_backup(&note_standby(&primary)), Ok(None));
    }
}

#[test]
fn a_late_demotion_does_not_end_the_next_tenure() {
    let first = primary().config.tenure();
    let promoted = changed(&demoted(), &promote("second"));
    assert_eq!(promoted.with_backup(&demote(first, true)), Ok(None));

    let again = changed(&promoted, &demote(promoted.config.tenure(), true));
    assert_eq!(standby(&again).primary.name, "second");
}

#[test]
fn a_standby_replaces_its_users_unless_it_has_newer_ones() {
    let first = changed(&demoted(), &follow(10, "ada"));
    assert_eq!(standby(&first).demoted_in, None);

    let second = changed(&first, &follow(20, "bob"));
    let names: Vec<String> = second.config.users.keys().map(ToString::to_string).collect();
    assert_eq!(names, ["bob"]);
    assert_eq!(second.with_backup(&follow(15, "ada")), Ok(None), "a removed user came back");
}

#[test]
fn a_promotion_gets_a_new_name_and_cannot_be_withdrawn_once_it_is_forced() {
    let withdraw = |name: &str| of_standby(StandbyChange::WithdrawPromotion(name.to_owned()));
    let planned = changed(&demoted(), &request("first", false));
    assert_eq!(planned.with_backup(&request("second", false)), Ok(None));
    assert_eq!(planned.with_backup(&withdraw("second")), Ok(None));
    assert_eq!(standby(&changed(&planned, &withdraw("first"))).promotion, None);

    let forced = changed(&planned, &request("second", true));
    let promotion = standby(&forced).promotion.as_ref().unwrap();
    assert_eq!((promotion.name.as_str(), promotion.is_forced), ("second", true));
    assert_eq!(forced.with_backup(&request("third", false)), Ok(None));
    assert_eq!(forced.with_backup(&withdraw("second")), Ok(None));
    let abandon = of_standby(StandbyChange::AbandonPromotion("second".to_owned()));
    assert_eq!(standby(&changed(&forced, &abandon)).promotion, None);
}

#[test]
fn the_version_floor_only_rises() {
    let raise = |floor| of_standby(StandbyChange::RaiseVersion(Version(floor)));
    let raised = changed(&demoted(), &raise(100));
    assert_eq!(plan(&raised).version_floor, Version(100));
    assert_eq!(raised.with_backup(&raise(99)), Ok(None));
}

#[test]
fn a_promoted_standby_continues_the_backup_and_refuses_late_changes() {
    let promoted = changed(&demoted(), &promote("second"));
    let backups = &promoted.config.backups;
    assert_eq!(backups.fence, None);
    assert_eq!(backups.origin.as_ref().unwrap().completed, Version(7));
    assert_eq!(promoted.config.tenure().name, "second");

    let backup = backups.continuous.as_ref().unwrap();
    assert_eq!(backup.since, promoted.config.config_version, "a new timeline must begin");
    assert_eq!(backup.location.url, "s3://a");
    assert_eq!((backup.retention_ms, backup.interval_ms), (9_000, Some(3_000)));

    for late in [follow(10, "ada"), request("third", true), promote("third")] {
        assert_eq!(promoted.with_backup(&late), Err(BackupError::NoStandby), "{late:?}");
    }
}

#[test]
fn a_change_reaches_only_the_standby_that_it_names() {
    let other = BackupChange::Standby { id: "b".to_owned(), change: StandbyChange::Discard };
    assert_eq!(demoted().with_backup(&other), Err(BackupError::NoStandby));
    assert!(standby(&changed(&demoted(), &of_standby(StandbyChange::Discard))).discards);
}

#[test]
fn a_standby_is_not_ended_like_a_restore_and_starts_no_backup_or_restore() {
    let end = BackupChange::EndRestore {
        id: ID.to_owned(),
        completed: Version(10),
        users: [("ada".parse().unwrap(), User::default())].into(),
        issuers: Default::default(),
        client_trust: None,
        roles: Default::default(),
        authentication: Default::default(),
        require_credentials: false,
    };
    assert_eq!(demoted().with_backup(&end), Ok(None));

    let mut restore = crate::backup::sample().restore().unwrap().clone();
    restore.id = "b".to_owned();
    for change in [start("s3://a"), BackupChange::BeginRestore(Box::new(Fence::Restore(restore)))] {
        assert_eq!(demoted().with_backup(&change), Err(BackupError::Standby), "{change:?}");
    }
}

#[test]
fn a_standby_is_attached_to_one_destination() {
    let primary = primary();
    let attached = changed(&primary, &note_standby(&primary));
    assert!(attached.config.backups.has_standby);
    assert_eq!(attached.with_backup(&start("s3://a")), Ok(None));
    assert!(!changed(&attached, &BackupChange::Stop).config.backups.has_standby);

    let moved = changed(&attached, &start("s3://b"));
    assert!(!moved.config.backups.has_standby);
    assert_eq!(moved.with_backup(&note_standby(&primary)), Ok(None));
}

#[test]
fn a_standby_requires_the_certificates_that_its_primary_does() {
    let with_trust = client_trust::changed(&primary(), &client_trust::report("a", &["1"]));
    let mut standby = demoted();
    for (at, primary) in [(1, with_trust), (2, primary())] {
        let settings = Box::new(PrimarySettings::of(&primary.config));
        standby =
            changed(&standby, &of_standby(StandbyChange::Follow { at: Version(at), settings }));
        assert_eq!(standby.config.client_trust, primary.config.client_trust);
        assert!(!standby.config.is_open());
    }
}

#[test]
fn an_open_standby_stays_open_until_its_primary_has_decided() {
    use plinth_system_config::Authentication::{Automatic, Off, On};

    let mut standby = demoted();
    standby.config.authentication = Off;
    for (at, switch, expected) in [(1, Automatic, Off), (2, On, On), (3, Off, Off)] {
        let mut settings = Box::new(PrimarySettings::of(&primary().config));
        (settings.users, settings.authentication) = ([].into(), switch);
        standby =
            changed(&standby, &of_standby(StandbyChange::Follow { at: Version(at), settings }));
        assert_eq!(standby.config.authentication, expected);
    }
}

#[test]
fn a_primary_remembers_the_backup_that_its_standby_follows() {
    let attached = changed(&primary(), &note_standby(&primary()));
    let backup = attached.config.backups.continuous.clone();

    for change in [BackupChange::Stop, start("s3://b")] {
        assert_eq!(changed(&primary(), &change).config.backups.followed, None);
        let left = changed(&attached, &change);
        assert_eq!(left.config.backups.followed, backup);
        assert_eq!(changed(&left, &BackupChange::ForgetFollowed).config.backups.followed, None);

        let back = changed(&left, &start("s3://a")).config.backups;
        assert!(back.has_standby && back.followed.is_none());

        let demotion = BackupChange::Demote {
            tenure: left.config.tenure(),
            id: ID.to_owned(),
            keeps_backup: false,
            backup: backup.clone().map(Box::new),
        };
        assert_eq!(plan(&changed(&left, &demotion)).location.url, "s3://a");
    }
}

#[test]
fn an_unfenced_primary_is_remembered_through_a_move_and_a_planned_switch() {
    let promoted = |standby: &Recorded, is_forced| {
        changed(&changed(standby, &request("second", is_forced)), &promote("second"))
    };
    assert_eq!(promoted(&demoted(), false).config.backups.unfenced, None);

    let moved = changed(&promoted(&demoted(), true), &start("s3://b"));
    let unfenced = moved.config.backups.unfenced.clone().unwrap();
    assert_eq!(unfenced.tenure, primary().config.tenure());
    assert_eq!(unfenced.backup.location.url, "s3://a");

    let settings = Box::new(PrimarySettings::of(&moved.config));
    let follow = of_standby(StandbyChange::Follow { at: Version(1), settings });
    let heir = promoted(&changed(&demoted(), &follow), false);
    assert_eq!(heir.config.backups.unfenced.as_ref().unwrap().tenure, unfenced.tenure);

    assert_eq!(heir.with_backup(&BackupChange::NoteFenced(heir.config.tenure())), Ok(None));
    let fenced = changed(&heir, &BackupChange::NoteFenced(unfenced.tenure));
    assert_eq!(fenced.config.backups.unfenced, None);
}

#[test]
fn only_a_rebuilt_configuration_becomes_a_standby_again() {
    let mut rebuilt = demoted();
    let resume = BackupChange::ResumeRole {
        restore: rebuilt.config.backups.fence.take().map(Box::new),
        origin: None,
    };
    rebuilt.config.backups.is_role_unknown = true;
    assert_eq!(rebuilt.with_backup(&BackupChange::Stop), Err(BackupError::UnknownRole));

    let resumed = changed(&rebuilt, &resume);
    assert!(!resumed.config.backups.is_role_unknown);
    assert_eq!(standby(&resumed).users_at, None);

    let opened = changed(&rebuilt, &BackupChange::ResumeRole { restore: None, origin: None });
    assert!(!opened.config.backups.is_role_unknown && opened.config.backups.standby().is_none());
    assert_eq!(opened.with_backup(&resume), Ok(None));
}
