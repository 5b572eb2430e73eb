//! The levels of the written form, and the steps between them.
//!
//! A configuration of any level is read, and goes up step by step to the newest. A step works on JSON values, because the
//! types of older levels no longer exist. Only levels from [`SERVED_LEVEL`] on are written. Those have the same form, and
//! differ in the fields that they allow.

use serde_json::{Map, Value};

/// The newest level of the written form that this release reads and writes.
pub const FORMAT_LEVEL: u32 = 28;

/// The lowest level at which a cluster serves. The first recovery on older data raises the level to this one.
///
/// Levels 18, 19 and 22 change who has access, so only an operator may choose them.
pub const SERVED_LEVEL: u32 = 17;

/// The newest level of the previous release, which is the oldest that may run beside this one.
pub const PREVIOUS_RELEASE_LEVEL: u32 = 27;

type Step = fn(&mut Map<String, Value>) -> Result<(), String>;

/// The step at index n leads from level n to level n + 1. Later levels have only added fields that have defaults.
const STEPS: [Step; 2] = [from_0_to_1, from_1_to_2];

/// The fields that the levels above [`SERVED_LEVEL`] have added, each with its level. `*` stands for any key. Each is left
/// out while it has its default.
const ADDED_FIELDS: &[(u32, &str)] = &[
    (18, "users/*/salt"),
    (18, "parameters/require_credentials"),
    (19, "roles"),
    (19, "authentication"),
    (19, "users/*/roles"),
    (19, "users/*/password"),
    (19, "users/*/no_password"),
    (19, "users/*/from_etcd"),
    (19, "users/*/session_generation"),
    (20, "parameters/majority_commit"),
    (20, "layout/majority"),
    (22, "backups/restore/standby"),
    (22, "backups/origin/promoted"),
    (22, "backups/has_standby"),
    (26, "backups/imported"),
    (23, "client_trust"),
    (25, "parameters/history_hold_bytes"),
    (26, "parameters/default_requests_per_second"),
    (26, "parameters/default_bytes_per_second"),
    (26, "parameters/default_storage_bytes"),
    (26, "parameters/default_watches"),
    (26, "users/*/bytes_per_second"),
    (26, "users/*/watches"),
    (26, "users/*/exempt"),
    (26, "tenancy"),
    (27, "parameters/forbid_standbys"),
    (27, "backups/followed"),
    (27, "backups/unfenced"),
    (27, "backups/is_role_unknown"),
];

/// Why a body can't be brought from one level to the next.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a configuration can't be brought from format level {from} to level {to}: {reason}")]
pub struct MigrationError {
    /// The level it is at.
    pub from: u32,
    /// The level it should be at.
    pub to: u32,
    /// What stands in the way.
    pub reason: String,
}

/// Brings a configuration that was read at `level` to the newest level.
pub(crate) fn upgrade(config: &mut Value, level: u32) -> Result<(), MigrationError> {
    for (from, step) in (0u32..).zip(&STEPS).skip_while(|(from, _)| *from < level) {
        let to = from + 1;
        object(config).and_then(step).map_err(|reason| MigrationError { from, to, reason })?;
    }
    Ok(())
}

/// Checks that a configuration has no field that a release which reads up to `level` would ignore.
pub(crate) fn check_fields(config: &Value, level: u32) -> Result<(), MigrationError> {
    for &(needed, path) in ADDED_FIELDS {
        if needed > level && has_field(config, path) {
            let reason =
                format!("level {level} cannot store {path}: run `plinth config raise` first");
            return Err(MigrationError { from: needed, to: level, reason });
        }
    }
    Ok(())
}

fn has_field(value: &Value, path: &str) -> bool {
    match path.split_once('/') {
        None => value.get(path).is_some(),
        Some(("*", rest)) => {
            let mut entries = value.as_object().into_iter().flatten();
            entries.any(|(_, entry)| has_field(entry, rest))
        }
        Some((name, rest)) => has_field(&value[name], rest),
    }
}

