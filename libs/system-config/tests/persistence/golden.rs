//! Files written at every level that there ever was. They are never changed: a file that can no
//! longer be read is a cluster that can no longer start.

use std::collections::BTreeMap;

use plinth_system_config::backup::{
    Backups, Fence, Promoted, Promotion, Standby, Tenure, Unfenced,
};
use plinth_system_config::{
    Authentication, ClientTrust, DecodeError, EnvelopeError, EpochStart, FORMAT_LEVEL, Grant,
    Issuer, JoiningMember, JwksSource, LimitKind, NodeState, Permission, RangeAccess, RangeGrant,
    Recorded, Role, SERVED_LEVEL, SystemConfig, TokenHash, User, decode_stored, encode_stored,
};
use plinth_types::{
    ClusterId, ConfigVersion, Epoch, KeyRange, ServiceRef, StoreId, UserName, Version,
};

use crate::samples;

/// What every golden file says.
fn golden(level: u32) -> Recorded {
    let mut recorded = samples::recorded(7, 42);
    recorded.config.format_level = level;
    if level >= 2 {
        // What that level brought.
        recorded.config.layout.storage_teams[1].joining = vec![JoiningMember {
            store: StoreId(0x2004),
            service: "storage-2@node-1".parse().unwrap(),
            replaces: Some(samples::storage_store(3)),
        }];
    }
    if level >= 3 {
        let entry = recorded.config.nodes.get_mut(&samples::node(3)).unwrap();
        entry.standing = NodeState::Draining;
    }
    if level >= 4 {
        let config = &mut recorded.config;
        for (coordinator, on) in config.coordinators.iter_mut().zip(1..) {
            coordinator.address = Some(format!("host-{on}.example:4400"));
        }
        config.next_coordinators = config.coordinators[1..].to_vec();
    }
    if level >= 9 {
        let parameters = &mut recorded.config.parameters;
        (parameters.history_ms, parameters.history_bytes) = (60_000, 2 << 20);
    }
    if level >= 16 {
        let versions = &mut recorded.config.versions;
        versions.epoch_start = Some(EpochStart { version: Version(700_007_000), unix_ms: 6 });
        versions.loss_floor = Some(Version(5));
    }
    if level >= 10 {
        recorded.config.backups = crate::backup::sample();
    }
    if level >= 11 {
        let parameters = &mut recorded.config.parameters;
        (parameters.shard_bytes, parameters.move_bytes_per_second) = (1 << 20, 1 << 22);
        recorded = crate::sharding::in_the_middle(recorded);
    }
    if level == 11 {
        recorded = crate::sharding::without_service_shard(recorded);
    }
    if level >= 12 {
        let parameters = &mut recorded.config.parameters;
        (parameters.automatic_logs, parameters.automatic_commit_proxies) = (1, 1);
        parameters.automatic_config_team = 1;
        recorded.config.backups.continuous.as_mut().unwrap().interval_ms = Some(5_000);
    }
    add_access(&mut recorded, level);
    if level >= 20 {
        recorded.config.parameters.majority_commit = 1;
        recorded.config.layout.majority = true;
    }
    if level >= 22 {
        add_standby(&mut recorded.config.backups);
    }
    if level >= 23 {
        recorded.config.client_trust = Some(client_trust());
    }
    if level >= 25 {
        recorded.config.parameters.history_hold_bytes = 4 << 20;
    }
    if level >= 26 {
        add_tenants(&mut recorded.config);
    }
    if level >= 27 {
        recorded.config.parameters.forbid_standbys = 1;
        let backups = &mut recorded.config.backups;
        let tenure = backups.promoted().unwrap().replaced.clone();
        backups.followed = backups.continuous.clone();
        backups.unfenced = backups.continuous.clone().map(|backup| Unfenced { tenure, backup });
    }
    recorded
}

fn add_tenants(config: &mut SystemConfig<ServiceRef>) {
    config.parameters.default_requests_per_second = 100;
    config.parameters.default_bytes_per_second = 200;
    config.parameters.default_storage_bytes = 300;
    config.parameters.default_watches = 400;

    let name: UserName = "worker".parse().unwrap();
    let worker = config.users.get_mut(&name).unwrap();
    worker.bytes_per_second = Some(1_000);
    worker.watches = Some(50);
    worker.exempt = LimitKind::ALL.into();

    config.tenancy.vacated = vec![KeyRange::of_prefix(&"old/".into())];
    config.tenancy.history_starts.insert(name.clone(), Version(9));
    config.tenancy.revoked.insert(name, config.tenancy.vacated.clone());
}

