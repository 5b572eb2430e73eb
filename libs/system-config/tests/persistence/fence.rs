//! The five kinds of fence, in the form in which release 0.5.0 stores and sends them.

use plinth_system_config::backup::{
    BackupChange, BackupError, Backups, Fence, Import, Location, Point,
};
use plinth_types::{KeyRange, Version};

use crate::samples;

const WHOLE_RESTORE: &str = concat!(
    r#"{"id":"00000000000000ab","location":{"url":"s3://b/p","key_file":"/k"},"timeline":"t","#,
    r#""snapshot":1,"last_segment":2,"point":{"version":"5","unix_ms":6},"config_object":"o","#,
    r#""version_floor":"9"}"#,
);
const PREFIX_RESTORE: &str = concat!(
    r#"{"id":"00000000000000ab","location":{"url":"s3://b/p"},"timeline":"t","snapshot":1,"#,
    r#""last_segment":2,"point":{"version":"5","unix_ms":6},"config_object":"o","#,
    r#""version_floor":"9","target":{"prefix":"x/","into":"y/","overwrite":true}}"#,
);
const STANDBY: &str = concat!(
    r#"{"id":"00000000000000ab","location":{"url":"s3://b/p"},"timeline":"t","snapshot":1,"#,
    r#""last_segment":2,"point":{"version":"5","unix_ms":6},"config_object":"o","#,
    r#""version_floor":"9","standby":{"since":0,"primary":{"#,
    r#""cluster":"000000000000000000000000000000c1","name":"n"},"retention_ms":1000}}"#,
);
const WHOLE_IMPORT: &str = concat!(
    r#"{"id":"import-00000000000000ab","location":{"url":"file:///import"},"timeline":"","#,
    r#""snapshot":0,"last_segment":0,"point":{"version":"5","unix_ms":6},"config_object":"","#,
    r#""version_floor":"5","target":{"prefix":"","into":"","overwrite":false}}"#,
);
const PREFIX_IMPORT: &str = concat!(
    r#"{"id":"import-00000000000000ab","location":{"url":"file:///import"},"timeline":"","#,
    r#""snapshot":0,"last_segment":0,"point":{"version":"5","unix_ms":6},"config_object":"","#,
    r#""version_floor":"5","target":{"prefix":"y/","into":"y/","overwrite":false}}"#,
);

fn decode(stored: &str) -> Fence {
    serde_json::from_str(stored).unwrap()
}

fn import(prefix: Option<&str>) -> Fence {
    let point = Point { version: Version(5), unix_ms: 6 };
    Fence::Import(Import::new(0xab, point, prefix.map(Into::into)))
}

#[test]
fn every_kind_of_fence_is_decoded_and_encoded_unchanged() {
    for stored in [WHOLE_RESTORE, PREFIX_RESTORE, STANDBY, WHOLE_IMPORT, PREFIX_IMPORT] {
        let row = format!(r#"{{"restore":{stored}}}"#);
        let backups: Backups = serde_json::from_str(&row).unwrap();
        assert_eq!(backups.fence, Some(decode(stored)));
        assert_eq!(serde_json::to_string(&backups).unwrap(), row);

        let order = format!(r#"{{"begin_restore":{stored}}}"#);
        let change: BackupChange = serde_json::from_str(&order).unwrap();
        assert_eq!(serde_json::to_string(&change).unwrap(), order);
    }
}

#[test]
fn the_stored_form_tells_the_owner_and_its_keys() {
    assert_eq!(decode(WHOLE_IMPORT), import(None));
    assert_eq!(decode(WHOLE_IMPORT), import(Some("")));
    assert_eq!(decode(PREFIX_IMPORT), import(Some("y/")));
    assert!(matches!(decode(STANDBY), Fence::Standby { .. }));

    // A job's row and a plan have a restore outside any fence, in the same form.
    for stored in [WHOLE_RESTORE, PREFIX_RESTORE] {
        let Fence::Restore(restore) = decode(stored) else { panic!("no restore: {stored}") };
        assert_eq!(serde_json::to_string(&restore).unwrap(), stored);
    }

    for fence in [WHOLE_RESTORE, STANDBY, WHOLE_IMPORT].map(decode) {
        assert!(fence.is_whole(), "{fence:?}");
        assert_eq!(fence.keys(), KeyRange::user_keys());
    }
    for fence in [PREFIX_RESTORE, PREFIX_IMPORT].map(decode) {
        assert!(!fence.is_whole() && !fence.lacks_users(), "{fence:?}");
        assert_eq!(fence.keys(), KeyRange::of_prefix(&"y/".into()));
    }
}

#[test]
fn a_running_cluster_raises_one_fence_at_a_time_and_never_that_of_a_new_cluster() {
    let raise = |stored| BackupChange::BeginRestore(Box::new(decode(stored)));
    let open = samples::recorded(2, 5);
    for stored in [WHOLE_RESTORE, STANDBY] {
        assert!(matches!(open.with_backup(&raise(stored)), Err(BackupError::Invalid(_))));
    }

    let importing = open.with_backup(&raise(WHOLE_IMPORT)).unwrap().unwrap();
    assert_eq!(importing.with_backup(&raise(WHOLE_IMPORT)), Ok(None));
    assert_eq!(importing.with_backup(&raise(PREFIX_RESTORE)), Err(BackupError::Importing));

    // The backup would miss the keys of a whole etcd, but records those of a prefix.
    let location = Location { url: "s3://a".to_owned(), ..Location::default() };
    let start = BackupChange::Start { location, retention_ms: 5_000, interval_ms: None };
    assert_eq!(importing.with_backup(&start), Err(BackupError::Importing));
    let backed_up = open.with_backup(&start).unwrap().unwrap();
    assert!(matches!(backed_up.with_backup(&raise(WHOLE_IMPORT)), Err(BackupError::Invalid(_))));
    assert!(backed_up.with_backup(&raise(PREFIX_IMPORT)).unwrap().is_some());
}
