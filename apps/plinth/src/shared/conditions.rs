//! The conditions of `put` and `delete`, as checks of a transaction.

use plinth_api::ErrorCode;
use plinth_api::gateway::{Checking, Operand};
use plinth_types::{Key, Value};

use super::arguments::bytes_of;
use super::stop::Stop;
use crate::connection::request::Refused;
use crate::flags::{ConditionArgs, KeyArgs};

/// Returns a check of `key` that has no condition yet.
fn check_of(key: &Key) -> Checking {
    Checking { key: key.clone(), value: None, mod_version: None, op: None, absent: None }
}

/// Returns a check that the key is absent, or that it exists.
pub(crate) fn is_absent(key: &Key, absent: bool) -> Checking {
    Checking { absent: Some(absent), ..check_of(key) }
}

pub(crate) fn has_value(key: &Key, value: Value) -> Checking {
    Checking { value: Some(Operand::Bytes(value)), ..check_of(key) }
}

/// Returns the checks that the flags ask for.
pub(crate) fn checks(
    key: &Key,
    conditions: &ConditionArgs,
    common: &KeyArgs,
) -> Result<Vec<Checking>, Stop> {
    let mut checks = Vec::new();
    if let Some(value) = &conditions.if_value {
        checks.push(has_value(key, Value::from(bytes_of(value, common)?)));
    }
    if conditions.if_version.is_some() {
        checks.push(Checking { mod_version: conditions.if_version, ..check_of(key) });
    }
    Ok(checks)
}

/// Rewords a failed check, whose index means nothing to someone who passed a flag.
pub(crate) fn explain(mut stop: Stop, checks: &[Checking]) -> Stop {
    if let Stop::Refused(refused) = &mut stop
        && refused.is(ErrorCode::CheckFailed)
        && let Some(actual) = describe_actual(refused, checks)
    {
        refused.message = format!("the condition does not hold, so nothing was changed: {actual}");
    }
    stop
}

/// Describes the state in which the failed one of `checks` has found its key.
fn describe_actual(refused: &Refused, checks: &[Checking]) -> Option<String> {
    let index: usize = refused.fact("check")?.parse().ok()?;
    let Checking { key, mod_version, .. } = checks.get(index)?;
    if let Some(bytes) = refused.fact("actual_bytes") {
        return Some(format!("key {key} has a value of {bytes} bytes"));
    }

    let label = if mod_version.is_some() { "mod_version " } else { "" };
    Some(match refused.fact("actual")? {
        "null" => format!("key {key} does not exist"),
        actual => format!("key {key} has {label}{actual}"),
    })
}

#[cfg(test)]
mod tests {
    use plinth_types::Version;
    use reqwest::StatusCode;
    use serde_json::json;

    use super::*;

    #[test]
    fn a_failed_check_is_described_from_its_facts() {
        let key = Key::from("k");
        let by_version = Checking { mod_version: Some(Version(3)), ..check_of(&key) };
        let checks = [has_value(&key, "v".into()), by_version];

        for (facts, expected) in [
            (json!({"check": "0", "actual": "\"w\""}), Some("key k has \"w\"")),
            (
                json!({"check": "0", "actual_bytes": "200000"}),
                Some("key k has a value of 200000 bytes"),
            ),
            (json!({"check": "1", "actual": "9"}), Some("key k has mod_version 9")),
            (json!({"check": "0", "actual": "null"}), Some("key k does not exist")),
            (json!({"check": "2", "actual": "9"}), None),
        ] {
            let body = json!({"facts": facts});
            let refused = Refused::of_response(StatusCode::CONFLICT, body, String::new());
            assert_eq!(describe_actual(&refused, &checks).as_deref(), expected);
        }
    }
}