/// Adds the users, issuers and roles that a level has.
fn add_access(recorded: &mut Recorded, level: u32) {
    if level >= 6 {
        recorded.config.users = users();
        let mut issuer = Issuer::new(vec!["-----BEGIN PUBLIC KEY-----\n…".to_owned()], "plinth");
        if level >= 8 {
            let url = "https://issuer.example/keys".to_owned();
            issuer.jwks = Some(JwksSource { url, ca: Some("…".to_owned()) });
            issuer.subjects = [("auth0|*".to_owned(), "worker".parse().unwrap())].into();
            recorded.config.users.insert("Ann@example.com".parse().unwrap(), User::default());
        }
        recorded.config.issuers = [("https://issuer.example".to_owned(), issuer)].into();
    }
    if level >= 18 {
        recorded.config.parameters.require_credentials = 1;
        let worker: UserName = "worker".parse().unwrap();
        recorded.config.users.get_mut(&worker).unwrap().salt = Some(7);
    }
    if level >= 19 {
        add_accounts(&mut recorded.config);
    }
}

pub(crate) fn client_trust() -> ClientTrust {
    ClientTrust {
        authorities: vec!["-----BEGIN CERTIFICATE-----\n…".to_owned()],
        revoked: ["1f".to_owned()].into(),
        set_by_administrator: true,
    }
}

/// Sets every field of level 22, although no cluster has them all at once.
fn add_standby(backups: &mut Backups) {
    let tenure = |cluster, name: &str| Tenure { cluster, name: name.to_owned() };
    let promotion = Promotion {
        name: "third".to_owned(),
        is_forced: true,
        lease_grace_ms: 30_000,
        min_version: Version(11),
    };

    let standby = Box::new(Standby {
        since: ConfigVersion(40),
        primary: tenure(samples::CLUSTER, "second"),
        demoted_in: Some(Epoch(6)),
        discards: true,
        users_at: Some(Version(8)),
        retention_ms: 1_000,
        interval_ms: Some(5_000),
        promotion: Some(promotion),
    });
    backups.fence = Some(Fence::Standby { restore: backups.restore().unwrap().clone(), standby });
    backups.origin.as_mut().unwrap().promoted = Some(Promoted {
        name: "second".to_owned(),
        replaced: tenure(ClusterId(0xc2), "first"),
        leases_held_until_ms: 12,
    });
    backups.has_standby = true;
}

fn add_accounts(config: &mut SystemConfig<ServiceRef>) {
    let grant = |access, key: &str, end: &str| RangeGrant {
        access,
        key: key.into(),
        range_end: end.into(),
    };
    let grants = vec![
        grant(RangeAccess::Read, "a", ""),
        grant(RangeAccess::ReadWrite, "b", "d"),
        grant(RangeAccess::Write, "x", "\0"),
    ];
    config.roles = [("tenant".to_owned(), Role { grants })].into();
    config.authentication = Authentication::On;

    let with_role =
        |role: &str| User { roles: [role.to_owned()].into(), from_etcd: true, ..User::default() };
    let password = Some(format!("$2a$10${}", ".".repeat(53)).parse().unwrap());
    let root = User { password, session_generation: 2, ..with_role("root") };
    config.users.insert("root".parse().unwrap(), root);
    config
        .users
        .insert("tenant".parse().unwrap(), User { no_password: true, ..with_role("tenant") });
}

fn users() -> BTreeMap<UserName, User> {
    let grant = |permission, prefix: &str| Grant { permission, prefix: prefix.into() };
    let everybody = User { grants: [grant(Permission::Read, "public/")].into(), ..User::default() };
    let worker = User {
        tokens: vec![TokenHash([0xa5; 32]), TokenHash([0x5a; 32])],
        grants: [grant(Permission::Read, ""), grant(Permission::Write, "jobs/")].into(),
        expires_unix_ms: Some(1_800_000_000_000),
        requests_per_second: Some(500),
        storage_bytes: Some(1 << 40),
        ..User::default()
    };
    let name = |text: &str| text.parse().unwrap();
    [(name("anonymous"), everybody), (name("worker"), worker)].into()
}