fn object(value: &mut Value) -> Result<&mut Map<String, Value>, String> {
    value.as_object_mut().ok_or_else(|| "it is not an object".to_owned())
}

fn field<'a>(
    map: &'a mut Map<String, Value>,
    name: &str,
) -> Result<&'a mut Map<String, Value>, String> {
    map.get_mut(name).and_then(Value::as_object_mut).ok_or_else(|| format!("it has no {name:?}"))
}

fn rename(map: &mut Map<String, Value>, from: &str, to: &str) -> Result<(), String> {
    let value = map.remove(from).ok_or_else(|| format!("it has no {from:?}"))?;
    map.insert(to.to_owned(), value);
    Ok(())
}

/// Level 0 had no policies, and its layout called the commit proxies `proxies`.
fn from_0_to_1(config: &mut Map<String, Value>) -> Result<(), String> {
    rename(field(config, "layout")?, "proxies", "commit_proxies")?;
    config.insert("policies".to_owned(), level_1_default_policies());
    Ok(())
}

/// Level 1 had no storages that join a team, and no time after which one is lost.
fn from_1_to_2(config: &mut Map<String, Value>) -> Result<(), String> {
    // A configuration without parameters has the default ones.
    if let Some(parameters) = config.get_mut("parameters").and_then(Value::as_object_mut) {
        parameters.insert("storage_lost_ms".to_owned(), LEVEL_2_STORAGE_LOST_MS.into());
    }
    Ok(())
}

/// Spelled out, as are the default policies of level 1.
const LEVEL_2_STORAGE_LOST_MS: u64 = 30_000;

/// Spelled out, because a level's meaning must not follow later changes of a type's defaults.
fn level_1_default_policies() -> Value {
    serde_json::json!({ "spread": "zone" })
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn the_oldest_level_gets_the_later_defaults() {
        let mut config = json!({"layout": {"proxies": ["a"]}, "parameters": {}, "format_level": 0});
        upgrade(&mut config, 0).unwrap();
        assert_eq!(
            config,
            json!({
                "layout": {"commit_proxies": ["a"]},
                "parameters": {"storage_lost_ms": 30_000},
                "format_level": 0,
                "policies": {"spread": "zone"},
            })
        );
        assert!(upgrade(&mut json!({}), 0).is_err());
        assert!(upgrade(&mut json!([]), 0).is_err());
    }

    #[test]
    fn a_field_is_refused_below_its_level() {
        for (level, config) in [
            (18, json!({"users": {"a": {}, "b": {"salt": 0}}})),
            (18, json!({"parameters": {"require_credentials": 1}})),
            (19, json!({"roles": {"a": {}}})),
            (19, json!({"authentication": "off"})),
            (19, json!({"users": {"a": {}, "b": {"from_etcd": true}}})),
            (19, json!({"users": {"a": {"password": ""}}})),
            (20, json!({"layout": {"majority": true}})),
            (22, json!({"backups": {"restore": {"standby": {}}}})),
            (23, json!({"client_trust": {}})),
            (25, json!({"parameters": {"history_hold_bytes": 0}})),
            (26, json!({"parameters": {"default_watches": 1}})),
            (26, json!({"users": {"a": {"watches": 1}}})),
            (26, json!({"tenancy": {}})),
            (27, json!({"parameters": {"forbid_standbys": 1}})),
            (27, json!({"backups": {"followed": {}}})),
            (27, json!({"backups": {"unfenced": {}}})),
            (27, json!({"backups": {"is_role_unknown": true}})),
        ] {
            assert_eq!(check_fields(&config, level - 1).unwrap_err().from, level, "{config}");
            assert_eq!(check_fields(&config, level), Ok(()), "{config}");
        }
        assert_eq!(check_fields(&json!({"users": {"salt": {}}}), SERVED_LEVEL), Ok(()));
    }
}
