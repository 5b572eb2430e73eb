//! The levels of the written form, and the steps between them.
//!
//! Each level knows only its neighbour below. What is read goes up the chain to the newest level;
//! what is written for a cluster whose older releases still run goes down it. A step works on JSON
//! values, because the types of older levels no longer exist.

use plinth_types::UserName;
use serde_json::{Map, Value};

/// The newest level of the written form that this release reads and writes.
pub const FORMAT_LEVEL: u32 = 24;

/// JSON pointers to the fields that level 12 added. Each is left out while it has its default.
const LEVEL_12_FIELDS: &[&str] = &[
    "/backups/continuous/interval_ms",
    "/parameters/automatic_logs",
    "/parameters/automatic_commit_proxies",
    "/parameters/automatic_config_team",
];

/// Likewise for level 22.
const LEVEL_22_FIELDS: &[&str] =
    &["/backups/restore/standby", "/backups/origin/promoted", "/backups/has_standby"];

/// One level up or down.
struct Step {
    up: fn(&mut Map<String, Value>) -> Result<(), String>,
    down: fn(&mut Map<String, Value>) -> Result<(), String>,
}

/// The step at index n leads from level n to level n + 1 and back.
const STEPS: [Step; FORMAT_LEVEL as usize] = [
    Step { up: from_0_to_1, down: from_1_to_0 },
    Step { up: from_1_to_2, down: from_2_to_1 },
    Step { up: from_2_to_3, down: from_3_to_2 },
    Step { up: from_3_to_4, down: from_4_to_3 },
    Step { up: written_the_same, down: from_5_to_4 },
    Step { up: from_5_to_6, down: from_6_to_5 },
    Step { up: written_the_same, down: written_the_same },
    Step { up: written_the_same, down: from_8_to_7 },
    Step { up: written_the_same, down: from_9_to_8 },
    Step { up: written_the_same, down: from_10_to_9 },
    Step { up: written_the_same, down: from_11_to_10 },
    Step { up: written_the_same, down: from_12_to_11 },
    Step { up: written_the_same, down: written_the_same },
    Step { up: written_the_same, down: written_the_same },
    Step { up: written_the_same, down: written_the_same },
    Step { up: written_the_same, down: from_16_to_15 },
    Step { up: written_the_same, down: from_17_to_16 },
    Step { up: written_the_same, down: from_18_to_17 },
    Step { up: written_the_same, down: from_19_to_18 },
    Step { up: written_the_same, down: from_20_to_19 },
    Step { up: written_the_same, down: written_the_same },
    Step { up: written_the_same, down: from_22_to_21 },
    Step { up: written_the_same, down: from_23_to_22 },
    Step { up: written_the_same, down: written_the_same },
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
        object(config).and_then(step.up).map_err(|reason| MigrationError { from, to, reason })?;
    }
    Ok(())
}

