//! The levels of the written form, and the steps between them.
//!
//! A configuration of any level is read, and goes up step by step to the newest. A step works on JSON values, because the
//! types of older levels no longer exist. Only levels from [`SERVED_LEVEL`] on are written. Those have the same form.

use serde_json::{Map, Value};

/// The newest level of the written form that this release reads and writes.
pub const FORMAT_LEVEL: u32 = 28;

/// The lowest level at which a cluster serves. The first recovery on older data raises the level to this one.
pub const SERVED_LEVEL: u32 = 27;

/// The newest level of the previous release, which is the oldest that may run beside this one.
pub const PREVIOUS_RELEASE_LEVEL: u32 = 27;

type Step = fn(&mut Map<String, Value>) -> Result<(), String>;

/// The step at index n leads from level n to level n + 1. Later levels have only added fields that have defaults.
const STEPS: [Step; 2] = [from_0_to_1, from_1_to_2];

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
}