const CONFIGS: [&[u8]; 29] = [
    include_bytes!("../golden/config-level-0.json"),
    include_bytes!("../golden/config-level-1.json"),
    include_bytes!("../golden/config-level-2.json"),
    include_bytes!("../golden/config-level-3.json"),
    include_bytes!("../golden/config-level-4.json"),
    include_bytes!("../golden/config-level-5.json"),
    include_bytes!("../golden/config-level-6.json"),
    include_bytes!("../golden/config-level-7.json"),
    include_bytes!("../golden/config-level-8.json"),
    include_bytes!("../golden/config-level-9.json"),
    include_bytes!("../golden/config-level-10.json"),
    include_bytes!("../golden/config-level-11.json"),
    include_bytes!("../golden/config-level-12.json"),
    include_bytes!("../golden/config-level-13.json"),
    include_bytes!("../golden/config-level-14.json"),
    include_bytes!("../golden/config-level-15.json"),
    include_bytes!("../golden/config-level-16.json"),
    include_bytes!("../golden/config-level-17.json"),
    include_bytes!("../golden/config-level-18.json"),
    include_bytes!("../golden/config-level-19.json"),
    include_bytes!("../golden/config-level-20.json"),
    include_bytes!("../golden/config-level-21.json"),
    include_bytes!("../golden/config-level-22.json"),
    include_bytes!("../golden/config-level-23.json"),
    include_bytes!("../golden/config-level-24.json"),
    include_bytes!("../golden/config-level-25.json"),
    include_bytes!("../golden/config-level-26.json"),
    include_bytes!("../golden/config-level-27.json"),
    include_bytes!("../golden/config-level-28.json"),
];
const RECORDED: [&[u8]; 29] = [
    include_bytes!("../golden/recorded-level-0.json"),
    include_bytes!("../golden/recorded-level-1.json"),
    include_bytes!("../golden/recorded-level-2.json"),
    include_bytes!("../golden/recorded-level-3.json"),
    include_bytes!("../golden/recorded-level-4.json"),
    include_bytes!("../golden/recorded-level-5.json"),
    include_bytes!("../golden/recorded-level-6.json"),
    include_bytes!("../golden/recorded-level-7.json"),
    include_bytes!("../golden/recorded-level-8.json"),
    include_bytes!("../golden/recorded-level-9.json"),
    include_bytes!("../golden/recorded-level-10.json"),
    include_bytes!("../golden/recorded-level-11.json"),
    include_bytes!("../golden/recorded-level-12.json"),
    include_bytes!("../golden/recorded-level-13.json"),
    include_bytes!("../golden/recorded-level-14.json"),
    include_bytes!("../golden/recorded-level-15.json"),
    include_bytes!("../golden/recorded-level-16.json"),
    include_bytes!("../golden/recorded-level-17.json"),
    include_bytes!("../golden/recorded-level-18.json"),
    include_bytes!("../golden/recorded-level-19.json"),
    include_bytes!("../golden/recorded-level-20.json"),
    include_bytes!("../golden/recorded-level-21.json"),
    include_bytes!("../golden/recorded-level-22.json"),
    include_bytes!("../golden/recorded-level-23.json"),
    include_bytes!("../golden/recorded-level-24.json"),
    include_bytes!("../golden/recorded-level-25.json"),
    include_bytes!("../golden/recorded-level-26.json"),
    include_bytes!("../golden/recorded-level-27.json"),
    include_bytes!("../golden/recorded-level-28.json"),
];

#[test]
fn every_level_has_its_files() {
    assert_eq!(CONFIGS.len(), FORMAT_LEVEL as usize + 1);
    assert_eq!(RECORDED.len(), FORMAT_LEVEL as usize + 1);
}

#[test]
fn every_level_is_read() {
    for (level, (config, recorded)) in (0..).zip(CONFIGS.into_iter().zip(RECORDED)) {
        let read: SystemConfig<ServiceRef> = decode_stored(config).unwrap();
        assert_eq!(read, golden(level).config, "level {level}");
        let read: Recorded = decode_stored(recorded).unwrap();
        assert_eq!(read, golden(level), "level {level}");
    }
}

#[test]
fn every_served_level_is_written_byte_for_byte() {
    for level in SERVED_LEVEL..=FORMAT_LEVEL {
        let golden = golden(level);
        assert_eq!(encode_stored(&golden.config).unwrap(), CONFIGS[level as usize]);
        assert_eq!(encode_stored(&golden).unwrap(), RECORDED[level as usize]);
    }
}

#[test]
fn the_migration_raises_the_level_and_forbids_only_what_the_old_level_lacked() {
    for level in 0..=FORMAT_LEVEL {
        let mut expected = golden(level).config;
        let mut config = expected.clone();
        config.migrate();

        expected.format_level = level.max(SERVED_LEVEL);
        if level < 22 {
            expected.parameters.forbid_standbys = 1;
        }
        if level < 5 {
            expected.parameters.legacy_versionstamps = 1;
        }
        assert_eq!(config, expected, "level {level}");
        assert!(config.migration_effects().is_empty(), "level {level}");
    }
}

#[test]
fn the_migration_names_only_the_effects_that_the_old_level_lacked() {
    for (level, count) in [(4, 9), (5, 8), (17, 8), (18, 7), (21, 6), (22, 5), (26, 1), (27, 0)] {
        let effects = golden(level).config.migration_effects();
        assert_eq!(effects.len(), count, "level {level}: {effects:?}");
    }
}

#[test]
fn a_damaged_file_of_any_level_is_refused() {
    for file in RECORDED {
        let body = file.windows(4).position(|window| window == b"body").unwrap();
        for at in body..file.len() {
            let mut bad = file.to_vec();
            bad[at] ^= 0x04;
            assert!(decode_stored::<Recorded>(&bad).is_err(), "byte {at}");
        }
    }
}

#[test]
fn a_newer_level_is_refused_with_both_levels() {
    let newer = FORMAT_LEVEL + 4;
    let bytes =
        plinth_system_config::Envelope::seal("plinth.recorded", newer, &golden(FORMAT_LEVEL))
            .unwrap();
    let error = decode_stored::<Recorded>(&bytes).unwrap_err();
    let DecodeError::Envelope(EnvelopeError::NewerLevel { found, newest }) = error else {
        panic!("{error}")
    };
    assert_eq!((found, newest), (newer, FORMAT_LEVEL));
    let said = error.to_string();
    assert!(
        [newer, FORMAT_LEVEL].iter().all(|level| said.contains(&format!("level {level}"))),
        "{said}"
    );
}