/// Brings a configuration of the newest level down to `level`.
pub(crate) fn downgrade(config: &mut Value, level: u32) -> Result<(), MigrationError> {
    for (to, step) in
        (0u32..).zip(&STEPS).skip_while(|(to, _)| *to < level).collect::<Vec<_>>().into_iter().rev()
    {
        let from = to + 1;
        object(config).and_then(step.down).map_err(|reason| MigrationError { from, to, reason })?;
    }
    Ok(())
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

fn from_1_to_0(config: &mut Map<String, Value>) -> Result<(), String> {
    rename(field(config, "layout")?, "commit_proxies", "proxies")?;
    match config.remove("policies") {
        Some(policies) if policies != level_1_default_policies() => {
            Err("level 0 knows no policies but the default ones".to_owned())
        }
        _ => Ok(()),
    }
}

/// Level 1 had no storages that join a team, and no time after which one is lost.
fn from_1_to_2(config: &mut Map<String, Value>) -> Result<(), String> {
    // A configuration without parameters has the default ones.
    if let Some(parameters) = config.get_mut("parameters").and_then(Value::as_object_mut) {
        parameters.insert("storage_lost_ms".to_owned(), LEVEL_2_STORAGE_LOST_MS.into());
    }
    Ok(())
}

fn from_2_to_1(config: &mut Map<String, Value>) -> Result<(), String> {
    let teams = field(config, "layout")?.get("storage_teams").and_then(Value::as_array);
    if teams.into_iter().flatten().any(|team| team.get("joining").is_some()) {
        return Err("level 1 knows no storages that join a team".to_owned());
    }
    let parameters = config.get_mut("parameters").and_then(Value::as_object_mut);
    match parameters.and_then(|parameters| parameters.remove("storage_lost_ms")) {
        Some(lost) if lost != LEVEL_2_STORAGE_LOST_MS => {
            Err("level 1 knows no storage_lost_ms but the default one".to_owned())
        }
        _ => Ok(()),
    }
}

/// Level 2 had no orders about nodes. Where there are none, level 3 is written the same.
const fn from_2_to_3(_: &mut Map<String, Value>) -> Result<(), String> {
    Ok(())
}

fn from_3_to_2(config: &mut Map<String, Value>) -> Result<(), String> {
    let nodes = config.get("nodes").and_then(Value::as_object);
    let mut entries = nodes.into_iter().flatten();
    match entries.find(|(_, entry)| entry.get("standing").is_some()) {
        Some((node, _)) => Err(format!("level 2 knows no orders about nodes, and {node} has one")),
        None => Ok(()),
    }
}

/// Level 3 named coordinators without their addresses, and one membership alone. Where there is no
/// more to say, level 4 is written the same.
const fn from_3_to_4(_: &mut Map<String, Value>) -> Result<(), String> {
    Ok(())
}

fn from_4_to_3(config: &mut Map<String, Value>) -> Result<(), String> {
    if config.get("next_coordinators").is_some() {
        return Err("level 3 knows no changes of the coordinators' membership".to_owned());
    }
    let mut members = config.get("coordinators").and_then(Value::as_array).into_iter().flatten();
    match members.find(|member| member.get("address").is_some()) {
        Some(member) => {
            let service = member.get("service").and_then(Value::as_str).unwrap_or("one");
            Err(format!("level 3 knows no addresses of coordinators, and {service} has one"))
        }
        None => Ok(()),
    }
}

/// Level 4 implies `legacy_versionstamps`, and does not store it.
fn from_5_to_4(config: &mut Map<String, Value>) -> Result<(), String> {
    match config.get("parameters").and_then(|all| all.get("legacy_versionstamps")) {
        Some(_) => Err("level 4 implies legacy_versionstamps, and cannot store it".to_owned()),
        None => Ok(()),
    }
}

/// Some levels differ in what storages do, and not in the configuration.
const fn written_the_same(_: &mut Map<String, Value>) -> Result<(), String> {
    Ok(())
}

/// Level 5 had no users. Where there are none, level 6 is written the same.
const fn from_5_to_6(_: &mut Map<String, Value>) -> Result<(), String> {
    Ok(())
}

fn from_6_to_5(config: &mut Map<String, Value>) -> Result<(), String> {
    if config.get("users").is_some() {
        return Err("level 5 knows no users, and would let everybody in".to_owned());
    }
    match config.get("issuers") {
        Some(_) => Err("level 5 knows no issuers of users' tokens".to_owned()),
        None => Ok(()),
    }
}

/// Level 7 had only simple user names, and issuers with fixed keys and no mappings.
fn from_8_to_7(config: &mut Map<String, Value>) -> Result<(), String> {
    let entries = |name: &str| config.get(name).and_then(Value::as_object).into_iter().flatten();
    for (name, _) in entries("users") {
        if !name.parse::<UserName>().is_ok_and(|name| name.is_simple()) {
            return Err(format!("level 7 does not allow the user name {name}"));
        }
    }
    for (name, issuer) in entries("issuers") {
        if issuer.get("jwks").is_some() || issuer.get("subjects").is_some() {
            return Err(format!("level 7 has no JWKS URLs or subject mappings, which {name} uses"));
        }
    }
    Ok(())
}

/// Level 8 keeps history for the default time and size, and does not store them.
fn from_9_to_8(config: &mut Map<String, Value>) -> Result<(), String> {
    let is_stored =
        |name: &&str| config.get("parameters").is_some_and(|all| all.get(name).is_some());
    match ["history_ms", "history_bytes"].into_iter().find(is_stored) {
        Some(name) => Err(format!("level 8 cannot store {name}: run `plinth config raise` first")),
        None => Ok(()),
    }
}

fn from_10_to_9(config: &mut Map<String, Value>) -> Result<(), String> {
    match config.get("backups") {
        Some(_) => Err("level 9 has no backups: run `plinth config raise` first".to_owned()),
        None => Ok(()),
    }
}

fn from_11_to_10(config: &mut Map<String, Value>) -> Result<(), String> {
    let is_stored =
        |name: &str| config.get("parameters").is_some_and(|all| all.get(name).is_some());
    if config.contains_key("sharding")
        || ["shard_bytes", "move_bytes_per_second"].into_iter().any(is_stored)
    {
        return Err(
            "level 10 has one shard of users' keys: run `plinth config raise` first".to_owned()
        );
    }
    Ok(())
}

fn from_12_to_11(config: &mut Map<String, Value>) -> Result<(), String> {
    refuse_fields(config, LEVEL_12_FIELDS, 11)
}

/// Fails if the configuration has any of `fields`, which `level` cannot store.
fn refuse_fields(config: &Map<String, Value>, fields: &[&str], level: u32) -> Result<(), String> {
    let is_stored = |pointer: &&&str| {
        let mut names = pointer.split('/').skip(1);
        let top = names.next().and_then(|name| config.get(name));
        names.fold(top, |value, name| value?.get(name)).is_some()
    };
    match fields.iter().find(is_stored) {
        Some(field) => {
            Err(format!("level {level} cannot store {field}: run `plinth config raise` first"))
        }
        None => Ok(()),
    }
}

fn from_16_to_15(config: &mut Map<String, Value>) -> Result<(), String> {
    match config.contains_key("versions") {
        true => Err("level 15 cannot store versions: run `plinth config raise` first".to_owned()),
        false => Ok(()),
    }
}

fn from_17_to_16(config: &mut Map<String, Value>) -> Result<(), String> {
    let name = "automatic_replication";
    match config.get("parameters").and_then(|all| all.get(name)) {
        Some(_) => Err(format!("level 16 cannot store {name}: run `plinth config raise` first")),
        None => Ok(()),
    }
}

fn from_18_to_17(config: &mut Map<String, Value>) -> Result<(), String> {
    let mut users = config.get("users").and_then(Value::as_object).into_iter().flatten();
    if users.any(|(_, user)| user.get("salt").is_some()) {
        return Err("level 17 cannot store a user's salt".to_owned());
    }

    let name = "require_credentials";
    match config.get("parameters").and_then(|all| all.get(name)) {
        Some(_) => Err(format!("level 17 cannot store {name}: run `plinth config raise` first")),
        None => Ok(()),
    }
}

fn from_19_to_18(config: &mut Map<String, Value>) -> Result<(), String> {
    let users = config.get("users").and_then(Value::as_object);
    let of_user =
        |name: &&str| users.into_iter().flatten().any(|(_, user)| user.get(name).is_some());

    let user_fields = ["roles", "password", "no_password", "from_etcd", "session_generation"];
    let stored = ["roles", "authentication"].into_iter().find(|name| config.contains_key(*name));
    match stored.or_else(|| user_fields.into_iter().find(of_user)) {
        Some(name) => Err(format!("level 18 cannot store {name}: run `plinth config raise` first")),
        None => Ok(()),
    }
}

fn from_20_to_19(config: &mut Map<String, Value>) -> Result<(), String> {
    let has = |part: &str, name: &str| config.get(part).and_then(|it| it.get(name)).is_some();
    if has("parameters", "majority_commit") || has("layout", "majority") {
        return Err("level 19 cannot store majority_commit: run `plinth config raise` first".into());
    }
    Ok(())
}

fn from_22_to_21(config: &mut Map<String, Value>) -> Result<(), String> {
    refuse_fields(config, LEVEL_22_FIELDS, 21)
}

fn from_23_to_22(config: &mut Map<String, Value>) -> Result<(), String> {
    refuse_fields(config, &["/client_trust"], 22)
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
    fn up_and_down_again_is_the_same() {
        let old = json!({"layout": {"proxies": ["a"]}, "parameters": {}, "format_level": 0});
        let mut config = old.clone();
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
        downgrade(&mut config, 0).unwrap();
        assert_eq!(config, old);
    }

    #[test]
    fn the_newest_level_is_left_alone() {
        let mut config = json!({"anything": 1});
        upgrade(&mut config, FORMAT_LEVEL).unwrap();
        downgrade(&mut config, FORMAT_LEVEL).unwrap();
        assert_eq!(config, json!({"anything": 1}));
    }

    #[test]
    fn what_an_old_level_cannot_say_is_refused() {
        let mut config = json!({"layout": {"commit_proxies": []}, "policies": {"spread": "rack"}, "parameters": {}});
        let error = downgrade(&mut config, 0).unwrap_err();
        assert_eq!((error.from, error.to), (1, 0));
        let layout = json!({"storage_teams": [{"tag": 1, "members": [], "joining": [{}]}]});
        for config in [
            json!({"layout": layout, "parameters": {"storage_lost_ms": 30_000}}),
            json!({"layout": {}, "parameters": {"storage_lost_ms": 1_000}}),
        ] {
            let error = downgrade(&mut config.clone(), 1).unwrap_err();
            assert_eq!((error.from, error.to), (2, 1), "{config}");
        }
        let nodes =
            json!({"node-1": {"zone": "a"}, "node-2": {"zone": "b", "standing": "draining"}});
        let error = downgrade(&mut json!({"nodes": nodes}), 2).unwrap_err();
        assert_eq!((error.from, error.to), (3, 2), "{error}");
        for (config, words) in [
            (json!({"coordinators": [], "next_coordinators": [{}]}), "no changes"),
            (json!({"coordinators": [{"service": "a", "address": "b:1"}]}), "a has one"),
        ] {
            let error = downgrade(&mut config.clone(), 3).unwrap_err();
            assert_eq!((error.from, error.to), (4, 3), "{config}");
            assert!(error.to_string().contains(words), "{error}");
        }
        let error = downgrade(&mut json!({"users": {"a": {}}}), 5).unwrap_err();
        assert_eq!((error.from, error.to), (6, 5), "{error}");
        for config in [
            json!({"users": {"auth0|1": {}}}),
            json!({"issuers": {"a": {"jwks": {}}}}),
            json!({"issuers": {"a": {"subjects": {}}}}),
        ] {
            assert_eq!(downgrade(&mut config.clone(), 7).unwrap_err().from, 8, "{config}");
        }
        for config in [
            json!({"users": {"a": {}, "b": {"salt": 0}}}),
            json!({"parameters": {"require_credentials": 1}}),
        ] {
            assert_eq!(downgrade(&mut config.clone(), 17).unwrap_err().from, 18, "{config}");
        }
        for config in [
            json!({"roles": {"a": {}}}),
            json!({"authentication": "off"}),
            json!({"users": {"a": {}, "b": {"from_etcd": true}}}),
            json!({"users": {"a": {"password": ""}}}),
        ] {
            assert_eq!(downgrade(&mut config.clone(), 18).unwrap_err().from, 19, "{config}");
        }
        assert!(upgrade(&mut json!({}), 0).is_err());
        assert!(upgrade(&mut json!([]), 0).is_err());
    }
}
